//! Estimates how many bytes to keep in flight on one direction of a network connection.
//!
//! A limit in messages assumes a link: 1,024 events are nothing on a LAN, and more than a minute of LTE-M. Whatever is
//! sent behind them times out. So publishes, pulls and reads are also limited to what the link carries in about
//! [`TARGET_DELAY`]. Each of them reports its transfers to a [`LinkWindow`]:
//!
//! | transfer | effect on the window |
//! |---|---|
//! | on time | grows to what the link would have carried in the allowed time, at most eight times the transfer or 64 KiB |
//! | late | shrinks to what the link carried in the allowed time |
//! | late, although it was small and the window is at its minimum | none; the link has a long delay, so more time is allowed |
//!
//! A small transfer that is on time may be limited by the delay alone, so it never shrinks the window. Nor does idle time.

use std::time::Duration;

/// How long the bytes in flight should take to cross the link.
pub const TARGET_DELAY: Duration = Duration::from_secs(2);

/// The window before the first transfer. LTE-M, at 128 kbit/s, carries it in [`TARGET_DELAY`].
pub const INITIAL_BYTES: usize = 32 << 10;

/// The smallest window.
pub const MIN_BYTES: usize = 8 << 10;

/// A link may let a short burst pass faster than its rate, so one transfer vouches for only this multiple of its size.
const MAX_GROWTH: usize = 8;

/// A transfer of any size can vouch for this much, so that a burst after a trickle of events rarely waits for a response.
/// LTE-M carries it within the default `ack_wait`.
const TRICKLE_BYTES: usize = 2 * INITIAL_BYTES;

/// The rate of the slowest link that a single large message is expected to cross: half that of LTE-M.
const SLOWEST_BYTES_PER_SECOND: u64 = 8_000;

/// Returns how long `bytes` take on the slowest link that is supported.
pub fn longest_transit(bytes: usize) -> Duration {
    Duration::from_millis((bytes as u64).saturating_mul(1_000) / SLOWEST_BYTES_PER_SECOND)
}

/// A request and its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// What the link carried in that time, including what was ahead in the queue.
    pub bytes: usize,
    /// The time from the request to the response.
    pub elapsed: Duration,
}

/// The number of bytes that may be in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkWindow {
    bytes: usize,
    target: Duration,
    /// The round-trip time of a link that is late even without a queue, and zero for other links.
    long_delay: Duration,
    is_saturated: bool,
}

impl Default for LinkWindow {
    fn default() -> Self {
        Self::new(INITIAL_BYTES, TARGET_DELAY)
    }
}

impl LinkWindow {
    /// Creates a window of `bytes` whose transfers should take at most `target`.
    pub fn new(bytes: usize, target: Duration) -> Self {
        Self { bytes: bytes.max(MIN_BYTES), target, long_delay: Duration::ZERO, is_saturated: false }
    }

    /// Returns the size of the window.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns `true` if `more` bytes may be added to those `in_flight`. One message of any size fits an empty window.
    pub fn fits(&self, in_flight: usize, more: usize) -> bool {
        in_flight == 0 || in_flight.saturating_add(more) <= self.bytes
    }

    /// Returns `true` if the last transfer took at least half of the allowed time, so that the link is the bottleneck.
    pub fn is_saturated(&self) -> bool {
        self.is_saturated
    }

    /// Learns from a completed transfer.
    pub fn record(&mut self, transfer: Transfer) {
        self.long_delay = self.long_delay.min(transfer.elapsed);
        let cannot_be_smaller = self.bytes == MIN_BYTES && transfer.bytes <= MIN_BYTES;
        if cannot_be_smaller && transfer.elapsed > self.allowed() {
            // The limit keeps a stall from hiding the rate of the link.
            self.long_delay = transfer.elapsed.min(self.target * 5 / 4);
        }
        let allowed = self.allowed();
        let carried = scale(transfer, allowed);
        self.is_saturated = transfer.elapsed >= allowed / 2;
        if transfer.elapsed <= allowed {
            let limit = transfer.bytes.saturating_mul(MAX_GROWTH).max(TRICKLE_BYTES);
            let proven = carried.min(limit);
            self.bytes = self.bytes.max(proven);
        } else {
            self.shrink_to(carried);
        }
    }

