//! Simulated daemons: their lifecycle, and the execution of the effects that their state machines emit.
//!
//! Like the real actors, this code only performs effects and leaves all decisions to the state machines.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use outboxd_core::backoff::{Backoff, Jitter};
use outboxd_core::event::Millis;
use outboxd_core::message::Format;
use outboxd_core::outbox::lease::{Epoch, Fenced};
use outboxd_core::outbox::mark::Mark;
use outboxd_core::outbox::owner::{self, Claim};
use outboxd_core::outbox::{pause, rows};
use outboxd_core::relay::decide::RetryRules;
use outboxd_core::relay::jobs::{
    JoinJob, LeaseJob, OwnerJob, ReadJob, ReleaseJob, RenewJob, SettleJob, TakeJob, TakenSet,
};
use outboxd_core::relay::machine::{Effect, Facts, Input, Machine};
use outboxd_core::relay::owner::{Owner, OwnerEffect, OwnerInput};
use outboxd_core::relay::rules::{Crew, RelayRules};
use outboxd_core::sqlite::error::{Result, Step, StoreError};
use outboxd_core::subject::Template;

use super::database::SOURCE;
use super::link::Connection;
use super::plan::{Kind, Moment, Pace, Plan};
use super::plants::{self, Plant};
use super::words;
use super::world::{Event, World, line};

/// A simulated daemon process.
pub(crate) struct Daemon {
    pub(crate) is_alive: bool,
    pub(crate) frozen_until: Option<Millis>,
    owner: Owner,
    /// `Some` if this daemon holds the leader lock, with whether the previous holder crashed. Another daemon can take
    /// the lock once this one has exited.
    lock: Option<bool>,
    has_crashed: bool,
    /// Whether the daemon has seen that publishing is paused.
    is_paused: bool,
    pub(crate) publishers: Vec<Publisher>,
    pub(crate) last_ack: Millis,
    pub(crate) connection: Connection,
    /// Replaced connections that are still finishing their in-flight requests.
    pub(crate) leaving: Vec<Connection>,
    /// Set if the database may be older than the stream. Nothing is published until the two are reconciled.
    pub(crate) must_compare: Option<Epoch>,
    /// The writer's queue.
    jobs: VecDeque<Asked>,
}

/// A publisher of a daemon. A restarted publisher has the same index but a new incarnation number.
pub(crate) struct Publisher {
    index: usize,
    pub(crate) life: u64,
    epoch: Epoch,
    machine: Machine,
    /// The next timer, on the monotonic clock.
    alarm: Option<Millis>,
    is_drained: bool,
}

/// A job for the writer, and who submitted it. All jobs of a daemon share one queue.
pub(crate) enum Asked {
    Owner(Box<OwnerJob>),
    Publisher { life: u64, job: Job },
}

/// A publisher's job for a reader connection.
#[derive(Debug)]
pub(crate) enum Reading {
    Read(ReadJob),
    Join(JoinJob),
}

/// A publisher's job for the writer.
pub(crate) enum Job {
    Take(TakeJob),
    Lease(LeaseJob),
    Renew(RenewJob),
    Settle(SettleJob),
    Release(ReleaseJob),
    Identify(i64),
}

/// The contents of the configuration file that every daemon reads.
#[derive(Clone, Debug)]
pub(crate) struct Configuration {
    pub(crate) subject: usize,
    pub(crate) format: Format,
    pub(crate) hold: bool,
    pub(crate) pace: Pace,
    publishers: usize,
    lease: Millis,
    ack_wait: Millis,
}

/// Subject templates that the stream covers.
const SUBJECTS: [&str; 3] = ["events.{aggregate_id}", "events.v2.{aggregate_id}", "events.{event}.{aggregate_id}"];

impl Configuration {
    pub(crate) fn new(plan: &Plan) -> Self {
        let Plan { publishers, lease, ack_wait, hold, pace: rate_settings, .. } = *plan;
        Self { subject: 0, format: Format::Envelope, hold, pace: rate_settings, publishers, lease, ack_wait }
    }

    pub(crate) fn next_subject(&mut self) {
        self.subject = (self.subject + 1) % SUBJECTS.len();
    }

