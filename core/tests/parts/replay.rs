//! Published events that go out again: `events replay` and `verify --repair` on the file.

use std::path::PathBuf;

use bytes::Bytes;
use outboxd_core::event::Seq;
use outboxd_core::event::time;
use outboxd_core::maintenance;
use outboxd_core::maintenance::browse;
use outboxd_core::outbox::lease::RowUpdate;
use outboxd_core::outbox::lease::{self, Fenced, LeaseRequest, LeasedUpdate, RecordRequest};
use outboxd_core::outbox::replay::{self, MissingEvent, PageRequest, ReplaySettings};
use outboxd_core::outbox::rows::{self, RowLookup};
use outboxd_core::sqlite::connection::{self, Access, ConnectionSettings};
use rusqlite::{Connection, Transaction, TransactionBehavior, params};

/// 2026-10-07 01:20:00 UTC.
const NOW: i64 = 1_791_336_000_000;
const WINDOW: i64 = 120_000;
const PAGE: PageRequest = PageRequest { after: 0, rows: 100, bytes: 1 << 20 };

struct File {
    _dir: tempfile::TempDir,
    conn: Connection,
}

impl File {
    /// `e1` to `e4` of one aggregate, published 400, 300, 200 and 100 seconds ago at the same sequences.
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path: PathBuf = dir.path().join("app.db");
        maintenance::init(&path, "test", false).unwrap();
        let conn = connection::open(&path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
        let file = Self { _dir: dir, conn };
        for n in 1..=4 {
            let at = time::format_stored(NOW - (500 - n * 100) * 1_000);
            file.conn
                .execute(
                    "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                        schema_version, payload_json, created_at, available_at)
                     VALUES (?1, 'asset', 'a', ?2, 'asset.made', 1, ?3, ?4, ?4)",
                    params![format!("e{n}"), n, format!("{{\"n\":{n}}}"), at],
                )
                .unwrap();
            file.run(&format!(
                "UPDATE outbox_events SET status = 'published', stream = 'EVENTS', stream_seq = {n},
                 published_at = '{at}', attempt_count = 1 WHERE event_id = 'e{n}'"
            ));
        }
        file.run("DELETE FROM outboxd_touched");
        file
    }

    fn run(&self, sql: &str) {
        self.conn.execute_batch(sql).unwrap();
    }

    fn text(&self, sql: &str) -> String {
        self.conn.query_row(sql, [], |r| r.get::<_, rusqlite::types::Value>(0)).map_or("-".into(), |v| format!("{v:?}"))
    }

