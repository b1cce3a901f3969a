//! Simulated daemons: their lifecycle, their commit watcher and writer, and the effects of their leader election.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use outboxd_event::Millis;
use outboxd_relay::leader::election::{LeaderEffect, LeaderElection, LeaderInput, WebhookCommand};
use outboxd_relay::leader::jobs::LeaderJob;
use outboxd_relay::leader::store;
use outboxd_relay::publisher::settings::{Partitioning, RelaySettings};
use outboxd_relay::webhook::state_machine::WebhookInput;
use outboxd_relay::webhook::write::WriteJob;
use outboxd_store::outbox::generation::OutboxGeneration;
use outboxd_store::outbox::rows;
use outboxd_store::schema::webhooks;
use rusqlite::Connection;

use super::super::daemon::{Configuration as StreamConfiguration, disk_full, millis};
use super::actor::Actor;
use super::plan::Configuration;
use super::simulator::{DaemonEvent, SimEvent, Simulator, Stage};

/// The interval at which the commit watcher polls when nothing wakes it.
const SAFETY_POLL: Millis = 500;

/// A simulated daemon process.
pub(crate) struct Daemon {
    pub(crate) is_alive: bool,
    pub(crate) frozen_until: Millis,
    /// Until this time the leader election gets no input, while the webhooks keep running.
    pub(crate) stalled_until: Millis,
    election: LeaderElection,
    is_stopping: bool,
    /// Whether this daemon holds the leader lock. Another daemon can take it once this one has exited.
    has_lock: bool,
    /// What the commit watcher saw last, and when it polls next.
    markers: Markers,
    next_watch: Option<Millis>,
    /// The writer's queue.
    jobs: VecDeque<WriterJob>,
}

/// A job for the writer. All jobs of a daemon share one queue.
pub(crate) enum WriterJob {
    Leader(Box<LeaderJob>),
    Webhook { actor: usize, job: Arc<WriteJob> },
}

/// The values whose changes the commit watcher reports.
#[derive(Clone, Copy)]
struct Markers {
    generation: OutboxGeneration,
    last_modified: i64,
    revisions: i64,
}

impl Markers {
    fn read(conn: &Connection) -> Self {
        Self {
            generation: OutboxGeneration::read(conn).expect("the end of the outbox"),
            last_modified: rows::last_modification_id(conn).expect("the modified rows"),
            revisions: webhooks::revisions(conn).expect("the revisions"),
        }
    }
}

impl Configuration {
    fn settings(&self) -> Arc<RelaySettings> {
        Arc::new(RelaySettings {
            has_stream: self.has_stream,
            webhooks: self.webhooks.iter().flatten().cloned().collect(),
            ..StreamConfiguration::with_lease(self.lease).settings("EVENTS")
        })
    }
}

impl Simulator {
    pub(crate) fn live_daemons(&self) -> Vec<usize> {
        (0..self.daemons.len()).filter(|daemon| self.daemons[*daemon].is_alive).collect()
    }

    /// Starts a daemon unless two are running, or one is and the faults have ended.
    pub(crate) fn start_daemon(&mut self) {
        if self.live_daemons().len() > usize::from(self.stage == Stage::Faults) {
            return;
        }
        let daemon = self.daemons.len();
        self.log(|| format!("daemon {daemon} starts"));
        self.daemons.push(Daemon {
            is_alive: true,
            frozen_until: 0,
            stalled_until: 0,
            election: LeaderElection::new(Partitioning::new(1), self.configuration.settings(), false),
            is_stopping: false,
            has_lock: false,
            markers: Markers::read(self.database.conn()),
            next_watch: None,
            jobs: VecDeque::new(),
        });
        self.step_leader(daemon, LeaderInput::Tick);
    }

    /// Starts a graceful shutdown.
    pub(crate) fn stop(&mut self, daemon: usize) {
        self.daemons[daemon].is_stopping = true;
        self.step_leader(daemon, LeaderInput::Drain);
        for actor in self.actors_of(daemon) {
            self.send_message(actor, WebhookInput::Drain);
        }
        self.schedule(5_000, SimEvent::Daemon(daemon, DaemonEvent::ShutdownTimeout));
        self.exit_if_drained(daemon);
    }

    pub(crate) fn exit_if_drained(&mut self, daemon: usize) {
        if self.daemons[daemon].is_stopping && self.actors_of(daemon).is_empty() {
            self.exit(daemon);
        }
    }

