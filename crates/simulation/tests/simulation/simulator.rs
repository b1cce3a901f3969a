//! The discrete-event simulator that runs one seed.
//!
//! The clock jumps to the next event in the queue, and events with the same time run in the order in which they were
//! scheduled. The same plan therefore always produces the same trace.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use outboxd_event::jetstream::message::WireMessage;
use outboxd_event::{Millis, time};
use outboxd_relay::leader::election::LeaderInput;
use outboxd_relay::leader::jobs::LeaderJob;
use outboxd_relay::publisher::state_machine::{PublisherEffect, PublisherInput};
use outboxd_relay::webhook::operations::discard_everywhere;
use outboxd_store::outbox::{operations, pause, versions};
use outboxd_store::sqlite::error::{Step, StoreError};

use super::daemon::{Configuration, Daemon, ReaderJob, WriterJob};
use super::database::Database;
use super::faults::{ActiveFault, Fault};
use super::injected_bugs::InjectedBug;
use super::link::{Disturbance, Link, Traffic};
use super::lookups::Lookup;
use super::oracle::{ExpectedEvent, Oracle, Snapshot};
use super::plan::{self, EffectKind, Phase, PlannedCommit, PlannedEvent, Poison, SeedPlan, Trigger};
use super::refusals::{FIRST_REFUSED, REFUSED_SUFFIX, RefusalStep};
use super::rng::Rng;
use super::stream_model::{ReplyBody, StreamModel, StreamState};

/// A scheduled event. One with a `daemon` is delayed while that daemon is frozen, and dropped if it has exited.
#[derive(Debug)]
pub(crate) enum SimEvent {
    /// The application runs a transaction of the plan.
    Commit(usize),
    /// An operator retries or discards failed events.
    OperatorCleanup,
    Heal(ActiveFault),
    /// Injects a planned fault that follows another one.
    FollowUpFault(usize),
    /// Every daemon probes the stream.
    RefreshStreams,
    Refusals(RefusalStep),
    Disturb(Disturbance),

    /// A daemon starts.
    Start,
    /// Delivers an input to the leader election state machine.
    LeaderInput {
        daemon: usize,
        input: Box<LeaderInput>,
    },
    LeaderWrite {
        daemon: usize,
        job: Box<LeaderJob>,
    },
    /// A daemon has reread its configuration.
    ConfigRefreshed {
        daemon: usize,
    },
    /// The grace period of a shutdown has ended.
    ShutdownTimeout {
        daemon: usize,
    },
    /// A commit of another process becomes visible.
    ExternalCommit {
        daemon: usize,
    },
    PublisherInput {
        daemon: usize,
        incarnation: u64,
        input: Box<PublisherInput>,
    },
    Alarm {
        daemon: usize,
        incarnation: u64,
    },
    Write {
        daemon: usize,
    },
    Read {
        daemon: usize,
        incarnation: u64,
        job: Box<ReaderJob>,
    },

    Connect {
        daemon: usize,
    },
    /// A replaced connection has run out of time to drain.
    DrainTimeout {
        daemon: usize,
        connection: u64,
    },
    /// A publish request reaches the server, even if its sender has exited.
    ServerReceive {
        daemon: usize,
        connection: u64,
        stream: &'static str,
        id: u64,
        messages: Vec<WireMessage>,
    },
    Reply {
        daemon: usize,
        connection: u64,
        id: u64,
        body: ReplyBody,
    },
    Expire {
        daemon: usize,
        connection: u64,
        id: u64,
    },
    Probe {
        daemon: usize,
        connection: u64,
    },
    ProbeDone {
        daemon: usize,
        connection: u64,
        probe: StreamProbe,
    },
    ReadBack {
        daemon: usize,
        connection: u64,
        id: u64,
        seq: u64,
        duplicate: outboxd_event::jetstream::types::DuplicateStatus,
    },
    Search {
        daemon: usize,
        lookup: Box<Lookup>,
    },
}

