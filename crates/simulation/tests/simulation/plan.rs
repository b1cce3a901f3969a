//! The plan for one seed: the settings, the application's transactions and the faults to inject.
//!
//! The whole plan is generated before the run starts, so that shrinking can remove steps without changing the others.

use std::collections::BTreeSet;

use outboxd_event::Millis;
use outboxd_event::rate_limiter::MaxRate;

use super::faults::Fault;
use super::link::{Disturbance, Link};
use super::refusals::PlannedRefusals;
use super::rng::Rng;

/// A kind of publisher effect at which a fault can be injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EffectKind {
    Read,
    Take,
    Join,
    Lease,
    Renew,
    Record,
    Release,
    Publish,
    LookUp,
    ProbeStream,
}

impl EffectKind {
    pub(crate) const ALL: [EffectKind; 10] = [
        EffectKind::Read,
        EffectKind::Take,
        EffectKind::Join,
        EffectKind::Lease,
        EffectKind::Renew,
        EffectKind::Record,
        EffectKind::Release,
        EffectKind::Publish,
        EffectKind::LookUp,
        EffectKind::ProbeStream,
    ];
}

/// Whether a fault is injected before an effect is performed, or after it but before its result is delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Before,
    After,
}

/// A fault and when to inject it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlannedFault {
    pub(crate) trigger: Trigger,
    pub(crate) fault: Fault,
}

/// When a fault is injected. If its trigger has not fired by the time all events are delivered, the simulator writes
/// more events and relaxes the trigger.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Trigger {
    /// At the `nth` effect of a kind.
    At { kind: EffectKind, nth: u32, phase: Phase },
    /// This long after the previous fault, regardless of effects. Faults do the most harm in pairs.
    SoonAfter(Millis),
}

/// An event that the application writes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlannedEvent {
    pub(crate) aggregate: u16,
    /// How long after its commit the event becomes due, if it is scheduled.
    pub(crate) delay: Option<Millis>,
    pub(crate) poison: Option<Poison>,
}

/// Why an event can never be published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Poison {
    /// The message exceeds the stream's size limit.
    TooLarge,
    /// The event's fields do not form a valid subject.
    NoSubject,
}

/// A transaction with many events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Burst {
    OneAggregate,
    ManyAggregates,
}

/// A transaction of the application.
#[derive(Clone, Debug)]
pub(crate) struct PlannedCommit {
    pub(crate) at: Millis,
    pub(crate) events: Vec<PlannedEvent>,
    pub(crate) rolls_back: bool,
}

/// The operator's settings for batching and rate limiting.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RateSettings {
    /// How long new events wait for more to fill a batch.
    pub(crate) linger: Millis,
    pub(crate) max_rate: MaxRate,
}

impl RateSettings {
    pub(crate) const ALL: [RateSettings; 4] = [
        RateSettings { linger: 0, max_rate: MaxRate { events: 0, bytes: 0 } },
        RateSettings { linger: 100, max_rate: MaxRate { events: 0, bytes: 0 } },
        RateSettings { linger: 0, max_rate: MaxRate { events: 40, bytes: 0 } },
        RateSettings { linger: 2_000, max_rate: MaxRate { events: 200, bytes: 20_000 } },
    ];
}

/// Everything that is generated from a seed before the run.
#[derive(Clone, Debug)]
pub(crate) struct SeedPlan {
    pub(crate) seed: u64,
    pub(crate) publishers: usize,
    /// The maximum number of rows per lease.
    pub(crate) batch: usize,
    pub(crate) lease: Millis,
    pub(crate) ack_wait: Millis,
    pub(crate) duplicate_window: Millis,
    /// The server's processing time per publish request, regardless of its number of messages.
    pub(crate) service_time: Millis,
    /// The link to the server, or `None` if only a few milliseconds of jitter separate the two.
    pub(crate) link: Option<Link>,
    pub(crate) disturbances: Vec<Disturbance>,
    /// The length of the filler in each event's payload.
    pub(crate) payload_bytes: usize,
    pub(crate) hold: bool,
    /// Whether each transaction inserts its events in a random order, as an ORM may.
    pub(crate) shuffles_inserts: bool,
    pub(crate) rate_settings: RateSettings,
    pub(crate) commits: Vec<PlannedCommit>,
    pub(crate) faults: Vec<PlannedFault>,
    pub(crate) refusals: Option<PlannedRefusals>,
    /// The steps that remain after shrinking, or `None` for all of them. Commits are numbered first, then faults.
    pub(crate) only: Option<BTreeSet<usize>>,
}

/// The minimum number of events that a seed commits.
pub(crate) const MIN_EVENTS: usize = 30;
/// The minimum number of faults that a seed injects.
pub(crate) const MIN_FAULTS: i64 = 3;

