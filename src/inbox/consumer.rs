//! The consumer actor, which applies inbound messages to the database.
//!
//! The consumer receives batches from its [`MessageSource`], submits them to the writer one at a time, and acknowledges
//! them after the commit. Between batches it retries the events that wait in the database. Events with `apply = "http"`
//! wait there until the application has accepted them (see [`http_delivery`]).
//!
//! Only the leader consumes, and a standby subscribes when it takes over. If two daemons briefly overlap, the position
//! fences them: a batch changes nothing unless it continues from the recorded position.
//!
//! # Failures
//!
//! The message handler never blocks. If the database is locked or full, the batch is retried with backoff. The consumer
//! keeps its receipt meanwhile, so the source extends the ack deadline and pulls nothing more. The same backpressure
//! applies while too many events are waiting.
//!
//! If a healthy database rejects a whole batch, its messages are written one at a time, and the failure is counted
//! against the message that is rejected again.
//!
//! All in-memory state can be lost at any time, because a new session starts from the position in the database.

mod copy_notices;
mod http_delivery;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use ractor::{Actor, ActorRef, RpcReplyPort};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::database::writer::JobKind;
use crate::database::{ActorResult, DatabaseContext, forward_changes};
use crate::limits;
use crate::ports::{Delivery, DeliveryReceipt, DeliverySink, InboxSubscription, MessageSource};
use crate::telemetry::heartbeat::Heartbeat;
use crate::telemetry::shared_status::ConsumerStatus;
pub(crate) use http_delivery::DeliveryAttempt;
use http_delivery::HttpDeliveries;
use outboxd_core::event::Millis;
use outboxd_core::inbound::identity::DeadLetterCause;
use outboxd_core::inbox::apply::{self, ApplyResult, InboundBatch};
use outboxd_core::inbox::inboxes::Inbox;
use outboxd_core::inbox::position;
use outboxd_core::inbox::types::{Disposition, InboxPosition, RECHECK_INTERVAL};
use outboxd_core::inbox::version_tracker::VersionTracker;
use outboxd_core::inbox::waiting::WaitingSummary;
use outboxd_core::sqlite::error::{Result, StoreError, chain};
use outboxd_core::sqlite::writes::pacer::Pacer;
use outboxd_core::{capture, suggest};

/// The delay before a failed batch is retried. It doubles up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// The minimum time between two retries of waiting events, which lets a new batch in between.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// The same after a retry in which no event made progress.
const IDLE_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Describes the effect of too many waiting events, for the log and the status.
const BACKPRESSURE_NOTE: &str = "nothing more is taken from the stream until half of the waiting events are processed";

/// The maximum number of waiting events retried in one transaction.
const RETRY_BATCH: usize = 256;

/// How many writer crashes are tolerated before the batch is assumed to cause them. A crashed writer is restarted, but
/// a job that panics would crash it every time.
const MAX_WRITER_CRASHES: u32 = 3;

/// The messages that the consumer handles.
#[derive(Debug)]
pub enum ConsumerMsg {
    /// This daemon has become, or is no longer, the leader.
    Leadership(bool),
    /// A batch from the source.
    Inbound(Box<Delivery>),
    /// The writer's result for the current batch.
    BatchWritten(Result<ApplyResult>),
    /// The writer's result for a retry of waiting events, with the number of HTTP delivery results that it included.
    WaitingRetried(usize, Result<ApplyResult>),
    /// The backoff after a failed write has elapsed.
    RetryWrite,
    /// A waiting event may be due.
    Wake,
    /// An operator has retried or discarded a dead letter.
    WaitingChanged,
    /// The ids of rows that are ready for HTTP delivery.
    Prefetched(Result<Vec<i64>>),
    /// The HTTP delivery of a row has finished.
    DeliveryFinished(i64, DeliveryAttempt),
    /// Reads the recorded position at the start of a session.
    ReadPosition(RpcReplyPort<Result<Option<InboxPosition>, String>>),
    /// Overwrites the recorded position.
    ResetPosition(InboxPosition, RpcReplyPort<Result<(), String>>),
    /// The stream no longer has the message after the recorded position.
    StreamLoss,
    /// Replaces the settings and handlers for subsequent batches.
    Reconfigure(Arc<Inbox>),
    /// Stops pulling, and replies once everything in flight has been applied and acknowledged.
    Quiesce(RpcReplyPort<()>),
}

