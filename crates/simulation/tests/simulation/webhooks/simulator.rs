//! The discrete-event simulator that runs one seed, and takes it through the [stages](Stage) of a run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use outboxd_event::{Millis, Seq};
use outboxd_relay::leader::election::LeaderInput;
use outboxd_relay::webhook::read::ReadJob;
use outboxd_relay::webhook::settings::WebhookSettings;
use outboxd_relay::webhook::state_machine::WebhookInput;
use outboxd_relay::webhook::store;
use outboxd_store::schema::webhooks;
use outboxd_store::sqlite::error::Result;
use rusqlite::Transaction;

use super::super::database::Database;
use super::super::rng::Rng;
use super::super::runner::Scenario;
use super::super::simulator::{START_TIME, trace_line};
use super::actor::{Actor, Preparer};
use super::daemon::{Daemon, WriterJob};
use super::faults::{Fault, FaultState, Target};
use super::injected_bugs::InjectedBug;
use super::oracle::{Invariant, Oracle};
use super::plan::{Configuration, FaultPoint, PlannedEvent, PlannedFault, SeedPlan, Step};
use super::receiver::{Receiver, TIMEOUT};
use super::refusals::Refusals;

/// A scheduled event.
pub(crate) enum SimEvent {
    Step(Step),
    /// Injects the armed fault with this number, if it has not met its point.
    FaultTimeout(usize),
    Inject(PlannedFault, Target),
    /// Checks whether the current stage has ended.
    CheckStage,
    StartDaemon,
    /// The stream publishes the events that are due.
    Publish,
    /// An endpoint processes an event. `is_late` is set if the request has timed out.
    Arrival {
        actor: usize,
        seq: Seq,
        is_late: bool,
    },
    /// Is delayed while the daemon is frozen, and dropped if it has exited.
    Daemon(usize, DaemonEvent),
}

pub(crate) enum DaemonEvent {
    Leader(Box<LeaderInput>),
    /// The daemon has reread its configuration, for the leader election if `is_requested`.
    Reload {
        is_requested: bool,
    },
    /// The commit watcher polls.
    Watch,
    SubmitWrite(WriterJob),
    /// The writer runs its oldest job.
    Write,
    ShutdownTimeout,
    Read {
        actor: usize,
        job: Box<ReadJob>,
        preparer: Arc<Preparer>,
    },
    Message {
        actor: usize,
        input: Box<WebhookInput>,
    },
    /// Like a message, from a task that thereby ends.
    Reply {
        actor: usize,
        input: Box<WebhookInput>,
    },
    Alarm {
        actor: usize,
    },
}

/// The stages of a run. Each must make progress within [`PROGRESS_TIMEOUT`], except the first and that of refusals,
/// which has its own limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The steps of the plan run, and their faults end.
    Faults,
    /// Pauses take effect and are lifted. Everything is delivered that no poison event blocks.
    Recovery,
    /// A new event is delivered. This shows the webhooks that their endpoints work.
    Confirmation,
    /// The poison events keep failing until this time.
    Blocked(Millis),
    /// Another new event, which was committed at this time, is delivered without delay.
    Isolation(Millis),
    /// From this time on, runs of refused events are committed, and the events among them are sent in time.
    Refusals(Millis),
    /// An operator fixes the endpoints and retries or discards what has failed, until nothing is left.
    Cleanup,
    /// Nothing happens until this time.
    Idle(Millis),
    Finished,
}

/// This allows for several probes with the longest backoff, but not for the sweep that runs every ten minutes.
const PROGRESS_TIMEOUT: Millis = 400_000;

/// A run with more events than this is assumed to be in a livelock.
const MAX_EVENTS: u64 = 2_000_000;

/// The complete state of one simulation run.
pub(crate) struct Simulator {
    pub(crate) rng: Rng,
    /// The monotonic clock.
    pub(crate) now: Millis,
    /// The system clock minus the monotonic clock.
    pub(crate) clock_offset: Millis,
    pub(crate) started: Instant,
    pub(crate) database: Database,
    pub(crate) configuration: Configuration,
    pub(crate) daemons: Vec<Daemon>,
    pub(crate) actors: Vec<Actor>,
    pub(crate) receivers: [Receiver; 3],
    pub(crate) oracle: Oracle,
    pub(crate) faults: FaultState,
    pub(crate) refusals: Refusals,
    pub(crate) bug: Option<InjectedBug>,
    /// The events of rejected batches, which only an injected bug keeps.
    pub(crate) blamed: Vec<Seq>,
    pub(crate) stage: Stage,
    /// The number of power failures to come. Syncing copies the database, so it is skipped if there are none.
    pub(crate) power_failures: usize,
    queue: BTreeMap<(Millis, u64), SimEvent>,
    order: u64,
    /// The faults that wait for their point, by number.
    armed: BTreeMap<usize, PlannedFault>,
    pub(crate) injected: Vec<(Fault, Option<FaultPoint>)>,
    /// The trace, or `None` if tracing is disabled.
    pub(crate) trace: Option<Vec<String>>,
}

