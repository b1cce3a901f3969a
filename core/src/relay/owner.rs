//! The owner's machine: who relays a database, and when. It works without input or output, like the publisher's machine.
//!
//! | role | how it ends |
//! |---|---|
//! | Starting | the owner's lock is free: Taking. Another daemon has it: Standby |
//! | Standby | the owner has ended, or is silent: the configuration is read again, then Taking |
//! | Taking | the take-over is written: Active. The claim was void: Standby |
//! | Active | the database refuses what we know: Taking, which shows whether we still relay |
//! | Quiescing | with the process |
//!
//! An owner holds a lock file, which is free as soon as it ends. A frozen owner keeps it. So a stand-by announces itself in the
//! database, the owner then shows signs of life there, and the stand-by takes over where these stay away for longer than a
//! lease. A sign is a write, and while another program holds the lock of the database nobody can write. So the silence counts
//! only while our own announcements get through, and the sign is looked at again in the transaction that takes over.
//!
//! [`Owner::step`] is the only way in. The caller performs the effects in their order, and answers each that names an answer
//! once. A tick leads to one question, and its answer to the next tick: so questions never pile up behind a lock.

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

/// Something that has happened, or that somebody wants.
#[derive(Debug)]
pub enum OwnerInput {
    /// The first input, and the answer to [`OwnerEffect::Wait`] and [`OwnerEffect::Refresh`].
    Tick,
    /// The answer to [`OwnerEffect::Look`]. `lock`: where the owner's lock is ours, whether the owner before has crashed.
    Seen { lock: Result<Option<bool>>, signs: Result<Signs> },
    /// The answer to [`OwnerJob::Announce`].
    Announced,
    /// The answer to [`OwnerJob::ShowLife`].
    Shown,
    /// The answer to [`OwnerJob::TakeOver`]. `None`: the claim was void.
    Taken(Option<Handover>),
    /// The answer to [`OwnerJob::Rescue`]: how many rows the publisher of this number had.
    Rescued { epoch: Epoch, publisher: usize, rows: usize },
    /// The answer to [`OwnerJob::ReadTouched`].
    Touched { epoch: Epoch, touched: Vec<Touched> },
    /// The database refuses what we knew under this epoch: the answer to a job, or word of a publisher.
    Lost(Epoch),
    /// The answer to a job that failed.
    Failed(OwnerJob, StoreError),
    /// A publisher has crashed.
    Crashed { publisher: usize, why: String },
    /// Somebody has committed: new rows, or (`touched`) changes behind the read position.
    Wake { touched: bool },
    /// The outbox ends here now. If that shows a restore, the publishers end at once: each would go on sending what it has in
    /// hand until it next asks the database.
    Marked(Mark),
    /// New rules.
    Adopt(Arc<RelayRules>),
    /// Nothing is sent until further notice, or it is again.
    Pause(bool),
    /// The process ends: whoever ends from now on is meant to.
    Quiesce,
}

