//! Database errors, classified so that callers can decide how to react.
//!
//! `Display` says what happened, to which file, and what to do. The underlying cause is available from `source()` and
//! is not repeated. Errors are cheap to clone, because a failed group commit returns the same error to each of its
//! jobs.

use crate::sqlite::permissions;
use std::any::Any;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::suggest;
use crate::suggestion::Target;
use rusqlite::ErrorCode;

/// A SQLite error and the operation that caused it. Displays as SQLite's message.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{cause}")]
pub struct SqliteError {
    /// The operation, as a verb phrase such as `lease a batch`.
    pub step: &'static str,
    pub cause: Arc<rusqlite::Error>,
}

/// Stored state that exists but cannot be decoded. It must not be taken for absent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{record} cannot be decoded ({why}); {remedy}")]
pub struct UnreadableRecord {
    /// Which record it is, and where.
    pub record: String,
    pub why: String,
    pub remedy: String,
}

/// An error from a database operation.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StoreError {
    /// Another process held the lock for longer than `busy_timeout`. Nothing was written, and the caller may retry.
    #[error("cannot {}: the database is locked by another process", .0.step)]
    Busy(#[source] SqliteError),
    /// The disk or the quota is full. SQLite rolled the transaction back.
    #[error("cannot {}: the disk is full; free some space, no repair is needed", .0.step)]
    Full(#[source] SqliteError),
    /// The database is corrupt and must not be written.
    #[error("cannot {}: the database is corrupt; stop all writers and run `{check}`", .0.step, check = suggest!(DbCheck))]
    Corrupt(#[source] SqliteError),
    /// The file, its directory or its file system cannot be written by this user.
    #[error("cannot {}: the database is not writable by this user; check the owner and mode of the file, its -wal and -shm files, and its directory", .0.step)]
    ReadOnly(#[source] SqliteError),
    /// The file or its directory cannot be opened by this user.
    #[error("cannot {}: the database cannot be opened by this user; check the owner and mode of the file and its directory", .0.step)]
    Denied(#[source] SqliteError),
    /// The operating system failed to read or write.
    #[error("cannot {}: reading or writing the file failed", .0.step)]
    Io(#[source] SqliteError),
    /// A constraint or a validation trigger rejected the row.
    #[error("cannot {}: rejected by a constraint or trigger", .0.step)]
    Constraint(#[source] SqliteError),
    /// Any other SQLite error.
    #[error("cannot {}", .0.step)]
    Sqlite(#[source] SqliteError),

    #[error(
        "there is no database at {}; check --database or database.path. Only a new database needs `{init}`",
        path.display(), init = suggest!(DbInit)
    )]
    NoFile { path: PathBuf },
    #[error("{} is not a SQLite database", path.display())]
    NotADatabase { path: PathBuf },
    /// The path names a different file, or the WAL was replaced or removed.
    #[error("{} was replaced or removed while it was in use; nothing more is written to the old file", path.display())]
    Replaced { path: PathBuf },
    /// The file is the same, but a program other than SQLite has written it.
    #[error("{} was overwritten, as by a copy of a backup", path.display())]
    Overwritten { path: PathBuf },
    /// Another program uses the database with a WAL of its own. Every connection must be closed until that has ended.
    #[error("the latest commits of {} cannot be read, and a write could corrupt it: {}", path.display(), super::separate_wal::EXPLANATION)]
    SeparateWal { path: PathBuf },
    /// Another process uses the WAL without SQLite's locks, so no connection may be opened.
    #[error("{} cannot be opened now: {}", path.display(), super::lost_locks::EXPLANATION)]
    LostLocks { path: PathBuf },
    /// Syncing committed transactions failed, so their durability is unknown.
    #[error("cannot sync the WAL of {} to disk ({why}); check the disk", path.display())]
    SyncFailed { path: PathBuf, why: String },
    /// This user cannot write the database, its directory or a sidecar file. The message names the file and the fix.
    #[error("{why}")]
    NoAccess { why: String },
    /// The file cannot be used safely.
    #[error("{} cannot be used: {why}", path.display())]
    Unsuitable { path: PathBuf, why: String },
    #[error(
        "{} has no outboxd tables; create them with `{init}`. If this file has a read-only external capture, pass the \
         file of its outbox instead",
        path.display(), init = suggest!(DbInit)
    )]
    NoTables { path: PathBuf },
    /// The file has the change log of an external capture, and no outbox.
    #[error(
        "{} has an external capture, and its outbox is {}; pass that file with --database. To add a table for custom \
         events, use `{emit}`. To end the capture, run `{end}`",
        path.display(), outbox.display(), emit = suggest!(DbSchema, "--emit-table"), end = suggest!(DbUninstall, "--database", path.display())
    )]
    Captured { path: PathBuf, outbox: PathBuf },
    /// The file has the emit table, and has not been captured yet.
    #[error(
        "{} has the table outboxd_emit, which is for the external setup; pass the file to the daemon with \
         --capture-from instead of --database. To use the inline setup instead, drop outboxd_emit once it is empty",
        path.display()
    )]
    HasEmitTable { path: PathBuf },
    #[error("{} has classic outbox tables; convert them with `{migrate}`, which keeps all rows", path.display(), migrate = suggest!(DbMigrate))]
    Classic { path: PathBuf },
    /// A table has one of our names, but neither our layout nor the classic one.
    #[error("{} has an incompatible table {table}: {why}{}", path.display(), foreign_advice(path, table))]
    Foreign { path: PathBuf, table: String, why: String },
    #[error("{} has schema version {found}, older than this outboxd's version {known}; upgrade it with `{migrate}`", path.display(), migrate = suggest!(DbMigrate))]
    Older { path: PathBuf, found: i64, known: i64 },
    #[error("{} has schema version {found}, newer than this outboxd's version {known}; {}", path.display(), downgrade_advice(path, *known))]
    Newer { path: PathBuf, found: i64, known: i64 },
    /// `outboxd maintenance` has locked the database. `pid` is its process, if known.
    #[error("the database is closed for `outboxd maintenance`{}; try again when it has finished", pid_suffix(*pid))]
    Maintenance { pid: Option<i32> },

    /// A table or query cannot be captured, copied or used as it is defined. Other tables are not affected.
    #[error("{0}")]
    UnsupportedTable(String),
    /// The record of a capture is missing or invalid, which the check of the captures reports.
    #[error("{0}")]
    InvalidCapture(String),
    /// A handler has rolled back the whole transaction, so one of its messages is to blame.
    #[error("{0}")]
    RolledBack(String),
    #[error("an application trigger keeps row {seq} of outbox_events pending")]
    UpdateIgnored { seq: i64 },
    #[error(transparent)]
    Unreadable(#[from] Box<UnreadableRecord>),
    /// The request was rejected, and only its sender can do something about it. Nothing was written.
    #[error("{0}")]
    Refused(String),
    /// The requested item does not exist.
    #[error("{0}")]
    NotFound(String),
    /// A concurrent change came first. Nothing was written.
    #[error("{0}")]
    Conflict(String),
    /// A job panicked or got no connection, because of a bug or because the runtime is shutting down.
    #[error("the database worker stopped: {0}")]
    Crashed(String),
}

