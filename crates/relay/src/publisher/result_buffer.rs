//! Buffers publish results and writes them to the outbox in groups.
//!
//! Only one write is in progress at a time. Results that arrive in the meantime go into the next one, so the size of a
//! write adapts to the broker's throughput. Each write is atomic.
//!
//! ```text
//! Idle --> Writing --committed--> Idle       the aggregate queues are notified
//!             |
//!             +--failed---------> Backoff    the same write is retried after a delay
//!             |
//!             +--rejected-------> Idle       several rows: each half is written separately
//!             |
//!             +--rejected-------> Rejected   one row: its aggregate is read, then the row is skipped
//! ```
//!
//! A write is rejected if one of the application's triggers or constraints aborts it. Bisection isolates the offending
//! row, which stays pending. Its queue waits for a delay and is then reloaded. If the stream already has the event, a
//! lookup finds it, so it is not sent again.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::publisher::jobs::{NextWrite, RecordResultsJob};
use crate::publisher::queues::AggregateQueues;
use crate::publisher::settings::millis;
use crate::publisher::state_machine::{DATABASE_RETRY_DELAY, PublisherEffect, PublisherStateMachine, StepContext};
use crate::publisher::telemetry::TelemetryEvent;
use outboxd_event::{AggregateKey, Millis, Seq};
use outboxd_store::outbox::generation::OutboxGeneration;
use outboxd_store::outbox::lease::LeaseToken;
use outboxd_store::outbox::lease::RowUpdate;
use outboxd_store::outbox::lease::{Epoch, Fenced, InDoubtRow, LeasedUpdate, RecordRequest};
use outboxd_store::sqlite::error::{Result, StoreError};

/// The number of chunks that a write is split into at most, so that the relay keeps up with other writers.
const MAX_CHUNKS: usize = 100;

/// The maximum number of updates that may wait for an open lease to close. More than that indicate a burst and use
/// memory.
const MAX_DEFERRED_UPDATES: usize = 32;

/// Row updates that are not committed yet.
#[derive(Debug, Default)]
pub(super) struct ResultBuffer {
    epoch: Epoch,
    /// The updates for the next write.
    pending: RecordRequest,
    /// The queues with updates in `pending`, and the number of rows of each.
    pending_queues: Vec<(AggregateKey, usize)>,
    /// Sealed requests that wait for their turn at the writer.
    chunks: VecDeque<Arc<RecordRequest>>,
    state: WriteState,
    /// Like `pending_queues`, for `chunks` and the current write. They are notified when the last chunk commits.
    sealed_queues: Vec<(AggregateKey, usize)>,
    /// Queues with a rejected row, and when to notify each.
    postponed: Vec<(Millis, AggregateKey)>,
}

#[derive(Debug, Default)]
enum WriteState {
    /// No write is in progress.
    #[default]
    Idle,
    /// A write is in progress. If it is a retry, nothing is published until it commits.
    Writing { request: Arc<RecordRequest>, is_retry: bool },
    /// The write failed and is retried at this time. Nothing is published in the meantime.
    Backoff { retry_at: Millis, request: Arc<RecordRequest> },
    /// The only row of the write was rejected. Other writes wait until its queue is known, because that queue must not
    /// be notified with the rest.
    Rejected { request: Arc<RecordRequest>, error: StoreError },
}

/// The parameters for turning buffered updates into a write.
#[derive(Clone, Copy, Debug)]
pub(super) struct FlushOptions {
    pub now: Millis,
    /// Whether a failed event blocks its successors.
    pub block_on_failure: bool,
    /// The maximum number of rows per transaction, if other processes compete for the write lock.
    pub max_rows_per_write: Option<usize>,
    /// The write that is expected after the last chunk.
    pub next_write: NextWrite,
}

impl ResultBuffer {
    pub(super) fn new(epoch: Epoch) -> Self {
        Self { epoch, ..Self::default() }
    }

    /// Buffers a row update. The caller registers its queue with [`ResultBuffer::notify_on_commit`].
    pub(super) fn add(&mut self, update: LeasedUpdate) {
        self.pending.updates.push(update);
    }

    /// Buffers the in-doubt record of a row that may be stored.
    pub(super) fn add_in_doubt(&mut self, in_doubt: InDoubtRow) {
        self.pending.in_doubt.push(in_doubt);
    }

    /// Buffers the record of the quarantined row that is sent next.
    pub(super) fn add_sent_alone(&mut self, seq: Seq) {
        self.pending.sent_alone = Some(seq);
    }

