//! Reads the rows of the emit table that follow the mark, and places them among the changes of a batch.

use std::ops::ControlFlow;

use rusqlite::Connection;
use rusqlite::types::ValueRef;

use crate::external::log::BATCH_BYTES;
use crate::external::log::emit_table::{EmitRow, EmitTable, Mark};
use outboxd_event::Millis;
use outboxd_store::sqlite::error::Result;

/// Returns the lowest rowid that a row after `mark` can have, or `None` if there can be no such row.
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
    /// The start of the unused rowids before this row: the table has no row from `gap_from` up to this row's rowid.
    pub(super) gap_from: i64,
    /// How many of the batch's changes come before this row.
    pub(crate) place: usize,
    /// When the row was inserted, if the log has recorded the insert.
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
    /// Returns whether the scan has found a row, or has moved the mark from `previous`.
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
    /// The mark that the scan started from. If that mark is not intact, it counts as lost until the scan reads a row or
    /// reaches the end of the table.
    initial_mark: Option<Mark>,
}

impl<'a> Scan<'a> {
    pub(crate) fn new(conn: &'a Connection, table: &'a EmitTable, mark: Option<Mark>, max_rows: usize) -> Result<Self> {
        let found = Emitted { mark: Mark::verify(mark, conn, table)?, ..Emitted::default() };
        Ok(Self { conn, table, max_rows, bytes: 0, found, initial_mark: mark })
    }

    /// Takes the row whose insert the log has recorded, after first taking any unread rows with lower rowids. Breaks if
    /// these rows do not all fit in the batch.
    pub(crate) fn take_logged(
        &mut self,
        number: i64,
        event_id: ValueRef<'_>,
        logged_at: Option<Millis>,
        place: usize,
    ) -> Result<ControlFlow<()>> {
        let logged = self.table.row(self.conn, number)?;
        let Some(row) = logged.filter(|row| row.event_id.as_value() == event_id) else {
            // The application has deleted the row.
            return Ok(ControlFlow::Continue(()));
        };
        let has_gap = first_after(self.found.mark).is_some_and(|first| first < number);
        if has_gap && self.take_up_to(number - 1, place)?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
        Ok(self.take(row, logged_at, place))
    }

    /// Takes the remaining rows, whose inserts the log has not recorded. Returns whether they all fit in the batch.
    pub(crate) fn take_rest(&mut self, place: usize) -> Result<bool> {
        self.found.is_complete = self.take_up_to(i64::MAX, place)?.is_continue();
        Ok(self.found.is_complete)
    }

    pub(crate) fn finish(mut self) -> Emitted {
        if self.found.mark.is_none() && !self.found.is_complete {
            self.found.mark = self.initial_mark.map(|_| Mark::LOST);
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
            // The application has chosen a rowid that is not after the mark.
            None => row.number,
        };
        self.bytes += row.bytes;
        self.found.rows.push(PlacedRow { row, gap_from, place, logged_at });
        ControlFlow::Continue(())
    }
}
