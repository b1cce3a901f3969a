//! Enforces `relay.max_rate`.
//!
//! Sending a message advances the time at which the next one may be sent by the message's cost. An idle publisher
//! accumulates up to 100 ms of credit, which compensates for late timers.

use crate::event::Millis;
use crate::jetstream::message::WireMessage;
use crate::publisher::settings::{MaxRate, Partitioning};

/// The maximum credit that can accumulate, which is also the largest burst.
const BURST_WINDOW: Millis = 100;

/// Limits one publisher to its share of the rate.
#[derive(Debug, Default)]
pub(super) struct RateLimiter {
    /// The earliest time at which the next message may be sent.
    next_send_micros: i64,
}

impl RateLimiter {
    /// Returns when sending is allowed again, or `None` if it is allowed now.
    pub(super) fn blocked_until(&self, now: Millis) -> Option<Millis> {
        (self.next_send_micros > now * 1_000).then(|| self.next_send_micros.div_euclid(1_000) + 1)
    }

    /// Allows sending immediately, after the clock jumped backwards.
    pub(super) fn cancel_delay(&mut self, now: Millis) {
        self.next_send_micros = self.next_send_micros.min(now * 1_000);
    }

    /// Accounts for messages that are sent now.
    pub(super) fn consume(&mut self, messages: &[WireMessage], rate: MaxRate, partitioning: Partitioning, now: Millis) {
        if rate.is_unlimited() {
            return;
        }
        let bytes: usize = messages.iter().map(WireMessage::byte_len).sum();
        let micros_for = |amount: usize, per_second: u64| match per_second {
            0 => 0,
            _ => ((amount * partitioning.publishers) as u64 * 1_000_000).div_ceil(per_second),
        };
        let cost = micros_for(messages.len(), rate.events).max(micros_for(bytes, rate.bytes));
        self.next_send_micros = self.next_send_micros.max((now - BURST_WINDOW) * 1_000).saturating_add_unsigned(cost);
    }
}

impl MaxRate {
    /// Returns whether neither events nor bytes are limited.
    pub fn is_unlimited(self) -> bool {
        self == Self::default()
    }

    /// Returns how many events and bytes a publisher may send at once, at least one of each.
    pub(super) fn burst(self, partitioning: Partitioning) -> (usize, usize) {
        self.budget(BURST_WINDOW, partitioning)
    }

    /// Returns how many events and bytes a publisher may send in `time`, at least one of each.
    pub(super) fn budget(self, time: Millis, partitioning: Partitioning) -> (usize, usize) {
        let limit = |per_second: u64| match per_second {
            0 => usize::MAX,
            _ => {
                let limit = per_second.saturating_mul(time.unsigned_abs()) / (1_000 * partitioning.publishers as u64);
                usize::try_from(limit).unwrap_or(usize::MAX).max(1)
            }
        };
        (limit(self.events), limit(self.bytes))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    const SECOND: Millis = 1_000;

    fn message(bytes: usize) -> WireMessage {
        WireMessage { head: Default::default(), payload: vec![0; bytes].into(), event: Bytes::new() }
    }

    /// Returns how many 100-byte messages the limiter allows in ten seconds.
    fn sent(rate: MaxRate, publishers: usize) -> usize {
        let (mut limiter, partitioning) = (RateLimiter::default(), Partitioning { publishers, batches_per_fetch: 1 });
        let (mut now, mut sent) = (SECOND, 0);
        while now < 11 * SECOND {
            match limiter.blocked_until(now) {
                Some(at) => now = at,
                None => {
                    limiter.consume(&[message(100)], rate, partitioning, now);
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
            let sent = sent(MaxRate { events, bytes }, 1);
            let (min, max) = (expected - expected / 100, expected + expected / 100 + 1);
            assert!(
                (min..=max).contains(&sent),
                "{events} events or {bytes} bytes per second: sent {sent} in ten seconds"
            );
        }
    }

    #[test]
    fn publishers_share_the_rate() {
        assert!((250..=254).contains(&sent(MaxRate { events: 50, bytes: 0 }, 2)));
        let partitioning = Partitioning { publishers: 2, batches_per_fetch: 1 };
        assert_eq!(MaxRate { events: 50, bytes: 0 }.budget(SECOND, partitioning), (25, usize::MAX));
        assert_eq!(MaxRate { events: 1, bytes: 9 }.burst(partitioning), (1, 1));
    }
}
