//! Limits a background comparison to a tenth of the elapsed time. Pure.
//!
//! The comparison works in bursts of several chunks, because the file may be closed in each pause, and opening the file
//! parses the whole schema.

use std::time::{Duration, Instant};

/// A pause takes this many times as long as the burst before it.
const PAUSE_FACTOR: u32 = 9;

/// The longest pause. A limit is needed because a burst's duration may include waiting for a lock.
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// The minimum length of a burst.
const MIN_BURST: Duration = Duration::from_millis(20);
/// A burst also lasts at least this many times as long as its first chunk, which may have had to open the file.
const BURST_FACTOR: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct Pace {
    /// When the last step began, if it has read a chunk.
    chunk_began_at: Option<Instant>,
    burst: Option<Burst>,
    resume_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Burst {
    worked: Duration,
    length: Duration,
}

impl Pace {
    /// Returns when the last pause ends.
    pub(super) fn resume_at(&self) -> Option<Instant> {
        self.resume_at
    }

    /// Records that the step which began `now` reads a chunk.
    pub(super) fn record_chunk(&mut self, now: Instant) {
        self.chunk_began_at = Some(now);
    }

    /// Records the start of a step. A step that reads a chunk is followed at once by the next step, so `now` is also
    /// the end of the previous chunk.
    pub(super) fn begin_step(&mut self, now: Instant) {
        let Some(began_at) = self.chunk_began_at.take() else { return };
        let chunk_time = now - began_at;
        let burst = self
            .burst
            .get_or_insert(Burst { worked: Duration::ZERO, length: MIN_BURST.max(chunk_time * BURST_FACTOR) });
        burst.worked += chunk_time;
        if burst.worked >= burst.length {
            self.resume_at = Some(now + MAX_PAUSE.min(burst.worked * PAUSE_FACTOR));
            self.burst = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the pause after each of these chunks, in milliseconds.
    fn pauses(chunks: &[u64]) -> Vec<u128> {
        let mut pace = Pace::default();
        let mut now = Instant::now();
        let run = |millis: &u64| {
            pace.record_chunk(now);
            now += Duration::from_millis(*millis);
            pace.begin_step(now);
            let pause = pace.resume_at().map_or(Duration::ZERO, |at| at.saturating_duration_since(now));
            now += pause;
            pause.as_millis()
        };
        chunks.iter().map(run).collect()
    }

    #[test]
    fn each_burst_is_followed_by_nine_times_its_length() {
        assert_eq!(pauses(&[5; 8]), [0, 0, 0, 180, 0, 0, 0, 180]);
        assert_eq!(pauses(&[50, 40, 40, 20]), [0, 0, 0, 1_350]);
    }
}
