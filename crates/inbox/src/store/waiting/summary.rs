//! Summarizes the waiting events of an inbox after each transaction, at a cost that does not grow with their number.
//!
//! | what | how it is found |
//! |---|---|
//! | whether any waits or is ready for HTTP delivery, and the next retry | one search of an index each |
//! | their number and size | those of the previous summary, plus the new rows, minus the rows that the consumer removed |
//!
//! That sum misses the rows that an operator, an erasure or a table handler has removed, so the consumer asks for a
//! recount from time to time. The rows are also counted before the inbox becomes full or stops being full.

use rusqlite::{Connection, Row};

use super::state::{AWAITING_DELIVERY, BLOCKED};
use super::unreached::EarlierRows;
use outboxd_event::{Millis, limits};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "count the waiting inbound events";

/// Statistics on the waiting events of one inbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WaitingSummary {
    /// It is 0 if and only if no event waits.
    pub events: u64,
    /// The total size of their headers and payloads.
    pub bytes: u64,
    /// Whether any of them is ready for HTTP delivery.
    pub has_deliveries: bool,
    /// The time of the earliest retry.
    pub next_retry_at: Option<Millis>,
    /// The reason of the event that is retried next, or else of a blocked event.
    pub retry_reason: Option<String>,
    /// The reason of a dead letter that holds its aggregate.
    pub held_reason: Option<String>,
    /// The rows that were waiting when the running replay began. They do not count towards the limits, or a full inbox
    /// would never read its replay.
    pub exempt: EarlierRows,
    /// No row that is included has a higher id.
    pub last_id: i64,
    /// Whether all rows were read for this summary.
    pub is_recounted: bool,
}

impl WaitingSummary {
    /// Returns whether the inbox must stop consuming. If it `was_full`, it stays full until the backlog is below half
    /// of the limits.
    pub fn is_full(&self, was_full: bool) -> bool {
        let divisor = if was_full { 2 } else { 1 };
        let events = self.events.saturating_sub(self.exempt.events);
        let bytes = self.bytes.saturating_sub(self.exempt.bytes);
        events >= limits::INBOX_WAITING / divisor || bytes >= limits::INBOX_WAITING_BYTES / divisor
    }

    /// Returns why events wait. It is empty if nothing is in their way.
    pub fn reason(&self) -> &str {
        self.retry_reason.as_deref().or(self.held_reason.as_deref()).unwrap_or_default()
    }
}

/// The summary of an inbox's last commit, from which the next one is derived.
#[derive(Clone, Debug, Default)]
pub struct PreviousSummary {
    pub waiting: WaitingSummary,
    pub is_full: bool,
}

/// A row that has left the waiting table.
#[derive(Clone, Copy, Debug)]
pub struct RemovedRow {
    pub(super) id: i64,
    pub(super) bytes: u64,
}

/// What a transaction has done to the waiting events.
#[derive(Debug, Default)]
pub struct WaitingChanges {
    pub removed: Vec<RemovedRow>,
    /// The rows that have become ready for HTTP delivery.
    pub ready_for_delivery: Vec<i64>,
    /// The reason of a dead letter that has begun to hold its aggregate.
    pub held_reason: Option<String>,
    /// Whether a row has got an id that is reserved for a replay, so that the newest ids are not those of the new rows.
    pub has_used_reserved_ids: bool,
}

