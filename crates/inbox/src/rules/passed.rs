//! What a durable consumer has passed in streams that were later replaced or rolled back.
//!
//! Dedupe records cover only the events that were applied. An inbox also passes over events: those without a handler,
//! dead letters, and those before the start of `deliver = "new"`. Such an event returns in one of two ways:
//!
//! - Its sender publishes it again, with the [locations](outboxd_event::jetstream::first_stored) at which it was stored before.
//! - The original message returns, with its sequence and timestamp, because a store or a backup has come back.
//!
//! A wrong skip loses an event, so whatever is unknown or forgotten here does not count as passed. If the status of a
//! location is [uncertain](PassedStatus::Uncertain), the event's dedupe record decides. All times are on the server's
//! clock.

mod checkpoints;
mod history;
mod stream_change;

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use crate::types::MessageMarker;
pub(crate) use checkpoints::{Checkpoints, Reread};
pub(crate) use history::{ConsumerHistory, is_pause};
use outboxd_event::jetstream::first_stored::StreamLocation;
use outboxd_event::{Millis, limits, time};
pub(crate) use stream_change::{FormerPosition, StreamChange};

pub(crate) const NANOS_PER_MILLI: i64 = 1_000_000;

/// How far the time of an ack may be from the time at which its message was stored.
const ACK_SLACK: Millis = 2_000;

/// The record of one durable consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Passed {
    /// Set if the consumer was configured to take only new events.
    pub(crate) beginning: Option<Beginning>,
    /// Oldest first.
    pub(crate) ranges: Vec<PassedRange>,
    /// The history up to the current position. The messages up to that position are not among `ranges`, for two
    /// reasons: the stream may have reused sequences unnoticed, and a repair publishes events again whose messages were
    /// deleted before they were read.
    #[serde(rename = "trail")]
    pub(crate) history: ConsumerHistory,
    #[serde(default, skip_serializing_if = "Checkpoints::is_empty")]
    pub(crate) checkpoints: Checkpoints,
    /// Set if the consumer has gone back to a checkpoint after the latest rollback of its current stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) reread: Option<Reread>,
    /// Set if the inbox had read a stream with another name before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) stream_change: Option<StreamChange>,
    /// Set if the consumer began where the consumer of a lost database had stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unread: Option<StreamPrefix>,
    /// Set if the database was restored: the messages that it may have processed before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    undone: Option<StreamPrefix>,
}

/// The messages of a stream up to a sequence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StreamPrefix {
    stream_created: String,
    last_seq: u64,
}

/// Where and when a consumer with `deliver = "new"` began.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Beginning {
    pub stream_created: String,
    pub at: Millis,
}

/// The messages of one stream up to a position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PassedRange {
    pub stream_created: String,
    /// The last message. If the consumer has not received it, the time is an upper bound.
    pub last: MessageMarker,
    /// A location with a later ack belongs to a message that has reused its sequence.
    acked_until: Millis,
    pub is_rolled_back: bool,
    #[serde(rename = "trail")]
    pub history: ConsumerHistory,
}

/// The events from before an inbox began. It was configured to skip them, or has left them to an earlier consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventsBeforeStart {
    /// The messages up to this sequence of the current stream.
    Sequences(u64),
    /// The inbox began in another stream, after the events up to this time.
    Until(Millis),
    /// An earlier release has not recorded where the inbox began.
    Unknown,
}

impl EventsBeforeStart {
    /// Returns whether the event at this sequence and with this time may be from before the inbox began.
    pub(crate) fn contains(self, seq: u64, at: Millis) -> bool {
        match self {
            Self::Sequences(last) => seq <= last,
            Self::Until(until) => at <= until,
            Self::Unknown => true,
        }
    }
}

/// Whether a consumer has passed a location. If several ranges or locations disagree, the last variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PassedStatus {
    NotPassed,
    /// The consumer has passed the location's sequence, but may have seen another message there.
    Uncertain,
    Passed,
}

