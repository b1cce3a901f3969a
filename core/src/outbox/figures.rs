//! What the command line, the page and the metrics show of the outbox: counts, lists, one event whole. Reads only.
//!
//! Invariants: what status asks for is bounded in cost by the backlog, never by the history; only [`published`] walks
//! the whole table.

mod captures;

use std::collections::{HashMap, HashSet};
use std::path::Path;

use rusqlite::types::{ToSql, ValueRef};
use rusqlite::{Connection, Row};
use serde::{Deserialize, Serialize};

use crate::event::{Millis, Seq};
use crate::inbox::letters;
use crate::outbox::rows::{StoredText, instant, key, number, optional_text, text};
use crate::outbox::{lease, pause};
use crate::schema::repair;
use crate::sqlite::connection;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::statements::Statements;
use crate::{schema, time};
pub use captures::{Captures, Withheld};

/// All that the database and its files tell of themselves. Status, metrics and the library show these fields under their
/// names here.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Figures {
    pub path: String,
    pub counts: Counts,
    /// May be a minute old.
    pub published: u64,
    pub sizes: Sizes,
    pub captures: Captures,
    /// The views, triggers and indexes of ours that are missing, as a list for messages.
    pub missing: String,
}

/// What the tables tell, as it is now.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Counts {
    pub source: String,
    pub outbox: OutboxCounts,
    /// Rows under leases that have not run out, whoever holds them.
    pub leased: u64,
    pub inbox: InboxCounts,
    pub inbox_stored: u64,
    pub durables: Vec<DurableCounts>,
    /// Paused by an operator: until this instant, or until `resume` where it is [`Millis::MAX`].
    pub paused_until: Option<Millis>,
}

/// Events that are not published.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OutboxCounts {
    pub pending: u64,
    /// Of their payloads; an estimate from the oldest and the newest where there are thousands.
    pub pending_bytes: u64,
    pub failed: u64,
    /// Of the oldest event that is due, from max(created_at, available_at); 0 where there is none. One behind a failed event
    /// of its aggregate, or behind one that is tried again, does not count.
    pub oldest_pending_age_seconds: f64,
    /// Aggregates with a pending event behind a failed one that holds them.
    pub held_aggregates: u64,
}

/// What became of inbound events since the database began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InboxCounts {
    pub processed: u64,
    pub duplicates: u64,
    /// Without an effect, because a later state was there already.
    pub stale: u64,
    /// Dropped by the stream before they were delivered.
    pub missed: u64,
    /// Dead letters that lie there now.
    pub dead: u64,
    /// Those of them without their content: there are too many to keep more than subject, sequence and reason.
    pub emptied: u64,
}

/// What is on record of one durable of the inbox.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DurableCounts {
    pub durable: String,
    pub stream: String,
    /// Everything up to this sequence of the stream is settled.
    pub settled_seq: u64,
    #[serde(flatten)]
    pub inbox: InboxCounts,
}

impl Figures {
    /// Reads all of them; `published` counts the published rows, by [`published`] or from memory.
    pub fn read(conn: &Connection, path: &Path, now: Millis, published: impl FnOnce() -> Result<u64>) -> Result<Self> {
        let missing = repair::describe(&repair::missing(conn)?);
        // The counts use `INDEXED BY`, which fails without the index.
        let explain = |error| match error {
            StoreError::Sqlite(_) if !missing.is_empty() => {
                StoreError::Refused(format!("schema objects are missing: {missing}; `outboxd db init` restores them"))
            }
            other => other,
        };
        let (published, counts) = (published().map_err(explain)?, counts(conn, now).map_err(explain)?);
        // The other figures are still of use if a migration tool has dropped the table of captures.
        let captures = Captures::read(conn).unwrap_or_default();
        Ok(Self { path: path.display().to_string(), counts, published, sizes: sizes(path), captures, missing })
    }
}

