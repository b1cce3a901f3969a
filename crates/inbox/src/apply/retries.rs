//! Processes the events that the database has stored: waiting events, their HTTP deliveries, and dead letters.

use std::time::Duration;

use rusqlite::{Connection, Transaction};

use super::process::{Attempt, Candidate, Origin};
use super::route::without_refill_header;
use super::{ApplyJob, ApplyResult};
use crate::handlers::enforcement::Enforcement;
use crate::handlers::inboxes::Inbox;
use crate::handlers::{Handler, HandlerError};
use crate::rules::fingerprint::Fingerprint;
use crate::store::messages::StoredMessage;
use crate::store::waiting::{self, Entry, WaitingEvent};
use crate::store::{position, replay};
use crate::types::{Disposition, Wait};
use outboxd_event::Millis;
use outboxd_event::inbound::identity::{DeadLetterCause, identify};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_store::sqlite::error::{Result, Step, StoreError};

/// The result of a waiting event's HTTP delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompletedDelivery {
    pub id: i64,
    /// The event that the row had. After a restore, its id may name another event.
    pub event: Option<Fingerprint>,
    pub outcome: DeliveryOutcome,
}

/// How an HTTP delivery has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeliveryOutcome {
    Accepted,
    /// The failure counts against the event.
    Failed(String),
    /// The event no longer has an HTTP handler, so it is retried with its current one.
    NoHandler,
}

impl From<std::result::Result<(), String>> for DeliveryOutcome {
    fn from(response: std::result::Result<(), String>) -> Self {
        response.map_or_else(Self::Failed, |()| Self::Accepted)
    }
}

/// Returns the ids of the rows that are ready for HTTP delivery. Use [`message_to_deliver`] to load one.
pub fn awaiting_delivery(conn: &Connection, inbox: &Inbox) -> Result<Vec<i64>> {
    let unreached = replay::read_unreached(conn, &inbox.settings)?;
    waiting::awaiting_delivery(conn, inbox.name(), unreached.as_ref())
}

/// Loads a message for HTTP delivery, with the number of its failures. Returns `None` if it is no longer ready.
pub fn message_to_deliver(conn: &Connection, inbox: &Inbox, id: i64) -> Result<Option<(InboundMessage, u32)>> {
    let Some(row) = waiting::get(conn, id)? else { return Ok(None) };
    let unreached = replay::read_unreached(conn, &inbox.settings)?;
    let is_unreached = unreached.is_some_and(|unreached| unreached.contains(row.message.stream_seq));
    let is_ready = row.awaits_delivery && !is_unreached;
    Ok(is_ready.then_some((row.message, row.failures)))
}

/// The work of one transaction on the waiting events.
#[derive(Clone, Debug, Default)]
pub struct RetryRequest {
    /// The HTTP deliveries to record.
    pub completed: Vec<CompletedDelivery>,
    /// Rechecks the [blocked](Wait::Blocked) events with higher ids too.
    pub blocked_after: Option<i64>,
    /// The maximum number of events in total.
    pub limit: usize,
    /// As for [`apply`](super::apply).
    pub forced_failure: Option<String>,
}

/// Returns whether [`retry_waiting`] has anything to do.
pub(crate) fn has_work(tx: &Transaction<'_>, inbox: &Inbox, request: &RetryRequest, now: Millis) -> Result<bool> {
    if !request.completed.is_empty() || waiting::has_due(tx, inbox.name(), now)? {
        return Ok(true);
    }
    if request.blocked_after.is_some() && waiting::has_blocked(tx, inbox.name())? {
        return Ok(true);
    }
    Ok(inbox.settings.is_copy() && inbox.copier.begin(tx, &inbox.settings)?.is_sweeping(tx, inbox)?)
}

