use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rusqlite::{ErrorCode, TransactionBehavior};
use serde_json::json;

use super::*;

fn new_database() -> (tempfile::TempDir, Connection) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db");
    crate::init(&path).unwrap();
    crate::init(&path).expect("init is idempotent");
    (dir, Connection::open(&path).unwrap())
}

fn texts(conn: &Connection, sql: &str) -> Vec<String> {
    let mut statement = conn.prepare(sql).unwrap();
    statement.query_map([], |r| r.get(0)).unwrap().map(Result::unwrap).collect()
}

fn order(event_type: &str) -> Event {
    Event::new("order", "4711", event_type)
}

#[test]
fn row_matches_the_envelope() {
    let (_dir, mut db) = new_database();
    let tx = db.transaction().unwrap();
    let at = UNIX_EPOCH + Duration::from_millis(1_796_126_400_250);
    let event = order("order.placed").version(7).id("evt-1").schema_version(2).occurred_at(at).data(&json!({"ä": 1.5}));
    let receipt = event.enqueue(&tx).unwrap();
    assert_eq!(receipt, Receipt { event_id: "evt-1".into(), aggregate_version: 7, is_new: true });
    assert!(!event.enqueue(&tx).unwrap().is_new, "an identical event is a no-op");
    tx.commit().unwrap();
    let payload = r#"{"event_id":"evt-1","event_type":"order.placed","schema_version":2,"aggregate_type":"order","aggregate_id":"4711","aggregate_version":7,"occurred_at":"2026-12-01T12:00:00.250Z","data":{"ä":1.5}}"#;
    assert_eq!(texts(&db, "SELECT payload_json FROM outbox_events"), [payload]);
    let columns =
        "SELECT event_id || aggregate_type || aggregate_id || aggregate_version || event_type || schema_version
        FROM outbox_events WHERE headers_json IS NULL AND available_at = created_at";
    assert_eq!(texts(&db, columns), ["evt-1order47117order.placed2"]);
}

#[test]
fn id_and_version_are_assigned_by_default() {
    let (_dir, mut db) = new_database();
    let tx = db.transaction().unwrap();
    let one = order("order.placed").enqueue(&tx).unwrap();
    assert_eq!(uuid::Uuid::parse_str(&one.event_id).unwrap().get_version_num(), 7);
    assert!(matches!(order("order.placed").id(&one.event_id).enqueue(&tx), Err(EnqueueError::Conflict(_))));
    assert!(matches!(order("").enqueue(&tx), Err(EnqueueError::Invalid(_))));
    assert_eq!(
        order("order.shipped").enqueue(&tx).unwrap().aggregate_version,
        2,
        "a rejected event does not consume a version"
    );
    tx.execute("DELETE FROM outbox_events", []).unwrap();
    assert_eq!(
        order("order.paid").enqueue(&tx).unwrap().aggregate_version,
        3,
        "deleting events does not reset the version"
    );
    assert_eq!(texts(&tx, "SELECT payload_json ->> '$.data' FROM outbox_events"), ["{}"]);
}

