//! Executes operator commands that change the database.
//!
//! The daemon runs [`execute`] through its writer, and the CLI calls it directly when no daemon is running. A change
//! and its audit row are written in the same transaction.

mod captures;
pub mod waiting;
mod webhooks;

use rusqlite::{Connection, Transaction};
use serde_json::{Value, json};

use crate::control::ControlMsg;
use crate::control::protocol::{Fault, Reply, Request, WebhookAction};
use crate::control::status::PauseEnd;
use outboxd_core::capture;
use outboxd_core::event::Millis;
use outboxd_core::inbox::apply::Inboxes;
use outboxd_core::inbox::messages;
use outboxd_core::outbox::replay::{self, ReplaySettings};
use outboxd_core::outbox::{audit, operations, pause};
use outboxd_core::sqlite::error::{Result, StoreError, chain};
use outboxd_core::webhook::{operations as webhook_operations, store};

/// Returns the message for the main loop after `request`, if the daemon would otherwise notice the change late.
pub(super) fn notification(request: &Request) -> Option<ControlMsg> {
    match request {
        Request::Pause { .. } | Request::Resume => Some(ControlMsg::PauseChanged),
        Request::InboxRetry { .. }
        | Request::InboxDiscard { .. }
        | Request::WaitingRetry { .. }
        | Request::WaitingDiscard { .. } => Some(ControlMsg::InboxChanged),
        _ => None,
    }
}

/// Returns whether the request is a pause, whose reply waits for [`pause_has_taken_effect`].
pub fn is_pause(request: &Request) -> bool {
    matches!(request, Request::Pause { .. } | Request::Webhook { action: WebhookAction::Pause { .. }, .. })
}

/// Returns whether the pause that `request` began has taken effect.
///
/// # Errors
/// Fails if the database cannot be read.
pub fn pause_has_taken_effect(conn: &Connection, request: &Request, now: Millis) -> Result<bool> {
    match request {
        Request::Webhook { name, .. } => webhook_operations::pause_has_taken_effect(conn, name, now),
        _ => pause::has_taken_effect(conn),
    }
}

/// Splits a request into parts that each run in their own transaction.
///
/// Each dead letter is retried separately, because a handler can take seconds and can roll back the whole transaction.
pub fn split_request(request: &Request) -> Vec<Request> {
    match request {
        Request::InboxRetry { ids } if ids.len() > 1 => {
            ids.iter().map(|id| Request::InboxRetry { ids: vec![*id] }).collect()
        }
        request => vec![request.clone()],
    }
}

/// Merges the result of one part into `all`.
///
/// A dead letter is reported as `left` if its handler rolled back the transaction, or if it cannot be retried after
/// others already were.
///
/// # Errors
/// Returns the part's error if the request cannot continue.
pub fn merge_result(all: &mut Value, part: &Request, result: Result<Value>) -> Result<()> {
    let result = match (part, result) {
        (Request::InboxRetry { ids }, Err(error)) if all.is_array() || matches!(error, StoreError::Refused(_)) => {
            ids.iter().map(|id| json!({"id": id, "state": "left", "detail": chain(&error)})).collect()
        }
        (_, result) => result?,
    };
    match (all, result) {
        (Value::Array(all), Value::Array(mut more)) => all.append(&mut more),
        (all, result) => *all = result,
    }
    Ok(())
}

