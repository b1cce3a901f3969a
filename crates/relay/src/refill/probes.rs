//! Chooses the few acks whose messages show whether a stream has lost any.

use std::cmp::Reverse;
use std::collections::HashSet;

use super::stream::StreamHead;
use outboxd_event::Millis;
use outboxd_store::outbox::lost_events::AckHistory;

const SHORTEST_RESTART: Millis = 500;

/// Each pause costs a read, which a metered link pays for.
const MAX_PAUSES: usize = 3;

/// How much of a sample is compared. Each variant includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Coverage {
    /// The highest ack shows a truncated stream. The latest, which is usually the highest, shows that another stream
    /// has temporarily replaced this one.
    Newest,
    /// The oldest ack shows a replaced stream that has already stored newer events.
    BothEnds,
    /// An older backup and the events that were published after its restore can surround the lost events.
    All,
}

/// `sample` is newest first.
pub(super) fn choose(sample: &[&AckHistory], coverage: Coverage, head: &StreamHead) -> Vec<AckHistory> {
    let Some(highest) = sample.iter().max_by_key(|history| history.ack.stream_seq) else { return Vec::new() };
    let coverage = if head.ends_before(&highest.ack) { Coverage::Newest } else { coverage };
    let mut probes = vec![highest];
    let latest = sample.iter().max_by_key(|history| (history.ack.published_at, history.ack.stream_seq));
    probes.extend(latest.filter(|latest| *latest != highest));
    if coverage >= Coverage::BothEnds {
        probes.extend(sample.last());
        // Acks from two streams can be recorded together.
        let is_latest =
            |history: &&&AckHistory| history.ack.published_at == latest.and_then(|latest| latest.ack.published_at);
        probes.extend(sample.iter().filter(is_latest).min_by_key(|history| history.ack.stream_seq));
    }
    // If a sequence was given twice, the stream has lost all of its acks but one.
    let mut seen = HashSet::new();
    let reused = sample.iter().map(|history| history.ack.stream_seq).filter(|seq| !seen.insert(*seq)).max();
    probes.extend(sample.iter().filter(|history| Some(history.ack.stream_seq) == reused));
    if coverage == Coverage::All {
        probes.extend(sample);
    }
    probes.into_iter().copied().cloned().collect()
}

/// Returns the acks before the longest pauses that have ended after `since`, if other publishers have stored messages
/// meanwhile. A server may have restarted unnoticed in such a pause, and have given the lost sequences to the others.
pub(super) fn before_pauses(sample: &[&AckHistory], since: Millis) -> Vec<AckHistory> {
    let mut acks = Vec::from_iter(sample.iter().filter_map(|history| Some((history.ack.published_at?, *history))));
    acks.sort_unstable_by_key(|(at, history)| (*at, history.ack.stream_seq));
    let mut pauses = Vec::new();
    for &[(start, before), (end, after)] in acks.array_windows() {
        if end > since && end - start >= SHORTEST_RESTART && after.ack.stream_seq != before.ack.stream_seq + 1 {
            pauses.push((end - start, before));
        }
    }
    pauses.sort_by_key(|(duration, _)| Reverse(*duration));
    pauses.into_iter().take(MAX_PAUSES).map(|(_, before)| before.clone()).collect()
}