    fn rules(&self, stream: &str) -> RelayRules {
        let millis = |millis: Millis| Duration::from_millis(millis.unsigned_abs());
        RelayRules {
            barrier: true,
            source: SOURCE.into(),
            stream: stream.into(),
            template: Template::parse(SUBJECTS[self.subject]).expect("a template"),
            formerly: Vec::new(),
            format: self.format,
            ordered: true,
            hold: self.hold,
            batch: 64,
            batch_bytes: 1 << 20,
            linger: millis(self.pace.linger),
            max_rate: self.pace.max_rate,
            lease: millis(self.lease),
            ack_wait: millis(self.ack_wait),
            retry: RetryRules {
                backoff: Backoff::new(millis(100), 2.0, millis(10_000), Jitter::Full).expect("a backoff"),
                max_attempts: 3,
                min_failing_for: millis(1_000),
            },
        }
    }
}

impl World {
    /// Starts a daemon unless two are already running. The second one becomes a standby.
    pub(crate) fn start(&mut self) {
        if self.daemons.iter().filter(|daemon| daemon.is_alive).count() > 1 {
            return;
        }
        let is_paused = pause::read(self.database.conn()).expect("a pause").is_some();
        let is_paused = is_paused && self.plant != Some(Plant::LeasesInPause);
        let publishers = Crew::new(self.configuration.publishers);
        self.daemons.push(Daemon {
            is_alive: true,
            frozen_until: None,
            owner: Owner::new(publishers, Arc::new(self.configuration.rules(self.stream.name)), is_paused),
            lock: None,
            has_crashed: false,
            is_paused,
            publishers: Vec::new(),
            last_ack: 0,
            connection: Connection::none(self.instant()),
            leaving: Vec::new(),
            must_compare: None,
            jobs: VecDeque::new(),
        });
        let daemon = self.daemons.len() - 1;
        let delay = self.chance.within(1, 20);
        self.after(delay, Event::Connect { daemon });
        self.own(daemon, OwnerInput::Tick);
    }

    /// Feeds an input to the leader election state machine and performs its effects.
    pub(crate) fn own(&mut self, daemon: usize, input: OwnerInput) {
        let now = self.instant();
        for effect in self.daemons[daemon].owner.step(input, now) {
            self.perform_own(daemon, effect);
        }
    }

    fn own_later(&mut self, daemon: usize, delay: Millis, input: OwnerInput) {
        self.after(delay, Event::Own { daemon, input: Box::new(input) });
    }

    fn perform_own(&mut self, daemon: usize, effect: OwnerEffect) {
        match effect {
            OwnerEffect::Wait(delay) => self.own_later(daemon, millis(delay), OwnerInput::Tick),
            OwnerEffect::Look { longest } => {
                let signs = owner::read_signs(self.database.conn(), self.wall(), longest);
                let (lock, delay) = (Ok(self.lock(daemon)), self.chance.within(0, 3));
                self.own_later(daemon, delay, OwnerInput::Seen { lock, signs });
            }
            OwnerEffect::Write(job, delay) => {
                let delay = millis(delay) + self.chance.within(0, 5);
                self.after(delay, Event::OwnerWrites { daemon, job: Box::new(job) });
            }
            OwnerEffect::Refresh => {
                self.after(10, Event::Refreshed { daemon });
            }
            OwnerEffect::StandBy { lost } => {
                self.note(|| format!("daemon {daemon} is on standby, lost epoch {lost:?}"));
                self.daemons[daemon].lock = None;
            }
            OwnerEffect::Relay { epoch, claim } => {
                self.note(|| {
                    let reason = match claim {
                        Claim::Lock { crashed: false } => "it has the lock",
                        Claim::Lock { crashed: true } => "it has the lock of a crashed leader",
                        Claim::Silence { .. } => "the leader's heartbeat stopped",
                        Claim::Back(_) => "no other daemon has taken over",
                    };
                    format!("daemon {daemon} is the leader with epoch {epoch}: {reason}")
                });
                self.doubt_database(daemon, epoch);
            }
            OwnerEffect::Start { publisher: index, epoch, machine, .. } => {
                self.lives += 1;
                let (incarnation, machine) = (self.lives, *machine);
                let publisher = Publisher { index, life: incarnation, epoch, machine, alarm: None, is_drained: false };
                self.daemons[daemon].publishers.push(publisher);
                self.hear(daemon, incarnation, 0, Input::Wake);
            }
            OwnerEffect::Tell(index, input) => {
                let publisher = self.daemons[daemon].publishers.iter().find(|publisher| publisher.index == index);
                if let Some(incarnation) = publisher.map(|publisher| publisher.life) {
                    self.hear(daemon, incarnation, 0, input);
                }
            }
            OwnerEffect::Dismiss => self.daemons[daemon].publishers.clear(),
            OwnerEffect::Note(settings) => {
                self.database.write(|tx| owner::note(tx, &settings)).expect("the subject is recorded");
                self.synced();
            }
            OwnerEffect::Crashed { .. } | OwnerEffect::Trouble(..) => {}
            OwnerEffect::GiveUp(_) => self.crash(daemon),
        }
    }

