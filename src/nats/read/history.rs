//! What the reads on one connection have learned about the stream and the server. The caller supplies the time.

use std::time::Instant;

use crate::nats::timers::REFUSAL_RETRY_INTERVAL;

#[derive(Debug, Default)]
pub(super) struct ReadHistory {
    /// The size of the largest message of the last page.
    pub(super) largest_message: usize,
    /// When and why a temporary consumer was last rejected.
    refusal: Option<(Instant, String)>,
}

impl ReadHistory {
    /// Records that a temporary consumer was rejected. Returns whether this is the first time.
    pub(super) fn on_consumer_rejected(&mut self, reason: String, now: Instant) -> bool {
        self.refusal.replace((now, reason)).is_none()
    }

    /// Returns the reason for a recent rejection, during which no temporary consumer should be requested.
    pub(super) fn refusal(&self, now: Instant) -> Option<&str> {
        self.refusal.as_ref().filter(|(at, _)| now < *at + REFUSAL_RETRY_INTERVAL).map(|(_, reason)| reason.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_consumer_is_reported_once_and_retried_later() {
        let mut history = ReadHistory::default();
        let now = Instant::now();
        assert!(history.on_consumer_rejected("denied".into(), now));
        assert_eq!(history.refusal(now), Some("denied"));
        assert_eq!(history.refusal(now + REFUSAL_RETRY_INTERVAL), None);
        assert!(!history.on_consumer_rejected("denied".into(), now + REFUSAL_RETRY_INTERVAL));
    }
}
