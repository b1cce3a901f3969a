//! Decides whether a database may publish on the broker's connection.
//!
//! The publishers see the state that the [`Gate`] reports, which is up only after these steps:
//!
//! | step | runs | finds |
//! |---|---|---|
//! | comparison | after each takeover | a database that is older than the stream |
//! | [replicas](outboxd_event::jetstream::replicas) | before each check, if the stream lacks replicas | a database that has not used the stream |
//! | [check](crate::refill) | on each connection, and after a pause | events that the stream has lost |
//! | recheck | beside the publishers, when its [memory](GateMemory) says so | the same, and it confirms provisional acks |
//!
//! A step that gets no response is repeated, and publishing waits. Only a server that refuses the read lets publishing
//! start without it, and the status then says so. The gate runs one [`Job`] at a time.
//!
//! # Invariants
//!
//! - G1: A leader is reported a connection only if the database was compared in its epoch and, unless publishing is
//!   paused, checked on that connection since the last pause.
//! - G2: Lost events are requeued only while the connection is withheld, so they precede newer events.
//! - G3: If the server can restart unnoticed, the first request after a quiet time waits for a recheck.

mod memory;
mod messages;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use crate::refill::state_machine::{
    CheckEffect, CheckInput, CheckReport, CheckSettings, LossCheck, Obstacle, Occasion,
};
use memory::NewAcks;
pub use memory::{GateMemory, ReportedLoss};
pub use messages::{CompareError, Finding, GateEffect, GateInput, Job, JobId, JobResult};
use outboxd_event::Millis;
use outboxd_event::jetstream::replicas::{StreamUse, blocking_shortage};
use outboxd_event::jetstream::types::{ConnectionState, StreamCapabilities};
use outboxd_event::time::Clocks;
use outboxd_store::outbox::lease::Epoch;
use outboxd_store::sqlite::error::chain;

/// How long a candidate for leader is told that there is no connection yet, so that its takeover happens first. After
/// that, a standby reports the actual state.
const TAKEOVER_WAIT: Millis = 1_000;

/// The reported state names a step that takes longer than this.
const SLOW_STEP: Millis = 2_000;

/// The delay before a step is repeated, and between two reads of a row that is reported as lost.
const RETRY_DELAY: Millis = 250;

/// How often the stream is checked while the events wait for its replicas.
const REPLICAS_RETRY_DELAY: Millis = 1_000;

/// The delay before a recheck is repeated for which no request waits.
const RECHECK_RETRY_DELAY: Millis = 30_000;

const COMPARING: &str = "comparing the database with the stream before publishing";
const CHECKING: &str = "checking the stream for lost events before publishing";

/// What is known about a database when it is opened.
#[derive(Clone, Copy, Debug, Default)]
pub struct GateSettings {
    /// Whether this daemon will try to become the leader.
    pub is_candidate: bool,
    /// Whether the first epoch needs no comparison.
    pub is_trusted: bool,
    pub is_tenant: bool,
}

#[derive(Debug, Default)]
enum Step {
    #[default]
    Idle,
    Comparing {
        has_connection_changed: bool,
    },
    Checking(Box<RunningCheck>),
    ReadingAck,
    ReadingStreamUse,
}

#[derive(Debug)]
struct RunningCheck {
    machine: LossCheck,
    generation: u64,
    capabilities: Arc<StreamCapabilities>,
    is_recheck: bool,
    /// The acks that the check knows of.
    new_acks: Option<NewAcks>,
    started_at: Millis,
    /// The end of a [`CheckEffect::Wait`].
    resumes_at: Option<Millis>,
}

/// The gate of one open database. Its times are on the monotonic clock.
#[derive(Debug)]
pub struct Gate {
    settings: GateSettings,
    connection: ConnectionState,
    may_refill: bool,
    reported: ConnectionState,
    /// The epoch in which this daemon became the leader, or 0.
    epoch: Epoch,
    compared: Epoch,
    is_paused: bool,
    /// The connection that has passed a check in this epoch, since the last pause.
    admitted: Option<u64>,
    /// The connection that is being replaced.
    abandoned: Option<u64>,
    holds_requests: bool,
    /// Kept while the events wait for the stream's replicas.
    stream_use: Option<StreamUse>,
    /// Why the connection is withheld, unless that is too brief to mention.
    reason: Option<String>,
    step: Step,
    job: JobId,
    takeover_deadline: Option<Millis>,
    slow_at: Option<Millis>,
    retry_at: Option<Millis>,
    read_ack_at: Millis,
    wake_at: Option<Millis>,
}

