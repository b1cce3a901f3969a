//! Deletes expired rows in small chunks.
//!
//! A reader connection finds and prefetches the rows, then a short write transaction deletes them. No table has an
//! index on time, so tables are scanned in ID order.
//!
//! # Invariants
//!
//! - An event is deleted only if outboxd has marked it as published, which its stream sequence or
//!   [`SUMMARY_MARKER`](webhooks::SUMMARY_MARKER) shows.
//! - An event is kept until every webhook is done with it, including webhooks that are no longer configured.
//! - An event is kept while its ack is provisional, or while it is reported as lost. See [`OnlyCopies`].
//! - A row that another table references is kept.
//! - A row of `processed_events` is deleted only if an inbox has written it, and not during a replay.
//!   See `own_records`.

/// The condition for an event that outboxd has published, to a stream or to the webhooks alone.
macro_rules! is_published {
    () => {
        "status = 'published' AND (stream_seq IS NOT NULL OR stream IS '<webhooks>')"
    };
}

/// The condition for an event that another relay has published.
macro_rules! is_foreign {
    () => {
        concat!("status = 'published' AND NOT (", is_published!(), ")")
    };
}

pub mod clock;
mod kept_prefix;
pub(super) mod own_records;
pub mod schedule;

use std::path::Path;
use std::time::{Duration, Instant};

use rusqlite::{CachedStatement, Connection, ErrorCode, Transaction};

use self::kept_prefix::{Extension, KeptPrefix};
use outboxd_event::Millis;
use outboxd_relay::webhook::store::outcomes;
use outboxd_setup::direct;
use outboxd_store::outbox::audit;
use outboxd_store::outbox::lost_locations;
use outboxd_store::outbox::only_copies::OnlyCopies;
use outboxd_store::outbox::rows::timestamp;
use outboxd_store::schema::{meta, webhooks};
use outboxd_store::sqlite::connection::{self, Synchronous};
use outboxd_store::sqlite::disk_space::DiskSpace;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::secure_delete;
use outboxd_store::sqlite::writes::pacer::{Pacer, TIME_BUDGET};

/// The time and row limits of one prefetch. A transaction deletes only prefetched rows.
const PREFETCH_TIME: Duration = Duration::from_millis(20);
const PREFETCH_ROWS: usize = 256;

const DAY: Millis = 24 * 3_600_000;

/// Records a daemon start at `wall`, and returns the time of a start at least a day earlier.
///
/// Retention trusts that time. If the clock has jumped forward since, or is wrong after a boot, no rows expire before
/// an operator has had a chance to correct it. `today` is the time that a running daemon already trusts, or `None` at
/// startup.
pub fn record_start(tx: &Transaction<'_>, wall: Millis, today: Option<Millis>) -> Result<Millis> {
    let (earlier, last) = add_start(read_starts(tx)?, wall);
    let earlier = today.map_or(earlier, |today| earlier.max(today)).min(wall);
    meta::STARTS.set(tx, &format!("{earlier} {last}"))?;
    Ok(earlier)
}

fn read_starts(conn: &Connection) -> Result<Option<(Millis, Millis)>> {
    let stored = meta::STARTS.get(conn)?;
    let stored = stored.as_deref().and_then(|text| text.split_once(' '));
    Ok(stored.and_then(|(one, next)| Some((one.parse().ok()?, next.parse().ok()?))))
}

fn add_start(stored: Option<(Millis, Millis)>, wall: Millis) -> (Millis, Millis) {
    match stored {
        None => (wall, wall),
        Some((earlier, last)) if wall.saturating_sub(last) >= DAY => (earlier.max(last), wall),
        // The clock may have been set back.
        Some((earlier, last)) => (earlier, last.min(wall)),
    }
}

/// The condition for an event that every webhook's position has passed.
macro_rules! is_passed {
    () => {
        "seq <= (SELECT coalesce(min(position), 9223372036854775807) FROM outboxd_webhooks)"
    };
}

/// The condition for an event that is waiting or has failed at a webhook.
macro_rules! has_delivery {
    () => {
        "EXISTS (SELECT 1 FROM outboxd_webhooks w CROSS JOIN outboxd_webhook_deliveries d
            WHERE d.webhook = w.name AND d.seq = outbox_events.seq)"
    };
}

/// A kind of row with its own retention period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetentionClass {
    /// Published rows of the outbox.
    Published,
    /// The inbox's deduplication records.
    Processed,
    /// Inbox messages that are done.
    Inbox,
    Audit,
}

impl RetentionClass {
    pub const ALL: [RetentionClass; 4] =
        [RetentionClass::Published, RetentionClass::Processed, RetentionClass::Inbox, RetentionClass::Audit];

