//! Events that a publisher emits for logs, metrics and status.
//!
//! Each event is handled in one place, so that its log line and its metric cannot disagree. Telemetry never affects
//! publishing, and the caller may ignore it.

use std::time::Duration;

use crate::publisher::batch_tuner::PublishMode;
use crate::publisher::next_action::NextAction;
use crate::publisher::queues::LeasedEvents;
use outboxd_event::jetstream::types::PublishResult;
use outboxd_event::{AggregateKey, Millis, PendingEvent, Seq};
use outboxd_store::sqlite::error::StoreError;

/// An observable event in a publisher.
#[derive(Debug)]
pub enum TelemetryEvent {
    /// A publish request completed.
    RequestCompleted {
        result: PublishResult,
        /// The number of events in the request.
        events: usize,
        sent_at: Millis,
        /// The events themselves. For a request that was not stored, this is empty unless
        /// [`PublisherEnv::tracing_enabled`] is set.
        ///
        /// [`PublisherEnv::tracing_enabled`]: crate::publisher::state_machine::PublisherEnv::tracing_enabled
        rows: LeasedEvents,
    },
    /// A lookup found an in-doubt event in the stream.
    FoundInStream { event: Box<PendingEvent>, stream_seq: u64 },
    /// An event was not acked, and the publisher chose this action.
    ActionChosen { seq: Seq, action: NextAction },
    /// The stream rejected an event for the first time, and the event will be sent again.
    EventRejected { event_id: String, reason: String },
    /// An event became a dead letter.
    EventFailed { seq: Seq, event_id: String, reason: String, cause: FailureCause },
    /// Row updates were committed, `published` of which marked an event as published.
    ResultsRecorded { published: usize },
    /// An event that may have been in flight during several crashes is being sent alone. If it caused them, this may be
    /// the last log line of the process.
    SentAlone { seq: Seq, event_id: String, crashes: u32 },
    /// The broker stopped acking publishes, and the publisher is probing it.
    AcksStopped { reason: String },
    /// The broker is acking again after [`TelemetryEvent::AcksStopped`].
    AcksResumed,
    /// The batch tuner switched to another mode.
    PublishModeChanged { mode: PublishMode },
    /// The parked aggregates or their reasons changed. `sample` lists up to 100 of them, with the start time and reason.
    ParkedChanged { count: usize, sample: Vec<(AggregateKey, Millis, String)> },
    /// A lookup of in-doubt events failed because the stream could not be read.
    LookupFailed { reason: String },
    /// The system clock jumped backwards.
    ClockSetBack { by: Millis },
    /// A database read or write failed and will be retried. `message` is the log message.
    DatabaseError { message: &'static str, error: StoreError },
    /// A trigger or constraint of the application rejected the update of a row.
    RowUpdateRejected { seq: Seq, aggregate: AggregateKey, error: StoreError, retry_in: Duration },
    /// Leases could not be released at the end of a drain. The next leader recovers them.
    ReleaseFailed { error: StoreError },
}

/// The reason why an event became a dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureCause {
    /// The event is too large or has an invalid header or subject.
    InvalidEvent,
    /// The stream has a different message with the same ID.
    Collision,
    /// Both `max_attempts` and `min_failing_for` were reached.
    RetriesExhausted,
}
