//! What an operator sees and changes: counts, lists, retry, discard, pause, retention, check, backup, uninstall.

use std::cell::Cell;
use std::path::PathBuf;
use std::time::Duration;

use outboxd_core::event::time;
use outboxd_core::maintenance;
use outboxd_core::maintenance::backup;
use outboxd_core::maintenance::browse;
use outboxd_core::maintenance::check::{self, Level};
use outboxd_core::maintenance::migrate;
use outboxd_core::maintenance::retention::{self, RetentionClass};
use outboxd_core::maintenance::statistics::{self, EventFilter};
use outboxd_core::maintenance::uninstall;
use outboxd_core::outbox::{lease, operations, pause};
use outboxd_core::schema;
use outboxd_core::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_core::sqlite::error::{Result, StoreError};
use rusqlite::{Connection, Transaction, TransactionBehavior, params};

/// 2026-10-07 01:20:00 UTC.
const NOW: i64 = 1_791_336_000_000;

struct File {
    dir: tempfile::TempDir,
    path: PathBuf,
    conn: Connection,
}

fn fresh() -> File {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db");
    maintenance::init(&path, "test", false).unwrap();
    let conn = connection::open(&path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
    File { dir, path, conn }
}

impl File {
    /// An event of `aggregate` at a version, created `age` seconds before [`NOW`].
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
        let tx = self.conn.transaction_with_behavior(TransactionBehavior::Immediate).unwrap();
        let answer = job(&tx)?;
        tx.commit().unwrap();
        Ok(answer)
    }

    fn text(&self, sql: &str) -> String {
        self.conn.query_row(sql, [], |r| r.get(0)).unwrap_or_else(|e| panic!("{sql}: {e}"))
    }

    fn number(&self, sql: &str) -> i64 {
        self.conn.query_row(sql, [], |r| r.get(0)).unwrap_or_else(|e| panic!("{sql}: {e}"))
    }
}

fn ids(ids: &[&str]) -> Vec<String> {
    ids.iter().map(|s| (*s).to_owned()).collect()
}

