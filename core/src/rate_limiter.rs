//! Enforces `max_rate` for a publisher or a webhook.
//!
//! Sending a message advances the time at which the next one may be sent by the message's cost. An idle sender
//! accumulates up to 100 ms of credit, which compensates for late timers.

use crate::event::Millis;

/// The maximum credit that can accumulate, which is also the largest burst.
pub(crate) const BURST_WINDOW: Millis = 100;

/// A limit per second. Zero means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MaxRate {
    pub events: u64,
    /// Counts subjects, headers and payloads for a stream, and request bodies for a webhook.
    pub bytes: u64,
}

/// Limits one sender to a [`MaxRate`].
#[derive(Debug, Default)]
pub(crate) struct RateLimiter {
    /// The earliest time at which the next message may be sent.
    next_send_micros: i64,
}

impl RateLimiter {
    /// Returns when sending is allowed again, or `None` if it is allowed now.
    pub(crate) fn blocked_until(&self, now: Millis) -> Option<Millis> {
        (self.next_send_micros > now * 1_000).then(|| self.next_send_micros.div_euclid(1_000) + 1)
    }

    /// Allows sending immediately, after the clock jumped backwards.
    pub(crate) fn cancel_delay(&mut self, now: Millis) {
        self.next_send_micros = self.next_send_micros.min(now * 1_000);
    }

    /// Accounts for messages that are sent now.
    pub(crate) fn consume(&mut self, events: usize, bytes: usize, rate: MaxRate, now: Millis) {
        if rate.is_unlimited() {
            return;
        }
        let micros_for = |amount: usize, per_second: u64| match per_second {
            0 => 0,
            _ => (amount as u64 * 1_000_000).div_ceil(per_second),
        };
        let cost = micros_for(events, rate.events).max(micros_for(bytes, rate.bytes));
        self.next_send_micros = self.next_send_micros.max((now - BURST_WINDOW) * 1_000).saturating_add_unsigned(cost);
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
        let (mut now, mut sent) = (SECOND, 0);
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
    fn throughput_matches_the_configured_rate() {
        for (events, bytes, expected) in
            [(50, 0, 500), (3_000, 0, 30_000), (0, 2_000, 200), (50, 2_000, 200), (7, 0, 70)]
        {
            let sent = sent(MaxRate { events, bytes });
            let (min, max) = (expected - expected / 100, expected + expected / 100 + 1);
            assert!(
                (min..=max).contains(&sent),
                "{events} events or {bytes} bytes per second: sent {sent} in ten seconds"
            );
        }
    }
}
