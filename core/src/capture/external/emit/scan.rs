//! Reads the rows of the emit table that follow the mark, and places them among the changes of a batch.

use std::ops::ControlFlow;

use rusqlite::Connection;
use rusqlite::types::ValueRef;

use crate::capture::external::log::BATCH_BYTES;
use crate::capture::external::log::emit_table::{EmitRow, EmitTable, Mark};
use crate::event::Millis;
use crate::sqlite::error::Result;

/// Returns the lowest number that a row after `mark` can have, or `None` if there can be no such row.
pub(super) fn first_after(mark: Option<Mark>) -> Option<i64> {
    mark.map_or(Some(i64::MIN), |mark| mark.number.checked_add(1))
}

/// Returns whether a scan would find a row, or move the mark.
pub(crate) fn is_due(conn: &Connection, table: &EmitTable, mark: Option<Mark>) -> Result<bool> {
    if Mark::verify(mark, conn, table)? != mark {
        return Ok(true);
    }
    first_after(mark).map_or(Ok(false), |first| table.has_rows_from(conn, first))
}

/// A row with its place in the batch.
#[derive(Debug)]
pub(crate) struct PlacedRow {
    pub(crate) row: EmitRow,
    /// The table has no other row from this number up to the row's.
    pub(super) gap_from: i64,
    /// The number of changes that come before it.
    pub(crate) place: usize,
    /// When it was inserted, if the log names it.
    pub(super) logged_at: Option<Millis>,
}

/// What a scan has found.
#[derive(Debug, Default)]
pub(crate) struct Emitted {
    pub(crate) rows: Vec<PlacedRow>,
    pub(crate) mark: Option<Mark>,
    /// The table has no row after the mark.
    pub(super) is_complete: bool,
}

impl Emitted {
    /// Returns whether it adds to what was known at the `previous` mark.
    pub(crate) fn has_news(&self, previous: Option<Mark>) -> bool {
        !self.rows.is_empty() || self.mark != previous
    }

    /// Keeps the rows in their places when the change with this index is removed.
    pub(crate) fn remove_change(&mut self, index: usize) {
        for placed in self.rows.iter_mut().filter(|placed| placed.place > index) {
            placed.place -= 1;
        }
    }
}

/// Collects the rows of one batch.
pub(crate) struct Scan<'a> {
    conn: &'a Connection,
    table: &'a EmitTable,
    max_rows: usize,
    bytes: usize,
    found: Emitted,
    /// The mark that the scan was given. One that is not intact stays lost until a row or the table's end replaces it.
    given: Option<Mark>,
}

impl<'a> Scan<'a> {
    pub(crate) fn new(conn: &'a Connection, table: &'a EmitTable, mark: Option<Mark>, max_rows: usize) -> Result<Self> {
        let found = Emitted { mark: Mark::verify(mark, conn, table)?, ..Emitted::default() };
        Ok(Self { conn, table, max_rows, bytes: 0, found, given: mark })
    }

    /// Takes the row that the log names, after the unread ones before it. Breaks if they do not all fit in the batch.
    pub(crate) fn take_logged(
        &mut self,
        number: i64,
        event_id: ValueRef<'_>,
        logged_at: Option<Millis>,
        place: usize,
    ) -> Result<ControlFlow<()>> {
        let logged = self.table.row(self.conn, number)?;
        let Some(row) = logged.filter(|row| row.event_id.as_value() == event_id) else {
            // The application has deleted it.
            return Ok(ControlFlow::Continue(()));
        };
        let has_gap = first_after(self.found.mark).is_some_and(|first| first < number);
        if has_gap && self.take_up_to(number - 1, place)?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
        Ok(self.take(row, logged_at, place))
    }

    /// Takes the remaining rows, which the log does not name. Returns whether they all fit in the batch.
    pub(crate) fn take_rest(&mut self, place: usize) -> Result<bool> {
        self.found.is_complete = self.take_up_to(i64::MAX, place)?.is_continue();
        Ok(self.found.is_complete)
    }

    pub(crate) fn finish(mut self) -> Emitted {
        if self.found.mark.is_none() && !self.found.is_complete {
            self.found.mark = self.given.map(|_| Mark::LOST);
        }
        self.found
    }

    fn take_up_to(&mut self, last: i64, place: usize) -> Result<ControlFlow<()>> {
        let Some(first) = first_after(self.found.mark) else { return Ok(ControlFlow::Continue(())) };
        let table = self.table;
        table.visit(self.conn, first..=last, |row| self.take(row, None, place))
    }

    fn take(&mut self, row: EmitRow, logged_at: Option<Millis>, place: usize) -> ControlFlow<()> {
        if self.found.rows.len() >= self.max_rows || self.bytes >= BATCH_BYTES {
            return ControlFlow::Break(());
        }
        let gap_from = match first_after(self.found.mark).filter(|first| *first <= row.number) {
            Some(first) => {
                self.found.mark = Some(Mark { number: row.number, hash: row.hash });
                first
            }
            // The application has chosen a number before the mark.
            None => row.number,
        };
        self.bytes += row.bytes;
        self.found.rows.push(PlacedRow { row, gap_from, place, logged_at });
        ControlFlow::Continue(())
    }
}
