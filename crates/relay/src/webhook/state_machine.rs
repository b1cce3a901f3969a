//! The state machine that makes all decisions for one webhook.
//!
//! The caller passes each input to [`WebhookStateMachine::step`], performs the effects, and replies once to each effect
//! that names a reply. The first input is a tick. At most one read and one write are outstanding, and they may overlap.
//!
//! An event is sent only if a job that started within the last [`CONFIRMATION`] has found this daemon to be the leader
//! and the webhook not paused. A frozen leader that resumes therefore asks the database before it sends anything.

use std::sync::Arc;

use foldhash::HashSet;

use crate::webhook::fence::{Control, Fence};
use crate::webhook::health::EndpointHealth;
use crate::webhook::read::{DueTimes, ReadJob, ReadOutput};
use crate::webhook::settings::WebhookSettings;
use crate::webhook::types::{PostResult, ResultClass, WebhookRequest};
use crate::webhook::window::Window;
use crate::webhook::write::{WriteJob, WriteOutput};
use outboxd_event::{AggregateKey, Millis, Seq, limits};
use outboxd_store::outbox::generation::OutboxGeneration;
use outboxd_store::outbox::lease::{Epoch, Fenced};
use outboxd_store::sqlite::error::{Result, StoreError};

mod batch_limits;
mod handover;
mod reading;
mod sending;
mod writing;

pub(super) use handover::Fingerprint;

/// How long a read or write confirms that the webhook may send.
pub const CONFIRMATION: Millis = 1_000;

/// The delay before a failed read or write is tried again.
const RETRY_DELAY: Millis = limits::PROBE_INTERVAL.as_millis() as Millis;

/// The longest wait for a time on the system clock, which may jump.
const MAX_SYSTEM_WAIT: Millis = 10_000;

/// The task of delivering to one webhook during one epoch.
#[derive(Clone, Debug)]
pub struct Assignment {
    pub settings: Arc<WebhookSettings>,
    pub epoch: Epoch,
    pub generation: OutboxGeneration,
    /// A predecessor may still be running, so nothing starts until its confirmation has expired.
    pub may_overlap: bool,
}

impl Assignment {
    fn fence(&self) -> Fence {
        Fence { webhook: self.settings.name.as_str().into(), epoch: self.epoch, generation: self.generation }
    }

    fn start_delay(&self) -> Millis {
        if self.may_overlap { CONFIRMATION } else { 0 }
    }
}

/// An event or command for a webhook.
#[derive(Debug)]
pub enum WebhookInput {
    /// The first input, and the reply to [`WebhookEffect::WakeAt`].
    Tick,
    Notice(Notice),
    /// The reply to [`WebhookEffect::Read`].
    Read(Result<Fenced<Box<ReadOutput>>>),
    /// The reply to [`WebhookEffect::Write`].
    Written(Result<Fenced<WriteOutput>>),
    /// The reply to [`WebhookEffect::Post`].
    Posted(Seq, PostResult),
    /// A request that had to wait for its turn at a shared endpoint is sent now.
    Started(Seq),
    /// The reply to [`WebhookEffect::Post`] if the request was given up while it waited for its turn.
    Withdrawn(Seq),
    /// Applies new settings, to reads that start from now on.
    Reconfigure(Arc<WebhookSettings>),
    /// The epoch has ended. Nothing is read, written or sent until [`WebhookInput::Reassign`].
    Suspend,
    /// Continues in a new epoch of the same daemon.
    Reassign(Assignment),
    /// Finishes the requests in flight and records their results.
    Drain,
}

/// A change in the database that concerns all webhooks.
#[derive(Clone, Debug)]
pub enum Notice {
    /// Events were inserted.
    NewEvents,
    /// Events of these aggregates were changed or deleted.
    Modified(Arc<[AggregateKey]>),
    /// An operator has changed deliveries or a pause.
    Operator,
}

/// What a drained machine has learned about its endpoint. A tenant's file is opened many times, and would otherwise
/// restart its backoff and the splitting of a failed batch each time.
#[derive(Debug)]
pub struct EndpointMemory {
    health: EndpointHealth,
    last_success: Option<Millis>,
    control: Option<Control>,
    batch_limits: batch_limits::BatchLimits,
}

