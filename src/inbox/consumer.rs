//! The consumer actor, which applies inbound messages to the database.
//!
//! The actor passes the batches of its [`MessageSource`] to the [`ConsumerStateMachine`], and performs the effects. Events
//! with `apply = "http"` wait in the database until the application has accepted them (see [`http_delivery`]). The
//! message handler never blocks.
//!
//! Only the leader consumes, and a standby subscribes when it takes over. If two daemons briefly overlap, the position
//! fences them: a batch changes nothing unless it continues from the recorded position.

mod commit_log;
mod copy_notices;
mod http_delivery;
mod replay;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use ractor::{Actor, ActorRef, RpcReplyPort};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::database::actor_tasks::{Timer, spawn_input};
use crate::database::writer::JobKind;
use crate::database::{ActorResult, DatabaseContext, LeaderStatus, forward_changes};
use crate::limits;
use crate::ports::{Delivery, DeliveryReceipt, DeliverySink, InboxSubscription, MessageSource, SinkError};
use crate::telemetry::heartbeat::Heartbeat;
use crate::telemetry::shared_status::ConsumerStatus;
use commit_log::CommitLog;
pub(crate) use http_delivery::DeliveryAttempt;
use http_delivery::HttpDeliveries;
use outboxd_event::quote;
use outboxd_inbox::apply::{ApplyResult, InboundBatch, session};
use outboxd_inbox::consumer::{ConsumerEffect, ConsumerEnv, ConsumerInput, ConsumerJob, ConsumerStateMachine, Pace};
use outboxd_inbox::handlers::inboxes::Inbox;
use outboxd_inbox::rules::start::{Progress, Recorded};
use outboxd_inbox::store::replay::{Interruption, Replay};
use outboxd_inbox::store::waiting::summary::WaitingSummary;
use outboxd_store::sqlite::error::{Result, StoreError, chain};

/// Describes the effect of too many waiting events, for the log and the status.
const BACKPRESSURE_NOTE: &str = "nothing more is taken from the stream until half of the waiting events are processed";

/// The messages that the consumer handles.
#[derive(Debug)]
pub enum ConsumerMsg {
    /// This daemon has become, or is no longer, the leader.
    Leadership(LeaderStatus),
    /// A batch from the source.
    Inbound(Box<Delivery>),
    /// The writer's result for the current job.
    Written(Box<Result<ApplyResult>>),
    /// A retry or an HTTP delivery may be due.
    Wake,
    /// An operator has retried or discarded a message, or has begun or cancelled a replay.
    WaitingChanged,
    /// The ids of rows that are ready for HTTP delivery.
    Prefetched(Result<Vec<i64>>),
    /// The HTTP delivery of a row has finished.
    DeliveryFinished(i64, DeliveryAttempt),
    /// Reads the recorded position at the start of a session.
    ReadPosition(RpcReplyPort<Result<Recorded, SinkError>>),
    /// Overwrites the recorded position.
    ResetPosition(Box<Progress>, RpcReplyPort<Result<(), SinkError>>),
    /// See [`DeliverySink::replay`].
    ReadReplay(RpcReplyPort<Result<Option<Replay>, SinkError>>),
    /// See [`DeliverySink::resume_replay`].
    ResumeReplay(Option<Interruption>, RpcReplyPort<Result<Option<Replay>, SinkError>>),
    /// See [`DeliverySink::report_loss`].
    StreamLoss,
    /// Replaces the settings and handlers for subsequent batches.
    Reconfigure(Arc<Inbox>),
    /// Stops pulling, and replies once the drain has ended and the results of HTTP deliveries are recorded.
    Quiesce(RpcReplyPort<()>),
}

/// The arguments for spawning a [`Consumer`].
#[derive(Clone)]
pub struct ConsumerArgs {
    pub context: DatabaseContext,
    pub source: Arc<dyn MessageSource>,
    pub inbox: Arc<Inbox>,
    pub leadership: watch::Receiver<LeaderStatus>,
    /// Notified when another database with the same source may have stopped the inbox.
    pub twin_suspected: Arc<Notify>,
}

/// The actor that consumes one inbox.
pub struct Consumer;

