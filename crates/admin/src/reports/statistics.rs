//! Read-only statistics and event queries for the CLI, the dashboard and metrics.
//!
//! The cost of the status queries is bounded by the backlog, not by the number of published events. The exception is
//! [`count_published`], which scans the whole table.

mod application_file;
mod captures;
mod dead_letters;
mod disks;
mod oldest_due;
mod retries;
mod tables;
mod unreadable;
mod webhooks;

use std::collections::HashMap;
use std::path::Path;

use rusqlite::{Connection, Row};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use application_file::ApplicationFile;
pub use captures::{CaptureStats, UnsentRows, WithheldTable};
use dead_letters::DeadLetterCounts;
pub use disks::Disk;
use oldest_due::DueSearch;
use outboxd_copy::handler::status::CopyStatus;
use outboxd_event::Millis;
use outboxd_inbox::commands::browse::{self as waiting, WaitingTotals};
use outboxd_inbox::store::replay::{self, ReplayStatus};
use outboxd_inbox::store::skipped::{self, SkippedCounts};
use outboxd_relay::webhook;
use outboxd_store::outbox::version_order::precedes;
use outboxd_store::outbox::{lease, pause};
use outboxd_store::schema::{meta, repair};
use outboxd_store::sqlite::connection;
use outboxd_store::sqlite::disk_forecast::DiskUsage;
use outboxd_store::sqlite::disk_space::DiskSpace;
use outboxd_store::sqlite::error::{Result, Step, StoreError, UnreadableRecord};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::suggest;
pub use retries::Retries;
pub use tables::{CaptureCoverage, TableSets};
pub use webhooks::{WebhookBacklog, WebhookCounts};

/// What is wrong with outboxd's own objects and records.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Damage {
    /// Our missing views, triggers and indexes, such as `view outboxd_emit`.
    pub missing: Vec<String>,
    pub unreadable: Vec<UnreadableRecord>,
}

/// Statistics of the database and its files. Status, metrics and the library expose these fields under the same names.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DatabaseStats {
    pub path: Box<str>,
    pub counts: Counts,
    /// The number of published rows. May be up to a minute old.
    pub published: u64,
    pub sizes: FileSizes,
    /// Present for an external capture.
    pub application: Option<Box<ApplicationFile>>,
    pub captures: CaptureStats,
    pub coverage: Option<Box<CaptureCoverage>>,
    /// Present if a table handler writes to the database.
    pub copy: Option<Box<CopyStatus>>,
    /// Absent in a healthy database, because the daemon keeps these statistics for every tenant.
    pub damage: Option<Box<Damage>>,
    /// The WALs that were set aside. [`Self::read`] leaves this empty, because finding them means reading directories.
    pub orphaned_wals: Box<[String]>,
}

/// Current row counts.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Counts {
    pub source: String,
    pub outbox: OutboxCounts,
    /// The events that the stream has rejected.
    pub retries: Option<Box<Retries>>,
    /// The number of rows under unexpired leases, whichever daemon holds them.
    pub leased: u64,
    pub inbox: InboxCounts,
    pub inbox_stored: u64,
    pub waiting: WaitingTotals,
    pub durables: Vec<DurableCounts>,
    /// When an operator's pause ends. [`Millis::MAX`] means that it lasts until `resume`.
    pub paused_until: Option<Millis>,
    pub webhooks: Vec<WebhookCounts>,
    /// Whether the last leader had no stream, so that `outbox` summarizes the webhooks.
    pub is_summarizing: bool,
}

/// Counts of unpublished events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct OutboxCounts {
    /// Events that wait to be published, including scheduled and blocked ones.
    pub pending: u64,
    /// The total payload size. For a large backlog it is estimated from the oldest and newest events.
    pub pending_bytes: u64,
    /// Events that wait for an operator.
    pub failed: u64,
    /// The age of the oldest due event, from max(created_at, available_at), or 0 if there is none. Events behind a
    /// failed or retrying event of their aggregate do not count.
    pub oldest_pending_age_seconds: f64,
    /// The number of aggregates with a pending event that is blocked by a failed one.
    pub held_aggregates: u64,
}

/// Counts of inbound events since the database was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct InboxCounts {
    /// Events that were applied.
    pub processed: u64,
    /// Events that had been processed before.
    pub duplicates: u64,
    /// Events that had no effect because a later version was already applied.
    pub stale: u64,
    /// Messages that the stream dropped before delivering them.
    pub missed: u64,
    /// The current number of dead letters.
    pub dead: u64,
    /// Dead letters of which only the subject, sequence and reason are kept, because there are too many.
    pub emptied: u64,
    #[serde(flatten)]
    pub skipped: SkippedCounts,
}

