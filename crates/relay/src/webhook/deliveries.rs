//! The rows of `outboxd_webhook_deliveries`, which form a queue for each webhook and aggregate.
//!
//! | `state` | Meaning | `blocks` | `due_at` |
//! |---|---|---|---|
//! | `pending` | waits for a request or a retry | 1 | set for the head of the queue |
//! | `scheduled` | waits for the event's `available_at` | 0 | that time |
//! | `failed` | waits for an operator | as `on_failed` | NULL |
//! | `discarded` | discarded before the position reached it, and deleted when it does | 0 | NULL |
//!
//! The head of a queue is its first row with `blocks = 1`. Whoever changes a queue must call [`promote`] afterwards.
//! If lower versions of its aggregate were inserted after the head, the `order` module lets them go first.

use foldhash::HashSet;
use rusqlite::{Connection, Row, Transaction};

use outboxd_event::{AggregateKey, Millis, Seq};
use outboxd_store::outbox::rows;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "update the deliveries of a webhook";

/// The queue of one aggregate at one webhook.
#[derive(Clone, Copy, Debug)]
pub struct Queue<'a> {
    pub webhook: &'a str,
    pub key: &'a AggregateKey,
}

/// Returns the `seq` of the head of the queue.
pub(crate) fn head(conn: &Connection, queue: Queue<'_>) -> Result<Option<Seq>> {
    const SQL: &str = "SELECT min(seq) FROM outboxd_webhook_deliveries INDEXED BY outboxd_webhook_queue
        WHERE webhook = ?1 AND aggregate_type = ?2 AND aggregate_id = ?3 AND blocks = 1";
    conn.fetch_one(SQL, (queue.webhook, &*queue.key.kind, &*queue.key.id), |row| row.get(0))
        .step("read the deliveries of a webhook")
}

/// Returns the aggregates whose queue has a head, or `None` if the queues have at least `limit` rows.
pub(super) fn queued_aggregates(
    conn: &Connection,
    webhook: &str,
    limit: usize,
) -> Result<Option<HashSet<AggregateKey>>> {
    const SQL: &str = "SELECT aggregate_type, aggregate_id
        FROM outboxd_webhook_deliveries INDEXED BY outboxd_webhook_queue WHERE webhook = ?1 AND blocks = 1 LIMIT ?2";
    let keys = conn.fetch_all(SQL, (webhook, limit as i64), |row| rows::key(row, 0));
    let keys = keys.step("read the deliveries of a webhook")?;
    Ok((keys.len() < limit).then(|| keys.into_iter().collect()))
}

/// Makes the head of the queue due, unless it has failed or already has a time. Its time is 0, so that no
/// change of the clock can delay it.
pub fn promote(tx: &Transaction<'_>, queue: Queue<'_>) -> Result<()> {
    const SQL: &str = "UPDATE outboxd_webhook_deliveries SET due_at = 0
        WHERE webhook = ?1 AND seq = ?2 AND state = 'pending' AND due_at IS NULL";
    if let Some(seq) = head(tx, queue)? {
        tx.execute_cached(SQL, (queue.webhook, seq)).step(STEP)?;
    }
    Ok(())
}

/// Adds a pending delivery, or a scheduled one if `scheduled_at` is set. An existing row is kept.
pub fn insert(tx: &Transaction<'_>, queue: Queue<'_>, seq: Seq, scheduled_at: Option<Millis>) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_webhook_deliveries
            (webhook, seq, aggregate_type, aggregate_id, state, blocks, due_at)
        VALUES (?1, ?2, ?3, ?4, iif(?5 IS NULL, 'pending', 'scheduled'), ?5 IS NULL, ?5)
        ON CONFLICT (webhook, seq) DO NOTHING";
    tx.execute_cached(SQL, (queue.webhook, seq, &*queue.key.kind, &*queue.key.id, scheduled_at)).map(drop).step(STEP)
}

