//! A backlog of which an endpoint refuses long runs, and the time within which the other events must be sent (W7).

use outboxd_event::{Millis, Seq, limits};

use super::super::rng::Rng;
use super::oracle::{Invariant, ensure};
use super::plan::{PlannedEvent, Step};
use super::receiver::{Misbehavior, TIMEOUT};
use super::simulator::{SimEvent, Simulator};

/// The aggregates of the backlog start here. Each has one event.
const FIRST_AGGREGATE: usize = 1_000_000;

/// How long the oldest events fail before the newest are tried. The count restarts after each run.
const PATIENCE: Millis = 1_000;

/// Transactions that alternate between events that the first webhook's endpoint refuses and events that it accepts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Refusals {
    /// Each with its time from the start of the stage.
    commits: Vec<(Millis, Vec<PlannedEvent>)>,
    /// The `seq` of the first event, once the stage has started.
    first: Seq,
    /// The number of earlier events that had not been sent by then. Each is like a run of acceptable events.
    earlier: usize,
}

impl Refusals {
    pub(crate) fn random(rng: &mut Rng) -> Self {
        let status = Misbehavior::Responds(rng.pick(&[403, 404, 429, 500, 502, 503, 504]));
        let refusal = rng.pick(&[status, status, status, Misbehavior::Hangs]);
        // Rarely, a run is longer than what a webhook holds in memory.
        let longest = if rng.one_in(100) { 2 * limits::WEBHOOK_READ as i64 } else { rng.pick(&[4, 30, 60]) };
        let mut runs = Vec::new();
        for _ in 0..rng.between(1, 2) {
            runs.push((rng.between(longest / 2, longest), Some(refusal)));
            runs.push((rng.between(1, 4), None));
        }
        runs.push((rng.pick(&[0, 0, 3]), Some(refusal)));
        Self::new(runs.into_iter().map(|(length, refusal)| (rng.pick(&[0, 0, 2_000]), length as usize, refusal)))
    }

    /// Plans runs, each with its delay after the previous one, its length, and how its events are refused.
    pub(crate) fn new(runs: impl IntoIterator<Item = (Millis, usize, Option<Misbehavior>)>) -> Self {
        let mut at = 0;
        let mut aggregates = FIRST_AGGREGATE..;
        let commits = runs.into_iter().map(|(delay, length, refusal)| {
            at += delay;
            let event =
                |aggregate| PlannedEvent { poison: refusal.map(|how| (0, how)), ..PlannedEvent::plain(aggregate) };
            (at, aggregates.by_ref().take(length).map(event).collect())
        });
        Self { commits: commits.collect(), ..Self::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.commits.is_empty()
    }

    fn events(&self) -> impl Iterator<Item = (Seq, Millis, &PlannedEvent)> {
        let events = self.commits.iter().flat_map(|(at, events)| events.iter().map(|event| (*at, event)));
        (self.first..).zip(events).map(|(seq, (at, event))| (seq, at, event))
    }
}

impl Simulator {
    pub(crate) fn commit_refusals(&mut self) {
        self.refusals.first = self.oracle.events.len() as Seq + 1;
        let is_waiting = |seq: &Seq| !self.oracle.is_finished(0, *seq) && !self.oracle.was_sent(0, *seq);
        self.refusals.earlier = self.oracle.seqs().filter(is_waiting).count();
        for (at, events) in self.refusals.commits.clone() {
            self.schedule(at, SimEvent::Step(Step::Commit(events)));
        }
    }

    /// Checks that no acceptable event is overdue, `elapsed` after the start of the stage. Returns whether all were sent.
    pub(crate) fn check_refusals(&mut self, elapsed: Millis) -> bool {
        let mut is_done = self.refusals.commits.iter().all(|(at, _)| *at < elapsed);
        let Some(settings) = &self.configuration.webhooks[0] else { return is_done };
        let is_selected = |(seq, _, event): &(Seq, Millis, &PlannedEvent)| event.matches(*seq, settings);
        let (refused, accepted): (Vec<_>, Vec<_>) =
            self.refusals.events().filter(is_selected).partition(|(.., event)| event.poison.is_some());
        let is_used = |how| self.oracle.seqs().any(|seq| self.oracle.poison(0, seq) == Some(how));
        let pace = if is_used(Misbehavior::Responds(429)) || is_used(Misbehavior::Responds(503)) { 1_000 } else { 200 };
        let duration = if is_used(Misbehavior::Hangs) { TIMEOUT } else { self.receivers[0].latency + 10 };
        let request = duration + settings.max_rate.interval.as_millis() as Millis;
        // A retry may follow each pair of probes.
        let probe = pace + request * 3 / 2;
        let start = (self.refusals.commits.len() / 2 + self.refusals.earlier) as Millis * (PATIENCE + 2 * probe);
        // Each acceptable event may share a batch with refused ones, which is then halved until it is alone.
        let splits = Millis::from(settings.batch.unwrap_or(1).next_power_of_two().ilog2());
        let start = start + accepted.len() as Millis * (splits.min(1) * PATIENCE + splits * probe);
        let mut checks = Vec::new();
        for (seq, at, _) in accepted.iter().filter(|(seq, at, _)| *at < elapsed && !self.oracle.was_tried(0, *seq)) {
            let older = refused.iter().filter(|(other, ..)| other < seq).count();
            let between = (older.min(refused.len() - older) + accepted.len()) as Millis;
            let waited = elapsed - at;
            let limit = start + (2 * between + 2) * probe;
            checks.push(ensure(waited <= limit, Invariant::Unstalled, || {
                format!("{seq} has waited {waited} ms for refused events, and {limit} ms are allowed")
            }));
            is_done = false;
        }
        self.oracle.report(checks.into_iter().collect());
        is_done
    }
}
