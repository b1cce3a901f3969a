//! Tests for applying inbound messages to a real database file.

mod backlog;
mod changes;
mod emits;
mod order;
mod renames;
mod replays;
mod returning;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rusqlite::{Connection, Transaction};

use outboxd_admin::reports::statistics;
use outboxd_copy::TableCopier;
use outboxd_event::inbound::identity::{DeadLetterCause, InboundEvent, identify};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::{Millis, limits, time};
use outboxd_inbox::apply::retries::{
    CompletedDelivery, DeliveryOutcome, RetryRequest, awaiting_delivery, message_to_deliver,
};
use outboxd_inbox::apply::{ApplyResult, InboundBatch, StaleEvent, apply, session};
use outboxd_inbox::commands::waiting::RetryState;
use outboxd_inbox::commands::{self, dead_letters};
use outboxd_inbox::consumer::{ConsumerJob, ConsumerWork, Pace};
use outboxd_inbox::example::assets;
use outboxd_inbox::handlers::inboxes::Inbox;
use outboxd_inbox::handlers::inboxes::Inboxes;
use outboxd_inbox::handlers::{self, Handlers};
use outboxd_inbox::rules::fingerprint::Fingerprint;
use outboxd_inbox::store::replay::{self, Replay};
use outboxd_inbox::store::{messages, position};
use outboxd_inbox::types::{Backlog, Disposition, MessageMarker};
use outboxd_inbox::types::{
    HandlerAction, HandlerRetryPolicy, HttpTarget, InboxPosition, InboxSettings, MAX_RETRY_DELAY, OnFailedPolicy,
    OwnEventsPolicy, RECHECK_INTERVAL, UnmatchedPolicy,
};
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::values::sql_seq;

const BUDGET: Duration = limits::INBOX_TRANSACTION_TIME;
const NOW: Millis = 1_790_000_000_000;

struct Fixture {
    _dir: tempfile::TempDir,
    conn: Connection,
    inbox: Inbox,
    now: Millis,
}

fn inbox_settings(handlers: &[(&str, HandlerAction)]) -> InboxSettings {
    InboxSettings {
        durable: "hub".into(),
        name: "hub".into(),
        has_unprefixed_keys: true,
        own_source: "hub".into(),
        own_events: OwnEventsPolicy::Skip,
        unmatched: UnmatchedPolicy::Skip,
        on_failed: OnFailedPolicy::Skip,
        retry: HandlerRetryPolicy::new(3),
        dedupe_retention: Duration::ZERO,
        handlers: handlers.iter().map(|(pattern, action)| ((*pattern).to_owned(), action.clone())).collect(),
        filter_subjects: vec!["events.>".into()],
    }
}

/// Retries as after a start, with a recount and a recheck of the blocked events.
fn retry_waiting(
    tx: &Transaction<'_>,
    inbox: &Inbox,
    completed: &[CompletedDelivery],
    now: Millis,
) -> Result<ApplyResult> {
    let request =
        RetryRequest { completed: completed.to_vec(), blocked_after: Some(0), limit: 100, forced_failure: None };
    ConsumerJob { work: ConsumerWork::Retry(request), pace: Pace::Backlog, previous: None }.run(tx, inbox, now, BUDGET)
}

fn on_failed(hold: bool) -> OnFailedPolicy {
    if hold { OnFailedPolicy::Hold } else { OnFailedPolicy::Skip }
}

fn sql(text: &str) -> HandlerAction {
    HandlerAction::Sql { statements: text.to_owned(), foreign_keys: true }
}

impl Fixture {
    fn new(inbox_settings: InboxSettings) -> Self {
        Self::with(Inbox::new(inbox_settings, &Handlers::new(), &TableCopier))
    }

    fn with(inbox: Inbox) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        outboxd_setup::init(&path, "hub", false).unwrap();
        let mut conn = Connection::open(&path).unwrap();
        let tx = conn.transaction().unwrap();
        let position = InboxPosition {
            stream: "EVENTS".into(),
            stream_created: "t1".into(),
            acked_seq: 0,
            last_seen: MessageMarker::default(),
        };
        session::reset(&tx, &inbox, &position).unwrap();
        tx.commit().unwrap();
        conn.execute_batch("CREATE TABLE stock (id TEXT PRIMARY KEY, n INTEGER NOT NULL CHECK (n < 100))").unwrap();
        Self { _dir: dir, conn, inbox, now: NOW }
    }

    /// Builds a batch that continues from the recorded position. Gaps count as filtered messages.
    fn batch(&self, messages: Vec<InboundMessage>) -> InboundBatch {
        let previous_seq = self.settled().unsigned_abs();
        let messages = Arc::new(messages);
        InboundBatch {
            stream: "EVENTS".into(),
            stream_created: "t1".into(),
            previous_seq,
            previous_stored_at: None,
            is_unfiltered: false,
            backlog: Backlog::default(),
            listed_by: None,
            messages,
        }
    }

    fn try_apply(&mut self, messages: Vec<InboundMessage>, blame: Option<&str>) -> Result<Vec<Disposition>> {
        let batch = self.batch(messages);
        self.write(|tx, inbox, now| apply(tx, inbox, &batch, 0..batch.messages.len(), blame, now, BUDGET))
    }

    /// Advances the clock and retries the waiting events.
    fn after(&mut self, wait: Duration) -> Vec<Disposition> {
        self.now += wait.as_millis() as Millis;
        self.write(|tx, inbox, now| retry_waiting(tx, inbox, &[], now)).unwrap()
    }

    fn write(
        &mut self,
        work: impl FnOnce(&Transaction<'_>, &Inbox, Millis) -> Result<ApplyResult>,
    ) -> Result<Vec<Disposition>> {
        let tx = self.conn.transaction().unwrap();
        let applied = work(&tx, &self.inbox, self.now)?;
        tx.commit().unwrap();
        Ok(applied.dispositions)
    }

    fn apply(&mut self, messages: Vec<InboundMessage>) -> Vec<Disposition> {
        self.try_apply(messages, None).unwrap()
    }

    fn int(&self, sql: &str) -> i64 {
        self.conn.query_row(sql, [], |row| row.get(0)).unwrap()
    }

    fn text(&self, sql: &str) -> String {
        self.conn.query_row(sql, [], |row| row.get(0)).unwrap()
    }

    fn settled(&self) -> i64 {
        self.int("SELECT settled_seq FROM outboxd_inbox_position")
    }
}

/// Builds an `asset.updated` event from the source `plant`.
fn event(seq: u64, id: &str, version: i64) -> InboundMessage {
    named(seq, &format!("e-{id}-{version}"), "asset.updated", id, version)
}

fn named(seq: u64, event_id: &str, kind: &str, id: &str, version: i64) -> InboundMessage {
    let body = format!(
        r#"{{"event_id":"{event_id}","event_type":"{kind}","schema_version":1,"aggregate_type":"asset","aggregate_id":"{id}","aggregate_version":{version},"occurred_at":"2026-10-07T01:20:00Z","data":{{"name":"Pump {version}","material":"S45C","n":{version}}}}}"#
    );
    let headers = [("ce-id", event_id), ("ce-source", "plant"), ("ce-type", kind)];
    InboundMessage {
        stream_seq: seq,
        stored_at: 0,
        subject: format!("events.asset.{id}.updated"),
        headers: headers.into_iter().collect(),
        payload: Bytes::from(body),
        unreadable: None,
    }
}

