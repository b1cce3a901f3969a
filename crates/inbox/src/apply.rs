//! Applies batches of inbound messages, writing dedupe records, handler changes and the position in one transaction.
//!
//! # Invariants
//!
//! - A dedupe record and its handler's changes commit together or not at all.
//! - A failed handler leaves no changes behind and does not affect other messages in the batch.
//! - Messages are processed in stream order. A batch changes nothing if it belongs to another stream, does not
//!   continue from the recorded position, or shows that the stream has reused a processed sequence.
//! - An event waits as long as an earlier event of its aggregate is waiting.
//! - A waiting event is not skipped for lack of a handler, and an event that blocks its aggregate keeps its content.
//! - An event that returns with a refilled or restored stream has no effect if the consumer has passed it or given it up.
//! - During a [replay], the position does not move, and a waiting event does not run before the replay has reached it.

mod attempt;
mod continuity;
mod dead_letters;
mod emits;
pub(crate) mod evidence;
mod process;
mod progress;
mod replayed;
pub mod retries;
mod route;
pub mod session;
pub mod traced;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rusqlite::Transaction;

use crate::handlers::copier::{CopyNotice, CopyTransaction, Gap};
use crate::handlers::enforcement::EnforcementGuard;
use crate::handlers::inboxes::Inbox;
use crate::rules::admission::{self, Admission, Arrival, LiveFacts};
use crate::rules::expiry::ExpiryHorizon;
use crate::rules::passed::PassedStatus;
use crate::store::dedupe_records::DedupeRecords;
use crate::store::given_up::GivenUpEvents;
use crate::store::replay::{self, Replay};
use crate::store::skipped::{self, SkippedCounts};
use crate::store::twin::{TwinCheck, Verdict};
use crate::store::waiting;
use crate::store::waiting::earlier::EarlierWaiting;
use crate::store::waiting::summary::{WaitingChanges, WaitingSummary};
use crate::store::waiting::unreached::Unreached;
use crate::store::{position, record_summary};
use crate::types::{Backlog, Disposition, MessageMarker};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::{Millis, time};
use outboxd_store::outbox::derived_ids;
use outboxd_store::schema;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use process::{Attempt, Origin};
use progress::BatchProgress;
use traced::TracedMessage;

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
    /// Set if the batch has only [listed](Replay::listed_sequences) messages, to the start time of their replay.
    pub listed_by: Option<Millis>,
    pub messages: Arc<Vec<InboundMessage>>,
}

/// The result of a transaction. It is only valid once the transaction has committed.
#[derive(Debug, Default)]
pub struct ApplyResult {
    /// One per message, in order. There are fewer if the transaction ran out of its time budget, ended a replay, or
    /// has met a twin.
    pub dispositions: Vec<Disposition>,
    /// Nothing was done, because the batch [has to wait](crate::consumer::ConsumerJob::awaits_request) for an HTTP request.
    pub awaits_request: bool,
    /// The next message is from another database with the same source, so the inbox has [stopped](crate::store::twin).
    pub has_met_twin: bool,
    /// The number of messages without a handler, regardless of the `unmatched` setting.
    pub unmatched: u64,
    /// The types of those messages, up to [`outboxd_event::limits::INBOX_UNMATCHED_TYPES`].
    pub unmatched_types: BTreeSet<String>,
    /// The first event that changed nothing.
    pub first_stale: Option<StaleEvent>,
    pub skipped: SkippedCounts,
    /// The number of messages that the stream dropped before they were delivered.
    pub missed: u64,
    /// The number of dead letters whose content was not stored because of the quota.
    pub emptied: u64,
    /// The aggregate and version of each handled event that has both.
    pub versions: Vec<(String, i64)>,
    pub waiting_changes: WaitingChanges,
    /// The waiting events after this transaction. The consumer's job fills it in.
    pub waiting: WaitingSummary,
    /// What the blocked events depended on at the start of a retry. The consumer's job fills it in too.
    pub obstacles: Option<Obstacles>,
    /// Where the next retry continues its recheck of the blocked events, if that is unfinished.
    pub blocked_after: Option<i64>,
    /// The time budget of a retry that has used it up, so that more events may be due.
    pub spent_budget: Option<Duration>,
    pub copy_notices: Vec<CopyNotice>,
    /// A resync has rows left to check, which [`retries::retry_waiting`] does.
    pub is_sweeping: bool,
    /// The replay that this transaction has completed or interrupted.
    pub ended_replay: Option<Box<Replay>>,
    /// Empty unless the log level is `trace`.
    pub traced: Vec<TracedMessage>,
}