impl EndpointMemory {
    /// Returns whether requests have failed since the last success.
    pub fn is_failing(&self) -> bool {
        self.health.has_failures()
    }
}

/// An operation for the caller to perform.
#[derive(Debug)]
pub enum WebhookEffect {
    /// Run the job, sync the WAL if it has found events, and prepare their requests. Reply with [`WebhookInput::Read`].
    Read(ReadJob),
    /// Run the job in a write transaction. Reply with [`WebhookInput::Written`].
    Write(Arc<WriteJob>),
    /// Send the request, which the `seq` of its first event identifies. Reply with [`WebhookInput::Posted`].
    Post(Seq, Arc<WebhookRequest>),
    /// Send a tick at this monotonic time, unless an earlier one is due. Each tick is followed by the next request.
    WakeAt(Millis),
    Report(WebhookReport),
    /// The drain has finished.
    Drained,
    /// This daemon's epoch or outbox generation has ended. The machine is suspended.
    Fenced(Epoch),
}

/// Something to log, count or show in the status.
#[derive(Debug)]
pub enum WebhookReport {
    /// A request ended after `elapsed` milliseconds. `created` has the time of each of its events. `is_retry` means
    /// that one of them has used an attempt before.
    Completed {
        result: PostResult,
        class: ResultClass,
        elapsed: Millis,
        created: Vec<Option<Millis>>,
        is_retry: bool,
    },
    /// An event has begun to wait for retries, and blocks its aggregate.
    EventRejected {
        event_id: String,
        result: PostResult,
    },
    EventFailed {
        seq: Seq,
        event_id: String,
        result: PostResult,
    },
    /// The endpoint has taken no events since this system time, most recently with this result.
    Failing {
        since: Millis,
        result: PostResult,
        is_new: bool,
    },
    Recovered,
    /// Failures no longer count, because no event is left to send.
    NothingOwed,
    /// The endpoint has asked for no requests until this system time.
    RetryAfter(Millis),
    /// An operator has ended such a delay, if there was one.
    Resumed,
    /// The endpoint has asked for no more events.
    Gone(String),
    /// The summary status of this many events became `published`.
    Published(usize),
    DatabaseError(&'static str, StoreError),
}

/// The time of a step.
#[derive(Clone, Copy, Debug)]
pub struct WebhookEnv {
    /// The system clock.
    pub now: Millis,
    /// A clock that never jumps and is not negative.
    pub monotonic: Millis,
}

/// The context of a step.
struct Step<'a> {
    now: Millis,
    monotonic: Millis,
    random: &'a mut dyn FnMut() -> f64,
    effects: &'a mut Vec<WebhookEffect>,
    wake_at: Option<Millis>,
}

impl Step<'_> {
    fn report(&mut self, report: WebhookReport) {
        self.effects.push(WebhookEffect::Report(report));
    }

    fn system_time(&self, monotonic: Millis) -> Millis {
        self.now + (monotonic - self.monotonic)
    }

    /// Returns whether a monotonic time has come, and otherwise arranges for a tick at that time.
    fn has_reached(&mut self, at: Millis) -> bool {
        if at > self.monotonic {
            self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
        }
        at <= self.monotonic
    }

    /// Like [`has_reached`](Self::has_reached), for the system clock. [`Millis::MAX`] never comes.
    fn has_reached_system(&mut self, at: Millis) -> bool {
        at != Millis::MAX && self.has_reached(self.monotonic + at.saturating_sub(self.now).clamp(0, MAX_SYSTEM_WAIT))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Nothing has happened yet, and nothing will for this long.
    Created(Millis),
    Running,
    /// Between two epochs.
    Suspended,
    Draining,
    Stopped,
}