    /// Tries to take the leader lock, and returns whether the previous holder crashed. Like the real file lock, it is
    /// released when its holder exits.
    fn lock(&mut self, daemon: usize) -> Option<bool> {
        let others = self.daemons.iter_mut().enumerate().filter(|(index, _)| *index != daemon);
        let mut crashed = true;
        for (_, holder) in others.filter(|(_, other)| other.lock.is_some()) {
            if holder.is_alive {
                return None;
            }
            (holder.lock, crashed) = (None, holder.has_crashed);
        }
        Some(*self.daemons[daemon].lock.get_or_insert(crashed))
    }

    /// Runs a job of the leader election state machine on the writer.
    fn write_own(&mut self, daemon: usize, job: Box<OwnerJob>) {
        let (now, system_time, bug) = (self.instant(), self.wall(), self.plant);
        let result = if self.troubles.disk_is_full {
            full()
        } else {
            self.database.write(|tx| {
                let leases = plants::keep_leases(tx, bug)?;
                // The daemon's index replaces the random number, so two daemons never collide. In reality they do once
                // in a million.
                let result = plants::forge_own(&job, bug).run(tx, now, system_time, daemon as u32)?;
                if matches!(result, OwnerInput::Taken(Some(_))) {
                    plants::suspect_everybody(tx, bug)?;
                    plants::put_back(tx, leases)?;
                }
                Ok(result)
            })
        };
        let delay = self.chance.within(0, 3);
        self.own_later(daemon, delay, result.unwrap_or_else(|error| OwnerInput::Failed(*job, error)));
    }

    /// Applies the configuration that the daemon has reread, in order with other reloads.
    pub(crate) fn refreshed(&mut self, daemon: usize) {
        self.own(daemon, OwnerInput::Adopt(Arc::new(self.configuration.rules(self.stream.name))));
        self.own(daemon, OwnerInput::Tick);
    }

    /// Crashes one publisher while its daemon keeps running.
    pub(crate) fn crash_publisher(&mut self, daemon: usize, incarnation: u64) {
        let publishers = &mut self.daemons[daemon].publishers;
        if let Some(at) = publishers.iter().position(|publisher| publisher.life == incarnation) {
            let publisher = publishers.remove(at).index;
            self.own(daemon, OwnerInput::Crashed { publisher, why: "a bug".into() });
        }
    }

    /// Starts a graceful shutdown, in which the publishers release their leases.
    pub(crate) fn stop(&mut self, daemon: usize) {
        if !self.daemons[daemon].is_alive {
            return;
        }
        self.own(daemon, OwnerInput::Quiesce);
        self.tell_all(daemon, || Input::Drain);
        self.after(10_000, Event::Grace { daemon });
    }

    /// Terminates the daemon and schedules its restart.
    pub(crate) fn end(&mut self, daemon: usize) {
        self.note(|| format!("daemon {daemon} exits"));
        let Daemon { is_alive, publishers, jobs, .. } = &mut self.daemons[daemon];
        publishers.clear();
        jobs.clear();
        if std::mem::take(is_alive) {
            let delay = self.chance.within(1, 3_000);
            self.after(delay, Event::Start);
        }
    }

    pub(crate) fn crash(&mut self, daemon: usize) {
        self.daemons[daemon].has_crashed |= self.daemons[daemon].is_alive;
        self.end(daemon);
    }

