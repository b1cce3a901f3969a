//! Executes operator commands that change the database.
//!
//! The daemon runs [`execute`] through its writer, and the CLI calls it directly when no daemon is running. A change
//! and its audit row are written in the same transaction.

mod captures;
pub(crate) mod dead_letters;
mod outcome;
pub(crate) mod series;
pub(crate) mod waiting;
mod webhooks;

use rusqlite::{Connection, Transaction};

use crate::control::ControlMsg;
use crate::control::protocol::{Fault, Request};
use crate::database::writer::JobKind;
use crate::exit::Exit;
use crate::status::pause_end::PauseEnd;
use outboxd_admin::erase::columns;
use outboxd_admin::erase::excluded;
use outboxd_capture as capture;
use outboxd_event::Millis;
use outboxd_inbox::commands::replay as inbox_replay;
use outboxd_inbox::commands::replay::preview::Refusal;
use outboxd_inbox::handlers::inboxes::Inboxes;
use outboxd_inbox::store::replay::ReplayStatus;
use outboxd_relay::webhook::{operations as webhook_operations, store};
use outboxd_store::outbox::new_file;
use outboxd_store::outbox::operations::OperationResult;
use outboxd_store::outbox::pause;
use outboxd_store::outbox::replay::{self, ReplaySettings};
use outboxd_store::sqlite::error::{Result, StoreError, chain};
pub(crate) use outcome::Paused;
use outcome::RowId;
pub(crate) use outcome::{
    BackfillStep, Outcome, OutcomeKind, ReplayCancelled, Resumed, ResyncStep, RowOutcome, RowState, Tally,
    WebhookRemoved,
};

/// Returns the message for the main loop after `request`, if the daemon would otherwise notice the change late.
pub(super) fn notification(request: &Request) -> Option<ControlMsg> {
    match request {
        Request::Pause { .. } | Request::Resume => Some(ControlMsg::PauseChanged),
        Request::InboxRetry { .. }
        | Request::InboxDiscard { .. }
        | Request::InboxReplay { .. }
        | Request::InboxReplayCancel { .. }
        | Request::WaitingRetry { .. }
        | Request::Erase { .. }
        | Request::WaitingDiscard { .. } => Some(ControlMsg::InboxChanged),
        _ => None,
    }
}

/// Returns how the writer treats the transaction of a request.
pub(crate) fn job_kind(request: &Request) -> JobKind {
    match request {
        Request::Erase { .. } => JobKind::Erase,
        Request::InboxRetry { .. } | Request::WaitingRetry { .. } => JobKind::Retry,
        _ => JobKind::Operate,
    }
}

/// Returns whether the pause that `request` began has taken effect.
///
/// # Errors
/// Fails if the database cannot be read.
pub(crate) fn pause_has_taken_effect(conn: &Connection, request: &Request, now: Millis) -> Result<bool> {
    match request {
        Request::Webhook { name, .. } => webhook_operations::pause_has_taken_effect(conn, name, now),
        _ => pause::has_taken_effect(conn),
    }
}