/// The parts of the database whose change can release a [blocked](crate::types::Wait::Blocked) event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Obstacles {
    pub(crate) schema_cookie: i64,
    pub(crate) first_unreached_seq: Option<u64>,
    /// See [`Copier::sources_digest`](crate::handlers::copier::Copier::sources_digest). `None` unless a copy has
    /// blocked events.
    pub(crate) copy_sources: Option<u64>,
}

/// An event whose handler has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaleEvent {
    pub event_type: String,
    pub event_id: String,
}

/// Applies the messages in `range`, or as many as it can begin within `budget`, which is at least one.
///
/// If `forced_failure` is set, no handler runs, and it is counted as a failure of each message instead.
///
/// # Errors
/// Returns [`Conflict`](outboxd_store::sqlite::error::StoreError::Conflict) if the messages do not continue from the recorded
/// position, and [`RolledBack`](outboxd_store::sqlite::error::StoreError::RolledBack) if a handler rolled back the whole
/// transaction. Any other error is a database failure that no message caused.
pub fn apply(
    tx: &Transaction<'_>,
    inbox: &Inbox,
    batch: &InboundBatch,
    range: Range<usize>,
    forced_failure: Option<&str>,
    now: Millis,
    budget: Duration,
) -> Result<ApplyResult> {
    let settings = &inbox.settings;
    let attempt = Attempt::unless_failed(forced_failure);
    let recorded = position::read_in_stream(tx, &settings.durable, &batch.stream_created)?;
    let mut job = ApplyJob::new(tx, inbox, Arc::clone(&batch.stream), now)?;
    let replay = job.replay.take().filter(|replay| replay.conflict_with(&settings.durable, &recorded).is_none());
    continuity::check_listed(&settings.durable, replay.as_ref(), batch)?;
    match replay {
        Some(replay) => return job.apply_replayed(replay, batch, range, attempt, budget),
        None => inbox.clear_replay_indexes(),
    }
    continuity::check(&settings.durable, &recorded, batch, range.clone())?;
    let mut acked = recorded.acked_seq;
    let last_seq = batch.messages[range.clone()].iter().map(|message| message.stream_seq).max().unwrap_or(0);
    let dead = position::DeadBeforeUpgrade::read(tx, &settings.durable, &recorded)?;
    let mut dispositions = Vec::with_capacity(range.len());
    let mut progress = BatchProgress::read(tx, &settings.durable, batch, recorded.last_seen)?;
    let mut earlier_rows = EarlierWaiting::new(inbox.name(), &batch.stream, acked + 1..=last_seq);
    let twin_check = TwinCheck::read(tx, settings, &batch.stream_created, batch.backlog)?;
    for message in &batch.messages[range] {
        let seq = message.stream_seq;
        if seq <= acked {
            job.trace(message, &Disposition::Duplicate);
            dispositions.push(Disposition::Duplicate);
            continue;
        }
        let verdict = twin_check.examine(message, acked, progress.last_seen())?;
        if verdict == Verdict::Stop {
            job.result.has_met_twin = true;
            break;
        }
        let marker = MessageMarker::of(message);
        let status = progress.location_status(message);
        let may_have_seen = progress.may_have_seen(marker);
        let is_uncertain = status == PassedStatus::Uncertain || may_have_seen;
        let may_wait = job.has_waiting && (may_have_seen || progress.precedes_stream_change(message));
        let facts = LiveFacts {
            has_passed_message: progress.has_passed_message(marker),
            has_passed_location: status == PassedStatus::Passed || progress.has_passed_original(message),
            is_uncertain_and_old: is_uncertain && job.may_have_expired(message)?,
            is_left_out: progress.is_left_out(message)?,
            is_already_waiting: may_wait && earlier_rows.contains(tx, message)?,
            is_dead_before_upgrade: dead.contains(message),
            has_returned_given_up: progress.has_returned(message) && job.is_message_given_up(message)?,
        };
        let reached = acked.max(progress.reached_before_rollback());
        if batch.is_unfiltered && seq > reached + 1 && !facts.has_passed_message {
            job.count_missed(seq - reached - 1)?;
        }
        let origin = Origin::Stream { is_undone: progress.is_undone(marker) };
        let disposition = match admission::decide(Arrival::Live(facts)) {
            _ if verdict != Verdict::Process => {
                job.result.skipped.own += u64::from(verdict == Verdict::SkipAsOwn);
                job.trace(message, &Disposition::Skipped);
                Disposition::Skipped
            }
            Admission::Process | Admission::ProcessAgain => job.process(message, origin, attempt)?,
            Admission::Skip(_) => {
                job.trace(message, &Disposition::Duplicate);
                Disposition::Duplicate
            }
        };
        if disposition == Disposition::Skipped {
            progress.note_skipped(marker);
        }
        dispositions.push(disposition);
        progress.advance(acked, marker);
        acked = seq;
        if job.has_spent(budget) {
            break;
        }
    }
    let seen = progress.finish()?;
    position::advance(tx, settings, &batch.stream_created, acked, seen)?;
    job.finish(dispositions)
}

