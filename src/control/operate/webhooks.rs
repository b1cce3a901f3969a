//! The transactions behind `--webhook NAME` and `outboxd webhook remove`, and the part that webhooks play in the plain
//! event commands.

use rusqlite::{Connection, Transaction};
use serde_json::{Value, json};

use super::row_results;
use crate::control::protocol::WebhookAction;
use crate::control::status::PauseEnd;
use outboxd_core::event::Millis;
use outboxd_core::outbox::pause;
use outboxd_core::sqlite::error::Result;
use outboxd_core::webhook::{operations, removal};

pub(super) fn execute(
    tx: &Transaction<'_>,
    name: &str,
    action: &WebhookAction,
    actor: &str,
    now: Millis,
) -> Result<Value> {
    match action {
        WebhookAction::Retry { ids, dry_run } => retry(tx, actor, Some(name), ids, *dry_run, now),
        WebhookAction::Replay { ids, dry_run } => replay(tx, actor, Some(name), ids, *dry_run, now),
        WebhookAction::Discard { ids, reason, is_backlog, dry_run } => {
            let changed = if *dry_run {
                operations::would_discard(tx, name, ids)?
            } else if *is_backlog {
                operations::discard_backlog(tx, actor, Some(name), ids, reason, false, now)?
            } else {
                operations::discard(tx, actor, name, ids, reason, now)?
            };
            Ok(row_results(changed, "discarded", *dry_run).into())
        }
        WebhookAction::Pause { for_ms } => {
            let length = for_ms.map(|ms| i64::try_from(ms).unwrap_or(i64::MAX));
            Ok(json!({"paused_until": PauseEnd::new(operations::pause(tx, actor, name, now, length)?)}))
        }
        WebhookAction::Resume {} => {
            let was_paused = operations::resume(tx, actor, name, now)?;
            let relay_paused = pause::read(tx)?.is_some_and(|pause| pause.ends_at(now).is_some());
            Ok(json!({"was_paused": was_paused, "relay_paused": relay_paused}))
        }
        WebhookAction::Remove(step) => Ok(json!({"removed": removal::remove_step(tx, actor, name, *step, now)?})),
    }
}

pub(super) fn retry(
    tx: &Transaction<'_>,
    actor: &str,
    webhook: Option<&str>,
    ids: &[String],
    dry_run: bool,
    now: Millis,
) -> Result<Value> {
    let changed = if dry_run {
        operations::would_retry(tx, webhook, ids)?
    } else {
        operations::retry(tx, actor, webhook, ids, now)?
    };
    Ok(row_results(changed, "pending", dry_run).into())
}

pub(super) fn replay(
    tx: &Transaction<'_>,
    actor: &str,
    webhook: Option<&str>,
    ids: &[String],
    dry_run: bool,
    now: Millis,
) -> Result<Value> {
    let changed = if dry_run {
        operations::would_replay(tx, webhook, ids)?
    } else {
        operations::replay(tx, actor, webhook, ids, now)?
    };
    Ok(row_results(changed, "pending", dry_run).into())
}

/// Adds a hint to the result of each event that has failed at a webhook, which the command has not changed.
pub(super) fn mention_failures(conn: &Connection, mut rows: Vec<Value>) -> Result<Vec<Value>> {
    let ids: Vec<&str> = rows.iter().map(|row| row["id"].as_str().unwrap_or_default()).collect();
    let failures = operations::failed_at(conn, &ids)?;
    for (row, names) in rows.iter_mut().zip(failures) {
        let Some(first) = names.first() else { continue };
        let hint = format!("it has failed at {}, where it needs --webhook {first}", names.join(", "));
        row["detail"] = match row["detail"].as_str().unwrap_or_default() {
            "" => hint,
            detail => format!("{detail}; {hint}"),
        }
        .into();
    }
    Ok(rows)
}

/// Adds the webhooks that have a pause of their own to the result of `resume`.
pub(super) fn mention_pauses(conn: &Connection, mut result: Value, now: Millis) -> Result<Value> {
    let paused = operations::paused(conn, now)?;
    if !paused.is_empty() {
        result["paused_webhooks"] = paused.into();
    }
    Ok(result)
}
