//! The leader election state machine, which also decides when publishers start and stop.
//!
//! | Role | Transitions |
//! |---|---|
//! | `Starting` | To `TakingOver` if the lock file is free, otherwise to `Standby`. |
//! | `Standby` | To `TakingOver` if the leader exits or falls silent. The configuration is reloaded first. |
//! | `TakingOver` | To `Leader` when the takeover commits, or to `Standby` if the claim is no longer valid. |
//! | `Leader` | To `TakingOver` when fenced. That attempt shows whether this daemon is still the leader. |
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

use crate::event::Millis;
use crate::limits;
use crate::outbox::lease::Epoch;
use crate::outbox::mark::Mark;
use crate::outbox::owner::{Claim, Handover, Signs};
use crate::outbox::rows::Touched;
use crate::relay::jobs::OwnerJob;
use crate::relay::machine::{Input, Machine};
use crate::relay::rules::{Crew, RelayRules};
use crate::sqlite::error::{Result, StoreError};
use crate::subject::Template;

/// An event or command for the leader election.
#[derive(Debug)]
pub enum OwnerInput {
    /// The first input, and the reply to [`LeaderEffect::TickAfter`] and [`LeaderEffect::ReloadConfig`].
    Tick,
    /// The reply to [`LeaderEffect::Poll`]. `lock` is `Some` if this daemon holds the lock file, and then says whether
    /// the previous holder crashed.
    Seen { lock: Result<Option<bool>>, signs: Result<Signs> },
    /// The reply to [`LeaderJob::StandbyHeartbeat`].
    Announced,
    /// The reply to [`LeaderJob::LeaderHeartbeat`].
    Shown,
    /// The reply to [`LeaderJob::TakeOver`]. It is `None` if the claim was no longer valid.
    Taken(Option<Handover>),
    /// The reply to [`LeaderJob::RecoverLeases`], with the number of rows that the publisher had leased.
    Rescued { epoch: Epoch, publisher: usize, rows: usize },
    /// The reply to [`LeaderJob::ReadModified`].
    Touched { epoch: Epoch, touched: Vec<Touched> },
    /// A job or a publisher of this epoch was fenced.
    Lost(Epoch),
    /// The reply to any job that failed.
    Failed(OwnerJob, StoreError),
    /// A publisher crashed.
    Crashed { publisher: usize, why: String },
    /// Another process committed. `modified` is set if rows that may already have been read were changed.
    Wake { touched: bool },
    /// The current outbox generation. If it shows a restore, the publishers are stopped immediately, because they would
    /// otherwise keep sending buffered events until their next database operation.
    Marked(Mark),
    /// Applies new settings.
    Adopt(Arc<RelayRules>),
    /// Pauses or resumes publishing.
    Pause(bool),
    /// The process is shutting down. Publishers that stop from now on are not restarted.
    Quiesce,
}

