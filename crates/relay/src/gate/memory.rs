//! What the checks of a database have found, and when it needs a recheck.
//!
//! Without provisional acks, no recheck is ever due. With them, one is due:
//!
//! - when the oldest of them can be confirmed;
//! - when the broker's own checks of the stream show a restart of the server, or new empty sequences;
//! - every [`RECHECK_INTERVAL`] while the database is open, if a restart cannot be seen.

use std::sync::Arc;

use super::{Finding, RunningCheck};
use crate::refill::state_machine::{CheckReport, LossKind, Occasion};
use crate::refill::stream::StreamHead;
use outboxd_event::Millis;
use outboxd_event::jetstream::types::{StoreState, StreamCapabilities};
use outboxd_event::time::Clocks;
use outboxd_store::outbox::lost_events::Ack;
use outboxd_store::outbox::provisional::{AckMark, SYNC_TIME};

const RECHECK_INTERVAL: Millis = 30_000;

/// A server that has lost power does not return within this time.
const QUIET_TIME: Millis = 10_000;

/// How long the confirmation of an ack waits, so that it covers the acks which have followed.
const CONFIRMATION_DELAY: Millis = 10_000;

/// A tenant keeps this while its file is closed. Its times are on the monotonic clock.
#[derive(Debug, Default)]
pub struct GateMemory {
    /// The connection on which the last check has finished.
    generation: Option<u64>,
    /// Why the last comparison with the stream, which looks for a restore, was skipped.
    pub restore_refusal: Option<String>,
    /// Why the last check for lost events was given up.
    pub failure: Option<String>,
    loss: Option<Box<ReportedLoss>>,
    /// Whether a reported loss has ended since the last check. Other events may still be lost.
    is_loss_settled: bool,
    new_acks: Option<NewAcks>,
    /// `None` if acks need no confirmation.
    last_check: Option<Box<LastCheck>>,
}

/// An ack that the stream has lost, and whose event is not pending.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportedLoss {
    pub stream: Arc<str>,
    pub ack: Ack,
    pub kind: LossKind,
}

/// The acks since the last check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NewAcks {
    highest_seq: u64,
    first_at: Millis,
    last_at: Millis,
}

impl NewAcks {
    pub(super) fn mark(self, now: Clocks) -> AckMark {
        AckMark { stream_seq: self.highest_seq, at: now.system - (now.monotonic - self.last_at) }
    }
}

#[derive(Debug)]
struct LastCheck {
    finished_at: Millis,
    /// As the broker had reported it. The check's own head can be newer.
    store: StoreState,
    head: Option<Box<StreamHead>>,
    settled_seq: u64,
    /// When the oldest provisional ack that the check has recorded can be confirmed.
    confirm_at: Option<Millis>,
}

impl LastCheck {
    fn is_outdated_by(&self, store: &StoreState) -> bool {
        store.server_run != self.store.server_run || store.gaps.may_have_grown(self.store.gaps, self.settled_seq)
    }
}

impl GateMemory {
    pub fn is_checked_on(&self, generation: u64) -> bool {
        self.generation == Some(generation)
    }

    pub fn loss(&self) -> Option<&ReportedLoss> {
        self.loss.as_deref()
    }

    /// Returns when a database that has passed a check on this connection needs a recheck.
    pub fn recheck_at(&self, stream: &StreamCapabilities, is_open: bool) -> Option<Millis> {
        if self.is_loss_settled {
            return Some(0);
        }
        let last = self.last_check.as_ref()?;
        let first_new_at = self.new_acks.map(|acks| acks.first_at);
        let confirm_new_at = first_new_at.map(|at| at + SYNC_TIME + CONFIRMATION_DELAY);
        let confirm_at = last.confirm_at.into_iter().chain(confirm_new_at).min()?;
        if last.is_outdated_by(&stream.store) {
            return Some(0);
        }
        if !is_open || stream.store.server_run.is_some() {
            return Some(confirm_at);
        }
        let unchecked_since = first_new_at.filter(|_| last.confirm_at.is_none()).unwrap_or(last.finished_at);
        Some(confirm_at.min(unchecked_since + RECHECK_INTERVAL))
    }

    /// Returns whether the server may have lost provisional acks unnoticed, so that the next event would overtake them.
    pub(super) fn is_stale(&self, stream: &StreamCapabilities, now: Millis) -> bool {
        let Some(last) = &self.last_check else { return false };
        let has_provisional_acks = last.confirm_at.is_some() || self.new_acks.is_some();
        let quiet_since = self.new_acks.map_or(last.finished_at, |acks| acks.last_at.max(last.finished_at));
        has_provisional_acks && stream.store.may_restart_unnoticed() && now - quiet_since >= QUIET_TIME
    }

    /// Returns the kind of check that a connection needs before the publishers get it.
    pub(super) fn occasion(&self, generation: u64, stream: &StreamCapabilities, now: Millis) -> Occasion {
        if !self.is_checked_on(generation) || self.failure.is_some() || self.loss.is_some() {
            return Occasion::NewConnection;
        }
        let is_due = self.recheck_at(stream, false).is_some_and(|at| at <= now) || self.is_stale(stream, now);
        if is_due { self.recheck() } else { Occasion::Reopening { had_record: self.last_check.is_some() } }
    }

    pub(super) fn recheck(&self) -> Occasion {
        Occasion::Recheck(self.last_check.as_ref().and_then(|last| last.head.clone()))
    }

    pub(super) fn new_acks(&self) -> Option<NewAcks> {
        self.new_acks
    }

    pub(super) fn require_check(&mut self) {
        self.generation = None;
    }

    pub(super) fn on_ack(&mut self, stream_seq: u64, now: Millis) {
        let acks = self.new_acks.get_or_insert(NewAcks { highest_seq: 0, first_at: now, last_at: now });
        acks.highest_seq = acks.highest_seq.max(stream_seq);
        acks.last_at = now;
    }

    pub(super) fn on_loss_settled(&mut self) {
        self.loss = None;
        self.is_loss_settled = true;
    }

    /// Records a finished check, and returns what is new about its result.
    pub(super) fn on_checked(&mut self, check: &RunningCheck, report: CheckReport, now: Clocks) -> Vec<Finding> {
        let CheckReport { lost, kind, failure, provisional, head } = report;
        self.generation = Some(check.generation);
        if head.is_none() && failure.is_none() {
            return Vec::new();
        }
        self.is_loss_settled = false;
        self.new_acks.take_if(|acks| Some(*acks) == check.new_acks);
        if let Some(acks) = &mut self.new_acks {
            acks.first_at = acks.first_at.max(check.started_at);
        }
        self.last_check = provisional.map(|provisional| {
            let delay = provisional.marks.first().map(|mark| mark.at + SYNC_TIME + CONFIRMATION_DELAY - now.system);
            Box::new(LastCheck {
                finished_at: now.monotonic,
                store: check.capabilities.store.clone(),
                head,
                settled_seq: provisional.settled_seq(),
                confirm_at: delay.map(|delay| now.monotonic + delay),
            })
        });
        self.failure.clone_from(&failure);
        let mut findings = Vec::from_iter(failure.map(Finding::CheckFailed));
        let loss = lost.map(|ack| ReportedLoss { stream: check.capabilities.stream.clone(), ack, kind });
        if loss.as_ref() != self.loss() && (loss.is_some() || self.failure.is_none()) {
            findings.extend(loss.clone().map(Finding::Loss));
            self.loss = loss.map(Box::new);
        }
        findings
    }
}
