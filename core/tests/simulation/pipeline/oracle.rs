//! The invariants. Each exception is a comment that starts with "Exception".

use std::collections::BTreeMap;

use outboxd_core::event::{Millis, time};
use outboxd_core::inbox::types::Disposition;
use outboxd_core::jetstream::inbound::InboundMessage;
use outboxd_core::outbox::lease::{LeasedUpdate, RowUpdate};
use outboxd_core::outbox::lost_events::{Loss, Remedy, Requeued};

use super::super::runner::Violation;
use super::faults::{MAX_CLOCK_CHANGE, MIN_DOWNTIME};
use super::history::{CopyId, Event, EventCopy};
use super::plan::Settings;
use super::replays::ExpectedReplay;
use super::server::Stream;

/// The receiver attributes a place to a message if the ack was recorded within this time.
const ACK_SLACK: Millis = 2_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Invariant {
    /// The stream never has an event twice.
    StoredOnce,
    /// Nothing is requeued during a pause, for a work queue, or with `stream.refill = false`.
    RefillAllowed,
    /// An event whose ack is recorded is not published again unless it is requeued, so no finished job returns.
    Finished,
    /// A refill does not publish a column that was excluded before.
    Excluded,
    /// No event takes effect twice, unless a replay with `--again` has run it.
    AppliedOnce,
    /// The events of an aggregate take effect in order.
    Ordered,
    /// An event does not take effect after the receiver has passed over it.
    PassedOver,
    /// In the end, the receiver has applied or passed over every event that the stream has.
    Applied,
    /// In the end, the stream has every event, or else a refill was not allowed and a loss was reported.
    Refilled,
    /// A replay runs only selected events, and no discarded one.
    Selected,
    /// A complete replay has run each selected event once.
    ReplayedOnce,
}

pub(super) struct Oracle {
    pub(super) violation: Option<Violation<Invariant>>,
    settings: Settings,
    /// Event `eN` has `seq` N, and index N - 1.
    pub(super) events: Vec<Event>,
    /// The index of each copy's event.
    pub(super) copies: BTreeMap<CopyId, usize>,
    pub(super) replay: ExpectedReplay,
    /// When the server's clock was changed.
    clock_changes: Vec<Millis>,
    /// When the stream was cut off, or an earlier store has returned.
    rollbacks: Vec<Millis>,
    is_column_excluded: bool,
    /// The stream of the receiver's latest session.
    session_stream: String,
    has_session_begun_during_restore: bool,
    has_session_since_rollback: bool,
}

/// Returns the index of the event with this event id or message id.
fn index_of(id: &str) -> usize {
    let number = id.rsplit_once('e').and_then(|(_, number)| number.parse::<usize>().ok());
    number.expect("the id of an event") - 1
}

impl Oracle {
    pub(super) fn new(settings: Settings) -> Self {
        Self {
            violation: None,
            settings,
            events: Vec::new(),
            copies: BTreeMap::new(),
            replay: ExpectedReplay::default(),
            clock_changes: Vec::new(),
            rollbacks: Vec::new(),
            is_column_excluded: false,
            session_stream: String::new(),
            has_session_begun_during_restore: false,
            has_session_since_rollback: false,
        }
    }

    pub(super) fn fail(&mut self, invariant: Invariant, index: usize, problem: &str) {
        let detail = format!("e{} {problem}", index + 1);
        self.violation.get_or_insert(Violation { invariant, detail });
    }

    /// Returns `None` for a message of another publisher.
    fn copy_of(&mut self, message: &InboundMessage) -> Option<&mut EventCopy> {
        let index = self.copies.get(&message.stored_at)?;
        self.events[*index].copies.get_mut(&message.stored_at)
    }

    fn all_copies(&mut self) -> impl Iterator<Item = &mut EventCopy> {
        self.events.iter_mut().flat_map(|event| event.copies.values_mut())
    }

    /// Adds an event, and returns its id.
    pub(super) fn on_written(&mut self, aggregate: i64) -> String {
        self.events.push(Event { aggregate, ..Event::default() });
        format!("e{}", self.events.len())
    }

    pub(super) fn on_clock_change(&mut self, now: Millis) {
        self.clock_changes.push(now);
    }

