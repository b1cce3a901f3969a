//! The invariants. [`exceptions`] says when an event may violate one.

use std::collections::{BTreeMap, BTreeSet};

use outboxd_event::Millis;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_inbox::types::{Disposition, OnFailedPolicy};
use outboxd_store::outbox::lease::{LeasedUpdate, RowUpdate};
use outboxd_store::outbox::lost_events::{Loss, Remedy, Requeued};

use super::super::runner::Violation;
use super::super::simulator::START_TIME;
use super::exceptions::{self, ACK_SLACK, CLOCK_ERROR, Exception};
use super::history::{CopyId, Event, EventCopy, Knowledge};
use super::plan::Settings;
use super::replays::ExpectedReplay;
use super::server::{NANOS_PER_MILLI, Stream};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Invariant {
    /// The stream never has an event twice.
    StoredOnce,
    /// Nothing is requeued during a pause, for a work queue, or with `stream.refill = false`.
    RefillAllowed,
    /// An event whose ack is recorded is not published again unless it is requeued, so no finished job returns.
    Finished,
    /// A purged event is not requeued, unless the stream loses its sequence.
    StaysPurged,
    /// A refill does not publish a column that was excluded before.
    Excluded,
    /// No event takes effect twice, unless a replay with `--again` has run it.
    AppliedOnce,
    /// The events of an aggregate take effect in order.
    Ordered,
    /// The events of an aggregate take effect in the order of their arrival. Only the retry of a dead letter that does
    /// not hold its aggregate may overtake.
    InTurn,
    /// An event does not take effect after the receiver has passed over it.
    PassedOver,
    /// In the end, the receiver has applied or passed over every event that the stream has.
    Applied,
    /// In the end, the stream has every event that was neither consumed nor purged.
    Refilled,
    /// A replay runs only selected events, and no discarded one.
    Selected,
    /// A complete replay has run each selected event once.
    ReplayedOnce,
}

pub(super) struct Oracle {
    pub(super) violation: Option<Violation<Invariant>>,
    pub(super) settings: Settings,
    /// Event `eN` has `seq` N, and index N - 1.
    pub(super) events: Vec<Event>,
    /// The index of each copy's event.
    pub(super) copies: BTreeMap<CopyId, usize>,
    pub(super) replay: ExpectedReplay,
    /// The exceptions that were needed, each with the index of its event.
    pub(super) excused: BTreeSet<(Exception, Invariant, usize)>,
    /// When the server's clock was last changed.
    pub(super) clock_changed_at: Option<Millis>,
    /// The latest time that the server's clock has shown before it was set back.
    clock_set_back_from: Option<Millis>,
    /// When the stream was cut off, or an earlier store has returned.
    pub(super) rollbacks: Vec<Millis>,
    /// How often the stream was removed or cut off.
    pub(super) losses: usize,
    /// Whether the stream was ever removed.
    pub(super) was_replaced: bool,
    /// The sequences that the receiver has reached, each with its time on the server's clock.
    pub(super) positions: Vec<(u64, Millis)>,
    /// The sequence after which a receiver with `deliver = "new"` has begun.
    pub(super) began_after: u64,
    /// The number of events that have gone to a handler or have been stored.
    arrivals: u64,
    is_column_excluded: bool,
    /// What the sender knows about the server's latest start, and about its stream.
    server_knowledge: Knowledge,
    /// The stream of the receiver's latest session.
    pub(super) session_stream: String,
    losses_before_session: usize,
    has_session_begun_during_restore: bool,
    has_session_since_rollback: bool,
}

