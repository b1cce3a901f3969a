//! Distinguishes the first attempt to connect from an outage, so that a normal start reports no problem.

use crate::status::problems::STARTUP_SECONDS;
use crate::telemetry::shared_status::LiveStatus;
use outboxd_event::Millis;

/// Returns whether the relay is still making its first attempt to connect since the database was opened. An attempt
/// that hangs counts as an outage after a while.
pub(crate) fn is_connecting(live: &LiveStatus, now: Millis) -> bool {
    let since = live.nats_since().unwrap_or(live.process.started_at);
    live.process.nats.enabled && live.is_connecting() && ((now - since) as f64) < STARTUP_SECONDS * 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::document::Status;
    use crate::telemetry::shared_status::{ConsumerState, ConsumerStatus};
    use outboxd_admin::reports::statistics::DatabaseStats;
    use outboxd_event::jetstream::types::ConnectionState;

    const GRACE_MILLIS: Millis = 10_000;

    fn problems(live: &LiveStatus, now: Millis) -> Vec<String> {
        let status = Status::running(live, &DatabaseStats::default(), now);
        status.troubles.into_iter().map(|problem| problem.text).collect()
    }

    #[test]
    fn first_attempt_is_an_outage_only_if_it_fails_or_lasts() {
        let mut live = LiveStatus::healthy_leader();
        live.database.record_connection_state(ConnectionState::connecting(500));
        assert_eq!(problems(&live, 600), [""; 0]);
        assert_eq!(problems(&live, 500 + GRACE_MILLIS), ["NATS is unreachable"]);
        live.database.record_connection_state(ConnectionState::Down { since: 500, reason: "refused".into() });
        assert_eq!(problems(&live, 600), ["NATS is unreachable"]);
    }

    #[test]
    fn starting_inbox_is_a_problem_only_if_it_fails_or_lasts() {
        let mut live = LiveStatus::healthy_leader();
        live.database.inboxes = vec![ConsumerStatus::default()];
        live.database.inboxes[0].start();
        assert_eq!(problems(&live, 600), [""; 0]);
        assert_eq!(problems(&live, GRACE_MILLIS), ["The inbox is not receiving messages"]);
        live.database.inboxes[0].stand_by();
        assert_eq!(problems(&live, GRACE_MILLIS), [""; 0]);
        live.database.inboxes[0].state = ConsumerState::Failing;
        assert_eq!(problems(&live, 600), ["The inbox is not receiving messages"]);
    }
}
