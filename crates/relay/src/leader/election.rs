//! The leader election state machine, which also decides when publishers and webhooks start and stop.
//!
//! | Role | Transitions |
//! |---|---|
//! | `Starting` | To `TakingOver` if the lock file is free, otherwise to `Standby`. |
//! | `Standby` | To `TakingOver` if the leader exits or falls silent. The configuration is reloaded first. |
//! | `TakingOver` | To `Leader` when the takeover commits, or to `Standby` if the claim is no longer valid. |
//! | `Leader` | To `TakingOver` when fenced or replaced. That attempt shows whether it is still the leader. |
//! | `Held` | Entered from any role above by [`LeaderInput::SetHeld`]. To `Starting` when the hold ends. |
//! | `Draining` | None. The process is about to exit. |
//!
//! The leader holds a lock file, which is released as soon as its process exits. A frozen leader keeps the lock, so
//! there is a second mechanism. A standby writes heartbeats to the database, the leader responds with its own, and the
//! standby takes over if those stop for longer than the lease duration.
//!
//! No heartbeat can be written while another process holds the write lock. The leader's silence therefore counts only
//! while the standby's own heartbeats succeed, and the takeover transaction checks the leader's heartbeat again.
//!
//! The caller passes each input to [`LeaderElection::step`], performs the effects in order, and replies once to each
//! effect that names a reply. A tick starts one operation, whose reply schedules the next tick, so operations never
//! pile up behind a lock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::leader::jobs::LeaderJob;
use crate::leader::store::{Heartbeats, Leadership, LeadershipClaim, RegisteredWebhooks};
use crate::publisher::settings::{Partitioning, RelaySettings};
use crate::publisher::state_machine::{PublisherInput, PublisherStateMachine};
use crate::webhook::settings::WebhookSettings;
use crate::webhook::state_machine::{Assignment, Notice};
use outboxd_event::backoff::doubled;
use outboxd_event::jetstream::subject::SubjectTemplate;
use outboxd_event::{Millis, limits};
use outboxd_store::outbox::generation::OutboxGeneration;
use outboxd_store::outbox::lease::Epoch;
use outboxd_store::outbox::rows::ModifiedAggregate;
use outboxd_store::sqlite::error::{Result, StoreError};

mod webhooks;

/// An event or command for the leader election.
#[derive(Debug)]
pub enum LeaderInput {
    /// The first input, and the reply to [`LeaderEffect::TickAfter`] and [`LeaderEffect::ReloadConfig`].
    Tick,
    /// The reply to [`LeaderEffect::Poll`]. `lock` is `Some` if this daemon holds the lock file, and then says whether
    /// the previous holder crashed.
    Polled { lock: Result<Option<bool>>, heartbeats: Result<Heartbeats> },
    /// The reply to [`LeaderJob::StandbyHeartbeat`].
    StandbyHeartbeatWritten,
    /// The reply to [`LeaderJob::LeaderHeartbeat`].
    LeaderHeartbeatWritten,
    /// The reply to [`LeaderJob::TakeOver`]. It is `None` if the claim was no longer valid.
    TakeoverFinished(Option<Leadership>),
    /// The reply to [`LeaderJob::RecoverLeases`], with the number of rows that the publisher had leased.
    LeasesRecovered { epoch: Epoch, publisher: usize, rows: usize },
    /// The reply to [`LeaderJob::ReadModified`].
    ModifiedRead { epoch: Epoch, modified: Vec<ModifiedAggregate> },
    /// The reply to [`LeaderJob::RegisterWebhooks`].
    WebhooksRegistered { epoch: Epoch, webhooks: RegisteredWebhooks },
    /// A job, a publisher or a webhook of this epoch was fenced.
    Fenced(Epoch),
    /// The reply to any job that failed.
    JobFailed(LeaderJob, StoreError),
    /// A publisher crashed.
    PublisherCrashed { publisher: usize, reason: String },
    /// The actor of a webhook crashed.
    WebhookCrashed { webhook: String, reason: String },
    /// An operator has changed the deliveries or the pause of a webhook.
    WebhooksChanged,
    /// Another process committed. `modified` is set if rows that may already have been read were changed.
    Wake { modified: bool },
    /// The current outbox generation. If it shows a restore, the publishers are stopped immediately, because they would
    /// otherwise keep sending buffered events until their next database operation.
    GenerationObserved(OutboxGeneration),
    /// Applies new settings.
    Reconfigure(Arc<RelaySettings>),
    /// Pauses or resumes publishing.
    SetPaused(bool),
    /// Begins or ends a time in which this daemon must not be the leader, because its database may be a copy.
    SetHeld(bool),
    /// The process is shutting down. Publishers that stop from now on are not restarted.
    Drain,
}