/// An operation for the caller to perform.
#[derive(Debug)]
pub enum OwnerEffect {
    /// Reply with [`LeaderInput::Tick`] after this delay.
    Wait(Duration),
    /// Try to acquire the lock file unless it is already held, and read the heartbeats. No lease lasts longer than
    /// `max_lease`. Reply with [`LeaderInput::Polled`].
    Look { longest: Millis },
    /// Run the job in a write transaction after this delay. Reply with its result or [`LeaderInput::JobFailed`].
    Write(OwnerJob, Duration),
    /// Reload the configuration. Reply with [`LeaderInput::Tick`], whether or not that succeeds.
    Refresh,
    /// Another daemon is the leader. `lost_epoch` is set if it took over from this one, which must then release the
    /// lock file.
    StandBy { lost: Option<Epoch> },
    /// This daemon is the leader, and its publishers are about to start.
    ///
    /// They must not send until the database has been compared with the stream, because it may have been restored at
    /// any time up to now. The outbox generation detects later restores.
    Relay { epoch: Epoch, claim: Claim },
    /// Start a publisher. If it replaces one that crashed, `recovered_rows` is the number of rows that one had leased.
    Start { publisher: usize, epoch: Epoch, machine: Box<Machine>, rescued: Option<usize> },
    /// Forward an input to the publisher with this index, if it is running.
    Tell(usize, Input),
    /// Stop all publishers, because their state is no longer valid.
    Dismiss,
    /// Report that a publisher crashed. `crashes` is the count within [`limits::RESTART_WINDOW`].
    Crashed { publisher: usize, why: String, crashes: usize },
    /// Publishers keep crashing. Exit with this reason.
    GiveUp(String),
    /// Record the new subject template and stream name in the database before performing any further effect.
    Note(Arc<RelayRules>),
    /// Report a failed operation that will be retried.
    Trouble(&'static str, StoreError),
}

/// How often a daemon without the lock file tries to acquire it.
const LOCK_POLL: Duration = Duration::from_millis(100);
/// How long a replaced leader leaves the lock file alone, so that the new leader can acquire it.
const COURTESY: Duration = Duration::from_secs(1);

/// One daemon's part in the leader election for a database.
#[derive(Debug)]
pub struct Owner {
    crew: Crew,
    rules: Arc<RelayRules>,
    paused: bool,
    role: Role,
    /// The times of publisher crashes within [`limits::RESTART_WINDOW`].
    crashes: Vec<Instant>,
    /// The effects of the current step.
    effects: Vec<OwnerEffect>,
}

#[derive(Debug)]
enum Role {
    /// The lock file has not been tried yet.
    Starting,
    /// Another daemon is the leader.
    Standby(Standby),
    /// The takeover is being written.
    Taking(Claim),
    /// This daemon is the leader.
    Active(Active),
    /// The process is shutting down.
    Quiescing,
}

#[derive(Debug)]
struct Standby {
    /// The time from which the leader's silence is measured. The standby does nothing before it.
    from: Instant,
    /// When this daemon last wrote a heartbeat successfully.
    announced: Option<Instant>,
    /// The leader's last heartbeat.
    sign: Option<Millis>,
    /// Whether to reload before taking over. The configuration may have changed, and the next poll result may be from
    /// before this daemon became a standby.
    is_stale: bool,
}

impl Standby {
    fn new(silent_since: Instant) -> Self {
        Self { from: silent_since, announced: None, sign: None, is_stale: true }
    }

    /// Records a successful heartbeat of this standby.
    ///
    /// A long gap since the previous one means that writes were blocked or this process was frozen. The leader's
    /// silence then proves nothing, so the measurement restarts.
    fn announce(&mut self, lease: Duration, now: Instant) {
        if self.announced.replace(now).is_none_or(|previous| now - previous > lease / 2) {
            self.from = now;
        }
    }

    /// Returns a claim if the leader, which still holds the lock file, has been silent for long enough.
    fn claim(&mut self, heartbeats: Signs, lease: Duration, now: Instant) -> Option<Claim> {
        if std::mem::replace(&mut self.sign, heartbeats.owner) != heartbeats.owner {
            (self.from, self.is_stale) = (self.from.max(now), true);
        }
        let silence = now - self.from;
        // A frozen leader that resumes keeps sending buffered events until its leases expire.
        let has_timed_out = silence > lease && !heartbeats.is_leased;
        has_timed_out.then(|| Claim::Silence { sign: heartbeats.owner, silence, until: now + lease / 4 })
    }
}

#[derive(Debug)]
struct Active {
    epoch: Epoch,
    /// The outbox generation at the time of the takeover.
    outbox: Mark,
    /// Whether this daemon holds the lock file. A frozen predecessor keeps it until it resumes.
    has_lock: bool,
    /// The last standby heartbeat read. The outer `Option` is `None` before the first poll.
    sign: Option<Option<Millis>>,
    /// A standby is assumed to be present until this time.
    watched_until: Instant,
}

impl Active {
    /// Returns whether a standby is waiting for heartbeats. A value that predates the first poll may be from a standby
    /// that is gone, so only changes count.
    fn is_watched(&mut self, heartbeat: Option<Millis>, lease: Duration, now: Instant) -> bool {
        if self.sign.replace(heartbeat).is_some_and(|last| last != heartbeat) {
            self.watched_until = now + lease * 2;
        }
        now < self.watched_until
    }
}

impl Owner {
    pub fn new(partitioning: Crew, settings: Arc<RelayRules>, paused: bool) -> Self {
        Self {
            crew: partitioning,
            rules: settings,
            paused,
            role: Role::Starting,
            crashes: Vec::new(),
            effects: Vec::new(),
        }
    }