/// The result of a stream probe. `state` is `None` if the probe timed out.
#[derive(Debug)]
pub(crate) struct StreamProbe {
    pub(crate) number: u64,
    pub(crate) completed: u64,
    pub(crate) known_seq: u64,
    pub(crate) state: Option<StreamState>,
}

impl SimEvent {
    fn daemon(&self) -> Option<usize> {
        match self {
            SimEvent::Commit(_)
            | SimEvent::OperatorCleanup
            | SimEvent::Heal(_)
            | SimEvent::FollowUpFault(_)
            | SimEvent::RefreshStreams
            | SimEvent::Refusals(_)
            | SimEvent::Disturb(_)
            | SimEvent::Start => None,
            // The network and the server keep running while a daemon is frozen or dead.
            SimEvent::ServerReceive { .. } => None,
            SimEvent::LeaderInput { daemon, .. }
            | SimEvent::ShutdownTimeout { daemon }
            | SimEvent::LeaderWrite { daemon, .. }
            | SimEvent::ConfigRefreshed { daemon }
            | SimEvent::ExternalCommit { daemon }
            | SimEvent::PublisherInput { daemon, .. }
            | SimEvent::Alarm { daemon, .. }
            | SimEvent::Write { daemon }
            | SimEvent::Read { daemon, .. }
            | SimEvent::Connect { daemon }
            | SimEvent::DrainTimeout { daemon, .. }
            | SimEvent::Reply { daemon, .. }
            | SimEvent::Expire { daemon, .. }
            | SimEvent::Probe { daemon, .. }
            | SimEvent::ProbeDone { daemon, .. }
            | SimEvent::ReadBack { daemon, .. }
            | SimEvent::Search { daemon, .. } => Some(*daemon),
        }
    }
}

/// The system time at the start of a run.
pub(crate) const START_TIME: Millis = 1_800_000_000_000;
/// All events must be delivered within this time after the last fault.
const DELIVERY_TIMEOUT: Millis = 300_000;
/// The same on a link with [`Disturbance`]s, which never end. One lookup can take ten minutes there.
const DISTURBED_DELIVERY_TIMEOUT: Millis = 3_600_000;
/// Queries for the aggregates with pending events and with failed events.
const PENDING: &str = "SELECT aggregate_id FROM outbox_events WHERE status = 'pending'";
const FAILED: &str = "SELECT aggregate_id FROM outbox_events WHERE status = 'failed'";
/// After this many extra rounds, the remaining faults are injected at any kind of effect.
const MAX_EXTRA_ROUNDS: u32 = 2;
/// A run with more steps than this is assumed to be in a livelock.
const MAX_STEPS: u64 = 400_000;

/// The complete state of one simulation run.
pub(crate) struct Simulator {
    pub(crate) plan: SeedPlan,
    pub(crate) rng: Rng,
    /// The monotonic clock.
    pub(crate) now: Millis,
    /// The system clock minus the monotonic clock.
    pub(crate) clock_offset: Millis,
    pub(crate) started: Instant,
    pub(crate) database: Database,
    /// The expected state at the last sync.
    pub(crate) on_disk: Snapshot,
    /// The configured stream. [`Fault::ChangeStream`] swaps it with `other_stream`.
    pub(crate) stream: StreamModel,
    pub(crate) other_stream: StreamModel,
    /// The current link of all connections.
    pub(crate) link: Option<Link>,
    pub(crate) traffic: Traffic,
    pub(crate) oracle: Oracle,
    pub(crate) daemons: Vec<Daemon>,
    pub(crate) configuration: Configuration,
    pub(crate) faults: FaultState,
    pub(crate) bug: Option<InjectedBug>,
    queue: BTreeMap<(Millis, u64), SimEvent>,
    order: u64,
    /// The last number assigned to a publisher incarnation or a connection.
    pub(crate) last_id: u64,
    /// Connections up to this number led to a server that crashed, so nothing more arrives over them.
    pub(crate) dead_connections: u64,
    /// For each lost connection, when its data in transit reaches the server, if ever.
    pub(crate) late_arrivals: BTreeMap<u64, Option<Millis>>,
    pub(crate) effects: Vec<PublisherEffect>,
    /// The number for the next event ID.
    pub(crate) next_event: usize,
    /// The number of planned commits that have not run yet.
    remaining_commits: usize,
    /// The indexes of the planned faults that have not been injected yet.
    remaining_faults: BTreeSet<usize>,
    /// How many times an extra event was written because everything was delivered while faults remained.
    extra_rounds: u32,
    /// A fault to inject after the next publish, to cause the effect that a remaining fault waits for.
    prerequisite: Option<Fault>,
    performed: BTreeMap<EffectKind, u32>,
    /// The step of the last stage that waits for everything to be delivered.
    pub(crate) next_refusal_step: Option<RefusalStep>,
    /// The injected faults, each with its effect, or `None` if it was injected between effects.
    pub(crate) injected: Vec<(Fault, Option<EffectKind>)>,
    /// When the last fault ended.
    fault_free_since: Option<Millis>,
    steps: u64,
    /// The trace, or `None` if tracing is disabled.
    pub(crate) trace: Option<Vec<String>>,
}