/// An operation for the caller to perform.
#[derive(Debug)]
pub enum LeaderEffect {
    /// Reply with [`LeaderInput::Tick`] after this delay.
    TickAfter(Duration),
    /// Try to acquire the lock file unless it is already held, and read the heartbeats. No lease lasts longer than
    /// `max_lease`. Reply with [`LeaderInput::Polled`].
    Poll { max_lease: Millis },
    /// Run the job in a write transaction after this delay. Reply with its result or [`LeaderInput::JobFailed`].
    Write(LeaderJob, Duration),
    /// Reload the configuration. Reply with [`LeaderInput::Tick`], whether or not that succeeds.
    ReloadConfig,
    /// Another daemon is the leader, or this one is held. `lost_epoch` is set if another has taken over from this one.
    /// Release the lock file and stop the webhooks.
    BecomeStandby { lost_epoch: Option<Epoch> },
    /// This daemon is the leader, and its publishers are about to start.
    ///
    /// They must not send until the database has been compared with the stream, because it may have been restored at
    /// any time up to now. The outbox generation detects later restores.
    BecomeLeader { epoch: Epoch, claim: LeadershipClaim },
    /// Start a publisher. If it replaces one that crashed, `recovered_rows` is the number of rows that one had leased.
    StartPublisher {
        publisher: usize,
        epoch: Epoch,
        machine: Box<PublisherStateMachine>,
        recovered_rows: Option<usize>,
    },
    /// Forward an input to the publisher with this index, if it is running.
    SendToPublisher(usize, PublisherInput),
    /// Do something with the webhooks.
    Webhooks(WebhookCommand),
    /// Stop all publishers and suspend all webhooks, because their epoch has ended.
    StopPublishers,
    /// Report that a publisher crashed. `crashes` is the count within [`limits::RESTART_WINDOW`].
    ReportCrash { publisher: usize, reason: String, crashes: usize },
    /// Publishers or webhooks keep crashing. Exit with this reason.
    GiveUp(String),
    /// Record the new subject template and stream name in the database before performing any further effect.
    RecordDestination(Arc<RelaySettings>),
    /// Report a failed operation that will be retried.
    ReportError(&'static str, StoreError),
}

/// An operation on the actors of the webhooks.
#[derive(Debug)]
pub enum WebhookCommand {
    /// Reassign the webhook if it is suspended. Otherwise start it, once an earlier actor with its name has no request
    /// or write in progress.
    Start(Assignment),
    /// Pass new settings to the webhook with that name.
    Reconfigure(Arc<WebhookSettings>),
    /// Drain the webhook with this name and stop it, because it is no longer configured.
    Retire(String),
    /// Forward a notice to all webhooks.
    Notify(Notice),
    /// Report that a webhook crashed. `crashes` is the count within [`limits::RESTART_WINDOW`].
    ReportCrash { webhook: String, reason: String, crashes: usize },
    /// Report that the webhook tables were created.
    ReportNewTables,
}

/// How often a daemon without the lock file tries to acquire it.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a replaced leader leaves the lock file alone, so that the new leader can acquire it.
const STEP_DOWN_DELAY: Duration = Duration::from_secs(1);

/// One daemon's part in the leader election for a database.
#[derive(Debug)]
pub struct LeaderElection {
    partitioning: Partitioning,
    settings: Arc<RelaySettings>,
    paused: bool,
    role: Role,
    /// The times of publisher and webhook crashes within [`limits::RESTART_WINDOW`].
    crashes: Vec<Instant>,
    /// The effects of the current step.
    effects: Vec<LeaderEffect>,
}

#[derive(Debug)]
enum Role {
    /// The lock file has not been tried yet.
    Starting,
    /// Another daemon is the leader.
    Standby(StandbyState),
    /// The takeover is being written.
    TakingOver(LeadershipClaim),
    /// This daemon is the leader.
    Leader(LeaderState),
    /// This daemon must not be the leader.
    Held,
    /// The process is shutting down.
    Draining,
}

#[derive(Debug)]
struct StandbyState {
    /// The time from which the leader's silence is measured. The standby does nothing before it.
    silent_since: Instant,
    /// When this daemon last wrote a heartbeat successfully.
    last_heartbeat: Option<Instant>,
    /// The leader's last heartbeat.
    leader_heartbeat: Option<Millis>,
    /// Whether to reload before taking over. The configuration may have changed, and the next poll result may be from
    /// before this daemon became a standby.
    needs_reload: bool,
}

impl StandbyState {
    fn new(silent_since: Instant) -> Self {
        Self { silent_since, last_heartbeat: None, leader_heartbeat: None, needs_reload: true }
    }

    /// Records a successful heartbeat of this standby.
    ///
    /// A long gap since the previous one means that writes were blocked or this process was frozen. The leader's
    /// silence then proves nothing, so the measurement restarts.
    fn record_heartbeat(&mut self, lease: Duration, now: Instant) {
        if self.last_heartbeat.replace(now).is_none_or(|previous| now - previous > lease / 2) {
            self.silent_since = now;
        }
    }

    /// Returns a claim if the leader, which still holds the lock file, has been silent for long enough.
    fn try_claim(&mut self, heartbeats: Heartbeats, lease: Duration, now: Instant) -> Option<LeadershipClaim> {
        if std::mem::replace(&mut self.leader_heartbeat, heartbeats.leader) != heartbeats.leader {
            self.silent_since = self.silent_since.max(now);
            self.needs_reload = true;
        }
        let silence = now - self.silent_since;
        // A frozen leader that resumes keeps sending buffered events until its leases expire.
        let has_timed_out = silence > lease && !heartbeats.is_leased;
        has_timed_out.then(|| LeadershipClaim::HeartbeatTimeout {
            last_heartbeat: heartbeats.leader,
            silence,
            until: now + lease / 4,
        })
    }
}

#[derive(Debug)]
struct LeaderState {
    epoch: Epoch,
    /// The outbox generation at the time of the takeover.
    outbox_generation: OutboxGeneration,
    /// Whether this daemon holds the lock file. A frozen predecessor keeps it until it resumes.
    has_lock: bool,
    /// The last standby heartbeat read. The outer `Option` is `None` before the first poll.
    standby_heartbeat: Option<Option<Millis>>,
    /// A standby is assumed to be present until this time.
    send_heartbeats_until: Instant,
    /// The names of the running webhooks.
    webhooks: Vec<String>,
    /// See [`Leadership::may_overlap`].
    may_overlap: bool,
    modified_scan: ModifiedScan,
}

/// The series of [`LeaderJob::ReadModified`] jobs. Each series reads all entries, so only one runs at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ModifiedScan {
    Idle,
    Running,
    /// Rows were modified meanwhile, possibly after the last job had read the entries.
    Outdated,
}