impl PassedRange {
    /// Returns whether the location may be in this range. Unlike [`Self::location_status`], this accepts an ack that was
    /// recorded late, and a stream that was restored from a backup of the range's stream.
    fn may_have_location(&self, location: &StreamLocation) -> bool {
        let is_related = location.stream_created == self.stream_created || location.acked_at <= self.acked_until;
        is_related && location.stream_seq <= self.last.stream_seq
    }

    fn location_status(&self, location: &StreamLocation) -> PassedStatus {
        let is_within = location.stream_created == self.stream_created
            && location.stream_seq <= self.last.stream_seq
            && location.acked_at <= self.acked_until;
        if is_within { self.history.location_status(location) } else { PassedStatus::NotPassed }
    }

    /// Returns whether this is one of the range's own messages, in the same stream or in one restored from its backup.
    fn has_message(&self, stream_created: &str, message: MessageMarker, beginning: Option<&Beginning>) -> bool {
        let is_within = message.stream_seq <= self.last.stream_seq && message.stored_at <= self.last.stored_at;
        if !is_within || !self.history.admits_message(message) {
            return false;
        }
        if stream_created == self.stream_created {
            // After a rollback, the times of new messages look old if the server's clock went back as well.
            return !self.is_rolled_back;
        }
        let existed_then = time::parse_nanos(&self.stream_created).is_some_and(|created| created <= message.stored_at);
        let precedes_beginning = beginning
            .is_some_and(|beginning| beginning.stream_created == self.stream_created && millis(message) < beginning.at);
        let may_have_had_it = existed_then || precedes_beginning || self.has_restored_around(message);
        may_have_had_it && is_restored(message, time::parse_nanos(stream_created))
    }

    /// Returns whether the range's stream was itself restored from a backup, with messages on both sides of this one.
    fn has_restored_around(&self, message: MessageMarker) -> bool {
        let created = time::parse_nanos(&self.stream_created);
        let restored = || self.history.markers().chain([self.last]).filter(|marker| is_restored(*marker, created));
        restored().any(|marker| marker.stream_seq <= message.stream_seq)
            && restored().any(|marker| marker.stream_seq >= message.stream_seq)
    }
}

impl Passed {
    /// Records that the messages up to `last_seq` went to a database that this one has replaced.
    pub fn set_unread(&mut self, stream_created: &str, last_seq: u64) {
        self.unread = Some(StreamPrefix { stream_created: stream_created.to_owned(), last_seq });
    }

    /// Returns whether the inbox has followed a lost database or changed its stream. `inbox.deliver` has settled that
    /// start, and may change afterwards.
    pub fn has_settled_start(&self) -> bool {
        self.unread.is_some() || self.stream_change.is_some()
    }

    /// Returns the time up to which an inbox that has changed its stream has never had dedupe records, if there is one.
    pub fn unrecorded_until(&self) -> Option<Millis> {
        self.stream_change.as_ref().map(|change| change.began_at).filter(|at| *at > 0)
    }

    /// Records that a restore has taken the position back from `last_seq`.
    pub fn set_undone(&mut self, stream_created: &str, last_seq: u64) {
        if !self.is_undone(stream_created, last_seq) {
            self.undone = Some(StreamPrefix { stream_created: stream_created.to_owned(), last_seq });
        }
    }

    /// Returns whether a handler may have run for this message before the database was restored.
    pub(crate) fn is_undone(&self, stream_created: &str, seq: u64) -> bool {
        self.undone.as_ref().is_some_and(|undone| undone.stream_created == stream_created && seq <= undone.last_seq)
    }

    /// Returns the range after which the consumer was configured to begin. The consumer has not seen that range's
    /// last message, so the time of that message is an upper bound from [`stored_by`].
    fn skipped_range(&self) -> Option<&PassedRange> {
        self.ranges.first().filter(|range| range.last == stored_by(range.last.stream_seq, millis(range.last)))
    }

