//! The batch that is being applied.

use super::search::{Next, Search};
use super::{ConsumerWork, Pace};
use crate::apply::InboundBatch;
use crate::types::{AckAction, Disposition};
use outboxd_event::Millis;
use outboxd_store::sqlite::error::StoreError;

/// How many writer crashes are tolerated before the batch is assumed to cause them. A crashed writer is restarted, but
/// a job that panics would crash it every time.
const MAX_WRITER_CRASHES: u32 = 3;

/// What to do after a failed write.
pub(super) enum Recovery {
    /// There is a gap before the batch, or the stream was replaced. The messages will be redelivered.
    Abandon,
    /// Writes a smaller part, or records the failure of a message.
    WriteNow,
    /// Repeats the write after a delay, without counting a failure against any message.
    BackOff,
}

#[derive(Debug)]
pub(super) struct ActiveBatch<R> {
    batch: InboundBatch,
    pub(super) receipt: R,
    /// One for each message that has been committed so far.
    pub(super) acks: Vec<AckAction>,
    search: Search,
    crashes: u32,
}

impl<R> ActiveBatch<R> {
    pub(super) fn new(batch: InboundBatch, receipt: R) -> Self {
        let acks = Vec::with_capacity(batch.messages.len());
        Self { batch, receipt, acks, search: Search::default(), crashes: 0 }
    }

    /// Returns what [`Self::new`] was given.
    pub(super) fn into_parts(self) -> (InboundBatch, R) {
        (self.batch, self.receipt)
    }

    /// Returns the next part.
    pub(super) fn next_work(&self) -> ConsumerWork {
        let start = self.acks.len();
        let end = if self.search.is_active() { start + 1 } else { self.batch.messages.len() };
        ConsumerWork::Apply {
            batch: self.batch.clone(),
            range: start..end,
            forced_failure: self.search.forced_failure(),
        }
    }

    /// Returns the pace of the next part. `is_only_work` says that nothing else waits for its commit.
    pub(super) fn pace(&self, is_only_work: bool, now: Millis) -> Pace {
        let is_first_part = self.acks.is_empty() && !self.search.is_active();
        if !is_first_part || !self.is_low_traffic(now) {
            return Pace::Backlog;
        }
        if is_only_work { Pace::MayWait } else { Pace::Prompt }
    }

    pub(super) fn on_committed(&mut self, dispositions: &[Disposition]) {
        self.acks.extend(dispositions.iter().map(Disposition::ack_action));
        self.search.on_committed();
        self.crashes = 0;
    }

    pub(super) fn is_finished(&self) -> bool {
        self.acks.len() >= self.batch.messages.len()
    }

    pub(super) fn on_failed(&mut self, error: &StoreError) -> Recovery {
        match error {
            StoreError::Conflict(_) => Recovery::Abandon,
            StoreError::Crashed(_) if self.crashes < MAX_WRITER_CRASHES => {
                self.crashes += 1;
                Recovery::BackOff
            }
            error => {
                let has_several = self.acks.len() + 1 < self.batch.messages.len();
                match self.search.on_failed(error, has_several) {
                    Next::Now => Recovery::WriteNow,
                    Next::AfterDelay => Recovery::BackOff,
                }
            }
        }
    }

    /// Whether the batch is small and the inbox has caught up with the stream, so that a delay costs no throughput.
    fn is_low_traffic(&self, now: Millis) -> bool {
        const FEW: usize = 128;
        const RECENT_MILLIS: u64 = 1_000;
        let messages = &self.batch.messages;
        let is_recent = messages.last().is_some_and(|last| now.abs_diff(last.stored_at / 1_000_000) < RECENT_MILLIS);
        messages.len() < FEW && is_recent
    }
}