impl SeedPlan {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let mut commits = Vec::new();
        let mut events = 0;
        let mut at = 0;
        let aggregates = rng.between(2, 6);
        // Bursts are large enough to trigger atomic batches, either of one aggregate or, with a slow server, of many.
        let burst =
            rng.pick(&[None, None, None, None, None, None, None, Some(Burst::OneAggregate), None, None, None, None]);
        let burst = if rng.one_in(48) { Some(Burst::ManyAggregates) } else { burst };
        let longest_gap = rng.pick(&[1_500, 1_500, 60]);
        while events < MIN_EVENTS || commits.len() < 6 {
            let longest = if rng.one_in(3) { 3 } else { longest_gap };
            at += rng.between(0, longest);
            let rolls_back = rng.one_in(8);
            let current_burst = if events == 0 { burst } else { None };
            let count = match current_burst {
                None => rng.between(1, 5),
                Some(Burst::OneAggregate) => rng.between(130, 260),
                Some(Burst::ManyAggregates) => rng.between(300, 500),
            };
            let aggregate = rng.between(1, aggregates) as u16;
            let planned_events: Vec<PlannedEvent> = (0..count)
                .map(|number| PlannedEvent {
                    aggregate: match current_burst {
                        None => rng.between(1, aggregates) as u16,
                        Some(Burst::OneAggregate) => aggregate,
                        Some(Burst::ManyAggregates) => (number % 250) as u16,
                    },
                    delay: rng.one_in(12).then(|| rng.between(1, 20_000)),
                    poison: rng.one_in(60).then(|| rng.pick(&[Poison::TooLarge, Poison::NoSubject])),
                })
                .collect();
            events += if rolls_back { 0 } else { planned_events.len() };
            commits.push(PlannedCommit { at, events: planned_events, rolls_back });
        }
        let mut faults: Vec<PlannedFault> = Vec::new();
        for _ in 0..rng.between(MIN_FAULTS, 6) {
            let kind = rng.pick(&EffectKind::ALL);
            if let Some(fault) = prerequisite(kind) {
                let nth = rng.between(1, 6) as u32;
                faults.push(PlannedFault {
                    trigger: Trigger::At { kind: EffectKind::Publish, nth, phase: Phase::After },
                    fault,
                });
            }
            let planned = random_fault(kind, &mut rng);
            faults.push(planned);
            if rng.one_in(2) {
                let longest = rng.pick(&[10, 100, 2_000]);
                let acts = if rng.one_in(2) { planned.fault.follow_ups() } else { &Fault::ALL };
                faults
                    .push(PlannedFault { trigger: Trigger::SoonAfter(rng.between(0, longest)), fault: rng.pick(acts) });
            }
        }
        let plan = Self {
            seed,
            publishers: rng.pick(&[1, 1, 2]),
            batch: 64,
            lease: rng.pick(&[4_000, 10_000, 30_000]),
            ack_wait: rng.pick(&[1_000, 2_000, 3_000]),
            duplicate_window: rng.pick(&[10_000, 30_000, 120_000]),
            service_time: if burst == Some(Burst::ManyAggregates) { 1 } else { 0 },
            link: None,
            disturbances: Vec::new(),
            payload_bytes: 0,
            hold: !rng.one_in(4),
            shuffles_inserts: seed % 4 == 3,
            rate_settings: if rng.one_in(4) { rng.pick(&RateSettings::ALL) } else { RateSettings::ALL[0] },
            commits,
            faults,
            refusals: PlannedRefusals::random(&mut rng),
            only: None,
        };
        if rng.one_in(5) { plan.with_random_link(&mut rng) } else { plan }
    }

    /// Puts the server behind a link. The lease and `ack_wait` get their defaults, because shorter ones assume a fast
    /// link.
    fn with_random_link(self, rng: &mut Rng) -> Self {
        let link = Some(rng.pick(&Link::ALL));
        let payload_bytes = rng.pick(&[0, 300, 2_000]);
        let mut disturbances = Vec::new();
        // Each new process reads everything since the stored lower bound. Beside foreign traffic, the lookups of a daemon
        // that keeps crashing therefore grow beyond any time limit.
        let keeps_crashing = self.faults.iter().any(|planned| planned.fault == Fault::WriteCrashEvent);
        if rng.one_in(2) && !keeps_crashing {
            disturbances.push(Disturbance::ForeignTraffic(rng.pick(&[5, 30])));
        }
        if rng.one_in(3) {
            disturbances.push(Disturbance::Resets(rng.between(15_000, 40_000)));
        }
        if rng.one_in(6) {
            disturbances.push(Disturbance::RaisedWindow(rng.between(0, 60_000)));
        }
        // The time limits of the last stage assume an undisturbed link.
        let refusals = self.refusals.filter(|_| disturbances.is_empty());
        Self { link, disturbances, refusals, payload_bytes, lease: 30_000, ack_wait: 5_000, ..self }
    }

    /// Returns the order in which a transaction inserts its events. `first` is the number of its first event.
    pub(crate) fn insert_order(&self, first: usize, count: usize) -> Vec<usize> {
        let mut order = Vec::from_iter(0..count);
        if self.shuffles_inserts {
            let mut rng = Rng::new(self.seed.rotate_left(32) ^ first as u64);
            order.sort_by_cached_key(|_| rng.next());
        }
        order
    }

    pub(crate) fn step_count(&self) -> usize {
        self.commits.len() + self.faults.len()
    }

    pub(crate) fn has_commit(&self, index: usize) -> bool {
        self.has_step(index)
    }

    pub(crate) fn has_fault(&self, index: usize) -> bool {
        self.has_step(self.commits.len() + index)
    }

    fn has_step(&self, step: usize) -> bool {
        self.only.as_ref().is_none_or(|only| only.contains(&step))
    }
}

/// Returns the fault that must hit an in-flight request before an effect of this kind can occur.
pub(crate) fn prerequisite(kind: EffectKind) -> Option<Fault> {
    match kind {
        EffectKind::Read
        | EffectKind::Take
        | EffectKind::Join
        | EffectKind::Lease
        | EffectKind::Record
        | EffectKind::Publish => None,
        EffectKind::Renew => Some(Fault::SetClockBack),
        EffectKind::Release => Some(Fault::Stop),
        EffectKind::LookUp => Some(Fault::Crash),
        EffectKind::ProbeStream => Some(Fault::LoseAck),
    }
}

fn random_fault(kind: EffectKind, rng: &mut Rng) -> PlannedFault {
    let nth = if prerequisite(kind).is_some() { 1 } else { rng.between(1, 6) as u32 };
    let phase = rng.pick(&[Phase::Before, Phase::After]);
    PlannedFault { trigger: Trigger::At { kind, nth, phase }, fault: rng.pick(&Fault::ALL) }
}
