//! Enforces `relay.max_rate`.
//!
//! Sending a message advances the time at which the next one may be sent by the message's cost. An idle publisher
//! accumulates up to 100 ms of credit, which compensates for late timers.

use crate::event::Millis;
use crate::message::WireMessage;
use crate::relay::rules::{Crew, MaxRate};

/// The most credit that can accumulate, which is also the largest burst.
const SAVED: Millis = 100;

/// Limits one publisher to its share of the rate.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// The earliest time at which the next message may be sent.
    paid_at: i64,
}

impl Throttle {
    /// Returns when sending is allowed again, or `None` if it is allowed now.
    pub(super) fn opens_at(&self, now: Millis) -> Option<Millis> {
        (self.paid_at > now * 1_000).then(|| self.paid_at.div_euclid(1_000) + 1)
    }

    /// Allows sending immediately, after the clock jumped backwards.
    pub(super) fn hurry(&mut self, now: Millis) {
        self.paid_at = self.paid_at.min(now * 1_000);
    }

    /// Accounts for messages that are sent now.
    pub(super) fn pay(&mut self, messages: &[WireMessage], rate: MaxRate, partitioning: Crew, now: Millis) {
        if rate.is_none() {
            return;
        }
        let bytes: usize = messages.iter().map(WireMessage::weight).sum();
        let micros_for = |amount: usize, per_second: u64| match per_second {
            0 => 0,
            _ => ((amount * partitioning.publishers) as u64 * 1_000_000).div_ceil(per_second),
        };
        let cost = micros_for(messages.len(), rate.events).max(micros_for(bytes, rate.bytes));
        self.paid_at = self.paid_at.max((now - SAVED) * 1_000).saturating_add_unsigned(cost);
    }
}

impl MaxRate {
    /// Returns whether neither events nor bytes are limited.
    pub fn is_none(self) -> bool {
        self == Self::default()
    }

    /// Returns how many events and bytes a publisher may send at once, at least one of each.
    pub(super) fn at_once(self, partitioning: Crew) -> (usize, usize) {
        self.within(SAVED, partitioning)
    }

    /// Returns how many events and bytes a publisher may send in `time`, at least one of each.
    pub(super) fn within(self, time: Millis, partitioning: Crew) -> (usize, usize) {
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
        let (mut limiter, partitioning) = (Throttle::default(), Crew { publishers, batches: 1 });
        let (mut now, mut sent) = (SECOND, 0);
        while now < 11 * SECOND {
            match limiter.opens_at(now) {
                Some(at) => now = at,
                None => {
                    limiter.pay(&[message(100)], rate, partitioning, now);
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
        let partitioning = Crew { publishers: 2, batches: 1 };
        assert_eq!(MaxRate { events: 50, bytes: 0 }.within(SECOND, partitioning), (25, usize::MAX));
        assert_eq!(MaxRate { events: 1, bytes: 9 }.at_once(partitioning), (1, 1));
    }
}
