//! Gives a new webhook the pending events, and none of the published or failed ones between them.
//!
//! Its position starts at the newest event that is not pending, so a plain backlog is simply ahead of it. The older
//! pending events, such as scheduled or blocked ones, each need a delivery row. There may be a million of them, so every
//! registration queues only some, and the webhook sends nothing until all are queued. They are queued newest first: if
//! the stream publishes some in the meantime, the webhook starts later in their aggregate, but without a gap.

use rusqlite::{Row, Transaction};

use super::{StoredWebhook, outcomes};
use crate::webhook::deliveries::{self, Queue};
use outboxd_event::Seq;
use outboxd_store::outbox::generation::highest_seq;
use outboxd_store::outbox::rows;
use outboxd_store::schema::meta;
use outboxd_store::schema::webhooks::start_position;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

/// The number of pending events that one transaction reads for a webhook.
const EVENTS_PER_STEP: u32 = 500;

const STEP: &str = "start a new webhook";

/// Adds the row of a webhook that is starting.
pub(super) fn insert(tx: &Transaction<'_>, webhook: &str, event_types: &str) -> Result<()> {
    const INSERT: &str = "INSERT INTO outboxd_webhooks (name, position, position_event_id, event_types)
        VALUES (?1, ?2, (SELECT event_id FROM outbox_events WHERE seq = ?2), ?3)";
    // There are deliveries only if `outboxd_webhooks` was dropped. Those of published events are still owed.
    const OUTDATED: &str =
        "DELETE FROM outboxd_webhook_deliveries WHERE webhook = ?1 AND (seq > ?2 OR state = 'discarded')";
    let position = start_position(tx)?.map_or_else(|| highest_seq(tx), Ok)?;
    tx.execute(INSERT, (webhook, position, event_types)).step(STEP)?;
    tx.execute(OUTDATED, (webhook, position)).step(STEP)?;
    outcomes::record_start(tx, webhook, position)?;
    meta::WEBHOOK_START.of(webhook).set(tx, position)
}

/// Queues the next pending events for a webhook that is starting.
pub(super) fn step(tx: &Transaction<'_>, webhook: &StoredWebhook) -> Result<()> {
    const SQL: &str = "SELECT seq, aggregate_type, aggregate_id, event_type FROM outbox_events
        INDEXED BY idx_outbox_delivery WHERE status = 'pending' AND seq <= ?1 ORDER BY seq DESC LIMIT ?2";
    let name = webhook.name.as_str();
    // The position is lower if the outbox was reset.
    let last = meta::WEBHOOK_START.of(name).get(tx)?.unwrap_or(0).min(webhook.position);
    let read = |row: &Row<'_>| {
        let is_owed = webhook.may_take(&text(row, 3)?);
        Ok((row.get::<_, Seq>(0)?, rows::key(row, 1)?, is_owed))
    };
    let events = tx.fetch_all(SQL, (last, EVENTS_PER_STEP), read).step(STEP)?;
    // A scheduled event is queued like any other. The webhook sets it aside when it finds that its time has not come.
    for (seq, key, _) in events.iter().filter(|(.., is_owed)| *is_owed) {
        deliveries::requeue(tx, Queue { webhook: name, key }, *seq, None)?;
    }
    match events.get(EVENTS_PER_STEP as usize - 1) {
        Some((oldest, ..)) => meta::WEBHOOK_START.of(name).set(tx, oldest - 1),
        None => meta::WEBHOOK_START.of(name).delete(tx),
    }
}
