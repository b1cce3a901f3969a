//! How commands read and write the application's file.

use std::io;
use std::path::Path;

use rusqlite::{Connection, Transaction};

use super::store::CapturedFile;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::guest::gate::{self, Refusal, Request};
use outboxd_store::sqlite::guest::writer::{GuestWriter, Urgency};
use outboxd_store::sqlite::guest::{GuestReader, Locking, Snapshot};
use outboxd_store::sqlite::journal;
use outboxd_store::sqlite::permissions::{explain_read_only_mount, is_mounted_read_only};
use outboxd_store::suggestion::shell;

pub(crate) fn is_missing_or_empty(path: &Path) -> bool {
    path.metadata().map_or_else(|error| error.kind() == io::ErrorKind::NotFound, |file| file.len() == 0)
}

/// Checks that the application's file is not on a read-only mount, where a capture with triggers cannot work.
///
/// Wrong permissions pass. They can be corrected while the daemon runs, so the reader reports them and waits.
///
/// # Errors
/// Returns [`StoreError::NoAccess`].
pub fn check_mount(path: &Path) -> Result<()> {
    if is_mounted_read_only(path) {
        return Err(StoreError::NoAccess { why: explain_read_only_mount(path) });
    }
    Ok(())
}

/// Runs `job` on a snapshot of the application's file. The job is repeated if the file changes meanwhile, so the job
/// must have no effect other than its result.
pub fn read<T>(path: &Path, locking: Locking, job: impl FnMut(&Snapshot<'_>) -> Result<T>) -> Result<T> {
    match GuestReader::with_locking(path, locking).read(job) {
        Err(error) if locking == Locking::Never && journal::is_hot_journal(&error) => Err(needs_rollback(path)),
        result => result.map_err(|error| explain(error, path)),
    }
}

/// Returns the error for a hot journal that outboxd will not roll back.
pub(super) fn needs_rollback(path: &Path) -> StoreError {
    if journal::has_super_journal(path) {
        return StoreError::Unsuitable { path: path.into(), why: journal::SUPER_JOURNAL.into() };
    }
    let why = format!(
        "a crash has interrupted a transaction, which SQLite must roll back from the database's -journal file; do not \
         delete the -journal file, and run `sqlite3 {} .tables` as the application's user. Most applications roll the \
         transaction back when they start, but node-sqlite3-wasm does not",
        shell::quote(&path.to_string_lossy())
    );
    StoreError::Unsuitable { path: path.into(), why }
}

/// Opens the application's file for the writes of a command, if the [`gate`] allows a connection. `own` is the
/// connection to outboxd's file, if the application's file has an outbox there.
pub fn writer(path: &Path, own: Option<&Connection>) -> Result<GuestWriter> {
    let Some(own) = own else { return open_writer(path, false) };
    if CapturedFile::read(own)?.is_some_and(|file| file.is_read_only()) {
        let why = format!("the capture is read-only, so the application has to change {} itself", path.display());
        return Err(StoreError::Refused(why));
    }
    open_writer(path, uses_lock_directory(own)?)
}

pub(super) fn open_writer(path: &Path, uses_lock_directory: bool) -> Result<GuestWriter> {
    let request = Request::explicit(uses_lock_directory);
    let mut writer = GuestWriter::new(path, request, Urgency::Command);
    writer.connect().map_err(|error| explain(error, path))?;
    Ok(writer)
}

/// Returns whether the application is known to lock its file by creating a directory. The directory exists only during
/// a transaction, so outboxd's file remembers having seen it until the next maintenance session.
pub(crate) fn uses_lock_directory(own: &Connection) -> Result<bool> {
    meta::CAPTURE_LOCK_DIRECTORY.exists(own)
}

pub(crate) fn remember_lock_directory(tx: &Transaction<'_>) -> Result<()> {
    meta::CAPTURE_LOCK_DIRECTORY.typed().set(tx, &true)
}

/// Lets the daemon write to the application's file again, unless the lock directory shows that the application is still
/// running. The application may restart with a driver that uses SQLite's own locks.
pub fn forget_lock_directory(tx: &Transaction<'_>) -> Result<()> {
    if !uses_lock_directory(tx)? {
        return Ok(());
    }
    let Some(file) = CapturedFile::read(tx)?.filter(|file| !file.is_read_only()) else { return Ok(()) };
    if matches!(gate::check(&file.path, Request::explicit(true)), Ok(Some(Refusal::LockDirectory))) {
        return Ok(());
    }
    meta::CAPTURE_LOCK_DIRECTORY.delete(tx)
}

/// Rewords an error for the application's file. The usual advice of these errors applies only to outboxd's own file.
pub fn explain(error: StoreError, path: &Path) -> StoreError {
    let unsuitable = |why: &str| StoreError::Unsuitable { path: path.into(), why: why.into() };
    match error.with_path(path) {
        StoreError::NoFile { .. } => {
            unsuitable("it does not exist; start the application, or correct --capture-from or capture.database")
        }
        StoreError::Corrupt(_) => {
            unsuitable("it is damaged; check it with PRAGMA integrity_check, or restore a backup")
        }
        error if journal::is_hot_journal(&error) && journal::has_super_journal(path) => {
            unsuitable(journal::SUPER_JOURNAL)
        }
        error if journal::is_hot_journal(&error) => unsuitable(
            "a crash has interrupted a transaction, which SQLite must roll back from the database's -journal file; \
             start the application or the daemon, and do not delete the -journal file",
        ),
        other => other,
    }
}
