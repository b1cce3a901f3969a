//! A copy takes the place of the database.
//!
//! Invariants: the copy is whole, checked and on disk before anything is moved · nobody relays the database or has it
//! open when its file is exchanged · at every moment the name stands for one of the two whole, with no commit in a log,
//! so that no application makes an empty file or misses a commit · what stood there is kept.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use rusqlite::Connection;
use rustix::fs::OFlags;

use crate::event::Millis;
use crate::outbox::owner::OwnerLock;
use crate::outbox::pause::{self, Pause};
use crate::schema::{upgrade, upkeep};
use crate::sqlite::connection::{self, Access, Identity, Settings, sidecar};
use crate::sqlite::direct;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::holders::Holders;
use crate::time;

/// A copy beside the database that is ready to take its place. Dropped before that, it is removed.
#[derive(Debug)]
pub struct Candidate {
    /// Where the database stands, or will.
    database: PathBuf,
    /// The copy, to be put in order before it is used.
    pub file: PathBuf,
    /// Events in the copy.
    pub events: u64,
    /// See [`upkeep::Copied::notes`].
    pub notes: Vec<String>,
    lock: OwnerLock,
}

impl Candidate {
    /// Copies `copy` to the side of the database and proves it. Nobody can begin to relay the database meanwhile.
    ///
    /// # Errors
    /// [`StoreError::Refused`] where the database is in use; the reasons why `copy` is no database of ours, or not whole.
    pub fn prepare(database: &Path, copy: &Path) -> Result<Self> {
        // a symbolic link stays one
        let database = std::fs::canonicalize(database).unwrap_or_else(|_| database.into());
        if Identity::of(copy).is_some_and(|copy| Some(copy) == Identity::of(&database)) {
            return Err(StoreError::Refused(format!("{} is the database itself", database.display())));
        }
        refuse_users(&database)?;
        let lock = OwnerLock::try_take(&database)?.ok_or_else(|| {
            StoreError::Refused(format!("a daemon relays {}; stop it first, and the application", database.display()))
        })?;
        let file = sidecar(&database, &format!(".restore-{}", std::process::id()));
        let upkeep::Copied { events, notes, .. } = upkeep::copy_backup(copy, &file)?;
        let candidate = Self { database, file, events, notes, lock };
        let mut opened = connection::open(&candidate.file, Access::Write, &Settings::default())?;
        upgrade::upgrade_without_copy(&mut opened.conn, copy)?;
        // a pause may have begun or ended since the copy was made. Beside an empty file SQLite would delete the log
        if std::fs::metadata(&candidate.database).is_ok_and(|found| found.len() > 0)
            && let Ok(pause) = read_pause(&candidate.database)
        {
            direct::change(&candidate.file, |tx| pause::put(tx, pause))?;
        }
        Ok(candidate)
    }

    /// Exchanges the files. Answers where the one is kept that stood there before.
    ///
    /// # Errors
    /// The reason. The database is as it was, or the text says what stands where.
    pub fn take_place(self, now: Millis) -> Result<Option<PathBuf>> {
        let Self { database, file, lock, .. } = &self;
        write_log_back(file)?;
        let before = std::fs::metadata(database).ok();
        if let Some(before) = &before {
            give(file, before).map_err(|e| {
                let name = database.display();
                StoreError::Refused(format!("cannot give the copy the owner of the database: {e}; {name} is as it was"))
            })?;
            // SQLite throws away the log of an empty file. What it cannot read no application can: it is kept with its log
            if before.len() > 0
                && let Err(error @ (StoreError::Busy(_) | StoreError::Full(_) | StoreError::Refused(_))) =
                    write_log_back(database)
            {
                return Err(error);
            }
        }
        refuse_users(database)?;
        let digits: String = time::text(now).chars().filter(char::is_ascii_digit).take(14).collect();
        let kept = sidecar(database, &format!(".replaced-{digits}"));
        exchange(file, database, &kept)?;
        lock.share_like(database);
        let kept = before.map(|_| kept);
        upkeep::sync_folder(database).map_err(|e| {
            let kept = kept.as_ref().map(|kept| format!(", and the file before is {}", kept.display()));
            StoreError::Refused(format!(
                "{} is the copy now{}; a power cut may undo that, because the folder cannot be synced: {e}",
                database.display(),
                kept.unwrap_or_default()
            ))
        })?;
        Ok(kept)
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        // an owner that was never at work did not crash
        self.lock.end();
        for suffix in ["", "-wal", "-shm"] {
            let _ = std::fs::remove_file(sidecar(&self.file, suffix));
        }
    }
}

