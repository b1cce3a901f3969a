//! Removes a webhook that is no longer configured, and gives up the events that it is owed.
//!
//! A webhook may have a million deliveries, so it is removed in many short transactions. Its row goes last, and its
//! deliveries go newest first, which leaves every queue with its head. An interrupted removal can therefore be
//! repeated, and a webhook that is configured again in between continues with what is left.

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use crate::webhook::operations::find_webhook;
use crate::webhook::store::renames::{self, Rename};
use crate::webhook::store::{self, StoredWebhook};
use crate::webhook::{deliveries, summary};
use outboxd_event::{Millis, Seq};
use outboxd_store::outbox::audit;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::lock_file;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;
use outboxd_store::suggest;

/// The number of deliveries or events that one transaction changes.
const ROWS_PER_STEP: u32 = 500;

const STEP: &str = "remove the webhook";

/// The events that a webhook has not finished.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnfinishedCounts {
    /// The events that it is owed, including any that its `filter` would drop.
    pub pending: u64,
    pub failed: u64,
}

/// The arguments of one transaction of a removal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalStep {
    /// The result of [`count_unfinished`], for the audit log. Only the first step has it.
    pub given_up: Option<UnfinishedCounts>,
    /// Whether the caller has read a configuration that lacks the webhook. The database knows only the configuration
    /// of the last leader, which is outdated if the file was edited after that leader stopped.
    pub is_unconfigured: bool,
    /// Whether that configuration has no other destination. Without this, the removal of the last webhook leaves the
    /// events that it has not read pending, for a stream or a webhook that has not started yet.
    pub is_last_destination: bool,
}

/// Returns the webhook if it may be removed. For `is_unconfigured`, see [`RemovalStep`].
///
/// # Errors
/// Returns [`StoreError::NotFound`] for an unknown webhook, and [`StoreError::Refused`] for one that is configured
/// or is being renamed.
pub fn find_removable(conn: &Connection, name: &str, is_unconfigured: bool) -> Result<StoredWebhook> {
    let webhook = find_webhook(conn, name)?;
    if webhook.is_configured && (!is_unconfigured || lock_file::has_leader(conn)) {
        let remedy = remedy_if_configured(is_only_destination(conn)?);
        return Err(StoreError::Refused(format!("webhook {name} is still configured; {remedy}")));
    }
    if let Some(Rename { new, .. }) = renames::unfinished(conn)?.iter().find(|rename| rename.old == name) {
        return Err(StoreError::Refused(format!(
            "webhook {name} was renamed to {new}, and disappears once the daemon has moved its events there"
        )));
    }
    Ok(webhook)
}

/// Returns whether the last leader had one webhook and no stream.
pub fn is_only_destination(conn: &Connection) -> Result<bool> {
    Ok(store::is_summarizing(conn)? && store::list(conn)?.iter().filter(|webhook| webhook.is_configured).count() == 1)
}

/// Says how to remove a webhook that is configured. A daemon cannot reload into a configuration without a destination.
pub fn remedy_if_configured(is_only_destination: bool) -> String {
    if is_only_destination {
        "the webhook is the only destination, so stop the daemon, delete the [[webhook]] section if there is one, and \
         try again"
            .into()
    } else {
        format!(
            "delete its [[webhook]] section, run `{reload}` or restart the daemon, and try again",
            reload = suggest!(Reload)
        )
    }
}

/// Counts the events that removing a webhook gives up. This scans its backlog, so call it on a read connection.
pub fn count_unfinished(conn: &Connection, name: &str) -> Result<UnfinishedCounts> {
    const DELIVERIES: &str = "SELECT count(*) FILTER (WHERE d.state IN ('pending', 'scheduled')),
            count(*) FILTER (WHERE d.state = 'failed')
        FROM outboxd_webhook_deliveries d CROSS JOIN outbox_events e ON e.seq = d.seq WHERE d.webhook = ?1";
    const UNREAD: &str = "SELECT event_type FROM outbox_events WHERE seq > ?2
        AND seq NOT IN (SELECT seq FROM outboxd_webhook_deliveries WHERE webhook = ?1 AND seq > ?2)";
    let webhook = find_webhook(conn, name)?;
    let count = || {
        let (mut pending, failed): (i64, i64) = conn.fetch_one(DELIVERIES, [name], |row| row.try_into())?;
        let mut statement = conn.prepare(UNREAD)?;
        let mut rows = statement.query((name, webhook.position))?;
        while let Some(row) = rows.next()? {
            pending += i64::from(webhook.may_take(&text(row, 0)?));
        }
        Ok(UnfinishedCounts { pending: pending.unsigned_abs(), failed: failed.unsigned_abs() })
    };
    count().step("count the events of a webhook")
}

/// Runs one transaction of a removal, and returns whether the webhook is gone.
///
/// # Errors
/// See [`find_removable`].
pub fn remove_step(tx: &Transaction<'_>, actor: &str, name: &str, step: RemovalStep, now: Millis) -> Result<bool> {
    let webhook = find_removable(tx, name, step.is_unconfigured)?;
    if let Some(UnfinishedCounts { pending, failed }) = step.given_up {
        audit::write(
            tx,
            actor,
            "webhook remove",
            name,
            &format!("gave up {pending} pending and {failed} failed events"),
        )?;
    }
    let is_summarizing = store::is_summarizing(tx)?;
    if !delete_deliveries(tx, &webhook, is_summarizing, now)? {
        return Ok(false);
    }
    if is_summarizing && !catch_up(tx, &webhook, step.is_last_destination, now)? {
        return Ok(false);
    }
    store::delete(tx, name)?;
    Ok(true)
}

/// Deletes the newest deliveries, and returns whether none is left.
fn delete_deliveries(tx: &Transaction<'_>, webhook: &StoredWebhook, is_summarizing: bool, now: Millis) -> Result<bool> {
    const SQL: &str = "SELECT seq FROM outboxd_webhook_deliveries WHERE webhook = ?1 ORDER BY seq DESC LIMIT ?2";
    let seqs: Vec<Seq> = tx.fetch_all(SQL, (&webhook.name, ROWS_PER_STEP), |row| row.get(0)).step(STEP)?;
    for seq in &seqs {
        deliveries::delete(tx, &webhook.name, *seq)?;
        // Above the position, an event without its `discarded` row would count as owed again.
        if is_summarizing && *seq <= webhook.position {
            summary::update(tx, *seq, now)?;
        }
    }
    Ok(seqs.len() < ROWS_PER_STEP as usize)
}

/// Moves the position towards that of the slowest other webhook, or the end of the outbox for the last destination, and
/// updates the status of the events that were pending only because of this one. Returns whether it has arrived.
fn catch_up(tx: &Transaction<'_>, webhook: &StoredWebhook, is_last_destination: bool, now: Millis) -> Result<bool> {
    const SQL: &str = "SELECT seq FROM outbox_events INDEXED BY idx_outbox_delivery
        WHERE status = 'pending' AND seq > ?2
            AND seq <= (SELECT coalesce(min(position), ?4) FROM outboxd_webhooks WHERE name <> ?1)
        ORDER BY seq LIMIT ?3";
    let values = (&webhook.name, webhook.position, ROWS_PER_STEP, is_last_destination.then_some(Seq::MAX));
    let seqs: Vec<Seq> = tx.fetch_all(SQL, values, |row| row.get(0)).step(STEP)?;
    if let Some(last) = seqs.last() {
        store::advance(tx, &webhook.name, webhook.position, *last)?;
    }
    for seq in &seqs {
        summary::update(tx, *seq, now)?;
    }
    Ok(seqs.len() < ROWS_PER_STEP as usize)
}