    /// Returns the table name, for messages.
    pub fn table(self) -> &'static str {
        self.queries().table
    }

    /// Prepares [`RetentionQueries::scan`], unless the table cannot be pruned.
    fn prepare_scan(self, conn: &Connection) -> Result<Option<CachedStatement<'_>>> {
        if self == RetentionClass::Processed && (!own_records::has_inbox_run(conn)? || own_records::is_replaying(conn)?)
        {
            return Ok(None);
        }
        match conn.prepare_cached(self.queries_for(conn)?.scan) {
            // A classic `processed_events` table that is WITHOUT ROWID has no insertion order, so its rows are kept.
            Err(_) if self == RetentionClass::Processed => Ok(None),
            prepared => prepared.map(Some).step("find expired rows"),
        }
    }

    /// Returns the queries that apply to this database.
    fn queries_for(self, conn: &Connection) -> Result<RetentionQueries> {
        if self != RetentionClass::Published || !webhooks::exist_unless_dropped(conn)? {
            return Ok(self.queries());
        }
        // The scan ends at the lowest position, so the backlog of an endpoint that is down is never read.
        Ok(RetentionQueries {
            scan: concat!(
                "SELECT seq, published_at, created_at, ",
                is_published!(),
                ", ",
                is_foreign!(),
                " OR ",
                has_delivery!(),
                " FROM outbox_events WHERE seq > ?1 AND ",
                is_passed!(),
                " ORDER BY seq LIMIT ?2"
            ),
            delete: concat!(
                "DELETE FROM outbox_events WHERE seq = ?1 AND ",
                is_published!(),
                " AND ",
                is_passed!(),
                " AND NOT ",
                has_delivery!()
            ),
            ..self.queries()
        })
    }

    /// Returns the statement that deletes a row. It leaves the deliveries to their trigger, unless that is missing.
    fn delete_for(self, conn: &Connection) -> Result<&'static str> {
        const BESIDE_TRIGGER: &str =
            concat!("DELETE FROM outbox_events WHERE seq = ?1 AND ", is_published!(), " AND ", is_passed!());
        let queries = self.queries_for(conn)?;
        let is_protected = self == RetentionClass::Published && webhooks::is_backlog_protected(conn)?;
        Ok(if is_protected { BESIDE_TRIGGER } else { queries.delete })
    }

    fn queries(self) -> RetentionQueries {
        match self {
            RetentionClass::Published => RetentionQueries {
                table: "outbox_events",
                scan: concat!(
                    "SELECT seq, published_at, created_at, ",
                    is_published!(),
                    ", ",
                    is_foreign!(),
                    " FROM outbox_events WHERE seq > ?1 ORDER BY seq LIMIT ?2"
                ),
                prefetch: "SELECT count(*), sum(length(o.payload_json || '')) FROM outbox_events o
                    CROSS JOIN outbox_events i ON i.event_id = o.event_id
                    CROSS JOIN outbox_events v ON v.aggregate_type = o.aggregate_type
                        AND v.aggregate_id = o.aggregate_id AND v.aggregate_version = o.aggregate_version
                    WHERE o.seq = ?1",
                delete: concat!("DELETE FROM outbox_events WHERE seq = ?1 AND ", is_published!()),
            },
            // Uses `_rowid_` because the application's table may have a column named `rowid`.
            RetentionClass::Processed => RetentionQueries {
                table: "processed_events",
                scan: &own_records::SCAN,
                prefetch: "SELECT count(*) FROM processed_events p
                    CROSS JOIN processed_events i ON i.event_id = p.event_id WHERE p._rowid_ = ?1",
                delete: &own_records::DELETE,
            },
            RetentionClass::Inbox => RetentionQueries {
                table: "inbox_events",
                scan: "SELECT id, coalesce(done_at, received_at), received_at, 1, 0 FROM inbox_events
                    WHERE state = 'done' AND id > ?1 ORDER BY id LIMIT ?2",
                prefetch: "SELECT sum(length(payload || '')) FROM inbox_events WHERE id = ?1",
                delete: "DELETE FROM inbox_events WHERE id = ?1 AND state = 'done'",
            },
            RetentionClass::Audit => RetentionQueries {
                table: "outboxd_audit",
                scan: "SELECT id, at, at, 1, 0 FROM outboxd_audit WHERE id > ?1 ORDER BY id LIMIT ?2",
                prefetch: "SELECT count(*) FROM outboxd_audit WHERE id = ?1",
                delete: "DELETE FROM outboxd_audit WHERE id = ?1",
            },
        }
    }
}

