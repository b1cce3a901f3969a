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

use crate::event::{AggregateKey, Millis, Seq};
use crate::outbox::lease::{Epoch, Fenced, SettleRequest, Settlement, Unknown};
use crate::outbox::mark::Mark;
use crate::relay::decide::Verdict;
use crate::relay::happening::Happening;
use crate::relay::jobs::{Follows, SettleJob};
use crate::relay::lanes::{Lanes, Token};
use crate::relay::machine::{Effect, Machine, Moment, STORE_PAUSE};
use crate::relay::rules::millis;
use crate::sqlite::error::{Result, StoreError};

/// The number of chunks that a write is split into at most, so that the relay keeps up with other writers.
const PARTS: usize = 100;

/// The most updates that may wait for an open lease to close. More than that indicate a burst and use memory.
const FEW: usize = 32;

/// Row updates that are not committed yet.
#[derive(Debug, Default)]
pub(super) struct Settler {
    epoch: Epoch,
    /// The updates for the next write.
    next: SettleRequest,
    /// The queues with updates in `pending`, and the number of rows of each.
    next_lanes: Vec<(AggregateKey, usize)>,
    /// Sealed requests that wait for their turn at the writer.
    parts: VecDeque<Arc<SettleRequest>>,
    writing: Writing,
    /// Like `pending_queues`, for `chunks` and the current write. They are notified when the last chunk commits.
    lanes: Vec<(AggregateKey, usize)>,
    /// Queues with a rejected row, and when to notify each.
    put_off: Vec<(Millis, AggregateKey)>,
}

#[derive(Debug, Default)]
enum Writing {
    /// No write is in progress.
    #[default]
    Resting,
    /// A write is in progress. If it is a retry, nothing is published until it commits.
    AtWriter { request: Arc<SettleRequest>, again: bool },
    /// The write failed and is retried at this time. Nothing is published in the meantime.
    Again { at: Millis, request: Arc<SettleRequest> },
    /// The only row of the write was rejected. Other writes wait until its queue is known, because that queue must not
    /// be notified with the rest.
    Refused { request: Arc<SettleRequest>, error: StoreError },
}

/// The parameters for turning buffered updates into a write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Terms {
    pub now: Millis,
    /// Whether a failed event blocks its successors.
    pub hold: bool,
    /// The most rows per transaction, if other processes compete for the write lock.
    pub brief: Option<usize>,
    /// The write that is expected after the last chunk.
    pub follows: Follows,
}

impl Settler {
    pub(super) fn new(epoch: Epoch) -> Self {
        Self { epoch, ..Self::default() }
    }

    /// Buffers a row update. The caller registers its queue with [`ResultBuffer::notify_on_commit`].
    pub(super) fn add(&mut self, update: Settlement) {
        self.next.settlements.push(update);
    }

    /// Buffers the in-doubt record of a row that may be stored.
    pub(super) fn doubt(&mut self, in_doubt: Unknown) {
        self.next.unknown.push(in_doubt);
    }

    /// Buffers the removal of a lease that has no unfinished rows.
    pub(super) fn finish(&mut self, token: Token) {
        self.next.finished.push(token);
    }

    /// Registers a queue to be notified when the buffered changes to `rows` of its rows commit.
    pub(super) fn expect(&mut self, key: AggregateKey, rows: usize) {
        if rows > 0 {
            self.next_lanes.push((key, rows));
        }
    }

    /// Returns whether a failed write has yet to succeed. Nothing may be published until it does.
    pub(super) fn is_failing(&self) -> bool {
        matches!(self.writing, Writing::Again { .. } | Writing::AtWriter { again: true, .. })
    }

    /// Returns whether the buffer is waiting for the database.
    pub(super) fn is_at_writer(&self) -> bool {
        matches!(self.writing, Writing::AtWriter { .. } | Writing::Refused { .. })
    }

    /// Returns whether all row updates are committed.
    pub(super) fn is_done(&self) -> bool {
        matches!(self.writing, Writing::Resting) && self.parts.is_empty() && self.next.settlements.is_empty()
    }

