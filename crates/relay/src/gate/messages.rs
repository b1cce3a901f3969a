//! The inputs and the effects of a [`Gate`](super::Gate).

use std::sync::Arc;

use super::ReportedLoss;
use crate::refill::jobs::{ReadJob, WriteJob};
use crate::refill::state_machine::CheckInput;
use outboxd_event::Millis;
use outboxd_event::jetstream::replicas::StreamUse;
use outboxd_event::jetstream::types::ConnectionState;
use outboxd_store::outbox::lease::Epoch;
use outboxd_store::outbox::lost_events::Ack;
use outboxd_store::sqlite::error::StoreError;

#[derive(Debug)]
pub enum GateInput {
    /// The broker's state has changed. `may_refill` is `stream.refill` for that connection.
    Connection {
        state: ConnectionState,
        may_refill: bool,
    },
    TookOver(Epoch),
    /// Must come before the publishers learn of a pause or its end.
    Paused(bool),
    /// A publisher has requests. They must be kept if the gate then [holds requests](super::Gate::holds_requests).
    Publishing,
    /// The stream has stored an event at this sequence.
    Acked(u64),
    /// The running comparison has found that the database may be older than the stream.
    RestoreSuspected,
    Finished(JobId, JobResult),
    /// The time of [`GateEffect::WakeAt`] has come.
    Tick,
}

#[derive(Clone, Debug, PartialEq)]
pub enum GateEffect {
    /// Replaces the running job, if any.
    Run(JobId, Job),
    /// A step has ended or was abandoned. Cancel its job, and drop what its jobs have kept.
    EndStep,
    /// The state for the publishers.
    Report(ConnectionState),
    /// Send the requests that were kept, or else complete them as not sent.
    Release {
        may_send: bool,
    },
    /// Have the broker check the stream now.
    CheckStream,
    /// Replace the connection of this generation, because the stream lacks events.
    Reconnect(u64),
    /// The database is up to date in this epoch.
    Compared(Epoch),
    /// The findings in the memory may have changed.
    ShowFindings,
    Log(Finding),
    /// Replaces the timer. The time is on the monotonic clock.
    WakeAt(Option<Millis>),
}

/// Something new that belongs in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    ComparisonRefused(String),
    CheckFailed(String),
    Loss(ReportedLoss),
}

pub type JobId = u64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Job {
    /// Compare the database with the stream. Reply with [`JobResult::Compared`].
    Compare(Epoch),
    /// Reply with [`JobResult::IsRecorded`].
    ReadAck(Ack),
    /// Reply with [`JobResult::StreamUse`].
    ReadStreamUse(Arc<str>),
    /// This job and the following ones belong to a check. Reply with [`JobResult::Check`].
    Read(ReadJob),
    Write(WriteJob),
    ReadHead,
    /// The messages that a comparison has read on this connection are too old for a recheck.
    ReadIds {
        sequences: Vec<u64>,
        is_recheck: bool,
    },
}

#[derive(Debug)]
pub enum JobResult {
    Compared(Result<(), CompareError>),
    /// See [`Ack::is_recorded`].
    IsRecorded(bool),
    StreamUse(Result<StreamUse, StoreError>),
    Check(CheckInput),
}

/// Why a comparison could not be completed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompareError {
    /// The database was restored or is a backup, so nothing may be published until a comparison succeeds.
    Required(String),
    /// Nothing suggests a restore so far, and the next attempt may succeed.
    Unanswered(String),
    /// Nothing suggests a restore so far, and the server does not serve the read.
    Refused(String),
}