impl LeaderState {
    /// Returns whether a standby is waiting for heartbeats. A value that predates the first poll may be from a standby
    /// that is gone, so only changes count.
    fn needs_heartbeat(&mut self, heartbeat: Option<Millis>, lease: Duration, now: Instant) -> bool {
        if self.standby_heartbeat.replace(heartbeat).is_some_and(|last| last != heartbeat) {
            self.send_heartbeats_until = now + lease * 2;
        }
        now < self.send_heartbeats_until
    }
}

impl LeaderElection {
    pub fn new(partitioning: Partitioning, settings: Arc<RelaySettings>, paused: bool) -> Self {
        let partitioning = if settings.has_stream { partitioning } else { Partitioning::new(0) };
        Self { partitioning, settings, paused, role: Role::Starting, crashes: Vec::new(), effects: Vec::new() }
    }

    /// Handles one input and returns the resulting effects. `now` is monotonic time.
    pub fn step(&mut self, input: LeaderInput, now: Instant) -> Vec<LeaderEffect> {
        let current = if let Role::Leader(active) = &self.role { Some(active.epoch) } else { None };
        match input {
            LeaderInput::Tick => self.tick(now),
            LeaderInput::Polled { lock, heartbeats } => self.on_polled(lock, heartbeats, now),
            LeaderInput::StandbyHeartbeatWritten => {
                if let Role::Standby(standby) = &mut self.role {
                    standby.record_heartbeat(self.settings.lease, now);
                }
                self.schedule_tick();
            }
            LeaderInput::LeaderHeartbeatWritten => self.schedule_tick(),
            LeaderInput::TakeoverFinished(handover) => self.on_takeover_finished(handover, now),
            // Ignore replies from an earlier epoch.
            LeaderInput::LeasesRecovered { epoch, .. }
            | LeaderInput::ModifiedRead { epoch, .. }
            | LeaderInput::WebhooksRegistered { epoch, .. }
            | LeaderInput::Fenced(epoch)
                if current != Some(epoch) => {}
            LeaderInput::LeasesRecovered { publisher, rows, .. } => self.start_publisher(publisher, Some(rows)),
            LeaderInput::ModifiedRead { epoch, modified } => self.on_modified_read(epoch, modified),
            LeaderInput::Fenced(epoch) => self.begin_takeover(LeadershipClaim::Reclaim(epoch)),
            LeaderInput::JobFailed(job, error) => self.on_job_failed(job, error),
            LeaderInput::PublisherCrashed { publisher, reason } => self.on_publisher_crashed(publisher, reason, now),
            LeaderInput::WebhooksRegistered { webhooks, .. } => self.on_webhooks_registered(webhooks),
            LeaderInput::WebhookCrashed { webhook, reason } => self.on_webhook_crashed(webhook, reason, now),
            LeaderInput::WebhooksChanged => self.notify_webhooks(|| Notice::Operator),
            LeaderInput::Wake { modified } => {
                self.notify_webhooks(|| Notice::NewEvents);
                self.broadcast(|| PublisherInput::Wake);
                if modified {
                    self.scan_modified();
                }
            }
            LeaderInput::GenerationObserved(observed) => match self.role {
                Role::Leader(LeaderState { epoch, outbox_generation, .. })
                    if outbox_generation.is_outdated_by(observed) =>
                {
                    self.begin_takeover(LeadershipClaim::Reclaim(epoch))
                }
                _ => {}
            },
            LeaderInput::Reconfigure(settings) => self.reconfigure(settings),
            LeaderInput::SetPaused(paused) => {
                self.paused = paused;
                self.broadcast(|| PublisherInput::SetPaused(paused));
            }
            LeaderInput::SetHeld(is_held) => self.set_held(is_held),
            LeaderInput::Drain => self.role = Role::Draining,
        }
        std::mem::take(&mut self.effects)
    }

    /// Starts the next heartbeat or poll.
    fn tick(&mut self, now: Instant) {
        let lease = self.settings.lease;
        let max_lease = self.settings.lease_millis();
        match &self.role {
            Role::Standby(standby) if now < standby.silent_since => self.schedule_tick(),
            Role::Standby(standby) if standby.last_heartbeat.is_none_or(|at| now - at > lease / 4) => {
                self.write(LeaderJob::StandbyHeartbeat);
            }
            Role::Starting | Role::Standby(_) | Role::Leader(_) => self.push(LeaderEffect::Poll { max_lease }),
            Role::TakingOver(_) | Role::Held | Role::Draining => self.schedule_tick(),
        }
    }

