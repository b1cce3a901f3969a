//! Takes one event from its arrival to its disposition. The first row that applies is the result:
//!
//! | the event | result |
//! |---|---|
//! | has been accepted over HTTP | its dedupe record is written |
//! | waits, and a replay has yet to reach it | it goes on waiting |
//! | is a waiting refill of an event that was given up | a duplicate |
//! | has no handler, or is an own event | as its [route](super::route) says |
//! | is behind an earlier event of its aggregate | it waits, unless it is a duplicate |
//! | any other | its handler runs. After a failure, it waits or becomes a dead letter |

use super::attempt::HandlerResult;
use super::route::Route;
use super::{ApplyJob, StaleEvent};
use crate::handlers::{HandlerError, HttpHandler};
use crate::rules::fingerprint::aggregate_key;
use crate::store::waiting::unreached::Unreached;
use crate::store::waiting::{self, Entry};
use crate::types::{Disposition, RECHECK_INTERVAL, Wait};
use outboxd_event::inbound::identity::{DeadLetterCause, InboundEvent, identify};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_store::sqlite::error::Result;

/// Where an event comes from.
#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    /// With `is_undone`, a restore of the database has undone whatever the message had led to.
    Stream { is_undone: bool },
    /// An event that `was_stored` has been waiting, or a dead letter. It keeps a `row` that the replay has passed.
    Replay { is_again: bool, was_stored: bool, row: Option<i64> },
    /// A row of the waiting table.
    Waiting { row: i64, failures: u32 },
    /// An operator's retry of a dead letter, which has a `row` if it holds its aggregate.
    DeadLetter { row: Option<i64> },
}

impl Origin {
    /// Returns the event's row in the waiting table.
    pub(super) fn row(self) -> Option<i64> {
        match self {
            Self::Stream { .. } => None,
            Self::Waiting { row, .. } => Some(row),
            Self::Replay { row, .. } | Self::DeadLetter { row } => row,
        }
    }

    /// Returns the failures that count towards `max_deliver` so far.
    pub(super) fn failures(self) -> u32 {
        match self {
            Self::Waiting { failures, .. } => failures,
            Self::Stream { .. } | Self::Replay { .. } | Self::DeadLetter { .. } => 0,
        }
    }
}

/// Whether the handler has to run, or its result is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attempt<'a> {
    Run,
    /// The application has accepted the event over HTTP.
    Delivered,
    /// The application has refused the event, or the event has made a transaction fail.
    Failed(&'a str),
}

impl<'a> Attempt<'a> {
    pub(super) fn unless_failed(failure: Option<&'a str>) -> Self {
        failure.map_or(Self::Run, Self::Failed)
    }
}

/// An identified event that may go to a handler.
pub(super) struct Candidate<'a> {
    pub message: &'a InboundMessage,
    pub event: &'a InboundEvent<'a>,
    pub aggregate: Option<String>,
    pub origin: Origin,
}

impl<'a> Candidate<'a> {
    pub(super) fn new(message: &'a InboundMessage, event: &'a InboundEvent<'a>, origin: Origin) -> Self {
        Self { message, event, aggregate: aggregate_key(event), origin }
    }
}

/// What has to be stored after an attempt.
enum AttemptOutcome {
    Done(Disposition),
    Wait(Wait),
    /// The event waits, and has used up an attempt.
    Failed(Wait),
}

/// Whether this is the empty message that a stream with `subject_delete_marker_ttl` stores when it removes the last
/// message of a subject.
fn is_delete_marker(message: &InboundMessage) -> bool {
    message.payload.is_empty() && message.headers.iter().any(|(name, _)| name == "Nats-Marker-Reason")
}

