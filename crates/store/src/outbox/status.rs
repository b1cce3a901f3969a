//! Every change of an event's `status`.
//!
//! | From | To | Cause | Function |
//! |---|---|---|---|
//! | pending | published | The stream has acknowledged the event. | [`publish_acked`], [`publish_with_note`] |
//! | pending | published | A reconciliation has found the event in the stream. | [`publish_found`] |
//! | pending | published | A restore has carried over an event that was published. | [`publish_carried_over`] |
//! | pending | failed | The stream has rejected the event for good. | [`fail`] |
//! | pending, failed | published | Without a stream: every webhook is done with the event. | [`publish_delivered`], [`publish_summary`] |
//! | any | pending, failed | Without a stream: a webhook is owed the event, or has failed. | [`reopen_summary`] |
//! | pending, failed | published | The event was erased, but its row has to stay. | [`finish_erased`] |
//! | failed | pending | An operator retries the event. | [`retry`] |
//! | failed | pending | The webhooks' failures no longer count: a stream was added, or their progress was lost. | [`retry_summaries`] |
//! | published | pending | An operator replays the event, or the stream has lost it. | `requeue` |
//! | any | pending | An erasure has changed the payload. | [`reset`] |
//!
//! The caller checks the epoch or the lease, and keeps the related tables in step.

use rusqlite::{ToSql, Transaction};

use crate::schema::webhooks::SUMMARY_MARKER;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::span;
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values::sql_seq;
use outboxd_event::{Millis, Seq, time};

const RECORD: &str = "record a publish result";
const SUMMARIZE: &str = "update the status of delivered events";
const REOPEN: &str = "set events to pending";

/// Marks rows as published at their stream sequences, using one statement for each span of nearby rows. `acks` is
/// sorted.
///
/// A statement that can fire a trigger journals the pages that it changes, so one UPDATE per row would copy the same
/// pages repeatedly. The rows of a span are adjacent, so it scans the table instead of the index. The CASE and `?6`
/// each save a function call for nearly every row.
pub(super) fn publish_acked(tx: &Transaction<'_>, acks: &[(Seq, i64)], stream: &str, now: &str) -> Result<usize> {
    const SQL: &str = "UPDATE outbox_events NOT INDEXED
        SET status = 'published', published_at = ?2,
            attempt_count = CASE attempt_count WHEN 0 THEN 1 ELSE min(attempt_count, 9223372036854775806) + 1 END,
            last_error = NULL, stream = ?3, stream_seq = outboxd_place(?1, seq), failing_since = NULL
        WHERE status = 'pending' AND seq BETWEEN ?4 AND ?5 AND (?6 OR outboxd_place(?1, seq) IS NOT NULL)";
    const STEP: &str = "record publish results";
    let mut update = tx.prepare_cached(SQL).step(STEP)?;
    let mut changed = 0;
    for (first, last, rows) in span::spans(acks, |(seq, _)| *seq) {
        let has_no_gap = rows.iter().map(|(seq, _)| *seq).eq(first..=last);
        changed += update.execute((span::encode_table(rows), now, stream, first, last, has_no_gap)).step(STEP)?;
    }
    Ok(changed)
}

/// Like [`publish_acked`], for one row that keeps a note in `last_error`.
pub(super) fn publish_with_note(
    tx: &Transaction<'_>,
    (seq, stream_seq): (Seq, u64),
    stream: &str,
    note: &str,
    now: &str,
) -> Result<usize> {
    const SQL: &str = "UPDATE outbox_events SET status = 'published', published_at = ?2,
            attempt_count = min(attempt_count, 9223372036854775806) + 1,
            last_error = ?3, stream = ?4, stream_seq = ?5, failing_since = NULL
        WHERE seq = ?1 AND status = 'pending'";
    tx.execute_cached(SQL, (seq, now, note, stream, sql_seq(stream_seq))).step(RECORD)
}

/// Marks an event as published, provided that it has the `version` of the message in the stream.
pub(super) fn publish_found(
    tx: &Transaction<'_>,
    (event_id, version): (&str, i64),
    (stream, stream_seq): (&str, u64),
    stored_at: Millis,
) -> Result<()> {
    const SQL: &str = "UPDATE outbox_events SET status = 'published', published_at = ?3, stream = ?4, stream_seq = ?5,
        attempt_count = 1 WHERE event_id = ?1 AND aggregate_version = ?2";
    let values = (event_id, version, time::format_stored(stored_at), stream, sql_seq(stream_seq));
    tx.execute_cached(SQL, values).map(drop).step(RECORD)
}

/// The row gets no stream sequence, so that it is not verified against a message that has another version or source.
pub fn publish_carried_over(
    tx: &Transaction<'_>,
    (event_id, version): (&str, i64),
    stream: &dyn ToSql,
    published_at: &dyn ToSql,
) -> Result<()> {
    const SQL: &str = "UPDATE outbox_events SET status = 'published', published_at = ?3, stream = ?4
        WHERE event_id = ?1 AND aggregate_version = ?2";
    tx.execute_cached(SQL, (event_id, version, published_at, stream)).map(drop).step(RECORD)
}

/// `holds` says whether the later events of the aggregate have to wait.
pub(super) fn fail(tx: &Transaction<'_>, seq: Seq, reason: &str, holds: bool, now: Millis) -> Result<usize> {
    const SQL: &str = "UPDATE outbox_events SET status = 'failed', last_error = ?2,
            attempt_count = min(attempt_count, 9223372036854775806) + 1,
            holds = ?3, failing_since = iif(typeof(failing_since) = 'integer', failing_since, ?4)
        WHERE seq = ?1 AND status = 'pending'";
    tx.execute_cached(SQL, (seq, reason, holds, now)).step(RECORD)
}

