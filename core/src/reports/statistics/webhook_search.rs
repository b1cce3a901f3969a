//! Lists events with their state at one webhook.

use rusqlite::Connection;
use rusqlite::types::ToSql;

use super::{CREATED_AT, EVENT_TYPE, EventFilter, EventSummary, RETRYING, SUMMARY_COLUMNS, SearchCursor, read_summary};
use crate::event::Seq;
use crate::outbox::rows::StoredText;
use crate::schema::webhooks::SUMMARY_MARKER;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::values::text;
use crate::webhook::event_state::{self, EventState};
use crate::webhook::operations::{RecentDiscards, find_webhook};
use crate::webhook::store;

const STEP: &str = "list the events of a webhook";

/// Each source is the end of a query that yields candidates in list order without sorting. `?1` is the webhook, `?2`
/// its position and `?3` the cursor.
const FAILED: &str = "(SELECT seq AS queued FROM outboxd_webhook_deliveries INDEXED BY outboxd_webhook_inactive
    WHERE webhook = ?1 AND state <> 'pending' AND state = 'failed' AND seq > ?3)
    CROSS JOIN outbox_events ON seq = queued ORDER BY queued";
const QUEUED: &str =
    "(SELECT seq AS queued FROM outboxd_webhook_deliveries WHERE webhook = ?1 AND seq > ?3 AND seq <= ?2)
    CROSS JOIN outbox_events ON seq = queued ORDER BY queued";
const REFUSED: &str = "(SELECT seq AS queued FROM outboxd_webhook_deliveries
    WHERE webhook = ?1 AND seq > ?3 AND last_error IS NOT NULL) CROSS JOIN outbox_events ON seq = queued ORDER BY queued";
const UNREAD: &str = "outbox_events WHERE seq > max(?2, ?3) ORDER BY seq";
const PASSED: &str = "outbox_events WHERE seq <= min(?2, ?3 - 1) ORDER BY seq DESC";
const ALL: &str = "outbox_events WHERE seq < ?3 ORDER BY seq DESC";
const AGGREGATE_OLDEST_FIRST: &str = "outbox_events WHERE seq IN
    (SELECT seq FROM outbox_events WHERE aggregate_type = ?4 AND aggregate_id = ?5 AND +seq > ?3) ORDER BY seq";
const AGGREGATE_NEWEST_FIRST: &str = "outbox_events WHERE seq IN
    (SELECT seq FROM outbox_events WHERE aggregate_type = ?4 AND aggregate_id = ?5 AND +seq < ?3) ORDER BY seq DESC";

impl EventSummary {
    /// Replaces the fields that describe the stream with the state at a webhook.
    pub(crate) fn narrow(&mut self, status: &str, attempt_count: i64, last_error: Option<String>) {
        (self.status, self.attempt_count, self.last_error) = (status.to_owned(), attempt_count, last_error);
        (self.published_at, self.stream, self.stream_seq) = (None, None, None);
    }
}

/// Adds the last error at each webhook to that of the stream, as in `too large; crm: HTTP 410`.
pub(super) fn add_errors(conn: &Connection, lines: &mut [EventSummary]) -> Result<()> {
    let (webhooks, is_summarizing) = (store::list(conn)?, store::is_summarizing(conn)?);
    for line in lines {
        let mut errors = Vec::new();
        for webhook in &webhooks {
            let state = event_state::at(conn, webhook, line.seq, &line.event_type)?;
            let error = state.row().and_then(|delivery| delivery.last_error.as_ref());
            errors.extend(error.map(|error| format!("{}: {error}", webhook.name)));
        }
        if errors.is_empty() {
            continue;
        }
        // A summary repeats one of these errors.
        let is_summary = is_summarizing && line.status == "pending" || line.stream.as_deref() == Some(SUMMARY_MARKER);
        let stream_error = line.last_error.take().filter(|_| !is_summary);
        line.last_error = Some(Vec::from_iter(stream_error.into_iter().chain(errors)).join("; "));
    }
    Ok(())
}

