//! Limits the concurrent reads of stored messages to what the link carries, and to a memory budget.

use std::pin::pin;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::limits;
use outboxd_event::link::{LinkWindow, Transfer};

const KIB: usize = 1_024;

/// The reads that are in flight from one server.
pub(in crate::nats) struct ReadWindow {
    state: Mutex<State>,
    /// Held by the read that is next, so that small reads do not starve a large one.
    turn: tokio::sync::Mutex<()>,
    released: Notify,
    /// One permit is one KiB.
    memory: Semaphore,
}

#[derive(Default)]
struct State {
    link: LinkWindow,
    /// The expected bytes of all reservations.
    reserved: usize,
    /// The bytes that all reads have received so far.
    received: u64,
}

/// Room for one read, which is released on drop.
pub(in crate::nats) struct Reservation<'a> {
    window: &'a ReadWindow,
    bytes: usize,
    _memory: Option<SemaphorePermit<'a>>,
}

/// Measures a read from its request to its last response.
pub(in crate::nats) struct Measurement<'a> {
    window: &'a ReadWindow,
    began: Instant,
    received_before: u64,
}

impl Default for ReadWindow {
    fn default() -> Self {
        let memory = Semaphore::new(limits::STREAM_READ_BYTES / KIB);
        Self { state: Mutex::default(), turn: tokio::sync::Mutex::default(), released: Notify::new(), memory }
    }
}

impl ReadWindow {
    /// Returns how many bytes may be in flight.
    pub(in crate::nats) fn bytes(&self) -> usize {
        self.state.lock().link.bytes()
    }

    /// Returns whether the link has limited the last read.
    pub(in crate::nats) fn is_saturated(&self) -> bool {
        self.state.lock().link.is_saturated()
    }

    /// Waits for room for a read whose responses have about `expected` bytes, and at most `largest` bytes.
    pub(in crate::nats) async fn reserve(&self, expected: usize, largest: usize) -> Reservation<'_> {
        let _turn = self.turn.lock().await;
        let kib = largest.min(limits::STREAM_READ_BYTES).div_ceil(KIB);
        // The semaphore is never closed.
        let memory = self.memory.acquire_many(u32::try_from(kib).unwrap_or(u32::MAX)).await.ok();
        loop {
            let released = pin!(self.released.notified());
            if self.try_reserve(expected) {
                return Reservation { window: self, bytes: expected, _memory: memory };
            }
            released.await;
        }
    }

    fn try_reserve(&self, bytes: usize) -> bool {
        let mut state = self.state.lock();
        let fits = state.link.fits(state.reserved, bytes);
        if fits {
            state.reserved += bytes;
        }
        fits
    }
}

impl Reservation<'_> {
    /// Starts the measurement. Call this just before the request for the messages is sent.
    pub(in crate::nats) fn measure(&self) -> Measurement<'_> {
        Measurement { window: self.window, began: Instant::now(), received_before: self.window.state.lock().received }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.window.state.lock().reserved -= self.bytes;
        self.window.released.notify_one();
    }
}

impl Measurement<'_> {
    pub(in crate::nats) fn on_response(&self, bytes: usize) {
        self.window.state.lock().received += bytes as u64;
    }

    /// Records the transfer, which includes what other reads have received in the meantime.
    pub(in crate::nats) fn finish(self) {
        let mut state = self.window.state.lock();
        let bytes = usize::try_from(state.received - self.received_before).unwrap_or(usize::MAX);
        state.link.record(Transfer { bytes, elapsed: self.began.elapsed() });
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;
    use outboxd_event::link::INITIAL_BYTES;

    #[tokio::test(start_paused = true)]
    async fn reads_wait_until_the_link_has_shown_that_it_carries_them() {
        for (elapsed, fits) in [(Duration::from_secs(2), false), (Duration::from_millis(10), true)] {
            let window = ReadWindow::default();
            let first = window.reserve(INITIAL_BYTES, 0).await;
            assert!(window.reserve(1, 0).now_or_never().is_none());
            let measurement = first.measure();
            tokio::time::advance(elapsed).await;
            measurement.on_response(INITIAL_BYTES);
            measurement.finish();
            assert_eq!(window.reserve(INITIAL_BYTES, 0).now_or_never().is_some(), fits);
            drop(first);
            assert!(window.reserve(usize::MAX, usize::MAX).now_or_never().is_some(), "one read of any size fits");
        }
    }
}
