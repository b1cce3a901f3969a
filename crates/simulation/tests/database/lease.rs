//! Leases and row updates on a real database. Covers I1 to I4, I7 and I8 of ARCHITECTURE.md.

use outboxd_event::{Millis, Seq};
use outboxd_relay::leader::store;
use outboxd_store::outbox::lease::RowUpdate;
use outboxd_store::outbox::lease::{self, Fenced, InDoubtRow, LeaseGrant, LeaseRequest, LeasedUpdate, RecordRequest};
use outboxd_store::outbox::{reconcile, rows};
use outboxd_store::sqlite::connection::{self, Access};
use outboxd_store::sqlite::error::Result;
use rusqlite::{Connection, Transaction};

use crate::support::{in_transaction, new_outbox};

const NOW: Millis = 1_800_000_000_000;

struct Db {
    conn: Connection,
    _dir: tempfile::TempDir,
}

impl Db {
    fn with_rows(rows: usize) -> Self {
        let (dir, path) = new_outbox();
        let conn = connection::open(&path, Access::Write, &connection::ConnectionSettings::default()).unwrap().conn;
        for i in 1..=rows {
            insert(&conn, &format!("e{i}"), &format!("a{}", i % 3), i as i64);
        }
        Self { conn, _dir: dir }
    }

    fn write<T>(&mut self, job: impl FnOnce(&Transaction<'_>) -> Result<T>) -> T {
        in_transaction(&self.conn, job).unwrap()
    }

    fn take_over(&mut self) -> i64 {
        self.write(|tx| lease::take_over(tx, true))
    }

    fn lease(&mut self, epoch: i64, seqs: &[Seq]) -> Fenced<LeaseGrant> {
        let request = LeaseRequest {
            open_range: 0..0,
            epoch,
            publisher: 0,
            seqs: seqs.to_vec(),
            now: NOW,
            expires_at: NOW + 30_000,
            lower_bound: 41,
            stream_created: "then".into(),
            duplicate_window: 120_000,
        };
        self.write(|tx| lease::lease(tx, &request))
    }

    fn granted(&mut self, epoch: i64, seqs: &[Seq]) -> LeaseGrant {
        match self.lease(epoch, seqs) {
            Fenced::Applied(grant) => grant,
            Fenced::Lost => panic!("lost"),
        }
    }

    fn record(&mut self, epoch: i64, token: i64, updates: &[(Seq, RowUpdate)], finished: bool) -> Fenced<usize> {
        let settlements = updates.iter().map(|(seq, verdict)| LeasedUpdate {
            token,
            seq: *seq,
            update: verdict.clone(),
            in_doubt: true,
        });
        let request = RecordRequest {
            epoch,
            now: NOW,
            stream: "EVENTS".into(),
            hold: true,
            updates: settlements.collect(),
            finished: if finished { vec![token] } else { Vec::new() },
            in_doubt: Vec::new(),
            sent_alone: None,
        };
        self.write(|tx| lease::record_results(tx, &request))
    }

    fn row(&self, seq: Seq) -> (String, i64, Option<String>, Option<i64>) {
        let sql = "SELECT status, attempt_count, last_error, stream_seq FROM outbox_events WHERE seq = ?1";
        self.conn.query_row(sql, [seq], |r| Ok((r.get(0)?, r.get(1)?, r.get(2)?, r.get(3)?))).unwrap()
    }

    fn count(&self, sql: &str) -> i64 {
        self.conn.query_row(sql, [], |r| r.get(0)).unwrap()
    }
}

fn insert(conn: &Connection, id: &str, aggregate: &str, version: i64) {
    conn.execute(
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
             schema_version, payload_json) VALUES (?1, 'asset', ?2, ?3, 'asset.updated', 1, '{}')",
        rusqlite::params![id, aggregate, version],
    )
    .unwrap();
}

fn published(stream_seq: u64) -> RowUpdate {
    RowUpdate::Published { stream_seq, note: None }
}

#[test]
fn i1_published_row_has_its_stream_sequence_and_one_attempt() {
    let mut db = Db::with_rows(3);
    let epoch = db.take_over();
    let grant = db.granted(epoch, &[1, 2, 3]);
    assert_eq!(db.record(epoch, grant.token, &[(1, published(7)), (2, published(8))], false), Fenced::Applied(2));
    assert_eq!(db.row(1), ("published".into(), 1, None, Some(7)));
    assert_eq!(db.row(3), ("pending".into(), 0, None, None));
    assert_eq!(db.count("SELECT count(*) FROM outboxd_leases"), 1, "one row is still leased");
    db.record(epoch, grant.token, &[(3, published(9))], true);
    assert_eq!(db.count("SELECT count(*) FROM outboxd_leases"), 0);
}

