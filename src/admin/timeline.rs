//! The way of one event in words, oldest first: what its row, the memory of the relay and the audit know of it.
//!
//! Pure.

use serde::Serialize;

use crate::telemetry::attempts::{Attempt, Then};
use crate::telemetry::board::{Facts, State};
use crate::telemetry::words::count;
use outboxd_core::event::Millis;
use outboxd_core::outbox::browse::{Behind, Event};
use outboxd_core::outbox::figures::EventLine;
use outboxd_core::time;

/// One moment of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Moment {
    /// RFC 3339; `None` where it is not known.
    pub at: Option<String>,
    pub what: String,
    pub detail: String,
}

/// What happened to an event, and what comes next.
pub fn timeline(event: &Event, attempts: &[Attempt], facts: &Facts, now: Millis) -> Vec<Moment> {
    let mut moments: Vec<(Millis, Moment)> = Vec::new();
    let mut add = |at: Option<Millis>, what: String, detail: String| {
        let moment = Moment { at: at.map(time::rfc3339), what, detail };
        moments.push((at.unwrap_or(Millis::MIN), moment));
    };
    let line = &event.line;
    add(time::parse(&line.created_at), "committed".into(), "by the application, in its own transaction".into());
    for attempt in attempts {
        let (what, detail) = match attempt.then {
            Then::Failed => ("failed for good", attempt.reason.clone()),
            Then::Retry { at, counted } => {
                let what = if counted { "attempt failed" } else { "not taken" };
                (what, format!("{}; tried again at {}", attempt.reason, time::rfc3339(at)))
            }
        };
        add(Some(attempt.at), what.into(), detail);
    }
    let remembered = attempts.iter().any(|attempt| !matches!(attempt.then, Then::Retry { counted: false, .. }));
    if let (Some(since), false) = (&event.failing_since, remembered) {
        let attempts = count(line.attempt_count.unsigned_abs(), "attempt");
        let last = line.last_error.as_deref().unwrap_or("no reason is known");
        add(time::parse(since), format!("fails since then, {attempts}"), last.into());
    } else if line.status == "failed" && !remembered {
        // its instant is not kept on the row
        add(None, "failed for good".into(), line.last_error.clone().unwrap_or_default());
    }
    for change in &event.operated {
        add(time::parse(&change.at), format!("{} by {}", change.verb, change.actor), change.detail.clone());
    }
    if let Some(at) = &line.published_at {
        let detail = match (&line.stream, line.stream_seq) {
            (Some(stream), Some(seq)) => format!("stream {stream}, sequence {seq}"),
            _ => "by another relay: no sequence is known".into(),
        };
        add(time::parse(at), "published".into(), detail);
    }
    // stable: what has no instant stands first, what has the same stays in this order
    moments.sort_by_key(|(at, _)| *at);
    let waits = waits_for(line, event.behind.as_ref(), event.lease_expires_at.is_some(), facts, now);
    let next = (!waits.is_empty()).then(|| Moment { at: None, what: "waits".into(), detail: waits });
    moments.into_iter().map(|(_, moment)| moment).chain(next).collect()
}

/// What a pending event waits for, in words; empty for any other one. What concerns all events stands before its turn,
/// because it is what somebody can change.
pub fn waits_for(line: &EventLine, behind: Option<&Behind>, is_leased: bool, facts: &Facts, now: Millis) -> String {
    if line.status != "pending" {
        return String::new();
    }
    if let Some(failed) = behind.filter(|behind| behind.status == "failed") {
        return format!("behind {} (failed) of the same aggregate", failed.event_id);
    }
    if let Some(due) = time::parse(&line.available_at).filter(|due| *due > now) {
        let what = if line.attempt_count > 0 { "for the next attempt at" } else { "for its time," };
        return format!("{what} {}", time::rfc3339(due));
    }
    if let Some(why) = stands_still(facts) {
        return why;
    }
    let aggregate = format!("{}/{}", line.aggregate_type, line.aggregate_id);
    if let Some(parked) = facts.parked.iter().flatten().find(|parked| parked.aggregate == aggregate) {
        return format!("because the broker does not take the events of its aggregate: {}", parked.reason);
    }
    match behind {
        Some(before) => format!("behind {} ({}) of the same aggregate", before.event_id, before.status),
        None if is_leased => "for the answer of the stream".into(),
        None => "for its turn".into(),
    }
}