/// Counts for status. Walks the partial indexes of pending and failed rows, not the table.
pub fn counts(conn: &Connection, now: Millis) -> Result<Counts> {
    const STORED: &str = "SELECT count(*) FROM inbox_events WHERE state = 'stored'";
    const STEP: &str = "count the events";
    let tx = conn.unchecked_transaction().step(STEP)?;
    let letters = dead_letters(&tx).step(STEP)?;
    let durables = durables(&tx, &letters).step(STEP)?;
    let sum = |of: fn(&InboxCounts) -> u64| durables.iter().map(|durable| of(&durable.inbox)).sum();
    Ok(Counts {
        source: schema::meta_get(&tx, "source")?.unwrap_or_default(),
        outbox: outbox(&tx, now).step(STEP)?,
        leased: lease::leased_rows(&tx, now)?.len() as u64,
        inbox: InboxCounts {
            processed: sum(|inbox| inbox.processed),
            duplicates: sum(|inbox| inbox.duplicates),
            stale: sum(|inbox| inbox.stale),
            missed: sum(|inbox| inbox.missed),
            // a durable without a position may have some too
            dead: letters.values().map(|letters| letters.dead).sum(),
            emptied: letters.values().map(|letters| letters.emptied).sum(),
        },
        inbox_stored: count(&tx, STORED).step(STEP)?,
        durables,
        paused_until: pause::read(&tx)?.and_then(|pause| pause.ends(now)),
    })
}

fn outbox(conn: &Connection, now: Millis) -> rusqlite::Result<OutboxCounts> {
    let (pending, since) = (count(conn, PENDING)?, oldest_due(conn, now)?);
    Ok(OutboxCounts {
        pending,
        pending_bytes: pending_bytes(conn, pending)?,
        failed: count(conn, FAILED)?,
        oldest_pending_age_seconds: since.map_or(0.0, |since| (now - since) as f64 / 1_000.0),
        held_aggregates: count(conn, HELD)?,
    })
}

/// The answer to a `SELECT count(*)`.
fn count(conn: &Connection, sql: &str) -> rusqlite::Result<u64> {
    conn.one(sql, [], |row| unsigned(row, 0))
}

fn unsigned(row: &Row<'_>, column: usize) -> rusqlite::Result<u64> {
    row.get::<_, i64>(column).map(i64::unsigned_abs)
}

/// Dead letters by their durable. Materialized, because SQLite would sort the payloads too.
fn dead_letters(conn: &Connection) -> rusqlite::Result<HashMap<String, InboxCounts>> {
    const SQL: &str = "WITH letters AS MATERIALIZED (
            SELECT durable, headers_json IS ?1 AS is_emptied FROM inbox_events WHERE state = 'dead')
        SELECT durable, count(*), sum(is_emptied) FROM letters GROUP BY durable";
    let read = |row: &Row<'_>| {
        Ok((row.get(0)?, InboxCounts { dead: unsigned(row, 1)?, emptied: unsigned(row, 2)?, ..InboxCounts::default() }))
    };
    conn.prepare_cached(SQL)?.query_map([letters::EMPTIED], read)?.collect()
}

fn durables(conn: &Connection, letters: &HashMap<String, InboxCounts>) -> rusqlite::Result<Vec<DurableCounts>> {
    const SQL: &str = "SELECT durable, stream, settled_seq, processed, duplicates, stale, missed
        FROM outboxd_inbox_position ORDER BY durable";
    let read = |row: &Row<'_>| {
        let durable: String = row.get(0)?;
        Ok(DurableCounts {
            stream: row.get(1)?,
            settled_seq: unsigned(row, 2)?,
            inbox: InboxCounts {
                processed: unsigned(row, 3)?,
                duplicates: unsigned(row, 4)?,
                stale: unsigned(row, 5)?,
                missed: unsigned(row, 6)?,
                ..letters.get(&durable).copied().unwrap_or_default()
            },
            durable,
        })
    };
    conn.list(SQL, [], read)
}