    /// Returns whether the next write can be postponed, because it only marks a few events as published.
    fn can_wait(&self) -> bool {
        let SettleRequest { settlements: updates, unknown: in_doubt, .. } = &self.next;
        let is_published = |update: &Settlement| matches!(update.verdict, Verdict::Published { .. });
        let is_next = matches!(self.writing, Writing::Resting) && self.parts.is_empty();
        is_next && in_doubt.is_empty() && updates.len() <= FEW && updates.iter().all(is_published)
    }

    /// Returns the number of row updates that have not been passed to the writer.
    pub(super) fn unsettled(&self) -> usize {
        let parts = self.parts.iter().map(|chunk| chunk.settlements.len());
        self.next.settlements.len() + parts.sum::<usize>()
    }

    /// Sets the stream that the following updates refer to.
    ///
    /// A write names a single stream. While `stream.name` changes, acks arrive from both streams, and each switch
    /// starts a new write.
    pub(super) fn settle_in(&mut self, stream: &str, options: Terms) {
        if self.next.stream != stream {
            self.close(options);
            stream.clone_into(&mut self.next.stream);
        }
    }

    /// Returns the next job for the writer, or `None` if a write is in progress or there is nothing to write.
    pub(super) fn next_job(&mut self, outbox_generation: Mark, options: Terms) -> Option<SettleJob> {
        let (request, is_retry) = match &self.writing {
            Writing::AtWriter { .. } | Writing::Refused { .. } => return None,
            Writing::Again { at: retry_at, .. } if *retry_at > options.now => return None,
            Writing::Again { request, .. } => (request.clone(), true),
            Writing::Resting => {
                if self.parts.is_empty() {
                    self.close(options);
                }
                (self.parts.pop_front()?, false)
            }
        };
        self.writing = Writing::AtWriter { request: request.clone(), again: is_retry };
        Some(SettleJob {
            known: outbox_generation,
            request,
            follows: if self.parts.is_empty() { options.follows } else { Follows::Part },
        })
    }

    /// Turns the pending updates into a request.
    ///
    /// If other processes compete for the write lock, the request is split into chunks, each a short transaction.
    /// Leases are removed in the last chunk.
    fn close(&mut self, options: Terms) {
        if self.next.settlements.is_empty() && self.next.finished.is_empty() && self.next.unknown.is_empty() {
            return;
        }
        let mut rest = std::mem::take(&mut self.next);
        (rest.epoch, rest.now, rest.hold) = (self.epoch, options.now, options.hold);
        self.next.stream.clone_from(&rest.stream);
        self.lanes.append(&mut self.next_lanes);
        if let Some(rows) = options.brief {
            // Keep rows of the same page in the same chunk.
            rest.settlements.sort_unstable_by_key(|update| update.seq);
            let rows = rows.max(rest.settlements.len() / PARTS);
            while rest.settlements.len() > rows {
                let remainder = rest.settlements.split_off(rows);
                let chunk = std::mem::replace(&mut rest.settlements, remainder);
                self.parts.push_back(Arc::new(without_ends(&rest, chunk)));
            }
        }
        self.parts.push_back(Arc::new(rest));
    }

    /// Handles a committed write. Returns the number of events that it marked as published.
    pub(super) fn committed(&mut self, queues: &mut Lanes) -> usize {
        let Writing::AtWriter { request, .. } = std::mem::take(&mut self.writing) else { return 0 };
        if self.parts.is_empty() {
            for (key, rows) in self.lanes.drain(..) {
                queues.settled(&key, rows);
            }
        }
        request.settlements.iter().filter(|update| matches!(update.verdict, Verdict::Published { .. })).count()
    }

    /// Schedules a retry of the current write, after it failed or the aggregate of its rejected row could not be read.
    pub(super) fn failed(&mut self, now: Millis) {
        if let Writing::AtWriter { request, .. } | Writing::Refused { request, .. } = &self.writing {
            self.writing = Writing::Again { at: now + STORE_PAUSE, request: request.clone() };
        }
    }

