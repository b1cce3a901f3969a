//! Republishing events: the database side of `events replay` and `verify --repair`.

use bytes::Bytes;
use outboxd_admin::reports::browse::{self, EventFilter, StatusFilter};
use outboxd_event::{SearchLimit, Seq, time};
use outboxd_relay::refill::jobs::{StreamChange, WriteJob};
use outboxd_relay::refill::state_machine::{CheckEffect, CheckInput, CheckSettings, LossCheck, Obstacle, Occasion};
use outboxd_relay::refill::stream::StreamHead;
use outboxd_store::outbox::checked_stream::CheckedStream;
use outboxd_store::outbox::lease::{self, Fenced, LeaseRequest, LeasedUpdate, RecordRequest, RowUpdate};
use outboxd_store::outbox::lost_events::{self, Loss, LostAck, Remedy};
use outboxd_store::outbox::replay::{self, MissingEvent, PageRequest, ReplaySettings};
use outboxd_store::outbox::rows::{self, RowLookup};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use rusqlite::{Connection, Transaction, params};

use crate::support::{ids, in_transaction, new_outbox};

/// 2026-10-07 01:20:00 UTC.
const NOW: i64 = 1_791_336_000_000;
const WINDOW: i64 = 120_000;
const PAGE: PageRequest = PageRequest { after: 0, rows: 100, bytes: 1 << 20 };

struct TestDb {
    _dir: tempfile::TempDir,
    conn: Connection,
}

