//! Decides where a session of a durable consumer starts. Performs no I/O.
//!
//! - The position recorded in the database is authoritative.
//! - A stream that has lost its end is consumed from its first message that the consumer has not seen. This happens
//!   when a server that syncs lazily loses power, or when its store is restored from a backup.
//! - A stream with another creation time is consumed from its beginning regardless of `inbox.deliver`, because it may
//!   have received messages in the meantime. The exception is a stream that has the very message at which the consumer
//!   has left a stream.
//!
//! Whenever the consumer leaves a position behind, the position is added to what it has [passed](crate::inbox::passed).

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::event::Millis;
use crate::inbox::passed::{self, Beginning, Passed, Trail};
use crate::inbox::types::{InboxPosition, MessageMarker};

/// All that the database has recorded about the progress of a durable consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    pub position: InboxPosition,
    pub passed: Passed,
}

impl From<InboxPosition> for Progress {
    fn from(position: InboxPosition) -> Self {
        Self { position, passed: Passed::default() }
    }
}

/// The stream at the start of a session.
#[derive(Clone, Copy, Debug)]
pub struct StreamFacts<'a> {
    pub name: &'a str,
    pub created: &'a str,
    pub first_seq: u64,
    pub last_seq: u64,
    /// The server's time, if it reports one.
    pub now: Option<Millis>,
    /// For each sequence that has been read so far, the stream's first message at or after that sequence.
    pub reads: &'a StreamReads,
}

/// See [`StreamFacts::reads`].
pub type StreamReads = BTreeMap<u64, Option<MessageMarker>>;

/// Where a consumer begins if the database has no position for the stream.
#[derive(Clone, Copy, Debug, Default)]
pub struct StartPolicy {
    /// Whether `inbox.deliver` is `new`.
    pub is_only_new: bool,
    /// The ack floor of the durable consumer on the server, if that consumer exists and may be continued.
    pub server_position: Option<u64>,
}

/// Where a session starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    /// It must be recorded before the first pull if it differs from the recorded progress.
    pub progress: Progress,
    pub reason: StartReason,
    /// A sequence to add to [`StreamFacts::reads`] before deciding again. If the stream cannot be read, this decision
    /// holds.
    pub wanted_read: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartReason {
    /// The consumer is new, and begins according to `inbox.deliver`.
    New,
    /// The consumer is new to the database, and continues at its position on the server.
    Adopted,
    /// The consumer continues at the recorded position.
    Continued,
    /// The stream is another one, and is read from its beginning.
    Recreated,
    /// The stream is another one, but has the message at which the consumer has left a stream.
    Recognized,
    /// The stream ends before the recorded position, or has reused sequences up to that position.
    RolledBack,
}

impl Start {
    /// Returns the sequences after the position that the stream has removed from its beginning.
    pub fn removed_unread(&self, first_seq: u64) -> Option<RangeInclusive<u64>> {
        let next = self.progress.position.acked_seq.saturating_add(1);
        (first_seq > next).then(|| next..=first_seq - 1)
    }
}

/// Decides where a session starts. Call it again as long as it names a [`Start::wanted_read`].
pub fn decide(recorded: Option<&Progress>, stream: StreamFacts<'_>, policy: StartPolicy) -> Start {
    let Some(recorded) = recorded.filter(|recorded| recorded.position.stream == stream.name) else {
        return begin(stream, policy);
    };
    if recorded.position.stream_created == stream.created {
        resume(recorded, stream, policy)
    } else {
        change_stream(recorded, stream, policy)
    }
}

/// A sequence that has yet to be read.
struct Unread(u64);

impl StreamFacts<'_> {
    fn first_from(&self, seq: u64) -> Result<Option<MessageMarker>, Unread> {
        self.reads.get(&seq).copied().ok_or(Unread(seq))
    }

    fn position(&self, acked_seq: u64, last_seen: MessageMarker) -> InboxPosition {
        InboxPosition { stream: self.name.to_owned(), stream_created: self.created.to_owned(), acked_seq, last_seen }
    }
}

fn begin(stream: StreamFacts<'_>, policy: StartPolicy) -> Start {
    let mut passed = Passed::default();
    let told_to_begin_after = policy.server_position.or(policy.is_only_new.then_some(stream.last_seq));
    let acked_seq = told_to_begin_after.unwrap_or(stream.first_seq.saturating_sub(1));
    if told_to_begin_after.is_none() {
        passed.trail.add_gap(1..=acked_seq);
    } else if let Some(now) = stream.now {
        passed.add_range(stream.created, passed::stored_by(acked_seq, now));
        if policy.server_position.is_none() {
            passed.beginning = Some(Beginning { stream_created: stream.created.to_owned(), at: now });
        }
    }
    let position = stream.position(acked_seq, MessageMarker::default());
    let reason = if policy.server_position.is_some() { StartReason::Adopted } else { StartReason::New };
    Start { progress: Progress { position, passed }, reason, wanted_read: None }
}

