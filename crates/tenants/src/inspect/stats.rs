//! Reads the statistics of a tenant at a cost that does not grow with its history.

use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::Inspector;
use crate::types::{FileState, WithStats};
use outboxd_admin::reports::statistics::{self, CountsCache, DatabaseStats};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// Counting a backlog takes time in proportion to its length. If it takes longer than this, it is not repeated for
/// [`COST_FACTOR`] times as long.
const SLOW_READ: Duration = Duration::from_millis(5);
const COST_FACTOR: u32 = 20;

/// An estimate counts this many of the oldest rows, which include those that retention has to keep.
const OLDEST_ROWS: i64 = 1_000;

impl Inspector<'_> {
    /// Reads the statistics if they are wanted. It needs a connection without a transaction.
    pub(super) fn read_stats(&mut self, conn: &Connection, state: &FileState) -> Result<Option<DatabaseStats>> {
        let started = Instant::now();
        let is_allowed = self.cache.stats_not_before.is_none_or(|at| at <= started);
        let is_wanted = match self.with_stats {
            // The inspection that follows the close makes up for any that is skipped.
            WithStats::Always => !self.is_open || is_allowed,
            WithStats::UnlessDue if state.has_backlog => is_allowed,
            WithStats::UnlessDue => !state.has_due_events(),
            WithStats::Never => false,
        };
        if !is_wanted {
            return Ok(None);
        }
        let read = DatabaseStats::read(conn, self.path, self.now, &mut CountsCache::default(), || count_rows(conn));
        let cost = started.elapsed();
        self.cache.stats_not_before = (cost > SLOW_READ).then(|| started + cost * COST_FACTOR);
        match read {
            Ok(mut stats) => {
                let outbox = stats.counts.outbox;
                stats.published = stats.published.saturating_sub(outbox.pending + outbox.failed);
                Ok(Some(stats))
            }
            Err(error) if error.is_corruption() => Err(error),
            // A table or an index is missing, which the check of the schema has noticed.
            Err(_) => Ok(None),
        }
    }
}

/// Returns the number of rows in the outbox. For a large one, it assumes that rows are deleted only from the start.
fn count_rows(conn: &Connection) -> Result<u64> {
    const ESTIMATE: &str = "SELECT ?1 + 1 + (SELECT max(seq) FROM outbox_events) - seq
        FROM outbox_events ORDER BY seq LIMIT 1 OFFSET ?1";
    const STEP: &str = "count the published events";
    let estimate: Option<i64> = if statistics::is_outbox_large(conn)? {
        conn.fetch_optional(ESTIMATE, [OLDEST_ROWS], |row| row.get(0)).step(STEP)?
    } else {
        None
    };
    let count = || conn.fetch_one("SELECT count(*) FROM outbox_events", [], |row| row.get(0)).step(STEP);
    estimate.map_or_else(count, Ok).map(i64::unsigned_abs)
}
