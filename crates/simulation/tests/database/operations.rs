//! Operator queries and commands: statistics, lists, retry, discard, pause, retention, check, backup and uninstall.

use std::cell::Cell;
use std::path::PathBuf;
use std::time::Duration;

use outboxd_admin::maintenance::check::{self, Level};
use outboxd_admin::maintenance::retention::{self, RetentionClass};
use outboxd_admin::maintenance::{migrate, uninstall};
use outboxd_admin::reports::browse::{self, EventFilter, StatusFilter};
use outboxd_admin::reports::statistics;
use outboxd_event::time;
use outboxd_relay::webhook::operations::discard_everywhere;
use outboxd_setup::backup;
use outboxd_store::outbox::{lease, operations, pause};
use outboxd_store::schema;
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_store::sqlite::error::{Result, StoreError};
use rusqlite::{Connection, Transaction, params};

use crate::own_records::INBOX_HAS_RUN;
use crate::support::{ids, in_transaction, new_outbox};

/// 2026-10-07 01:20:00 UTC.
const NOW: i64 = 1_791_336_000_000;

struct TestDb {
    dir: tempfile::TempDir,
    path: PathBuf,
    conn: Connection,
}

fn new_database() -> TestDb {
    let (dir, path) = new_outbox();
    let conn = connection::open(&path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
    TestDb { dir, path, conn }
}

impl TestDb {
    /// Inserts an event of `aggregate` that was created `age` seconds before [`NOW`].
    fn event(&self, id: &str, aggregate: &str, version: i64, age: i64) {
        let at = time::format_stored(NOW - age * 1_000);
        self.conn
            .execute(
                "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                    schema_version, payload_json, created_at, available_at) VALUES (?1, 'asset', ?2, ?3, 'asset.made', 1, ?4, ?5, ?5)",
                params![id, aggregate, version, format!("{{\"id\":\"{id}\"}}"), at],
            )
            .unwrap();
    }

    fn run(&self, sql: &str) {
        self.conn.execute_batch(sql).unwrap();
    }

    fn fail(&self, id: &str) {
        self.run(&format!("UPDATE outbox_events SET status = 'failed', last_error = 'boom', attempt_count = 10, failing_since = 5 WHERE event_id = '{id}'"));
    }

    fn publish(&self, id: &str, seq: i64) {
        let at = time::format_stored(NOW - 1_000);
        self.run(&format!(
            "UPDATE outbox_events SET status = 'published', stream = 'EVENTS', stream_seq = {seq}, published_at = '{at}' WHERE event_id = '{id}'"
        ));
    }

    fn write<T>(&mut self, job: impl FnOnce(&Transaction<'_>) -> Result<T>) -> Result<T> {
        in_transaction(&self.conn, job)
    }

    fn text(&self, sql: &str) -> String {
        self.conn.query_row(sql, [], |r| r.get(0)).unwrap_or_else(|e| panic!("{sql}: {e}"))
    }

    fn number(&self, sql: &str) -> i64 {
        self.conn.query_row(sql, [], |r| r.get(0)).unwrap_or_else(|e| panic!("{sql}: {e}"))
    }
}

#[test]
fn counts_match_the_rows() {
    let db = new_database();
    assert_eq!(
        statistics::counts(&db.conn, NOW).unwrap(),
        statistics::Counts { source: "test".into(), ..Default::default() }
    );
    for (id, aggregate, version, age) in
        [("a1", "a", 1, 90), ("a2", "a", 2, 80), ("b1", "b", 1, 70), ("c1", "c", 1, 60), ("d1", "d", 1, 50)]
    {
        db.event(id, aggregate, version, age);
    }
    db.fail("a1");
    db.fail("c1");
    db.publish("d1", 1);
    // The application may add columns with any name.
    db.run("ALTER TABLE outbox_events ADD COLUMN t; ALTER TABLE outbox_events ADD COLUMN i");
    // Row 3 is retried while the previous lease still covers row 2.
    db.run(&format!(
        "INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, seqs)
         VALUES (1, 0, 0, {live}, '2-3'), (1, 0, 0, {live}, '3'), (1, 1, 0, {NOW}, '4')",
        live = NOW + 1
    ));
    db.run("INSERT INTO outboxd_inbox_position (durable, stream, stream_created, settled_seq, processed, duplicates) VALUES ('x', 's', 'c', 1, 5, 2), ('y', 's', 'c', 1, 3, 0);
        INSERT INTO inbox_events (subject, payload, state) VALUES ('s', 'p', 'dead'), ('s', 'p', 'stored'), ('s', 'p', 'done')");
    let counts = statistics::counts(&db.conn, NOW).unwrap();
    assert_eq!((counts.outbox.pending, counts.outbox.failed, counts.leased), (2, 2, 2));
    assert_eq!(counts.outbox.held_aggregates, 1, "c has nothing behind its failed event");
    assert_eq!(counts.outbox.oldest_pending_age_seconds, 70.0, "a waits behind its failed event");
    assert_eq!((counts.inbox.processed, counts.inbox.duplicates, counts.inbox.dead, counts.inbox_stored), (8, 2, 1, 1));
    assert_eq!(statistics::count_published(&db.conn).unwrap(), 1);
    db.run("UPDATE outbox_events SET holds = 0");
    let counts = statistics::counts(&db.conn, NOW).unwrap();
    assert_eq!((counts.outbox.held_aggregates, counts.outbox.oldest_pending_age_seconds), (0, 80.0));
}

#[test]
fn retries_are_counted_among_the_first_pending_events() {
    let db = new_database();
    let retries = || statistics::counts(&db.conn, NOW).unwrap().retries.map_or(0, |retries| retries.events);
    db.run(
        "WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers LIMIT 10001)
         INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
            schema_version, payload_json) SELECT n, 'asset', n, 1, 'asset.made', 1, '{}' FROM numbers",
    );
    db.run("UPDATE outbox_events SET attempt_count = 1, failing_since = 5 WHERE seq >= 10000");
    assert_eq!(retries(), 1);
    db.publish("1", 1);
    assert_eq!(retries(), 2, "exactly as many pending events as the limit");
    db.publish("2", 2);
    assert_eq!(retries(), 2, "fewer than the limit");
}

#[test]
fn oldest_pending_age_counts_only_due_events() {
    let db = new_database();
    let age = || statistics::counts(&db.conn, NOW).unwrap().outbox.oldest_pending_age_seconds;
    let at = |seconds: i64| time::format_stored(NOW + seconds * 1_000);
    db.event("later", "a", 1, 500);
    db.run(&format!("UPDATE outbox_events SET available_at = '{}'", at(3600)));
    assert_eq!(age(), 0.0, "scheduled for later");
    db.event("retried", "b", 1, 400);
    db.run(&format!("UPDATE outbox_events SET available_at = '{}' WHERE event_id = 'retried'", at(-10)));
    assert_eq!(age(), 10.0, "due since its retry time");
    db.run("UPDATE outbox_events SET attempt_count = 'many' WHERE event_id = 'retried'");
    assert_eq!(age(), 10.0, "an invalid attempt count is read as zero");
    db.event("plain", "c", 1, 30);
    assert_eq!(age(), 30.0);
    db.run("UPDATE outbox_events SET available_at = '2026-10-07T03:19:40+02:00' WHERE event_id = 'later'");
    assert_eq!(age(), 30.0);
    db.run("UPDATE outbox_events SET available_at = '2026-10-07T03:19:20+02:00' WHERE event_id = 'later'");
    assert_eq!(age(), 40.0, "a time with an offset");
    db.run("DROP TRIGGER outboxd_time_update");
    db.run("UPDATE outbox_events SET available_at = 'soon', created_at = 'once' WHERE event_id = 'later'");
    assert!(age() > 1e9, "an invalid time counts as long past");
}

#[test]
fn events_behind_a_retry_are_not_late_and_do_not_hide_a_later_outage() {
    let db = new_database();
    let age = || statistics::counts(&db.conn, NOW).unwrap().outbox.oldest_pending_age_seconds;
    db.event("poison", "a", 1, 300);
    db.event("behind", "a", 2, 290);
    let tried = |seconds: i64| {
        let at = time::format_stored(NOW + seconds * 1_000);
        db.run(&format!("UPDATE outbox_events SET attempt_count = 3, available_at = '{at}' WHERE event_id = 'poison'"));
    };
    tried(20);
    assert_eq!(age(), 0.0);
    tried(-2);
    assert_eq!(age(), 2.0, "due for its next attempt");
    db.event("other", "b", 1, 40);
    assert_eq!(age(), 40.0);
    db.fail("poison");
    assert_eq!(age(), 40.0);
}

#[test]
fn retried_event_does_not_hide_other_aggregates_with_non_utf8_ids() {
    let db = new_database();
    for (id, aggregate, age) in [("poison", "61ff", 300), ("late", "62ff", 40)] {
        let at = time::format_stored(NOW - age * 1_000);
        db.run(&format!(
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                schema_version, payload_json, created_at, available_at)
             VALUES ('{id}', 'asset', CAST(x'{aggregate}' AS TEXT), 1, 'asset.made', 1, '{{}}', '{at}', '{at}')"
        ));
    }
    let next = time::format_stored(NOW + 20_000);
    db.run(&format!("UPDATE outbox_events SET attempt_count = 3, available_at = '{next}' WHERE event_id = 'poison'"));
    assert_eq!(statistics::counts(&db.conn, NOW).unwrap().outbox.oldest_pending_age_seconds, 40.0);
}

#[test]
fn many_blocked_events_do_not_hide_a_late_one() {
    let db = new_database();
    db.event("poison", "a", 1, 300);
    db.fail("poison");
    let at = time::format_stored(NOW - 200_000);
    db.run(&format!("WITH RECURSIVE n(i) AS (SELECT 2 UNION ALL SELECT i + 1 FROM n WHERE i < 12000)
        INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version,
            payload_json, created_at, available_at)
        SELECT 'e' || i, 'asset', 'a', i, 'asset.made', 1, '{{}}', '{at}', '{at}' FROM n"));
    db.event("late", "z", 1, 25);
    assert_eq!(statistics::counts(&db.conn, NOW).unwrap().outbox.oldest_pending_age_seconds, 25.0);
}

/// Returns the work of a job in hundreds of SQLite's instructions.
fn work_of(conn: &rusqlite::Connection, job: impl FnOnce()) -> usize {
    let work = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let counter = work.clone();
    let count = move || counter.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == usize::MAX;
    conn.progress_handler(100, Some(count)).unwrap();
    job();
    conn.progress_handler(0, None::<fn() -> bool>).unwrap();
    work.load(std::sync::atomic::Ordering::Relaxed)
}

#[test]
fn blocked_backlog_and_dead_letters_are_read_once() {
    let db = new_database();
    db.event("poison", "a", 1, 300);
    db.run("WITH RECURSIVE n(i) AS (SELECT 2 UNION ALL SELECT i + 1 FROM n WHERE i < 12000)
        INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version,
            payload_json, created_at, available_at)
        SELECT 'e' || i, 'asset', 'a', i, 'asset.made', 1, '{}', '2020-01-01', '2020-01-01' FROM n");
    let mut cache = statistics::CountsCache::default();
    let mut work = || work_of(&db.conn, || drop(cache.counts(&db.conn, NOW).unwrap()));
    let unblocked = work();
    db.fail("poison");
    let [first, second] = [work(), work()];
    assert!(second < unblocked * 11 / 10 && first > unblocked * 3 / 2, "{unblocked}, {first}, {second}");

    db.run("INSERT INTO inbox_events (subject, payload, state) SELECT 's', '', 'dead' FROM outbox_events");
    let [first, second] = [work(), work()].map(|work| work - unblocked);
    assert!(second < first / 3, "{first}, {second}");
    db.run(
        "DELETE FROM inbox_events WHERE id = 1; INSERT INTO inbox_events (subject, headers_json, payload, state)
        VALUES ('s', '{}', '', 'dead')",
    );
    let inbox = cache.counts(&db.conn, NOW).unwrap().inbox;
    assert_eq!((inbox.dead, inbox.emptied), (12_000, 1));
}

#[test]
fn resumed_search_finds_the_same_age_as_a_new_one() {
    let db = new_database();
    let mut cache = statistics::CountsCache::default();
    let mut random = 7_u64;
    let mut below = |limit: i64| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) as i64 % limit
    };
    let mut ages = std::collections::BTreeSet::new();
    for step in 1..1_500 {
        let now = NOW + step * 1_000;
        let later = time::format_stored(now + below(20) * 1_000);
        let status = if below(4) == 0 { "failed" } else { "pending" };
        let offset = below(4);
        let row = format!(
            "seq = (SELECT seq FROM outbox_events WHERE status = '{status}' ORDER BY seq LIMIT 1 OFFSET {offset})"
        );
        let set = |columns: &str| db.run(&format!("UPDATE outbox_events SET {columns} WHERE {row}"));
        match below(12) {
            0..=2 => db.event(&format!("e{step}"), ["a", "b", "c"][below(3) as usize], step, -step),
            3 => set("status = 'failed', last_error = 'no'"),
            4 => set("status = 'pending', attempt_count = 0, available_at = created_at"),
            5 => set(&format!("available_at = '{later}'")),
            // The relay's own backoff, which no trigger logs.
            6 => set(&format!("available_at = '{later}', attempt_count = 1, failing_since = 'new'")),
            7..=9 => set("status = 'published', failing_since = NULL"),
            10 => db.run(&format!("DELETE FROM outbox_events WHERE {row}")),
            _ => db.run(&format!("UPDATE outbox_events SET status = 'pending' WHERE seq = {}", below(step) + 1)),
        }
        db.run("UPDATE outbox_events SET failing_since = 5 WHERE failing_since = 'new'");
        let resumed = cache.counts(&db.conn, now).unwrap().outbox;
        assert_eq!(resumed, statistics::counts(&db.conn, now).unwrap().outbox, "step {step}");
        ages.insert(resumed.oldest_pending_age_seconds as i64);
    }
    assert!(ages.contains(&0) && ages.len() > 20, "{ages:?}");
}

