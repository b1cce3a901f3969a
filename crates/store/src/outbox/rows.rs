//! Reads pending rows for the relay: after a cursor, by `seq`, or by aggregate.
//!
//! These queries run on a reader connection and never take the write lock. Scans use the partial index of pending rows
//! (`idx_outbox_delivery`), so their cost does not grow with the number of published events.
//!
//! No column value causes an error. A value that bypassed the validation triggers is read leniently and validated when
//! the message is built, so one malformed row cannot stop the others.

use std::borrow::Cow;
use std::sync::LazyLock;

use bytes::{Bytes, BytesMut};
use rusqlite::types::{ToSql, ToSqlOutput, ValueRef};
use rusqlite::{Connection, OptionalExtension, Row};

use super::lost_locations::RefillReader;
use super::version_order::{self, OrderCheck};
use crate::outbox::recovered;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values::{as_text, lossy, text};
use outboxd_event::{AggregateKey, InDoubt, Millis, PendingEvent, Seq, limits, time};

const RELOAD: &str = "reload an aggregate";

/// A publisher's partition of the aggregates, and the limits of one read.
#[derive(Clone, Copy, Debug)]
pub struct ReadScope {
    /// The zero-based index of the publisher.
    pub publisher: usize,
    pub publishers: usize,
    /// The maximum number of rows.
    pub rows: usize,
    /// The maximum total [`PendingEvent::approx_size`]. At least one row is always read.
    pub bytes: usize,
}

/// A pending row, and whether an earlier failed event of its aggregate blocks it.
#[derive(Clone, Debug)]
pub struct PendingRow {
    pub event: Box<PendingEvent>,
    pub blocked: bool,
    /// Whether a row that was inserted later may precede it. [`reload_aggregates`] then has the order.
    pub may_be_displaced: bool,
    /// The ID of its aggregate's entry in `outboxd_touched`, if the aggregate was modified behind the cursor and has
    /// not been reloaded. Usually 0.
    pub modification_id: i64,
}

/// The result of reading one row by its `seq`.
#[derive(Clone, Debug)]
pub enum RowLookup {
    Pending(PendingRow),
    /// It is no longer pending.
    Gone,
    /// The byte limit was reached before this row. Request it again.
    Deferred,
}

/// The result of [`read_ahead`].
#[derive(Debug, Default)]
pub struct ReadAhead {
    pub rows: Vec<PendingRow>,
    /// Every pending row of the partition up to this `seq` is in `rows` or was read earlier.
    pub cursor: Seq,
    /// Whether there may be more rows after `cursor`.
    pub more: bool,
    /// If the read has started at the first pending row, the ID of the latest modification in its snapshot. Otherwise 0.
    pub covered_modification: i64,
}

impl ReadAhead {
    /// Sets [`PendingRow::may_be_displaced`]. Call it on the snapshot that the rows were read from.
    pub fn check_order(mut self, conn: &Connection, check: &OrderCheck) -> Result<Self> {
        let displaced = check.find_displaced(conn, self.rows.iter().map(|row| &*row.event), self.more)?;
        if !displaced.is_empty() {
            for row in &mut self.rows {
                row.may_be_displaced |= displaced.binary_search(&row.event.seq).is_ok();
            }
        }
        Ok(self)
    }
}

/// The result of a job that reads events in order to send them.
pub trait HasEvents {
    fn events(&mut self) -> impl Iterator<Item = &mut PendingEvent>;
}

/// The pending rows of a reloaded aggregate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReloadedAggregate {
    pub key: AggregateKey,
    /// The index of the first row in `seqs` that follows a failed event.
    pub blocked_from: Option<usize>,
    /// In the order in which they are sent.
    pub seqs: Vec<Seq>,
    /// Whether there are more rows after `seqs`.
    pub more: bool,
}

/// An entry of `outboxd_touched`: an aggregate that was modified behind the read cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModifiedAggregate {
    pub id: i64,
    pub key: AggregateKey,
}