/// The arguments for spawning a [`Consumer`].
#[derive(Clone)]
pub struct ConsumerArgs {
    pub context: DatabaseContext,
    pub source: Arc<dyn MessageSource>,
    pub inbox: Arc<Inbox>,
    /// Whether this daemon is the leader.
    pub is_leader: watch::Receiver<bool>,
}

/// The actor that consumes one inbox.
pub struct Consumer;

/// The batch that is being applied.
#[derive(Debug)]
struct ActiveBatch {
    batch: InboundBatch,
    receipt: DeliveryReceipt,
    /// One for each message that has been committed so far.
    dispositions: Vec<Disposition>,
    /// The database rejected the batch, so the remaining messages are written one at a time.
    one_by_one: bool,
    /// The error with which the next message was rejected on its own. The next write records it as that message's
    /// failure.
    forced_failure: Option<String>,
    /// The index of the last message that was given a forced failure. If the same one is rejected again, the database
    /// cannot even record the failure.
    last_failed_index: Option<usize>,
    crashes: u32,
}

/// How many waiting events are retried per transaction.
#[derive(Clone, Debug, Default)]
enum RetryMode {
    #[default]
    Batch,
    /// A batch was rejected, so events are retried singly to find the cause.
    Single,
    /// Records `reason` as a failure of the next event: the first completed delivery if `posted`, and otherwise the
    /// first event that is due.
    FailNext { reason: String, posted: bool },
}

/// When and how waiting events are retried.
#[derive(Debug, Default)]
struct RetrySchedule {
    /// The time of the next retry, or `None` if no event is waiting.
    next_at: Option<Instant>,
    not_before: Option<Instant>,
    timer: Option<AbortHandle>,
    /// A retry has been submitted to the writer.
    is_in_progress: bool,
    /// The last retry failed, so completed deliveries also wait until `next_at`.
    has_failed: bool,
    mode: RetryMode,
    /// When the last retry was submitted.
    submitted_at: Option<Instant>,
    /// Paces the retries that continue a sweep.
    sweep_pacer: Pacer,
}

impl RetrySchedule {
    /// Returns the minimum time between a retry with this result and the next one.
    fn pause_after(&mut self, applied: &ApplyResult) -> Duration {
        if applied.is_sweeping {
            let held = self.submitted_at.map_or(Duration::ZERO, |at| at.elapsed());
            return self.sweep_pacer.pause_after(held).max(RETRY_INTERVAL);
        }
        let made_progress =
            applied.dispositions.iter().any(|disposition| !matches!(disposition, Disposition::Waiting(_)));
        if made_progress { RETRY_INTERVAL } else { IDLE_RETRY_INTERVAL }
    }
}

/// The state of a [`Consumer`].
pub struct ConsumerState {
    args: ConsumerArgs,
    myself: ActorRef<ConsumerMsg>,
    heartbeat: Heartbeat,
    subscription: Option<Box<dyn InboxSubscription>>,
    queue: VecDeque<Delivery>,
    current: Option<ActiveBatch>,
    retries: RetrySchedule,
    http: HttpDeliveries,
    /// The waiting events as of the last commit.
    waiting: WaitingSummary,
    versions: VersionTracker,
    /// Too many events are waiting, so no new batch is applied.
    is_full: bool,
    backoff: Duration,
}

impl Actor for Consumer {
    type Msg = ConsumerMsg;
    type State = ConsumerState;
    type Arguments = ConsumerArgs;

    async fn pre_start(&self, myself: ActorRef<ConsumerMsg>, args: ConsumerArgs) -> ActorResult<ConsumerState> {
        // Each inbox has its own heartbeat.
        let heartbeat = args
            .context
            .shared_status
            .loops()
            .register(&format!("consumer {}", args.inbox.settings.durable), limits::STALL);
        heartbeat.set_idle();
        tokio::spawn(forward_changes(args.is_leader.clone(), myself.clone(), |is_leader| {
            ConsumerMsg::Leadership(*is_leader)
        }));
        Ok(ConsumerState {
            args,
            myself,
            heartbeat,
            subscription: None,
            queue: VecDeque::new(),
            current: None,
            retries: RetrySchedule::default(),
            http: HttpDeliveries::default(),
            waiting: WaitingSummary::default(),
            versions: VersionTracker::default(),
            is_full: false,
            backoff: INITIAL_BACKOFF,
        })
    }

