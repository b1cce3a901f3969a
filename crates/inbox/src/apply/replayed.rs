//! Applies the batches of a [replay](crate::store::replay). They move its cursor instead of the position.

use std::ops::Range;
use std::time::{Duration, Instant};

use super::evidence::{Evidence, Findings};
use super::process::{Attempt, Candidate, Origin};
use super::route::without_refill_header;
use super::{ApplyJob, ApplyResult, InboundBatch, continuity};
use crate::rules::admission::{self, Admission, Arrival};
use crate::rules::fingerprint::Fingerprint;
use crate::store::messages;
use crate::store::replay::{Interruption, REPLAYS, Replay, deferral_key};
use crate::store::waiting::index::{self, RowPosition};
use crate::types::Disposition;
use outboxd_event::inbound::identity::{InboundEvent, identify};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::Result;

impl ApplyJob<'_> {
    /// Applies the messages in `range` up to the end of the replay. The caller submits any later ones again. An empty
    /// batch says that the stream has no further message, or none of the listed ones.
    pub(super) fn apply_replayed(
        mut self,
        mut replay: Replay,
        batch: &InboundBatch,
        range: Range<usize>,
        attempt: Attempt<'_>,
        budget: Duration,
    ) -> Result<ApplyResult> {
        continuity::check_cursor(&replay, batch, range.start)?;
        let (tx, inbox) = (self.tx, self.inbox);
        let began = Instant::now();
        let pruned_until = meta::INBOX_PRUNED_UNTIL.get(tx)?;
        let evidence = Evidence::read(tx, inbox, replay.selection.is_again, replay.old_until, pruned_until)?;
        // A long list of dead letters must not use up the budget.
        self.started += began.elapsed();
        let mut dispositions = Vec::with_capacity(range.len());
        if batch.messages.is_empty() {
            let searched_until = if batch.listed_by.is_some() { replay.expected.until_seq } else { replay.end };
            replay.cursor = replay.cursor.max(searched_until);
        }
        for message in &batch.messages[range] {
            if message.stream_seq > replay.end {
                replay.cursor = replay.end;
                break;
            }
            let Some(disposition) = self.replay_message(&mut replay, &evidence, message, attempt)? else {
                break;
            };
            dispositions.push(disposition);
            replay.cursor = replay.cursor.max(message.stream_seq);
            if self.has_spent(budget) {
                break;
            }
        }
        drop(evidence);
        if replay.selection.is_again {
            self.result.first_stale = None;
        }
        if replay.cursor == replay.end && replay.expected.messages > 0 {
            replay.interruption = Some(Interruption::MessagesRemoved);
        }
        let is_complete = replay.cursor == replay.end && replay.interruption.is_none();
        if is_complete { REPLAYS.of(inbox.name()).delete(tx) } else { replay.write(tx, &inbox.settings) }?;
        if is_complete || replay.interruption.is_some() {
            self.result.ended_replay = Some(Box::new(replay));
        }
        self.finish(dispositions)
    }

    /// Returns `None` if the message interrupts the replay, and `Skipped` if the inbox's counters must not include it.
    fn replay_message(
        &mut self,
        replay: &mut Replay,
        evidence: &Evidence<'_>,
        message: &InboundMessage,
        attempt: Attempt<'_>,
    ) -> Result<Option<Disposition>> {
        if message.stored_at > replay.stored_until {
            replay.interruption = Some(Interruption::StreamChanged);
            return Ok(None);
        }
        let is_redelivered = message.stream_seq <= replay.cursor;
        let identified = identify(message);
        let selected = identified.as_ref().ok().filter(|event| replay.selection.contains(message, event));
        let Some(event) = selected.filter(|_| !is_redelivered) else { return Ok(Some(Disposition::Skipped)) };
        let action = self.inbox.configured_action(&event.event_type);
        if replay.expected.has_lost_handler(&self.inbox.settings, &event.event_type, action) {
            replay.interruption = Some(Interruption::HandlerRemoved);
            return Ok(None);
        }
        if message.stream_seq <= replay.expected.until_seq {
            replay.expected.messages = replay.expected.messages.saturating_sub(1);
        }
        self.replay_event(replay, evidence, message, event, attempt).map(Some)
    }

    fn replay_event(
        &mut self,
        replay: &mut Replay,
        evidence: &Evidence<'_>,
        message: &InboundMessage,
        event: &InboundEvent<'_>,
        attempt: Attempt<'_>,
    ) -> Result<Disposition> {
        self.unreached = replay.unreached_from(message.stream_seq);
        let findings = evidence.examine(&self.dedupe, message, event, self.unreached.as_ref())?;
        let Findings { facts, dead_letters, waiting_rows } = findings;
        match admission::decide(Arrival::Replayed(facts)) {
            Admission::Process => {}
            // A failure must not bring the record back, or the event would count as a duplicate when it is retried.
            Admission::ProcessAgain => self.dedupe.delete(&self.inbox.dedupe_key(event))?,
            Admission::Skip(reason) => {
                replay.counts.skipped.add(reason);
                return Ok(Disposition::Skipped);
            }
        }
        if replay.selection.is_again
            && let Some(handler) = self.inbox.handler(&event.event_type)
        {
            handler.prepare_repeat(self.tx, event)?;
        }
        for id in &dead_letters {
            self.inbox.quota.release(self.tx, *id)?;
        }
        let row = self.take_over_rows(waiting_rows, &dead_letters)?;
        let was_stored = facts.is_waiting || facts.is_dead_letter;
        let origin = Origin::Replay { is_again: replay.selection.is_again, was_stored, row };
        let message = without_refill_header(message);
        let disposition = self.process_event(Candidate::new(&message, event, origin), attempt)?;
        replay.counts.events += 1;
        if matches!(disposition, Disposition::Waiting(_) | Disposition::Dead(_)) {
            replay.counts.deferred += 1;
            self.record_deferral(event, &dead_letters)?;
            return Ok(disposition);
        }
        for id in dead_letters {
            messages::close(self.tx, id, self.now)?;
        }
        let is_unchanged = matches!(disposition, Disposition::Stale | Disposition::Unchanged);
        replay.counts.unchanged += u64::from(is_unchanged);
        // A repeat that changes nothing is no reason for the alert about stale events.
        Ok(if is_unchanged && replay.selection.is_again { Disposition::Skipped } else { disposition })
    }

    /// Removes the unreached rows of a replayed event, whose turn is now. Returns the first of its rows that the replay
    /// has passed, which is an earlier turn.
    fn take_over_rows(&mut self, mut rows: Vec<RowPosition>, dead_letters: &[i64]) -> Result<Option<i64>> {
        for id in dead_letters {
            rows.extend(index::holding_row(self.tx, self.inbox.name(), *id)?);
        }
        let (unreached, passed): (Vec<_>, Vec<_>) = rows.into_iter().partition(|row| self.is_unreached(row.stream_seq));
        for row in unreached {
            self.remove_row(Some(row.id))?;
        }
        Ok(passed.iter().map(|row| row.id).min())
    }

    /// Notes that an event now has a new row, which takes the place of its earlier dead letters.
    fn record_deferral(&self, event: &InboundEvent<'_>, dead_letters: &[i64]) -> Result<()> {
        let key = deferral_key(&self.inbox.settings, Fingerprint::of(event));
        self.dedupe.delete(&key)?;
        self.dedupe.insert(&key, self.record_timestamp())?;
        dead_letters.iter().try_for_each(|id| messages::delete(self.tx, *id))
    }
}