/// Returns the columns that [`read_pending_row`] reads. For an oversized payload it selects only the size, which SQLite
/// knows without loading a value that might not fit in memory.
fn columns(with_state: bool) -> String {
    format!(
        "e.seq, e.aggregate_type, e.aggregate_id, e.event_id, e.aggregate_version, e.event_type, e.schema_version,
    CASE WHEN octet_length(e.payload_json) > {} THEN octet_length(e.payload_json) ELSE e.payload_json END,
    e.headers_json, e.available_at, e.created_at, e.attempt_count, e.failing_since{}",
        limits::PAYLOAD_BYTES,
        if with_state { STATE_COLUMNS } else { "" }
    )
}

/// The number of [`columns`] without [`STATE_COLUMNS`].
const COLUMNS: usize = 13;

/// Selects whether a row is in-doubt, the first blocking row of its aggregate, and the aggregate's last modification.
/// For each, SQLite first checks once whether there is any.
const STATE_COLUMNS: &str = ",
    CASE WHEN EXISTS (SELECT 1 FROM outboxd_suspects) THEN e.seq IN (SELECT seq FROM outboxd_suspects) END,
    CASE WHEN EXISTS (SELECT 1 FROM outbox_events INDEXED BY outboxd_failed WHERE status = 'failed')
        THEN (SELECT min(f.seq) FROM outbox_events f INDEXED BY outboxd_failed
            WHERE f.status = 'failed' AND f.holds = 1 AND f.aggregate_type = e.aggregate_type
              AND f.aggregate_id = e.aggregate_id) END,
    CASE WHEN EXISTS (SELECT 1 FROM outboxd_touched) THEN (SELECT max(t.id) FROM outboxd_touched t
            WHERE t.aggregate_type = e.aggregate_type AND t.aggregate_id = e.aggregate_id) END";

/// Returns false if no row in this snapshot is in-doubt, blocked or modified. That is the common case, in which a read
/// omits [`STATE_COLUMNS`].
fn needs_state_columns(conn: &Connection) -> rusqlite::Result<bool> {
    const SQL: &str = "SELECT 1 FROM outboxd_suspects UNION ALL SELECT 1 FROM outboxd_touched
        UNION ALL SELECT 1 FROM outbox_events INDEXED BY outboxd_failed WHERE status = 'failed'";
    // Outside a transaction, the next statement sees a different snapshot.
    Ok(conn.is_autocommit() || conn.exists(SQL, [])?)
}

/// Reads the partition's pending rows after `after`, in commit order.
pub fn read_ahead(conn: &Connection, scope: ReadScope, after: Seq) -> Result<ReadAhead> {
    const BOUND: &str = "SELECT seq FROM outbox_events INDEXED BY idx_outbox_delivery
        WHERE status = 'pending' AND seq > ?1 ORDER BY seq LIMIT 1 OFFSET ?2";
    const STEP: &str = "read pending events";
    let covered_modification = if after == 0 { last_modification_id(conn)? } else { 0 };
    // Bound the scan, so that it ends soon even if few rows belong to this partition.
    let visit = (scope.rows * scope.publishers * 2).max(64) as i64;
    let bound: Option<Seq> = if scope.publishers > 1 {
        conn.fetch_optional(BOUND, [after, visit], |row| row.get(0)).step(STEP)?
    } else {
        None
    };
    let sql = format!(
        "SELECT {} FROM outbox_events e INDEXED BY idx_outbox_delivery
         WHERE e.status = 'pending' AND e.seq > ?1 AND e.seq <= ?2
           AND (?4 = 1 OR outboxd_owner(e.aggregate_type, e.aggregate_id, ?4) = ?3)
         ORDER BY e.seq",
        columns(needs_state_columns(conn).step(STEP)?)
    );
    let mut ahead = ReadAhead { rows: Vec::new(), cursor: after, more: bound.is_some(), covered_modification };
    let mut statement = conn.prepare_cached(&sql).step(STEP)?;
    let params = [after, bound.unwrap_or(Seq::MAX), scope.publisher as i64, scope.publishers as i64];
    let mut rows = statement.query(params).step(STEP)?;
    let mut bytes = 0;
    let mut shared = SharedByRows::default();
    while let Some(row) = rows.next().step(STEP)? {
        let found = read_pending_row(conn, row, &mut shared).step(STEP)?;
        bytes += found.event.approx_size();
        ahead.cursor = found.event.seq;
        ahead.rows.push(found);
        if ahead.rows.len() >= scope.rows || bytes >= scope.bytes {
            ahead.more = true;
            return Ok(ahead);
        }
    }
    ahead.cursor = bound.unwrap_or(ahead.cursor);
    Ok(ahead)
}