/// The position and counts of one durable consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DurableCounts {
    /// The name of the durable consumer.
    pub durable: String,
    /// The stream that it reads.
    pub stream: String,
    /// The acknowledged position: all messages up to this stream sequence have been handled.
    pub settled_seq: u64,
    #[serde(flatten)]
    pub inbox: InboxCounts,
    /// Its replay, if one is in progress or was interrupted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replay: Option<ReplayStatus>,
}

impl DatabaseStats {
    /// Reads all statistics. `published` supplies the number of published rows, from [`count_published`] or from a
    /// cache.
    pub fn read(
        conn: &Connection,
        path: &Path,
        now: Millis,
        cache: &mut CountsCache,
        published: impl FnOnce() -> Result<u64>,
    ) -> Result<Self> {
        let missing = missing_objects(conn)?;
        let explain = |error| explain_missing(error, &missing);
        let published = published().map_err(explain)?;
        let counts = cache.counts(conn, now).map_err(explain)?;
        // The other statistics are still useful if a migration tool has dropped the table of captures.
        let captures = CaptureStats::read(conn).unwrap_or_default();
        let application = captures.external.as_ref().map(|external| Path::new(&external.database));
        let coverage = CaptureCoverage::read(conn).ok().map(Box::new);
        let damage = Damage { missing, unreadable: unreadable::find(conn)? };
        Ok(Self {
            path: path.display().to_string().into(),
            counts,
            published,
            sizes: sizes(path),
            application: application.map(|file| Box::new(ApplicationFile::read(file, path))),
            captures,
            coverage,
            copy: CopyStatus::read(conn, now)?.map(Box::new),
            damage: (damage != Damage::default()).then(|| Box::new(damage)),
            orphaned_wals: Box::default(),
        })
    }
}

fn missing_objects(conn: &Connection) -> Result<Vec<String>> {
    Ok(repair::missing(conn)?.iter().map(|object| repair::describe(&[object])).collect())
}

/// Names the missing objects as the cause of an error. The queries use `INDEXED BY`, which fails without the index.
fn explain_missing(error: StoreError, missing: &[String]) -> StoreError {
    match error {
        StoreError::Sqlite(_) if !missing.is_empty() => StoreError::Refused(format!(
            "schema objects are missing: {}; `{}` restores them",
            missing.join(", "),
            suggest!(DbInit)
        )),
        other => other,
    }
}

/// Checks that the outbox can be read. The cost depends neither on the history nor on the backlog.
pub fn check_readable(conn: &Connection) -> Result<()> {
    const SQL: &str = "SELECT 1 FROM outbox_events INDEXED BY idx_outbox_delivery WHERE status = 'pending' LIMIT 1";
    if let Err(error) = conn.exists(SQL, []).step("read the outbox") {
        return Err(explain_missing(error, &missing_objects(conn)?));
    }
    meta::SOURCE.get(conn).map(drop)
}

const COUNT: &str = "count the events";

/// Returns the counts for `status`. Scans the partial indexes of pending and failed rows, not the table.
pub fn counts(conn: &Connection, now: Millis) -> Result<Counts> {
    CountsCache::default().counts(conn, now)
}

/// What a repeated reading of one database's counts need not read again.
#[derive(Debug, Default)]
pub struct CountsCache {
    due: DueSearch,
    dead_letters: DeadLetterCounts,
}

impl CountsCache {
    /// Like [`counts`].
    pub fn counts(&mut self, conn: &Connection, now: Millis) -> Result<Counts> {
        let tx = conn.unchecked_transaction().step(COUNT)?;
        let mut counts = read_counts(&tx, now, self)?;
        if !counts.is_summarizing {
            counts.retries = Retries::of_stream(&tx, now).step(COUNT)?;
        }
        Ok(counts)
    }
}