    /// Handles one input and returns the resulting effects. `now` is monotonic time.
    pub fn step(&mut self, input: OwnerInput, now: Instant) -> Vec<OwnerEffect> {
        let current = if let Role::Active(active) = &self.role { Some(active.epoch) } else { None };
        match input {
            OwnerInput::Tick => self.tick(now),
            OwnerInput::Seen { lock, signs: heartbeats } => self.on_seen(lock, heartbeats, now),
            OwnerInput::Announced => {
                if let Role::Standby(standby) = &mut self.role {
                    standby.announce(self.rules.lease, now);
                }
                self.wait();
            }
            OwnerInput::Shown => self.wait(),
            OwnerInput::Taken(handover) => self.on_taken(handover, now),
            // Ignore replies from an earlier epoch.
            OwnerInput::Rescued { epoch, .. } | OwnerInput::Touched { epoch, .. } | OwnerInput::Lost(epoch)
                if current != Some(epoch) => {}
            OwnerInput::Rescued { publisher, rows, .. } => self.start(publisher, Some(rows)),
            OwnerInput::Touched { epoch, touched: modified } => self.on_touched(epoch, modified),
            OwnerInput::Lost(epoch) => self.take(Claim::Back(epoch)),
            OwnerInput::Failed(job, error) => self.on_failed(job, error),
            OwnerInput::Crashed { publisher, why: reason } => self.on_crashed(publisher, reason, now),
            OwnerInput::Wake { touched: modified } => {
                self.tell_all(|| Input::Wake);
                if modified && let Some(epoch) = current {
                    self.write(OwnerJob::ReadTouched(epoch, 0));
                }
            }
            OwnerInput::Marked(observed) => match self.role {
                Role::Active(Active { epoch, outbox: outbox_generation, .. })
                    if outbox_generation.is_outdated_by(observed) =>
                {
                    self.take(Claim::Back(epoch))
                }
                _ => {}
            },
            OwnerInput::Adopt(settings) => self.adopt(settings),
            OwnerInput::Pause(paused) => {
                self.paused = paused;
                self.tell_all(|| Input::Pause(paused));
            }
            OwnerInput::Quiesce => self.role = Role::Quiescing,
        }
        std::mem::take(&mut self.effects)
    }

    /// Starts the next heartbeat or poll.
    fn tick(&mut self, now: Instant) {
        let (lease, max_lease) = (self.rules.lease, self.rules.lease_millis());
        match &self.role {
            Role::Standby(standby) if now < standby.from => self.wait(),
            Role::Standby(standby) if standby.announced.is_none_or(|at| now - at > lease / 4) => {
                self.write(OwnerJob::Announce);
            }
            Role::Starting | Role::Standby(_) | Role::Active(_) => self.push(OwnerEffect::Look { longest: max_lease }),
            Role::Taking(_) | Role::Quiescing => self.wait(),
        }
    }