    pub(super) fn on_rollback(&mut self, now: Millis) {
        self.rollbacks.push(now);
        self.has_session_since_rollback = false;
    }

    /// Records that a power failure has taken this message, but not its sequence.
    #[cfg(test)]
    pub(super) fn on_hole(&mut self, message: &InboundMessage) {
        self.events[self.copies[&message.stored_at]].is_in_hole = true;
    }

    pub(super) fn on_replaced_during_check(&mut self) {
        self.all_copies().for_each(|copy| copy.has_changed_stream = true);
    }

    pub(super) fn on_column_excluded(&mut self) {
        self.is_column_excluded = true;
    }

    pub(super) fn on_restore(&mut self, backup: &Stream) {
        for message in backup.from(1) {
            if let Some(copy) = self.copy_of(&message.inbound) {
                copy.has_changed_stream = true;
            }
        }
    }

    /// With `is_unchecked`, the stream has replaced another one while the sender's connection stayed up.
    pub(super) fn on_stored(&mut self, stream: &Stream, stream_seq: u64, is_unchecked: bool, now: Millis) {
        let message = &stream.messages[&stream_seq];
        let index = index_of(&message.msg_id);
        let Event { aggregate, was_requeued: is_refill, acked_seq, must_lack_column, .. } = self.events[index];
        let copy = EventCopy {
            stream_seq,
            stored_at: now,
            stored_in: stream.created.clone(),
            predates_stream: time::parse(&stream.created).is_some_and(|created| message.stored_at() < created),
            is_refill,
            has_changed_stream: is_unchecked,
            follows_unnoticed_rollback: !self.has_session_since_rollback
                && self.rollbacks.last().is_some_and(|at| now - at <= ACK_SLACK),
            ..EventCopy::default()
        };
        self.events[index].copies.insert(message.inbound.stored_at, copy);
        self.copies.insert(message.inbound.stored_at, index);
        for earlier in self.events[..index].iter_mut().filter(|earlier| earlier.aggregate == aggregate) {
            earlier.is_overtaken |= is_unchecked && !earlier.is_in(stream);
        }
        if acked_seq.is_some() {
            self.fail(Invariant::Finished, index, "is published again although its ack is recorded");
        }
        if stream.from(1).filter(|other| other.msg_id == message.msg_id).count() > 1 {
            self.fail(Invariant::StoredOnce, index, "is in the stream twice");
        }
        if must_lack_column && String::from_utf8_lossy(&message.inbound.payload).contains("phone") {
            self.fail(Invariant::Excluded, index, "is refilled with the excluded column");
        }
    }

    pub(super) fn on_recorded(&mut self, update: &LeasedUpdate, now: Millis) {
        if let RowUpdate::Published { stream_seq, .. } = update.update {
            self.events[update.seq as usize - 1].record_ack(stream_seq, now);
        }
    }

    pub(super) fn on_loss_recorded(&mut self, loss: &Loss, requeued: &Requeued, is_paused: bool, now: Millis) {
        for lost in &loss.acks {
            let index = index_of(&lost.ack.event_id);
            let event = &mut self.events[index];
            if let Some(copy) = event.copy_at(lost.ack.stream_seq) {
                copy.lost_from.get_or_insert_with(|| loss.stream_created.clone());
            }
            if let Remedy::Correct(stream_seq) = lost.remedy {
                event.record_ack(stream_seq, now);
            }
            if !requeued.event_ids.contains(&lost.ack.event_id) {
                continue;
            }
            event.acked_seq = None;
            event.was_requeued = true;
            event.must_lack_column = self.is_column_excluded;
            if is_paused || !self.settings.allows_refill() {
                self.fail(Invariant::RefillAllowed, index, "is requeued");
            }
        }
    }

    pub(super) fn on_loss_reported(&mut self) {
        for event in &mut self.events {
            event.is_reported = true;
        }
    }

    /// Records that a receiver with `deliver = "new"` begins at the end of this stream.
    pub(super) fn on_began_after(&mut self, stream: &Stream) {
        for event in &mut self.events {
            event.precedes_receiver = !event.copies.is_empty();
        }
        for message in stream.from(1) {
            if let Some(copy) = self.copy_of(&message.inbound) {
                copy.is_passed = true;
            }
        }
    }