    async fn handle(&self, _: ActorRef<ConsumerMsg>, message: ConsumerMsg, state: &mut ConsumerState) -> ActorResult {
        state.heartbeat.beat();
        match message {
            ConsumerMsg::Leadership(is_leader) => state.set_leader(is_leader),
            ConsumerMsg::Inbound(delivery) => state.queue.push_back(*delivery),
            ConsumerMsg::BatchWritten(Ok(applied)) => state.on_batch_written(applied),
            ConsumerMsg::BatchWritten(Err(error)) => state.on_write_failed(&error),
            ConsumerMsg::WaitingRetried(posted, result) => state.on_waiting_retried(posted, result),
            ConsumerMsg::RetryWrite => state.write_batch(),
            // Due work is started below, after every message.
            ConsumerMsg::Wake => {}
            ConsumerMsg::WaitingChanged => state.retries.next_at = Some(Instant::now()),
            ConsumerMsg::Prefetched(result) => state.on_prefetched(result),
            ConsumerMsg::DeliveryFinished(id, attempt) => state.on_delivery_finished(id, attempt),
            ConsumerMsg::ReadPosition(reply) => state.read_position(reply),
            ConsumerMsg::ResetPosition(position, reply) => state.reset_position(position, reply),
            ConsumerMsg::StreamLoss => state.record_loss(),
            ConsumerMsg::Reconfigure(inbox) => state.args.inbox = inbox,
            ConsumerMsg::Quiesce(reply) => state.quiesce(reply),
        }
        state.submit_next();
        state.start_deliveries();
        state.http.notify_if_drained();
        state.heartbeat.set_idle();
        Ok(())
    }

    async fn post_stop(&self, _: ActorRef<ConsumerMsg>, state: &mut ConsumerState) -> ActorResult {
        // Unregister the heartbeat, so that a clean stop is not reported as a stall.
        state.heartbeat.deregister();
        Ok(())
    }
}

/// Whether a batch is small and the inbox has caught up with the stream, so that delaying it costs no throughput.
fn is_low_traffic(batch: &InboundBatch, now: Millis) -> bool {
    const FEW: usize = 128;
    const RECENT_MILLIS: u64 = 1_000;
    let is_recent = batch.messages.last().is_some_and(|last| now.abs_diff(last.stored_at / 1_000_000) < RECENT_MILLIS);
    batch.messages.len() < FEW && is_recent
}

impl ConsumerState {
    fn set_leader(&mut self, is_leader: bool) {
        if !is_leader {
            self.subscription = None;
            self.queue.clear();
            self.http.reset();
            return self
                .args
                .context
                .shared_status
                .update_inbox(&self.args.inbox.settings.durable, ConsumerStatus::stand_by);
        }
        if self.subscription.is_none() {
            self.subscription = Some(self.args.source.subscribe(Arc::new(ConsumerSink(self.myself.clone()))));
            self.retries.next_at = Some(Instant::now());
            self.http.expect_more();
        }
    }

    fn read_position(&self, reply: RpcReplyPort<Result<Option<InboxPosition>, String>>) {
        let store = self.args.context.store.clone();
        let inbox = Arc::clone(&self.args.inbox);
        tokio::spawn(async move {
            let result = store.read(move |conn| position::read(conn, &inbox.settings.durable)).await;
            // The session may have ended.
            let _ = reply.send(result.map_err(|error| chain(&error)));
        });
    }

    fn reset_position(&self, position: InboxPosition, reply: RpcReplyPort<Result<(), String>>) {
        let writer = self.args.context.writer.clone();
        let inbox = Arc::clone(&self.args.inbox);
        tokio::spawn(async move {
            let job = move |tx: &rusqlite::Transaction<'_>| position::reset(tx, &inbox, &position);
            let written = writer.write(JobKind::Apply, job).await;
            let _ = reply.send(written.map_err(|error| chain(&error)));
        });
    }

