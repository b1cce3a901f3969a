//! Distinguishes the first attempt to connect from an outage, so that a normal start reports no problem.

use super::Status;
use crate::ports::{NOT_CONNECTED_YET, STANDING_BY};
use crate::telemetry::shared_status::LiveStatus;
use outboxd_core::event::{Millis, time};

/// How long a first attempt may take before it counts as an outage. One that fails is reported immediately.
const GRACE_MILLIS: Millis = 10_000;

/// Returns whether the relay is still making its first attempt to connect since the database was opened.
pub(crate) fn is_connecting(live: &LiveStatus, now: Millis) -> bool {
    let nats = live.nats();
    let since = nats.since.as_deref().and_then(time::parse).unwrap_or(live.process.started_at);
    let has_failed = !nats.reason.is_empty() && nats.reason != NOT_CONNECTED_YET;
    nats.enabled && !nats.connected && !has_failed && now - since < GRACE_MILLIS
}

/// Returns whether the daemon has just started, and its inboxes wait only for the election or their first connection.
pub(crate) fn is_inbox_starting(status: &Status) -> bool {
    let is_normal = |reason: &str| reason.is_empty() || reason == NOT_CONNECTED_YET || reason.contains(STANDING_BY);
    status.uptime_seconds * 1000.0 < GRACE_MILLIS as f64
        && status.inbox.durables.iter().all(|durable| is_normal(&durable.consumer.reason))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::shared_status::ConsumerStatus;
    use outboxd_core::jetstream::types::ConnectionState;
    use outboxd_core::maintenance::statistics::DatabaseStats;

    fn problems(live: &LiveStatus, now: Millis) -> Vec<String> {
        let status = Status::running(live, &DatabaseStats::default(), vec![], now);
        status.troubles.into_iter().map(|problem| problem.text).collect()
    }

    #[test]
    fn first_attempt_is_an_outage_only_if_it_fails_or_lasts() {
        let mut live = LiveStatus::healthy_leader();
        live.database.record_connection_state(ConnectionState::Down { since: 500, reason: NOT_CONNECTED_YET.into() });
        assert_eq!(problems(&live, 600), [""; 0]);
        assert_eq!(problems(&live, 500 + GRACE_MILLIS), ["NATS is unreachable"]);
        live.database.record_connection_state(ConnectionState::Down { since: 500, reason: "refused".into() });
        assert_eq!(problems(&live, 600), ["NATS is unreachable"]);
    }

    #[test]
    fn starting_inbox_is_a_problem_only_if_it_fails_or_lasts() {
        let mut live = LiveStatus::healthy_leader();
        live.database.inboxes = vec![ConsumerStatus { reason: NOT_CONNECTED_YET.into(), ..Default::default() }];
        assert_eq!(problems(&live, 600), [""; 0]);
        assert_eq!(problems(&live, GRACE_MILLIS), ["The inbox is not receiving messages"]);
        live.database.inboxes[0].reason = "no such stream".into();
        assert_eq!(problems(&live, 600), ["The inbox is not receiving messages"]);
    }
}
