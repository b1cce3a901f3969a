//! Applies the [order of versions](version_order) to the queue of an aggregate.
//!
//! A displaced event always gets a delivery row, even if the webhook does not take it. When that row is the head of its
//! queue and is read, its first unfinished predecessor becomes due instead. Once the predecessor is finished, the head
//! is due again, and so on until no predecessor is left.
//!
//! A predecessor has no row until the position has passed it. The head then waits with a negative `due_at`, which is
//! the position that it needs.

use rusqlite::{Connection, Transaction};

use crate::webhook::deliveries::{self, Queue};
use outboxd_event::Seq;
use outboxd_store::outbox::version_order;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "order the deliveries of a webhook";

/// What a queue does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NextDelivery {
    /// This row is sent when it is due. If it has failed, it blocks the queue.
    Row(Seq),
    /// Nothing is sent until the position has reached this `seq`.
    AwaitsPosition(Seq),
}

fn next_delivery(conn: &Connection, queue: Queue<'_>, head: Seq) -> Result<NextDelivery> {
    const POSITION: &str = "SELECT position FROM outboxd_webhooks WHERE name = ?1";
    const BLOCKING: &str = "SELECT seq FROM outboxd_webhook_deliveries INDEXED BY outboxd_webhook_queue
        WHERE webhook = ?1 AND aggregate_type = ?2 AND aggregate_id = ?3 AND blocks = 1 AND seq <= ?4 ORDER BY seq";
    let predecessors = version_order::predecessors(conn, head)?;
    let Some(&last) = predecessors.iter().max() else { return Ok(NextDelivery::Row(head)) };
    let position: Seq = conn.fetch_one(POSITION, [queue.webhook], |row| row.get(0)).step(STEP)?;
    if last > position {
        return Ok(NextDelivery::AwaitsPosition(last));
    }
    let values = (queue.webhook, &*queue.key.kind, &*queue.key.id, last);
    let blocking: Vec<Seq> = conn.fetch_all(BLOCKING, values, |row| row.get(0)).step(STEP)?;
    let unfinished = predecessors.into_iter().find(|seq| blocking.binary_search(seq).is_ok());
    Ok(NextDelivery::Row(unfinished.unwrap_or(head)))
}

/// Returns whether this row is the next one that its queue sends.
pub(super) fn is_next(conn: &Connection, queue: Queue<'_>, seq: Seq) -> Result<bool> {
    let Some(head) = deliveries::head(conn, queue)? else { return Ok(false) };
    Ok(next_delivery(conn, queue, head)? == NextDelivery::Row(seq))
}

/// Like [`deliveries::promote`], but makes a predecessor due if the head has to wait for one.
pub(super) fn promote(tx: &Transaction<'_>, queue: Queue<'_>) -> Result<()> {
    const MAKE_DUE: &str = "UPDATE outboxd_webhook_deliveries SET due_at = 0
        WHERE webhook = ?1 AND seq = ?2 AND state = 'pending' AND (due_at IS NULL OR due_at < 0)";
    const AWAIT: &str =
        "UPDATE outboxd_webhook_deliveries SET due_at = -?3 WHERE webhook = ?1 AND seq = ?2 AND state = 'pending'";
    let Some(head) = deliveries::head(tx, queue)? else { return Ok(()) };
    let changed = match next_delivery(tx, queue, head)? {
        NextDelivery::Row(seq) => tx.execute_cached(MAKE_DUE, (queue.webhook, seq)),
        NextDelivery::AwaitsPosition(position) => tx.execute_cached(AWAIT, (queue.webhook, head, position)),
    };
    changed.map(drop).step(STEP)
}

/// Makes the heads due that have waited for this position.
pub(super) fn on_advanced(tx: &Transaction<'_>, webhook: &str, position: Seq) -> Result<()> {
    const SQL: &str = "UPDATE outboxd_webhook_deliveries INDEXED BY outboxd_webhook_due SET due_at = 0
        WHERE webhook = ?1 AND due_at BETWEEN -?2 AND -1";
    tx.execute_cached(SQL, (webhook, position)).map(drop).step(STEP)
}