/// Something that the caller has to do.
#[derive(Debug)]
pub enum OwnerEffect {
    /// Answer with [`OwnerInput::Tick`] after this time.
    Wait(Duration),
    /// Take the owner's lock, unless it is ours already, and read the signs of life; no lease is longer than `longest`.
    /// Answer: [`OwnerInput::Seen`].
    Look { longest: Millis },
    /// After this time run the job in a write transaction.
    Write(OwnerJob, Duration),
    /// Read the configuration again, as a reload does. Answer: [`OwnerInput::Tick`], whatever comes of it.
    Refresh,
    /// Another daemon relays. `lost`: it has taken over from us, so let go of the lock.
    StandBy { lost: Option<Epoch> },
    /// This daemon relays from now on. Its publishers follow, and send nothing before the database was compared with the stream:
    /// it may have been restored at any time up to now. A restore after this is noticed by [`Mark`].
    Relay { epoch: Epoch, claim: Claim },
    /// Start a publisher. `rescued`: the one before it has crashed, and had so many rows.
    Start { publisher: usize, epoch: Epoch, machine: Box<Machine>, rescued: Option<usize> },
    /// Tell the publisher of this number, if it lives.
    Tell(usize, Input),
    /// End all publishers: what they know is void.
    Dismiss,
    /// For people: a publisher has crashed, the last of so many within [`limits::RESTART_WINDOW`].
    Crashed { publisher: usize, why: String, crashes: usize },
    /// Publishers crash again and again: end with this reason.
    GiveUp(String),
    /// Note in the database where events go from now on, before anything else is done.
    Note(Arc<RelayRules>),
    /// For people: this cannot be done now, and is tried again.
    Trouble(&'static str, StoreError),
}

/// How often a stand-by asks for the lock.
const LOCK_POLL: Duration = Duration::from_millis(100);
/// Whoever has lost the relay to another daemon leaves the lock alone for this long: that one takes it first.
const COURTESY: Duration = Duration::from_secs(1);

/// Whether this daemon relays. See the module.
#[derive(Debug)]
pub struct Owner {
    crew: Crew,
    rules: Arc<RelayRules>,
    paused: bool,
    role: Role,
    /// Crashes of publishers within [`limits::RESTART_WINDOW`].
    crashes: Vec<Instant>,
    /// Of this step.
    effects: Vec<OwnerEffect>,
}

#[derive(Debug)]
enum Role {
    /// Nobody has asked for the lock yet.
    Starting,
    /// Another daemon relays.
    Standby(Standby),
    /// The take-over is being written.
    Taking(Claim),
    /// This daemon relays.
    Active(Active),
    /// The process ends.
    Quiescing,
}

#[derive(Debug)]
struct Standby {
    /// Nothing is done before this instant, and the owner's silence counts from it.
    from: Instant,
    /// Our last announcement that got through.
    announced: Option<Instant>,
    /// The owner's last sign of life.
    sign: Option<Millis>,
    /// The configuration may have changed since it was read, and the next answer may be to a question from before.
    is_stale: bool,
}

impl Standby {
    fn new(from: Instant) -> Self {
        Self { from, announced: None, sign: None, is_stale: true }
    }

    /// An announcement got through. Where the one before is too long ago, nobody could write, or this process was frozen: so
    /// the owner's silence said nothing.
    fn announce(&mut self, lease: Duration, now: Instant) {
        if self.announced.replace(now).is_none_or(|before| now - before > lease / 2) {
            self.from = now;
        }
    }

    /// The right to take over from an owner that has its lock.
    fn claim(&mut self, signs: Signs, lease: Duration, now: Instant) -> Option<Claim> {
        if std::mem::replace(&mut self.sign, signs.owner) != signs.owner {
            (self.from, self.is_stale) = (self.from.max(now), true);
        }
        let silence = now - self.from;
        // an owner that wakes sends what it has in memory until its leases have run out
        let is_over = silence > lease && !signs.is_leased;
        is_over.then(|| Claim::Silence { sign: signs.owner, silence, until: now + lease / 4 })
    }
}

#[derive(Debug)]
struct Active {
    epoch: Epoch,
    /// The outbox as it was taken over.
    outbox: Mark,
    /// The owner's lock is ours. A frozen owner that we have replaced keeps it until it wakes.
    has_lock: bool,
    /// The last sign of a stand-by; `None` before the first look.
    sign: Option<Option<Millis>>,
    /// Somebody stands by, at least until then.
    watched_until: Instant,
}

impl Active {
    /// Whether somebody waits for a sign of life. A sign that was there before the first look may be an old one.
    fn is_watched(&mut self, sign: Option<Millis>, lease: Duration, now: Instant) -> bool {
        if self.sign.replace(sign).is_some_and(|last| last != sign) {
            self.watched_until = now + lease * 2;
        }
        now < self.watched_until
    }
}

impl Owner {
    pub fn new(crew: Crew, rules: Arc<RelayRules>, paused: bool) -> Self {
        Self { crew, rules, paused, role: Role::Starting, crashes: Vec::new(), effects: Vec::new() }
    }