/// The queries that find and delete the expired rows of a class.
struct RetentionQueries {
    table: &'static str,
    /// Selects up to `?2` rows after ID `?1`. Returns the ID, the time from which the age counts, the insertion time,
    /// whether the row may be deleted at all, and whether it is [kept](ExpiredRows::kept).
    scan: &'static str,
    /// Reads the pages needed to delete row `?1`: its unique index entries and its overflow pages.
    prefetch: &'static str,
    delete: &'static str,
}

/// One chunk of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpiredRows {
    /// Rows to delete, ascending.
    pub ids: Vec<i64>,
    /// Where the scan resumes.
    pub cursor: i64,
    /// Whether there may be more expired rows after the cursor.
    pub more: bool,
    /// Old rows that another relay has published, or that are waiting or have failed at a webhook, ascending.
    pub kept: Vec<i64>,
}

/// Scans up to `limit` rows after `after` for those older than `before`.
///
/// Rows are roughly in insertion order, so the scan ends at a chunk that has recently inserted rows and nothing to
/// delete. An old row that was published late does not end it. A row with an invalid time never expires.
pub fn find_expired(
    conn: &Connection,
    class: RetentionClass,
    before: Millis,
    after: i64,
    limit: usize,
) -> Result<ExpiredRows> {
    const STEP: &str = "find expired rows";
    let mut found = ExpiredRows { cursor: after, ..ExpiredRows::default() };
    let mut seen = 0;
    let mut has_new = false;
    let Some(mut statement) = class.prepare_scan(conn)? else { return Ok(found) };
    if let Some(mut prefix) = KeptPrefix::known(conn, class, Instant::now())? {
        found.more = after <= prefix.end && prefix.extend(conn, limit)? == Extension::LimitReached;
        found.cursor = after.max(prefix.end);
        if found.more {
            return Ok(found);
        }
    }
    let only_copies = if class == RetentionClass::Published { OnlyCopies::read(conn)? } else { OnlyCopies::default() };
    let before = only_copies.limit_expiry(conn, before)?;
    let mut rows = statement.query((found.cursor, limit as i64)).step(STEP)?;
    while let Some(row) = rows.next().step(STEP)? {
        seen += 1;
        found.cursor = row.get(0).step(STEP)?;
        let is_deletable: bool = row.get(3).step(STEP)?;
        let is_kept: bool = row.get(4).step(STEP)?;
        let is_new = timestamp(row, 2).step(STEP)?.is_some_and(|written| written >= before);
        if is_kept {
            if !is_new {
                found.kept.push(found.cursor);
            }
        } else if is_deletable
            && let Some(at) = timestamp(row, 1).step(STEP)?
            && at < before
            && !only_copies.is_lost(conn, found.cursor, at)?
        {
            found.ids.push(found.cursor);
        }
        has_new |= is_new;
    }
    found.more = seen == limit && (!found.ids.is_empty() || !has_new);
    Ok(found)
}

/// Reads the pages needed to delete the first of these rows, so that the deletion does not wait for the disk while it
/// holds the lock. Old rows are rarely cached. Returns how many rows are ready, which is at least one.
pub fn prefetch(conn: &Connection, class: RetentionClass, ids: &[i64]) -> Result<usize> {
    const STEP: &str = "read expired rows";
    // One transaction avoids taking the read lock for every row.
    let tx = conn.unchecked_transaction().step(STEP)?;
    let mut statement = tx.prepare_cached(class.queries().prefetch).step(STEP)?;
    let started = Instant::now();
    for (ready, id) in ids.iter().take(PREFETCH_ROWS).enumerate() {
        if ready > 0 && started.elapsed() >= PREFETCH_TIME {
            return Ok(ready);
        }
        statement.query_row([id], |_| Ok(())).step(STEP)?;
    }
    Ok(ids.len().min(PREFETCH_ROWS))
}

/// The result of one delete transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeleteResult {
    /// The number of rows deleted.
    pub deleted: usize,
    /// The number of leading IDs that were handled. The rest are left for the next transaction.
    pub processed: usize,
}

impl DeleteResult {
    /// Handles a commit that failed on a deferred foreign key, such as Django creates. Halves `limit` to isolate the
    /// referenced row, which is skipped once it fails on its own.
    pub fn commit_rejected(limit: &mut usize, tried: usize) -> Self {
        *limit = (tried / 2).max(1);
        Self { deleted: 0, processed: usize::from(tried == 1) }
    }
}