/// The arguments and the result of one call of [`Gate::step`].
struct Context<'a> {
    memory: &'a mut GateMemory,
    now: Clocks,
    effects: Vec<GateEffect>,
}

impl Gate {
    pub fn new(settings: GateSettings, now: Clocks) -> Self {
        Self {
            settings,
            connection: ConnectionState::connecting(now.system),
            may_refill: false,
            reported: ConnectionState::connecting(now.system),
            epoch: 0,
            compared: 0,
            is_paused: false,
            admitted: None,
            abandoned: None,
            holds_requests: false,
            stream_use: None,
            reason: None,
            step: Step::Idle,
            job: 0,
            takeover_deadline: settings.is_candidate.then_some(now.monotonic + TAKEOVER_WAIT),
            slow_at: None,
            retry_at: None,
            read_ack_at: 0,
            wake_at: None,
        }
    }

    pub fn reported(&self) -> &ConnectionState {
        &self.reported
    }

    /// Returns why a working connection is withheld, unless that is too brief to mention or publishing is paused.
    pub fn blocking_reason(&self) -> Option<&str> {
        self.reason.as_deref().filter(|_| !self.is_paused)
    }

    /// Returns the generation of the connection, if the leader has checked it since the last pause.
    pub fn checked_connection(&self) -> Option<u64> {
        self.admitted.filter(|_| self.is_admitted())
    }

    /// Returns whether the publishers' requests must be kept until [`GateEffect::Release`].
    pub fn holds_requests(&self) -> bool {
        self.holds_requests
    }

    pub fn step(&mut self, input: GateInput, memory: &mut GateMemory, now: Clocks) -> Vec<GateEffect> {
        let mut cx = Context { memory, now, effects: Vec::new() };
        // First, so that requests whose leases have run out while the process was frozen are not sent.
        self.expire_timers(&mut cx);
        match input {
            GateInput::Connection { state, may_refill } => self.on_connection(state, may_refill, &mut cx),
            GateInput::TookOver(epoch) => self.on_takeover(epoch, &mut cx),
            GateInput::Paused(is_paused) => self.on_pause(is_paused, &mut cx),
            GateInput::Publishing => self.on_publishing(&cx),
            GateInput::Acked(stream_seq) => cx.memory.on_ack(stream_seq, now.monotonic),
            GateInput::RestoreSuspected => {
                self.reason =
                    Some("the database may be older than the stream; comparing them before publishing".into());
            }
            GateInput::Finished(job, result) if job == self.job => self.on_finished(result, &mut cx),
            GateInput::Finished(..) | GateInput::Tick => {}
        }
        self.start_next_step(&mut cx);
        self.report(&mut cx);
        self.set_timer(&mut cx);
        cx.effects
    }

    fn expire_timers(&mut self, cx: &mut Context<'_>) {
        let now = cx.now.monotonic;
        self.takeover_deadline.take_if(|at| *at <= now);
        if self.slow_at.take_if(|at| *at <= now).is_some() {
            let reason = if matches!(self.step, Step::Comparing { .. }) { COMPARING } else { CHECKING };
            self.withhold(Some(reason.into()));
            self.report(cx);
        }
        if let Step::Checking(check) = &mut self.step
            && check.resumes_at.take_if(|at| *at <= now).is_some()
        {
            self.continue_check(CheckInput::Waited, cx);
        }
    }

    fn on_connection(&mut self, state: ConnectionState, may_refill: bool, cx: &mut Context<'_>) {
        match &mut self.step {
            Step::Comparing { has_connection_changed } => *has_connection_changed = true,
            Step::Checking(check) if !state.is_up_in(check.generation) => self.cancel_step(cx),
            Step::Checking(_) | Step::Idle | Step::ReadingAck | Step::ReadingStreamUse => {}
        }
        if state.capabilities().is_none() {
            self.reason = None;
        }
        self.connection = state;
        self.may_refill = may_refill;
        self.retry_at = None;
    }

