//! Writes the events of the rows that a scan has found, or records why a row has no event.

use std::iter::Peekable;
use std::slice;

use rusqlite::Transaction;

use super::event::CustomEvent;
use super::report::RejectedRow;
use super::scan::{self, Emitted, PlacedRow};
use super::store::{self, IntakeOutcome, READ, Remembered, WRITE};
use crate::external::log::emit_table::EmitRow;
use outboxd_event::Millis;
use outboxd_store::outbox::commit_times;
use outboxd_store::outbox::insert::{self, InsertResult};
use outboxd_store::outbox::repeats::Repeats;
use outboxd_store::outbox::replay::is_erased;
use outboxd_store::outbox::versions::Allocator;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const REUSED_ID: &str = "a different event has had this event_id, or the row was changed after it had been read";

/// Turns the rows of one batch into events, within one transaction.
pub(crate) struct Intake<'a> {
    tx: &'a Transaction<'a>,
    emitted: &'a Emitted,
    remaining: Peekable<slice::Iter<'a, PlacedRow>>,
    versions: Allocator<'a>,
    repeats: Repeats,
    now: Millis,
    /// The rows that this transaction has rejected, except rows that were already rejected for the same reason.
    rejected: Vec<RejectedRow>,
}

impl<'a> Intake<'a> {
    pub(crate) fn new(tx: &'a Transaction<'a>, emitted: &'a Emitted, now: Millis) -> Result<Self> {
        store::create_tables(tx)?;
        Ok(Self {
            tx,
            emitted,
            remaining: emitted.rows.iter().peekable(),
            versions: Allocator::new(tx).step(WRITE)?,
            repeats: Repeats::read(tx)?,
            now,
            rejected: Vec::new(),
        })
    }

    pub(crate) fn has_rows_before(&mut self, change: usize) -> bool {
        self.remaining.peek().is_some_and(|placed| placed.place <= change)
    }

    /// Takes the rows that come before the change with this index.
    pub(crate) fn take_before(&mut self, change: usize) -> Result<()> {
        while let Some(placed) = self.remaining.next_if(|placed| placed.place <= change) {
            self.take(placed)?;
        }
        Ok(())
    }

    /// Takes the remaining rows, and returns the rows that were newly rejected.
    pub(crate) fn finish(mut self) -> Result<Vec<RejectedRow>> {
        self.take_before(usize::MAX)?;
        // If the scan has reached the end of the table, any entry after the mark belongs to a row that is gone.
        if self.emitted.is_complete
            && let Some(first) = scan::first_after(self.emitted.mark)
        {
            store::remove_entries(self.tx, first..=i64::MAX, self.now)?;
        }
        Ok(self.rejected)
    }

    fn take(&mut self, PlacedRow { row, gap_from, logged_at, .. }: &PlacedRow) -> Result<()> {
        if *gap_from < row.number {
            store::remove_entries(self.tx, *gap_from..=row.number - 1, self.now)?;
        }
        let entry = store::entry(self.tx, row.number)?;
        let previous = entry.as_ref().filter(|entry| entry.hash == row.hash).map(|entry| &entry.outcome);
        if matches!(previous, Some(IntakeOutcome::Taken(_))) {
            return Ok(());
        }
        if entry.is_some() {
            store::remove_entries(self.tx, row.number..=row.number, self.now)?;
        }
        let outcome = match CustomEvent::of(row) {
            Ok(event) => self.admit(row, &event, *logged_at)?,
            Err(reason) => IntakeOutcome::Rejected(reason),
        };
        if let IntakeOutcome::Rejected(reason) = &outcome
            && previous != Some(&outcome)
        {
            let aggregate = row.aggregate().to_string();
            self.rejected.push(RejectedRow { rowid: row.number, aggregate, reason: reason.clone() });
        }
        store::add_entry(self.tx, row, &outcome)
    }

    /// Writes the event of a valid row, unless the row repeats an event, reuses an id, or must wait for an earlier row.
    fn admit(&mut self, row: &EmitRow, event: &CustomEvent<'_>, logged_at: Option<Millis>) -> Result<IntakeOutcome> {
        let content = event.content();
        let is_repeat = match store::remembered(self.tx, event.event_id)? {
            Some(Remembered::Content(known)) => Some(known == content),
            Some(Remembered::Erased) => Some(true),
            None => self.equals_stored_event(event)?,
        };
        let outcome = match is_repeat {
            Some(true) => IntakeOutcome::Taken(event.event_id.into()),
            Some(false) => IntakeOutcome::Rejected(REUSED_ID.into()),
            None if store::is_blocked(self.tx, row)? => IntakeOutcome::Blocked,
            None => self.insert(event)?,
        };
        if matches!(outcome, IntakeOutcome::Taken(_)) {
            store::remember(self.tx, event.event_id, content)?;
            let committed_at = logged_at.unwrap_or(self.now).min(self.now);
            commit_times::record(self.tx, event.event_id, event.occurred_at, committed_at)?;
        }
        Ok(outcome)
    }

    /// Returns whether `event` equals the event with the same id in the outbox, or `None` if the outbox has no such
    /// event. An event can stay in the outbox longer than its id is remembered.
    fn equals_stored_event(&self, event: &CustomEvent<'_>) -> Result<Option<bool>> {
        const SQL: &str = concat!(
            "SELECT aggregate_type = ?2 AND aggregate_id = ?3 AND event_type = ?4 AND (",
            is_erased!(),
            " OR iif(json_valid(payload_json), payload_json -> 'data', NULL) IS ?5) FROM outbox_events WHERE event_id = ?1"
        );
        let values = (event.event_id, event.aggregate_type, &event.aggregate_id, event.event_type, event.data.get());
        self.tx.fetch_optional(SQL, values, |row| row.get(0)).step(READ)
    }

    fn insert(&mut self, event: &CustomEvent<'_>) -> Result<IntakeOutcome> {
        let stored = self.repeats.find_stored(self.tx, event.event_id, event.aggregate_type, &event.aggregate_id)?;
        let version = match &stored {
            Some(stored) => stored.version,
            None => self.versions.peek(event.aggregate_type, &event.aggregate_id).step(WRITE)?,
        };
        let envelope = match event.envelope(version) {
            Ok(envelope) => envelope,
            Err(reason) => return Ok(IntakeOutcome::Rejected(reason)),
        };
        match insert::enqueue_dated(self.tx, &envelope, event.headers_json, event.occurred_at)? {
            InsertResult::Created | InsertResult::Exists => {}
            InsertResult::IdConflict { what }
            | InsertResult::VersionConflict { what }
            | InsertResult::Rejected { what } => return Ok(IntakeOutcome::Rejected(what)),
        }
        if let Some(stored) = stored {
            stored.mark_published(self.tx, event.event_id)?;
        } else {
            self.versions.set(event.aggregate_type, &event.aggregate_id, version).step(WRITE)?;
            self.repeats.mark_if_older(self.tx, event.event_id, event.occurred_at)?;
        }
        Ok(IntakeOutcome::Taken(envelope.event_id))
    }
}