/// Gives an event a fresh delivery at its place in its queue, which may be in front of the head.
pub fn requeue(tx: &Transaction<'_>, queue: Queue<'_>, seq: Seq, scheduled_at: Option<Millis>) -> Result<()> {
    if scheduled_at.is_none() {
        demote_behind(tx, queue, seq)?;
    }
    delete(tx, queue.webhook, seq)?;
    insert(tx, queue, seq, scheduled_at)?;
    promote(tx, queue)
}

/// Makes the head of the queue wait, if `seq` is about to be queued in front of it.
fn demote_behind(tx: &Transaction<'_>, queue: Queue<'_>, seq: Seq) -> Result<()> {
    const SQL: &str = "UPDATE outboxd_webhook_deliveries SET due_at = NULL WHERE webhook = ?1 AND seq = ?2";
    if let Some(head) = head(tx, queue)?.filter(|head| *head > seq) {
        tx.execute_cached(SQL, (queue.webhook, head)).step(STEP)?;
    }
    Ok(())
}

/// Moves up to `limit` deliveries to another webhook, and returns whether none is left. The newest go first, so that the
/// queues of both webhooks have a valid head after each call.
pub(super) fn transfer(tx: &Transaction<'_>, from: &str, to: &str, limit: u32) -> Result<bool> {
    const NEWEST: &str = "SELECT seq, aggregate_type, aggregate_id, blocks FROM outboxd_webhook_deliveries
        WHERE webhook = ?1 ORDER BY seq DESC LIMIT ?2";
    const MOVE: &str = "UPDATE OR REPLACE outboxd_webhook_deliveries SET webhook = ?2 WHERE webhook = ?1 AND seq = ?3";
    let read = |row: &Row<'_>| Ok((row.get::<_, Seq>(0)?, rows::key(row, 1)?, row.get::<_, bool>(3)?));
    let newest = tx.fetch_all(NEWEST, (from, limit), read).step(STEP)?;
    for (seq, key, blocks) in &newest {
        let queue = Queue { webhook: to, key };
        if *blocks {
            demote_behind(tx, queue, *seq)?;
        }
        tx.execute_cached(MOVE, (from, to, seq)).step(STEP)?;
        promote(tx, queue)?;
    }
    Ok(newest.len() < limit as usize)
}

/// Makes a delivery that waits for a retry due now. It keeps its attempts and its last error.
pub(super) fn end_backoff(tx: &Transaction<'_>, webhook: &str, seq: Seq) -> Result<()> {
    const SQL: &str = "UPDATE outboxd_webhook_deliveries SET due_at = 0
        WHERE webhook = ?1 AND seq = ?2 AND state = 'pending' AND due_at IS NOT NULL";
    tx.execute_cached(SQL, (webhook, seq)).map(drop).step(STEP)
}

/// Resets a delivery to pending, or to scheduled if `scheduled_at` is set, with no attempts.
pub(crate) fn reset(tx: &Transaction<'_>, webhook: &str, seq: Seq, scheduled_at: Option<Millis>) -> Result<()> {
    const SQL: &str = "UPDATE outboxd_webhook_deliveries SET state = iif(?3 IS NULL, 'pending', 'scheduled'),
            blocks = ?3 IS NULL, due_at = ?3, attempts = 0, last_error = NULL, last_error_at = NULL
        WHERE webhook = ?1 AND seq = ?2";
    tx.execute_cached(SQL, (webhook, seq, scheduled_at)).map(drop).step(STEP)
}

/// Deletes a delivery, and returns whether it existed.
pub fn delete(tx: &Transaction<'_>, webhook: &str, seq: Seq) -> Result<bool> {
    const SQL: &str = "DELETE FROM outboxd_webhook_deliveries WHERE webhook = ?1 AND seq = ?2";
    Ok(tx.execute_cached(SQL, (webhook, seq)).step(STEP)? > 0)
}