impl Simulator {
    pub(crate) fn new(plan: SeedPlan, scenario: &Scenario, bug: Option<InjectedBug>, traced: bool) -> Self {
        let SeedPlan { configuration, latencies, steps, refusals } = plan;
        let mut world = Self {
            rng: Rng::new(!scenario.seed),
            now: 0,
            clock_offset: START_TIME,
            started: Instant::now(),
            database: open_database(scenario.seed),
            configuration,
            daemons: Vec::new(),
            actors: Vec::new(),
            receivers: latencies.map(|latency| Receiver { latency, ..Receiver::default() }),
            oracle: Oracle::default(),
            faults: FaultState::default(),
            refusals,
            bug,
            blamed: Vec::new(),
            stage: Stage::Faults,
            power_failures: 0,
            queue: BTreeMap::new(),
            order: 0,
            armed: BTreeMap::new(),
            injected: Vec::new(),
            trace: traced.then(Vec::new),
        };
        world.log_configuration();
        world.schedule(0, SimEvent::StartDaemon);
        for (index, (at, step)) in steps.into_iter().enumerate() {
            if scenario.only.as_ref().is_none_or(|only| only.contains(&index)) {
                world.power_failures +=
                    usize::from(matches!(step, Step::Fault(PlannedFault { fault: Fault::CutPower, .. })));
                world.faults.last_until(at + 1_001);
                world.schedule(at, SimEvent::Step(step));
            }
        }
        world.schedule(0, SimEvent::CheckStage);
        world.sync_database();
        world
    }

    pub(crate) fn system_time(&self) -> Millis {
        self.now + self.clock_offset
    }

    pub(crate) fn schedule(&mut self, delay: Millis, event: SimEvent) {
        self.order += 1;
        self.queue.insert((self.now + delay, self.order), event);
    }

