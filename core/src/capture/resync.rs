//! The events with which a source makes the copies of a table equal.
//!
//! 1. A [`Start`] marker is written, and the stream must acknowledge it. Rows have no order among each other, so only
//!    then is every later event certain to follow the marker.
//! 2. Every row gets a `snapshot` event, which is ordered with the row's other events.
//! 3. An [`End`] marker commits with the last of them, and says how many there are.
//!
//! All of these carry the id of the resync in [`RESYNC`], and webhooks skip them. The markers have an aggregate type of
//! their own, and the table's aggregate type as their id.

use std::time::Duration;

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use super::external::report::{self, Report};
use super::inline::backfill::{self, CursorValue};
use super::inline::triggers::{Image, TriggerPlan};
use super::published::PublishedTable;
use super::spec::CaptureSpec;
use super::{find, not_captured, recorded};
use crate::event::Millis;
use crate::event::headers::RESYNC;
use crate::outbox::reconcile::RESYNC_DUE_KEY;
use crate::schema;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::statements::CachedStatements;

const STEP: &str = "write the events of a resync";

/// No table can have this aggregate type by default, because the prefix is that of outboxd's own tables.
pub(crate) const MARKER_TYPE: &str = "outboxd_resync";
pub(crate) const STARTED: &str = "outboxd_resync.started";
pub(crate) const FINISHED: &str = "outboxd_resync.finished";

/// The data of the first marker. All names are those in events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Start {
    pub(crate) table: String,
    pub(crate) key: Vec<String>,
    pub(crate) columns: Vec<String>,
}

/// The data of the second marker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct End {
    pub(crate) table: String,
    pub(crate) rows: u64,
    /// When the scan began.
    pub(crate) scanned_at: Millis,
}

/// A scan that is in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Scan {
    pub(crate) id: String,
    /// Counts the events that have been written.
    pub(crate) end: End,
}

impl Scan {
    pub(crate) fn headers(&self) -> String {
        headers(&self.id)
    }

    /// Writes the second marker.
    pub(crate) fn finish(&self, tx: &Transaction<'_>, aggregate_type: &str) -> Result<()> {
        const SETTLED: &str = "DELETE FROM outboxd_meta WHERE key = ?1 || ?2";
        tx.execute_cached(SETTLED, [RESYNC_DUE_KEY, aggregate_type]).step(STEP)?;
        write_marker(tx, &self.id, None, (aggregate_type, FINISHED), &self.end)
    }
}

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

/// The latest resync of a table, in `outboxd_meta`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct StoredResync {
    id: String,
    scan: Option<Scan>,
    cursor: Vec<CursorValue>,
    is_finished: bool,
}

/// Whatever resets the cursors of a table's backfills removes this key too.
fn key(table: &str) -> String {
    format!("backfill-resync {table}")
}

fn headers(id: &str) -> String {
    serde_json::json!({ RESYNC: id }).to_string()
}

fn write_marker(
    tx: &Transaction<'_>,
    id: &str,
    event_id: Option<&str>,
    (aggregate_type, event_type): (&str, &str),
    data: &impl Serialize,
) -> Result<()> {
    const SQL: &str =
        "INSERT INTO outboxd_emit (event_id, aggregate_type, aggregate_id, event_type, data, headers_json)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
    let data = serde_json::to_string(data).expect("a marker has only strings as keys");
    tx.execute_cached(SQL, (event_id, MARKER_TYPE, aggregate_type, event_type, data, headers(id))).step(STEP).map(drop)
}

fn inline_plan(conn: &Connection, table: &str) -> Result<(CaptureSpec, TriggerPlan)> {
    let (table, spec) = find(conn, table)?.ok_or_else(|| not_captured(conn, table))?;
    Ok((spec.clone(), backfill::installed_plan(conn, &table, spec)?))
}

/// Returns whether the events of a capture have enough to write its rows.
fn has_rows(spec: &CaptureSpec) -> bool {
    spec.image != Image::Key || spec.columns.len() == spec.key.len()
}