/// Continues in the stream of the recorded position.
fn resume(recorded: &Progress, stream: StreamFacts<'_>, policy: StartPolicy) -> Start {
    let InboxPosition { acked_seq, last_seen, .. } = recorded.position;
    let (found, wanted_read) = match find_rollback(last_seen, stream) {
        Ok(found) => (found, None),
        Err(Unread(seq)) => (None, Some(seq)),
    };
    let (rollback, last_seen) = match found {
        Some(rollback) => (rollback, MessageMarker::default()),
        None if acked_seq > stream.last_seq => {
            (Rollback { last_kept: stream.last_seq, reused_at: stream.now }, last_seen)
        }
        None => return Start { progress: recorded.clone(), reason: StartReason::Continued, wanted_read },
    };
    let last_kept = rollback.last_kept.min(acked_seq);
    let mut passed = leave(recorded, stream, policy);
    passed.roll_back(stream.created, last_kept, rollback.reused_at);
    let reason = if last_kept < acked_seq { StartReason::RolledBack } else { StartReason::Continued };
    Start { progress: Progress { position: stream.position(last_kept, last_seen), passed }, reason, wanted_read }
}

struct Rollback {
    last_kept: u64,
    /// When the stream stored its first message after the rollback, or else the present.
    reused_at: Option<Millis>,
}

/// Finds out whether the stream has lost the last seen message, and if so, where the loss begins.
fn find_rollback(last_seen: MessageMarker, stream: StreamFacts<'_>) -> Result<Option<Rollback>, Unread> {
    if last_seen.stream_seq == 0 {
        return Ok(None);
    }
    let is_intact = match stream.first_from(last_seen.stream_seq)? {
        // Either this is the same message, or that one has expired and this is a later one.
        Some(next) => next == last_seen || next.stream_seq != last_seen.stream_seq,
        None => stream.last_seq >= last_seen.stream_seq,
    };
    if is_intact {
        return Ok(None);
    }
    // Binary search for the first message that is newer than the newest one seen.
    let mut low = stream.first_seq.max(1);
    let mut high = stream.last_seq.saturating_add(1);
    let mut reused_at = stream.now;
    while low < high {
        let middle = low + (high - low) / 2;
        match stream.first_from(middle)? {
            Some(next) if next.stored_at <= last_seen.stored_at => low = next.stream_seq.saturating_add(1),
            newer => {
                high = middle;
                reused_at = newer.map(passed::millis).or(reused_at);
            }
        }
    }
    Ok(Some(Rollback { last_kept: (low - 1).min(stream.last_seq), reused_at }))
}

/// Continues in a stream with another creation time.
fn change_stream(recorded: &Progress, stream: StreamFacts<'_>, policy: StartPolicy) -> Start {
    let mut passed = leave(recorded, stream, policy);
    let (known, wanted_read) = match find_known_message(&passed, stream) {
        Ok(known) => (known, None),
        Err(Unread(seq)) => (None, Some(seq)),
    };
    let reason = if known.is_some() { StartReason::Recognized } else { StartReason::Recreated };
    let (last_seen, trail) = known.unwrap_or_default();
    passed.trail = trail;
    let position = stream.position(last_seen.stream_seq, last_seen);
    Start { progress: Progress { position, passed }, reason, wanted_read }
}

/// Returns the most recent end of a passed range that the stream has, and the trail that has led there.
fn find_known_message(passed: &Passed, stream: StreamFacts<'_>) -> Result<Option<(MessageMarker, Trail)>, Unread> {
    for range in passed.ranges.iter().rev() {
        let seq = range.last.stream_seq;
        let may_have_it = (stream.first_seq..=stream.last_seq).contains(&seq);
        if may_have_it && stream.first_from(seq)? == Some(range.last) {
            return Ok(Some((range.last, range.trail.clone())));
        }
    }
    Ok(None)
}

/// Returns what the consumer has passed, including the recorded position.
fn leave(recorded: &Progress, stream: StreamFacts<'_>, policy: StartPolicy) -> Passed {
    let InboxPosition { stream_created, acked_seq, last_seen, .. } = &recorded.position;
    let mut passed = recorded.passed.clone();
    // Earlier releases did not record when a consumer began.
    let has_unrecorded_beginning = policy.is_only_new && passed == Passed::default();
    if last_seen.stream_seq > 0 {
        passed.add_range(stream_created, MessageMarker { stream_seq: *acked_seq, ..*last_seen });
    } else if has_unrecorded_beginning && let Some(now) = stream.now {
        passed.add_range(stream_created, passed::stored_by(*acked_seq, now));
    }
    passed
}
