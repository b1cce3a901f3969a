//! The timeline of an event, built from its row, the relay's recent attempts and the audit log.
//!
//! The functions in this module perform no I/O.

pub(crate) mod webhooks;

use schemars::JsonSchema;
use serde::Serialize;

use crate::telemetry::attempts::{FailedAttempt, NextStep};
use crate::telemetry::humanize::count;
use crate::telemetry::shared_status::{DaemonState, LiveStatus, RelayRole};
use outboxd_admin::reports::browse::{BlockingEvent, EventOverview, EventStatus, EventSummary};
use outboxd_event::{Millis, time};

const COMMITTED: &str = "by the application, in its own transaction";

/// One entry in the timeline of an event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[schemars(rename = "Moment")]
pub(crate) struct TimelineEntry {
    /// An RFC 3339 time, or null if unknown.
    pub at: Option<String>,
    pub what: String,
    pub detail: String,
}

/// Returns what has happened to an event, oldest first, followed by what it is waiting for if it is pending.
pub(crate) fn timeline(
    event: &EventOverview,
    attempts: &[FailedAttempt],
    status: &LiveStatus,
    now: Millis,
) -> Vec<TimelineEntry> {
    if event.describes_webhooks {
        return webhooks::timeline(event, status);
    }
    let mut entries: Vec<(Millis, TimelineEntry)> = Vec::new();
    let mut add = |at: Option<Millis>, what: String, detail: String| {
        let entry = TimelineEntry { at: at.map(time::rfc3339), what, detail };
        entries.push((at.unwrap_or(Millis::MIN), entry));
    };
    let line = &event.line;
    let failed = if event.webhooks.is_empty() { "failed permanently" } else { "failed permanently at the stream" };
    add(time::parse(&line.created_at), "committed".into(), COMMITTED.into());
    for attempt in attempts {
        let (what, detail) = match attempt.then {
            NextStep::Failed => (failed, attempt.reason.clone()),
            NextStep::Retry { at, counted } => {
                let what = if counted { "attempt failed" } else { "attempt deferred" };
                (what, format!("{}; retry scheduled for {}", attempt.reason, time::rfc3339(at)))
            }
        };
        add(Some(attempt.at), what.into(), detail);
    }
    let has_logged_failure =
        attempts.iter().any(|attempt| !matches!(attempt.then, NextStep::Retry { counted: false, .. }));
    if let (Some(since), false) = (&event.failing_since, has_logged_failure) {
        let attempts = count(line.attempt_count.unsigned_abs(), "attempt");
        let last = line.last_error.as_deref().unwrap_or("reason unknown");
        add(time::parse(since), format!("started failing ({attempts} so far)"), last.into());
    } else if line.status == EventStatus::Failed && !has_logged_failure {
        // The row does not store when the event failed.
        add(None, failed.into(), line.last_error.clone().unwrap_or_default());
    }
    for change in &event.operated {
        add(time::parse(&change.at), format!("{} by {}", change.verb, change.actor), change.detail.clone());
    }
    if let Some(at) = &line.published_at {
        let detail = match (&line.stream, line.stream_seq) {
            (Some(stream), Some(seq)) => format!("stream {stream}, sequence {seq}"),
            _ => "by another relay; the stream sequence is unknown".into(),
        };
        add(time::parse(at), "published".into(), detail);
    }
    entries.extend(webhooks::results(event).into_iter().map(|entry| (webhooks::sort_key(&entry), entry)));
    // Entries of the stream without a time come first. The sort is stable, so entries with equal times keep their order.
    entries.sort_by_key(|(at, _)| *at);
    let waits = waits_for(line, event.behind.as_ref(), event.lease_expires_at.is_some(), status, now);
    let next = (!waits.is_empty()).then(|| TimelineEntry { at: None, what: "waiting".into(), detail: waits });
    let mut waits = Vec::from_iter(next.into_iter().chain(webhooks::waits(event, status)));
    // A pause or a schedule holds the event for every destination.
    waits.dedup();
    entries.into_iter().map(|(_, entry)| entry).chain(waits).collect()
}

