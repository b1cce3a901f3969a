//! The clock and the event queue.

use std::collections::BTreeMap;

use outboxd_event::Millis;

use super::super::database::Database;
use super::super::rng::Rng;
use super::super::runner::Outcome;
use super::super::simulator::{START_TIME, trace_line};
use super::PipelineSimulation;
use super::faults::Fault;
use super::injected_bugs::InjectedBug;
use super::oracle::{Invariant, Oracle};
use super::plan::{ACTIVE_TIME, Action, EffectKind, SeedPlan, Settings, Step};
use super::receiver::{self, Receiver};
use super::sender::Sender;
use super::server::Server;

/// No fault is injected after this time.
pub(super) const FAULTS_END: Millis = ACTIVE_TIME + 5_000;
/// Every event must have been applied within this time.
pub(super) const RUN_TIME: Millis = FAULTS_END + 75_000;

/// Identifies a process, a connection, a job or a session. Its tasks are dropped when it ends.
pub(super) type Owner = u64;
/// The owner of tasks that always run. In any field, it means that there is no such process, connection or session.
pub(super) const NOBODY: Owner = 0;

type Task = Box<dyn FnOnce(&mut Simulator)>;

pub(super) struct Simulator {
    pub(super) settings: Settings,
    /// The monotonic clock.
    pub(super) now: Millis,
    pub(super) rng: Rng,
    pub(super) server: Server,
    pub(super) sender: Sender,
    pub(super) receiver: Receiver,
    pub(super) outbox: Database,
    pub(super) inbox: Database,
    pub(super) oracle: Oracle,
    pub(super) bug: Option<InjectedBug>,
    /// The tasks by their time and their order of creation.
    queue: BTreeMap<(Millis, u64), (Owner, Task)>,
    last_id: u64,
    /// The faults that wait for an effect, with their seeds.
    armed: Vec<(Fault, EffectKind, u64)>,
    injected: Vec<(Fault, Option<EffectKind>)>,
    trace: Option<Vec<String>>,
}

impl Simulator {
    pub(super) fn new(plan: &SeedPlan, bug: Option<InjectedBug>, traced: bool) -> Self {
        let settings = plan.settings;
        // Opening the databases in the reverse order of their fields gives each the connection that it had before.
        let inbox = receiver::create_database(plan.seed);
        let outbox = Database::new(plan.seed, START_TIME);
        let mut simulator = Self {
            settings,
            now: 0,
            rng: Rng::new(!plan.seed),
            server: Server::new(settings.clock_skew),
            sender: Sender::default(),
            receiver: Receiver::new(settings),
            outbox,
            inbox,
            oracle: Oracle::new(settings),
            bug,
            queue: BTreeMap::new(),
            last_id: NOBODY,
            armed: Vec::new(),
            injected: Vec::new(),
            trace: traced.then(Vec::new),
        };
        simulator.log(|| format!("{settings:?}"));
        simulator.after(0, NOBODY, Self::start_sender);
        simulator.after(settings.receiver_starts_at, NOBODY, Self::start_receiver);
        simulator.schedule_routine_work();
        for Step { at, action } in plan.steps.iter().copied() {
            simulator.after(at, NOBODY, move |simulator| simulator.take_step(action));
        }
        simulator
    }

    /// Runs the tasks that are due within `duration`, or until an invariant is violated.
    pub(super) fn run_for(&mut self, duration: Millis) {
        let end = self.now + duration;
        while self.oracle.violation.is_none()
            && let Some(next) = self.queue.first_entry().filter(|next| next.key().0 <= end)
        {
            let ((at, _), (owner, task)) = next.remove_entry();
            self.now = at;
            Database::set_clock(self.system_time());
            if self.is_alive(owner) {
                task(self);
            }
        }
        self.now = end;
        Database::set_clock(self.system_time());
    }

    pub(super) fn run_to_end(mut self) -> Outcome<PipelineSimulation> {
        self.run_for(RUN_TIME);
        if self.oracle.violation.is_none() {
            if self.running_replay().is_some() {
                self.oracle.fail(Invariant::ReplayedOnce, 0, "or another event keeps the replay from ending");
            }
            self.oracle.check_end(self.server.stream.as_ref());
        }
        let excused = self.oracle.excused.iter().map(|(exception, invariant, _)| (*exception, *invariant)).collect();
        Outcome {
            violation: self.oracle.violation,
            excused,
            injected: self.injected,
            trace: self.trace.unwrap_or_default(),
        }
    }

    fn take_step(&mut self, action: Action) {
        match action {
            Action::Write { aggregate, kind } => self.write_event(aggregate, kind),
            Action::Inject { fault, effect: Some(effect), seed } => self.armed.push((fault, effect, seed)),
            Action::Inject { fault, effect: None, seed } => self.record_and_inject(fault, None, seed),
        }
    }

    fn record_and_inject(&mut self, fault: Fault, effect: Option<EffectKind>, seed: u64) {
        self.log(|| format!("FAULT {fault:?}, at effect {effect:?}"));
        self.injected.push((fault, effect));
        self.inject(fault, &mut Rng::new(seed));
    }

    /// The system clock of both daemons.
    pub(super) fn system_time(&self) -> Millis {
        START_TIME + self.now
    }

    pub(super) fn server_time(&self) -> Millis {
        self.system_time() + self.server.clock_skew
    }

    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn is_alive(&self, owner: Owner) -> bool {
        let Self { sender, receiver, server, .. } = self;
        let owners =
            [NOBODY, server.process, sender.process, sender.client.generation, sender.gate.job, receiver.process];
        owners.contains(&owner) || owner == receiver.session_id()
    }

    /// Runs a task after a delay, unless its owner has ended by then.
    pub(super) fn after(&mut self, delay: Millis, owner: Owner, task: impl FnOnce(&mut Self) + 'static) {
        let id = self.next_id();
        self.queue.insert((self.now + delay, id), (owner, Box::new(task)));
    }

    /// Runs a task after the time that a request or a response takes.
    pub(super) fn soon(&mut self, owner: Owner, task: impl FnOnce(&mut Self) + 'static) {
        let delay = self.rng.between(1, 10);
        self.after(delay, owner, task);
    }

    /// Performs an effect now. A fault that waits for the effect is injected just before or just after it.
    pub(super) fn perform(&mut self, effect: EffectKind, owner: Owner, task: impl FnOnce(&mut Self)) {
        let armed = self.armed.iter().position(|(_, kind, _)| *kind == effect && self.now < FAULTS_END);
        let Some(armed) = armed else { return task(self) };
        let (fault, _, seed) = self.armed.remove(armed);
        if seed % 2 == 0 {
            task(self);
            return self.record_and_inject(fault, Some(effect), seed);
        }
        self.record_and_inject(fault, Some(effect), seed);
        if self.is_alive(owner) {
            task(self);
        }
    }

    /// Performs an effect after the time that a request takes.
    pub(super) fn perform_soon(&mut self, effect: EffectKind, owner: Owner, task: impl FnOnce(&mut Self) + 'static) {
        self.soon(owner, move |simulator| simulator.perform(effect, owner, task));
    }

    pub(super) fn is_traced(&self) -> bool {
        self.trace.is_some()
    }

    pub(super) fn log(&mut self, line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(trace_line(self.now, &line()));
        }
    }
}
