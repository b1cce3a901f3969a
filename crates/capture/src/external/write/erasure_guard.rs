//! Keeps the erased states of rows out of the events that the reader writes.
//!
//! If a tombstone cannot be decoded, any state of its row may be an erased one. The row's changes are then withheld and
//! reported, except for the key of a deletion.

use rusqlite::Transaction;

use super::event::{Draft, EventWriter};
use crate::external::changes::Operation;
use crate::external::changes::compare::Chunk;
use crate::external::log::layout::Layout;
use crate::external::log::row::Row;
use crate::external::restore::restored::DOUBTED;
use crate::external::restore::returned::tombstone::{RowStatus, TOMBSTONES, Tombstone};
use crate::external::restore::returned::{is_reported, report, report_by_id};
use crate::external::store;
use crate::external::store::comparison::Comparison;
use outboxd_event::AggregateKey;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::values::lossy;

/// What becomes of a row that a comparison has nominated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Treatment {
    Ordinary,
    /// The row is in an erased state, and gets no event.
    Withhold,
    /// The row is unchanged, but an erasure has removed its events.
    Snapshot,
}

enum Lookup {
    NotErased,
    Erased(AggregateKey, Tombstone),
    Unreadable(AggregateKey),
}

/// Checks the rows of one transaction against their tombstones.
pub(super) struct ErasureGuard<'a> {
    tx: &'a Transaction<'a>,
    has_tombstones: bool,
}

impl<'a> ErasureGuard<'a> {
    pub(super) fn new(tx: &'a Transaction<'a>) -> Result<Self> {
        Ok(Self { tx, has_tombstones: !TOMBSTONES.is_empty(tx)? })
    }

    fn find(&self, layout: &Layout, row: &Row) -> Result<Lookup> {
        if !self.has_tombstones {
            return Ok(Lookup::NotErased);
        }
        let aggregate = AggregateKey::new(layout.aggregate_type(), &lossy(&row.id));
        match Tombstone::read(self.tx, &aggregate) {
            Ok(None) => Ok(Lookup::NotErased),
            Ok(Some(tombstone)) => Ok(Lookup::Erased(aggregate, tombstone)),
            Err(StoreError::Unreadable(_)) => Ok(Lookup::Unreadable(aggregate)),
            Err(error) => Err(error),
        }
    }

    /// Withholds a row whose tombstone is unreadable, unless its state has had an event.
    fn check_unreadable(&self, aggregate: &AggregateKey, row: &Row, stored: Option<i64>) -> Result<Treatment> {
        if stored == Some(row.hash) && !is_reported(self.tx, aggregate)? {
            return Ok(Treatment::Ordinary);
        }
        report(self.tx, aggregate)?;
        Ok(Treatment::Withhold)
    }

    /// Decides whether a row of a comparison gets an event, given its previously `stored` hash. Reports the row if an
    /// erased row has come back.
    pub(super) fn check(
        &self,
        chunk: &Chunk,
        row: &Row,
        stored: Option<i64>,
        has_new_columns: bool,
    ) -> Result<Treatment> {
        let (aggregate, mut tombstone) = match self.find(&chunk.layout, row)? {
            Lookup::NotErased => return Ok(Treatment::Ordinary),
            Lookup::Erased(aggregate, tombstone) => (aggregate, tombstone),
            Lookup::Unreadable(aggregate) => return self.check_unreadable(&aggregate, row, stored),
        };
        let is_doubted = stored == Some(DOUBTED);
        if is_doubted && tombstone.status == (RowStatus::Reassigned { hash: row.hash }) {
            return Ok(Treatment::Snapshot);
        }
        let was_withheld = stored.is_some_and(|hash| tombstone.has_state(hash)) && is_reported(self.tx, &aggregate)?;
        let is_only_migrated = was_withheld && has_new_columns;
        if is_only_migrated || self.may_be_expired_state(&tombstone, chunk, row, stored, has_new_columns)? {
            return self.withhold(&aggregate, &mut tombstone, chunk, row);
        }
        if !tombstone.matches(&chunk.layout, row) {
            if is_doubted && tombstone.is_id_unused(self.tx, &aggregate)? {
                report_by_id(self.tx, &aggregate)?;
            }
            return Ok(Treatment::Ordinary);
        }
        let is_already_sent = stored == Some(row.hash) && !is_reported(self.tx, &aggregate)?;
        if is_already_sent {
            return Ok(Treatment::Ordinary);
        }
        let has_changed = !is_doubted && stored != Some(row.hash);
        let may_be_ordinary_update = has_changed && chunk.is_read_only && tombstone.status != RowStatus::Deleted;
        if may_be_ordinary_update {
            report(self.tx, &aggregate)?;
            return Ok(Treatment::Ordinary);
        }
        self.withhold(&aggregate, &mut tombstone, chunk, row)
    }

