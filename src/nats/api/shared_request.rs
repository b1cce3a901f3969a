//! Lets the callers on one connection share a request.
//!
//! One caller at a time has the *turn*, and sends the request. Those that ask in the meantime share the next request,
//! because the response in transit may describe a state from before their question. If a caller gives up its turn, the
//! next one continues with the same backoff.
//!
//! Callers share only results and never a future, because they run on different runtimes, which end at different times.

use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::nats::timers::{MAX_REPEAT_DELAY, MIN_REPEAT_DELAY};
use outboxd_event::backoff::doubled;

/// The delay between repeats grows to at most this multiple of the first one, so that a new leader is soon found.
const MAX_GROWTH: u32 = 4;

pub(super) struct SharedRequest<T> {
    progress: parking_lot::Mutex<Progress>,
    state: Mutex<Exchange<T>>,
}

struct Progress {
    /// The number of turns that have begun.
    turns: u64,
    finished_at: Option<Instant>,
    shortest_round_trip: Duration,
}

struct Exchange<T> {
    /// The latest result, and the number of its turn.
    latest: Option<(u64, T)>,
    round_trip: Duration,
    /// The requests since the last response.
    unanswered: u32,
    next_request: Option<Instant>,
}

pub(super) enum Joined<'a, T> {
    /// The result of a request that was sent after the caller had asked.
    Result(T),
    Turn(Turn<'a, T>),
}

/// The right to send the request.
pub(super) struct Turn<'a, T> {
    shared: &'a SharedRequest<T>,
    state: MutexGuard<'a, Exchange<T>>,
    number: u64,
}

impl<T: Clone> SharedRequest<T> {
    /// `round_trip` is the estimate until a response has arrived.
    pub(super) fn new(round_trip: Duration) -> Self {
        let state = Exchange { latest: None, round_trip, unanswered: 0, next_request: None };
        let progress = Progress { turns: 0, finished_at: None, shortest_round_trip: round_trip };
        Self { progress: parking_lot::Mutex::new(progress), state: Mutex::new(state) }
    }

    pub(super) async fn join(&self) -> Joined<'_, T> {
        let earlier_turns = self.progress.lock().turns;
        let state = self.state.lock().await;
        if let Some((_, result)) = state.latest.as_ref().filter(|(turn, _)| *turn > earlier_turns) {
            return Joined::Result(result.clone());
        }
        let mut progress = self.progress.lock();
        progress.turns += 1;
        Joined::Turn(Turn { shared: self, state, number: progress.turns })
    }

    pub(super) fn shortest_round_trip(&self) -> Duration {
        self.progress.lock().shortest_round_trip
    }

    /// Returns when a request last had a result.
    pub(super) fn finished_at(&self) -> Option<Instant> {
        self.progress.lock().finished_at
    }
}

impl<T> Turn<'_, T> {
    /// Returns the earliest time for the next request, if an earlier one is unanswered.
    pub(super) fn next_request(&self) -> Option<Instant> {
        self.state.next_request
    }

    pub(super) fn on_request(&mut self, now: Instant) {
        let state = &mut *self.state;
        let first = (2 * state.round_trip).clamp(MIN_REPEAT_DELAY, MAX_REPEAT_DELAY / 2);
        let longest = MAX_REPEAT_DELAY.min(first * MAX_GROWTH);
        state.next_request = Some(now + doubled(first, state.unanswered, longest));
        state.unanswered = state.unanswered.saturating_add(1);
    }

    pub(super) fn finish(mut self, result: T, round_trip: Duration, now: Instant) {
        *self.state = Exchange { latest: Some((self.number, result)), round_trip, unanswered: 0, next_request: None };
        let mut progress = self.shared.progress.lock();
        progress.finished_at = Some(now);
        progress.shortest_round_trip = progress.shortest_round_trip.min(round_trip);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(600);

    #[tokio::test(start_paused = true)]
    async fn callers_share_a_request_that_is_sent_after_they_have_asked() {
        let shared = SharedRequest::new(ROUND_TRIP);
        let start = Instant::now();
        // Asks after the delay, and returns when the request was sent whose response it got.
        let ask = async |delay| {
            tokio::time::sleep(Duration::from_millis(delay)).await;
            match shared.join().await {
                Joined::Result(sent_at) => sent_at,
                Joined::Turn(turn) => {
                    let sent_at = Instant::now();
                    tokio::time::sleep(ROUND_TRIP).await;
                    turn.finish(sent_at, ROUND_TRIP, Instant::now());
                    sent_at
                }
            }
        };
        let asks = [0, 1, 300, 599, 700, 5_000].map(&ask);
        let sent = Vec::from_iter(join_all(asks).await.into_iter().map(|at| (at - start).as_millis()));
        assert_eq!(sent, [0, 600, 600, 600, 1_200, 5_000]);
    }

    #[tokio::test]
    async fn repeats_back_off_across_turns_and_follow_the_round_trip() {
        for (round_trip, expected) in [(1, [250, 500, 1_000, 1_000]), (600, [1_200, 2_400, 4_000, 4_000])] {
            let shared = SharedRequest::<()>::new(Duration::from_millis(round_trip));
            let now = Instant::now();
            for delay in expected {
                let Joined::Turn(mut turn) = shared.join().await else { panic!("nothing has responded") };
                turn.on_request(now);
                assert_eq!(turn.next_request(), Some(now + Duration::from_millis(delay)));
            }
        }
    }
}
