//! Counts of events by state and by type.
//!
//! Types are not indexed, so each state is counted by running the list's own search over a limited number of rows. The
//! counts therefore agree with the lists, also at a webhook.

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use rusqlite::Connection;
use serde::Serialize;

use crate::maintenance::statistics::{self, EventFilter};
use crate::sqlite::connection::with_time_limit;
use crate::sqlite::error::{Result, Step};

/// The most rows that are read for one state.
const MAX_ROWS: u32 = 10_000;

/// The number of rows that are read between looks at the clock.
const CLOCK_INTERVAL: u32 = 100;

/// The most types that are reported.
const MAX_TYPES: usize = 50;

/// The counts for a filter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct EventCounts {
    /// The events in each state that match the filter, ignoring its `status`.
    pub states: BTreeMap<&'static str, StateCount>,
    /// The events of the most frequent types that match the filter, ignoring its `event_type`.
    pub types: Vec<TypeCount>,
    /// False if the counts in `types` are lower bounds, and types may be missing.
    pub types_complete: bool,
    /// The number of less frequent types that were found but left out.
    pub other_types: usize,
    /// The most rows that were read for one state: the newest for published events, and otherwise the oldest.
    pub scan_limit: u32,
}

/// The number of events in one state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct StateCount {
    pub count: usize,
    /// False if `count` is a lower bound.
    pub complete: bool,
}

/// The number of events of one type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TypeCount {
    #[serde(rename = "type")]
    pub event_type: String,
    pub count: usize,
}

/// Counts the events that match `filter`, spending at most `time_limit` on each state.
pub fn counts(conn: &Connection, filter: &EventFilter, time_limit: Duration) -> Result<EventCounts> {
    // In one snapshot, an event that changes its state is counted once.
    let _snapshot = conn.is_autocommit().then(|| conn.unchecked_transaction()).transpose().step("count the events")?;
    let (mut states, mut by_type, mut types_complete) = (BTreeMap::new(), HashMap::new(), true);
    for state in ["pending", "published", "failed"] {
        let in_state = EventFilter { status: Some(state.into()), event_type: None, after: None, ..filter.clone() };
        let (scanned, started) = (Cell::new(1), Instant::now());
        // An interrupted query returns nothing, so a slow scan stops earlier and keeps what it has found.
        let is_at_limit = || {
            let rows = scanned.replace(scanned.get() + 1);
            rows >= MAX_ROWS || (rows.is_multiple_of(CLOCK_INTERVAL) && started.elapsed() > time_limit / 2)
        };
        let found =
            with_time_limit(conn, Some(time_limit), || statistics::search(conn, &in_state, MAX_ROWS, is_at_limit))?;
        let (events, complete) = found.map_or((Vec::new(), false), |(events, next)| (events, next.is_none()));
        let is_wanted = |event_type: &String| filter.event_type.as_ref().is_none_or(|wanted| wanted == event_type);
        let count = events.iter().filter(|event| is_wanted(&event.event_type)).count();
        states.insert(state, StateCount { count, complete });
        if filter.status.as_deref().is_none_or(|wanted| wanted == state) {
            types_complete &= complete;
            for event in events {
                *by_type.entry(event.event_type).or_insert(0) += 1;
            }
        }
    }
    let mut types: Vec<_> = by_type.into_iter().map(|(event_type, count)| TypeCount { event_type, count }).collect();
    types.sort_by(|a, b| b.count.cmp(&a.count).then_with(|| a.event_type.cmp(&b.event_type)));
    let other_types = types.len().saturating_sub(MAX_TYPES);
    types.truncate(MAX_TYPES);
    Ok(EventCounts { states, types, types_complete, other_types, scan_limit: MAX_ROWS })
}
