//! The exceptions to the invariants. `docs/internals/guarantees.md` states the same limits.
//!
//! An exception excuses one event, because of what has happened to the copies of that event. Only `ExpiredRecord` lets
//! an event take effect twice.
//!
//! | exception | skipped or late | stored twice | applied although passed | out of order | not refilled |
//! |---|---|---|---|---|---|
//! | `ChangedClock` | yes | | yes | | |
//! | `ReusedSequence` | yes | | | | |
//! | `UnrecordedAck` | | yes | yes | | |
//! | `UncheckedStream` | | yes | yes | yes | reported |
//! | `RepeatedLoss` | | | yes | | not reported |
//! | `EmptySequence` | | | yes | | in a work queue, not reported |
//! | `RefillOff` | | | | yes | reported |
//! | `BeforeBeginning` | yes | | | yes | |
//! | `ForgottenHistory` | yes | | | | |

use outboxd_event::Millis;

use super::faults::MIN_DOWNTIME;
use super::history::{Event, EventCopy};
use super::oracle::Oracle;
use super::server::Stream;

/// The receiver attributes a place to a message if the ack was recorded within this time.
pub(super) const ACK_SLACK: Millis = 2_000;
/// How far the sender's estimate of a steady clock can be off.
pub(super) const CLOCK_ERROR: Millis = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Exception {
    /// The server's clock was changed, so times do not identify a copy.
    ChangedClock,
    /// A copy has reused a sequence, and was lost before the receiver noticed that. The sequence is from before the
    /// receiver began, or was reused or found again within [`ACK_SLACK`] of a message that the receiver has passed.
    ReusedSequence,
    /// The sender has recorded the ack of a copy late, or never.
    UnrecordedAck,
    /// The stream was replaced while the sender's connection stayed up, or twice while a daemon was away.
    UncheckedStream,
    /// A copy has returned after the stream was replaced or rolled back more than once.
    RepeatedLoss,
    /// A hole looks like removed messages to the receiver, and to the sender of a work queue. A purge that the server's
    /// restart follows looks like a hole, and its events are requeued.
    EmptySequence,
    /// The stream is a work queue, or `stream.refill` is false.
    RefillOff,
    /// The event is older than a receiver with `deliver = "new"`, but was lost when the receiver began.
    BeforeBeginning,
    /// The receiver cannot tell whether it has read the event, which is old enough to have lost a dedupe record.
    ForgottenHistory,
    /// The event has arrived again after its dedupe record had expired.
    ExpiredRecord,
}

impl Exception {
    pub(super) const ALL: &[Self] = &[
        Self::ChangedClock,
        Self::ReusedSequence,
        Self::UnrecordedAck,
        Self::UncheckedStream,
        Self::RepeatedLoss,
        Self::EmptySequence,
        Self::RefillOff,
        Self::BeforeBeginning,
        Self::ForgottenHistory,
        Self::ExpiredRecord,
    ];
}

/// Returns the first exception whose condition holds.
fn first_of<const N: usize>(candidates: [(bool, Exception); N]) -> Option<Exception> {
    candidates.into_iter().find_map(|(holds, exception)| holds.then_some(exception))
}

/// Returns why a stream that has `first` may store `second`.
pub(super) fn excuse_second_copy(first: &EventCopy, second: &EventCopy) -> Option<Exception> {
    first_of([
        (first.was_absent && second.is_unchecked, Exception::UncheckedStream),
        (first.was_absent && first.recorded_at.is_none() && second.is_refill, Exception::UnrecordedAck),
    ])
}

impl Oracle {
    /// Returns why the receiver may skip an event that it has not passed over.
    pub(super) fn excuse_skip(&self, event: &Event) -> Option<Exception> {
        let copies = || event.copies.values();
        // Only a refill names the places of the other copies.
        let has_read_refill = copies().any(|copy| copy.is_refill && !copy.reached_in.is_empty());
        // After a rollback alone, the checkpoints and the records decide. The first checkpoint is where the receiver began.
        let precedes_checkpoints = copies().any(|copy| copy.stream_seq < self.began_after);
        let is_judged_by_time =
            self.was_replaced || has_read_refill || event.was_skipped_as_old || precedes_checkpoints;
        let looks_old = self.losses > 0 && is_judged_by_time && copies().any(|copy| copy.repeats_time);
        let has_shifted_place = has_read_refill && copies().any(|copy| copy.has_shifted_place);
        let has_ambiguous_place = has_read_refill && copies().any(|copy| self.has_ambiguous_place(copy));
        let is_in_doubt = self.losses > 0 && has_read_refill;
        first_of([
            (event.precedes_receiver, Exception::BeforeBeginning),
            (looks_old || has_shifted_place, Exception::ChangedClock),
            (has_ambiguous_place, Exception::ReusedSequence),
            (event.was_skipped_as_old && is_in_doubt, Exception::ForgottenHistory),
        ])
    }

