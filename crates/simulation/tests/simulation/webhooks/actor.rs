//! Simulated webhook actors. Like the real ones, they only perform effects and leave all decisions to the state machine.

use std::collections::BTreeMap;
use std::sync::Arc;

use outboxd_event::{Millis, PendingEvent, Seq};
use outboxd_relay::leader::election::LeaderInput;
use outboxd_relay::webhook::read::ReadJob;
use outboxd_relay::webhook::request::RequestBuilder;
use outboxd_relay::webhook::settings::WebhookSettings;
use outboxd_relay::webhook::state_machine::{
    Assignment, WebhookEffect, WebhookEnv, WebhookInput, WebhookReport, WebhookStateMachine,
};
use outboxd_relay::webhook::types::WebhookRequest;
use outboxd_relay::webhook::write::WriteJob;
use outboxd_store::outbox::lease::{Epoch, Fenced};

use super::super::daemon::disk_full;
use super::super::database::SOURCE;
use super::daemon::WriterJob;
use super::injected_bugs::InjectedBug;
use super::oracle::Invariant;
use super::pacing::Pacing;
use super::plan::{FaultPoint, WEBHOOKS};
use super::receiver::{self, TIMEOUT};
use super::simulator::{DaemonEvent, SimEvent, Simulator, Stage};
use super::trace;

/// The actor of one webhook in one daemon. It lasts until it crashes or the daemon stops leading.
pub(crate) struct Actor {
    pub(crate) daemon: usize,
    pub(crate) webhook: usize,
    pub(crate) epoch: Epoch,
    /// The webhook is no longer configured, and the actor is draining.
    pub(crate) is_retired: bool,
    /// It has reported an outage, and not its end.
    pub(crate) is_failing: bool,
    state: ActorState,
    machine: WebhookStateMachine,
    preparer: Arc<Preparer>,
    /// The number of reads, writes and requests in progress. They outlive the actor.
    tasks: usize,
    /// The events of each request in flight.
    requests: BTreeMap<Seq, Vec<Seq>>,
    alarm: Option<Millis>,
    pacing: Pacing,
    /// Its last write has committed but reported an error, so it will run again.
    repeats_write: bool,
    /// How far the actor's monotonic clock is behind, which only an injected bug causes.
    pub(crate) clock_lag: Millis,
}

enum ActorState {
    /// An earlier actor of the webhook still runs or has tasks, so these messages wait.
    Waiting(Vec<WebhookInput>),
    Running,
    Stopped,
}

/// The settings under which a read was started, and their request builder.
pub(crate) struct Preparer {
    settings: Arc<WebhookSettings>,
    builder: RequestBuilder,
}

impl Actor {
    pub(crate) fn settings(&self) -> &WebhookSettings {
        &self.preparer.settings
    }

    pub(crate) fn is_stopped(&self) -> bool {
        matches!(self.state, ActorState::Stopped)
    }

    pub(crate) fn is_configured(&self) -> bool {
        !self.is_stopped() && !self.is_retired
    }
}

impl Simulator {
    /// Returns the actors of a daemon that have not stopped.
    pub(crate) fn actors_of(&self, daemon: usize) -> Vec<usize> {
        (0..self.actors.len())
            .filter(|id| self.actors[*id].daemon == daemon && !self.actors[*id].is_stopped())
            .collect()
    }

    /// Returns whether a write that has committed will run again. It would undo a retry or replay of its events in the
    /// meantime, so operators wait. In practice, a commit that fails is not visible until the next recovery of the WAL.
    pub(crate) fn repeats_write(&self) -> bool {
        self.actors.iter().any(|actor| actor.repeats_write && (!actor.is_stopped() || self.may_still_write(actor)))
    }

    fn may_still_write(&self, actor: &Actor) -> bool {
        actor.tasks > 0 && self.daemons[actor.daemon].is_alive
    }

    pub(crate) fn start_actor(&mut self, daemon: usize, assignment: Assignment) {
        let settings = assignment.settings.clone();
        let epoch = assignment.epoch;
        let is_suspended =
            |id: &usize| self.actors[*id].is_configured() && self.actors[*id].settings().name == settings.name;
        if let Some(actor) = self.actors_of(daemon).into_iter().find(is_suspended) {
            return self.send_message(actor, WebhookInput::Reassign(assignment));
        }
        self.actors.push(Actor {
            daemon,
            webhook: WEBHOOKS.iter().position(|name| *name == settings.name).expect("a known webhook"),
            epoch,
            is_retired: false,
            state: ActorState::Waiting(self.first_inputs(&settings)),
            is_failing: false,
            machine: WebhookStateMachine::new(assignment),
            preparer: self.preparer(settings),
            tasks: 0,
            requests: BTreeMap::new(),
            alarm: None,
            pacing: Pacing::new(self.now),
            repeats_write: false,
            clock_lag: 0,
        });
        self.pass_turn(self.actors.len() - 1);
    }