fn raw(seq: u64, body: &'static [u8]) -> InboundMessage {
    InboundMessage {
        stream_seq: seq,
        subject: "events.x".into(),
        payload: Bytes::from_static(body),
        ..InboundMessage::default()
    }
}

fn wait_reason(disposition: &Disposition) -> &str {
    match disposition {
        Disposition::Waiting(wait) => wait.reason().unwrap(),
        other => panic!("expected a waiting event, got {other:?}"),
    }
}

#[test]
fn event_is_applied_once_under_any_sequence() {
    let mut fixture = Fixture::new(inbox_settings(&[("asset.*", HandlerAction::Assets)]));
    assert_eq!(fixture.apply(vec![event(1, "a", 1), event(2, "a", 2)]), [Disposition::Applied, Disposition::Applied]);
    assert_eq!(
        fixture.apply(vec![event(2, "a", 2), event(3, "a", 1)]),
        [Disposition::Duplicate, Disposition::Duplicate]
    );
    assert_eq!(fixture.int("SELECT version FROM assets WHERE asset_id = 'a'"), 2);
    assert_eq!(fixture.text("SELECT name FROM assets"), "Pump 2");
    assert_eq!(fixture.text("SELECT group_concat(event_id) FROM processed_events"), "plant:e-a-1,plant:e-a-2");
    assert_eq!((fixture.settled(), fixture.int("SELECT processed FROM outboxd_inbox_position")), (3, 2));
    assert_eq!(fixture.int("SELECT duplicates FROM outboxd_inbox_position"), 2);
}

#[test]
fn bare_id_is_a_duplicate_only_if_written_by_a_classic_consumer() {
    let mut fixture = Fixture::new(inbox_settings(&[("*", HandlerAction::Assets)]));
    let times = ["CURRENT_TIMESTAMP", "strftime('%Y-%m-%d %H:%M:%f', 'now')", "strftime('%Y-%m-%dT%H:%M:%fZ', 'now')"];
    for (time, version) in times.into_iter().zip(1..) {
        let record = format!("INSERT INTO processed_events VALUES ('e-a-{version}', {time})");
        fixture.conn.execute(&record, []).unwrap();
        assert_eq!(fixture.apply(vec![event(version as u64, "a", version)]), [Disposition::Duplicate], "{time}");
    }
    let mut bare = event(4, "b", 1);
    bare.headers = [("x", "y")].into_iter().collect();
    assert_eq!(
        fixture.apply(vec![bare]),
        [Disposition::Applied],
        "an event without a source is recorded under its bare id"
    );
    assert_eq!(
        fixture.apply(vec![event(5, "b", 1)]),
        [Disposition::Applied],
        "the same id with a source is a different event"
    );
    assert_eq!(fixture.int("SELECT count(*) FROM processed_events WHERE event_id IN ('e-b-1', 'plant:e-b-1')"), 2);
}

#[test]
fn colon_in_source_or_id_does_not_cause_a_collision() {
    let from_source = |seq, source: &str, id: &str| {
        let mut message = event(seq, "a", seq as i64);
        message.headers = [("ce-source", source), ("ce-id", id), ("ce-type", "asset.updated")].into_iter().collect();
        message.payload = "{}".into();
        message
    };
    let pairs = [("a:b", "c"), ("a", "b:c"), ("a%253Ab", "c"), ("x", "a:b"), ("b", "c"), ("x", "b:c")];
    let mut fixture = Fixture::new(inbox_settings(&[("*", HandlerAction::Store)]));
    let all =
        |from: u64| -> Vec<_> { (from..).zip(pairs).map(|(seq, (source, id))| from_source(seq, source, id)).collect() };
    assert_eq!(fixture.apply(all(1)), vec![Disposition::Stored; pairs.len()]);
    assert_eq!(fixture.apply(all(101)), vec![Disposition::Duplicate; pairs.len()]);
    // Earlier releases did not escape the colon.
    fixture.conn.execute("INSERT INTO processed_events VALUES ('c:d:e', '2026-01-01 00:00:00.000')", []).unwrap();
    assert_eq!(fixture.apply(vec![from_source(201, "c:d", "e")]), [Disposition::Duplicate]);
}

#[test]
fn only_the_assets_handler_compares_versions() {
    let mut fixture = Fixture::new(inbox_settings(&[("*", HandlerAction::Assets)]));
    assert_eq!(fixture.apply(vec![event(1, "a", 5), event(2, "a", 4)]), [Disposition::Applied, Disposition::Stale]);
    assert_eq!(fixture.int("SELECT version FROM assets"), 5);
    assert_eq!(fixture.int("SELECT stale * 10 + processed FROM outboxd_inbox_position"), 11, "stale is not processed");

    let own = Handlers::new().on("asset.*", |tx, event| {
        tx.execute("INSERT INTO stock VALUES (?1, 1)", [&*event.event_id])?;
        Ok(())
    });
    let count = sql("INSERT INTO stock VALUES (:event_id, :aggregate_version)");
    for inbox in [
        Inbox::new(inbox_settings(&[("*", count)]), &Handlers::new(), &TableCopier),
        Inbox::new(inbox_settings(&[]), &own, &TableCopier),
    ] {
        let mut fixture = Fixture::with(inbox);
        // A producer that was restored from a backup continues from an older version.
        assert_eq!(
            fixture.apply(vec![event(1, "a", 5), event(2, "a", 4), event(3, "a", 9)]),
            [const { Disposition::Applied }; 3]
        );
        assert_eq!(fixture.int("SELECT count(*) FROM stock"), 3);
    }
}

#[test]
fn huge_version_does_not_suppress_another_source() {
    let from_source = |seq, source: &str, version| {
        let mut message = event(seq, "a", version);
        let id = format!("e-{seq}");
        message.headers = [("ce-source", source), ("ce-id", &id), ("ce-type", "asset.updated")].into_iter().collect();
        message.payload = format!(
            r#"{{"event_id":"{id}","event_type":"asset.updated","aggregate_type":"asset","aggregate_id":"a","aggregate_version":{version},"data":{{"name":"{source} {version}","material":"m"}}}}"#
        )
        .into();
        message
    };
    let mut inbox_settings = inbox_settings(&[("*", HandlerAction::Assets)]);
    inbox_settings.own_events = OwnEventsPolicy::Apply;
    let mut fixture = Fixture::new(inbox_settings);
    let asset = "SELECT name || ' at ' || version FROM assets";
    let all = vec![
        from_source(1, "forger", limits::MAX_VERSION),
        from_source(2, "plant", 3),
        from_source(3, "forger", 7),
        from_source(4, "plant", 4),
        from_source(5, "plant", 3),
    ];
    let applied = Disposition::Applied;
    let stale = Disposition::Stale;
    assert_eq!(fixture.apply(all), [applied.clone(), applied.clone(), stale.clone(), applied.clone(), stale.clone()]);
    let version = limits::MAX_FOLLOWED_VERSION + 2;
    assert_eq!(fixture.text(asset), format!("plant 4 at {version}"), "the version increases with each change");

    // The application updates the asset and then receives its own event.
    let tx = fixture.conn.transaction().unwrap();
    let change = assets::update(&tx, "a", version, "own", "m", NOW).unwrap();
    assert!(matches!(change, assets::AssetWrite::Written { .. }), "{change:?}");
    tx.commit().unwrap();
    assert_eq!(
        fixture.apply(vec![from_source(6, "hub", version + 1), from_source(7, "hub", version + 2)]),
        [stale, applied]
    );
    assert_eq!(fixture.text(asset), format!("hub {0} at {0}", version + 2));
}

