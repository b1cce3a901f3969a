//! The consumer's state machine, which decides what an inbox writes next and what it does after a failed write.
//!
//! The caller passes each [`ConsumerInput`] to [`ConsumerStateMachine::step`], and performs the resulting
//! [`ConsumerEffect`]s in order. At most one [`ConsumerJob`] is in progress at a time. Batches are applied in the order
//! of their arrival, and acknowledged after their commit. Between batches, the events that wait in the database are
//! retried.
//!
//! # Failures
//!
//! If the database is locked or full, the batch is retried with backoff. The consumer keeps its receipt meanwhile, so
//! the source extends the ack deadline and pulls nothing more. The same backpressure applies while too many events are
//! waiting.
//!
//! If a healthy database rejects a batch or a retry, a [`search`] finds the event against which the failure is counted.
//!
//! The state can be lost at any time, because a new session starts from the position in the database.
//!
//! # Shutdown
//!
//! For [`DRAIN_TIME`], work goes on as usual. After that, or at once if it takes no batches, the consumer stops at the
//! end of its running transaction, even inside a batch. It then only records the results of HTTP deliveries.

mod active_batch;
pub mod deliveries;
pub mod endpoint;
mod job;
pub mod raw_headers;
mod rechecks;
mod retries;
mod search;
pub mod version_tracker;

use std::collections::VecDeque;
use std::time::Duration;

use crate::apply::retries::CompletedDelivery;
use crate::apply::{ApplyResult, InboundBatch};
use crate::store::waiting::summary::PreviousSummary;
use crate::types::AckAction;
use active_batch::{ActiveBatch, Recovery};
pub use job::{ConsumerJob, ConsumerWork, Pace};
use outboxd_event::Millis;
use outboxd_event::backoff::doubled;
use outboxd_store::sqlite::error::{Result, StoreError};
use retries::RetrySchedule;

/// The delay before a failed batch is retried. It doubles up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// The delay before a batch of a replay is tried again, if it waits for an HTTP request.
const REQUEST_POLL: Duration = Duration::from_millis(100);

/// How long a consumer that shuts down continues with the batches that it has pulled.
pub const DRAIN_TIME: Duration = Duration::from_secs(2);

/// An event or command for a consumer. `R` is the receipt by which the caller acknowledges a batch.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "an input is passed once and never stored")]
pub enum ConsumerInput<R> {
    /// This daemon has become the leader, and has subscribed to the stream.
    Start,
    /// This daemon is no longer the leader, or has to take over again after a schema change. A batch that has been
    /// begun is finished, and the others are dropped. The results of HTTP deliveries are kept for the next start.
    StandBy,
    /// A batch from the stream.
    Batch(InboundBatch, R),
    /// The reply to [`ConsumerEffect::Write`], after the commit or the rollback.
    Written(Result<ApplyResult>),
    /// The time requested by [`ConsumerEffect::WakeAt`] has come.
    Tick,
    /// An operator has retried or discarded a dead letter.
    WaitingChanged,
    /// The configuration was reloaded, so the handlers may have changed.
    Reconfigured,
    /// The HTTP delivery of a waiting event has a result.
    Delivered(CompletedDelivery),
    /// The daemon shuts down.
    Drain,
}

/// What the caller must do. A receipt that is dropped instead of acknowledged abandons its batch.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "an effect is performed at once and never stored")]
pub enum ConsumerEffect<R> {
    /// Runs the job in a write transaction, and replies with [`ConsumerInput::Written`].
    Write(ConsumerJob),
    /// Reports a commit. With `became_full`, so many events are now waiting that no new batch is applied.
    Committed { result: Box<ApplyResult>, became_full: bool },
    /// Acknowledges the messages of a batch, with one action for each.
    Acknowledge(R, Vec<AckAction>),
    /// Gives up a batch that does not continue from the recorded position. The source must start a new session.
    Abandon(R, StoreError),
    /// Reports that a batch could not be written, and will be retried.
    WriteFailed(StoreError),
    /// Ends the subscription without waiting for its batches, which will be redelivered.
    Unsubscribe,
    /// Sends [`ConsumerInput::Tick`] when [`ConsumerEnv::monotonic`] has this value. Replaces the previous request.
    WakeAt(Duration),
}

/// What a consumer knows about the outside world during one step.
#[derive(Clone, Copy, Debug)]
pub struct ConsumerEnv {
    /// The system time, in which the database stores the retry times of waiting events.
    pub now: Millis,
    /// A monotonic clock with any origin.
    pub monotonic: Duration,
    pub has_http_handler: bool,
}

/// What the consumer is doing.
#[derive(Debug)]
enum Activity<R> {
    Idle,
    /// A part of the batch is with the writer.
    Applying(ActiveBatch<R>),
    /// The next part of the batch is written at this monotonic time, which is in the future after a failure.
    Between(ActiveBatch<R>, Duration),
    /// A retry of waiting events is with the writer. It includes the first `deliveries` completed deliveries.
    Retrying {
        deliveries: usize,
    },
}