#[test]
fn i2_only_pending_rows_are_leased_and_leasing_does_not_modify_them() {
    let mut db = Db::with_rows(3);
    let epoch = db.take_over();
    let first = db.granted(epoch, &[1, 2]);
    db.record(epoch, first.token, &[(1, published(1))], false);
    assert_eq!(db.granted(epoch, &[1, 2, 3]).seqs, [2, 3]);
    assert_eq!(db.row(2), ("pending".into(), 0, None, None));
    assert_eq!(db.granted(epoch, &[1]).seqs, [] as [Seq; 0], "no lease is created without rows");
    assert_eq!(db.count("SELECT count(*) FROM outboxd_leases WHERE seqs = ''"), 0);
}

#[test]
fn i3_writes_of_an_older_epoch_are_fenced() {
    let mut db = Db::with_rows(2);
    let old = db.take_over();
    let grant = db.granted(old, &[1, 2]);
    let new = db.take_over();
    assert!(new > old);
    assert_eq!(db.record(old, grant.token, &[(1, published(5))], true), Fenced::Lost);
    assert_eq!(db.lease(old, &[1]), Fenced::Lost);
    assert_eq!(db.write(|tx| lease::renew(tx, old, &[grant.token], NOW, 41)), Fenced::Lost);
    assert_eq!(db.write(|tx| lease::release(tx, old, &[grant.token], &[])), Fenced::Lost);
    assert_eq!(db.write(|tx| lease::recover_publisher(tx, old, 0)), Fenced::Lost);
    assert_eq!(db.row(1), ("pending".into(), 0, None, None));
    assert_eq!(
        db.record(new, grant.token, &[(1, published(5))], false),
        Fenced::Lost,
        "an invalidated token is fenced too"
    );
    assert_eq!(db.row(1), ("pending".into(), 0, None, None));
}

#[test]
fn takeover_marks_leased_rows_in_doubt_and_counts_the_crash() {
    let mut db = Db::with_rows(3);
    let first = db.take_over();
    let grant = db.granted(first, &[1, 2, 3]);
    db.record(first, grant.token, &[(2, published(1))], false);
    let second = db.take_over();
    assert_eq!(db.count("SELECT count(*) FROM outboxd_leases"), 0);
    let suspects = || "SELECT count(*) FROM outboxd_suspects WHERE floor = 41 AND stream_created = 'then'";
    assert_eq!(db.count(suspects()), 2, "the published row is not in doubt");
    db.granted(second, &[1, 3]);
    let third = db.take_over();
    assert_eq!(db.count("SELECT crashes FROM outboxd_suspects WHERE seq = 1"), 2);
    let found = rows::read_rows(&db.conn, &[1], 1 << 20).unwrap();
    let rows::RowLookup::Pending(found) = &found[0] else { panic!("{found:?}") };
    assert_eq!((found.event.crashes, found.event.in_doubt.as_ref().map(|s| s.lower_bound)), (2, Some(41)));
    let grant = db.granted(third, &[1]);
    db.record(third, grant.token, &[(1, published(2))], true);
    assert_eq!(db.count("SELECT count(*) FROM outboxd_suspects WHERE seq = 1"), 0, "its result is known");
}

#[test]
fn crash_is_counted_for_rows_that_may_have_been_in_flight() {
    // The three aggregates have rows 1 and 4, 2 and 5, and 3 and 6.
    let mut db = Db::with_rows(6);
    let first = db.take_over();
    let grant = db.granted(first, &[1, 2, 4]);
    db.granted(first, &[5, 6]);
    db.record(first, grant.token, &[(1, published(1))], false);
    db.take_over();
    let counts = "SELECT group_concat(seq || ':' || crashes, ' ') FROM (SELECT * FROM outboxd_suspects ORDER BY seq)";
    let counts: String = db.conn.query_row(counts, [], |r| r.get(0)).unwrap();
    assert_eq!(counts, "2:1 4:1 5:0 6:1", "5 waited for 2");
}

#[test]
fn crash_is_counted_only_for_the_row_that_was_sent_alone() {
    let mut db = Db::with_rows(3);
    let mut epoch = db.take_over();
    let counts = "SELECT group_concat(crashes, ' ') FROM (SELECT * FROM outboxd_suspects ORDER BY seq)";
    for (sent_alone, expected) in [(Some(2), "0 1 0"), (None, "1 2 1"), (Some(9), "2 3 2")] {
        db.granted(epoch, &[1, 2, 3]);
        db.write(|tx| lease::record_results(tx, &RecordRequest { epoch, sent_alone, ..RecordRequest::default() }));
        epoch = db.take_over();
        assert_eq!(db.conn.query_row(counts, [], |row| row.get::<_, String>(0)).unwrap(), expected);
    }
}

