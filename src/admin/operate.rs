//! What a change of an operator does to the database: the same function in the daemon, through its writer, and in a
//! command that works on the file while no daemon runs. One transaction, its audit row in it.

mod captures;

use rusqlite::Transaction;
use serde_json::{Value, json};

use crate::admin::Control;
use crate::admin::protocol::{Fault, Reply, Request};
use crate::admin::status::paused_until;
use outboxd_core::capture;
use outboxd_core::event::Millis;
use outboxd_core::inbox::apply::Inboxes;
use outboxd_core::inbox::letters;
use outboxd_core::outbox::replay::{self, Manner};
use outboxd_core::outbox::{audit, operate, pause};
use outboxd_core::sqlite::error::{Result, StoreError, chain};

/// What the daemon has to be told after a change, because it would notice it late.
pub(super) fn news(request: &Request) -> Option<Control> {
    match request {
        Request::Pause { .. } | Request::Resume => Some(Control::PauseChanged),
        Request::InboxRetry { .. } | Request::InboxDiscard { .. } => Some(Control::InboxChanged),
        _ => None,
    }
}

/// The transactions that a request is done in. Each dead letter has its own: a handler can take seconds, and can roll back
/// all that was done.
pub fn parts(request: &Request) -> Vec<Request> {
    match request {
        Request::InboxRetry { ids } if ids.len() > 1 => {
            ids.iter().map(|id| Request::InboxRetry { ids: vec![*id] }).collect()
        }
        request => vec![request.clone()],
    }
}

/// Adds what became of a part to `all`. A letter whose handler rolled the transaction back is left as it is, and so is each
/// that cannot be tried after others were.
///
/// # Errors
/// Why the request cannot go on.
pub fn add(all: &mut Value, part: &Request, done: Result<Value>) -> Result<()> {
    let done = match (part, done) {
        (Request::InboxRetry { ids }, Err(error)) if all.is_array() || matches!(error, StoreError::Refused(_)) => {
            ids.iter().map(|id| json!({"id": id, "state": "left", "detail": chain(&error)})).collect()
        }
        (_, done) => done?,
    };
    match (all, done) {
        (Value::Array(all), Value::Array(mut more)) => all.append(&mut more),
        (all, done) => *all = done,
    }
    Ok(())
}

