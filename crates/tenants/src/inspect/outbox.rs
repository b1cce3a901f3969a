//! Finds the events that a publisher would send, by the rules of its aggregate queues.
//!
//! Any number of scheduled or blocked rows may precede a due one. A long scan is therefore spread over inspections, and
//! its result is kept until one of the scanned rows changes or becomes due.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use foldhash::HashSet;
use rusqlite::{Connection, Row};

use super::{DueWork, InspectSettings, insert_count};
use outboxd_event::{Millis, Seq, limits};
use outboxd_store::outbox::generation::OutboxGeneration;
use outboxd_store::outbox::lease::Fenced;
use outboxd_store::outbox::rows;
use outboxd_store::outbox::version_order::precedes;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::values::text;

const STEP: &str = "look for due events";

/// The most rows that one inspection reads.
const SCAN_ROWS: usize = 10_000;

/// A shorter scan is repeated instead of remembered.
const MIN_CACHED_ROWS: usize = 256;

/// A prefix of the pending rows in which nothing is due.
#[derive(Clone, Debug, Default)]
pub(super) struct OutboxScan {
    cursor: Seq,
    /// When the first of these rows becomes due.
    due_at: Option<Millis>,
    /// The hashes of the aggregates whose later rows have to wait.
    waiting: HashSet<u64>,
    /// What the result depends on, or `None` if it is not worth keeping.
    basis: Option<ScanBasis>,
}

#[derive(Clone, Copy, Debug)]
struct ScanBasis {
    generation: OutboxGeneration,
    /// The triggers count every change to a pending or failed row.
    modifications: i64,
    /// A copy from before a row was published has had fewer leases.
    leases: i64,
    rules: (bool, bool),
}

impl ScanBasis {
    fn read(conn: &Connection, settings: &InspectSettings) -> Result<Self> {
        Ok(Self {
            generation: OutboxGeneration::read(conn)?,
            modifications: insert_count(conn, "outboxd_touched")?,
            leases: insert_count(conn, "outboxd_leases")?,
            rules: (settings.ordered, settings.block_on_failure),
        })
    }

    fn still_holds(self, conn: &Connection, settings: &InspectSettings) -> Result<bool> {
        let now = Self::read(conn, settings)?;
        Ok((now.modifications, now.rules) == (self.modifications, self.rules)
            && now.leases >= self.leases
            && self.generation.fence(conn, || Ok(Fenced::Applied(())))? != Fenced::Lost)
    }
}

/// Returns when the next event is due. Rows in leases and in doubt count, because they are pending.
pub(super) fn find_due(
    conn: &Connection,
    settings: &InspectSettings,
    cache: &mut Option<Box<OutboxScan>>,
    now: Millis,
) -> Result<DueWork> {
    const SQL: &str = concat!(
        "SELECT seq, aggregate_type, aggregate_id, available_at, created_at, attempt_count,
            octet_length(payload_json) > ?2,
            ?3 AND EXISTS (SELECT 1 FROM outbox_events f INDEXED BY outboxd_failed
                WHERE f.status = 'failed' AND f.holds = 1 AND f.aggregate_type = e.aggregate_type
                    AND f.aggregate_id = e.aggregate_id AND ",
        precedes!("f", "e"),
        ")
        FROM outbox_events e INDEXED BY idx_outbox_delivery WHERE status = 'pending' AND seq > ?1 ORDER BY seq"
    );
    let mut scan = cache.take().unwrap_or_default();
    let is_valid = scan.basis.map_or(Ok(true), |basis| basis.still_holds(conn, settings))?;
    if !is_valid || scan.due_at.is_some_and(|at| at <= now) {
        *scan = OutboxScan::default();
    }
    let blocks = settings.ordered && settings.block_on_failure;
    let mut statement = conn.prepare_cached(SQL).step(STEP)?;
    let mut found = statement.query((scan.cursor, limits::PAYLOAD_BYTES as i64, blocks)).step(STEP)?;
    let mut scanned = 0;
    let mut skipped = 0;
    let mut due = 0;
    while scanned < SCAN_ROWS
        && due <= limits::TENANT_BACKLOG
        && let Some(row) = found.next().step(STEP)?
    {
        scanned += 1;
        // From the first due row on, the rows are only counted. They will be read again.
        if scan.is_due(row, settings, due == 0, now).step(STEP)? {
            due += 1;
        } else if due == 0 {
            scan.cursor = row.get(0).step(STEP)?;
            skipped += 1;
        }
    }
    let is_unfinished = due == 0 && scanned == SCAN_ROWS;
    let work = DueWork {
        due_at: if due > 0 || is_unfinished { Some(0) } else { scan.due_at },
        has_backlog: due > limits::TENANT_BACKLOG || is_unfinished,
    };
    if scan.basis.is_some() || skipped >= MIN_CACHED_ROWS {
        scan.basis = Some(ScanBasis::read(conn, settings)?);
        *cache = Some(scan);
    }
    Ok(work)
}

impl OutboxScan {
    /// Returns whether a publisher would send this row now. If not, and the row `is_in_prefix`, it notes what the row
    /// waits for.
    fn is_due(
        &mut self,
        row: &Row<'_>,
        settings: &InspectSettings,
        is_in_prefix: bool,
        now: Millis,
    ) -> rusqlite::Result<bool> {
        let aggregate = BuildHasherDefault::<DefaultHasher>::default().hash_one((text(row, 1)?, text(row, 2)?));
        let is_oversized: bool = row.get(6)?;
        let is_blocked: bool = row.get(7)?;
        if is_blocked || self.waiting.contains(&aggregate) {
            return Ok(false);
        }
        let due_at = rows::due_at(&text(row, 3)?, &text(row, 4)?).filter(|at| *at > now);
        if due_at.is_none() && !is_oversized {
            return Ok(true);
        }
        if is_in_prefix {
            self.due_at = self.due_at.into_iter().chain(due_at).min();
            // A retry delays its successors, but a scheduled row does not. An oversized one acts like a failed one.
            let is_retry = rows::integer(row, 5)?.is_some_and(|attempts| attempts > 0);
            if settings.ordered && if due_at.is_some() { is_retry } else { settings.block_on_failure } {
                self.waiting.insert(aggregate);
            }
        }
        Ok(false)
    }
}
