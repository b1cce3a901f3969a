//! Decides whether the server has lost the message of an empty sequence, or somebody has removed it.
//!
//! nats-server can write its index before its messages. After a power failure, the stream then has a *hole*: sequences
//! that count as used, but are empty. A purge or a deletion looks the same, so the ack's age and the server's history
//! decide. An ack is *provisional* until a check has run [`SYNC_TIME`] after it.
//!
//! | an empty sequence | finding |
//! |---|---|
//! | of a confirmed ack, or one that an earlier check has dealt with | removed |
//! | if the server has not restarted since the last check | removed |
//! | before the stream's first message, if a confirmed message is gone too and nothing suggests a restart | removed |
//! | that the stream's limits [may have emptied](StreamHead::may_have_removed) | removed |
//! | otherwise | lost |
//!
//! If a restart cannot be ruled out but has not happened, the server still knows the ids in its duplicate window. It
//! acknowledges those events again without storing them.

use std::ops::RangeInclusive;

use super::stream::StreamHead;
use outboxd_event::Millis;
use outboxd_event::jetstream::types::Gaps;
use outboxd_store::outbox::checked_stream::{CheckedStream, LostEnd};
use outboxd_store::outbox::lost_events::AckHistory;
use outboxd_store::outbox::provisional::{AckMark, ProvisionalAcks, SYNC_TIME};

/// A publisher records an ack within this time.
const RECORDING_DELAY: Millis = 500;

/// The limit on the marks. The latest mark replaces the one before it.
const MAX_MARKS: usize = 32;

/// The limit on the ranges of empty sequences. The acks up to the oldest ranges are confirmed early instead.
const MAX_EMPTY_RANGES: usize = 256;

/// What one check knows about the provisional acks.
#[derive(Debug, Default)]
pub(super) struct Provisional {
    /// The previous record, without the sequences that the stream no longer has.
    record: ProvisionalAcks,
    /// The acks up to this sequence are confirmed, or their messages are known to be removed.
    settled_seq: u64,
    may_have_restarted: bool,
    is_beside_publishers: bool,
    has_new_gaps: bool,
    /// Whether an ack that is later than the record has a sequence that the record takes for settled or empty.
    has_reused_sequence: bool,
    /// See [`CheckedStream::lost_ends`].
    lost_ends: Vec<LostEnd>,
    /// The empty sequences that this check has found.
    found_empty: Vec<RangeInclusive<u64>>,
}

/// What has happened between the last check and this one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Interval<'a> {
    pub(super) is_same_connection: bool,
    pub(super) is_same_stream: bool,
    /// The latest acks.
    pub(super) acks: &'a [AckMark],
}

impl Provisional {
    /// Returns `None` if the stream removes fresh messages by itself, so that an empty sequence proves nothing.
    pub(super) fn new(checked: &CheckedStream, head: &StreamHead, interval: Interval<'_>) -> Option<Self> {
        if head.removes_fresh_messages() {
            return None;
        }
        let Some(previous) = &checked.provisional else {
            // Otherwise a purge from before this record would be undone.
            let record = ProvisionalAcks { confirmed_seq: head.last_seq, ..ProvisionalAcks::default() };
            let lost_ends = checked.lost_ends.clone();
            return Some(Self {
                record,
                settled_seq: head.last_seq,
                lost_ends,
                may_have_restarted: true,
                ..Self::default()
            });
        };
        let record = carry_over(previous, head);
        let gaps = head.store.gaps;
        let run = &head.store.server_run;
        let is_same_stream = interval.is_same_stream;
        let is_same_run = is_same_stream && run.is_some() && *run == previous.server_run;
        let suggests_restart = !is_same_run && (!interval.is_same_connection || run.is_some());
        // A power failure takes no confirmed message.
        let had_confirmed_message = (1..=record.confirmed_seq).contains(&previous.gaps.first_seq);
        let is_purged = had_confirmed_message && head.max_age == 0 && !suggests_restart;
        let first_seq =
            if is_same_run || is_purged { gaps.first_seq } else { gaps.first_seq.min(previous.gaps.first_seq) };
        let settled_seq = record.confirmed_seq.max(first_seq.saturating_sub(1));
        let has_provisional_acks =
            interval.acks.iter().any(|ack| ack.stream_seq > settled_seq) || !record.marks.is_empty();
        let has_grown = gaps.missing > previous.gaps.missing;
        // The stream may have dropped as many old empty sequences as it has gained.
        let may_have_grown = suggests_restart && gaps.missing > 0 && (gaps != previous.gaps || !is_same_stream);
        let lacks_beginning = gaps.first_seq > settled_seq + 1;
        let has_new_gaps = if has_provisional_acks {
            has_grown || may_have_grown || lacks_beginning
        } else {
            // An old row that was published late is not among the known acks.
            has_grown && suggests_restart
        };
        let may_have_restarted = !is_same_run;
        let is_beside_publishers = interval.is_same_connection;
        let mut this =
            Self { is_beside_publishers, record, settled_seq, may_have_restarted, has_new_gaps, ..Self::default() };
        // A purge that this check finds has settled sequences too.
        let was_settled = |seq| this.is_settled(seq) && !(previous.settled_seq() + 1..=settled_seq).contains(&seq);
        let is_reused = |ack: &AckMark| ack.at > previous.recorded_at && was_settled(ack.stream_seq);
        this.has_reused_sequence =
            may_have_restarted && gaps.first_seq + gaps.missing > 1 && interval.acks.iter().any(is_reused);
        Some(this)
    }