#[test]
fn first_attempt_is_known_only_for_rows_that_a_revoked_lease_has_put_in_doubt() {
    let first_attempts = |db: &Db| {
        let rows = outboxd_store::outbox::rows::read_rows(&db.conn, &[1, 2, 3], usize::MAX).unwrap();
        Vec::from_iter(rows.into_iter().map(|row| match row {
            outboxd_store::outbox::rows::RowLookup::Pending(row) => row.event.first_attempt().map(|first| first.at),
            other => panic!("{other:?}"),
        }))
    };
    let mut db = Db::with_rows(3);
    let epoch = db.take_over();
    db.conn.execute("INSERT INTO outboxd_suspects (seq, floor, stream_created) VALUES (1, 7, 'then')", []).unwrap();
    db.granted(epoch, &[1, 2]);
    let epoch = db.take_over();
    assert_eq!(first_attempts(&db), [None, Some(NOW), None]);

    db.granted(epoch, &[2, 3]);
    let epoch = db.take_over();
    assert_eq!(first_attempts(&db), [None, Some(NOW), Some(NOW)], "a second crash keeps the rows of the first");

    db.granted(epoch, &[2, 3]);
    outboxd_store::outbox::reconcile::mark_as_backup(&db.conn).unwrap();
    db.take_over();
    assert_eq!(first_attempts(&db), [None; 3], "the events of a backup are always looked up");
}

#[test]
fn graceful_release_keeps_rows_in_doubt_and_counts_no_crash() {
    let mut db = Db::with_rows(2);
    let epoch = db.take_over();
    let grant = db.granted(epoch, &[1, 2]);
    let unknown = [InDoubtRow { seq: 1, lower_bound: 9, stream_created: "then".into() }];
    assert_eq!(db.write(|tx| lease::release(tx, epoch, &[grant.token], &unknown)), Fenced::Applied(()));
    assert_eq!(db.count("SELECT count(*) FROM outboxd_leases"), 0);
    assert_eq!(db.count("SELECT count(*) FROM outboxd_suspects WHERE seq = 1 AND crashes = 0 AND floor = 9"), 1);
    assert_eq!(db.count("SELECT sum(attempt_count) FROM outbox_events"), 0, "not counted");
}

#[test]
fn i4_and_i7_failures_are_counted_and_have_a_reason() {
    let mut db = Db::with_rows(2);
    let epoch = db.take_over();
    let grant = db.granted(epoch, &[1, 2]);
    let retry = RowUpdate::RetryAt { available_at: NOW + 1_500, reason: "why".into() };
    let failed = RowUpdate::Failed { reason: "too large".into() };
    db.record(epoch, grant.token, &[(1, retry), (2, failed)], true);
    assert_eq!(db.row(1), ("pending".into(), 1, Some("why".into()), None));
    assert_eq!(db.row(2), ("failed".into(), 1, Some("too large".into()), None));
    assert_eq!(db.count("SELECT failing_since FROM outbox_events WHERE seq = 1"), NOW);
    assert_eq!(
        db.count("SELECT count(*) FROM outboxd_touched"),
        0,
        "the relay's own writes are not recorded as modifications"
    );
    let found = rows::read_rows(&db.conn, &[1], 1 << 20).unwrap();
    let rows::RowLookup::Pending(found) = &found[0] else { panic!("{found:?}") };
    assert_eq!((found.event.due_at, found.event.attempt_count), (Some(NOW + 1_500), 1));
}

#[test]
fn failed_event_blocks_only_later_events_of_its_aggregate() {
    let mut db = Db::with_rows(9); // a1: 1 4 7, a2: 2 5 8, a0: 3 6 9
    let epoch = db.take_over();
    let grant = db.granted(epoch, &[4]);
    db.record(epoch, grant.token, &[(4, RowUpdate::Failed { reason: "x".into() })], true);
    let share = rows::ReadScope { publisher: 0, publishers: 1, rows: 100, bytes: 1 << 20 };
    let held = || {
        let ahead = rows::read_ahead(&db.conn, share, 0).unwrap();
        ahead.rows.iter().filter(|f| f.blocked).map(|f| f.event.seq).collect::<Vec<_>>()
    };
    assert_eq!(held(), [7]);
    db.conn.execute("UPDATE outbox_events SET holds = 0 WHERE seq = 4", []).unwrap();
    assert_eq!(held(), [] as [Seq; 0]);
}

