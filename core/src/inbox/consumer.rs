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

mod active_batch;
pub mod deliveries;
pub mod endpoint;
mod job;
pub mod raw_headers;
mod retries;
mod search;
pub mod version_tracker;

use std::collections::VecDeque;
use std::time::Duration;

use crate::backoff::doubled;
use crate::event::Millis;
use crate::inbox::apply::retries::CompletedDelivery;
use crate::inbox::apply::{ApplyResult, InboundBatch};
use crate::inbox::types::AckAction;
use crate::sqlite::error::{Result, StoreError};
use active_batch::{ActiveBatch, Recovery};
pub use job::ConsumerJob;
use retries::RetrySchedule;

/// The delay before a failed batch is retried. It doubles up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// An event or command for a consumer. `R` is the receipt by which the caller acknowledges a batch.
#[derive(Debug)]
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
    /// The HTTP delivery of a waiting event has a result.
    Delivered(CompletedDelivery),
    /// The daemon shuts down. Batches and results that still arrive are written, unless too many events are waiting.
    Drain,
}

/// What the caller must do. A receipt that is dropped instead of acknowledged abandons its batch.
#[derive(Debug)]
pub enum ConsumerEffect<R> {
    /// Runs the job in a write transaction, and replies with [`ConsumerInput::Written`].
    Write(ConsumerJob),
    /// Reports a commit. With `became_full`, so many events are now waiting that no new batch is applied.
    Committed { result: ApplyResult, became_full: bool },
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
    /// The batch could not be written, and is tried again at this monotonic time.
    BackingOff(ActiveBatch<R>, Duration),
    /// A retry of waiting events is with the writer. It includes the first `deliveries` completed deliveries.
    Retrying {
        deliveries: usize,
    },
}

/// The decisions of one inbox's consumer.
#[derive(Debug)]
pub struct ConsumerStateMachine<R> {
    /// Whether any new work may begin. A standby begins none.
    is_active: bool,
    is_draining: bool,
    /// Too many events are waiting, so no new batch is applied.
    is_full: bool,
    activity: Activity<R>,
    /// The source limits the number of batches that it hands over.
    queue: VecDeque<(InboundBatch, R)>,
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
            is_draining: false,
            is_full: false,
            activity: Activity::Idle,
            queue: VecDeque::new(),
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
                self.retries.make_due(environment);
            }
            ConsumerInput::StandBy => {
                self.is_active = self.is_draining;
                self.queue.clear();
            }
            ConsumerInput::Batch(batch, receipt) => self.queue.push_back((batch, receipt)),
            ConsumerInput::Written(result) => self.on_written(result, environment),
            ConsumerInput::Tick => self.wake_at = None,
            ConsumerInput::WaitingChanged => self.retries.make_due(environment),
            ConsumerInput::Delivered(delivery) => self.completed.push(delivery),
            ConsumerInput::Drain => self.drain(),
        }
        self.start_due_work(environment);
        self.request_tick();
        std::mem::take(&mut self.effects)
    }

    /// Returns whether so many events are waiting that no new batch is applied.
    pub fn is_full(&self) -> bool {
        self.is_full
    }

    /// Returns the results of HTTP deliveries that are not committed yet.
    pub fn unrecorded_deliveries(&self) -> &[CompletedDelivery] {
        &self.completed
    }

    fn drain(&mut self) {
        self.is_draining = true;
        if self.is_full {
            self.queue.clear();
            self.effects.push(ConsumerEffect::Unsubscribe);
        }
    }

    fn start_due_work(&mut self, environment: ConsumerEnv) {
        match std::mem::replace(&mut self.activity, Activity::Idle) {
            Activity::Idle if self.is_active => self.start_next(environment),
            Activity::BackingOff(batch, until) if until <= environment.monotonic => self.write(batch, environment),
            unchanged => self.activity = unchanged,
        }
    }

    fn start_next(&mut self, environment: ConsumerEnv) {
        let has_batch = !self.queue.is_empty() && !self.is_full;
        let can_record = !self.completed.is_empty() && self.retries.can_record_deliveries(has_batch, environment);
        if self.retries.is_due(environment) || can_record {
            let (job, deliveries) = self.retries.begin(&self.completed, environment);
            self.effects.push(ConsumerEffect::Write(job));
            self.activity = Activity::Retrying { deliveries };
        } else if has_batch && let Some((batch, receipt)) = self.queue.pop_front() {
            self.write(ActiveBatch::new(batch, receipt), environment);
        }
    }

    /// Submits the next part of a batch.
    fn write(&mut self, mut batch: ActiveBatch<R>, environment: ConsumerEnv) {
        // Delaying the commit would also delay the results of HTTP deliveries.
        let is_only_work = self.queue.is_empty() && !environment.has_http_handler;
        self.effects.push(ConsumerEffect::Write(batch.next_job(is_only_work, environment.now)));
        self.activity = Activity::Applying(batch);
    }

    fn request_tick(&mut self) {
        let deadline = match &self.activity {
            Activity::BackingOff(_, until) => Some(*until),
            Activity::Idle if self.is_active => self.retries.next_at(),
            Activity::Idle | Activity::Applying(_) | Activity::Retrying { .. } => None,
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
            (Activity::Applying(batch), Ok(result)) => self.on_batch_committed(batch, result, environment),
            (Activity::Applying(batch), Err(error)) => self.on_batch_failed(batch, error, environment),
            (Activity::Retrying { deliveries }, Ok(result)) => {
                self.completed.drain(..deliveries);
                self.retries.on_committed(&result, environment);
                self.report(result);
            }
            (Activity::Retrying { deliveries }, Err(error)) => {
                self.retries.on_failed(&error, deliveries > 0, environment)
            }
            (unchanged @ (Activity::Idle | Activity::BackingOff(..)), _) => self.activity = unchanged,
        }
    }

    fn on_batch_committed(&mut self, mut batch: ActiveBatch<R>, result: ApplyResult, environment: ConsumerEnv) {
        self.backoff = INITIAL_BACKOFF;
        self.retries.schedule(&result, environment);
        batch.on_committed(&result.dispositions);
        self.report(result);
        if batch.is_finished() {
            self.effects.push(ConsumerEffect::Acknowledge(batch.receipt, batch.acks));
        } else {
            self.write(batch, environment);
        }
    }

    fn on_batch_failed(&mut self, mut batch: ActiveBatch<R>, error: StoreError, environment: ConsumerEnv) {
        match batch.on_failed(&error) {
            Recovery::Abandon => self.effects.push(ConsumerEffect::Abandon(batch.receipt, error)),
            Recovery::WriteNow => self.write(batch, environment),
            Recovery::BackOff => {
                self.effects.push(ConsumerEffect::WriteFailed(error));
                self.activity = Activity::BackingOff(batch, environment.monotonic + self.backoff);
                self.backoff = doubled(self.backoff, 1, MAX_BACKOFF);
            }
        }
    }

    fn report(&mut self, result: ApplyResult) {
        let was_full = self.is_full;
        self.is_full = result.waiting.is_full(was_full);
        self.effects.push(ConsumerEffect::Committed { result, became_full: self.is_full && !was_full });
    }
}

#[cfg(test)]
mod tests;