/// Marks the pending events after `after` and up to `last` as published if every webhook is done with them.
pub fn publish_delivered(tx: &Transaction<'_>, after: Seq, last: Seq, now: Millis) -> Result<usize> {
    const SQL: &str = "UPDATE outbox_events NOT INDEXED
        SET status = 'published', published_at = ?3, stream = ?4, last_error = NULL, failing_since = NULL,
            attempt_count = CASE attempt_count WHEN 0 THEN 1 ELSE min(attempt_count, 9223372036854775806) + 1 END
        WHERE status = 'pending' AND seq > ?1 AND seq <= min(?2, (SELECT min(position) FROM outboxd_webhooks))
            AND seq NOT IN (SELECT d.seq FROM outboxd_webhooks w CROSS JOIN outboxd_webhook_deliveries d
                WHERE d.webhook = w.name AND d.seq > ?1 AND d.seq <= ?2)";
    tx.execute_cached(SQL, (after, last, time::format_stored(now), SUMMARY_MARKER)).step(SUMMARIZE)
}

/// Marks one event that every webhook is done with. Returns whether it became published.
pub fn publish_summary(tx: &Transaction<'_>, seq: Seq, now: Millis) -> Result<bool> {
    const SQL: &str = "UPDATE outbox_events
        SET status = 'published', published_at = ?2, stream = ?3, last_error = NULL, failing_since = NULL,
            attempt_count = min(attempt_count, 9223372036854775806) + 1
        WHERE seq = ?1 AND (status = 'pending' OR status = 'failed' AND stream = ?3)";
    Ok(tx.execute_cached(SQL, (seq, time::format_stored(now), SUMMARY_MARKER)).step(SUMMARIZE)? > 0)
}

/// The deliveries of an event that a webhook is owed, or that has failed at one.
pub struct OpenDeliveries {
    pub is_owed: bool,
    pub blocks: bool,
    pub attempts: i64,
    pub last_error: Option<String>,
}

/// A row that a stream has published or rejected keeps that status.
pub fn reopen_summary(tx: &Transaction<'_>, seq: Seq, open: &OpenDeliveries) -> Result<()> {
    const SQL: &str = "UPDATE outbox_events
        SET status = ?2, stream = iif(?2 = 'failed', ?3, NULL), published_at = NULL, attempt_count = ?4,
            last_error = ?5, holds = ?6
        WHERE seq = ?1 AND (status = 'pending' OR stream = ?3)
            AND (status, stream IS NULL, attempt_count, last_error) IS NOT (?2, ?2 = 'pending', ?4, ?5)";
    let status = if open.is_owed { "pending" } else { "failed" };
    let values = (seq, status, SUMMARY_MARKER, open.attempts, &open.last_error, open.is_owed || open.blocks);
    tx.execute_cached(SQL, values).map(drop).step(SUMMARIZE)
}

pub fn finish_erased(tx: &Transaction<'_>, seq: Seq) -> Result<()> {
    const SQL: &str = "UPDATE outbox_events SET status = 'published', published_at = datetime('now', 'subsec')
        WHERE seq = ?1 AND status <> 'published'";
    tx.execute_cached(SQL, [seq]).map(drop).step("mark an erased event as finished")
}

/// The event is due immediately, with no attempts counted.
pub fn retry(tx: &Transaction<'_>, event_id: &dyn ToSql) -> Result<()> {
    const SQL: &str = "UPDATE outbox_events SET status = 'pending', attempt_count = 0, available_at = created_at,
        failing_since = NULL, last_error = NULL, holds = 1 WHERE event_id = ?1";
    tx.execute_cached(SQL, [event_id]).map(drop).step(REOPEN)
}

/// Resets every event that has failed only at a webhook.
pub fn retry_summaries(tx: &Transaction<'_>) -> Result<()> {
    const SQL: &str = "UPDATE outbox_events INDEXED BY outboxd_failed
        SET status = 'pending', stream = NULL, attempt_count = 0, last_error = NULL, holds = 1
        WHERE status = 'failed' AND stream = ?1";
    tx.execute(SQL, [SUMMARY_MARKER]).map(drop).step(REOPEN)
}

/// Makes ascending rows pending, using one statement for each run of consecutive rows. Returns the rows that have
/// changed, in ascending order. An erased event stays published.
pub(super) fn requeue(tx: &Transaction<'_>, seqs: &[Seq]) -> Result<Vec<Seq>> {
    const SQL: &str = concat!(
        "UPDATE outbox_events NOT INDEXED SET status = 'pending', attempt_count = 0, available_at = created_at,
            published_at = NULL, stream = NULL, stream_seq = NULL, failing_since = NULL, last_error = NULL
        WHERE seq BETWEEN ?1 AND ?2 AND status = 'published' AND NOT ",
        super::replay::is_erased!(),
        " RETURNING seq"
    );
    let mut requeued = Vec::with_capacity(seqs.len());
    for run in span::runs(seqs) {
        requeued.extend(tx.fetch_all(SQL, run, |row| row.get::<_, Seq>(0)).step(REOPEN)?);
    }
    requeued.sort_unstable();
    Ok(requeued)
}

/// Returns the id of the event.
pub(super) fn reset(tx: &Transaction<'_>, seq: Seq) -> Result<String> {
    const SQL: &str = "UPDATE outbox_events SET status = 'pending', attempt_count = 0, available_at = created_at,
        published_at = NULL, stream = NULL, stream_seq = NULL, failing_since = NULL, last_error = NULL, holds = 1
        WHERE seq = ?1 RETURNING event_id";
    tx.fetch_one(SQL, [seq], |row| row.get(0)).step(REOPEN)
}
