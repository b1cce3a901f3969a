//! The health of the broker as one publisher sees it: does it take anything? While it does not, this says what is tried.
//!
//! A refusal is an answer: its aggregate waits by itself and all others go on. But where nothing is acked after one, perhaps
//! everything is refused: then parked aggregates are tried in turn and not by their own wait, and all of them when an ack
//! tells that it is over. If no further aggregate is refused, the fault probably lies with these subjects. So they are tried ever
//! more rarely, in the end each once in the longest backoff.
//!
//! Where publishes are not answered, nothing else is sent but one probe at a time
//! ([`Health::is_stalled`]). The next ack of any publisher ends both. Time is an argument.

use crate::event::Millis;
use crate::limits;

/// So long after a refusal an ack may still come; from then on parked aggregates are tried one by one, at least this far
/// apart.
const QUIET: Millis = 1_000;

/// Time between two probes of a stalled publisher.
const PROBE: Millis = limits::PROBE.as_millis() as Millis;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Health(Option<Trouble>);

#[derive(Debug)]
struct Trouble {
    /// Nothing was acked since.
    since: Millis,
    /// The last news: an aggregate was refused that had not been, or something may have changed.
    news_at: Millis,
    probe_at: Millis,
    /// Publishes are not answered, or cannot be sent.
    stalled: bool,
    /// For the log, until it is told there; empty where the link has told it.
    reason: String,
    told: bool,
}

/// The answer to parked aggregates that ask whether they may go.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// They go when their wait is over.
    Free,
    /// Publishes are acked again: all of them go. `told`: the log says that nothing was acked.
    Over { told: bool },
    /// The one that has waited longest goes. The reason is there once, for the log.
    Probe(Option<String>),
    /// None.
    Rest,
}

impl Health {
    /// An aggregate was refused that had not been refused before.
    pub(super) fn refused(&mut self, reason: &str, now: Millis) {
        let trouble = self.0.get_or_insert_with(|| Trouble::new(now, now + QUIET, false, reason));
        (trouble.news_at, trouble.probe_at) = (now, trouble.probe_at.min(now + QUIET));
    }

    /// Nothing is answered, or nothing can be sent.
    pub(super) fn stall(&mut self, reason: &str, now: Millis) {
        if !self.is_stalled() {
            let since = self.0.as_ref().map_or(now, |trouble| trouble.since);
            self.0 = Some(Trouble::new(since, now + PROBE, true, reason));
        }
    }

    /// Nothing is sent but probes.
    pub(super) fn is_stalled(&self) -> bool {
        self.0.as_ref().is_some_and(|trouble| trouble.stalled)
    }

    /// There is a sign of life, the link was away, or the clock was set back: the next probe goes at once.
    pub(super) fn hurry(&mut self, now: Millis) {
        if let Some(trouble) = &mut self.0 {
            trouble.news_at = now;
            (trouble.since, trouble.probe_at) = (trouble.since.min(now), trouble.probe_at.min(now));
        }
    }

    /// To be asked before anything is sent. `acked`: when any publisher got its last ack; `rarest`: the longest time from one
    /// refused aggregate to the next.
    pub(super) fn turn(&mut self, acked: Millis, rarest: Millis, now: Millis) -> Turn {
        if let Some(Trouble { since, stalled, told, .. }) = self.0.take_if(|trouble| acked > trouble.since) {
            return if stalled || acked - since >= QUIET { Turn::Over { told } } else { Turn::Free };
        }
        let Some(trouble) = &mut self.0 else { return Turn::Free };
        if trouble.probe_at > now {
            return if trouble.is_young(now) { Turn::Free } else { Turn::Rest };
        }
        // as long again as there was no news: twice as far each time
        trouble.probe_at = now + if trouble.stalled { PROBE } else { (now - trouble.news_at).min(rarest).max(QUIET) };
        let fresh = !trouble.reason.is_empty();
        trouble.told |= fresh;
        Turn::Probe(fresh.then(|| std::mem::take(&mut trouble.reason)))
    }