/// The work of one transaction for one inbox.
struct ApplyJob<'a> {
    tx: &'a Transaction<'a>,
    inbox: &'a Inbox,
    stream: Arc<str>,
    now: Millis,
    timestamp: String,
    replay: Option<Replay>,
    /// The sequences of the waiting events that have to wait for the replay.
    unreached: Option<Unreached>,
    /// The time of new dedupe records during a replay.
    replay_timestamp: Option<String>,
    started: Instant,
    schema_cookie: i64,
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
    /// The events that were given up. They are read for the first event that has returned.
    listed: Option<GivenUpEvents>,
    /// The counters collected so far. [`Self::finish`] fills in the rest.
    result: ApplyResult,
}

impl<'a> ApplyJob<'a> {
    fn new(tx: &'a Transaction<'a>, inbox: &'a Inbox, stream: Arc<str>, now: Millis) -> Result<Self> {
        const TRIGGERS: &str = "SELECT EXISTS (SELECT 1 FROM sqlite_master WHERE type = 'trigger'
            AND lower(tbl_name) IN ('processed_events', 'inbox_events', 'assets'))";
        derived_ids::prepare(tx)?;
        let has_waiting = waiting::exists(tx, inbox.name())?;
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
            unreached: replay.as_ref().and_then(Replay::unreached),
            replay,
            started: Instant::now(),
            schema_cookie: schema::cookie(tx)?,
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
        let settings = &self.inbox.settings;
        let pruned_until = record_summary::pruned_until(self.tx, settings, self.now)?;
        let horizon = ExpiryHorizon::for_uncertain_location(Some(pruned_until), settings.dedupe_retention, self.now);
        Ok(horizon.may_have_expired(message))
    }

    fn has_spent(&self, budget: Duration) -> bool {
        self.started.elapsed() > budget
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
    fn finish_copies(&self) -> Result<Vec<CopyNotice>> {
        self.copies.finish(self.tx, self.inbox, self.now)
    }

    fn finish(self, dispositions: Vec<Disposition>) -> Result<ApplyResult> {
        self.update_counters(&dispositions)?;
        let copy_notices = self.finish_copies()?;
        let is_sweeping = self.is_copy && self.copies.is_sweeping(self.tx, self.inbox)?;
        Ok(ApplyResult { dispositions, copy_notices, is_sweeping, ..self.result })
    }
}