    /// Decides whether to take over, stand by or send a heartbeat.
    fn on_polled(&mut self, lock: Result<Option<bool>>, heartbeats: Result<Heartbeats>, now: Instant) {
        let lease = self.settings.lease;
        let mut claim = None;
        match (&mut self.role, lock) {
            // An idle leader has no write that could be fenced, so it learns here that it was replaced.
            (Role::Leader(active), _) if heartbeats.as_ref().is_ok_and(|read| read.epoch > Some(active.epoch)) => {
                claim = Some(LeadershipClaim::Reclaim(active.epoch));
            }
            (Role::Leader(active), lock) => {
                active.has_lock = matches!(lock, Ok(Some(_)));
                if heartbeats.is_ok_and(|heartbeats| active.needs_heartbeat(heartbeats.standby, lease, now)) {
                    return self.write(LeaderJob::LeaderHeartbeat);
                }
            }
            (Role::TakingOver(_) | Role::Held | Role::Draining, _) => {}
            (_, Err(error)) => self.push(LeaderEffect::ReportError("cannot acquire the leader lock file", error)),
            (_, Ok(Some(crashed))) => claim = Some(LeadershipClaim::Lock { crashed }),
            (Role::Starting, Ok(None)) => self.become_standby(now, None),
            (Role::Standby(standby), Ok(None)) => {
                claim = heartbeats.ok().and_then(|heartbeats| standby.try_claim(heartbeats, lease, now));
            }
        }
        if let Some(claim) = claim {
            if let Role::Standby(standby) = &mut self.role
                && std::mem::take(&mut standby.needs_reload)
            {
                // The reload may outlast the validity of this poll, so the next poll decides.
                return self.push(LeaderEffect::ReloadConfig);
            }
            self.begin_takeover(claim);
        }
        self.schedule_tick();
    }

    /// Schedules the next tick. A leader that holds the lock file polls less often.
    fn schedule_tick(&mut self) {
        let is_stable_leader = matches!(self.role, Role::Leader(LeaderState { has_lock: true, .. }));
        let leader_interval = (self.settings.lease / 3).clamp(LOCK_POLL_INTERVAL, Duration::from_secs(10));
        self.push(LeaderEffect::TickAfter(if is_stable_leader { leader_interval } else { LOCK_POLL_INTERVAL }));
    }

    fn begin_takeover(&mut self, claim: LeadershipClaim) {
        if !matches!(self.role, Role::Starting) {
            self.push(LeaderEffect::StopPublishers);
        }
        self.role = Role::TakingOver(claim);
        self.write(LeaderJob::TakeOver(claim, self.settings.clone()));
    }

    fn become_standby(&mut self, silent_since: Instant, lost_epoch: Option<Epoch>) {
        self.role = Role::Standby(StandbyState::new(silent_since));
        self.push(LeaderEffect::BecomeStandby { lost_epoch });
    }

    fn set_held(&mut self, is_held: bool) {
        match (&self.role, is_held) {
            (Role::Held, false) => self.role = Role::Starting,
            (Role::Held | Role::Draining, true) | (_, false) => {}
            (_, true) => {
                self.role = Role::Held;
                self.push(LeaderEffect::StopPublishers);
                self.push(LeaderEffect::BecomeStandby { lost_epoch: None });
            }
        }
    }

    fn on_takeover_finished(&mut self, handover: Option<Leadership>, now: Instant) {
        match (&self.role, handover) {
            (
                &Role::TakingOver(claim),
                Some(Leadership { epoch, outbox: outbox_generation, templates, webhooks, may_overlap, .. }),
            ) => {
                let used = templates.iter().filter_map(|template| SubjectTemplate::parse(template).ok());
                Arc::make_mut(&mut self.settings).add_previous_templates(used);
                self.role = Role::Leader(LeaderState {
                    epoch,
                    outbox_generation,
                    has_lock: false,
                    standby_heartbeat: None,
                    send_heartbeats_until: now,
                    modified_scan: ModifiedScan::Idle,
                    webhooks: Vec::new(),
                    may_overlap,
                });
                self.push(LeaderEffect::BecomeLeader { epoch, claim });
                for publisher in 0..self.partitioning.publishers {
                    self.start_publisher(publisher, None);
                }
                self.on_webhooks_registered(webhooks);
            }
            (Role::TakingOver(LeadershipClaim::Reclaim(lost_epoch)), None) => {
                self.become_standby(now + STEP_DOWN_DELAY, Some(*lost_epoch))
            }
            (Role::TakingOver(_), None) => self.role = Role::Standby(StandbyState::new(now)),
            _ => {}
        }
    }

    fn start_publisher(&mut self, publisher: usize, recovered_rows: Option<usize>) {
        let Role::Leader(LeaderState { epoch, outbox_generation, .. }) = self.role else { return };
        let machine = Box::new(PublisherStateMachine::new(
            publisher,
            self.partitioning,
            epoch,
            outbox_generation,
            self.settings.clone(),
            self.paused,
        ));
        self.push(LeaderEffect::StartPublisher { publisher, epoch, machine, recovered_rows });
    }

    fn on_publisher_crashed(&mut self, publisher: usize, reason: String, now: Instant) {
        let Role::Leader(LeaderState { epoch, .. }) = self.role else { return };
        let crashes = self.count_crash(now);
        let message = format!("publishers crashed {crashes} times within a minute, most recently with: {reason}");
        self.push(LeaderEffect::ReportCrash { publisher, reason, crashes });
        self.push(if crashes > limits::RESTARTS {
            LeaderEffect::GiveUp(message)
        } else {
            let delay = doubled(Duration::from_millis(50), crashes as u32, Duration::MAX);
            LeaderEffect::Write(LeaderJob::RecoverLeases(epoch, publisher), delay)
        });
    }