    /// Terminates the daemon and schedules its restart.
    pub(crate) fn exit(&mut self, daemon: usize) {
        self.stop_actors(daemon);
        if std::mem::take(&mut self.daemons[daemon].is_alive) {
            self.log(|| format!("daemon {daemon} exits"));
            let delay = self.rng.pick(&[1, 100, 1_500]);
            self.schedule(delay, SimEvent::StartDaemon);
        }
    }

    /// Terminates a second daemon for good, because its polls would dominate the run time.
    pub(crate) fn stop_standby(&mut self) {
        let daemons = self.live_daemons();
        if let Some(standby) = daemons.iter().find(|daemon| daemons.len() > 1 && **daemon != self.oracle.leader) {
            self.exit(*standby);
        }
    }

    /// Returns whether one daemon is left, and has started all webhooks in the current epoch.
    pub(crate) fn has_stable_leader(&self) -> bool {
        let [daemon] = self.live_daemons()[..] else { return false };
        let is_current = |actor: &&Actor| actor.is_configured() && actor.epoch == self.oracle.epoch;
        !self.daemons[daemon].is_stopping
            && self.actors.iter().filter(is_current).count() == self.configuration.webhooks.iter().flatten().count()
    }

    pub(crate) fn dispatch_to_daemon(&mut self, daemon: usize, event: DaemonEvent) {
        let Daemon { is_alive, frozen_until, stalled_until, .. } = self.daemons[daemon];
        let resumes_at = match event {
            DaemonEvent::Leader(_) | DaemonEvent::Reload { .. } | DaemonEvent::Watch => frozen_until.max(stalled_until),
            DaemonEvent::Write => frozen_until.max(self.faults.locked_until),
            _ => frozen_until,
        };
        match event {
            _ if !is_alive => {}
            _ if resumes_at > self.now => self.schedule(resumes_at - self.now, SimEvent::Daemon(daemon, event)),
            DaemonEvent::Leader(input) => self.step_leader(daemon, *input),
            DaemonEvent::Reload { is_requested } => {
                self.step_leader(daemon, LeaderInput::Reconfigure(self.configuration.settings()));
                if is_requested {
                    self.step_leader(daemon, LeaderInput::Tick);
                }
            }
            DaemonEvent::Watch => self.watch(daemon),
            DaemonEvent::SubmitWrite(job) => self.submit_write(daemon, job),
            DaemonEvent::Write => match self.daemons[daemon].jobs.pop_front().expect("a job for each event") {
                WriterJob::Leader(job) => self.run_leader_job(daemon, *job),
                WriterJob::Webhook { actor, job } => self.run_write(actor, &job),
            },
            DaemonEvent::ShutdownTimeout => self.exit(daemon),
            DaemonEvent::Read { actor, job, preparer } => self.run_read(actor, &job, &preparer),
            DaemonEvent::Message { actor, input } => self.deliver(actor, *input),
            DaemonEvent::Reply { actor, input } => self.on_reply(actor, *input),
            DaemonEvent::Alarm { actor } => self.on_alarm(actor),
        }
    }

    pub(crate) fn step_leader(&mut self, daemon: usize, input: LeaderInput) {
        let now = self.started + Duration::from_millis(self.now.unsigned_abs());
        for effect in self.daemons[daemon].election.step(input, now) {
            self.perform_leader_effect(daemon, effect);
        }
    }

    pub(crate) fn send_to_leader(&mut self, daemon: usize, delay: Millis, input: LeaderInput) {
        self.schedule(delay, SimEvent::Daemon(daemon, DaemonEvent::Leader(Box::new(input))));
    }

    fn perform_leader_effect(&mut self, daemon: usize, effect: LeaderEffect) {
        match effect {
            LeaderEffect::TickAfter(delay) => self.send_to_leader(daemon, millis(delay), LeaderInput::Tick),
            LeaderEffect::Poll { max_lease } => {
                let heartbeats = store::read_heartbeats(self.database.conn(), self.system_time(), max_lease);
                let is_taken = self.daemons.iter().any(|holder| holder.is_alive && holder.has_lock);
                self.daemons[daemon].has_lock |= !is_taken;
                let lock = Ok(self.daemons[daemon].has_lock.then_some(false));
                self.send_to_leader(daemon, 1, LeaderInput::Polled { lock, heartbeats });
            }
            LeaderEffect::Write(job, delay) => {
                let event = DaemonEvent::SubmitWrite(WriterJob::Leader(Box::new(job)));
                self.schedule(millis(delay), SimEvent::Daemon(daemon, event));
            }
            LeaderEffect::ReloadConfig => {
                self.schedule(10, SimEvent::Daemon(daemon, DaemonEvent::Reload { is_requested: true }));
            }
            LeaderEffect::BecomeStandby { .. } => {
                self.log(|| format!("daemon {daemon} is on standby"));
                self.daemons[daemon].has_lock = false;
                self.stop_actors(daemon);
            }
            LeaderEffect::Webhooks(command) => self.perform_command(daemon, command),
            LeaderEffect::StopPublishers => self.suspend_actors(daemon),
            LeaderEffect::GiveUp(_) => self.exit(daemon),
            LeaderEffect::BecomeLeader { .. }
            | LeaderEffect::StartPublisher { .. }
            | LeaderEffect::SendToPublisher(..)
            | LeaderEffect::RecordDestination(_)
            | LeaderEffect::ReportCrash { .. }
            | LeaderEffect::ReportError(..) => {}
        }
    }

