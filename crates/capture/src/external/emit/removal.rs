//! Deletes the rows of the emit table whose events are finished.

use rusqlite::{Connection, Transaction};

use super::store::{self, READ};
use crate::external::log::PRUNE_BYTES;
use crate::external::log::emit_table::{self, EmitTable, Mark};
use outboxd_event::Millis;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::guest::writer::GuestWriter;

/// The most rows that one transaction deletes.
const MAX_ROWS: usize = 2_000;

/// Rows of the emit table whose events are finished, at most as many as one transaction can delete.
#[derive(Clone, Debug, Default)]
pub(crate) struct FinishedRows {
    rows: Vec<Mark>,
    /// The rows fill a transaction, so there may be more finished rows.
    pub(crate) is_full: bool,
}

/// The result of deleting [`FinishedRows`] from the application's table.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Deletion {
    pub(crate) rows: u64,
    /// A row was not deleted, because the application has changed the row or has reused its rowid.
    has_changed_row: bool,
}

impl FinishedRows {
    /// Finds the finished rows with the lowest rowids. The tables of the [`store`] must exist.
    pub(crate) fn first(own: &Connection) -> Result<Self> {
        Self::starting_at(own, i64::MIN)
    }

    /// Finds the finished rows that follow these rows. Returns `None` if the search has already reached the end.
    pub(crate) fn next(&self, own: &Connection) -> Result<Option<Self>> {
        if !self.is_full {
            return Ok(None);
        }
        let first = self.rows.last().and_then(|last| last.number.checked_add(1));
        first.map(|first| Self::starting_at(own, first)).transpose()
    }

    fn starting_at(own: &Connection, first: i64) -> Result<Self> {
        let sql = format!(
            "SELECT number, hash, bytes FROM outboxd_emit_rows x WHERE number >= ?1 AND event_id IS NOT NULL AND {}
            ORDER BY number",
            store::is_finished(own)?
        );
        let mut statement = own.prepare_cached(&sql).step(READ)?;
        let mut found = Self::default();
        let mut total = 0;
        for row in statement.query_map([first], |row| <(i64, i64, i64)>::try_from(row)).step(READ)? {
            let (number, hash, bytes) = row.step(READ)?;
            found.rows.push(Mark { number, hash });
            total += bytes;
            found.is_full = found.rows.len() >= MAX_ROWS || total >= PRUNE_BYTES as i64;
            if found.is_full {
                break;
            }
        }
        Ok(found)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Deletes each of these rows that is still unchanged in the application's table.
    pub(crate) fn delete(&self, application: &Transaction<'_>) -> Result<Deletion> {
        delete_rows(application, &self.rows)
    }

    /// Like [`Self::delete`], in as many transactions as the free space requires.
    pub(crate) fn delete_in_parts(&self, writer: &mut GuestWriter) -> Result<Deletion> {
        let mut total = Deletion::default();
        let mut remaining = &self.rows[..];
        let mut limit = remaining.len();
        while !remaining.is_empty() {
            limit = limit.min(remaining.len());
            let part = writer.delete_within(&mut limit, |tx, rows| delete_rows(tx, &remaining[..rows]))?;
            total.rows += part.rows;
            total.has_changed_row |= part.has_changed_row;
            remaining = &remaining[limit..];
        }
        Ok(total)
    }

    /// Records the `deletion` of these rows in outboxd's file, and returns the mark that replaces `mark`.
    pub(crate) fn forget(
        &self,
        tx: &Transaction<'_>,
        deletion: Deletion,
        mark: Option<Mark>,
        now: Millis,
    ) -> Result<Option<Mark>> {
        for row in &self.rows {
            store::remove_entries(tx, row.number..=row.number, now)?;
        }
        store::expire_ids(tx, now)?;
        match mark {
            Some(mark) if !deletion.has_changed_row => store::last_entry_up_to(tx, mark),
            Some(_) | None => Ok(Some(Mark::LOST)),
        }
    }
}

/// Deletes each of the `rows` that is still unchanged in the application's table.
pub(crate) fn delete_rows(application: &Transaction<'_>, rows: &[Mark]) -> Result<Deletion> {
    let mut deletion = Deletion::default();
    if rows.is_empty() {
        return Ok(deletion);
    }
    let emit_table = EmitTable::read(application)?;
    for row in rows {
        match emit_table.hash(application, row.number)? {
            Some(hash) if hash == row.hash => {
                emit_table::delete(application, row.number)?;
                deletion.rows += 1;
            }
            Some(_) => deletion.has_changed_row = true,
            None => {}
        }
    }
    Ok(deletion)
}