    /// Hears of one input and says what is to be done. `now` is the steady clock.
    pub fn step(&mut self, input: OwnerInput, now: Instant) -> Vec<OwnerEffect> {
        let current = if let Role::Active(active) = &self.role { Some(active.epoch) } else { None };
        match input {
            OwnerInput::Tick => self.tick(now),
            OwnerInput::Seen { lock, signs } => self.on_seen(lock, signs, now),
            OwnerInput::Announced => {
                if let Role::Standby(standby) = &mut self.role {
                    standby.announce(self.rules.lease, now);
                }
                self.wait();
            }
            OwnerInput::Shown => self.wait(),
            OwnerInput::Taken(taken) => self.on_taken(taken, now),
            // the relay was taken over again meanwhile, or by another daemon
            OwnerInput::Rescued { epoch, .. } | OwnerInput::Touched { epoch, .. } | OwnerInput::Lost(epoch)
                if current != Some(epoch) => {}
            OwnerInput::Rescued { publisher, rows, .. } => self.start(publisher, Some(rows)),
            OwnerInput::Touched { epoch, touched } => self.on_touched(epoch, touched),
            OwnerInput::Lost(epoch) => self.take(Claim::Back(epoch)),
            OwnerInput::Failed(job, error) => self.on_failed(job, error),
            OwnerInput::Crashed { publisher, why } => self.on_crashed(publisher, why, now),
            OwnerInput::Wake { touched } => {
                self.tell_all(|| Input::Wake);
                if touched && let Some(epoch) = current {
                    self.write(OwnerJob::ReadTouched(epoch, 0));
                }
            }
            OwnerInput::Marked(end) => match self.role {
                Role::Active(Active { epoch, outbox, .. }) if outbox.is_outdated_by(end) => {
                    self.take(Claim::Back(epoch))
                }
                _ => {}
            },
            OwnerInput::Adopt(rules) => self.adopt(rules),
            OwnerInput::Pause(paused) => {
                self.paused = paused;
                self.tell_all(|| Input::Pause(paused));
            }
            OwnerInput::Quiesce => self.role = Role::Quiescing,
        }
        std::mem::take(&mut self.effects)
    }

    /// Asks the next question.
    fn tick(&mut self, now: Instant) {
        let (lease, longest) = (self.rules.lease, self.rules.lease_millis());
        match &self.role {
            Role::Standby(standby) if now < standby.from => self.wait(),
            Role::Standby(standby) if standby.announced.is_none_or(|at| now - at > lease / 4) => {
                self.write(OwnerJob::Announce);
            }
            Role::Starting | Role::Standby(_) | Role::Active(_) => self.push(OwnerEffect::Look { longest }),
            Role::Taking(_) | Role::Quiescing => self.wait(),
        }
    }

    /// Decides who relays.
    fn on_seen(&mut self, lock: Result<Option<bool>>, signs: Result<Signs>, now: Instant) {
        let lease = self.rules.lease;
        let mut claim = None;
        match (&mut self.role, lock) {
            (Role::Active(active), lock) => {
                active.has_lock = matches!(lock, Ok(Some(_)));
                if signs.is_ok_and(|signs| active.is_watched(signs.standby, lease, now)) {
                    return self.write(OwnerJob::ShowLife);
                }
            }
            (Role::Taking(_) | Role::Quiescing, _) => {}
            (_, Err(error)) => self.push(OwnerEffect::Trouble("cannot take the owner's lock", error)),
            (_, Ok(Some(crashed))) => claim = Some(Claim::Lock { crashed }),
            (Role::Starting, Ok(None)) => self.stand_by(now, None),
            (Role::Standby(standby), Ok(None)) => {
                claim = signs.ok().and_then(|signs| standby.claim(signs, lease, now));
            }
        }
        if let Some(claim) = claim {
            if let Role::Standby(standby) = &mut self.role
                && std::mem::take(&mut standby.is_stale)
            {
                // this may take longer than a look is good for: the next one decides
                return self.push(OwnerEffect::Refresh);
            }
            self.take(claim);
        }
        self.wait();
    }