fn read_counts(tx: &Connection, now: Millis, cache: &mut CountsCache) -> Result<Counts> {
    const STORED: &str = "SELECT count(*) FROM inbox_events WHERE state = 'stored'";
    let dead_letters = cache.dead_letters.by_durable(tx, now).step(COUNT)?;
    let mut durables = durables(tx, dead_letters).step(COUNT)?;
    let replays = replay::list(tx)?;
    for durable in &mut durables {
        durable.inbox.skipped = skipped::read(tx, &durable.durable)?;
        durable.replay = replays.iter().find(|replay| replay.durable == durable.durable).map(ReplayStatus::from);
    }
    let sum = |field: fn(&InboxCounts) -> u64| durables.iter().map(|durable| field(&durable.inbox)).sum();
    let webhooks = WebhookCounts::read_all(tx, now)?;
    let is_summarizing = webhook::store::is_summarizing(tx)?;
    let oldest_age = if is_summarizing {
        // Only the delivery rows tell which pending events are blocked or wait for a retry.
        let configured = webhooks.iter().filter(|webhook| webhook.is_configured);
        configured.map(|webhook| webhook.backlog.oldest_pending_age_seconds).fold(0.0, f64::max)
    } else {
        cache.due.oldest(tx, now)?.map_or(0.0, |since| (now - since) as f64 / 1_000.0)
    };
    Ok(Counts {
        source: meta::SOURCE.get(tx)?.unwrap_or_default(),
        outbox: outbox(tx, oldest_age).step(COUNT)?,
        retries: None,
        leased: lease::leased_rows(tx, now)?.len() as u64,
        inbox: InboxCounts {
            processed: sum(|inbox| inbox.processed),
            duplicates: sum(|inbox| inbox.duplicates),
            stale: sum(|inbox| inbox.stale),
            missed: sum(|inbox| inbox.missed),
            // A durable consumer without a recorded position can have dead letters too.
            dead: dead_letters.values().map(|counts| counts.dead).sum(),
            emptied: dead_letters.values().map(|counts| counts.emptied).sum(),
            skipped: SkippedCounts {
                own: sum(|inbox| inbox.skipped.own),
                unmatched: sum(|inbox| inbox.skipped.unmatched),
            },
        },
        inbox_stored: count(tx, STORED).step(COUNT)?,
        waiting: waiting::totals(tx, now)?,
        durables,
        paused_until: pause::read(tx)?.and_then(|pause| pause.ends_at(now)),
        webhooks,
        is_summarizing,
    })
}

fn outbox(conn: &Connection, oldest_pending_age_seconds: f64) -> rusqlite::Result<OutboxCounts> {
    let pending = count(conn, PENDING)?;
    Ok(OutboxCounts {
        pending,
        pending_bytes: pending_bytes(conn, pending)?,
        failed: count(conn, FAILED)?,
        oldest_pending_age_seconds,
        held_aggregates: count(conn, HELD)?,
    })
}

/// Runs a `SELECT count(*)`.
fn count(conn: &Connection, sql: &str) -> rusqlite::Result<u64> {
    conn.fetch_one(sql, [], |row| unsigned(row, 0))
}

fn unsigned(row: &Row<'_>, column: usize) -> rusqlite::Result<u64> {
    row.get::<_, i64>(column).map(i64::unsigned_abs)
}

fn durables(conn: &Connection, dead_letters: &HashMap<String, InboxCounts>) -> rusqlite::Result<Vec<DurableCounts>> {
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
                ..dead_letters.get(&durable).copied().unwrap_or_default()
            },
            durable,
            replay: None,
        })
    };
    conn.fetch_all(SQL, [], read)
}

/// Returns the total payload size of the pending events. It is exact up to twice [`SAMPLE_SIZE`] events, and
/// extrapolated from both ends of a larger backlog. Only the length of a large payload is read.
fn pending_bytes(conn: &Connection, pending: u64) -> rusqlite::Result<u64> {
    const ENDS: &str = "SELECT count(*), coalesce(sum(octet_length(payload_json)), 0) FROM outbox_events WHERE seq IN (
        SELECT seq FROM (SELECT seq FROM outbox_events INDEXED BY idx_outbox_delivery
            WHERE status = 'pending' ORDER BY seq LIMIT ?1)
        UNION SELECT seq FROM (SELECT seq FROM outbox_events INDEXED BY idx_outbox_delivery
            WHERE status = 'pending' ORDER BY seq DESC LIMIT ?1))";
    let ends = |row: &Row<'_>| Ok((unsigned(row, 0)?, unsigned(row, 1)?));
    let (scanned, bytes) = conn.fetch_one(ENDS, [SAMPLE_SIZE], ends)?;
    if scanned >= pending {
        return Ok(bytes);
    }
    Ok((bytes as f64 / scanned.max(1) as f64 * pending as f64) as u64)
}

/// The number of payloads measured at each end of the backlog. A thousand take about a millisecond.
const SAMPLE_SIZE: i64 = 1_000;