/// The faults that are in effect, apart from those stored in the stream model.
#[derive(Debug, Default)]
pub(crate) struct FaultState {
    /// The number of scheduled heal events, follow-up faults and steps of the last stage.
    pub(crate) awaiting_heal: usize,
    /// Faults that are healed only after all unaffected events are delivered.
    pub(crate) persistent: Vec<ActiveFault>,
    /// Another program holds the write lock until this time.
    pub(crate) locked_until: Millis,
    pub(crate) disk_is_full: bool,
    /// Whether all replies from the server are dropped.
    pub(crate) silent: bool,
    /// The fault to apply to the next ack.
    pub(crate) next_ack: Option<AckFault>,
    /// An extra delay for the result of the next read.
    pub(crate) next_read_delay: Millis,
    /// Whether an application trigger rejects updates of the next row whose result is recorded.
    pub(crate) reject_next_update: bool,
    pub(crate) rejected_rows: BTreeSet<i64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AckFault {
    Lost,
    Delayed(Millis),
    Duplicated,
}

impl Simulator {
    pub(crate) fn new(plan: &SeedPlan) -> Self {
        let mut world = Self {
            rng: Rng::new(!plan.seed),
            now: 0,
            clock_offset: START_TIME,
            started: Instant::now(),
            database: Database::new(plan.seed, START_TIME),
            on_disk: Snapshot::new(),
            stream: StreamModel::new("EVENTS", 0, plan.duplicate_window),
            other_stream: StreamModel::new("OTHERS", 30, plan.duplicate_window),
            link: plan.link,
            traffic: Traffic::default(),
            oracle: Oracle::default(),
            daemons: Vec::new(),
            configuration: Configuration::new(plan),
            faults: FaultState::default(),
            bug: None,
            queue: BTreeMap::new(),
            order: 0,
            last_id: 0,
            dead_connections: 0,
            late_arrivals: BTreeMap::new(),
            effects: Vec::new(),
            next_event: 1,
            remaining_commits: 0,
            remaining_faults: (0..plan.faults.len()).filter(|index| plan.has_fault(*index)).collect(),
            extra_rounds: 0,
            prerequisite: None,
            performed: BTreeMap::new(),
            next_refusal_step: Some(RefusalStep::Prepare),
            injected: Vec::new(),
            fault_free_since: None,
            steps: 0,
            trace: None,
            plan: plan.clone(),
        };
        if !plan.hold {
            world.oracle.skip_failed_events();
        }
        for index in (0..plan.commits.len()).filter(|index| plan.has_commit(*index)) {
            world.remaining_commits += 1;
            world.schedule(plan.commits[index].at, SimEvent::Commit(index));
        }
        world.sync_database();
        world.schedule(0, SimEvent::Start);
        world.schedule(0, SimEvent::RefreshStreams);
        for disturbance in &plan.disturbances {
            world.schedule(disturbance.delay(), SimEvent::Disturb(*disturbance));
        }
        world
    }

