//! Enforces `max_rate` for a publisher or a webhook.
//!
//! Sending a message advances the time at which the next one may be sent by the message's cost. An idle sender
//! accumulates up to 100 ms of credit, which compensates for late timers. A webhook gets much less, because the rate
//! limiters of HTTP servers often allow no burst at all.

use std::collections::VecDeque;
use std::time::Duration;

use crate::Millis;

/// The maximum credit that can accumulate, which is also the largest burst.
pub const BURST_WINDOW: Millis = 100;

/// The same for a sender that must not burst. It just covers the resolution of timers.
const TIMER_SLACK: Millis = 4;

/// The limit of a publisher, per second. Zero means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MaxRate {
    pub events: u64,
    /// Counts subjects, headers and payloads.
    pub bytes: u64,
}

/// The limit of a webhook. Zero means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestRate {
    /// The least time from one request to the next.
    pub interval: Duration,
    /// Counts request bodies.
    pub bytes_per_second: u64,
}

impl RequestRate {
    pub fn per_second(requests: u32) -> Self {
        Self::per(Duration::from_secs(1), requests)
    }

    pub fn per(period: Duration, requests: u32) -> Self {
        Self { interval: period.checked_div(requests).unwrap_or_default(), bytes_per_second: 0 }
    }
}

/// Returns the time that an amount takes at a rate, which is unlimited if it is zero.
fn micros_for(amount: usize, per_second: u64) -> u64 {
    if per_second == 0 { 0 } else { (amount as u64 * 1_000_000).div_ceil(per_second) }
}

/// Limits one sender to a [`MaxRate`] or a [`RequestRate`].
#[derive(Debug, Default)]
pub struct RateLimiter {
    /// The earliest time at which the next message may be sent.
    next_send_micros: i64,
    /// How much longer this sender waits, so that others that share the limit go first.
    deference: Millis,
}

impl RateLimiter {
    /// Returns when sending is allowed again, or `None` if it is allowed now.
    pub fn blocked_until(&self, now: Millis) -> Option<Millis> {
        let allowed_micros = self.next_send_micros.saturating_add(self.deference * 1_000);
        (allowed_micros > now * 1_000).then(|| allowed_micros.div_euclid(1_000) + 1)
    }

    /// Allows sending immediately, after the clock jumped backwards.
    pub fn cancel_delay(&mut self, now: Millis) {
        self.next_send_micros = self.next_send_micros.min(now * 1_000);
    }

    /// Accounts for messages that are sent now.
    pub fn consume(&mut self, events: usize, bytes: usize, rate: MaxRate, now: Millis) {
        let cost = micros_for(events, rate.events).max(micros_for(bytes, rate.bytes));
        self.consume_since(now - BURST_WINDOW, cost);
    }

    /// Accounts for one request that is sent now, and lets no burst follow a pause.
    pub fn consume_evenly(&mut self, bytes: usize, rate: RequestRate, now: Millis) {
        let interval = rate.interval.as_nanos().div_ceil(1_000) as u64;
        self.consume_since(now - TIMER_SLACK, interval.max(micros_for(bytes, rate.bytes_per_second)));
    }

    /// Delays the next message by a cost in microseconds. Credit from before `earliest` has expired.
    fn consume_since(&mut self, earliest: Millis, cost: u64) {
        if cost > 0 {
            self.next_send_micros = self.next_send_micros.max(earliest * 1_000).saturating_add_unsigned(cost);
        }
    }
}

/// One limit for several senders, which take turns.
///
/// Each sender waits a little longer than the one before it in the queue, and goes to the back when it has sent. An
/// idle sender thus holds up nobody, and the wait costs no throughput, because credit accumulates meanwhile.
#[derive(Debug, Default)]
pub struct SharedRateLimiter {
    next_send_micros: i64,
    /// The latest time seen.
    now: Millis,
    queue: VecDeque<SenderId>,
    last_id: SenderId,
}

/// Identifies a sender of a [`SharedRateLimiter`].
pub type SenderId = u64;

