//! Simulated daemons: their lifecycle, and the execution of the effects that their state machines emit.
//!
//! Like the real actors, this code only performs effects and leaves all decisions to the state machines.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use outboxd_event::Millis;
use outboxd_event::backoff::{Backoff, Jitter};
use outboxd_event::jetstream::subject::SubjectTemplate;
use outboxd_event::wire::body::BodyFormat;
use outboxd_relay::leader::election::{LeaderEffect, LeaderElection, LeaderInput};
use outboxd_relay::leader::jobs::LeaderJob;
use outboxd_relay::leader::store::{self, LeadershipClaim};
use outboxd_relay::publisher::jobs::{
    LeaseJob, ReadAndLeaseJob, ReadAndLeaseOutput, ReadJob, ReadUnderOpenLeaseJob, RecordResultsJob, ReleaseJob,
    RenewJob,
};
use outboxd_relay::publisher::next_action::RetryPolicy;
use outboxd_relay::publisher::settings::{Partitioning, RelaySettings};
use outboxd_relay::publisher::state_machine::{PublisherEffect, PublisherEnv, PublisherInput, PublisherStateMachine};
use outboxd_store::outbox::generation::OutboxGeneration;
use outboxd_store::outbox::lease::{Epoch, Fenced};
use outboxd_store::outbox::{pause, rows};
use outboxd_store::sqlite::error::{Result, Step, StoreError};

use super::connection::SimConnection;
use super::database::SOURCE;
use super::injected_bugs::{self, InjectedBug};
use super::plan::{EffectKind, Phase, RateSettings, SeedPlan};
use super::simulator::{SimEvent, Simulator, trace_line};
use super::trace;

/// A simulated daemon process.
pub(crate) struct Daemon {
    pub(crate) is_alive: bool,
    pub(crate) frozen_until: Option<Millis>,
    election: LeaderElection,
    /// `Some` if this daemon holds the leader lock, with whether the previous holder crashed. Another daemon can take
    /// the lock once this one has exited.
    lock: Option<bool>,
    has_crashed: bool,
    /// Whether the daemon has seen that publishing is paused.
    is_paused: bool,
    pub(crate) publishers: Vec<SimPublisher>,
    pub(crate) last_ack: Millis,
    pub(crate) connection: SimConnection,
    /// Replaced connections that are still finishing their in-flight requests.
    pub(crate) draining: Vec<SimConnection>,
    /// Set if the database may be older than the stream. Nothing is published until the two are reconciled.
    pub(crate) must_reconcile: Option<Epoch>,
    /// The writer's queue.
    jobs: VecDeque<WriterJob>,
}

/// A publisher of a daemon. A restarted publisher has the same index but a new incarnation number.
pub(crate) struct SimPublisher {
    index: usize,
    pub(crate) incarnation: u64,
    epoch: Epoch,
    machine: PublisherStateMachine,
    /// The next timer, on the monotonic clock.
    alarm: Option<Millis>,
    is_drained: bool,
}

/// A job for the writer, and who submitted it. All jobs of a daemon share one queue.
pub(crate) enum WriterJob {
    Leader(Box<LeaderJob>),
    Publisher { incarnation: u64, job: Box<PublisherJob> },
}

/// A publisher's job for a reader connection.
#[derive(Debug)]
pub(crate) enum ReaderJob {
    Read(ReadJob),
    Join(ReadUnderOpenLeaseJob),
}

/// A publisher's job for the writer.
pub(crate) enum PublisherJob {
    Take(ReadAndLeaseJob),
    Lease(LeaseJob),
    Renew(RenewJob),
    Record(RecordResultsJob),
    Release(ReleaseJob),
    Identify(i64),
}

/// The contents of the configuration file that every daemon reads.
#[derive(Clone, Debug)]
pub(crate) struct Configuration {
    pub(crate) subject: usize,
    pub(crate) format: BodyFormat,
    pub(crate) hold: bool,
    pub(crate) rate_settings: RateSettings,
    publishers: usize,
    batch: usize,
    lease: Millis,
    ack_wait: Millis,
}

