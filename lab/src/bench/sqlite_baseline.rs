//! The SQLite baseline: runs the relay's own reads, leases and row updates on a backlog without publishing anything.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::{LabError, ensure};
use outboxd_event::Seq;
use outboxd_store::outbox::lease::RowUpdate;
use outboxd_store::outbox::lease::{self, Fenced, LeaseRequest, LeasedUpdate, RecordRequest};
use outboxd_store::outbox::rows::{self, ReadScope};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings, Synchronous};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::wal;

/// The rows and bytes that the relay leases at a time by default, which is two batches for its single publisher.
const BATCH: ReadScope = ReadScope { publisher: 0, publishers: 1, rows: 1_024, bytes: 8 << 20 };

/// Leases every pending row and marks it as published, and returns the elapsed time.
///
/// This is the relay's best case: one connection reads, another writes, and each lease shares a commit and its sync
/// with the row updates.
pub(super) fn lease_and_record(database: &Path, events: usize) -> Result<Duration, LabError> {
    let open = |access| connection::open(database, access, &ConnectionSettings::default()).map(|opened| opened.conn);
    let reader = open(Access::Read)?;
    let mut writer = open(Access::Write)?;
    connection::use_small_cache(&reader)?;
    connection::set_synchronous(&writer, Synchronous::Full)?;
    let epoch = lease::current_epoch(&writer)?.unwrap_or_default();

    let start = Instant::now();
    let mut cursor = 0;
    let mut recorded = 0;
    loop {
        let ahead = rows::read_ahead(&*reader.unchecked_transaction().step("begin to read")?, BATCH, cursor)?;
        cursor = ahead.cursor;
        let seqs: Vec<Seq> = ahead.rows.iter().map(|row| row.event.seq).collect();
        if !seqs.is_empty() {
            let request = LeaseRequest {
                open_range: 0..0,
                epoch,
                publisher: 0,
                seqs,
                now: 0,
                expires_at: 30_000,
                lower_bound: 0,
                stream_created: String::new(),
                duplicate_window: 120_000,
            };
            let tx = writer.transaction().step("begin a transaction")?;
            let grant = unwrap_fenced(lease::lease(&tx, &request)?)?;
            let updates = grant.seqs.iter().map(|seq| LeasedUpdate {
                token: grant.token,
                seq: *seq,
                update: RowUpdate::Published { stream_seq: *seq as u64, note: None },
                in_doubt: false,
            });
            let request = RecordRequest {
                epoch,
                now: 0,
                stream: "EVENTS".to_owned(),
                hold: true,
                updates: updates.collect(),
                finished: vec![grant.token],
                in_doubt: Vec::new(),
                sent_alone: None,
            };
            recorded += unwrap_fenced(lease::record_results(&tx, &request)?)?;
            if wal::commit_without_checkpoint(tx)?
                .is_some_and(|logged| logged.pages >= wal::CHECKPOINT_PAGES_UNCONTENDED)
            {
                wal::checkpoint(&writer);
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
pub(super) fn poll(database: &Path, after: Seq, times: u32) -> Result<Duration, LabError> {
    let reader = connection::open(database, Access::Read, &ConnectionSettings::default())?.conn;
    let start = Instant::now();
    for _ in 0..times {
        let ahead = rows::read_ahead(&reader, BATCH, after)?;
        ensure(ahead.rows.is_empty() && !ahead.more, || "an idle poll found unexpected rows")?;
    }
    Ok(start.elapsed())
}

fn unwrap_fenced<T>(fenced: Fenced<T>) -> Result<T, LabError> {
    match fenced {
        Fenced::Applied(value) => Ok(value),
        Fenced::Lost => Err(LabError::failed("another relay took over the benchmark database")),
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;
    use crate::application::{self, Application, EventGenerator, ExpectedEvents};
    use crate::bench::{AGGREGATES, PAYLOAD_BYTES};
    use crate::workdir::Workdir;

    #[test]
    fn every_row_is_leased_and_recorded_once() {
        let dir = Workdir::new("limit").expect("a temporary directory");
        let database = dir.path().join("app.db");
        outboxd_setup::init(&database, "plant-a", false).expect("tables");
        let id_log = dir.path().join("record");
        let mut application =
            Application::open(&database, &id_log, &ExpectedEvents::default()).expect("an application");
        application
            .commit(&EventGenerator::new("asset", AGGREGATES).with_payload_size(PAYLOAD_BYTES).take(2_000))
            .expect("committed");
        let elapsed = lease_and_record(&database, 2_000).expect("recorded");
        assert!(elapsed > Duration::ZERO);
        assert_eq!(application::count_by_status(&database, "published").expect("readable"), 2_000);
        assert_eq!(application::query_i64(&database, "SELECT count(*) FROM outboxd_leases").expect("readable"), 0);
        assert!(lease_and_record(&database, 1).is_err(), "no rows are left");
        assert!(poll(&database, 0, 3).expect("polled") > Duration::ZERO);
        application.commit(&EventGenerator::new("more", 1).take(1)).expect("committed");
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
        assert!(message.contains("no such table: outboxd_touched"), "{message}");
    }
}