/// Why this daemon publishes nothing at all now.
fn stands_still(facts: &Facts) -> Option<String> {
    let why = match facts.state {
        State::Paused => "until publishing is resumed",
        State::Maintenance => "until the maintenance has ended",
        State::Halted => "because the daemon has stopped working",
        State::Starting | State::Running | State::Draining => match facts.relay_role.as_str() {
            "standby" => return Some("for another daemon, which relays this database".into()),
            "" | "off" => "because the relay is off in this daemon",
            _ if !facts.database.unwritable.is_empty() => "because the database cannot be written",
            _ if !facts.nats.connected => "because NATS is unreachable",
            _ if !facts.nats.reason.is_empty() => {
                return Some(format!("because publishing cannot work: {}", facts.nats.reason));
            }
            _ => return None,
        },
    };
    Some(why.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::board::Nats;
    use crate::telemetry::board::Parked;
    use outboxd_core::outbox::audit::Change;

    const NOW: Millis = 1_800_000_000_000;

    fn event(status: &str) -> Event {
        Event {
            line: EventLine {
                seq: 7,
                event_id: "evt-7".into(),
                aggregate_type: "asset".into(),
                aggregate_id: "a".into(),
                aggregate_version: 1,
                event_type: "asset.moved".into(),
                status: status.into(),
                attempt_count: 2,
                created_at: "2026-12-01 12:00:00.000".into(),
                available_at: "2026-12-01 12:00:00.000".into(),
                published_at: None,
                stream: None,
                stream_seq: None,
                last_error: Some("too large".into()),
            },
            schema_version: 1,
            payload_bytes: 2,
            failing_since: None,
            lease_expires_at: None,
            crashes: 0,
            behind: None,
            operated: vec![],
        }
    }

    /// A relay at work.
    fn facts() -> Facts {
        Facts {
            state: State::Running,
            relay_role: "active".into(),
            nats: Nats { connected: true, ..Nats::default() },
            ..Facts::default()
        }
    }

    fn told(event: &Event, attempts: &[Attempt]) -> Vec<String> {
        let line = |m: Moment| format!("{} {}: {}", m.at.as_deref().map_or("-", |at| &at[11..19]), m.what, m.detail);
        timeline(event, attempts, &facts(), NOW).into_iter().map(line).collect()
    }

    #[test]
    fn attempts_changes_and_the_ack_stand_in_their_order() {
        let noon = time::parse("2026-12-01 12:00:00").unwrap();
        let again = Then::Retry { at: noon + 3_000, counted: true };
        let attempts = [
            Attempt { seq: 7, at: noon + 1_000, reason: "503".into(), then: again },
            Attempt { seq: 7, at: noon + 3_000, reason: "too large".into(), then: Then::Failed },
        ];
        let mut event = event("published");
        event.operated = vec![Change {
            id: 1,
            at: "2026-12-01 12:05:00.000".into(),
            actor: "uid 0".into(),
            verb: "events retry".into(),
            target: "evt-7".into(),
            detail: "1 events".into(),
        }];
        event.line.published_at = Some("2026-12-01 12:05:01.000".into());
        (event.line.stream, event.line.stream_seq) = (Some("EVENTS".into()), Some(40));
        assert_eq!(
            told(&event, &attempts),
            [
                "12:00:00 committed: by the application, in its own transaction",
                "12:00:01 attempt failed: 503; tried again at 2026-12-01T12:00:03.000Z",
                "12:00:03 failed for good: too large",
                "12:05:00 events retry by uid 0: 1 events",
                "12:05:01 published: stream EVENTS, sequence 40",
            ]
        );
    }

    #[test]
    fn after_a_restart_the_row_tells_what_it_knows() {
        assert!(told(&event("failed"), &[]).contains(&"- failed for good: too large".into()));
        let failing = Event { failing_since: Some("2026-12-01 12:00:09.000".into()), ..event("pending") };
        assert_eq!(told(&failing, &[])[1], "12:00:09 fails since then, 2 attempts: too large");
    }

    #[test]
    fn a_pending_event_says_what_it_waits_for() {
        let waits = |event: &Event, facts: &Facts| {
            waits_for(&event.line, event.behind.as_ref(), event.lease_expires_at.is_some(), facts, NOW)
        };
        assert_eq!(told(&event("pending"), &[]).pop().unwrap(), "- waits: for its turn");
        assert_eq!(waits(&event("published"), &facts()), "");
        let mut waiting = event("pending");
        waiting.lease_expires_at = Some("2027-01-15 08:00:10.000".into());
        assert_eq!(waits(&waiting, &facts()), "for the answer of the stream");
        waiting.behind = Some(Behind { event_id: "evt-6".into(), status: "pending".into() });
        assert_eq!(waits(&waiting, &facts()), "behind evt-6 (pending) of the same aggregate");
        // what stops all of them is what somebody can change
        let parked = Parked { aggregate: "asset/a".into(), since: 0, reason: "no stream".into() };
        for (facts, why) in [
            (Facts { nats: Nats::default(), ..facts() }, "because NATS is unreachable"),
            (
                Facts { nats: Nats { reason: "the stream is full".into(), ..facts().nats }, ..facts() },
                "publishing cannot work: the stream is full",
            ),
            (Facts { state: State::Paused, ..facts() }, "until publishing is resumed"),
            (Facts { relay_role: "standby".into(), ..facts() }, "for another daemon"),
            (Facts { parked: vec![vec![parked]], ..facts() }, "of its aggregate: no stream"),
        ] {
            assert!(waits(&waiting, &facts).contains(why), "{}", waits(&waiting, &facts));
        }
        waiting.line.available_at = "2030-01-01 08:00:00.000".into();
        assert_eq!(waits(&waiting, &facts()), "for the next attempt at 2030-01-01T08:00:00.000Z");
        waiting.behind = Some(Behind { event_id: "evt-6".into(), status: "failed".into() });
        assert_eq!(waits(&waiting, &facts()), "behind evt-6 (failed) of the same aggregate");
    }
}