const PENDING: &str = "SELECT count(*) FROM outbox_events INDEXED BY idx_outbox_delivery WHERE status = 'pending'";
const FAILED: &str = "SELECT count(*) FROM outbox_events INDEXED BY outboxd_failed WHERE status = 'failed'";

/// Counts blocked aggregates among at most 10,000 failed rows. Scans each aggregate from its newest row, where blocked
/// rows are.
const HELD: &str = concat!(
    "SELECT count(*) FROM (
    SELECT aggregate_type, aggregate_id, min(seq) AS seq, aggregate_version FROM (
        SELECT aggregate_type, aggregate_id, seq, aggregate_version FROM outbox_events INDEXED BY outboxd_failed
        WHERE status = 'failed' AND holds = 1 LIMIT 10000)
    GROUP BY 1, 2) AS held
    WHERE EXISTS (SELECT 1 FROM (SELECT status, seq, aggregate_type, aggregate_id, aggregate_version
        FROM outbox_events AS event
        WHERE event.aggregate_type = held.aggregate_type AND event.aggregate_id = held.aggregate_id
        ORDER BY aggregate_version DESC) AS later WHERE status = 'pending' AND ",
    precedes!("held", "later"),
    ")"
);

/// Returns whether the outbox may have so many rows that counting them takes more than a few milliseconds.
pub fn is_outbox_large(conn: &Connection) -> Result<bool> {
    const MIN_ROWS: i64 = 20_000;
    const SQL: &str =
        "SELECT 1 WHERE (SELECT max(seq) FROM outbox_events) - (SELECT min(seq) FROM outbox_events) >= ?1";
    conn.exists(SQL, [MIN_ROWS]).step("measure the outbox")
}

/// Counts the published rows. Scans an index of the whole table, which takes about a second for ten million rows, so
/// callers should cache the result for a [large outbox](is_outbox_large).
pub fn count_published(conn: &Connection) -> Result<u64> {
    const STEP: &str = "count the published events";
    let tx = conn.unchecked_transaction().step(STEP)?;
    let count = |sql| count(&tx, sql).step(STEP);
    Ok(count("SELECT count(*) FROM outbox_events")?.saturating_sub(count(PENDING)? + count(FAILED)?))
}

/// The sizes of the database's files and of their file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct FileSizes {
    /// The size of the database file.
    pub bytes: u64,
    /// The size of the write-ahead log.
    pub wal_bytes: u64,
    /// The free space on the file system, if it is known.
    pub disk_free_bytes: Option<u64>,
    /// The capacity of the file system.
    pub disk_bytes: Option<u64>,
}

impl FileSizes {
    /// Returns whether the application's writes may soon fail: less than 1 GiB and less than a tenth of the disk are
    /// free. The second condition keeps a small partition from always counting as low.
    pub fn is_disk_low(&self) -> bool {
        const LOW_BYTES: u64 = 1 << 30;
        self.disk_free_bytes
            .is_some_and(|free| free < LOW_BYTES && self.disk_bytes.is_none_or(|total| free < total / 10))
    }
}

/// Returns the sizes of the database and its WAL, and the free disk space.
pub fn sizes(path: &Path) -> FileSizes {
    let size_of_file = |path: &Path| std::fs::metadata(path).map_or(0, |m| m.len());
    let disk = DiskSpace::of(path);
    FileSizes {
        bytes: size_of_file(path),
        wal_bytes: size_of_file(&connection::sidecar(path, "-wal")),
        disk_free_bytes: disk.map(|disk| disk.free),
        disk_bytes: disk.map(|disk| disk.total),
    }
}

/// Returns the size of the database's used pages, and the bytes available to it: free disk space, its free pages, and
/// its WAL, which is reused. Returns `None` if the file system does not report free space.
pub fn disk_usage(conn: &Connection, path: &Path) -> Result<Option<DiskUsage>> {
    let pragma = |sql: &str| conn.query_row(sql, [], |row| unsigned(row, 0));
    let pages = pragma("PRAGMA page_count").step("count the pages")?;
    let free = pragma("PRAGMA freelist_count").step("count the free pages")?;
    let page = pragma("PRAGMA page_size").step("read the page size")?;
    let FileSizes { wal_bytes, disk_free_bytes, .. } = sizes(path);
    let used = pages.saturating_sub(free) * page;
    Ok(disk_free_bytes.map(|disk| DiskUsage { used, available: disk + free * page + wal_bytes }))
}
