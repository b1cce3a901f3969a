//! Follows a consumer through one batch: recognizes the messages that it has [passed](crate::rules::passed)
//! before, and extends its history.

use rusqlite::Transaction;

use super::InboundBatch;
use crate::rules::expiry::ExpiryHorizon;
use crate::rules::passed::{self, Passed, PassedStatus};
use crate::store::position;
use crate::types::MessageMarker;
use outboxd_event::jetstream::first_stored;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::time;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::Result;

pub(super) struct BatchProgress<'a> {
    tx: &'a Transaction<'a>,
    durable: &'a str,
    batch: &'a InboundBatch,
    /// In nanoseconds.
    stream_created: Option<i64>,
    /// The newest message that the consumer has seen.
    last_seen: MessageMarker,
    passed: Passed,
    has_changed: bool,
}

impl<'a> BatchProgress<'a> {
    pub(super) fn read(
        tx: &'a Transaction<'a>,
        durable: &'a str,
        batch: &'a InboundBatch,
        last_seen: MessageMarker,
    ) -> Result<Self> {
        let stream_created = time::parse_nanos(&batch.stream_created);
        let passed = position::read_passed(tx, durable)?;
        Ok(Self { tx, durable, batch, stream_created, last_seen, passed, has_changed: false })
    }

    /// Returns whether the consumer passed this very message before the stream was replaced or rolled back.
    pub(super) fn has_passed_message(&self, message: MessageMarker) -> bool {
        // The consumer gets the message at its former position again if it has only assumed a rollback.
        let was_position = || self.passed.ranges.iter().any(|range| range.last == message);
        self.may_be_old(message) && (was_position() || self.passed.has_message(&self.batch.stream_created, message))
    }

    /// Returns whether the consumer may have seen this very message before it went back to a checkpoint.
    pub(super) fn may_have_seen(&self, message: MessageMarker) -> bool {
        self.passed.may_have_seen(&self.batch.stream_created, message)
    }

    /// Returns the end of the sequences that are read again after a rollback, or 0. Their gaps are not new.
    pub(super) fn reached_before_rollback(&self) -> u64 {
        self.passed.reread.map_or(0, |reread| reread.before.stream_seq.saturating_sub(1))
    }

    /// Returns whether the consumer may have seen the message's event before. That is so for a refill, an original from
    /// before a loss, and an event from before a change of `inbox.stream`.
    pub(super) fn has_returned(&self, message: &InboundMessage) -> bool {
        let marker = MessageMarker::of(message);
        let is_refill = message.headers.contains(first_stored::HEADER);
        let is_original = self.may_be_old(marker) && self.passed.has_reached_time_of(marker);
        is_refill || is_original || self.precedes_stream_change(message)
    }

    pub(super) fn precedes_stream_change(&self, message: &InboundMessage) -> bool {
        self.passed.stream_change.as_ref().is_some_and(|change| change.follows(message))
    }

    /// Returns whether the message was copied from one that the inbox has passed before a change of `inbox.stream`.
    pub(super) fn has_passed_original(&self, message: &InboundMessage) -> bool {
        self.passed.stream_change.as_ref().is_some_and(|change| change.has_passed_original(message))
    }

    /// Returns whether the message is one of the old events that `inbox.deliver = "new"` leaves out of a changed stream.
    pub(super) fn is_left_out(&self, message: &InboundMessage) -> Result<bool> {
        let change =
            self.passed.stream_change.as_ref().filter(|change| message.stream_seq <= change.skips_old_until_seq);
        let Some(change) = change else { return Ok(false) };
        // Retention goes on while the stream is read.
        let pruned_until = meta::INBOX_PRUNED_UNTIL.get(self.tx)?;
        Ok(ExpiryHorizon::of_deleted_records(pruned_until.max(Some(change.began_at))).may_have_expired(message))
    }

    /// Returns whether a restore of the database has undone the message's effect.
    pub(super) fn is_undone(&self, message: MessageMarker) -> bool {
        self.may_be_old(message) && self.passed.is_undone(&self.batch.stream_created, message.stream_seq)
    }

    /// A stream is visible while it is restored, so old messages can also arrive after the session has begun.
    fn may_be_old(&self, message: MessageMarker) -> bool {
        message.stream_seq <= self.batch.backlog.last_seq || passed::is_restored(message, self.stream_created)
    }

    /// Returns whether the message was published again, and the consumer has passed one of its earlier locations.
    pub(super) fn location_status(&self, message: &InboundMessage) -> PassedStatus {
        if !message.headers.contains(first_stored::HEADER) {
            return PassedStatus::NotPassed;
        }
        let carrier = MessageMarker::of(message);
        let judge = |location| self.passed.location_status(&location, &self.batch.stream_created, carrier);
        first_stored::read(&message.headers).map(judge).max().unwrap_or(PassedStatus::NotPassed)
    }

    /// Moves from the sequence `acked` to the next message.
    pub(super) fn advance(&mut self, acked: u64, message: MessageMarker) {
        let batch = self.batch;
        // A filter also skips sequences, so only those before the stream's first message are known to be removed.
        let next_kept =
            if batch.is_unfiltered { message.stream_seq } else { batch.backlog.first_seq.min(message.stream_seq) };
        if next_kept > acked + 1 {
            self.passed.history.add_gap(acked + 1..=next_kept - 1);
            self.has_changed = true;
        }
        // A rollback ends the session, so the first message after a rollback is in the next session's backlog or
        // directly follows it. A restored backup can contain a rollback too, and the backup's end acts as one.
        let may_follow_rollback =
            acked <= batch.backlog.last_seq || passed::is_restored(self.last_seen, self.stream_created);
        if may_follow_rollback && passed::is_pause(self.last_seen, message) {
            self.passed.history.add_marker(self.last_seen);
            self.passed.history.add_marker(message);
            self.has_changed = true;
        }
        self.has_changed |= self.passed.checkpoints.advance(self.last_seen, message);
        self.last_seen = message;
    }

    pub(super) fn last_seen(&self) -> MessageMarker {
        self.last_seen
    }

    /// Remembers a message that has had no handler.
    pub(super) fn note_skipped(&mut self, message: MessageMarker) {
        self.passed.checkpoints.add_skipped(message);
        self.has_changed = true;
    }

    /// Stores the history, and returns the newest message that the consumer has seen.
    pub(super) fn finish(self) -> Result<MessageMarker> {
        if self.has_changed {
            position::write_passed(self.tx, self.durable, &self.passed)?;
        }
        Ok(self.last_seen)
    }
}