/// Executes a request in `tx`. `inboxes` provides the handlers for retried messages.
///
/// # Errors
/// Returns [`StoreError::Refused`] or [`StoreError::NotFound`] with a message for the operator. Nothing is written in
/// that case.
pub(crate) fn execute(
    tx: &Transaction<'_>,
    request: &Request,
    inboxes: &Inboxes,
    actor: &str,
    now: Millis,
) -> Result<Outcome> {
    Ok(match request {
        Request::Status
        | Request::TenantStatus { .. }
        | Request::Diagnose { .. }
        | Request::Tenants { .. }
        | Request::Health
        | Request::Reload
        | Request::Dashboard
        | Request::WebhookLog { .. }
        | Request::ForgetResponses
        | Request::WebhookTest { .. } => {
            return Err(StoreError::Refused("this request does not change the database".into()));
        }
        Request::Pause { for_ms } => paused(pause::begin(tx, actor, now, for_ms.map(millis))?.until),
        Request::Resume => {
            let was_paused = pause::resume(tx, actor)?;
            // A copy inherits the pause of its original, and ending that pause says nothing about which file is which.
            let was_taken_for_copy = !was_paused && new_file::confirm(tx, actor)?;
            let paused_webhooks = webhook_operations::paused(tx, now)?;
            Outcome::Resumed(Resumed { was_paused, was_taken_for_copy, paused_webhooks, relay_paused: None })
        }
        Request::Webhook { name, action } => webhooks::execute(tx, name, action, actor, now)?,
        // Without a stream, these commands act on every webhook concerned.
        Request::EventsRetry { ids, dry_run } if store::is_summarizing(tx)? => {
            webhooks::retry(tx, actor, None, ids, *dry_run, now)?
        }
        Request::EventsReplay { ids, dry_run, .. } if store::is_summarizing(tx)? => {
            webhooks::replay(tx, actor, None, ids, *dry_run, now)?
        }
        Request::EventsRetry { ids, dry_run } => {
            let changed = if *dry_run {
                webhook_operations::would_retry_with_stream(tx, ids)?
            } else {
                webhook_operations::retry_with_stream(tx, actor, ids, now)?
            };
            let mut rows = RowOutcome::list(changed, RowState::Pending, *dry_run);
            webhooks::mention_failures(tx, &mut rows)?;
            Outcome::Rows(rows)
        }
        Request::EventsDiscard { ids, reason, even_if_stored, even_if_undelivered, is_backlog, dry_run } => {
            let OperationResult { done: ids, left: skipped } = if *even_if_undelivered || *is_backlog {
                OperationResult { done: ids.clone(), left: Vec::new() }
            } else {
                webhook_operations::skip_undelivered(tx, ids)?
            };
            let mut changed = if *dry_run {
                webhook_operations::would_discard_everywhere(tx, &ids, *even_if_stored)?
            } else if *is_backlog {
                webhook_operations::discard_backlog(tx, actor, None, &ids, reason, *even_if_stored, now)?
            } else {
                webhook_operations::discard_everywhere(tx, actor, &ids, reason, *even_if_stored)?
            };
            changed.left.extend(skipped);
            let deleted = changed.done.len();
            let mut rows = RowOutcome::list(changed, RowState::Discarded, *dry_run);
            webhooks::mention_failures(tx, &mut rows[deleted..])?;
            Outcome::Rows(rows)
        }
        Request::EventsReplay { ids, new_id, window_ms, dry_run } => {
            let manner = ReplaySettings { new_id: *new_id, window: millis(*window_ms), now };
            let changed =
                if *dry_run { replay::would_replay(tx, ids, manner)? } else { replay::replay(tx, actor, ids, manner)? };
            if !dry_run {
                excluded::remove_from(tx, &changed.done)?;
            }
            let mut rows = RowOutcome::list(changed, RowState::Pending, *dry_run);
            webhooks::mention_failures(tx, &mut rows)?;
            Outcome::Rows(rows)
        }
        Request::EventsRepair { rows } => {
            let changed = replay::repair(tx, actor, rows)?;
            excluded::remove_from(tx, &changed.done)?;
            Outcome::Rows(RowOutcome::list(changed, RowState::Repaired, false))
        }
        Request::InboxRetry { ids } => Outcome::Rows(dead_letters::retry(tx, inboxes, actor, ids, now)?),
        Request::InboxDiscard { ids, reason } => Outcome::Rows(dead_letters::discard(tx, actor, ids, reason)?),
        Request::InboxReplay { order } => {
            let inbox = inboxes.get(&order.durable).ok_or(Refusal::OtherHandlers)?;
            Outcome::Replay(ReplayStatus::from(&inbox_replay::begin(tx, inbox, order, actor, now)?))
        }
        Request::InboxReplayCancel { durable } => {
            Outcome::ReplayCancelled(ReplayCancelled { replay: inbox_replay::cancel(tx, inboxes, durable, actor)? })
        }
        Request::WaitingRetry { ids } => Outcome::Rows(waiting::retry(tx, inboxes, actor, ids, now)?),
        Request::WaitingDiscard { ids, reason } => {
            Outcome::Rows(waiting::discard(tx, inboxes, actor, ids, reason, now)?)
        }
        Request::CaptureAdd { .. } | Request::CaptureRefresh { .. } | Request::CaptureRemove { .. }
            if let Err(refusal) = capture::require_inline(tx) =>
        {
            return Err(refusal);
        }
        Request::CaptureAdd { definition, dry_run, skip_refused } => {
            Outcome::Captures(vec![captures::add(tx, actor, definition, *dry_run, *skip_refused)?])
        }
        Request::CaptureRefresh { tables } => Outcome::Captures(captures::refresh(tx, actor, tables)?),
        Request::CaptureBackfill { table, kind } => Outcome::Backfill(captures::backfill(tx, actor, table, *kind)?),
        Request::CopyResync { table, id } => Outcome::Resync(captures::resync(tx, actor, table, id.as_deref(), now)?),
        Request::CaptureExclude { aggregate_type } => {
            Outcome::Exclusion(columns::advance(tx, aggregate_type)?.unwrap_or_default())
        }
        Request::Erase { step } => Outcome::Erase(step.run(tx, actor)?),
        Request::CaptureRemove { table, forget_versions, dry_run } => {
            Outcome::Captures(vec![capture::inline::remove(tx, actor, table, *forget_versions, *dry_run)?])
        }
    })
}

fn millis(duration: u64) -> Millis {
    Millis::try_from(duration).unwrap_or(Millis::MAX)
}

/// A pause is obeyed only after its transaction has committed, so the caller sets that field.
fn paused(until: Millis) -> Outcome {
    Outcome::Paused(Paused { paused_until: PauseEnd::new(until), obeyed: false })
}

/// Returns the outcome of a retry whose handler has rolled back the transaction, or has violated a deferred constraint.
/// A single message is left as it is. Of several, none was reached, because it is unknown which is at fault.
///
/// # Errors
/// Returns any other error unchanged.
pub(crate) fn after_rollback(request: &Request, error: StoreError) -> Result<Outcome> {
    let ids: Vec<RowId> = match request {
        Request::InboxRetry { ids } => ids.iter().copied().map(RowId::from).collect(),
        Request::WaitingRetry { ids } => ids.iter().copied().map(RowId::from).collect(),
        _ => return Err(error),
    };
    if !matches!(error, StoreError::RolledBack(_) | StoreError::Constraint(_) | StoreError::Sqlite(_)) {
        return Err(error);
    }
    let rows = match ids.as_slice() {
        [id] => vec![RowOutcome::left(id.clone(), chain(&error))],
        _ => Vec::new(),
    };
    Ok(Outcome::Rows(rows))
}

/// Converts a store error to the error that the CLI reports.
pub(crate) fn to_fault(error: &StoreError) -> Fault {
    Fault { exit: Exit::of(error), what: chain(error), fix: None }
}
