//! Replaces the database with a backup.
//!
//! # Invariants
//!
//! - The backup is completely copied, checked and synced before anything is moved.
//! - No other process has the database open when the files are swapped.
//! - At every moment the path names one of the two complete databases, with no commits left in a WAL. An application
//!   can therefore neither create an empty file nor miss a commit.
//! - The replaced database is kept.

mod append;
mod copies;
mod later_events;
mod lost_versions;
mod merge;
mod row_ids;
mod salvage;
mod webhooks;

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use rusqlite::Connection;
use rusqlite::config::DbConfig;
use rustix::fs::OFlags;

use crate::erase;
use later_events::LaterEvents;
use outboxd_capture::external::emit;
use outboxd_capture::inline::reconcile;
use outboxd_event::wire::validation::advance_versions_sql;
use outboxd_event::{Millis, time};
use outboxd_setup::{backup, direct, upgrade};
use outboxd_store::outbox::{floors, generated_source, generation, origin, pause};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings, FileIdentity, sidecar};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::lock_file::LeaderLock;
use outboxd_store::sqlite::lock_file::sent::SentLog;
use outboxd_store::sqlite::locks::LockInspector;
use outboxd_store::sqlite::orphaned_wal;
use outboxd_store::suggest;

/// A temporary copy of a backup, next to the database and ready to replace it. It is deleted if dropped without being
/// installed.
#[derive(Debug)]
pub struct PreparedRestore {
    /// The path of the database, which need not exist.
    database: PathBuf,
    /// The temporary copy, which the caller reconciles before installing it.
    pub file: PathBuf,
    /// The number of events in the backup.
    pub events: u64,
    /// See [`backup::BackupReport::notes`]. They also say what the restore means for the webhooks.
    pub notes: Vec<String>,
    /// The replaced database has published events that the backup does not have.
    pub has_later_events: bool,
    /// The later events of the replaced database were carried over.
    pub is_merged: bool,
    lock: LeaderLock,
}

impl PreparedRestore {
    /// Copies `backup` next to the database and checks it. Holds the leader's lock, so that no relay can start
    /// meanwhile.
    ///
    /// # Errors
    /// Returns [`StoreError::Refused`] if the database is in use. Also fails if the backup is corrupt or not an outboxd
    /// database.
    pub fn prepare(database: &Path, backup: &Path) -> Result<Self> {
        // Replace the target of a symbolic link, not the link.
        let database = std::fs::canonicalize(database).unwrap_or_else(|_| database.into());
        if FileIdentity::from_path(backup).is_some_and(|backup| Some(backup) == FileIdentity::from_path(&database)) {
            return Err(StoreError::Refused(format!("{} is the database itself", database.display())));
        }
        ensure_unused(&database)?;
        let lock = LeaderLock::try_acquire(&database)?.ok_or_else(|| {
            StoreError::Refused(format!(
                "a daemon is running for {}; stop it and the application first",
                database.display()
            ))
        })?;
        let file = sidecar(&database, &format!(".restore-{}", std::process::id()));
        let backup::BackupReport { events, notes, .. } = backup::copy_backup(backup, &file, &database)?;
        let mut candidate = Self { database, file, events, notes, has_later_events: false, is_merged: false, lock };
        let mut opened = connection::open(&candidate.file, Access::Write, &ConnectionSettings::default())?;
        upgrade::upgrade_without_backup(&mut opened.conn, backup).map_err(explain_missing_tables)?;
        let replaced = open_replaced(&candidate.database);
        // Keep the database's current pause, not the backup's.
        if let Some(Ok(pause)) = replaced.as_ref().map(pause::read) {
            direct::write(&candidate.file, |tx| pause::replace(tx, pause))?;
        }
        // A file that was created after a loss has another source, but has delivered rows of the same table.
        if let Some(replaced) = &replaced
            && direct::write(&candidate.file, |tx| emit::store::keep_finished_ids(tx, replaced)).is_err()
        {
            candidate.notes.push(
                "the previous file does not show which rows of outboxd_emit were delivered, so they may be sent again"
                    .into(),
            );
        }
        let source = origin::source(&opened.conn)?;
        let is_same = |other: String| generated_source::is_same_database(&other, &source);
        let of_same_source = replaced.as_ref().filter(|conn| origin::source(conn).is_ok_and(is_same));
        if let Some(replaced) = of_same_source {
            // The baseline stays, and shows the daemon what the restore takes back. A damaged file adds what it can.
            let _ = reconcile::save(replaced, || Ok(()));
        }
        let backup_end = generation::highest_seq(&opened.conn)?;
        // Each step advances version counters, which hides from the later ones what it has accounted for.
        let erasures = match of_same_source {
            Some(replaced) => direct::write(&candidate.file, |tx| erase::restore::prepare(tx, replaced))?,
            None => Some(erase::restore::NO_HISTORY.into()),
        };
        let later_events = LaterEvents::carry_over(&candidate.file, replaced.as_ref())?;
        candidate.notes.extend(later_events.describe());
        candidate.is_merged = matches!(later_events, LaterEvents::Merged(_));
        if !candidate.is_merged {
            if let Some(replaced) = of_same_source {
                candidate.has_later_events = copies::prepare(&candidate.file, replaced)?;
            }
            candidate.notes.extend(webhooks::prepare(&candidate.file, replaced.as_ref())?);
        }
        if let Some(replaced) = of_same_source {
            candidate.notes.extend(lost_versions::prepare(&candidate.file, replaced, backup_end)?);
        }
        candidate.notes.extend(row_ids::prepare(&candidate.file, replaced.as_ref(), backup_end)?);
        candidate.notes.extend(erasures);
        if orphaned_wal::has_frames(&candidate.database) && !candidate.database.exists() {
            let kept = sidecar(&candidate.database, ".replaced-TIME-wal");
            let advice = orphaned_wal::ADVICE;
            candidate
                .notes
                .push(format!("the WAL of the missing database is set aside as {}; {advice}", kept.display()));
        }
        Ok(candidate)
    }

