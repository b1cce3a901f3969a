//! Shares the [`AckedRanges`] of a connection between its session, which records acks, and its lookups.

use tokio::sync::watch;

use crate::nats::timers::LOOKUP_ACKS_TIMEOUT;
use outboxd_event::jetstream::search::AckedRanges;

/// The acks of one connection.
#[derive(Debug, Default)]
pub(in crate::nats) struct OwnAcks(watch::Sender<AckState>);

#[derive(Debug, Default)]
struct AckState {
    acked: AckedRanges,
    /// Whether a publish request is waiting for its ack.
    is_publishing: bool,
}

impl OwnAcks {
    /// See [`AckedRanges::record`].
    pub(in crate::nats) fn record(&self, last_seq: u64, count: usize) {
        self.update(|acked| acked.record(last_seq, count as u64));
    }

    pub(in crate::nats) fn forget(&self) {
        self.update(AckedRanges::forget);
    }

    /// Wakes the lookups that wait for acks. The session calls this at the end of each turn.
    pub(in crate::nats) fn announce(&self, is_publishing: bool) {
        self.0.send_if_modified(|state| {
            state.is_publishing = is_publishing;
            state.acked.is_recording()
        });
    }

    /// Prepares a search of a stream that ends at `last_seq`, by waiting briefly for the acks up to that sequence. The
    /// server reports the end of a stream before it has acked the latest messages.
    pub(super) async fn catch_up(&self, stream_created: &str, last_seq: u64) {
        self.update(|acked| acked.begin(stream_created));
        let is_complete = |state: &AckState| !state.is_publishing || state.acked.highest() >= last_seq;
        let mut changes = self.0.subscribe();
        // After a timeout, the search reads the messages instead.
        let _ = tokio::time::timeout(LOOKUP_ACKS_TIMEOUT, changes.wait_for(is_complete)).await;
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&AckedRanges) -> T) -> T {
        read(&self.0.borrow().acked)
    }

    /// Changes the ranges without waking a lookup.
    fn update(&self, change: impl FnOnce(&mut AckedRanges)) {
        self.0.send_if_modified(|state| {
            change(&mut state.acked);
            false
        });
    }
}