    /// Until the next question.
    fn wait(&mut self) {
        let is_settled = matches!(self.role, Role::Active(Active { has_lock: true, .. }));
        let calm = (self.rules.lease / 3).clamp(LOCK_POLL, Duration::from_secs(10));
        self.push(OwnerEffect::Wait(if is_settled { calm } else { LOCK_POLL }));
    }

    fn take(&mut self, claim: Claim) {
        if !matches!(self.role, Role::Starting) {
            self.push(OwnerEffect::Dismiss);
        }
        self.role = Role::Taking(claim);
        self.write(OwnerJob::TakeOver(claim, self.rules.clone()));
    }

    fn stand_by(&mut self, from: Instant, lost: Option<Epoch>) {
        self.role = Role::Standby(Standby::new(from));
        self.push(OwnerEffect::StandBy { lost });
    }

    fn on_taken(&mut self, taken: Option<Handover>, now: Instant) {
        match (&self.role, taken) {
            (&Role::Taking(claim), Some(Handover { epoch, outbox, templates })) => {
                let used = templates.iter().filter_map(|template| Template::parse(template).ok());
                Arc::make_mut(&mut self.rules).remember(used);
                self.role = Role::Active(Active { epoch, outbox, has_lock: false, sign: None, watched_until: now });
                self.push(OwnerEffect::Relay { epoch, claim });
                (0..self.crew.publishers).for_each(|publisher| self.start(publisher, None));
            }
            (Role::Taking(Claim::Back(lost)), None) => self.stand_by(now + COURTESY, Some(*lost)),
            (Role::Taking(_), None) => self.role = Role::Standby(Standby::new(now)),
            _ => {}
        }
    }

    fn start(&mut self, publisher: usize, rescued: Option<usize>) {
        let Role::Active(Active { epoch, outbox, .. }) = self.role else { return };
        let machine = Box::new(Machine::new(publisher, self.crew, epoch, outbox, self.rules.clone(), self.paused));
        self.push(OwnerEffect::Start { publisher, epoch, machine, rescued });
    }

    fn on_crashed(&mut self, publisher: usize, why: String, now: Instant) {
        let Role::Active(Active { epoch, .. }) = self.role else { return };
        self.crashes.retain(|at| now - *at <= limits::RESTART_WINDOW);
        self.crashes.push(now);
        let crashes = self.crashes.len();
        let last_words = format!("{crashes} crashes of publishers in a minute, the last: {why}");
        self.push(OwnerEffect::Crashed { publisher, why, crashes });
        self.push(if crashes > limits::RESTARTS {
            OwnerEffect::GiveUp(last_words)
        } else {
            OwnerEffect::Write(OwnerJob::Rescue(epoch, publisher), Duration::from_millis(50 << crashes))
        });
    }

    /// The publishers are told first, and only then it is forgotten: a row that is read meanwhile shows what they do not know.
    fn on_touched(&mut self, epoch: Epoch, touched: Vec<Touched>) {
        let Some(told) = touched.last().map(|last| last.id) else { return };
        let keys: Vec<_> = touched.into_iter().map(|touched| touched.key).collect();
        self.tell_all(|| Input::Touched(keys.clone()));
        self.write(OwnerJob::ReadTouched(epoch, told));
    }

    /// Every job is tried again until it is written. An announcement may be so late then that the owner's silence said nothing.
    fn on_failed(&mut self, job: OwnerJob, error: StoreError) {
        if error.is_fatal() || matches!(self.role, Role::Quiescing) {
            // the daemon ends, and the next owner does it
            return;
        }
        // a file that cannot be written is told by the writer
        if !error.is_outage() {
            self.push(OwnerEffect::Trouble("the relay cannot write; trying again", error));
        }
        self.push(OwnerEffect::Write(job, limits::PROBE));
    }

