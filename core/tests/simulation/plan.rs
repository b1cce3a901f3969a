//! The plan for one seed: the settings, the application's transactions and the faults to inject.
//!
//! The whole plan is generated before the run starts, so that shrinking can remove steps without changing the others.

use std::collections::BTreeSet;
use std::fmt;

use outboxd_core::event::Millis;
use outboxd_core::relay::rules::MaxRate;

use super::acts::Act;
use super::chance::Chance;

/// A kind of publisher effect at which a fault can be injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Read,
    Take,
    Join,
    Lease,
    Renew,
    Settle,
    Release,
    Ship,
    LookUp,
    LookAtStream,
}

impl Kind {
    pub(crate) const ALL: [Kind; 10] = [
        Kind::Read,
        Kind::Take,
        Kind::Join,
        Kind::Lease,
        Kind::Renew,
        Kind::Settle,
        Kind::Release,
        Kind::Ship,
        Kind::LookUp,
        Kind::LookAtStream,
    ];
}

/// Whether a fault is injected before an effect is performed, or after it but before its result is delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Moment {
    Before,
    After,
}

/// A fault and when to inject it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Strike {
    pub(crate) when: When,
    pub(crate) act: Act,
}

/// When a fault is injected. If its trigger has not fired by the time all events are delivered, the simulator writes
/// more events and relaxes the trigger.
#[derive(Clone, Copy, Debug)]
pub(crate) enum When {
    /// At the `nth` effect of a kind.
    At { kind: Kind, nth: u32, moment: Moment },
    /// This long after the previous fault, regardless of effects. Faults do the most harm in pairs.
    SoonAfter(Millis),
}

/// An event that the application writes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Draft {
    pub(crate) aggregate: u8,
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
    Long,
    Wide,
}

/// A transaction of the application.
#[derive(Clone, Debug)]
pub(crate) struct Commit {
    pub(crate) at: Millis,
    pub(crate) events: Vec<Draft>,
    pub(crate) rolls_back: bool,
}

/// The operator's settings for batching and rate limiting.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    /// How long new events wait for more to fill a batch.
    pub(crate) linger: Millis,
    pub(crate) max_rate: MaxRate,
}

impl Pace {
    pub(crate) const ALL: [Pace; 4] = [
        Pace { linger: 0, max_rate: MaxRate { events: 0, bytes: 0 } },
        Pace { linger: 100, max_rate: MaxRate { events: 0, bytes: 0 } },
        Pace { linger: 0, max_rate: MaxRate { events: 40, bytes: 0 } },
        Pace { linger: 2_000, max_rate: MaxRate { events: 200, bytes: 20_000 } },
    ];
}

/// Everything that is generated from a seed before the run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) publishers: usize,
    pub(crate) lease: Millis,
    pub(crate) ack_wait: Millis,
    pub(crate) duplicate_window: Millis,
    /// The server's processing time per publish request, regardless of its number of messages.
    pub(crate) service_time: Millis,
    pub(crate) hold: bool,
    pub(crate) pace: Pace,
    pub(crate) commits: Vec<Commit>,
    pub(crate) strikes: Vec<Strike>,
    /// The steps that remain after shrinking, numbered as in [`Self::steps`]. `None` means all of them.
    pub(crate) only: Option<BTreeSet<usize>>,
}

/// The minimum number of events that a seed commits.
pub(crate) const EVENTS: usize = 30;
/// The minimum number of faults that a seed injects.
pub(crate) const STRIKES: i64 = 3;