/// How far a shutdown has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Running,
    /// Work goes on until this monotonic time.
    Draining(Duration),
    /// Only the results of HTTP deliveries are still written.
    Stopped,
}

/// The decisions of one inbox's consumer.
#[derive(Debug)]
pub struct ConsumerStateMachine<R> {
    /// Whether any new work may begin. A standby begins none.
    is_active: bool,
    phase: Phase,
    /// The waiting events after the last commit. While they are too many, no new batch is applied.
    latest: PreviousSummary,
    activity: Activity<R>,
    /// The source limits the number of batches that it hands over.
    queue: VecDeque<(InboundBatch, R)>,
    /// When the first batch of the queue is tried again, if it [waits for a request](ApplyResult::awaits_request).
    paused_until: Option<Duration>,
    /// The results of HTTP deliveries that are not committed yet.
    completed: Vec<CompletedDelivery>,
    retries: RetrySchedule,
    backoff: Duration,
    /// The pending [`ConsumerEffect::WakeAt`].
    wake_at: Option<Duration>,
    effects: Vec<ConsumerEffect<R>>,
}

impl<R> Default for ConsumerStateMachine<R> {
    fn default() -> Self {
        Self {
            is_active: false,
            phase: Phase::Running,
            latest: PreviousSummary::default(),
            activity: Activity::Idle,
            queue: VecDeque::new(),
            paused_until: None,
            completed: Vec::new(),
            retries: RetrySchedule::default(),
            backoff: INITIAL_BACKOFF,
            wake_at: None,
            effects: Vec::new(),
        }
    }
}

impl<R> ConsumerStateMachine<R> {
    /// Handles one input, and returns the effects to perform.
    pub fn step(&mut self, input: ConsumerInput<R>, environment: ConsumerEnv) -> Vec<ConsumerEffect<R>> {
        match input {
            ConsumerInput::Start => {
                self.is_active = true;
                self.retries.start_over(environment);
            }
            ConsumerInput::StandBy => {
                self.is_active = self.phase != Phase::Running;
                self.queue.clear();
            }
            ConsumerInput::Batch(batch, receipt) => self.queue.push_back((batch, receipt)),
            ConsumerInput::Written(result) => self.on_written(result, environment),
            ConsumerInput::Tick => self.wake_at = None,
            ConsumerInput::WaitingChanged => self.retries.on_operator_change(environment),
            ConsumerInput::Reconfigured => self.retries.start_over(environment),
            ConsumerInput::Delivered(delivery) => self.completed.push(delivery),
            ConsumerInput::Drain => self.phase = Phase::Draining(environment.monotonic + DRAIN_TIME),
        }
        self.stop_if_drained(environment);
        self.start_due_work(environment);
        self.request_tick(environment);
        std::mem::take(&mut self.effects)
    }

    /// Returns whether so many events are waiting that no new batch is applied.
    pub fn is_full(&self) -> bool {
        self.latest.is_full
    }

    /// Returns the results of HTTP deliveries that are not committed yet.
    pub fn unrecorded_deliveries(&self) -> &[CompletedDelivery] {
        &self.completed
    }

    fn is_paused(&self, environment: ConsumerEnv) -> bool {
        self.paused_until.is_some_and(|until| environment.monotonic < until)
    }

    /// Ends a drain, unless a part of a batch is with the writer.
    fn stop_if_drained(&mut self, environment: ConsumerEnv) {
        let Phase::Draining(deadline) = self.phase else { return };
        let is_over = self.is_full() || self.is_paused(environment) || deadline <= environment.monotonic;
        if !is_over || matches!(self.activity, Activity::Applying(_)) {
            return;
        }
        self.phase = Phase::Stopped;
        self.effects.push(ConsumerEffect::Unsubscribe);
        // The receipts are kept, because the source would report a dropped one as a failure.
        match std::mem::replace(&mut self.activity, Activity::Idle) {
            Activity::Between(batch, _) => self.queue.push_front(batch.into_parts()),
            unchanged => self.activity = unchanged,
        }
    }

    fn start_due_work(&mut self, environment: ConsumerEnv) {
        match std::mem::replace(&mut self.activity, Activity::Idle) {
            Activity::Idle if self.is_active => self.start_next(environment),
            Activity::Between(batch, until) if until <= environment.monotonic => self.write(batch, environment),
            unchanged => self.activity = unchanged,
        }
    }

