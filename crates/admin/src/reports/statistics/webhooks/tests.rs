//! Tests of the webhook counts against a real database.

use std::sync::Arc;

use super::*;
use crate::reports::statistics;
use outboxd_event::{AggregateKey, time};
use outboxd_relay::webhook::deliveries::{self, Queue};
use outboxd_relay::webhook::settings::WebhookSettings;

const NOW: Millis = 1_800_000_000_000;

struct Fixture {
    conn: Connection,
    _dir: tempfile::TempDir,
}

impl Fixture {
    /// Creates a database without a stream, whose webhook `crm` takes the types `order.*`.
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("app.db");
        outboxd_setup::init(&path, "test", false).unwrap();
        let mut conn = Connection::open(path).unwrap();
        let tx = conn.transaction().unwrap();
        let settings = WebhookSettings { event_types: vec!["order.*".into()], ..WebhookSettings::new("crm") };
        store::register(&tx, &[Arc::new(settings)], false).unwrap();
        tx.commit().unwrap();
        Self { conn, _dir: dir }
    }

    /// Inserts events of one aggregate that were created and are available this many seconds from now.
    fn insert(&self, count: i64, aggregate: &str, event_type: &str, created: i64, available: i64) {
        const SQL: &str = "WITH RECURSIVE n(i) AS (SELECT (SELECT coalesce(max(seq), 0) + 1 FROM outbox_events)
                UNION ALL SELECT i + 1 FROM n LIMIT ?1)
            INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                schema_version, payload_json, created_at, available_at)
            SELECT 'e' || i, 'order', ?2, i, ?3, 1, '{}', ?4, ?5 FROM n";
        let at = |seconds: i64| time::format_stored(NOW + seconds * 1_000);
        self.conn.execute(SQL, (count, aggregate, event_type, at(created), at(available))).unwrap();
    }

    /// Gives an event a delivery row that is due this many seconds from now, and moves the position past it.
    fn delivery(&self, seq: Seq, state: &str, attempts: i64, due: Option<i64>) {
        const SQL: &str = "REPLACE INTO outboxd_webhook_deliveries
                (webhook, seq, aggregate_type, aggregate_id, state, blocks, due_at, attempts, last_error, last_error_at)
            SELECT 'crm', seq, aggregate_type, aggregate_id, ?2, ?2 IN ('pending', 'failed'), ?4, ?3,
                iif(?3, 'error of ' || seq, NULL), iif(?3, seq, NULL)
            FROM outbox_events WHERE seq = ?1";
        self.conn.execute(SQL, (seq, state, attempts, due.map(|seconds| NOW + seconds * 1_000))).unwrap();
        if state != "discarded" {
            self.conn.execute("UPDATE outboxd_webhooks SET position = max(position, ?1)", [seq]).unwrap();
        }
    }

    fn counts(&self) -> WebhookCounts {
        WebhookCounts::read_all(&self.conn, NOW).unwrap().remove(0)
    }
}

#[test]
fn events_above_the_position_count_if_they_match() {
    let db = Fixture::new();
    assert_eq!(db.counts().backlog, WebhookBacklog::default());
    db.insert(1, "a", "user.created", -90, -90);
    db.insert(1, "b", "order.placed", -80, -80);
    db.insert(1, "c", "order.placed", -70, 60);
    db.insert(1, "d", "order.placed", -60, -5);
    db.insert(2, "e", "order.placed", -30, -30);
    db.delivery(2, "discarded", 0, None);
    let expected = WebhookBacklog { pending: 4, scheduled: 1, oldest_pending_age_seconds: 30.0, ..Default::default() };
    assert_eq!(db.counts().backlog, expected);

    db.conn.execute("UPDATE outbox_events SET attempt_count = 1 WHERE seq = 3", []).unwrap();
    let expected = WebhookBacklog { scheduled: 0, oldest_pending_age_seconds: 70.0, ..expected };
    assert_eq!(db.counts().backlog, expected, "a retry in the stream does not delay the webhook");
}