fn refuse_users(database: &Path) -> Result<()> {
    let Some(who) = Holders::of(database).user() else { return Ok(()) };
    Err(StoreError::Refused(format!(
        "{who} has {} open; stop it first, and every other program that uses the file",
        database.display()
    )))
}

/// The pause that stands in a database. Its tables may be newer than this program, if an upgrade is taken back.
fn read_pause(database: &Path) -> Result<Option<Pause>> {
    // not by `connection::open`, for the reason in `write_log_back`
    pause::read(&Connection::open(connection::uri(database, Access::Read)).step("read the pause")?)
}

/// Has SQLite write the log of a database back, so that the file alone is all of it.
fn write_log_back(file: &Path) -> Result<()> {
    const STEP: &str = "write the log back";
    // `connection::open` refuses a file with two names, which an exchange that was cut short leaves
    let conn = Connection::open(connection::uri(file, Access::Write)).step(STEP)?;
    connection::configure(&conn, Access::Write, &Settings::default())?;
    let is_used: bool = conn.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0)).step(STEP)?;
    if is_used {
        return Err(StoreError::Refused(format!("another program uses {}; stop it first", file.display())));
    }
    Ok(())
}

/// Puts the copy in the place of the database, which stays as `kept`. If that fails, everything is put back.
fn exchange(copy: &Path, database: &Path, kept: &Path) -> Result<()> {
    let name = database.display();
    if_there(link_or_copy(database, kept))
        .map_err(|e| StoreError::Refused(format!("cannot keep the old file: {e}; {name} is as it was")))?;
    let exchanged = move_logs(database, kept).and_then(|()| std::fs::rename(copy, database));
    let Err(why) = exchanged else { return Ok(()) };
    let undone = move_logs(kept, database).and_then(|()| if_there(std::fs::remove_file(kept)));
    let now = match undone {
        Ok(()) => format!("{name} is as it was"),
        Err(e) => format!("{} belongs to {name}, with the log beside it, and cannot be put back: {e}", kept.display()),
    };
    Err(StoreError::Refused(format!("cannot put the copy in its place: {why}; {now}")))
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

/// Moves what SQLite has left beside a file, and would play into any other of this name.
fn move_logs(from: &Path, to: &Path) -> io::Result<()> {
    let mut logs = ["-wal", "-shm", "-journal"].into_iter();
    logs.try_for_each(|suffix| if_there(std::fs::rename(sidecar(from, suffix), sidecar(to, suffix))))
}

/// A file that is not there needs nothing.
fn if_there(done: io::Result<()>) -> io::Result<()> {
    done.or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
}

/// Owner, group and mode, as the programs that use the database need them: on disk before the file takes its name. By the
/// descriptor, because the folder can be another user's, who could put a link in the place of the copy.
fn give(file: &Path, of: &std::fs::Metadata) -> io::Result<()> {
    let file = File::options().read(true).custom_flags(OFlags::NOFOLLOW.bits().cast_signed()).open(file)?;
    let now = file.metadata()?;
    if (now.uid(), now.gid()) != (of.uid(), of.gid()) {
        fchown(&file, Some(of.uid()), Some(of.gid()))?;
    }
    if now.mode() != of.mode() {
        file.set_permissions(of.permissions())?;
    }
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use rusqlite::config::DbConfig;

    use super::*;
    use crate::outbox::owner;
    use crate::schema;

    /// A database, and a copy from before its last commit. The application has crashed: that commit is in the log alone.
    fn crashed() -> (tempfile::TempDir, PathBuf, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let (database, copy) = (dir.path().join("app.db"), dir.path().join("copy.db"));
        schema::init(&database, "test", false).unwrap();
        upkeep::backup(&database, &copy).unwrap();
        let conn = connection::open(&database, Access::Write, &Settings::default()).unwrap().conn;
        conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).unwrap();
        conn.execute_batch("CREATE TABLE orders (id)").unwrap();
        (dir, database, copy)
    }

    fn restore(database: &Path, copy: &Path) -> Option<PathBuf> {
        Candidate::prepare(database, copy).unwrap().take_place(0).unwrap()
    }

    fn has_orders(file: &Path) -> bool {
        let conn = connection::open(file, Access::Read, &Settings::default()).unwrap().conn;
        !schema::columns(&conn, "orders").unwrap().is_empty()
    }

    #[test]
    fn a_commit_that_was_only_in_the_log_stands_in_the_file_before_that_is_moved() {
        let (dir, database, copy) = crashed();
        let kept = restore(&database, &copy).unwrap();
        // without whatever stands beside it
        let alone = dir.path().join("alone.db");
        std::fs::rename(kept, &alone).unwrap();
        assert!(has_orders(&alone) && !has_orders(&database));
    }

    #[test]
    fn a_log_whose_database_is_gone_or_damaged_is_not_played_into_the_copy() {
        let (_dir, database, copy) = crashed();
        std::fs::remove_file(&database).unwrap();
        assert_eq!(restore(&database, &copy), None);
        assert!(!has_orders(&database));

        let (_dir, database, copy) = crashed();
        std::fs::write(&database, [b'x'; 4096]).unwrap();
        assert!(restore(&database, &copy).is_some() && !has_orders(&database));
    }

    #[test]
    fn who_may_write_a_database_that_was_lost_can_relay_it() {
        use std::os::unix::fs::PermissionsExt;
        let (_dir, database, copy) = crashed();
        std::fs::remove_file(&database).unwrap();
        std::fs::set_permissions(&copy, std::fs::Permissions::from_mode(0o660)).unwrap();
        restore(&database, &copy);
        for file in [database.clone(), owner::lock_path(&database)] {
            assert_eq!(std::fs::metadata(&file).unwrap().mode() & 0o777, 0o660, "{}", file.display());
        }
    }

    #[test]
    fn a_pause_is_that_of_the_database_and_not_of_the_copy() {
        let pause = |until| Some(Pause { until, length: 1 });
        for present in [pause(9), None] {
            let (_dir, database, copy) = crashed();
            direct::change(&copy, |tx| pause::put(tx, pause(7))).unwrap();
            direct::change(&database, |tx| {
                pause::put(tx, present)?;
                // by a newer outboxd, which is taken back
                schema::meta_set(tx, "schema_version", i64::MAX)
            })
            .unwrap();
            restore(&database, &copy);
            assert_eq!(direct::read(&database, pause::read).unwrap(), present);
        }
    }

    #[test]
    fn an_exchange_that_fails_leaves_the_log_with_its_database() {
        let dir = tempfile::tempdir().unwrap();
        let [database, log, kept, copy] =
            ["app.db", "app.db-wal", "kept.db", "no copy"].map(|name| dir.path().join(name));
        std::fs::write(&database, "rows").unwrap();
        std::fs::write(&log, "commits").unwrap();
        let refused = exchange(&copy, &database, &kept).unwrap_err().to_string();
        assert!(refused.ends_with("app.db is as it was"), "{refused}");
        assert_eq!((std::fs::read(&log).unwrap(), kept.exists()), (b"commits".to_vec(), false));
    }
}