/// Exact up to twice [`EXACT`] events. Of more, those at either end are added up, and stand for the ones between them. Of a
/// large payload only its length is read.
fn pending_bytes(conn: &Connection, pending: u64) -> rusqlite::Result<u64> {
    const ENDS: &str = "SELECT count(*), coalesce(sum(octet_length(payload_json)), 0) FROM outbox_events WHERE seq IN (
        SELECT seq FROM (SELECT seq FROM outbox_events INDEXED BY idx_outbox_delivery
            WHERE status = 'pending' ORDER BY seq LIMIT ?1)
        UNION SELECT seq FROM (SELECT seq FROM outbox_events INDEXED BY idx_outbox_delivery
            WHERE status = 'pending' ORDER BY seq DESC LIMIT ?1))";
    let ends = |row: &Row<'_>| Ok((unsigned(row, 0)?, unsigned(row, 1)?));
    let (looked_at, bytes) = conn.one(ENDS, [EXACT], ends)?;
    if looked_at >= pending {
        return Ok(bytes);
    }
    Ok((bytes as f64 / looked_at.max(1) as f64 * pending as f64) as u64)
}

/// Payloads that are measured at either end of the backlog: about a millisecond for each thousand.
const EXACT: i64 = 1_000;

const PENDING: &str = "SELECT count(*) FROM outbox_events INDEXED BY idx_outbox_delivery WHERE status = 'pending'";
const FAILED: &str = "SELECT count(*) FROM outbox_events INDEXED BY outboxd_failed WHERE status = 'failed'";

/// The newest rows of an aggregate are looked at first, where the held ones are; at most 10,000 failed rows.
const HELD: &str = "SELECT count(*) FROM (
    SELECT aggregate_type, aggregate_id, min(seq) AS head FROM (
        SELECT aggregate_type, aggregate_id, seq FROM outbox_events INDEXED BY outboxd_failed
        WHERE status = 'failed' AND holds = 1 LIMIT 10000)
    GROUP BY 1, 2) AS held
    WHERE EXISTS (SELECT 1 FROM (SELECT status, seq FROM outbox_events AS event
        WHERE event.aggregate_type = held.aggregate_type AND event.aggregate_id = held.aggregate_id
        ORDER BY aggregate_version DESC) WHERE status = 'pending' AND seq > held.head)";

/// Published rows that are in the table now. Walks an index of the whole table: about a second for ten million rows, so
/// ask once a minute.
pub fn published(conn: &Connection) -> Result<u64> {
    const STEP: &str = "count the published events";
    let tx = conn.unchecked_transaction().step(STEP)?;
    let count = |sql| count(&tx, sql).step(STEP);
    Ok(count("SELECT count(*) FROM outbox_events")?.saturating_sub(count(PENDING)? + count(FAILED)?))
}

/// Since when the oldest due event has been due. Who waits behind another event of its aggregate is not late by itself:
/// behind a failed one it waits for a person, and behind one that is tried again that one counts. So a single event that
/// cannot pass neither looks like an outage nor hides one.
///
/// Rows are inserted in about the order of their times, so the first one that was due from the start ends the search; at
/// the head there may be many that are not due.
fn oldest_due(conn: &Connection, now: Millis) -> rusqlite::Result<Option<Millis>> {
    const FREE: &str = "SELECT available_at, created_at, attempt_count, aggregate_type, aggregate_id
        FROM outbox_events AS event INDEXED BY idx_outbox_delivery
        WHERE status = 'pending' AND NOT EXISTS (SELECT 1 FROM outbox_events AS head INDEXED BY outboxd_failed
            WHERE head.status = 'failed' AND head.aggregate_type = event.aggregate_type
            AND head.aggregate_id = event.aggregate_id AND head.seq < event.seq AND head.holds = 1)";
    const HEAD: usize = 10_000;
    let mut retried = HashSet::new();
    let mut oldest: Option<Millis> = None;
    let head = format!("{FREE} ORDER BY seq LIMIT {HEAD}");
    let behind = format!("{FREE} AND available_at <= created_at ORDER BY seq");
    for sql in [head, behind] {
        let mut statement = conn.prepare_cached(&sql)?;
        let (mut rows, mut looked_at) = (statement.query([])?, 0);
        while let Some(row) = rows.next()? {
            looked_at += 1;
            let (since, from_the_start) = due_since(row)?;
            if !retried.is_empty() && retried.contains(&key(row, 3)?) {
                continue;
            }
            if !from_the_start && number(row, 2)?.is_some_and(|attempts| attempts > 0) {
                retried.insert(key(row, 3)?);
            }
            if since <= now {
                oldest = Some(oldest.map_or(since, |o| o.min(since)));
                if from_the_start {
                    return Ok(oldest);
                }
            }
        }
        if oldest.is_some() || looked_at < HEAD {
            break;
        }
    }
    Ok(oldest)
}