/// Reads up to `limit` events of any status after `after`, in commit order, and returns whether there may be more.
/// Stops once [`limits::WEBHOOK_READ_BYTES`] is reached.
pub fn read_after(conn: &Connection, after: Seq, limit: usize) -> Result<(Vec<Box<PendingEvent>>, bool)> {
    const STEP: &str = "read events";
    let sql = format!("SELECT {} FROM outbox_events e WHERE e.seq > ?1 ORDER BY e.seq", columns(false));
    let mut statement = conn.prepare_cached(&sql).step(STEP)?;
    let mut rows = statement.query([after]).step(STEP)?;
    let mut events = Vec::new();
    let mut taken = 0;
    let mut shared = SharedByRows::default();
    while let Some(row) = rows.next().step(STEP)? {
        let event = read_pending_row(conn, row, &mut shared).step(STEP)?.event;
        taken += event.approx_size();
        events.push(event);
        if events.len() >= limit || taken >= limits::WEBHOOK_READ_BYTES {
            return Ok((events, true));
        }
    }
    Ok((events, false))
}

/// Like [`read_event`], by the ID that lists show.
///
/// # Errors
/// Returns [`StoreError::NotFound`] if there is no such event.
pub fn read_event_by_id(conn: &Connection, id: &str) -> Result<Box<PendingEvent>> {
    const STEP: &str = "read an event";
    let stored = StoredText::event_id(conn, id).step(STEP)?;
    let seq = conn.fetch_optional("SELECT seq FROM outbox_events WHERE event_id = ?1", [stored], |row| row.get(0));
    let event = seq.step(STEP)?.map(|seq| read_event(conn, seq)).transpose()?.flatten();
    event.ok_or_else(|| StoreError::NotFound(format!("there is no event {id:?}; retention may have removed it")))
}

/// Reads one event of any status.
pub fn read_event(conn: &Connection, seq: Seq) -> Result<Option<Box<PendingEvent>>> {
    static SQL: LazyLock<String> =
        LazyLock::new(|| format!("SELECT {} FROM outbox_events e WHERE e.seq = ?1", columns(false)));
    conn.fetch_optional(&SQL, [seq], |row| Ok(read_pending_row(conn, row, &mut SharedByRows::default())?.event))
        .step("read an event")
}

/// Reads rows by `seq`, returning one result for each. Stops loading rows once `bytes` is reached.
pub fn read_rows(conn: &Connection, seqs: &[Seq], bytes: usize) -> Result<Vec<RowLookup>> {
    const STEP: &str = "read pending events by seq";
    let sql = format!("SELECT {} FROM outbox_events e WHERE e.seq = ?1 AND e.status = 'pending'", columns(true));
    let mut statement = conn.prepare_cached(&sql).step(STEP)?;
    let mut results = Vec::with_capacity(seqs.len());
    let mut taken = 0;
    let mut shared = SharedByRows::default();
    for seq in seqs {
        results.push(if taken >= bytes {
            RowLookup::Deferred
        } else if let Some(found) =
            statement.query_row([seq], |row| read_pending_row(conn, row, &mut shared)).optional().step(STEP)?
        {
            taken += found.event.approx_size();
            RowLookup::Pending(found)
        } else {
            RowLookup::Gone
        });
    }
    Ok(results)
}

