//! Creates the triggers of either kind of capture, and reads their lists of columns back.

use rusqlite::Transaction;

use super::{cursor, table};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::sql_text::{tokens, unquoted};
use outboxd_store::sqlite::statements::message_of;
use outboxd_store::suggest;

const STEP: &str = "change what is captured";

/// Creates triggers, and checks that the table can still be written.
///
/// # Errors
/// [`StoreError::UnsupportedTable`] if the table cannot be written. Some of the triggers may have been created by then.
pub(crate) fn create_triggers(tx: &Transaction<'_>, table: &str, triggers: &[(String, String)]) -> Result<()> {
    // A statement may need a function or collation that only the application has. Such a statement cannot be checked.
    let mut writes = table::sample_writes(tx, table)?;
    writes.retain(|sql| tx.prepare(sql).is_ok());
    let unwritable = |error: rusqlite::Error| {
        let reason = message_of(&error);
        StoreError::UnsupportedTable(format!(
            "capture triggers would make writes to {table} fail ({reason}); check the expressions of its unique \
             indexes, and run `{check}`",
            check = suggest!(DbCheck)
        ))
    };
    for (_, sql) in triggers {
        match tx.execute_batch(sql) {
            Err(error @ rusqlite::Error::SqlInputError { .. }) => return Err(unwritable(error)),
            other => other.step(STEP)?,
        }
    }
    let mut errors = writes.iter().filter_map(|sql| tx.prepare(sql).err());
    errors.find(|error| cursor::missing_definition(error).is_none()).map_or(Ok(()), |error| Err(unwritable(error)))
}

/// Returns the columns of `CREATE TRIGGER name BEFORE UPDATE OF columns ON`.
pub(crate) fn tracked_columns(sql: &str) -> Vec<String> {
    let list = tokens(sql).into_iter().skip(6).take_while(|token| !token.text.eq_ignore_ascii_case("on"));
    list.step_by(2).map(|token| unquoted(token.text).into_owned()).collect()
}