    /// Handles a commit of another process, which may have added rows, modified rows that were already read, or paused
    /// publishing.
    pub(crate) fn notice(&mut self, daemon: usize) {
        let touched = rows::last_touched(self.database.conn()).expect("the modified rows") > 0;
        let is_paused = pause::read(self.database.conn()).expect("a pause").is_some();
        if std::mem::replace(&mut self.daemons[daemon].is_paused, is_paused) != is_paused {
            self.own(daemon, OwnerInput::Pause(is_paused));
        }
        if self.plant != Some(Plant::TrustsNumbers) {
            let end = Mark::of(self.database.conn()).expect("the end of the outbox");
            self.own(daemon, OwnerInput::Marked(end));
        }
        self.own(daemon, OwnerInput::Wake { touched });
    }

    pub(crate) fn lives_of(&self, daemon: usize) -> Vec<u64> {
        self.daemons[daemon].publishers.iter().map(|publisher| publisher.life).collect()
    }

    pub(crate) fn tell_all(&mut self, daemon: usize, input: impl Fn() -> Input) {
        for incarnation in self.lives_of(daemon) {
            self.hear(daemon, incarnation, 0, input());
        }
    }

    pub(crate) fn hear(&mut self, daemon: usize, incarnation: u64, delay: Millis, input: Input) {
        let input = Box::new(self.falsify(input));
        self.after(delay, Event::Hear { daemon, life: incarnation, input });
    }

    /// Reconfigures all daemons, like `outboxd reload`.
    pub(crate) fn reload(&mut self) {
        let settings = Arc::new(self.configuration.rules(self.stream.name));
        for daemon in 0..self.daemons.len() {
            if self.daemons[daemon].is_alive {
                self.own(daemon, OwnerInput::Adopt(settings.clone()));
            }
        }
    }

    pub(crate) fn alarm(&mut self, daemon: usize, incarnation: u64) {
        let now = self.now;
        let mut publishers = self.daemons[daemon].publishers.iter_mut();
        if let Some(publisher) =
            publishers.find(|publisher| publisher.life == incarnation && publisher.alarm.is_some_and(|at| at <= now))
        {
            publisher.alarm = None;
            self.step(daemon, incarnation, Input::Tick);
        }
    }

    /// Feeds an input to a publisher's state machine and performs its effects.
    pub(crate) fn step(&mut self, daemon: usize, incarnation: u64, input: Input) {
        let (now, brief) = (self.wall(), self.chance.one_in(4).then_some(16));
        let Self { daemons, chance: rng, effects, trace, .. } = self;
        let Daemon { publishers, connection, last_ack, .. } = &mut daemons[daemon];
        let Some(publisher) = publishers.iter_mut().find(|publisher| publisher.life == incarnation) else { return };
        if let Some(trace) = trace {
            trace.push(line(self.now, &format!("{daemon}.{incarnation} < {}", words::heard(&input))));
        }
        let (link, last_ack) = (&connection.link, *last_ack);
        let facts = Facts { now, steady: self.now, link, last_ack, brief, traced: false };
        publisher.machine.step(input, &facts, &mut || rng.draw(), effects);
        for effect in std::mem::take(&mut self.effects) {
            if !self.lives_of(daemon).contains(&incarnation) {
                return;
            }
            self.perform(daemon, incarnation, self.forge(effect));
        }
    }

