//! The settings, the events and the faults that a seed generates.

use outboxd_event::Millis;
use outboxd_inbox::types::{OnFailedPolicy, UnmatchedPolicy};

use super::super::rng::Rng;
use super::faults::Fault;

/// The time within which the steps begin.
pub(super) const ACTIVE_TIME: Millis = 20_000;

/// An effect at which a fault can be injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EffectKind {
    Lease,
    Publish,
    LookUp,
    Record,
    /// A check for lost events reads the outbox.
    CheckOutbox,
    /// A check for lost events reads the stream.
    CheckStream,
    /// A check for lost events requeues events or records the stream.
    CheckWrite,
    /// The receiver decides or records where a session starts.
    Start,
    Apply,
}

impl EffectKind {
    pub(super) const ALL: &[Self] = &[
        Self::Lease,
        Self::Publish,
        Self::LookUp,
        Self::Record,
        Self::CheckOutbox,
        Self::CheckStream,
        Self::CheckWrite,
        Self::Start,
        Self::Apply,
    ];
}

/// What the receiver does with an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EventKind {
    Ordinary,
    /// The handler fails until the event is a dead letter. After that, the handler would succeed.
    Failing,
    /// The event has no handler before [`Fault::AddHandler`].
    Unhandled,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    Write {
        aggregate: i64,
        kind: EventKind,
    },
    /// Injects a fault at once, or at the next effect of a kind. `seed` chooses the details of the fault.
    Inject {
        fault: Fault,
        effect: Option<EffectKind>,
        seed: u64,
    },
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) at: Millis,
    pub(super) action: Action,
}

/// The configuration of the stream and the daemons.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Settings {
    pub(super) is_work_queue: bool,
    /// `stream.refill`.
    pub(super) may_refill: bool,
    /// `relay.batch`. With a small one, a refill looks up its later events after the earlier ones were acked.
    pub(super) batch: usize,
    /// Whether `inbox.deliver` is `new`.
    pub(super) is_only_new: bool,
    pub(super) receiver_starts_at: Millis,
    /// The server's clock minus that of the daemons.
    pub(super) clock_skew: Millis,
    /// Whether the sender can see that the server has not restarted.
    pub(super) shows_restarts: bool,
    pub(super) on_failed: OnFailedPolicy,
    pub(super) unmatched: UnmatchedPolicy,
    /// `retention.processed`, unless records never expire.
    pub(super) retention: Option<Millis>,
}

impl Settings {
    /// The default configuration, whose records outlast a run.
    pub(super) const DEFAULTS: Self = Self {
        is_work_queue: false,
        may_refill: true,
        batch: 64,
        is_only_new: false,
        receiver_starts_at: 0,
        clock_skew: 0,
        shows_restarts: true,
        on_failed: OnFailedPolicy::Auto,
        unmatched: UnmatchedPolicy::Skip,
        retention: None,
    };

    /// Draws the default configuration three times in five.
    fn draw(rng: &mut Rng) -> Self {
        use UnmatchedPolicy::{Dead, Skip, Store};
        let defaults = Self {
            receiver_starts_at: if rng.one_in(2) { 0 } else { rng.between(0, ACTIVE_TIME / 2) },
            clock_skew: rng.pick(&[0, 0, -30_000, 30_000]),
            shows_restarts: !rng.one_in(4),
            ..Self::DEFAULTS
        };
        if rng.between(1, 5) <= 3 {
            return defaults;
        }
        let is_work_queue = rng.one_in(5);
        Self {
            is_work_queue,
            may_refill: !rng.one_in(5),
            is_only_new: !is_work_queue && rng.one_in(3),
            on_failed: rng.pick(&[OnFailedPolicy::Auto, OnFailedPolicy::Hold, OnFailedPolicy::Skip]),
            unmatched: rng.pick(&[Skip, Skip, Store, Dead]),
            retention: rng.one_in(2).then(|| rng.between(3_000, 12_000)),
            ..defaults
        }
    }

    pub(super) fn allows_refill(self) -> bool {
        self.may_refill && !self.is_work_queue
    }
}

#[derive(Clone, Debug)]
pub(super) struct SeedPlan {
    pub(super) seed: u64,
    pub(super) settings: Settings,
    pub(super) steps: Vec<Step>,
}

impl SeedPlan {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        // The settings and the operator's commands leave the events and the faults of a seed as they are.
        let mut inbox_rng = Rng::new(Rng::new(!seed).next());
        let batch = if seed.is_multiple_of(2) { 1 } else { Settings::DEFAULTS.batch };
        let settings = Settings { batch, ..Settings::draw(&mut inbox_rng) };
        let mut steps = Vec::new();
        for _ in 0..rng.between(3, 8) {
            let at = rng.between(0, ACTIVE_TIME);
            add_burst(&mut steps, at, &mut rng);
        }
        for _ in 0..rng.between(2, 5) {
            let at = rng.between(0, ACTIVE_TIME);
            add_faults(&mut steps, at, &mut rng);
        }
        if rng.one_in(2) {
            let action = Action::Inject { fault: Fault::AddHandler, effect: None, seed: 0 };
            steps.push(Step { at: rng.between(0, ACTIVE_TIME), action });
        }
        for _ in 0..rng.between(0, 3) {
            let at = rng.between(ACTIVE_TIME / 4, ACTIVE_TIME);
            let effect = rng.one_in(2).then(|| rng.pick(EffectKind::ALL));
            steps.push(Step { at, action: Action::Inject { fault: Fault::Replay, effect, seed: rng.next() } });
            if rng.one_in(2) {
                add_faults(&mut steps, at, &mut rng);
            }
        }
        add_commands(&mut steps, &mut inbox_rng);
        Self { seed, settings, steps }
    }
}

/// Adds a few events in quick succession.
fn add_burst(steps: &mut Vec<Step>, mut at: Millis, rng: &mut Rng) {
    use EventKind::{Failing, Ordinary, Unhandled};
    for _ in 0..rng.between(1, 4) {
        let kind = rng.pick(&[Ordinary, Ordinary, Ordinary, Ordinary, Failing, Unhandled]);
        steps.push(Step { at, action: Action::Write { aggregate: rng.between(1, 4), kind } });
        at += rng.between(0, 5);
    }
}

/// Adds an operator's commands at the receiver.
fn add_commands(steps: &mut Vec<Step>, rng: &mut Rng) {
    let commands = [Fault::Retry, Fault::Retry, Fault::DiscardWaiting, Fault::Rename];
    for _ in 0..rng.between(0, 4) {
        let at = rng.between(ACTIVE_TIME / 4, ACTIVE_TIME);
        let effect = rng.one_in(2).then(|| rng.pick(EffectKind::ALL));
        steps.push(Step { at, action: Action::Inject { fault: rng.pick(&commands), effect, seed: rng.next() } });
    }
}

/// Adds a fault, and often further faults that hit the recovery from the first.
fn add_faults(steps: &mut Vec<Step>, mut at: Millis, rng: &mut Rng) {
    const DRAWN_SEPARATELY: [Fault; 4] = [Fault::Replay, Fault::Retry, Fault::DiscardWaiting, Fault::Rename];
    let faults = Vec::from_iter(Fault::ALL.iter().copied().filter(|fault| !DRAWN_SEPARATELY.contains(fault)));
    loop {
        let effect = rng.one_in(2).then(|| rng.pick(EffectKind::ALL));
        steps.push(Step { at, action: Action::Inject { fault: rng.pick(&faults), effect, seed: rng.next() } });
        at += rng.between(0, 1_500);
        if at > ACTIVE_TIME || rng.one_in(2) {
            return;
        }
    }
}
