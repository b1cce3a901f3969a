//! Applies batches of inbound messages, writing dedupe records, handler changes and the position in one transaction.
//!
//! # Invariants
//!
//! - A dedupe record and its handler's changes commit together or not at all.
//! - A failed handler leaves no changes behind and does not affect other messages in the batch.
//! - Handler failures are counted only in this module.
//! - Messages are processed in stream order. A batch changes nothing if it belongs to another stream, does not
//!   continue from the recorded position, or shows that the stream has reused a processed sequence.
//! - An event waits as long as an earlier event of its aggregate is waiting.
//! - A waiting event is not skipped for lack of a handler, and an event that blocks its aggregate keeps its content.
//! - An event that returns with a refilled or restored stream has no effect if the consumer has passed it or given it up.
//! - During a [replay], the position does not move.

mod continuity;
mod dead_letters;
pub(crate) mod evidence;
mod progress;
mod replayed;
mod route;
pub mod session;

use std::collections::{BTreeSet, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rusqlite::{Connection, Transaction};

use crate::event::{Millis, time};
use crate::inbound::identity::{DeadLetterCause, InboundEvent, identify};
use crate::inbox::handlers::copier::{CopyNotice, CopyTransaction, Gap};
use crate::inbox::handlers::enforcement::{Enforcement, EnforcementGuard};
use crate::inbox::handlers::inboxes::Inbox;
use crate::inbox::handlers::{Handler, HandlerContext, HandlerError, HttpHandler};
use crate::inbox::rules::admission::{self, Admission, Arrival, LiveFacts, SkipReason, Verdict};
use crate::inbox::rules::fingerprint::{Fingerprint, aggregate_key};
use crate::inbox::rules::passed::PlaceStatus;
use crate::inbox::store::dedupe_records::DedupeRecords;
use crate::inbox::store::earlier_durables::EarlierDurables;
use crate::inbox::store::expiry::ExpiryHorizon;
use crate::inbox::store::replay::{self, Replay};
use crate::inbox::store::skipped::{self, SkippedCounts};
use crate::inbox::store::waiting::{self, WaitState, WaitingEvent, WaitingSummary};
use crate::inbox::store::{dedupe_table, messages, position};
use crate::inbox::types::{Backlog, Disposition, MessageMarker, RECHECK_INTERVAL};
use crate::jetstream::inbound::InboundMessage;
use crate::outbox::{generation, repeats};
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::statements::CachedStatements;
use crate::{limits, suggest, text};
use progress::BatchProgress;
use route::Route;

/// Messages from a stream, in delivery order.
#[derive(Clone, Debug, Default)]
pub struct InboundBatch {
    pub stream: Arc<str>,
    /// The creation time of the stream.
    pub stream_created: Arc<str>,
    /// The stream sequence of the message that was delivered before this batch.
    pub previous_seq: u64,
    /// The timestamp of the last message of the session's previous batch, which may not have been applied.
    pub previous_stored_at: Option<i64>,
    /// Whether the consumer receives every message of the stream. If so, a gap in the sequences means that the stream
    /// dropped messages.
    pub is_unfiltered: bool,
    pub backlog: Backlog,
    pub messages: Arc<Vec<InboundMessage>>,
}

/// The result of a transaction. It is only valid once the transaction has committed.
#[derive(Debug, Default)]
pub struct ApplyResult {
    /// One per message, in order. There are fewer if the transaction ran out of its time budget, or ended a replay.
    pub dispositions: Vec<Disposition>,
    /// The number of messages without a handler, regardless of the `unmatched` setting.
    pub unmatched: u64,
    /// The types of those messages, up to [`limits::INBOX_UNMATCHED_TYPES`].
    pub unmatched_types: BTreeSet<String>,
    /// The first event that changed nothing.
    pub first_stale: Option<StaleEvent>,
    /// The number of messages that were skipped because an [earlier durable](crate::inbox::store::earlier_durables) may have
    /// applied them.
    pub expired: u64,
    pub skipped: SkippedCounts,
    /// The number of messages that the stream dropped before they were delivered.
    pub missed: u64,
    /// The number of dead letters whose content was not stored because of the quota.
    pub emptied: u64,
    /// The aggregate and version of each handled event that has both.
    pub versions: Vec<(String, i64)>,
    /// The waiting events after this transaction.
    pub waiting: WaitingSummary,
    pub copy_notices: Vec<CopyNotice>,
    /// A resync has rows left to check, which [`retry_waiting`] does.
    pub is_sweeping: bool,
    /// The replay that this transaction has completed or interrupted.
    pub ended_replay: Option<Box<Replay>>,
}

/// An event whose handler has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaleEvent {
    pub event_type: String,
    pub event_id: String,
}