    /// Skips the events that only the lock file shows to have been sent under `source`, as when the database is lost.
    pub fn skip_sent_events(&mut self, source: &str, actor: &str) -> Result<()> {
        let Some(sent) = SentLog::default().open(&self.database, Some(&self.lock), source) else { return Ok(()) };
        self.notes.retain(|note| !note.ends_with(webhooks::MAY_REUSE_VERSIONS));
        self.notes.extend(lost_versions::skip_sent(&self.file, sent, actor)?);
        Ok(())
    }

    /// Says how to advance the application's own versions, for each aggregate type that may have lost some. Call it
    /// after the comparison with the stream.
    pub fn version_advice(&self) -> Result<Vec<String>> {
        let advise = |aggregate_type: &String| {
            format!(
                "if the application assigns the versions of {aggregate_type} itself, advance them before you start it, \
                 or the events that reuse a version fail: {}",
                advance_versions_sql(aggregate_type)
            )
        };
        Ok(direct::read(&self.file, floors::types_with_own_versions)?.iter().map(advise).collect())
    }

    /// Replaces the database. Returns the path where the previous file is kept, if there was one.
    ///
    /// # Errors
    /// On failure the database is unchanged, unless the message says where each file is.
    pub fn install(self, now: Millis) -> Result<Option<PathBuf>> {
        let Self { database, file, lock, .. } = &self;
        checkpoint(file)?;
        let before = std::fs::metadata(database).ok();
        if let Some(before) = &before {
            copy_ownership(file, before).map_err(|e| {
                let name = database.display();
                StoreError::Refused(format!(
                    "cannot give the restored file the database's owner: {e}; {name} is unchanged"
                ))
            })?;
            // SQLite would delete the WAL of an empty file. A file that cannot be checkpointed is unreadable for
            // applications too, and is kept together with its WAL.
            if before.len() > 0
                && let Err(error @ (StoreError::Busy(_) | StoreError::Full(_) | StoreError::Conflict(_))) =
                    checkpoint(database)
            {
                return Err(error);
            }
        }
        ensure_unused(database)?;
        let kept = path_for_replaced(database, now);
        swap_files(file, database, &kept)?;
        lock.copy_permissions(database);
        let kept = before.map(|_| kept);
        backup::sync_parent_dir(database).map_err(|e| {
            let kept = kept.as_ref().map(|kept| format!(", and the previous file is {}", kept.display()));
            StoreError::Refused(format!(
                "{} was restored{}; a power failure may undo this, because the directory cannot be synced: {e}",
                database.display(),
                kept.unwrap_or_default()
            ))
        })?;
        Ok(kept)
    }
}

/// The usual advice would initialize the database, not the backup.
fn explain_missing_tables(error: StoreError) -> StoreError {
    let StoreError::NoTables { path } = error else { return error };
    let why = format!(
        "it has no outboxd tables, so it is no backup of this outbox; nothing was changed. To return to a file from before \
         `{init}`, stop the daemon and the application, put a copy of the file in the database's place, run `{init}` \
         again, and repeat any erasures",
        init = suggest!(DbInit)
    );
    StoreError::Unsuitable { path, why }
}