/// Subject templates that the stream covers.
const SUBJECTS: [&str; 3] = ["events.{aggregate_id}", "events.v2.{aggregate_id}", "events.{event}.{aggregate_id}"];

impl Configuration {
    pub(crate) fn new(plan: &SeedPlan) -> Self {
        let SeedPlan { publishers, batch, lease, ack_wait, hold, rate_settings, .. } = *plan;
        Self { subject: 0, format: BodyFormat::Envelope, hold, rate_settings, publishers, batch, lease, ack_wait }
    }

    /// Returns a configuration for the simulation of webhooks, in which only the leader election reads it.
    pub(crate) fn with_lease(lease: Millis) -> Self {
        let format = BodyFormat::Envelope;
        let rate_settings = RateSettings::ALL[0];
        Self { subject: 0, format, hold: true, rate_settings, publishers: 1, batch: 64, lease, ack_wait: 1_000 }
    }

    pub(crate) fn next_subject(&mut self) {
        self.subject = (self.subject + 1) % SUBJECTS.len();
    }

    pub(crate) fn settings(&self, stream: &str) -> RelaySettings {
        let millis = |millis: Millis| Duration::from_millis(millis.unsigned_abs());
        RelaySettings {
            barrier: true,
            source: SOURCE.into(),
            stream: stream.into(),
            template: SubjectTemplate::parse(SUBJECTS[self.subject]).expect("a template"),
            tenant: None,
            previous_templates: Vec::new(),
            has_stream: true,
            webhooks: Vec::new(),
            format: self.format,
            ordered: true,
            block_on_failure: self.hold,
            batch: self.batch,
            batch_bytes: 4 << 20,
            linger: millis(self.rate_settings.linger),
            max_rate: self.rate_settings.max_rate,
            lease: millis(self.lease),
            ack_wait: millis(self.ack_wait),
            retry: RetryPolicy {
                backoff: Backoff::new(millis(100), 2.0, millis(10_000), Jitter::Full).expect("a backoff"),
                max_attempts: 3,
                min_failing_for: millis(1_000),
            },
        }
    }
}

impl Simulator {
    /// Starts a daemon unless two are already running. The second one becomes a standby.
    pub(crate) fn start_daemon(&mut self) {
        if self.daemons.iter().filter(|daemon| daemon.is_alive).count() > 1 {
            return;
        }
        let is_paused = pause::read(self.database.conn()).expect("a pause").is_some();
        let is_paused = is_paused && self.bug != Some(InjectedBug::LeasesWhilePaused);
        let publishers = Partitioning::new(self.configuration.publishers);
        self.daemons.push(Daemon {
            is_alive: true,
            frozen_until: None,
            election: LeaderElection::new(
                publishers,
                Arc::new(self.configuration.settings(self.stream.name)),
                is_paused,
            ),
            lock: None,
            has_crashed: false,
            is_paused,
            publishers: Vec::new(),
            last_ack: 0,
            connection: SimConnection::disconnected(self.instant()),
            draining: Vec::new(),
            must_reconcile: None,
            jobs: VecDeque::new(),
        });
        let daemon = self.daemons.len() - 1;
        let delay = self.rng.between(1, 20);
        self.schedule(delay, SimEvent::Connect { daemon });
        self.step_leader(daemon, LeaderInput::Tick);
    }

    /// Feeds an input to the leader election state machine and performs its effects.
    pub(crate) fn step_leader(&mut self, daemon: usize, input: LeaderInput) {
        let now = self.instant();
        for effect in self.daemons[daemon].election.step(input, now) {
            self.perform_leader_effect(daemon, effect);
        }
    }

    fn step_leader_after(&mut self, daemon: usize, delay: Millis, input: LeaderInput) {
        self.schedule(delay, SimEvent::LeaderInput { daemon, input: Box::new(input) });
    }

