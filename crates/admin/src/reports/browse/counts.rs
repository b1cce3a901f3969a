//! Counts of events by state and by type.
//!
//! Types are not indexed, so each state is counted by running the list's own search over a limited number of rows. The
//! counts therefore agree with the lists, also at a webhook.

use std::cell::Cell;
use std::collections::HashMap;
use std::time::{Duration, Instant};

use rusqlite::Connection;
use schemars::JsonSchema;
use serde::Serialize;

use super::search::search;
use super::{EventFilter, EventSummary, StatusFilter};
use outboxd_relay::webhook::store::{self, StoredWebhook};
use outboxd_store::sqlite::connection::with_time_limit;
use outboxd_store::sqlite::error::{Result, Step};

/// The most rows that are read for one state.
const MAX_ROWS: u32 = 10_000;

/// The number of rows that are read between looks at the clock.
const CLOCK_INTERVAL: u32 = 100;

/// The most types that are reported.
const MAX_TYPES: usize = 50;

/// The counts for a filter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct EventCounts {
    /// The events in each state that match the filter, ignoring its `status`.
    pub states: StateCounts,
    /// The events of the 50 most frequent types that match the filter, ignoring its `type`.
    pub types: Vec<TypeCount>,
    /// False if the counts in `types` are lower bounds, and types may be missing.
    pub types_complete: bool,
    /// The number of less frequent types that were found but left out.
    pub other_types: usize,
    /// The most rows that were read for one state: the newest for published events, and otherwise the oldest.
    pub scan_limit: u32,
    /// The webhooks at which events that match the filter have failed, ignoring its `status`. Empty if the filter names a
    /// webhook.
    pub failed_at_webhooks: Vec<WebhookCount>,
}

/// The number of events at one webhook.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct WebhookCount {
    pub name: String,
    pub count: usize,
    /// False if `count` is a lower bound.
    pub complete: bool,
}

/// The number of events in each state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct StateCounts {
    pub pending: StateCount,
    /// Those of the pending events that have been refused and wait for their next attempt.
    pub retrying: StateCount,
    pub published: StateCount,
    pub failed: StateCount,
}

/// The number of events in one state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct StateCount {
    pub count: usize,
    /// False if `count` is a lower bound.
    pub complete: bool,
}

/// The number of events of one type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct TypeCount {
    #[serde(rename = "type")]
    pub event_type: String,
    pub count: usize,
}

/// Counts the events that match `filter`, spending at most `time_limit` on each state, and on the webhooks together.
pub fn counts(conn: &Connection, filter: &EventFilter, time_limit: Duration) -> Result<EventCounts> {
    // In one snapshot, an event that changes its state is counted once.
    let _snapshot = conn.is_autocommit().then(|| conn.unchecked_transaction()).transpose().step("count the events")?;
    let mut by_type = HashMap::new();
    let mut types_complete = true;
    let mut count = |status| -> Result<StateCount> {
        let in_state = EventFilter { status: Some(status), event_types: Vec::new(), after: None, ..filter.clone() };
        let (events, complete) = scan(conn, &in_state, time_limit)?;
        let count = events.iter().filter(|event| filter.matches_type(&event.event_type)).count();
        let is_listed = filter.status.map_or(status != StatusFilter::Retrying, |wanted| wanted == status);
        if is_listed {
            types_complete &= complete;
            for event in events {
                *by_type.entry(event.event_type).or_insert(0) += 1;
            }
        }
        Ok(StateCount { count, complete })
    };
    let states = StateCounts {
        pending: count(StatusFilter::Pending)?,
        retrying: count(StatusFilter::Retrying)?,
        published: count(StatusFilter::Published)?,
        failed: count(StatusFilter::Failed)?,
    };
    let mut types: Vec<_> = by_type.into_iter().map(|(event_type, count)| TypeCount { event_type, count }).collect();
    types.sort_by(|a, b| b.count.cmp(&a.count).then_with(|| a.event_type.cmp(&b.event_type)));
    let other_types = types.len().saturating_sub(MAX_TYPES);
    types.truncate(MAX_TYPES);
    let failed_at_webhooks = failed_at_webhooks(conn, filter, time_limit)?;
    Ok(EventCounts { states, types, types_complete, other_types, scan_limit: MAX_ROWS, failed_at_webhooks })
}

fn failed_at_webhooks(conn: &Connection, filter: &EventFilter, time_limit: Duration) -> Result<Vec<WebhookCount>> {
    let webhooks = if filter.webhook.is_none() { store::list(conn)? } else { Vec::new() };
    let time_limit = time_limit / webhooks.len().max(1) as u32;
    let mut counts = Vec::new();
    for StoredWebhook { name, .. } in webhooks {
        let status = Some(StatusFilter::Failed);
        let failed = EventFilter { status, webhook: Some(name.clone()), after: None, ..filter.clone() };
        let (events, complete) = scan(conn, &failed, time_limit)?;
        if !events.is_empty() {
            counts.push(WebhookCount { name, count: events.len(), complete });
        }
    }
    Ok(counts)
}

/// Returns the matching events among the first [`MAX_ROWS`], and whether those were all.
fn scan(conn: &Connection, filter: &EventFilter, time_limit: Duration) -> Result<(Vec<EventSummary>, bool)> {
    let scanned = Cell::new(1);
    let started = Instant::now();
    // An interrupted query returns nothing, so a slow scan stops earlier and keeps what it has found.
    let is_at_limit = || {
        let rows = scanned.replace(scanned.get() + 1);
        rows >= MAX_ROWS || (rows.is_multiple_of(CLOCK_INTERVAL) && started.elapsed() > time_limit / 2)
    };
    let found = with_time_limit(conn, Some(time_limit), || search(conn, filter, MAX_ROWS, is_at_limit))?;
    Ok(found.map_or((Vec::new(), false), |(events, next)| (events, next.is_none())))
}
