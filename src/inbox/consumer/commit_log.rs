//! Adds each committed transaction of an inbox to the metrics and the log.
//!
//! Except at the level `trace`, each kind of message is logged at most once per transaction, because any publisher can
//! cause any number of them.

use std::collections::{BTreeSet, HashSet};

use super::{copy_notices, replay};
use crate::telemetry::metrics::Metrics;
use outboxd_event::inbound::identity::DeadLetterCause;
use outboxd_event::{limits, quote, text};
use outboxd_inbox::apply::traced::{LOG_TARGET, TracedMessage};
use outboxd_inbox::apply::{ApplyResult, StaleEvent};
use outboxd_inbox::consumer::version_tracker::VersionTracker;
use outboxd_inbox::types::Disposition;
use outboxd_store::suggest;

/// What earlier transactions have shown.
#[derive(Debug, Default)]
pub(super) struct CommitLog {
    versions: VersionTracker,
    /// The event types without a handler that have been logged.
    unmatched_types: HashSet<String>,
}

impl CommitLog {
    pub(super) fn record(&mut self, durable: &str, metrics: &Metrics, result: &ApplyResult) {
        let mut applied = 0u64;
        let mut duplicates = 0u64;
        let mut stale = 0u64;
        let mut skipped = 0u64;
        let mut waiting = 0u64;
        let mut dead: Vec<&DeadLetterCause> = Vec::new();
        for disposition in &result.dispositions {
            match disposition {
                Disposition::Applied | Disposition::Stored => applied += 1,
                Disposition::Duplicate => duplicates += 1,
                Disposition::Stale | Disposition::Unchanged => stale += 1,
                Disposition::Skipped => skipped += 1,
                Disposition::Waiting(_) => waiting += 1,
                Disposition::Restored => {}
                Disposition::Dead(cause) => {
                    metrics.inbox_dead(cause.label());
                    dead.push(cause);
                }
            }
        }
        metrics.inbox_applied(applied);
        metrics.inbox_duplicates(duplicates);
        metrics.inbox_unmatched(result.unmatched);
        metrics.inbox_stale(stale);
        metrics.inbox_missed(result.missed);
        metrics.inbox_emptied(result.emptied);
        if !result.dispositions.is_empty() {
            let dead = dead.len();
            tracing::debug!(
                target: LOG_TARGET,
                durable,
                applied,
                duplicates,
                stale,
                skipped,
                waiting,
                dead,
                "inbox: committed a batch"
            );
        }
        for TracedMessage { stream_seq, event_id, event_type, outcome } in &result.traced {
            tracing::trace!(
                target: LOG_TARGET,
                durable,
                event_id,
                event_type,
                stream_seq,
                outcome,
                "inbox: processed a message"
            );
        }
        if let Some(cause) = dead.first() {
            let events = dead.len();
            let cause = quote::hide(&cause.to_string()).into_owned();
            tracing::warn!(durable, events, %cause, "inbox: stored a dead letter; see `{list}`", list = suggest!(InboxList));
        }
        if let Some(StaleEvent { event_type, event_id }) = &result.first_stale {
            tracing::warn!(
                durable,
                events = stale,
                event_type = text::sanitize_reason(event_type),
                event_id = text::sanitize_reason(event_id),
                "inbox: events changed nothing; a newer version may already have been applied"
            );
        }
        for notice in &result.copy_notices {
            copy_notices::log(durable, notice);
        }
        log_lost_events(durable, result);
        if let Some(ended) = &result.ended_replay {
            replay::log_end(ended);
        }
        for event_type in self.add_unmatched_types(&result.unmatched_types) {
            tracing::info!(durable, event_type, "inbox: no handler matches events of this type");
        }
        self.report_version_jumps(durable, metrics, &result.versions);
    }

    /// Returns the types that have not been logged, as long as there is room to remember them.
    fn add_unmatched_types(&mut self, types: &BTreeSet<String>) -> Vec<String> {
        let mut added = Vec::new();
        for event_type in types {
            if self.unmatched_types.len() >= limits::INBOX_UNMATCHED_TYPES {
                break;
            }
            let event_type = text::sanitize_reason(event_type);
            if self.unmatched_types.insert(event_type.clone()) {
                added.push(event_type);
            }
        }
        added
    }

    /// Counts the version jumps and logs the first one.
    fn report_version_jumps(&mut self, durable: &str, metrics: &Metrics, applied: &[(String, i64)]) {
        let mut jumps = applied.iter().filter_map(|(name, to)| Some((name, self.versions.record(name, *to)?, *to)));
        let Some((name, from, to)) = jumps.next() else { return };
        let events = 1 + jumps.count() as u64;
        metrics.inbox_version_jumps(events);
        let (source, aggregate) = name.split_once('\n').unwrap_or_default();
        let aggregate = aggregate.replace('\n', "/");
        tracing::warn!(
            durable,
            events,
            source,
            aggregate,
            from,
            to,
            "inbox: the version of an aggregate has jumped; receivers that compare versions ignore later events that \
             have lower versions"
        );
    }
}

/// Logs the events that the inbox may never apply.
fn log_lost_events(durable: &str, result: &ApplyResult) {
    if result.emptied > 0 {
        let events = result.emptied;
        tracing::error!(
            durable,
            events,
            "inbox: too many dead letters; the content of the new dead letters was not stored"
        );
    }
    if result.missed > 0 {
        let events = result.missed;
        tracing::error!(durable, events, "inbox: the stream has dropped messages before they were delivered");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmatched_types_are_logged_once_and_up_to_a_limit() {
        let mut log = CommitLog::default();
        let mut add = |types: std::ops::Range<usize>| log.add_unmatched_types(&types.map(|n| n.to_string()).collect());
        assert_eq!(add(0..2), ["0", "1"]);
        assert_eq!(add(0..3), ["2"]);
        assert_eq!(add(0..1_000).len(), limits::INBOX_UNMATCHED_TYPES - 3);
        assert_eq!(add(1_000..1_001), [""; 0]);
    }
}