/// Like [`super::search`], for one webhook. Events of other types than its `event_types` are left out.
pub(super) fn search(
    conn: &Connection,
    name: &str,
    filter: &EventFilter,
    limit: u32,
    should_stop: impl Fn() -> bool,
) -> Result<(Vec<EventSummary>, Option<SearchCursor>)> {
    // The position and the deliveries must come from one snapshot.
    let _snapshot = conn.is_autocommit().then(|| conn.unchecked_transaction()).transpose().step(STEP)?;
    let webhook = find_webhook(conn, name)?;
    let status = filter.status.as_deref();
    let is_oldest_first = filter.is_oldest_first();
    let sources: &[&str] = match (status, &filter.aggregate) {
        (_, Some(_)) if is_oldest_first => &[AGGREGATE_OLDEST_FIRST],
        (_, Some(_)) => &[AGGREGATE_NEWEST_FIRST],
        (Some("failed"), None) => &[FAILED],
        (Some("pending"), None) => &[QUEUED, UNREAD],
        (Some(RETRYING), None) => &[REFUSED],
        (Some(_), None) => &[PASSED],
        (None, None) => &[ALL],
    };
    let cursor = filter.after.unwrap_or(if is_oldest_first { 0 } else { Seq::MAX });
    let aggregate = filter.aggregate.as_ref().map(|(kind, id)| StoredText::aggregate(conn, kind, id));
    let aggregate = aggregate.transpose().step(STEP)?;
    let mut values: Vec<&dyn ToSql> = vec![&webhook.name, &webhook.position, &cursor];
    values.extend(aggregate.iter().flatten().map(|text| text as &dyn ToSql));

    let discards = if is_oldest_first { RecentDiscards::default() } else { RecentDiscards::read(conn, name)? };
    let any_status = EventFilter { status: None, ..filter.clone() };
    let mut lines = Vec::new();
    for source in sources {
        let mut statement = conn.prepare_cached(&format!("SELECT {SUMMARY_COLUMNS} FROM {source}")).step(STEP)?;
        let mut rows = statement.query(values.as_slice()).step(STEP)?;
        while let Some(row) = rows.next().step(STEP)? {
            let seq = row.get(0).step(STEP)?;
            if lines.len() < limit as usize && any_status.matches(row).step(STEP)? {
                let state = event_state::at(conn, &webhook, seq, &text(row, EVENT_TYPE).step(STEP)?)?;
                let state = discards.apply(state, seq, &text(row, 1).step(STEP)?);
                let has_status =
                    |status| if status == RETRYING { state.is_retrying() } else { status == state.status() };
                if state != EventState::Unmatched && status.is_none_or(has_status) {
                    let (mut line, delivery) = (read_summary(row).step(STEP)?, state.row());
                    let last_error = delivery.and_then(|delivery| delivery.last_error.clone());
                    line.narrow(state.status(), delivery.map_or(0, |delivery| delivery.attempts), last_error);
                    lines.push(line);
                }
            }
            if lines.len() >= limit as usize || should_stop() {
                let created_at = text(row, CREATED_AT).step(STEP)?.into_owned();
                return Ok((lines, Some(SearchCursor { seq, created_at })));
            }
        }
    }
    Ok((lines, None))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::maintenance;
    use crate::schema::webhooks;

    #[test]
    fn pages_are_read_without_sorting_or_a_full_scan() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        maintenance::init(&path, "test", false).unwrap();
        let mut conn = Connection::open(&path).unwrap();
        let tx = conn.transaction().unwrap();
        webhooks::create(&tx).unwrap();
        for source in [FAILED, QUEUED, REFUSED, UNREAD, PASSED, ALL, AGGREGATE_OLDEST_FIRST, AGGREGATE_NEWEST_FIRST] {
            let mut plan = tx.prepare(&format!("EXPLAIN QUERY PLAN SELECT {SUMMARY_COLUMNS} FROM {source}")).unwrap();
            let steps: Vec<String> = plan.raw_query().mapped(|row| row.get(3)).map(Result::unwrap).collect();
            assert!(
                steps
                    .iter()
                    .all(|step| step.starts_with("SEARCH") || step.contains("SUBQUERY") || step.contains("BLOOM")),
                "{source}: {steps:?}"
            );
        }
    }
}