#[test]
fn events_behind_a_failed_or_rejected_one_are_not_late() {
    let db = Fixture::new();
    for aggregate in ["failed", "rejected"] {
        db.insert(2, aggregate, "order.placed", -500, -500);
    }
    db.insert(1, "alone", "order.placed", -400, -400);
    db.insert(1, "later", "order.placed", -300, 60);
    db.delivery(1, "failed", 3, None);
    db.delivery(2, "pending", 0, None);
    db.delivery(3, "pending", 1, Some(60));
    db.delivery(4, "pending", 0, None);
    db.delivery(5, "failed", 3, None);
    db.delivery(6, "scheduled", 0, Some(60));
    let expected =
        WebhookBacklog { pending: 4, scheduled: 1, failed: 2, held_aggregates: 1, oldest_pending_age_seconds: 0.0 };
    assert_eq!((db.counts().backlog, db.counts().last_error), (expected, Some((5, "error of 5".into()))));
    assert_eq!(statistics::counts(&db.conn, NOW).unwrap().outbox.oldest_pending_age_seconds, 0.0);

    db.delivery(3, "pending", 1, Some(-7));
    db.delivery(6, "scheduled", 0, Some(-3));
    assert_eq!(db.counts().backlog, WebhookBacklog { scheduled: 0, oldest_pending_age_seconds: 7.0, ..expected });
    db.delivery(5, "pending", 0, None);
    let tx = db.conn.unchecked_transaction().unwrap();
    deliveries::promote(&tx, Queue { webhook: "crm", key: &AggregateKey::new("order", "alone") }).unwrap();
    tx.commit().unwrap();
    assert_eq!(db.counts().backlog.oldest_pending_age_seconds, 400.0);
    assert_eq!(db.counts().last_error, Some((3, "error of 3".into())));
}

#[test]
fn large_backlog_is_sampled() {
    let db = Fixture::new();
    db.insert(16_001, "a", "order.placed", -60, -60);
    assert_eq!(db.counts().backlog.pending, 16_001, "the estimate is exact if every event matches");
    db.insert(4_000, "b", "user.created", -30, -30);
    let backlog = db.counts().backlog;
    assert!(backlog.pending.abs_diff(16_001) <= 200, "{backlog:?}");
    assert_eq!(backlog.oldest_pending_age_seconds, 60.0);
}

#[test]
fn expired_pause_is_not_reported() {
    let db = Fixture::new();
    for (until, expected) in [(NOW + 1, Some(NOW + 1)), (NOW, None)] {
        db.conn.execute("UPDATE outboxd_webhooks SET paused_until = ?1", [until]).unwrap();
        assert_eq!(db.counts().paused_until, expected);
    }
}

#[test]
fn retries_are_lasting_only_after_a_long_wait_or_several_attempts() {
    let db = Fixture::new();
    db.insert(2, "a", "order.placed", -9, -9);
    db.insert(1, "b", "order.placed", -9, -9);
    db.insert(1, "c", "order.placed", -9, -9);
    db.insert(1, "d", "user.created", -9, -9);
    db.delivery(2, "pending", 0, None);
    assert_eq!(db.counts().retries, None);
    let retries = |attempts, due| {
        db.delivery(1, "pending", attempts, Some(due));
        db.delivery(4, "pending", 1, Some(5));
        let update = "UPDATE outboxd_webhook_deliveries SET last_error_at = ?1 + seq WHERE attempts > 0";
        db.conn.execute(update, [NOW]).unwrap();
        db.conn.execute("UPDATE outboxd_webhooks SET position = 5", []).unwrap();
        *db.counts().retries.unwrap()
    };
    let last_error = "error of 4".to_owned();
    // The webhook has accepted event 3, and does not take event 5.
    let oldest_created_at = Some(outboxd_event::time::rfc3339(NOW - 9_000));
    let brief =
        Retries { events: 2, oldest_created_at, blocked_aggregates: 1, lasting: false, last_error, since_accepted: 1 };
    assert_eq!(retries(1, 5), brief);
    assert_eq!([retries(2, 60).lasting, retries(3, 1).lasting], [true, true]);
}

#[test]
fn event_that_got_a_503_waits_for_a_retry_without_being_rejected() {
    let db = Fixture::new();
    db.insert(2, "a", "order.placed", -90, -90);
    db.delivery(1, "pending", 0, Some(5));
    db.delivery(2, "pending", 0, None);
    let update = "UPDATE outboxd_webhook_deliveries SET last_error = 'HTTP 503', last_error_at = 1 WHERE seq = 1";
    db.conn.execute(update, []).unwrap();
    let retries = db.counts().retries.unwrap();
    assert_eq!((retries.events, retries.blocked_aggregates, retries.since_accepted), (1, 1, 0));
    assert!(!retries.lasting);
}

#[test]
fn retries_of_the_stream_are_counted_with_the_aggregates_behind_them() {
    let db = Fixture::new();
    db.insert(2, "a", "order.placed", -90, -90);
    db.insert(1, "b", "order.placed", -90, -90);
    let retries = |failing_for: Millis| {
        let update = "UPDATE outbox_events SET attempt_count = 2, failing_since = ?1, last_error = 'no' WHERE seq <> 2";
        db.conn.execute(update, [NOW - failing_for]).unwrap();
        Retries::of_stream(&db.conn, NOW).unwrap().map(|found| (found.events, found.blocked_aggregates, found.lasting))
    };
    assert_eq!(Retries::of_stream(&db.conn, NOW).unwrap(), None);
    assert_eq!([retries(1_000), retries(40_000)], [Some((2, 1, false)), Some((2, 1, true))]);
}