    /// If this write fails, the next message still shows the loss.
    fn record_loss(&self) {
        let writer = self.args.context.writer.clone();
        let inbox = Arc::clone(&self.args.inbox);
        if inbox.settings.is_copy() {
            let job = move |tx: &rusqlite::Transaction<'_>| position::record_loss(tx, &inbox);
            tokio::spawn(async move { writer.write(JobKind::Apply, job).await });
        }
    }

    /// Submits the next piece of work, unless the writer already has one from this consumer.
    fn submit_next(&mut self) {
        let is_active = self.subscription.is_some() || self.http.is_draining();
        if self.current.is_some() || self.retries.is_in_progress || !is_active {
            return;
        }
        if self.retries.next_at.is_some_and(|at| at <= Instant::now()) || self.can_record_deliveries() {
            return self.retry_waiting();
        }
        if self.is_full {
            return;
        }
        let Some(delivery) = self.queue.pop_front() else { return };
        let Delivery { stream, stream_created, previous_seq, unfiltered, messages, receipt } = delivery;
        self.current = Some(ActiveBatch {
            receipt,
            dispositions: Vec::with_capacity(messages.len()),
            batch: InboundBatch {
                stream,
                stream_created,
                previous_seq,
                is_unfiltered: unfiltered,
                messages: Arc::new(messages),
            },
            one_by_one: false,
            forced_failure: None,
            last_failed_index: None,
            crashes: 0,
        });
        self.write_batch();
    }

    /// Returns whether completed HTTP deliveries should be recorded now. They are recorded immediately, except that
    /// queued batches get a turn in between.
    fn can_record_deliveries(&self) -> bool {
        let is_idle = self.queue.is_empty() || self.is_full;
        let is_next = || self.retries.not_before.is_none_or(|at| at <= Instant::now());
        !self.http.completed.is_empty() && !self.retries.has_failed && (is_idle || is_next())
    }

    /// Submits the next part of the current batch to the writer.
    fn write_batch(&mut self) {
        let Some(current) = &mut self.current else { return };
        let batch = current.batch.clone();
        let blame = current.forced_failure.take();
        let start = current.dispositions.len();
        let end = if current.one_by_one { start + 1 } else { batch.messages.len() };
        let is_first_part = start == 0 && !current.one_by_one;
        // Delaying the commit would also delay the results of HTTP deliveries.
        let may_wait = is_first_part && self.queue.is_empty() && !self.args.inbox.has_http_handler();
        let kind = if may_wait && is_low_traffic(&batch, self.args.context.clock.now()) {
            JobKind::ApplyFew
        } else {
            JobKind::Apply
        };
        self.submit(
            kind,
            move |tx, inbox, now| apply::apply(tx, inbox, &batch, start..end, blame.as_deref(), now),
            ConsumerMsg::BatchWritten,
        );
    }

    /// Asks the writer to record completed HTTP deliveries and to retry the waiting events that are due.
    fn retry_waiting(&mut self) {
        self.retries.is_in_progress = true;
        self.retries.submitted_at = Some(Instant::now());
        let (limit, max_completed, blame) = match &self.retries.mode {
            RetryMode::Batch => (RETRY_BATCH, RETRY_BATCH, None),
            RetryMode::Single => (1, 1, None),
            // A delivery that completed after the failure cannot have caused it.
            RetryMode::FailNext { reason, posted } => (1, usize::from(*posted), Some(reason.clone())),
        };
        let posted: Vec<_> = self.http.completed.iter().take(max_completed).cloned().collect();
        let count = posted.len();
        self.submit(
            JobKind::Apply,
            move |tx, inbox, now| apply::retry_waiting(tx, inbox, &posted, limit, blame.as_deref(), now),
            move |result| ConsumerMsg::WaitingRetried(count, result),
        );
    }