#[test]
fn counts_are_those_of_the_rows() {
    let file = fresh();
    assert_eq!(
        statistics::counts(&file.conn, NOW).unwrap(),
        statistics::Counts { source: "test".into(), ..Default::default() }
    );
    for (id, aggregate, version, age) in
        [("a1", "a", 1, 90), ("a2", "a", 2, 80), ("b1", "b", 1, 70), ("c1", "c", 1, 60), ("d1", "d", 1, 50)]
    {
        file.event(id, aggregate, version, age);
    }
    file.fail("a1");
    file.fail("c1");
    file.publish("d1", 1);
    // the application may have columns of its own, whatever their names are
    file.run("ALTER TABLE outbox_events ADD COLUMN t; ALTER TABLE outbox_events ADD COLUMN i");
    // 3 is tried again while the lease before still stands for 2
    file.run(&format!(
        "INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, seqs)
         VALUES (1, 0, 0, {live}, '2-3'), (1, 0, 0, {live}, '3'), (1, 1, 0, {NOW}, '4')",
        live = NOW + 1
    ));
    file.run("INSERT INTO outboxd_inbox_position (durable, stream, stream_created, settled_seq, processed, duplicates) VALUES ('x', 's', 'c', 1, 5, 2), ('y', 's', 'c', 1, 3, 0);
        INSERT INTO inbox_events (subject, payload, state) VALUES ('s', 'p', 'dead'), ('s', 'p', 'stored'), ('s', 'p', 'done')");
    let counts = statistics::counts(&file.conn, NOW).unwrap();
    assert_eq!((counts.outbox.pending, counts.outbox.failed, counts.leased), (2, 2, 2));
    assert_eq!(counts.outbox.held_aggregates, 1, "c has nothing behind its failed event");
    assert_eq!(counts.outbox.oldest_pending_age_seconds, 70.0, "a waits behind its failed event");
    assert_eq!((counts.inbox.processed, counts.inbox.duplicates, counts.inbox.dead, counts.inbox_stored), (8, 2, 1, 1));
    assert_eq!(statistics::count_published(&file.conn).unwrap(), 1);
    file.run("UPDATE outbox_events SET holds = 0");
    let counts = statistics::counts(&file.conn, NOW).unwrap();
    assert_eq!((counts.outbox.held_aggregates, counts.outbox.oldest_pending_age_seconds), (0, 80.0));
}

#[test]
fn the_oldest_age_is_that_of_an_event_that_is_due() {
    let file = fresh();
    let age = || statistics::counts(&file.conn, NOW).unwrap().outbox.oldest_pending_age_seconds;
    let at = |seconds: i64| time::format_stored(NOW + seconds * 1_000);
    file.event("later", "a", 1, 500);
    file.run(&format!("UPDATE outbox_events SET available_at = '{}'", at(3600)));
    assert_eq!(age(), 0.0, "scheduled for later");
    file.event("retried", "b", 1, 400);
    file.run(&format!("UPDATE outbox_events SET available_at = '{}' WHERE event_id = 'retried'", at(-10)));
    assert_eq!(age(), 10.0, "due since its retry time");
    file.run("UPDATE outbox_events SET attempt_count = 'many' WHERE event_id = 'retried'");
    assert_eq!(age(), 10.0, "a count that cannot be read is none");
    file.event("plain", "c", 1, 30);
    assert_eq!(age(), 30.0);
    file.run("UPDATE outbox_events SET available_at = '2026-10-07T03:19:40+02:00' WHERE event_id = 'later'");
    assert_eq!(age(), 30.0);
    file.run("UPDATE outbox_events SET available_at = '2026-10-07T03:19:20+02:00' WHERE event_id = 'later'");
    assert_eq!(age(), 40.0, "an instant with an offset");
    file.run("DROP TRIGGER outboxd_time_update");
    file.run("UPDATE outbox_events SET available_at = 'soon', created_at = 'once' WHERE event_id = 'later'");
    assert!(age() > 1e9, "a time that cannot be read is long past");
}

#[test]
fn behind_an_event_that_is_tried_again_nothing_is_late_and_the_next_outage_shows() {
    let file = fresh();
    let age = || statistics::counts(&file.conn, NOW).unwrap().outbox.oldest_pending_age_seconds;
    file.event("poison", "a", 1, 300);
    file.event("behind", "a", 2, 290);
    let tried = |seconds: i64| {
        let at = time::format_stored(NOW + seconds * 1_000);
        file.run(&format!(
            "UPDATE outbox_events SET attempt_count = 3, available_at = '{at}' WHERE event_id = 'poison'"
        ));
    };
    tried(20);
    assert_eq!(age(), 0.0);
    tried(-2);
    assert_eq!(age(), 2.0, "due for its next try");
    file.event("other", "b", 1, 40);
    assert_eq!(age(), 40.0);
    file.fail("poison");
    assert_eq!(age(), 40.0);
}

#[test]
fn an_event_that_is_tried_again_hides_none_of_another_aggregate_also_where_ids_are_not_utf8() {
    let file = fresh();
    for (id, aggregate, age) in [("poison", "61ff", 300), ("late", "62ff", 40)] {
        let at = time::format_stored(NOW - age * 1_000);
        file.run(&format!(
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                schema_version, payload_json, created_at, available_at)
             VALUES ('{id}', 'asset', CAST(x'{aggregate}' AS TEXT), 1, 'asset.made', 1, '{{}}', '{at}', '{at}')"
        ));
    }
    let next = time::format_stored(NOW + 20_000);
    file.run(&format!("UPDATE outbox_events SET attempt_count = 3, available_at = '{next}' WHERE event_id = 'poison'"));
    assert_eq!(statistics::counts(&file.conn, NOW).unwrap().outbox.oldest_pending_age_seconds, 40.0);
}