    fn perform_leader_effect(&mut self, daemon: usize, effect: LeaderEffect) {
        match effect {
            LeaderEffect::TickAfter(delay) => self.step_leader_after(daemon, millis(delay), LeaderInput::Tick),
            LeaderEffect::Poll { max_lease } => {
                let heartbeats = store::read_heartbeats(self.database.conn(), self.system_time(), max_lease);
                let lock = Ok(self.try_lock(daemon));
                let delay = self.rng.between(0, 3);
                self.step_leader_after(daemon, delay, LeaderInput::Polled { lock, heartbeats });
            }
            LeaderEffect::Write(job, delay) => {
                let delay = millis(delay) + self.rng.between(0, 5);
                self.schedule(delay, SimEvent::LeaderWrite { daemon, job: Box::new(job) });
            }
            LeaderEffect::ReloadConfig => {
                self.schedule(10, SimEvent::ConfigRefreshed { daemon });
            }
            LeaderEffect::BecomeStandby { lost_epoch } => {
                self.log(|| format!("daemon {daemon} is on standby, lost epoch {lost_epoch:?}"));
                self.daemons[daemon].lock = None;
            }
            LeaderEffect::BecomeLeader { epoch, claim } => {
                self.log(|| {
                    let reason = match claim {
                        LeadershipClaim::Lock { crashed: false } => "it has the lock",
                        LeadershipClaim::Lock { crashed: true } => "it has the lock of a crashed leader",
                        LeadershipClaim::HeartbeatTimeout { .. } => "the leader's heartbeat stopped",
                        LeadershipClaim::Reclaim(_) => "no other daemon has taken over",
                    };
                    format!("daemon {daemon} is the leader with epoch {epoch}: {reason}")
                });
                self.require_reconciliation(daemon, epoch);
            }
            LeaderEffect::StartPublisher { publisher: index, epoch, machine, .. } => {
                self.last_id += 1;
                let incarnation = self.last_id;
                let machine = *machine;
                let publisher = SimPublisher { index, incarnation, epoch, machine, alarm: None, is_drained: false };
                self.daemons[daemon].publishers.push(publisher);
                self.send_input(daemon, incarnation, 0, PublisherInput::Wake);
            }
            LeaderEffect::SendToPublisher(index, input) => {
                let publisher = self.daemons[daemon].publishers.iter().find(|publisher| publisher.index == index);
                if let Some(incarnation) = publisher.map(|publisher| publisher.incarnation) {
                    self.send_input(daemon, incarnation, 0, input);
                }
            }
            LeaderEffect::StopPublishers => self.daemons[daemon].publishers.clear(),
            LeaderEffect::RecordDestination(settings) => {
                self.database.write(|tx| store::record_destination(tx, &settings)).expect("the subject is recorded");
                self.sync_database();
            }
            LeaderEffect::ReportCrash { .. } | LeaderEffect::ReportError(..) | LeaderEffect::Webhooks(_) => {}
            LeaderEffect::GiveUp(_) => self.crash(daemon),
        }
    }

    /// Tries to take the leader lock, and returns whether the previous holder crashed. Like the real file lock, it is
    /// released when its holder exits.
    fn try_lock(&mut self, daemon: usize) -> Option<bool> {
        let others = self.daemons.iter_mut().enumerate().filter(|(index, _)| *index != daemon);
        let mut crashed = true;
        for (_, holder) in others.filter(|(_, other)| other.lock.is_some()) {
            if holder.is_alive {
                return None;
            }
            holder.lock = None;
            crashed = holder.has_crashed;
        }
        Some(*self.daemons[daemon].lock.get_or_insert(crashed))
    }

    /// Runs a job of the leader election state machine on the writer.
    fn run_leader_job(&mut self, daemon: usize, job: Box<LeaderJob>) {
        let now = self.instant();
        let system_time = self.system_time();
        let bug = self.bug;
        let result = if self.faults.disk_is_full {
            disk_full()
        } else {
            self.database.write(|tx| {
                let leases = injected_bugs::save_leases(tx, bug)?;
                // The daemon's index replaces the random number, so two daemons never collide. In reality they do once
                // in a million.
                let result = injected_bugs::corrupt_leader_job(&job, bug).run(
                    tx,
                    Default::default(),
                    now,
                    system_time,
                    daemon as u32,
                )?;
                if matches!(result, LeaderInput::TakeoverFinished(Some(_))) {
                    injected_bugs::blame_all_for_crash(tx, bug)?;
                    injected_bugs::restore_leases(tx, leases)?;
                }
                Ok(result)
            })
        };
        let delay = self.rng.between(0, 3);
        self.step_leader_after(daemon, delay, result.unwrap_or_else(|error| LeaderInput::JobFailed(*job, error)));
    }