/// Deletes the first of these rows if they are still eligible. Stops after [`TIME_BUDGET`], because a row can be
/// megabytes in size.
pub fn delete(tx: &Transaction<'_>, class: RetentionClass, ids: &[i64]) -> Result<DeleteResult> {
    /// Room in the WAL for the pages that one transaction overwrites.
    const MIN_FREE_BYTES: u64 = 16 << 20;
    let disk = DiskSpace::of(Path::new(tx.path().unwrap_or_default()));
    let is_full = disk.is_some_and(|disk| disk.total > 0 && disk.free < MIN_FREE_BYTES);
    let delete = || delete_rows(tx, class, ids);
    if is_full { secure_delete::on_full_disk(tx, delete) } else { delete() }
}

fn delete_rows(tx: &Transaction<'_>, class: RetentionClass, ids: &[i64]) -> Result<DeleteResult> {
    if class == RetentionClass::Processed && own_records::is_replaying(tx)? {
        return Ok(DeleteResult { deleted: 0, processed: ids.len() });
    }
    let mut statement = tx.prepare_cached(class.delete_for(tx)?).step("delete expired rows")?;
    let started = Instant::now();
    let mut removed = DeleteResult::default();
    let mut newest_record = None;
    for id in ids {
        if removed.processed > 0 && started.elapsed() >= TIME_BUDGET {
            break;
        }
        removed.processed += 1;
        if class == RetentionClass::Processed {
            newest_record = newest_record.max(own_records::time_of(tx, *id)?);
        }
        match statement.execute([id]) {
            Ok(n) => removed.deleted += n,
            // Another table references the row, or an application trigger protects it.
            Err(rusqlite::Error::SqliteFailure(error, _)) if error.code == ErrorCode::ConstraintViolation => {}
            Err(error) => return Err(StoreError::classify("delete expired rows", error)),
        }
    }
    if let Some(at) = newest_record.filter(|_| removed.deleted > 0) {
        own_records::record_pruned(tx, at)?;
    }
    if class == RetentionClass::Published && removed.deleted > 0 {
        outcomes::prune(tx, ids[0], ids[removed.processed - 1])?;
        lost_locations::prune(tx, &ids[..removed.processed])?;
    }
    Ok(removed)
}

/// Deletes all expired rows in chunks, for `db prune`. The daemon does the same through its writer.
///
/// After each transaction it calls `pause`, which must sleep for the time that the [`Pacer`] has chosen.
///
/// # Errors
/// Returns [`StoreError::Busy`] if another process keeps the lock. Chunks that were already deleted stay deleted.
pub fn prune(
    path: &Path,
    before: &[(RetentionClass, Millis)],
    actor: &str,
    pause: impl Fn(Duration),
) -> Result<Vec<(&'static str, u64)>> {
    let mut opened = direct::open_to_write(path)?;
    opened.convert_to_wal(path)?;
    let mut conn = opened.conn;
    // Avoid syncing while the lock is held. Rows that reappear after a power failure are simply deleted again.
    connection::set_synchronous(&conn, Synchronous::Normal)?;
    let mut pacer = Pacer::default();
    let mut removed = Vec::new();
    for &(class, before) in before {
        let mut cursor = 0;
        let mut deleted = 0u64;
        loop {
            let found = find_expired(&conn, class, before, cursor, PREFETCH_ROWS)?;
            cursor = found.cursor;
            let mut ids = &found.ids[..];
            let mut limit = usize::MAX;
            while !ids.is_empty() {
                let ready = prefetch(&conn, class, ids)?;
                let tx = connection::begin(&mut conn, path)?;
                let started = Instant::now();
                let tried = ready.min(limit);
                let removed = delete(&tx, class, &ids[..tried])?;
                let removed = match tx.commit().step("delete expired rows") {
                    Err(StoreError::Constraint(_)) => DeleteResult::commit_rejected(&mut limit, tried),
                    committed => {
                        limit = limit.saturating_mul(2);
                        committed.map(|()| removed)?
                    }
                };
                ids = &ids[removed.processed..];
                deleted += removed.deleted as u64;
                pause(pacer.pause_after(started.elapsed()));
            }
            if !found.more {
                break;
            }
        }
        removed.push((class.table(), deleted));
    }
    if removed.iter().any(|(_, deleted)| *deleted > 0) {
        let text: Vec<String> = removed.iter().map(|(table, deleted)| format!("{deleted} of {table}")).collect();
        connection::set_synchronous(&conn, Synchronous::Full)?;
        let tx = connection::begin(&mut conn, path)?;
        audit::write(&tx, actor, "db prune", &path.display().to_string(), &text.join(", "))?;
        tx.commit().step("write the audit log")?;
    }
    Ok(removed)
}
