//! Keeps `outbox_events.status` in step with the webhooks when there is no stream.
//!
//! An event is `pending` while a webhook is owed it, `failed` if it failed at one, and otherwise `published`. Rows that
//! are not pending get a [marker](outboxd_store::schema::webhooks::SUMMARY_MARKER) as their stream. A pending row with the
//! marker was therefore reset by another program, which asks for a retry or a replay.

use rusqlite::Transaction;

use outboxd_event::{Millis, Seq};
use outboxd_store::outbox::status::{self, OpenDeliveries};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "update the status of delivered events";

/// Derives the status, `attempt_count` and `last_error` of one event from its deliveries. Returns whether it became
/// published.
pub fn update(tx: &Transaction<'_>, seq: Seq, now: Millis) -> Result<bool> {
    // `last_error` comes from the row that has the maximum. An error need not have cost an attempt.
    const DELIVERIES: &str =
        "SELECT total(iif(d.state IS NULL, w.position < ?1, d.state IN ('pending', 'scheduled'))) > 0,
            total(d.state = 'failed') > 0, total(d.state = 'failed' AND d.blocks) > 0,
            max(iif(d.last_error IS NULL, NULL, d.attempts)), w.name || ': ' || d.last_error
        FROM outboxd_webhooks w LEFT JOIN outboxd_webhook_deliveries d ON d.webhook = w.name AND d.seq = ?1";
    let (is_owed, has_failed, blocks, attempts, error): (bool, bool, bool, Option<i64>, Option<String>) =
        tx.fetch_one(DELIVERIES, [seq], |row| row.try_into()).step(STEP)?;
    if !is_owed && !has_failed {
        return status::publish_summary(tx, seq, now);
    }
    let last_error = error.map(|error| outboxd_event::text::sanitize_reason(&error));
    status::reopen_summary(tx, seq, &OpenDeliveries { is_owed, blocks, attempts: attempts.unwrap_or(0), last_error })?;
    Ok(false)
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
