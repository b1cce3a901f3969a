//! Copies a database, for `db backup`, `db restore` and the backup before an upgrade.
//!
//! A backup may be on a file system that a live database cannot use, such as exFAT or NFS. So nothing here depends on
//! locks, shared memory, hard links or permissions on the side of the backup.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rusqlite::Connection;
use rusqlite::backup::{Backup, StepResult};

use outboxd_capture::external::restore::restored;
use outboxd_store::outbox::reconcile;
use outboxd_store::schema::{self, ddl};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings, sidecar};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::integrity::{self, CheckDepth};
use outboxd_store::sqlite::{orphaned_wal, permissions};
use outboxd_store::suggest;

const STEP: &str = "copy the database";

/// A completed backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupReport {
    pub file: PathBuf,
    pub bytes: u64,
    pub events: u64,
    /// Messages for the operator, such as what could not be checked.
    pub notes: Vec<String>,
}

/// Copies a snapshot of the database into a new file without blocking writers, and checks it. The file gets its name
/// only when it is complete and synced. It is marked as a backup, because most of its pending events will have been
/// published by the time it is restored.
///
/// # Errors
/// Returns [`StoreError::Refused`] if the file already exists or the backup is corrupt.
pub fn backup(path: &Path, file: &Path) -> Result<BackupReport> {
    let source = connection::open(path, Access::Read, &ConnectionSettings::default())?.conn;
    let mut copied = copy(&source, file, |part| permissions::create_like(part, path))?;
    let mode = fs::metadata(file).map_or(0, |meta| meta.mode());
    let intended = permissions::inherited_mode(file, path).unwrap_or(mode);
    if mode & !intended & 0o066 != 0 {
        copied.notes.push(format!(
            "the backup's file system did not accept the permissions of the database; the backup has mode {:04o}",
            mode & 0o777
        ));
    }
    Ok(copied)
}

/// Like [`backup`], for a source that is itself a backup. The new file will replace `database`.
pub fn copy_backup(backup: &Path, file: &Path, database: &Path) -> Result<BackupReport> {
    let resolved = fs::canonicalize(backup).map_err(|_| StoreError::missing_or_inaccessible(backup))?;
    let before = fs::metadata(&resolved).map_err(|_| StoreError::missing_or_inaccessible(backup))?;
    if !before.is_file() {
        return Err(StoreError::Unsuitable { path: backup.into(), why: "it is not a regular file".into() });
    }
    // FAT and exFAT report every file as executable. Such a mode says nothing about who may use the database.
    let is_elsewhere =
        fs::metadata(connection::parent_dir(file)).is_ok_and(|directory| directory.dev() != before.dev());
    let has_no_permissions = is_elsewhere && before.mode() & 0o100 != 0;
    let create = |part: &Path| {
        if database.exists() {
            // The new file also gets the later events of the database.
            permissions::create_like(part, database)
        } else if has_no_permissions {
            permissions::create_database_file(part, &[])
        } else {
            permissions::create_restored(part, backup)
        }
    };

    orphaned_wal::ensure_safe_to_open(backup)?;
    let has_journal = || ["-wal", "-journal"].iter().any(|suffix| sidecar(&resolved, suffix).exists());
    if has_journal() {
        // The WAL or journal may hold commits, or a program may have the file open. Only an ordinary connection handles
        // both.
        let source = connection::connect(&resolved, Access::Read, &ConnectionSettings::default())?;
        return copy(&source, file, create);
    }
    // An immutable file is read without locks and without creating a -wal or -shm, so read-only media work too.
    let source = Connection::open(connection::uri(&resolved, Access::Read) + "&immutable=1").step("open the backup");
    let source = source
        .and_then(|conn| connection::configure(&conn, Access::Read, &ConnectionSettings::default()).map(|()| conn))
        .map_err(|error| error.with_path(backup))?;
    let copied = copy(&source, file, create)?;
    let version = |meta: &fs::Metadata| (meta.len(), meta.modified().ok());
    if has_journal() || !fs::metadata(&resolved).is_ok_and(|after| version(&after) == version(&before)) {
        let _ = fs::remove_file(file);
        let backup = backup.display();
        return Err(StoreError::Refused(format!("{backup} changed while it was read; wait until it is complete")));
    }
    Ok(copied)
}

/// Writes, checks and renames a temporary file. `create` creates it empty, with its final permissions.
fn copy(source: &Connection, file: &Path, create: impl FnOnce(&Path) -> io::Result<()>) -> Result<BackupReport> {
    let io = |e: io::Error| StoreError::Refused(format!("cannot write the backup {}: {e}", file.display()));
    if file.symlink_metadata().is_ok() {
        return Err(StoreError::Refused(format!(
            "{} already exists; a backup never overwrites a file",
            file.display()
        )));
    }
    let part = sidecar(file, &format!(".part-{}", std::process::id()));
    create(&part).map_err(io)?;
    let named = write(source, &part).and_then(|()| finish(&part)).and_then(|checked| {
        File::open(&part).and_then(|part| part.sync_all()).and_then(|()| link_or_rename(&part, file)).map_err(io)?;
        Ok(checked)
    });
    for suffix in ["", "-journal", "-wal"] {
        let _ = fs::remove_file(sidecar(&part, suffix));
    }
    let (events, notes) = named?;
    sync_parent_dir(file).map_err(io)?;
    Ok(BackupReport { file: file.into(), bytes: fs::metadata(file).map_or(0, |meta| meta.len()), events, notes })
}