    /// Returns whether the current write has row updates, which the database could reject.
    pub(super) fn has_rows_at_writer(&self) -> bool {
        matches!(&self.writing, Writing::AtWriter { request, .. } if !request.settlements.is_empty())
    }

    /// Handles a rejected write by splitting it in half.
    ///
    /// If it has only one row, returns that row's `seq`. The caller reads its aggregate and then calls
    /// [`ResultBuffer::take_rejected_row`].
    pub(super) fn refused(&mut self, error: StoreError) -> Option<Seq> {
        let Writing::AtWriter { request, .. } = std::mem::take(&mut self.writing) else { return None };
        if let [update] = request.settlements.as_slice() {
            let seq = update.seq;
            self.writing = Writing::Refused { request, error };
            return Some(seq);
        }
        let (first, rest) = request.settlements.split_at(request.settlements.len() / 2);
        // Leases are removed in the last chunk.
        self.parts.push_front(Arc::new(SettleRequest { settlements: rest.to_vec(), ..(*request).clone() }));
        self.parts.push_front(Arc::new(without_ends(&request, first.to_vec())));
        None
    }

    /// Removes and returns the rejected row with its error. The rest of the request is written next.
    pub(super) fn refused_row(&mut self) -> Option<(Settlement, StoreError)> {
        let Writing::Refused { request, error } = std::mem::take(&mut self.writing) else { return None };
        let mut request = Arc::unwrap_or_clone(request);
        let row = request.settlements.pop();
        self.parts.push_front(Arc::new(request));
        row.map(|row| (row, error))
    }

    /// Postpones the notification for a rejected row until `due`. `in_doubt` is set if the stream already has the
    /// event.
    pub(super) fn put_off(&mut self, key: AggregateKey, due: Millis, in_doubt: Option<Unknown>) {
        if let Some((_, rows)) = self.lanes.iter_mut().find(|(other, rows)| *other == key && *rows > 0) {
            *rows -= 1;
        }
        self.put_off.push((due, key));
        if let (Some(in_doubt), Some(chunk)) = (in_doubt, self.parts.front_mut()) {
            Arc::make_mut(chunk).unknown.push(in_doubt);
        }
    }

    /// Removes and returns a postponed queue that is due.
    pub(super) fn take_due(&mut self, now: Millis) -> Option<AggregateKey> {
        let position = self.put_off.iter().position(|(due, _)| *due <= now)?;
        Some(self.put_off.remove(position).1)
    }

    /// Returns the time of the next retry.
    pub(super) fn next_due(&self) -> Option<Millis> {
        let retry = if let Writing::Again { at: retry_at, .. } = self.writing { Some(retry_at) } else { None };
        retry.into_iter().chain(self.put_off.iter().map(|(due, _)| *due)).min()
    }

    /// Makes all retries due, after the clock jumped backwards.
    pub(super) fn hurry(&mut self, now: Millis) {
        if let Writing::Again { at: retry_at, .. } = &mut self.writing {
            *retry_at = now.min(*retry_at);
        }
        self.put_off.iter_mut().for_each(|(due, _)| *due = now.min(*due));
    }
}

impl Machine {
    pub(super) fn terms(&self, cx: &Moment<'_>) -> Terms {
        // The writes of all publishers can share one transaction, so they divide the limit.
        let max_rows_per_write = cx.brief.map(|rows| rows.div_ceil(self.crew.publishers.max(1)));
        Terms { now: cx.now, hold: self.rules.hold, brief: max_rows_per_write, follows: self.follows() }
    }

    /// Passes the buffered updates to the writer, unless a write is already in progress.
    pub(super) fn send_settlements(&mut self, cx: &mut Moment<'_>) {
        // Closing the open lease needs a write anyway, which will include these updates.
        if self.leases.is_open() && self.settler.can_wait() && !self.is_full() && !self.is_settlement_awaited() {
            return;
        }
        if let Some(job) = self.settler.next_job(self.known, self.terms(cx)) {
            cx.push(Effect::Settle(job));
        }
    }

