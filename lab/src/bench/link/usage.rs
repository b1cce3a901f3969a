//! What a link carried, as a share of what it could have carried.

use std::time::Duration;

use super::LinkProfile;
use crate::link::Line;

/// The result of one measured period.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    pub(super) profile: LinkProfile,
    pub(super) elapsed: Duration,
    pub(super) events: usize,
    /// The mean size of an event's message on the wire, or 0 if no event completed.
    pub(super) message_bytes: f64,
    /// Everything that entered the link in the direction of the events.
    pub(super) traffic_bytes: u64,
}

impl Usage {
    pub(super) fn share(&self) -> f64 {
        let useful_bytes = self.events as f64 * self.message_bytes;
        useful_bytes / capacity(self.profile.line, self.elapsed)
    }

    pub(super) fn traffic_share(&self) -> f64 {
        self.traffic_bytes as f64 / capacity(self.profile.line, self.elapsed)
    }
}

/// Returns the bytes that a line can carry in one direction.
pub(super) fn capacity(line: Line, time: Duration) -> f64 {
    line.bytes_per_second as f64 * time.as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_counts_only_the_messages_of_completed_events() {
        let profile = LinkProfile::LTE_M;
        let elapsed = Duration::from_secs(10);
        let busy = Usage { profile, elapsed, events: 50, message_bytes: 800.0, traffic_bytes: 160_000 };
        assert_eq!(busy.share(), 0.25);
        assert_eq!(busy.traffic_share(), 1.0);
        let stalled = Usage { events: 0, message_bytes: 0.0, ..busy };
        assert_eq!(stalled.share(), 0.0);
    }
}