/// Applies the messages in `range`.
///
/// If `forced_failure` is set, no handler runs, and it is counted as a failure of each message instead.
///
/// # Errors
/// Returns [`StoreError::Conflict`] if the messages do not continue from the recorded position, and
/// [`StoreError::RolledBack`] if a handler rolled back the whole transaction. Any other error is a database failure
/// that no message caused.
pub fn apply(
    tx: &Transaction<'_>,
    inbox: &Inbox,
    batch: &InboundBatch,
    range: Range<usize>,
    forced_failure: Option<&str>,
    now: Millis,
) -> Result<ApplyResult> {
    let settings = &inbox.settings;
    let recorded = position::read_in_stream(tx, &settings.durable, &batch.stream_created)?;
    let mut job = ApplyJob::new(tx, inbox, Arc::clone(&batch.stream), now)?;
    match job.replay.take().filter(|replay| replay.conflict_with(&settings.durable, &recorded).is_none()) {
        Some(replay) => return job.apply_replayed(replay, batch, range, forced_failure),
        None => inbox.given_up.clear(),
    }
    continuity::check(&settings.durable, &recorded, batch, range.clone())?;
    let mut acked = recorded.acked_seq;
    let last_seq = batch.messages[range.clone()].iter().map(|message| message.stream_seq).max().unwrap_or(0);
    let earlier = EarlierDurables::read(tx, settings, &recorded, last_seq, now)?;
    let dead = position::DeadBeforeUpgrade::read(tx, &settings.durable, &recorded)?;
    let mut dispositions = Vec::with_capacity(range.len());
    let mut progress = BatchProgress::new(tx, &settings.durable, batch, recorded.last_seen);
    for message in &batch.messages[range] {
        let seq = message.stream_seq;
        if seq <= acked {
            dispositions.push(Disposition::Duplicate);
            continue;
        }
        let marker = MessageMarker::of(message);
        let place = progress.judge_places(message)?;
        let facts = LiveFacts {
            earlier_durables: earlier.judge(message),
            has_passed_message: progress.has_passed_message(marker)?,
            has_passed_place: place == PlaceStatus::Passed,
            is_doubtful_and_old: place == PlaceStatus::Doubtful && job.may_have_expired(message)?,
            is_dead_before_upgrade: dead.contains(message),
            has_returned_given_up: progress.has_returned(message)? && job.is_message_given_up(message)?,
        };
        if batch.is_unfiltered && seq - acked > 1 && !facts.has_passed_message {
            job.count_missed(seq - acked - 1)?;
        }
        let is_undone = progress.is_undone(marker)?;
        let outbox_end = is_undone.then(|| generation::highest_seq(tx)).transpose()?;
        let disposition = match admission::decide(Arrival::Live(facts)) {
            Admission::Process | Admission::ProcessAgain => job.process(message, None, forced_failure.map(Err))?,
            Admission::Skip(reason) => {
                job.result.expired += u64::from(reason == SkipReason::Expired);
                Disposition::Duplicate
            }
        };
        if let Some(outbox_end) = outbox_end {
            repeats::mark_emitted_again(tx, outbox_end, now)?;
        }
        if let Verdict::Replace(dead_letter) = facts.earlier_durables
            && !matches!(disposition, Disposition::Skipped | Disposition::Duplicate)
        {
            messages::close(tx, dead_letter, now)?;
        }
        dispositions.push(disposition);
        progress.advance(acked, marker)?;
        acked = seq;
        if job.is_over_budget() {
            break;
        }
    }
    let seen = progress.finish()?;
    position::advance(tx, settings, &batch.stream_created, acked, seen)?;
    job.finish(dispositions)
}