    fn preparer(&self, settings: Arc<WebhookSettings>) -> Arc<Preparer> {
        Arc::new(Preparer { builder: RequestBuilder::new(self.corrupt_settings(&settings), SOURCE), settings })
    }

    /// Lets the next actor of the same daemon and webhook run, if its predecessors have finished.
    fn pass_turn(&mut self, actor: usize) {
        let Actor { daemon, webhook, .. } = self.actors[actor];
        let is_busy = |other: &Actor| {
            (other.daemon, other.webhook) == (daemon, webhook) && (!other.is_stopped() || other.tasks > 0)
        };
        if let Some(next) = self.actors.iter().position(is_busy)
            && let ActorState::Waiting(inputs) = &mut self.actors[next].state
        {
            let inputs = std::mem::take(inputs);
            self.actors[next].state = ActorState::Running;
            inputs.into_iter().for_each(|input| self.deliver(next, input));
        }
    }

    pub(crate) fn suspend_actors(&mut self, daemon: usize) {
        self.actors_of(daemon).into_iter().for_each(|actor| self.send_message(actor, WebhookInput::Suspend));
    }

    pub(crate) fn stop_actors(&mut self, daemon: usize) {
        self.actors
            .iter_mut()
            .filter(|actor| actor.daemon == daemon)
            .for_each(|actor| actor.state = ActorState::Stopped);
    }

    pub(crate) fn crash_actor(&mut self, actor: usize) {
        let Actor { daemon, webhook, .. } = self.actors[actor];
        if self.actors[actor].is_configured() {
            // The supervisor reports the crash only if it has not dismissed the actor by then, so no input may
            // overtake this one.
            self.actors[actor].state = ActorState::Stopped;
            let crash = LeaderInput::WebhookCrashed { webhook: WEBHOOKS[webhook].into(), reason: "a bug".into() };
            self.step_leader(daemon, crash);
            self.pass_turn(actor);
        }
    }

    pub(crate) fn send_message(&mut self, actor: usize, input: WebhookInput) {
        let event = DaemonEvent::Message { actor, input: Box::new(input) };
        self.schedule(0, SimEvent::Daemon(self.actors[actor].daemon, event));
    }

    fn reply(&mut self, actor: usize, delay: Millis, input: WebhookInput) {
        let event = DaemonEvent::Reply { actor, input: Box::new(input) };
        self.schedule(delay, SimEvent::Daemon(self.actors[actor].daemon, event));
    }

    pub(crate) fn on_reply(&mut self, actor: usize, mut input: WebhookInput) {
        self.actors[actor].tasks -= 1;
        if let WebhookInput::Posted(seq, result) = &mut input {
            let Actor { webhook, pacing, requests, .. } = &mut self.actors[actor];
            let seqs = requests.remove(seq).expect("a request in flight");
            let is_first_failure = self.oracle.on_result(*webhook, &seqs, result);
            pacing.on_result(*seq, result, is_first_failure, self.now);
            if seqs.len() > 1 {
                self.corrupt_batch_result(&seqs, result);
            }
        }
        self.deliver(actor, input);
        if self.actors[actor].is_stopped() {
            self.pass_turn(actor);
        }
    }

    pub(crate) fn on_alarm(&mut self, actor: usize) {
        if self.actors[actor].alarm.take_if(|at| *at <= self.now).is_some() {
            self.deliver(actor, WebhookInput::Tick);
        }
    }

