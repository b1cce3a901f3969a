//! Finds the events that match a filter.
//!
//! Types and times are not indexed, and times need not grow with `seq`, so a search may have to scan every event.
//! SQLite filters only on indexed columns. The rest is filtered here, row by row, so that the position is always known.

use rusqlite::types::{Null, ToSql};
use rusqlite::{Connection, Row};
use schemars::JsonSchema;
use serde::Serialize;

use super::filter::{EventFilter, StatusFilter};
use super::summary::{COLUMNS, CREATED_AT, EventSummary, SEQ};
use super::webhook_search::{self, WebhookView};
use outboxd_event::Seq;
use outboxd_store::outbox::rows::StoredText;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

const STEP: &str = "list the events";

/// The last event that a search has read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct SearchCursor {
    /// Pass it as `after` to continue.
    pub seq: Seq,
    /// UTC.
    pub created_at: String,
}

/// Lists the events that match `filter`. Pending and failed events are listed oldest first, all others newest first.
pub fn find(conn: &Connection, filter: &EventFilter, limit: u32) -> Result<Vec<EventSummary>> {
    search(conn, filter, limit, || false).map(|(lines, _)| lines)
}

/// Adds the errors of all destinations to `last_error`, unless the filter names a webhook.
pub fn add_all_errors(conn: &Connection, filter: &EventFilter, lines: &mut [EventSummary]) -> Result<()> {
    if filter.webhook.is_none() { webhook_search::add_errors(conn, lines) } else { Ok(()) }
}

/// Returns the events among which a search finds its matches, in list order, if it would have to sort them.
pub(super) fn sorted_candidates(conn: &Connection, filter: &EventFilter) -> Result<Option<Vec<Seq>>> {
    let is_by_failure = filter.status == Some(StatusFilter::Failed) && filter.webhook.is_none();
    if filter.aggregate.is_none() && !is_by_failure {
        return Ok(None);
    }
    // At a webhook, the stored status does not narrow the candidates.
    let stored_status = filter.status.filter(|_| filter.webhook.is_none());
    let (comparison, order) = direction(filter);
    let rows = indexed_rows(stored_status, filter.aggregate.is_some());
    let sql = format!("SELECT seq FROM {rows} AND +seq {comparison} ?3 ORDER BY +seq {order}");
    let cursor = filter.cursor();
    let aggregate = stored_aggregate(conn, filter)?;
    let mut values: Vec<&dyn ToSql> = vec![&Null, &Null, &cursor];
    values.extend(aggregate.iter().flatten().map(|text| text as &dyn ToSql));
    conn.fetch_all(&sql, values.as_slice(), |row| row.get(0)).map(Some).step(STEP)
}

/// Returns the matches among some of the [`sorted_candidates`].
pub(super) fn find_among(conn: &Connection, filter: &EventFilter, candidates: &[Seq]) -> Result<Vec<EventSummary>> {
    let _snapshot = conn.is_autocommit().then(|| conn.unchecked_transaction()).transpose().step(STEP)?;
    let mut webhook = filter.webhook.as_deref().map(|name| WebhookView::read(conn, name)).transpose()?;
    let mut statement =
        conn.prepare_cached(&format!("SELECT {COLUMNS} FROM outbox_events WHERE seq = ?1")).step(STEP)?;
    let mut lines = Vec::new();
    for seq in candidates {
        let mut rows = statement.query([seq]).step(STEP)?;
        if let Some(row) = rows.next().step(STEP)? {
            lines.extend(select(filter, webhook.as_mut(), row)?);
        }
    }
    Ok(lines)
}

fn stored_aggregate(conn: &Connection, filter: &EventFilter) -> Result<Option<[StoredText; 2]>> {
    filter.aggregate.as_ref().map(|(kind, id)| StoredText::aggregate(conn, kind, id)).transpose().step(STEP)
}

/// Reads up to `limit` events after `after`, oldest first. Returns those that match `filter`, whose own `after` is
/// ignored, and the last `seq` that was read, which is `after` if there are no newer events.
pub fn newer(conn: &Connection, filter: &EventFilter, after: Seq, limit: u32) -> Result<(Vec<EventSummary>, Seq)> {
    let _snapshot = conn.is_autocommit().then(|| conn.unchecked_transaction()).transpose().step(STEP)?;
    let mut webhook = filter.webhook.as_deref().map(|name| WebhookView::read(conn, name)).transpose()?;
    let sql = format!("SELECT {COLUMNS} FROM outbox_events WHERE seq > ?1 ORDER BY seq LIMIT ?2");
    let mut statement = conn.prepare_cached(&sql).step(STEP)?;
    let mut rows = statement.query((after, limit)).step(STEP)?;
    let is_of_aggregate = |line: &EventSummary| {
        filter.aggregate.as_ref().is_none_or(|(kind, id)| *kind == line.aggregate_type && *id == line.aggregate_id)
    };
    let mut lines = Vec::new();
    let mut last = after;
    while let Some(row) = rows.next().step(STEP)? {
        last = row.get(SEQ).step(STEP)?;
        lines.extend(select(filter, webhook.as_mut(), row)?.filter(is_of_aggregate));
    }
    Ok((lines, last))
}

/// Counts the events that have left the outbox after `after` and up to `last`, which [`newer`] has returned. Also returns
/// where to continue, which is later if the newest events have left it too.
pub fn count_removed(conn: &Connection, after: Seq, last: Seq) -> Result<(u64, Seq)> {
    const SQL: &str = "SELECT passed - ?1 - (SELECT count(*) FROM outbox_events WHERE seq > ?1 AND seq <= ?2), passed
        FROM (SELECT iif(EXISTS (SELECT 1 FROM outbox_events WHERE seq > ?2), ?2,
            max(?2, coalesce((SELECT seq FROM sqlite_sequence WHERE name = 'outbox_events'), 0))) AS passed)";
    let (removed, passed): (i64, Seq) =
        conn.fetch_one(SQL, (after.max(0), last.max(0)), |row| row.try_into()).step(STEP)?;
    Ok((removed.unsigned_abs(), passed))
}

