//! Chooses between pipelined messages and shared atomic batches by measuring throughput.
//!
//! A server that syncs every message (`sync_interval: always`) stores a batch many times faster than the same messages
//! individually. A server that syncs periodically does not, and servers do not report their setting (docs/design.md).
//!
//! The tuner therefore measures regular traffic. If pipelining is slow despite a backlog, it tries shared batches and
//! keeps them only if they are clearly faster. It repeats the comparison periodically.

use crate::event::Millis;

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
/// The maximum batch length if there is no recent measurement.
const INITIAL_BATCH_LEN: usize = 128;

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
    /// When the last batch completed, and its rate in events per millisecond.
    last_batch: Option<(Millis, f64)>,
}

/// What a publisher has learned about one connection. A tenant's file is rarely open for long enough to measure it.
#[derive(Clone, Debug)]
pub struct Tuning {
    generation: u64,
    tuner: BatchTuner,
}

impl BatchTuner {
    /// Starts measuring a connection, from the conclusions of an earlier publisher if they are about the same one.
    pub(super) fn for_connection(generation: u64, earlier: Option<Tuning>) -> Self {
        earlier.filter(|earlier| earlier.generation == generation).map(|earlier| earlier.tuner).unwrap_or_default()
    }

    /// Returns the conclusions so far, if there are any. An unfinished trial counts as lost, and is not repeated at once.
    pub(super) fn conclusions(&self, generation: u64, now: Millis) -> Option<Tuning> {
        let mut tuner = Self { sample: None, ..self.clone() };
        if tuner.baseline_rate.take().is_some() {
            tuner.shares_batches = !tuner.shares_batches;
            tuner.next_trial_at = now + TRIAL_INTERVAL / 10;
        }
        (tuner.has_measured || tuner.last_batch.is_some()).then_some(Tuning { generation, tuner })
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

    /// Returns the longest batch that is expected to complete within `wait`. A batch is acked only once, when all of it
    /// is stored.
    pub(crate) fn max_batch_len(&self, wait: Millis, now: Millis) -> usize {
        let recent = self.last_batch.filter(|(at, _)| (0..TRIAL_INTERVAL).contains(&(now - at)));
        recent.map_or(INITIAL_BATCH_LEN, |(_, rate)| (rate * wait as f64) as usize)
    }

    /// Records that a request with this many messages was acked or timed out.
    pub(crate) fn record_batch(&mut self, messages: usize, sent_at: Millis, now: Millis) {
        if messages > 1 {
            self.last_batch = Some((now, messages as f64 / (now - sent_at).max(1) as f64));
        }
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
                // Size the first batch as if batching were no faster.
                self.last_batch = Some((now, rate));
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
    use crate::limits;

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
    fn conclusions_apply_to_the_same_connection_only() {
        let mut tuner = BatchTuner::default();
        assert!(tuner.conclusions(1, 0).is_none());
        run(&mut tuner, 0, MIN_SAMPLE_DURATION * 3 / 2, 2, 25);
        let during_trial = BatchTuner::for_connection(1, tuner.conclusions(1, 0));
        assert!(tuner.shares_batches() && !during_trial.shares_batches() && !during_trial.is_unmeasured());
        run(&mut tuner, MIN_SAMPLE_DURATION * 3 / 2, 1_000, 2, 25);
        assert!(BatchTuner::for_connection(1, tuner.conclusions(1, 0)).shares_batches());
        assert!(BatchTuner::for_connection(2, tuner.conclusions(1, 0)).is_unmeasured());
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
    fn batch_length_follows_the_measured_rate() {
        let mut tuner = BatchTuner::default();
        let wait = 1_000;
        tuner.record_batch(tuner.max_batch_len(wait, 0), 0, 20);
        assert!(tuner.max_batch_len(wait, 20) > limits::ATOMIC_BATCH);
        tuner.record_batch(1_000, 1_000, 5_000);
        assert_eq!(tuner.max_batch_len(wait, 5_000), 250, "the network is slow now");
        assert_eq!(tuner.max_batch_len(wait, 5_000 + TRIAL_INTERVAL), INITIAL_BATCH_LEN, "the measurement has expired");
        run(&mut tuner, 5_000, MIN_SAMPLE_DURATION + 2, 2, 0);
        assert_eq!((tuner.shares_batches(), tuner.max_batch_len(wait, 5_000 + MIN_SAMPLE_DURATION)), (true, 2_000));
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