/// The result of a database operation.
pub type Result<T, E = StoreError> = std::result::Result<T, E>;

/// Returns the path of the backup that an upgrade from schema `version` saves.
pub fn upgrade_backup_path(database: &Path, version: i64) -> PathBuf {
    super::connection::sidecar(database, &format!(".schema-{version}.bak"))
}

fn pid_suffix(pid: Option<i32>) -> String {
    pid.map(|pid| format!(" (process {pid})")).unwrap_or_default()
}

/// Returns the ways to use outboxd beside an application's own `outbox_events`, as the end of a message.
fn foreign_advice(database: &Path, table: &str) -> String {
    if table != "outbox_events" {
        return String::new();
    }
    // In the external setup, the file is not the --database of the current command.
    let schema = suggest!(DbSchema, "--emit-table").render(&Target::default());
    let run = suggest!(Run, "--capture-from", database.display(), "--capture", "outboxd_emit");
    let run = run.render(&Target::default());
    format!(
        ". Either rename that table, or keep it and use the external setup: create the table that `{schema}` prints, \
         add a trigger that forwards your rows to it, and start `{run}`. See docs/producing/existing.md#any-other-layout"
    )
}

/// Returns advice for a database that a later release has upgraded. Mentions the backup only if it exists.
fn downgrade_advice(database: &Path, version: i64) -> String {
    let copy = upgrade_backup_path(database, version);
    if !copy.exists() {
        return "install the outboxd that wrote the file, or a later version".into();
    }
    format!(
        "reinstall the newer outboxd, or restore the backup from before the upgrade: `{}`",
        suggest!(DbRestore, copy.display())
    )
}