/// Like [`find`], but stops early when `should_stop` returns true. The cursor is `None` if there are no more events.
/// Each call scans at least one event.
pub(super) fn search(
    conn: &Connection,
    filter: &EventFilter,
    limit: u32,
    should_stop: impl Fn() -> bool,
) -> Result<(Vec<EventSummary>, Option<SearchCursor>)> {
    // A webhook's position and its deliveries must come from one snapshot.
    let _snapshot = conn.is_autocommit().then(|| conn.unchecked_transaction()).transpose().step(STEP)?;
    let mut webhook = filter.webhook.as_deref().map(|name| WebhookView::read(conn, name)).transpose()?;
    let is_by_id = filter.aggregate.is_none() && filter.aggregate_id.is_some();
    let sources = match webhook {
        _ if is_by_id => vec![source_by_id(filter)],
        Some(_) => webhook_search::sources(filter).iter().map(|source| (*source).to_owned()).collect(),
        None => vec![source(filter)],
    };
    let cursor = filter.cursor();
    let position = webhook.as_ref().map(WebhookView::position);
    let aggregate = stored_aggregate(conn, filter)?;
    let mut values: Vec<&dyn ToSql> = vec![&filter.webhook, &position, &cursor];
    values.extend(aggregate.iter().flatten().map(|text| text as &dyn ToSql));
    if is_by_id {
        values.push(&filter.aggregate_id);
    }

    let mut lines = Vec::new();
    for source in sources {
        let mut statement = conn.prepare_cached(&format!("SELECT {COLUMNS} FROM {source}")).step(STEP)?;
        let mut rows = statement.query(values.as_slice()).step(STEP)?;
        while let Some(row) = rows.next().step(STEP)? {
            if lines.len() < limit as usize {
                lines.extend(select(filter, webhook.as_mut(), row)?);
            }
            if lines.len() >= limit as usize || should_stop() {
                let seq = row.get(SEQ).step(STEP)?;
                let created_at = text(row, CREATED_AT).step(STEP)?.into_owned();
                return Ok((lines, Some(SearchCursor { seq, created_at })));
            }
        }
    }
    Ok((lines, None))
}

/// Returns the event in a row if it matches the filter, apart from the aggregate and the cursor.
fn select(filter: &EventFilter, webhook: Option<&mut WebhookView<'_>>, row: &Row<'_>) -> Result<Option<EventSummary>> {
    if !filter.matches_content(row).step(STEP)? {
        return Ok(None);
    }
    match webhook {
        Some(webhook) => webhook.select(filter, row),
        None => filter.matches_stored_status(row).step(STEP)?.then(|| EventSummary::read(row)).transpose().step(STEP),
    }
}

/// Returns the end of a query that yields candidates in list order. `?3` is the cursor, and `?4` and `?5` are the
/// aggregate.
fn source(filter: &EventFilter) -> String {
    let from = indexed_rows(filter.status, filter.aggregate.is_some());
    let (comparison, order) = direction(filter);
    if filter.status == Some(StatusFilter::Failed) || filter.aggregate.is_some() {
        // Neither index is ordered by `seq`. Sorting only the `seq` values is faster than sorting whole rows.
        format!("outbox_events WHERE seq IN (SELECT seq FROM {from} AND +seq {comparison} ?3) ORDER BY seq {order}")
    } else {
        format!("{from} AND seq {comparison} ?3 ORDER BY seq {order}")
    }
}

/// Returns the table and the conditions that an index can answer. `?4` and `?5` are the aggregate.
fn indexed_rows(status: Option<StatusFilter>, has_aggregate: bool) -> String {
    let rows = match status {
        // The literal lets SQLite use the partial index.
        Some(StatusFilter::Failed) => "outbox_events INDEXED BY outboxd_failed WHERE status = 'failed'",
        Some(StatusFilter::Pending | StatusFilter::Retrying) if !has_aggregate => {
            "outbox_events INDEXED BY idx_outbox_delivery WHERE status = 'pending'"
        }
        _ => "outbox_events WHERE 1",
    };
    let aggregate = if has_aggregate { " AND aggregate_type = ?4 AND aggregate_id = ?5" } else { "" };
    format!("{rows}{aggregate}")
}

/// Like [`source`], where `?4` is the id of an aggregate of any type. The index begins with the type, so the query steps
/// from one type to the next.
fn source_by_id(filter: &EventFilter) -> String {
    let (comparison, order) = direction(filter);
    format!(
        "outbox_events WHERE seq IN (
            WITH RECURSIVE types (name) AS (
                SELECT min(aggregate_type) FROM outbox_events
                UNION ALL
                SELECT (SELECT min(aggregate_type) FROM outbox_events WHERE aggregate_type > types.name)
                FROM types WHERE types.name IS NOT NULL)
            SELECT seq FROM types CROSS JOIN outbox_events
            WHERE aggregate_type = types.name AND aggregate_id = ?4 AND +seq {comparison} ?3)
        ORDER BY seq {order}"
    )
}

/// Returns how `seq` is compared with the cursor, and how it is sorted.
fn direction(filter: &EventFilter) -> (char, &'static str) {
    if filter.is_oldest_first() { ('>', "ASC") } else { ('<', "DESC") }
}
