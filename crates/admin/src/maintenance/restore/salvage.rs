//! Reads the events of a database that may be damaged.

use std::ops::RangeInclusive;

use rusqlite::{Connection, Row};

use outboxd_event::{AggregateKey, Seq};
use outboxd_store::outbox::rows;
use outboxd_store::schema::webhooks;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;

/// The columns of [`SalvagedEvent::values`].
pub(super) const COLUMNS: &str = "seq, event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
    schema_version, payload_json, headers_json, created_at, available_at, status, attempt_count, published_at,
    last_error, stream, stream_seq, failing_since, holds";
pub(super) const WIDTH: usize = 19;

const STEP: &str = "read the events of the previous file";

/// A row of the outbox.
pub(super) struct SalvagedEvent {
    pub(super) seq: Seq,
    pub(super) event_id: String,
    pub(super) key: AggregateKey,
    pub(super) version: i64,
    pub(super) values: Vec<OwnedValue>,
    /// An earlier event could not be read.
    pub(super) follows_damage: bool,
}

impl SalvagedEvent {
    /// Returns `None` if the row is not a valid event.
    fn read(row: &Row<'_>, follows_damage: bool) -> Option<Self> {
        let is_valid: bool = row.get(WIDTH).ok()?;
        let event = Self {
            seq: row.get(0).ok()?,
            event_id: row.get(1).ok()?,
            key: rows::key(row, 2).ok()?,
            version: row.get(4).ok()?,
            values: (0..WIDTH).map(|index| row.get_ref_unwrap(index).into()).collect(),
            follows_damage,
        };
        is_valid.then_some(event)
    }
}

/// Passes on the readable events in their order, and goes on after a damaged page. Returns whether all were readable.
pub(super) fn visit(
    conn: &Connection,
    seqs: RangeInclusive<Seq>,
    mut visit: impl FnMut(SalvagedEvent) -> Result<()>,
) -> Result<bool> {
    let sql = format!(
        "SELECT {COLUMNS}, json_valid(CAST(payload_json AS TEXT)) AND status IN ('pending', 'published', 'failed')
        FROM outbox_events WHERE seq BETWEEN ?1 AND ?2 ORDER BY seq"
    );
    let mut statement = conn.prepare(&sql).step(STEP)?;
    let (mut next, last) = seqs.into_inner();
    let mut is_intact = true;
    while next <= last {
        let mut rows = statement.query([next, last]).step(STEP)?;
        loop {
            let event = match rows.next() {
                Ok(None) => return Ok(is_intact),
                Ok(Some(row)) => SalvagedEvent::read(row, !is_intact),
                Err(_) => None,
            };
            let Some(event) = event.filter(|event| event.seq >= next) else { break };
            next = event.seq + 1;
            visit(event)?;
        }
        is_intact = false;
        next += 1;
    }
    Ok(is_intact)
}

/// Returns the SQL condition that the stream or a webhook has not finished the event `e`.
pub(super) fn is_unfinished(conn: &Connection) -> Result<String> {
    if !webhooks::exist(conn)? {
        return Ok("e.status <> 'published'".into());
    }
    Ok(format!("(e.status <> 'published' OR EXISTS (SELECT 1 FROM outboxd_webhooks w WHERE {IS_OWED}))"))
}

/// The SQL condition that the webhook `w` has not finished the event `e`.
pub(super) const IS_OWED: &str = "coalesce((SELECT d.state <> 'discarded' FROM outboxd_webhook_deliveries d
    WHERE d.webhook = w.name AND d.seq = e.seq), w.position < e.seq)";

/// Returns true unless every destination is known to have finished the event.
pub(super) fn may_be_unfinished(conn: &Connection, seq: Seq) -> bool {
    let Ok(condition) = is_unfinished(conn) else { return true };
    let sql = format!("SELECT 1 FROM outbox_events e WHERE seq = ?1 AND {condition}");
    conn.exists(&sql, [seq]).unwrap_or(true)
}

/// Counts the events after a `seq` that a destination has not finished.
pub(super) fn count_unfinished(conn: &Connection, after: Seq) -> Result<u64> {
    let sql = format!("SELECT count(*) FROM outbox_events e WHERE seq > ?1 AND {}", is_unfinished(conn)?);
    conn.fetch_one(&sql, [after], |row| row.get(0)).map(i64::unsigned_abs).step(STEP)
}
