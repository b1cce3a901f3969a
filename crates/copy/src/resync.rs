//! `copy resync`, with which a source makes the copies of a table equal. It runs at the source.
//!
//! 1. A [`Start`](markers::Start) marker is written, and the stream must acknowledge it. Rows have no order among each
//!    other, so only then is every later event certain to follow the marker.
//! 2. Every row gets a `snapshot` event, which is ordered with the row's other events.
//! 3. An [`End`] marker commits with the last of them, and says how many there are.
//!
//! All of these carry the id of the resync in a header, and webhooks skip them.

use std::time::Duration;

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use outboxd_capture::backfill::BackfillKind;
use outboxd_capture::external::admin::report;
use outboxd_capture::inline::backfill::{self, missed};
use outboxd_capture::markers::{self, End, Scan};
use outboxd_capture::published::PublishedTable;
use outboxd_capture::spec::CaptureSpec;
use outboxd_capture::{Captures, Image};
use outboxd_event::{Millis, Seq};
use outboxd_relay::webhook::store;
use outboxd_store::outbox::audit;
use outboxd_store::schema::meta::{self, Cache, Family};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;

/// How far the resync of a table has come.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResyncProgress {
    pub table: String,
    /// The id of the resync, which is also that of its first event.
    pub id: String,
    /// The rows that have an event so far.
    pub rows: u64,
    pub finished: bool,
}

/// Whatever resets the cursors of a table's backfills removes its resync too.
pub const RESYNCS: Family<Cache<StoredResync>> = meta::RESYNC.typed();

/// The latest resync of a table.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct StoredResync {
    id: String,
    scan: Option<Scan>,
    cursor: Vec<OwnedValue>,
    is_finished: bool,
}

/// Returns whether the events of a capture have enough to write its rows.
fn has_rows(spec: &CaptureSpec) -> bool {
    spec.image != Image::Key || spec.columns.len() == spec.key.len()
}

/// Writes the first marker. An unfinished resync of the table ends.
///
/// # Errors
/// [`StoreError::NotFound`] if the table is not captured, and [`StoreError::Refused`] if its rows cannot be sent.
pub fn start(tx: &Transaction<'_>, actor: &str, table: &str) -> Result<ResyncProgress> {
    let (spec, start) = match Captures::read(tx)? {
        Captures::External(report) => report.start_resync(tx, table)?,
        Captures::Inline => {
            let (spec, plan) = backfill::plan_of(tx, table)?;
            (spec.clone(), PublishedTable::new(spec, plan).names())
        }
    };
    if !has_rows(&spec) {
        let table = &start.table;
        return Err(StoreError::Refused(format!(
            "the events of {table} have only its key, so the table cannot be copied or resynced"
        )));
    }
    let id = uuid::Uuid::now_v7().to_string();
    start.write(tx, &id, &spec.aggregate_type)?;
    RESYNCS.of(&start.table).set(tx, &StoredResync { id: id.clone(), ..StoredResync::default() })?;
    audit::write(tx, actor, "copy resync", &start.table, &id)?;
    Ok(ResyncProgress { table: start.table, id, rows: 0, finished: false })
}

/// Continues a resync whose start is [`StartState::Acknowledged`]. An inline capture writes events until `budget` is used
/// up. The rows of another file are left to the log reader. A step can be repeated.
///
/// # Errors
/// [`StoreError::Refused`] if this is no longer the table's resync.
pub fn scan(tx: &Transaction<'_>, table: &str, id: &str, budget: Duration, now: Millis) -> Result<ResyncProgress> {
    let Some(mut record) = RESYNCS.of(table).get(tx)?.filter(|record| record.id == id) else {
        return Err(StoreError::Refused(format!(
            "another resync, a migration or a restore has interrupted the resync of {table}; run it again"
        )));
    };
    let is_new = record.scan.is_none();
    let end = End { table: table.into(), rows: 0, scanned_at: now };
    let scan = record.scan.get_or_insert(Scan { id: id.into(), end });
    // It is finished already if the reply to the last step was lost.
    if !record.is_finished {
        record.is_finished = match Captures::read(tx)? {
            Captures::Inline => write_rows(tx, scan, &mut record.cursor, budget)?,
            Captures::External(_) => follow_reader(tx, scan, is_new)?,
        };
    }
    let rows = scan.end.rows;
    RESYNCS.of(table).set(tx, &record)?;
    // Every reader has all rows now, unless it is a webhook.
    if record.is_finished && store::list(tx)?.is_empty() {
        missed::clear(tx, table)?;
    }
    Ok(ResyncProgress { table: table.into(), id: id.into(), rows, finished: record.is_finished })
}