    /// Returns whether a lost copy's place looks like that of an earlier message, which the receiver has passed.
    fn has_ambiguous_place(&self, copy: &EventCopy) -> bool {
        let follows_position = |at: Millis| {
            let is_just_before = |(seq, time): &(u64, Millis)| {
                *seq >= copy.stream_seq && (1..=ACK_SLACK + CLOCK_ERROR).contains(&(at - time))
            };
            self.positions.iter().any(is_just_before)
        };
        let is_unnoticed = copy.is_unchecked || copy.follows_unnoticed_rollback;
        let looks_passed = copy.stream_seq <= self.began_after || follows_position(copy.server_time);
        let is_ambiguous = (is_unnoticed && looks_passed) || copy.found_unnoticed_at.is_some_and(follows_position);
        copy.lost_from.is_some() && is_ambiguous
    }

    /// Returns why an event may take effect after a later event of its aggregate. An event that was skipped does so if
    /// another copy returns.
    pub(super) fn excuse_disorder(&self, event: &Event) -> Option<Exception> {
        first_of([
            (!self.settings.allows_refill(), Exception::RefillOff),
            (event.is_overtaken, Exception::UncheckedStream),
            (event.precedes_receiver, Exception::BeforeBeginning),
        ])
        .or_else(|| self.excuse_skip(event).filter(|_| event.was_skipped))
    }

    /// Returns why the receiver may fail to recognize the last copy of an event that it has passed over.
    pub(super) fn excuse_revival(&self, event: &Event) -> Option<Exception> {
        let (last, earlier) = event.handled.split_last()?;
        let copy = &event.copies[last];
        if copy.is_passed || earlier.contains(last) {
            return self.excuse_unrecognized_copy(copy);
        }
        if !copy.is_refill {
            // Only a refill has the header. The other copy was sent in place of this one, or the reverse.
            return Some(if copy.was_absent { Exception::RepeatedLoss } else { Exception::UnrecordedAck });
        }
        if event.is_dead {
            // A repeat without the header may have been waiting behind the copy that was given up.
            let repeat = earlier.iter().skip(1).find(|id| !event.copies[*id].is_refill)?;
            let is_same_copy = *repeat == earlier[0];
            return match is_same_copy {
                true => self.excuse_unrecognized_copy(&event.copies[repeat]),
                false => Some(Exception::UnrecordedAck),
            };
        }
        // Every passed copy needs an exception, and `None` is less than any.
        let passed = event.copies.values().filter(|other| other.is_passed);
        passed.map(|passed| self.excuse_unrecognized_place(copy, passed)).min().flatten()
    }

    /// Returns why the receiver may fail to recognize the very copy that it has passed over.
    fn excuse_unrecognized_copy(&self, copy: &EventCopy) -> Option<Exception> {
        let was_passed_in_successor = copy.reached_in.first().is_some_and(|stream| *stream > self.session_stream);
        let is_in_former_store = copy.was_absent && (copy.stored_in == self.session_stream || was_passed_in_successor);
        let was_passed_elsewhere = copy.reached_in.first() != Some(&self.session_stream);
        let is_restored_again = was_passed_elsewhere && copy.was_read_during_restore;
        // A store that returns with the receiver's last message is recognized.
        let has_lost_track = was_passed_elsewhere || self.losses - copy.earlier_losses > 2;
        first_of([
            (!self.has_steady_clock(copy), Exception::ChangedClock),
            (is_in_former_store && has_lost_track || is_restored_again, Exception::RepeatedLoss),
        ])
    }

    /// Returns why the header of `refill` may lack a place by which the receiver can recognize `passed`.
    fn excuse_unrecognized_place(&self, refill: &EventCopy, passed: &EventCopy) -> Option<Exception> {
        let deadline = refill.stored_at.min(passed.stored_at + ACK_SLACK - 100);
        // After a rollback, the receiver shortens the slack to half of the time until the sequences are reused.
        let rollback = self.rollbacks.iter().find(|at| **at >= passed.stored_at);
        let deadline = rollback.map_or(deadline, |at| deadline.min(passed.stored_at.midpoint(at + MIN_DOWNTIME)));
        let is_recorded = passed.recorded_at.is_some_and(|at| at <= deadline);
        let is_stream_shared = passed.lost_from.as_ref().is_some_and(|stream| passed.reached_in.contains(stream));
        first_of([
            (!is_recorded, Exception::UnrecordedAck),
            (passed.had_empty_sequence && !passed.reached_in.is_empty(), Exception::EmptySequence),
            (!self.has_steady_clock(passed), Exception::ChangedClock),
            (passed.has_changed_stream && !is_stream_shared, Exception::UncheckedStream),
        ])
    }

    fn has_steady_clock(&self, copy: &EventCopy) -> bool {
        !copy.repeats_time && self.clock_changed_at.is_none_or(|at| at < copy.stored_at)
    }

    /// Returns why the stream may lack an event in the end.
    pub(super) fn excuse_loss(&self, event: &Event, stream: &Stream) -> Option<Exception> {
        let acked_seq = event.acked_seq?;
        if event.is_reported {
            return first_of([
                (!self.settings.allows_refill(), Exception::RefillOff),
                (event.is_overtaken, Exception::UncheckedStream),
            ]);
        }
        let looks_consumed = stream.is_empty_at(acked_seq) || event.was_hidden;
        first_of([
            (self.settings.is_work_queue && looks_consumed, Exception::EmptySequence),
            (event.was_hidden_by_copy, Exception::RepeatedLoss),
        ])
    }
}
