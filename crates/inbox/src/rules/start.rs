//! Decides where a session of a durable consumer starts. Performs no I/O.
//!
//! - The position recorded in the database is authoritative. It belongs to the inbox, whatever its durable is called.
//! - A stream that has lost its end is consumed from the newest checkpoint that it still has. This happens when a server
//!   that syncs lazily loses power, or when its store is restored from a backup. Without such a checkpoint, timestamps
//!   show where the loss begins. If the lost end returns, the consumer continues where it had left that end.
//! - A stream with another creation time is consumed from its beginning regardless of `inbox.deliver`, because it may
//!   have received messages in the meantime. The exception is a stream that has the very message at which the consumer
//!   has left a stream.
//! - So is a stream with another name, with the same exception, which a mirror meets. With `inbox.deliver = "new"`, the inbox skips the
//!   events that are too old for its dedupe records to decide.
//!
//! Whenever the consumer leaves a position behind, the position is added to what it has
//! [passed](crate::rules::passed).

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::rules::passed::{
    self, Beginning, Checkpoints, ConsumerHistory, EventsBeforeStart, FormerPosition, Passed, PassedRange, Reread,
    StreamChange,
};
use crate::types::{InboxPosition, MessageMarker};
use outboxd_event::Millis;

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

/// What the database knows about where an inbox starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recorded {
    /// `None` if the inbox is new.
    pub progress: Option<Progress>,
    /// The durable under which `progress` is stored, if the inbox now has another one.
    pub former_durable: Option<String>,
    /// The names of the inboxes that have a position, but are no longer configured.
    pub unclaimed: Vec<String>,
    /// The time of the newest dedupe record that retention has deleted.
    pub pruned_until: Option<Millis>,
    /// Whether moving the position back would end a replay, or make a table copy need a resync.
    pub is_rereading_harmful: bool,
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
    /// The position of the durable consumer on the server, if that consumer exists and may be continued.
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
    /// The stream has the message at which the consumer has left another stream, or a lost end of this one.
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
    let Some(recorded) = recorded else { return begin(stream, policy) };
    if recorded.position.stream != stream.name {
        let continued = change_stream(recorded, stream, policy);
        if continued.reason == StartReason::Recognized {
            return continued;
        }
        let start = begin_in_other_stream(recorded, stream, policy);
        return Start { wanted_read: continued.wanted_read.or(start.wanted_read), ..start };
    }
    if recorded.position.stream_created == stream.created {
        skip_returned_end(resume(recorded, stream, policy), stream)
    } else {
        change_stream(recorded, stream, policy)
    }
}

/// Returns what to add to [`StreamFacts::reads`] for a sequence that cannot be read: a message that the consumer has not
/// seen. That is the worse case, and at most makes the consumer read again what it has already processed.
///
/// Returns `None` where that [would do harm](Recorded::is_rereading_harmful). It also would in another stream, all of which
/// the consumer would read, and before the position, where events that have left no record would reach a handler.
pub fn assume_unseen(recorded: &Recorded, stream_created: &str, stream_seq: u64) -> Option<MessageMarker> {
    let Progress { position, passed } = recorded.progress.as_ref()?;
    let is_other_stream = position.stream_created != stream_created;
    let precedes_position = stream_seq < position.last_seen.stream_seq;
    if recorded.is_rereading_harmful || is_other_stream || precedes_position {
        return None;
    }
    let passed_times = passed.ranges.iter().map(|range| range.last.stored_at);
    let latest = passed_times.fold(position.last_seen.stored_at, i64::max);
    Some(MessageMarker { stream_seq, stored_at: latest.saturating_add(1) })
}

/// A sequence that has yet to be read.
struct Unread(u64);

/// Returns what was found, or else the sequence that must be read first.
fn or_wanted_read<T>(result: Result<Option<T>, Unread>) -> (Option<T>, Option<u64>) {
    match result {
        Ok(found) => (found, None),
        Err(Unread(seq)) => (None, Some(seq)),
    }
}