    /// Applies the configuration that the daemon has reread, in order with other reloads.
    pub(crate) fn on_config_refreshed(&mut self, daemon: usize) {
        self.step_leader(daemon, LeaderInput::Reconfigure(Arc::new(self.configuration.settings(self.stream.name))));
        self.step_leader(daemon, LeaderInput::Tick);
    }

    /// Crashes one publisher while its daemon keeps running.
    pub(crate) fn crash_publisher(&mut self, daemon: usize, incarnation: u64) {
        let publishers = &mut self.daemons[daemon].publishers;
        if let Some(at) = publishers.iter().position(|publisher| publisher.incarnation == incarnation) {
            let publisher = publishers.remove(at).index;
            self.step_leader(daemon, LeaderInput::PublisherCrashed { publisher, reason: "a bug".into() });
        }
    }

    /// Starts a graceful shutdown, in which the publishers release their leases.
    pub(crate) fn stop(&mut self, daemon: usize) {
        if !self.daemons[daemon].is_alive {
            return;
        }
        self.step_leader(daemon, LeaderInput::Drain);
        self.broadcast(daemon, || PublisherInput::Drain);
        self.schedule(10_000, SimEvent::ShutdownTimeout { daemon });
    }

    /// Terminates the daemon and schedules its restart.
    pub(crate) fn exit(&mut self, daemon: usize) {
        self.log(|| format!("daemon {daemon} exits"));
        let Daemon { is_alive, publishers, jobs, .. } = &mut self.daemons[daemon];
        publishers.clear();
        jobs.clear();
        if std::mem::take(is_alive) {
            let delay = self.rng.between(1, 3_000);
            self.schedule(delay, SimEvent::Start);
        }
    }

    pub(crate) fn crash(&mut self, daemon: usize) {
        self.daemons[daemon].has_crashed |= self.daemons[daemon].is_alive;
        self.exit(daemon);
    }

    /// Handles a commit of another process, which may have added rows, modified rows that were already read, or paused
    /// publishing.
    pub(crate) fn on_external_commit(&mut self, daemon: usize) {
        let modified = rows::last_modification_id(self.database.conn()).expect("the modified rows") > 0;
        let is_paused = pause::read(self.database.conn()).expect("a pause").is_some();
        if std::mem::replace(&mut self.daemons[daemon].is_paused, is_paused) != is_paused {
            self.step_leader(daemon, LeaderInput::SetPaused(is_paused));
        }
        if self.bug != Some(InjectedBug::IgnoresOutboxReset) {
            let end = OutboxGeneration::read(self.database.conn()).expect("the end of the outbox");
            self.step_leader(daemon, LeaderInput::GenerationObserved(end));
        }
        self.step_leader(daemon, LeaderInput::Wake { modified });
    }

    pub(crate) fn incarnations(&self, daemon: usize) -> Vec<u64> {
        self.daemons[daemon].publishers.iter().map(|publisher| publisher.incarnation).collect()
    }

    pub(crate) fn broadcast(&mut self, daemon: usize, input: impl Fn() -> PublisherInput) {
        for incarnation in self.incarnations(daemon) {
            self.send_input(daemon, incarnation, 0, input());
        }
    }

    pub(crate) fn send_input(&mut self, daemon: usize, incarnation: u64, delay: Millis, input: PublisherInput) {
        let input = Box::new(self.corrupt_input(input));
        self.schedule(delay, SimEvent::PublisherInput { daemon, incarnation, input });
    }

    /// Reconfigures all daemons, like `outboxd reload`.
    pub(crate) fn reload(&mut self) {
        let settings = Arc::new(self.configuration.settings(self.stream.name));
        for daemon in 0..self.daemons.len() {
            if self.daemons[daemon].is_alive {
                self.step_leader(daemon, LeaderInput::Reconfigure(settings.clone()));
            }
        }
    }

