//! Grows the batches of an inbox that catches up with a backlog. Performs no I/O.
//!
//! Each batch costs a commit, an fsync and several thread switches, which is a quarter of all work at 256 messages. The
//! size therefore follows the rate of the last batch. That rate includes the gaps that the writer leaves to other
//! processes, so a busy application or a slow handler keeps the batches small.

use std::time::Duration;

use crate::nats::timers::BATCH_TARGET_TIME;

/// Four batches of this size fit into the consumer's `max_ack_pending`.
const MAX_GROWN: usize = 2_048;
/// An `inbox.batch` below the default was chosen to keep transactions short, and never grows.
const MIN_GROWING: usize = 256;

/// The current maximum number of messages in a batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchSize {
    configured: usize,
    current: usize,
}

impl BatchSize {
    pub(super) fn new(configured: usize) -> Self {
        Self { configured, current: configured }
    }

    pub(super) fn get(self) -> usize {
        self.current
    }

    /// Records that the inbox took `elapsed` for `messages`. The size at most doubles, and shrinks at once.
    pub(super) fn record(&mut self, messages: usize, elapsed: Duration) {
        if self.configured >= MIN_GROWING {
            let fitting = (messages as f64 * BATCH_TARGET_TIME.div_duration_f64(elapsed)) as usize;
            self.current = fitting.min(2 * self.current).min(MAX_GROWN).max(self.configured);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sizes after four full batches in which each message takes `micros`.
    fn sizes(size: &mut BatchSize, micros: u64) -> [usize; 4] {
        [(); 4].map(|()| {
            size.record(size.get(), Duration::from_micros(micros * size.get() as u64));
            size.get()
        })
    }

    #[test]
    fn batches_grow_while_they_are_quick_and_shrink_at_once() {
        let mut size = BatchSize::new(256);
        assert_eq!(sizes(&mut size, 5), [512, 1_024, 2_048, 2_048]);
        assert_eq!(sizes(&mut size, 40), [500; 4]);
        assert_eq!(sizes(&mut size, 1_000), [256; 4]);
        assert_eq!(sizes(&mut size, 0), [512, 1_024, 2_048, 2_048]);
        size.record(3, Duration::from_millis(1));
        assert_eq!(size.get(), 256, "the inbox has caught up");
    }

    #[test]
    fn small_and_large_settings_are_kept() {
        assert_eq!(sizes(&mut BatchSize::new(255), 1), [255; 4]);
        assert_eq!(sizes(&mut BatchSize::new(5_000), 1), [5_000; 4]);
    }
}