    fn perform_command(&mut self, daemon: usize, command: WebhookCommand) {
        if let WebhookCommand::Start(assignment) = command {
            return self.start_actor(daemon, assignment);
        }
        for actor in self.actors_of(daemon) {
            let name = &self.actors[actor].settings().name;
            let input = match &command {
                _ if self.actors[actor].is_retired => continue,
                WebhookCommand::Notify(notice) => WebhookInput::Notice(notice.clone()),
                WebhookCommand::Reconfigure(settings) if settings.name == *name => {
                    WebhookInput::Reconfigure(settings.clone())
                }
                WebhookCommand::Retire(retired) if retired == name => {
                    self.actors[actor].is_retired = true;
                    WebhookInput::Drain
                }
                _ => continue,
            };
            self.send_message(actor, input);
        }
    }

    pub(crate) fn submit_write(&mut self, daemon: usize, job: WriterJob) {
        self.daemons[daemon].jobs.push_back(job);
        let delay = self.rng.between(0, 4);
        self.schedule(delay, SimEvent::Daemon(daemon, DaemonEvent::Write));
    }

    fn run_leader_job(&mut self, daemon: usize, job: LeaderJob) {
        let now = self.started + Duration::from_millis(self.now.unsigned_abs());
        let system_time = self.system_time();
        let result = if self.now < self.faults.writes_fail_until {
            disk_full()
        } else {
            self.database.write(|tx| job.run(tx, Default::default(), now, system_time, daemon as u32))
        };
        if let Ok(LeaderInput::TakeoverFinished(Some(leadership))) = &result {
            self.log(|| format!("daemon {daemon} takes over, may overlap: {}", leadership.may_overlap));
            self.oracle.epoch = leadership.epoch;
            self.oracle.leader = daemon;
        }
        if let Ok(LeaderInput::TakeoverFinished(Some(_)) | LeaderInput::WebhooksRegistered { .. }) = result {
            self.sync_database();
            self.oracle.refresh_all(self.database.conn());
            self.notify_commit(None);
        }
        let delay = self.rng.between(0, 3);
        self.send_to_leader(daemon, delay, result.unwrap_or_else(|error| LeaderInput::JobFailed(job, error)));
    }

    /// Makes the commit watchers poll. The watcher of a daemon whose webhook has written may not be woken, and then
    /// sees the commit at its next regular poll.
    pub(crate) fn notify_commit(&mut self, writer: Option<usize>) {
        for daemon in self.live_daemons() {
            let delay = if writer == Some(daemon) { SAFETY_POLL } else { self.rng.between(0, 2) };
            if self.daemons[daemon].next_watch.is_none_or(|at| at > self.now + delay) {
                self.daemons[daemon].next_watch = Some(self.now + delay);
                self.schedule(delay, SimEvent::Daemon(daemon, DaemonEvent::Watch));
            }
        }
    }

    fn watch(&mut self, daemon: usize) {
        if self.daemons[daemon].next_watch.take_if(|at| *at <= self.now).is_none() {
            return;
        }
        let markers = Markers::read(self.database.conn());
        let before = std::mem::replace(&mut self.daemons[daemon].markers, markers);
        let modified = markers.last_modified > before.last_modified;
        if before.generation.is_outdated_by(markers.generation) {
            self.step_leader(daemon, LeaderInput::GenerationObserved(markers.generation));
        }
        if markers.generation != before.generation || modified {
            self.step_leader(daemon, LeaderInput::Wake { modified });
        }
        if markers.revisions != before.revisions {
            self.step_leader(daemon, LeaderInput::WebhooksChanged);
        }
    }
}