/// Returns the `seq` of the first `limit` pending rows of each aggregate, in [their order](version_order).
pub fn reload_aggregates(conn: &Connection, keys: &[AggregateKey], limit: usize) -> Result<Vec<ReloadedAggregate>> {
    const PENDING: &str = "SELECT seq, aggregate_version FROM outbox_events
        WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND status = 'pending' ORDER BY seq LIMIT ?3";
    const FAILED: &str = "SELECT min(seq) FROM outbox_events INDEXED BY outboxd_failed
        WHERE status = 'failed' AND holds = 1 AND aggregate_type = ?1 AND aggregate_id = ?2";
    // A key that was converted from invalid UTF-8 cannot be found through an index.
    const PENDING_LIKE: &str = "SELECT seq, aggregate_version FROM outbox_events INDEXED BY idx_outbox_delivery
        WHERE status = 'pending' AND outboxd_text(aggregate_type) = ?1 AND outboxd_text(aggregate_id) = ?2
        ORDER BY seq LIMIT ?3";
    const FAILED_LIKE: &str = "SELECT min(seq) FROM outbox_events INDEXED BY outboxd_failed
        WHERE status = 'failed' AND holds = 1 AND outboxd_text(aggregate_type) = ?1 AND outboxd_text(aggregate_id) = ?2";
    let mut results = Vec::with_capacity(keys.len());
    for key in keys {
        let exact = !key.kind.contains(char::REPLACEMENT_CHARACTER) && !key.id.contains(char::REPLACEMENT_CHARACTER);
        let (pending, failed) = if exact { (PENDING, FAILED) } else { (PENDING_LIKE, FAILED_LIKE) };
        let kind = &*key.kind;
        let id = &*key.id;
        let blocker: Option<Seq> = conn.fetch_one(failed, (kind, id), |row| row.get(0)).step(RELOAD)?;
        let read = |row: &Row<'_>| Ok((row.get(0)?, integer(row, 1)?.unwrap_or(0)));
        let oldest: Vec<(Seq, i64)> = conn.fetch_all(pending, (kind, id, limit as i64 + 1), read).step(RELOAD)?;
        results.push(list_in_order(conn, key, &oldest, blocker, limit)?);
    }
    Ok(results)
}

/// Lists an aggregate's `oldest` pending rows with their predecessors. `blocker` is its first failed row that blocks.
fn list_in_order(
    conn: &Connection,
    key: &AggregateKey,
    oldest: &[(Seq, i64)],
    blocker: Option<Seq>,
    limit: usize,
) -> Result<ReloadedAggregate> {
    const UNFINISHED: &str = "SELECT status = 'pending' FROM outbox_events
        WHERE seq = ?1 AND (status = 'pending' OR status = 'failed' AND holds = 1)";
    let mut listed = ReloadedAggregate { key: key.clone(), blocked_from: None, seqs: Vec::new(), more: false };
    for seq in version_order::arrange(conn, oldest)? {
        let is_among_oldest = oldest.binary_search_by_key(&seq, |(seq, _)| *seq).is_ok();
        let unfinished = if is_among_oldest {
            Some(true)
        } else {
            conn.fetch_optional(UNFINISHED, [seq], |row| row.get(0)).step(RELOAD)?
        };
        let Some(is_pending) = unfinished else { continue };
        if listed.seqs.len() == limit {
            listed.more = true;
            break;
        }
        // A failed row blocks only the rows after it.
        if blocker.is_some_and(|blocker| seq >= blocker) {
            listed.blocked_from.get_or_insert(listed.seqs.len());
        }
        if is_pending {
            listed.seqs.push(seq);
        }
    }
    Ok(listed)
}

/// Returns up to `limit` entries of `outboxd_touched`, oldest first.
pub fn read_modified(conn: &Connection, limit: usize) -> Result<Vec<ModifiedAggregate>> {
    const SQL: &str = "SELECT id, aggregate_type, aggregate_id FROM outboxd_touched ORDER BY id LIMIT ?1";
    let read = |row: &Row<'_>| Ok(ModifiedAggregate { id: row.get(0)?, key: key(row, 1)? });
    conn.fetch_all(SQL, [limit as i64], read).step("read the modified aggregates")
}