#[test]
fn pending_bytes_are_exact_for_a_short_backlog_and_estimated_for_a_long_one() {
    let db = new_database();
    let insert = |from: u32, to: u32, bytes: &str| {
        db.run(&format!("WITH RECURSIVE n(i) AS (SELECT {from} UNION ALL SELECT i + 1 FROM n WHERE i < {to})
            INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version, payload_json)
            SELECT 'e' || i, 'asset', 'a' || i, 1, 'asset.made', 1, json_quote(printf('%.*c', {bytes} - 2, 'x')) FROM n"));
        statistics::counts(&db.conn, NOW).unwrap().outbox.pending_bytes
    };
    insert(1, 900, "100");
    assert_eq!(insert(901, 910, "100000"), 1_090_000);
    assert_eq!(insert(911, 2_000, "100"), 1_199_000);
    let all = insert(2_001, 4_000, "100");
    assert!((1_399_000 / 2..1_399_000 * 2).contains(&all), "{all}");
}

#[test]
fn many_scheduled_events_do_not_hide_a_due_one() {
    let db = new_database();
    db.run("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 12000)
        INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version, payload_json, available_at)
        SELECT 'e' || i, 'asset', 'a' || i, 1, 'asset.made', 1, '{}', '2099-01-01 00:00:00' FROM n");
    db.event("due", "z", 1, 25);
    assert_eq!(statistics::counts(&db.conn, NOW).unwrap().outbox.oldest_pending_age_seconds, 25.0);
}

#[test]
fn lists_apply_every_filter() {
    let db = new_database();
    for (id, aggregate, version, age) in
        [("a1", "a", 1, 90), ("a2", "a", 2, 80), ("b1", "b", 1, 70), ("c1", "c", 1, 60)]
    {
        db.event(id, aggregate, version, age);
    }
    db.fail("a1");
    db.publish("c1", 7);
    db.run(
        "UPDATE outbox_events SET status = 'failed' WHERE event_id = 'b1';
        UPDATE outbox_events SET event_type = 'asset.lost' WHERE event_id = 'b1';
        UPDATE outbox_events SET status = 'pending' WHERE event_id = 'b1'",
    );
    let list = |filter: EventFilter, limit| -> Vec<String> {
        browse::find(&db.conn, &filter, limit).unwrap().into_iter().map(|l| l.event_id).collect()
    };
    let status = |status| EventFilter { status: Some(status), ..EventFilter::default() };
    assert_eq!(list(EventFilter::default(), 9), ["c1", "b1", "a2", "a1"]);
    assert_eq!(list(EventFilter::default(), 2), ["c1", "b1"]);
    assert_eq!(list(status(StatusFilter::Pending), 9), ["a2", "b1"]);
    assert_eq!(list(status(StatusFilter::Failed), 9), ["a1"]);
    assert_eq!(list(status(StatusFilter::Published), 9), ["c1"]);
    assert_eq!(
        list(EventFilter { aggregate: Some(("asset".into(), "a".into())), ..EventFilter::default() }, 9),
        ["a2", "a1"]
    );
    assert_eq!(list(EventFilter { event_types: vec!["asset.lost".into()], ..EventFilter::default() }, 9), ["b1"]);
    assert_eq!(list(EventFilter { created_before: Some(NOW - 75_000), ..EventFilter::default() }, 9), ["a2", "a1"]);
    assert_eq!(
        list(
            EventFilter {
                status: Some(StatusFilter::Pending),
                event_types: vec!["asset.lost".into()],
                ..EventFilter::default()
            },
            9
        ),
        ["b1"]
    );
    assert_eq!(list(EventFilter { created_since: Some(NOW - 75_000), ..EventFilter::default() }, 9), ["c1", "b1"]);
}

#[test]
fn time_range_search_is_paginated() {
    const MINUTE: i64 = 60;
    let db = new_database();
    db.run("BEGIN");
    for age in (0..200).rev() {
        db.event(&format!("e{age}"), &format!("a{age}"), 1, age * 10 * MINUTE);
    }
    db.run("COMMIT");
    // Retention and rollbacks leave gaps in `seq`.
    db.run("DELETE FROM outbox_events WHERE seq BETWEEN 120 AND 150");
    let ago = |minutes: i64| Some(NOW - minutes * MINUTE * 1_000);
    for status in [None, Some(StatusFilter::Pending)] {
        let mut filter =
            EventFilter { status, created_since: ago(1_005), created_before: ago(955), ..EventFilter::default() };
        let mut pages = Vec::new();
        loop {
            let page = browse::find(&db.conn, &filter, 2).unwrap();
            let Some(last) = page.last() else { break };
            filter.after = Some(last.seq);
            pages.push(page.into_iter().map(|line| line.event_id).collect::<Vec<_>>());
        }
        let mut expected = vec![vec!["e96", "e97"], vec!["e98", "e99"], vec!["e100"]];
        if filter.status.is_some() {
            expected = vec![vec!["e100", "e99"], vec!["e98", "e97"], vec!["e96"]];
        }
        assert_eq!(pages, expected);
    }
}

#[test]
fn interrupted_search_finds_each_event_once_even_if_the_clock_jumped() {
    let db = new_database();
    db.run("BEGIN");
    for i in 0..200 {
        // The creation times are not monotonic.
        db.event(&format!("e{i}"), if i % 3 == 0 { "a" } else { "b" }, i + 1, i * 77 % 200);
    }
    db.run(
        "UPDATE outbox_events SET status = 'failed' WHERE seq % 5 = 0;
        UPDATE outbox_events SET status = 'published' WHERE seq % 5 = 1;
        DELETE FROM outbox_events WHERE seq BETWEEN 120 AND 140;
        COMMIT",
    );
    let since = NOW - 150_000;
    let before = NOW - 50_000;
    let range =
        format!("created_at >= '{}' AND created_at < '{}'", time::format_stored(since), time::format_stored(before));
    for status in [None, Some(StatusFilter::Pending), Some(StatusFilter::Failed), Some(StatusFilter::Published)] {
        for aggregate in [None, Some("a")] {
            let order =
                if matches!(status, Some(StatusFilter::Pending | StatusFilter::Failed)) { "ASC" } else { "DESC" };
            let expected = db.text(&format!(
                "SELECT group_concat(event_id) FROM (SELECT event_id FROM outbox_events WHERE {range} AND status LIKE '{}'
                    AND aggregate_id LIKE '{}' ORDER BY +seq {order})",
                status.map_or("%".into(), |status| format!("{status:?}")),
                aggregate.unwrap_or("%")
            ));
            let mut filter = EventFilter {
                status,
                aggregate: aggregate.map(|id| ("asset".to_owned(), id.to_owned())),
                created_since: Some(since),
                created_before: Some(before),
                ..EventFilter::default()
            };
            let mut ids = Vec::new();
            loop {
                let found = browse::list(&db.conn, &filter, 10, Duration::ZERO, NOW).unwrap();
                ids.extend(found.events.into_iter().map(|event| event.line.event_id));
                let Some(next) = found.next else { break };
                filter.after = Some(next.seq);
            }
            assert_eq!(ids.join(","), expected, "{filter:?}");
        }
    }
}