    /// Runs `work` on the writer with capture suppressed, and sends the result back to this actor.
    fn submit(
        &self,
        kind: JobKind,
        mut work: impl FnMut(&rusqlite::Transaction<'_>, &Inbox, Millis) -> Result<ApplyResult> + Send + 'static,
        to_message: impl FnOnce(Result<ApplyResult>) -> ConsumerMsg + Send + 'static,
    ) {
        let inbox = Arc::clone(&self.args.inbox);
        let clock = Arc::clone(&self.args.context.clock);
        let writer = self.args.context.writer.clone();
        let myself = self.myself.clone();
        tokio::spawn(async move {
            let mut has_run = false;
            let job = move |tx: &rusqlite::Transaction<'_>| {
                if std::mem::replace(&mut has_run, true) {
                    inbox.on_rollback();
                }
                capture::inline::suppressed(tx, || work(tx, &inbox, clock.now()))
            };
            let result = writer.write(kind, job).await;
            // If the consumer has stopped, the messages are redelivered and recognized as duplicates.
            let _ = myself.cast(to_message(result));
        });
    }

    fn on_batch_written(&mut self, applied: ApplyResult) {
        self.backoff = INITIAL_BACKOFF;
        self.report(&applied);
        self.schedule_retry(&applied);
        let Some(current) = &mut self.current else { return };
        current.dispositions.extend(applied.dispositions);
        current.crashes = 0;
        if current.dispositions.len() < current.batch.messages.len() {
            return self.write_batch();
        }
        if let Some(current) = self.current.take() {
            current.receipt.complete(current.dispositions.iter().map(Disposition::ack_action).collect());
        }
    }

    fn on_waiting_retried(&mut self, posted: usize, result: Result<ApplyResult>) {
        self.retries.is_in_progress = false;
        self.retries.has_failed = result.is_err();
        let tries = std::mem::take(&mut self.retries.mode);
        match result {
            Ok(applied) => {
                // The buffer is shorter if leadership was lost in the meantime.
                let written = posted.min(self.http.completed.len());
                self.http.completed.drain(..written);
                self.report(&applied);
                if matches!(tries, RetryMode::Single) && !applied.dispositions.is_empty() {
                    self.retries.mode = tries;
                }
                let pause = self.retries.pause_after(&applied);
                self.retries.not_before = Some(Instant::now() + pause);
                self.schedule_retry(&applied);
            }
            Err(error) => {
                self.retries.mode = match tries {
                    tries if !is_caused_by_message(&error) => tries,
                    RetryMode::Batch => RetryMode::Single,
                    RetryMode::Single | RetryMode::FailNext { .. } => {
                        RetryMode::FailNext { reason: chain(&error), posted: posted > 0 }
                    }
                };
                self.schedule_retry_in(MAX_BACKOFF);
            }
        }
    }

    /// Schedules a retry for when the first waiting event is due. The delay is capped, because an operator may unblock
    /// events at any time. A retry also continues the sweep of a resync.
    fn schedule_retry(&mut self, ApplyResult { waiting, is_sweeping, .. }: &ApplyResult) {
        if *is_sweeping {
            return self.schedule_retry_in(Duration::ZERO);
        }
        if waiting.events == 0 {
            self.retries.next_at = None;
            return;
        }
        let remaining =
            waiting.next_retry_at.map_or(Millis::MAX, |due| due.saturating_sub(self.args.context.clock.now()));
        self.schedule_retry_in(Duration::from_millis(u64::try_from(remaining).unwrap_or(0)).min(RECHECK_INTERVAL));
    }

    fn schedule_retry_in(&mut self, wait: Duration) {
        let now = Instant::now();
        let at = (now + wait).max(self.retries.not_before.unwrap_or(now));
        let timer = self.myself.send_after(at - now, || ConsumerMsg::Wake).abort_handle();
        self.retries.next_at = Some(at);
        if let Some(previous) = self.retries.timer.replace(timer) {
            previous.abort();
        }
    }