/// Writes the first marker. An unfinished resync of the table ends.
///
/// # Errors
/// [`StoreError::NotFound`] if the table is not captured, and [`StoreError::Refused`] if its rows cannot be sent.
pub(crate) fn start(tx: &Transaction<'_>, table: &str) -> Result<ResyncProgress> {
    let (spec, start) = match Report::read(tx)? {
        Some(report) => report.start_resync(tx, table)?,
        None => inline_plan(tx, table).map(|(spec, plan)| (spec, PublishedTable::from(plan).names()))?,
    };
    if !has_rows(&spec) {
        let table = &start.table;
        return Err(StoreError::Refused(format!("the events of {table} have only its key, so it has no copies")));
    }
    let id = uuid::Uuid::now_v7().to_string();
    write_marker(tx, &id, Some(&id), (&spec.aggregate_type, STARTED), &start)?;
    schema::meta_set_json(tx, &key(&start.table), Some(&StoredResync { id: id.clone(), ..StoredResync::default() }))?;
    Ok(ResyncProgress { table: start.table, id, rows: 0, finished: false })
}

/// Continues a resync whose first marker the stream has acknowledged. An inline capture writes events until `budget` is
/// used up. The rows of another file are left to the log reader.
///
/// # Errors
/// [`StoreError::Refused`] if this is no longer the table's resync.
pub(crate) fn scan(
    tx: &Transaction<'_>,
    table: &str,
    id: &str,
    budget: Duration,
    now: Millis,
) -> Result<ResyncProgress> {
    let stored = schema::meta_get(tx, &key(table))?.and_then(|json| serde_json::from_str::<StoredResync>(&json).ok());
    let Some(mut record) = stored.filter(|record| record.id == id) else {
        return Err(StoreError::Refused(format!(
            "another resync, a migration or a restore has interrupted the resync of {table}; run it again"
        )));
    };
    let is_new = record.scan.is_none();
    let end = End { table: table.into(), rows: 0, scanned_at: now };
    let scan = record.scan.get_or_insert(Scan { id: id.into(), end });
    if record.is_finished {
        // The reply to the last step was lost.
    } else if Report::read(tx)?.is_some() {
        let rows = report::continue_resync(tx, scan, is_new)?;
        record.is_finished = rows.is_none();
        scan.end.rows = rows.map_or_else(|| marked_rows(tx, id), Ok)?;
    } else {
        let (_, plan) = inline_plan(tx, table)?;
        let event_type = backfill::BackfillKind::Snapshot.event_type(&plan);
        let written = backfill::write_rows(tx, &plan, &event_type, Some(&scan.headers()), &mut record.cursor, budget)?;
        scan.end.rows += written.events;
        record.is_finished = written.is_finished;
        if written.is_finished {
            scan.finish(tx, &plan.aggregate_type)?;
        }
    }
    let rows = scan.end.rows;
    schema::meta_set_json(tx, &key(table), Some(&record))?;
    Ok(ResyncProgress { table: table.into(), id: id.into(), rows, finished: record.is_finished })
}

/// Returns the number of rows in the second marker, which the log reader has written.
fn marked_rows(conn: &Connection, id: &str) -> Result<u64> {
    const SQL: &str = "SELECT payload_json ->> '$.data.rows' FROM outbox_events
        WHERE aggregate_type = ?1 AND event_type = ?2 AND headers_json = ?3";
    let rows: Option<i64> = conn.fetch_optional(SQL, [MARKER_TYPE, FINISHED, &headers(id)], |r| r.get(0)).step(STEP)?;
    let lost = || StoreError::Refused("the table's capture has changed during the resync; run it again".into());
    rows.map(i64::unsigned_abs).ok_or_else(lost)
}

/// Returns the captured tables that can have copies.
pub fn tables(conn: &Connection) -> Result<Vec<String>> {
    Ok(copyable(conn)?.into_iter().map(|(table, _)| table).collect())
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
    let mut captures = Report::read(conn)?.map_or_else(|| recorded(conn), |report| Ok(report.specs()))?;
    captures.retain(|(_, spec)| has_rows(spec));
    Ok(captures)
}

/// Returns whether a restore has taken back published changes of a captured table, and no resync has followed.
pub(crate) fn is_due(conn: &Connection) -> Result<bool> {
    const SQL: &str = "SELECT substr(key, length(?1) + 1) FROM outboxd_meta WHERE key >= ?1 AND key < ?1 || x'ff'";
    let types: Vec<String> =
        conn.fetch_all(SQL, [RESYNC_DUE_KEY], |r| r.get(0)).step("read what a restore has lost")?;
    has_copyable(conn, &types)
}