    fn write<T>(&mut self, job: impl FnOnce(&Transaction<'_>) -> T) -> T {
        let tx = self.conn.transaction_with_behavior(TransactionBehavior::Immediate).unwrap();
        let answer = job(&tx);
        tx.commit().unwrap();
        answer
    }

    fn replay(&mut self, names: &[&str], new_id: bool) -> outboxd_core::outbox::operations::OperationResult {
        let names = ids(names);
        let manner = ReplaySettings { new_id, window: WINDOW, now: NOW };
        self.write(|tx| replay::replay(tx, "ann", &names, manner).unwrap())
    }

    fn pending(&self, seq: Seq) -> Box<outboxd_core::event::PendingEvent> {
        match rows::read_rows(&self.conn, &[seq], 1 << 20).unwrap().remove(0) {
            RowLookup::Pending(found) => found.event,
            other => panic!("{other:?}"),
        }
    }

    /// Leases row `seq` and settles it with a verdict.
    fn settle(&mut self, seq: Seq, verdict: RowUpdate) {
        let epoch = self.write(|tx| lease::take_over(tx, false).unwrap());
        let request = LeaseRequest {
            open_range: 0..0,
            epoch,
            publisher: 0,
            seqs: vec![seq],
            now: NOW,
            expires_at: NOW + 30_000,
            lower_bound: 9,
            stream_created: "then".into(),
        };
        let Fenced::Applied(grant) = self.write(|tx| lease::lease(tx, &request).unwrap()) else { panic!("lost") };
        let settlements = vec![LeasedUpdate { token: grant.token, seq, update: verdict, in_doubt: true }];
        let request = RecordRequest {
            epoch,
            now: NOW,
            stream: "EVENTS".into(),
            updates: settlements,
            finished: vec![grant.token],
            ..RecordRequest::default()
        };
        assert_eq!(self.write(|tx| lease::record_results(tx, &request).unwrap()), Fenced::Applied(1));
    }
}

fn ids(names: &[&str]) -> Vec<String> {
    names.iter().map(|n| (*n).to_owned()).collect()
}

#[test]
fn events_are_chosen_by_the_time_they_were_created() {
    let file = File::new();
    let of = |from: i64, to: Option<i64>, page| -> Vec<String> {
        let found = replay::read_replayable(&file.conn, NOW - from * 1_000, to.map(|t| NOW - t * 1_000), page).unwrap();
        found.into_iter().map(|r| r.event_id).collect()
    };
    assert_eq!(of(1_000, None, PAGE), ["e1", "e2", "e3", "e4"]);
    assert_eq!(of(350, Some(150), PAGE), ["e2", "e3"]);
    assert_eq!(of(1_000, None, PageRequest { rows: 2, ..PAGE }), ["e1", "e2"]);
    assert_eq!(of(1_000, None, PageRequest { after: 2, ..PAGE }), ["e3", "e4"]);
}

#[test]
fn a_replay_inside_of_the_duplicate_window_needs_a_new_id() {
    let mut file = File::new();
    let changed = file.replay(&["e1", "e4", "e4", "nope"], false);
    assert_eq!(changed.done, ["e1"]);
    assert_eq!(changed.left.len(), 2, "{changed:?}");
    assert!(changed.left[0].1.contains("--as-new-msg-id") && changed.left[0].1.contains("01:20:20"), "{changed:?}");
    let row = file.pending(1);
    assert_eq!((row.replay, row.in_doubt, row.attempt_count), (0, None, 0), "sent as if for the first time");
    assert_eq!(file.text("SELECT count(*) FROM outboxd_touched"), "Integer(1)", "the relay reads the aggregate again");
    assert_eq!(file.text("SELECT status || stream_seq FROM outbox_events WHERE seq = 4"), "Text(\"published4\")");

    let changed = file.replay(&["e4", "e1"], true);
    assert_eq!((changed.done, changed.left.len()), (ids(&["e4"]), 1), "e1 is pending already");
    let row = file.pending(4);
    assert_eq!((row.replay, row.in_doubt), (1, None), "a new id cannot be there: no look");
    let again = file.replay(&["e3"], true);
    assert_eq!((again.done.len(), file.pending(3).replay), (1, 2), "no number is given twice");
    let rows = browse::audit_entries(&file.conn, 9).unwrap();
    assert_eq!(rows.iter().filter(|a| a.verb == "events replay").count(), 3);
    assert!(rows.iter().all(|a| a.actor == "ann"));
}

#[test]
fn a_replay_keeps_its_number_over_retries_and_crashes_and_loses_it_when_it_is_published() {
    let mut file = File::new();
    file.replay(&["e2"], true);
    file.settle(2, RowUpdate::RetryAt { available_at: NOW + 5, reason: "slow".into() });
    assert_eq!((file.pending(2).replay, file.pending(2).in_doubt), (1, None));
    // leased, and its owner dies: it may be stored above the floor of that lease
    let epoch = file.write(|tx| lease::take_over(tx, false).unwrap());
    let request = LeaseRequest {
        open_range: 0..0,
        epoch,
        publisher: 0,
        seqs: vec![2],
        now: NOW,
        expires_at: NOW + 30_000,
        lower_bound: 41,
        stream_created: "then".into(),
    };
    file.write(|tx| lease::lease(tx, &request).unwrap());
    file.write(|tx| lease::take_over(tx, true).unwrap());
    let row = file.pending(2);
    assert_eq!((row.replay, row.crashes, row.in_doubt.as_ref().map(|s| s.lower_bound)), (1, 1, Some(41)));
    assert_eq!(row.in_doubt.unwrap().stream_created, "then");
    file.settle(2, RowUpdate::Published { stream_seq: 42, note: None });
    assert_eq!(file.text("SELECT count(*) FROM outboxd_suspects"), "Integer(0)");
}

#[test]
fn a_row_of_unknown_fate_is_looked_for_above_its_lease_also_in_a_replay() {
    let mut file = File::new();
    file.replay(&["e2"], true);
    let epoch = file.write(|tx| lease::take_over(tx, false).unwrap());
    let unknown = [lease::InDoubtRow { seq: 2, lower_bound: 77, stream_created: "then".into() }];
    file.write(|tx| lease::release(tx, epoch, &[], &unknown).unwrap());
    let row = file.pending(2);
    assert_eq!((row.replay, row.in_doubt.map(|s| s.lower_bound)), (1, Some(77)));
}

#[test]
fn a_repair_touches_only_what_it_was_asked_about() {
    let mut file = File::new();
    file.run("UPDATE outbox_events SET stream = NULL, stream_seq = NULL WHERE event_id = 'e1'");
    let missing =
        |id: &str, stream_seq, new_id, found_at| MissingEvent { event_id: id.into(), stream_seq, new_id, found_at };
    let rows = [
        missing("e1", 1, false, None),
        missing("e2", 2, false, None),
        missing("e3", 7, false, None),
        missing("e4", 4, true, None),
    ];
    let changed = file.write(|tx| replay::repair(tx, "ann", &rows).unwrap());
    assert_eq!(changed.done, ["e2", "e4"], "e1 is unproven, e3 stands elsewhere by now");
    let second = file.pending(2);
    assert_eq!((second.replay, second.in_doubt.map(|s| s.lower_bound)), (0, Some(0)), "looked for in the whole stream");
    let fourth = file.pending(4);
    assert_eq!((fourth.replay, fourth.in_doubt.map(|s| s.lower_bound)), (1, Some(0)));
    let moved = [missing("e3", 3, false, Some(30))];
    assert_eq!(file.write(|tx| replay::repair(tx, "ann", &moved).unwrap()).done, ["e3"]);
    assert_eq!(file.text("SELECT status || stream_seq FROM outbox_events WHERE seq = 3"), "Text(\"published30\")");
}

#[test]
fn proven_rows_come_with_their_payload_in_bounded_pages() {
    let file = File::new();
    file.run("UPDATE outbox_events SET stream_seq = NULL WHERE event_id = 'e2'");
    let read = |since, page| replay::read_verifiable(&file.conn, since, page).unwrap();
    let all = read(None, PAGE);
    assert_eq!(all.iter().map(|r| r.event_id.as_str()).collect::<Vec<_>>(), ["e1", "e3", "e4"]);
    assert_eq!((all[0].stream_seq, &all[0].payload), (Some(1), &Bytes::from_static(b"{\"n\":1}")));
    assert_eq!(read(None, PageRequest { bytes: 1, ..PAGE }).len(), 1, "one row is always read");
    assert_eq!(read(Some(NOW - 250_000), PAGE).len(), 2);
    assert_eq!(replay::count_published(&file.conn).unwrap(), (3, 1));
}
