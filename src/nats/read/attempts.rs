//! Repeats the reads whose responses were lost, and avoids those that keep failing. See [`super::failed_reads`].

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use super::consumer::Content;
use super::failed_reads::{Cause, Failure, ReadTarget};
use super::page::{ALL_SUBJECTS, PageRead, StreamEntry};
use super::{ReplicaRead, StreamReader};
use crate::nats::api::{Level, Recovery, RequestError, recovery};
use outboxd_event::link;

/// Above this mean size, a stream's messages are large, or a few of them are very large.
const LARGE_MEAN_SIZE: usize = 8 << 10;

/// One attempt at a read. Records a failure also if the caller notices the end of the connection first, and drops it.
struct Attempt<'a, F: Fn() -> ReadTarget> {
    reader: &'a StreamReader,
    /// Returns what the attempt is waiting for.
    target: F,
    /// `None` if the attempt has ended, or if the connection had ended before it.
    began: Option<Instant>,
}

/// Whether a read is repeated on the same connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retry {
    Now,
    No,
}

impl<'a, F: Fn() -> ReadTarget> Attempt<'a, F> {
    fn begin(reader: &'a StreamReader, target: F) -> Self {
        Self { reader, target, began: reader.context.api.is_open().then(Instant::now) }
    }

    /// Records the attempt if it got no response.
    async fn end(mut self, error: Option<&RequestError>) -> Retry {
        let Some(began) = self.began.take() else { return Retry::No };
        let (failure, retry) = match error.map(|error| recovery(Level::Read, error)) {
            Some(Recovery::RecordInterruption) => (Failure::DISCONNECTED, Retry::No),
            Some(Recovery::Repeat { what, losses }) => (self.reader.diagnose_loss(what, losses).await, Retry::Now),
            _ => return Retry::No,
        };
        self.record(failure, began);
        retry
    }

    fn record(&self, failure: Failure, began: Instant) {
        self.reader.context.failed_reads.record((self.target)(), failure, began, Instant::now());
    }
}

impl<F: Fn() -> ReadTarget> Drop for Attempt<'_, F> {
    fn drop(&mut self) {
        if let Some(began) = self.began.filter(|_| !self.reader.context.api.is_open()) {
            self.record(Failure::DISCONNECTED, began);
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
            self.check_not_suspended(&target)?;
            let attempt = Attempt::begin(self, || target.clone());
            let result = read().await;
            if attempt.end(result.as_ref().err()).await == Retry::Now {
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
            let may_be_large = matches!(failed, Some((_, Cause::Interrupted))) || self.expects_slow_messages();
            if may_be_large && self.read_without_payloads(page).await {
                break;
            }
            // A read that has failed is repeated by itself, which shows whether its message is the cause.
            let (last, limit) = match failed {
                Some((seq, _)) if seq == start => (page.last, 1),
                Some((seq, _)) => (seq - 1, page.limit),
                None => (page.last, page.limit),
            };
            if failed.is_some() {
                self.check_not_suspended(&ReadTarget::Next { seq: start, filter: page.filter.into() })?;
            }
            self.attempt_page(page, last, limit).await?;
        }
        Ok(())
    }

    /// Returns whether a message may take long, because the server is far away and the stream has large ones.
    fn expects_slow_messages(&self) -> bool {
        self.context.api.is_far() && self.info.state.mean_message_size() > LARGE_MEAN_SIZE
    }

    /// Makes one attempt to read at most `limit` messages up to `last`. Succeeds also if another attempt is due.
    async fn attempt_page(&self, page: &mut PageRead<'_>, last: u64, limit: usize) -> Result<(), RequestError> {
        let PageRead { next: start, filter, .. } = *page;
        let reached = AtomicU64::new(start);
        let target = || ReadTarget::Next { seq: reached.load(Ordering::Relaxed), filter: filter.into() };
        let attempt = Attempt::begin(self, target);
        let mut largest = (0, start);
        let on_entry = &mut |entry: StreamEntry| {
            largest = largest.max((entry.size, entry.message.stream_seq));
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
            let (size, seq) = largest;
            self.history().largest_message = size;
            self.context.failed_reads.forget_range(&(start..=page.next - 1), filter);
            if self.is_slow_to_read(size) {
                self.context.failed_reads.record_slow_message(seq, Instant::now());
            }
        }
        match attempt.end(result.as_ref().err()).await {
            Retry::Now => Ok(()),
            Retry::No => result,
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

    /// Returns the last sequence in the range whose message may be too large for the link.
    pub(super) fn last_interrupted_in(&self, range: &RangeInclusive<u64>) -> Option<u64> {
        self.context.failed_reads.last_interrupted_in(range)
    }

    /// Fails if a read that includes the message at `seq` would fail there without a request.
    pub(super) fn check_may_read(&self, seq: u64) -> Result<(), RequestError> {
        self.check_not_suspended(&ReadTarget::Next { seq, filter: ALL_SUBJECTS.into() })
    }

    fn check_not_suspended(&self, target: &ReadTarget) -> Result<(), RequestError> {
        match self.context.failed_reads.suspension(target, Instant::now()) {
            None => Ok(()),
            Some(Cause::Interrupted) if self.is_limited() && !self.may_create_consumer() => {
                Err(self.too_large_error(&format!(
                    "the connection keeps ending while {target} is read, which may be too large for the leaf node \
                     connection"
                )))
            }
            Some(Cause::Interrupted) => Err(RequestError::Unreadable { why: target.describe_interruptions() }),
            Some(Cause::Ignored) => {
                let why = format!(
                    "JetStream does not respond to reads of {target}, although it responds to other requests: check \
                     the permissions of any leaf node or account on the way"
                );
                Err(RequestError::Incomplete { why })
            }
        }
    }
}