    /// Records a crash, and returns the number of crashes within [`limits::RESTART_WINDOW`].
    fn count_crash(&mut self, now: Instant) -> usize {
        self.crashes.retain(|at| now - *at <= limits::RESTART_WINDOW);
        self.crashes.push(now);
        self.crashes.len()
    }

    fn scan_modified(&mut self) {
        let Role::Leader(LeaderState { epoch, modified_scan, .. }) = &mut self.role else { return };
        if *modified_scan != ModifiedScan::Idle {
            *modified_scan = ModifiedScan::Outdated;
            return;
        }
        *modified_scan = ModifiedScan::Running;
        let job = LeaderJob::ReadModified(*epoch, 0);
        self.write(job);
    }

    fn end_modified_scan(&mut self) {
        let Role::Leader(LeaderState { modified_scan, .. }) = &mut self.role else { return };
        if std::mem::replace(modified_scan, ModifiedScan::Idle) == ModifiedScan::Outdated {
            self.scan_modified();
        }
    }

    /// Notifies the publishers and webhooks of modified aggregates.
    ///
    /// The entries are deleted only afterwards, so that a read in between still reveals the modification.
    fn on_modified_read(&mut self, epoch: Epoch, modified: Vec<ModifiedAggregate>) {
        let Some(last_id) = modified.last().map(|last| last.id) else { return self.end_modified_scan() };
        let keys: Vec<_> = modified.into_iter().map(|modified| modified.key).collect();
        self.broadcast(|| PublisherInput::AggregatesModified { keys: keys.clone(), last_id });
        self.notify_webhooks(|| Notice::Modified(keys.into()));
        self.write(LeaderJob::ReadModified(epoch, last_id));
    }

    /// Retries a failed job until it succeeds. A standby heartbeat that is delayed too long restarts the silence
    /// measurement.
    fn on_job_failed(&mut self, job: LeaderJob, error: StoreError) {
        if error.is_fatal() || matches!(self.role, Role::Draining) {
            // The daemon is stopping, and the next leader will do the work.
            return;
        }
        // The writer itself reports a database that cannot be written.
        if !error.is_outage() {
            self.push(LeaderEffect::ReportError("the relay cannot write to the database; retrying", error));
        }
        self.push(LeaderEffect::Write(job, limits::PROBE_INTERVAL));
    }

    fn reconfigure(&mut self, settings: Arc<RelaySettings>) {
        let previous = std::mem::replace(&mut self.settings, settings);
        let used = std::iter::once(&previous.template).chain(&previous.previous_templates);
        Arc::make_mut(&mut self.settings).add_previous_templates(used.cloned());
        let is_leader = matches!(self.role, Role::TakingOver(_) | Role::Leader(_));
        let settings = self.settings.clone();
        if is_leader && (&previous.template, &previous.stream) != (&settings.template, &settings.stream) {
            self.push(LeaderEffect::RecordDestination(settings.clone()));
        }
        self.broadcast(|| PublisherInput::Reconfigure(settings.clone()));
        self.reconfigure_webhooks(&previous.webhooks);
    }

    fn push(&mut self, effect: LeaderEffect) {
        self.effects.push(effect);
    }

    fn write(&mut self, job: LeaderJob) {
        self.push(LeaderEffect::Write(job, Duration::ZERO));
    }

