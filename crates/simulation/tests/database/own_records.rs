//! Retention beside other programs' rows: the application's in `processed_events`, and an earlier relay's in the outbox.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use outboxd_admin::maintenance::retention::clock::ProcessTime;
use outboxd_admin::maintenance::retention::{self, RetentionClass, schedule};
use outboxd_event::{Millis, time};
use rusqlite::Connection;

use crate::support::new_outbox;

pub(crate) const INBOX_HAS_RUN: &str =
    "INSERT INTO outboxd_inbox_position (durable, stream, stream_created, settled_seq)
    VALUES ('outboxd', 'EVENTS', '', 1)";

/// 2026-10-07 01:20:00 UTC.
const NOW: Millis = 1_791_336_000_000;
const DAY: Millis = 86_400_000;
const OLD_RECORD: &str = "INSERT INTO processed_events VALUES ('own', '2020-01-01 12:00:00.000Z')";

struct Shop {
    conn: Connection,
    path: PathBuf,
    _dir: tempfile::TempDir,
}

impl Shop {
    /// The column `processed_at` has no type, so that it keeps every value as it is.
    fn new() -> Self {
        let (dir, path) = new_outbox();
        let shop = Self { conn: Connection::open(&path).unwrap(), path, _dir: dir };
        shop.run(
            "DROP TABLE processed_events; CREATE TABLE processed_events (event_id TEXT PRIMARY KEY, processed_at)",
        );
        shop
    }

    fn with_inbox() -> Self {
        let shop = Self::new();
        shop.run(INBOX_HAS_RUN);
        shop
    }

    fn run(&self, sql: &str) {
        self.conn.execute_batch(sql).unwrap();
    }

    fn add_foreign_rows(&self, count: usize, at: &str) {
        self.run(&format!(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count})
             INSERT INTO processed_events SELECT hex(randomblob(8)), '{at}' FROM n"
        ));
    }

    fn prune(&self) -> u64 {
        retention::prune(&self.path, &[(RetentionClass::Processed, NOW - DAY)], "ann", |_| ()).unwrap()[0].1
    }

    fn keys(&self) -> String {
        const SQL: &str = "SELECT group_concat(event_id, ',' ORDER BY event_id) FROM processed_events";
        self.conn.query_row(SQL, [], |row| row.get(0)).unwrap()
    }

    /// Returns when the file is due for retention if it is a tenant's.
    fn next_round(&self) -> Option<Millis> {
        let periods = [(RetentionClass::Processed, Duration::from_millis(DAY.unsigned_abs()))];
        let time = ProcessTime { wall: NOW, trusted: NOW, uptime: 2 * DAY };
        schedule::next_round(&self.conn, &periods, false, time).unwrap()
    }

    /// Returns the number of instructions that SQLite runs for `work`.
    fn cost(&self, work: impl FnOnce()) -> u64 {
        let steps = Arc::new(AtomicU64::new(0));
        let counter = steps.clone();
        self.conn.progress_handler(1, Some(move || counter.fetch_add(1, Ordering::Relaxed) == u64::MAX)).unwrap();
        work();
        steps.load(Ordering::Relaxed)
    }
}

#[test]
fn nothing_expires_until_an_inbox_has_run() {
    let shop = Shop::new();
    shop.run(OLD_RECORD);
    assert_eq!((shop.next_round(), shop.prune()), (None, 0));
    shop.run(INBOX_HAS_RUN);
    assert_eq!((shop.next_round(), shop.prune()), (Some(0), 1));
}

#[test]
fn rows_with_any_other_time_are_kept_whatever_their_key_and_wake_no_tenant() {
    let shop = Shop::with_inbox();
    for (number, at) in [
        "'2020-01-01 12:00:00'",
        "'2020-01-01 12:00:00Z'",
        "'2020-01-01 12:00:00.000'",
        "'2020-01-01 12:00:00.000000Z'",
        "'2020-01-01 12:00:00.000+00:00'",
        "'2020-01-01T12:00:00.000Z'",
        "'2020-01-01'",
        "'yyyy-mm-dd hh:mm:ss.fffZ'",
        "CAST('2020-01-01 12:00:00.000Z' AS BLOB)",
        "1577880000",
        "2458850.0",
        "NULL",
    ]
    .into_iter()
    .enumerate()
    {
        shop.run(&format!("INSERT INTO processed_events VALUES ('plant:{number}', {at})"));
    }
    let foreign = shop.keys();
    shop.run(OLD_RECORD);
    assert_eq!(shop.prune(), 1);
    assert_eq!((shop.keys(), shop.next_round()), (foreign, None));
}

