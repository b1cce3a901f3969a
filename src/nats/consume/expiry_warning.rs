//! Warns an inbox with a filter of messages that the stream has removed before the inbox reached them.
//!
//! Nobody can tell any more whether those messages matched the filter, so they are not counted as missed.

use std::ops::RangeInclusive;
use std::time::Instant;

use crate::nats::timers::EXPIRY_WARNING_INTERVAL;

#[derive(Debug, Default)]
pub(super) struct ExpiryWarning {
    /// The first sequence and the time of the last warning.
    last: Option<(u64, Instant)>,
}

impl ExpiryWarning {
    pub(super) fn report(&mut self, durable: &str, stream: &str, removed: &RangeInclusive<u64>) {
        if !self.is_due(*removed.start(), Instant::now()) {
            return;
        }
        tracing::warn!(
            durable,
            stream,
            from = removed.start(),
            to = removed.end(),
            "inbox: messages may have expired unread; the stream has removed these sequences, and it is unknown whether \
             any matched inbox.filter_subjects. If events are missing, have their producers replay them, and raise the \
             stream's limits"
        );
    }

    /// An inbox that receives nothing stays at its position, and is not warned again after each reconnect.
    fn is_due(&mut self, from: u64, now: Instant) -> bool {
        let is_due = self.last.is_none_or(|(last_from, at)| from != last_from && now - at >= EXPIRY_WARNING_INTERVAL);
        if is_due {
            self.last = Some((from, now));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_once_per_position_and_interval() {
        let start = Instant::now();
        let mut warning = ExpiryWarning::default();
        assert!(warning.is_due(5, start));
        assert!(!warning.is_due(9, start + EXPIRY_WARNING_INTERVAL / 2));
        assert!(!warning.is_due(5, start + EXPIRY_WARNING_INTERVAL));
        assert!(warning.is_due(9, start + EXPIRY_WARNING_INTERVAL));
    }
}