/// The state of a [`Consumer`].
pub struct ConsumerState {
    args: ConsumerArgs,
    myself: ActorRef<ConsumerMsg>,
    heartbeat: Heartbeat,
    subscription: Option<Box<dyn InboxSubscription>>,
    machine: ConsumerStateMachine<DeliveryReceipt>,
    /// The origin of the state machine's monotonic clock.
    started: Instant,
    timer: Timer<ConsumerMsg>,
    http: HttpDeliveries,
    /// The waiting events as of the last commit.
    waiting: WaitingSummary,
    commits: CommitLog,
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
        tokio::spawn(forward_changes(args.leadership.clone(), myself.clone(), |status| {
            ConsumerMsg::Leadership(*status)
        }));
        Ok(ConsumerState {
            timer: Timer::new(myself.clone(), || ConsumerMsg::Wake),
            args,
            myself,
            heartbeat,
            subscription: None,
            machine: ConsumerStateMachine::default(),
            started: Instant::now(),
            http: HttpDeliveries::default(),
            waiting: WaitingSummary::default(),
            commits: CommitLog::default(),
        })
    }

    async fn handle(&self, _: ActorRef<ConsumerMsg>, message: ConsumerMsg, state: &mut ConsumerState) -> ActorResult {
        state.heartbeat.beat();
        match message {
            ConsumerMsg::Leadership(status) => state.set_leadership(status),
            ConsumerMsg::Inbound(delivery) => state.on_inbound(*delivery),
            ConsumerMsg::Written(result) => state.on_written(*result),
            ConsumerMsg::Wake => state.step(ConsumerInput::Tick),
            ConsumerMsg::WaitingChanged => state.on_operator_change(),
            ConsumerMsg::Prefetched(result) => state.on_prefetched(result),
            ConsumerMsg::DeliveryFinished(id, attempt) => state.on_delivery_finished(id, attempt),
            ConsumerMsg::ReadPosition(reply) => state.read_position(reply),
            ConsumerMsg::ResetPosition(progress, reply) => state.reset_position(*progress, reply),
            ConsumerMsg::ReadReplay(reply) => state.read_replay(reply),
            ConsumerMsg::ResumeReplay(obstacle, reply) => state.resume_replay(obstacle, reply),
            ConsumerMsg::StreamLoss => state.record_loss(),
            ConsumerMsg::Reconfigure(inbox) => state.reconfigure(inbox),
            ConsumerMsg::Quiesce(reply) => state.quiesce(reply),
        }
        state.start_deliveries();
        state.notify_if_drained();
        state.heartbeat.set_idle();
        Ok(())
    }

    async fn post_stop(&self, _: ActorRef<ConsumerMsg>, state: &mut ConsumerState) -> ActorResult {
        // Unregister the heartbeat, so that a clean stop is not reported as a stall.
        state.heartbeat.deregister();
        Ok(())
    }
}

impl ConsumerState {
    /// Passes an input to the state machine, and performs its effects.
    fn step(&mut self, input: ConsumerInput<DeliveryReceipt>) {
        let environment = ConsumerEnv {
            now: self.args.context.clock.now(),
            monotonic: self.started.elapsed(),
            has_http_handler: self.args.inbox.has_http_handler(),
        };
        for effect in self.machine.step(input, environment) {
            match effect {
                ConsumerEffect::Write(job) => self.submit(job),
                ConsumerEffect::Committed { result, became_full } => self.report(*result, became_full),
                ConsumerEffect::Acknowledge(receipt, acks) => receipt.complete(acks),
                ConsumerEffect::Abandon(receipt, error) => {
                    // The session warns, unless a replay is the reason.
                    tracing::info!(%error, "inbox: dropped a batch");
                    drop(receipt);
                }
                ConsumerEffect::WriteFailed(error) => self.report_failed_write(&error),
                ConsumerEffect::Unsubscribe => self.subscription = None,
                ConsumerEffect::WakeAt(at) => self.timer.wake_after(at.saturating_sub(environment.monotonic)),
            }
        }
    }

    fn on_written(&mut self, result: Result<ApplyResult>) {
        if result.as_ref().is_ok_and(|result| result.awaits_request) {
            self.report_waiting_replay();
        }
        // A conflict shows a daemon that has taken over that its predecessor has met the twin.
        if matches!(result, Ok(ApplyResult { has_met_twin: true, .. }) | Err(StoreError::Conflict(_))) {
            self.args.twin_suspected.notify_one();
        }
        self.step(ConsumerInput::Written(result));
    }