    fn start_next(&mut self, environment: ConsumerEnv) {
        let is_stopped = self.phase == Phase::Stopped;
        if is_stopped && self.completed.is_empty() {
            return;
        }
        let takes_batches = !self.is_full() && !is_stopped && !self.is_paused(environment);
        let has_batch = takes_batches && !self.queue.is_empty();
        let can_record = !self.completed.is_empty() && self.retries.can_record_deliveries(has_batch, environment);
        if self.retries.is_due(environment) || can_record {
            let max_events = if is_stopped { self.completed.len() } else { usize::MAX };
            let (job, deliveries) = self.retries.begin(&self.completed, max_events, &self.latest, environment);
            self.effects.push(ConsumerEffect::Write(job));
            self.activity = Activity::Retrying { deliveries };
        } else if has_batch && let Some((batch, receipt)) = self.queue.pop_front() {
            self.write(ActiveBatch::new(batch, receipt), environment);
        }
    }

    /// Submits the next part of a batch.
    fn write(&mut self, batch: ActiveBatch<R>, environment: ConsumerEnv) {
        // Delaying the commit would also delay the results of HTTP deliveries.
        let is_only_work = self.queue.is_empty() && !environment.has_http_handler;
        let pace = batch.pace(is_only_work, environment.now);
        let job = ConsumerJob { work: batch.next_work(), pace, previous: Some(self.latest.clone()) };
        self.effects.push(ConsumerEffect::Write(job));
        self.activity = Activity::Applying(batch);
    }

    fn request_tick(&mut self, environment: ConsumerEnv) {
        let has_retries = self.is_active && (self.phase != Phase::Stopped || !self.completed.is_empty());
        let deadline = match (&self.activity, self.phase) {
            (Activity::Between(_, until), Phase::Draining(deadline)) => Some(deadline.min(*until)),
            (Activity::Between(_, until), _) => Some(*until),
            (Activity::Idle, _) if has_retries => {
                let resume_at = self.paused_until.filter(|_| self.is_paused(environment));
                self.retries.next_at().into_iter().chain(resume_at).min()
            }
            (Activity::Idle | Activity::Applying(_) | Activity::Retrying { .. }, _) => None,
        };
        if let Some(at) = deadline
            && self.wake_at != deadline
        {
            self.wake_at = deadline;
            self.effects.push(ConsumerEffect::WakeAt(at));
        }
    }

    fn on_written(&mut self, result: Result<ApplyResult>, environment: ConsumerEnv) {
        match (std::mem::replace(&mut self.activity, Activity::Idle), result) {
            (Activity::Applying(batch), Ok(result)) if result.awaits_request => self.postpone(batch, environment),
            (Activity::Applying(batch), Ok(result)) => self.on_batch_committed(batch, result, environment),
            (Activity::Applying(batch), Err(error)) => self.on_batch_failed(batch, error, environment),
            (Activity::Retrying { deliveries }, Ok(result)) => {
                self.completed.drain(..deliveries);
                self.retries.on_committed(&result, environment);
                self.report(result, environment);
            }
            (Activity::Retrying { deliveries }, Err(error)) => {
                self.retries.on_failed(&error, deliveries > 0, environment)
            }
            (unchanged @ (Activity::Idle | Activity::Between(..)), _) => self.activity = unchanged,
        }
    }

    /// Puts a batch back, so that the result of the request for which it waits can be recorded first.
    fn postpone(&mut self, batch: ActiveBatch<R>, environment: ConsumerEnv) {
        if self.is_active {
            self.queue.push_front(batch.into_parts());
            self.paused_until = Some(environment.monotonic + REQUEST_POLL);
        }
    }

    fn on_batch_committed(&mut self, mut batch: ActiveBatch<R>, result: ApplyResult, environment: ConsumerEnv) {
        self.backoff = INITIAL_BACKOFF;
        batch.on_committed(&result.dispositions);
        self.report(result, environment);
        if batch.is_finished() {
            self.effects.push(ConsumerEffect::Acknowledge(batch.receipt, batch.acks));
        } else {
            self.activity = Activity::Between(batch, environment.monotonic);
        }
    }

    fn on_batch_failed(&mut self, mut batch: ActiveBatch<R>, error: StoreError, environment: ConsumerEnv) {
        match batch.on_failed(&error) {
            Recovery::Abandon => self.effects.push(ConsumerEffect::Abandon(batch.receipt, error)),
            Recovery::WriteNow => self.activity = Activity::Between(batch, environment.monotonic),
            Recovery::BackOff => {
                self.effects.push(ConsumerEffect::WriteFailed(error));
                self.activity = Activity::Between(batch, environment.monotonic + self.backoff);
                self.backoff = doubled(self.backoff, 1, MAX_BACKOFF);
            }
        }
    }

    /// Reports a commit, and schedules the next retry.
    fn report(&mut self, result: ApplyResult, environment: ConsumerEnv) {
        let was_full = self.is_full();
        let is_full = result.waiting.is_full(was_full);
        self.latest = PreviousSummary { waiting: result.waiting.clone(), is_full };
        self.retries.schedule(&self.latest, result.is_sweeping, environment);
        self.effects.push(ConsumerEffect::Committed { result: Box::new(result), became_full: is_full && !was_full });
    }
}

#[cfg(test)]
mod tests;