    /// Feeds an input to the actor's state machine and performs its effects.
    pub(crate) fn deliver(&mut self, id: usize, input: WebhookInput) {
        match &mut self.actors[id].state {
            ActorState::Waiting(inputs) => return inputs.push(input),
            ActorState::Stopped => return,
            ActorState::Running => {}
        }
        let label = trace::label(id, &self.actors[id]);
        self.log(|| format!("{label} < {}", trace::format_input(&input)));
        let mut is_reload = false;
        if let WebhookInput::Reconfigure(settings) | WebhookInput::Reassign(Assignment { settings, .. }) = &input {
            let has_changed = **settings != *self.actors[id].settings();
            is_reload = has_changed || matches!(input, WebhookInput::Reconfigure(_));
            if is_reload {
                self.actors[id].pacing.on_reload(has_changed);
            }
            self.actors[id].preparer = self.preparer(settings.clone());
        }
        if let WebhookInput::Reassign(assignment) = &input {
            self.actors[id].epoch = assignment.epoch;
            self.actors[id].repeats_write = false;
        }
        let checked = self.actors[id].pacing.on_input(&input, self.now, matches!(self.stage, Stage::Idle(_)));
        self.oracle.report(checked);
        let input = self.corrupt_input(input);
        let now = self.system_time();
        let mut effects = Vec::new();
        let Actor { machine, clock_lag, .. } = &mut self.actors[id];
        let env = WebhookEnv { now, monotonic: self.now - *clock_lag };
        machine.step(input, env, &mut || self.rng.next_f64(), &mut effects);
        self.oracle.check_memory(machine.events_in_memory());
        for effect in effects {
            if matches!(effect, WebhookEffect::Report(WebhookReport::Resumed)) && !is_reload {
                self.actors[id].pacing.on_resumed(self.oracle.resume_commands);
            }
            if !matches!(effect, WebhookEffect::WakeAt(_) | WebhookEffect::Report(_)) {
                self.log(|| format!("{label} > {}", trace::format_effect(&effect)));
            }
            self.perform(id, self.corrupt_effect(effect));
        }
    }

    fn perform(&mut self, actor: usize, effect: WebhookEffect) {
        let Actor { daemon, clock_lag, .. } = self.actors[actor];
        if let WebhookEffect::Read(_) | WebhookEffect::Write(_) | WebhookEffect::Post(..) = effect {
            self.actors[actor].tasks += 1;
        }
        match effect {
            WebhookEffect::Read(job) => {
                self.fault_point(FaultPoint::BeforeRead, actor, None);
                let job = Box::new(job);
                let preparer = self.actors[actor].preparer.clone();
                let delay = self.rng.between(0, 3);
                self.schedule(delay, SimEvent::Daemon(daemon, DaemonEvent::Read { actor, job, preparer }));
            }
            WebhookEffect::Write(job) => {
                self.fault_point(FaultPoint::BeforeWrite, actor, self.subject_of(&job));
                self.submit_write(daemon, WriterJob::Webhook { actor, job });
            }
            WebhookEffect::Post(seq, request) => self.post(actor, seq, &request),
            WebhookEffect::WakeAt(at) => {
                let at = (at + clock_lag).max(self.now + 1);
                if self.actors[actor].alarm.is_none_or(|armed| at < armed) {
                    self.actors[actor].alarm = Some(at);
                    self.schedule(at - self.now, SimEvent::Daemon(daemon, DaemonEvent::Alarm { actor }));
                }
            }
            WebhookEffect::Report(WebhookReport::Failing { .. }) => self.actors[actor].is_failing = true,
            WebhookEffect::Report(WebhookReport::Recovered) => self.actors[actor].is_failing = false,
            WebhookEffect::Report(WebhookReport::NothingOwed) => {
                self.actors[actor].is_failing = false;
                self.actors[actor].pacing.end_outage();
            }
            WebhookEffect::Report(_) => {}
            WebhookEffect::Drained => {
                self.actors[actor].state = ActorState::Stopped;
                self.exit_if_drained(daemon);
                self.pass_turn(actor);
            }
            WebhookEffect::Fenced(epoch) => self.send_to_leader(daemon, 0, LeaderInput::Fenced(epoch)),
        }
    }

    /// Returns an event that the job concerns, for a fault to aim at.
    fn subject_of(&self, job: &WriteJob) -> Option<Seq> {
        let seqs: Vec<Seq> = job.results.iter().map(|r| r.seq).chain(job.unfinished.iter().map(|u| u.seq)).collect();
        seqs.get(self.now as usize % seqs.len().max(1)).copied()
    }

