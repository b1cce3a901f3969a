//! Notices a lost delivery from the idle heartbeats, which count the consumer's deliveries. Performs no I/O.

use tokio::time::Instant;

use crate::nats::timers::DELIVERY_GRACE;

/// The oldest heartbeat that has counted a delivery which had not arrived: its count, and its time.
#[derive(Debug, Default)]
pub(super) struct OverdueDelivery(Option<(u64, Instant)>);

impl OverdueDelivery {
    /// `next` is the consumer sequence that the session expects.
    pub(super) fn on_heartbeat(&mut self, last_delivery: u64, next: u64, now: Instant) {
        if self.since(next).is_none() {
            self.0 = Some((last_delivery, now));
        }
    }

    /// Returns since when a delivery is overdue, if one is.
    fn since(&self, next: u64) -> Option<Instant> {
        self.0.filter(|(last_delivery, _)| *last_delivery >= next).map(|(_, at)| at)
    }

    /// `last_delivered` is when a delivery last arrived.
    pub(super) fn is_lost(&self, next: u64, last_delivered: Instant, now: Instant) -> bool {
        self.since(next).is_some_and(|since| now >= since.max(last_delivered) + DELIVERY_GRACE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delivery_may_follow_its_heartbeat_for_a_while() {
        let start = Instant::now();
        let late = start + DELIVERY_GRACE;
        let mut overdue = OverdueDelivery::default();
        overdue.on_heartbeat(6, 7, start);
        assert!(!overdue.is_lost(7, start, late), "all deliveries have arrived");

        overdue.on_heartbeat(8, 7, start);
        overdue.on_heartbeat(8, 7, late);
        assert!(!overdue.is_lost(7, start, start));
        assert!(overdue.is_lost(7, start, late), "a later heartbeat does not restart the time");
        assert!(!overdue.is_lost(8, late, late), "deliveries are still arriving");
        assert!(!overdue.is_lost(9, start, late));
    }
}