/// Executes a request in `tx` and returns the result as JSON. `inboxes` provides the handlers for retried messages.
///
/// # Errors
/// Returns [`StoreError::Refused`] or [`StoreError::NotFound`] with a message for the operator. Nothing is written in
/// that case.
pub fn execute(tx: &Transaction<'_>, request: &Request, inboxes: &Inboxes, actor: &str, now: Millis) -> Result<Value> {
    match request {
        Request::Status
        | Request::TenantStatus { .. }
        | Request::Tenants { .. }
        | Request::Health
        | Request::Reload
        | Request::Dashboard => Err(StoreError::Refused("this request does not change the database".into())),
        Request::Pause { for_ms } => {
            let length = for_ms.map(|ms| i64::try_from(ms).unwrap_or(i64::MAX));
            Ok(json!({"paused_until": PauseEnd::new(pause::begin(tx, actor, now, length)?.until)}))
        }
        Request::Resume => webhooks::mention_pauses(tx, json!({"was_paused": pause::resume(tx, actor)?}), now),
        Request::Webhook { name, action } => webhooks::execute(tx, name, action, actor, now),
        // Without a stream, these commands act on every webhook concerned.
        Request::EventsRetry { ids, dry_run } if store::is_summarizing(tx)? => {
            webhooks::retry(tx, actor, None, ids, *dry_run, now)
        }
        Request::EventsReplay { ids, dry_run, .. } if store::is_summarizing(tx)? => {
            webhooks::replay(tx, actor, None, ids, *dry_run, now)
        }
        Request::EventsRetry { ids, dry_run } => {
            let changed = if *dry_run {
                webhook_operations::would_retry_with_stream(tx, ids)?
            } else {
                webhook_operations::retry_with_stream(tx, actor, ids, now)?
            };
            webhooks::mention_failures(tx, row_results(changed, "pending", *dry_run)).map(Value::from)
        }
        Request::EventsDiscard { ids, reason, even_if_stored, is_backlog, dry_run } => {
            let changed = if *dry_run {
                webhook_operations::would_discard_everywhere(tx, ids, *even_if_stored)?
            } else if *is_backlog {
                webhook_operations::discard_backlog(tx, actor, None, ids, reason, *even_if_stored, now)?
            } else {
                webhook_operations::discard_everywhere(tx, actor, ids, reason, *even_if_stored)?
            };
            let (deleted, mut rows) = (changed.done.len(), row_results(changed, "discarded", *dry_run));
            let left = webhooks::mention_failures(tx, rows.split_off(deleted))?;
            Ok(rows.into_iter().chain(left).collect())
        }
        Request::EventsReplay { ids, new_id, window_ms, dry_run } => {
            let window = i64::try_from(*window_ms).unwrap_or(i64::MAX);
            let manner = ReplaySettings { new_id: *new_id, window, now };
            let changed =
                if *dry_run { replay::would_replay(tx, ids, manner)? } else { replay::replay(tx, actor, ids, manner)? };
            webhooks::mention_failures(tx, row_results(changed, "pending", *dry_run)).map(Value::from)
        }
        Request::EventsRepair { rows: missing } => {
            Ok(row_results(replay::repair(tx, actor, missing)?, "repaired", false).into())
        }
        Request::InboxRetry { ids } => {
            if inboxes.is_empty() {
                let why = "the inbox has no handlers in this configuration; add [[inbox.handler]]";
                return Err(StoreError::NotFound(why.into()));
            }
            // This wraps the whole list, because an error that escapes from it must abort the transaction.
            capture::suppressed(tx, || {
                for_each_dead_letter(tx, ids, |id| {
                    let retried = messages::retry(tx, inboxes, id, now)?;
                    let outcome = format!("{}: {}", retried.state, retried.detail);
                    audit::write(tx, actor, "inbox retry", &id.to_string(), &outcome)?;
                    Ok(json!(retried))
                })
            })
        }
        Request::InboxDiscard { ids, reason } => for_each_dead_letter(tx, ids, |id| {
            let message = messages::discard(tx, id)?;
            // The audit row keeps the discarded message, including its payload.
            let detail = json!({"reason": reason, "message": message}).to_string();
            audit::write(tx, actor, "inbox discard", &id.to_string(), &detail)?;
            Ok(json!({"id": id, "state": "discarded", "detail": reason}))
        }),
        Request::WaitingRetry { ids } => waiting::retry(tx, inboxes, actor, ids, now),
        Request::WaitingDiscard { ids, reason } => waiting::discard(tx, inboxes, actor, (ids, reason), now),
        Request::CaptureAdd { definition, dry_run, skip_refused } => {
            captures::add(tx, actor, definition, *dry_run, *skip_refused)
        }
        Request::CaptureRefresh { tables } => captures::refresh(tx, actor, tables),
        Request::CaptureBackfill { table, kind, idle } => captures::backfill(tx, actor, table, *kind, *idle),
        Request::CaptureRemove { table, forget_versions, dry_run } => {
            Ok(json!([capture::remove(tx, actor, table, *forget_versions, *dry_run)?]))
        }
    }
}