/// `VACUUM INTO` omits free pages and the deleted data in them. It has to compile the schema, which fails if the schema
/// uses an application-defined collation or function. In that case the pages are copied unchanged.
fn write(source: &Connection, part: &Path) -> Result<()> {
    // `query_only` also forbids writing a new file.
    source.execute_batch("PRAGMA query_only = OFF").step(STEP)?;
    match source.execute("VACUUM INTO ?1", [unlocked_uri(part)]).step(STEP) {
        Err(StoreError::Sqlite(_)) => {}
        other => return other.map(drop),
    }
    // All pages in one step, and so from one snapshot.
    match Backup::new(source, &mut open_part(part)?).and_then(|backup| backup.step(-1)).step(STEP)? {
        StepResult::Done => Ok(()),
        _ => {
            Err(StoreError::Refused(format!("cannot {STEP}: another process holds a lock on the database; try again")))
        }
    }
}

/// No other process knows the temporary file, so it needs no locks.
fn unlocked_uri(part: &Path) -> String {
    connection::uri(part, Access::Write) + "&vfs=unix-none"
}

/// Opens the temporary file and takes it out of WAL mode, which the exclusive locking mode permits without shared
/// memory.
fn open_part(part: &Path) -> Result<Connection> {
    const SETUP: &str =
        "PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = MEMORY; PRAGMA ignore_check_constraints = ON";
    let conn = Connection::open(unlocked_uri(part)).step(STEP)?;
    conn.execute_batch(SETUP).step(STEP)?;
    connection::configure(&conn, Access::Write, &ConnectionSettings::default())?;
    Ok(conn)
}

/// Marks the file as a backup and checks it. Returns the number of events and the notes.
fn finish(part: &Path) -> Result<(u64, Vec<String>)> {
    const STEP: &str = "read the backup";
    let copy = open_part(part)?;
    // A file may lack our tables, or have those of a classic outbox.
    let has_table = |table| schema::columns(&copy, table).map(|columns| !columns.is_empty()).step(STEP);
    if has_table("outboxd_suspects")? {
        reconcile::mark_as_backup(&copy)?;
        restored::mark_backup(&copy)?;
    }
    let report = integrity::check(&copy, CheckDepth::Quick)?;
    if let Some(damage) = report.corruption.first() {
        return Err(StoreError::Refused(format!("the backup is corrupt: {damage}")));
    }
    let inconsistent =
        report.inconsistent.iter().map(|found| format!("{}; see `{check}`", found.detail, check = suggest!(DbCheck)));
    let notes = inconsistent.chain(report.unchecked.iter().map(|what| format!("not checked: {what}"))).collect();
    let events: i64 = if has_table(ddl::OUTBOX.name)? {
        copy.query_row("SELECT count(*) FROM outbox_events", [], |row| row.get(0)).step(STEP)?
    } else {
        0
    };
    Ok((events.unsigned_abs(), notes))
}

/// Gives a file its final name, failing if that name exists. A hard link makes this atomic. FAT, exFAT and some network
/// file systems do not support hard links, so the file is renamed there.
fn link_or_rename(part: &Path, file: &Path) -> io::Result<()> {
    match fs::hard_link(part, file) {
        Err(_) if file.symlink_metadata().is_ok() => Err(ErrorKind::AlreadyExists.into()),
        Err(_) => fs::rename(part, file),
        Ok(()) => Ok(()),
    }
}

/// Syncs the directory that holds `file`, if its file system can.
pub fn sync_parent_dir(file: &Path) -> io::Result<()> {
    match File::open(connection::parent_dir(file))?.sync_all() {
        Err(e) if matches!(e.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn new_databases_and_backups_inherit_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let set = |path: &Path, mode| std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
        let mode = |path: &Path| std::fs::metadata(path).unwrap().mode() & 0o777;
        for (dir_mode, expected) in [(0o700, 0o600), (0o755, 0o600), (0o2770, 0o660)] {
            let parent = dir.path().join(format!("{dir_mode:o}"));
            std::fs::create_dir(&parent).unwrap();
            set(&parent, dir_mode);
            let path = parent.join("a.db");
            crate::init(&path, "test", false).unwrap();
            assert_eq!(mode(&path), expected, "directory mode {dir_mode:o}");
            for file_mode in [0o600, 0o640, 0o664] {
                set(&path, file_mode);
                let copy = parent.join(format!("{file_mode:o}.db"));
                backup(&path, &copy).unwrap();
                assert_eq!(mode(&copy), file_mode);
            }
        }
    }
}