impl Plan {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Chance::new(seed);
        let (mut commits, mut events, mut at) = (Vec::new(), 0, 0);
        let aggregates = rng.within(2, 6);
        // Bursts are large enough to trigger atomic batches, either of one aggregate or, with a slow server, of many.
        let burst = rng.pick(&[None, None, None, None, None, None, None, Some(Burst::Long), None, None, None, None]);
        let burst = if rng.one_in(48) { Some(Burst::Wide) } else { burst };
        let longest_gap = rng.pick(&[1_500, 1_500, 60]);
        while events < EVENTS || commits.len() < 6 {
            let longest = if rng.one_in(3) { 3 } else { longest_gap };
            at += rng.within(0, longest);
            let rolls_back = rng.one_in(8);
            let count = match burst.filter(|_| events == 0) {
                None => rng.within(1, 5),
                Some(Burst::Long) => rng.within(130, 260),
                Some(Burst::Wide) => rng.within(300, 500),
            };
            let aggregate = rng.within(1, aggregates) as u8;
            let planned_events: Vec<Draft> = (0..count)
                .map(|number| Draft {
                    aggregate: match burst.filter(|_| count > 5) {
                        None => rng.within(1, aggregates) as u8,
                        Some(Burst::Long) => aggregate,
                        Some(Burst::Wide) => (number % 250) as u8,
                    },
                    delay: rng.one_in(12).then(|| rng.within(1, 20_000)),
                    poison: rng.one_in(60).then(|| rng.pick(&[Poison::TooLarge, Poison::NoSubject])),
                })
                .collect();
            events += if rolls_back { 0 } else { planned_events.len() };
            commits.push(Commit { at, events: planned_events, rolls_back });
        }
        let mut faults: Vec<Strike> = Vec::new();
        for _ in 0..rng.within(STRIKES, 6) {
            let kind = rng.pick(&Kind::ALL);
            if let Some(fault) = opening(kind) {
                let nth = rng.within(1, 6) as u32;
                faults.push(Strike { when: When::At { kind: Kind::Ship, nth, moment: Moment::After }, act: fault });
            }
            let planned = strike(kind, &mut rng);
            faults.push(planned);
            if rng.one_in(2) {
                let longest = rng.pick(&[10, 100, 2_000]);
                let acts = if rng.one_in(2) { planned.act.companions() } else { &Act::ALL };
                faults.push(Strike { when: When::SoonAfter(rng.within(0, longest)), act: rng.pick(acts) });
            }
        }
        Self {
            seed,
            publishers: rng.pick(&[1, 1, 2]),
            lease: rng.pick(&[4_000, 10_000, 30_000]),
            ack_wait: rng.pick(&[1_000, 2_000, 3_000]),
            duplicate_window: rng.pick(&[10_000, 30_000, 120_000]),
            service_time: if burst == Some(Burst::Wide) { 1 } else { 0 },
            hold: !rng.one_in(4),
            pace: if rng.one_in(4) { rng.pick(&Pace::ALL) } else { Pace::ALL[0] },
            commits,
            strikes: faults,
            only: None,
        }
    }

    /// Returns a copy of the plan that has only the given steps.
    pub(crate) fn with_only(&self, only: BTreeSet<usize>) -> Self {
        Self { only: Some(only), ..self.clone() }
    }

    /// Returns the numbers of the remaining steps. Commits are numbered first, then faults.
    pub(crate) fn parts(&self) -> BTreeSet<usize> {
        let all = 0..self.commits.len() + self.strikes.len();
        all.filter(|step| self.has(*step)).collect()
    }

    pub(crate) fn has_commit(&self, index: usize) -> bool {
        self.has(index)
    }

    pub(crate) fn has_strike(&self, index: usize) -> bool {
        self.has(self.commits.len() + index)
    }

    fn has(&self, step: usize) -> bool {
        self.only.as_ref().is_none_or(|only| only.contains(&step))
    }
}

/// Returns the fault that must hit an in-flight request before an effect of this kind can occur.
pub(crate) fn opening(kind: Kind) -> Option<Act> {
    match kind {
        Kind::Read | Kind::Take | Kind::Join | Kind::Lease | Kind::Settle | Kind::Ship => None,
        Kind::Renew => Some(Act::SetClockBack),
        Kind::Release => Some(Act::Stop),
        Kind::LookUp => Some(Act::Crash),
        Kind::LookAtStream => Some(Act::LoseAck),
    }
}

fn strike(kind: Kind, rng: &mut Chance) -> Strike {
    let nth = if opening(kind).is_some() { 1 } else { rng.within(1, 6) as u32 };
    let phase = rng.pick(&[Moment::Before, Moment::After]);
    Strike { when: When::At { kind, nth, moment: phase }, act: rng.pick(&Act::ALL) }
}

/// A set of step numbers in the command-line format, such as `0-3,7`.
pub(crate) struct Parts<'a>(pub &'a BTreeSet<usize>);

impl fmt::Display for Parts<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let numbers: Vec<i64> = self.0.iter().map(|step| *step as i64).collect();
        f.write_str(&outboxd_core::outbox::lease::ranges(&numbers))
    }
}

impl Parts<'_> {
    pub(crate) fn parse(text: &str) -> BTreeSet<usize> {
        outboxd_core::outbox::lease::parse_ranges(text).into_iter().filter_map(|step| step.try_into().ok()).collect()
    }
}