    pub(crate) fn on_alarm(&mut self, daemon: usize, incarnation: u64) {
        let now = self.now;
        let mut publishers = self.daemons[daemon].publishers.iter_mut();
        if let Some(publisher) = publishers
            .find(|publisher| publisher.incarnation == incarnation && publisher.alarm.is_some_and(|at| at <= now))
        {
            publisher.alarm = None;
            self.step_publisher(daemon, incarnation, PublisherInput::Tick);
        }
    }

    /// Feeds an input to a publisher's state machine and performs its effects.
    pub(crate) fn step_publisher(&mut self, daemon: usize, incarnation: u64, input: PublisherInput) {
        let now = self.system_time();
        let max_rows_per_write = self.rng.one_in(4).then_some(16);
        let Self { daemons, rng, effects, trace, .. } = self;
        let Daemon { publishers, connection, last_ack, .. } = &mut daemons[daemon];
        let Some(publisher) = publishers.iter_mut().find(|publisher| publisher.incarnation == incarnation) else {
            return;
        };
        if let Some(trace) = trace {
            trace.push(trace_line(self.now, &format!("{daemon}.{incarnation} < {}", trace::format_input(&input))));
        }
        let link = &connection.state;
        let last_ack = *last_ack;
        let facts = PublisherEnv {
            now,
            monotonic: self.now,
            connection: link,
            last_ack,
            max_rows_per_write,
            tracing_enabled: false,
        };
        publisher.machine.step(input, &facts, &mut || rng.next_f64(), effects);
        for effect in std::mem::take(&mut self.effects) {
            if !self.incarnations(daemon).contains(&incarnation) {
                return;
            }
            self.perform(daemon, incarnation, self.corrupt_effect(effect));
        }
    }

    fn perform(&mut self, daemon: usize, incarnation: u64, effect: PublisherEffect) {
        if !matches!(effect, PublisherEffect::WakeAt(_) | PublisherEffect::Telemetry(_)) {
            self.log(|| format!("{daemon}.{incarnation} > {}", trace::format_effect(&effect)));
        }
        let kind = match &effect {
            PublisherEffect::Read(_) => Some(EffectKind::Read),
            PublisherEffect::ReadUnderOpenLease(_) => Some(EffectKind::Join),
            PublisherEffect::LookUp { .. } => Some(EffectKind::LookUp),
            PublisherEffect::Publish { .. } => Some(EffectKind::Publish),
            PublisherEffect::CheckStream => Some(EffectKind::ProbeStream),
            // Faults for write effects are injected when the writer runs them.
            _ => None,
        };
        if let Some(kind) = kind {
            self.fault_point(daemon, incarnation, kind, Phase::Before);
            if !self.incarnations(daemon).contains(&incarnation) {
                return;
            }
        }
        let mut submit = |job| self.submit_write(daemon, WriterJob::Publisher { incarnation, job: Box::new(job) });
        match effect {
            PublisherEffect::Read(job) => self.submit_read(daemon, incarnation, ReaderJob::Read(job)),
            PublisherEffect::ReadUnderOpenLease(job) => self.submit_read(daemon, incarnation, ReaderJob::Join(job)),
            PublisherEffect::ReadAndLease(job) => submit(PublisherJob::Take(job)),
            PublisherEffect::Lease(job) => submit(PublisherJob::Lease(job)),
            PublisherEffect::Renew(job) => submit(PublisherJob::Renew(job)),
            PublisherEffect::RecordResults(job) => submit(PublisherJob::Record(job)),
            PublisherEffect::Release(job) => submit(PublisherJob::Release(job)),
            PublisherEffect::ReadAggregateKey(seq) => submit(PublisherJob::Identify(seq)),
            PublisherEffect::Publish { generation, requests } => {
                self.publish(daemon, incarnation, generation, requests)
            }
            PublisherEffect::LookUp { groups, lookups } => self.look_up(daemon, incarnation, groups, lookups),
            PublisherEffect::CheckStream => self.request_probe(daemon),
            PublisherEffect::AdvanceLastAck(at) => {
                self.daemons[daemon].last_ack = self.daemons[daemon].last_ack.max(at)
            }
            PublisherEffect::RewindLastAck(at) => self.daemons[daemon].last_ack = self.daemons[daemon].last_ack.min(at),
            PublisherEffect::WakeAt(at) => self.set_alarm(daemon, incarnation, at - self.clock_offset),
            PublisherEffect::Telemetry(_) => {}
            PublisherEffect::Drained => self.on_drained(daemon, incarnation),
            PublisherEffect::Fenced => {
                let lost = self.daemons[daemon]
                    .publishers
                    .iter()
                    .find(|publisher| publisher.incarnation == incarnation)
                    .map(|publisher| publisher.epoch);
                lost.into_iter().for_each(|epoch| self.step_leader(daemon, LeaderInput::Fenced(epoch)));
            }
        }
        if let Some(kind) = kind {
            self.fault_point(daemon, incarnation, kind, Phase::After);
        }
    }