impl StoreError {
    /// Classifies a SQLite error. `step` is a verb phrase that completes "cannot ...".
    pub fn classify(step: &'static str, cause: rusqlite::Error) -> Self {
        use ErrorCode as Code;
        let class: fn(SqliteError) -> Self = match cause.sqlite_error_code() {
            // A virtual table of the application, such as a full-text index, is inconsistent. The file itself is
            // intact.
            Some(_) if cause.sqlite_extended_error_code() == Some(rusqlite::ffi::SQLITE_CORRUPT_VTAB) => Self::Sqlite,
            Some(Code::DatabaseBusy | Code::DatabaseLocked | Code::FileLockingProtocolFailed) => Self::Busy,
            Some(Code::DiskFull) => Self::Full,
            Some(Code::DatabaseCorrupt | Code::NotADatabase) => Self::Corrupt,
            Some(Code::ReadOnly) => Self::ReadOnly,
            Some(Code::CannotOpen | Code::PermissionDenied | Code::AuthorizationForStatementDenied) => Self::Denied,
            Some(Code::SystemIoFailure) => Self::Io,
            Some(Code::ConstraintViolation) => Self::Constraint,
            // rusqlite's enum is non-exhaustive.
            Some(_) | None => Self::Sqlite,
        };
        class(SqliteError { step, cause: Arc::new(cause) })
    }

    /// Returns the error for a lock that was found taken without asking SQLite.
    pub fn busy(step: &'static str, why: &str) -> Self {
        Self::with_code(step, rusqlite::ffi::SQLITE_BUSY, why)
    }

    /// Returns the error that SQLite would report with this result code.
    pub(crate) fn with_code(step: &'static str, code: std::ffi::c_int, why: &str) -> Self {
        let code = rusqlite::ffi::Error::new(code);
        Self::classify(step, rusqlite::Error::SqliteFailure(code, Some(why.into())))
    }

    /// Converts the payload of a job's panic.
    pub fn panicked(panic: &(dyn Any + Send)) -> Self {
        Self::Crashed(panic_text(panic).unwrap_or("panic without a message").to_owned())
    }

    /// Returns the error for a path that cannot be found: the file is missing, or this user has no access to it.
    pub fn missing_or_inaccessible(path: &Path) -> Self {
        let is_missing = matches!(std::fs::metadata(path), Err(e) if e.kind() == std::io::ErrorKind::NotFound);
        match permissions::diagnose_permissions(path) {
            Some(why) if !is_missing => Self::NoAccess { why },
            _ => Self::NoFile { path: path.into() },
        }
    }

    /// Refines an error that concerns the whole file, using its path.
    pub fn with_path(self, path: &Path) -> Self {
        match &self {
            Self::Corrupt(fault) if fault.cause.sqlite_error_code() == Some(ErrorCode::NotADatabase) => {
                Self::NotADatabase { path: path.into() }
            }
            Self::ReadOnly(_) if super::journal::is_hot_journal(&self) => self,
            Self::Denied(_) | Self::ReadOnly(_) => match permissions::diagnose_permissions(path) {
                // If the file is missing, this explains why it cannot be created.
                Some(why) => Self::NoAccess { why },
                None if matches!(std::fs::metadata(path), Err(e) if e.kind() == std::io::ErrorKind::NotFound) => {
                    Self::NoFile { path: path.into() }
                }
                None => self,
            },
            // There is no space for the -shm file.
            Self::Io(fault)
                if fault.cause.sqlite_extended_error_code() == Some(rusqlite::ffi::SQLITE_IOERR_SHMSIZE) =>
            {
                Self::Full(fault.clone())
            }
            _ => self,
        }
    }