#[test]
fn event_details_include_the_lease() {
    let db = new_database();
    db.event("a1", "a", 1, 90);
    assert_eq!(browse::details(&db.conn, "nobody", NOW).unwrap(), None);
    let event = browse::details(&db.conn, "a1", NOW).unwrap().unwrap();
    assert_eq!(
        (event.payload_json.as_str(), event.payload_is_blob, event.lease, event.crashes),
        ("{\"id\":\"a1\"}", false, None, 0)
    );
    db.run(&format!(
        "INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, seqs) VALUES (1, 0, 0, {}, '1-3');
         INSERT INTO outboxd_suspects (seq, crashes) VALUES (1, 2)",
        NOW + 1_000
    ));
    db.fail("a1");
    let event = browse::details(&db.conn, "a1", NOW).unwrap().unwrap();
    assert_eq!(
        (event.lease, event.lease_expires_at.as_deref(), event.crashes),
        (Some(1), Some("2026-10-07 01:20:01.000"), 2)
    );
    assert_eq!(
        (event.line.last_error.as_deref(), event.failing_since.as_deref()),
        (Some("boom"), Some("1970-01-01 00:00:00.005"))
    );
}

#[test]
fn open_lease_does_not_cover_a_much_later_event() {
    let db = new_database();
    db.event("a1", "a", 1, 90);
    db.event("b1", "b", 1, 60);
    db.run(&format!(
        "INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, seqs) VALUES (1, 0, {}, {}, '1+128')",
        NOW - 90_000,
        NOW + 1_000
    ));
    let lease = |id| browse::details(&db.conn, id, NOW).unwrap().unwrap().lease;
    assert_eq!((lease("a1"), lease("b1")), (Some(1), None));
    assert_eq!(statistics::counts(&db.conn, NOW).unwrap().leased, 1);
}

