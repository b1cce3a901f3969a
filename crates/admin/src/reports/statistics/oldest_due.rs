//! Finds out when the oldest due event became due.
//!
//! Events behind a failed event are skipped, because they wait for an operator. Behind a retrying event, only that
//! event counts. A single stuck event therefore neither looks like an outage nor hides one.
//!
//! Rows are inserted roughly in time order, so the search ends at the first row that was due on insertion. It may be
//! preceded by a whole backlog that is blocked, which the next search does not read again. That search begins with the
//! rows that were not blocked, and continues where the previous one has ended. It starts over if
//!
//! - one of those rows is no longer pending, or has become blocked;
//! - a trigger has logged a modification, as it does for a retry, a replay, a refill, a discard and a new schedule;
//! - the database was restored, reset or migrated.

use std::collections::HashSet;

use rusqlite::{Connection, Params, Row};

use super::COUNT;
use outboxd_event::{AggregateKey, Millis, Seq};
use outboxd_store::outbox::commit_times::age_columns;
use outboxd_store::outbox::generation::{OutboxGeneration, highest_seq};
use outboxd_store::outbox::lease::Fenced;
use outboxd_store::outbox::rows::{integer, key, timestamp};
use outboxd_store::outbox::version_order::precedes;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// After this many candidates, the search considers only the rows that were due on insertion.
const MAX_CANDIDATES: usize = 10_000;

/// Selects the pending rows that no failed event blocks.
const UNBLOCKED: &str = concat!(
    "SELECT ",
    age_columns!(),
    ", attempt_count, aggregate_type, aggregate_id, seq
    FROM outbox_events AS event INDEXED BY idx_outbox_delivery
    WHERE status = 'pending' AND NOT EXISTS (SELECT 1 FROM outbox_events AS head INDEXED BY outboxd_failed
        WHERE head.status = 'failed' AND head.aggregate_type = event.aggregate_type
        AND head.aggregate_id = event.aggregate_id AND head.holds = 1 AND ",
    precedes!("head", "event"),
    ")"
);

/// Where the previous search has ended.
#[derive(Debug, Default)]
pub(super) struct DueSearch {
    generation: OutboxGeneration,
    modifications: i64,
    /// The pending rows up to this one are blocked, or are among the candidates.
    searched_until: Seq,
    candidates: Vec<Seq>,
}

impl DueSearch {
    /// Returns when the oldest due event became due. `conn` must be in a transaction.
    pub(super) fn oldest(&mut self, conn: &Connection, now: Millis) -> Result<Option<Millis>> {
        const MODIFICATIONS: &str = "SELECT coalesce(max(seq), 0) FROM sqlite_sequence WHERE name = 'outboxd_touched'";
        let modifications = conn.fetch_one(MODIFICATIONS, [], |row| row.get(0)).step(COUNT)?;
        let resumed = if modifications == self.modifications { self.resume(conn, now)? } else { None };
        let mut scan = resumed.unwrap_or_else(|| Scan::new(now));
        let end = highest_seq(conn)?;
        let mut is_at_end = false;
        if scan.candidates.len() < MAX_CANDIDATES {
            let sql = format!("{UNBLOCKED} AND seq > ?1 ORDER BY seq");
            is_at_end = scan.read(conn, &sql, [scan.searched_until], MAX_CANDIDATES).step(COUNT)?;
        }
        if !is_at_end && scan.oldest.is_none() {
            let sql = format!("{UNBLOCKED} AND seq > ?1 AND available_at <= created_at ORDER BY seq");
            is_at_end = scan.read(conn, &sql, [scan.searched_until], usize::MAX).step(COUNT)?;
        }
        let searched_until = if is_at_end { end } else { scan.searched_until };
        let generation = OutboxGeneration::read(conn)?;
        *self = Self { generation, modifications, searched_until, candidates: scan.candidates };
        Ok(scan.oldest)
    }

    /// Examines the candidates again. Returns `None` if the search has to start over.
    fn resume(&self, conn: &Connection, now: Millis) -> Result<Option<Scan>> {
        let sql = format!("{UNBLOCKED} AND seq IN (SELECT value FROM json_each(?1)) ORDER BY seq");
        let candidates = serde_json::json!(self.candidates).to_string();
        let mut scan = Scan::new(now);
        let read = || scan.read(conn, &sql, [candidates], usize::MAX).step(COUNT).map(Fenced::Applied);
        let is_complete = self.generation.fence(conn, read)? == Fenced::Applied(true);
        let is_unchanged = is_complete && scan.candidates == self.candidates;
        Ok(is_unchanged.then_some(Scan { searched_until: self.searched_until, ..scan }))
    }
}

/// One pass over unblocked rows, in commit order.
#[derive(Default)]
struct Scan {
    now: Millis,
    oldest: Option<Millis>,
    searched_until: Seq,
    /// The rows that count once their time has come.
    candidates: Vec<Seq>,
    /// The aggregates that have a retrying event.
    retrying: HashSet<AggregateKey>,
}

impl Scan {
    fn new(now: Millis) -> Self {
        Self { now, ..Self::default() }
    }

    /// Examines the rows of a query, and returns whether it has come to their end.
    fn read(
        &mut self,
        conn: &Connection,
        sql: &str,
        values: impl Params,
        max_candidates: usize,
    ) -> rusqlite::Result<bool> {
        let mut statement = conn.prepare_cached(sql)?;
        let mut rows = statement.query(values)?;
        while self.candidates.len() < max_candidates {
            let Some(row) = rows.next()? else { return Ok(true) };
            let seq: Seq = row.get(5)?;
            if !self.retrying.is_empty() && self.retrying.contains(&key(row, 3)?) {
                self.searched_until = seq;
                continue;
            }
            let (since, was_due_on_insert) = due_since(row)?;
            if since <= self.now {
                self.oldest = Some(self.oldest.map_or(since, |oldest| oldest.min(since)));
                if was_due_on_insert {
                    self.searched_until = seq - 1;
                    break;
                }
            }
            if !was_due_on_insert && integer(row, 2)?.is_some_and(|attempts| attempts > 0) {
                self.retrying.insert(key(row, 3)?);
            }
            self.candidates.push(seq);
            self.searched_until = seq;
        }
        Ok(false)
    }
}

/// Returns the later of the `age_columns`, and whether the row was due on insertion. An invalid time counts as long
/// past.
fn due_since(row: &Row<'_>) -> rusqlite::Result<(Millis, bool)> {
    let committed = timestamp(row, 0)?.unwrap_or(0);
    let available = timestamp(row, 1)?.unwrap_or(0);
    Ok((available.max(committed), available <= committed))
}