    pub(super) fn on_session(&mut self, stream: &Stream, after: u64, is_restoring: bool) {
        self.session_stream.clone_from(&stream.created);
        self.has_session_begun_during_restore = is_restoring;
        self.has_session_since_rollback = true;
        for copy in self.all_copies().filter(|copy| copy.stored_in == stream.created) {
            copy.follows_unnoticed_rollback = false;
        }
        for (_, message) in stream.messages.range(..=after) {
            if let Some(copy) = self.copy_of(&message.inbound) {
                copy.reached_in.push(stream.created.clone());
            }
        }
    }

    pub(super) fn on_processed(&mut self, message: &InboundMessage, disposition: &Disposition) {
        let stream = self.session_stream.clone();
        let is_during_restore = self.has_session_begun_during_restore;
        let Some(copy) = self.copy_of(message) else { return };
        copy.was_read_during_restore |= is_during_restore && copy.reached_in.is_empty();
        copy.reached_in.push(stream);
        match disposition {
            Disposition::Duplicate => {}
            // An injected bug empties the messages that it skips.
            Disposition::Skipped => copy.is_passed |= !message.payload.is_empty(),
            _ => self.events[self.copies[&message.stored_at]].handled.push(message.stored_at),
        }
    }

    pub(super) fn on_dead_letter(&mut self, event_id: &str) {
        let event = &mut self.events[index_of(event_id)];
        event.is_dead = true;
        event.is_replayed = false;
    }

    pub(super) fn on_discarded(&mut self, event_id: &str) {
        self.events[index_of(event_id)].is_discarded = true;
    }

    pub(super) fn has_applied_newer(&self, message: &InboundMessage) -> bool {
        let index = self.copies.get(&message.stored_at);
        index.is_some_and(|index| self.events[index + 1..].iter().any(|event| event.is_applied))
    }

    pub(super) fn on_applied(&mut self, event_id: &str) {
        let index = index_of(event_id);
        let was_applied = std::mem::replace(&mut self.events[index].is_applied, true);
        let is_replayed = std::mem::take(&mut self.events[index].is_replayed);
        let event = &self.events[index];
        if was_applied {
            self.fail(Invariant::AppliedOnce, index, "is applied twice");
        } else if is_replayed {
            self.check_replay_order(index);
        } else if !event.is_passed() {
            self.check_order(index);
        } else if self.must_recognize(event) {
            self.fail(Invariant::PassedOver, index, "is applied after the receiver has passed over it");
        }
    }

    fn check_order(&mut self, index: usize) {
        let event = &self.events[index];
        let mut later = self.events[index + 1..].iter().filter(|later| later.aggregate == event.aggregate);
        // Exception: later events were published while this one was lost, and then it has returned.
        let was_left_behind = event.is_overtaken || !self.settings.allows_refill();
        // Exception: the receiver has begun after the event, but in a stream that lacked it.
        if later.any(|later| later.is_applied) && !was_left_behind && !event.precedes_receiver {
            self.fail(Invariant::Ordered, index, "is applied after a later event of its aggregate");
        }
    }

    /// Returns whether the receiver must recognize the last copy of an event that it has passed over.
    fn must_recognize(&self, event: &Event) -> bool {
        let (last, earlier) = event.handled.split_last().expect("an applied event was handled");
        let copy = &event.copies[last];
        if copy.is_passed || earlier.contains(last) {
            return self.must_recognize_again(copy);
        }
        // Exception: another copy has a header only if it is a refill. For example, an event whose ack was never
        // recorded is sent again without a header.
        let mut passed = event.copies.values().filter(|other| other.is_passed);
        copy.is_refill && (event.is_dead || passed.any(|passed| self.names_place(copy, passed)))
    }

    /// Returns whether the receiver must recognize the very copy that it has passed over.
    fn must_recognize_again(&self, copy: &EventCopy) -> bool {
        let was_passed_elsewhere = copy.reached_in.first() != Some(&self.session_stream);
        // Exception: the receiver has passed the copy in a restored stream, and then the original store has returned.
        let is_back_in_original = was_passed_elsewhere && copy.stored_in == self.session_stream;
        // Exception: the receiver has passed the copy while one backup was restored, and now another is restored.
        let is_restored_again = was_passed_elsewhere && copy.was_read_during_restore;
        !is_back_in_original && !is_restored_again && self.has_steady_clock(copy)
    }