#[test]
fn retry_resets_attempts_and_is_audited() {
    let mut db = new_database();
    db.event("a1", "a", 1, 90);
    db.event("a2", "a", 2, 80);
    db.fail("a1");
    db.run("UPDATE outbox_events SET available_at = '2099-01-01 00:00:00', holds = 0 WHERE event_id = 'a1'");
    let dry = operations::would_retry(&db.conn, &ids(&["a1", "a1"])).unwrap();
    assert_eq!((dry.done.len(), db.number("SELECT count(*) FROM outboxd_audit")), (1, 0));
    assert_eq!(db.text("SELECT status FROM outbox_events WHERE event_id = 'a1'"), "failed");
    let changed = db.write(|tx| operations::retry(tx, "ann", &ids(&["a1", "a2", "a9"]))).unwrap();
    assert_eq!(changed.done, ["a1"]);
    assert_eq!(
        changed.left.iter().map(|(id, why)| format!("{id}: {why}")).collect::<Vec<_>>(),
        ["a2: it is pending, not failed", "a9: there is no such event"]
    );
    let clean = "SELECT count(*) FROM outbox_events WHERE event_id = 'a1' AND status = 'pending' AND attempt_count = 0
        AND available_at = created_at AND failing_since IS NULL AND last_error IS NULL AND holds = 1";
    assert_eq!(db.number(clean), 1);
    let trace = browse::audit_entries(&db.conn, 9).unwrap();
    assert_eq!(
        (trace.len(), trace[0].actor.as_str(), trace[0].verb.as_str(), trace[0].target.as_str()),
        (1, "ann", "events retry", "a1")
    );
    assert_eq!(db.number("SELECT count(*) FROM outboxd_touched WHERE aggregate_id = 'a'"), 1, "the relay is notified");
}