#[test]
fn headers_and_not_before_are_stored() {
    let (_dir, mut db) = new_database();
    let tx = db.transaction().unwrap();
    let later = SystemTime::now() + Duration::from_secs(3600);
    order("order.due").not_before(later).header("traceparent", "00-1-2-01").enqueue(&tx).unwrap();
    let row = "SELECT headers_json || (available_at > created_at) FROM outbox_events";
    assert_eq!(texts(&tx, row), [r#"{"traceparent":"00-1-2-01"}1"#]);
    let error = order("order.due").header("Nats-Rollup", "all").enqueue(&tx).unwrap_err();
    assert!(matches!(&error, EnqueueError::Invalid(what) if what.contains("none of Nats-*")), "{error}");
}

#[test]
fn savepoint_rollback_discards_the_event() {
    let (_dir, mut db) = new_database();
    let mut tx = db.transaction().unwrap();
    order("order.lost").enqueue(&tx.savepoint().unwrap()).unwrap();
    order("order.placed").enqueue(&tx).unwrap();
    tx.commit().unwrap();
    assert_eq!(texts(&db, "SELECT event_type || aggregate_version FROM outbox_events"), ["order.placed1"]);
}

#[test]
fn invalid_events_are_rejected_with_the_field_name() {
    let (_dir, mut db) = new_database();
    assert!(matches!(order("order.placed").enqueue(&db), Err(EnqueueError::NoTransaction)));
    let tx = db.transaction().unwrap();
    order("order.placed").version(1).enqueue(&tx).unwrap();
    let cases = [
        (order("order.placed").data("a text"), "data must be an object"),
        (order("order.placed").data(&json!({"deep": nested(200)})), "nested deeper"),
        (order("order.placed").version(0), "aggregate_version must be an integer from 1"),
        (order("order.placed").id("two\nlines"), "event_id must not contain control characters"),
        (Event::new("order", "", "order.placed"), "aggregate_id must not be empty"),
        (order("order.shipped").version(1), "a different event has version 1 of order/4711"),
    ];
    for (event, expected) in cases {
        let error = event.enqueue(&tx).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        assert!(matches!(error, EnqueueError::Invalid(_) | EnqueueError::Conflict(_)), "{error:?}");
    }
    tx.commit().expect("the transaction is still usable");
    let plain = Connection::open_in_memory().unwrap();
    plain.execute_batch("BEGIN").unwrap();
    for event in [order("order.placed"), order("order.placed").version(1)] {
        assert!(matches!(event.enqueue(&plain), Err(EnqueueError::NoOutbox)));
    }
}

fn nested(levels: usize) -> serde_json::Value {
    (0..levels).fold(json!(1), |inner, _| json!([inner]))
}

#[test]
fn locked_database_reports_its_error_code() {
    let (dir, mut db) = new_database();
    let mut other = Connection::open(dir.path().join("app.db")).unwrap();
    let _writes = other.transaction_with_behavior(TransactionBehavior::Immediate).unwrap();
    db.busy_timeout(Duration::ZERO).unwrap();
    let tx = db.transaction().unwrap();
    let error = order("order.placed").version(1).enqueue(&tx).unwrap_err();
    let EnqueueError::Database(cause) = &error else { panic!("{error:?}") };
    assert_eq!(cause.sqlite_error_code(), Some(ErrorCode::DatabaseBusy));
}

#[test]
fn first_event_of_a_deferred_transaction_waits_for_the_write_lock() {
    static HAS_WAITED: AtomicBool = AtomicBool::new(false);
    let (dir, mut db) = new_database();
    let mut other = Connection::open(dir.path().join("app.db")).unwrap();
    let _writes = other.transaction_with_behavior(TransactionBehavior::Immediate).unwrap();
    let give_up = |_| {
        HAS_WAITED.store(true, Ordering::Relaxed);
        false
    };
    db.busy_handler(Some(give_up)).unwrap();
    for event in [order("order.placed"), order("order.placed").version(1)] {
        let tx = db.transaction().unwrap();
        event.enqueue(&tx).unwrap_err();
        assert!(HAS_WAITED.swap(false, Ordering::Relaxed), "{event:?}");
    }
}

#[test]
fn event_may_exceed_the_http_size_limit() {
    let (_dir, mut db) = new_database();
    let tx = db.transaction().unwrap();
    let large = "x".repeat(outboxd_event::limits::EVENT_BYTES);
    order("order.scanned").data(&json!({ "page": large })).enqueue(&tx).unwrap();
}

/// Executes a statement the way a program with another driver would.
fn execute(conn: &Connection, statement: &Statement) -> usize {
    let values = statement.values.iter().map(|value| match value {
        Value::Null => rusqlite::types::Value::Null,
        Value::Integer(number) => (*number).into(),
        Value::Text(text) => text.clone().into(),
    });
    conn.execute(statement.sql, rusqlite::params_from_iter(values)).unwrap()
}

#[test]
fn statement_writes_the_same_row_as_enqueue() {
    const ROW: &str = "SELECT json_array(event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
        schema_version, payload_json, headers_json, available_at > created_at) FROM outbox_events";
    let at = UNIX_EPOCH + Duration::from_millis(1_796_126_400_250);
    let event = order("order.placed").version(3).id("e").occurred_at(at).header("tenant", "a").data(&json!({"c": 1}));
    for event in [event.clone(), event.not_before(SystemTime::now() + Duration::from_secs(3_600))] {
        let (_a, mut one) = new_database();
        let (_b, other) = new_database();
        let tx = one.transaction().unwrap();
        event.enqueue(&tx).unwrap();
        assert_eq!(execute(&other, &event.statement().unwrap()), 1);
        assert_eq!(texts(&tx, ROW), texts(&other, ROW));
        assert_eq!(execute(&other, &event.statement().unwrap()), 0, "an identical event is a no-op");
    }
}

#[test]
fn statement_without_a_version_gets_one_assigned() {
    let (_dir, db) = new_database();
    for _ in 0..2 {
        execute(&db, &order("order.paid").data(&json!({"cents": 5})).header("tenant", "a").statement().unwrap());
    }
    let columns = "SELECT aggregate_version || headers_json || json_extract(payload_json, '$.data') FROM outbox_events";
    assert_eq!(texts(&db, columns), [r#"1{"tenant":"a"}{"cents":5}"#, r#"2{"tenant":"a"}{"cents":5}"#]);
    let late = order("order.paid").occurred_at(SystemTime::now()).statement();
    assert!(matches!(late, Err(EnqueueError::Invalid(_))));
    assert!(matches!(order("").statement(), Err(EnqueueError::Invalid(_))));
}

#[test]
fn event_of_a_handler_keeps_its_id_and_is_written_once() {
    let (_dir, mut db) = new_database();
    let tx = db.transaction().unwrap();
    let cause = derived_ids::Cause { own_source: "billing", inbox: "", source: "shop", event_id: "e1" };
    let run = || derived_ids::during(cause, || order("order.billed").enqueue(&tx).unwrap());
    let first = run();
    assert_eq!(run(), Receipt { is_new: false, ..first });
    let explicit = derived_ids::during(cause, || order("order.billed").id("own").enqueue(&tx).unwrap());
    assert_eq!((&*explicit.event_id, explicit.aggregate_version), ("own", 2));
    assert!(order("order.billed").enqueue(&tx).unwrap().is_new);
}
