//! Chooses between pipelined messages and shared atomic batches by measuring throughput.
//!
//! A server that syncs every message (`sync_interval: always`) stores a batch many times faster than the same messages
//! individually. A server that syncs periodically does not, and servers do not report their setting (docs/design.md).
//!
//! The tuner therefore measures regular traffic. If pipelining is slow despite a backlog, it tries shared batches and
//! keeps them only if they are clearly faster. It repeats the comparison periodically.

use crate::publisher::send_window::LinkEstimate;
use outboxd_event::Millis;

/// A sample must reach both this duration and [`MIN_SAMPLE_EVENTS`].
const MIN_SAMPLE_DURATION: Millis = 100;
const MIN_SAMPLE_EVENTS: usize = 64;
/// The rate, in events per millisecond and publisher, from which pipelining counts as fast. A server that syncs every
/// message does not reach it.
const FAST_RATE: f64 = 8.0;
/// This many events at 1.5 times [`FAST_RATE`] show that the server is fast before the sample is complete.
const EARLY_DECISION_EVENTS: usize = 256;
/// How much faster batches must be, since they add headers to messages and waste time when one is rejected.
const MIN_SPEEDUP: f64 = 1.5;
/// The time between trials of the other mode.
const TRIAL_INTERVAL: Millis = 60_000;

/// The throughput measurements of one publisher.
#[derive(Clone, Debug, Default)]
pub(crate) struct BatchTuner {
    shares_batches: bool,
    /// During a trial, the rate of the previous mode in events per millisecond.
    baseline_rate: Option<f64>,
    /// The start of the current sample and the number of events acked since.
    sample: Option<(Millis, usize)>,
    next_trial_at: Millis,
    has_measured: bool,
}

/// What a publisher has learned about one connection. A tenant's file is rarely open for long enough to measure it.
#[derive(Clone, Debug)]
pub struct Tuning {
    pub(super) generation: u64,
    pub(super) tuner: BatchTuner,
    pub(super) link: LinkEstimate,
}

impl BatchTuner {
    /// Returns the conclusions so far. An unfinished trial counts as lost, and is not repeated at once.
    pub(super) fn conclusions(&self, now: Millis) -> Self {
        let mut tuner = Self { sample: None, ..self.clone() };
        if tuner.baseline_rate.take().is_some() {
            tuner.shares_batches = !tuner.shares_batches;
            tuner.next_trial_at = now + TRIAL_INTERVAL / 10;
        }
        tuner
    }

    /// Returns whether messages of different aggregates are currently sent in shared batches.
    pub(crate) fn shares_batches(&self) -> bool {
        self.shares_batches
    }

    /// Returns whether nothing has been measured yet. The caller then limits its window, because a full window on a
    /// slow server would delay the first batch.
    pub(crate) fn is_unmeasured(&self) -> bool {
        !self.has_measured
    }

    /// Records acks for `singles` pipelined events and `batched` events in shared batches. Returns `true` if the mode
    /// changed.
    ///
    /// `busy` says that enough events were in flight or ready for the broker to be the bottleneck.
    pub(crate) fn record_acks(&mut self, singles: usize, batched: usize, busy: bool, now: Millis) -> bool {
        // Count only events sent in the current mode. This excludes late acks from the other mode and events that
        // cannot be batched.
        let events = if self.shares_batches { batched } else { singles };
        let Some((since, acked)) = self.sample.filter(|(since, _)| busy && now >= *since) else {
            self.sample = (busy && events > 0).then_some((now, 0));
            return false;
        };
        let elapsed = now - since;
        let acked = acked + events;
        if elapsed < MIN_SAMPLE_DURATION || acked < MIN_SAMPLE_EVENTS {
            self.sample = Some((since, acked));
            self.has_measured |=
                acked >= EARLY_DECISION_EVENTS && acked as f64 >= FAST_RATE * 1.5 * elapsed.max(1) as f64;
            return false;
        }
        let previous_mode = self.shares_batches;
        self.choose_mode(acked as f64 / elapsed as f64, now);
        self.has_measured = true;
        self.sample = (previous_mode == self.shares_batches).then_some((now, 0));
        previous_mode != self.shares_batches
    }

