//! The batch that is being applied.

use super::ConsumerJob;
use super::search::{Next, Search};
use crate::event::Millis;
use crate::inbox::apply::InboundBatch;
use crate::inbox::types::{AckAction, Disposition};
use crate::sqlite::error::StoreError;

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

    /// Returns the job for the next part. `is_only_work` says that nothing else waits for its commit.
    pub(super) fn next_job(&mut self, is_only_work: bool, now: Millis) -> ConsumerJob {
        let start = self.acks.len();
        let end = if self.search.is_active() { start + 1 } else { self.batch.messages.len() };
        let is_first_part = start == 0 && !self.search.is_active();
        ConsumerJob::Apply {
            batch: self.batch.clone(),
            range: start..end,
            forced_failure: self.search.forced_failure(),
            may_wait: is_first_part && is_only_work && self.is_low_traffic(now),
        }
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
