//! Ends a search early if the server would still deduplicate its messages.
//!
//! A wrong answer stores an event twice, so all of this must hold for every message that has not been found:
//!
//! 1. It is in doubt because of a crash or a lost ack, and its [`FirstAttempt`] is known.
//! 2. The stream is the one that it was sent to, and does not end below the attempt's lower bound.
//! 3. The duplicate window has not been raised since. A raised window does not bring forgotten IDs back.
//! 4. Less than half of the window has passed by both clocks: ours since the attempt, and the server's since the first
//!    message above the lower bound. A time in the future is unknown.
//!
//! The publisher must still send the event in time. See [`LookupResult::Skipped`].

use std::time::Duration;

use super::StreamSearch;
use crate::jetstream::types::{LookupResult, RecentAttempt};
use crate::{FirstAttempt, Millis};

/// A scan of up to this many pages is finished. Its result lets the events go in batches, and spares the stored ones.
const SHORT_SCAN_PAGES: u64 = 4;

/// Returns whether a scan is long enough to be skipped, on a link that carries `page` messages at a time.
pub fn is_worth_skipping(sequences: u64, page: usize) -> bool {
    sequences > SHORT_SCAN_PAGES.saturating_mul(page as u64)
}

/// The remaining messages of a search, which meet every condition except that of the server's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Skip {
    /// No message is stored at or below this sequence.
    pub lower_bound: u64,
    age: Duration,
    duplicate_window: Duration,
}

impl StreamSearch<'_> {
    /// `duplicate_window` is the stream's current one.
    pub fn may_skip(&self, duplicate_window: Duration) -> Option<Skip> {
        let mut skip = Skip { lower_bound: self.last_seq, age: Duration::ZERO, duplicate_window };
        for position in self.remaining_positions() {
            let request = &self.requests[position];
            let RecentAttempt { age, first } = request.attempts.recent?;
            let FirstAttempt { lower_bound, duplicate_window: earlier_window, .. } = first;
            let is_same_stream = request.stream_created == self.created && lower_bound <= self.last_seq;
            let is_unseen = request.refill.is_none() && self.results[position] == LookupResult::Missing;
            if !is_unseen || !is_same_stream || duplicate_window > earlier_window || age >= duplicate_window / 2 {
                return None;
            }
            skip.lower_bound = skip.lower_bound.min(lower_bound);
            skip.age = skip.age.max(age);
        }
        Some(skip)
    }

    /// Ends the search if the server's clock allows it. `first_stored_at` is the time of the first message above
    /// [`Skip::lower_bound`], and `server_time` that of the stream's state.
    pub fn try_skip(&mut self, skip: Skip, first_stored_at: Millis, server_time: Millis) {
        let Ok(server_age) = u64::try_from(server_time - first_stored_at) else { return };
        let age = skip.age.max(Duration::from_millis(server_age));
        if age < skip.duplicate_window / 2 {
            for position in std::mem::take(&mut self.remaining).into_values().flatten() {
                self.results[position] = LookupResult::Skipped { age };
            }
        }
    }
}
