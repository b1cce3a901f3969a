//! Repeats the reads whose responses were lost, and avoids those that keep failing. See [`super::failed_reads`].

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use super::consumer::Content;
use super::failed_reads::{Failure, ReadTarget};
use super::page::{PageRead, StreamEntry};
use super::{ReadContext, ReplicaRead, StreamReader};
use crate::nats::api::RequestError;
use outboxd_event::link;

/// One attempt at a read. Records a failure also if the caller notices the end of the connection first, and drops it.
struct Attempt<'a, F: Fn() -> ReadTarget> {
    context: &'a ReadContext,
    /// Returns what the attempt is waiting for.
    target: F,
    /// `None` if the attempt has ended, or if the connection had ended before it.
    began: Option<Instant>,
}

impl<'a, F: Fn() -> ReadTarget> Attempt<'a, F> {
    fn begin(context: &'a ReadContext, target: F) -> Self {
        Self { context, target, began: context.api.is_open().then(Instant::now) }
    }

    /// Records the result, and returns the failure if there was one.
    fn end<T>(mut self, result: &Result<T, RequestError>) -> Option<Failure> {
        let began = self.began.take()?;
        let failure = Failure::of(result.as_ref().err()?)?;
        self.context.failed_reads.record((self.target)(), failure, began, Instant::now());
        Some(failure)
    }
}

impl<F: Fn() -> ReadTarget> Drop for Attempt<'_, F> {
    fn drop(&mut self) {
        if let Some(began) = self.began.filter(|_| !self.context.api.is_open()) {
            self.context.failed_reads.record((self.target)(), Failure::Disconnected, began, Instant::now());
        }
    }
}

impl StreamReader {
    /// Reads one message with `read`.
    pub(super) async fn read_single<T, F>(&self, target: ReadTarget, read: impl Fn() -> F) -> Result<T, RequestError>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        loop {
            self.check_not_refused(&target)?;
            let attempt = Attempt::begin(&self.context, || target.clone());
            let result = read().await;
            if let Some(Failure::Lost | Failure::Dropped) = attempt.end(&result) {
                continue;
            }
            if result.is_ok() {
                self.context.failed_reads.forget(&target);
            }
            return result;
        }
    }

    /// Advances the page by at least one sequence.
    pub(super) async fn read(&self, page: &mut PageRead<'_>) -> Result<(), RequestError> {
        let start = page.next;
        // Every method passes its messages on in order, so the next attempt repeats none.
        while page.next == start {
            // A read of a single message does not get as far as a later failure.
            let reach = if page.limit == 1 { start } else { page.last };
            let failed = self.context.failed_reads.first_in(&(start..=reach), page.filter);
            if let Some((_, Failure::Disconnected)) = failed
                && self.read_without_payloads(page).await
            {
                break;
            }
            // A read that has failed is repeated by itself, which shows whether its message is the cause.
            let (last, limit) = match failed {
                Some((seq, _)) if seq == start => (page.last, 1),
                Some((seq, _)) => (seq - 1, page.limit),
                None => (page.last, page.limit),
            };
            if failed.is_some() {
                self.check_not_refused(&ReadTarget::Next { seq: start, filter: page.filter.into() })?;
            }
            self.attempt_page(page, last, limit).await?;
        }
        Ok(())
    }

    /// Makes one attempt to read at most `limit` messages up to `last`. Succeeds also if another attempt is due.
    async fn attempt_page(&self, page: &mut PageRead<'_>, last: u64, limit: usize) -> Result<(), RequestError> {
        let PageRead { next: start, filter, .. } = *page;
        let reached = AtomicU64::new(start);
        let target = || ReadTarget::Next { seq: reached.load(Ordering::Relaxed), filter: filter.into() };
        let attempt = Attempt::begin(&self.context, target);
        let mut largest = 0;
        let on_entry = &mut |entry: StreamEntry| {
            largest = largest.max(entry.size);
            reached.store(entry.message.stream_seq.saturating_add(1), Ordering::Relaxed);
            (page.on_entry)(entry);
        };
        let mut part = PageRead { next: start, last, filter, limit, on_entry };
        let result =
            if self.is_limited() { self.read_limited(&mut part).await } else { self.read_unlimited(&mut part).await };
        page.next = part.next;
        page.limit -= limit - part.limit;
        reached.store(page.next, Ordering::Relaxed);
        if page.next > start {
            self.history().largest_message = largest;
            self.context.failed_reads.forget_range(&(start..=page.next - 1), filter);
        }
        match attempt.end(&result) {
            Some(Failure::Lost | Failure::Dropped) => Ok(()),
            Some(Failure::Disconnected) | None => result,
        }
    }

    /// Tries to read only the headers, which gets past a large message. Returns whether the page has advanced.
    pub(super) async fn read_without_payloads(&self, page: &mut PageRead<'_>) -> bool {
        // Across a leaf node connection, this is the first method anyway.
        if self.content != Content::Headers || self.is_limited() {
            return false;
        }
        let PageRead { next: start, last, filter, limit, .. } = *page;
        let mut largest = 0;
        let on_entry = &mut |entry: StreamEntry| {
            largest = largest.max(entry.size);
            (page.on_entry)(entry);
        };
        let mut part = PageRead { next: start, last, filter, limit, on_entry };
        // After an error, the other methods are tried.
        let _ = self.read_replica(ReplicaRead::Consumer(Content::Headers), &mut part).await;
        page.next = part.next;
        page.limit = part.limit;
        let has_advanced = page.next > start;
        if has_advanced && largest <= link::INITIAL_BYTES {
            // The cause was an outage.
            self.context.failed_reads.forget_range(&(start..=page.next - 1), filter);
        }
        has_advanced
    }

    fn check_not_refused(&self, target: &ReadTarget) -> Result<(), RequestError> {
        let why = match self.context.failed_reads.refusal(target, Instant::now()) {
            None => return Ok(()),
            Some(Failure::Disconnected) => target.describe_disconnects(),
            Some(Failure::Lost | Failure::Dropped) => {
                let what = format!("JetStream does not respond to {target}, although it responds to other requests");
                if self.is_limited() && !self.may_create_consumer() {
                    let causes =
                        "the hub's permissions block them, or a message is too large for the leaf node connection";
                    return Err(self.too_large_error(&format!("{what}: either {causes}")));
                }
                format!("{what}: check the permissions of any leaf node or account on the way")
            }
        };
        Err(RequestError::Incomplete { why })
    }
}