    fn perform(&mut self, daemon: usize, incarnation: u64, effect: Effect) {
        if !matches!(effect, Effect::WakeAt(_) | Effect::Tell(_)) {
            self.note(|| format!("{daemon}.{incarnation} > {}", words::done(&effect)));
        }
        let kind = match &effect {
            Effect::Read(_) => Some(Kind::Read),
            Effect::Join(_) => Some(Kind::Join),
            Effect::LookUp { .. } => Some(Kind::LookUp),
            Effect::Ship { .. } => Some(Kind::Ship),
            Effect::LookAtStream => Some(Kind::LookAtStream),
            // Faults for write effects are injected when the writer runs them.
            _ => None,
        };
        if let Some(kind) = kind {
            self.strike(daemon, incarnation, kind, Moment::Before);
            if !self.lives_of(daemon).contains(&incarnation) {
                return;
            }
        }
        let mut submit = |job| self.ask_writer(daemon, Asked::Publisher { life: incarnation, job });
        match effect {
            Effect::Read(job) => self.ask_reader(daemon, incarnation, Reading::Read(job)),
            Effect::Join(job) => self.ask_reader(daemon, incarnation, Reading::Join(job)),
            Effect::Take(job) => submit(Job::Take(job)),
            Effect::Lease(job) => submit(Job::Lease(job)),
            Effect::Renew(job) => submit(Job::Renew(job)),
            Effect::Settle(job) => submit(Job::Settle(job)),
            Effect::Release(job) => submit(Job::Release(job)),
            Effect::Identify(seq) => submit(Job::Identify(seq)),
            Effect::Ship { over: generation, shipments: requests } => {
                self.ship(daemon, incarnation, generation, requests)
            }
            Effect::LookUp { asked, sought: lookups } => self.look_up(daemon, incarnation, asked, lookups),
            Effect::LookAtStream => self.want_look(daemon),
            Effect::Acked(at) => self.daemons[daemon].last_ack = self.daemons[daemon].last_ack.max(at),
            Effect::SetBack(at) => self.daemons[daemon].last_ack = self.daemons[daemon].last_ack.min(at),
            Effect::WakeAt(at) => self.set_alarm(daemon, incarnation, at - self.ahead),
            Effect::Tell(_) => {}
            Effect::Drained => self.drained(daemon, incarnation),
            Effect::Lost => {
                let lost = self.daemons[daemon]
                    .publishers
                    .iter()
                    .find(|publisher| publisher.life == incarnation)
                    .map(|publisher| publisher.epoch);
                lost.into_iter().for_each(|epoch| self.own(daemon, OwnerInput::Lost(epoch)));
            }
        }
        if let Some(kind) = kind {
            self.strike(daemon, incarnation, kind, Moment::After);
        }
    }

    /// Sets the publisher's timer unless an earlier one is already pending.
    fn set_alarm(&mut self, daemon: usize, incarnation: u64, at: Millis) {
        let now = self.now;
        let publisher = self.daemons[daemon].publishers.iter_mut().find(|publisher| publisher.life == incarnation);
        if let Some(publisher) =
            publisher.filter(|publisher| publisher.alarm.is_none_or(|armed| armed <= now || at < armed))
        {
            publisher.alarm = Some(at);
            self.after(at - now, Event::Alarm { daemon, life: incarnation });
        }
    }

    fn drained(&mut self, daemon: usize, incarnation: u64) {
        let publishers = &mut self.daemons[daemon].publishers;
        publishers
            .iter_mut()
            .filter(|publisher| publisher.life == incarnation)
            .for_each(|publisher| publisher.is_drained = true);
        if publishers.iter().all(|publisher| publisher.is_drained) {
            self.end(daemon);
        }
    }

    fn ask_reader(&mut self, daemon: usize, incarnation: u64, job: Reading) {
        let (delay, job) = (self.chance.within(0, 3), Box::new(job));
        self.after(delay, Event::Read { daemon, life: incarnation, job });
    }

    pub(crate) fn read(&mut self, daemon: usize, incarnation: u64, job: &Reading) {
        self.hide_pause(true);
        let result = match job {
            Reading::Read(job) => Input::Read(job.run(self.database.conn())),
            Reading::Join(job) => Input::Taken(job.run(self.database.conn())),
        };
        self.hide_pause(false);
        self.granted(incarnation, &result);
        let delay = self.chance.within(0, 3) + std::mem::take(&mut self.troubles.stale_by);
        self.hear(daemon, incarnation, delay, result);
    }

    pub(crate) fn ask_writer(&mut self, daemon: usize, job: Asked) {
        self.daemons[daemon].jobs.push_back(job);
        let delay = self.chance.within(0, 5);
        self.after(delay, Event::Write { daemon });
    }