    /// Decides whether to take over, stand by or send a heartbeat.
    fn on_seen(&mut self, lock: Result<Option<bool>>, heartbeats: Result<Signs>, now: Instant) {
        let lease = self.rules.lease;
        let mut claim = None;
        match (&mut self.role, lock) {
            (Role::Active(active), lock) => {
                active.has_lock = matches!(lock, Ok(Some(_)));
                if heartbeats.is_ok_and(|heartbeats| active.is_watched(heartbeats.standby, lease, now)) {
                    return self.write(OwnerJob::ShowLife);
                }
            }
            (Role::Taking(_) | Role::Quiescing, _) => {}
            (_, Err(error)) => self.push(OwnerEffect::Trouble("cannot acquire the leader lock file", error)),
            (_, Ok(Some(crashed))) => claim = Some(Claim::Lock { crashed }),
            (Role::Starting, Ok(None)) => self.stand_by(now, None),
            (Role::Standby(standby), Ok(None)) => {
                claim = heartbeats.ok().and_then(|heartbeats| standby.claim(heartbeats, lease, now));
            }
        }
        if let Some(claim) = claim {
            if let Role::Standby(standby) = &mut self.role
                && std::mem::take(&mut standby.is_stale)
            {
                // The reload may outlast the validity of this poll, so the next poll decides.
                return self.push(OwnerEffect::Refresh);
            }
            self.take(claim);
        }
        self.wait();
    }

    /// Schedules the next tick. A leader that holds the lock file polls less often.
    fn wait(&mut self) {
        let is_stable_leader = matches!(self.role, Role::Active(Active { has_lock: true, .. }));
        let leader_interval = (self.rules.lease / 3).clamp(LOCK_POLL, Duration::from_secs(10));
        self.push(OwnerEffect::Wait(if is_stable_leader { leader_interval } else { LOCK_POLL }));
    }

    fn take(&mut self, claim: Claim) {
        if !matches!(self.role, Role::Starting) {
            self.push(OwnerEffect::Dismiss);
        }
        self.role = Role::Taking(claim);
        self.write(OwnerJob::TakeOver(claim, self.rules.clone()));
    }

    fn stand_by(&mut self, silent_since: Instant, lost_epoch: Option<Epoch>) {
        self.role = Role::Standby(Standby::new(silent_since));
        self.push(OwnerEffect::StandBy { lost: lost_epoch });
    }

    fn on_taken(&mut self, handover: Option<Handover>, now: Instant) {
        match (&self.role, handover) {
            (&Role::Taking(claim), Some(Handover { epoch, outbox: outbox_generation, templates })) => {
                let used = templates.iter().filter_map(|template| Template::parse(template).ok());
                Arc::make_mut(&mut self.rules).remember(used);
                self.role = Role::Active(Active {
                    epoch,
                    outbox: outbox_generation,
                    has_lock: false,
                    sign: None,
                    watched_until: now,
                });
                self.push(OwnerEffect::Relay { epoch, claim });
                (0..self.crew.publishers).for_each(|publisher| self.start(publisher, None));
            }
            (Role::Taking(Claim::Back(lost_epoch)), None) => self.stand_by(now + COURTESY, Some(*lost_epoch)),
            (Role::Taking(_), None) => self.role = Role::Standby(Standby::new(now)),
            _ => {}
        }
    }

    fn start(&mut self, publisher: usize, recovered_rows: Option<usize>) {
        let Role::Active(Active { epoch, outbox: outbox_generation, .. }) = self.role else { return };
        let machine =
            Box::new(Machine::new(publisher, self.crew, epoch, outbox_generation, self.rules.clone(), self.paused));
        self.push(OwnerEffect::Start { publisher, epoch, machine, rescued: recovered_rows });
    }