    fn on_inbound(&mut self, delivery: Delivery) {
        let Delivery {
            stream,
            stream_created,
            previous_seq,
            previous_stored_at,
            unfiltered,
            backlog,
            listed_by,
            messages,
            receipt,
        } = delivery;
        let messages = Arc::new(messages);
        let batch = InboundBatch {
            stream,
            stream_created,
            previous_seq,
            previous_stored_at,
            is_unfiltered: unfiltered,
            backlog,
            listed_by,
            messages,
        };
        self.step(ConsumerInput::Batch(batch, receipt));
    }

    fn reconfigure(&mut self, inbox: Arc<Inbox>) {
        self.args.inbox = inbox;
        self.step(ConsumerInput::Reconfigured);
    }

    fn on_operator_change(&mut self) {
        self.check_replay();
        self.step(ConsumerInput::WaitingChanged);
    }

    fn set_leadership(&mut self, leadership: LeaderStatus) {
        // A takeover leaves the requests in flight. The application would finish an aborted one after its successors.
        if leadership == LeaderStatus::Standby {
            self.http.reset();
        }
        if !leadership.is_leader() {
            self.subscription = None;
            self.step(ConsumerInput::StandBy);
            let durable = &self.args.inbox.settings.durable;
            return self.args.context.shared_status.update_inbox(durable, ConsumerStatus::stand_by);
        }
        if self.subscription.is_none() {
            self.subscription = Some(self.args.source.subscribe(Arc::new(ConsumerSink(self.myself.clone()))));
            self.step(ConsumerInput::Start);
            self.http.expect_more();
        }
    }

    fn read_position(&self, reply: RpcReplyPort<Result<Recorded, SinkError>>) {
        let store = self.args.context.store.clone();
        let inbox = Arc::clone(&self.args.inbox);
        tokio::spawn(async move {
            let result = store.check(move |conn| session::read_recorded(conn, &inbox)).await;
            // The session may have ended.
            let _ = reply.send(result.map_err(SinkError::Store));
        });
    }

    fn reset_position(&self, progress: Progress, reply: RpcReplyPort<Result<(), SinkError>>) {
        let writer = self.args.context.writer.clone();
        let inbox = Arc::clone(&self.args.inbox);
        tokio::spawn(async move {
            let job = move |tx: &rusqlite::Transaction<'_>| session::write_progress(tx, &inbox, &progress);
            let written = writer.write(JobKind::Apply, job).await;
            let _ = reply.send(written.map_err(SinkError::Store));
        });
    }

    /// If this write fails, the next message still shows the loss.
    fn record_loss(&self) {
        let writer = self.args.context.writer.clone();
        let inbox = Arc::clone(&self.args.inbox);
        if inbox.settings.is_copy() {
            let job = move |tx: &rusqlite::Transaction<'_>| session::record_loss(tx, &inbox);
            tokio::spawn(async move { writer.write(JobKind::Apply, job).await });
        }
    }

