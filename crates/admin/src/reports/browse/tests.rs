//! Tests the dashboard's queries against a database file.

use super::*;
use outboxd_relay::webhook::operations::discard_everywhere;
use outboxd_store::outbox::operations;

const NOW: Millis = 1_800_000_000_000;
const LONG_LIMIT: Duration = Duration::from_secs(10);

/// Creates two aggregates: `a` has a failed event that blocks two others, and `b` has one pending event.
fn outbox() -> (tempfile::TempDir, Connection) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.db");
    outboxd_setup::init(&path, "test", false).unwrap();
    let conn = Connection::open(&path).unwrap();
    for (id, aggregate, version) in [("a1", "a", 1), ("a2", "a", 2), ("a3", "a", 3), ("b1", "b", 1)] {
        conn.execute(
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                schema_version, payload_json, headers_json) VALUES (?1, 'asset', ?2, ?3, 'asset.moved', 1, '{\"secret\":1}',
                '{\"k\":\"v\"}')",
            (id, aggregate, version),
        )
        .unwrap();
    }
    conn.execute("UPDATE outbox_events SET status = 'failed', last_error = 'too large' WHERE event_id = 'a1'", [])
        .unwrap();
    (dir, conn)
}

#[test]
fn failed_event_and_blocked_events_refer_to_each_other() {
    let (_dir, conn) = outbox();
    let filter = EventFilter { status: Some(StatusFilter::Failed), ..EventFilter::default() };
    let found = list(&conn, &filter, 10, LONG_LIMIT, NOW).unwrap();
    assert_eq!(found.next, None);
    let shown: Vec<_> = found.events.iter().map(|e| (e.line.event_id.as_str(), e.waiting)).collect();
    assert_eq!(shown, [("a1", 2)]);
    let behind = |id| event_at(&conn, id, None, NOW).unwrap().unwrap().behind.map(|b| (b.event_id, b.status));
    assert_eq!(behind("a3"), Some(("a1".into(), EventStatus::Failed)));
    assert_eq!((behind("a1"), behind("b1")), (None, None));
    conn.execute("UPDATE outbox_events SET holds = 0 WHERE event_id = 'a1'", []).unwrap();
    assert_eq!(list(&conn, &filter, 10, LONG_LIMIT, NOW).unwrap().events[0].waiting, 0);
    assert_eq!(behind("a3"), Some(("a2".into(), EventStatus::Pending)));
}

/// Repeats a search until it is complete. Returns the event IDs and the number of searches.
fn search_all(conn: &Connection, mut filter: EventFilter, time_limit: Duration) -> (Vec<String>, u32) {
    let mut ids = Vec::new();
    let mut searches = 0;
    loop {
        let found = list(conn, &filter, 10, time_limit, NOW).unwrap();
        ids.extend(found.events.into_iter().map(|event| event.line.event_id));
        searches += 1;
        let Some(next) = found.next else { return (ids, searches) };
        filter.after = Some(next.seq);
    }
}

fn insert_many(conn: &Connection) {
    conn.execute_batch(
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version,
            payload_json)
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 40000)
        SELECT 'n' || i, 'many', i % 2, i, 'many.made', 1, '{}' FROM n",
    )
    .unwrap();
}

#[test]
fn search_stops_at_the_time_limit_and_resumes() {
    let (_dir, conn) = outbox();
    insert_many(&conn);
    let filter = EventFilter { event_types: vec!["asset.moved".into()], ..EventFilter::default() };
    let ended = list(&conn, &filter, 10, Duration::ZERO, NOW).unwrap();
    assert!(
        ended.events.is_empty() && ended.next.is_some_and(|next| next.seq > 30_000),
        "the search starts with the newest event"
    );
    let (ids, searches) = search_all(&conn, filter.clone(), Duration::from_micros(200));
    assert_eq!(ids, ["b1", "a3", "a2", "a1"]);
    assert!(searches > 1);
    assert_eq!(search_all(&conn, filter, LONG_LIMIT), (ids, 1));
}

#[test]
fn failed_event_is_listed_once_its_blocked_events_are_counted() {
    let (_dir, conn) = outbox();
    insert_many(&conn);
    conn.execute_batch(
        "DELETE FROM outbox_events WHERE aggregate_type = 'asset';
        UPDATE outbox_events SET status = iif(aggregate_version < 3, 'failed', 'published')",
    )
    .unwrap();
    let filter = EventFilter { status: Some(StatusFilter::Failed), ..EventFilter::default() };
    // Scanning the 20,000 later events of each aggregate exceeds the time limit.
    let (ids, searches) = search_all(&conn, filter.clone(), Duration::from_millis(1));
    assert_eq!(ids, ["n1", "n2"]);
    assert!(searches > 1);
    assert_eq!(search_all(&conn, filter, LONG_LIMIT), (ids, 1));
}

