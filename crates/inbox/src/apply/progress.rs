//! Follows a consumer through one batch: recognizes the messages that it has [passed](crate::rules::passed)
//! before, and extends its history.

use rusqlite::Transaction;

use super::InboundBatch;
use crate::rules::passed::{self, Passed, PassedStatus};
use crate::store::position;
use crate::types::MessageMarker;
use outboxd_event::jetstream::first_stored;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::{Millis, time};
use outboxd_store::sqlite::error::Result;

pub(super) struct BatchProgress<'a> {
    tx: &'a Transaction<'a>,
    durable: &'a str,
    batch: &'a InboundBatch,
    stream_created: Option<Millis>,
    /// The newest message that the consumer has seen.
    last_seen: MessageMarker,
    /// Read on first use. An ordinary message that arrives while the consumer is connected does not need it.
    passed: Option<Passed>,
    has_changed: bool,
}

impl<'a> BatchProgress<'a> {
    pub(super) fn new(
        tx: &'a Transaction<'a>,
        durable: &'a str,
        batch: &'a InboundBatch,
        last_seen: MessageMarker,
    ) -> Self {
        let stream_created = time::parse(&batch.stream_created);
        Self { tx, durable, batch, stream_created, last_seen, passed: None, has_changed: false }
    }

    /// Returns whether the consumer passed this very message before the stream was replaced or rolled back.
    pub(super) fn has_passed_message(&mut self, message: MessageMarker) -> Result<bool> {
        let batch = self.batch;
        Ok(self.may_be_old(message) && self.passed()?.has_message(&batch.stream_created, message))
    }

    /// Returns whether the message is a refill, or an original from before a loss. In both cases, the consumer may have
    /// seen the same event in another message.
    pub(super) fn has_returned(&mut self, message: &InboundMessage) -> Result<bool> {
        let marker = MessageMarker::of(message);
        let is_refill = message.headers.contains(first_stored::HEADER);
        Ok(is_refill || self.may_be_old(marker) && self.passed()?.has_reached_time_of(marker))
    }

    /// Returns whether a restore of the database has undone the message's effect.
    pub(super) fn is_undone(&mut self, message: MessageMarker) -> Result<bool> {
        let batch = self.batch;
        Ok(self.may_be_old(message) && self.passed()?.is_undone(&batch.stream_created, message.stream_seq))
    }

    /// A stream is visible while it is restored, so old messages can also arrive after the session has begun.
    fn may_be_old(&self, message: MessageMarker) -> bool {
        message.stream_seq <= self.batch.backlog.last_seq || passed::is_restored(message, self.stream_created)
    }

    /// Returns whether the message was published again, and the consumer has passed one of its earlier locations.
    pub(super) fn location_status(&mut self, message: &InboundMessage) -> Result<PassedStatus> {
        if !message.headers.contains(first_stored::HEADER) {
            return Ok(PassedStatus::NotPassed);
        }
        let batch = self.batch;
        let passed = self.passed()?;
        let carrier = MessageMarker::of(message);
        let judge = |location| passed.location_status(&location, &batch.stream_created, carrier);
        Ok(first_stored::read(&message.headers).map(judge).max().unwrap_or(PassedStatus::NotPassed))
    }

    /// Moves from the sequence `acked` to the next message.
    pub(super) fn advance(&mut self, acked: u64, message: MessageMarker) -> Result<()> {
        let batch = self.batch;
        // A filter also skips sequences, so only those before the stream's first message are known to be removed.
        let next_kept =
            if batch.is_unfiltered { message.stream_seq } else { batch.backlog.first_seq.min(message.stream_seq) };
        if next_kept > acked + 1 {
            self.passed()?.history.add_gap(acked + 1..=next_kept - 1);
            self.has_changed = true;
        }
        // A rollback ends the session, so the first message after a rollback is in the next session's backlog or
        // directly follows it. A restored backup can contain a rollback too, and the backup's end acts as one.
        let may_follow_rollback =
            acked <= batch.backlog.last_seq || passed::is_restored(self.last_seen, self.stream_created);
        let last_seen = self.last_seen;
        if may_follow_rollback && passed::is_pause(last_seen, message) {
            let history = &mut self.passed()?.history;
            history.add_marker(last_seen);
            history.add_marker(message);
            self.has_changed = true;
        }
        self.last_seen = message;
        Ok(())
    }

    /// Stores the history, and returns the newest message that the consumer has seen.
    pub(super) fn finish(self) -> Result<MessageMarker> {
        if self.has_changed
            && let Some(passed) = &self.passed
        {
            position::write_passed(self.tx, self.durable, passed)?;
        }
        Ok(self.last_seen)
    }

    fn passed(&mut self) -> Result<&mut Passed> {
        if self.passed.is_none() {
            self.passed = Some(position::read_passed(self.tx, self.durable)?);
        }
        Ok(self.passed.get_or_insert_default())
    }
}