/// Writes the next rows of an inline capture, and returns whether they were the last.
fn write_rows(tx: &Transaction<'_>, scan: &mut Scan, cursor: &mut Vec<OwnedValue>, budget: Duration) -> Result<bool> {
    let (_, plan) = backfill::plan_of(tx, &scan.end.table)?;
    let event_type = BackfillKind::Snapshot.event_type(&plan);
    let written = backfill::write_rows(tx, &plan, &event_type, Some(&scan.headers()), cursor, budget)?;
    scan.end.rows += written.events;
    if written.is_finished {
        scan.finish(tx, &plan.aggregate_type)?;
    }
    Ok(written.is_finished)
}

/// Hands a scan that `is_new` to the log reader, and updates its count. Returns whether the reader has finished it.
fn follow_reader(tx: &Transaction<'_>, scan: &mut Scan, is_new: bool) -> Result<bool> {
    let progress = report::continue_resync(tx, scan, is_new)?;
    scan.end.rows = match progress {
        Some(rows) => rows,
        None => markers::marked_rows(tx, &scan.id)?,
    };
    Ok(progress.is_none())
}

/// Returns the captured tables that can have copies.
pub fn tables(conn: &Connection) -> Result<Vec<String>> {
    Ok(copyable(conn)?.into_iter().map(|(table, _)| table).collect())
}

/// Returns the [`tables`] whose earlier events the stream is recorded to lack.
pub fn tables_with_stream_gap(conn: &Connection) -> Result<Vec<String>> {
    let mut tables = Vec::new();
    for (table, spec) in copyable(conn)? {
        if meta::STREAM_GAP.of(&spec.aggregate_type).get(conn)?.is_some() {
            tables.push(table);
        }
    }
    Ok(tables)
}

/// Returns whether one of these events is a change of a table that can have copies.
pub fn affects_copies(conn: &Connection, event_ids: &[String]) -> Result<bool> {
    const SQL: &str =
        "SELECT DISTINCT aggregate_type FROM outbox_events WHERE event_id IN (SELECT value FROM json_each(?1))";
    let ids = serde_json::json!(event_ids).to_string();
    let types: Vec<String> = conn.fetch_all(SQL, [ids], |row| row.get(0)).step("read the types of events")?;
    has_copyable(conn, &types)
}

fn has_copyable(conn: &Connection, aggregate_types: &[String]) -> Result<bool> {
    Ok(!aggregate_types.is_empty()
        && copyable(conn)?.iter().any(|(_, spec)| aggregate_types.contains(&spec.aggregate_type)))
}

fn copyable(conn: &Connection) -> Result<Vec<(String, CaptureSpec)>> {
    let mut captures = Captures::read(conn)?.specs(conn)?;
    captures.retain(|(_, spec)| has_rows(spec));
    Ok(captures)
}

/// Returns whether a restore has taken back published changes of a captured table, and no resync has followed.
pub fn is_due(conn: &Connection) -> Result<bool> {
    has_copyable(conn, &meta::RESYNC_DUE.list(conn)?)
}

/// What has become of the first event of a resync.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartState {
    /// It follows this many pending events.
    Pending {
        ahead: u64,
    },
    Failed(String),
    /// It may also have been discarded. No copy then removes a row.
    Acknowledged,
}

impl StartState {
    pub fn read(conn: &Connection, id: &str) -> Result<Self> {
        const STATE: &str = "SELECT status = 'failed', coalesce(last_error, ''), seq FROM outbox_events
            WHERE event_id = ?1 AND status <> 'published'";
        const AHEAD: &str =
            "SELECT count(*) FROM outbox_events INDEXED BY idx_outbox_delivery WHERE status = 'pending' AND seq < ?1";
        const STEP: &str = "read the start of a resync";
        let state: Option<(bool, String, Seq)> = conn.fetch_optional(STATE, [id], |row| row.try_into()).step(STEP)?;
        Ok(match state {
            None => Self::Acknowledged,
            Some((true, reason, _)) => Self::Failed(reason),
            Some((false, _, seq)) => Self::Pending {
                ahead: conn.fetch_one(AHEAD, [seq], |row| row.get(0).map(i64::unsigned_abs)).step(STEP)?,
            },
        })
    }
}
