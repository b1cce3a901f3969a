//! Errors of the store: the step and the cause apart, classified so that the caller can decide.
//!
//! `Display` says what happened, to which file, and what to do; the cause is in `source()` and is not repeated.
//! An error is cheap to clone, because one failed commit is the answer to every job of its group.

use std::any::Any;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rusqlite::ErrorCode;

/// What SQLite said (this is its text), and at which step.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{cause}")]
pub struct Fault {
    /// What was being done, as a phrase: `lease a batch`.
    pub step: &'static str,
    pub cause: Arc<rusqlite::Error>,
}

/// Everything that a function of the store can answer besides its value.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StoreError {
    /// Another process holds the lock for longer than `busy_timeout`. Nothing was written; try again.
    #[error("cannot {}: another process holds the lock of the database", .0.step)]
    Busy(#[source] Fault),
    /// The disk or the quota is full. SQLite rolled the transaction back.
    #[error("cannot {}: the disk is full; free some space, nothing else is needed", .0.step)]
    Full(#[source] Fault),
    /// The file is damaged. Stop writing.
    #[error("cannot {}: the database is damaged; stop its writers and run `outboxd db check`", .0.step)]
    Corrupt(#[source] Fault),
    /// The file, its directory or its file system cannot be written by this user.
    #[error("cannot {}: the database cannot be written by this user; check owner and mode of the file, of its -wal and -shm, and of the directory", .0.step)]
    ReadOnly(#[source] Fault),
    /// The file or its directory cannot be opened by this user.
    #[error("cannot {}: the database cannot be opened by this user; check owner and mode of the file and of its directory", .0.step)]
    Denied(#[source] Fault),
    /// The operating system failed to read or write.
    #[error("cannot {}: reading or writing the file failed", .0.step)]
    Io(#[source] Fault),
    /// A constraint or a guard of the schema refused the row.
    #[error("cannot {}: the database refuses it", .0.step)]
    Constraint(#[source] Fault),
    /// Anything else that SQLite said.
    #[error("cannot {}", .0.step)]
    Sqlite(#[source] Fault),

    #[error("there is no database at {}; `outboxd db init` makes one", path.display())]
    NoFile { path: PathBuf },
    #[error("{} is not a SQLite database", path.display())]
    NotADatabase { path: PathBuf },
    /// Another file stands at the path, or the write-ahead log under it was changed or removed.
    #[error("{} was replaced or removed while it was in use; nothing more is written to the old file", path.display())]
    Replaced { path: PathBuf },
    /// The disk did not take what is committed already: whether it ever will be there nobody can tell any more.
    #[error("the write-ahead log of {} cannot be synced to its disk ({why}); look at the disk", path.display())]
    Unsynced { path: PathBuf, why: String },
    /// This user may not write the database, its folder or one of its sidecars; the text names it and what fixes it.
    #[error("{why}")]
    NoAccess { why: String },
    /// The file is of a kind that cannot be used safely.
    #[error("{} cannot be used: {why}", path.display())]
    Unsuitable { path: PathBuf, why: String },
    #[error("{} has no tables of outboxd; `outboxd db init` makes them", path.display())]
    NoTables { path: PathBuf },
    #[error("{} has the classic outbox tables; `outboxd db migrate` takes them over, rows kept", path.display())]
    Classic { path: PathBuf },
    /// A table with a name of ours that is neither ours nor the classic one.
    #[error("{} has a table {table} of another kind: {why}", path.display())]
    Foreign { path: PathBuf, table: String, why: String },
    #[error("{} has schema version {found}, older than {known} of this program; `outboxd db migrate` brings it up", path.display())]
    Older { path: PathBuf, found: i64, known: i64 },
    #[error("{} has schema version {found}, newer than {known} of this program; {}", path.display(), downgrade(path, *known))]
    Newer { path: PathBuf, found: i64, known: i64 },
    /// `outboxd maintenance` has the database. `pid` is its process, if known.
    #[error("the database is closed for `outboxd maintenance`{}; try again when that has ended", process(*pid))]
    Maintenance { pid: Option<i32> },

    /// The request is refused for a reason of its own; nothing was written.
    #[error("{0}")]
    Refused(String),
    /// What was asked for is not there.
    #[error("{0}")]
    NotFound(String),
    /// Somebody else changed it first; nothing was written.
    #[error("{0}")]
    Conflict(String),
    /// A job panicked or its connection could not be had: a bug, or a runtime that is shutting down.
    #[error("the database worker stopped: {0}")]
    Crashed(String),
}

/// `Result` of the store.
pub type Result<T, E = StoreError> = std::result::Result<T, E>;

/// Returns where an upgrade from schema `version` saves its copy of the database.
pub(crate) fn upgrade_copy(database: &Path, version: i64) -> PathBuf {
    super::connection::sidecar(database, &format!(".schema-{version}.bak"))
}

fn process(pid: Option<i32>) -> String {
    pid.map(|pid| format!(" (process {pid})")).unwrap_or_default()
}

/// The advice for a database that a later release has upgraded. It names a copy only if there is one.
fn downgrade(database: &Path, version: i64) -> String {
    let copy = upgrade_copy(database, version);
    if !copy.exists() {
        return "install the outboxd that wrote it, or a later one".into();
    }
    format!(
        "install the newer outboxd again, or restore the copy from before the upgrade: `outboxd db restore {}`",
        copy.display()
    )
}

impl StoreError {
    /// Classifies an error of SQLite that happened at `step` (a phrase that continues "cannot ...").
    pub fn at(step: &'static str, cause: rusqlite::Error) -> Self {
        use ErrorCode as Code;
        let class: fn(Fault) -> Self = match cause.sqlite_error_code() {
            // a search index of the application does not fit its table: the file is sound
            Some(_) if cause.sqlite_extended_error_code() == Some(rusqlite::ffi::SQLITE_CORRUPT_VTAB) => Self::Sqlite,
            Some(Code::DatabaseBusy | Code::DatabaseLocked | Code::FileLockingProtocolFailed) => Self::Busy,
            Some(Code::DiskFull) => Self::Full,
            Some(Code::DatabaseCorrupt | Code::NotADatabase) => Self::Corrupt,
            Some(Code::ReadOnly) => Self::ReadOnly,
            Some(Code::CannotOpen | Code::PermissionDenied | Code::AuthorizationForStatementDenied) => Self::Denied,
            Some(Code::SystemIoFailure) => Self::Io,
            Some(Code::ConstraintViolation) => Self::Constraint,
            // the enum of rusqlite is not exhaustive; what is new there is an error without a class here
            Some(_) | None => Self::Sqlite,
        };
        class(Fault { step, cause: Arc::new(cause) })
    }

    /// A job has panicked.
    pub fn panicked(panic: &(dyn Any + Send)) -> Self {
        Self::Crashed(panic_text(panic).unwrap_or("a panic without a text").to_owned())
    }

    /// Nothing is seen at a path: it is missing, or this user may not look.
    pub fn unseen(path: &Path) -> Self {
        let is_missing = matches!(std::fs::metadata(path), Err(e) if e.kind() == std::io::ErrorKind::NotFound);
        match crate::sqlite::access::hindrance(path).filter(|_| !is_missing) {
            Some(why) => Self::NoAccess { why },
            None => Self::NoFile { path: path.into() },
        }
    }

    /// The same error with the file named, where the cause is the file as a whole.
    pub fn of_file(self, path: &Path) -> Self {
        match &self {
            Self::Corrupt(fault) if fault.cause.sqlite_error_code() == Some(ErrorCode::NotADatabase) => {
                Self::NotADatabase { path: path.into() }
            }
            Self::Denied(_) | Self::ReadOnly(_) => match crate::sqlite::access::hindrance(path) {
                // also where the file is missing: then this is why it cannot be made
                Some(why) => Self::NoAccess { why },
                None if matches!(std::fs::metadata(path), Err(e) if e.kind() == std::io::ErrorKind::NotFound) => {
                    Self::NoFile { path: path.into() }
                }
                None => self,
            },
            // there is no room for the shared memory of the log
            Self::Io(fault)
                if fault.cause.sqlite_extended_error_code() == Some(rusqlite::ffi::SQLITE_IOERR_SHMSIZE) =>
            {
                Self::Full(fault.clone())
            }
            _ => self,
        }
    }

    /// The file itself cannot be trusted any more: stop publishing, reopen or exit.
    pub fn is_fatal(&self) -> bool {
        let is_gone = matches!(self, Self::Replaced { .. } | Self::NoFile { .. } | Self::Unsynced { .. });
        is_gone || self.is_damage()
    }

    /// The content of the file is damaged: no later try reads or writes it rightly.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Corrupt(_) | Self::NotADatabase { .. })
    }

    /// The file cannot be written now, whatever is written: a full disk, a lost right, a failing disk. Whoever waits
    /// loses nothing.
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

    /// The change of a row is refused for the sake of that row, by a trigger or a constraint of the application: another
    /// row may pass. What does not even compile is refused to all of them.
    pub fn is_refusal(&self) -> bool {
        match self {
            Self::Constraint(_) | Self::Refused(_) => true,
            Self::Sqlite(fault) => matches!(&*fault.cause, rusqlite::Error::SqliteFailure(..)),
            _ => false,
        }
    }

    /// The fault below, where SQLite was the one to refuse.
    pub fn fault(&self) -> Option<&Fault> {
        std::error::Error::source(self)?.downcast_ref()
    }

    /// The text of a guard of ours (`RAISE(ABORT, '...')`) or of a constraint, for a person.
    pub fn refusal(&self) -> Option<String> {
        match self {
            Self::Constraint(fault) => Some(fault.to_string()),
            _ => None,
        }
    }
}

/// An error without a step of its own: the caller gives one with [`Step::step`] where it helps.
impl From<rusqlite::Error> for StoreError {
    fn from(cause: rusqlite::Error) -> Self {
        Self::at("use the database", cause)
    }
}

/// Names the step that failed.
pub trait Step<T> {
    /// `step` continues the sentence "cannot ...".
    fn step(self, step: &'static str) -> Result<T>;
}

impl<T> Step<T> for rusqlite::Result<T> {
    fn step(self, step: &'static str) -> Result<T> {
        self.map_err(|cause| StoreError::at(step, cause))
    }
}

/// What a panic says; `None` where that is no text.
pub fn panic_text(panic: &(dyn Any + Send)) -> Option<&str> {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str))
}

/// The chain of an error as one line: `a: b: c`.
pub fn chain(error: &(dyn std::error::Error + 'static)) -> String {
    let all = std::iter::successors(Some(error), |&error| error.source());
    all.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use rusqlite::Connection;

    #[test]
    fn a_constraint_is_told_with_the_text_of_its_guard() {
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(
            "CREATE TABLE t (a); CREATE TRIGGER g BEFORE INSERT ON t BEGIN SELECT RAISE(ABORT, 'not this one'); END",
        )
        .unwrap();
        let error = conn.execute("INSERT INTO t VALUES (1)", []).step("insert").unwrap_err();
        assert_eq!(error.refusal().as_deref(), Some("not this one"));
        assert_eq!(chain(&error), "cannot insert: the database refuses it: not this one");
    }

    #[test]
    fn a_locked_database_is_busy_and_transient() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        let (one, two) = (Connection::open(&path).unwrap(), Connection::open(&path).unwrap());
        two.busy_timeout(std::time::Duration::ZERO).unwrap();
        one.execute_batch("BEGIN IMMEDIATE").unwrap();
        let error = two.execute_batch("BEGIN IMMEDIATE").step("begin").unwrap_err();
        assert!(matches!(error, StoreError::Busy(_)) && !error.is_fatal(), "{error:?}");
    }
}