    /// Reduces the window to `bytes`, or to its minimum, after a transfer that did not complete.
    pub fn shrink_to(&mut self, bytes: usize) {
        self.bytes = self.bytes.min(bytes).max(MIN_BYTES);
    }

    /// Returns how long a transfer may take.
    pub fn allowed(&self) -> Duration {
        self.target.max(self.long_delay + self.target / 2)
    }
}

/// Returns the bytes that the link carries in `time` at the rate of `transfer`.
fn scale(transfer: Transfer, time: Duration) -> usize {
    let bytes = transfer.bytes as u128 * time.as_micros() / transfer.elapsed.as_micros().max(1);
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a full window `rounds` times, and returns the time of the last round.
    fn fill(window: &mut LinkWindow, bytes_per_second: f64, round_trip_ms: u64, rounds: usize) -> Duration {
        let mut elapsed = Duration::ZERO;
        for _ in 0..rounds {
            let bytes = window.bytes();
            elapsed = Duration::from_millis(round_trip_ms) + Duration::from_secs_f64(bytes as f64 / bytes_per_second);
            window.record(Transfer { bytes, elapsed });
        }
        elapsed
    }

    #[test]
    fn window_settles_at_the_target_delay() {
        for (rate, round_trip) in [(2_500_000.0, 80), (125_000.0, 150), (16_000.0, 600), (625_000.0, 700)] {
            let mut window = LinkWindow::default();
            let last_round = fill(&mut window, rate, round_trip, 10);
            assert!(last_round.abs_diff(TARGET_DELAY) < Duration::from_millis(100), "{rate}: {last_round:?}");
            assert!(window.is_saturated());
        }
    }

    #[test]
    fn fast_link_opens_the_window_in_three_round_trips() {
        let mut window = LinkWindow::default();
        fill(&mut window, 1e9, 1, 3);
        assert_eq!(window.bytes(), 16 << 20);
        assert!(!window.is_saturated());
    }

    #[test]
    fn small_transfers_on_time_leave_the_window_alone() {
        let mut window = LinkWindow::new(1 << 20, TARGET_DELAY);
        window.record(Transfer { bytes: 300, elapsed: Duration::from_millis(700) });
        window.record(Transfer { bytes: 300, elapsed: Duration::ZERO });
        assert_eq!(window.bytes(), 1 << 20);
    }

    #[test]
    fn trickle_opens_the_window_a_little_and_only_on_a_fast_link() {
        for (round_trip, expected) in [(1, TRICKLE_BYTES), (600, INITIAL_BYTES)] {
            let mut window = LinkWindow::default();
            (0..100).for_each(|_| window.record(Transfer { bytes: 2_000, elapsed: Duration::from_millis(round_trip) }));
            assert_eq!(window.bytes(), expected);
        }
    }

    #[test]
    fn one_late_transfer_fits_the_window_to_a_slower_link() {
        let mut window = LinkWindow::new(1 << 20, TARGET_DELAY);
        window.record(Transfer { bytes: 160_000, elapsed: Duration::from_secs(10) });
        assert_eq!(window.bytes(), 32_000);
    }

    #[test]
    fn link_whose_round_trip_exceeds_the_target_is_still_filled() {
        let mut window = LinkWindow::default();
        fill(&mut window, 125_000.0, 2_200, 40);
        assert!(window.bytes() > 100_000, "{}", window.bytes());
        fill(&mut window, 125_000.0, 100, 5);
        assert!(window.allowed() < Duration::from_millis(2_200), "{:?}", window.allowed());
    }

    #[test]
    fn one_message_of_any_size_fits_an_empty_window() {
        let window = LinkWindow::default();
        assert!(window.fits(0, 1 << 20));
        assert!(window.fits(1, INITIAL_BYTES - 1));
        assert!(!window.fits(1, INITIAL_BYTES));
    }
}