    /// Returns the simulated system time.
    pub(crate) fn system_time(&self) -> Millis {
        self.now + self.clock_offset
    }

    /// Returns the monotonic clock as an `Instant`, for the functions that take one.
    pub(crate) fn instant(&self) -> Instant {
        self.started + Duration::from_millis(self.now.unsigned_abs())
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

    /// Runs until all events are delivered or an invariant is violated.
    pub(crate) fn run_to_end(&mut self) {
        let timeout = if self.plan.disturbances.is_empty() { DELIVERY_TIMEOUT } else { DISTURBED_DELIVERY_TIMEOUT };
        while self.oracle.violation.is_none() {
            self.steps += 1;
            if self.is_finished() {
                self.oracle.check_all(self.database.conn());
                return;
            }
            if !self.step() {
                break;
            }
            if self.fault_free_since.is_some_and(|since| self.now - since > timeout) || self.steps > MAX_STEPS {
                let waited = self.now - self.fault_free_since.unwrap_or(self.now);
                return self.oracle.on_timeout(self.database.conn(), waited);
            }
        }
    }

    /// Advances the clock to the next event and runs it. Returns `false` if there is none.
    pub(crate) fn step(&mut self) -> bool {
        let Some(((at, _), event)) = self.queue.pop_first() else { return false };
        self.now = self.now.max(at);
        Database::set_clock(self.system_time());
        match event.daemon().map(|daemon| &self.daemons[daemon]) {
            Some(daemon) if !daemon.is_alive => {}
            Some(daemon) if daemon.frozen_until.is_some_and(|until| until > self.now) => {
                let delay = daemon.frozen_until.unwrap_or(self.now) - self.now;
                self.schedule(delay, event);
            }
            _ => self.dispatch(event),
        }
        true
    }

    /// Returns whether all commits have run, all faults have been injected and healed, and all events are delivered.
    fn is_finished(&mut self) -> bool {
        if self.remaining_commits > 0 || self.faults.awaiting_heal > 0 {
            self.fault_free_since = None;
            return false;
        }
        let is_first_check = self.fault_free_since.is_none();
        self.fault_free_since.get_or_insert(self.now);
        // Querying the database after every step would be slow, so only every eighth step checks.
        let is_done = (is_first_check || self.steps.is_multiple_of(8))
            && !self.has_undelivered(PENDING)
            && !self.has_undelivered(FAILED);
        if is_done && let Some(active_fault) = self.faults.persistent.pop() {
            self.heal(active_fault);
            self.fault_free_since = None;
            return false;
        }
        if is_done && let Some(first) = self.remaining_faults.first() {
            // The remaining faults need an effect to be injected at, so write another event.
            self.extra_rounds += 1;
            if let Trigger::At { kind, .. } = self.plan.faults[*first].trigger {
                self.prerequisite = plan::prerequisite(kind);
            }
            self.fault_free_since = None;
            self.inject(Fault::WriteEvent, 0, 0);
            return false;
        }
        is_done && !self.advance_refusals()
    }

    /// Returns whether `sql` finds an aggregate that is not blocked by a persistent fault.
    fn has_undelivered(&self, sql: &str) -> bool {
        let may_wait =
            |id: &str| self.faults.persistent.iter().any(|active_fault| active_fault.blocked_aggregate() == Some(id));
        let mut statement = self.database.conn().prepare_cached(sql).expect("the outbox");
        let mut rows = statement.query([]).expect("the outbox");
        while let Some(row) = rows.next().expect("a row") {
            if !may_wait(row.get_ref(0).and_then(|id| Ok(id.as_str()?)).expect("a text")) {
                return true;
            }
        }
        false
    }

    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::Commit(index) => self.commit(index),
            SimEvent::OperatorCleanup => self.operator_cleanup(),
            SimEvent::Heal(active_fault) => {
                self.faults.awaiting_heal -= 1;
                self.heal(active_fault);
            }
            SimEvent::FollowUpFault(index) => {
                self.faults.awaiting_heal -= 1;
                let daemon = self.daemons.iter().position(|daemon| daemon.is_alive).unwrap_or(0);
                let incarnation = self.incarnations(daemon).first().copied().unwrap_or(0);
                self.inject_planned(index, daemon, incarnation, None);
            }
            SimEvent::RefreshStreams => self.refresh_streams(),
            SimEvent::Refusals(step) => self.on_refusal_step(step),
            SimEvent::Disturb(disturbance) => self.disturb(disturbance),
            SimEvent::Start => self.start_daemon(),
            SimEvent::LeaderInput { daemon, input } => self.step_leader(daemon, *input),
            SimEvent::LeaderWrite { daemon, job } => self.submit_write(daemon, WriterJob::Leader(job)),
            SimEvent::ConfigRefreshed { daemon } => self.on_config_refreshed(daemon),
            SimEvent::ShutdownTimeout { daemon } => self.exit(daemon),
            SimEvent::ExternalCommit { daemon } => self.on_external_commit(daemon),
            SimEvent::PublisherInput { daemon, incarnation, input } => self.step_publisher(daemon, incarnation, *input),
            SimEvent::Alarm { daemon, incarnation } => self.on_alarm(daemon, incarnation),
            SimEvent::Write { daemon } => self.run_next_write(daemon),
            SimEvent::Read { daemon, incarnation, job } => self.run_read(daemon, incarnation, &job),
            SimEvent::Connect { daemon } => self.connect(daemon),
            SimEvent::DrainTimeout { daemon, connection } => self.close_draining(daemon, connection),
            SimEvent::ServerReceive { daemon, connection, stream, id, messages } => {
                self.on_server_receive(daemon, connection, stream, id, &messages);
            }
            SimEvent::Reply { daemon, connection, id, body } => self.on_reply(daemon, connection, id, body.as_deref()),
            SimEvent::Expire { daemon, connection, id } => self.expire(daemon, connection, id),
            SimEvent::Probe { daemon, connection } => self.probe(daemon, connection),
            SimEvent::ProbeDone { daemon, connection, probe } => self.on_probe_result(daemon, connection, probe),
            SimEvent::ReadBack { daemon, connection, id, seq, duplicate } => {
                self.read_back(daemon, connection, id, seq, duplicate)
            }
            SimEvent::Search { daemon, lookup } => self.search(daemon, lookup),
        }
    }