    /// Returns whether a modified aggregate is waiting for buffered updates to commit before it can be reloaded.
    fn is_settlement_awaited(&self) -> bool {
        self.settler.next_lanes.iter().any(|(key, _)| self.lanes.is_stale(key))
    }

    pub(super) fn on_settled(&mut self, result: Result<Fenced<usize>>, cx: &mut Moment<'_>) {
        match result {
            Ok(Fenced::Applied(_)) => {
                let published = self.settler.committed(&mut self.lanes);
                cx.tell(Happening::Settled { published });
            }
            Ok(Fenced::Lost) => self.lose(cx),
            Err(error) if error.is_refusal() && self.settler.has_rows_at_writer() => {
                if let Some(seq) = self.settler.refused(error) {
                    cx.push(Effect::Identify(seq));
                }
            }
            Err(error) => self.cannot_settle(error, cx),
        }
    }

    fn cannot_settle(&mut self, error: StoreError, cx: &mut Moment<'_>) {
        cx.store_trouble("cannot mark events as published; publishing is suspended until this succeeds", error);
        self.settler.failed(cx.now);
    }

    /// Postpones the aggregate of a rejected row. The aggregate is `None` if the row no longer exists.
    pub(super) fn on_identified(&mut self, result: Result<Option<AggregateKey>>, cx: &mut Moment<'_>) {
        let aggregate = match result {
            Ok(aggregate) => aggregate,
            Err(error) => return self.cannot_settle(error, cx),
        };
        let Some((row, error)) = self.settler.refused_row() else { return };
        let Some(aggregate) = aggregate else { return };
        let in_doubt = match row.verdict {
            // The event is stored but cannot be marked as published, so it must be looked up when it is read again.
            Verdict::Published { stream_seq, .. } => Some(self.stands_at(row.seq, stream_seq)),
            Verdict::RetryAt { .. } | Verdict::Failed { .. } => None,
        };
        // Use the maximum backoff, as for a row that has failed many times.
        let retry_in = self.rules.retry.backoff.ceiling(u32::MAX);
        let due = cx.now.saturating_add(millis(retry_in));
        self.settler.put_off(self.lanes.key_of(&aggregate, row.seq), due, in_doubt);
        cx.tell(Happening::RowRefused { seq: row.seq, aggregate, error, again_in: retry_in });
    }

    /// Reloads the queues whose delay after a rejected update has expired.
    pub(super) fn hear_of_refused_rows(&mut self, now: Millis) {
        while let Some(key) = self.settler.take_due(now) {
            self.lanes.settled(&key, 1);
            self.lanes.touch(&key);
            self.intake.wake(0, now);
        }
    }
}