    pub(crate) fn run_read(&mut self, actor: usize, job: &ReadJob, preparer: &Preparer) {
        let result = if self.now < self.faults.reads_fail_until { disk_full() } else { self.read_events(job) };
        let mut subject = None;
        if let Ok(Fenced::Applied(output)) = &result
            && output.has_events()
        {
            subject = output.new.last().or(output.due.last()).map(|event| event.seq);
            if self.bug != Some(InjectedBug::SkipsBarrier) || output.new.iter().all(|e| self.oracle.is_durable(e.seq)) {
                self.sync_database();
            }
        }
        let webhook = self.actors[actor].webhook;
        // Slow expressions can use up the time of a read.
        let has_time = !preparer.builder.runs_sql() || !self.rng.one_in(3);
        let prepare = |event: &PendingEvent| {
            self.oracle.on_read(webhook, event.seq, &preparer.settings);
            preparer.builder.prepare(event)
        };
        let result = result.map(|found| match found {
            Fenced::Applied(output) => Fenced::Applied(output.prepare(prepare, || has_time)),
            Fenced::Lost => Fenced::Lost,
        });
        self.fault_point(FaultPoint::AfterRead, actor, subject);
        let delay = self.rng.between(0, 3) + std::mem::take(&mut self.faults.next_read_delay);
        self.reply(actor, delay, WebhookInput::Read(result));
    }

    pub(crate) fn run_write(&mut self, actor: usize, job: &WriteJob) {
        let Actor { daemon, webhook, .. } = self.actors[actor];
        let changes = self.database.conn().total_changes();
        let mut result = if self.now < self.faults.writes_fail_until { disk_full() } else { self.write_results(job) };
        if let Err(error) = &result
            && self.now >= self.faults.writes_fail_until
        {
            self.oracle.violate(Invariant::Delivered, format!("a write fails by itself: {error:?}"));
        }
        if self.database.conn().total_changes() != changes {
            if job.fence.epoch != self.oracle.epoch {
                self.oracle.violate(Invariant::Fenced, "a write of an earlier epoch changed the database".into());
            }
            // The oracle cannot take back that an event was queued again.
            if job.outdated.iter().any(|seq| self.oracle.event(*seq).is_reset) {
                self.sync_database();
            }
            if self.oracle.on_write(self.database.conn(), webhook, job) {
                self.actors[actor].pacing.on_progress(self.now);
            }
            self.oracle.check_idle(webhook, self.actors[actor].pacing.in_flight());
            self.notify_commit(Some(daemon));
        }
        if result.is_ok() {
            self.actors[actor].repeats_write = std::mem::take(&mut self.faults.hides_next_commit);
            result = if self.actors[actor].repeats_write { disk_full() } else { result };
        }
        self.fault_point(FaultPoint::AfterWrite, actor, self.subject_of(job));
        let delay = self.rng.between(0, 3) + std::mem::take(&mut self.faults.next_write_delay);
        self.reply(actor, delay, WebhookInput::Written(result));
    }

    fn post(&mut self, actor: usize, seq: Seq, request: &WebhookRequest) {
        let seqs = receiver::events_in(request);
        let Actor { webhook, epoch, pacing, preparer, requests, .. } = &mut self.actors[actor];
        let is_retry = seqs.len() == 1 && self.oracle.was_refused(*webhook, seq);
        let webhook = *webhook;
        let poison = seqs.iter().find_map(|seq| self.oracle.poison(webhook, *seq));
        self.oracle.check_request(&seqs, request, &preparer.settings);
        seqs.iter().for_each(|seq| self.oracle.on_send(webhook, *epoch, *seq, poison.is_none() || seqs.len() == 1));
        requests.insert(seq, seqs.clone());
        let checked = pacing.on_send(seq, is_retry, &preparer.settings, self.oracle.pause_commands, self.now);
        self.oracle.report(checked);
        let is_too_large = self.receivers[webhook].max_events.is_some_and(|max| seqs.len() > max);
        let poison = poison.or(is_too_large.then_some(receiver::Misbehavior::Responds(504)));
        let exchange = self.receivers[webhook].handle(poison, self.now, &mut self.rng);
        self.fault_point(FaultPoint::Request, actor, Some(seqs[self.now as usize % seqs.len()]));
        if let Some(delay) = exchange.processed_after {
            let is_late = delay > TIMEOUT;
            let delay = self.corrupt_arrival(delay);
            seqs.into_iter().for_each(|seq| self.schedule(delay, SimEvent::Arrival { actor, seq, is_late }));
        }
        self.reply(actor, exchange.result_after, WebhookInput::Posted(seq, exchange.result));
    }

    /// A request that has timed out, or whose daemon has been replaced, may be processed after its successor.
    pub(crate) fn on_arrival(&mut self, actor: usize, seq: Seq, is_late: bool) {
        let Actor { daemon, webhook, .. } = self.actors[actor];
        self.log(|| format!("endpoint {} processes {seq}", WEBHOOKS[webhook]));
        if !is_late && daemon == self.oracle.leader {
            self.oracle.on_arrival(webhook, seq);
        }
    }
}
