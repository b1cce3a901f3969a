//! Decides whether a refilled event may have lost its dedupe record. If it cannot have, a missing record proves that the
//! event was never applied.

use rusqlite::Transaction;

use crate::event::Millis;
use crate::inbox::rules::selection::event_time;
use crate::inbox::store::record_summary::RecordSummary;
use crate::inbox::types::InboxSettings;
use crate::jetstream::first_stored;
use crate::jetstream::inbound::InboundMessage;
use crate::schema::meta;
use crate::sqlite::error::Result;

/// An event's times come from other clocks than its record's. Those may be ahead by `retention.processed` divided by
/// this number, which is one day by default.
const CLOCK_MARGIN_DIVISOR: u32 = 30;

/// The events up to this time may have lost their records.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpiryHorizon(Millis);

impl ExpiryHorizon {
    pub(crate) fn read(tx: &Transaction<'_>, settings: &InboxSettings, now: Millis) -> Result<Self> {
        // The setting may have been shorter.
        let pruned_until = pruned_until(tx, settings, now)?;
        let retention = settings.dedupe_retention;
        if retention.is_zero() {
            return Ok(Self(pruned_until));
        }
        let safe_age = retention - retention / CLOCK_MARGIN_DIVISOR;
        let safe_age = Millis::try_from(safe_age.as_millis()).unwrap_or(Millis::MAX);
        Ok(Self(now.saturating_sub(safe_age).max(pruned_until)))
    }

    /// The earliest of the event's times counts, because a refilled message looks young.
    pub(crate) fn may_have_expired(self, message: &InboundMessage) -> bool {
        let acks = first_stored::read(&message.headers).map(|place| place.acked_at);
        acks.fold(event_time(message), Millis::min) <= self.0
    }
}

/// Returns the time of the newest deleted record, or 0. If retention has not noted that time, it is estimated from all
/// records, once.
fn pruned_until(tx: &Transaction<'_>, settings: &InboxSettings, now: Millis) -> Result<Millis> {
    if let Some(noted) = meta::INBOX_PRUNED_UNTIL.get(tx)? {
        return Ok(noted);
    }
    let estimate = RecordSummary::read(tx, settings, now)?.pruned_until.unwrap_or(0);
    meta::INBOX_PRUNED_UNTIL.set(tx, estimate)?;
    Ok(estimate)
}
