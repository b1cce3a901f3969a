//! What failed batches have shown about the size of the next ones.

use foldhash::HashMap;

use crate::webhook::types::PostResult;
use outboxd_event::{Seq, limits};

/// After a full batch has succeeded, the ceiling rises by this part of itself.
const GROWTH_DIVISOR: usize = 16;

#[derive(Debug, Default)]
pub(super) struct BatchLimits {
    /// The limits of the events of failed batches. They outlast the window, which may hand these events back to the
    /// database before the one at fault is alone.
    split: HashMap<Seq, usize>,
    /// The limit of all batches, since one was too large or too slow for the endpoint.
    ceiling: Option<usize>,
}

impl BatchLimits {
    /// Returns the limit of an event that has been read.
    pub(super) fn of(&self, seq: Seq, configured: usize) -> usize {
        self.split.get(&seq).map_or(configured, |limit| configured.min(*limit))
    }

    pub(super) fn ceiling(&self) -> usize {
        self.ceiling.unwrap_or(usize::MAX)
    }

    /// Records the failure of several events, and returns their new limit.
    pub(super) fn split(&mut self, events: impl ExactSizeIterator<Item = Seq>, result: &PostResult) -> usize {
        let limit = events.len().div_ceil(2);
        if matches!(result, PostResult::NoResponse(_) | PostResult::Response { status: 408 | 413 | 504, .. }) {
            self.ceiling = Some(self.ceiling().min(limit));
        }
        // Events that an operator has removed are never forgotten otherwise.
        if self.split.len() > limits::WEBHOOK_WINDOW {
            self.split.clear();
        }
        self.split.extend(events.map(|seq| (seq, limit)));
        limit
    }

    /// Records that a request with this many events has succeeded.
    pub(super) fn record_success(&mut self, events: usize) {
        if let Some(ceiling) = self.ceiling.as_mut().filter(|ceiling| events >= **ceiling) {
            *ceiling += ceiling.div_ceil(GROWTH_DIVISOR);
        }
    }

    /// Forgets an event that has a result of its own.
    pub(super) fn forget(&mut self, seq: Seq) {
        self.split.remove(&seq);
    }
}
