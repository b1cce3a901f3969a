//! Operator commands on the inbox's waiting events.

use std::time::Instant;

use rusqlite::{Connection, Transaction};
use serde_json::{Value, json};

use crate::control::protocol::Request;
use outboxd_core::capture;
use outboxd_core::event::Millis;
use outboxd_core::inbox::apply::Inboxes;
use outboxd_core::inbox::waiting::browse::WaitingId;
use outboxd_core::inbox::waiting::operations::{self, RetryState};
use outboxd_core::limits::INBOX_TRANSACTION_TIME;
use outboxd_core::outbox::audit;
use outboxd_core::sqlite::error::{Result, StoreError, chain};

/// The number of events that one transaction retries at most.
const RETRY_CHUNK: usize = 250;

fn left(id: WaitingId, why: &str) -> Value {
    json!({"id": id, "state": "left", "detail": why})
}

/// Reports an event that does not exist as `left`, so that the others proceed.
fn row(id: WaitingId, result: Result<(impl serde::Serialize, String)>) -> Result<Value> {
    match result {
        Ok((state, detail)) => Ok(json!({"id": id, "state": state, "detail": detail})),
        Err(error @ StoreError::NotFound(_)) => Ok(left(id, &chain(&error))),
        Err(error) => Err(error),
    }
}

/// Retries events in the given order until the transaction has used its time. The result has a row for each event that
/// was reached, and at least one.
pub(super) fn retry(
    tx: &Transaction<'_>,
    inboxes: &Inboxes,
    actor: &str,
    ids: &[WaitingId],
    now: Millis,
) -> Result<Value> {
    let retry_one = |id: WaitingId| {
        let (state, detail) = operations::retry(tx, inboxes, id, now)?;
        if state != RetryState::Gone {
            let outcome = format!("{}: {detail}", json!(state).as_str().unwrap_or_default());
            audit::write(tx, actor, "inbox retry", &id.to_string(), &outcome)?;
        }
        Ok((state, detail))
    };
    let started = Instant::now();
    let in_time =
        ids.iter().enumerate().take_while(|(index, _)| *index == 0 || started.elapsed() < INBOX_TRANSACTION_TIME);
    capture::suppressed(tx, || in_time.map(|(_, id)| row(*id, retry_one(*id))).collect())
}

pub(super) fn discard(
    tx: &Transaction<'_>,
    inboxes: &Inboxes,
    actor: &str,
    (ids, reason): (&[WaitingId], &str),
    now: Millis,
) -> Result<Value> {
    let discard_one = |id: WaitingId| {
        // The audit row keeps the discarded message, including its payload.
        let detail = json!({"reason": reason, "message": operations::discard(tx, inboxes, id, now)?});
        audit::write(tx, actor, "inbox discard", &id.to_string(), &detail.to_string())?;
        Ok(("discarded", reason.to_owned()))
    };
    ids.iter().map(|id| row(*id, discard_one(*id))).collect()
}

/// Returns what retrying (`state` is `done`) or discarding (`discarded`) waiting events would do.
///
/// # Errors
/// Fails if the database cannot be read.
pub fn dry_run(conn: &Connection, ids: &[WaitingId], state: &str) -> Result<Vec<Value>> {
    let check = |id| operations::require(conn, id).map(|()| (state, "dry run, nothing was changed".to_owned()));
    ids.iter().map(|id| row(*id, check(*id))).collect()
}

/// Splits a retry of many events into transactions. Performs no I/O.
///
/// Events are retried oldest first, so that each is at the head of its aggregate when its turn comes. They share
/// transactions. If one is rejected as a whole, because a handler rolled it back or violated a deferred constraint, its
/// events are retried one at a time.
#[derive(Debug)]
pub struct RetryPlan {
    ids: Vec<WaitingId>,
    /// The results so far, in the order of `ids`.
    rows: Vec<Value>,
    /// The events before this index get a transaction each.
    single_until: usize,
}

impl RetryPlan {
    pub fn new(mut ids: Vec<WaitingId>) -> Self {
        ids.sort_unstable();
        ids.dedup();
        Self { ids, rows: Vec::new(), single_until: 0 }
    }

    fn chunk(&self) -> &[WaitingId] {
        let rest = self.ids.get(self.rows.len()..).unwrap_or_default();
        &rest[..rest.len().min(if self.rows.len() < self.single_until { 1 } else { RETRY_CHUNK })]
    }

    /// Returns the next request, or `None` if every event has a result.
    pub fn next_request(&self) -> Option<Request> {
        Some(self.chunk()).filter(|ids| !ids.is_empty()).map(|ids| Request::WaitingRetry { ids: ids.to_vec() })
    }

    /// Records the result of the last request, or why its transaction was rejected.
    pub fn record(&mut self, result: std::result::Result<Value, String>) {
        match (result, self.chunk()) {
            (Ok(Value::Array(rows)), _) if !rows.is_empty() => self.rows.extend(rows),
            (result, [id]) => self.rows.push(left(*id, &result.err().unwrap_or_default())),
            (_, chunk) => self.single_until = self.rows.len() + chunk.len(),
        }
    }

    /// Returns the number of events that have a result.
    pub fn finished(&self) -> usize {
        self.rows.len()
    }

    pub fn into_rows(self) -> Vec<Value> {
        self.rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_transaction_is_repeated_event_by_event() {
        let request = |ids: &[i64]| Some(Request::WaitingRetry { ids: ids.iter().copied().map(WaitingId).collect() });
        let done = |id| Ok(json!([{"id": WaitingId(id), "state": "done"}]));
        let mut plan = RetryPlan::new([3, 1, 2, 1].map(WaitingId).into());
        assert_eq!(plan.next_request(), request(&[1, 2, 3]));
        plan.record(done(1));
        assert_eq!(plan.next_request(), request(&[2, 3]), "the transaction ran out of time");
        plan.record(Err("rolled back".into()));
        assert_eq!(plan.next_request(), request(&[2]));
        plan.record(Err("rolled back".into()));
        assert_eq!(plan.next_request(), request(&[3]));
        plan.record(done(3));
        assert_eq!(plan.next_request(), None);
        assert_eq!(plan.into_rows()[1], json!({"id": "w2", "state": "left", "detail": "rolled back"}));
    }
}