    /// Like [`Self::check`], for a document. `comparison` is `None` if a logged change explains the document's state.
    ///
    /// A withheld document stays withheld until it is erased again. Matching the erased states would not be enough,
    /// because a change to any of its rows gives the document a new state.
    pub(super) fn check_document(
        &self,
        chunk: &Chunk,
        row: &Row,
        stored: Option<i64>,
        comparison: Option<&Comparison>,
    ) -> Result<Treatment> {
        let (aggregate, mut tombstone) = match self.find(&chunk.layout, row)? {
            Lookup::NotErased => return Ok(Treatment::Ordinary),
            Lookup::Erased(aggregate, tombstone) => (aggregate, tombstone),
            Lookup::Unreadable(aggregate) => return self.check_unreadable(&aggregate, row, stored),
        };
        if stored == Some(DOUBTED) && tombstone.status == (RowStatus::Reassigned { hash: row.hash }) {
            return Ok(Treatment::Snapshot);
        }
        let was_withheld = stored.is_some_and(|hash| tombstone.has_state(hash)) && is_reported(self.tx, &aggregate)?;
        let is_still_withheld = was_withheld && tombstone.kept_hash() != Some(row.hash);
        let is_erased_state = comparison.is_some() && tombstone.matches(&chunk.layout, row);
        // A backup can have a state that has never had an event.
        let may_be_earlier_state = comparison.is_some_and(|comparison| comparison.follows_restore)
            && tombstone.differs_from_kept_state(&chunk.layout, row);
        let has_changed = stored != Some(row.hash);
        if is_still_withheld || has_changed && (is_erased_state || may_be_earlier_state) {
            return self.withhold(&aggregate, &mut tombstone, chunk, row);
        }
        Ok(Treatment::Ordinary)
    }

    fn withhold(
        &self,
        aggregate: &AggregateKey,
        tombstone: &mut Tombstone,
        chunk: &Chunk,
        row: &Row,
    ) -> Result<Treatment> {
        tombstone.add_state(self.tx, aggregate, &chunk.layout, row)?;
        report(self.tx, aggregate)?;
        Ok(Treatment::Withhold)
    }

    /// Returns whether a row may be back in an erased state that the tombstone does not list. This is possible if an
    /// anonymized row has changed without a logged update, and retention had removed some of its events before the
    /// erasure.
    fn may_be_expired_state(
        &self,
        tombstone: &Tombstone,
        chunk: &Chunk,
        row: &Row,
        stored: Option<i64>,
        has_new_columns: bool,
    ) -> Result<bool> {
        let has_changed = stored.is_some_and(|hash| hash != row.hash && hash != DOUBTED);
        if chunk.is_read_only || tombstone.is_complete || !has_changed {
            return Ok(false);
        }
        let may_be_migration = has_new_columns && stored != tombstone.kept_hash();
        let may_be_renumbered = store::record(self.tx, chunk.capture)?.spec.rowid_key().is_some();
        Ok(!may_be_migration && !may_be_renumbered && tombstone.differs_from_kept_state(&chunk.layout, row))
    }

    /// Writes the event of a logged change without the erased states of its row.
    ///
    /// Erased states can reach the log in two ways. A restored log can have changes from before the erasure. And
    /// deleting or anonymizing a restored row logs the row's old values.
    pub(super) fn write(&self, events: &mut EventWriter<'_>, operation: Operation, event: Draft<'_>) -> Result<()> {
        let Draft { layout, row, .. } = event;
        let is_deletion = operation == Operation::Delete;
        let (aggregate, tombstone) = match self.find(layout, row)? {
            Lookup::NotErased => return events.write(&event),
            Lookup::Erased(aggregate, tombstone) => (aggregate, tombstone),
            Lookup::Unreadable(_) if is_deletion => return write_key(events, event),
            Lookup::Unreadable(aggregate) => return report(self.tx, &aggregate),
        };
        let is_erased = tombstone.matches(layout, row);
        if is_erased && is_deletion {
            return write_key(events, event);
        }
        let predates_erasure = event.at < tombstone.erased_at;
        if is_erased && predates_erasure {
            return report(self.tx, &aggregate);
        }
        let is_new_row = operation == Operation::Insert && !predates_erasure;
        if !is_new_row && tombstone.is_id_unused(self.tx, &aggregate)? {
            report_by_id(self.tx, &aggregate)?;
        }
        let former = event.before.and_then(|values| Row::new(layout, values.into()));
        let was_erased = former.is_some_and(|former| tombstone.matches(layout, &former));
        let before = if was_erased { None } else { event.before };
        events.write(&Draft { before, ..event })
    }
}

fn write_key(events: &mut EventWriter<'_>, event: Draft<'_>) -> Result<()> {
    let Draft { layout, row, .. } = event;
    let key = Row::with_hash(row.id.clone(), row.hash, row.values[..layout.key_len()].into());
    events.write(&Draft { row: &key, ..event })
}