/// Returns the highest [`ModifiedAggregate::id`], or 0 if there is none.
pub fn last_modification_id(conn: &Connection) -> Result<i64> {
    conn.fetch_one("SELECT coalesce(max(id), 0) FROM outboxd_touched", [], |row| row.get(0))
        .step("check for modified aggregates")
}

/// Deletes the entries of `outboxd_touched` up to `id`.
pub fn clear_modified(conn: &Connection, id: i64) -> Result<()> {
    conn.execute_cached("DELETE FROM outboxd_touched WHERE id <= ?1", [id])
        .map(drop)
        .step("clear the modified aggregates")
}

/// Returns the aggregate of a row, if the row exists.
pub fn read_key(conn: &Connection, seq: Seq) -> Result<Option<AggregateKey>> {
    const SQL: &str = "SELECT aggregate_type, aggregate_id FROM outbox_events WHERE seq = ?1";
    conn.fetch_optional(SQL, [seq], |row| key(row, 0)).step("read the aggregate of a row")
}

/// Reads an aggregate's type from `column` and its ID from the next column.
pub fn key(row: &Row<'_>, column: usize) -> rusqlite::Result<AggregateKey> {
    Ok(AggregateKey::new(&text(row, column)?, &text(row, column + 1)?))
}

/// Parses a text column as a time. Returns `None` for any other value.
pub fn timestamp(row: &Row<'_>, column: usize) -> rusqlite::Result<Option<Millis>> {
    row.get_ref(column).map(|value| value.as_str().ok().and_then(time::parse))
}

/// Reads an integer column. Returns `None` for any other type.
pub fn integer(row: &Row<'_>, column: usize) -> rusqlite::Result<Option<i64>> {
    row.get_ref(column).map(|value| value.as_i64().ok())
}

/// The raw bytes of a text column, for binding as a parameter. Invalid UTF-8 is displayed with replacement characters,
/// so the text that an operator copies from a list can differ from the stored value.
pub struct StoredText(Vec<u8>);

impl StoredText {
    /// Finds the stored event ID that is displayed as `shown`.
    pub fn event_id(conn: &Connection, shown: &str) -> rusqlite::Result<Self> {
        Self::find(conn, "SELECT event_id FROM outbox_events WHERE event_id >= ?1 ORDER BY 1", None, shown)
    }

    /// Finds the stored aggregate type and ID that are displayed as `kind` and `id`.
    pub fn aggregate(conn: &Connection, kind: &str, id: &str) -> rusqlite::Result<[Self; 2]> {
        const KINDS: &str = "SELECT DISTINCT aggregate_type FROM outbox_events WHERE aggregate_type >= ?1 ORDER BY 1";
        const IDS: &str = "SELECT DISTINCT aggregate_id FROM outbox_events
            WHERE aggregate_id >= ?1 AND aggregate_type = ?2 ORDER BY 1";
        let kind = Self::find(conn, KINDS, None, kind)?;
        let id = Self::find(conn, IDS, Some(&kind), id)?;
        Ok([kind, id])
    }

    /// Scans the index range that shares the text before the first replacement character. An exact match wins over
    /// other values that look the same; among those, the first one does.
    fn find(conn: &Connection, sql: &str, scope: Option<&Self>, shown: &str) -> rusqlite::Result<Self> {
        let exact = Self(shown.into());
        let Some((prefix, _)) = shown.split_once(char::REPLACEMENT_CHARACTER) else { return Ok(exact) };
        // No invalid sequence starts with a byte below 0x80.
        let start = Self([prefix.as_bytes(), &[0x80]].concat());
        let mut statement = conn.prepare_cached(sql)?;
        let mut rows = statement.query(rusqlite::params_from_iter(std::iter::once(&start).chain(scope)))?;
        let mut similar = None;
        while let Some(row) = rows.next()?
            && let ValueRef::Text(stored) = row.get_ref(0)?
            && stored.starts_with(prefix.as_bytes())
        {
            if stored == exact.0 {
                return Ok(exact);
            }
            if similar.is_none() && lossy(stored) == shown {
                similar = Some(Self(stored.into()));
            }
        }
        Ok(similar.unwrap_or(exact))
    }
}