    /// Updates the metrics, the log and the status after a commit.
    fn report(&mut self, result: &ApplyResult) {
        let mut applied = 0u64;
        let mut duplicates = 0u64;
        let mut stale = 0u64;
        let mut dead: Vec<&DeadLetterCause> = Vec::new();
        for disposition in &result.dispositions {
            match disposition {
                Disposition::Applied | Disposition::Stored => applied += 1,
                Disposition::Duplicate => duplicates += 1,
                Disposition::Stale | Disposition::Unchanged => stale += 1,
                Disposition::Skipped | Disposition::Waiting(_) | Disposition::Restored => {}
                Disposition::Dead(cause) => {
                    self.args.context.metrics.inbox_dead(cause.label());
                    dead.push(cause);
                }
            }
        }
        let metrics = &self.args.context.metrics;
        let durable = &self.args.inbox.settings.durable;
        metrics.inbox_applied(applied);
        metrics.inbox_duplicates(duplicates);
        metrics.inbox_unmatched(result.unmatched);
        metrics.inbox_stale(stale);
        metrics.inbox_missed(result.missed);
        metrics.inbox_emptied(result.emptied);
        // Log once per batch, because any publisher can produce an unlimited number of dead letters.
        if let Some(cause) = dead.first() {
            let events = dead.len();
            tracing::warn!(durable, events, %cause, "inbox: stored a dead letter; see `{list}`", list = suggest!(InboxList));
        }
        if result.emptied > 0 {
            let events = result.emptied;
            tracing::error!(
                durable,
                events,
                "inbox: too many dead letters; the content of the new dead letters was not stored"
            );
        }
        if stale > 0 {
            let events = stale;
            tracing::warn!(
                durable,
                events,
                "inbox: events changed nothing; a newer version may already have been applied"
            );
        }
        for notice in &result.copy_notices {
            copy_notices::log(durable, notice);
        }
        report_version_jumps(&mut self.versions, &self.args, &result.versions);
        if result.missed > 0 {
            let events = result.missed;
            tracing::error!(durable, events, "inbox: the stream has dropped messages before they were delivered");
        }
        if result.waiting.awaiting_delivery > 0 {
            self.http.expect_more();
        }
        self.waiting = result.waiting.clone();
        self.update_status();
    }

    /// Publishes the number of waiting events and the reason to the status. Events that are only queued for HTTP
    /// delivery are not reported as a problem.
    fn update_status(&mut self) {
        let durable = &self.args.inbox.settings.durable;
        let WaitingSummary { events, reason, .. } = &self.waiting;
        let was_full = self.is_full;
        self.is_full = self.waiting.is_full(was_full);
        let outage = self.http.problem();
        let retry_reason = if reason.is_empty() { self.http.retry_reason() } else { None };
        let reason = match outage.as_deref().or(retry_reason) {
            Some(http_reason) if *events > 0 => http_reason,
            _ => reason,
        };
        if self.is_full && !was_full {
            tracing::error!(durable, events, reason, "inbox: too many events are waiting; {BACKPRESSURE_NOTE}");
        }
        let problem = if self.is_full { format!("{BACKPRESSURE_NOTE}: {reason}") } else { reason.to_owned() };
        let is_flowing = problem.is_empty() && self.waiting.awaiting_delivery > 0;
        let (waiting, to_post) = if is_flowing { (0, *events) } else { (*events, 0) };
        let before = self.args.context.shared_status.update_inbox(durable, |status| {
            status.trouble = problem;
            status.to_post = to_post;
            std::mem::replace(&mut status.waiting, waiting)
        });
        if before == 0 && waiting > 0 && outage.is_none() {
            tracing::warn!(
                durable,
                events,
                reason,
                "inbox: events are waiting and block later events of their aggregates"
            );
        }
    }

    /// Handles a failure to write part of the current batch.
    fn on_write_failed(&mut self, error: &StoreError) {
        let Some(current) = &mut self.current else { return };
        match error {
            StoreError::Conflict(_) => {
                // There is a gap before this batch, or the stream was replaced. The messages will be redelivered.
                tracing::warn!(%error, "inbox: dropped a batch");
                self.current = None;
                return;
            }
            StoreError::Crashed(_) if current.crashes < MAX_WRITER_CRASHES => current.crashes += 1,
            error if is_caused_by_message(error) => return self.isolate_failure(error),
            _ => {}
        }
        self.back_off(error);
    }