/// max(created_at, available_at), and whether it was due from the start. A time that cannot be read is long past.
fn due_since(row: &Row<'_>) -> rusqlite::Result<(Millis, bool)> {
    let (available, created) = (instant(row, 0)?.unwrap_or(0), instant(row, 1)?.unwrap_or(0));
    Ok((available.max(created), available <= created))
}

/// Sizes of the file, by stat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sizes {
    pub bytes: u64,
    pub wal_bytes: u64,
    pub disk_free_bytes: Option<u64>,
    /// Size of the whole disk.
    pub disk_bytes: Option<u64>,
}

impl Sizes {
    /// Whether so little is free that the application may soon be refused: less than 1 GiB, and less than a tenth of the
    /// disk. A small partition is not short of space all its life.
    pub fn is_disk_low(&self) -> bool {
        const LITTLE: u64 = 1 << 30;
        self.disk_free_bytes.is_some_and(|free| free < LITTLE && self.disk_bytes.is_none_or(|all| free < all / 10))
    }
}

/// Sizes of the database, its write-ahead log, and the space left beside them.
pub fn sizes(path: &Path) -> Sizes {
    let of = |path: &Path| std::fs::metadata(path).map_or(0, |m| m.len());
    let disk = rustix::fs::statvfs(path).ok();
    Sizes {
        bytes: of(path),
        wal_bytes: of(&connection::sidecar(path, "-wal")),
        disk_free_bytes: disk.as_ref().map(|s| s.f_bavail.saturating_mul(s.f_frsize)),
        disk_bytes: disk.as_ref().map(|s| s.f_blocks.saturating_mul(s.f_frsize)),
    }
}

/// Bytes that can still be written beside the database: on its disk, in its own free pages, and in its log, which is
/// used again and again. `None` where the file system does not tell.
pub fn bytes_left(conn: &Connection, path: &Path) -> Result<Option<u64>> {
    let pragma = |sql: &str| conn.query_row(sql, [], |row| unsigned(row, 0));
    let free = pragma("PRAGMA freelist_count").step("read the free pages")?;
    let page = pragma("PRAGMA page_size").step("read the size of a page")?;
    let Sizes { wal_bytes, disk_free_bytes, .. } = sizes(path);
    Ok(disk_free_bytes.map(|disk| disk + free * page + wal_bytes))
}

/// Which events are listed. Every field narrows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// `pending`, `published` or `failed`.
    pub status: Option<String>,
    /// Type and id.
    pub aggregate: Option<(String, String)>,
    pub event_type: Option<String>,
    /// Created at this instant or later.
    pub created_since: Option<Millis>,
    /// Created before this instant.
    pub created_before: Option<Millis>,
    /// Behind this event in the order of the list: the next page.
    pub after: Option<Seq>,
}

impl Filter {
    fn admits(&self, row: &Row<'_>) -> rusqlite::Result<bool> {
        for (wanted, column) in [(&self.event_type, EVENT_TYPE), (&self.status, STATUS)] {
            if wanted.is_some() && wanted.as_deref() != row.get_ref(column)?.as_str().ok() {
                return Ok(false);
            }
        }
        if self.created_since.is_none() && self.created_before.is_none() {
            return Ok(true);
        }
        // a time that cannot be read is no reason to hide an event
        let Some(at) = instant(row, CREATED_AT)? else { return Ok(true) };
        Ok(self.created_since.is_none_or(|since| at >= since) && self.created_before.is_none_or(|before| at < before))
    }
}