/// Names the replaced file after the time, or after the next free second if another restore has just used that name.
fn path_for_replaced(database: &Path, mut at: Millis) -> PathBuf {
    loop {
        let digits: String = time::format_stored(at).chars().filter(char::is_ascii_digit).take(14).collect();
        let path = sidecar(database, &format!(".replaced-{digits}"));
        if !path.exists() {
            return path;
        }
        at += 1_000;
    }
}

impl Drop for PreparedRestore {
    fn drop(&mut self) {
        // The lock was never used for publishing, so the next leader must not count a crash.
        self.lock.mark_clean_shutdown();
        for suffix in ["", "-wal", "-shm"] {
            let _ = std::fs::remove_file(sidecar(&self.file, suffix));
        }
    }
}

fn ensure_unused(database: &Path) -> Result<()> {
    let Some(who) = LockInspector::new(database).connected_process() else { return Ok(()) };
    Err(StoreError::Refused(format!(
        "{who} has {} open; stop it and every other program that uses the file first",
        database.display()
    )))
}

/// Opens the database that is about to be replaced, without checking the schema version, which is newer than ours
/// during a downgrade. An empty file is not opened, because SQLite would delete its WAL.
fn open_replaced(database: &Path) -> Option<Connection> {
    std::fs::metadata(database).ok().filter(|found| found.len() > 0)?;
    // See `checkpoint` for why this avoids `connection::open`.
    let conn = Connection::open(connection::uri(database, Access::Read)).ok()?;
    // With this setting, SQLite reads the remaining pages of a truncated file.
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_WRITABLE_SCHEMA, true).ok()?;
    Some(conn)
}

/// Checkpoints and truncates the WAL, so that the database file is self-contained.
fn checkpoint(file: &Path) -> Result<()> {
    const STEP: &str = "checkpoint the WAL";
    // `connection::open` rejects a file with two hard links, which an interrupted swap leaves behind.
    let conn = Connection::open(connection::uri(file, Access::Write)).step(STEP)?;
    connection::configure(&conn, Access::Write, &ConnectionSettings::default())?;
    let is_used: bool = conn.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0)).step(STEP)?;
    if is_used {
        return Err(StoreError::Conflict(format!("another program is using {}; stop it first", file.display())));
    }
    Ok(())
}

/// Moves `copy` to `database`, and keeps the old file as `kept`. Undoes everything on failure.
fn swap_files(copy: &Path, database: &Path, kept: &Path) -> Result<()> {
    let name = database.display();
    let kept_wal = sidecar(kept, "-wal");
    if kept_wal.exists() {
        return Err(StoreError::Refused(format!(
            "{} already exists; {name} is unchanged; try again",
            kept_wal.display()
        )));
    }
    ignore_not_found(link_or_copy(database, kept))
        .map_err(|e| StoreError::Refused(format!("cannot keep the old file: {e}; {name} is unchanged")))?;
    let exchanged = move_sidecars(database, kept).and_then(|()| std::fs::rename(copy, database));
    let Err(why) = exchanged else { return Ok(()) };
    let undone = move_sidecars(kept, database).and_then(|()| ignore_not_found(std::fs::remove_file(kept)));
    let state = match undone {
        Ok(()) => format!("{name} is unchanged"),
        Err(e) => format!("the WAL of {name} was set aside with {}, and undoing that failed: {e}", kept.display()),
    };
    Err(StoreError::Refused(format!("cannot replace the database with the backup: {why}; {state}")))
}

/// Keeps the file under a second name, as a copy if the file system refuses a hard link.
fn link_or_copy(database: &Path, kept: &Path) -> io::Result<()> {
    match std::fs::hard_link(database, kept) {
        Err(e) if matches!(e.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported) => {}
        other => return other,
    }
    let mut from = File::open(database)?;
    let mut to = File::options().write(true).create_new(true).mode(0o600).open(kept)?;
    io::copy(&mut from, &mut to).and_then(|_| to.sync_all()).inspect_err(|_| drop(std::fs::remove_file(kept)))
}

/// Moves SQLite's sidecar files, which it would otherwise apply to any new file with this name.
fn move_sidecars(from: &Path, to: &Path) -> io::Result<()> {
    let mut suffixes = ["-wal", "-shm", "-journal"].into_iter();
    suffixes.try_for_each(|suffix| ignore_not_found(std::fs::rename(sidecar(from, suffix), sidecar(to, suffix))))
}

/// Treats a missing file as success.
fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
}