/// Summarizes the waiting events of `inbox`. Without a `previous` summary, it reads all of them.
pub(crate) fn read(
    conn: &Connection,
    inbox: &str,
    previous: Option<&PreviousSummary>,
    changes: &WaitingChanges,
    exempt: EarlierRows,
) -> Result<WaitingSummary> {
    const LAST_ID: &str = "SELECT coalesce(max(id), 0) FROM outboxd_inbox_waiting";
    const NEXT_RETRY: &str = "SELECT min(retry_at) FROM outboxd_inbox_waiting WHERE inbox = ?1 AND retry_at >= 0";
    const REASON: &str =
        "SELECT reason FROM outboxd_inbox_waiting WHERE inbox = ?1 AND retry_at > 0 ORDER BY retry_at LIMIT 1";
    const DELIVERY: &str = "SELECT 1 FROM outboxd_inbox_waiting WHERE inbox = ?1 AND retry_at = ?2";
    if !super::exists(conn, inbox)? {
        return Ok(WaitingSummary::default());
    }
    let derived = previous.map(|previous| derive(conn, inbox, previous, changes, exempt)).transpose()?.flatten();
    let totals = derived.map_or_else(|| count(conn, inbox), Ok)?;
    let next_retry_at: Option<Millis> = conn.fetch_one(NEXT_RETRY, [inbox], |row| row.get(0)).step(STEP)?;
    Ok(WaitingSummary {
        has_deliveries: conn.exists(DELIVERY, (inbox, AWAITING_DELIVERY)).step(STEP)?,
        next_retry_at: next_retry_at.filter(|at| *at != BLOCKED),
        retry_reason: conn.fetch_optional(REASON, [inbox], |row| row.get(0)).step(STEP)?,
        last_id: conn.fetch_one(LAST_ID, [], |row| row.get(0)).step(STEP)?,
        exempt,
        ..totals
    })
}

/// Reads the number and size of some rows.
fn read_totals(row: &Row<'_>) -> rusqlite::Result<(u64, u64)> {
    Ok((row.get::<_, i64>(0)?.unsigned_abs(), row.get::<_, i64>(1)?.unsigned_abs()))
}

/// Derives the totals from the previous ones. Returns `None` if they have to be counted.
fn derive(
    conn: &Connection,
    inbox: &str,
    PreviousSummary { waiting, is_full }: &PreviousSummary,
    changes: &WaitingChanges,
    exempt: EarlierRows,
) -> Result<Option<WaitingSummary>> {
    // Ids are never reused.
    const ADDED: &str =
        "SELECT count(*), coalesce(sum(bytes), 0) FROM outboxd_inbox_waiting NOT INDEXED WHERE id > ?1 AND inbox = ?2";
    let are_all_new = waiting.events == 0;
    if are_all_new || changes.has_used_reserved_ids {
        return Ok(None);
    }
    let (added_events, added_bytes) = conn.fetch_one(ADDED, (waiting.last_id, inbox), read_totals).step(STEP)?;
    let mut totals = WaitingSummary {
        events: waiting.events + added_events,
        bytes: waiting.bytes + added_bytes,
        held_reason: waiting.held_reason.clone().or_else(|| changes.held_reason.clone()),
        exempt,
        ..WaitingSummary::default()
    };
    for row in changes.removed.iter().filter(|row| row.id <= waiting.last_id) {
        totals.events = totals.events.saturating_sub(1);
        totals.bytes = totals.bytes.saturating_sub(row.bytes);
    }
    let needs_count = totals.events == 0 || totals.is_full(*is_full) != *is_full;
    Ok(if needs_count { None } else { Some(totals) })
}

/// Returns the number and size of the rows of an inbox.
pub(super) fn count_rows(conn: &Connection, inbox: &str) -> Result<(u64, u64)> {
    const SQL: &str = "SELECT count(*), coalesce(sum(bytes), 0) FROM outboxd_inbox_waiting WHERE inbox = ?1";
    conn.fetch_one(SQL, [inbox], read_totals).step(STEP)
}

/// Counts the totals.
fn count(conn: &Connection, inbox: &str) -> Result<WaitingSummary> {
    const HELD: &str = "SELECT reason FROM outboxd_inbox_waiting WHERE inbox = ?1 AND +letter IS NOT NULL LIMIT 1";
    let (events, bytes) = count_rows(conn, inbox)?;
    let held_reason = match super::has_held(conn)? {
        true => conn.fetch_optional(HELD, [inbox], |row| row.get(0)).step(STEP)?,
        false => None,
    };
    Ok(WaitingSummary { events, bytes, held_reason, is_recounted: true, ..WaitingSummary::default() })
}