    /// Runs a job on the writer, and sends the result back to this actor.
    fn submit(&self, job: ConsumerJob) {
        let kind = match job.pace {
            Pace::MayWait => JobKind::ApplyFew,
            Pace::Prompt => JobKind::Apply,
            Pace::Backlog => JobKind::ApplyBacklog,
        };
        let inbox = Arc::clone(&self.args.inbox);
        let clock = Arc::clone(&self.args.context.clock);
        let posted = self.posted_rows();
        let store = self.args.context.store.clone();
        let writer = self.args.context.writer.clone();
        let write = async move {
            let mut has_run = false;
            let work = move |tx: &rusqlite::Transaction<'_>| {
                if std::mem::replace(&mut has_run, true) {
                    inbox.on_rollback();
                }
                if job.awaits_request(tx, &inbox, &posted)? {
                    return Ok(ApplyResult { awaits_request: true, ..ApplyResult::default() });
                }
                let budget = store.writes().contention().inbox_time_budget();
                outboxd_capture::inline::reconcile::inbound::track(tx)?;
                job.run(tx, &inbox, clock.now(), budget)
            };
            writer.write(kind, work).await
        };
        // If the consumer has stopped, the messages are redelivered and recognized as duplicates.
        spawn_input(&self.myself, write, |result| ConsumerMsg::Written(Box::new(result)));
    }

    /// Updates the metrics, the log and the status after a commit.
    fn report(&mut self, result: ApplyResult, became_full: bool) {
        self.commits.record(&self.args.inbox.settings.durable, &self.args.context.metrics, &result);
        if result.ended_replay.is_some() {
            self.check_replay();
        }
        self.offer_deliveries(result.waiting_changes.ready_for_delivery);
        // An operator's retry queues events without the consumer.
        if result.waiting.is_recounted && result.waiting.has_deliveries {
            self.http.expect_more();
        }
        self.waiting = result.waiting;
        if became_full {
            let durable = &self.args.inbox.settings.durable;
            let events = self.waiting.events;
            let reason = quote::hide(&self.waiting_reason()).into_owned();
            tracing::error!(durable, events, reason, "inbox: too many events are waiting; {BACKPRESSURE_NOTE}");
        }
        self.update_status();
    }

    /// Returns why events are waiting. It is empty if they are only queued for HTTP delivery.
    fn waiting_reason(&self) -> String {
        let reason = self.waiting.reason();
        let retry_reason = if reason.is_empty() { self.http.retry_reason() } else { None };
        match self.http.problem().as_deref().or(retry_reason) {
            Some(http_reason) if self.waiting.events > 0 => http_reason.to_owned(),
            _ => reason.to_owned(),
        }
    }

    /// Publishes the number of waiting events and the reason to the status. Events that are only queued for HTTP
    /// delivery are not reported as a problem.
    fn update_status(&mut self) {
        let durable = &self.args.inbox.settings.durable;
        let events = self.waiting.events;
        let reason = self.waiting_reason();
        let problem = if self.machine.is_full() { format!("{BACKPRESSURE_NOTE}: {reason}") } else { reason.clone() };
        let is_flowing = problem.is_empty() && self.waiting.has_deliveries;
        let (waiting, to_post) = if is_flowing { (0, events) } else { (events, 0) };
        // A backlog that the application is working through fills the table too, but needs no operator.
        let is_delivering = reason.is_empty() && self.waiting.has_deliveries;
        let is_stopped = self.machine.is_full() && !is_delivering;
        let before = self.args.context.shared_status.update_inbox(durable, |status| {
            status.trouble = problem;
            status.full = is_stopped;
            status.to_post = to_post;
            std::mem::replace(&mut status.waiting, waiting)
        });
        if before == 0 && waiting > 0 && self.http.problem().is_none() {
            tracing::warn!(
                durable,
                events,
                reason = &*quote::hide(&reason),
                "inbox: events are waiting and block later events of their aggregates"
            );
        }
    }

    fn report_failed_write(&self, error: &StoreError) {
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
                error = &*quote::hide(&text),
                "inbox: cannot write to the database; retrying indefinitely without using up attempts"
            );
        }
    }

    fn quiesce(&mut self, reply: RpcReplyPort<()>) {
        let Some(tap) = &self.subscription else {
            let _ = reply.send(());
            return;
        };
        tap.stop_pulling();
        self.step(ConsumerInput::Drain);
        let closed = self.subscription.as_ref().map(|subscription| subscription.closed());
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

/// The source's handle to the consumer. It holds only the actor reference, because the source runs on its own thread,
/// which must not drop the last handle to the database.
struct ConsumerSink(ActorRef<ConsumerMsg>);

impl DeliverySink for ConsumerSink {
    fn position(&self) -> BoxFuture<'static, Result<Recorded, SinkError>> {
        let actor = self.0.clone();
        Box::pin(async move { ractor::call!(actor, ConsumerMsg::ReadPosition).unwrap_or(Err(SinkError::Stopped)) })
    }

    fn set_position(&self, progress: Progress) -> BoxFuture<'static, Result<(), SinkError>> {
        let actor = self.0.clone();
        Box::pin(async move {
            ractor::call!(actor, ConsumerMsg::ResetPosition, Box::new(progress)).unwrap_or(Err(SinkError::Stopped))
        })
    }

    fn replay(&self) -> BoxFuture<'static, Result<Option<Replay>, SinkError>> {
        let actor = self.0.clone();
        Box::pin(async move { ractor::call!(actor, ConsumerMsg::ReadReplay).unwrap_or(Err(SinkError::Stopped)) })
    }

    fn resume_replay(&self, obstacle: Option<Interruption>) -> BoxFuture<'static, Result<Option<Replay>, SinkError>> {
        let actor = self.0.clone();
        Box::pin(
            async move { ractor::call!(actor, ConsumerMsg::ResumeReplay, obstacle).unwrap_or(Err(SinkError::Stopped)) },
        )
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
