//! Deliberate bugs, introduced from outside the product, that the simulation must detect.

use std::sync::Arc;

use outboxd_event::jetstream::first_stored;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::jetstream::types::{LookupRequest, LookupResult};
use outboxd_inbox::apply::InboundBatch;
use outboxd_relay::refill::state_machine::CheckInput;
use outboxd_relay::refill::stream::StreamHead;
use outboxd_store::outbox::pause;
use outboxd_store::sqlite::error::Result;
use rusqlite::Transaction;

use super::oracle::Invariant;
use super::simulator::Simulator;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InjectedBug {
    /// The client accepts `STREAM.INFO` from any replica.
    TrustsFollower,
    /// A requeued event is published without a lookup.
    SkipsLookup,
    /// The lookup of a refill also skips sequences that no ack of its connection has named.
    AssumesAcks,
    /// The check does not wait for a restore, and an event is looked up only once on a connection.
    IgnoresRestore,
    RefillsWhilePaused,
    RefillsWorkQueue,
    IgnoresRefillSetting,
    RefillsExcludedColumn,
    /// The receiver does not read the header of a refilled event.
    IgnoresHeader,
    /// The receiver does not recognize its dead letters by source and id.
    ForgetsDeadLetters,
    /// The receiver skips a refilled event that is older than an event that it has applied.
    CutsOffByTime,
    ReplaysEveryType,
    /// A session of a replay starts one message after the cursor, and does not report the shortfall.
    ReplaySkipsAhead,
}

impl InjectedBug {
    pub(super) const ALL: &[(Self, Invariant)] = &[
        (Self::TrustsFollower, Invariant::StoredOnce),
        (Self::SkipsLookup, Invariant::StoredOnce),
        (Self::AssumesAcks, Invariant::StoredOnce),
        (Self::IgnoresRestore, Invariant::StoredOnce),
        (Self::RefillsWhilePaused, Invariant::RefillAllowed),
        (Self::RefillsWorkQueue, Invariant::RefillAllowed),
        (Self::IgnoresRefillSetting, Invariant::RefillAllowed),
        (Self::RefillsExcludedColumn, Invariant::Excluded),
        (Self::IgnoresHeader, Invariant::PassedOver),
        (Self::ForgetsDeadLetters, Invariant::PassedOver),
        (Self::CutsOffByTime, Invariant::Applied),
        (Self::ReplaysEveryType, Invariant::Selected),
        (Self::ReplaySkipsAhead, Invariant::ReplayedOnce),
    ];
}

impl Simulator {
    pub(super) fn corrupt_lookup_results(&mut self, lookups: &[LookupRequest], results: &mut [LookupResult]) {
        let missing = &mut self.sender.client.missing;
        for (lookup, result) in lookups.iter().zip(results).filter(|(lookup, _)| lookup.refill.is_some()) {
            match self.bug {
                Some(InjectedBug::SkipsLookup) => *result = LookupResult::Missing,
                Some(InjectedBug::IgnoresRestore) if missing.contains(&lookup.msg_id) => {
                    *result = LookupResult::Missing
                }
                _ if *result == LookupResult::Missing => _ = missing.insert(lookup.msg_id.clone()),
                _ => {}
            }
        }
    }

    pub(super) fn corrupt_head(&self, head: StreamHead) -> StreamHead {
        match self.bug {
            Some(InjectedBug::IgnoresRestore) => StreamHead { last_stored_at: head.server_time, ..head },
            Some(InjectedBug::RefillsWorkQueue) => StreamHead { is_queue: false, ..head },
            _ => head,
        }
    }

    /// Runs a job of the check for lost events, from which a bug may hide the pause.
    pub(super) fn run_check_job(&mut self, job: impl FnOnce(&Transaction<'_>) -> Result<CheckInput>) -> CheckInput {
        let hides_pause = self.bug == Some(InjectedBug::RefillsWhilePaused);
        let result = self.outbox.write(|tx| {
            let was_paused = hides_pause && pause::resume(tx, "bug")?;
            let input = job(tx)?;
            if was_paused {
                pause::begin(tx, "bug", 0, None)?;
            }
            Ok(input)
        });
        result.expect("the job succeeds")
    }

    pub(super) fn corrupt_batch(&self, mut batch: InboundBatch) -> InboundBatch {
        let replayed = self.bug.and_then(|_| self.running_replay()).map_or(0, |replay| replay.end);
        let is_affected = |message: &&mut InboundMessage| match self.bug {
            Some(InjectedBug::IgnoresHeader) => true,
            Some(InjectedBug::CutsOffByTime) => message.stream_seq > replayed && self.oracle.has_applied_newer(message),
            _ => false,
        };
        for message in Arc::make_mut(&mut batch.messages).iter_mut().filter(is_affected) {
            if self.bug == Some(InjectedBug::IgnoresHeader) {
                message.headers = message.headers.iter().filter(|(name, _)| *name != first_stored::HEADER).collect();
            } else if message.headers.contains(first_stored::HEADER) {
                // The inbox skips a delete marker.
                message.headers = [("Nats-Marker-Reason", "bug")].into_iter().collect();
                message.payload.clear();
            }
        }
        batch
    }

    pub(super) fn corrupt_replay(&self) {
        let change = match self.bug {
            Some(InjectedBug::ReplaysEveryType) => "'$.selection.event_types', json('[]')",
            Some(InjectedBug::ReplaySkipsAhead) => {
                "'$.cursor', min(value ->> 'cursor' + 1, value ->> 'end' - 1), '$.expected.messages', 0"
            }
            _ => return,
        };
        self.query_inbox(&format!(
            "UPDATE outboxd_meta SET value = json_set(value, {change}) WHERE key = 'inbox_replay:'"
        ));
    }

    pub(super) fn corrupt_inbox(&self) {
        if self.bug == Some(InjectedBug::ForgetsDeadLetters) {
            self.query_inbox("DELETE FROM inbox_events WHERE state = 'dead'");
            self.query_inbox("DELETE FROM processed_events WHERE event_id LIKE 'given up%'");
        }
    }
}
