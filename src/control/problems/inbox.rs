//! What the status says about inbound events that wait or were skipped.

use super::{ProblemLevel, ProblemTopic, StatusProblem};
use crate::control::status::InboxStatus;
use outboxd_core::maintenance::statistics::InboxCounts;

/// Reports what delays each consumer. If none reports anything, for example because the daemon is stopped or the inbox
/// was disabled, the database still tells whether events wait for their handler.
pub(super) fn waiting(inbox: &InboxStatus) -> Vec<StatusProblem> {
    let problem = |waiting: u64, detail: String| {
        let text = match waiting {
            0 => "The inbox is blocked".into(),
            1 => "1 inbound message is waiting".into(),
            waiting => format!("{waiting} inbound messages are waiting"),
        };
        StatusProblem::new(ProblemTopic::Inbox, ProblemLevel::Warn, text, detail)
    };
    let delayed = inbox.durables.iter().filter(|durable| !durable.consumer.trouble.is_empty());
    let mut problems: Vec<StatusProblem> = delayed
        .map(|durable| {
            problem(durable.consumer.waiting, format!("{}: {}", durable.counts.durable, durable.consumer.trouble))
        })
        .collect();
    if problems.is_empty() && !inbox.waiting.reason.is_empty() {
        problems.push(problem(inbox.waiting.events, inbox.waiting.reason.clone()));
    }
    problems
}

/// Returns advice if every event that has ever arrived was skipped.
///
/// It is a hint and not a problem, because the first event for this database may simply not have been sent yet.
pub fn skipped_hint(counts: &InboxCounts, waiting: u64) -> Option<String> {
    const OWN: &str = "this database's own events are skipped unless inbox.own_events = \"apply\"";
    const UNMATCHED: &str = "events are skipped unless the event_type of an [[inbox.handler]] matches their type";
    let InboxCounts { processed, duplicates, stale, dead, skipped, .. } = *counts;
    let causes = [(skipped.own, OWN), (skipped.unmatched, UNMATCHED)];
    let causes: Vec<&str> = causes.iter().filter(|(events, _)| *events > 0).map(|(_, cause)| *cause).collect();
    (processed + duplicates + stale + dead + waiting == 0 && !causes.is_empty())
        .then(|| format!("every event so far was skipped: {}", causes.join(", and ")))
}