    fn is_settled(&self, seq: u64) -> bool {
        seq <= self.settled_seq || self.record.known_empty.iter().any(|range| range.contains(&seq))
    }

    pub(super) fn may_have_restarted(&self) -> bool {
        self.may_have_restarted
    }

    /// Returns the sequence above which every ack must be compared with the stream, if any.
    pub(super) fn compared_above(&self) -> Option<u64> {
        if self.has_reused_sequence || !self.lost_ends.is_empty() {
            return Some(0);
        }
        self.has_new_gaps.then_some(self.settled_seq)
    }

    /// Records that an ack's sequence is empty, and returns whether its event is lost.
    pub(super) fn on_empty(&mut self, history: &AckHistory, head: &StreamHead, now: Millis) -> bool {
        let AckHistory { ack, former_seqs, .. } = history;
        let seq = ack.stream_seq;
        if head.has_message_at(seq) {
            return false;
        }
        // The server acknowledges the duplicate of a removed message with that message's sequence.
        let is_unchecked = ack.published_at > Some(self.record.recorded_at) && former_seqs.last() != Some(&seq);
        let is_below_end = |end: &LostEnd| end.may_have_hole_at(ack) && seq >= head.store.gaps.first_seq;
        let is_in_earlier_hole = self.lost_ends.iter().any(is_below_end);
        if self.is_settled(seq) && !(self.has_reused_sequence && is_unchecked) && !is_in_earlier_hole {
            return false;
        }
        self.has_new_gaps = true;
        // Acks are compared newest first.
        match self.found_empty.last_mut() {
            Some(range) if *range.start() == seq + 1 => *range = seq..=*range.end(),
            _ => self.found_empty.push(seq..=seq),
        }
        self.may_have_restarted && !head.may_have_removed(ack, now)
    }

    /// Returns the record after a complete check. `acks` are the latest ones that are known, with their times.
    pub(super) fn finish(&self, head: &StreamHead, acks: &[AckMark], now: Millis) -> ProvisionalAcks {
        let mut record = self.record.clone();
        record.server_run.clone_from(&head.store.server_run);
        record.gaps = head.store.gaps;
        let has_news = !record.marks.is_empty() || acks.iter().any(|ack| ack.at > record.confirmed_until);
        let covered_until = if self.is_beside_publishers { now + RECORDING_DELAY } else { now };
        let recorded_at = acks.iter().map(|ack| ack.at).fold(covered_until.max(record.recorded_at), Millis::max);
        // Our clock may have gone back.
        let clamp = |mark: &AckMark| AckMark { stream_seq: mark.stream_seq.min(head.last_seq), at: mark.at.min(now) };
        let is_synced = |mark: &AckMark| now - mark.at >= SYNC_TIME;
        let mut marks = Vec::from_iter(record.marks.iter().map(clamp));
        let acks = acks.iter().map(clamp);
        let synced = marks.iter().copied().chain(acks.clone()).filter(is_synced).map(|mark| mark.stream_seq);
        record.confirmed_seq = synced.fold(record.confirmed_seq, u64::max);
        let marked_until = marks.last().map_or(0, |mark| mark.stream_seq);
        if let Some(highest) = acks.max_by_key(|ack| (ack.stream_seq, ack.at))
            && highest.stream_seq > marked_until
        {
            marks.truncate(MAX_MARKS - 1);
            marks.push(highest);
        }
        let mut empty = merged([&self.record.known_empty[..], &self.found_empty].concat());
        if let Some(oldest) = empty.drain(..empty.len().saturating_sub(MAX_EMPTY_RANGES)).next_back() {
            record.confirmed_seq = record.confirmed_seq.max(*oldest.end());
        }
        let settled_seq = record.settled_seq();
        empty.retain(|range| *range.end() > settled_seq);
        marks.retain(|mark| mark.stream_seq > settled_seq);
        if has_news || record.confirmed_until == 0 {
            record.confirmed_until = if marks.is_empty() { now } else { now - SYNC_TIME };
        }
        let record = ProvisionalAcks { marks, known_empty: empty, ..record };
        if record == self.record { record } else { ProvisionalAcks { recorded_at, ..record } }
    }
}

/// Forgets the sequences after the stream's end, which will be used again. If the stream has fewer empty sequences than
/// before, it is another store, whose empty sequences are unknown.
fn carry_over(previous: &ProvisionalAcks, head: &StreamHead) -> ProvisionalAcks {
    let last_seq = head.last_seq;
    let empty_count = |gaps: Gaps| gaps.first_seq + gaps.missing;
    let is_same_store = empty_count(head.store.gaps) >= empty_count(previous.gaps);
    let kept = previous.known_empty.iter().filter(|range| is_same_store && *range.start() <= last_seq);
    let known_empty = kept.map(|range| *range.start()..=last_seq.min(*range.end())).collect();
    ProvisionalAcks { confirmed_seq: previous.confirmed_seq.min(last_seq), known_empty, ..previous.clone() }
}

fn merged(mut ranges: Vec<RangeInclusive<u64>>) -> Vec<RangeInclusive<u64>> {
    ranges.sort_unstable_by_key(|range| *range.start());
    ranges.dedup_by(|next, kept| {
        let is_adjacent = *next.start() <= kept.end() + 1;
        if is_adjacent {
            *kept = *kept.start()..=*kept.end().max(next.end());
        }
        is_adjacent
    });
    ranges
}