impl TestDb {
    /// Creates `e1` to `e4` of one aggregate, published 400, 300, 200 and 100 seconds ago. Their stream sequences equal
    /// their `seq`.
    fn new() -> Self {
        let (dir, path) = new_outbox();
        let conn = connection::open(&path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
        let db = Self { _dir: dir, conn };
        for n in 1..=4 {
            let at = time::format_stored(NOW - (500 - n * 100) * 1_000);
            db.conn
                .execute(
                    "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                        schema_version, payload_json, created_at, available_at)
                     VALUES (?1, 'asset', 'a', ?2, 'asset.made', 1, ?3, ?4, ?4)",
                    params![format!("e{n}"), n, format!("{{\"n\":{n}}}"), at],
                )
                .unwrap();
            db.run(&format!(
                "UPDATE outbox_events SET status = 'published', stream = 'EVENTS', stream_seq = {n},
                 published_at = '{at}', attempt_count = 1 WHERE event_id = 'e{n}'"
            ));
        }
        db.run("DELETE FROM outboxd_touched");
        db
    }

    fn run(&self, sql: &str) {
        self.conn.execute_batch(sql).unwrap();
    }

    fn text(&self, sql: &str) -> String {
        self.conn.query_row(sql, [], |r| r.get::<_, rusqlite::types::Value>(0)).map_or("-".into(), |v| format!("{v:?}"))
    }

    fn write<T>(&mut self, job: impl FnOnce(&Transaction<'_>) -> T) -> T {
        in_transaction(&self.conn, |tx| Ok(job(tx))).unwrap()
    }

    fn replay(&mut self, names: &[&str], new_id: bool) -> outboxd_store::outbox::operations::OperationResult {
        let names = ids(names);
        let manner = ReplaySettings { new_id, window: WINDOW, now: NOW };
        self.write(|tx| replay::replay(tx, "ann", &names, manner).unwrap())
    }

    fn pending(&self, seq: Seq) -> Box<outboxd_event::PendingEvent> {
        match rows::read_rows(&self.conn, &[seq], 1 << 20).unwrap().remove(0) {
            RowLookup::Pending(found) => found.event,
            other => panic!("{other:?}"),
        }
    }

    /// Leases row `seq` and records `update` for it.
    fn record(&mut self, seq: Seq, update: RowUpdate) {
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
            duplicate_window: 120_000,
        };
        let Fenced::Applied(grant) = self.write(|tx| lease::lease(tx, &request).unwrap()) else { panic!("lost") };
        let updates = vec![LeasedUpdate { token: grant.token, seq, update, in_doubt: true }];
        let request = RecordRequest {
            epoch,
            now: NOW,
            stream: "EVENTS".into(),
            updates,
            finished: vec![grant.token],
            ..RecordRequest::default()
        };
        assert_eq!(self.write(|tx| lease::record_results(tx, &request).unwrap()), Fenced::Applied(1));
    }
}

#[test]
fn events_are_selected_by_creation_time() {
    let db = TestDb::new();
    let of = |from: i64, to: Option<i64>, after, limit| -> Vec<String> {
        let filter = EventFilter {
            status: Some(StatusFilter::Published),
            created_since: Some(NOW - from * 1_000),
            created_before: to.map(|to| NOW - to * 1_000),
            after,
            ..EventFilter::default()
        };
        browse::find(&db.conn, &filter, limit).unwrap().into_iter().map(|event| event.event_id).collect()
    };
    assert_eq!(of(1_000, None, None, 9), ["e4", "e3", "e2", "e1"]);
    assert_eq!(of(350, Some(150), None, 9), ["e3", "e2"]);
    assert_eq!(of(1_000, None, None, 2), ["e4", "e3"]);
    assert_eq!(of(1_000, None, Some(3), 9), ["e2", "e1"]);
}

#[test]
fn replay_within_the_duplicate_window_needs_a_new_id() {
    let mut db = TestDb::new();
    let changed = db.replay(&["e1", "e4", "e4", "nope"], false);
    assert_eq!(changed.done, ["e1"]);
    assert_eq!(changed.left.len(), 2, "{changed:?}");
    assert!(changed.left[0].1.contains("--as-new-msg-id") && changed.left[0].1.contains("01:20:20"), "{changed:?}");
    let row = db.pending(1);
    assert_eq!((row.replay, row.in_doubt, row.attempt_count), (0, None, 0), "sent as if for the first time");
    assert_eq!(db.text("SELECT count(*) FROM outboxd_touched"), "Integer(1)", "the relay reads the aggregate again");
    assert_eq!(db.text("SELECT status || stream_seq FROM outbox_events WHERE seq = 4"), "Text(\"published4\")");

    let changed = db.replay(&["e4", "e1"], true);
    assert_eq!((changed.done, changed.left.len()), (ids(&["e4"]), 1), "e1 is pending already");
    let row = db.pending(4);
    assert_eq!((row.replay, row.in_doubt), (1, None), "a new id cannot be in the stream, so no lookup is needed");
    let again = db.replay(&["e3"], true);
    assert_eq!((again.done.len(), db.pending(3).replay), (1, 2), "replay numbers are not reused");
    let rows = browse::audit_entries(&db.conn, 9).unwrap();
    assert_eq!(rows.iter().filter(|a| a.verb == "events replay").count(), 3);
    assert!(rows.iter().all(|a| a.actor == "ann"));
}

#[test]
fn replay_number_survives_retries_and_crashes_until_published() {
    let mut db = TestDb::new();
    db.replay(&["e2"], true);
    db.record(2, RowUpdate::RetryAt { available_at: NOW + 5, reason: "slow".into() });
    assert_eq!((db.pending(2).replay, db.pending(2).in_doubt), (1, None));
    // The leader dies while the row is leased, so the event may be stored above the lease's lower bound.
    let epoch = db.write(|tx| lease::take_over(tx, false).unwrap());
    let request = LeaseRequest {
        open_range: 0..0,
        epoch,
        publisher: 0,
        seqs: vec![2],
        now: NOW,
        expires_at: NOW + 30_000,
        lower_bound: 41,
        stream_created: "then".into(),
        duplicate_window: 120_000,
    };
    db.write(|tx| lease::lease(tx, &request).unwrap());
    db.write(|tx| lease::take_over(tx, true).unwrap());
    let row = db.pending(2);
    assert_eq!((row.replay, row.crashes, row.in_doubt.as_ref().map(|s| s.lower_bound)), (1, 1, Some(41)));
    assert_eq!(row.in_doubt.unwrap().stream_created, "then");
    db.record(2, RowUpdate::Published { stream_seq: 42, note: None });
    assert_eq!(db.text("SELECT count(*) FROM outboxd_suspects"), "Integer(0)");
}

#[test]
fn in_doubt_replay_is_looked_up_above_the_lower_bound_of_its_lease() {
    let mut db = TestDb::new();
    db.replay(&["e2"], true);
    let epoch = db.write(|tx| lease::take_over(tx, false).unwrap());
    let unknown = [lease::InDoubtRow { seq: 2, lower_bound: 77, stream_created: "then".into() }];
    db.write(|tx| lease::release(tx, epoch, &[], &unknown).unwrap());
    let row = db.pending(2);
    assert_eq!((row.replay, row.in_doubt.map(|s| s.lower_bound)), (1, Some(77)));
}

#[test]
fn repair_changes_only_the_requested_rows() {
    let mut db = TestDb::new();
    db.run("UPDATE outbox_events SET stream = NULL, stream_seq = NULL WHERE event_id = 'e1'");
    let missing =
        |id: &str, stream_seq, new_id, found_at| MissingEvent { event_id: id.into(), stream_seq, new_id, found_at };
    let rows = [
        missing("e1", 1, false, None),
        missing("e2", 2, false, None),
        missing("e3", 7, false, None),
        missing("e4", 4, true, None),
    ];
    let changed = db.write(|tx| replay::repair(tx, "ann", &rows).unwrap());
    assert_eq!(changed.done, ["e2", "e4"], "e1 has no stream sequence, and that of e3 has changed");
    let second = db.pending(2);
    assert_eq!(
        (second.replay, second.in_doubt.map(|s| s.lower_bound)),
        (0, Some(0)),
        "the lookup covers the whole stream"
    );
    let fourth = db.pending(4);
    assert_eq!((fourth.replay, fourth.in_doubt.map(|s| s.lower_bound)), (1, Some(0)));
    let moved = [missing("e3", 3, false, Some(30))];
    assert_eq!(db.write(|tx| replay::repair(tx, "ann", &moved).unwrap()).done, ["e3"]);
    assert_eq!(db.text("SELECT status || stream_seq FROM outbox_events WHERE seq = 3"), "Text(\"published30\")");
}

#[test]
fn verifiable_rows_are_read_with_payloads_in_bounded_pages() {
    let db = TestDb::new();
    db.run("UPDATE outbox_events SET stream_seq = NULL WHERE event_id = 'e2'");
    let read = |since, page| replay::read_verifiable(&db.conn, since, page).unwrap();
    let all = read(None, PAGE);
    assert_eq!(all.iter().map(|r| r.event_id.as_str()).collect::<Vec<_>>(), ["e1", "e3", "e4"]);
    assert_eq!((all[0].stream_seq, &all[0].payload), (Some(1), &Bytes::from_static(b"{\"n\":1}")));
    assert_eq!(read(None, PageRequest { bytes: 1, ..PAGE }).len(), 1, "one row is always read");
    assert_eq!(read(Some(NOW - 250_000), PAGE).len(), 2);
    assert_eq!(replay::count_published(&db.conn).unwrap(), (3, 1));
}

#[test]
fn requeue_of_lost_events_is_fenced_and_continues_after_an_interruption() {
    let mut db = TestDb::new();
    let epoch = db.write(|tx| lease::take_over(tx, false)).unwrap();
    let remedy = Remedy::Requeue(SearchLimit { stream_created: "new".into(), last_seq: 0 });
    let remaining = |db: &TestDb| {
        let acks = lost_events::sample(&db.conn, "EVENTS").unwrap();
        Vec::from_iter(acks.into_iter().map(|ack| LostAck { ack, remedy: remedy.clone() }))
    };
    let requeue = |db: &mut TestDb, epoch, acks: &[LostAck]| {
        let has_other_published = acks.len() < remaining(db).len();
        let acks = acks.to_vec();
        let loss = Loss { stream_created: "old".into(), clock_offset: 0, acks, compared_from: 1, has_other_published };
        db.write(|tx| WriteJob::RecordLoss { epoch, loss: loss.clone() }.run(tx, |_, _| Ok(()))).unwrap()
    };
    let lost = remaining(&db);
    assert!(matches!(requeue(&mut db, epoch + 1, &lost), CheckInput::Obstructed(Obstacle::MayNotPublish)));
    requeue(&mut db, epoch, &lost[1..]);
    assert_eq!(remaining(&db).len(), 4, "no event may follow the newest, which stays published");

    requeue(&mut db, epoch, &lost[..2]);
    let rest = remaining(&db);
    assert_eq!(Vec::from_iter(rest.iter().map(|lost| lost.ack.seq)), [2, 1]);
    requeue(&mut db, epoch, &rest);
    assert!(remaining(&db).is_empty());
}

#[test]
fn restore_is_awaited_until_the_highest_ack_is_back_whichever_row_has_it() {
    const ROWS: &str = "WITH RECURSIVE n (i) AS (SELECT 5 UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
        INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version,
            payload_json) SELECT 'e' || i, 'asset', 'a' || i, 1, 'asset.made', 1, '{}' FROM n;
        UPDATE outbox_events SET status = 'published', published_at = created_at, stream = 'EVENTS',
            stream_seq = iif(seq = 500, 1001, seq)";
    let mut db = TestDb::new();
    db.conn.execute_batch(ROWS).unwrap();
    let epoch = db.write(|tx| lease::take_over(tx, false)).unwrap();
    let checked = Box::new(CheckedStream { created: "original".into(), ..CheckedStream::default() });
    let record = WriteJob::RecordStream { epoch, checked, change: StreamChange::Continued };
    db.write(|tx| record.run(tx, |_, _| Ok(()))).unwrap();
    let effect_at = |last_seq| {
        let created = time::rfc3339(NOW);
        let (mut check, mut effect) = LossCheck::start(CheckSettings {
            epoch,
            stream: "EVENTS".into(),
            stream_created: created.clone(),
            may_refill: true,
            occasion: Occasion::NewConnection,
            is_tenant: false,
            reported: None,
            latest_ack: None,
        });
        while let CheckEffect::Read(job) = &effect {
            effect = check.step(job.run(&db.conn).unwrap(), NOW);
        }
        assert_eq!(effect, CheckEffect::ReadHead);
        let last_stored_at = Some(NOW - 1);
        let head = StreamHead { created, last_seq, last_stored_at, server_time: Some(NOW), ..StreamHead::default() };
        check.step(CheckInput::HeadRead(head), NOW)
    };
    assert!(matches!(effect_at(1_000), CheckEffect::Wait(_)));
    assert!(matches!(effect_at(1_001), CheckEffect::ReadIds(sequences) if sequences.contains(&1_001)));
}
