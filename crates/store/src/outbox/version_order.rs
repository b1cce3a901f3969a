//! The order of an aggregate's events, for the stream and for webhooks.
//!
//! Events leave in commit order. But an ORM may reorder the inserts of one transaction, so an event first waits for its
//! [`predecessors`]: the lower versions that were inserted after it. Such an event is *displaced*.
//!
//! | Versions, as inserted | Sent as | Reason |
//! |---|---|---|
//! | 3, 4, 1, 2 | 1, 2, 3, 4 | The predecessors of 3 go first, and 4 stays behind 3. |
//! | 5, 1, 2 | 5, 1, 2 | There is no version 4. The aggregate was deleted and created again. |
//! | 2, and 1 a few seconds later | 2, 1 | An ORM inserts the rows of a transaction without a pause. |
//!
//! The order depends only on the versions, the `seq` and the creation times of the rows. It is therefore the same after
//! a restart, a retry or a replay. Each destination leaves out the events that it has finished or that are scheduled.

use std::fmt;
use std::hash::BuildHasher;
use std::sync::{Arc, Mutex, PoisonError};

use foldhash::quality::FixedState;
use foldhash::{HashMap, HashSet};
use rusqlite::Connection;

use super::rows;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use outboxd_event::{Millis, PendingEvent, Seq, limits};

const STEP: &str = "order the events of an aggregate";

/// SQLite does not record where a transaction ends. An event belongs to another one if it was created later than this
/// allows: a second, because creation times may have no fraction, and a millisecond for each row in between.
fn longest_transaction(rows: Seq) -> Millis {
    rows.saturating_add(1_000).min(60_000)
}

/// The search for predecessors ends after this many versions in a row that were inserted earlier. Those normally hold
/// the event back themselves, but not if they are scheduled or were left out of a replay.
const EARLIER_VERSIONS: usize = 8;

/// An SQL condition for reports: the row `$first` of `outbox_events` precedes the row `$second` of the same aggregate.
/// It checks only the version directly below `$second`, because it is evaluated for many rows.
#[doc(hidden)]
#[macro_export]
#[rustfmt::skip]
macro_rules! precedes {
    ($first:literal, $second:literal) => { concat!(
        "(", $first, ".seq < ", $second, ".seq OR ", $first, ".aggregate_version < ", $second, ".aggregate_version
            AND EXISTS (SELECT 1 FROM outbox_events below WHERE below.aggregate_type = ", $second, ".aggregate_type
                AND below.aggregate_id = ", $second, ".aggregate_id
                AND below.aggregate_version = ", $second, ".aggregate_version - 1 AND below.status <> 'published'))"
    ) };
}

pub use precedes;

/// Returns the rows of any status that were inserted after this row and precede it, lowest version first.
pub fn predecessors(conn: &Connection, seq: Seq) -> Result<Vec<Seq>> {
    predecessors_above(conn, seq, 0)
}

fn predecessors_above(conn: &Connection, seq: Seq, version: i64) -> Result<Vec<Seq>> {
    let mut found = later_rows(conn, seq, version, usize::MAX).step(STEP)?;
    keep_same_transaction(conn, seq, &mut found).step(STEP)?;
    found.reverse();
    Ok(found)
}

/// Follows the consecutive versions from a row down to `lower_bound`. Returns up to `limit` rows that were inserted later.
fn later_rows(conn: &Connection, seq: Seq, lower_bound: i64, limit: usize) -> rusqlite::Result<Vec<Seq>> {
    const SQL: &str = "SELECT lower.seq, e.aggregate_version - lower.aggregate_version
        FROM outbox_events e CROSS JOIN outbox_events lower
        WHERE e.seq = ?1 AND lower.aggregate_type = e.aggregate_type AND lower.aggregate_id = e.aggregate_id
            AND lower.aggregate_version > ?2 AND lower.aggregate_version < e.aggregate_version
        ORDER BY lower.aggregate_version DESC";
    let mut statement = conn.prepare_cached(SQL)?;
    let mut lower_rows = statement.query([seq, lower_bound])?;
    let mut later = Vec::new();
    let mut earlier = 0;
    let mut distance = 1;
    while earlier < EARLIER_VERSIONS
        && later.len() < limit
        && let Some(row) = lower_rows.next()?
        && rows::integer(row, 1)? == Some(distance)
    {
        let lower: Seq = row.get(0)?;
        if lower > seq {
            later.push(lower);
            earlier = 0;
        } else {
            earlier += 1;
        }
        distance += 1;
    }
    Ok(later)
}

