//! The batch that is being applied, and the search for the message that makes the database reject it.

use super::{ConsumerJob, is_caused_by_message};
use crate::event::Millis;
use crate::inbox::apply::InboundBatch;
use crate::inbox::types::{AckAction, Disposition};
use crate::sqlite::error::{StoreError, chain};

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
    /// The database rejected the batch, so the remaining messages are written one at a time.
    is_one_by_one: bool,
    /// The error with which the next message was rejected on its own. The next write records it as that message's
    /// failure.
    forced_failure: Option<String>,
    /// The index of the last message that was given a forced failure. If the same one is rejected again, the database
    /// cannot even record the failure.
    last_failed_index: Option<usize>,
    crashes: u32,
}

impl<R> ActiveBatch<R> {
    pub(super) fn new(batch: InboundBatch, receipt: R) -> Self {
        let acks = Vec::with_capacity(batch.messages.len());
        Self { batch, receipt, acks, is_one_by_one: false, forced_failure: None, last_failed_index: None, crashes: 0 }
    }

    /// Returns the job for the next part. `is_only_work` says that nothing else waits for its commit.
    pub(super) fn next_job(&mut self, is_only_work: bool, now: Millis) -> ConsumerJob {
        let start = self.acks.len();
        let end = if self.is_one_by_one { start + 1 } else { self.batch.messages.len() };
        let is_first_part = start == 0 && !self.is_one_by_one;
        ConsumerJob::Apply {
            batch: self.batch.clone(),
            range: start..end,
            forced_failure: self.forced_failure.take(),
            may_wait: is_first_part && is_only_work && self.is_low_traffic(now),
        }
    }

    pub(super) fn on_committed(&mut self, dispositions: &[Disposition]) {
        self.acks.extend(dispositions.iter().map(Disposition::ack_action));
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
            error if is_caused_by_message(error) => self.isolate_failure(error),
            _ => Recovery::BackOff,
        }
    }

    /// Finds the message that makes a healthy database reject the batch, by writing the messages one at a time.
    fn isolate_failure(&mut self, error: &StoreError) -> Recovery {
        let next = self.acks.len();
        if !self.is_one_by_one && next + 1 < self.batch.messages.len() {
            self.is_one_by_one = true;
            return Recovery::WriteNow;
        }
        if self.last_failed_index == Some(next) {
            return Recovery::BackOff;
        }
        self.last_failed_index = Some(next);
        self.forced_failure = Some(chain(error));
        Recovery::WriteNow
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
