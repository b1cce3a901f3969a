//! Keeps `outbox_events.status` in step with the webhooks when there is no stream.
//!
//! An event is `pending` while a webhook is owed it, `failed` if it failed at one, and otherwise `published`. Rows that
//! are not pending get [`SUMMARY_MARKER`] as their stream. A pending row with the marker was therefore reset by another
//! program, which asks for a retry or a replay.

use rusqlite::Transaction;

use crate::event::{Millis, Seq, time};
use crate::schema::webhooks::SUMMARY_MARKER;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

const STEP: &str = "update the status of delivered events";

/// Marks the pending events after `after` and up to `last` as published if every webhook is done with them.
pub fn publish_finished(tx: &Transaction<'_>, after: Seq, last: Seq, now: Millis) -> Result<usize> {
    const SQL: &str = "UPDATE outbox_events NOT INDEXED
        SET status = 'published', published_at = ?3, stream = ?4, last_error = NULL, failing_since = NULL,
            attempt_count = CASE attempt_count WHEN 0 THEN 1 ELSE min(attempt_count, 9223372036854775806) + 1 END
        WHERE status = 'pending' AND seq > ?1 AND seq <= min(?2, (SELECT min(position) FROM outboxd_webhooks))
            AND seq NOT IN (SELECT d.seq FROM outboxd_webhooks w CROSS JOIN outboxd_webhook_deliveries d
                WHERE d.webhook = w.name AND d.seq > ?1 AND d.seq <= ?2)";
    tx.execute_cached(SQL, (after, last, time::format_stored(now), SUMMARY_MARKER)).step(STEP)
}

/// Derives the status, `attempt_count` and `last_error` of one event from its deliveries. Returns whether it became
/// published.
pub fn update(tx: &Transaction<'_>, seq: Seq, now: Millis) -> Result<bool> {
    // `last_error` comes from the row that has the maximum. An error need not have cost an attempt.
    const DELIVERIES: &str =
        "SELECT total(iif(d.state IS NULL, w.position < ?1, d.state IN ('pending', 'scheduled'))) > 0,
            total(d.state = 'failed') > 0, total(d.state = 'failed' AND d.blocks) > 0,
            max(iif(d.last_error IS NULL, NULL, d.attempts)), w.name || ': ' || d.last_error
        FROM outboxd_webhooks w LEFT JOIN outboxd_webhook_deliveries d ON d.webhook = w.name AND d.seq = ?1";
    const PUBLISHED: &str = "UPDATE outbox_events
        SET status = 'published', published_at = ?2, stream = ?3, last_error = NULL, failing_since = NULL,
            attempt_count = min(attempt_count, 9223372036854775806) + 1
        WHERE seq = ?1 AND (status = 'pending' OR status = 'failed' AND stream = ?3)";
    // A row that a stream has published or rejected keeps that status.
    const UNFINISHED: &str = "UPDATE outbox_events
        SET status = ?2, stream = iif(?2 = 'failed', ?3, NULL), published_at = NULL, attempt_count = ?4,
            last_error = ?5, holds = ?6
        WHERE seq = ?1 AND (status = 'pending' OR stream = ?3)
            AND (status, stream IS NULL, attempt_count, last_error) IS NOT (?2, ?2 = 'pending', ?4, ?5)";
    let (is_owed, has_failed, blocks, attempts, error): (bool, bool, bool, Option<i64>, Option<String>) =
        tx.fetch_one(DELIVERIES, [seq], |row| row.try_into()).step(STEP)?;
    if !is_owed && !has_failed {
        return Ok(tx.execute_cached(PUBLISHED, (seq, time::format_stored(now), SUMMARY_MARKER)).step(STEP)? > 0);
    }
    let status = if is_owed { "pending" } else { "failed" };
    let error = error.map(|error| crate::text::sanitize_reason(&error));
    let values = (seq, status, SUMMARY_MARKER, attempts.unwrap_or(0), error, is_owed || blocks);
    tx.execute_cached(UNFINISHED, values).map(|_| false).step(STEP)
}

/// Returns the pending events after `after` and up to `last`.
pub(super) fn pending_between(tx: &Transaction<'_>, after: Seq, last: Seq) -> Result<Vec<Seq>> {
    const SQL: &str = "SELECT seq FROM outbox_events WHERE status = 'pending' AND seq > ?1 AND seq <= ?2";
    tx.fetch_all(SQL, [after, last], |row| row.get(0)).step(STEP)
}

/// Returns the events in that range that have failed at any webhook. They become `failed` when the last webhook passes
/// them.
pub(super) fn failed_between(tx: &Transaction<'_>, after: Seq, last: Seq) -> Result<Vec<Seq>> {
    const SQL: &str = "SELECT d.seq FROM outboxd_webhooks w CROSS JOIN outboxd_webhook_deliveries d
        WHERE d.webhook = w.name AND d.seq > ?1 AND d.seq <= ?2 AND d.state = 'failed'";
    tx.fetch_all(SQL, [after, last], |row| row.get(0)).step(STEP)
}