    fn broadcast(&mut self, input: impl Fn() -> PublisherInput) {
        self.effects.extend(
            (0..self.partitioning.publishers).map(|publisher| LeaderEffect::SendToPublisher(publisher, input())),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::publisher::settings::tests::test_settings;

    const LEASE: Duration = Duration::from_secs(30);
    const SECOND: Duration = Duration::from_secs(1);

    /// Returns three generations of one outbox, each separated by a change of the schema.
    fn of_three_schemas() -> [OutboxGeneration; 3] {
        let mut conn = rusqlite::Connection::open_in_memory().unwrap();
        let tx = conn.transaction().unwrap();
        outboxd_store::schema::create(&tx, "test").unwrap();
        ["a", "b", "c"].map(|table| {
            tx.execute_batch(&format!("CREATE TABLE {table} (id)")).unwrap();
            OutboxGeneration::read(&tx).unwrap()
        })
    }

    /// Simulates the environment of one daemon and replies to its effects immediately.
    struct Harness {
        owner: LeaderElection,
        started_at: Instant,
        now: Instant,
        /// The delay until the next tick.
        due: Option<Duration>,
        /// The result of trying the lock file.
        lock: Option<bool>,
        signs: Heartbeats,
        /// Whether other daemons write a heartbeat every second.
        others_alive: bool,
        /// `Some` while another process holds the write lock, with the jobs that wait for it.
        waiting: Option<Vec<LeaderJob>>,
        /// The epoch of the next takeover, or `None` to reject its claim.
        epoch: Option<Epoch>,
        log: Vec<String>,
    }

    impl Harness {
        fn new(lock: Option<bool>) -> Self {
            let started_at = Instant::now();
            let mut harness = Self {
                owner: LeaderElection::new(
                    Partitioning { publishers: 1, batches_per_fetch: 1 },
                    Arc::new(test_settings("events.{event}")),
                    false,
                ),
                started_at,
                now: started_at,
                due: Some(Duration::ZERO),
                lock,
                signs: Heartbeats::default(),
                others_alive: false,
                waiting: None,
                epoch: Some(1),
                log: Vec::new(),
            };
            let log = harness.advance(Duration::ZERO);
            let expected = if lock.is_some() { "take by lock, relay 1, start 0" } else { "stand by" };
            assert_eq!(log, expected);
            harness
        }

        fn step(&mut self, input: LeaderInput) {
            for effect in self.owner.step(input, self.now) {
                let text = match effect {
                    LeaderEffect::TickAfter(delay) => {
                        assert_eq!(self.due.replace(delay), None, "only one tick is pending at a time");
                        continue;
                    }
                    LeaderEffect::Poll { .. } => {
                        self.step(LeaderInput::Polled { lock: Ok(self.lock), heartbeats: Ok(self.signs) });
                        continue;
                    }
                    LeaderEffect::Write(job, _) => {
                        match &mut self.waiting {
                            Some(waiting) => waiting.push(job),
                            None => self.write(&job),
                        }
                        continue;
                    }
                    LeaderEffect::ReloadConfig => {
                        self.log.push("refresh".into());
                        self.step(LeaderInput::Tick);
                        continue;
                    }
                    LeaderEffect::BecomeStandby { lost_epoch: None } => "stand by".into(),
                    LeaderEffect::BecomeStandby { lost_epoch: Some(epoch) } => format!("displaced from {epoch}"),
                    LeaderEffect::BecomeLeader { epoch, .. } => format!("relay {epoch}"),
                    LeaderEffect::StartPublisher { publisher, .. } => format!("start {publisher}"),
                    LeaderEffect::StopPublishers => "dismiss".into(),
                    LeaderEffect::SendToPublisher(_, PublisherInput::Reconfigure(_)) => "reconfigure".into(),
                    LeaderEffect::SendToPublisher(_, input) => format!("send {input:?}"),
                    LeaderEffect::ReportCrash { crashes, .. } => format!("crash {crashes}"),
                    LeaderEffect::GiveUp(_) => "give up".into(),
                    LeaderEffect::RecordDestination(settings) => format!("note {}", settings.template),
                    LeaderEffect::Webhooks(command) => match command {
                        WebhookCommand::Start(assignment) => format!("start {}", assignment.settings.name),
                        WebhookCommand::Reconfigure(settings) => format!("reconfigure {}", settings.name),
                        WebhookCommand::Retire(name) => format!("retire {name}"),
                        WebhookCommand::ReportCrash { crashes, .. } => format!("crash {crashes}"),
                        WebhookCommand::Notify(_) | WebhookCommand::ReportNewTables => continue,
                    },
                    LeaderEffect::ReportError(_, error) => panic!("{error}"),
                };
                self.log.push(text);
            }
        }

        fn write(&mut self, job: &LeaderJob) {
            let registered = |settings: &RelaySettings| RegisteredWebhooks {
                settings: settings.webhooks.clone(),
                ..RegisteredWebhooks::default()
            };
            let (text, reply) = match *job {
                LeaderJob::StandbyHeartbeat => return self.step(LeaderInput::StandbyHeartbeatWritten),
                LeaderJob::LeaderHeartbeat => ("show life", LeaderInput::LeaderHeartbeatWritten),
                LeaderJob::TakeOver(claim, ref settings) => {
                    let text = match claim {
                        LeadershipClaim::Lock { .. } => "take by lock",
                        LeadershipClaim::HeartbeatTimeout { .. } => "take by silence",
                        LeadershipClaim::Reclaim(_) => "take back",
                    };
                    let taken = |epoch| Leadership {
                        epoch,
                        outbox: OutboxGeneration::default(),
                        templates: Vec::new(),
                        webhooks: registered(settings),
                        may_overlap: false,
                        recovery: None,
                    };
                    (text, LeaderInput::TakeoverFinished(self.epoch.map(taken)))
                }
                LeaderJob::RegisterWebhooks(epoch, ref settings) => {
                    ("register", LeaderInput::WebhooksRegistered { epoch, webhooks: registered(settings) })
                }
                LeaderJob::RecoverLeases(epoch, publisher) => {
                    ("rescue", LeaderInput::LeasesRecovered { epoch, publisher, rows: 1 })
                }
                LeaderJob::ReadModified(epoch, _) => {
                    ("read", LeaderInput::ModifiedRead { epoch, modified: Vec::new() })
                }
            };
            self.log.push(text.into());
            self.step(reply);
        }

        /// Advances the clock and returns the effects that occurred.
        fn advance(&mut self, time: Duration) -> String {
            let end = self.now + time;
            while let Some(due) = self.due.take_if(|due| self.now + *due <= end) {
                self.now += due;
                if self.others_alive {
                    let heartbeat = Some((self.now - self.started_at).as_secs().cast_signed());
                    self.signs.leader = heartbeat;
                    self.signs.standby = heartbeat;
                }
                self.step(LeaderInput::Tick);
            }
            // Subtract the elapsed time from the pending tick.
            self.due = self.due.map(|due| due - (end - self.now));
            self.now = end;
            std::mem::take(&mut self.log).join(", ")
        }

        fn after(&mut self, input: LeaderInput) -> String {
            self.step(input);
            std::mem::take(&mut self.log).join(", ")
        }

        /// Releases the write lock and runs the jobs that were waiting for it.
        fn unlock(&mut self) -> String {
            self.waiting.take().into_iter().flatten().for_each(|job| self.write(&job));
            std::mem::take(&mut self.log).join(", ")
        }
    }

    #[test]
    fn standby_reloads_and_takes_over_when_the_lock_is_free() {
        let mut harness = Harness::new(None);
        harness.others_alive = true;
        assert_eq!(harness.advance(LEASE * 3), "");
        harness.lock = Some(true);
        assert_eq!(harness.advance(LOCK_POLL_INTERVAL), "refresh, dismiss, take by lock, relay 1, start 0");
    }

    #[test]
    fn held_leader_steps_down_and_takes_over_again_afterwards() {
        let mut harness = Harness::new(Some(false));
        assert_eq!(harness.after(LeaderInput::SetHeld(true)), "dismiss, stand by");
        assert_eq!(harness.advance(LEASE * 3), "");
        harness.epoch = Some(2);
        harness.after(LeaderInput::SetHeld(false));
        assert_eq!(harness.advance(LOCK_POLL_INTERVAL), "take by lock, relay 2, start 0");
    }

    #[test]
    fn idle_leader_notices_that_it_was_replaced() {
        let mut harness = Harness::new(Some(false));
        harness.signs.epoch = Some(1);
        assert_eq!(harness.advance(LEASE), "");
        harness.signs.epoch = Some(2);
        harness.epoch = None;
        harness.lock = None;
        harness.others_alive = true;
        assert_eq!(harness.advance(LEASE / 2), "dismiss, take back, displaced from 1");
    }

    #[test]
    fn modifications_during_a_scan_cause_one_more_scan() {
        let mut harness = Harness::new(Some(false));
        harness.waiting = Some(Vec::new());
        for _ in 0..5 {
            harness.after(LeaderInput::Wake { modified: true });
        }
        assert_eq!(harness.unlock(), "read, read");
        assert_eq!(harness.after(LeaderInput::Wake { modified: true }), "send Wake, read");
    }

    fn with_webhooks(names: &[&str]) -> LeaderInput {
        let webhooks = names.iter().map(|name| Arc::new(WebhookSettings::new(name))).collect();
        LeaderInput::Reconfigure(Arc::new(RelaySettings { webhooks, ..test_settings("events.{event}") }))
    }

    #[test]
    fn webhook_starts_only_after_the_latest_configuration_is_registered() {
        let mut harness = Harness::new(Some(false));
        assert_eq!(harness.after(with_webhooks(&["a"])), "reconfigure, register, start a");
        assert_eq!(harness.after(with_webhooks(&["a"])), "reconfigure, reconfigure a");
        harness.waiting = Some(Vec::new());
        assert_eq!(harness.after(with_webhooks(&["a", "b"])), "reconfigure, reconfigure a");
        assert_eq!(harness.after(with_webhooks(&["c"])), "reconfigure, retire a");
        assert_eq!(harness.unlock(), "register, register, start c, register");
        harness.epoch = Some(2);
        assert_eq!(harness.after(LeaderInput::Fenced(1)), "dismiss, take back, relay 2, start 0, start c");
    }

    #[test]
    fn webhook_is_restarted_until_it_has_crashed_too_often() {
        let mut harness = Harness::new(Some(false));
        harness.after(with_webhooks(&["a"]));
        let mut crash = || harness.after(LeaderInput::WebhookCrashed { webhook: "a".into(), reason: "bug".into() });
        for crashes in 1..=limits::RESTARTS {
            assert_eq!(crash(), format!("crash {crashes}, start a"));
        }
        assert!(crash().ends_with("give up"));
    }

    #[test]
    fn restore_stops_publishers_immediately() {
        let [older, taken, newer] = of_three_schemas();
        let mut harness = Harness::new(Some(false));
        let Role::Leader(active) = &mut harness.owner.role else { panic!("expected to be the leader") };
        active.outbox_generation = taken;
        harness.epoch = Some(2);
        assert_eq!(harness.after(LeaderInput::GenerationObserved(older)), "", "the generation predates the takeover");
        assert_eq!(harness.after(LeaderInput::GenerationObserved(taken)), "");
        assert_eq!(harness.after(LeaderInput::GenerationObserved(newer)), "dismiss, take back, relay 2, start 0");
        assert_eq!(
            Harness::new(None).after(LeaderInput::GenerationObserved(newer)),
            "",
            "a standby has no publishers to stop"
        );
    }

    #[test]
    fn frozen_leader_is_replaced_after_its_leases_expire() {
        let mut harness = Harness::new(None);
        harness.others_alive = true;
        assert_eq!(harness.advance(LEASE * 3), "");
        harness.others_alive = false;
        harness.signs.is_leased = true;
        assert_eq!(harness.advance(LEASE * 3), "");
        harness.signs.is_leased = false;
        assert_eq!(harness.advance(LOCK_POLL_INTERVAL), "refresh, dismiss, take by silence, relay 1, start 0");
        // The frozen leader keeps the lock file until it resumes.
        harness.advance(LEASE);
        assert!(harness.due <= Some(LOCK_POLL_INTERVAL));
        harness.lock = Some(true);
        harness.advance(LOCK_POLL_INTERVAL);
        assert!(harness.due > Some(LOCK_POLL_INTERVAL), "{:?}", harness.due);
    }

    #[test]
    fn silence_counts_only_while_standby_heartbeats_succeed() {
        let mut harness = Harness::new(None);
        harness.others_alive = true;
        assert_eq!(harness.advance(LEASE), "");
        harness.others_alive = false;
        harness.waiting = Some(Vec::new());
        assert_eq!(harness.advance(LEASE * 2), "");
        assert_eq!(harness.unlock(), "");
        assert_eq!(harness.advance(LEASE), "");
        assert_eq!(harness.advance(LOCK_POLL_INTERVAL * 2), "refresh, dismiss, take by silence, relay 1, start 0");
    }

    #[test]
    fn silence_is_measured_by_heartbeat_changes_not_values() {
        let start = Instant::now();
        let mut standby = StandbyState::new(start);
        let mut claim = |heartbeat, after| {
            let heartbeats = Heartbeats { leader: Some(heartbeat), ..Heartbeats::default() };
            standby.try_claim(heartbeats, LEASE, start + SECOND * after).is_some()
        };
        // The leader's clock is an hour ahead and then jumps back by two hours.
        for (heartbeat, after) in [(3_600_000, 25), (3_601_000, 50), (-3_600_000, 75), (-3_599_000, 100)] {
            assert!(!claim(heartbeat, after), "{heartbeat}");
        }
        assert_eq!([130, 131].map(|after| claim(-3_599_000, after)), [false, true]);
    }

    #[test]
    fn leader_sends_heartbeats_only_while_there_is_a_standby() {
        let mut harness = Harness::new(Some(false));
        // The standby that wrote this heartbeat may be gone.
        harness.signs.standby = Some(7);
        assert_eq!(harness.advance(LEASE), "");
        harness.others_alive = true;
        assert_eq!(harness.advance(LEASE), "show life, show life, show life");
        harness.others_alive = false;
        harness.advance(LEASE * 2);
        assert_eq!(harness.advance(LEASE), "");
    }

    #[test]
    fn replaced_leader_leaves_the_lock_to_its_successor() {
        let mut harness = Harness::new(Some(false));
        harness.epoch = None;
        assert_eq!(harness.after(LeaderInput::Fenced(1)), "dismiss, take back, displaced from 1");
        harness.epoch = Some(3);
        // An earlier poll still reports that this daemon holds the lock.
        harness.due = None;
        let seen = LeaderInput::Polled { lock: Ok(Some(false)), heartbeats: Ok(Heartbeats::default()) };
        assert_eq!(harness.after(seen), "refresh");
        assert_eq!(harness.advance(STEP_DOWN_DELAY - LOCK_POLL_INTERVAL), "");
        harness.lock = None;
        harness.others_alive = true;
        assert_eq!(harness.advance(LEASE * 3), "");
    }

    #[test]
    fn restored_outbox_is_taken_over_once() {
        let mut harness = Harness::new(Some(false));
        harness.epoch = Some(2);
        // A publisher has crashed, and its leases are not recovered yet.
        harness.waiting = Some(Vec::new());
        assert_eq!(harness.after(LeaderInput::PublisherCrashed { publisher: 0, reason: String::new() }), "crash 1");
        assert_eq!(harness.after(LeaderInput::Fenced(1)), "dismiss");
        assert_eq!(harness.after(LeaderInput::Fenced(1)), "", "a second publisher was fenced");
        assert_eq!(harness.unlock(), "rescue, take back, relay 2, start 0");
        assert_eq!(harness.after(LeaderInput::Fenced(1)), "");
    }

    #[test]
    fn drain_during_takeover_starts_no_publishers() {
        let mut harness = Harness::new(None);
        harness.advance(SECOND);
        harness.lock = Some(true);
        harness.waiting = Some(Vec::new());
        assert_eq!(harness.advance(SECOND), "refresh, dismiss");
        assert_eq!(harness.after(LeaderInput::Drain), "");
        assert_eq!(harness.unlock(), "take by lock");
        assert_eq!(harness.advance(LEASE), "");
    }

    #[test]
    fn stopped_writer_is_not_reported_during_a_drain() {
        let mut harness = Harness::new(Some(false));
        assert_eq!(harness.after(LeaderInput::Drain), "");
        let gone = StoreError::Crashed("the writer has stopped".into());
        assert_eq!(harness.after(LeaderInput::JobFailed(LeaderJob::LeaderHeartbeat, gone)), "");
    }

    #[test]
    fn repeated_publisher_crashes_stop_the_relay() {
        let mut harness = Harness::new(Some(false));
        let mut crash = |after: Duration| {
            harness.advance(after);
            harness.after(LeaderInput::PublisherCrashed { publisher: 0, reason: String::new() })
        };
        assert_eq!(crash(SECOND), "crash 1, rescue, start 0");
        // The first crash has left the restart window.
        assert_eq!(crash(limits::RESTART_WINDOW * 2), "crash 1, rescue, start 0");
        for crashes in 2..=limits::RESTARTS {
            assert_eq!(crash(SECOND), format!("crash {crashes}, rescue, start 0"));
        }
        assert_eq!(crash(SECOND), format!("crash {}, give up", limits::RESTARTS + 1));
    }

    #[test]
    fn new_subject_is_recorded_before_publishers_use_it() {
        let mut harness = Harness::new(Some(false));
        let reconfigure = || LeaderInput::Reconfigure(Arc::new(test_settings("events.v2.{event}")));
        assert_eq!(harness.after(reconfigure()), "note events.v2.{event}, reconfigure");
        assert_eq!(harness.after(reconfigure()), "reconfigure");
        assert_eq!(Harness::new(None).after(reconfigure()), "reconfigure", "a standby records nothing");
    }
}
