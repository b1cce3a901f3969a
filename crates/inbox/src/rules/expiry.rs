//! Decides whether an event may have lost its dedupe record. If it cannot have, a missing record proves that the event
//! was never applied.
//!
//! | Caller | The record may have expired if the event is |
//! |---|---|
//! | A replay, or an inbox whose stream was changed | No newer than the newest deleted record |
//! | A message or a location that the consumer may have passed | The same, or older than 29/30 of `retention.processed` |

use std::time::Duration;

use crate::rules::selection::event_time;
use outboxd_event::Millis;
use outboxd_event::jetstream::first_stored;
use outboxd_event::jetstream::inbound::InboundMessage;

/// The clocks of the sender and the server may be ahead of the clock that dates the dedupe records. The margin for that
/// is `retention.processed` divided by this number, which gives one day by default.
const CLOCK_MARGIN_DIVISOR: u32 = 30;

/// The events up to this time may have lost their records. With the default value, no event has.
#[derive(Clone, Copy, Debug, Default)]
pub struct ExpiryHorizon(Option<Millis>);

impl ExpiryHorizon {
    /// `pruned_until` is the time of the newest deleted record. It is 0 or `None` if no record was deleted.
    pub fn of_deleted_records(pruned_until: Option<Millis>) -> Self {
        Self(pruned_until.filter(|until| *until > 0))
    }

    pub(crate) fn for_uncertain_location(pruned_until: Option<Millis>, retention: Duration, now: Millis) -> Self {
        let deleted = Self::of_deleted_records(pruned_until);
        if retention.is_zero() {
            return deleted;
        }
        deleted.or_older_than(retention - retention / CLOCK_MARGIN_DIVISOR, now)
    }

    fn or_older_than(self, age: Duration, now: Millis) -> Self {
        let age = Millis::try_from(age.as_millis()).unwrap_or(Millis::MAX);
        Self(self.0.max(Some(now.saturating_sub(age))))
    }

    /// The earliest of the event's times counts, because a message that was sent again looks young.
    pub fn may_have_expired(self, message: &InboundMessage) -> bool {
        let Some(horizon) = self.0 else { return false };
        let acks = first_stored::read(&message.headers).map(|location| location.acked_at);
        acks.fold(event_time(message), Millis::min) <= horizon
    }
}
