//! Distinguishes a statement that does not fit the schema from one that is wrong under any schema.
//!
//! SQLite has one error code for both, and a migration can cause dozens of different messages. So the statement is also
//! prepared in an empty database. If it gets as far as a missing table there, its syntax is correct.

use rusqlite::{Connection, Error, ffi};

use crate::handlers::is_missing_object_error;

/// Why the SQL of a handler cannot run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SqlProblemKind {
    /// The database lacks a table, a column or an extension.
    Missing,
    /// The tables exist, and the statement does not fit them, for example in its number of values or its conflict target,
    /// or because its `REPLACE` would delete rows of a child table.
    Mismatch,
    /// No migration can help.
    Invalid,
}

/// Classifies the error of preparing `sql`.
pub(super) fn classify(sql: &str, error: &Error) -> SqlProblemKind {
    let Some(message) = logic_error(error) else { return SqlProblemKind::Invalid };
    if is_missing_object_error(message) {
        return SqlProblemKind::Missing;
    }
    if is_own_mistake(sql, error, message) {
        return SqlProblemKind::Invalid;
    }
    let without_tables = Connection::open_in_memory().and_then(|empty| empty.prepare(sql).map(drop));
    match without_tables.as_ref().err().and_then(logic_error) {
        Some(message) if !is_missing_object_error(message) => SqlProblemKind::Invalid,
        _ => SqlProblemKind::Mismatch,
    }
}

/// Recognizes the common mistakes that SQLite reports only after it has found the tables.
fn is_own_mistake(sql: &str, error: &Error, message: &str) -> bool {
    // An error in a trigger or a view has no position in the statement.
    let has_position = matches!(error, Error::SqlInputError { .. });
    let is_wrong_call = message.starts_with("wrong number of arguments") || message.starts_with("misuse of");
    let counts_named_columns = message.starts_with(|first: char| first.is_ascii_digit()) && !sql.contains('*');
    has_position && is_wrong_call || counts_named_columns
}

/// Returns why `sql` cannot be prepared, if that explains the `cause` of its failure. A cached statement is prepared again
/// when it runs after a migration, so the failure can come from any step.
pub(super) fn cannot_prepare(conn: &Connection, sql: &str, cause: &Error) -> Option<String> {
    logic_error(cause)?;
    let error = conn.prepare(sql).err()?;
    logic_error(&error).map(str::to_owned)
}

/// Returns the message of an `SQLITE_ERROR`, as opposed to a constraint violation or a failure of the database.
pub(super) fn logic_error(error: &Error) -> Option<&str> {
    let (code, message) = match error {
        Error::SqlInputError { error, msg, .. } => (error, msg),
        Error::SqliteFailure(error, Some(msg)) => (error, msg),
        _ => return None,
    };
    (code.extended_code & 0xff == ffi::SQLITE_ERROR).then_some(message)
}