    /// Exception: times do not identify a copy if the server's clock has been changed around or after the copy's time.
    fn has_steady_clock(&self, copy: &EventCopy) -> bool {
        self.clock_changes.iter().all(|at| at + MAX_CLOCK_CHANGE < copy.stored_at)
    }

    /// Returns whether the header of `refill` has a place by which the receiver can recognize `passed`.
    fn names_place(&self, refill: &EventCopy, passed: &EventCopy) -> bool {
        // Exception: the sender has not recorded the ack, or only after a lookup or a restart.
        let deadline = refill.stored_at.min(passed.stored_at + ACK_SLACK - 100);
        // After a rollback, the receiver shortens the slack to half of the time until the sequences are reused.
        let rollback = self.rollbacks.iter().find(|at| **at >= passed.stored_at);
        let deadline = rollback.map_or(deadline, |at| deadline.min(passed.stored_at.midpoint(at + MIN_DOWNTIME)));
        let is_recorded = passed.recorded_at.is_some_and(|at| at <= deadline);
        // Exception: the stream was replaced twice, and either daemon has missed the stream in between.
        let is_stream_shared = passed.lost_from.as_ref().is_some_and(|stream| passed.reached_in.contains(stream));
        is_recorded && self.has_steady_clock(passed) && (is_stream_shared || !passed.has_changed_stream)
    }

    pub(super) fn check_end(&mut self, stream: Option<&Stream>) {
        let stream = stream.expect("the sender creates a missing stream");
        for index in 0..self.events.len() {
            let event = &self.events[index];
            if !event.is_in(stream) {
                self.check_missing(index, stream);
            } else if !event.is_applied && !event.is_passed() && !self.may_be_skipped(event) {
                self.fail(Invariant::Applied, index, "is in the stream, but was never applied");
            }
        }
    }

    /// Returns whether the receiver may skip an event that it has not passed over. All exceptions but the first are
    /// known losses.
    fn may_be_skipped(&self, event: &Event) -> bool {
        // Exception: the event is older than a receiver with `deliver = "new"`, but was lost when the receiver began.
        let is_unwanted = event.precedes_receiver;
        // Exception: the event has reused a sequence within two seconds of a rollback, and that stream was lost too
        // before the receiver came back. The place then looks like that of the message which the receiver has passed.
        let has_ambiguous_place =
            event.was_requeued && event.copies.values().any(|copy| copy.follows_unnoticed_rollback);
        // Exception: the server has been rolled back and has changed its clock, so a new message looks like an old one.
        let looks_old = |copy: &EventCopy| {
            let is_just_before = |at: &Millis| (0..=MAX_CLOCK_CHANGE).contains(&(copy.stored_at - at));
            self.clock_changes.iter().any(is_just_before) && self.rollbacks.iter().any(is_just_before)
        };
        // Exception: the server's clock has been set back to before a new stream, whose messages then look restored.
        let looks_restored = event.copies.values().any(|copy| copy.predates_stream);
        is_unwanted || has_ambiguous_place || event.copies.values().any(looks_old) || looks_restored
    }

    fn check_missing(&mut self, index: usize, stream: &Stream) {
        let event = &self.events[index];
        // Exception: an event that was overtaken is reported instead, because a refill would break the order.
        // Exception: an event in a hole is reported too, because its message may have been deleted on purpose.
        let must_refill = self.settings.allows_refill() && !event.is_overtaken && !event.is_in_hole;
        let Some(acked_seq) = event.acked_seq.filter(|_| !must_refill) else {
            return self.fail(Invariant::Refilled, index, "is not in the stream");
        };
        // Exception: a work queue has consumed the event, or another message that has reused its sequence.
        let is_empty = acked_seq <= stream.last_seq && !stream.messages.contains_key(&acked_seq);
        let looks_consumed = self.settings.is_work_queue && is_empty;
        if !event.is_reported && !looks_consumed {
            self.fail(Invariant::Refilled, index, "is lost, and no loss was reported");
        }
    }
}