#[test]
fn many_held_events_at_the_head_do_not_hide_the_one_that_is_late() {
    let file = fresh();
    file.event("poison", "a", 1, 300);
    file.fail("poison");
    let at = time::format_stored(NOW - 200_000);
    file.run(&format!("WITH RECURSIVE n(i) AS (SELECT 2 UNION ALL SELECT i + 1 FROM n WHERE i < 12000)
        INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version,
            payload_json, created_at, available_at)
        SELECT 'e' || i, 'asset', 'a', i, 'asset.made', 1, '{{}}', '{at}', '{at}' FROM n"));
    file.event("late", "z", 1, 25);
    assert_eq!(statistics::counts(&file.conn, NOW).unwrap().outbox.oldest_pending_age_seconds, 25.0);
}

#[test]
fn pending_bytes_are_exact_however_sizes_are_mixed_and_of_a_long_backlog_an_estimate() {
    let file = fresh();
    let insert = |from: u32, to: u32, bytes: &str| {
        file.run(&format!("WITH RECURSIVE n(i) AS (SELECT {from} UNION ALL SELECT i + 1 FROM n WHERE i < {to})
            INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version, payload_json)
            SELECT 'e' || i, 'asset', 'a' || i, 1, 'asset.made', 1, json_quote(printf('%.*c', {bytes} - 2, 'x')) FROM n"));
        statistics::counts(&file.conn, NOW).unwrap().outbox.pending_bytes
    };
    insert(1, 900, "100");
    assert_eq!(insert(901, 910, "100000"), 1_090_000);
    assert_eq!(insert(911, 2_000, "100"), 1_199_000);
    let all = insert(2_001, 4_000, "100");
    assert!((1_399_000 / 2..1_399_000 * 2).contains(&all), "{all}");
}

#[test]
fn many_scheduled_events_at_the_head_do_not_hide_the_one_that_is_due() {
    let file = fresh();
    file.run("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 12000)
        INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version, payload_json, available_at)
        SELECT 'e' || i, 'asset', 'a' || i, 1, 'asset.made', 1, '{}', '2099-01-01 00:00:00' FROM n");
    file.event("due", "z", 1, 25);
    assert_eq!(statistics::counts(&file.conn, NOW).unwrap().outbox.oldest_pending_age_seconds, 25.0);
}

#[test]
fn lists_are_narrowed_by_every_filter() {
    let file = fresh();
    for (id, aggregate, version, age) in
        [("a1", "a", 1, 90), ("a2", "a", 2, 80), ("b1", "b", 1, 70), ("c1", "c", 1, 60)]
    {
        file.event(id, aggregate, version, age);
    }
    file.fail("a1");
    file.publish("c1", 7);
    file.run(
        "UPDATE outbox_events SET status = 'failed' WHERE event_id = 'b1';
        UPDATE outbox_events SET event_type = 'asset.lost' WHERE event_id = 'b1';
        UPDATE outbox_events SET status = 'pending' WHERE event_id = 'b1'",
    );
    let list = |filter: EventFilter, limit| -> Vec<String> {
        statistics::list(&file.conn, &filter, limit).unwrap().into_iter().map(|l| l.event_id).collect()
    };
    let status = |s: &str| EventFilter { status: Some(s.into()), ..EventFilter::default() };
    assert_eq!(list(EventFilter::default(), 9), ["c1", "b1", "a2", "a1"]);
    assert_eq!(list(EventFilter::default(), 2), ["c1", "b1"]);
    assert_eq!(list(status("pending"), 9), ["a2", "b1"]);
    assert_eq!(list(status("failed"), 9), ["a1"]);
    assert_eq!(list(status("published"), 9), ["c1"]);
    assert_eq!(
        list(EventFilter { aggregate: Some(("asset".into(), "a".into())), ..EventFilter::default() }, 9),
        ["a2", "a1"]
    );
    assert_eq!(list(EventFilter { event_type: Some("asset.lost".into()), ..EventFilter::default() }, 9), ["b1"]);
    assert_eq!(list(EventFilter { created_before: Some(NOW - 75_000), ..EventFilter::default() }, 9), ["a2", "a1"]);
    assert_eq!(
        list(
            EventFilter {
                status: Some("pending".into()),
                event_type: Some("asset.lost".into()),
                ..EventFilter::default()
            },
            9
        ),
        ["b1"]
    );
    assert_eq!(list(EventFilter { created_since: Some(NOW - 75_000), ..EventFilter::default() }, 9), ["c1", "b1"]);
}

#[test]
fn events_of_any_time_are_found_page_by_page() {
    const MINUTE: i64 = 60;
    let file = fresh();
    file.run("BEGIN");
    for age in (0..200).rev() {
        file.event(&format!("e{age}"), &format!("a{age}"), 1, age * 10 * MINUTE);
    }
    file.run("COMMIT");
    // numbers with gaps, as retention and rollbacks leave them
    file.run("DELETE FROM outbox_events WHERE seq BETWEEN 120 AND 150");
    let ago = |minutes: i64| Some(NOW - minutes * MINUTE * 1_000);
    for status in [None, Some("pending".to_owned())] {
        let mut filter =
            EventFilter { status, created_since: ago(1_005), created_before: ago(955), ..EventFilter::default() };
        let mut pages = Vec::new();
        loop {
            let page = statistics::list(&file.conn, &filter, 2).unwrap();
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
fn a_search_that_is_ended_at_every_event_finds_each_one_once_also_after_the_clock_was_set_back() {
    let file = fresh();
    file.run("BEGIN");
    for i in 0..200 {
        // the times jump to and fro
        file.event(&format!("e{i}"), if i % 3 == 0 { "a" } else { "b" }, i + 1, i * 77 % 200);
    }
    file.run(
        "UPDATE outbox_events SET status = 'failed' WHERE seq % 5 = 0;
        UPDATE outbox_events SET status = 'published' WHERE seq % 5 = 1;
        DELETE FROM outbox_events WHERE seq BETWEEN 120 AND 140;
        COMMIT",
    );
    let (since, before) = (NOW - 150_000, NOW - 50_000);
    let range =
        format!("created_at >= '{}' AND created_at < '{}'", time::format_stored(since), time::format_stored(before));
    for status in [None, Some("pending"), Some("failed"), Some("published")] {
        for aggregate in [None, Some("a")] {
            let order = if matches!(status, Some("pending" | "failed")) { "ASC" } else { "DESC" };
            let expected = file.text(&format!(
                "SELECT group_concat(event_id) FROM (SELECT event_id FROM outbox_events WHERE {range} AND status LIKE '{}'
                    AND aggregate_id LIKE '{}' ORDER BY +seq {order})",
                status.unwrap_or("%"),
                aggregate.unwrap_or("%")
            ));
            let mut filter = EventFilter {
                status: status.map(str::to_owned),
                aggregate: aggregate.map(|id| ("asset".to_owned(), id.to_owned())),
                created_since: Some(since),
                created_before: Some(before),
                ..EventFilter::default()
            };
            let mut ids = Vec::new();
            loop {
                let found = browse::list(&file.conn, &filter, 10, Duration::ZERO, NOW).unwrap();
                ids.extend(found.events.into_iter().map(|event| event.line.event_id));
                let Some(next) = found.next else { break };
                filter.after = Some(next.seq);
            }
            assert_eq!(ids.join(","), expected, "{filter:?}");
        }
    }
}

#[test]
fn an_event_is_shown_whole_with_its_lease() {
    let file = fresh();
    file.event("a1", "a", 1, 90);
    assert_eq!(statistics::event_details(&file.conn, "nobody", NOW).unwrap(), None);
    let event = statistics::event_details(&file.conn, "a1", NOW).unwrap().unwrap();
    assert_eq!(
        (event.payload_json.as_str(), event.payload_is_blob, event.lease, event.crashes),
        ("{\"id\":\"a1\"}", false, None, 0)
    );
    file.run(&format!(
        "INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, seqs) VALUES (1, 0, 0, {}, '1-3');
         INSERT INTO outboxd_suspects (seq, crashes) VALUES (1, 2)",
        NOW + 1_000
    ));
    file.fail("a1");
    let event = statistics::event_details(&file.conn, "a1", NOW).unwrap().unwrap();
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
fn an_event_that_comes_long_after_an_open_lease_has_not_joined_it() {
    let file = fresh();
    file.event("a1", "a", 1, 90);
    file.event("b1", "b", 1, 60);
    file.run(&format!(
        "INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, seqs) VALUES (1, 0, {}, {}, '1+128')",
        NOW - 90_000,
        NOW + 1_000
    ));
    let lease = |id| statistics::event_details(&file.conn, id, NOW).unwrap().unwrap().lease;
    assert_eq!((lease("a1"), lease("b1")), (Some(1), None));
    assert_eq!(statistics::counts(&file.conn, NOW).unwrap().leased, 1);
}

#[test]
fn a_retry_gives_a_clean_start_and_leaves_a_trace() {
    let mut file = fresh();
    file.event("a1", "a", 1, 90);
    file.event("a2", "a", 2, 80);
    file.fail("a1");
    file.run("UPDATE outbox_events SET available_at = '2099-01-01 00:00:00', holds = 0 WHERE event_id = 'a1'");
    let dry = operations::would_retry(&file.conn, &ids(&["a1", "a1"])).unwrap();
    assert_eq!((dry.done.len(), file.number("SELECT count(*) FROM outboxd_audit")), (1, 0));
    assert_eq!(file.text("SELECT status FROM outbox_events WHERE event_id = 'a1'"), "failed");
    let changed = file.write(|tx| operations::retry(tx, "ann", &ids(&["a1", "a2", "a9"]))).unwrap();
    assert_eq!(changed.done, ["a1"]);
    assert_eq!(
        changed.left.iter().map(|(id, why)| format!("{id}: {why}")).collect::<Vec<_>>(),
        ["a2: it is pending, not failed", "a9: there is no such event"]
    );
    let clean = "SELECT count(*) FROM outbox_events WHERE event_id = 'a1' AND status = 'pending' AND attempt_count = 0
        AND available_at = created_at AND failing_since IS NULL AND last_error IS NULL AND holds = 1";
    assert_eq!(file.number(clean), 1);
    let trace = browse::audit_entries(&file.conn, 9).unwrap();
    assert_eq!(
        (trace.len(), trace[0].actor.as_str(), trace[0].verb.as_str(), trace[0].target.as_str()),
        (1, "ann", "events retry", "a1")
    );
    assert_eq!(file.number("SELECT count(*) FROM outboxd_touched WHERE aggregate_id = 'a'"), 1, "the relay is told");
}

#[test]
fn a_discard_keeps_the_payload_and_spares_what_may_be_stored() {
    let mut file = fresh();
    for (i, id) in ["e1", "e2", "e3", "e4", "e5", "e6"].into_iter().enumerate() {
        file.event(id, "a", i as i64 + 1, 90);
    }
    file.fail("e1");
    file.publish("e4", 9);
    file.run(&format!(
        "INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, seqs) VALUES (1, 0, 0, {}, '{}'), (1, 0, 0, {}, '3')",
        NOW + 1,
        lease::format_ranges(&[2]),
        NOW
    ));
    file.run("INSERT INTO outboxd_suspects (seq, floor) VALUES (5, 7), (6, -1)");
    assert!(file.write(|tx| operations::discard(tx, "ann", &ids(&["e1"]), " ", false)).is_err(), "without a reason");
    let all = ids(&["e1", "e2", "e3", "e4", "e5", "e6", "e9", "e1"]);
    let why = |changed: &operations::OperationResult| -> Vec<(String, bool)> {
        changed.left.iter().map(|(id, why)| (id.clone(), why.contains("the relay is publishing it"))).collect()
    };
    let relay = outboxd_core::sqlite::lock_file::LeaderLock::try_acquire(&file.path).unwrap();
    let left = operations::would_discard(&file.conn, &all, true).unwrap();
    let named = |ids: &[(&str, bool)]| ids.iter().map(|(id, in_hand)| ((*id).to_owned(), *in_hand)).collect::<Vec<_>>();
    let in_hand = named(&[("e2", true), ("e3", true), ("e9", false)]);
    assert_eq!(why(&left), in_hand, "whenever their lease runs out");
    drop(relay);
    let dry = operations::would_discard(&file.conn, &all, false).unwrap();
    let changed = file.write(|tx| operations::discard(tx, "ann", &all, "poison", false)).unwrap();
    assert_eq!(dry, changed);
    assert_eq!(changed.done, ["e1", "e6"], "a replay under a new id cannot be there yet");
    assert_eq!(why(&changed), named(&[("e2", false), ("e3", false), ("e4", false), ("e5", false), ("e9", false)]));
    assert!(changed.left[3].1.contains("may hold it already"), "{changed:?}");
    let anyway = operations::would_discard(&file.conn, &all, true).unwrap();
    assert_eq!(anyway.done, ["e2", "e3", "e4", "e5"], "also a published one, whose version may be in the way");
    assert_eq!(file.number("SELECT count(*) FROM outbox_events"), 4);
    let trace = file.text("SELECT detail FROM outboxd_audit WHERE target = 'e1'");
    let detail: serde_json::Value = serde_json::from_str(&trace).unwrap();
    assert_eq!((detail["reason"].as_str(), detail["payload_json"].as_str()), (Some("poison"), Some("{\"id\":\"e1\"}")));
}

#[test]
fn an_event_of_an_import_in_another_encoding_can_be_discarded() {
    let mut file = fresh();
    file.run(
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version,
             payload_json) VALUES ('e1', 'asset', 'a', 1, 'asset.made', 1, CAST(x'7b226e223a224dfc6c6c6572227d' AS TEXT))",
    );
    let changed = file.write(|tx| operations::discard(tx, "ann", &ids(&["e1"]), "Latin-1", false)).unwrap();
    assert_eq!(changed.done, ["e1"]);
    assert!(file.text("SELECT detail FROM outboxd_audit WHERE target = 'e1'").contains("M\u{fffd}ller"));
}

#[test]
fn a_pause_lasts_until_its_end_or_until_somebody_resumes() {
    let mut file = fresh();
    let until = |file: &File, now| statistics::counts(&file.conn, now).unwrap().paused_until;
    assert_eq!(until(&file, NOW), None);
    let short = file.write(|tx| pause::begin(tx, "ann", NOW, Some(10))).unwrap();
    assert_eq!((until(&file, NOW), until(&file, NOW + 10)), (Some(NOW + 10), None));
    let endless = file.write(|tx| pause::begin(tx, "ann", NOW, None)).unwrap();
    assert_eq!(until(&file, NOW), Some(i64::MAX));
    file.write(|tx| pause::expire(tx, short)).unwrap();
    assert_eq!(pause::read(&file.conn).unwrap(), Some(endless), "another one has begun");
    assert!(file.write(|tx| pause::resume(tx, "ann")).unwrap());
    assert!(!file.write(|tx| pause::resume(tx, "ann")).unwrap(), "again changes nothing");
    assert_eq!(until(&file, NOW), None);
    let verbs: Vec<String> = browse::audit_entries(&file.conn, 9).unwrap().into_iter().map(|a| a.verb).collect();
    assert_eq!(verbs, ["resume", "pause", "pause"]);
}

#[test]
fn a_late_publish_of_an_old_event_does_not_end_the_walk_over_old_ones() {
    let file = fresh();
    let old = time::format_stored(NOW - 10_000);
    for (seq, id) in (1..).zip(["failed", "retried", "old", "new"]) {
        file.event(id, id, 1, if id == "new" { 0 } else { 100 });
        if id != "failed" {
            file.publish(id, seq);
        }
    }
    file.run(&format!("UPDATE outbox_events SET published_at = '{old}' WHERE event_id = 'old'"));
    let piece = |after| retention::find_expired(&file.conn, RetentionClass::Published, NOW - 5_000, after, 2).unwrap();
    assert!(piece(0).ids.is_empty() && piece(0).more, "nothing to delete, and more behind it");
    assert_eq!((piece(2).ids, piece(3).more), (vec![3], false));
}

#[test]
fn retention_takes_only_what_is_old_and_proven() {
    let file = fresh();
    let old = time::format_stored(NOW - 10_000);
    for (i, id) in ["old", "unproven", "failed", "pending", "kept", "young"].into_iter().enumerate() {
        file.event(id, id, 1, 100);
        if !matches!(id, "failed" | "pending") {
            file.publish(id, i as i64 + 1);
            if id != "young" {
                file.run(&format!("UPDATE outbox_events SET published_at = '{old}' WHERE event_id = '{id}'"));
            }
        }
    }
    file.fail("failed");
    file.run(
        "UPDATE outbox_events SET stream_seq = NULL WHERE event_id = 'unproven';
        CREATE TABLE notes (event TEXT REFERENCES outbox_events (event_id)); INSERT INTO notes VALUES ('kept')",
    );
    file.run(&format!(
        "INSERT INTO processed_events VALUES ('p1', '{old}'), ('p2', '{young}'), ('p3', 'once');
         INSERT INTO inbox_events (subject, payload, state, done_at) VALUES ('s', 'p', 'done', '{old}'), ('s', 'p', 'dead', '{old}'), ('s', 'p', 'stored', NULL), ('s', 'p', 'done', '{young}');
         INSERT INTO outboxd_audit (at, actor, verb, target) VALUES ('{old}', 'a', 'v', 't'), ('{young}', 'a', 'v', 't')",
        young = time::format_stored(NOW)
    ));
    let before: Vec<(RetentionClass, i64)> = RetentionClass::ALL.into_iter().map(|c| (c, NOW - 5_000)).collect();
    let pauses = Cell::new(0);
    let removed = retention::prune(&file.path, &before, "ann", |_| pauses.set(pauses.get() + 1)).unwrap();
    assert_eq!(removed, [("outbox_events", 1), ("processed_events", 1), ("inbox_events", 1), ("outboxd_audit", 1)]);
    // one a table; `kept` is looked at in a second transaction where the first one took long
    assert!((4..=5).contains(&pauses.get()), "{pauses:?}");
    assert_eq!(
        file.text("SELECT group_concat(event_id) FROM (SELECT event_id FROM outbox_events ORDER BY seq)"),
        "unproven,failed,pending,kept,young"
    );
    assert_eq!(file.text("SELECT group_concat(event_id) FROM processed_events"), "p2,p3");
    assert_eq!(
        retention::prune(&file.path, &before, "ann", |_| ()).unwrap().iter().map(|(_, n)| n).sum::<u64>(),
        0,
        "nothing more the second time"
    );
}

#[test]
fn a_clock_that_is_ahead_at_a_start_is_believed_after_a_day_and_one_that_is_set_right_at_once() {
    const DAY: i64 = 86_400_000;
    const AHEAD: i64 = NOW + 365 * DAY;
    let mut file = fresh();
    let mut start = |wall| file.write(|tx| retention::record_start(tx, wall, None)).unwrap();
    assert_eq!([start(NOW), start(NOW + DAY)], [NOW, NOW]);
    // whoever looks for the reason starts it again and again
    assert_eq!([AHEAD, AHEAD + 5, AHEAD - 5].map(&mut start), [NOW + DAY; 3]);
    assert_eq!(start(NOW + DAY + 9), NOW + DAY, "it was set right");
    assert_eq!([start(AHEAD), start(AHEAD + DAY)], [NOW + DAY + 9, AHEAD], "it has stayed there");
    // a month of running
    let later = AHEAD + 30 * DAY;
    file.write(|tx| retention::record_start(tx, later, Some(later))).unwrap();
    let next = file.write(|tx| retention::record_start(tx, later + 9, None)).unwrap();
    assert_eq!(next, later, "a restart holds nothing up");
}

#[test]
fn a_young_dedupe_record_stays_whatever_the_application_has_in_a_column_named_rowid() {
    let file = fresh();
    file.run(&format!(
        "DROP TABLE processed_events;
         CREATE TABLE processed_events (event_id TEXT PRIMARY KEY, processed_at TEXT, rowid INTEGER);
         INSERT INTO processed_events VALUES ('old', '{old}', 7), ('young', '{young}', 7)",
        old = time::format_stored(NOW - 10_000),
        young = time::format_stored(NOW)
    ));
    let removed = retention::prune(&file.path, &[(RetentionClass::Processed, NOW - 5_000)], "ann", |_| ()).unwrap();
    assert_eq!(removed, [("processed_events", 1)]);
    assert_eq!(file.text("SELECT event_id FROM processed_events"), "young");
}

#[test]
fn a_reference_that_only_the_commit_checks_keeps_its_event_and_no_other() {
    let file = fresh();
    for (seq, id) in (1..).zip(["before", "kept", "behind"]) {
        file.event(id, id, 1, 100);
        file.publish(id, seq);
    }
    file.run(
        "CREATE TABLE mails (event TEXT REFERENCES outbox_events (event_id) DEFERRABLE INITIALLY DEFERRED);
         INSERT INTO mails VALUES ('kept')",
    );
    let removed = retention::prune(&file.path, &[(RetentionClass::Published, NOW)], "ann", |_| ()).unwrap();
    assert_eq!(removed, [("outbox_events", 2)]);
    assert_eq!(file.text("SELECT group_concat(event_id) FROM outbox_events"), "kept");
}

#[test]
fn a_walk_over_many_rows_goes_in_pieces_and_ends_at_the_young_ones() {
    let mut file = fresh();
    file.run(&format!("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
        INSERT INTO outboxd_audit (at, actor, verb, target) SELECT CASE WHEN i <= 450 THEN '{}' ELSE '{}' END, 'a', 'v', 't' FROM n", time::format_stored(NOW - 10_000), time::format_stored(NOW)));
    let (mut cursor, mut pieces, mut gone) = (0, 0, 0);
    loop {
        let found = retention::find_expired(&file.conn, RetentionClass::Audit, NOW - 5_000, cursor, 100).unwrap();
        cursor = found.cursor;
        pieces += 1;
        // a transaction ends after a time, not after so many rows
        let mut ids = &found.ids[..];
        while !ids.is_empty() {
            let ready = retention::prefetch(&file.conn, RetentionClass::Audit, ids).unwrap();
            let removed = file.write(|tx| retention::delete(tx, RetentionClass::Audit, &ids[..ready])).unwrap();
            gone += removed.deleted;
            ids = &ids[removed.processed..];
        }
        if !found.more {
            break;
        }
    }
    assert_eq!((gone, pieces, file.number("SELECT count(*) FROM outboxd_audit")), (450, 6, 550));
}

#[test]
fn a_check_finds_what_is_wrong() {
    let file = fresh();
    file.event("e1", "a", 1, 10);
    // it runs after an INSERT alone, whatever its name and its body say
    file.run("CREATE TRIGGER update_sums AFTER INSERT\nON outbox_events BEGIN DELETE FROM outboxd_meta WHERE 0; END");
    let findings = check::check(&file.path).unwrap();
    assert!(findings.iter().all(|f| f.level == Level::Ok), "{findings:?}");
    file.run(
        "UPDATE outbox_events SET status = 'failed'; DROP TRIGGER outboxd_guard_insert; DROP INDEX outboxd_inbox_state",
    );
    file.run("UPDATE sqlite_sequence SET seq = 0 WHERE name = 'outbox_events'");
    let findings = check::check(&file.path).unwrap();
    let bad: Vec<&str> = findings.iter().filter(|f| f.level == Level::Fail).map(|f| f.check).collect();
    assert_eq!(bad, ["schema", "failure reasons", "seq"]);
    let schema = &findings.iter().find(|f| f.check == "schema").unwrap().detail;
    assert!(schema.contains("outboxd_guard_insert is missing") && schema.contains("outboxd_inbox_state"), "{schema}");
}

#[test]
fn a_migrated_file_passes_the_check() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db");
    let columns = outboxd_core::schema::ddl::CLASSIC_COLUMNS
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
fn a_backup_is_whole_beside_a_writer_and_never_overwrites() {
    let file = fresh();
    file.event("e1", "a", 1, 10);
    let copy = file.dir.path().join("copy of today.db");
    // a writer in the middle of its transaction
    let other = Connection::open(&file.path).unwrap();
    other.execute_batch("BEGIN IMMEDIATE; INSERT INTO outboxd_meta VALUES ('x', 'not committed')").unwrap();
    let made = backup::backup(&file.path, &copy).unwrap();
    assert_eq!((made.events, made.bytes > 0), (1, true));
    let opened = Connection::open(&copy).unwrap();
    schema::require_current(&opened, &copy).unwrap();
    assert_eq!(schema::meta_get(&opened, "x").unwrap(), None);
    assert!(backup::backup(&file.path, &copy).unwrap_err().to_string().contains("exists already"));
    let nowhere = file.dir.path().join("no/such/folder/x.db");
    assert!(backup::backup(&file.path, &nowhere).is_err());
    let left: Vec<String> = std::fs::read_dir(file.dir.path())
        .unwrap()
        .map(|e| e.unwrap().file_name().into_string().unwrap())
        .filter(|n| n.contains("part"))
        .collect();
    assert_eq!(left, [] as [String; 0]);
}

#[test]
fn an_uninstall_lists_first_and_then_removes_what_was_made() {
    let file = fresh();
    file.run("CREATE TABLE business (id INTEGER PRIMARY KEY); INSERT INTO business VALUES (1)");
    schema::create_assets(&file.conn).unwrap();
    file.run(schema::ddl::ASSET_VERSIONS.sql);
    file.event("e1", "a", 1, 10);
    let plan = uninstall::uninstall(&file.path, false, false).unwrap();
    assert!(!plan.done && plan.unpublished == 1 && plan.removes.iter().any(|(_, n)| n == "assets"), "{plan:?}");
    let error = uninstall::uninstall(&file.path, true, false).unwrap_err();
    assert!(matches!(&error, StoreError::Refused(why) if why.contains("1 events are not published")), "{error}");
    file.run("CREATE TRIGGER made AFTER INSERT ON business BEGIN DELETE FROM outbox_events WHERE 0; END");
    assert!(uninstall::uninstall(&file.path, true, true).unwrap_err().to_string().contains("made of business"));
    file.run("DROP TRIGGER made");
    assert!(uninstall::uninstall(&file.path, true, true).unwrap().done);
    assert_eq!(file.text("SELECT group_concat(name) FROM sqlite_master WHERE name NOT LIKE 'sqlite_%'"), "business");
    assert_eq!(schema::inspect(&file.conn).unwrap(), schema::SchemaLayout::Empty);
}

#[test]
fn an_uninstall_tells_our_view_outbox_from_one_of_the_application_and_stops_at_what_uses_it() {
    let file = fresh();
    let refusal = || uninstall::uninstall(&file.path, true, true).unwrap_err().to_string();
    file.run("CREATE VIEW outbox AS SELECT event_id FROM outbox_events");
    assert!(refusal().contains("the view outbox reads the outbox"), "{}", refusal());
    file.run("DROP VIEW outbox");
    migrate::migrate(&file.path, &migrate::MigrateOptions { debezium: true, ..Default::default() }).unwrap();
    file.run("CREATE TABLE business (id INTEGER PRIMARY KEY);
        CREATE TRIGGER made AFTER INSERT ON business BEGIN INSERT INTO outbox (id, aggregatetype, aggregateid, type, payload)
        VALUES ('b' || NEW.id, 'business', NEW.id, 'business.made', '{}'); END");
    assert!(refusal().contains("the trigger made uses outbox;"), "{}", refusal());
    file.run("DROP TRIGGER made");
    // somebody has tried the example and dropped its table
    schema::create_assets(&file.conn).unwrap();
    file.run("DROP TABLE assets");
    assert!(uninstall::uninstall(&file.path, true, true).unwrap().done);
    assert_eq!(file.text("SELECT group_concat(name) FROM sqlite_master WHERE name NOT LIKE 'sqlite_%'"), "business");
}

#[test]
fn an_uninstall_after_a_takeover_leaves_the_classic_outbox_working() {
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
    // and it can be taken over again, with the numbers that it has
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