    /// Sets the publisher's timer unless an earlier one is already pending.
    fn set_alarm(&mut self, daemon: usize, incarnation: u64, at: Millis) {
        let now = self.now;
        let publisher =
            self.daemons[daemon].publishers.iter_mut().find(|publisher| publisher.incarnation == incarnation);
        if let Some(publisher) =
            publisher.filter(|publisher| publisher.alarm.is_none_or(|armed| armed <= now || at < armed))
        {
            publisher.alarm = Some(at);
            self.schedule(at - now, SimEvent::Alarm { daemon, incarnation });
        }
    }

    fn on_drained(&mut self, daemon: usize, incarnation: u64) {
        let publishers = &mut self.daemons[daemon].publishers;
        publishers
            .iter_mut()
            .filter(|publisher| publisher.incarnation == incarnation)
            .for_each(|publisher| publisher.is_drained = true);
        if publishers.iter().all(|publisher| publisher.is_drained) {
            self.exit(daemon);
        }
    }

    fn submit_read(&mut self, daemon: usize, incarnation: u64, job: ReaderJob) {
        let delay = self.rng.between(0, 3);
        let job = Box::new(job);
        self.schedule(delay, SimEvent::Read { daemon, incarnation, job });
    }

    pub(crate) fn run_read(&mut self, daemon: usize, incarnation: u64, job: &ReaderJob) {
        self.hide_pause(true);
        let result = match job {
            ReaderJob::Read(job) => PublisherInput::RowsRead(job.run(self.database.conn())),
            ReaderJob::Join(job) => PublisherInput::RowsReadAndLeased(job.run(self.database.conn())),
        };
        self.hide_pause(false);
        self.check_grants(incarnation, &result);
        let delay = self.rng.between(0, 3) + std::mem::take(&mut self.faults.next_read_delay);
        self.send_input(daemon, incarnation, delay, result);
    }

    pub(crate) fn submit_write(&mut self, daemon: usize, job: WriterJob) {
        self.daemons[daemon].jobs.push_back(job);
        let delay = self.rng.between(0, 5);
        self.schedule(delay, SimEvent::Write { daemon });
    }

    /// Runs the oldest queued job, or waits if another program holds the write lock.
    pub(crate) fn run_next_write(&mut self, daemon: usize) {
        if self.faults.locked_until > self.now {
            return self.schedule(self.faults.locked_until - self.now, SimEvent::Write { daemon });
        }
        let (incarnation, job) = match self.daemons[daemon].jobs.pop_front() {
            Some(WriterJob::Publisher { incarnation, job }) => (incarnation, *job),
            Some(WriterJob::Leader(job)) => return self.run_leader_job(daemon, job),
            None => return,
        };
        let kind = match &job {
            PublisherJob::Take(_) => Some(EffectKind::Take),
            PublisherJob::Lease(_) => Some(EffectKind::Lease),
            PublisherJob::Renew(_) => Some(EffectKind::Renew),
            PublisherJob::Record(_) => Some(EffectKind::Record),
            PublisherJob::Release(_) => Some(EffectKind::Release),
            PublisherJob::Identify(_) => None,
        };
        if let Some(kind) = kind {
            self.fault_point(daemon, incarnation, kind, Phase::Before);
            let Daemon { is_alive, frozen_until, .. } = &self.daemons[daemon];
            if !is_alive {
                return;
            }
            if frozen_until.is_some_and(|until| until > self.now) || self.faults.locked_until > self.now {
                self.daemons[daemon].jobs.push_front(WriterJob::Publisher { incarnation, job: Box::new(job) });
                return self.schedule(1, SimEvent::Write { daemon });
            }
        }
        let result = self.run_publisher_job(incarnation, job);
        if let Some(kind) = kind {
            self.fault_point(daemon, incarnation, kind, Phase::After);
        }
        let delay = self.rng.between(0, 3);
        self.send_input(daemon, incarnation, delay, result);
    }