#[test]
fn records_expire_behind_any_number_of_old_or_new_foreign_rows() {
    let shop = Shop::with_inbox();
    shop.add_foreign_rows(1_000, "2020-01-01 12:00:00");
    shop.run(OLD_RECORD);
    shop.add_foreign_rows(1_000, "2099-01-01 12:00:00");
    shop.run("INSERT INTO processed_events VALUES ('own too', '2020-01-02 12:00:00.000Z')");
    shop.run(&format!("INSERT INTO processed_events VALUES ('young', '{}Z')", time::format_stored(NOW)));
    assert_eq!((shop.next_round(), shop.prune()), (Some(0), 2));
    assert!(shop.next_round().is_some_and(|due| due > NOW + DAY), "{:?}", shop.next_round());
}

#[test]
fn foreign_rows_are_read_once() {
    const ROWS: usize = 5_000;
    let shop = Shop::with_inbox();
    shop.add_foreign_rows(ROWS, "2020-01-01 12:00:00");
    assert_eq!(shop.prune(), 0);
    let cost = shop.cost(|| {
        assert_eq!(shop.next_round(), None);
        assert!(!retention::find_expired(&shop.conn, RetentionClass::Processed, NOW, 0, 1_000).unwrap().more);
    });
    assert!(cost < ROWS as u64, "{cost}");
}

#[test]
fn events_of_an_earlier_relay_are_read_once_and_wake_no_tenant() {
    const ROWS: usize = 5_000;
    const CLASS: RetentionClass = RetentionClass::Published;
    const OLD: &str = "'2020-01-01 12:00:00'";
    let shop = Shop::new();
    shop.run(&format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS})
         INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, payload_json,
             schema_version, created_at) SELECT 'e' || i, 'order', 'o' || i, 1, 'order.placed', '{{}}', 1, {OLD} FROM n;
         UPDATE outbox_events SET status = iif(seq = 7, 'failed', 'published'), published_at = {OLD},
             stream_seq = iif(seq = {ROWS}, 1, NULL)"
    ));
    let periods = [(CLASS, Duration::from_millis(DAY.unsigned_abs()))];
    let time = ProcessTime { wall: NOW, trusted: NOW, uptime: 2 * DAY };
    let next_round = || schedule::next_round(&shop.conn, &periods, false, time).unwrap();
    assert_eq!(next_round(), Some(0));
    assert_eq!(retention::prune(&shop.path, &[(CLASS, NOW - DAY)], "ann", |_| ()).unwrap()[0].1, 1);
    let cost = shop.cost(|| {
        assert_eq!(next_round(), None);
        assert!(!retention::find_expired(&shop.conn, CLASS, NOW, 0, 1_000).unwrap().more);
    });
    assert!(cost < ROWS as u64, "{cost}");
}

#[test]
fn record_that_reuses_the_rowid_of_a_foreign_row_expires() {
    let shop = Shop::with_inbox();
    shop.add_foreign_rows(10, "2020-01-01 12:00:00");
    assert_eq!(shop.prune(), 0);
    shop.run(&format!("DELETE FROM processed_events; {OLD_RECORD}"));
    shop.add_foreign_rows(20, "2020-01-01 12:00:00");
    assert_eq!(shop.prune(), 1);
}

#[test]
fn foreign_row_that_takes_the_rowid_of_an_expired_record_is_kept() {
    let mut shop = Shop::with_inbox();
    shop.run(OLD_RECORD);
    let expired = retention::find_expired(&shop.conn, RetentionClass::Processed, NOW, 0, 10).unwrap();
    assert_eq!(expired.ids, [1]);
    shop.run("DELETE FROM processed_events; INSERT INTO processed_events VALUES ('paid', '2020-01-01 12:00:00')");
    let tx = shop.conn.transaction().unwrap();
    assert_eq!(retention::delete(&tx, RetentionClass::Processed, &expired.ids).unwrap().deleted, 0);
}

#[test]
fn documented_statement_deletes_only_old_rows_of_the_application() {
    let page = include_str!("../../../../docs/reference/tables.md");
    let mut blocks = page.split("```sql\n").skip(1).filter_map(|rest| rest.split("```").next());
    let statement = blocks.find(|sql| sql.contains("DELETE FROM processed_events")).expect("the statement");
    let shop = Shop::with_inbox();
    shop.run(OLD_RECORD);
    shop.run(
        "INSERT INTO processed_events VALUES ('old', datetime('now', '-31 days')), ('young', datetime('now', '-29 days')),
            ('old iso', strftime('%Y-%m-%dT%H:%M:%fZ', 'now', '-31 days')), ('unix', unixepoch()),
            ('schema 5', strftime('%Y-%m-%d %H:%M:%f', 'now', '-31 days'))",
    );
    for _ in 0..2 {
        shop.run(statement);
        assert_eq!(shop.keys(), "own,unix,young");
    }
}