/// Builds a chunk with only row updates. Lease removals and in-doubt records belong in the last chunk.
fn without_ends(whole: &SettleRequest, updates: Vec<Settlement>) -> SettleRequest {
    SettleRequest {
        settlements: updates,
        stream: whole.stream.clone(),
        finished: Vec::new(),
        unknown: Vec::new(),
        ..*whole
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNCONTENDED: Terms = Terms { now: 1_000, hold: true, brief: None, follows: Follows::Lease };

    fn settler(rows: std::ops::RangeInclusive<Seq>) -> Settler {
        let mut buffer = Settler::new(7);
        for seq in rows {
            let update = Verdict::Published { stream_seq: seq.unsigned_abs(), note: None };
            buffer.add(Settlement { token: 1, seq, verdict: update, suspect: false });
        }
        buffer.finish(1);
        buffer
    }

    fn next(buffer: &mut Settler, options: Terms) -> Option<SettleJob> {
        buffer.next_job(Mark::default(), options)
    }

    fn seqs(job: &SettleJob) -> Vec<Seq> {
        job.request.settlements.iter().map(|update| update.seq).collect()
    }

    fn rejection() -> StoreError {
        StoreError::Refused("a trigger".into())
    }

    #[test]
    fn updates_accumulate_during_a_write() {
        let (mut buffer, mut queues) = (settler(1..=2), Lanes::new(true, true));
        assert_eq!(
            next(&mut buffer, UNCONTENDED).map(|job| (seqs(&job), job.follows)),
            Some((vec![1, 2], Follows::Lease))
        );
        buffer.finish(2);
        buffer.finish(3);
        assert!(next(&mut buffer, UNCONTENDED).is_none() && buffer.is_at_writer());
        assert_eq!(buffer.committed(&mut queues), 2);
        assert_eq!(next(&mut buffer, UNCONTENDED).map(|job| job.request.finished.clone()), Some(vec![2, 3]));
        buffer.committed(&mut queues);
        assert!(buffer.is_done() && next(&mut buffer, UNCONTENDED).is_none());
    }

    #[test]
    fn contended_write_is_chunked_and_ends_its_lease_last() {
        let (mut buffer, mut queues) = (settler(1..=300), Lanes::new(true, true));
        let mut parts = Vec::new();
        while let Some(job) = next(&mut buffer, Terms { brief: Some(128), ..UNCONTENDED }) {
            parts.push((job.request.settlements.len(), job.request.finished.len(), job.follows));
            buffer.committed(&mut queues);
        }
        assert_eq!(parts, [(128, 0, Follows::Part), (128, 0, Follows::Part), (44, 1, Follows::Lease)]);
    }

    #[test]
    fn failed_write_is_retried_unchanged_and_suspends_publishing() {
        let (mut buffer, mut queues) = (settler(1..=2), Lanes::new(true, true));
        next(&mut buffer, UNCONTENDED);
        buffer.failed(1_000);
        buffer.finish(9);
        assert!(buffer.is_failing() && next(&mut buffer, UNCONTENDED).is_none());
        let due = buffer.next_due().unwrap();
        let job = next(&mut buffer, Terms { now: due, ..UNCONTENDED }).unwrap();
        assert_eq!((seqs(&job), job.request.finished.clone()), (vec![1, 2], vec![1]));
        assert!(buffer.is_failing(), "the retry has not committed yet");
        buffer.committed(&mut queues);
        assert!(!buffer.is_failing());
    }

    #[test]
    fn rejected_row_is_isolated_and_the_others_are_recorded() {
        let (mut buffer, mut queues) = (settler(1..=5), Lanes::new(true, true));
        let (mut recorded, mut rejected) = (Vec::new(), Vec::new());
        while let Some(job) = next(&mut buffer, UNCONTENDED) {
            if !seqs(&job).contains(&4) {
                recorded.extend(seqs(&job));
                buffer.committed(&mut queues);
            } else if let Some(row) = buffer.refused(rejection()) {
                assert!(next(&mut buffer, UNCONTENDED).is_none(), "no write starts until the row's aggregate is known");
                buffer.refused_row();
                rejected.push(row);
                buffer.put_off(AggregateKey::new("a", "1"), 5_000, None);
            }
        }
        assert_eq!((recorded, rejected), (vec![1, 2, 3, 5], vec![4]));
        assert_eq!((buffer.take_due(4_999), buffer.next_due()), (None, Some(5_000)));
        assert_eq!(buffer.take_due(5_000), Some(AggregateKey::new("a", "1")));
    }

    #[test]
    fn each_write_names_one_stream() {
        let (mut buffer, mut queues) = (Settler::new(7), Lanes::new(true, true));
        for stream in ["OLD", "NEW", "NEW"] {
            buffer.settle_in(stream, UNCONTENDED);
            buffer.finish(1);
        }
        let mut streams = Vec::new();
        while let Some(job) = next(&mut buffer, UNCONTENDED) {
            streams.push((job.request.stream.clone(), job.request.finished.len()));
            buffer.committed(&mut queues);
        }
        assert_eq!(streams, [("OLD".to_owned(), 1), ("NEW".to_owned(), 2)]);
    }
}