impl ApplyJob<'_> {
    /// Processes one message.
    pub(super) fn process(
        &mut self,
        message: &InboundMessage,
        origin: Origin,
        attempt: Attempt<'_>,
    ) -> Result<Disposition> {
        match &identify(message) {
            Ok(event) => self.process_event(Candidate::new(message, event, origin), attempt),
            Err(cause) => self.reject(message, origin, cause).inspect(|disposition| self.trace(message, disposition)),
        }
    }

    /// Like [`Self::process`], for a message that has been identified.
    pub(super) fn process_event(&mut self, mut candidate: Candidate<'_>, attempt: Attempt<'_>) -> Result<Disposition> {
        let outbox_end = self.outbox_end(candidate.origin)?;
        let failures = candidate.origin.failures();
        let disposition = match self.try_event(&candidate, attempt)? {
            AttemptOutcome::Done(disposition) => self.conclude(&mut candidate, disposition)?,
            AttemptOutcome::Wait(wait) => self.defer(&candidate, failures, wait)?,
            AttemptOutcome::Failed(wait) => self.defer(&candidate, failures + 1, wait)?,
        };
        self.mark_repeats(&candidate, outbox_end)?;
        self.trace(candidate.message, &disposition);
        Ok(disposition)
    }

    /// Disposes of a message that is no event.
    fn reject(&mut self, message: &InboundMessage, origin: Origin, cause: &DeadLetterCause) -> Result<Disposition> {
        self.remove_row(origin.row())?;
        if is_delete_marker(message) {
            return Ok(Disposition::Skipped);
        }
        self.store_dead_letter(message, None, cause)?;
        Ok(Disposition::Dead(cause.clone()))
    }

    fn try_event(&mut self, candidate: &Candidate<'_>, attempt: Attempt<'_>) -> Result<AttemptOutcome> {
        let Candidate { message, event, origin, .. } = *candidate;
        if attempt == Attempt::Delivered {
            // The application has the event, whatever has become of its handler since.
            let result = self.attempt(message, event, &HttpHandler { is_delivered: true })?;
            return self.judge(result, origin);
        }
        if matches!(origin, Origin::Waiting { .. }) && self.is_unreached(message.stream_seq) {
            return Ok(AttemptOutcome::Wait(Wait::blocked("a replay has yet to reach this event")));
        }
        let is_waiting = origin.row().is_some();
        // The original of a refilled event may have been given up while the refill was waiting behind it.
        if is_waiting && self.is_refill_given_up(message, event)? {
            return Ok(AttemptOutcome::Done(Disposition::Duplicate));
        }
        let handler = match self.route(event, message, is_waiting)? {
            Route::Run(handler) => handler,
            Route::Done(disposition) => return Ok(AttemptOutcome::Done(disposition)),
            Route::AwaitHandler => {
                let reason = format!(
                    "no handler for type {:?} any more, so new events of this type are skipped; restore the handler, \
                     or discard the event",
                    event.event_type
                );
                return Ok(AttemptOutcome::Wait(Wait::blocked(&reason)));
            }
        };
        if self.is_behind(candidate)? {
            let is_duplicate = self.is_duplicate(event)?;
            return Ok(if is_duplicate {
                AttemptOutcome::Done(Disposition::Duplicate)
            } else {
                AttemptOutcome::Wait(Wait::Behind)
            });
        }
        let result = match attempt {
            Attempt::Failed(reason) => Err(HandlerError::failed(reason)),
            Attempt::Run | Attempt::Delivered => self.attempt(message, event, &*handler)?,
        };
        self.judge(result, origin)
    }

    /// Returns whether an earlier event of the aggregate waits or holds it. This is the inbox's only check of order.
    pub(super) fn is_behind(&self, candidate: &Candidate<'_>) -> Result<bool> {
        let Some(lane) = &candidate.aggregate else { return Ok(false) };
        if !self.has_waiting {
            return Ok(false);
        }
        match self.rows_to_pass(candidate.origin) {
            Some(unreached) => unreached.has_passed_row(self.tx, self.inbox.name(), lane),
            None => waiting::has_earlier(self.tx, self.inbox.name(), lane, candidate.origin.row()),
        }
    }

    pub(super) fn is_unreached(&self, stream_seq: u64) -> bool {
        self.unreached.as_ref().is_some_and(|unreached| unreached.contains(stream_seq))
    }

    /// Returns the waiting events that come after an event without a row. Only a replayed event has any.
    fn rows_to_pass(&self, origin: Origin) -> Option<&Unreached> {
        match origin {
            Origin::Replay { row: None, .. } => self.unreached.as_ref(),
            _ => None,
        }
    }

    /// Checks the record of an event that is about to wait, because the record may expire before the event's turn.
    pub(super) fn is_duplicate(&self, event: &InboundEvent<'_>) -> Result<bool> {
        self.dedupe.contains(&self.inbox.dedupe_key(event))
    }

    /// Decides what follows from a handler's result. Failures are counted only here.
    fn judge(&mut self, result: HandlerResult, origin: Origin) -> Result<AttemptOutcome> {
        Ok(match result {
            Ok(disposition) => {
                // A table handler skips the echo of a change that this database has passed on.
                self.result.skipped.own += u64::from(disposition == Disposition::Skipped);
                AttemptOutcome::Done(disposition)
            }
            Err(HandlerError::Blocked(reason)) => AttemptOutcome::Wait(Wait::blocked(&reason)),
            Err(HandlerError::Failed(reason)) if !self.counts_failures => AttemptOutcome::Wait(self.recheck(&reason)),
            Err(HandlerError::Failed(reason)) => {
                match self.inbox.settings.retry.after_failure(origin.failures(), &reason) {
                    Ok(delay) => AttemptOutcome::Failed(Wait::retry(self.now, delay, &reason)),
                    Err(cause) => AttemptOutcome::Done(Disposition::Dead(cause)),
                }
            }
            Err(HandlerError::NeedsHttpDelivery) => AttemptOutcome::Wait(Wait::Delivery),
            Err(HandlerError::LeftOut) => {
                self.result.unmatched += 1;
                self.result.skipped.unmatched += 1;
                AttemptOutcome::Done(Disposition::Skipped)
            }
            Err(HandlerError::Store(error)) => return Err(error),
        })
    }

    /// Returns the wait after a failure that does not count.
    pub(super) fn recheck(&self, reason: &str) -> Wait {
        Wait::retry(self.now, RECHECK_INTERVAL, reason)
    }

    /// Stores an event in the waiting table.
    pub(super) fn defer(&mut self, candidate: &Candidate<'_>, failures: u32, wait: Wait) -> Result<Disposition> {
        let reserved_id = match (self.rows_to_pass(candidate.origin), &candidate.aggregate) {
            (Some(unreached), Some(lane)) => unreached.make_room(self.tx, self.inbox.name(), lane)?,
            _ => None,
        };
        let entry = Entry {
            id: candidate.origin.row().or(reserved_id),
            inbox: self.inbox.name(),
            lane: candidate.aggregate.as_deref(),
            stream: &self.stream,
            message: candidate.message,
            failures,
        };
        let row = waiting::upsert(self.tx, &entry, &wait, self.now)?;
        self.has_waiting = true;
        let changes = &mut self.result.waiting_changes;
        changes.has_used_reserved_ids |= reserved_id.is_some();
        match &wait {
            Wait::Delivery => changes.ready_for_delivery.push(row),
            Wait::Held { reason, .. } => changes.held_reason = Some(reason.clone()),
            Wait::Behind | Wait::Retry { .. } | Wait::Blocked { .. } => {}
        }
        Ok(Disposition::Waiting(wait))
    }

    /// Records that an event gets no further attempt.
    fn conclude(&mut self, candidate: &mut Candidate<'_>, disposition: Disposition) -> Result<Disposition> {
        use Disposition::{Applied, Dead, Stale, Stored, Unchanged};
        let event = candidate.event;
        if let Dead(cause) = &disposition {
            if candidate.aggregate.is_some() && self.should_hold(event, cause) {
                return self.hold(candidate, cause);
            }
            self.store_dead_letter(candidate.message, Some(event), cause)?;
        }
        self.remove_row(candidate.origin.row())?;
        if matches!(disposition, Stale | Unchanged) {
            self.result.first_stale.get_or_insert_with(|| StaleEvent {
                event_type: event.event_type.to_string(),
                event_id: event.event_id.to_string(),
            });
        }
        if matches!(disposition, Applied | Stored | Stale | Unchanged) {
            self.result.versions.extend(candidate.aggregate.take().zip(event.aggregate_version));
        }
        Ok(disposition)
    }

    pub(super) fn remove_row(&mut self, row: Option<i64>) -> Result<()> {
        if let Some(row) = row {
            self.result.waiting_changes.removed.extend(waiting::remove(self.tx, row)?);
        }
        Ok(())
    }
}