    pub(crate) fn log(&mut self, text: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(trace_line(self.now, &text()));
        }
    }

    /// Makes all commits so far durable.
    pub(crate) fn sync_database(&mut self) {
        if self.power_failures > 0 {
            self.database.sync();
        }
        self.oracle.on_sync();
    }

    /// Runs a durable transaction of another process, which is given the system time.
    pub(crate) fn transact<T>(&mut self, job: impl FnOnce(&Transaction<'_>, Millis) -> Result<T>) -> T {
        let now = self.system_time();
        let result = self.database.write(|tx| job(tx, now)).expect("the transaction commits");
        self.sync_database();
        self.notify_commit(None);
        result
    }

    /// Runs until the last stage has ended or an invariant is violated.
    pub(crate) fn run_to_end(&mut self) {
        self.run_until(|_| false);
    }

    /// Like [`Self::run_to_end`], but stops earlier if the condition holds.
    pub(crate) fn run_until(&mut self, condition: impl Fn(&Self) -> bool) {
        for _ in 0..MAX_EVENTS {
            if self.oracle.violation.is_some() || self.stage == Stage::Finished || condition(self) {
                return;
            }
            let ((at, _), event) = self.queue.pop_first().expect("a check of the stage is always scheduled");
            self.now = at;
            self.follow_clock();
            self.dispatch(event);
        }
        self.oracle.violate(Invariant::Quiet, "the run does not end".into());
    }

    pub(crate) fn follow_clock(&mut self) {
        Database::set_clock(self.system_time());
        self.oracle.set_time(self.now, self.system_time());
    }

    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::Step(Step::Commit(events)) => self.commit(&events),
            SimEvent::Step(Step::Fault(planned)) => {
                let number = self.order as usize;
                self.armed.insert(number, planned);
                self.schedule(if planned.point.is_some() { 1_000 } else { 0 }, SimEvent::FaultTimeout(number));
            }
            SimEvent::FaultTimeout(number) => {
                if let Some(planned) = self.armed.remove(&number) {
                    self.inject(PlannedFault { point: None, ..planned }, Target::default());
                }
            }
            SimEvent::Inject(planned, target) => self.inject(planned, target),
            SimEvent::CheckStage => self.check_stage(),
            SimEvent::StartDaemon => self.start_daemon(),
            SimEvent::Publish => self.publish_to_stream(),
            SimEvent::Arrival { actor, seq, is_late } => self.on_arrival(actor, seq, is_late),
            SimEvent::Daemon(daemon, event) => self.dispatch_to_daemon(daemon, event),
        }
    }

    /// Injects the first fault that waits for this point, before anything that is scheduled afterwards.
    pub(crate) fn fault_point(&mut self, point: FaultPoint, actor: usize, seq: Option<Seq>) {
        let due = self.armed.extract_if(.., |_, planned| planned.point == Some(point)).next();
        if let Some((_, planned)) = due {
            self.schedule(0, SimEvent::Inject(planned, Target { actor: Some(actor), seq }));
        }
    }

    fn check_stage(&mut self) {
        let waited = self.now - self.oracle.last_progress;
        if let Some(next) = self.next_stage() {
            self.log(|| format!("-- stage {next:?}"));
            self.stage = next;
            self.oracle.last_progress = self.now;
            return self.schedule(100, SimEvent::CheckStage);
        }
        if !matches!(self.stage, Stage::Faults | Stage::Refusals(_)) && waited > PROGRESS_TIMEOUT {
            let detail =
                format!("no progress in the stage {:?}: {}", self.stage, self.unfinished_work().unwrap_or_default());
            self.oracle.violate(Invariant::Delivered, detail);
        }
        self.schedule(250 + waited / 4, SimEvent::CheckStage);
    }

    /// Returns the next stage if the current one has ended.
    fn next_stage(&mut self) -> Option<Stage> {
        match self.stage {
            Stage::Faults if self.now <= self.faults.end => None,
            Stage::Faults => {
                self.receivers.iter_mut().for_each(|receiver| receiver.next.clear());
                self.faults = FaultState::default();
                Some(Stage::Recovery)
            }
            Stage::Blocked(until) | Stage::Idle(until) if self.now < until => None,
            Stage::Blocked(_) => {
                self.commit_new_aggregate();
                Some(Stage::Isolation(self.now))
            }
            Stage::Isolation(since) => {
                let limit = |concurrency, hanging| 1_500 + if hanging >= concurrency { 2 * TIMEOUT } else { 0 };
                let is_sent = self.oracle.check_isolation(&self.configuration, self.now - since, limit);
                is_sent.then(|| {
                    self.commit_refusals();
                    Stage::Refusals(self.now)
                })
            }
            Stage::Refusals(since) => self.check_refusals(self.now - since).then_some(Stage::Cleanup),
            Stage::Idle(_) => {
                if self
                    .actors
                    .iter()
                    .any(|actor| actor.is_failing && actor.is_configured() && actor.epoch == self.oracle.epoch)
                {
                    self.oracle.violate(Invariant::Quiet, "an outage is reported although nothing is owed".into());
                }
                self.oracle.check_final(self.database.conn());
                Some(Stage::Finished)
            }
            Stage::Recovery | Stage::Confirmation | Stage::Cleanup | Stage::Finished => self.settle(),
        }
    }

    /// Acts as the operator in a stage that ends when the webhooks have nothing more to do.
    fn settle(&mut self) -> Option<Stage> {
        self.stop_standby();
        if self.repeats_write() {
            return None;
        }
        self.lift_pauses();
        if self.stage == Stage::Cleanup {
            self.clean_up();
        }
        if self.unfinished_work().is_some() {
            return None;
        }
        self.oracle.refresh_all(self.database.conn());
        Some(match self.stage {
            Stage::Recovery if self.oracle.has_blocked_events() || !self.refusals.is_empty() => {
                self.commit_new_aggregate();
                Stage::Confirmation
            }
            Stage::Recovery => Stage::Cleanup,
            Stage::Confirmation => Stage::Blocked(self.now + self.rng.between(0, 20_000)),
            _ => Stage::Idle(self.now + 20_000),
        })
    }

    /// Describes something that the webhooks have yet to do without the help of an operator.
    fn unfinished_work(&self) -> Option<String> {
        if !self.has_stable_leader() {
            return Some("there is no single leader that runs all webhooks".into());
        }
        self.oracle.unfinished_work(self.database.conn(), &self.configuration, self.stage == Stage::Cleanup)
    }

    /// Commits an event of a new aggregate that every webhook selects.
    fn commit_new_aggregate(&mut self) {
        let aggregate = usize::MAX - self.oracle.events.len();
        // A filter drops at most one of them.
        self.commit(&[PlannedEvent::plain(aggregate), PlannedEvent::plain(aggregate - 1)]);
    }
}

/// Returns an empty database that already has the webhook tables. Creating them would invalidate the prepared
/// statements, which the seeds of a thread share.
fn open_database(seed: u64) -> Database {
    let mut database = Database::new(seed, START_TIME);
    if webhooks::exist(database.conn()).expect("the schema") {
        return database;
    }
    let settings = [Arc::new(WebhookSettings::new("a"))];
    database.write(|tx| store::register(tx, &settings, true)).expect("the tables are created");
    drop(database);
    Database::new(seed, START_TIME)
}
