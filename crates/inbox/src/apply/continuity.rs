//! Checks that a batch continues from the recorded position.
//!
//! A session checks the stream for a rollback only when it starts. That is not enough in two cases:
//!
//! - Behind a leaf node, a session can outlive a restart of the server. The server moves the consumer back to the end of
//!   the stream and keeps its consumer sequence, so the deliveries have no gap.
//! - A batch of the previous session can commit after the check, if the database was locked.
//!
//! In both cases a new message arrives with a processed sequence, and would be taken for a redelivery. Refusing the
//! batch ends the session, and the next one finds where the loss begins. The batches that the session has already
//! delivered are refused too, although their sequences may continue from the position.

use std::cmp::Ordering;
use std::ops::Range;

use super::InboundBatch;
use crate::store::replay::Replay;
use crate::types::{InboxPosition, MessageMarker};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_store::sqlite::error::{Result, StoreError};

/// Returns [`StoreError::Conflict`] unless the messages in `range` can be applied at the `recorded` position.
pub(super) fn check(durable: &str, recorded: &InboxPosition, batch: &InboundBatch, range: Range<usize>) -> Result<()> {
    let acked = recorded.acked_seq;
    let previous = previous_seq(batch, range.start);
    if previous > acked {
        return Err(StoreError::Conflict(format!(
            "the durable consumer {durable} is at sequence {acked} in the database, but this batch of messages \
             continues from {previous}"
        )));
    }
    if range.start == 0 && follows_unseen_message(recorded.last_seen, batch) {
        return Err(StoreError::Conflict(format!(
            "the durable consumer {durable} has not processed the message that was delivered before this batch"
        )));
    }
    if let Some(seq) = find_reused_sequence(recorded, &batch.messages[range]) {
        return Err(StoreError::Conflict(format!(
            "the durable consumer {durable} has already processed sequence {seq}, but the stream now has another \
             message there"
        )));
    }
    Ok(())
}

/// Returns [`StoreError::Conflict`] unless the messages from index `start` on continue from the cursor of a replay.
pub(super) fn check_cursor(replay: &Replay, batch: &InboundBatch, start: usize) -> Result<()> {
    let Replay { durable, cursor, .. } = replay;
    if previous_seq(batch, start) > *cursor {
        return Err(StoreError::Conflict(format!(
            "the durable consumer {durable} has a replay, which continues after sequence {cursor}"
        )));
    }
    Ok(())
}

/// Returns [`StoreError::Conflict`] if the batch has the listed messages of another replay than the `running` one.
pub(super) fn check_listed(durable: &str, running: Option<&Replay>, batch: &InboundBatch) -> Result<()> {
    if batch.listed_by.is_some() && batch.listed_by != running.map(|replay| replay.started_at) {
        return Err(StoreError::Conflict(format!("the replay of the durable consumer {durable} has ended")));
    }
    Ok(())
}

/// Returns the highest sequence that was delivered before the message at index `start`.
fn previous_seq(batch: &InboundBatch, start: usize) -> u64 {
    batch.messages[..start].iter().map(|message| message.stream_seq).fold(batch.previous_seq, u64::max)
}

fn follows_unseen_message(last_seen: MessageMarker, batch: &InboundBatch) -> bool {
    last_seen.stream_seq > 0 && batch.previous_stored_at.is_some_and(|stored_at| stored_at > last_seen.stored_at)
}

/// If the server's clock has gone back, only the message at the sequence of `last_seen` shows a rollback.
fn has_reused_sequence(message: MessageMarker, last_seen: MessageMarker) -> bool {
    match message.stream_seq.cmp(&last_seen.stream_seq) {
        Ordering::Less => message.stored_at > last_seen.stored_at,
        Ordering::Equal => message != last_seen,
        Ordering::Greater => false,
    }
}

/// Returns the first processed sequence that has a message which the consumer cannot have seen.
fn find_reused_sequence(recorded: &InboxPosition, messages: &[InboundMessage]) -> Option<u64> {
    let mut acked = recorded.acked_seq;
    let mut last_seen = recorded.last_seen;
    for message in messages {
        if message.stream_seq > acked {
            acked = message.stream_seq;
            last_seen = MessageMarker::of(message);
        } else if has_reused_sequence(MessageMarker::of(message), last_seen) {
            return Some(message.stream_seq);
        }
    }
    None
}