#[test]
fn discard_saves_the_payload_and_skips_events_that_may_be_stored() {
    let mut db = new_database();
    for (i, id) in ["e1", "e2", "e3", "e4", "e5", "e6"].into_iter().enumerate() {
        db.event(id, "a", i as i64 + 1, 90);
    }
    db.fail("e1");
    db.publish("e4", 9);
    db.run(&format!(
        "INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, seqs) VALUES (1, 0, 0, {}, '{}'), (1, 0, 0, {}, '3')",
        NOW + 1,
        lease::format_ranges(&[2]),
        NOW
    ));
    db.run("INSERT INTO outboxd_suspects (seq, floor) VALUES (5, 7), (6, -1)");
    assert!(db.write(|tx| discard_everywhere(tx, "ann", &ids(&["e1"]), " ", false)).is_err(), "without a reason");
    let all = ids(&["e1", "e2", "e3", "e4", "e5", "e6", "e9", "e1"]);
    let why = |changed: &operations::OperationResult| -> Vec<(String, bool)> {
        changed.left.iter().map(|(id, why)| (id.clone(), why.contains("the relay is publishing it"))).collect()
    };
    let relay = outboxd_store::sqlite::lock_file::LeaderLock::try_acquire(&db.path).unwrap();
    let left = operations::would_discard(&db.conn, &all, true).unwrap();
    let named =
        |ids: &[(&str, bool)]| ids.iter().map(|(id, in_flight)| ((*id).to_owned(), *in_flight)).collect::<Vec<_>>();
    let in_flight = named(&[("e2", true), ("e3", true), ("e9", false)]);
    assert_eq!(why(&left), in_flight, "regardless of when their lease expires");
    drop(relay);
    let dry = operations::would_discard(&db.conn, &all, false).unwrap();
    let changed = db.write(|tx| discard_everywhere(tx, "ann", &all, "poison", false)).unwrap();
    assert_eq!(dry, changed);
    assert_eq!(changed.done, ["e1", "e6"], "a replay with a new id cannot be in the stream yet");
    assert_eq!(why(&changed), named(&[("e2", false), ("e3", false), ("e4", false), ("e5", false), ("e9", false)]));
    assert!(changed.left[3].1.contains("may already be in the stream"), "{changed:?}");
    let anyway = operations::would_discard(&db.conn, &all, true).unwrap();
    assert_eq!(
        anyway.done,
        ["e2", "e3", "e4", "e5"],
        "including a published event, whose version may cause a conflict"
    );
    assert_eq!(db.number("SELECT count(*) FROM outbox_events"), 4);
    let trace = db.text("SELECT detail FROM outboxd_audit WHERE target = 'e1'");
    let detail: serde_json::Value = serde_json::from_str(&trace).unwrap();
    assert_eq!((detail["reason"].as_str(), detail["payload_json"].as_str()), (Some("poison"), Some("{\"id\":\"e1\"}")));
}

#[test]
fn event_in_another_encoding_can_be_discarded() {
    let mut db = new_database();
    db.run(
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version,
             payload_json) VALUES ('e1', 'asset', 'a', 1, 'asset.made', 1, CAST(x'7b226e223a224dfc6c6c6572227d' AS TEXT))",
    );
    let changed = db.write(|tx| discard_everywhere(tx, "ann", &ids(&["e1"]), "Latin-1", false)).unwrap();
    assert_eq!(changed.done, ["e1"]);
    assert!(db.text("SELECT detail FROM outboxd_audit WHERE target = 'e1'").contains("M\u{fffd}ller"));
}