    fn on_takeover(&mut self, epoch: Epoch, cx: &mut Context<'_>) {
        self.cancel_step(cx);
        self.epoch = epoch;
        self.stream_use = None;
        self.takeover_deadline = None;
        self.retry_at = None;
        self.withhold(self.reported.capabilities().map(|_| COMPARING.into()));
        if std::mem::take(&mut self.settings.is_trusted) {
            self.set_compared(cx);
        }
    }

    fn on_pause(&mut self, is_paused: bool, cx: &mut Context<'_>) {
        if matches!(self.step, Step::Checking(_)) {
            self.cancel_step(cx);
        }
        self.is_paused = is_paused;
        self.admitted = None;
        self.retry_at = None;
        cx.memory.require_check();
    }

    fn on_publishing(&mut self, cx: &Context<'_>) {
        let now = cx.now.monotonic;
        let may_send = self.reported.capabilities().is_some_and(|stream| !cx.memory.is_stale(stream, now));
        if may_send || std::mem::replace(&mut self.holds_requests, true) {
            return;
        }
        if self.is_admitted() {
            self.retry_at = None;
            self.slow_at = Some(now + SLOW_STEP);
        }
    }

    fn on_finished(&mut self, result: JobResult, cx: &mut Context<'_>) {
        match result {
            JobResult::Compared(result) => self.on_compared(result, cx),
            JobResult::Check(input) => self.continue_check(input, cx),
            JobResult::StreamUse(result) => {
                self.end_step(cx);
                match result {
                    Ok(used) => self.stream_use = Some(used),
                    Err(error) => self.retry(Some(chain(&error)), cx),
                }
            }
            JobResult::IsRecorded(is_recorded) => {
                self.step = Step::Idle;
                self.read_ack_at = cx.now.monotonic + RETRY_DELAY;
                if !is_recorded {
                    cx.memory.on_loss_settled();
                    cx.effects.push(GateEffect::ShowFindings);
                }
            }
        }
    }

    fn on_compared(&mut self, result: Result<(), CompareError>, cx: &mut Context<'_>) {
        let has_connection_changed = matches!(self.step, Step::Comparing { has_connection_changed: true });
        self.end_step(cx);
        let refusal = match result {
            Ok(()) => None,
            Err(CompareError::Required(why)) => {
                let reason = "the database may be older than the stream, and the comparison has not succeeded yet";
                return self.retry(Some(format!("{reason}: {why}")), cx);
            }
            Err(CompareError::Unanswered(why)) => {
                cx.effects.push(GateEffect::CheckStream);
                return self.retry(Some(format!("the database cannot be compared with the stream yet: {why}")), cx);
            }
            // The next connection may serve the read.
            Err(CompareError::Refused(_)) if has_connection_changed => return,
            Err(CompareError::Refused(why)) => Some(why),
        };
        cx.memory.restore_refusal.clone_from(&refusal);
        cx.effects.push(GateEffect::ShowFindings);
        cx.effects.extend(refusal.map(Finding::ComparisonRefused).map(GateEffect::Log));
        self.set_compared(cx);
    }

    fn set_compared(&mut self, cx: &mut Context<'_>) {
        self.compared = self.epoch;
        cx.effects.push(GateEffect::Compared(self.epoch));
    }

    fn start_next_step(&mut self, cx: &mut Context<'_>) {
        if !matches!(self.step, Step::Idle) {
            return;
        }
        let now = cx.now.monotonic;
        let is_due = self.next_step_at(cx.memory).is_some_and(|at| at <= now);
        if !is_due {
            if let Some(loss) = cx.memory.loss().filter(|_| self.read_ack_at <= now) {
                self.step = Step::ReadingAck;
                self.run(Job::ReadAck(loss.ack.clone()), cx);
            }
            return;
        }
        // A retry keeps the reason of the earlier failure.
        let is_retry = self.retry_at.take().is_some() && self.reason.is_some();
        if !is_retry && !self.is_admitted() {
            self.slow_at = Some(now + SLOW_STEP);
        }
        if self.compared == self.epoch {
            if !self.awaits_replicas(cx) {
                self.start_check(cx);
            }
            return;
        }
        self.step = Step::Comparing { has_connection_changed: false };
        self.run(Job::Compare(self.epoch), cx);
    }