    /// Returns whether the file can no longer be trusted. The caller must stop publishing, then reopen it or exit.
    pub fn is_fatal(&self) -> bool {
        let is_gone = matches!(self, Self::Replaced { .. } | Self::NoFile { .. } | Self::SyncFailed { .. });
        is_gone || matches!(self, Self::Overwritten { .. } | Self::SeparateWal { .. }) || self.is_corruption()
    }

    /// Returns whether the file is corrupt, so that retrying cannot help.
    pub fn is_corruption(&self) -> bool {
        matches!(self, Self::Corrupt(_) | Self::NotADatabase { .. })
    }

    /// Returns whether all writes fail for now, for example because of a full disk, missing permissions or an I/O
    /// error. The caller can wait and retry without losing data.
    pub fn is_outage(&self) -> bool {
        matches!(
            self,
            Self::Full(_)
                | Self::ReadOnly(_)
                | Self::Denied(_)
                | Self::NoAccess { .. }
                | Self::Io(_)
                | Self::Maintenance { .. }
        )
    }

    /// Returns whether a trigger or constraint of the application rejected a particular row, so that other rows may
    /// still succeed. A statement that fails to compile does not count, because it fails for every row.
    pub fn is_row_rejection(&self) -> bool {
        match self {
            Self::Constraint(_) | Self::UpdateIgnored { .. } => true,
            Self::Sqlite(fault) => matches!(&*fault.cause, rusqlite::Error::SqliteFailure(..)),
            _ => false,
        }
    }

    /// Returns whether only one table cannot be captured, so that the work on the other tables can go on.
    pub fn concerns_one_capture(&self) -> bool {
        matches!(self, Self::UnsupportedTable(_) | Self::InvalidCapture(_))
    }

    /// Returns the underlying SQLite error, if any.
    pub fn sqlite_error(&self) -> Option<&SqliteError> {
        std::error::Error::source(self)?.downcast_ref()
    }

    /// Returns the message of the violated constraint or validation trigger (`RAISE(ABORT, '...')`).
    pub fn constraint_message(&self) -> Option<String> {
        match self {
            Self::Constraint(fault) => Some(fault.to_string()),
            _ => None,
        }
    }
}

/// Uses a generic description of the operation. Prefer [`Step::step`].
impl From<rusqlite::Error> for StoreError {
    fn from(cause: rusqlite::Error) -> Self {
        Self::classify("access the database", cause)
    }
}

/// Adds the failed operation to a rusqlite error.
pub trait Step<T> {
    /// Classifies the error. `step` is a verb phrase that completes "cannot ...", and is shown to users.
    fn step(self, step: &'static str) -> Result<T>;
}

impl<T> Step<T> for rusqlite::Result<T> {
    fn step(self, step: &'static str) -> Result<T> {
        self.map_err(|cause| StoreError::classify(step, cause))
    }
}

/// Returns the message of a panic, if its payload is a string.
pub fn panic_text(panic: &(dyn Any + Send)) -> Option<&str> {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str))
}

/// Formats an error and its sources on one line: `a: b: c`.
pub fn chain(error: &(dyn std::error::Error + 'static)) -> String {
    let all = std::iter::successors(Some(error), |&error| error.source());
    all.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use rusqlite::Connection;

    #[test]
    fn constraint_error_includes_the_trigger_message() {
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(
            "CREATE TABLE t (a); CREATE TRIGGER g BEFORE INSERT ON t BEGIN SELECT RAISE(ABORT, 'not this one'); END",
        )
        .unwrap();
        let error = conn.execute("INSERT INTO t VALUES (1)", []).step("insert").unwrap_err();
        assert_eq!(error.constraint_message().as_deref(), Some("not this one"));
        assert_eq!(chain(&error), "cannot insert: rejected by a constraint or trigger: not this one");
    }

    #[test]
    fn locked_database_is_busy_and_not_fatal() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        let one = Connection::open(&path).unwrap();
        let two = Connection::open(&path).unwrap();
        two.busy_timeout(std::time::Duration::ZERO).unwrap();
        one.execute_batch("BEGIN IMMEDIATE").unwrap();
        let error = two.execute_batch("BEGIN IMMEDIATE").step("begin").unwrap_err();
        assert!(matches!(error, StoreError::Busy(_)) && !error.is_fatal(), "{error:?}");
    }
}