    fn adopt(&mut self, rules: Arc<RelayRules>) {
        let before = std::mem::replace(&mut self.rules, rules);
        let used = std::iter::once(&before.template).chain(&before.formerly);
        Arc::make_mut(&mut self.rules).remember(used.cloned());
        let relays = matches!(self.role, Role::Taking(_) | Role::Active(_));
        let rules = self.rules.clone();
        if relays && (&before.template, &before.stream) != (&rules.template, &rules.stream) {
            self.push(OwnerEffect::Note(rules.clone()));
        }
        self.tell_all(|| Input::Adopt(rules.clone()));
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
    const S: Duration = Duration::from_secs(1);

    /// The world around one daemon. Whatever it asks is answered at once.
    struct Stage {
        owner: Owner,
        begun: Instant,
        now: Instant,
        /// The next tick.
        due: Option<Duration>,
        /// The answer to who asks for the owner's lock.
        lock: Option<bool>,
        signs: Signs,
        /// The other daemons show life, each second.
        others_live: bool,
        /// Another program has the lock of the database: these jobs wait for it.
        waiting: Option<Vec<OwnerJob>>,
        /// The epoch of the next take-over; `None`: its claim is void.
        epoch: Option<Epoch>,
        told: Vec<String>,
    }

    impl Stage {
        fn new(lock: Option<bool>) -> Self {
            let begun = Instant::now();
            let mut stage = Self {
                owner: Owner::new(Crew { publishers: 1, batches: 1 }, Arc::new(rules("events.{event}")), false),
                begun,
                now: begun,
                due: Some(Duration::ZERO),
                lock,
                signs: Signs::default(),
                others_live: false,
                waiting: None,
                epoch: Some(1),
                told: Vec::new(),
            };
            let told = stage.pass(Duration::ZERO);
            let wanted = if lock.is_some() { "take by lock, relay 1, start 0" } else { "stand by" };
            assert_eq!(told, wanted);
            stage
        }

        fn hear(&mut self, input: OwnerInput) {
            for effect in self.owner.step(input, self.now) {
                let text = match effect {
                    OwnerEffect::Wait(delay) => {
                        assert_eq!(self.due.replace(delay), None, "one question at a time");
                        continue;
                    }
                    OwnerEffect::Look { .. } => {
                        self.hear(OwnerInput::Seen { lock: Ok(self.lock), signs: Ok(self.signs) });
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
                        self.told.push("refresh".into());
                        self.hear(OwnerInput::Tick);
                        continue;
                    }
                    OwnerEffect::StandBy { lost: None } => "stand by".into(),
                    OwnerEffect::StandBy { lost: Some(epoch) } => format!("displaced from {epoch}"),
                    OwnerEffect::Relay { epoch, .. } => format!("relay {epoch}"),
                    OwnerEffect::Start { publisher, .. } => format!("start {publisher}"),
                    OwnerEffect::Dismiss => "dismiss".into(),
                    OwnerEffect::Tell(_, input) => format!("tell {input:?}").chars().take(10).collect(),
                    OwnerEffect::Crashed { crashes, .. } => format!("crash {crashes}"),
                    OwnerEffect::GiveUp(_) => "give up".into(),
                    OwnerEffect::Note(rules) => format!("note {}", rules.template),
                    OwnerEffect::Trouble(_, error) => panic!("{error}"),
                };
                self.told.push(text);
            }
        }

        fn write(&mut self, job: &OwnerJob) {
            let (text, answer) = match *job {
                OwnerJob::Announce => return self.hear(OwnerInput::Announced),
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
            self.told.push(text.into());
            self.hear(answer);
        }

        /// What happens within this time.
        fn pass(&mut self, time: Duration) -> String {
            let end = self.now + time;
            while let Some(due) = self.due.take_if(|due| self.now + *due <= end) {
                self.now += due;
                if self.others_live {
                    let sign = Some((self.now - self.begun).as_secs().cast_signed());
                    (self.signs.owner, self.signs.standby) = (sign, sign);
                }
                self.hear(OwnerInput::Tick);
            }
            // what was due in part is due that much earlier
            self.due = self.due.map(|due| due - (end - self.now));
            self.now = end;
            std::mem::take(&mut self.told).join(", ")
        }

        fn after(&mut self, input: OwnerInput) -> String {
            self.hear(input);
            std::mem::take(&mut self.told).join(", ")
        }

        /// The other program lets go of the database.
        fn unlock(&mut self) -> String {
            self.waiting.take().into_iter().flatten().for_each(|job| self.write(&job));
            std::mem::take(&mut self.told).join(", ")
        }
    }

    #[test]
    fn a_lock_that_frees_is_taken_at_once_and_by_the_configuration_of_now() {
        let mut stage = Stage::new(None);
        stage.others_live = true;
        assert_eq!(stage.pass(LEASE * 3), "");
        stage.lock = Some(true);
        assert_eq!(stage.pass(LOCK_POLL), "refresh, dismiss, take by lock, relay 1, start 0");
    }

    #[test]
    fn publishers_end_as_soon_as_a_restore_is_seen() {
        let [older, taken, newer] = crate::outbox::mark::tests::of_three_schemas();
        let mut stage = Stage::new(Some(false));
        let Role::Active(active) = &mut stage.owner.role else { panic!("it has the lock") };
        (active.outbox, stage.epoch) = (taken, Some(2));
        assert_eq!(stage.after(OwnerInput::Marked(older)), "", "word from before the take-over");
        assert_eq!(stage.after(OwnerInput::Marked(taken)), "");
        assert_eq!(stage.after(OwnerInput::Marked(newer)), "dismiss, take back, relay 2, start 0");
        assert_eq!(Stage::new(None).after(OwnerInput::Marked(newer)), "", "a stand-by has nothing in hand");
    }

    #[test]
    fn a_frozen_owner_is_relieved_after_a_silent_lease_and_its_last_lease() {
        let mut stage = Stage::new(None);
        stage.others_live = true;
        assert_eq!(stage.pass(LEASE * 3), "");
        (stage.others_live, stage.signs.is_leased) = (false, true);
        assert_eq!(stage.pass(LEASE * 3), "");
        stage.signs.is_leased = false;
        assert_eq!(stage.pass(LOCK_POLL), "refresh, dismiss, take by silence, relay 1, start 0");
        // it keeps its lock until it wakes
        stage.pass(LEASE);
        assert!(stage.due <= Some(LOCK_POLL));
        stage.lock = Some(true);
        stage.pass(LOCK_POLL);
        assert!(stage.due > Some(LOCK_POLL), "{:?}", stage.due);
    }

    #[test]
    fn silence_counts_only_while_our_announcements_get_through() {
        let mut stage = Stage::new(None);
        stage.others_live = true;
        assert_eq!(stage.pass(LEASE), "");
        stage.others_live = false;
        stage.waiting = Some(Vec::new());
        assert_eq!(stage.pass(LEASE * 2), "");
        assert_eq!(stage.unlock(), "");
        assert_eq!(stage.pass(LEASE), "");
        assert_eq!(stage.pass(LOCK_POLL * 2), "refresh, dismiss, take by silence, relay 1, start 0");
    }

    #[test]
    fn silence_is_measured_by_changes_and_not_by_what_the_signs_say() {
        let start = Instant::now();
        let mut standby = Standby::new(start);
        let mut claim = |sign, after| {
            let signs = Signs { owner: Some(sign), ..Signs::default() };
            standby.claim(signs, LEASE, start + S * after).is_some()
        };
        // the wall clock of the owner is an hour ahead, then is set back by two
        for (sign, after) in [(3_600_000, 25), (3_601_000, 50), (-3_600_000, 75), (-3_599_000, 100)] {
            assert!(!claim(sign, after), "{sign}");
        }
        assert_eq!([130, 131].map(|after| claim(-3_599_000, after)), [false, true]);
    }

    #[test]
    fn an_owner_shows_life_only_where_somebody_stands_by() {
        let mut stage = Stage::new(Some(false));
        // who left this sign may be gone
        stage.signs.standby = Some(7);
        assert_eq!(stage.pass(LEASE), "");
        stage.others_live = true;
        assert_eq!(stage.pass(LEASE), "show life, show life, show life");
        stage.others_live = false;
        stage.pass(LEASE * 2);
        assert_eq!(stage.pass(LEASE), "");
    }

    #[test]
    fn a_displaced_owner_leaves_the_lock_to_the_other_one() {
        let mut stage = Stage::new(Some(false));
        stage.epoch = None;
        assert_eq!(stage.after(OwnerInput::Lost(1)), "dismiss, take back, displaced from 1");
        stage.epoch = Some(3);
        // a look from before still says that the lock is ours
        stage.due = None;
        let seen = OwnerInput::Seen { lock: Ok(Some(false)), signs: Ok(Signs::default()) };
        assert_eq!(stage.after(seen), "refresh");
        assert_eq!(stage.pass(COURTESY - LOCK_POLL), "");
        stage.lock = None;
        stage.others_live = true;
        assert_eq!(stage.pass(LEASE * 3), "");
    }

    #[test]
    fn an_outbox_that_was_restored_is_taken_back_once() {
        let mut stage = Stage::new(Some(false));
        stage.epoch = Some(2);
        // a publisher has crashed, and its leases are not rescued yet
        stage.waiting = Some(Vec::new());
        assert_eq!(stage.after(OwnerInput::Crashed { publisher: 0, why: String::new() }), "crash 1");
        assert_eq!(stage.after(OwnerInput::Lost(1)), "dismiss");
        assert_eq!(stage.after(OwnerInput::Lost(1)), "", "another publisher");
        assert_eq!(stage.unlock(), "rescue, take back, relay 2, start 0");
        assert_eq!(stage.after(OwnerInput::Lost(1)), "");
    }

    #[test]
    fn whoever_quiesces_while_taking_over_does_not_relay() {
        let mut stage = Stage::new(None);
        stage.pass(S);
        (stage.lock, stage.waiting) = (Some(true), Some(Vec::new()));
        assert_eq!(stage.pass(S), "refresh, dismiss");
        assert_eq!(stage.after(OwnerInput::Quiesce), "");
        assert_eq!(stage.unlock(), "take by lock");
        assert_eq!(stage.pass(LEASE), "");
    }

    #[test]
    fn a_writer_that_ends_first_is_no_trouble_at_a_stop() {
        let mut stage = Stage::new(Some(false));
        assert_eq!(stage.after(OwnerInput::Quiesce), "");
        let gone = StoreError::Crashed("the writer has stopped".into());
        assert_eq!(stage.after(OwnerInput::Failed(OwnerJob::ShowLife, gone)), "");
    }

    #[test]
    fn a_publisher_that_crashes_again_and_again_ends_the_relay() {
        let mut stage = Stage::new(Some(false));
        let mut crash = |after: Duration| {
            stage.pass(after);
            stage.after(OwnerInput::Crashed { publisher: 0, why: String::new() })
        };
        assert_eq!(crash(S), "crash 1, rescue, start 0");
        // that one is forgotten
        assert_eq!(crash(limits::RESTART_WINDOW * 2), "crash 1, rescue, start 0");
        for crashes in 2..=limits::RESTARTS {
            assert_eq!(crash(S), format!("crash {crashes}, rescue, start 0"));
        }
        assert_eq!(crash(S), format!("crash {}, give up", limits::RESTARTS + 1));
    }

    #[test]
    fn a_subject_is_noted_before_any_event_goes_out_under_it() {
        let mut stage = Stage::new(Some(false));
        let adopt = || OwnerInput::Adopt(Arc::new(rules("events.v2.{event}")));
        assert_eq!(stage.after(adopt()), "note events.v2.{event}, tell Adopt");
        assert_eq!(stage.after(adopt()), "tell Adopt");
        assert_eq!(Stage::new(None).after(adopt()), "tell Adopt", "a stand-by sends nothing");
    }
}
