//! Tests of the problems of webhooks.

use crate::status::document::Status;
use crate::telemetry::shared_status::{LiveStatus, LiveWebhookStatus};
use outboxd_admin::reports::statistics::{DatabaseStats, Retries, WebhookCounts};
use outboxd_event::Millis;

/// Returns a healthy leader with one webhook and no broker.
fn fixture() -> (LiveStatus, DatabaseStats) {
    let mut live = LiveStatus::healthy_leader();
    let mut stats = DatabaseStats::default();
    live.process.nats.enabled = false;
    live.process.nats.connected = false;
    stats.counts.webhooks = vec![WebhookCounts { name: "crm".into(), is_configured: true, ..Default::default() }];
    (live, stats)
}

/// Asserts that there is exactly one problem, with this text and a detail that contains `hint`.
#[track_caller]
fn assert_problem(live: &LiveStatus, stats: &DatabaseStats, text: &str, hint: &str) {
    let found = Status::running(live, stats, 0).troubles;
    assert!(matches!(&found[..], [only] if only.text == text && only.detail.contains(hint)), "{found:?}");
}

#[test]
fn missing_broker_is_not_a_problem() {
    let (live, stats) = fixture();
    assert_eq!(Status::running(&live, &stats, 0).troubles, []);
}

#[test]
fn delay_is_reported_only_without_another_explanation() {
    let (mut live, mut stats) = fixture();
    stats.counts.outbox.oldest_pending_age_seconds = 90.0;
    stats.counts.webhooks[0].backlog.oldest_pending_age_seconds = 90.0;
    assert_problem(&live, &stats, "Webhook crm is behind: its oldest event has been due for 1m 30s", "concurrency");
    live.database.problems.unwritable = Some("the disk is full".into());
    assert_problem(&live, &stats, "The database is not writable", "");
    live.database.problems.unwritable = None;
    let outage = LiveWebhookStatus { outage: Some((0, "HTTP 503".into())), ..Default::default() };
    live.database.webhooks.insert("crm".into(), outage);
    let advice =
        "`outboxd webhook test crm`. That command sends a sample event, which the endpoint may store. (HTTP 503)";
    assert_problem(&live, &stats, "Webhook crm is unavailable", advice);
    assert_eq!(crate::status::activity::summary(&live), "running; waiting for webhook crm");
    stats.counts.webhooks[0].paused_until = Some(Millis::MAX);
    assert_problem(&live, &stats, "Webhook crm is paused", "`outboxd resume --webhook crm`");
    stats.counts.webhooks[0].pause_reason = Some("HTTP 410".into());
    assert_problem(&live, &stats, "Webhook crm was paused by its endpoint", "--webhook crm`. (HTTP 410)");
}

#[test]
fn failed_event_is_reported_once_without_a_stream() {
    let (live, mut stats) = fixture();
    stats.counts.outbox.failed = 1;
    stats.counts.webhooks[0].backlog.failed = 1;
    assert_problem(&live, &stats, "1 event failed at webhook crm", "events retry --webhook crm");
    stats.counts.webhooks[0].is_configured = false;
    assert_problem(&live, &stats, "Webhook crm is no longer configured", "`outboxd webhook remove crm`");
}

#[test]
fn rejections_are_a_problem_once_they_last() {
    let (mut live, mut stats) = fixture();
    let retries = Retries { events: 4, blocked_aggregates: 2, last_error: "HTTP 400".into(), ..Retries::default() };
    stats.counts.webhooks[0].retries = Some(Box::new(retries.clone()));
    assert_eq!(Status::running(&live, &stats, 0).troubles, []);
    stats.counts.webhooks[0].retries = Some(Box::new(Retries { lasting: true, ..retries }));
    assert_problem(&live, &stats, "4 rejected events wait for a retry at webhook crm", "2 aggregates are blocked");
    let verdicts = &mut live.database.webhooks.entry("crm".into()).or_default().verdicts;
    (1..=3).for_each(|at| verdicts.reject(at));
    assert_problem(&live, &stats, "Webhook crm rejects events and accepts none", "(HTTP 400)");
    stats.counts.webhooks[0].paused_until = Some(Millis::MAX);
    assert_problem(&live, &stats, "Webhook crm is paused", "");
}