/// The result of a waiting event's HTTP delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompletedDelivery {
    pub id: i64,
    /// The event that the row had. After a restore, its id may name another event.
    pub event: Option<Fingerprint>,
    /// Success, or the reason for the failure. `None` if the event no longer has an HTTP handler, in which case it is
    /// retried with its current handler.
    pub result: Option<std::result::Result<(), String>>,
}

/// Returns the ids of the rows that are ready for HTTP delivery. Use [`message_to_deliver`] to load one.
pub fn awaiting_delivery(conn: &Connection, inbox: &Inbox) -> Result<Vec<i64>> {
    waiting::awaiting_delivery(conn, inbox.name())
}

/// Loads a message for HTTP delivery, with the number of its failures. Returns `None` if it is no longer ready.
pub fn message_to_deliver(conn: &Connection, id: i64) -> Result<Option<(InboundMessage, u32)>> {
    Ok(waiting::get(conn, id)?.filter(|due| due.awaits_delivery).map(|due| (due.message, due.failures)))
}

/// Records the `completed` HTTP deliveries, then retries the waiting events that are due, including those that were
/// just unblocked, and continues the sweeps of resyncs.
///
/// Processes at most `limit` events in total. `forced_failure` and the errors are as for [`apply`].
pub fn retry_waiting(
    tx: &Transaction<'_>,
    inbox: &Inbox,
    completed: &[CompletedDelivery],
    limit: usize,
    forced_failure: Option<&str>,
    now: Millis,
) -> Result<ApplyResult> {
    let mut job = ApplyJob::new(tx, inbox, "".into(), now)?;
    let mut dispositions = Vec::new();
    waiting::clamp_retry_times(tx, inbox.name(), now)?;
    let hold = inbox.settings.block_on_dead;
    // With `block_on_dead` this scans all dead letters, so it only runs when there is no other work.
    let is_idle =
        || -> Result<bool> { Ok(completed.is_empty() && waiting::next_due(tx, inbox.name(), now)?.is_none()) };
    if !hold || is_idle()? {
        waiting::unblock_resolved(tx, inbox.name(), hold)?;
    }
    for CompletedDelivery { id, event, result: outcome } in completed.iter().take(limit) {
        // Another daemon may have processed the row, or a restore may have replaced it or put it behind another one.
        let Some(row) = waiting::get(tx, *id)? else { continue };
        if !row.awaits_delivery || Fingerprint::of_message(&row.message) != *event {
            continue;
        }
        job.stream = row.stream.into();
        let outcome = outcome.as_ref().map(|outcome| outcome.as_ref().copied().map_err(String::as_str));
        dispositions.push(job.process(
            &row.message,
            Some((row.id, row.failures)),
            forced_failure.map(Err).or(outcome),
        )?);
    }
    let mut resume_due = |job: &mut ApplyJob<'_>| -> Result<()> {
        while dispositions.len() < limit
            && !job.is_over_budget()
            && let Some(due) = waiting::next_due(tx, inbox.name(), now)?
        {
            dispositions.push(job.resume(due, forced_failure)?);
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
    let mut job = ApplyJob { counts_failures: false, ..ApplyJob::new(tx, inbox, "".into(), now)? };
    let disposition = job.resume(event, None)?;
    job.update_counters(std::slice::from_ref(&disposition))?;
    job.finish_copies()?;
    Ok(disposition)
}

/// Whether this is the empty message that a stream with `subject_delete_marker_ttl` stores when it removes the last
/// message of a subject.
fn is_delete_marker(message: &InboundMessage) -> bool {
    message.payload.is_empty() && message.headers.iter().any(|(name, _)| name == "Nats-Marker-Reason")
}

/// The work of one transaction for one inbox.
pub(crate) struct ApplyJob<'a> {
    tx: &'a Transaction<'a>,
    inbox: &'a Inbox,
    stream: Arc<str>,
    now: Millis,
    timestamp: String,
    replay: Option<Replay>,
    /// The time of new dedupe records during a replay.
    replay_timestamp: Option<String>,
    started: Instant,
    /// Whether any event is waiting. If not, the check per aggregate is skipped.
    has_waiting: bool,
    /// Whether the application has triggers on the tables that built-in handlers write. `RAISE(FAIL)` in a trigger
    /// keeps the statement's earlier changes.
    has_triggers: bool,
    /// Whether a handler's failure brings its event closer to becoming a dead letter.
    counts_failures: bool,
    enforcement: EnforcementGuard<'a>,
    dedupe: DedupeRecords<'a>,
    /// Whether the inbox has a table handler.
    is_copy: bool,
    copies: Box<dyn CopyTransaction>,
    /// The events that are [listed](crate::inbox::store::given_up::listed) as given up. They are read for the first event that
    /// was published again.
    listed: Option<HashSet<Fingerprint>>,
    /// The counters collected so far. [`Self::finish`] fills in the rest.
    result: ApplyResult,
}