    /// Buffers the removal of a lease that has no unfinished rows.
    pub(super) fn finish_lease(&mut self, token: LeaseToken) {
        self.pending.finished.push(token);
    }

    /// Registers a queue to be notified when the buffered changes to `rows` of its rows commit.
    pub(super) fn notify_on_commit(&mut self, key: AggregateKey, rows: usize) {
        if rows > 0 {
            self.pending_queues.push((key, rows));
        }
    }

    /// Returns whether a failed write has yet to succeed. Nothing may be published until it does.
    pub(super) fn is_failing(&self) -> bool {
        matches!(self.state, WriteState::Backoff { .. } | WriteState::Writing { is_retry: true, .. })
    }

    /// Returns whether the buffer is waiting for the database.
    pub(super) fn is_writing(&self) -> bool {
        matches!(self.state, WriteState::Writing { .. } | WriteState::Rejected { .. })
    }

    /// Returns whether all row updates are committed.
    pub(super) fn is_flushed(&self) -> bool {
        matches!(self.state, WriteState::Idle) && self.chunks.is_empty() && self.pending.updates.is_empty()
    }

    /// Returns whether the next write can be postponed, because it only marks a few events as published.
    fn can_defer(&self) -> bool {
        let RecordRequest { updates, in_doubt, sent_alone, .. } = &self.pending;
        let is_published = |update: &LeasedUpdate| matches!(update.update, RowUpdate::Published { .. });
        let is_next = matches!(self.state, WriteState::Idle) && self.chunks.is_empty();
        let has_only_updates = in_doubt.is_empty() && sent_alone.is_none();
        is_next && has_only_updates && updates.len() <= MAX_DEFERRED_UPDATES && updates.iter().all(is_published)
    }

    /// Returns the number of row updates that have not been passed to the writer.
    pub(super) fn buffered_rows(&self) -> usize {
        let parts = self.chunks.iter().map(|chunk| chunk.updates.len());
        self.pending.updates.len() + parts.sum::<usize>()
    }

    /// Sets the stream that the following updates refer to.
    ///
    /// A write names a single stream. While `stream.name` changes, acks arrive from both streams, and each switch
    /// starts a new write.
    pub(super) fn set_stream(&mut self, stream: &str, options: FlushOptions) {
        if self.pending.stream != stream {
            self.seal(options);
            stream.clone_into(&mut self.pending.stream);
        }
    }

    /// Returns the next job for the writer, or `None` if a write is in progress or there is nothing to write.
    pub(super) fn next_job(
        &mut self,
        outbox_generation: OutboxGeneration,
        options: FlushOptions,
    ) -> Option<RecordResultsJob> {
        let (request, is_retry) = match &self.state {
            WriteState::Writing { .. } | WriteState::Rejected { .. } => return None,
            WriteState::Backoff { retry_at, .. } if *retry_at > options.now => return None,
            WriteState::Backoff { request, .. } => (request.clone(), true),
            WriteState::Idle => {
                if self.chunks.is_empty() {
                    self.seal(options);
                }
                (self.chunks.pop_front()?, false)
            }
        };
        self.state = WriteState::Writing { request: request.clone(), is_retry };
        Some(RecordResultsJob {
            outbox_generation,
            request,
            next_write: if self.chunks.is_empty() { options.next_write } else { NextWrite::Chunk },
        })
    }

    /// Turns the pending updates into a request.
    ///
    /// If other processes compete for the write lock, the request is split into chunks, each a short transaction.
    /// Leases are removed in the last chunk.
    fn seal(&mut self, options: FlushOptions) {
        let RecordRequest { updates, finished, in_doubt, sent_alone, .. } = &self.pending;
        if updates.is_empty() && finished.is_empty() && in_doubt.is_empty() && sent_alone.is_none() {
            return;
        }
        let mut rest = std::mem::take(&mut self.pending);
        rest.epoch = self.epoch;
        rest.now = options.now;
        rest.hold = options.block_on_failure;
        self.pending.stream.clone_from(&rest.stream);
        self.sealed_queues.append(&mut self.pending_queues);
        if let Some(rows) = options.max_rows_per_write {
            // Keep rows of the same page in the same chunk.
            rest.updates.sort_unstable_by_key(|update| update.seq);
            let rows = rows.max(rest.updates.len() / MAX_CHUNKS);
            while rest.updates.len() > rows {
                let remainder = rest.updates.split_off(rows);
                let chunk = std::mem::replace(&mut rest.updates, remainder);
                self.chunks.push_back(Arc::new(leading_chunk(&rest, chunk)));
            }
        }
        self.chunks.push_back(Arc::new(rest));
    }