    /// Injects the fault, if any, that the plan has for this phase of this effect.
    pub(crate) fn fault_point(&mut self, daemon: usize, incarnation: u64, kind: EffectKind, phase: Phase) {
        if phase == Phase::Before {
            *self.performed.entry(kind).or_default() += 1;
        }
        let count = self.performed.get(&kind).copied().unwrap_or(0);
        if let Some(fault) = self.prerequisite.take_if(|_| (kind, phase) == (EffectKind::Publish, Phase::After)) {
            self.log(|| format!("-- {fault:?}, to trigger the effect that the next fault needs"));
            return self.inject(fault, daemon, incarnation);
        }
        let is_due = |index: &usize| match self.plan.faults[*index].trigger {
            Trigger::At { kind: planned_kind, nth, phase: planned_phase } => {
                let is_match =
                    if self.extra_rounds == 0 { (planned_kind, nth) == (kind, count) } else { planned_kind == kind };
                planned_phase == phase && (is_match || self.extra_rounds > MAX_EXTRA_ROUNDS)
            }
            // Normally the previous fault schedules this one. This covers plans from which shrinking removed it.
            Trigger::SoonAfter(_) => self.extra_rounds > 0 && !self.remaining_faults.contains(&(index - 1)),
        };
        if let Some(index) = self.remaining_faults.iter().copied().find(is_due) {
            self.remaining_faults.remove(&index);
            self.inject_planned(index, daemon, incarnation, Some(kind));
        }
    }