impl StreamFacts<'_> {
    fn first_from(&self, seq: u64) -> Result<Option<MessageMarker>, Unread> {
        self.reads.get(&seq).copied().ok_or(Unread(seq))
    }

    /// Returns the message at a sequence. If the stream has removed that message, its time is an upper bound.
    fn marker_at(&self, seq: u64) -> Result<Option<MessageMarker>, Unread> {
        let message = self.first_from(seq)?.filter(|message| message.stream_seq == seq);
        let is_removed = message.is_none() && seq <= self.last_seq;
        Ok(if is_removed { self.now.map(|now| passed::stored_by(seq, now)) } else { message })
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
        passed.history.add_gap(1..=acked_seq);
    } else if let Some(now) = stream.now {
        passed.add_range(stream.created, passed::stored_by(acked_seq, now));
        if policy.server_position.is_none() {
            passed.beginning = Some(Beginning { stream_created: stream.created.to_owned(), at: now });
        }
    }
    // Without a last message, a rollback before the first delivery would go unnoticed.
    let has_skipped = told_to_begin_after.is_some() && acked_seq > 0;
    let (last_seen, wanted_read) = or_wanted_read(if has_skipped { stream.marker_at(acked_seq) } else { Ok(None) });
    let last_seen = last_seen.unwrap_or_default();
    passed.checkpoints = Checkpoints::starting_at(last_seen);
    let position = stream.position(acked_seq, last_seen);
    let reason = if policy.server_position.is_some() { StartReason::Adopted } else { StartReason::New };
    Start { progress: Progress { position, passed }, reason, wanted_read }
}

/// Begins after a change of `inbox.stream`. Starting at the end would lose what the inbox had not reached in the old stream.
fn begin_in_other_stream(recorded: &Progress, stream: StreamFacts<'_>, policy: StartPolicy) -> Start {
    let mut start = begin(stream, StartPolicy { is_only_new: false, ..policy });
    let began_at = match recorded.passed.events_before_start(stream.created, false) {
        EventsBeforeStart::Until(at) => at,
        _ => recorded.passed.unrecorded_until().unwrap_or(0),
    };
    start.progress.passed.stream_change = Some(StreamChange {
        at: stream.now.unwrap_or(0).max(passed::millis(recorded.position.last_seen)),
        skips_old_until_seq: if policy.is_only_new { stream.last_seq } else { 0 },
        began_at,
        former: FormerPosition::new(&recorded.position, &recorded.passed.history),
    });
    start
}

/// Continues in the stream of the recorded position.
fn resume(recorded: &Progress, stream: StreamFacts<'_>, policy: StartPolicy) -> Start {
    let InboxPosition { acked_seq, last_seen, .. } = recorded.position;
    let (found, wanted_read) = or_wanted_read(find_rollback(last_seen, &recorded.passed, stream));
    let has_filled_gap = (1..=acked_seq).contains(&stream.first_seq) && recorded.passed.history.has_gap_at(acked_seq);
    let rollback = match found {
        Some(rollback) => rollback,
        // The consumer has begun after empty sequences, and an earlier store that has messages there has returned.
        None if last_seen.stream_seq == 0 && has_filled_gap => {
            let end = stream.first_seq - 1;
            Rollback { last_kept: end, last_empty: end, last_seen, reused_at: stream.now, reread: None }
        }
        None if acked_seq > stream.last_seq => {
            let end = stream.last_seq;
            Rollback { last_kept: end, last_empty: end, last_seen, reused_at: stream.now, reread: None }
        }
        None => return Start { progress: recorded.clone(), reason: StartReason::Continued, wanted_read },
    };
    let last_kept = rollback.last_kept.min(acked_seq);
    let last_empty = rollback.last_empty.min(acked_seq);
    let mut passed = leave(recorded, stream, policy);
    passed.roll_back(stream.created, last_kept, rollback.reused_at, stream.now);
    passed.reread = rollback.reread;
    // New messages may have had these sequences, and have been removed since.
    passed.history.add_gap(last_kept + 1..=last_empty);
    let reason = if last_empty < acked_seq { StartReason::RolledBack } else { StartReason::Continued };
    let position = stream.position(last_empty, rollback.last_seen);
    Start { progress: Progress { position, passed }, reason, wanted_read }
}