    fn run_publisher_job(&mut self, incarnation: u64, job: PublisherJob) -> PublisherInput {
        if self.faults.disk_is_full {
            return fail_with_disk_full(&job);
        }
        self.hide_pause(true);
        let result = match job {
            PublisherJob::Take(job) => PublisherInput::RowsReadAndLeased(self.database.write(|tx| job.run(tx))),
            PublisherJob::Lease(job) => PublisherInput::Leased(self.database.write(|tx| job.run(tx))),
            PublisherJob::Renew(job) => PublisherInput::Renewed(self.database.write(|tx| job.run(tx))),
            PublisherJob::Record(job) => PublisherInput::ResultsRecorded(self.record_results(&job)),
            PublisherJob::Release(job) => PublisherInput::Released(self.database.write(|tx| job.run(tx))),
            PublisherJob::Identify(seq) => PublisherInput::AggregateKeyRead(rows::read_key(self.database.conn(), seq)),
        };
        self.hide_pause(false);
        self.check_grants(incarnation, &result);
        result
    }

    /// Reports granted leases to the oracle and syncs the database, because a lease must be durable before it is used.
    fn check_grants(&mut self, incarnation: u64, result: &PublisherInput) {
        let grants = match result {
            PublisherInput::RowsReadAndLeased(Ok(Fenced::Applied(ReadAndLeaseOutput {
                grant: Some(grant),
                open_range,
                ..
            }))) => {
                self.hide_open_lease(&open_range.seqs);
                std::slice::from_ref(grant)
            }
            PublisherInput::Leased(Ok(Fenced::Applied(Some(grants)))) => grants,
            _ => return,
        };
        self.oracle.on_lease(incarnation, grants, self.database.conn());
        if self.bug != Some(InjectedBug::SkipsBarrier) {
            self.sync_database();
        }
    }

    fn record_results(&mut self, job: &RecordResultsJob) -> Result<Fenced<usize>> {
        let request = &job.request;
        if let Some(update) = request.updates.first()
            && std::mem::take(&mut self.faults.reject_next_update)
        {
            self.faults.rejected_rows.insert(update.seq);
        }
        if let Some(row) = request.updates.iter().find(|row| self.faults.rejected_rows.contains(&row.seq)) {
            return Err(StoreError::UpdateIgnored { seq: row.seq });
        }
        let before = self.oracle.rows_before_update(self.database.conn(), request);
        let result = self.database.write(|tx| job.run(tx));
        self.corrupt_rows(request, &result);
        self.oracle.check_update(self.database.conn(), before);
        result
    }
}

pub(crate) fn millis(time: Duration) -> Millis {
    time.as_millis().try_into().expect("the duration fits")
}

/// Returns an `SQLITE_FULL` error.
pub(crate) fn disk_full<T>() -> Result<T> {
    let error = rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_FULL);
    Err::<T, _>(rusqlite::Error::SqliteFailure(error, None)).step("write")
}

fn fail_with_disk_full(job: &PublisherJob) -> PublisherInput {
    match job {
        PublisherJob::Take(_) => PublisherInput::RowsReadAndLeased(disk_full()),
        PublisherJob::Lease(_) => PublisherInput::Leased(disk_full()),
        PublisherJob::Renew(_) => PublisherInput::Renewed(disk_full()),
        PublisherJob::Record(_) => PublisherInput::ResultsRecorded(disk_full()),
        PublisherJob::Release(_) => PublisherInput::Released(disk_full()),
        PublisherJob::Identify(_) => PublisherInput::AggregateKeyRead(disk_full()),
    }
}