#[test]
fn pause_lasts_until_it_expires_or_is_resumed() {
    let mut db = new_database();
    let until = |db: &TestDb, now| statistics::counts(&db.conn, now).unwrap().paused_until;
    assert_eq!(until(&db, NOW), None);
    let short = db.write(|tx| pause::begin(tx, "ann", NOW, Some(10))).unwrap();
    assert_eq!((until(&db, NOW), until(&db, NOW + 10)), (Some(NOW + 10), None));
    let endless = db.write(|tx| pause::begin(tx, "ann", NOW, None)).unwrap();
    assert_eq!(until(&db, NOW), Some(i64::MAX));
    db.write(|tx| pause::expire(tx, short)).unwrap();
    assert_eq!(pause::read(&db.conn).unwrap(), Some(endless), "a new pause has started");
    assert!(db.write(|tx| pause::resume(tx, "ann")).unwrap());
    assert!(!db.write(|tx| pause::resume(tx, "ann")).unwrap(), "resuming twice changes nothing");
    assert_eq!(until(&db, NOW), None);
    let verbs: Vec<String> = browse::audit_entries(&db.conn, 9).unwrap().into_iter().map(|a| a.verb).collect();
    assert_eq!(verbs, ["resume", "pause", "pause"]);
}

#[test]
fn recently_published_old_event_does_not_end_the_retention_scan() {
    let db = new_database();
    let old = time::format_stored(NOW - 10_000);
    for (seq, id) in (1..).zip(["failed", "retried", "old", "new"]) {
        db.event(id, id, 1, if id == "new" { 0 } else { 100 });
        if id != "failed" {
            db.publish(id, seq);
        }
    }
    db.run(&format!("UPDATE outbox_events SET published_at = '{old}' WHERE event_id = 'old'"));
    let chunk = |after| retention::find_expired(&db.conn, RetentionClass::Published, NOW - 5_000, after, 2).unwrap();
    assert!(chunk(0).ids.is_empty() && chunk(0).more, "the chunk is empty, but the scan continues");
    assert_eq!((chunk(2).ids, chunk(3).more), (vec![3], false));
}

#[test]
fn retention_deletes_only_old_verifiable_events() {
    let db = new_database();
    let old = time::format_stored(NOW - 10_000);
    for (i, id) in ["old", "unproven", "failed", "pending", "kept", "young"].into_iter().enumerate() {
        db.event(id, id, 1, 100);
        if !matches!(id, "failed" | "pending") {
            db.publish(id, i as i64 + 1);
            if id != "young" {
                db.run(&format!("UPDATE outbox_events SET published_at = '{old}' WHERE event_id = '{id}'"));
            }
        }
    }
    db.fail("failed");
    db.run(
        "UPDATE outbox_events SET stream_seq = NULL WHERE event_id = 'unproven';
        CREATE TABLE notes (event TEXT REFERENCES outbox_events (event_id)); INSERT INTO notes VALUES ('kept')",
    );
    db.run(&format!(
        "{INBOX_HAS_RUN};
         INSERT INTO processed_events VALUES ('p1', '{old}Z'), ('p2', '{young}Z'), ('p3', 'once'), ('p4', '{old}');
         INSERT INTO inbox_events (subject, payload, state, done_at) VALUES ('s', 'p', 'done', '{old}'), ('s', 'p', 'dead', '{old}'), ('s', 'p', 'stored', NULL), ('s', 'p', 'done', '{young}');
         INSERT INTO outboxd_audit (at, actor, verb, target) VALUES ('{old}', 'a', 'v', 't'), ('{young}', 'a', 'v', 't')",
        young = time::format_stored(NOW)
    ));
    let before: Vec<(RetentionClass, i64)> = RetentionClass::ALL.into_iter().map(|c| (c, NOW - 5_000)).collect();
    let pauses = Cell::new(0);
    let removed = retention::prune(&db.path, &before, "ann", |_| pauses.set(pauses.get() + 1)).unwrap();
    assert_eq!(removed, [("outbox_events", 1), ("processed_events", 1), ("inbox_events", 1), ("outboxd_audit", 1)]);
    // There is one transaction per table. `kept` is checked in a second one if the first was slow.
    assert!((4..=5).contains(&pauses.get()), "{pauses:?}");
    assert_eq!(
        db.text("SELECT group_concat(event_id) FROM (SELECT event_id FROM outbox_events ORDER BY seq)"),
        "unproven,failed,pending,kept,young"
    );
    assert_eq!(db.text("SELECT group_concat(event_id) FROM processed_events"), "p2,p3,p4");
    assert_eq!(
        retention::prune(&db.path, &before, "ann", |_| ()).unwrap().iter().map(|(_, n)| n).sum::<u64>(),
        0,
        "nothing more the second time"
    );
}

#[test]
fn retention_trusts_a_forward_clock_jump_after_a_day_and_a_correction_immediately() {
    const DAY: i64 = 86_400_000;
    const AHEAD: i64 = NOW + 365 * DAY;
    let mut db = new_database();
    let mut start = |wall| db.write(|tx| retention::record_start(tx, wall, None)).unwrap();
    assert_eq!([start(NOW), start(NOW + DAY)], [NOW, NOW]);
    // An operator who investigates restarts the daemon repeatedly.
    assert_eq!([AHEAD, AHEAD + 5, AHEAD - 5].map(&mut start), [NOW + DAY; 3]);
    assert_eq!(start(NOW + DAY + 9), NOW + DAY, "the clock was corrected");
    assert_eq!([start(AHEAD), start(AHEAD + DAY)], [NOW + DAY + 9, AHEAD], "the jump has persisted");
    // The daemon runs for a month.
    let later = AHEAD + 30 * DAY;
    db.write(|tx| retention::record_start(tx, later, Some(later))).unwrap();
    let next = db.write(|tx| retention::record_start(tx, later + 9, None)).unwrap();
    assert_eq!(next, later, "a restart does not delay retention");
}