    /// Retries the write after a delay, without counting a failure against any message.
    fn back_off(&mut self, error: &StoreError) {
        let text = chain(error);
        let durable = &self.args.inbox.settings.durable;
        if self
            .args
            .context
            .shared_status
            .update_inbox(durable, |status| std::mem::replace(&mut status.trouble, text.clone()) != text)
        {
            tracing::warn!(
                durable,
                error = text,
                "inbox: cannot write to the database; retrying indefinitely without using up attempts"
            );
        }
        self.myself.send_after(self.backoff, || ConsumerMsg::RetryWrite);
        self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
    }

    /// Finds the message that makes a healthy database reject the batch, by writing the messages one at a time.
    fn isolate_failure(&mut self, error: &StoreError) {
        let Some(current) = &mut self.current else { return };
        let next = current.dispositions.len();
        if !current.one_by_one && next + 1 < current.batch.messages.len() {
            current.one_by_one = true;
            return self.write_batch();
        }
        if current.last_failed_index.replace(next) == Some(next) {
            return self.back_off(error);
        }
        current.forced_failure = Some(chain(error));
        self.write_batch();
    }

    fn quiesce(&mut self, reply: RpcReplyPort<()>) {
        let Some(tap) = &self.subscription else {
            let _ = reply.send(());
            return;
        };
        tap.stop_pulling();
        let closed = (!self.is_full).then(|| tap.closed());
        if self.is_full {
            // The queued messages will be redelivered.
            self.subscription = None;
            self.queue.clear();
        }
        let drained = self.http.start_draining();
        tokio::spawn(async move {
            if let Some(closed) = closed {
                closed.await;
            }
            // If the application takes longer than this, the event is delivered again later.
            let _ = tokio::time::timeout(limits::POST_SHUTDOWN_TIMEOUT, drained.notified()).await;
            // The caller may have timed out.
            let _ = reply.send(());
        });
    }
}

/// Counts the version jumps of a batch and logs the first one.
fn report_version_jumps(versions: &mut VersionTracker, args: &ConsumerArgs, applied: &[(String, i64)]) {
    let mut jumps = applied.iter().filter_map(|(name, to)| Some((name, versions.record(name, *to)?, *to)));
    let Some((name, from, to)) = jumps.next() else { return };
    let events = 1 + jumps.count() as u64;
    args.context.metrics.inbox_version_jumps(events);
    let (source, aggregate) = name.split_once('\n').unwrap_or_default();
    let durable = &args.inbox.settings.durable;
    let aggregate = aggregate.replace('\n', "/");
    tracing::warn!(
        durable,
        events,
        source,
        aggregate,
        from,
        to,
        "inbox: the version of an aggregate has jumped; receivers that compare versions ignore later events that have \
         lower versions"
    );
}

/// Returns whether the error was caused by the content of a message rather than by the state of the database.
fn is_caused_by_message(error: &StoreError) -> bool {
    use StoreError::{Constraint, Crashed, Refused, Sqlite};
    matches!(error, Constraint(_) | Sqlite(_) | Refused(_) | Crashed(_))
}

/// The source's handle to the consumer. It holds only the actor reference, because the source runs on its own thread,
/// which must not drop the last handle to the database.
struct ConsumerSink(ActorRef<ConsumerMsg>);

const STOPPED: &str = "the consumer has stopped";

impl DeliverySink for ConsumerSink {
    fn position(&self) -> BoxFuture<'static, Result<Option<InboxPosition>, String>> {
        let actor = self.0.clone();
        Box::pin(async move { ractor::call!(actor, ConsumerMsg::ReadPosition).unwrap_or_else(|_| Err(STOPPED.into())) })
    }

    fn set_position(&self, position: InboxPosition) -> BoxFuture<'static, Result<(), String>> {
        let actor = self.0.clone();
        Box::pin(async move {
            ractor::call!(actor, ConsumerMsg::ResetPosition, position).unwrap_or_else(|_| Err(STOPPED.into()))
        })
    }

    fn report_loss(&self) {
        // The next session reports it again.
        let _ = self.0.cast(ConsumerMsg::StreamLoss);
    }

    fn deliver(&self, delivery: Delivery) {
        // This fails if the consumer is draining or has stopped. Dropping the receipt then tells the source.
        let _ = self.0.cast(ConsumerMsg::Inbound(Box::new(delivery)));
    }
}