    fn choose_mode(&mut self, rate: f64, now: Millis) {
        match self.baseline_rate.take() {
            Some(before) => {
                let (batches, singles) = if self.shares_batches { (rate, before) } else { (before, rate) };
                self.shares_batches = batches >= singles * MIN_SPEEDUP;
                self.next_trial_at = now.saturating_add(TRIAL_INTERVAL);
            }
            None if now >= self.next_trial_at && (self.shares_batches || rate < FAST_RATE) => {
                self.baseline_rate = Some(rate);
                self.shares_batches = !self.shares_batches;
            }
            None => {}
        }
    }
}

/// How a publisher sends events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PublishMode {
    /// Every event is sent on its own, because the server or the stream does not support atomic batches.
    Pipelined,
    /// Consecutive events of one aggregate are sent as an atomic batch.
    BatchPerAggregate,
    /// Events of several aggregates share an atomic batch.
    SharedBatches,
}

impl PublishMode {
    pub fn new(supports_atomic_batches: bool, shares_batches: bool) -> Self {
        match (supports_atomic_batches, shares_batches) {
            (false, _) => Self::Pipelined,
            (true, false) => Self::BatchPerAggregate,
            (true, true) => Self::SharedBatches,
        }
    }

    /// Returns the name shown in the status.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pipelined => "pipelined",
            Self::BatchPerAggregate => "pipelined + atomic runs",
            Self::SharedBatches => "atomic batches",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a broker with these rates, in events per millisecond. Returns the milliseconds spent using shared
    /// batches.
    fn run(tuner: &mut BatchTuner, from: Millis, millis: Millis, singles: usize, batches: usize) -> usize {
        let mut together = 0;
        for now in from..from + millis {
            together += usize::from(tuner.shares_batches());
            let acked = if tuner.shares_batches() { (0, batches) } else { (singles, 0) };
            tuner.record_acks(acked.0, acked.1, true, now);
        }
        together
    }

    #[test]
    fn fast_broker_is_never_sent_shared_batches() {
        let mut tuner = BatchTuner::default();
        assert_eq!(run(&mut tuner, 0, 200_000, 20, 500), 0);
    }

    #[test]
    fn unfinished_trial_is_no_conclusion() {
        let mut tuner = BatchTuner::default();
        assert!(tuner.conclusions(0).is_unmeasured());
        run(&mut tuner, 0, MIN_SAMPLE_DURATION * 3 / 2, 2, 25);
        let during_trial = tuner.conclusions(0);
        assert!(tuner.shares_batches() && !during_trial.shares_batches() && !during_trial.is_unmeasured());
        run(&mut tuner, MIN_SAMPLE_DURATION * 3 / 2, 1_000, 2, 25);
        assert!(tuner.conclusions(0).shares_batches());
    }

    #[test]
    fn batches_are_kept_if_every_message_is_synced() {
        let mut tuner = BatchTuner::default();
        assert!(run(&mut tuner, 0, 100_000, 2, 25) > 99_000);
        assert!(tuner.shares_batches());
        // The server now syncs periodically, which the next trial detects.
        run(&mut tuner, 100_000, TRIAL_INTERVAL + MIN_SAMPLE_DURATION * 3, 25, 25);
        assert!(!tuner.shares_batches());
    }

    #[test]
    fn slow_broker_without_speedup_gets_one_trial_per_minute() {
        let mut tuner = BatchTuner::default();
        let together = run(&mut tuner, 0, 10 * TRIAL_INTERVAL, 3, 4);
        assert!(
            (9 * MIN_SAMPLE_DURATION as usize..=10 * (MIN_SAMPLE_DURATION as usize + 2)).contains(&together),
            "{together}"
        );
        assert!(!tuner.shares_batches());
    }

    #[test]
    fn low_traffic_is_not_measured() {
        let mut tuner = BatchTuner::default();
        for now in 0..100_000 {
            assert!(!tuner.record_acks(1, 0, now % MIN_SAMPLE_DURATION != 0, now), "no sample is ever complete");
        }
        assert!(tuner.is_unmeasured());
    }

    #[test]
    fn late_acks_do_not_count_for_the_new_mode() {
        let mut tuner = BatchTuner::default();
        run(&mut tuner, 0, MIN_SAMPLE_DURATION + 2, 2, 0);
        assert!(tuner.shares_batches());
        for now in MIN_SAMPLE_DURATION + 2..60 * MIN_SAMPLE_DURATION {
            assert!(!tuner.record_acks(2, 0, true, now), "these acks belong to the previous mode");
        }
        run(&mut tuner, 60 * MIN_SAMPLE_DURATION, 2 * MIN_SAMPLE_DURATION, 2, 25);
        assert!(tuner.shares_batches());
    }
}