    /// Runs the oldest queued job, or waits if another program holds the write lock.
    pub(crate) fn write(&mut self, daemon: usize) {
        if self.troubles.locked_until > self.now {
            return self.after(self.troubles.locked_until - self.now, Event::Write { daemon });
        }
        let (incarnation, job) = match self.daemons[daemon].jobs.pop_front() {
            Some(Asked::Publisher { life: incarnation, job }) => (incarnation, job),
            Some(Asked::Owner(job)) => return self.write_own(daemon, job),
            None => return,
        };
        let kind = match &job {
            Job::Take(_) => Some(Kind::Take),
            Job::Lease(_) => Some(Kind::Lease),
            Job::Renew(_) => Some(Kind::Renew),
            Job::Settle(_) => Some(Kind::Settle),
            Job::Release(_) => Some(Kind::Release),
            Job::Identify(_) => None,
        };
        if let Some(kind) = kind {
            self.strike(daemon, incarnation, kind, Moment::Before);
            let Daemon { is_alive, frozen_until, .. } = &self.daemons[daemon];
            if !is_alive {
                return;
            }
            if frozen_until.is_some_and(|until| until > self.now) || self.troubles.locked_until > self.now {
                self.daemons[daemon].jobs.push_front(Asked::Publisher { life: incarnation, job });
                return self.after(1, Event::Write { daemon });
            }
        }
        let result = self.run(incarnation, job);
        if let Some(kind) = kind {
            self.strike(daemon, incarnation, kind, Moment::After);
        }
        let delay = self.chance.within(0, 3);
        self.hear(daemon, incarnation, delay, result);
    }

    fn run(&mut self, incarnation: u64, job: Job) -> Input {
        if self.troubles.disk_is_full {
            return refuse(&job);
        }
        self.hide_pause(true);
        let result = match job {
            Job::Take(job) => Input::Taken(self.database.write(|tx| job.run(tx))),
            Job::Lease(job) => Input::Leased(self.database.write(|tx| job.run(tx))),
            Job::Renew(job) => Input::Renewed(self.database.write(|tx| job.run(tx))),
            Job::Settle(job) => Input::Settled(self.settle(&job)),
            Job::Release(job) => Input::Released(self.database.write(|tx| job.run(tx))),
            Job::Identify(seq) => Input::Identified(rows::read_key(self.database.conn(), seq)),
        };
        self.hide_pause(false);
        self.granted(incarnation, &result);
        result
    }

    /// Reports granted leases to the oracle and syncs the database, because a lease must be durable before it is used.
    fn granted(&mut self, incarnation: u64, result: &Input) {
        let grants = match result {
            Input::Taken(Ok(Fenced::Applied(TakenSet { grant: Some(grant), to_come, .. }))) => {
                self.hide_open_lease(&to_come.seqs);
                std::slice::from_ref(grant)
            }
            Input::Leased(Ok(Fenced::Applied(Some(grants)))) => grants,
            _ => return,
        };
        self.ledger.leased(incarnation, grants, self.database.conn());
        if self.plant != Some(Plant::SkipsBarrier) {
            self.synced();
        }
    }

    fn settle(&mut self, job: &SettleJob) -> Result<Fenced<usize>> {
        let request = &job.request;
        if let Some(update) = request.settlements.first().filter(|_| std::mem::take(&mut self.troubles.refuse_next)) {
            self.troubles.refused_rows.insert(update.seq);
        }
        if let Some(row) = request.settlements.iter().find(|row| self.troubles.refused_rows.contains(&row.seq)) {
            return Err(StoreError::Refused(format!("an application trigger rejects row {}", row.seq)));
        }
        let before = self.ledger.before_settlement(self.database.conn(), request);
        let result = self.database.write(|tx| job.run(tx));
        self.meddle(request, &result);
        self.ledger.check_settlement(self.database.conn(), before);
        result
    }
}

fn millis(time: Duration) -> Millis {
    time.as_millis().try_into().expect("the duration fits")
}

/// Returns an `SQLITE_FULL` error.
fn full<T>() -> Result<T> {
    let error = rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_FULL);
    Err::<T, _>(rusqlite::Error::SqliteFailure(error, None)).step("write")
}

fn refuse(job: &Job) -> Input {
    match job {
        Job::Take(_) => Input::Taken(full()),
        Job::Lease(_) => Input::Leased(full()),
        Job::Renew(_) => Input::Renewed(full()),
        Job::Settle(_) => Input::Settled(full()),
        Job::Release(_) => Input::Released(full()),
        Job::Identify(_) => Input::Identified(full()),
    }
}