    /// Returns whether the check must wait, because it would record a stream that the database may not begin to use.
    fn awaits_replicas(&mut self, cx: &mut Context<'_>) -> bool {
        let lacks_replicas =
            |stream: &Arc<StreamCapabilities>| stream.replica_shortage.is_some() && !self.is_admitted();
        let Some(stream) = self.connection.capabilities().cloned().filter(lacks_replicas) else {
            self.stream_use = None;
            return false;
        };
        let Some(used) = self.stream_use.take() else {
            self.step = Step::ReadingStreamUse;
            self.run(Job::ReadStreamUse(stream.stream.clone()), cx);
            return true;
        };
        let Some(shortage) = blocking_shortage(&stream, &used) else { return false };
        cx.effects.push(GateEffect::CheckStream);
        self.withhold(Some(shortage.to_string()));
        self.stream_use = Some(used);
        self.slow_at = None;
        self.retry_at = Some(cx.now.monotonic + REPLICAS_RETRY_DELAY);
        true
    }

    /// Returns when a comparison or a check is due.
    fn next_step_at(&self, memory: &GateMemory) -> Option<Millis> {
        let ConnectionState::Up { generation, capabilities, .. } = &self.connection else { return None };
        let due = if self.compared != self.epoch {
            0
        } else if self.epoch == 0 || self.is_paused || self.abandoned == Some(*generation) {
            return None;
        } else if !self.is_admitted() || self.holds_requests {
            0
        } else {
            memory.recheck_at(capabilities, true)?
        };
        Some(due.max(self.retry_at.unwrap_or(0)))
    }

    fn start_check(&mut self, cx: &mut Context<'_>) {
        let ConnectionState::Up { generation, capabilities, .. } = &self.connection else { return };
        let occasion = if self.is_admitted() {
            cx.memory.recheck()
        } else {
            cx.memory.occasion(*generation, capabilities, cx.now.monotonic)
        };
        let is_recheck = matches!(occasion, Occasion::Recheck(_));
        let new_acks = cx.memory.new_acks();
        let (machine, effect) = LossCheck::start(CheckSettings {
            epoch: self.epoch,
            stream: capabilities.stream.clone(),
            stream_created: capabilities.created.clone(),
            may_refill: self.may_refill,
            occasion,
            is_tenant: self.settings.is_tenant,
            reported: cx.memory.loss().map(|loss| loss.ack.clone()),
            latest_ack: new_acks.map(|acks| acks.mark(cx.now)),
        });
        self.step = Step::Checking(Box::new(RunningCheck {
            machine,
            generation: *generation,
            capabilities: capabilities.clone(),
            is_recheck,
            new_acks,
            started_at: cx.now.monotonic,
            resumes_at: None,
        }));
        self.perform(effect, cx);
    }

    fn continue_check(&mut self, input: CheckInput, cx: &mut Context<'_>) {
        let Step::Checking(check) = &mut self.step else { return };
        let effect = check.machine.step(input, cx.now.system);
        self.perform(effect, cx);
    }

    fn perform(&mut self, effect: CheckEffect, cx: &mut Context<'_>) {
        let Step::Checking(check) = &mut self.step else { return };
        let job = match effect {
            CheckEffect::Read(job) => Job::Read(job),
            CheckEffect::Write(job) => Job::Write(job),
            CheckEffect::ReadHead => Job::ReadHead,
            CheckEffect::ReadIds(sequences) => Job::ReadIds { sequences, is_recheck: check.is_recheck },
            CheckEffect::Wait(delay) => {
                let delay = Millis::try_from(delay.as_millis()).unwrap_or(Millis::MAX);
                check.resumes_at = Some(cx.now.monotonic.saturating_add(delay));
                return;
            }
            CheckEffect::Finish(result) => return self.on_checked(result, cx),
        };
        self.run(job, cx);
    }