    /// Injects a planned fault and schedules its follow-up, if it has one.
    fn inject_planned(&mut self, index: usize, daemon: usize, incarnation: u64, kind: Option<EffectKind>) {
        let fault = self.plan.faults[index].fault;
        self.injected.push((fault, kind));
        self.log(|| format!("-- {fault:?} at {kind:?} of daemon {daemon}"));
        let next = index + 1;
        if let Some(Trigger::SoonAfter(delay)) = self.plan.faults.get(next).map(|next| next.trigger)
            && self.remaining_faults.remove(&next)
        {
            self.faults.awaiting_heal += 1;
            self.schedule(delay, SimEvent::FollowUpFault(next));
        }
        self.fault_free_since = None;
        self.inject(fault, daemon, incarnation);
    }

    /// Runs a transaction of the plan.
    fn commit(&mut self, index: usize) {
        if self.faults.locked_until > self.now {
            return self.schedule(self.faults.locked_until - self.now, SimEvent::Commit(index));
        }
        let commit = self.plan.commits[index].clone();
        self.remaining_commits -= 1;
        self.write_events(&commit);
        if self.remaining_commits == 0 {
            self.schedule(1_000, SimEvent::OperatorCleanup);
        }
    }

    /// Runs an application transaction that inserts events.
    pub(crate) fn write_events(&mut self, commit: &PlannedCommit) {
        let now = self.system_time();
        let payload_bytes = self.plan.payload_bytes;
        let first = self.next_event;
        self.next_event += commit.events.len();
        let order = self.plan.insert_order(first, commit.events.len());
        let result = self.database.write(|tx| {
            let mut rows = Vec::new();
            for (number, planned) in commit.events.iter().enumerate() {
                rows.push(prepare_event(tx, planned, format!("e{}", first + number), payload_bytes)?);
            }
            for index in order {
                rows[index].seq = insert_event(tx, &rows[index], now)?;
            }
            // Returning an error rolls the transaction back.
            if commit.rolls_back { Err(StoreError::Refused(String::new())) } else { Ok(rows) }
        });
        match result {
            Ok(rows) => {
                self.log(|| {
                    let format_row = |row: &WrittenEvent| format!("{} {}/{:.9}", row.seq, row.id, row.aggregate);
                    format!("committed {}", rows.iter().map(format_row).collect::<Vec<_>>().join(", "))
                });
                let first_seq = rows.iter().map(|row| row.seq).min().unwrap_or(0);
                for (WrittenEvent { id, seq, aggregate, payload, planned, .. }, place) in
                    rows.into_iter().zip(first_seq..)
                {
                    self.oracle.on_commit(id, seq, place, aggregate, payload.into(), planned);
                }
                self.notify_commit();
            }
            Err(StoreError::Refused(_)) => self.log(|| "rolled back".into()),
            Err(error) => panic!("the application cannot write: {error:?}"),
        }
    }

    /// Makes the database durable. Leases and operator commands sync, but the application's commits do not.
    pub(crate) fn sync_database(&mut self) {
        if self.plan.faults.iter().any(|strike| strike.fault == Fault::CutPower) {
            self.database.sync();
            self.on_disk = self.oracle.snapshot();
        }
    }

    /// Notifies every daemon of a commit by another process.
    pub(crate) fn notify_commit(&mut self) {
        for daemon in 0..self.daemons.len() {
            if self.daemons[daemon].is_alive {
                let delay = self.rng.between(0, 2);
                self.schedule(delay, SimEvent::ExternalCommit { daemon });
            }
        }
    }