/// Cuts `later` at the first row that was created too long after the row `seq`.
fn keep_same_transaction(conn: &Connection, seq: Seq, later: &mut Vec<Seq>) -> rusqlite::Result<()> {
    const SQL: &str = "SELECT created_at FROM outbox_events WHERE seq = ?1";
    let created = |seq: Seq| conn.fetch_optional(SQL, [seq], |row| rows::timestamp(row, 0)).map(Option::flatten);
    let Some(&last) = later.iter().max() else { return Ok(()) };
    let Some(start) = created(seq)? else { return Ok(()) };
    let deadline = |later: Seq| Some(start.saturating_add(longest_transaction(later - seq)));
    if created(last)? <= deadline(last) {
        return Ok(());
    }
    let mut kept = 0;
    while kept < later.len() && created(later[kept])? <= deadline(later[kept]) {
        kept += 1;
    }
    later.truncate(kept);
    Ok(())
}

/// Takes the `seq` and version of an aggregate's rows in commit order. Returns the rows, each after its predecessors.
pub(super) fn arrange(conn: &Connection, rows: &[(Seq, i64)]) -> Result<Vec<Seq>> {
    let mut arranged = Vec::with_capacity(rows.len());
    let mut moved = HashSet::default();
    let mut last_version = 0;
    for &(seq, version) in rows {
        if moved.contains(&seq) {
            continue;
        }
        // The versions up to the last one already have their places.
        let lower_bound = if last_version < version { last_version } else { 0 };
        if version.saturating_sub(1) > lower_bound {
            let found = predecessors_above(conn, seq, lower_bound)?;
            arranged.extend(found.into_iter().filter(|seq| moved.insert(*seq)));
        }
        arranged.push(seq);
        last_version = version;
    }
    Ok(arranged)
}

/// Finds the displaced events in the pages that one destination reads. A clone shares what earlier pages have shown.
///
/// An event needs no query if its page reaches the end of the outbox, or if it follows the version directly below its
/// own. That leaves one query for each aggregate of a backlog.
#[derive(Clone, Default)]
pub struct OrderCheck(Arc<Mutex<HashMap<u64, Checked>>>);

/// The latest rows of an aggregate, none of which is displaced.
#[derive(Clone, Copy)]
struct Checked {
    first: Seq,
    last: Seq,
    last_version: i64,
}

impl fmt::Debug for OrderCheck {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("OrderCheck")
    }
}

impl OrderCheck {
    /// Returns the `seq` of the events that may have [`predecessors`], in ascending order. `page` is in commit order,
    /// and `has_more` says whether rows may follow it.
    pub fn find_displaced<'a>(
        &self,
        conn: &Connection,
        page: impl ExactSizeIterator<Item = &'a PendingEvent> + Clone,
        has_more: bool,
    ) -> Result<Vec<Seq>> {
        let mut aggregates = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut displaced = Vec::new();
        if !has_more && is_ascending(page.clone()) {
            *aggregates = HashMap::default();
            return Ok(displaced);
        }
        if aggregates.len() >= limits::ORDER_CHECK_AGGREGATES {
            aggregates.clear();
        }
        for event in page {
            let PendingEvent { seq, aggregate_version: version, .. } = *event;
            let key = FixedState::default().hash_one(&event.key);
            if let Some(checked) = aggregates.get_mut(&key) {
                if (checked.first..=checked.last).contains(&seq) {
                    continue;
                }
                if seq > checked.last && version.checked_sub(1) == Some(checked.last_version) {
                    checked.last = seq;
                    checked.last_version = version;
                    continue;
                }
            }
            if version <= 1 || later_rows(conn, seq, 0, 1).step(STEP)?.is_empty() {
                aggregates.insert(key, Checked { first: seq, last: seq, last_version: version });
            } else {
                aggregates.remove(&key);
                displaced.push(seq);
            }
        }
        Ok(displaced)
    }
}

/// Returns whether the versions of each aggregate ascend.
fn is_ascending<'a>(mut page: impl ExactSizeIterator<Item = &'a PendingEvent>) -> bool {
    if page.len() < 2 {
        return true;
    }
    let mut versions = HashMap::default();
    versions.reserve(page.len());
    page.all(|event| versions.insert(&event.key, event.aggregate_version) < Some(event.aggregate_version))
}