/// Describes what a pending event is waiting for, as a phrase that follows "waiting". Empty for other events.
///
/// A condition that blocks all events takes precedence over the event's position in the queue, because an operator can
/// act on it.
pub(crate) fn waits_for(
    line: &EventSummary,
    behind: Option<&BlockingEvent>,
    is_leased: bool,
    status: &LiveStatus,
    now: Millis,
) -> String {
    if line.status != EventStatus::Pending {
        return String::new();
    }
    if let Some(failed) = behind.filter(|behind| behind.status == EventStatus::Failed) {
        return format!("behind {} (failed) of the same aggregate", failed.event_id);
    }
    if let Some(due) = time::parse(&line.available_at).filter(|due| *due > now) {
        let what = if line.attempt_count > 0 { "for the next attempt at" } else { "for its scheduled time," };
        return format!("{what} {}", time::rfc3339(due));
    }
    if let Some(why) = relay_blocked_reason(status) {
        return why;
    }
    let aggregate = format!("{}/{}", line.aggregate_type, line.aggregate_id);
    if let Some(parked) = status.database.parked.iter().flatten().find(|parked| parked.aggregate == aggregate) {
        return format!("because NATS is not accepting the events of its aggregate: {}", parked.reason);
    }
    match behind {
        Some(before) => format!("behind {} ({}) of the same aggregate", before.event_id, before.status),
        None if is_leased => "for an acknowledgement from JetStream".into(),
        None => "to be published".into(),
    }
}

/// Returns why this daemon is not publishing any events, if that is the case.
fn relay_blocked_reason(status: &LiveStatus) -> Option<String> {
    let nats = status.nats();
    match daemon_blocked_reason(status) {
        Some(why) => Some(why.into()),
        None if !nats.enabled => None,
        None if !nats.connected => Some("because NATS is unreachable".into()),
        None if !nats.reason.is_empty() => Some(format!("because publishing to NATS is blocked: {}", nats.reason)),
        None => None,
    }
}