/// Applies `change` to each dead letter. One that is missing or rejected is reported as `left`, and the others proceed.
fn for_each_dead_letter(tx: &Transaction<'_>, ids: &[i64], change: impl Fn(i64) -> Result<Value>) -> Result<Value> {
    let changed = ids.iter().map(|id| match change(*id) {
        // If a handler has rolled back the transaction, nothing was changed and the error is returned.
        Err(error @ (StoreError::NotFound(_) | StoreError::Refused(_))) if !tx.is_autocommit() => {
            Ok(json!({"id": id, "state": "left", "detail": chain(&error)}))
        }
        result => result,
    });
    changed.collect()
}

/// Builds one JSON result per row. Changed rows get `state`, and the others get `left`.
fn row_results(changed: operations::OperationResult<impl serde::Serialize>, state: &str, dry_run: bool) -> Vec<Value> {
    let detail = if dry_run { "dry run, nothing was changed" } else { "" };
    let done = changed.done.into_iter().map(|id| json!({"id": id, "state": state, "detail": detail}));
    let left = changed.left.into_iter().map(|(id, why)| json!({"id": id, "state": "left", "detail": why}));
    done.chain(left).collect()
}

/// Returns what retrying (`state` is `done`) or discarding (`discarded`) dead letters would do.
///
/// # Errors
/// Fails if the database cannot be read.
pub fn dry_run_dead_letters(conn: &Connection, ids: &[i64], state: &str) -> Result<Vec<Value>> {
    Ok(row_results(operations::select_dead_letters(conn, ids)?, state, true))
}

/// Wraps a result in a reply with the [`exit_code`] of its rows.
pub fn reply(result: Value) -> Reply {
    let rows = result.as_array().map(Vec::as_slice).unwrap_or_default();
    let exit = exit_code(rows.len(), rows.iter().filter(|row| is_unchanged(row)).count());
    Reply::with_exit(exit, result)
}

/// Returns whether the result for a row says that the change was not made.
pub fn is_unchanged(row: &Value) -> bool {
    matches!(row["state"].as_str(), Some("left" | "dead" | "skipped"))
}

/// Returns 0 if all rows were changed, 3 if some were and 1 if none was.
pub fn exit_code(rows: usize, unchanged: usize) -> u8 {
    match unchanged {
        0 => 0,
        _ if unchanged == rows => 1,
        _ => 3,
    }
}

/// Converts a store error to the error that the CLI reports.
pub fn to_fault(error: &StoreError) -> Fault {
    let exit = match error {
        StoreError::Busy(_) | StoreError::Replaced { .. } | StoreError::SyncFailed { .. } => 69,
        outage if outage.is_outage() => 69,
        StoreError::Crashed(_) => 70,
        _ => 1,
    };
    Fault { exit, what: chain(error), fix: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_code_distinguishes_all_some_and_none() {
        let exit = |states: &[&str]| reply(states.iter().map(|s| json!({"state": s})).collect()).exit;
        assert_eq!(exit(&["pending", "pending"]), 0);
        assert_eq!(exit(&["pending", "left"]), 3);
        assert_eq!(exit(&["left", "dead"]), 1);
        assert_eq!(exit(&[]), 0);
        assert_eq!(reply(json!({"paused_until": "x"})).exit, 0);
    }
}