/// Moves a start forward if the stream has got back an end that the consumer had passed before a rollback.
fn skip_returned_end(mut start: Start, stream: StreamFacts<'_>) -> Start {
    if start.wanted_read.is_some() {
        return start;
    }
    let Progress { position, passed } = &mut start.progress;
    let is_ahead = |range: &&PassedRange| range.is_rolled_back && range.last.stream_seq > position.acked_seq;
    let (known, wanted_read) = or_wanted_read(find_known_message(passed.ranges.iter().filter(is_ahead), stream));
    let Some((last_seen, history)) = known else { return Start { wanted_read, ..start } };
    passed.continue_at(last_seen, history);
    *position = stream.position(last_seen.stream_seq, last_seen);
    Start { reason: StartReason::Recognized, ..start }
}

struct Rollback {
    /// The sequence of the newest message that remains of those seen.
    last_kept: u64,
    /// The end of the empty sequences after `last_kept`, such as a hole. The consumer has been there before, so it
    /// continues after them and does not count them as missed.
    last_empty: u64,
    /// The message at `last_empty`, which shows the next rollback.
    last_seen: MessageMarker,
    /// When the stream stored its first message after the rollback, or else the present.
    reused_at: Option<Millis>,
    reread: Option<Reread>,
}

impl Rollback {
    /// Moves the start back to the sequence `end`, unless it is there or earlier. `lost` is a message after `end`.
    fn limited_to(self, end: u64, lost: MessageMarker) -> Self {
        if self.last_empty <= end {
            return self;
        }
        Self { last_kept: self.last_kept.min(end), last_empty: end, last_seen: placeholder(end, lost), ..self }
    }
}

/// Stands for a message that the stream has removed. Any message at its sequence shows the next rollback.
fn placeholder(stream_seq: u64, lost: MessageMarker) -> MessageMarker {
    if stream_seq > 0 { MessageMarker { stream_seq, ..lost } } else { MessageMarker::default() }
}

/// Finds out whether the stream has lost the last seen message, and if so, where the loss begins.
fn find_rollback(
    last_seen: MessageMarker,
    passed: &Passed,
    stream: StreamFacts<'_>,
) -> Result<Option<Rollback>, Unread> {
    if last_seen.stream_seq == 0 || !has_lost(last_seen, passed, stream)? {
        return Ok(None);
    }
    let by_time = search_by_time(last_seen, &passed.history, stream)?;
    let mut lost = last_seen;
    for checkpoint in passed.checkpoints_before(last_seen.stream_seq) {
        let seq = checkpoint.stream_seq;
        let reread = Some(Reread { after: checkpoint, before: lost });
        if seq < stream.first_seq {
            let end = (stream.first_seq - 1).min(lost.stream_seq - 1);
            return Ok(Some(Rollback { reread, ..by_time.limited_to(end, lost) }));
        }
        let found = stream.first_from(seq)?.filter(|message| message.stream_seq == seq);
        if found == Some(checkpoint) {
            return Ok(Some(Rollback { last_kept: seq, last_empty: seq, last_seen: checkpoint, reread, ..by_time }));
        }
        // An empty sequence proves nothing, because the message may have been deleted.
        if found.is_some() || seq > stream.last_seq {
            lost = checkpoint;
        }
    }
    Ok(Some(by_time.limited_to(lost.stream_seq - 1, lost)))
}

/// Finds where a loss begins, provided that the server's clock has not gone back.
fn search_by_time(
    last_seen: MessageMarker,
    history: &ConsumerHistory,
    stream: StreamFacts<'_>,
) -> Result<Rollback, Unread> {
    let is_older = |message: MessageMarker| message.stored_at <= last_seen.stored_at;
    // If an earlier store has returned, its messages are older than those that the consumer saw at the same sequences.
    let was_seen = |message: MessageMarker| {
        is_older(message) && message.stream_seq < last_seen.stream_seq && history.admits_message(message)
    };
    let (kept, mut next) = partition(stream, was_seen)?;
    let first_unseen = next.map_or(stream.last_seq.saturating_add(1), |next| next.stream_seq).min(last_seen.stream_seq);
    if next.is_some_and(is_older) {
        next = partition(stream, is_older)?.1;
    }
    let last_kept = kept.map_or(stream.first_seq.saturating_sub(1), |kept| kept.stream_seq).min(stream.last_seq);
    let last_empty = first_unseen.saturating_sub(1).max(last_kept);
    let reused_at = next.map(passed::millis).or(stream.now);
    let last_seen = match kept {
        Some(kept) if kept.stream_seq == last_empty => kept,
        _ => placeholder(last_empty, last_seen),
    };
    Ok(Rollback { last_kept, last_empty, last_seen, reused_at, reread: None })
}