/// The decisions of one webhook for as long as this daemon is the leader.
#[derive(Debug)]
pub struct WebhookStateMachine {
    settings: Arc<WebhookSettings>,
    fence: Fence,
    phase: Phase,
    /// `None` until the first read.
    control: Option<Control>,
    /// The last stored state that was seen in an earlier epoch.
    recalled: Option<Control>,
    /// The epoch that starts when the jobs of the last one have ended.
    next_assignment: Option<Assignment>,
    inherited: handover::InheritedResults,
    /// Until when sending is confirmed.
    confirmed_until: Millis,
    /// The system clock minus the monotonic one at the last step.
    clock_offset: Option<Millis>,
    window: Window,
    reader: reading::Reader,
    sender: sending::Sender,
    writer: writing::Writer,
}

impl WebhookStateMachine {
    pub fn new(assignment: Assignment) -> Self {
        Self {
            fence: assignment.fence(),
            phase: Phase::Created(assignment.start_delay()),
            settings: assignment.settings,
            control: None,
            recalled: None,
            next_assignment: None,
            inherited: handover::InheritedResults::default(),
            confirmed_until: 0,
            clock_offset: None,
            window: Window::default(),
            reader: reading::Reader::default(),
            sender: sending::Sender::default(),
            writer: writing::Writer::default(),
        }
    }

    pub fn settings(&self) -> &Arc<WebhookSettings> {
        &self.settings
    }

    /// Takes what the machine has learned. Call this after [`WebhookEffect::Drained`].
    pub fn take_memory(&mut self) -> Option<EndpointMemory> {
        let control = self.control.or(self.recalled);
        let health = std::mem::take(&mut self.sender.health);
        let last_success = self.sender.last_success;
        let batch_limits = std::mem::take(&mut self.sender.batch_limits);
        self.sender.in_flight.is_empty().then_some(EndpointMemory { health, last_success, control, batch_limits })
    }

    /// Makes this the machine of a tenant. It continues with the `memory` of a predecessor that had the same monotonic
    /// clock, if there was one. Call this before the first step.
    pub fn serve_tenant(&mut self, memory: Option<EndpointMemory>) {
        self.sender.is_tenant = true;
        if let Some(EndpointMemory { health, last_success, control, batch_limits }) = memory {
            self.sender.batch_limits = batch_limits;
            self.sender.health = health;
            self.sender.last_success = last_success;
            self.recalled = control;
        }
    }

    /// Returns the number of events in memory.
    pub fn events_in_memory(&self) -> usize {
        self.window.len()
    }

    /// Handles one input and appends the resulting effects. `random` must be uniform in `[0, 1)`.
    pub fn step(
        &mut self,
        input: WebhookInput,
        clocks: WebhookEnv,
        random: &mut dyn FnMut() -> f64,
        effects: &mut Vec<WebhookEffect>,
    ) {
        let step = &mut Step { now: clocks.now, monotonic: clocks.monotonic, random, effects, wake_at: None };
        if let Phase::Created(delay) = self.phase {
            self.phase = Phase::Running;
            self.reader.not_before = clocks.monotonic + delay;
        }
        self.follow_clock(clocks);
        match input {
            WebhookInput::Drain if matches!(self.phase, Phase::Stopped | Phase::Suspended) => {
                self.phase = Phase::Stopped;
                step.effects.push(WebhookEffect::Drained);
            }
            _ if self.phase == Phase::Stopped => {}
            WebhookInput::Drain => self.phase = Phase::Draining,
            WebhookInput::Tick => {}
            WebhookInput::Notice(notice) => self.on_notice(notice),
            WebhookInput::Read(result) => self.on_read(result, step),
            WebhookInput::Written(result) => self.on_written(result, step),
            WebhookInput::Posted(seq, result) => self.on_posted(seq, result, step),
            WebhookInput::Started(seq) => self.on_started(seq, step),
            WebhookInput::Withdrawn(seq) => self.on_withdrawn(seq),
            WebhookInput::Reconfigure(settings) => self.reconfigure(settings, step),
            WebhookInput::Suspend => self.suspend(step),
            WebhookInput::Reassign(assignment) => self.reassign(assignment, step),
        }
        if self.phase == Phase::Suspended {
            self.restart_if_assigned(step);
        }
        if matches!(self.phase, Phase::Stopped | Phase::Suspended) {
            return;
        }
        self.trim_window();
        self.forget_failures_if_idle(step);
        let is_paused = self.is_paused(step);
        let needs_confirmation = self.phase == Phase::Running && !is_paused && self.send(step);
        self.start_write(is_paused, step);
        if self.phase == Phase::Running {
            self.start_read(is_paused, needs_confirmation, step);
        } else if self.sender.in_flight.is_empty() && self.is_recorded() {
            self.phase = Phase::Stopped;
            step.effects.push(WebhookEffect::Drained);
        }
        step.effects.extend(step.wake_at.map(WebhookEffect::WakeAt));
    }