#[test]
fn invalid_messages_become_dead_letters_without_affecting_others() {
    let mut fixture = Fixture::new(inbox_settings(&[("*", HandlerAction::Assets)]));
    let bad: [&'static [u8]; 6] = [b"", b"not json", b"[1,2]", b"{{{{", b"{\"event_id\":\"\"}", b"\xff\x00"];
    let mut messages = vec![event(1, "a", 1)];
    messages.extend(bad.iter().zip(2..).map(|(body, seq)| raw(seq, body)));
    messages.push(event(8, "a", 2));
    let dispositions = fixture.apply(messages.clone());
    assert!(
        matches!(dispositions[0], Disposition::Applied) && matches!(dispositions[7], Disposition::Applied),
        "{dispositions:?}"
    );
    assert!(
        dispositions[1..7].iter().all(|v| matches!(v, Disposition::Dead(DeadLetterCause::NoIdentity(_)))),
        "{dispositions:?}"
    );
    assert_eq!(fixture.int("SELECT count(*) FROM inbox_events WHERE state = 'dead' AND reason <> ''"), 6);
    assert_eq!(fixture.int("SELECT stream_seq FROM inbox_events WHERE payload = x'ff00'"), 7);
    assert_eq!(fixture.settled(), 8);
    assert!(fixture.apply(messages).iter().all(|v| *v == Disposition::Duplicate));
    assert_eq!(fixture.int("SELECT count(*) FROM inbox_events"), 6, "redelivery does not store dead letters twice");
}

#[test]
fn batch_after_a_gap_changes_nothing() {
    let mut fixture = Fixture::new(inbox_settings(&[("*", HandlerAction::Store)]));
    fixture.apply(vec![event(4, "a", 1)]);
    let after_a_gap = InboundBatch { previous_seq: 7, ..fixture.batch(vec![event(9, "a", 3)]) };
    let refused = fixture.write(|tx, inbox, now| apply(tx, inbox, &after_a_gap, 0..1, None, now, BUDGET)).unwrap_err();
    assert!(matches!(&refused, StoreError::Conflict(message) if message.contains("is at sequence 4")), "{refused:?}");
    // Each part of a batch must continue from the previous part.
    let parts = InboundBatch { previous_seq: 4, ..fixture.batch(vec![event(7, "a", 2), event(9, "a", 3)]) };
    assert!(fixture.write(|tx, inbox, now| apply(tx, inbox, &parts, 1..2, None, now, BUDGET)).is_err());
    for part in [0..1, 1..2, 0..2] {
        fixture.write(|tx, inbox, now| apply(tx, inbox, &parts, part, None, now, BUDGET)).unwrap();
    }
    assert_eq!(
        (fixture.settled(), fixture.int("SELECT count(*) FROM inbox_events")),
        (9, 3),
        "redelivered messages are not stored again"
    );
}

#[test]
fn dropped_messages_are_counted_only_without_a_filter() {
    let mut fixture = Fixture::new(inbox_settings(&[("*", HandlerAction::Store)]));
    for (is_unfiltered, missed) in [(false, 0), (true, 4_003)] {
        let base = fixture.settled().unsigned_abs();
        let messages = vec![event(base + 4_001, "a", 1), event(base + 4_002, "a", 2), event(base + 4_006, "a", 3)];
        let batch = InboundBatch { is_unfiltered, ..fixture.batch(messages) };
        fixture.write(|tx, inbox, now| apply(tx, inbox, &batch, 0..3, None, now, BUDGET)).unwrap();
        assert_eq!(fixture.int("SELECT missed FROM outboxd_inbox_position"), missed);
    }
}

#[test]
fn failing_handler_is_retried_with_backoff_then_dead_lettered() {
    let statements =
        "INSERT INTO stock VALUES (:event_id, 1); UPDATE stock SET n = :aggregate_version WHERE id = :event_id";
    let mut fixture = Fixture::new(inbox_settings(&[("*", sql(statements))]));
    let dispositions = fixture.apply(vec![event(1, "a", 1), event(2, "b", 100), event(3, "c", 1)]);
    assert_eq!((&dispositions[0], &dispositions[2]), (&Disposition::Applied, &Disposition::Applied));
    assert!(wait_reason(&dispositions[1]).contains("CHECK constraint"), "{dispositions:?}");
    assert_eq!(fixture.int("SELECT count(*) FROM stock"), 2, "the failed handler was rolled back");
    assert_eq!(fixture.int("SELECT count(*) FROM processed_events"), 2);
    assert_eq!(fixture.settled(), 3, "the position advances past a waiting event");

    assert_eq!(fixture.after(Duration::from_millis(499)), [], "not due yet");
    assert!(wait_reason(&fixture.after(Duration::from_millis(1))[0]).contains("CHECK"));
    assert_eq!(fixture.after(Duration::from_millis(999)), []);
    let dispositions = fixture.after(Duration::from_millis(1));
    assert!(
        matches!(&dispositions[0], Disposition::Dead(DeadLetterCause::Failed { failures: 3, .. })),
        "{dispositions:?}"
    );
    assert_eq!(
        fixture.text("SELECT event_id || stream || stream_seq FROM inbox_events WHERE state = 'dead'"),
        "e-b-100EVENTS2"
    );
    assert_eq!(fixture.int("SELECT count(*) FROM outboxd_inbox_waiting"), 0);
}

#[test]
fn raise_fail_in_a_trigger_leaves_no_changes() {
    for (action, table) in [(HandlerAction::Store, "inbox_events"), (HandlerAction::Assets, "assets")] {
        let mut fixture = Fixture::new(inbox_settings(&[("*", action)]));
        assert_eq!(fixture.apply(vec![event(1, "a", 1)]).len(), 1, "the first event creates the tables");
        let check = format!(
            "CREATE TRIGGER own AFTER INSERT ON {table} WHEN NEW.rowid > 1 BEGIN
                INSERT INTO stock VALUES ('noted', 1); SELECT RAISE(FAIL, 'not this one'); END"
        );
        fixture.conn.execute_batch(&check).unwrap();
        assert!(wait_reason(&fixture.apply(vec![event(2, "b", 1)])[0]).contains("not this one"));
        let left = format!("SELECT (SELECT count(*) FROM {table}) * 10 + (SELECT count(*) FROM stock)");
        assert_eq!(fixture.int(&left), 10, "{table}");
        assert_eq!(fixture.int("SELECT count(*) FROM processed_events"), 1);
    }
}

#[test]
fn failing_event_blocks_only_its_aggregate() {
    let mut fixture =
        Fixture::new(inbox_settings(&[("*", sql("INSERT INTO stock VALUES (:event_id, json_extract(:data, '$.n'))"))]));
    let dispositions = fixture.apply(vec![event(1, "a", 100), event(2, "a", 2), event(3, "b", 1), event(4, "a", 3)]);
    assert!(
        wait_reason(&dispositions[0]).contains("CHECK") && wait_reason(&dispositions[1]).contains("earlier event"),
        "{dispositions:?}"
    );
    assert_eq!(dispositions[2], Disposition::Applied);
    fixture
        .conn
        .execute_batch("ALTER TABLE stock RENAME TO old; CREATE TABLE stock (id TEXT PRIMARY KEY, n INTEGER)")
        .unwrap();
    assert_eq!(fixture.after(Duration::from_millis(500)), [const { Disposition::Applied }; 3]);
    let order = "SELECT group_concat(id) FROM (SELECT id FROM stock ORDER BY rowid)";
    assert_eq!(fixture.text(order), "e-a-100,e-a-2,e-a-3", "applied in stream order");
    assert_eq!(fixture.apply(vec![event(5, "a", 4)]), [Disposition::Applied]);
}

#[test]
fn dead_letter_blocks_its_aggregate_until_resolved() {
    let mut holding = inbox_settings(&[("*", sql("INSERT INTO stock VALUES (:event_id, :aggregate_version)"))]);
    holding.on_failed = OnFailedPolicy::Auto;
    holding.retry = HandlerRetryPolicy::new(1);
    let mut fixture = Fixture::new(holding);
    let rest = |id: &'static str, from| (0..2u64).map(move |n| event(from + n, id, 1 + n.cast_signed()));
    let mut messages = vec![event(1, "a", 100), event(2, "b", 100), event(3, "c", 100)];
    messages.extend(rest("a", 4).chain(rest("b", 6)).chain(rest("c", 8)).chain(rest("d", 10)));
    let dispositions = fixture.apply(messages);
    assert!(dispositions[..3].iter().all(|v| matches!(v, Disposition::Dead(_))), "{dispositions:?}");
    assert!(dispositions[3..9].iter().all(|v| matches!(v, Disposition::Waiting(_))), "{dispositions:?}");
    assert_eq!(dispositions[9..], [const { Disposition::Applied }; 2]);
    assert_eq!(fixture.after(MAX_RETRY_DELAY), [], "time does not unblock them");

    fixture.conn.execute_batch("DROP TABLE stock; CREATE TABLE stock (id TEXT PRIMARY KEY, n INTEGER)").unwrap();
    let inboxes = Inboxes(vec![Arc::new(Inbox::new(fixture.inbox.settings.clone(), &Handlers::new(), &TableCopier))]);
    let tx = fixture.conn.transaction().unwrap();
    assert_eq!(dead_letters::retry(&tx, &inboxes, 1, NOW).unwrap().state, RetryState::Done);
    dead_letters::discard(&tx, &TableCopier, 2).unwrap();
    tx.commit().unwrap();
    assert_eq!(fixture.after(Duration::ZERO), [const { Disposition::Applied }; 4]);
    assert_eq!(
        fixture.text("SELECT group_concat(id) FROM (SELECT id FROM stock WHERE id LIKE 'e-a%' ORDER BY rowid)"),
        "e-a-100,e-a-1,e-a-2"
    );
    // Turning the setting off unblocks the remaining aggregate.
    fixture.inbox.settings.on_failed = OnFailedPolicy::Skip;
    assert_eq!(fixture.after(Duration::ZERO), [const { Disposition::Applied }; 2]);
    assert_eq!(fixture.int("SELECT count(*) FROM outboxd_inbox_waiting"), 0);
}

#[test]
fn retry_time_is_capped_after_the_clock_was_ahead() {
    let mut fixture =
        Fixture::new(inbox_settings(&[("*", sql("INSERT INTO stock VALUES (:event_id, :aggregate_version)"))]));
    fixture.now += 86_400_000;
    fixture.apply(vec![event(1, "a", 100)]);
    fixture.now = NOW;
    assert_eq!(fixture.after(Duration::ZERO), []);
    assert_eq!(fixture.after(MAX_RETRY_DELAY).len(), 1);
}

#[test]
fn handler_timeout_counts_against_the_event() {
    let endless = "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) ";
    let reads = format!("{endless} SELECT count(*) FROM n");
    let writes = format!("INSERT INTO stock {endless} SELECT :event_id, count(*) FROM n");
    let mut fixture =
        Fixture::new(inbox_settings(&[("reads", sql(&reads)), ("writes", sql(&writes)), ("*", HandlerAction::Store)]));
    let dispositions = fixture.apply(vec![named(1, "r", "reads", "a", 1), event(2, "b", 1)]);
    assert!(wait_reason(&dispositions[0]).contains("was stopped after 3s"), "{dispositions:?}");
    assert_eq!(dispositions.len(), 1, "the remaining messages go into the next transaction");
    // Interrupting a write rolls back the whole transaction, so the caller has to retry the messages one by one.
    let error = fixture.try_apply(vec![named(3, "w", "writes", "c", 1)], None).unwrap_err();
    assert!(matches!(&error, StoreError::RolledBack(message) if message.contains("was stopped after 3s")), "{error:?}");
    assert_eq!(
        fixture.apply(vec![event(4, "b", 1)]),
        [Disposition::Stored],
        "the timeout does not affect later handlers"
    );
}

#[test]
fn missing_table_counts_no_failure() {
    let mut fixture = Fixture::new(inbox_settings(&[("*", sql("INSERT INTO nowhere VALUES (:event_id)"))]));
    assert!(wait_reason(&fixture.apply(vec![event(1, "a", 1)])[0]).contains("no such table: nowhere"));
    for _ in 0..5 {
        assert_eq!(fixture.after(RECHECK_INTERVAL).len(), 1);
    }
    assert_eq!(fixture.int("SELECT failures FROM outboxd_inbox_waiting"), 0);
    fixture.conn.execute_batch("CREATE TABLE nowhere (id)").unwrap();
    assert_eq!(fixture.after(RECHECK_INTERVAL), [Disposition::Applied]);
}

#[test]
fn unpopulated_fts_index_is_not_treated_as_corruption() {
    let mut fixture =
        Fixture::new(inbox_settings(&[("*", sql("UPDATE stock SET n = n + 1 WHERE id = :aggregate_id"))]));
    let index = "INSERT INTO stock VALUES ('a', 1); CREATE VIRTUAL TABLE found USING fts5 (id, content = 'stock');
        CREATE TRIGGER find AFTER UPDATE ON stock BEGIN
            INSERT INTO found (found, rowid, id) VALUES ('delete', OLD.rowid, OLD.id);
            INSERT INTO found (rowid, id) VALUES (NEW.rowid, NEW.id); END";
    fixture.conn.execute_batch(index).unwrap();
    let dispositions = fixture.apply(vec![event(1, "a", 1), event(2, "b", 1)]);
    assert!(wait_reason(&dispositions[0]).contains("malformed"), "{dispositions:?}");
    assert_eq!(dispositions[1], Disposition::Unchanged, "other events are still processed");
    fixture.conn.execute_batch("INSERT INTO found (found) VALUES ('rebuild')").unwrap();
    assert_eq!(fixture.after(Duration::from_millis(500)), [Disposition::Applied]);
}

#[test]
fn unrelated_assets_table_blocks_only_its_handler() {
    let mut fixture =
        Fixture::new(inbox_settings(&[("asset.updated", HandlerAction::Assets), ("*", HandlerAction::Store)]));
    fixture.conn.execute_batch("CREATE TABLE assets (price REAL)").unwrap();
    let dispositions = fixture.apply(vec![event(1, "a", 1), named(2, "o", "order.made", "b", 1)]);
    assert!(wait_reason(&dispositions[0]).contains("incompatible table assets"), "{dispositions:?}");
    assert_eq!(dispositions[1], Disposition::Stored);
}

#[test]
fn own_and_unmatched_events_follow_their_settings() {
    let mut own = event(1, "a", 1);
    own.headers = [("ce-id", "e-a-1"), ("ce-source", "hub"), ("ce-type", "asset.updated")].into_iter().collect();
    let mut fixture = Fixture::new(inbox_settings(&[("asset.updated", HandlerAction::Assets)]));
    assert_eq!(
        fixture.apply(vec![own.clone(), named(2, "o", "order.made", "b", 1)]),
        [Disposition::Skipped, Disposition::Skipped]
    );
    assert_eq!(fixture.int("SELECT count(*) FROM processed_events"), 0);

    let mut apply_own = inbox_settings(&[("asset.updated", HandlerAction::Assets)]);
    apply_own.own_events = OwnEventsPolicy::Apply;
    apply_own.unmatched = UnmatchedPolicy::Store;
    let mut fixture = Fixture::new(apply_own);
    assert_eq!(
        fixture.apply(vec![own, named(2, "o", "order.made", "b", 1)]),
        [Disposition::Applied, Disposition::Stored]
    );
    assert_eq!(fixture.text("SELECT state || event_type FROM inbox_events"), "storedorder.made");

    let mut dead = inbox_settings(&[("asset.updated", HandlerAction::Assets)]);
    dead.unmatched = UnmatchedPolicy::Dead;
    let mut fixture = Fixture::new(dead);
    assert!(matches!(
        fixture.apply(vec![named(2, "o", "order.made", "b", 1)])[0],
        Disposition::Dead(DeadLetterCause::Unmatched(_))
    ));
}

#[test]
fn stored_event_keeps_its_headers_and_payload() {
    let mut fixture = Fixture::new(inbox_settings(&[("*", HandlerAction::Store)]));
    let mut message = raw(4, b"\xff\xfe");
    message.headers = [("ce-id", "e"), ("ce-type", "t"), ("x", "1"), ("x", "2")].into_iter().collect();
    assert_eq!(fixture.apply(vec![message]), [Disposition::Stored]);
    assert_eq!(fixture.text("SELECT headers_json FROM inbox_events"), r#"{"ce-id":"e","ce-type":"t","x":["1","2"]}"#);
    assert_eq!(fixture.int("SELECT payload = x'fffe' AND typeof(payload) = 'blob' FROM inbox_events"), 1);
}

#[test]
fn handler_rollback_is_detected_and_can_be_counted() {
    let mut fixture = Fixture::new(inbox_settings(&[(
        "*",
        sql("INSERT OR ROLLBACK INTO stock VALUES (:aggregate_id, :aggregate_version)"),
    )]));
    let error = fixture.try_apply(vec![event(1, "a", 1), event(2, "b", 200)], None).unwrap_err();
    assert!(matches!(error, StoreError::RolledBack(_)), "{error:?}");
    assert_eq!(fixture.int("SELECT count(*) FROM processed_events"), 0);
    assert_eq!(fixture.apply(vec![event(1, "a", 1)]), [Disposition::Applied]);
    let dispositions = fixture.try_apply(vec![event(2, "b", 200)], Some("it rolled back")).unwrap();
    assert_eq!(wait_reason(&dispositions[0]), "it rolled back");
    assert_eq!(fixture.int("SELECT failures FROM outboxd_inbox_waiting"), 1);
}

#[test]
fn batch_from_another_stream_changes_nothing() {
    let mut fixture = Fixture::new(inbox_settings(&[("*", HandlerAction::Store)]));
    fixture.conn.execute("UPDATE outboxd_inbox_position SET stream_created = 't2'", []).unwrap();
    let error = fixture.try_apply(vec![event(1, "a", 1)], None).unwrap_err();
    assert!(matches!(error, StoreError::Conflict(_)), "{error:?}");
}

#[test]
fn second_inbox_has_its_own_dedupe_records() {
    let mut second = inbox_settings(&[("*", HandlerAction::Store)]);
    // The inbox has a new durable consumer but keeps its name.
    second.has_unprefixed_keys = false;
    second.durable = "hub-2".into();
    let mut fixture = Fixture::new(second);
    fixture.conn.execute("INSERT INTO processed_events (event_id) VALUES ('plant:e-a-1')", []).unwrap();
    assert_eq!(fixture.apply(vec![event(1, "a", 1)]), [Disposition::Stored]);
    assert_eq!(fixture.int("SELECT count(*) FROM processed_events WHERE event_id = 'hub/plant:e-a-1'"), 1);
}

#[test]
fn key_prefix_survives_removal_of_the_first_inbox() {
    let handlers = [("*", HandlerAction::Store)];
    let mut fixture = Fixture::new(InboxSettings { has_unprefixed_keys: false, ..inbox_settings(&handlers) });
    assert_eq!(fixture.apply(vec![event(1, "a", 1)]), [Disposition::Stored]);
    // The inbox is now the only one, and a new filter has given it a new durable consumer.
    let next = InboxSettings { durable: "hub-2".into(), ..inbox_settings(&handlers) };
    let inboxes = Inboxes::new(&fixture.conn, vec![next], &Handlers::new(), &TableCopier).unwrap();
    fixture.inbox = Inbox::new(inboxes.get("hub-2").unwrap().settings.clone(), &Handlers::new(), &TableCopier);
    let begin = InboxPosition {
        stream: "EVENTS".into(),
        stream_created: "t1".into(),
        acked_seq: 0,
        last_seen: MessageMarker::default(),
    };
    let batch = InboundBatch { previous_seq: 0, ..fixture.batch(vec![event(1, "a", 1)]) };
    let again = fixture.write(|tx, inbox, now| {
        session::reset(tx, inbox, &begin)?;
        apply(tx, inbox, &batch, 0..1, None, now, BUDGET)
    });
    assert_eq!(again.unwrap(), [Disposition::Duplicate]);
}

#[test]
fn custom_handler_is_used() {
    struct FailOnSeven;
    impl handlers::Handler for FailOnSeven {
        fn apply(
            &self,
            tx: &Transaction<'_>,
            event: &InboundEvent<'_>,
            _: &handlers::HandlerContext<'_>,
        ) -> std::result::Result<Disposition, handlers::HandlerError> {
            tx.execute("INSERT INTO stock VALUES (?1, 1)", [&*event.event_id]).step("insert a stock row")?;
            match event.aggregate_version {
                Some(7) => Err(handlers::HandlerError::Failed("seven".into())),
                _ => Ok(Disposition::Applied),
            }
        }
    }
    let own = Handlers::new().with("asset.updated", FailOnSeven);
    let mut fixture = Fixture::with(Inbox::new(inbox_settings(&[("*", HandlerAction::Store)]), &own, &TableCopier));
    let dispositions = fixture.apply(vec![event(1, "a", 1), event(2, "b", 7), named(3, "x", "other", "c", 1)]);
    assert!(
        matches!(dispositions[..], [Disposition::Applied, Disposition::Waiting(_), Disposition::Stored]),
        "{dispositions:?}"
    );
    assert_eq!(fixture.int("SELECT count(*) FROM stock"), 1);
}

#[test]
fn dead_letters_are_listed_shown_retried_and_discarded() {
    let mut dead =
        inbox_settings(&[("asset.updated", sql("INSERT INTO stock VALUES (:event_id, :aggregate_version)"))]);
    dead.retry = HandlerRetryPolicy::new(1);
    let mut fixture = Fixture::new(dead);
    let dispositions = fixture.apply(vec![event(1, "a", 100), raw(2, b"x"), event(3, "a", 7)]);
    assert_eq!(dispositions[2], Disposition::Applied, "a later event of the aggregate is not blocked");
    let rows = messages::list(&fixture.conn, "dead", 0, 10).unwrap();
    assert_eq!(rows.iter().map(|r| r.stream_seq).collect::<Vec<_>>(), [Some(1), Some(2)]);
    let shown = messages::show(&fixture.conn, rows[1].id).unwrap();
    assert_eq!((shown.payload.as_str(), shown.payload_bytes), ("x", 1));
    assert!(matches!(messages::show(&fixture.conn, 99), Err(StoreError::NotFound(_))));

    let first = rows[0].id;
    let second = rows[1].id;
    let inboxes = Inboxes(vec![Arc::new(Inbox::new(fixture.inbox.settings.clone(), &Handlers::new(), &TableCopier))]);
    let tx = fixture.conn.transaction().unwrap();
    let still = dead_letters::retry(&tx, &inboxes, first, NOW).unwrap();
    assert_eq!(still.state, RetryState::Dead);
    assert_eq!(dead_letters::retry(&tx, &inboxes, second, NOW).unwrap().state, RetryState::Dead);
    tx.execute_batch("DROP TABLE stock; CREATE TABLE stock (id, n)").unwrap();
    assert_eq!(dead_letters::retry(&tx, &inboxes, first, NOW).unwrap().state, RetryState::Done);
    assert!(matches!(dead_letters::retry(&tx, &inboxes, first, NOW), Err(StoreError::Refused(_))));
    assert!(matches!(dead_letters::discard(&tx, &TableCopier, first), Err(StoreError::Refused(_))));
    assert_eq!(dead_letters::discard(&tx, &TableCopier, second).unwrap().payload, "x");
    tx.commit().unwrap();
    assert_eq!(fixture.text("SELECT group_concat(id) FROM stock"), "e-a-100", "the retry applied the event");
    assert_eq!(fixture.int("SELECT processed FROM outboxd_inbox_position"), 2, "the retry is counted");
    assert_eq!(fixture.text("SELECT group_concat(state) FROM inbox_events"), "done");
    assert_eq!(fixture.apply(vec![event(9, "a", 100)]), [Disposition::Duplicate], "the retry wrote a dedupe record");
}

#[test]
fn stale_dead_letter_stays_dead_after_a_retry() {
    let mut dead = inbox_settings(&[("*", HandlerAction::Assets)]);
    dead.retry = HandlerRetryPolicy::new(1);
    let mut fixture = Fixture::new(dead);
    let mut broken = event(1, "a", 1);
    broken.payload = String::from_utf8(broken.payload.to_vec()).unwrap().replace("material", "matter").into();
    assert!(matches!(fixture.apply(vec![broken, event(2, "a", 2)])[..], [Disposition::Dead(_), Disposition::Applied]));
    fixture.conn.execute("UPDATE inbox_events SET payload = ?1", [event(1, "a", 1).payload.to_vec()]).unwrap();
    let inboxes = Inboxes(vec![Arc::new(Inbox::new(fixture.inbox.settings.clone(), &Handlers::new(), &TableCopier))]);
    let tx = fixture.conn.transaction().unwrap();
    let retried = dead_letters::retry(&tx, &inboxes, 1, NOW).unwrap();
    assert_eq!(
        (retried.state, retried.detail.as_str()),
        (RetryState::Dead, "a newer version has already been applied; discard this message")
    );
}

#[test]
fn resolving_a_dead_letter_does_not_retry_the_next_one() {
    let mut held = inbox_settings(&[("order.*", HandlerAction::Store)]);
    held.on_failed = OnFailedPolicy::Hold;
    held.unmatched = UnmatchedPolicy::Dead;
    let mut fixture = Fixture::new(held);
    assert!(fixture.apply(vec![event(1, "a", 1), event(2, "a", 2)]).iter().all(|v| matches!(v, Disposition::Dead(_))));
    let tx = fixture.conn.transaction().unwrap();
    dead_letters::discard(&tx, &TableCopier, 1).unwrap();
    tx.commit().unwrap();
    assert_eq!(fixture.after(MAX_RETRY_DELAY), [], "the second dead letter needs an operator too");
    assert_eq!(fixture.text("SELECT group_concat(id || state) FROM inbox_events"), "2dead");
}

#[test]
fn deleting_a_dead_letter_with_sql_unblocks_its_aggregate() {
    let mut held = inbox_settings(&[("*", sql("INSERT INTO stock VALUES (:event_id, :aggregate_version)"))]);
    held.on_failed = OnFailedPolicy::Hold;
    held.retry = HandlerRetryPolicy::new(1);
    let mut fixture = Fixture::new(held);
    let dispositions = fixture.apply(vec![event(1, "a", 100), event(2, "a", 2)]);
    assert!(matches!(dispositions[..], [Disposition::Dead(_), Disposition::Waiting(_)]), "{dispositions:?}");
    assert_eq!(fixture.after(MAX_RETRY_DELAY), []);
    fixture.conn.execute("DELETE FROM inbox_events WHERE state = 'dead'", []).unwrap();
    assert_eq!(fixture.after(Duration::ZERO), [Disposition::Applied]);
    assert_eq!(fixture.int("SELECT count(*) FROM outboxd_inbox_waiting"), 0);
}

#[test]
fn due_query_uses_the_index() {
    let fixture = Fixture::new(inbox_settings(&[]));
    let plan = format!("EXPLAIN QUERY PLAN {}", outboxd_inbox::store::waiting::DUE);
    let mut steps = fixture.conn.prepare(&plan).unwrap();
    let steps: Vec<String> = steps.query_map(("hub", NOW), |row| row.get(3)).unwrap().map(Result::unwrap).collect();
    assert!(steps.len() == 1 && steps[0].contains("INDEX outboxd_inbox_due"), "{steps:?}");
}

#[test]
fn retry_that_changes_nothing_is_done() {
    let delete = "DELETE FROM stock WHERE id = :event_id AND json_extract(:data, '$.deleted')";
    let mut dead = inbox_settings(&[("*", sql(delete))]);
    dead.retry = HandlerRetryPolicy::new(1);
    let mut fixture = Fixture::new(dead);
    let broken = InboundMessage { payload: Bytes::from_static(b"no JSON"), ..event(1, "a", 1) };
    assert!(matches!(fixture.apply(vec![broken])[..], [Disposition::Dead(_)]));
    fixture.conn.execute("UPDATE inbox_events SET payload = ?1", [event(1, "a", 1).payload.to_vec()]).unwrap();
    let inboxes = Inboxes(vec![Arc::new(Inbox::new(fixture.inbox.settings.clone(), &Handlers::new(), &TableCopier))]);
    let tx = fixture.conn.transaction().unwrap();
    let retried = dead_letters::retry(&tx, &inboxes, 1, NOW).unwrap();
    assert_eq!((retried.state, retried.detail.as_str()), (RetryState::Done, "applied; there was nothing to change"));
    tx.commit().unwrap();
    assert_eq!(fixture.apply(vec![event(2, "a", 1)]), [Disposition::Duplicate], "it is recorded");
}

#[test]
fn full_database_counts_no_failure() {
    let mut fixture = Fixture::new(inbox_settings(&[("*", HandlerAction::Store)]));
    let pages = fixture.int("PRAGMA page_count") + 8;
    fixture.conn.pragma_update(None, "max_page_count", pages).unwrap();
    let mut big = event(1, "a", 1);
    big.payload =
        Bytes::from(format!(r#"{{"event_id":"e-a-1","event_type":"asset.updated","data":"{}"}}"#, "x".repeat(200_000)));
    let error = fixture.try_apply(vec![big], None).unwrap_err();
    assert!(matches!(error, StoreError::Full(_)), "{error:?}");
    assert_eq!(fixture.int("SELECT count(*) FROM outboxd_inbox_waiting"), 0);
}

// HTTP delivery.

impl Fixture {
    /// Creates an inbox with an HTTP handler for asset events and `max_deliver = 2`.
    fn posting(hold: bool) -> Self {
        let target = HttpTarget { url: "http://127.0.0.1:3000".into(), ..HttpTarget::default() };
        let stock = sql("INSERT INTO stock VALUES (:event_id, :aggregate_version)");
        let inbox_settings = inbox_settings(&[("asset.*", HandlerAction::Http(target)), ("*", stock)]);
        Self::new(InboxSettings { on_failed: on_failed(hold), retry: HandlerRetryPolicy::new(2), ..inbox_settings })
    }

    /// Returns the row id and event id of each event that is ready for delivery.
    fn to_post(&self) -> Vec<(i64, String)> {
        let event = |id| {
            let (message, _) = message_to_deliver(&self.conn, &self.inbox, id).unwrap().unwrap();
            let event = identify(&message).unwrap();
            assert!(self.inbox.http_target(&event.event_type).is_some());
            (id, event.event_id.into_owned())
        };
        awaiting_delivery(&self.conn, &self.inbox).unwrap().into_iter().map(event).collect()
    }

    /// Records the application's response to an event.
    fn complete_delivery(&mut self, event_id: &str, outcome: std::result::Result<(), &str>) -> Vec<Disposition> {
        let (id, _) = self.to_post().into_iter().find(|(_, event)| event == event_id).expect(event_id);
        let posted = [CompletedDelivery {
            id,
            event: Some(Fingerprint::new("plant", event_id)),
            outcome: outcome.map_err(str::to_owned).into(),
        }];
        self.write(|tx, inbox, now| retry_waiting(tx, inbox, &posted, now)).unwrap()
    }

    fn events_to_post(&self) -> String {
        self.to_post().into_iter().map(|(_, event)| event).collect::<Vec<_>>().join(" ")
    }
}

#[test]
fn first_event_of_each_aggregate_is_delivered_then_recorded() {
    let mut fixture = Fixture::posting(false);
    let messages = vec![event(1, "a", 1), event(2, "a", 2), event(3, "b", 1), named(4, "o-1", "order.placed", "a", 3)];
    let dispositions = fixture.apply(messages);
    assert!(dispositions.iter().all(|disposition| matches!(disposition, Disposition::Waiting(_))), "{dispositions:?}");
    assert_eq!(
        (fixture.settled(), fixture.int("SELECT count(*) FROM processed_events")),
        (4, 0),
        "stored but not applied"
    );
    assert_eq!(fixture.events_to_post(), "e-a-1 e-b-1");
    assert_eq!(fixture.after(MAX_RETRY_DELAY), [], "only a response completes the delivery");

    assert_eq!(fixture.complete_delivery("e-a-1", Ok(()))[0], Disposition::Applied);
    assert_eq!(fixture.events_to_post(), "e-a-2 e-b-1", "the next event is ready in the same transaction");
    assert_eq!(
        fixture.complete_delivery("e-a-2", Ok(())),
        [Disposition::Applied, Disposition::Applied],
        "the event with an SQL handler follows"
    );
    assert_eq!(fixture.text("SELECT group_concat(id) FROM stock"), "o-1");
    assert_eq!(fixture.int("SELECT processed FROM outboxd_inbox_position"), 3);
}

#[test]
fn duplicate_is_not_delivered_again() {
    let mut fixture = Fixture::posting(false);
    fixture.apply(vec![event(1, "a", 1), event(2, "a", 1)]);
    assert_eq!(fixture.complete_delivery("e-a-1", Ok(())), [Disposition::Applied, Disposition::Duplicate]);
    assert_eq!(fixture.apply(vec![event(3, "a", 1)]), [Disposition::Duplicate]);
    assert_eq!(fixture.int("SELECT count(*) FROM outboxd_inbox_waiting"), 0);
}

#[test]
fn rejected_delivery_is_retried_then_dead_lettered() {
    let mut fixture = Fixture::posting(false);
    fixture.apply(vec![event(1, "a", 1), event(2, "a", 2)]);
    assert_eq!(wait_reason(&fixture.complete_delivery("e-a-1", Err("it answered 500"))[0]), "it answered 500");
    assert_eq!(fixture.events_to_post(), "");
    assert_eq!(fixture.after(Duration::from_millis(499)), []);
    fixture.after(Duration::from_millis(1));
    assert_eq!(fixture.events_to_post(), "e-a-1");
    let dispositions = fixture.complete_delivery("e-a-1", Err("it answered 500"));
    assert!(
        matches!(&dispositions[0], Disposition::Dead(DeadLetterCause::Failed { failures: 2, .. })),
        "{dispositions:?}"
    );
    assert_eq!(fixture.events_to_post(), "e-a-2");
}

#[test]
fn retried_dead_letter_is_delivered_before_the_events_it_blocked() {
    let mut fixture = Fixture::posting(true);
    fixture.inbox.settings.retry = HandlerRetryPolicy::new(1);
    fixture.apply(vec![event(1, "a", 1), event(2, "a", 2)]);
    fixture.complete_delivery("e-a-1", Err("it answered 500"));
    assert_eq!(fixture.events_to_post(), "");
    let inboxes = Inboxes(vec![Arc::new(Inbox::new(fixture.inbox.settings.clone(), &Handlers::new(), &TableCopier))]);
    let tx = fixture.conn.transaction().unwrap();
    let retried = dead_letters::retry(&tx, &inboxes, 1, NOW).unwrap();
    tx.commit().unwrap();
    assert_eq!(
        (retried.state, retried.detail.as_str()),
        (RetryState::Queued, "it will be posted to the application again")
    );
    assert_eq!(fixture.events_to_post(), "e-a-1");
    fixture.complete_delivery("e-a-1", Ok(()));
    assert_eq!(fixture.events_to_post(), "e-a-2");
}

#[test]
fn dead_letter_of_a_removed_inbox_moves_with_its_blocked_events() {
    let mut fixture = Fixture::posting(true);
    let left = fixture.inbox.settings.clone();
    let retry = HandlerRetryPolicy::new(1);
    fixture.inbox = Inbox::new(
        InboxSettings { name: "gone".into(), has_unprefixed_keys: false, retry, ..left.clone() },
        &Handlers::new(),
        &TableCopier,
    );
    fixture.apply(vec![event(1, "a", 1), event(2, "a", 2)]);
    fixture.complete_delivery("e-a-1", Err("it answered 500"));
    fixture.conn.execute("UPDATE inbox_events SET durable = 'gone'", []).unwrap();

    fixture.inbox = Inbox::new(left.clone(), &Handlers::new(), &TableCopier);
    fixture.apply(vec![event(3, "a", 3)]);
    let inboxes = Inboxes(vec![Arc::new(Inbox::new(left, &Handlers::new(), &TableCopier))]);
    let tx = fixture.conn.transaction().unwrap();
    assert_eq!(dead_letters::retry(&tx, &inboxes, 1, NOW).unwrap().state, RetryState::Queued);
    tx.commit().unwrap();
    for next in ["e-a-1", "e-a-2", "e-a-3"] {
        assert_eq!(fixture.events_to_post(), next);
        fixture.complete_delivery(next, Ok(()));
    }
}

#[test]
fn event_uses_its_new_handler_after_the_http_handler_is_removed() {
    let mut fixture = Fixture::posting(false);
    fixture.apply(vec![event(1, "a", 1)]);
    let [(id, _)] = fixture.to_post()[..] else { panic!("one") };
    fixture.inbox = Inbox::new(
        inbox_settings(&[("*", sql("INSERT INTO stock VALUES (:event_id, 1)"))]),
        &Handlers::new(),
        &TableCopier,
    );
    let event = Some(Fingerprint::new("plant", "e-a-1"));
    let posted = [
        CompletedDelivery { id, event, outcome: DeliveryOutcome::NoHandler },
        CompletedDelivery { id: 99, event, outcome: DeliveryOutcome::Accepted },
    ];
    let dispositions = fixture.write(|tx, inbox, now| retry_waiting(tx, inbox, &posted, now)).unwrap();
    assert_eq!((dispositions, fixture.int("SELECT count(*) FROM stock")), (vec![Disposition::Applied], 1));
}

#[test]
fn empty_message_is_not_mistaken_for_an_emptied_dead_letter() {
    let mut fixture = Fixture::new(inbox_settings(&[("*", HandlerAction::Store)]));
    assert!(matches!(fixture.apply(vec![raw(1, b"")])[..], [Disposition::Dead(_)]));
    let inboxes = Inboxes(vec![Arc::new(Inbox::new(fixture.inbox.settings.clone(), &Handlers::new(), &TableCopier))]);
    let retried = dead_letters::retry(&fixture.conn.transaction().unwrap(), &inboxes, 1, NOW).unwrap();
    assert_eq!(retried.state, RetryState::Dead);
    assert!(retried.detail.starts_with("no identity"), "{retried:?}");
}

/// Long enough for the dead letter quota to be recounted.
const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn dead_letters_are_limited_in_size_and_number() {
    let mut fixture = Fixture::new(inbox_settings(&[("*", HandlerAction::Store)]));
    let kept = "SELECT group_concat(stream_seq || ':' || length(payload), ' ') FROM inbox_events WHERE stream_seq > 0";
    assert!(matches!(fixture.apply(vec![raw(1, b"noise")])[..], [Disposition::Dead(_)]));
    let filler = "INSERT INTO inbox_events (subject, payload, state, stream_seq) VALUES ('x', zeroblob(?1), 'dead', 0)";
    fixture.conn.execute(filler, [sql_seq(limits::DEAD_LETTER_BYTES)]).unwrap();
    fixture.after(HOUR);
    assert!(matches!(
        fixture.apply(vec![raw(2, b"noise"), event(3, "a", 1)])[..],
        [Disposition::Dead(_), Disposition::Stored]
    ));
    assert!(fixture.text(kept).starts_with("1:5 2:0 3:"), "the second one has no payload: {}", fixture.text(kept));
    let counts = statistics::counts(&fixture.conn, NOW).unwrap();
    assert_eq!((counts.inbox.dead, counts.inbox.emptied, counts.durables[0].inbox.emptied), (3, 1, 1));
    let row = &messages::list(&fixture.conn, "dead", 0, 9).unwrap()[2];
    assert_eq!((row.subject.as_str(), row.stream_seq), ("events.x", Some(2)));
    assert!(row.reason.as_ref().unwrap().starts_with("no identity"), "{row:?}");
    let inboxes = Inboxes(vec![Arc::new(Inbox::new(fixture.inbox.settings.clone(), &Handlers::new(), &TableCopier))]);
    let retried = dead_letters::retry(&fixture.conn.transaction().unwrap(), &inboxes, row.id, NOW).unwrap();
    assert_eq!(
        retried.detail,
        "its content was not stored, so it cannot be retried; it was message 2 of stream EVENTS"
    );

    // The number of dead letters is limited too.
    let many = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1)
        INSERT INTO inbox_events (subject, payload, state, stream_seq) SELECT 'x', x'', 'dead', 0 FROM n";
    fixture.conn.execute(many, [sql_seq(limits::DEAD_LETTERS)]).unwrap();
    fixture.after(HOUR);
    assert!(matches!(fixture.apply(vec![raw(4, b"noise")])[..], [Disposition::Dead(_)]));
    assert_eq!((fixture.int("SELECT max(stream_seq) FROM inbox_events"), fixture.settled()), (3, 4));

    // Deleting dead letters frees the quota.
    fixture.conn.execute("DELETE FROM inbox_events WHERE state = 'dead'", []).unwrap();
    fixture.after(HOUR);
    fixture.apply(vec![raw(5, b"noise")]);
    assert!(fixture.text(kept).ends_with(" 5:5"), "{}", fixture.text(kept));
}

#[test]
fn sql_handler_gets_the_tenant_of_the_sender() {
    let insert = sql("INSERT INTO stock VALUES (coalesce(:tenant, 'none'), 1)");
    let mut fixture = Fixture::new(inbox_settings(&[("*", insert)]));
    let mut of_tenant = event(2, "b", 1);
    of_tenant.headers.push("Outboxd-Tenant", "Z%C3%BCrich");
    fixture.apply(vec![event(1, "a", 1), of_tenant]);
    assert_eq!(fixture.text("SELECT group_concat(id, ' ' ORDER BY id) FROM stock"), "Zürich none");
}