    /// Handles a committed write. Returns the number of events that it marked as published.
    pub(super) fn on_committed(&mut self, queues: &mut AggregateQueues) -> usize {
        let WriteState::Writing { request, .. } = std::mem::take(&mut self.state) else { return 0 };
        if let Some(seq) = request.sent_alone {
            queues.mark_sent_alone(seq);
        }
        if self.chunks.is_empty() {
            for (key, rows) in self.sealed_queues.drain(..) {
                queues.mark_recorded(&key, rows);
            }
        }
        request.updates.iter().filter(|update| matches!(update.update, RowUpdate::Published { .. })).count()
    }

    /// Schedules a retry of the current write, after it failed or the aggregate of its rejected row could not be read.
    pub(super) fn on_failed(&mut self, now: Millis) {
        if let WriteState::Writing { request, .. } | WriteState::Rejected { request, .. } = &self.state {
            self.state = WriteState::Backoff { retry_at: now + DATABASE_RETRY_DELAY, request: request.clone() };
        }
    }

    /// Returns whether the current write has row updates, which the database could reject.
    pub(super) fn is_writing_rows(&self) -> bool {
        matches!(&self.state, WriteState::Writing { request, .. } if !request.updates.is_empty())
    }

    /// Handles a rejected write by splitting it in half.
    ///
    /// If it has only one row, returns that row's `seq`. The caller reads its aggregate and then calls
    /// [`ResultBuffer::take_rejected_row`].
    pub(super) fn on_rejected(&mut self, error: StoreError) -> Option<Seq> {
        let WriteState::Writing { request, .. } = std::mem::take(&mut self.state) else { return None };
        if let [update] = request.updates.as_slice() {
            let seq = update.seq;
            self.state = WriteState::Rejected { request, error };
            return Some(seq);
        }
        let (first, rest) = request.updates.split_at(request.updates.len() / 2);
        // Leases are removed in the last chunk.
        self.chunks.push_front(Arc::new(RecordRequest { updates: rest.to_vec(), ..(*request).clone() }));
        self.chunks.push_front(Arc::new(leading_chunk(&request, first.to_vec())));
        None
    }

    /// Removes and returns the rejected row with its error. The rest of the request is written next.
    pub(super) fn take_rejected_row(&mut self) -> Option<(LeasedUpdate, StoreError)> {
        let WriteState::Rejected { request, error } = std::mem::take(&mut self.state) else { return None };
        let mut request = Arc::unwrap_or_clone(request);
        let row = request.updates.pop();
        self.chunks.push_front(Arc::new(request));
        row.map(|row| (row, error))
    }

    /// Postpones the notification for a rejected row until `due`. `in_doubt` is set if the stream already has the
    /// event.
    pub(super) fn postponed(&mut self, key: AggregateKey, due: Millis, in_doubt: Option<InDoubtRow>) {
        if let Some((_, rows)) = self.sealed_queues.iter_mut().find(|(other, rows)| *other == key && *rows > 0) {
            *rows -= 1;
        }
        self.postponed.push((due, key));
        if let (Some(in_doubt), Some(chunk)) = (in_doubt, self.chunks.front_mut()) {
            Arc::make_mut(chunk).in_doubt.push(in_doubt);
        }
    }

    /// Removes and returns a postponed queue that is due.
    pub(super) fn take_due(&mut self, now: Millis) -> Option<AggregateKey> {
        let position = self.postponed.iter().position(|(due, _)| *due <= now)?;
        Some(self.postponed.remove(position).1)
    }

    /// Returns the time of the next retry.
    pub(super) fn next_due(&self) -> Option<Millis> {
        let retry = if let WriteState::Backoff { retry_at, .. } = self.state { Some(retry_at) } else { None };
        retry.into_iter().chain(self.postponed.iter().map(|(due, _)| *due)).min()
    }

    /// Makes all retries due, after the clock jumped backwards.
    pub(super) fn cancel_delays(&mut self, now: Millis) {
        if let WriteState::Backoff { retry_at, .. } = &mut self.state {
            *retry_at = now.min(*retry_at);
        }
        for (due, _) in &mut self.postponed {
            *due = now.min(*due);
        }
    }
}

impl PublisherStateMachine {
    pub(super) fn flush_options(&self, cx: &StepContext<'_>) -> FlushOptions {
        // The writes of all publishers can share one transaction, so they divide the limit.
        let max_rows_per_write = cx.max_rows_per_write.map(|rows| rows.div_ceil(self.partitioning.publishers.max(1)));
        FlushOptions {
            now: cx.now,
            block_on_failure: self.settings.block_on_failure,
            max_rows_per_write,
            next_write: self.next_write(),
        }
    }