impl SharedRateLimiter {
    /// How much longer a sender waits than the one before it. It exceeds the resolution of timers.
    const STEP: Millis = 3;

    /// Adds a sender at the back of the queue.
    pub fn join(&mut self) -> SenderId {
        self.last_id += 1;
        self.queue.push_back(self.last_id);
        self.last_id
    }

    pub fn leave(&mut self, sender: SenderId) {
        self.queue.retain(|id| *id != sender);
    }

    /// Returns the limiter for one step of a sender, which must then pass it to [`Self::give_back`].
    pub fn lend(&mut self, sender: SenderId, now: Millis) -> RateLimiter {
        // The clock can be set back while there is no sender to notice.
        const CLOCK_JUMP: Millis = 1_000;
        if now < self.now - CLOCK_JUMP {
            self.next_send_micros = now * 1_000;
            self.now = now;
        }
        self.now = self.now.max(now);
        let ahead = self.queue.iter().take_while(|id| **id != sender).count() as Millis;
        let deference = (ahead * Self::STEP).min(BURST_WINDOW - Self::STEP);
        RateLimiter { next_send_micros: self.next_send_micros, deference }
    }

    pub fn give_back(&mut self, sender: SenderId, limiter: &RateLimiter) {
        if std::mem::replace(&mut self.next_send_micros, limiter.next_send_micros) < limiter.next_send_micros {
            self.leave(sender);
            self.queue.push_back(sender);
        }
    }
}

impl MaxRate {
    /// Returns whether neither events nor bytes are limited.
    pub fn is_unlimited(self) -> bool {
        self == Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Millis = 1_000;

    /// Returns how many 100-byte messages the limiter allows in ten seconds.
    fn sent(rate: MaxRate) -> usize {
        let mut limiter = RateLimiter::default();
        let mut now = SECOND;
        let mut sent = 0;
        while now < 11 * SECOND {
            match limiter.blocked_until(now) {
                Some(at) => now = at,
                None => {
                    limiter.consume(1, 100, rate, now);
                    sent += 1;
                }
            }
        }
        sent
    }

    #[test]
    fn busy_senders_share_the_rate_equally_and_idle_ones_cost_nothing() {
        for (events, idle) in [(10, 0), (10, 20), (3_000, 0), (3_000, 20)] {
            let mut shared = SharedRateLimiter::default();
            let senders: Vec<SenderId> = (0..idle + 4).map(|_| shared.join()).collect();
            let mut sent = [0_u64; 4];
            for now in SECOND..101 * SECOND {
                for (sender, sent) in senders[idle..].iter().zip(&mut sent) {
                    let mut limiter = shared.lend(*sender, now);
                    while limiter.blocked_until(now).is_none() {
                        limiter.consume(1, 0, MaxRate { events, bytes: 0 }, now);
                        *sent += 1;
                    }
                    shared.give_back(*sender, &limiter);
                }
            }
            let share = events * 100 / 4;
            assert!(sent.iter().all(|sent| sent.abs_diff(share) <= share / 50), "{events}/s, {idle} idle: {sent:?}");
        }
    }

    #[test]
    fn requests_can_be_more_than_a_second_apart() {
        let mut limiter = RateLimiter::default();
        limiter.consume_evenly(100, RequestRate::per(Duration::from_secs(60), 30), 10 * SECOND);
        assert_eq!(limiter.blocked_until(10 * SECOND), Some(12 * SECOND - TIMER_SLACK + 1));
    }

    #[test]
    fn throughput_matches_the_configured_rate() {
        for (events, bytes, expected) in
            [(50, 0, 500), (3_000, 0, 30_000), (0, 2_000, 200), (50, 2_000, 200), (7, 0, 70)]
        {
            let sent = sent(MaxRate { events, bytes });
            let min = expected - expected / 100;
            let max = expected + expected / 100 + 1;
            assert!(
                (min..=max).contains(&sent),
                "{events} events or {bytes} bytes per second: sent {sent} in ten seconds"
            );
        }
    }
}