#[test]
fn recent_dedupe_record_is_kept_despite_an_application_column_named_rowid() {
    let db = new_database();
    db.run(&format!(
        "{INBOX_HAS_RUN}; DROP TABLE processed_events;
         CREATE TABLE processed_events (event_id TEXT PRIMARY KEY, processed_at TEXT, rowid INTEGER);
         INSERT INTO processed_events VALUES ('old', '{old}Z', 7), ('young', '{young}Z', 7)",
        old = time::format_stored(NOW - 10_000),
        young = time::format_stored(NOW)
    ));
    let removed = retention::prune(&db.path, &[(RetentionClass::Processed, NOW - 5_000)], "ann", |_| ()).unwrap();
    assert_eq!(removed, [("processed_events", 1)]);
    assert_eq!(db.text("SELECT event_id FROM processed_events"), "young");
}

#[test]
fn deferred_foreign_key_keeps_only_the_referenced_event() {
    let db = new_database();
    for (seq, id) in (1..).zip(["before", "kept", "behind"]) {
        db.event(id, id, 1, 100);
        db.publish(id, seq);
    }
    db.run(
        "CREATE TABLE mails (event TEXT REFERENCES outbox_events (event_id) DEFERRABLE INITIALLY DEFERRED);
         INSERT INTO mails VALUES ('kept')",
    );
    let removed = retention::prune(&db.path, &[(RetentionClass::Published, NOW)], "ann", |_| ()).unwrap();
    assert_eq!(removed, [("outbox_events", 2)]);
    assert_eq!(db.text("SELECT group_concat(event_id) FROM outbox_events"), "kept");
}