    /// Passes the buffered updates to the writer, unless a write is already in progress.
    pub(super) fn flush_results(&mut self, cx: &mut StepContext<'_>) {
        // Closing the open lease needs a write anyway, which will include these updates.
        if self.leases.is_open() && self.results.can_defer() && !self.is_full() && !self.has_stale_queue_waiting() {
            return;
        }
        if let Some(job) = self.results.next_job(self.outbox_generation, self.flush_options(cx)) {
            cx.push(PublisherEffect::RecordResults(job));
        }
    }

    /// Returns whether a modified aggregate is waiting for buffered updates to commit before it can be reloaded.
    fn has_stale_queue_waiting(&self) -> bool {
        self.results.pending_queues.iter().any(|(key, _)| self.queues.is_stale(key))
    }

    pub(super) fn on_results_recorded(&mut self, result: Result<Fenced<usize>>, cx: &mut StepContext<'_>) {
        match result {
            Ok(Fenced::Applied(_)) => {
                let published = self.results.on_committed(&mut self.queues);
                cx.emit(TelemetryEvent::ResultsRecorded { published });
            }
            Ok(Fenced::Lost) => self.stop_fenced(cx),
            Err(error) if error.is_row_rejection() && self.results.is_writing_rows() => {
                if let Some(seq) = self.results.on_rejected(error) {
                    cx.push(PublisherEffect::ReadAggregateKey(seq));
                }
            }
            Err(error) => self.on_record_failed(error, cx),
        }
    }

    fn on_record_failed(&mut self, error: StoreError, cx: &mut StepContext<'_>) {
        cx.report_database_error("cannot mark events as published; publishing is suspended until this succeeds", error);
        self.results.on_failed(cx.now);
    }

    /// Postpones the aggregate of a rejected row. The aggregate is `None` if the row no longer exists.
    pub(super) fn on_aggregate_key_read(&mut self, result: Result<Option<AggregateKey>>, cx: &mut StepContext<'_>) {
        let aggregate = match result {
            Ok(aggregate) => aggregate,
            Err(error) => return self.on_record_failed(error, cx),
        };
        let Some((row, error)) = self.results.take_rejected_row() else { return };
        let Some(aggregate) = aggregate else { return };
        let in_doubt = match row.update {
            // The event is stored but cannot be marked as published, so it must be looked up when it is read again.
            RowUpdate::Published { stream_seq, .. } => Some(self.in_doubt_at(row.seq, stream_seq)),
            RowUpdate::RetryAt { .. } | RowUpdate::Failed { .. } => None,
        };
        self.attempts.on_attempt(row.seq, None, cx.monotonic);
        // Use the maximum backoff, as for a row that has failed many times.
        let retry_in = self.settings.retry.backoff.max_delay(u32::MAX);
        let due = cx.now.saturating_add(millis(retry_in));
        self.results.postponed(self.queues.queue_key_for(&aggregate, row.seq), due, in_doubt);
        cx.emit(TelemetryEvent::RowUpdateRejected { seq: row.seq, aggregate, error, retry_in });
    }

    /// Reloads the queues whose delay after a rejected update has expired.
    pub(super) fn retry_rejected_rows(&mut self, now: Millis) {
        while let Some(key) = self.results.take_due(now) {
            self.queues.mark_recorded(&key, 1);
            self.queues.invalidate(&key);
            self.fetcher.wake(0, now);
        }
    }
}

