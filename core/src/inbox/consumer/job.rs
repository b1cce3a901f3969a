//! The write transactions of a consumer.

use std::ops::Range;

use rusqlite::Transaction;

use crate::capture;
use crate::event::Millis;
use crate::inbox::apply::retries::{CompletedDelivery, retry_waiting};
use crate::inbox::apply::{self, ApplyResult, InboundBatch};
use crate::inbox::handlers::inboxes::Inbox;
use crate::sqlite::error::Result;

/// The work of one write transaction. With a `forced_failure`, no handler runs, and the event is counted as failed.
#[derive(Debug)]
pub enum ConsumerJob {
    /// Applies the messages in `range`. With `may_wait`, the writer may delay the commit to share it with other jobs.
    Apply { batch: InboundBatch, range: Range<usize>, forced_failure: Option<String>, may_wait: bool },
    /// Records HTTP deliveries and retries the waiting events that are due, up to `limit` events in total.
    RetryWaiting { completed: Vec<CompletedDelivery>, limit: usize, forced_failure: Option<String> },
}

impl ConsumerJob {
    /// Runs the job with capture suppressed. After an error, the caller must roll `tx` back.
    pub fn run(&self, tx: &Transaction<'_>, inbox: &Inbox, now: Millis) -> Result<ApplyResult> {
        capture::inline::suppressed(tx, || match self {
            Self::Apply { batch, range, forced_failure, .. } => {
                apply::apply(tx, inbox, batch, range.clone(), forced_failure.as_deref(), now)
            }
            Self::RetryWaiting { completed, limit, forced_failure } => {
                retry_waiting(tx, inbox, completed, *limit, forced_failure.as_deref(), now)
            }
        })
    }

    /// Returns whether a delay of the commit costs no throughput.
    pub fn may_wait(&self) -> bool {
        matches!(self, Self::Apply { may_wait: true, .. })
    }
}
