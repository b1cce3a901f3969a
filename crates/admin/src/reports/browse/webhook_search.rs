//! Lists events with their state at one webhook.

use std::ops::RangeInclusive;

use rusqlite::{Connection, Row};

use super::filter::{EventFilter, StatusFilter};
use super::finishes::Finishes;
use super::summary::{EVENT_ID, EVENT_TYPE, EventSummary, SEQ};
use outboxd_event::Seq;
use outboxd_relay::webhook::event_state::{self, EventState, EventStatus};
use outboxd_relay::webhook::operations::find_webhook;
use outboxd_relay::webhook::store::{self, StoredWebhook};
use outboxd_store::schema::webhooks::SUMMARY_MARKER;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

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

/// Returns the sources of a search, in list order.
pub(super) fn sources(filter: &EventFilter) -> &'static [&'static str] {
    match (filter.status, &filter.aggregate) {
        (_, Some(_)) if filter.is_oldest_first() => &[AGGREGATE_OLDEST_FIRST],
        (_, Some(_)) => &[AGGREGATE_NEWEST_FIRST],
        (Some(StatusFilter::Failed), None) => &[FAILED],
        (Some(StatusFilter::Pending), None) => &[QUEUED, UNREAD],
        (Some(StatusFilter::Retrying), None) => &[REFUSED],
        (Some(StatusFilter::Published), None) => &[PASSED],
        (None, None) => &[ALL],
    }
}

/// Finds the state of many events at one webhook, with a query only for those that may have a delivery row. It is valid
/// within one snapshot.
pub(super) struct WebhookView<'a> {
    conn: &'a Connection,
    webhook: StoredWebhook,
    finishes: Finishes<'a>,
    /// Events that are known to have no delivery row.
    gap: Option<RangeInclusive<Seq>>,
}

impl<'a> WebhookView<'a> {
    pub(super) fn read(conn: &'a Connection, name: &str) -> Result<Self> {
        let webhook = find_webhook(conn, name)?;
        let finishes = Finishes::read(conn, &webhook)?;
        Ok(Self { conn, webhook, finishes, gap: None })
    }

    pub(super) fn position(&self) -> Seq {
        self.webhook.position
    }

    /// Returns the event in a row if its state matches the filter.
    pub(super) fn select(&mut self, filter: &EventFilter, row: &Row<'_>) -> Result<Option<EventSummary>> {
        let seq = row.get(SEQ).step(STEP)?;
        let state = self.state(seq, &text(row, EVENT_TYPE).step(STEP)?)?;
        // These lists have only unfinished events.
        if state == EventState::Unmatched || filter.is_oldest_first() && !state.is_unfinished() {
            return Ok(None);
        }
        let resolved = self.finishes.resolve(state, seq, &text(row, EVENT_ID).step(STEP)?)?;
        if !filter.matches_state(&resolved.state) {
            return Ok(None);
        }
        Ok(Some(EventSummary::read(row).step(STEP)?.at_webhook(&resolved)))
    }

    fn state(&mut self, seq: Seq, event_type: &str) -> Result<EventState> {
        const NEIGHBORS: &str = "SELECT
            (SELECT max(seq) FROM outboxd_webhook_deliveries WHERE webhook = ?1 AND seq < ?2),
            (SELECT min(seq) FROM outboxd_webhook_deliveries WHERE webhook = ?1 AND seq > ?2)";
        if self.gap.as_ref().is_some_and(|gap| gap.contains(&seq)) {
            return Ok(event_state::without_row(&self.webhook, seq, event_type));
        }
        if let Some(state) = event_state::of_row(self.conn, &self.webhook, seq)? {
            return Ok(state);
        }
        let (before, after): (Option<Seq>, Option<Seq>) =
            self.conn.fetch_one(NEIGHBORS, (&self.webhook.name, seq), |row| row.try_into()).step(STEP)?;
        self.gap = Some(before.map_or(Seq::MIN, |seq| seq + 1)..=after.map_or(Seq::MAX, |seq| seq - 1));
        Ok(event_state::without_row(&self.webhook, seq, event_type))
    }
}

/// Adds the last error at each webhook to that of the stream, as in `too large; crm: HTTP 410`.
pub(super) fn add_errors(conn: &Connection, lines: &mut [EventSummary]) -> Result<()> {
    let webhooks = store::list(conn)?;
    let is_summarizing = store::is_summarizing(conn)?;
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
        let is_summary =
            is_summarizing && line.status == EventStatus::Pending || line.stream.as_deref() == Some(SUMMARY_MARKER);
        let stream_error = if is_summary { None } else { line.last_error.take() };
        line.last_error = Some(Vec::from_iter(stream_error.into_iter().chain(errors)).join("; "));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reports::browse::summary::COLUMNS;
    use outboxd_store::schema::webhooks;

    #[test]
    fn pages_are_read_without_sorting_or_a_full_scan() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        outboxd_setup::init(&path, "test", false).unwrap();
        let mut conn = Connection::open(&path).unwrap();
        let tx = conn.transaction().unwrap();
        webhooks::create(&tx).unwrap();
        for source in [FAILED, QUEUED, REFUSED, UNREAD, PASSED, ALL, AGGREGATE_OLDEST_FIRST, AGGREGATE_NEWEST_FIRST] {
            let mut plan = tx.prepare(&format!("EXPLAIN QUERY PLAN SELECT {COLUMNS} FROM {source}")).unwrap();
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