/// Builds a chunk with only row updates. Lease removals and in-doubt records belong in the last chunk.
fn leading_chunk(whole: &RecordRequest, updates: Vec<LeasedUpdate>) -> RecordRequest {
    RecordRequest {
        updates,
        stream: whole.stream.clone(),
        finished: Vec::new(),
        in_doubt: Vec::new(),
        sent_alone: None,
        ..*whole
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNCONTENDED: FlushOptions =
        FlushOptions { now: 1_000, block_on_failure: true, max_rows_per_write: None, next_write: NextWrite::Lease };

    fn settler(rows: std::ops::RangeInclusive<Seq>) -> ResultBuffer {
        let mut buffer = ResultBuffer::new(7);
        for seq in rows {
            let update = RowUpdate::Published { stream_seq: seq.unsigned_abs(), note: None };
            buffer.add(LeasedUpdate { token: 1, seq, update, in_doubt: false });
        }
        buffer.finish_lease(1);
        buffer
    }

    fn next(buffer: &mut ResultBuffer, options: FlushOptions) -> Option<RecordResultsJob> {
        buffer.next_job(OutboxGeneration::default(), options)
    }

    fn seqs(job: &RecordResultsJob) -> Vec<Seq> {
        job.request.updates.iter().map(|update| update.seq).collect()
    }

    fn rejection() -> StoreError {
        StoreError::UpdateIgnored { seq: 1 }
    }

    #[test]
    fn updates_accumulate_during_a_write() {
        let mut buffer = settler(1..=2);
        let mut queues = AggregateQueues::new(true, true);
        assert_eq!(
            next(&mut buffer, UNCONTENDED).map(|job| (seqs(&job), job.next_write)),
            Some((vec![1, 2], NextWrite::Lease))
        );
        buffer.finish_lease(2);
        buffer.finish_lease(3);
        assert!(next(&mut buffer, UNCONTENDED).is_none() && buffer.is_writing());
        assert_eq!(buffer.on_committed(&mut queues), 2);
        assert_eq!(next(&mut buffer, UNCONTENDED).map(|job| job.request.finished.clone()), Some(vec![2, 3]));
        buffer.on_committed(&mut queues);
        assert!(buffer.is_flushed() && next(&mut buffer, UNCONTENDED).is_none());
    }

    #[test]
    fn contended_write_is_chunked_and_ends_its_lease_last() {
        let mut buffer = settler(1..=300);
        let mut queues = AggregateQueues::new(true, true);
        let mut parts = Vec::new();
        while let Some(job) = next(&mut buffer, FlushOptions { max_rows_per_write: Some(128), ..UNCONTENDED }) {
            parts.push((job.request.updates.len(), job.request.finished.len(), job.next_write));
            buffer.on_committed(&mut queues);
        }
        assert_eq!(parts, [(128, 0, NextWrite::Chunk), (128, 0, NextWrite::Chunk), (44, 1, NextWrite::Lease)]);
    }

    #[test]
    fn failed_write_is_retried_unchanged_and_suspends_publishing() {
        let mut buffer = settler(1..=2);
        let mut queues = AggregateQueues::new(true, true);
        next(&mut buffer, UNCONTENDED);
        buffer.on_failed(1_000);
        buffer.finish_lease(9);
        assert!(buffer.is_failing() && next(&mut buffer, UNCONTENDED).is_none());
        let due = buffer.next_due().unwrap();
        let job = next(&mut buffer, FlushOptions { now: due, ..UNCONTENDED }).unwrap();
        assert_eq!((seqs(&job), job.request.finished.clone()), (vec![1, 2], vec![1]));
        assert!(buffer.is_failing(), "the retry has not committed yet");
        buffer.on_committed(&mut queues);
        assert!(!buffer.is_failing());
    }

    #[test]
    fn rejected_row_is_isolated_and_the_others_are_recorded() {
        let mut buffer = settler(1..=5);
        let mut queues = AggregateQueues::new(true, true);
        let mut recorded = Vec::new();
        let mut rejected = Vec::new();
        while let Some(job) = next(&mut buffer, UNCONTENDED) {
            if !seqs(&job).contains(&4) {
                recorded.extend(seqs(&job));
                buffer.on_committed(&mut queues);
            } else if let Some(row) = buffer.on_rejected(rejection()) {
                assert!(next(&mut buffer, UNCONTENDED).is_none(), "no write starts until the row's aggregate is known");
                buffer.take_rejected_row();
                rejected.push(row);
                buffer.postponed(AggregateKey::new("a", "1"), 5_000, None);
            }
        }
        assert_eq!((recorded, rejected), (vec![1, 2, 3, 5], vec![4]));
        assert_eq!((buffer.take_due(4_999), buffer.next_due()), (None, Some(5_000)));
        assert_eq!(buffer.take_due(5_000), Some(AggregateKey::new("a", "1")));
    }

    #[test]
    fn each_write_names_one_stream() {
        let mut buffer = ResultBuffer::new(7);
        let mut queues = AggregateQueues::new(true, true);
        for stream in ["OLD", "NEW", "NEW"] {
            buffer.set_stream(stream, UNCONTENDED);
            buffer.finish_lease(1);
        }
        let mut streams = Vec::new();
        while let Some(job) = next(&mut buffer, UNCONTENDED) {
            streams.push((job.request.stream.clone(), job.request.finished.len()));
            buffer.on_committed(&mut queues);
        }
        assert_eq!(streams, [("OLD".to_owned(), 1), ("NEW".to_owned(), 2)]);
    }
}
