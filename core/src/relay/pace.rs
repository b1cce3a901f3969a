//! Whether messages of different aggregates go one by one or together as atomic batches.
//!
//! A server that syncs each message (`sync_interval: always`) stores a batch many times as fast as its messages by
//! themselves; one that syncs now and then does not, and no server says which it is (docs/adr/0005). So it is measured by
//! what is sent anyway: where one by one is slow although plenty is on its way, batches are tried, and kept only where
//! they are clearly faster. Now and then the other way is tried again. Time is an argument.

use crate::event::Millis;

/// Length of one measurement, and events that it needs at least.
const SAMPLE: Millis = 100;
const EVENTS: usize = 64;
/// Events a millisecond of one publisher from which on one by one is fast: no server that syncs each message does it.
const FAST: f64 = 8.0;
/// So many events, half as fast again, settle it before a whole measurement is over.
const PLENTY: usize = 256;
/// Batches leave headers on their messages and lose time where one is refused: they must be so much faster.
const GAIN: f64 = 1.5;
/// From one trial to the next.
const AGAIN: Millis = 60_000;
/// Most messages of a batch where no batch was sent lately.
const FIRST: usize = 128;

/// What one publisher has measured. See the module.
#[derive(Clone, Debug, Default)]
pub struct Pace {
    together: bool,
    /// Events a millisecond of the way before, while the other one is on trial.
    before: Option<f64>,
    /// Begin of the current measurement, and the events acked since.
    sample: Option<(Millis, usize)>,
    /// Nothing is tried before this instant.
    rest: Millis,
    judged: bool,
    /// When the last batch had its answer, and its events a millisecond.
    batch: Option<(Millis, f64)>,
}

impl Pace {
    /// Messages of different aggregates go together now.
    pub fn together(&self) -> bool {
        self.together
    }

    /// Nothing was measured yet: what is on its way to a slow server now delays the first batch.
    pub fn is_unknown(&self) -> bool {
        !self.judged
    }

    /// Most messages of a batch. It has one answer, when all of it is stored: so it must not need longer than `wait`.
    pub fn longest(&self, wait: Millis, now: Millis) -> usize {
        let lately = self.batch.filter(|(at, _)| (0..AGAIN).contains(&(now - at)));
        lately.map_or(FIRST, |(_, rate)| (rate * wait as f64) as usize)
    }

    /// So many messages that were sent together had their answer, or none in time.
    pub fn landed(&mut self, messages: usize, sent_at: Millis, now: Millis) {
        if messages > 1 {
            self.batch = Some((now, messages as f64 / (now - sent_at).max(1) as f64));
        }
    }

    /// So many events were acked that had gone one by one, and so many that had gone together. `busy`: plenty of others
    /// were on their way or ready all the time, so that the broker set the pace. True where the way changes.
    pub fn acked(&mut self, singles: usize, batched: usize, busy: bool, now: Millis) -> bool {
        // only events that went the current way count: not late answers to the other way, nor events that may not be batched
        let events = if self.together { batched } else { singles };
        let Some((since, acked)) = self.sample.filter(|(since, _)| busy && now >= *since) else {
            self.sample = (busy && events > 0).then_some((now, 0));
            return false;
        };
        let (took, acked) = (now - since, acked + events);
        if took < SAMPLE || acked < EVENTS {
            self.sample = Some((since, acked));
            self.judged |= acked >= PLENTY && acked as f64 >= FAST * 1.5 * took.max(1) as f64;
            return false;
        }
        let was = self.together;
        self.judge(acked as f64 / took as f64, now);
        self.judged = true;
        self.sample = (was == self.together).then_some((now, 0));
        was != self.together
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
                // the first batch is as long as if it gained nothing
                self.batch = Some((now, rate));
            }
            None => {}
        }
    }
}

/// How events are sent, in words for the status. `atomic`: server and stream take atomic batches.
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

    /// Lets a broker of these rates (events a millisecond, one by one and together) work for a while; answers how many
    /// milliseconds of it events went together.
    fn run(pace: &mut Pace, from: Millis, millis: Millis, singles: usize, batches: usize) -> usize {
        let mut together = 0;
        for now in from..from + millis {
            together += usize::from(pace.together());
            let acked = if pace.together() { (0, batches) } else { (singles, 0) };
            pace.acked(acked.0, acked.1, true, now);
        }
        together
    }

    #[test]
    fn a_fast_broker_is_left_alone() {
        let mut pace = Pace::default();
        assert_eq!(run(&mut pace, 0, 200_000, 20, 500), 0);
    }

    #[test]
    fn batches_are_kept_where_each_message_is_synced() {
        let mut pace = Pace::default();
        assert!(run(&mut pace, 0, 100_000, 2, 25) > 99_000);
        assert!(pace.together());
        // the server syncs lazily from now on: the next trial shows it
        run(&mut pace, 100_000, AGAIN + SAMPLE * 3, 25, 25);
        assert!(!pace.together());
    }

    #[test]
    fn a_slow_broker_that_gains_nothing_by_batches_sees_one_trial_a_minute() {
        let mut pace = Pace::default();
        let together = run(&mut pace, 0, 10 * AGAIN, 3, 4);
        assert!((9 * SAMPLE as usize..=10 * (SAMPLE as usize + 2)).contains(&together), "{together}");
        assert!(!pace.together());
    }

    #[test]
    fn a_batch_is_as_long_as_its_answer_may_take() {
        let (mut pace, wait) = (Pace::default(), 1_000);
        pace.landed(pace.longest(wait, 0), 0, 20);
        assert!(pace.longest(wait, 20) > limits::ATOMIC_BATCH);
        pace.landed(1_000, 1_000, 5_000);
        assert_eq!(pace.longest(wait, 5_000), 250, "the line is slow now");
        assert_eq!(pace.longest(wait, 5_000 + AGAIN), FIRST, "and may be fast again");
        run(&mut pace, 5_000, SAMPLE + 2, 2, 0);
        assert_eq!((pace.together(), pace.longest(wait, 5_000 + SAMPLE)), (true, 2_000));
    }

    #[test]
    fn a_trickle_measures_nothing() {
        let mut pace = Pace::default();
        for now in 0..100_000 {
            assert!(!pace.acked(1, 0, now % SAMPLE != 0, now), "no measurement is ever whole");
        }
        assert!(pace.is_unknown());
    }

    #[test]
    fn what_was_on_its_way_before_a_change_says_nothing_about_the_new_way() {
        let mut pace = Pace::default();
        run(&mut pace, 0, SAMPLE + 2, 2, 0);
        assert!(pace.together());
        for now in SAMPLE + 2..60 * SAMPLE {
            assert!(!pace.acked(2, 0, true, now), "these are still the old ones");
        }
        run(&mut pace, 60 * SAMPLE, 2 * SAMPLE, 2, 25);
        assert!(pace.together());
    }
}