/// Returns the index of the event with this event id or message id.
pub(super) fn index_of(id: &str) -> usize {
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
            excused: BTreeSet::new(),
            clock_changed_at: None,
            clock_set_back_from: None,
            rollbacks: Vec::new(),
            losses: 0,
            was_replaced: false,
            positions: Vec::new(),
            began_after: 0,
            arrivals: 0,
            is_column_excluded: false,
            server_knowledge: Knowledge::Unseen,
            session_stream: String::new(),
            losses_before_session: 0,
            has_session_begun_during_restore: false,
            has_session_since_rollback: false,
        }
    }

    pub(super) fn fail(&mut self, invariant: Invariant, index: usize, problem: &str) {
        let detail = format!("e{} {problem}", index + 1);
        self.violation.get_or_insert(Violation { invariant, detail });
    }

    fn fail_unless(&mut self, exception: Option<Exception>, invariant: Invariant, index: usize, problem: &str) {
        match exception {
            Some(exception) => _ = self.excused.insert((exception, invariant, index)),
            None => self.fail(invariant, index, problem),
        }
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
    pub(super) fn on_written(&mut self, aggregate: i64, now: Millis) -> String {
        self.events.push(Event { aggregate, written_at: now, ..Event::default() });
        format!("e{}", self.events.len())
    }

    /// `server_time` is the time on the server's clock before the change.
    pub(super) fn on_clock_change(&mut self, server_time: Millis, change: Millis, now: Millis) {
        self.clock_changed_at = Some(now);
        if change < 0 {
            self.clock_set_back_from = self.clock_set_back_from.max(Some(server_time));
        }
    }

    /// Records that the stream has lost its messages after `last_kept`.
    pub(super) fn on_loss(&mut self, last_kept: u64) {
        self.losses += 1;
        self.all_copies().for_each(|copy| copy.was_absent |= copy.stream_seq > last_kept);
        for event in self.events.iter_mut().filter(|event| event.acked_seq.is_none_or(|seq| seq > last_kept)) {
            event.purge = event.purge.map(|_| Knowledge::Lost);
        }
    }

    pub(super) fn on_removed(&mut self) {
        self.was_replaced = true;
        self.server_knowledge = Knowledge::Unseen;
        self.on_loss(0);
    }

    /// Records that a check for lost events has read these sequences.
    pub(super) fn on_ids_read(&mut self, stream: &Stream, sequences: &[u64]) {
        let Some(&highest) = sequences.last() else { return };
        let is_empty = stream.is_empty_at(highest);
        let is_other_copy =
            stream.messages.get(&highest).is_some_and(|message| self.has_later_copy_in_place(&message.inbound));
        for event in &mut self.events {
            let is_missing = event.acked_seq.is_some_and(|seq| seq <= highest) && !event.is_in(stream);
            event.was_hidden |= is_missing && is_empty;
            event.was_hidden_by_copy |= is_missing && is_other_copy;
        }
    }

    /// Returns whether another store has since stored the same event at the same sequence.
    fn has_later_copy_in_place(&self, message: &InboundMessage) -> bool {
        let Some(index) = self.copies.get(&message.stored_at) else { return false };
        let copies = &self.events[*index].copies;
        let own = &copies[&message.stored_at];
        copies.values().any(|copy| copy.stream_seq == own.stream_seq && copy.stored_at > own.stored_at)
    }

    pub(super) fn on_rollback(&mut self, now: Millis) {
        self.rollbacks.push(now);
        self.has_session_since_rollback = false;
    }

    /// Records that a power failure or a purge has taken a message, but not its sequence.
    pub(super) fn on_emptied(&mut self, message: &InboundMessage) {
        if let Some(copy) = self.copy_of(message) {
            copy.was_absent = true;
            self.replay.due.remove(&self.copies[&message.stored_at]);
        }
        self.all_copies().for_each(|copy| copy.had_empty_sequence |= copy.stream_seq == message.stream_seq);
    }

    /// Records the purge of a message, provided that the receiver has read it in this stream.
    pub(super) fn try_purge(&mut self, message: &InboundMessage, stream_created: &str) -> bool {
        let Some(&index) = self.copies.get(&message.stored_at) else {
            self.on_emptied(message);
            return true;
        };
        let event = &mut self.events[index];
        let is_reached = event.copies[&message.stored_at].reached_in.iter().any(|stream| stream == stream_created);
        let is_read = is_reached && (event.is_applied || event.is_passed());
        if is_read {
            let can_tell = self.settings.shows_restarts && self.server_knowledge == Knowledge::Recorded;
            event.purge = Some(if can_tell { Knowledge::Unseen } else { Knowledge::LikeHole });
            event.was_purged = true;
            self.on_emptied(message);
        }
        is_read
    }

    fn change_purges(&mut self, from: &[Knowledge], to: Knowledge) {
        let purges = self.events.iter_mut().filter_map(|event| event.purge.as_mut());
        let purges = purges.chain([&mut self.server_knowledge]);
        purges.filter(|purge| from.contains(purge)).for_each(|purge| *purge = to);
    }

    pub(super) fn on_head_read(&mut self) {
        self.change_purges(&[Knowledge::Unseen], Knowledge::Seen);
    }

    pub(super) fn on_stream_recorded(&mut self) {
        self.change_purges(&[Knowledge::Seen], Knowledge::Recorded);
    }

    pub(super) fn on_restart(&mut self) {
        self.change_purges(&[Knowledge::Unseen, Knowledge::Seen], Knowledge::LikeHole);
        self.server_knowledge = Knowledge::Unseen;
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
            server_time: message.stored_at(),
            repeats_time: self.clock_set_back_from.is_some_and(|time| message.stored_at() <= time + ACK_SLACK),
            earlier_losses: self.losses,
            is_unchecked,
            is_refill,
            has_changed_stream: is_unchecked,
            follows_unnoticed_rollback: !self.has_session_since_rollback,
            ..EventCopy::default()
        };
        self.events[index].copies.insert(message.inbound.stored_at, copy);
        self.events[index].purge = None;
        self.copies.insert(message.inbound.stored_at, index);
        for earlier in self.events[..index].iter_mut().filter(|earlier| earlier.aggregate == aggregate) {
            earlier.is_overtaken |= is_unchecked && !earlier.is_in(stream);
        }
        if acked_seq.is_some() {
            self.fail(Invariant::Finished, index, "is published again although its ack is recorded");
        }
        for (_, first) in stream.messages.range(..stream_seq).filter(|(_, other)| other.msg_id == message.msg_id) {
            let copies = &self.events[index].copies;
            let second = &copies[&message.inbound.stored_at];
            let exception = exceptions::excuse_second_copy(&copies[&first.inbound.stored_at], second);
            self.fail_unless(exception, Invariant::StoredOnce, index, "is in the stream twice");
        }
        if must_lack_column && String::from_utf8_lossy(&message.inbound.payload).contains("phone") {
            self.fail(Invariant::Excluded, index, "is refilled with the excluded column");
        }
    }

    pub(super) fn on_recorded(&mut self, update: &LeasedUpdate, now: Millis) {
        if let RowUpdate::Published { stream_seq, .. } = update.update {
            let event = &mut self.events[update.seq as usize - 1];
            event.record_ack(stream_seq, now);
            let is_unnoticed = !self.has_session_since_rollback;
            if let Some(copy) = event.copy_at(stream_seq).filter(|copy| copy.was_absent && is_unnoticed) {
                copy.found_unnoticed_at = Some(copy.server_time + now - copy.stored_at);
            }
        }
    }

    pub(super) fn on_loss_recorded(&mut self, loss: &Loss, requeued: &Requeued, is_paused: bool, now: Millis) {
        for lost in &loss.acks {
            let index = index_of(&lost.ack.event_id);
            let event = &mut self.events[index];
            if let Some(copy) = event.copy_at(lost.ack.stream_seq) {
                copy.lost_from.get_or_insert_with(|| loss.stream_created.clone());
                let clock_skew = copy.server_time - (START_TIME + copy.stored_at);
                copy.has_shifted_place |= (loss.clock_offset - clock_skew).abs() > CLOCK_ERROR;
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
            if let Some(purge) = event.purge.filter(|purge| *purge != Knowledge::Lost) {
                let exception = (purge == Knowledge::LikeHole).then_some(Exception::EmptySequence);
                self.fail_unless(exception, Invariant::StaysPurged, index, "is requeued after a purge");
            }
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
    pub(super) fn on_began_after(&mut self, stream: &Stream, server_time: Millis) {
        self.began_after = stream.last_seq;
        self.positions.push((stream.last_seq, server_time));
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
        self.losses_before_session = self.losses;
        self.has_session_begun_during_restore = is_restoring;
        self.has_session_since_rollback = true;
        for copy in self.all_copies().filter(|copy| !copy.was_absent) {
            copy.follows_unnoticed_rollback = false;
        }
        for (seq, message) in &stream.messages {
            if let Some(copy) = self.copy_of(&message.inbound) {
                copy.found_unnoticed_at = None;
                copy.reached_in.extend((*seq <= after).then(|| stream.created.clone()));
            }
        }
    }

    /// Records that a batch from before a rollback has moved the position after the next session's check.
    pub(super) fn on_outdated_batch(&mut self) {
        self.has_session_since_rollback = false;
        let rollback = self.rollbacks.last().copied().unwrap_or(Millis::MAX);
        self.all_copies().for_each(|copy| copy.follows_unnoticed_rollback |= copy.stored_at >= rollback);
    }

    pub(super) fn on_processed(&mut self, message: &InboundMessage, disposition: &Disposition, now: Millis) {
        self.positions.push((message.stream_seq, message.stored_at / NANOS_PER_MILLI));
        let stream = self.session_stream.clone();
        let is_during_restore = self.has_session_begun_during_restore;
        let losses = Some(self.losses_before_session);
        let Some(copy) = self.copy_of(message) else { return };
        copy.was_read_during_restore |= is_during_restore && copy.reached_in.is_empty();
        copy.reached_in.push(stream);
        let is_read_again = std::mem::replace(&mut copy.read_at_losses, losses) == losses;
        // An injected bug empties the messages that it skips.
        copy.is_passed |= *disposition == Disposition::Skipped && !message.payload.is_empty();
        let index = self.copies[&message.stored_at];
        match disposition {
            Disposition::Duplicate => self.on_duplicate(index, now),
            Disposition::Skipped => {}
            _ if is_read_again && self.events[index].is_applied => {
                self.fail(Invariant::AppliedOnce, index, "runs again for a message that the inbox had read");
            }
            _ => {
                self.events[index].handled.push(message.stored_at);
                self.on_queued(index);
                let is_waiting = matches!(disposition, Disposition::Waiting(_));
                self.events[index].waits_without_record |= is_waiting && self.events[index].has_expired_record;
                let event = &self.events[index];
                if event.is_passed() && event.revived_by.is_none() {
                    self.events[index].revived_by = self.excuse_revival(event);
                }
            }
        }
    }

    fn on_duplicate(&mut self, index: usize, now: Millis) {
        let event = &mut self.events[index];
        if !event.handled.is_empty() {
            return;
        }
        event.was_skipped = true;
        let earliest =
            event.copies.values().map(|copy| copy.server_time - START_TIME).fold(event.written_at, Millis::min);
        let is_old = |retention: Millis| earliest <= now - retention + retention / 30 + CLOCK_ERROR;
        event.was_skipped_as_old |= self.settings.retention.is_some_and(is_old);
    }

    pub(super) fn on_queued(&mut self, index: usize) {
        self.arrivals += 1;
        let queued_as = &mut self.events[index].queued_as;
        let first = queued_as.as_ref().map_or(self.arrivals, |places| *places.start());
        *queued_as = Some(first..=self.arrivals);
    }

    /// An event that has not failed had no handler.
    pub(super) fn on_dead_letter(&mut self, event_id: &str, has_failed: bool) {
        let event = &mut self.events[index_of(event_id)];
        event.has_lost_turn |= match self.settings.on_failed {
            OnFailedPolicy::Auto => !has_failed,
            OnFailedPolicy::Hold => false,
            OnFailedPolicy::Skip => true,
        };
        event.is_dead = true;
        event.revived_by = None;
        event.is_replayed = false;
    }

    pub(super) fn on_retried(&mut self, event_id: &str) {
        let index = index_of(event_id);
        self.events[index].is_retried = true;
        self.replay.due.remove(&index);
    }

    pub(super) fn on_discarded(&mut self, event_id: &str) {
        let event = &mut self.events[index_of(event_id)];
        event.is_discarded = true;
        event.revived_by = None;
    }

    pub(super) fn on_waiting_discarded(&mut self, event_id: &str) {
        self.on_discarded(event_id);
        let event = &mut self.events[index_of(event_id)];
        event.is_retried = false;
        event.is_replayed = false;
        event.waits_without_record = false;
        event.is_dead = true;
    }

    /// `key` is that of the dedupe record, which ends with the event's id.
    pub(super) fn on_record_expired(&mut self, key: &str) {
        self.events[index_of(key)].has_expired_record = true;
    }

    pub(super) fn has_applied_newer(&self, message: &InboundMessage) -> bool {
        let index = self.copies.get(&message.stored_at);
        index.is_some_and(|index| self.events[index + 1..].iter().any(|event| event.is_applied))
    }

    pub(super) fn on_applied(&mut self, event_id: &str) {
        let index = index_of(event_id);
        let event = &mut self.events[index];
        let was_applied = std::mem::replace(&mut event.is_applied, true);
        let is_replayed = std::mem::take(&mut event.is_replayed);
        let is_retried = std::mem::take(&mut event.is_retried);
        let has_expired_record = std::mem::take(&mut event.has_expired_record);
        let has_waited = std::mem::take(&mut event.waits_without_record);
        event.is_out_of_turn = is_retried && event.has_lost_turn;
        // A waiting event whose message is gone takes effect when the replay passes its sequence.
        if event.copies.values().any(|copy| copy.had_empty_sequence) {
            self.replay.due.remove(&index);
        }
        let event = &self.events[index];
        if was_applied {
            // A replay knows which records may have expired, but takes a dead letter or a waiting event for unapplied.
            let is_excused = has_expired_record && (!is_replayed || event.is_dead || has_waited);
            let exception = is_excused.then_some(Exception::ExpiredRecord);
            self.fail_unless(exception, Invariant::AppliedOnce, index, "is applied twice");
        } else if is_replayed {
            self.check_replay_order(index);
        } else if event.is_passed() && !is_retried {
            let exception = event.revived_by.or_else(|| self.excuse_revival(event));
            self.fail_unless(exception, Invariant::PassedOver, index, "is applied after the receiver has passed it");
        } else if !is_retried {
            self.check_order(index);
        }
        self.check_turn(index);
    }

    fn check_turn(&mut self, index: usize) {
        let event = &mut self.events[index];
        let Some(places) = event.queued_as.take().filter(|_| !event.is_out_of_turn) else { return };
        event.applied_as = Some(*places.start());
        // An event that has arrived several times may still have a row.
        event.queued_as = Some(places.start() + 1..=*places.end()).filter(|later| !later.is_empty());
        let aggregate = event.aggregate;
        if self.events.iter().any(|other| other.aggregate == aggregate && other.applied_as > Some(*places.end())) {
            self.fail(Invariant::InTurn, index, "is applied after an event of its aggregate that has arrived later");
        }
    }

    fn check_order(&mut self, index: usize) {
        let event = &self.events[index];
        let mut later = self.events[index + 1..].iter().filter(|later| later.aggregate == event.aggregate);
        if later.any(|later| later.is_applied && !later.is_out_of_turn) {
            let exception = self.excuse_disorder(event);
            self.fail_unless(exception, Invariant::Ordered, index, "is applied after a later event of its aggregate");
        }
    }

    pub(super) fn check_end(&mut self, stream: Option<&Stream>) {
        let stream = stream.expect("the sender creates a missing stream");
        for index in 0..self.events.len() {
            let event = &self.events[index];
            if !event.is_in(stream) {
                self.check_missing(index, stream);
            } else if !event.is_applied && event.is_retried && !event.is_discarded {
                self.fail(Invariant::Applied, index, "was retried, but never applied");
            } else if !event.is_applied && !event.is_passed() {
                let exception = self.excuse_skip(event);
                self.fail_unless(exception, Invariant::Applied, index, "is in the stream, but was never applied");
            }
        }
    }

    fn check_missing(&mut self, index: usize, stream: &Stream) {
        let event = &self.events[index];
        let was_received = event.is_applied || event.is_passed();
        let is_empty = event.acked_seq.is_some_and(|seq| stream.is_empty_at(seq));
        let is_consumed = self.settings.is_work_queue && was_received && is_empty;
        // A store that returns can lack a purged event which a refill had brought back.
        let is_purged = event.purge.is_some() || (event.was_purged && event.is_reported);
        if is_consumed || is_purged {
            return;
        }
        let problem = if event.is_reported { "is not in the stream" } else { "is lost, and no loss was reported" };
        let exception = self.excuse_loss(event, stream);
        self.fail_unless(exception, Invariant::Refilled, index, problem);
    }
}