/// Applies the original's owner, group and mode, and syncs them before the file is renamed. Uses a descriptor, because
/// the directory's owner could replace the file with a symbolic link.
fn copy_ownership(file: &Path, original: &std::fs::Metadata) -> io::Result<()> {
    let file = File::options().read(true).custom_flags(OFlags::NOFOLLOW.bits().cast_signed()).open(file)?;
    let current = file.metadata()?;
    if (current.uid(), current.gid()) != (original.uid(), original.gid()) {
        fchown(&file, Some(original.uid()), Some(original.gid()))?;
    }
    if current.mode() != original.mode() {
        file.set_permissions(original.permissions())?;
    }
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_store::outbox::pause::Pause;
    use outboxd_store::sqlite::lock_file;

    use outboxd_store::schema;

    /// Creates a database whose last commit is only in the WAL, as after a crash, and a backup from before that commit.
    fn crashed() -> (tempfile::TempDir, PathBuf, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let database = dir.path().join("app.db");
        let copy = dir.path().join("copy.db");
        outboxd_setup::init(&database, "test", false).unwrap();
        backup::backup(&database, &copy).unwrap();
        let conn = connection::open(&database, Access::Write, &ConnectionSettings::default()).unwrap().conn;
        conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).unwrap();
        conn.execute_batch("CREATE TABLE orders (id)").unwrap();
        (dir, database, copy)
    }

    fn restore(database: &Path, copy: &Path) -> Option<PathBuf> {
        PreparedRestore::prepare(database, copy).unwrap().install(0).unwrap()
    }

    fn has_orders(file: &Path) -> bool {
        let conn = connection::open(file, Access::Read, &ConnectionSettings::default()).unwrap().conn;
        !schema::columns(&conn, "orders").unwrap().is_empty()
    }

    #[test]
    fn replaced_database_is_checkpointed_before_it_is_moved() {
        let (dir, database, copy) = crashed();
        let kept = restore(&database, &copy).unwrap();
        // Move the file away from its sidecars.
        let alone = dir.path().join("alone.db");
        std::fs::rename(kept, &alone).unwrap();
        assert!(has_orders(&alone) && !has_orders(&database));
    }

    #[test]
    fn wal_of_missing_or_corrupt_database_is_not_applied_to_the_backup() {
        let (_dir, database, copy) = crashed();
        std::fs::remove_file(&database).unwrap();
        assert_eq!(restore(&database, &copy), None);
        assert!(!has_orders(&database));

        let (_dir, database, copy) = crashed();
        std::fs::write(&database, [b'x'; 4096]).unwrap();
        assert!(restore(&database, &copy).is_some() && !has_orders(&database));
    }

    #[test]
    fn restoring_a_lost_database_shares_the_lock_file_with_its_group() {
        use std::os::unix::fs::PermissionsExt;
        let (_dir, database, copy) = crashed();
        std::fs::remove_file(&database).unwrap();
        std::fs::set_permissions(&copy, std::fs::Permissions::from_mode(0o660)).unwrap();
        restore(&database, &copy);
        for file in [database.clone(), lock_file::lock_path(&database)] {
            assert_eq!(std::fs::metadata(&file).unwrap().mode() & 0o777, 0o660, "{}", file.display());
        }
    }

    #[test]
    fn temporary_file_is_as_private_as_the_database_whose_events_it_gets() {
        use std::os::unix::fs::PermissionsExt;
        let (_dir, database, copy) = crashed();
        std::fs::set_permissions(&database, std::fs::Permissions::from_mode(0o600)).unwrap();
        std::fs::set_permissions(&copy, std::fs::Permissions::from_mode(0o644)).unwrap();
        let prepared = PreparedRestore::prepare(&database, &copy).unwrap();
        assert_eq!(std::fs::metadata(&prepared.file).unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    fn restore_keeps_the_current_pause() {
        let pause = |until| Some(Pause { until, duration: 1 });
        for present in [pause(9), None] {
            let (_dir, database, copy) = crashed();
            direct::write(&copy, |tx| pause::replace(tx, pause(7))).unwrap();
            direct::write(&database, |tx| {
                pause::replace(tx, present)?;
                // Simulate a downgrade from a newer release.
                schema::meta::SCHEMA_VERSION.set(tx, i64::MAX)
            })
            .unwrap();
            restore(&database, &copy);
            assert_eq!(direct::read(&database, pause::read).unwrap(), present);
        }
    }

    #[test]
    fn failed_swap_leaves_the_wal_in_place() {
        let dir = tempfile::tempdir().unwrap();
        let [database, wal, kept, copy] =
            ["app.db", "app.db-wal", "kept.db", "no copy"].map(|name| dir.path().join(name));
        std::fs::write(&database, "rows").unwrap();
        std::fs::write(&wal, "commits").unwrap();
        let error = swap_files(&copy, &database, &kept).unwrap_err().to_string();
        assert!(error.ends_with("app.db is unchanged"), "{error}");
        assert_eq!((std::fs::read(&wal).unwrap(), kept.exists()), (b"commits".to_vec(), false));
    }
}