/// Does a change in `tx` and answers what was done, as JSON. `inboxes` have the handlers that a retried message needs.
///
/// # Errors
/// [`StoreError::Refused`] and [`StoreError::NotFound`] with a text for the operator; nothing is written then.
pub fn perform(tx: &Transaction<'_>, request: &Request, inboxes: &Inboxes, actor: &str, now: Millis) -> Result<Value> {
    match request {
        Request::Status | Request::Health | Request::Reload | Request::Dashboard => {
            Err(StoreError::Refused("this is not a change of the database".into()))
        }
        Request::Pause { for_ms } => {
            let length = for_ms.map(|ms| i64::try_from(ms).unwrap_or(i64::MAX));
            Ok(json!({"paused_until": paused_until(pause::begin(tx, actor, now, length)?.until)}))
        }
        Request::Resume => Ok(json!({"was_paused": pause::resume(tx, actor)?})),
        Request::EventsRetry { ids, dry_run } => {
            let changed = if *dry_run { operate::would_retry(tx, ids)? } else { operate::retry(tx, actor, ids)? };
            Ok(rows(changed, "pending", *dry_run).into())
        }
        Request::EventsDiscard { ids, reason, even_if_stored, dry_run } => {
            let changed = if *dry_run {
                operate::would_discard(tx, ids, *even_if_stored)?
            } else {
                operate::discard(tx, actor, ids, reason, *even_if_stored)?
            };
            Ok(rows(changed, "discarded", *dry_run).into())
        }
        Request::EventsReplay { ids, new_id, window_ms, dry_run } => {
            let window = i64::try_from(*window_ms).unwrap_or(i64::MAX);
            let manner = Manner { new_id: *new_id, window, now };
            let changed =
                if *dry_run { replay::would_replay(tx, ids, manner)? } else { replay::replay(tx, actor, ids, manner)? };
            Ok(rows(changed, "pending", *dry_run).into())
        }
        Request::EventsRepair { rows: missing } => {
            Ok(rows(replay::repair(tx, actor, missing)?, "repaired", false).into())
        }
        Request::InboxRetry { ids } => {
            if inboxes.is_empty() {
                let why = "the inbox has no handlers in this configuration; add [[inbox.handler]]";
                return Err(StoreError::NotFound(why.into()));
            }
            // around the whole list: an error that gets out of there has to end the transaction
            capture::silently(tx, || {
                each(tx, ids, |id| {
                    let retried = letters::retry(tx, inboxes, id, now)?;
                    let became = format!("{}: {}", retried.state, retried.detail);
                    audit::write(tx, actor, "inbox retry", &id.to_string(), &became)?;
                    Ok(json!(retried))
                })
            })
        }
        Request::InboxDiscard { ids, reason } => each(tx, ids, |id| {
            let whole = letters::discard(tx, id)?;
            // what is discarded stays in the audit row, payload included
            let kept = json!({"reason": reason, "message": whole}).to_string();
            audit::write(tx, actor, "inbox discard", &id.to_string(), &kept)?;
            Ok(json!({"id": id, "state": "discarded", "detail": reason}))
        }),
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

/// Changes one dead letter after the other. What concerns one of them only leaves it as it is, with the reason; the others are
/// done.
fn each(tx: &Transaction<'_>, ids: &[i64], change: impl Fn(i64) -> Result<Value>) -> Result<Value> {
    let changed = ids.iter().map(|id| match change(*id) {
        // a handler can roll the whole transaction back: then nothing is done
        Err(error @ (StoreError::NotFound(_) | StoreError::Refused(_))) if !tx.is_autocommit() => {
            Ok(json!({"id": id, "state": "left", "detail": chain(&error)}))
        }
        done => done,
    });
    changed.collect()
}

/// What became of each row, `state` being that of the changed ones.
fn rows(changed: operate::Changed<impl serde::Serialize>, state: &str, dry_run: bool) -> Vec<Value> {
    let detail = if dry_run { "would be, nothing was changed" } else { "" };
    let done = changed.done.into_iter().map(|id| json!({"id": id, "state": state, "detail": detail}));
    let left = changed.left.into_iter().map(|(id, why)| json!({"id": id, "state": "left", "detail": why}));
    done.chain(left).collect()
}

/// What a retry (`done`) or a discard (`discarded`) of inbound messages would do.
///
/// # Errors
/// Those of reading.
pub fn would_settle(conn: &rusqlite::Connection, ids: &[i64], state: &str) -> Result<Vec<Value>> {
    Ok(rows(operate::dead_letters(conn, ids)?, state, true))
}

/// The reply that goes with what was done: partly, where some of a list could not be; failed, where none could.
pub fn reply(result: Value) -> Reply {
    let is_left = |row: &&Value| matches!(row["state"].as_str(), Some("left" | "dead" | "skipped"));
    let rows = result.as_array().map(Vec::as_slice).unwrap_or_default();
    let exit = match rows.iter().filter(is_left).count() {
        0 => 0,
        left if left == rows.len() => 1,
        _ => 3,
    };
    Reply::with_exit(exit, result)
}

/// An error of the store as the command line tells it.
pub fn fault(error: &StoreError) -> Fault {
    let exit = match error {
        StoreError::Busy(_) | StoreError::Replaced { .. } | StoreError::Unsynced { .. } => 69,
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
    fn the_exit_tells_all_some_or_none() {
        let exit = |states: &[&str]| reply(states.iter().map(|s| json!({"state": s})).collect()).exit;
        assert_eq!(exit(&["pending", "pending"]), 0);
        assert_eq!(exit(&["pending", "left"]), 3);
        assert_eq!(exit(&["left", "dead"]), 1);
        assert_eq!(exit(&[]), 0);
        assert_eq!(reply(json!({"paused_until": "x"})).exit, 0);
    }
}