impl ToSql for StoredText {
    fn to_sql(&self) -> rusqlite::Result<ToSqlOutput<'_>> {
        Ok(ToSqlOutput::Borrowed(ValueRef::Text(&self.0)))
    }
}

/// Reads a counter, clamped to `u32`.
fn count(row: &Row<'_>, column: usize) -> rusqlite::Result<u32> {
    integer(row, column).map(|n| n.unwrap_or(0).clamp(0, i64::from(u32::MAX)) as u32)
}

/// What the rows of one read share.
#[derive(Default)]
struct SharedByRows {
    payloads: PayloadBuffer,
    refills: RefillReader,
}

/// Allocates the payloads of one read. Small payloads share a buffer, in the order in which they are sent and freed.
/// Separate allocations would each cause a CPU cache miss on three threads.
#[derive(Default)]
struct PayloadBuffer {
    buffer: BytesMut,
    copied: usize,
}

impl PayloadBuffer {
    /// The largest shared buffer, and so the most memory that a small payload can keep alive.
    const CHUNK_SIZE: usize = 4_096;

    fn copy(&mut self, payload: &[u8]) -> Bytes {
        if !(1..=Self::CHUNK_SIZE / 2).contains(&payload.len()) {
            return Bytes::copy_from_slice(payload);
        }
        self.copied += payload.len();
        if self.buffer.capacity() < payload.len() {
            // Size the buffer for a whole number of similar payloads, and keep it small if few have been copied so far.
            let payloads = self.copied.min(Self::CHUNK_SIZE) / payload.len();
            self.buffer = BytesMut::with_capacity(payloads * payload.len());
        }
        self.buffer.extend_from_slice(payload);
        self.buffer.split().freeze()
    }
}

/// Returns the time before which an event must not be sent, if there is one.
///
/// Only a valid time after `created_at` delays an event. Otherwise it is due without consulting the clock. Parsed times
/// are compared, because times with UTC offsets do not sort as text.
pub fn due_at(available_at: &str, created_at: &str) -> Option<Millis> {
    let is_later = |due: &Millis| time::parse(created_at).is_none_or(|created| *due > created);
    if available_at == created_at { None } else { time::parse(available_at).filter(is_later) }
}

fn read_pending_row(conn: &Connection, row: &Row<'_>, shared: &mut SharedByRows) -> rusqlite::Result<PendingRow> {
    let (payload, oversize) = match row.get_ref(7)? {
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => (shared.payloads.copy(bytes), None),
        ValueRef::Integer(n) if n > limits::PAYLOAD_BYTES as i64 => (Bytes::new(), Some(n.unsigned_abs())),
        other => (Bytes::from(as_text(other).into_owned()), None),
    };
    if let Some(bytes) = oversize {
        let seq = row.get::<_, Seq>(0)?;
        let event_id = text(row, 3)?;
        tracing::warn!(seq, %event_id, bytes, "payload is too large for any message; the event stays pending until it is discarded");
    }
    let available_at = text(row, 9)?;
    let created_at = text(row, 10)?;
    let created = time::parse(&created_at);
    let due_at = due_at(&available_at, &created_at);
    let mut invalid_utf8 = None;
    let mut checked = |column: usize, name: &'static str| {
        row.get_ref(column).map(|value| {
            let text = as_text(value);
            // Valid text is borrowed.
            if matches!((&text, value), (Cow::Owned(_), ValueRef::Text(_) | ValueRef::Blob(_))) {
                invalid_utf8.get_or_insert(name);
            }
            (value != ValueRef::Null).then_some(text)
        })
    };
    let kind = checked(1, "aggregate_type")?;
    let id = checked(2, "aggregate_id")?;
    let event_id = checked(3, "event_id")?;
    let event_type = checked(5, "event_type")?;
    let headers_json = checked(8, "headers_json")?.map(Cow::into_owned);
    let mut event = Box::new(PendingEvent {
        seq: row.get(0)?,
        key: AggregateKey::new(&kind.unwrap_or_default(), &id.unwrap_or_default()),
        event_id: event_id.unwrap_or_default().into_owned(),
        aggregate_version: integer(row, 4)?.unwrap_or(0),
        event_type: event_type.unwrap_or_default().into(),
        schema_version: integer(row, 6)?.unwrap_or(0),
        payload,
        oversize,
        invalid_utf8,
        version_floor: None,
        headers_json,
        created_at: created_at.into(),
        created,
        due_at,
        attempt_count: count(row, 11)?,
        failing_since: integer(row, 12)?,
        crashes: 0,
        in_doubt: None,
        replay: 0,
        refill: None,
    });
    if row.as_ref().column_count() == COLUMNS {
        return Ok(PendingRow { event, blocked: false, may_be_displaced: false, modification_id: 0 });
    }
    if integer(row, 13)? == Some(1) {
        read_in_doubt_state(conn, &mut event)?;
        event.refill = shared.refills.read(conn, event.seq, &event.event_id)?;
    }
    let first_failed = integer(row, 14)?;
    let blocked = first_failed.is_some_and(|failed| failed < event.seq);
    let may_be_displaced = first_failed.is_some_and(|failed| failed > event.seq);
    Ok(PendingRow { event, blocked, may_be_displaced, modification_id: integer(row, 15)?.unwrap_or(0) })
}

