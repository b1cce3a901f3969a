//! Chooses between pipelined messages and shared atomic batches by measuring throughput.
//!
//! A server that syncs every message (`sync_interval: always`) stores a batch many times faster than the same messages
//! individually. A server that syncs periodically does not, and servers do not report their setting (docs/adr/0005).
//!
//! The tuner therefore measures regular traffic. If pipelining is slow despite a backlog, it tries shared batches and
//! keeps them only if they are clearly faster. It repeats the comparison periodically.

use crate::event::Millis;

/// A sample must reach both this duration and [`MIN_SAMPLE_EVENTS`].
const SAMPLE: Millis = 100;
const EVENTS: usize = 64;
/// The rate, in events per millisecond and publisher, from which pipelining counts as fast. A server that syncs every
/// message does not reach it.
const FAST: f64 = 8.0;
/// This many events at 1.5 times [`FAST_RATE`] show that the server is fast before the sample is complete.
const PLENTY: usize = 256;
/// How much faster batches must be, since they add headers to messages and waste time when one is rejected.
const GAIN: f64 = 1.5;
/// The time between trials of the other mode.
const AGAIN: Millis = 60_000;
/// The maximum batch length if there is no recent measurement.
const FIRST: usize = 128;

/// The throughput measurements of one publisher.
#[derive(Clone, Debug, Default)]
pub struct Pace {
    together: bool,
    /// During a trial, the rate of the previous mode in events per millisecond.
    before: Option<f64>,
    /// The start of the current sample and the number of events acked since.
    sample: Option<(Millis, usize)>,
    rest: Millis,
    judged: bool,
    /// When the last batch completed, and its rate in events per millisecond.
    batch: Option<(Millis, f64)>,
}

impl Pace {
    /// Returns whether messages of different aggregates are currently sent in shared batches.
    pub fn together(&self) -> bool {
        self.together
    }

    /// Returns whether nothing has been measured yet. The caller then limits its window, because a full window on a
    /// slow server would delay the first batch.
    pub fn is_unknown(&self) -> bool {
        !self.judged
    }

    /// Returns the longest batch that is expected to complete within `wait`. A batch is acked only once, when all of it
    /// is stored.
    pub fn longest(&self, wait: Millis, now: Millis) -> usize {
        let recent = self.batch.filter(|(at, _)| (0..AGAIN).contains(&(now - at)));
        recent.map_or(FIRST, |(_, rate)| (rate * wait as f64) as usize)
    }

    /// Records that a request with this many messages was acked or timed out.
    pub fn landed(&mut self, messages: usize, sent_at: Millis, now: Millis) {
        if messages > 1 {
            self.batch = Some((now, messages as f64 / (now - sent_at).max(1) as f64));
        }
    }

    /// Records acks for `singles` pipelined events and `batched` events in shared batches. Returns `true` if the mode
    /// changed.
    ///
    /// `busy` says that enough events were in flight or ready for the broker to be the bottleneck.
    pub fn acked(&mut self, singles: usize, batched: usize, busy: bool, now: Millis) -> bool {
        // Count only events sent in the current mode. This excludes late acks from the other mode and events that
        // cannot be batched.
        let events = if self.together { batched } else { singles };
        let Some((since, acked)) = self.sample.filter(|(since, _)| busy && now >= *since) else {
            self.sample = (busy && events > 0).then_some((now, 0));
            return false;
        };
        let (elapsed, acked) = (now - since, acked + events);
        if elapsed < SAMPLE || acked < EVENTS {
            self.sample = Some((since, acked));
            self.judged |= acked >= PLENTY && acked as f64 >= FAST * 1.5 * elapsed.max(1) as f64;
            return false;
        }
        let previous_mode = self.together;
        self.judge(acked as f64 / elapsed as f64, now);
        self.judged = true;
        self.sample = (previous_mode == self.together).then_some((now, 0));
        previous_mode != self.together
    }