    fn on_crashed(&mut self, publisher: usize, reason: String, now: Instant) {
        let Role::Active(Active { epoch, .. }) = self.role else { return };
        self.crashes.retain(|at| now - *at <= limits::RESTART_WINDOW);
        self.crashes.push(now);
        let crashes = self.crashes.len();
        let message = format!("publishers crashed {crashes} times within a minute, most recently with: {reason}");
        self.push(OwnerEffect::Crashed { publisher, why: reason, crashes });
        self.push(if crashes > limits::RESTARTS {
            OwnerEffect::GiveUp(message)
        } else {
            OwnerEffect::Write(OwnerJob::Rescue(epoch, publisher), Duration::from_millis(50 << crashes))
        });
    }

    /// Notifies the publishers of modified aggregates.
    ///
    /// The entries are deleted only afterwards, so that a read in between still reveals the modification.
    fn on_touched(&mut self, epoch: Epoch, modified: Vec<Touched>) {
        let Some(last_id) = modified.last().map(|last| last.id) else { return };
        let keys: Vec<_> = modified.into_iter().map(|modified| modified.key).collect();
        self.tell_all(|| Input::Touched(keys.clone()));
        self.write(OwnerJob::ReadTouched(epoch, last_id));
    }

    /// Retries a failed job until it succeeds. A standby heartbeat that is delayed too long restarts the silence
    /// measurement.
    fn on_failed(&mut self, job: OwnerJob, error: StoreError) {
        if error.is_fatal() || matches!(self.role, Role::Quiescing) {
            // The daemon is stopping, and the next leader will do the work.
            return;
        }
        // The writer itself reports a database that cannot be written.
        if !error.is_outage() {
            self.push(OwnerEffect::Trouble("the relay cannot write to the database; retrying", error));
        }
        self.push(OwnerEffect::Write(job, limits::PROBE));
    }

    fn adopt(&mut self, settings: Arc<RelayRules>) {
        let previous = std::mem::replace(&mut self.rules, settings);
        let used = std::iter::once(&previous.template).chain(&previous.formerly);
        Arc::make_mut(&mut self.rules).remember(used.cloned());
        let is_leader = matches!(self.role, Role::Taking(_) | Role::Active(_));
        let settings = self.rules.clone();
        if is_leader && (&previous.template, &previous.stream) != (&settings.template, &settings.stream) {
            self.push(OwnerEffect::Note(settings.clone()));
        }
        self.tell_all(|| Input::Adopt(settings.clone()));
    }

    fn push(&mut self, effect: OwnerEffect) {
        self.effects.push(effect);
    }

    fn write(&mut self, job: OwnerJob) {
        self.push(OwnerEffect::Write(job, Duration::ZERO));
    }