    fn on_checked(&mut self, result: Result<CheckReport, Obstacle>, cx: &mut Context<'_>) {
        let Step::Checking(check) = self.end_step(cx) else { return };
        let is_in_background = self.is_admitted() && !self.holds_requests;
        match result {
            Ok(report) => {
                let findings = cx.memory.on_checked(&check, report, cx.now);
                cx.effects.push(GateEffect::ShowFindings);
                cx.effects.extend(findings.into_iter().map(GateEffect::Log));
                self.admit(check.generation, cx);
            }
            // The epoch fences such a relay.
            Err(Obstacle::MayNotPublish) => {
                self.retry_at = Some(cx.now.monotonic + RECHECK_RETRY_DELAY);
                self.admit(check.generation, cx);
            }
            Err(Obstacle::Paused) => self.retry(None, cx),
            Err(Obstacle::Replaced) => {
                cx.effects.push(GateEffect::CheckStream);
                cx.memory.require_check();
                self.retry(None, cx);
            }
            Err(Obstacle::LossFound) => {
                self.abandoned = Some(check.generation);
                cx.effects.push(GateEffect::Reconnect(check.generation));
                self.withhold(None);
            }
            // A busy link can delay the response. If the stream is really gone, the broker ends the connection.
            Err(Obstacle::Unanswered(_)) if is_in_background => {
                cx.effects.push(GateEffect::CheckStream);
                self.retry_at = Some(cx.now.monotonic + RECHECK_RETRY_DELAY);
            }
            Err(Obstacle::Unanswered(why)) => {
                cx.effects.push(GateEffect::CheckStream);
                self.retry(Some(format!("the stream cannot be checked for lost events yet: {why}")), cx);
            }
        }
    }

    fn admit(&mut self, generation: u64, cx: &mut Context<'_>) {
        self.admitted = Some(generation);
        self.release(true, cx);
    }

    fn is_admitted(&self) -> bool {
        self.admitted.is_some_and(|generation| self.connection.is_up_in(generation))
    }

    /// Takes the connection from the publishers until the next check has passed. `None` keeps an earlier reason.
    fn withhold(&mut self, reason: Option<String>) {
        self.admitted = None;
        self.reason = reason.or(self.reason.take());
    }

    fn retry(&mut self, reason: Option<String>, cx: &Context<'_>) {
        self.withhold(reason);
        self.retry_at = Some(cx.now.monotonic + RETRY_DELAY);
    }

    fn run(&mut self, job: Job, cx: &mut Context<'_>) {
        self.job += 1;
        cx.effects.push(GateEffect::Run(self.job, job));
    }

    fn end_step(&mut self, cx: &mut Context<'_>) -> Step {
        self.job += 1;
        cx.effects.push(GateEffect::EndStep);
        self.slow_at = None;
        std::mem::take(&mut self.step)
    }

    fn cancel_step(&mut self, cx: &mut Context<'_>) {
        if !matches!(self.step, Step::Idle) {
            self.end_step(cx);
        }
    }

    fn release(&mut self, may_send: bool, cx: &mut Context<'_>) {
        if std::mem::take(&mut self.holds_requests) {
            cx.effects.push(GateEffect::Release { may_send });
        }
    }

    /// Updates the state for the publishers. Requests wait only on a connection that they still have.
    fn report(&mut self, cx: &mut Context<'_>) {
        if let Some(state) = self.visible_state(cx.now.system).filter(|state| *state != self.reported) {
            self.reported = state.clone();
            cx.effects.push(GateEffect::Report(state));
        }
        if self.reported.capabilities().is_some() {
            self.reason = None;
        }
        if !self.is_admitted() {
            self.release(false, cx);
        }
    }

    /// Returns `None` if the reported state remains.
    fn visible_state(&self, now: Millis) -> Option<ConnectionState> {
        if self.takeover_deadline.is_some() {
            return None;
        }
        // A paused relay sends nothing, and neither does a standby.
        let needs_no_check = self.is_paused || self.epoch == 0;
        let may_pass = self.compared == self.epoch && (needs_no_check || self.is_admitted());
        if may_pass || self.connection.capabilities().is_none() {
            return Some(self.connection.clone());
        }
        let Some(reason) = self.reason.clone() else {
            return self.reported.capabilities().map(|_| ConnectionState::connecting(now));
        };
        let since = self.reported.outage().map_or(now, |outage| outage.since);
        Some(ConnectionState::Unusable { since, reason })
    }

    fn set_timer(&mut self, cx: &mut Context<'_>) {
        let for_step = match &self.step {
            Step::Idle => [self.next_step_at(cx.memory), cx.memory.loss().map(|_| self.read_ack_at)],
            Step::Checking(check) => [check.resumes_at, None],
            Step::Comparing { .. } | Step::ReadingAck | Step::ReadingStreamUse => [None, None],
        };
        let wake_at = for_step.into_iter().chain([self.takeover_deadline, self.slow_at]).flatten().min();
        if std::mem::replace(&mut self.wake_at, wake_at) != wake_at {
            cx.effects.push(GateEffect::WakeAt(wake_at));
        }
    }
}