    /// When [`Health::turn`] has something new to say, if the wait of the first parked aggregate ends at `parked`.
    pub(super) fn next(&self, parked: Option<Millis>, now: Millis) -> Option<Millis> {
        match &self.0 {
            None => parked,
            Some(trouble) if trouble.is_young(now) => parked.into_iter().chain([trouble.probe_at]).min(),
            Some(trouble) => Some(trouble.probe_at),
        }
    }
}

impl Trouble {
    fn new(since: Millis, probe_at: Millis, stalled: bool, reason: &str) -> Self {
        Self { since, news_at: since, probe_at, stalled, reason: reason.to_owned(), told: false }
    }

    /// Perhaps it is only this aggregate.
    fn is_young(&self, now: Millis) -> bool {
        !self.stalled && now < self.since + QUIET
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T: Millis = 1_000_000;
    const MINUTE: Millis = 60_000;

    #[test]
    fn a_refusal_among_acks_is_its_own_affair() {
        let mut health = Health::default();
        health.refused("forbidden", T);
        assert_eq!(health.turn(T - 5, MINUTE, T + 10), Turn::Free);
        assert_eq!(health.next(Some(T + 200), T + 10), Some(T + 200));
        assert_eq!(health.turn(T + 20, MINUTE, T + 30), Turn::Free);
        assert_eq!(health.turn(T + 20, MINUTE, T + 5_000), Turn::Free, "and forgotten");
    }

    #[test]
    fn refusals_without_an_ack_are_tried_in_turn_until_one_comes_and_others_may_be_sent() {
        let mut health = Health::default();
        health.refused("forbidden", T);
        health.refused("another", T + 300);
        assert_eq!(health.turn(T - 5, MINUTE, T + QUIET), Turn::Probe(Some("forbidden".into())));
        assert!(!health.is_stalled());
        assert_eq!(health.turn(T - 5, MINUTE, T + QUIET + 1), Turn::Rest);
        assert_eq!(health.next(Some(T), T + QUIET + 1), Some(T + 2 * QUIET));
        assert_eq!(health.turn(T - 5, MINUTE, T + 2 * QUIET), Turn::Probe(None), "told once");
        assert_eq!(health.turn(T + 2 * QUIET, MINUTE, T + 2 * QUIET), Turn::Over { told: true });
        assert_eq!(health.turn(T + 2 * QUIET, MINUTE, T + 2 * QUIET), Turn::Free);
    }

    #[test]
    fn while_nothing_is_acked_tries_get_rarer_until_there_is_news() {
        let mut health = Health::default();
        let probes = |health: &mut Health, from: Millis, count: usize| -> Vec<Millis> {
            let at = std::iter::successors(health.next(None, from), |at| {
                assert!(matches!(health.turn(T - 5, MINUTE, *at), Turn::Probe(_)), "{at}");
                health.next(None, *at)
            });
            at.take(count).map(|at| (at - from) / 1_000).collect()
        };
        health.refused("forbidden", T);
        assert_eq!(probes(&mut health, T, 9), [1, 2, 4, 8, 16, 32, 64, 124, 184]);
        let later = T + 200_000;
        health.refused("another", later);
        assert_eq!(probes(&mut health, later, 4), [1, 2, 4, 8]);
        health.hurry(later + 9_000);
        assert_eq!(probes(&mut health, later + 9_000, 4), [0, 1, 2, 4]);
    }

    #[test]
    fn without_answers_only_probes_are_sent_until_somebody_gets_an_ack() {
        let mut health = Health::default();
        health.stall("no ack", T);
        assert!(health.is_stalled());
        assert_eq!(health.turn(T - 5, MINUTE, T + 1), Turn::Rest);
        health.hurry(T + 2);
        assert_eq!(health.turn(T - 5, MINUTE, T + 2), Turn::Probe(Some("no ack".into())));
        assert_eq!(health.next(None, T + 2), Some(T + 2 + PROBE));
        assert_eq!(health.turn(T + 3, MINUTE, T + 4), Turn::Over { told: true });
        assert!(!health.is_stalled());
    }
}
