//! Finds a custom event that is still a row of the emit table, and says why the row has no event.

use std::fmt;
use std::path::PathBuf;

use rusqlite::Connection;

use super::prune::read_if_owned;
use crate::external::emit::report::RejectedRow;
use crate::external::emit::store::{self, IntakeOutcome, READ};
use crate::external::log::emit_table::{EmitRow, EmitTable, STEP};
use crate::external::store::CapturedFile;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::suggest;

/// A row of the emit table that has no event yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitingRow {
    event_id: String,
    /// The application's file.
    path: PathBuf,
    rowid: i64,
    cause: Cause,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Cause {
    Unread,
    /// The row is invalid for this reason.
    Invalid(String),
    /// The row waits for this earlier, invalid row of its aggregate.
    Behind(RejectedRow),
}

impl WaitingRow {
    /// Finds the waiting row with this event id. Returns `None` if there is no such row, or no external capture.
    pub fn find(own: &Connection, event_id: &str) -> Result<Option<Self>> {
        let Some(CapturedFile { path, .. }) = CapturedFile::read(own)? else { return Ok(None) };
        let row = read_if_owned(own, &path, |snapshot| find_row(snapshot, event_id))?;
        let Some(row) = row.flatten() else { return Ok(None) };
        let Some(cause) = find_cause(own, &row)? else { return Ok(None) };
        Ok(Some(Self { event_id: event_id.into(), path, rowid: row.number, cause }))
    }

    pub fn remedy(&self) -> String {
        let invalid_row = match &self.cause {
            Cause::Unread => return format!("check with `{}` that the capture is running", suggest!(Status)),
            Cause::Invalid(_) => self.rowid,
            Cause::Behind(earlier) => earlier.rowid,
        };
        format!("correct or delete the row with rowid {invalid_row}, and the daemon continues")
    }
}

impl fmt::Display for WaitingRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { event_id, path, rowid, cause } = self;
        write!(f, "event {event_id} waits in row {rowid} of outboxd_emit in {}, ", path.display())?;
        match cause {
            Cause::Unread => f.write_str("which the daemon has not read yet"),
            Cause::Invalid(reason) => write!(f, "which is invalid: {reason}"),
            Cause::Behind(RejectedRow { rowid, aggregate, reason }) => {
                write!(f, "behind the invalid row {rowid} ({aggregate}): {reason}")
            }
        }
    }
}

fn find_row(application: &Connection, event_id: &str) -> Result<Option<EmitRow>> {
    const SQL: &str = "SELECT _rowid_ FROM outboxd_emit WHERE event_id = ?1 LIMIT 1";
    let table = EmitTable::read(application)?;
    if !table.is_usable() {
        return Ok(None);
    }
    let number = application.fetch_optional(SQL, [event_id], |row| row.get(0)).step(STEP)?;
    let Some(number) = number else { return Ok(None) };
    table.row(application, number)
}

/// Returns `None` if the row has had its event.
fn find_cause(own: &Connection, row: &EmitRow) -> Result<Option<Cause>> {
    const FIRST_REJECTED: &str = "SELECT number, aggregate, reason FROM outboxd_emit_rows
        WHERE aggregate = ?1 AND number < ?2 AND reason IS NOT NULL ORDER BY number LIMIT 1";
    let entry = if store::exists(own)? { store::entry(own, row.number)? } else { None };
    let Some(entry) = entry.filter(|entry| entry.hash == row.hash) else { return Ok(Some(Cause::Unread)) };
    match entry.outcome {
        IntakeOutcome::Taken(_) => Ok(None),
        IntakeOutcome::Rejected(reason) => Ok(Some(Cause::Invalid(reason))),
        IntakeOutcome::Blocked => {
            let place = (row.aggregate().to_string(), row.number);
            let earlier = own.fetch_optional(FIRST_REJECTED, place, RejectedRow::read).step(READ)?;
            Ok(Some(earlier.map_or(Cause::Unread, Cause::Behind)))
        }
    }
}
