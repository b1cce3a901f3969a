//! Republishes events, on request (`events replay`) or because the stream has lost them (`verify --repair`).
//!
//! # Invariants
//!
//! - Only published rows are changed, and only if they are still as the caller saw them.
//! - Within the duplicate window, an event is republished under a new message ID or not at all, because the stream
//!   would drop it.
//! - A repaired event is looked up in the stream again before it is published.
//! - A row that another program published is never repaired.
//! - A row whose payload was erased is neither compared nor sent again.

use bytes::Bytes;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Row, Transaction};
use serde::{Deserialize, Serialize};

use super::repeats::{SKIP_LOOKUP, mark_in_doubt, mark_unsent};
use crate::outbox::operations::{self, OperationResult};
use crate::outbox::{lease, lost_locations, rows, status};
use crate::schema::meta;
use crate::schema::webhooks::SUMMARY_MARKER;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values::{self, sql_seq};
use outboxd_event::{Millis, Seq, time};

/// The condition for [`ERASED_PAYLOAD`](outboxd_event::ERASED_PAYLOAD). The length is checked first, because that does not read a long payload.
#[doc(hidden)]
#[macro_export]
macro_rules! is_erased {
    () => {
        r#"CASE WHEN octet_length(payload_json) <= 40 THEN payload_json IS '{"outboxd":"erased"}' ELSE 0 END"#
    };
}
pub use is_erased;

/// Why an emptied row is not sent again.
pub const WAS_ERASED: &str = "its payload was erased";

/// The columns of an event that identify its message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutboxRecord {
    pub seq: Seq,
    pub event_id: String,
    pub aggregate_type: String,
    pub aggregate_id: String,
    pub event_type: String,
    pub schema_version: i64,
    pub created_at: String,
    pub published_at: Option<String>,
    /// The stream that stored it. `None` if another program published it, and [`SUMMARY_MARKER`] if it went only to
    /// webhooks.
    pub stream: Option<String>,
    pub stream_seq: Option<u64>,
    /// Empty unless the query reads payloads.
    pub payload: Bytes,
}

/// Selects a page of published events.
#[derive(Clone, Copy, Debug, Default)]
pub struct PageRequest {
    /// The page starts after this row.
    pub after: Seq,
    /// The limits on rows and on payload bytes. A row that exceeds `bytes` on its own is still read.
    pub rows: usize,
    pub bytes: usize,
}

const COLUMNS: &str = "seq, event_id, aggregate_type, aggregate_id, event_type, schema_version, created_at,
    published_at, stream, stream_seq";

/// Returns a page of the published events that have a stream sequence, oldest first and with payloads. `since` filters
/// on `published_at`, and an invalid time always matches.
pub fn read_verifiable(conn: &Connection, since: Option<Millis>, page: PageRequest) -> Result<Vec<OutboxRecord>> {
    let sql = format!(
        "SELECT {COLUMNS}, payload_json FROM outbox_events
         WHERE seq > ?1 AND status = 'published' AND stream_seq IS NOT NULL AND NOT {} ORDER BY seq",
        is_erased!()
    );
    read(conn, &sql, page, |event| is_since(event.published_at.as_deref(), since))
}

fn is_since(published_at: Option<&str>, since: Option<Millis>) -> bool {
    since.is_none_or(|since| published_at.and_then(time::parse).is_none_or(|at| at >= since))
}

fn read(
    conn: &Connection,
    sql: &str,
    page: PageRequest,
    filter: impl Fn(&OutboxRecord) -> bool,
) -> Result<Vec<OutboxRecord>> {
    const STEP: &str = "read published events";
    let mut statement = conn.prepare_cached(sql).step(STEP)?;
    let mut rows = statement.query([page.after]).step(STEP)?;
    let mut found = Vec::new();
    let mut bytes = 0;
    while found.len() < page.rows && (found.is_empty() || bytes < page.bytes) {
        let Some(row) = rows.next().step(STEP)? else { break };
        let mut event = read_record(row).step(STEP)?;
        if !filter(&event) {
            continue;
        }
        event.payload = payload(row).step(STEP)?;
        bytes += event.payload.len() + 512;
        found.push(event);
    }
    Ok(found)
}