/// A line of `events list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct EventLine {
    pub seq: Seq,
    pub event_id: String,
    pub aggregate_type: String,
    pub aggregate_id: String,
    pub aggregate_version: i64,
    pub event_type: String,
    pub status: String,
    pub attempt_count: i64,
    pub created_at: String,
    pub available_at: String,
    pub published_at: Option<String>,
    pub stream: Option<String>,
    pub stream_seq: Option<i64>,
    pub last_error: Option<String>,
}

/// How far a search came. It goes on with this `seq` as [`Filter::after`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Place {
    pub seq: Seq,
    /// UTC.
    pub created_at: String,
}

/// Events that pass the filter: of pending and failed ones the oldest, else the newest first.
pub fn list(conn: &Connection, filter: &Filter, limit: u32) -> Result<Vec<EventLine>> {
    search(conn, filter, limit, || false).map(|(lines, _)| lines)
}

/// [`list`], which ends early when `is_over` says so. The place is `None` when there are no more events.
///
/// There is no index on types and times, and times need not grow with `seq`. So a search may have to look at every event.
/// SQLite filters only by what has an index. The rest is filtered here, row by row, so that the place is always known. Each
/// call looks at one event at least.
pub(crate) fn search(
    conn: &Connection,
    filter: &Filter,
    limit: u32,
    is_over: impl Fn() -> bool,
) -> Result<(Vec<EventLine>, Option<Place>)> {
    const STEP: &str = "list the events";
    let status = filter.status.as_deref();
    let mut from = String::from(match status {
        // the literal lets SQLite use the partial index
        Some("failed") => "outbox_events INDEXED BY outboxd_failed WHERE status = 'failed'",
        Some("pending") if filter.aggregate.is_none() => {
            "outbox_events INDEXED BY idx_outbox_delivery WHERE status = 'pending'"
        }
        _ => "outbox_events WHERE 1",
    });
    let aggregate = filter.aggregate.as_ref().map(|(kind, id)| StoredText::aggregate(conn, kind, id));
    let aggregate = aggregate.transpose().step(STEP)?;
    let mut values: Vec<&dyn ToSql> = Vec::new();
    if let Some([kind, id]) = &aggregate {
        from += " AND aggregate_type = ? AND aggregate_id = ?";
        values.extend([kind as &dyn ToSql, id as &dyn ToSql]);
    }
    // pending and failed events stand in the order in which they wait, the others with the newest first
    let is_oldest_first = matches!(status, Some("pending" | "failed"));
    let (behind, order) = if is_oldest_first { (" AND seq > ?", "ASC") } else { (" AND seq < ?", "DESC") };
    if let Some(after) = &filter.after {
        from += behind;
        values.push(after);
    }
    // neither index is in the order of `seq`. So SQLite sorts the numbers, which is faster than to sort whole rows
    if status == Some("failed") || filter.aggregate.is_some() {
        from = format!("outbox_events WHERE seq IN (SELECT seq FROM {from})");
    }
    let sql = format!("SELECT {LINE} FROM {from} ORDER BY seq {order}");
    let mut statement = conn.prepare_cached(&sql).step(STEP)?;
    let mut rows = statement.query(values.as_slice()).step(STEP)?;
    let mut lines = Vec::new();
    while let Some(row) = rows.next().step(STEP)? {
        if lines.len() < limit as usize && filter.admits(row).step(STEP)? {
            lines.push(line(row).step(STEP)?);
        }
        if lines.len() >= limit as usize || is_over() {
            let (seq, created_at) = (row.get(0).step(STEP)?, text(row, CREATED_AT).step(STEP)?.into_owned());
            return Ok((lines, Some(Place { seq, created_at })));
        }
    }
    Ok((lines, None))
}

/// Events behind `after`, oldest first, at most `limit`.
pub fn newer(conn: &Connection, after: Seq, limit: u32) -> Result<Vec<EventLine>> {
    let sql = format!("SELECT {LINE} FROM outbox_events WHERE seq > ?1 ORDER BY seq LIMIT ?2");
    conn.list(&sql, (after, limit), line).step("list the new events")
}