    fn tell_all(&mut self, input: impl Fn() -> Input) {
        self.effects.extend((0..self.crew.publishers).map(|publisher| OwnerEffect::Tell(publisher, input())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::relay::rules::tests::rules;

    const LEASE: Duration = Duration::from_secs(30);
    const SECOND: Duration = Duration::from_secs(1);

    /// Simulates the environment of one daemon and replies to its effects immediately.
    struct Harness {
        owner: Owner,
        started_at: Instant,
        now: Instant,
        /// The delay until the next tick.
        due: Option<Duration>,
        /// The result of trying the lock file.
        lock: Option<bool>,
        signs: Signs,
        /// Whether other daemons write a heartbeat every second.
        others_alive: bool,
        /// `Some` while another process holds the write lock, with the jobs that wait for it.
        waiting: Option<Vec<OwnerJob>>,
        /// The epoch of the next takeover, or `None` to reject its claim.
        epoch: Option<Epoch>,
        log: Vec<String>,
    }

    impl Harness {
        fn new(lock: Option<bool>) -> Self {
            let started_at = Instant::now();
            let mut harness = Self {
                owner: Owner::new(Crew { publishers: 1, batches: 1 }, Arc::new(rules("events.{event}")), false),
                started_at,
                now: started_at,
                due: Some(Duration::ZERO),
                lock,
                signs: Signs::default(),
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

        fn step(&mut self, input: OwnerInput) {
            for effect in self.owner.step(input, self.now) {
                let text = match effect {
                    OwnerEffect::Wait(delay) => {
                        assert_eq!(self.due.replace(delay), None, "only one tick is pending at a time");
                        continue;
                    }
                    OwnerEffect::Look { .. } => {
                        self.step(OwnerInput::Seen { lock: Ok(self.lock), signs: Ok(self.signs) });
                        continue;
                    }
                    OwnerEffect::Write(job, _) => {
                        match &mut self.waiting {
                            Some(waiting) => waiting.push(job),
                            None => self.write(&job),
                        }
                        continue;
                    }
                    OwnerEffect::Refresh => {
                        self.log.push("refresh".into());
                        self.step(OwnerInput::Tick);
                        continue;
                    }
                    OwnerEffect::StandBy { lost: None } => "stand by".into(),
                    OwnerEffect::StandBy { lost: Some(epoch) } => format!("displaced from {epoch}"),
                    OwnerEffect::Relay { epoch, .. } => format!("relay {epoch}"),
                    OwnerEffect::Start { publisher, .. } => format!("start {publisher}"),
                    OwnerEffect::Dismiss => "dismiss".into(),
                    OwnerEffect::Tell(_, Input::Adopt(_)) => "reconfigure".into(),
                    OwnerEffect::Tell(_, input) => format!("send {input:?}"),
                    OwnerEffect::Crashed { crashes, .. } => format!("crash {crashes}"),
                    OwnerEffect::GiveUp(_) => "give up".into(),
                    OwnerEffect::Note(settings) => format!("note {}", settings.template),
                    OwnerEffect::Trouble(_, error) => panic!("{error}"),
                };
                self.log.push(text);
            }
        }

        fn write(&mut self, job: &OwnerJob) {
            let (text, reply) = match *job {
                OwnerJob::Announce => return self.step(OwnerInput::Announced),
                OwnerJob::ShowLife => ("show life", OwnerInput::Shown),
                OwnerJob::TakeOver(claim, _) => {
                    let text = match claim {
                        Claim::Lock { .. } => "take by lock",
                        Claim::Silence { .. } => "take by silence",
                        Claim::Back(_) => "take back",
                    };
                    let taken = |epoch| Handover { epoch, outbox: Mark::default(), templates: Vec::new() };
                    (text, OwnerInput::Taken(self.epoch.map(taken)))
                }
                OwnerJob::Rescue(epoch, publisher) => ("rescue", OwnerInput::Rescued { epoch, publisher, rows: 1 }),
                OwnerJob::ReadTouched(epoch, _) => ("read", OwnerInput::Touched { epoch, touched: Vec::new() }),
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
                    (self.signs.owner, self.signs.standby) = (heartbeat, heartbeat);
                }
                self.step(OwnerInput::Tick);
            }
            // Subtract the elapsed time from the pending tick.
            self.due = self.due.map(|due| due - (end - self.now));
            self.now = end;
            std::mem::take(&mut self.log).join(", ")
        }

        fn after(&mut self, input: OwnerInput) -> String {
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
        assert_eq!(harness.advance(LOCK_POLL), "refresh, dismiss, take by lock, relay 1, start 0");
    }

    #[test]
    fn restore_stops_publishers_immediately() {
        let [older, taken, newer] = crate::outbox::mark::tests::of_three_schemas();
        let mut harness = Harness::new(Some(false));
        let Role::Active(active) = &mut harness.owner.role else { panic!("expected to be the leader") };
        (active.outbox, harness.epoch) = (taken, Some(2));
        assert_eq!(harness.after(OwnerInput::Marked(older)), "", "the generation predates the takeover");
        assert_eq!(harness.after(OwnerInput::Marked(taken)), "");
        assert_eq!(harness.after(OwnerInput::Marked(newer)), "dismiss, take back, relay 2, start 0");
        assert_eq!(Harness::new(None).after(OwnerInput::Marked(newer)), "", "a standby has no publishers to stop");
    }

    #[test]
    fn frozen_leader_is_replaced_after_its_leases_expire() {
        let mut harness = Harness::new(None);
        harness.others_alive = true;
        assert_eq!(harness.advance(LEASE * 3), "");
        (harness.others_alive, harness.signs.is_leased) = (false, true);
        assert_eq!(harness.advance(LEASE * 3), "");
        harness.signs.is_leased = false;
        assert_eq!(harness.advance(LOCK_POLL), "refresh, dismiss, take by silence, relay 1, start 0");
        // The frozen leader keeps the lock file until it resumes.
        harness.advance(LEASE);
        assert!(harness.due <= Some(LOCK_POLL));
        harness.lock = Some(true);
        harness.advance(LOCK_POLL);
        assert!(harness.due > Some(LOCK_POLL), "{:?}", harness.due);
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
        assert_eq!(harness.advance(LOCK_POLL * 2), "refresh, dismiss, take by silence, relay 1, start 0");
    }

    #[test]
    fn silence_is_measured_by_heartbeat_changes_not_values() {
        let start = Instant::now();
        let mut standby = Standby::new(start);
        let mut claim = |heartbeat, after| {
            let heartbeats = Signs { owner: Some(heartbeat), ..Signs::default() };
            standby.claim(heartbeats, LEASE, start + SECOND * after).is_some()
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
        assert_eq!(harness.after(OwnerInput::Lost(1)), "dismiss, take back, displaced from 1");
        harness.epoch = Some(3);
        // An earlier poll still reports that this daemon holds the lock.
        harness.due = None;
        let seen = OwnerInput::Seen { lock: Ok(Some(false)), signs: Ok(Signs::default()) };
        assert_eq!(harness.after(seen), "refresh");
        assert_eq!(harness.advance(COURTESY - LOCK_POLL), "");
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
        assert_eq!(harness.after(OwnerInput::Crashed { publisher: 0, why: String::new() }), "crash 1");
        assert_eq!(harness.after(OwnerInput::Lost(1)), "dismiss");
        assert_eq!(harness.after(OwnerInput::Lost(1)), "", "a second publisher was fenced");
        assert_eq!(harness.unlock(), "rescue, take back, relay 2, start 0");
        assert_eq!(harness.after(OwnerInput::Lost(1)), "");
    }

    #[test]
    fn drain_during_takeover_starts_no_publishers() {
        let mut harness = Harness::new(None);
        harness.advance(SECOND);
        (harness.lock, harness.waiting) = (Some(true), Some(Vec::new()));
        assert_eq!(harness.advance(SECOND), "refresh, dismiss");
        assert_eq!(harness.after(OwnerInput::Quiesce), "");
        assert_eq!(harness.unlock(), "take by lock");
        assert_eq!(harness.advance(LEASE), "");
    }

    #[test]
    fn stopped_writer_is_not_reported_during_a_drain() {
        let mut harness = Harness::new(Some(false));
        assert_eq!(harness.after(OwnerInput::Quiesce), "");
        let gone = StoreError::Crashed("the writer has stopped".into());
        assert_eq!(harness.after(OwnerInput::Failed(OwnerJob::ShowLife, gone)), "");
    }

    #[test]
    fn repeated_publisher_crashes_stop_the_relay() {
        let mut harness = Harness::new(Some(false));
        let mut crash = |after: Duration| {
            harness.advance(after);
            harness.after(OwnerInput::Crashed { publisher: 0, why: String::new() })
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
        let reconfigure = || OwnerInput::Adopt(Arc::new(rules("events.v2.{event}")));
        assert_eq!(harness.after(reconfigure()), "note events.v2.{event}, reconfigure");
        assert_eq!(harness.after(reconfigure()), "reconfigure");
        assert_eq!(Harness::new(None).after(reconfigure()), "reconfigure", "a standby records nothing");
    }
}
