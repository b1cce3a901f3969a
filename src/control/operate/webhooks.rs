//! The transactions behind `--webhook NAME` and `outboxd webhook remove`, and the part that webhooks play in the plain
//! event commands.

use rusqlite::{Connection, Transaction};

use super::outcome::RemovalProgress;
use super::{Outcome, Resumed, RowOutcome, RowState, millis, paused};
use crate::control::protocol::WebhookAction;
use outboxd_admin::erase::excluded;
use outboxd_event::Millis;
use outboxd_relay::webhook::{operations, removal};
use outboxd_store::outbox::pause;
use outboxd_store::sqlite::error::Result;

pub(super) fn execute(
    tx: &Transaction<'_>,
    name: &str,
    action: &WebhookAction,
    actor: &str,
    now: Millis,
) -> Result<Outcome> {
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
            Ok(Outcome::Rows(RowOutcome::list(changed, RowState::Discarded, *dry_run)))
        }
        WebhookAction::Pause { for_ms } => operations::pause(tx, actor, name, now, for_ms.map(millis)).map(paused),
        WebhookAction::Resume {} => {
            let was_paused = operations::resume(tx, actor, name, now)?;
            let relay_paused = pause::read(tx)?.is_some_and(|pause| pause.ends_at(now).is_some());
            Ok(Outcome::Resumed(Resumed { was_paused, relay_paused: Some(relay_paused), ..Resumed::default() }))
        }
        WebhookAction::Remove(step) => {
            Ok(Outcome::Removal(RemovalProgress { removed: removal::remove_step(tx, actor, name, *step, now)? }))
        }
    }
}

pub(super) fn retry(
    tx: &Transaction<'_>,
    actor: &str,
    webhook: Option<&str>,
    ids: &[String],
    dry_run: bool,
    now: Millis,
) -> Result<Outcome> {
    let changed = if dry_run {
        operations::would_retry(tx, webhook, ids)?
    } else {
        operations::retry(tx, actor, webhook, ids, now)?
    };
    Ok(Outcome::Rows(RowOutcome::list(changed, RowState::Pending, dry_run)))
}

pub(super) fn replay(
    tx: &Transaction<'_>,
    actor: &str,
    webhook: Option<&str>,
    ids: &[String],
    dry_run: bool,
    now: Millis,
) -> Result<Outcome> {
    let changed = if dry_run {
        operations::would_replay(tx, webhook, ids)?
    } else {
        let changed = operations::replay(tx, actor, webhook, ids, now)?;
        excluded::remove_from(tx, &changed.done)?;
        changed
    };
    Ok(Outcome::Rows(RowOutcome::list(changed, RowState::Pending, dry_run)))
}

/// Adds a hint to the result of each event that has failed at a webhook, which the command has not changed.
pub(super) fn mention_failures(conn: &Connection, rows: &mut [RowOutcome]) -> Result<()> {
    let ids = Vec::from_iter(rows.iter().map(|row| row.id.to_string()));
    let failures = operations::failed_at(conn, &Vec::from_iter(ids.iter().map(String::as_str)))?;
    for (row, names) in rows.iter_mut().zip(failures) {
        let Some(first) = names.first() else { continue };
        let separator = if row.detail.is_empty() { "" } else { "; " };
        row.detail += &format!(
            "{separator}it has failed at {}; to act on that failure, pass --webhook {first}",
            names.join(", ")
        );
    }
    Ok(())
}