/// Returns whether the stream ends before the last seen message, or has reused a sequence up to that message.
fn has_lost(last_seen: MessageMarker, passed: &Passed, stream: StreamFacts<'_>) -> Result<bool, Unread> {
    let seq = last_seen.stream_seq;
    let found = stream.first_from(seq)?.filter(|message| message.stream_seq == seq);
    if let Some(message) = found {
        return Ok(message != last_seen);
    }
    if stream.last_seq < seq {
        return Ok(true);
    }
    // The stream has removed either that message or one that had reused its sequence. The messages before it show which.
    let earlier = StreamFacts { last_seq: seq - 1, ..stream };
    let is_seen = |message: MessageMarker| message.stream_seq < seq && message.stored_at <= last_seen.stored_at;
    let (kept, first_unseen) = partition(earlier, is_seen)?;
    let has_reused_sequence = first_unseen.is_some_and(|message| message.stream_seq < seq);
    // The messages of an earlier store are older than those that the consumer has seen at their sequences.
    let is_of_earlier_store = |kept: MessageMarker| {
        let checkpoints = passed.checkpoints_before(kept.stream_seq + 1);
        checkpoints.first().is_some_and(|checkpoint| checkpoint.stored_at > kept.stored_at)
    };
    Ok(has_reused_sequence || kept.is_some_and(is_of_earlier_store))
}

/// Returns the last message that satisfies `is_before`, and the message after it. This is a binary search.
fn partition(
    stream: StreamFacts<'_>,
    is_before: impl Fn(MessageMarker) -> bool,
) -> Result<(Option<MessageMarker>, Option<MessageMarker>), Unread> {
    let mut low = stream.first_seq.max(1);
    let mut high = stream.last_seq.saturating_add(1);
    let mut before = None;
    let mut after = None;
    while low < high {
        let middle = low + (high - low) / 2;
        match stream.first_from(middle)? {
            Some(next) if is_before(next) => {
                before = Some(next);
                low = next.stream_seq.saturating_add(1);
            }
            next => {
                after = next.or(after);
                high = middle;
            }
        }
    }
    Ok((before, after))
}

/// Continues in a stream with another creation time.
fn change_stream(recorded: &Progress, stream: StreamFacts<'_>, policy: StartPolicy) -> Start {
    let mut passed = leave(recorded, stream, policy);
    let (known, wanted_read) = or_wanted_read(find_known_message(passed.ranges.iter(), stream));
    let reason = if known.is_some() { StartReason::Recognized } else { StartReason::Recreated };
    let (last_seen, history) = known.unwrap_or_default();
    passed.continue_at(last_seen, history);
    let position = stream.position(last_seen.stream_seq, last_seen);
    Start { progress: Progress { position, passed }, reason, wanted_read }
}

/// Returns the furthest end of a passed range that the stream has, and the history that has led there.
fn find_known_message<'a>(
    ranges: impl Iterator<Item = &'a PassedRange>,
    stream: StreamFacts<'_>,
) -> Result<Option<(MessageMarker, ConsumerHistory)>, Unread> {
    let mut ranges = Vec::from_iter(ranges);
    ranges.sort_by_key(|range| range.last.stream_seq);
    for range in ranges.into_iter().rev() {
        let seq = range.last.stream_seq;
        let may_have_it = (stream.first_seq..=stream.last_seq).contains(&seq);
        if may_have_it && stream.first_from(seq)? == Some(range.last) {
            return Ok(Some((range.last, range.history.clone())));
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