#[test]
fn retention_scans_in_chunks_and_stops_at_recent_rows() {
    let mut db = new_database();
    db.run(&format!("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
        INSERT INTO outboxd_audit (at, actor, verb, target) SELECT CASE WHEN i <= 450 THEN '{}' ELSE '{}' END, 'a', 'v', 't' FROM n", time::format_stored(NOW - 10_000), time::format_stored(NOW)));
    let mut cursor = 0;
    let mut pieces = 0;
    let mut gone = 0;
    loop {
        let found = retention::find_expired(&db.conn, RetentionClass::Audit, NOW - 5_000, cursor, 100).unwrap();
        cursor = found.cursor;
        pieces += 1;
        // Transactions are limited by time, not by row count.
        let mut ids = &found.ids[..];
        while !ids.is_empty() {
            let ready = retention::prefetch(&db.conn, RetentionClass::Audit, ids).unwrap();
            let removed = db.write(|tx| retention::delete(tx, RetentionClass::Audit, &ids[..ready])).unwrap();
            gone += removed.deleted;
            ids = &ids[removed.processed..];
        }
        if !found.more {
            break;
        }
    }
    assert_eq!((gone, pieces, db.number("SELECT count(*) FROM outboxd_audit")), (450, 6, 550));
}

#[test]
fn check_reports_problems() {
    let db = new_database();
    db.event("e1", "a", 1, 10);
    // This trigger fires only after an INSERT, despite its name and body.
    db.run("CREATE TRIGGER update_sums AFTER INSERT\nON outbox_events BEGIN DELETE FROM outboxd_meta WHERE 0; END");
    let findings = check::check(&db.path).unwrap();
    assert!(findings.iter().all(|f| f.level == Level::Ok), "{findings:?}");
    db.run(
        "UPDATE outbox_events SET status = 'failed'; DROP TRIGGER outboxd_guard_insert; DROP INDEX outboxd_inbox_state",
    );
    db.run("UPDATE sqlite_sequence SET seq = 0 WHERE name = 'outbox_events'");
    let findings = check::check(&db.path).unwrap();
    let bad: Vec<&str> = findings.iter().filter(|f| f.level == Level::Fail).map(|f| f.check).collect();
    assert_eq!(bad, ["schema", "failure reasons", "seq"]);
    let schema = &findings.iter().find(|f| f.check == "schema").unwrap().detail;
    assert!(schema.contains("outboxd_guard_insert is missing") && schema.contains("outboxd_inbox_state"), "{schema}");
}

#[test]
fn a_migrated_file_passes_the_check() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db");
    let columns = outboxd_store::schema::ddl::CLASSIC_COLUMNS
        .map(|c| if c == "event_id" { "event_id TEXT PRIMARY KEY NOT NULL".into() } else { format!("{c} TEXT") });
    Connection::open(&path)
        .unwrap()
        .execute_batch(&format!("CREATE TABLE outbox_events ({})", columns.join(", ")))
        .unwrap();
    migrate::migrate(&path, &migrate::MigrateOptions::default()).unwrap();
    let findings = check::check(&path).unwrap();
    assert!(findings.iter().all(|f| f.level == Level::Ok), "{findings:?}");
}

#[test]
fn backup_is_consistent_during_a_write_and_never_overwrites() {
    let db = new_database();
    db.event("e1", "a", 1, 10);
    let copy = db.dir.path().join("copy of today.db");
    // A writer has an open transaction.
    let other = Connection::open(&db.path).unwrap();
    other.execute_batch("BEGIN IMMEDIATE; INSERT INTO outboxd_meta VALUES ('x', 'not committed')").unwrap();
    let made = backup::backup(&db.path, &copy).unwrap();
    assert_eq!((made.events, made.bytes > 0), (1, true));
    let opened = Connection::open(&copy).unwrap();
    schema::require_current(&opened, &copy).unwrap();
    assert!(!opened.prepare("SELECT 1 FROM outboxd_meta WHERE key = 'x'").unwrap().exists([]).unwrap());
    assert!(backup::backup(&db.path, &copy).unwrap_err().to_string().contains("already exists"));
    let nowhere = db.dir.path().join("no/such/folder/x.db");
    assert!(backup::backup(&db.path, &nowhere).is_err());
    let left: Vec<String> = std::fs::read_dir(db.dir.path())
        .unwrap()
        .map(|e| e.unwrap().file_name().into_string().unwrap())
        .filter(|n| n.contains("part"))
        .collect();
    assert_eq!(left, [] as [String; 0]);
}

#[test]
fn uninstall_lists_and_then_removes_our_objects() {
    let db = new_database();
    db.run("CREATE TABLE business (id INTEGER PRIMARY KEY); INSERT INTO business VALUES (1)");
    schema::create_assets(&db.conn).unwrap();
    db.run(schema::ddl::ASSET_VERSIONS.sql);
    db.event("e1", "a", 1, 10);
    let plan = uninstall::uninstall(&db.path, false, false).unwrap();
    assert!(!plan.done && plan.unpublished == 1 && plan.removes.iter().any(|(_, n)| n == "assets"), "{plan:?}");
    let error = uninstall::uninstall(&db.path, true, false).unwrap_err();
    assert!(matches!(&error, StoreError::Refused(why) if why.contains("1 event is not published")), "{error}");
    db.run("CREATE TRIGGER made AFTER INSERT ON business BEGIN DELETE FROM outbox_events WHERE 0; END");
    assert!(
        uninstall::uninstall(&db.path, true, true).unwrap_err().to_string().contains("the trigger made on business")
    );
    db.run("DROP TRIGGER made");
    assert!(uninstall::uninstall(&db.path, true, true).unwrap().done);
    assert_eq!(db.text("SELECT group_concat(name) FROM sqlite_master WHERE name NOT LIKE 'sqlite_%'"), "business");
    assert_eq!(schema::inspect(&db.conn).unwrap(), schema::SchemaLayout::Empty);
}

#[test]
fn uninstall_recognizes_our_outbox_view_and_is_blocked_by_its_dependents() {
    let db = new_database();
    let refusal = || uninstall::uninstall(&db.path, true, true).unwrap_err().to_string();
    db.run("CREATE VIEW outbox AS SELECT event_id FROM outbox_events");
    assert!(refusal().contains("the view outbox reads the outbox"), "{}", refusal());
    db.run("DROP VIEW outbox");
    migrate::migrate(&db.path, &migrate::MigrateOptions { debezium: true, ..Default::default() }).unwrap();
    db.run("CREATE TABLE business (id INTEGER PRIMARY KEY);
        CREATE TRIGGER made AFTER INSERT ON business BEGIN INSERT INTO outbox (id, aggregatetype, aggregateid, type, payload)
        VALUES ('b' || NEW.id, 'business', NEW.id, 'business.made', '{}'); END");
    assert!(refusal().contains("the trigger made uses outbox;"), "{}", refusal());
    db.run("DROP TRIGGER made");
    // The user tried the example and dropped its table.
    schema::create_assets(&db.conn).unwrap();
    db.run("DROP TABLE assets");
    assert!(uninstall::uninstall(&db.path, true, true).unwrap().done);
    assert_eq!(db.text("SELECT group_concat(name) FROM sqlite_master WHERE name NOT LIKE 'sqlite_%'"), "business");
}

#[test]
fn uninstall_after_a_conversion_leaves_a_working_classic_outbox() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db");
    let conn = Connection::open(&path).unwrap();
    conn.execute_batch("CREATE TABLE outbox_events (event_id TEXT PRIMARY KEY NOT NULL, aggregate_type TEXT NOT NULL, aggregate_id TEXT NOT NULL,
        aggregate_version INTEGER NOT NULL, event_type TEXT NOT NULL, schema_version INTEGER NOT NULL, payload_json TEXT NOT NULL, status TEXT NOT NULL DEFAULT 'pending',
        attempt_count INTEGER NOT NULL DEFAULT 0, available_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP, created_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP,
        published_at TEXT, last_error TEXT, UNIQUE (aggregate_type, aggregate_id, aggregate_version));
        CREATE VIEW waiting AS SELECT * FROM outbox_events").unwrap();
    let insert = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version, payload_json) VALUES (?1, 'a', ?1, 1, 't', 1, '{}')";
    conn.execute(insert, ["e1"]).unwrap();
    drop(conn);
    migrate::migrate(&path, &migrate::MigrateOptions { debezium: true, ..Default::default() }).unwrap();
    assert!(uninstall::uninstall(&path, true, true).unwrap().done);
    let conn = Connection::open(&path).unwrap();
    conn.execute(insert, ["e2"]).unwrap();
    let rest: Vec<String> = conn
        .prepare("SELECT name FROM sqlite_master WHERE name NOT LIKE 'sqlite_%' ORDER BY name")
        .unwrap()
        .query_map([], |r| r.get(0))
        .unwrap()
        .map(|r| r.unwrap())
        .collect();
    assert_eq!(rest, ["idx_outbox_delivery", "outbox_events", "processed_events", "waiting"]);
    assert_eq!(conn.query_row("SELECT count(*) FROM waiting", [], |r| r.get::<_, i64>(0)).unwrap(), 2);
    drop(conn);
    // The outbox can be converted again and keeps its `seq` values.
    let again = migrate::migrate(&path, &migrate::MigrateOptions::default()).unwrap();
    assert_eq!(again.plan.unwrap().rows, 2);
    assert!(check::check(&path).unwrap().iter().all(|f| f.level == Level::Ok));
    let conn = Connection::open(&path).unwrap();
    conn.execute(insert, ["e3"]).unwrap();
    assert_eq!(
        conn.query_row("SELECT group_concat(seq) FROM outbox_events", [], |r| r.get::<_, String>(0)).unwrap(),
        "1,2,3"
    );
}
