//! Holds a publisher to `relay.max_rate`: what goes out is paid for with time, and nothing follows before that time is over.
//!
//! Whoever sends nothing saves up a tenth of a second, because no alarm is exact.

use crate::event::Millis;
use crate::message::WireMessage;
use crate::relay::rules::{Crew, MaxRate};

/// Time that can be saved up, and whose messages may go out together.
const SAVED: Millis = 100;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// Everything that went out is paid for at this instant, in microseconds.
    paid_at: i64,
}

impl Throttle {
    /// When something may go out again; `None`: now.
    pub(super) fn opens_at(&self, now: Millis) -> Option<Millis> {
        (self.paid_at > now * 1_000).then(|| self.paid_at.div_euclid(1_000) + 1)
    }

    /// The clock was set back.
    pub(super) fn hurry(&mut self, now: Millis) {
        self.paid_at = self.paid_at.min(now * 1_000);
    }

    /// These messages go out now.
    pub(super) fn pay(&mut self, messages: &[WireMessage], rate: MaxRate, crew: Crew, now: Millis) {
        if rate.is_none() {
            return;
        }
        let bytes: usize = messages.iter().map(WireMessage::weight).sum();
        let price = |amount: usize, a_second: u64| match a_second {
            0 => 0,
            _ => ((amount * crew.publishers) as u64 * 1_000_000).div_ceil(a_second),
        };
        let cost = price(messages.len(), rate.events).max(price(bytes, rate.bytes));
        self.paid_at = self.paid_at.max((now - SAVED) * 1_000).saturating_add_unsigned(cost);
    }
}

impl MaxRate {
    /// Nothing is limited.
    pub fn is_none(self) -> bool {
        self == Self::default()
    }

    /// Events and bytes that may go out together, at least one.
    pub(super) fn at_once(self, crew: Crew) -> (usize, usize) {
        self.within(SAVED, crew)
    }

    /// Events and bytes that a publisher can send in this time, at least one.
    pub(super) fn within(self, time: Millis, crew: Crew) -> (usize, usize) {
        let most = |a_second: u64| match a_second {
            0 => usize::MAX,
            _ => {
                let most = a_second.saturating_mul(time.unsigned_abs()) / (1_000 * crew.publishers as u64);
                usize::try_from(most).unwrap_or(usize::MAX).max(1)
            }
        };
        (most(self.events), most(self.bytes))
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

    /// Messages of 100 bytes that go out in ten seconds, one at a time, as often as it is allowed.
    fn sent(rate: MaxRate, publishers: usize) -> usize {
        let (mut throttle, crew) = (Throttle::default(), Crew { publishers, batches: 1 });
        let (mut now, mut sent) = (SECOND, 0);
        while now < 11 * SECOND {
            match throttle.opens_at(now) {
                Some(at) => now = at,
                None => {
                    throttle.pay(&[message(100)], rate, crew, now);
                    sent += 1;
                }
            }
        }
        sent
    }

    #[test]
    fn no_more_goes_out_than_the_rate_allows_and_hardly_less() {
        for (events, bytes, expected) in
            [(50, 0, 500), (3_000, 0, 30_000), (0, 2_000, 200), (50, 2_000, 200), (7, 0, 70)]
        {
            let sent = sent(MaxRate { events, bytes }, 1);
            let (least, most) = (expected - expected / 100, expected + expected / 100 + 1);
            assert!((least..=most).contains(&sent), "{events} events or {bytes} bytes a second: {sent} in ten");
        }
    }

    #[test]
    fn publishers_share_the_rate() {
        assert!((250..=254).contains(&sent(MaxRate { events: 50, bytes: 0 }, 2)));
        let crew = Crew { publishers: 2, batches: 1 };
        assert_eq!(MaxRate { events: 50, bytes: 0 }.within(SECOND, crew), (25, usize::MAX));
        assert_eq!(MaxRate { events: 1, bytes: 9 }.at_once(crew), (1, 1));
    }
}