    fn is_paused(&self, step: &mut Step<'_>) -> bool {
        let until = self.control.and_then(|control| control.paused_until);
        self.writer.is_pausing() || until.is_some_and(|until| !step.has_reached_system(until))
    }

    /// Sweeps after the system clock was set back, because retries would be late by as much. A read in progress has the
    /// old time, and could take a scheduled event to be due.
    fn follow_clock(&mut self, clocks: WebhookEnv) {
        const TOLERANCE: Millis = 1_000;
        let offset = clocks.now - clocks.monotonic;
        if self.clock_offset.replace(offset).is_some_and(|before| offset < before - TOLERANCE) {
            self.reader.request_sweep();
            self.reader.ignore_outstanding();
            self.reader.expect_scheduled(clocks.now);
            self.sender.last_success = None;
        }
    }

    fn on_notice(&mut self, notice: Notice) {
        match notice {
            Notice::NewEvents => self.reader.has_new = true,
            Notice::Modified(keys) => {
                let keys: HashSet<AggregateKey> = keys.iter().cloned().collect();
                self.requeue(|key| keys.contains(key));
                self.reader.on_modified(keys);
            }
            Notice::Operator => self.withdraw_confirmation(),
        }
    }

    fn reconfigure(&mut self, settings: Arc<WebhookSettings>, step: &mut Step<'_>) {
        if settings != self.settings {
            self.settings = settings;
            self.requeue(|_| true);
            self.reader.ignore_outstanding();
            self.sender.health.reset_throttle();
            self.sender.batch_limits = Default::default();
        }
        // The URL may have changed.
        self.sender.health.resume();
        step.report(WebhookReport::Resumed);
        self.withdraw_confirmation();
    }

    /// Stops sending until a job that starts from now on has confirmed it.
    fn withdraw_confirmation(&mut self) {
        self.confirmed_until = 0;
        self.reader.confirms_until = 0;
        self.writer.confirms_until = 0;
        self.reader.needs_control = true;
    }

    /// Follows the stored state that a job has seen. Except in a pause, the job confirms sending until `confirms_until`.
    fn on_control(&mut self, control: Control, confirms_until: Millis, step: &mut Step<'_>) {
        match self.control {
            None => {
                self.window = Window::starting_at(control.position);
                if let Some(recalled) = self.recalled.filter(|recalled| recalled.revision != control.revision) {
                    self.on_operator_change(recalled, control, step);
                }
            }
            // A read and a write overlapped, and the other one was later.
            Some(known) if control.revision < known.revision => return,
            Some(known) if control.revision > known.revision => {
                self.requeue(|_| true);
                self.on_operator_change(known, control, step);
                self.reader.expect_due(DueTimes::NOW);
                self.reader.request_sweep();
            }
            Some(_) => {}
        }
        self.control = Some(control);
        // An operator may extend the pause after the job has seen it, so only a job that starts after its end confirms.
        let started_at = step.system_time(confirms_until - CONFIRMATION);
        let was_paused = control.paused_until.is_some_and(|until| until > started_at);
        self.confirmed_until = if was_paused { 0 } else { self.confirmed_until.max(confirms_until) };
    }

    fn on_operator_change(&mut self, before: Control, after: Control, step: &mut Step<'_>) {
        // The operator may have asked for these events to be sent again.
        self.inherited.clear();
        self.sender.health.probe_now();
        if before.resumes != after.resumes {
            self.sender.health.resume();
            step.report(WebhookReport::Resumed);
        }
    }
}