    /// Returns the events from before the consumer began. `is_only_new` says whether `inbox.deliver` is `new`.
    pub(crate) fn events_before_start(&self, stream_created: &str, is_only_new: bool) -> EventsBeforeStart {
        match (self.skipped_range(), &self.beginning) {
            (Some(range), _) if range.stream_created == stream_created && !range.is_rolled_back => {
                EventsBeforeStart::Sequences(range.last.stream_seq)
            }
            (Some(range), _) => EventsBeforeStart::Until(millis(range.last)),
            (None, Some(beginning)) if beginning.stream_created != stream_created => {
                EventsBeforeStart::Until(beginning.at)
            }
            (None, None) if is_only_new => EventsBeforeStart::Unknown,
            (None, _) => EventsBeforeStart::Sequences(0),
        }
    }

    /// Returns the time of the last message that the consumer has read in another stream, or in a part of this stream
    /// that was rolled back.
    pub(crate) fn lost_until(&self, stream_created: &str) -> Option<Millis> {
        let lost = self.ranges.iter().filter(|range| range.stream_created != stream_created || range.is_rolled_back);
        lost.map(|range| millis(range.last)).max()
    }

    /// Records that the consumer has passed a stream up to `last`. The range gets a copy of the current history.
    pub fn add_range(&mut self, stream_created: &str, last: MessageMarker) {
        if last.stream_seq == 0 {
            return;
        }
        if self.ranges.len() >= limits::INBOX_PASSED_RANGES {
            self.ranges.remove(0);
        }
        let end_by = |other: &PassedRange| match millis(other.last) {
            // The consumer has left this store before.
            _ if other.last == last => Some(other.acked_until),
            // This store had stopped before another one stored that message.
            later if later > millis(last) => Some(millis(last).midpoint(later)),
            _ => None,
        };
        let same_stream = self.ranges.iter().filter(|range| range.stream_created == stream_created);
        let acked_until = same_stream.filter_map(end_by).fold(millis(last).saturating_add(ACK_SLACK), Millis::min);
        self.ranges.push(PassedRange {
            stream_created: stream_created.to_owned(),
            last,
            acked_until,
            is_rolled_back: false,
            history: self.history.clone(),
        });
    }

    /// Returns the checkpoints before a sequence, newest first. The messages next to a pause serve as checkpoints too.
    pub(crate) fn checkpoints_before(&self, seq: u64) -> Vec<MessageMarker> {
        let all = self.checkpoints.iter().chain(self.history.markers());
        let mut earlier = Vec::from_iter(all.filter(|checkpoint| checkpoint.stream_seq < seq));
        earlier.sort_by_key(|checkpoint| Reverse(checkpoint.stream_seq));
        earlier
    }

    /// Continues at `marker` in a stream or a store that has returned, with the `history` that has led there.
    pub(crate) fn continue_at(&mut self, marker: MessageMarker, history: ConsumerHistory) {
        self.history = history;
        self.checkpoints = Checkpoints::starting_at(marker);
        self.reread = None;
    }

    /// Forgets the history after `seq`, from where the consumer reads the same messages again.
    pub(crate) fn go_back_to(&mut self, seq: u64) {
        self.history.truncate(seq);
        self.checkpoints.truncate(seq);
    }

    /// Records that a stream has lost its messages after `last_kept`, and reuses their sequences since `reused_at`.
    pub(crate) fn roll_back(
        &mut self,
        stream_created: &str,
        last_kept: u64,
        reused_at: Option<Millis>,
        now: Option<Millis>,
    ) {
        self.history.truncate(last_kept);
        self.checkpoints.truncate(last_kept);
        for range in self.ranges.iter_mut().filter(|range| range.stream_created == stream_created) {
            range.is_rolled_back = true;
            // A store with messages from before the range has returned, and says nothing about the range's acks. If the
            // clock is behind the range too, those messages may be new.
            let has_older_store = reused_at.is_some_and(|at| at < millis(range.last));
            let is_clock_ahead = now.is_some_and(|now| now > range.acked_until);
            if has_older_store && is_clock_ahead {
                continue;
            }
            if let Some(reused_at) = reused_at {
                // The server may have restarted within `ACK_SLACK`, and the acks of its new messages must not count.
                let between = millis(range.last).midpoint(reused_at).min(reused_at - 1);
                range.acked_until = range.acked_until.min(between);
            }
        }
    }