/// Returns the newest event of any status, without its payload.
pub fn newest(conn: &Connection) -> Result<Option<OutboxRecord>> {
    newest_until(conn, Seq::MAX)
}

/// Like [`newest`], among the events up to `last`.
pub fn newest_until(conn: &Connection, last: Seq) -> Result<Option<OutboxRecord>> {
    let sql = format!("SELECT {COLUMNS} FROM outbox_events WHERE seq <= ?1 ORDER BY seq DESC LIMIT 1");
    conn.fetch_optional(&sql, [last], read_record).step("read the newest event")
}

/// Reads [`COLUMNS`].
fn read_record(row: &Row<'_>) -> rusqlite::Result<OutboxRecord> {
    let text = |column| -> rusqlite::Result<String> { Ok(values::text(row, column)?.into_owned()) };
    Ok(OutboxRecord {
        seq: row.get(0)?,
        event_id: text(1)?,
        aggregate_type: text(2)?,
        aggregate_id: text(3)?,
        event_type: text(4)?,
        schema_version: rows::integer(row, 5)?.unwrap_or(0),
        created_at: text(6)?,
        published_at: Some(text(7)?).filter(|t| !t.is_empty()),
        stream: Some(text(8)?).filter(|t| !t.is_empty()),
        stream_seq: rows::integer(row, 9)?.and_then(|seq| seq.try_into().ok()),
        payload: Bytes::new(),
    })
}

fn payload(row: &Row<'_>) -> rusqlite::Result<Bytes> {
    Ok(match row.get_ref(10)? {
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => Bytes::copy_from_slice(bytes),
        _ => Bytes::from(values::text(row, 10)?.into_owned()),
    })
}

/// Counts the published rows with and without a stream sequence, except those that went only to webhooks. Scans the
/// whole table.
pub fn count_published(conn: &Connection) -> Result<(u64, u64)> {
    const SQL: &str = concat!(
        "SELECT count(stream_seq), count(*) - count(stream_seq) FROM outbox_events
        WHERE status = 'published' AND stream IS NOT ?1 AND (stream_seq IS NOT NULL OR NOT ",
        is_erased!(),
        ")"
    );
    let read = |r: &Row<'_>| Ok((r.get::<_, i64>(0)?.unsigned_abs(), r.get::<_, i64>(1)?.unsigned_abs()));
    conn.query_row(SQL, [SUMMARY_MARKER], read).step("count published events")
}

/// Options for a replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplaySettings {
    /// Whether to publish under a new message ID, which the stream cannot deduplicate.
    pub new_id: bool,
    /// The stream's duplicate window.
    pub window: Millis,
    pub now: Millis,
}

/// Resets published events to pending. Each keeps its position within its aggregate.
pub fn replay(tx: &Transaction<'_>, actor: &str, ids: &[String], options: ReplaySettings) -> Result<OperationResult> {
    const SEQ: &str = "SELECT seq FROM outbox_events WHERE event_id = ?1";
    const STEP: &str = "replay events";
    let changed = would_replay(tx, ids, options)?;
    if changed.done.is_empty() {
        return Ok(changed);
    }
    let mut seqs: Vec<Seq> = Vec::with_capacity(changed.done.len());
    for id in &changed.done {
        let id = rows::StoredText::event_id(tx, id).step(STEP)?;
        seqs.push(tx.fetch_one(SEQ, [id], |row| row.get(0)).step(STEP)?);
    }
    seqs.sort_unstable();
    status::requeue(tx, &seqs)?;
    lost_locations::forget(tx, &seqs)?;
    if options.new_id {
        mark_unsent(tx, &seqs, meta::REPLAYS.add(tx, 1)?)?;
    } else {
        // Without an in-doubt record, an event is published as if for the first time.
        lease::end_doubt(tx, &seqs)?;
    }
    operations::write_audit(tx, actor, "events replay", &changed)?;
    Ok(changed)
}