/// Records the completed HTTP deliveries, then retries the waiting events that are due, including those that were just
/// unblocked, and continues the sweeps of resyncs.
///
/// The `budget` and the errors are as for [`apply`](super::apply).
pub(crate) fn retry_waiting(
    tx: &Transaction<'_>,
    inbox: &Inbox,
    request: &RetryRequest,
    now: Millis,
    budget: Duration,
) -> Result<ApplyResult> {
    let RetryRequest { ref completed, blocked_after, limit, .. } = *request;
    let forced_failure = request.forced_failure.as_deref();
    let mut job = ApplyJob::new(tx, inbox, "".into(), now)?;
    job.result.blocked_after = blocked_after;
    let mut dispositions = Vec::new();
    for CompletedDelivery { id, event, outcome } in completed.iter().take(limit) {
        // Another daemon may have processed the row, or a restore may have replaced it or put it behind another one.
        let Some(row) = waiting::get(tx, *id)? else { continue };
        if !row.awaits_delivery || Fingerprint::of_message(&row.message) != *event {
            continue;
        }
        job.stream = row.stream.into();
        let attempt = match (forced_failure, outcome) {
            (Some(reason), _) => Attempt::Failed(reason),
            (None, DeliveryOutcome::Accepted) => Attempt::Delivered,
            (None, DeliveryOutcome::Failed(reason)) => Attempt::Failed(reason),
            (None, DeliveryOutcome::NoHandler) => Attempt::Run,
        };
        let origin = Origin::Waiting { row: row.id, failures: row.failures };
        dispositions.push(job.process(&row.message, origin, attempt)?);
    }
    let mut resume_due = |job: &mut ApplyJob<'_>| -> Result<()> {
        while dispositions.len() < limit
            && job.result.spent_budget.is_none()
            && let Some(due) = job.next_to_retry()?
        {
            dispositions.push(job.resume(due, forced_failure)?);
            job.result.spent_budget = job.has_spent(budget).then_some(budget);
        }
        Ok(())
    };
    resume_due(&mut job)?;
    if job.is_copy {
        job.copies.sweep(tx, inbox, &job.enforcement, forced_failure, now)?;
        // A sweep frees the unique values that displaced rows wait for.
        resume_due(&mut job)?;
    }
    job.finish(dispositions)
}

/// Processes a waiting event for an operator, whether or not it is due. A failure does not count towards `max_deliver`.
/// The event must be the oldest of its aggregate.
pub(crate) fn retry_now(tx: &Transaction<'_>, inbox: &Inbox, event: WaitingEvent, now: Millis) -> Result<Disposition> {
    if let Some(handler) = inbox.unreachable_handler() {
        return Ok(Disposition::Waiting(Wait::blocked(&handler.to_string())));
    }
    let mut job = ApplyJob { counts_failures: false, ..ApplyJob::new(tx, inbox, "".into(), now)? };
    let disposition = job.resume(event, None)?;
    job.update_counters(std::slice::from_ref(&disposition))?;
    job.finish_copies()?;
    Ok(disposition)
}

/// What the retry of a dead letter has led to.
#[derive(Debug)]
pub(crate) enum LetterOutcome {
    /// The event was processed, or has become a waiting event. The caller closes the dead letter.
    Resolved(Disposition),
    /// Nothing has changed.
    StillDead(Obstacle),
}

/// Why a dead letter stays dead.
#[derive(Debug)]
pub(crate) enum Obstacle {
    NoEvent(DeadLetterCause),
    NoHandler { event_type: String },
    Failed(String),
    Stale,
}

/// Runs the current handler of a dead letter for an operator. A dead letter that holds its aggregate behind an earlier
/// event becomes a waiting event instead, in the same row.
pub(crate) fn retry_dead_letter(
    tx: &Transaction<'_>,
    inbox: &Inbox,
    letter: &StoredMessage,
    now: Millis,
) -> Result<LetterOutcome> {
    const STEP: &str = "retry a dead letter";
    if let Some(handler) = inbox.unreachable_handler() {
        return Err(StoreError::Refused(handler.to_string()));
    }
    let event = match identify(&letter.message) {
        Ok(event) => event,
        Err(cause) => return Ok(LetterOutcome::StillDead(Obstacle::NoEvent(cause))),
    };
    let Some(handler) = inbox.handler(&event.event_type) else {
        return Ok(LetterOutcome::StillDead(Obstacle::NoHandler { event_type: event.event_type.to_string() }));
    };
    tx.execute_batch("SAVEPOINT outboxd_letter").step(STEP)?;
    waiting::move_to_inbox(tx, letter.id, inbox.name())?;
    let origin = Origin::DeadLetter { row: waiting::find_by_dead_letter(tx, letter.id)? };
    let message = without_refill_header(&letter.message);
    let candidate = Candidate::new(&message, &event, origin);
    let mut job = ApplyJob::new(tx, inbox, letter.stream.as_str().into(), now)?;
    let outbox_end = job.outbox_end(origin)?;
    let outcome = job.try_dead_letter(&candidate, &**handler)?;
    job.mark_repeats(&candidate, outbox_end)?;
    job.finish_copies()?;
    // The job restores the enforcement, which must precede a rollback.
    drop(job);
    match &outcome {
        LetterOutcome::Resolved(
            disposition @ (Disposition::Applied | Disposition::Stored | Disposition::Unchanged),
        ) => {
            position::update_counters(tx, &inbox.settings.durable, std::slice::from_ref(disposition), 0)?;
        }
        LetterOutcome::Resolved(_) => {}
        LetterOutcome::StillDead(_) => tx.execute_batch("ROLLBACK TO outboxd_letter").step(STEP)?,
    }
    tx.execute_batch("RELEASE outboxd_letter").step(STEP)?;
    Ok(outcome)
}