    /// Acts as an operator: discards failed events that can never be published, retries the others, and ends any pause
    /// that a restore brought back. If failed events do not block their successors, it waits until all other events are
    /// delivered.
    fn operator_cleanup(&mut self) {
        self.schedule(5_000, SimEvent::OperatorCleanup);
        if self.fault_free_since.is_none() || self.faults.locked_until > self.now {
            return;
        }
        if pause::read(self.database.conn()).expect("a pause").is_some() {
            self.resume();
        }
        if !self.configuration.hold && self.has_undelivered(PENDING) {
            return;
        }
        const SQL: &str = "SELECT event_id FROM outbox_events WHERE status = 'failed'";
        let failed: Vec<String> = {
            let mut statement = self.database.conn().prepare_cached(SQL).expect("the outbox");
            let rows = statement.query_map([], |row| row.get(0)).expect("failed events");
            rows.map(|id| id.expect("a text")).collect()
        };
        let (poisoned, others): (Vec<_>, Vec<_>) =
            failed.into_iter().partition(|id| self.oracle.entry(id).is_some_and(ExpectedEvent::must_be_discarded));
        if !poisoned.is_empty() {
            self.discard(&poisoned, true);
        }
        if !others.is_empty() {
            self.retry(&others);
        }
    }

    pub(crate) fn discard(&mut self, ids: &[String], even_if_stored: bool) {
        if self.discards_by_force() {
            self.discard_by_force(ids);
        }
        let changed = self.database.write(|tx| discard_everywhere(tx, "operator", ids, "a test", even_if_stored));
        let changed = changed.expect("a discard");
        self.log(|| format!("discarded {changed:?}"));
        changed.done.iter().for_each(|id| self.oracle.on_discard(id));
        self.sync_database();
        self.notify_commit();
    }

    pub(crate) fn retry(&mut self, ids: &[String]) {
        let changed = self.database.write(|tx| operations::retry(tx, "operator", ids)).expect("a retry");
        self.log(|| format!("retried {changed:?}"));
        changed.done.iter().for_each(|id| self.oracle.on_retry(id));
        self.sync_database();
        self.notify_commit();
    }
}

/// Formats a line of the trace.
pub(crate) fn trace_line(now: Millis, text: &str) -> String {
    const MAX_CHARS: usize = 400;
    format!("{now:>7} {}", text.chars().take(MAX_CHARS).collect::<String>())
}

struct WrittenEvent {
    id: String,
    seq: i64,
    aggregate: String,
    version: i64,
    payload: String,
    planned: PlannedEvent,
}

/// Builds an event with the next version of its aggregate. It has no `seq` yet.
fn prepare_event(
    tx: &rusqlite::Transaction<'_>,
    planned: &PlannedEvent,
    id: String,
    payload_bytes: usize,
) -> outboxd_store::sqlite::error::Result<WrittenEvent> {
    let aggregate = match planned.poison {
        // This exceeds the maximum subject length.
        Some(Poison::NoSubject) => format!("a{}{}", planned.aggregate, "x".repeat(1_100)),
        None if planned.aggregate >= FIRST_REFUSED => format!("a{}{REFUSED_SUFFIX}", planned.aggregate),
        Some(Poison::TooLarge) | None => format!("a{}", planned.aggregate),
    };
    let padding = if planned.poison == Some(Poison::TooLarge) { 5_000 } else { payload_bytes };
    let payload = format!(r#"{{"id":"{id}","filler":"{}"}}"#, "x".repeat(padding));
    let version = versions::next(tx, "order", &aggregate)?;
    Ok(WrittenEvent { id, seq: 0, aggregate, version, payload, planned: *planned })
}

/// Returns the `seq` of the new row.
fn insert_event(
    tx: &rusqlite::Transaction<'_>,
    event: &WrittenEvent,
    now: Millis,
) -> outboxd_store::sqlite::error::Result<i64> {
    const SQL: &str =
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
        schema_version, payload_json, available_at) VALUES (?1, 'order', ?2, ?3, 'order.changed', 1, ?4,
        coalesce(?5, strftime('%Y-%m-%d %H:%M:%f', 'now')))";
    let due = event.planned.delay.map(|delay| time::format_stored(now + delay));
    tx.prepare_cached(SQL)
        .and_then(|mut s| s.execute((&event.id, &event.aggregate, event.version, &event.payload, due)))
        .step("write an event")?;
    Ok(tx.last_insert_rowid())
}
