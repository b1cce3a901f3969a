//! The write transactions of a consumer.

use std::ops::Range;
use std::time::Duration;

use rusqlite::Transaction;

use crate::apply::retries::{self, RetryRequest};
use crate::apply::{self, ApplyResult, InboundBatch, Obstacles};
use crate::handlers::inboxes::Inbox;
use crate::rules::fingerprint::aggregate_key;
use crate::store::waiting::summary::{self, PreviousSummary};
use crate::store::{replay, waiting};
use crate::types::OnFailedPolicy;
use outboxd_event::Millis;
use outboxd_event::inbound::identity::identify;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_store::schema::{self, captures};
use outboxd_store::sqlite::error::Result;

/// The work of one write transaction.
#[derive(Debug)]
pub struct ConsumerJob {
    pub work: ConsumerWork,
    pub pace: Pace,
    /// Without it, the waiting events are counted. A retry then also looks for dead letters that were deleted with SQL.
    pub previous: Option<PreviousSummary>,
}

/// What a [`ConsumerJob`] does. With a `forced_failure`, no handler runs, and the event is counted as failed.
#[derive(Debug)]
pub enum ConsumerWork {
    /// Applies the messages in `range`.
    Apply { batch: InboundBatch, range: Range<usize>, forced_failure: Option<String> },
    /// Records HTTP deliveries and retries waiting events.
    Retry(RetryRequest),
}

/// What the writer should know about the work that follows a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// Nothing follows, so a delay of the commit costs no throughput.
    MayWait,
    /// The inbox keeps up, but something waits for this commit.
    Prompt,
    Backlog,
}

impl ConsumerJob {
    /// Runs the job with capture suppressed, and begins no further event once it has worked for `budget`. After an error,
    /// the caller must roll `tx` back.
    pub fn run(&self, tx: &Transaction<'_>, inbox: &Inbox, now: Millis, budget: Duration) -> Result<ApplyResult> {
        let mut result = match &self.work {
            ConsumerWork::Apply { batch, range, forced_failure } => captures::suppressed(tx, || {
                apply::apply(tx, inbox, batch, range.clone(), forced_failure.as_deref(), now, budget)
            })?,
            ConsumerWork::Retry(request) => self.retry(tx, inbox, request, now, budget)?,
        };
        let exempt = replay::read_unreached(tx, &inbox.settings)?.map(|unreached| unreached.earlier_rows);
        let changes = &result.waiting_changes;
        result.waiting = summary::read(tx, inbox.name(), self.previous.as_ref(), changes, exempt.unwrap_or_default())?;
        Ok(result)
    }

    /// Returns whether the job begins a batch of a replay that has to wait for the result of an HTTP request. The
    /// `posted` rows are those whose results are not committed yet.
    ///
    /// A replayed event can go before a row of its aggregate, and give that row another id. Such a row is not posted once
    /// the replay is stored, but its request may have begun earlier. Its result would be lost, and its event posted again.
    pub fn awaits_request(&self, tx: &Transaction<'_>, inbox: &Inbox, posted: &[i64]) -> Result<bool> {
        let ConsumerWork::Apply { batch, range, .. } = &self.work else { return Ok(false) };
        if range.start > 0 || posted.is_empty() {
            return Ok(false);
        }
        let Some(replay) = replay::read_running(tx, &inbox.settings)? else { return Ok(false) };
        let Some(unreached) = replay.unreached() else { return Ok(false) };
        let mut aggregates = Vec::new();
        for id in posted {
            let row = waiting::get(tx, *id)?.filter(|row| unreached.contains(row.message.stream_seq));
            aggregates.extend(row.and_then(|row| aggregate_key(&identify(&row.message).ok()?)));
        }
        let is_affected = |message: &InboundMessage| {
            let Ok(event) = identify(message) else { return false };
            let is_selected = unreached.contains(message.stream_seq) && replay.selection.contains(message, &event);
            is_selected && aggregate_key(&event).is_some_and(|aggregate| aggregates.contains(&aggregate))
        };
        Ok(!aggregates.is_empty() && batch.messages.iter().any(is_affected))
    }

    fn retry(
        &self,
        tx: &Transaction<'_>,
        inbox: &Inbox,
        request: &RetryRequest,
        now: Millis,
        budget: Duration,
    ) -> Result<ApplyResult> {
        let obstacles = Some(read_obstacles(tx, inbox)?);
        waiting::clamp_retry_times(tx, inbox.name(), now)?;
        if self.previous.is_none() {
            let may_hold = inbox.settings.on_failed != OnFailedPolicy::Skip;
            waiting::unblock_resolved(tx, inbox.name(), may_hold)?;
        }
        // Suppressing capture is a write, and a retry that finds nothing to do must not write.
        let result = match retries::has_work(tx, inbox, request, now)? {
            true => captures::suppressed(tx, || retries::retry_waiting(tx, inbox, request, now, budget))?,
            false => ApplyResult::default(),
        };
        Ok(ApplyResult { obstacles, ..result })
    }
}

fn read_obstacles(tx: &Transaction<'_>, inbox: &Inbox) -> Result<Obstacles> {
    let is_blocked_copy = inbox.settings.is_copy() && waiting::has_blocked(tx, inbox.name())?;
    Ok(Obstacles {
        schema_cookie: schema::cookie(tx)?,
        first_unreached_seq: replay::read_unreached(tx, &inbox.settings)?.map(|rest| *rest.sequences.start()),
        copy_sources: is_blocked_copy.then(|| inbox.copier.sources_digest(tx)).transpose()?,
    })
}