#[test]
fn only_the_payload_query_returns_payloads() {
    let (_dir, mut conn) = outbox();
    let shown = serde_json::to_string(&event_at(&conn, "b1", None, NOW).unwrap()).unwrap();
    assert!(shown.contains("\"payload_bytes\":12") && !shown.contains("secret"), "{shown}");
    let carried = payload(&conn, "b1", NOW).unwrap().unwrap();
    assert_eq!((carried.payload.as_str(), carried.headers.as_deref()), ("{\"secret\":1}", Some("{\"k\":\"v\"}")));
    assert!(event_at(&conn, "b2", None, NOW).unwrap().is_none() && payload(&conn, "b2", NOW).unwrap().is_none());
    let tx = conn.transaction().unwrap();
    operations::retry(&tx, "uid 0", &["a1".into()]).unwrap();
    discard_everywhere(&tx, "uid 7", &["a2".into()], "made in error", false).unwrap();
    tx.commit().unwrap();
    let changes = audit_entries(&conn, 10).unwrap();
    let entries: Vec<_> = changes.iter().map(|c| (c.verb.as_str(), c.target.as_str(), c.detail.as_str())).collect();
    assert_eq!(entries, [("events discard", "a2", "made in error"), ("events retry", "a1", "1 event")]);
    let operated = event_at(&conn, "a1", None, NOW).unwrap().unwrap().operated;
    assert_eq!(operated.iter().map(|c| c.actor.as_str()).collect::<Vec<_>>(), ["uid 0"]);
}

fn ids(lines: Vec<EventSummary>) -> Vec<String> {
    lines.into_iter().map(|line| line.event_id).collect()
}

fn of_types(patterns: &[&str]) -> EventFilter {
    EventFilter { event_types: patterns.iter().map(|&pattern| pattern.into()).collect(), ..EventFilter::default() }
}

#[test]
fn types_are_selected_by_patterns() {
    let (_dir, conn) = outbox();
    conn.execute_batch(
        "DELETE FROM outbox_events WHERE event_id = 'b1';
        INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version,
            payload_json) VALUES ('b1', 'order', 'b', 1, 'order.line.added', 1, '{}')",
    )
    .unwrap();
    let found = |patterns| ids(find(&conn, &of_types(patterns), 9).unwrap());
    assert_eq!(found(&["order.*"]), ["b1"]);
    assert_eq!(found(&["*.moved", "order.line.added"]), ["b1", "a3", "a2", "a1"]);
    assert_eq!(found(&["order", "Order.*", "order.%", "asset.move?"]), [""; 0]);
    let counted = counts(&conn, &of_types(&["asset.*"]), LONG_LIMIT).unwrap();
    assert_eq!((counted.states.pending.count, counted.states.failed.count, counted.types.len()), (2, 1, 2));
}

#[test]
fn event_is_found_by_its_seq() {
    let (_dir, conn) = outbox();
    let by_seq = |seq| details(&conn, EventRef::Seq(seq), NOW).unwrap();
    assert_eq!(by_seq(4).unwrap(), details(&conn, "b1", NOW).unwrap().unwrap());
    assert_eq!((by_seq(5), details(&conn, "4", NOW).unwrap()), (None, None));
}

#[test]
fn following_the_outbox_passes_events_that_do_not_match() {
    let (_dir, conn) = outbox();
    let of_b = EventFilter { aggregate: Some(("asset".into(), "b".into())), ..EventFilter::default() };
    let follow = |after| newer(&conn, &of_b, after, 3).map(|(lines, last)| (ids(lines), last)).unwrap();
    assert_eq!(follow(0), (vec![], 3));
    assert_eq!(follow(3), (vec!["b1".to_owned()], 4));
    assert_eq!(follow(4), (vec![], 4));
}

/// Adds `events` failed events of the aggregate `c`.
fn add_failed(conn: &Connection, events: usize) {
    const SQL: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1)
        INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version,
            payload_json) SELECT 'c' || i, 'asset', 'c', i, 'asset.moved', 1, '{}' FROM n";
    conn.execute(SQL, [events as i64]).unwrap();
    conn.execute("UPDATE outbox_events SET status = 'failed', last_error = 'no' WHERE aggregate_id = 'c'", []).unwrap();
}

#[test]
fn pages_have_the_events_of_one_search_apart_from_those_that_have_changed() {
    let (_dir, conn) = outbox();
    add_failed(&conn, pages::PAGE + 2);
    let failed = EventFilter { status: Some(StatusFilter::Failed), ..EventFilter::default() };
    let of_c = EventFilter { aggregate: Some(("asset".into(), "c".into())), ..EventFilter::default() };
    let rest = |mut pages: EventPages| {
        let mut events = Vec::new();
        while !pages.is_finished() {
            events.extend(pages.read(&conn).unwrap());
        }
        events
    };
    for filter in [EventFilter::default(), failed.clone(), of_c] {
        for limit in [0, 2, pages::PAGE + 1, 2 * pages::PAGE] {
            let listed = rest(EventPages::new(&conn, filter.clone(), limit).unwrap());
            assert!(listed == find(&conn, &filter, limit as u32).unwrap(), "{filter:?}, {limit}");
        }
    }

    let mut pages = EventPages::new(&conn, failed, usize::MAX).unwrap();
    assert_eq!(pages.read(&conn).unwrap().len(), pages::PAGE);
    conn.execute("UPDATE outbox_events SET status = 'pending' WHERE event_id = 'c5001'", []).unwrap();
    assert_eq!(Vec::from_iter(rest(pages).into_iter().map(|event| event.event_id)), ["c5000", "c5002"]);
}

#[test]
fn limit_counts_only_the_events_with_the_subject() {
    let (_dir, conn) = outbox();
    let template =
        outboxd_event::jetstream::subject::SubjectTemplate::parse("e.{source}.{aggregate_id}.{schema_version}");
    let subject = SubjectFilter { pattern: "e.shop.a.1".into(), template: template.unwrap(), source: "shop".into() };
    let found = find(&conn, &EventFilter { subject: Some(subject), ..EventFilter::default() }, 2).unwrap();
    assert_eq!(Vec::from_iter(found.into_iter().map(|event| event.event_id)), ["a3", "a2"]);
}