    /// Returns whether the consumer has passed a location, or was configured to begin after it. `carrier` is the
    /// message whose header names the location. It is in the stream that was created at `stream_created`.
    pub(crate) fn location_status(
        &self,
        location: &StreamLocation,
        stream_created: &str,
        carrier: MessageMarker,
    ) -> PassedStatus {
        if self.beginning.as_ref().is_some_and(|beginning| beginning.follows(location, stream_created, carrier)) {
            return PassedStatus::Passed;
        }
        let status =
            self.ranges.iter().map(|range| range.location_status(location)).max().unwrap_or(PassedStatus::NotPassed);
        // Another program may have applied such an event, so a missing dedupe record proves nothing.
        let precedes_start = self.skipped_range().is_some_and(|range| range.may_have_location(location));
        if status == PassedStatus::Uncertain && precedes_start { PassedStatus::Passed } else { status }
    }

    /// Returns whether the consumer may have seen this very message before it went back to a checkpoint.
    pub(crate) fn may_have_seen(&self, stream_created: &str, message: MessageMarker) -> bool {
        let Some(reread) = self.reread.filter(|reread| reread.may_have_seen(message)) else { return false };
        // An earlier store has returned if the consumer has seen a newer message at this sequence or before it.
        let sequences = reread.after.stream_seq + 1..=message.stream_seq;
        let is_newer = |seen: MessageMarker| sequences.contains(&seen.stream_seq) && seen.stored_at > message.stored_at;
        let lacked_it =
            |range: &PassedRange| range.history.has_gap_at(message.stream_seq) || range.history.markers().any(is_newer);
        let of_stream = self.ranges.iter().filter(|range| range.stream_created == stream_created);
        let mut covering = of_stream.filter(|range| range.last.stream_seq >= message.stream_seq).peekable();
        covering.peek().is_none() || !covering.all(lacked_it)
    }

    /// Returns whether a passed range ends at or after the time of this message, as it does when an old store returns.
    pub(crate) fn has_reached_time_of(&self, message: MessageMarker) -> bool {
        self.ranges.iter().any(|range| range.last.stored_at >= message.stored_at)
    }

    /// Returns whether the consumer has passed this very message before.
    pub(crate) fn has_message(&self, stream_created: &str, message: MessageMarker) -> bool {
        self.ranges.iter().any(|range| range.has_message(stream_created, message, self.beginning.as_ref()))
    }
}

impl Beginning {
    /// Returns whether the location was clearly stored before the consumer began.
    fn follows(&self, location: &StreamLocation, stream_created: &str, carrier: MessageMarker) -> bool {
        // A location's time is on the clock of the carrier's server, which may be behind the clock of an earlier server.
        // If the location is in the consumer's first stream and that stream was replaced, its sequence decides instead.
        let is_clock_behind = millis(carrier) < self.at;
        let has_outlived_its_stream =
            location.stream_created == self.stream_created && stream_created != self.stream_created;
        !is_clock_behind && !has_outlived_its_stream && location.acked_at.saturating_add(ACK_SLACK) < self.at
    }
}

/// Returns whether a message is older than its stream, as it is after the restore of a backup.
pub(crate) fn is_restored(message: MessageMarker, created_nanos: Option<i64>) -> bool {
    created_nanos.is_some_and(|created| message.stored_at < created)
}

/// Returns the marker for a message that was stored no later than during the millisecond `at`.
pub fn stored_by(stream_seq: u64, at: Millis) -> MessageMarker {
    MessageMarker { stream_seq, stored_at: at.saturating_add(1).saturating_mul(NANOS_PER_MILLI) - 1 }
}

pub(crate) fn millis(message: MessageMarker) -> Millis {
    message.stored_at / NANOS_PER_MILLI
}
