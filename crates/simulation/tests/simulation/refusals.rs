//! The last stage of some seeds: the stream refuses or ignores the subjects of many aggregates, and nothing else is
//! wrong. Events of other aggregates must then be stored within a time limit.

use std::collections::BTreeSet;

use outboxd_event::{Millis, limits};

use super::faults::ActiveFault;
use super::plan::{PlannedCommit, PlannedEvent, RateSettings};
use super::rng::Rng;
use super::simulator::{SimEvent, Simulator};

/// Aggregates from this number on are refused. Their IDs end in [`REFUSED_SUFFIX`].
pub(crate) const FIRST_REFUSED: u16 = 1_000;
pub(crate) const REFUSED_SUFFIX: &str = "-refused";

/// The time limit for an acceptable event once every refused aggregate has been tried.
const TIME_LIMIT: Millis = 2_000;

/// How many acceptable events are written after the first.
const LATER_EVENTS: u32 = 6;

/// The events that the stream does not take.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlannedRefusals {
    /// Whether they get no reply, instead of "no responders".
    are_ignored: bool,
    aggregates: u16,
    events_per_aggregate: u16,
}

/// The steps of the stage, in order.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RefusalStep {
    /// Clears what remains of earlier faults, and writes an event to see that the relay works.
    Prepare,
    /// Writes the refused events, followed by an acceptable one.
    Begin,
    /// Writes an acceptable event, and later `remaining` more.
    Write { remaining: u32 },
    /// The time limit of the event with this number has passed.
    Check { event: usize, time_limit: Millis },
}

impl PlannedRefusals {
    pub(crate) fn random(rng: &mut Rng) -> Option<Self> {
        let (aggregates, events_per_aggregate) = match rng.between(0, 199) {
            0 => (1_500, 1),
            1 => (20, 100),
            2..25 => (rng.between(1, 200) as u16, 1),
            _ => return None,
        };
        Some(Self { are_ignored: rng.one_in(2), aggregates, events_per_aggregate })
    }

    /// Returns the time limit of the event that follows the refused ones. Those that get no reply occupy the window for
    /// `ack_wait`, and the first window is smaller than the others.
    fn first_time_limit(&self, ack_wait: Millis) -> Millis {
        let windows = 2 + 2 * usize::from(self.aggregates).div_ceil(limits::PUBLISH_WINDOW);
        TIME_LIMIT + if self.are_ignored { ack_wait * windows as Millis } else { 10 * Millis::from(self.aggregates) }
    }
}

impl Simulator {
    /// Starts the next part of the stage, when everything has been delivered. Returns `false` if none is left.
    pub(crate) fn advance_refusals(&mut self) -> bool {
        let Some(step) = self.next_refusal_step.take() else { return false };
        if self.plan.refusals.is_none() {
            return false;
        }
        let frozen_until = self.daemons.iter().filter_map(|daemon| daemon.frozen_until).max();
        let calm_at = frozen_until.unwrap_or(0).max(self.faults.locked_until).max(self.now);
        // A daemon that thaws, stops or takes over needs a moment more.
        self.schedule_refusal_step(calm_at - self.now + self.plan.lease, step);
        true
    }

    fn schedule_refusal_step(&mut self, delay: Millis, step: RefusalStep) {
        self.faults.awaiting_heal += 1;
        self.schedule(delay, SimEvent::Refusals(step));
    }

    pub(crate) fn on_refusal_step(&mut self, step: RefusalStep) {
        self.faults.awaiting_heal -= 1;
        let Some(refusals) = self.plan.refusals else { return };
        match step {
            RefusalStep::Prepare => {
                // The time limits leave no time for the refused events to cross a slow link.
                self.link = None;
                self.faults.next_ack = None;
                self.faults.next_read_delay = 0;
                self.stream.unknown_errors = 0;
                self.configuration.rate_settings = RateSettings::ALL[0];
                self.reload();
                self.write_event_for(1);
                self.next_refusal_step = Some(RefusalStep::Begin);
            }
            RefusalStep::Begin => {
                self.log(|| format!("-- {refusals:?}"));
                let stream = &mut self.stream;
                let subjects: &mut BTreeSet<String> = if refusals.are_ignored {
                    &mut stream.ignored_aggregates
                } else {
                    &mut stream.uncovered_aggregates
                };
                subjects.insert(REFUSED_SUFFIX.into());
                let aggregates = (FIRST_REFUSED..FIRST_REFUSED + refusals.aggregates).cycle();
                let count = usize::from(refusals.aggregates * refusals.events_per_aggregate);
                let events =
                    aggregates.take(count).map(|aggregate| PlannedEvent { aggregate, delay: None, poison: None });
                self.write_events(&PlannedCommit { at: self.now, events: events.collect(), rolls_back: false });
                let time_limit = refusals.first_time_limit(self.plan.ack_wait);
                self.write_acceptable_event(time_limit);
                self.schedule_refusal_step(time_limit, RefusalStep::Write { remaining: LATER_EVENTS - 1 });
            }
            RefusalStep::Write { remaining } => {
                self.write_acceptable_event(TIME_LIMIT);
                match remaining.checked_sub(1) {
                    Some(remaining) => {
                        let pause = self.rng.between(1, 8_000);
                        self.schedule_refusal_step(pause, RefusalStep::Write { remaining });
                    }
                    None => {
                        self.faults.awaiting_heal += 1;
                        self.schedule(TIME_LIMIT, SimEvent::Heal(ActiveFault::RejectedSubject(REFUSED_SUFFIX.into())));
                    }
                }
            }
            RefusalStep::Check { event, time_limit } => self.oracle.check_prompt(&format!("e{event}"), time_limit),
        }
    }

    fn write_acceptable_event(&mut self, time_limit: Millis) {
        self.schedule_refusal_step(time_limit, RefusalStep::Check { event: self.next_event, time_limit });
        let aggregate = self.rng.between(1, 4) as u16;
        self.write_event_for(aggregate);
    }
}