/// Returns why this daemon sends no events to any destination, if that is the case.
fn daemon_blocked_reason(status: &LiveStatus) -> Option<&'static str> {
    Some(match status.state() {
        DaemonState::Paused => "until publishing is resumed",
        DaemonState::Maintenance => "until maintenance has finished",
        DaemonState::Halted => "because the daemon has halted",
        _ => match status.database.relay_role {
            RelayRole::Standby => "for another daemon, which is the leader for this database",
            RelayRole::Off => "because the relay is disabled in this daemon",
            _ if status.database.problems.unwritable.is_some() => "because the database is not writable",
            _ => return None,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::shared_status::{DatabasePhase, ParkedAggregate};

    use outboxd_admin::reports::browse::EventStatus::{Failed, Pending, Published};
    use outboxd_store::outbox::audit::AuditEntry;

    const NOW: Millis = 1_800_000_000_000;

    fn event(status: EventStatus) -> EventOverview {
        EventOverview {
            line: EventSummary {
                seq: 7,
                event_id: "evt-7".into(),
                aggregate_type: "asset".into(),
                aggregate_id: "a".into(),
                aggregate_version: 1,
                event_type: "asset.moved".into(),
                status,
                filtered: false,
                outcome: None,
                attempt_count: 2,
                created_at: "2026-12-01 12:00:00.000".into(),
                available_at: "2026-12-01 12:00:00.000".into(),
                published_at: None,
                stream: None,
                stream_seq: None,
                last_error: Some("too large".into()),
                payload_bytes: 2,
                is_erased: false,
            },
            schema_version: 1,
            payload_bytes: 2,
            failing_since: None,
            lease_expires_at: None,
            crashes: 0,
            behind: None,
            webhooks: Vec::new(),
            describes_webhooks: false,
            operated: vec![],
        }
    }

    /// Returns the status of a healthy leader after `change`.
    fn status_with(change: impl FnOnce(&mut LiveStatus)) -> LiveStatus {
        let mut status = LiveStatus::healthy_leader();
        change(&mut status);
        status
    }

    fn timeline_lines(event: &EventOverview, attempts: &[FailedAttempt]) -> Vec<String> {
        let line =
            |m: TimelineEntry| format!("{} {}: {}", m.at.as_deref().map_or("-", |at| &at[11..19]), m.what, m.detail);
        timeline(event, attempts, &LiveStatus::healthy_leader(), NOW).into_iter().map(line).collect()
    }

    #[test]
    fn entries_are_in_chronological_order() {
        let noon = time::parse("2026-12-01 12:00:00").unwrap();
        let again = NextStep::Retry { at: noon + 3_000, counted: true };
        let attempts = [
            FailedAttempt { seq: 7, at: noon + 1_000, reason: "503".into(), then: again },
            FailedAttempt { seq: 7, at: noon + 3_000, reason: "too large".into(), then: NextStep::Failed },
        ];
        let mut event = event(Published);
        event.operated = vec![AuditEntry {
            id: 1,
            at: "2026-12-01 12:05:00.000".into(),
            actor: "uid 0".into(),
            verb: "events retry".into(),
            target: "evt-7".into(),
            detail: "1 events".into(),
        }];
        event.line.published_at = Some("2026-12-01 12:05:01.000".into());
        event.line.stream = Some("EVENTS".into());
        event.line.stream_seq = Some(40);
        assert_eq!(
            timeline_lines(&event, &attempts),
            [
                "12:00:00 committed: by the application, in its own transaction",
                "12:00:01 attempt failed: 503; retry scheduled for 2026-12-01T12:00:03.000Z",
                "12:00:03 failed permanently: too large",
                "12:05:00 events retry by uid 0: 1 events",
                "12:05:01 published: stream EVENTS, sequence 40",
            ]
        );
    }

    #[test]
    fn timeline_falls_back_to_the_row_after_a_restart() {
        assert!(timeline_lines(&event(Failed), &[]).contains(&"- failed permanently: too large".into()));
        let failing = EventOverview { failing_since: Some("2026-12-01 12:00:09.000".into()), ..event(Pending) };
        assert_eq!(timeline_lines(&failing, &[])[1], "12:00:09 started failing (2 attempts so far): too large");
    }

    #[test]
    fn pending_event_shows_what_it_is_waiting_for() {
        let waits = |event: &EventOverview, status: &LiveStatus| {
            waits_for(&event.line, event.behind.as_ref(), event.lease_expires_at.is_some(), status, NOW)
        };
        assert_eq!(timeline_lines(&event(Pending), &[]).pop().unwrap(), "- waiting: to be published");
        assert_eq!(waits(&event(Published), &LiveStatus::healthy_leader()), "");
        let mut waiting = event(Pending);
        waiting.lease_expires_at = Some("2027-01-15 08:00:10.000".into());
        assert_eq!(waits(&waiting, &LiveStatus::healthy_leader()), "for an acknowledgement from JetStream");
        waiting.behind = Some(BlockingEvent { event_id: "evt-6".into(), status: Pending });
        assert_eq!(waits(&waiting, &LiveStatus::healthy_leader()), "behind evt-6 (pending) of the same aggregate");
        // Conditions that an operator can act on take precedence over the queue position.
        let parked = ParkedAggregate { aggregate: "asset/a".into(), since: 0, reason: "no stream".into() };
        for (status, why) in [
            (status_with(|live| live.process.nats.connected = false), "because NATS is unreachable"),
            (
                status_with(|live| live.process.nats.reason = "the stream is full".into()),
                "publishing to NATS is blocked: the stream is full",
            ),
            (status_with(|live| live.database.phase = DatabasePhase::Paused), "until publishing is resumed"),
            (status_with(|live| live.database.relay_role = RelayRole::Standby), "for another daemon"),
            (status_with(|live| live.database.parked = vec![vec![parked]]), "of its aggregate: no stream"),
        ] {
            assert!(waits(&waiting, &status).contains(why), "{}", waits(&waiting, &status));
        }
        waiting.line.available_at = "2030-01-01 08:00:00.000".into();
        assert_eq!(waits(&waiting, &LiveStatus::healthy_leader()), "for the next attempt at 2030-01-01T08:00:00.000Z");
        waiting.behind = Some(BlockingEvent { event_id: "evt-6".into(), status: Failed });
        assert_eq!(waits(&waiting, &LiveStatus::healthy_leader()), "behind evt-6 (failed) of the same aggregate");
    }
}