impl ApplyJob<'_> {
    fn try_dead_letter(&mut self, candidate: &Candidate<'_>, handler: &dyn Handler) -> Result<LetterOutcome> {
        use LetterOutcome::{Resolved, StillDead};
        let Candidate { message, event, origin, .. } = *candidate;
        // A dead letter that does not hold its aggregate has lost its place, so its handler runs at once.
        let is_holding = origin.row().is_some();
        if is_holding && self.is_behind(candidate)? {
            let disposition = match self.is_duplicate(event)? {
                true => Disposition::Duplicate,
                false => self.defer(candidate, 0, Wait::Behind)?,
            };
            return Ok(Resolved(disposition));
        }
        let is_table = self.inbox.table_target(&event.event_type).is_some();
        Ok(match self.attempt(message, event, handler)? {
            // A table handler knows that the event is obsolete, which another handler only presumes.
            Ok(Disposition::Stale) if !is_table => StillDead(Obstacle::Stale),
            Ok(disposition) => Resolved(disposition),
            Err(HandlerError::LeftOut) => Resolved(Disposition::Skipped),
            Err(HandlerError::NeedsHttpDelivery) => {
                let wait = if self.is_behind(candidate)? { Wait::Behind } else { Wait::Delivery };
                Resolved(self.defer(candidate, 0, wait)?)
            }
            Err(HandlerError::Failed(reason) | HandlerError::Blocked(reason)) => StillDead(Obstacle::Failed(reason)),
            Err(HandlerError::Store(error)) => return Err(error),
        })
    }

    /// Returns the next waiting event to process, and advances the recheck of the blocked events.
    ///
    /// During a recheck, an event that was behind another one follows it at once. Events with a timer wait for the end
    /// of the recheck, so that time does not change which event is first, and therefore blamed for a failure.
    fn next_to_retry(&mut self) -> Result<Option<WaitingEvent>> {
        let inbox = self.inbox.name();
        if let Some(after) = self.result.blocked_after {
            if let Some(released) = waiting::next_due(self.tx, inbox, 0)? {
                return Ok(Some(released));
            }
            let blocked = waiting::next_blocked(self.tx, inbox, after)?;
            self.result.blocked_after = blocked.as_ref().map(|event| event.id);
            if blocked.is_some() {
                return Ok(blocked);
            }
        }
        waiting::next_due(self.tx, inbox, self.now)
    }

    /// Processes a waiting event.
    fn resume(&mut self, event: WaitingEvent, forced_failure: Option<&str>) -> Result<Disposition> {
        self.stream = event.stream.into();
        if event.is_displaced {
            return self.restore(event.id, &event.message, forced_failure);
        }
        let origin = Origin::Waiting { row: event.id, failures: event.failures };
        self.process(&event.message, origin, Attempt::unless_failed(forced_failure))
    }

    /// Tries to write a displaced row back to its table. It never becomes a dead letter, where the row's next event
    /// could not find it.
    fn restore(&mut self, id: i64, message: &InboundMessage, forced_failure: Option<&str>) -> Result<Disposition> {
        let reason = match (identify(message), forced_failure) {
            (_, Some(reason)) => reason.to_owned(),
            (Err(cause), None) => cause.to_string(),
            (Ok(event), None) => {
                let triggers = self.inbox.handler(&event.event_type).is_some_and(|table| table.enforcement().triggers);
                self.enforcement.set(Enforcement { foreign_keys: false, triggers })?;
                match self.run_handler(message, &event, &*self.inbox.restorer)? {
                    Err(HandlerError::Blocked(reason) | HandlerError::Failed(reason)) => reason,
                    _ => return self.remove_row(Some(id)).map(|()| Disposition::Restored),
                }
            }
        };
        let wait = self.recheck(&reason);
        let entry =
            Entry { id: Some(id), inbox: self.inbox.name(), lane: None, stream: &self.stream, message, failures: 0 };
        waiting::upsert(self.tx, &entry, &wait, self.now)?;
        Ok(Disposition::Waiting(wait))
    }
}