/// Returns what [`replay`] would do.
pub fn would_replay(conn: &Connection, ids: &[String], options: ReplaySettings) -> Result<OperationResult> {
    const SQL: &str = concat!(
        "SELECT seq, status, coalesce(published_at, created_at), ",
        is_erased!(),
        " FROM outbox_events WHERE event_id = ?1"
    );
    let leased = lease::leased_rows(conn, options.now)?;
    operations::partition_events(conn, ids, SQL, |row| {
        let status: String = row.get(1)?;
        let at: String = row.get(2)?;
        let window_end = time::parse(&at).map_or(Millis::MIN, |at| at.saturating_add(options.window));
        Ok(if status != "published" {
            Some(format!("it is {status}, not published"))
        } else if row.get(3)? {
            Some(WAS_ERASED.into())
        } else if leased.binary_search(&row.get(0)?).is_ok() {
            Some("the results of its batch are still being recorded; try again".into())
        } else if !options.new_id && window_end > options.now {
            Some(format!(
                "it is in the stream's duplicate window until {} and would be dropped; use --as-new-msg-id to \
                 publish it under a new message id",
                time::format_stored(window_end)
            ))
        } else {
            None
        })
    })
}

/// A published row whose message is not at the recorded stream sequence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingEvent {
    pub event_id: String,
    /// The sequence that the row had when the stream was checked.
    pub stream_seq: u64,
    /// Whether it needs a new message ID, because the old one may still be in the duplicate window.
    pub new_id: bool,
    /// The sequence at which it was found instead. In that case only the row is corrected.
    pub found_at: Option<u64>,
}

/// Resets rows that are missing from the stream to pending. The relay looks each up once more before publishing it.
///
/// A row that was found at another sequence is only corrected, and a row that has changed meanwhile is skipped.
pub fn repair(tx: &Transaction<'_>, actor: &str, rows: &[MissingEvent]) -> Result<OperationResult> {
    const MOVED: &str = "UPDATE outbox_events SET stream_seq = ?3
        WHERE event_id = ?1 AND status = 'published' AND stream_seq = ?2";
    const ACKED: &str = "SELECT seq FROM outbox_events WHERE event_id = ?1 AND stream_seq = ?2";
    const STEP: &str = "repair events";
    let mut changed = OperationResult::default();
    let mut number = 0;
    for row in rows {
        let id = &row.event_id;
        let is_changed = match row.found_at {
            Some(found) => tx.execute_cached(MOVED, (id, sql_seq(row.stream_seq), sql_seq(found))).step(STEP)? > 0,
            None => {
                let seq = tx.fetch_optional(ACKED, (id, sql_seq(row.stream_seq)), |row| row.get(0)).step(STEP)?;
                !status::requeue(tx, seq.as_slice())?.is_empty()
            }
        };
        if !is_changed {
            changed.left.push((id.clone(), "it has changed since the stream was checked".into()));
            continue;
        }
        if row.found_at.is_none() {
            if row.new_id && number == 0 {
                number = meta::REPLAYS.add(tx, 1)?;
            }
            mark_in_doubt(tx, id, if row.new_id { number } else { 0 }, SEARCH_WHOLE_STREAM)?;
        }
        changed.done.push(id.clone());
    }
    operations::write_audit(tx, actor, "verify --repair", &changed)?;
    Ok(changed)
}

/// Makes an event pending under a new message ID, whatever its status, because its payload has changed.
pub fn publish_anew(tx: &Transaction<'_>, seq: Seq) -> Result<()> {
    let event_id = status::reset(tx, seq)?;
    lost_locations::forget(tx, &[seq])?;
    mark_in_doubt(tx, &event_id, meta::REPLAYS.add(tx, 1)?, SKIP_LOOKUP)
}

/// The lower bound for a row that is looked up from the stream's first message.
const SEARCH_WHOLE_STREAM: i64 = 0;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_time_matches_the_since_filter() {
        assert!(is_since(None, Some(5)) && is_since(Some("soon"), Some(5)) && is_since(Some("soon"), None));
        assert!(!is_since(Some("1970-01-01 00:00:00.004"), Some(5)));
        assert!(is_since(Some("1970-01-01 00:00:00.005"), Some(5)));
    }
}