/// The columns that [`line`] reads, in its order.
const LINE: &str = "seq, event_id, aggregate_type, aggregate_id, aggregate_version, event_type, status, attempt_count,
    created_at, available_at, published_at, stream, stream_seq, last_error";

/// Places among them.
const EVENT_TYPE: usize = 5;
const STATUS: usize = 6;
const CREATED_AT: usize = 8;

fn line(row: &Row<'_>) -> rusqlite::Result<EventLine> {
    Ok(EventLine {
        seq: row.get(0)?,
        event_id: text(row, 1)?.into_owned(),
        aggregate_type: text(row, 2)?.into_owned(),
        aggregate_id: text(row, 3)?.into_owned(),
        aggregate_version: number(row, 4)?.unwrap_or(0),
        event_type: text(row, EVENT_TYPE)?.into_owned(),
        status: row.get(STATUS)?,
        attempt_count: number(row, 7)?.unwrap_or(0),
        created_at: text(row, CREATED_AT)?.into_owned(),
        available_at: text(row, 9)?.into_owned(),
        published_at: optional_text(row, 10)?,
        stream: optional_text(row, 11)?,
        stream_seq: number(row, 12)?,
        last_error: optional_text(row, 13)?,
    })
}

/// One event whole, with what the relay knows of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct EventWhole {
    #[serde(flatten)]
    pub line: EventLine,
    pub schema_version: i64,
    pub headers_json: Option<String>,
    pub payload_json: String,
    /// The payload was bound as a BLOB.
    pub payload_is_blob: bool,
    #[serde(skip)]
    pub payload_bytes: i64,
    /// Since when it fails, UTC.
    pub failing_since: Option<String>,
    /// A failed row that keeps its aggregate.
    pub holds: bool,
    /// Token of the lease that it is under now.
    pub lease: Option<i64>,
    /// When that lease runs out, UTC.
    pub lease_expires_at: Option<String>,
    /// Crashes during which it was in flight.
    pub crashes: i64,
}

/// An event by its id; `None` where there is none.
pub fn show(conn: &Connection, event_id: &str, now: Millis) -> Result<Option<EventWhole>> {
    const LEASES: &str = "SELECT token, expires_at, seqs, leased_at FROM outboxd_leases WHERE expires_at > ?1";
    const STEP: &str = "read the event";
    let sql = format!(
        "SELECT {LINE}, schema_version, headers_json, CASE WHEN octet_length(payload_json) > 67108864
                THEN 'not shown: no message can carry that much' ELSE payload_json END, failing_since, holds,
            coalesce((SELECT crashes FROM outboxd_suspects s WHERE s.seq = e.seq), 0), octet_length(payload_json)
        FROM outbox_events e WHERE event_id = ?1"
    );
    let read = |row: &Row<'_>| {
        Ok(EventWhole {
            line: line(row)?,
            schema_version: number(row, 14)?.unwrap_or(0),
            headers_json: optional_text(row, 15)?,
            payload_json: text(row, 16)?.into_owned(),
            payload_bytes: row.get(20)?,
            payload_is_blob: matches!(row.get_ref(16)?, ValueRef::Blob(_)),
            failing_since: number(row, 17)?.map(time::text),
            holds: number(row, 18)? == Some(1),
            lease: None,
            lease_expires_at: None,
            crashes: row.get(19)?,
        })
    };
    let event_id = StoredText::event_id(conn, event_id).step(STEP)?;
    let Some(mut event) = conn.find(&sql, [event_id], read).step(STEP)? else { return Ok(None) };
    let leases: Vec<(i64, Millis, String, Millis)> = conn.list(LEASES, [now], |r| r.try_into()).step(STEP)?;
    for (token, expires_at, seqs, leased_at) in leases {
        if lease::rows_of(conn, &seqs, leased_at)?.contains(&event.line.seq) {
            (event.lease, event.lease_expires_at) = (Some(token), Some(time::text(expires_at)));
        }
    }
    Ok(Some(event))
}