    fn judge(&mut self, rate: f64, now: Millis) {
        match self.before.take() {
            Some(before) => {
                let (batches, singles) = if self.together { (rate, before) } else { (before, rate) };
                self.together = batches >= singles * GAIN;
                self.rest = now.saturating_add(AGAIN);
            }
            None if now >= self.rest && (self.together || rate < FAST) => {
                self.before = Some(rate);
                self.together = !self.together;
                // Size the first batch as if batching were no faster.
                self.batch = Some((now, rate));
            }
            None => {}
        }
    }
}

/// Returns the publish mode shown in the status. `atomic` says whether the server and stream support atomic batches.
pub fn path(atomic: bool, together: bool) -> &'static str {
    match (atomic, together) {
        (false, _) => "pipelined",
        (true, false) => "pipelined + atomic runs",
        (true, true) => "atomic batches",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits;

    /// Simulates a broker with these rates, in events per millisecond. Returns the milliseconds spent using shared
    /// batches.
    fn run(tuner: &mut Pace, from: Millis, millis: Millis, singles: usize, batches: usize) -> usize {
        let mut together = 0;
        for now in from..from + millis {
            together += usize::from(tuner.together());
            let acked = if tuner.together() { (0, batches) } else { (singles, 0) };
            tuner.acked(acked.0, acked.1, true, now);
        }
        together
    }

    #[test]
    fn fast_broker_is_never_sent_shared_batches() {
        let mut tuner = Pace::default();
        assert_eq!(run(&mut tuner, 0, 200_000, 20, 500), 0);
    }

    #[test]
    fn batches_are_kept_if_every_message_is_synced() {
        let mut tuner = Pace::default();
        assert!(run(&mut tuner, 0, 100_000, 2, 25) > 99_000);
        assert!(tuner.together());
        // The server now syncs periodically, which the next trial detects.
        run(&mut tuner, 100_000, AGAIN + SAMPLE * 3, 25, 25);
        assert!(!tuner.together());
    }

    #[test]
    fn slow_broker_without_speedup_gets_one_trial_per_minute() {
        let mut tuner = Pace::default();
        let together = run(&mut tuner, 0, 10 * AGAIN, 3, 4);
        assert!((9 * SAMPLE as usize..=10 * (SAMPLE as usize + 2)).contains(&together), "{together}");
        assert!(!tuner.together());
    }

    #[test]
    fn batch_length_follows_the_measured_rate() {
        let (mut tuner, wait) = (Pace::default(), 1_000);
        tuner.landed(tuner.longest(wait, 0), 0, 20);
        assert!(tuner.longest(wait, 20) > limits::ATOMIC_BATCH);
        tuner.landed(1_000, 1_000, 5_000);
        assert_eq!(tuner.longest(wait, 5_000), 250, "the network is slow now");
        assert_eq!(tuner.longest(wait, 5_000 + AGAIN), FIRST, "the measurement has expired");
        run(&mut tuner, 5_000, SAMPLE + 2, 2, 0);
        assert_eq!((tuner.together(), tuner.longest(wait, 5_000 + SAMPLE)), (true, 2_000));
    }

    #[test]
    fn low_traffic_is_not_measured() {
        let mut tuner = Pace::default();
        for now in 0..100_000 {
            assert!(!tuner.acked(1, 0, now % SAMPLE != 0, now), "no sample is ever complete");
        }
        assert!(tuner.is_unknown());
    }

    #[test]
    fn late_acks_do_not_count_for_the_new_mode() {
        let mut tuner = Pace::default();
        run(&mut tuner, 0, SAMPLE + 2, 2, 0);
        assert!(tuner.together());
        for now in SAMPLE + 2..60 * SAMPLE {
            assert!(!tuner.acked(2, 0, true, now), "these acks belong to the previous mode");
        }
        run(&mut tuner, 60 * SAMPLE, 2 * SAMPLE, 2, 25);
        assert!(tuner.together());
    }
}
