//! The SQLite baseline: runs the relay's own reads, leases and row updates on a backlog without publishing anything.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::{Trouble, ensure};
use outboxd_core::event::Seq;
use outboxd_core::outbox::lease::{self, Fenced, LeaseRequest, SettleRequest, Settlement};
use outboxd_core::outbox::rows::{self, Share};
use outboxd_core::relay::decide::Verdict;
use outboxd_core::sqlite::connection::{self, Access, Settings, Synchronous};
use outboxd_core::sqlite::error::{Result, Step};
use outboxd_core::sqlite::wal;

/// The rows and bytes that the relay leases at a time by default, which is two batches for its single publisher.
const BATCH: Share = Share { publisher: 0, publishers: 1, rows: 1_024, bytes: 8 << 20 };

/// Leases every pending row and marks it as published, and returns the elapsed time.
///
/// This is the relay's best case: one connection reads, another writes, and each lease shares a commit and its sync
/// with the row updates.
pub(super) fn lease_and_settle(database: &Path, events: usize) -> Result<Duration, Trouble> {
    let open = |access| connection::open(database, access, &Settings::default()).map(|opened| opened.conn);
    let reader = open(Access::Read)?;
    let mut writer = open(Access::Write)?;
    connection::cache_little(&reader)?;
    connection::set_synchronous(&writer, Synchronous::Full)?;
    let epoch = lease::current_epoch(&writer)?.unwrap_or_default();

    let start = Instant::now();
    let (mut cursor, mut recorded) = (0, 0);
    loop {
        let ahead = rows::read_ahead(&*reader.unchecked_transaction().step("begin to read")?, BATCH, cursor)?;
        cursor = ahead.cursor;
        let seqs: Vec<Seq> = ahead.rows.iter().map(|row| row.event.seq).collect();
        if !seqs.is_empty() {
            let request = LeaseRequest {
                to_come: 0..0,
                epoch,
                publisher: 0,
                seqs,
                now: 0,
                expires_at: 30_000,
                floor: 0,
                stream_created: String::new(),
            };
            let tx = writer.transaction().step("begin a transaction")?;
            let grant = owned(lease::lease(&tx, &request)?)?;
            let settlements = grant.seqs.iter().map(|seq| Settlement {
                token: grant.token,
                seq: *seq,
                verdict: Verdict::Published { stream_seq: *seq as u64, note: None },
                suspect: false,
            });
            let request = SettleRequest {
                epoch,
                now: 0,
                stream: "EVENTS".to_owned(),
                hold: true,
                settlements: settlements.collect(),
                finished: vec![grant.token],
                unknown: Vec::new(),
            };
            recorded += owned(lease::settle(&tx, &request)?)?;
            if wal::commit_only(tx)?.is_some_and(|logged| logged.pages >= wal::PAGES_ALONE) {
                wal::write_back(&writer);
            }
        }
        if !ahead.more {
            break;
        }
    }
    let elapsed = start.elapsed();
    ensure(recorded == events, || format!("{recorded} of {events} rows were marked as published"))?;
    Ok(elapsed)
}

/// Polls `times` times for rows after `after`, like a publisher after a spurious wakeup, and returns the elapsed time.
/// Fails if there are any.
pub(super) fn poll(database: &Path, after: Seq, times: u32) -> Result<Duration, Trouble> {
    let reader = connection::open(database, Access::Read, &Settings::default())?.conn;
    let start = Instant::now();
    for _ in 0..times {
        let ahead = rows::read_ahead(&reader, BATCH, after)?;
        ensure(ahead.rows.is_empty() && !ahead.more, || "an idle poll found unexpected rows")?;
    }
    Ok(start.elapsed())
}

fn owned<T>(fenced: Fenced<T>) -> Result<T, Trouble> {
    match fenced {
        Fenced::Applied(value) => Ok(value),
        Fenced::Lost => Err(Trouble::failed("another relay took over the benchmark database")),
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;
    use crate::application::{self, Application, Generator, Ledger};
    use crate::bench::{AGGREGATES, PAYLOAD};
    use crate::workdir::Workdir;
    use outboxd_core::schema;

    #[test]
    fn every_row_is_leased_and_recorded_once() {
        let dir = Workdir::new("limit").expect("a temporary directory");
        let database = dir.path().join("app.db");
        schema::init(&database, "plant-a", false).expect("tables");
        let id_log = dir.path().join("record");
        let mut application = Application::open(&database, &id_log, &Ledger::default()).expect("an application");
        application.commit(&Generator::new("asset", AGGREGATES).sized(PAYLOAD).take(2_000)).expect("committed");
        let elapsed = lease_and_settle(&database, 2_000).expect("recorded");
        assert!(elapsed > Duration::ZERO);
        assert_eq!(application::count(&database, "published").expect("readable"), 2_000);
        assert_eq!(application::number(&database, "SELECT count(*) FROM outboxd_leases").expect("readable"), 0);
        assert!(lease_and_settle(&database, 1).is_err(), "no rows are left");
        assert!(poll(&database, 0, 3).expect("polled") > Duration::ZERO);
        application.commit(&Generator::new("more", 1).take(1)).expect("committed");
        assert!(poll(&database, 0, 1).is_err(), "a poll that finds rows must fail");
    }

    #[test]
    fn store_error_includes_cause() {
        let dir = Workdir::new("cause").expect("a temporary directory");
        let database = dir.path().join("app.db");
        let created =
            Connection::open(&database).and_then(|db| db.execute_batch("CREATE TABLE assets (asset_id TEXT)"));
        created.expect("a database without an outbox");
        let message = poll(&database, 0, 1).expect_err("there is nothing to poll").to_string();
        assert!(message.contains("no such table: outbox_events"), "{message}");
    }
}