#[test]
fn row_published_by_another_program_is_not_updated() {
    let mut db = Db::with_rows(1);
    let epoch = db.take_over();
    let grant = db.granted(epoch, &[1]);
    db.conn.execute("UPDATE outbox_events SET status = 'published', published_at = CURRENT_TIMESTAMP", []).unwrap();
    assert_eq!(db.record(epoch, grant.token, &[(1, published(3))], true), Fenced::Applied(0));
    assert_eq!(
        db.row(1),
        ("published".into(), 0, None, None),
        "another program published it, so it has no stream sequence"
    );
}

#[test]
fn read_ahead_is_ordered_bounded_and_covers_all_partitions() {
    let db = Db::with_rows(300);
    let mut seen = Vec::new();
    for publisher in 0..3 {
        let share = rows::ReadScope { publisher, publishers: 3, rows: 20, bytes: 1 << 20 };
        let mut cursor = 0;
        loop {
            let ahead = rows::read_ahead(&db.conn, share, cursor).unwrap();
            assert!(ahead.rows.len() <= 20);
            assert!(ahead.rows.windows(2).all(|w| w[0].event.seq < w[1].event.seq));
            assert!(ahead.rows.iter().all(|f| f.event.key.partition(3) == publisher));
            seen.extend(ahead.rows.iter().map(|f| f.event.seq));
            cursor = ahead.cursor;
            if !ahead.more {
                break;
            }
        }
    }
    seen.sort_unstable();
    assert_eq!(seen, (1..=300).collect::<Vec<_>>());
}

#[test]
fn modifications_behind_the_cursor_are_reported() {
    let mut db = Db::with_rows(3);
    let epoch = db.take_over();
    let grant = db.granted(epoch, &[1]);
    db.record(epoch, grant.token, &[(1, RowUpdate::Failed { reason: "x".into() })], true);
    assert_eq!(rows::read_modified(&db.conn, 10).unwrap(), []);
    db.conn.execute("UPDATE outbox_events SET status = 'pending', attempt_count = 0 WHERE seq = 1", []).unwrap();
    db.conn.execute("DELETE FROM outbox_events WHERE seq = 2", []).unwrap();
    let touched = rows::read_modified(&db.conn, 10).unwrap();
    assert_eq!(touched.iter().map(|t| t.key.to_string()).collect::<Vec<_>>(), ["asset/a1", "asset/a2"]);
    let last = touched.last().unwrap().id;
    assert_eq!(
        db.write(|tx| store::next_modified(tx, epoch - 1, last)),
        Fenced::Lost,
        "the next leader has not read it"
    );
    assert_eq!(db.write(|tx| store::next_modified(tx, epoch, last)), Fenced::Applied(vec![]));
}

#[test]
fn backup_has_no_leader() {
    let mut db = Db::with_rows(1);
    let epoch = db.take_over();
    reconcile::mark_as_backup(&db.conn).unwrap();
    assert_eq!(db.lease(epoch, &[1]), Fenced::Lost, "the epoch of the original is fenced too");
}

#[test]
fn modification_log_is_bounded_by_the_outbox_size_without_a_relay() {
    let db = Db::with_rows(3);
    let newest = || db.count("SELECT max(id) FROM outboxd_touched");
    let mut before = 0;
    for minute in 0..100 {
        // A classic relay does this while its broker is down.
        let retry = "UPDATE outbox_events SET available_at = datetime('now', ?1), attempt_count = attempt_count + 1";
        db.conn.execute(retry, [format!("+{minute} minutes")]).unwrap();
        assert!(newest() > before, "a relay that has read the previous entry sees this one too");
        before = newest();
    }
    assert_eq!(db.count("SELECT count(*) FROM outboxd_touched"), 3);
}

#[test]
fn relay_retry_does_not_hide_an_external_modification() {
    let mut db = Db::with_rows(4); // a1: 1 4
    let epoch = db.take_over();
    let grant = db.granted(epoch, &[1]);
    db.conn.execute("DELETE FROM outbox_events WHERE seq = 4", []).unwrap();
    let retry = RowUpdate::RetryAt { available_at: NOW + 1_500, reason: "why".into() };
    db.record(epoch, grant.token, &[(1, retry)], true);
    let touched = rows::read_modified(&db.conn, 10).unwrap();
    assert_eq!(touched.iter().map(|t| t.key.to_string()).collect::<Vec<_>>(), ["asset/a1"]);
}