/// Adds the event's state from `outboxd_suspects`.
fn read_in_doubt_state(conn: &Connection, event: &mut PendingEvent) -> rusqlite::Result<()> {
    const SQL: &str = "SELECT crashes, replay, floor, stream_created, subjects FROM outboxd_suspects WHERE seq = ?1";
    conn.fetch_one(SQL, [event.seq], |row| {
        let unsigned = |column| integer(row, column).map(|n| n.and_then(|n| u64::try_from(n).ok()));
        let stream_created = text(row, 3)?.into_owned();
        let subjects = text(row, 4)?.into_owned();
        event.crashes = count(row, 0)?;
        event.replay = unsigned(1)?.unwrap_or(0);
        // A negative lower bound marks a row that has not been sent since it became pending again.
        let Some(lower_bound) = unsigned(2)? else { return Ok(()) };
        // A replay or a restore has written any other record.
        let is_from_lease = !stream_created.is_empty() && subjects.is_empty();
        let first_attempt = if is_from_lease { recovered::first_attempt(conn, event.seq, lower_bound)? } else { None };
        event.in_doubt = Some(Box::new(InDoubt { lower_bound, stream_created, subjects, first_attempt }));
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema;
    use crate::sqlite::connection::{self, Access, ConnectionSettings};
    use crate::test_support::create_outbox;

    const ALL: ReadScope = ReadScope { publisher: 0, publishers: 1, rows: 100, bytes: 1 << 20 };

    fn fresh() -> (tempfile::TempDir, Connection) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        create_outbox(&path, "test").unwrap();
        let conn = connection::open(&path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
        (dir, conn)
    }

    fn insert(conn: &Connection, id: &str, aggregate: &str, payload: &str) {
        let sql = format!(
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                 schema_version, payload_json) VALUES ('{id}', 'a', {aggregate}, 1, 't', 1, {payload})"
        );
        conn.execute_batch(&sql).unwrap();
    }

    #[test]
    fn malformed_values_do_not_fail_the_read() {
        let (_dir, conn) = fresh();
        for n in 1..=3 {
            insert(&conn, &n.to_string(), &format!("'{n}'"), "'{}'");
        }
        conn.execute_batch(
            "DROP TRIGGER outboxd_guard_update; DROP TRIGGER outboxd_time_update; PRAGMA ignore_check_constraints = ON",
        )
        .unwrap();
        let mut columns: Vec<String> = schema::columns(&conn, "outbox_events").unwrap();
        columns.retain(|column| !["seq", "status"].contains(&column.as_str()));
        for column in columns {
            for value in ["''", "'many'", "1.5", "-1", "x'ff00'", "CAST(x'61ff' AS TEXT)", "9223372036854775807"] {
                conn.execute_batch("SAVEPOINT odd").unwrap();
                conn.execute(&format!("UPDATE outbox_events SET {column} = {value} WHERE seq = 2"), []).unwrap();
                let ahead = read_ahead(&conn, ALL, 0).unwrap_or_else(|e| panic!("{column} = {value}: {e:?}"));
                assert_eq!(ahead.rows.len(), 3, "{column} = {value}");
                conn.execute_batch("ROLLBACK TO odd; RELEASE odd").unwrap();
            }
        }
    }

    #[test]
    fn in_doubt_blocked_and_modified_are_each_detected() {
        let (_dir, mut conn) = fresh();
        insert(&conn, "first", "'1'", "'{}'");
        conn.execute_batch(
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                 schema_version, payload_json) VALUES ('second', 'a', '1', 2, 't', 1, '{}')",
        )
        .unwrap();
        assert!(needs_state_columns(&conn).unwrap(), "the columns are needed outside a transaction");
        for (setup, expected) in [
            ("", [false; 3]),
            (
                "INSERT INTO outboxd_suspects (seq, crashes, floor, stream_created) VALUES (2, 0, 0, '')",
                [true, false, false],
            ),
            ("UPDATE outbox_events SET status = 'failed' WHERE seq = 1", [false, true, false]),
            ("DELETE FROM outbox_events WHERE seq = 1", [false, false, true]),
        ] {
            let tx = conn.transaction().unwrap();
            tx.execute_batch(setup).unwrap();
            let second = read_ahead(&tx, ALL, 1).unwrap().rows.remove(0);
            assert_eq!(
                [second.event.in_doubt.is_some(), second.blocked, second.modification_id > 0],
                expected,
                "{setup}"
            );
            assert_eq!(needs_state_columns(&tx).unwrap(), expected.contains(&true));
        }
    }

    #[test]
    fn only_small_payloads_share_a_buffer() {
        let mut payloads = PayloadBuffer::default();
        let sizes = [300, 0, 300, 300, 7, 100_000, 300, 2_049, 1];
        let copies = sizes.map(|size| payloads.copy(&vec![size as u8; size]));
        assert_eq!(copies, sizes.map(|size| vec![size as u8; size]));
        assert!(
            !copies[2].is_unique() && copies[5].is_unique() && payloads.buffer.capacity() < PayloadBuffer::CHUNK_SIZE
        );
    }

    #[test]
    fn oversized_payload_is_not_loaded() {
        let (_dir, conn) = fresh();
        conn.execute_batch("DROP TRIGGER outboxd_guard_insert").unwrap();
        let bytes = limits::PAYLOAD_BYTES as u64 + 1;
        insert(&conn, "large", "'1'", &format!("zeroblob({bytes})"));
        insert(&conn, "small", "'2'", "'{}'");
        let found = read_ahead(&conn, ALL, 0).unwrap().rows;
        assert_eq!((found[0].event.oversize, found[0].event.payload.len()), (Some(bytes), 0));
        assert_eq!((found[1].event.oversize, found[1].event.payload.len()), (None, 2));
    }

    #[test]
    fn aggregate_with_invalid_utf8_id_is_reloaded() {
        let (_dir, conn) = fresh();
        insert(&conn, "e", "CAST(x'61ff' AS TEXT)", "'{}'");
        insert(&conn, "other", "'a'", "'{}'");
        conn.execute_batch("UPDATE outbox_events SET status = 'failed' WHERE event_id = 'e'").unwrap();
        conn.execute_batch("UPDATE outbox_events SET status = 'pending' WHERE event_id = 'e'").unwrap();
        let key = read_modified(&conn, 10).unwrap().pop().unwrap().key;
        let again = reload_aggregates(&conn, std::slice::from_ref(&key), 10).unwrap();
        assert_eq!(again, [ReloadedAggregate { key, blocked_from: None, seqs: vec![1], more: false }]);
    }
}