/// Removes the progress handler when dropped, so that it cannot affect the next job even if the handler panics.
struct TimeoutGuard<'a>(&'a Connection);

impl Drop for TimeoutGuard<'_> {
    fn drop(&mut self) {
        // This only fails if SQLite was built without progress handlers, in which case none is installed.
        let _ = self.0.progress_handler(0, None::<fn() -> bool>);
    }
}

/// The result of one attempt to handle an event.
type HandlerResult = std::result::Result<Disposition, HandlerError>;

impl<'a> ApplyJob<'a> {
    pub(crate) fn new(tx: &'a Transaction<'a>, inbox: &'a Inbox, stream: Arc<str>, now: Millis) -> Result<Self> {
        const TRIGGERS: &str = "SELECT EXISTS (SELECT 1 FROM sqlite_master WHERE type = 'trigger'
            AND lower(tbl_name) IN ('processed_events', 'inbox_events', 'assets'))";
        let has_waiting = waiting::exists(tx, inbox.name(), None)?;
        let has_triggers = tx.fetch_one(TRIGGERS, [], |row| row.get(0)).step("check for triggers")?;
        let replay = replay::read_running(tx, &inbox.settings)?;
        let copies = inbox.copier.begin(tx, &inbox.settings)?;
        Ok(Self {
            tx,
            inbox,
            stream,
            now,
            timestamp: time::format_stored(now),
            replay_timestamp: replay.as_ref().map(|replay| time::format_stored(replay.record_time(now))),
            replay,
            started: Instant::now(),
            has_waiting,
            has_triggers,
            counts_failures: true,
            enforcement: EnforcementGuard::new(tx),
            dedupe: DedupeRecords::new(tx),
            is_copy: inbox.settings.is_copy(),
            copies,
            listed: None,
            result: ApplyResult::default(),
        })
    }

    fn record_timestamp(&self) -> &str {
        self.replay_timestamp.as_ref().unwrap_or(&self.timestamp)
    }

    fn may_have_expired(&self, message: &InboundMessage) -> Result<bool> {
        Ok(ExpiryHorizon::read(self.tx, &self.inbox.settings, self.now)?.may_have_expired(message))
    }

    fn is_over_budget(&self) -> bool {
        self.started.elapsed() > limits::INBOX_TRANSACTION_TIME
    }

    fn update_counters(&self, dispositions: &[Disposition]) -> Result<()> {
        let durable = &self.inbox.settings.durable;
        position::update_counters(self.tx, durable, dispositions, self.result.missed)?;
        skipped::add(self.tx, durable, self.result.skipped)
    }

    /// Counts the messages that the stream has dropped before the next one.
    fn count_missed(&mut self, messages: u64) -> Result<()> {
        self.result.missed += messages;
        if self.is_copy { self.copies.note_gap(self.tx, Gap::Dropped) } else { Ok(()) }
    }

    /// Does what the table handlers have left to the end of the transaction.
    pub(crate) fn finish_copies(&self) -> Result<Vec<CopyNotice>> {
        self.copies.finish(self.tx, self.inbox, self.now)
    }

    fn finish(self, dispositions: Vec<Disposition>) -> Result<ApplyResult> {
        self.update_counters(&dispositions)?;
        let copy_notices = self.finish_copies()?;
        let is_sweeping = self.is_copy && self.copies.is_sweeping(self.tx, self.inbox)?;
        let waiting = waiting::summary(self.tx, self.inbox.name())?;
        Ok(ApplyResult { dispositions, waiting, copy_notices, is_sweeping, ..self.result })
    }

    /// Processes a waiting event.
    fn resume(&mut self, event: WaitingEvent, forced_failure: Option<&str>) -> Result<Disposition> {
        self.stream = event.stream.into();
        if event.is_displaced {
            return self.restore(event.id, &event.message, forced_failure);
        }
        let outbox_end = generation::highest_seq(self.tx)?;
        let disposition = self.process(&event.message, Some((event.id, event.failures)), forced_failure.map(Err))?;
        let has_emitted = generation::highest_seq(self.tx)? > outbox_end;
        if has_emitted && self.was_replayed(&event.message)? {
            repeats::mark_emitted_again(self.tx, outbox_end, self.now)?;
        }
        Ok(disposition)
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
                    _ => return waiting::remove(self.tx, id).map(|()| Disposition::Restored),
                }
            }
        };
        let wait = WaitState { retry_at: self.later(RECHECK_INTERVAL), failures: 0, reason, dead_letter: None };
        self.defer(message, Some(id), None, wait)
    }

    /// Returns the time of a retry.
    fn later(&self, after: Duration) -> Option<Millis> {
        Some(self.now.saturating_add(after.as_millis().try_into().unwrap_or(Millis::MAX)))
    }

    /// Processes one message.
    ///
    /// `row` holds the row id and failure count if the message is already waiting. If the result is `known`, from an
    /// HTTP delivery or a forced failure, the handler does not run.
    fn process(
        &mut self,
        message: &InboundMessage,
        row: Option<(i64, u32)>,
        known: Option<std::result::Result<(), &str>>,
    ) -> Result<Disposition> {
        self.process_event(message, identify(message).as_ref(), row, known)
    }

    /// Like [`Self::process`], for a message that has been identified.
    fn process_event(
        &mut self,
        message: &InboundMessage,
        event: std::result::Result<&InboundEvent<'_>, &DeadLetterCause>,
        row: Option<(i64, u32)>,
        known: Option<std::result::Result<(), &str>>,
    ) -> Result<Disposition> {
        let aggregate = event.ok().and_then(aggregate_key);
        let result = match event {
            Err(_) if is_delete_marker(message) => Ok(Disposition::Skipped),
            Err(cause) => Ok(Disposition::Dead(cause.clone())),
            // The application has the event, whatever has become of its handler since.
            Ok(event) if known == Some(Ok(())) => self.attempt(message, event, &HttpHandler { is_delivered: true })?,
            // The original of a refilled event may have been given up while the refill was waiting behind it.
            Ok(event) if row.is_some() && self.is_refill_given_up(message, event)? => Ok(Disposition::Duplicate),
            Ok(event) => match self.route(event, message, row.is_some())? {
                Route::Done(disposition) => Ok(disposition),
                Route::AwaitHandler => Err(HandlerError::Blocked(format!(
                    "no handler for type {:?} any more, so new events of this type are skipped; restore the handler, \
                     or discard the event",
                    event.event_type
                ))),
                Route::Run(_) if row.is_none() && self.must_wait(aggregate.as_deref())? => {
                    // The record may have expired by the time that the event has its turn.
                    if self.dedupe.contains(&self.inbox.dedupe_key(event))? {
                        return Ok(Disposition::Duplicate);
                    }
                    let reason = waiting::BEHIND.to_owned();
                    let wait = WaitState { retry_at: None, failures: 0, reason, dead_letter: None };
                    return self.defer(message, None, aggregate.as_deref(), wait);
                }
                Route::Run(handler) => match known {
                    Some(Err(reason)) => Err(HandlerError::failed(reason)),
                    _ => self.attempt(message, event, &*handler)?.inspect(|disposition| {
                        // A table handler skips the echo of a change that this database has passed on.
                        self.result.skipped.own += u64::from(*disposition == Disposition::Skipped);
                    }),
                },
            },
        };
        let (id, failures) = row.map_or((None, 0), |(id, failures)| (Some(id), failures));
        let outcome = match result {
            Ok(disposition) => Ok(disposition),
            Err(HandlerError::Blocked(reason)) => {
                Err(WaitState { retry_at: self.later(RECHECK_INTERVAL), failures, reason, dead_letter: None })
            }
            Err(HandlerError::Failed(reason)) if !self.counts_failures => {
                Err(WaitState { retry_at: self.later(RECHECK_INTERVAL), failures, reason, dead_letter: None })
            }
            Err(HandlerError::NeedsHttpDelivery) => Err(WaitState {
                retry_at: Some(waiting::AWAITING_DELIVERY),
                failures,
                reason: String::new(),
                dead_letter: None,
            }),
            Err(HandlerError::Failed(reason)) => match self.inbox.settings.retry.after_failure(failures, &reason) {
                Ok(after) => {
                    Err(WaitState { retry_at: self.later(after), failures: failures + 1, reason, dead_letter: None })
                }
                Err(cause) => Ok(Disposition::Dead(cause)),
            },
            Err(HandlerError::LeftOut) => {
                self.result.unmatched += 1;
                self.result.skipped.unmatched += 1;
                Ok(Disposition::Skipped)
            }
            Err(HandlerError::Store(error)) => return Err(error),
        };
        let disposition = match outcome {
            Ok(disposition) => disposition,
            Err(wait) => return self.defer(message, id, aggregate.as_deref(), wait),
        };
        if let Disposition::Dead(cause) = &disposition {
            if let (true, Ok(event), Some(aggregate)) = (self.inbox.settings.block_on_dead, event, &aggregate) {
                return self.hold(message, event, aggregate, (id, failures), cause);
            }
            self.store_dead_letter(message, event.ok(), cause)?;
        }
        if let Some(id) = id {
            waiting::remove(self.tx, id)?;
        }
        if let (Disposition::Stale | Disposition::Unchanged, Ok(event)) = (&disposition, event) {
            self.result.first_stale.get_or_insert_with(|| StaleEvent {
                event_type: event.event_type.to_string(),
                event_id: event.event_id.to_string(),
            });
        }
        let version = event.ok().and_then(|event| event.aggregate_version);
        let has_run = matches!(
            disposition,
            Disposition::Applied | Disposition::Stored | Disposition::Stale | Disposition::Unchanged
        );
        if let (true, Some(aggregate), Some(version)) = (has_run, aggregate, version) {
            self.result.versions.push((aggregate, version));
        }
        Ok(disposition)
    }

    fn must_wait(&self, aggregate: Option<&str>) -> Result<bool> {
        match aggregate {
            Some(aggregate) if self.has_waiting => waiting::exists(self.tx, self.inbox.name(), Some(aggregate)),
            _ => Ok(false),
        }
    }

    fn defer(
        &mut self,
        message: &InboundMessage,
        id: Option<i64>,
        aggregate: Option<&str>,
        wait: WaitState,
    ) -> Result<Disposition> {
        let wait = WaitState { reason: text::sanitize_reason(&wait.reason), ..wait };
        waiting::upsert(self.tx, self.inbox.name(), id, aggregate, (&self.stream, message), &wait, self.now)?;
        self.has_waiting = true;
        Ok(Disposition::Waiting(wait.reason))
    }

    /// Writes the dedupe record and runs the handler, atomically.
    pub(crate) fn attempt(
        &self,
        message: &InboundMessage,
        event: &InboundEvent<'_>,
        handler: &dyn Handler,
    ) -> Result<HandlerResult> {
        self.enforcement.set(handler.enforcement())?;
        let key = self.inbox.dedupe_key(event);
        let needs_savepoint = !handler.is_single_statement() || self.has_triggers;
        if needs_savepoint {
            self.tx.execute_cached("SAVEPOINT outboxd_message", []).step("create the savepoint for a message")?;
        }
        let recorded = self.insert_dedupe_record(&key, event);
        let has_record = recorded.is_ok();
        let result = match recorded {
            Ok(true) => self.run_handler(message, event, handler)?,
            Ok(false) => Ok(Disposition::Duplicate),
            Err(error) => Err(self.blame_dedupe_table(error)?),
        };
        if needs_savepoint {
            if result.is_err() {
                self.tx.execute_cached("ROLLBACK TO outboxd_message", []).step("roll back a message")?;
            }
            self.tx.execute_cached("RELEASE outboxd_message", []).step("release the savepoint for a message")?;
        } else if result.is_err() && has_record {
            // A failed statement rolls itself back, so only the dedupe record has to be removed.
            self.dedupe.delete(&key)?;
        }
        Ok(result)
    }

    /// Lets an event wait if its record was refused by a table that takes no record at all. Returns any other error.
    fn blame_dedupe_table(&self, error: StoreError) -> Result<HandlerError> {
        let is_refused = matches!(error, StoreError::Constraint(_) | StoreError::Sqlite(_)) && !self.tx.is_autocommit();
        let problem = if is_refused { dedupe_table::find_problem(self.tx)? } else { None };
        let Some(problem) = problem else { return Err(error) };
        let doctor = suggest!(Doctor);
        Ok(HandlerError::Blocked(format!(
            "processed_events cannot take the inbox's records: {problem}; run `{doctor}`"
        )))
    }

    fn context<'b>(&'b self, message: &'b InboundMessage) -> HandlerContext<'b> {
        let settings = &self.inbox.settings;
        let now = self.now;
        HandlerContext {
            settings,
            stream: &self.stream,
            message,
            now,
            timestamp: &self.timestamp,
            copies: &*self.copies,
        }
    }

    /// Runs the handler, interrupting its statements after [`limits::HANDLER_TIMEOUT`].
    fn run_handler(
        &self,
        message: &InboundMessage,
        event: &InboundEvent<'_>,
        handler: &dyn Handler,
    ) -> Result<HandlerResult> {
        /// The number of SQLite VM instructions between two clock checks, which take a fraction of a millisecond.
        const STEPS: i32 = 10_000;
        let began = Instant::now();
        let is_timed_out = move || began.elapsed() > limits::HANDLER_TIMEOUT;
        self.tx.progress_handler(STEPS, Some(is_timed_out)).step("set the timeout of a handler")?;
        let guard = TimeoutGuard(self.tx);
        let outcome = handler.apply(self.tx, event, &self.context(message));
        drop(guard);
        let stopped =
            || format!("the handler of type {:?} was stopped after {:?}", event.event_type, limits::HANDLER_TIMEOUT);
        let result = match outcome {
            // A full disk also rolls the transaction back, but the handler is not to blame for that.
            Err(HandlerError::Store(error)) => return Err(error),
            Err(_) if is_timed_out() => Err(HandlerError::Failed(stopped())),
            result => result,
        };
        if self.tx.is_autocommit() {
            // ON CONFLICT ROLLBACK, RAISE(ROLLBACK) or an interrupted write has rolled back the other messages too.
            let rolled_back =
                || format!("the handler of type {:?} rolled the whole transaction back", event.event_type);
            return Err(StoreError::RolledBack(if is_timed_out() { stopped() } else { rolled_back() }));
        }
        Ok(result)
    }

    /// Writes the dedupe record. Returns `false` if the event is a duplicate.
    fn insert_dedupe_record(&self, key: &str, event: &InboundEvent<'_>) -> Result<bool> {
        // The new record is kept even if an older one exists, because the two are equivalent.
        Ok(self.dedupe.insert(key, self.record_timestamp())?
            && !self.dedupe.has_older_format(&self.inbox.settings, event)?)
    }
}

#[cfg(test)]
mod tests;
