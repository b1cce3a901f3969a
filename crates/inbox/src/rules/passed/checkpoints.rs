//! The recent messages by which a consumer finds its way back after a rollback, whatever the server's clock has done.
//!
//! A server that has lost power can return with an earlier time, so that its new messages look like those that the
//! consumer has seen. Only a message with the very sequence and timestamp of a checkpoint proves that the stream is
//! unchanged up to there. The consumer continues after that checkpoint, and [reads again](Reread) what it may have seen.

use serde::{Deserialize, Serialize};

use super::millis;
use crate::types::MessageMarker;
use outboxd_event::{Millis, limits};

/// The longest time between two checkpoints that have other messages between them.
const INTERVAL: Millis = 60_000;

/// Messages that the consumer has reached in its current stream. Both lists are ascending, and keep their latest entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checkpoints {
    periodic: Vec<MessageMarker>,
    /// The messages without a handler. They leave no record, so reading one again would pass it to a new handler.
    skipped: Vec<MessageMarker>,
}

impl Checkpoints {
    pub(crate) fn starting_at(marker: MessageMarker) -> Self {
        let mut checkpoints = Self::default();
        append(&mut checkpoints.periodic, marker);
        checkpoints
    }

    pub(super) fn is_empty(&self) -> bool {
        self.periodic.is_empty() && self.skipped.is_empty()
    }

    /// Follows the consumer from `previous` to `next`. Returns whether the checkpoints have changed.
    ///
    /// Both messages are kept, so that the loss of the first message after a quiet month repeats nothing from before it.
    pub(crate) fn advance(&mut self, previous: MessageMarker, next: MessageMarker) -> bool {
        let is_recent = self.periodic.last().is_some_and(|last| millis(next) - millis(*last) < INTERVAL);
        let has_clock_gone_back = next.stored_at < previous.stored_at;
        if is_recent && !has_clock_gone_back {
            return false;
        }
        append(&mut self.periodic, previous);
        append(&mut self.periodic, next);
        true
    }

    pub(crate) fn add_skipped(&mut self, message: MessageMarker) {
        append(&mut self.skipped, message);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = MessageMarker> {
        self.periodic.iter().chain(&self.skipped).copied()
    }

    /// Forgets what came after `last_kept`.
    pub(super) fn truncate(&mut self, last_kept: u64) {
        self.periodic.retain(|checkpoint| checkpoint.stream_seq <= last_kept);
        self.skipped.retain(|checkpoint| checkpoint.stream_seq <= last_kept);
    }
}

fn append(list: &mut Vec<MessageMarker>, marker: MessageMarker) {
    if marker.stream_seq <= list.last().map_or(0, |last| last.stream_seq) {
        return;
    }
    list.push(marker);
    if list.len() > limits::INBOX_HISTORY {
        list.remove(0);
    }
}

/// The part of a stream in which a loss begins. The consumer has seen the messages before the loss, and none after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reread {
    /// The newest checkpoint that the stream has not lost.
    pub after: MessageMarker,
    /// The oldest message that the stream is known to have lost.
    pub before: MessageMarker,
}

impl Reread {
    /// Returns whether the consumer may have seen this very message.
    pub(crate) fn may_have_seen(self, message: MessageMarker) -> bool {
        let times = self.after.stored_at..=self.before.stored_at;
        message.stream_seq < self.before.stream_seq && times.contains(&message.stored_at)
    }
}

#[cfg(test)]
mod tests {
    use super::super::NANOS_PER_MILLI;
    use super::*;

    /// Returns the sequences of the checkpoints after messages at these times, in seconds.
    fn checkpoints(times: impl IntoIterator<Item = i64>) -> Vec<u64> {
        let mut checkpoints = Checkpoints::default();
        let mut previous = MessageMarker::default();
        for (stream_seq, time) in (1..).zip(times) {
            let next = MessageMarker { stream_seq, stored_at: time * 1_000 * NANOS_PER_MILLI };
            checkpoints.advance(previous, next);
            previous = next;
        }
        checkpoints.periodic.iter().map(|checkpoint| checkpoint.stream_seq).collect()
    }

    #[test]
    fn first_message_and_both_sides_of_each_minute_and_of_a_step_back_are_kept() {
        assert_eq!(checkpoints([10, 20, 30, 69, 70, 80, 90]), [1, 4, 5]);
        assert_eq!(checkpoints([10, 20, 30, 25, 26]), [1, 3, 4]);
    }

    #[test]
    fn oldest_checkpoints_are_dropped() {
        assert_eq!(checkpoints((1..=100).map(|minute| minute * 60)), Vec::from_iter(69..=100));
    }
}
