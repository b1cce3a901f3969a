//! The publish pipeline of one connection: queued requests, in-flight requests and their completions.
//!
//! Invariants:
//!
//! - Every request is completed exactly once. Dropping a [`Submission`] or [`Pipeline`] completes the requests that it
//!   still holds.
//! - In-flight IDs are never reused on a connection, and each connection has its own ack inbox, so a late ack cannot
//!   match another request.
//! - At most [`MAX_ATOMIC_BATCHES`] atomic batches are accepted at a time. Further ones are rejected and sent as single
//!   messages. That is faster than waiting, because the server stages each batch in separate files.
//! - The publishers of one database stay within `PUBLISH_WINDOW` together, but those of many tenants do not. What
//!   exceeds it waits here, where senders take turns, rather than in the socket or at the server, where they cannot.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_nats::Client;
use async_nats::client::PublishErrorKind;
use async_nats::header::{NATS_EXPECTED_STREAM, NATS_MESSAGE_ID};
use async_nats::message::OutboundMessage;
use bytes::Bytes;
use futures_util::Sink;
use tokio::time::Instant;

use crate::nats::publish::fair_queue::FairQueue;
use crate::nats::publish::header_block::{BATCH_COMMIT, BATCH_ID, BATCH_SEQUENCE, HeaderBlock};
use crate::nats::publish::throttle::{Admission, Throttle};
use crate::nats::publish::uploads::{self, Upload, UploadHistory};
use crate::nats::timers::UPLOAD_DELAY;
use crate::ports::{CompletionSink, Message, PublishCompletion, PublishRequest};
use outboxd_event::jetstream::error_codes;
use outboxd_event::jetstream::head::MessageHead;
use outboxd_event::jetstream::in_flight::InFlightMap;
use outboxd_event::jetstream::protocol_limits::{ProtocolLimits, SizeLimit, WireSize};
use outboxd_event::jetstream::types::{DuplicateStatus, ErrorClass, Messages, PublishResult};
use outboxd_event::link;
use outboxd_event::wire::escape::all_bytes;

/// The limit on atomic batches in flight. The server allows 50 per stream, which other daemons may share.
const MAX_ATOMIC_BATCHES: usize = 24;

/// How many messages are passed to the client before yielding to its task, which writes them.
const MESSAGES_PER_TURN: usize = 64;

/// The maximum size of a file store record in bytes, counting the subject, headers, body and [`RECORD_OVERHEAD`].
pub(super) const MAX_FILE_STORE_RECORD: usize = 32 << 20;
const RECORD_OVERHEAD: usize = 34;

/// Publish requests from one sender. Those that remain when it is dropped are reported as not sent.
pub(in crate::nats) struct Submission {
    pub(in crate::nats) sink: CompletionSink,
    pub(in crate::nats) requests: std::vec::IntoIter<PublishRequest>,
}

impl Drop for Submission {
    fn drop(&mut self) {
        let not_sent = |s: PublishRequest| PublishCompletion {
            request_id: s.request_id,
            result: PublishResult::NotSent,
            stream: Arc::default(),
        };
        let left: Vec<PublishCompletion> = self.requests.by_ref().map(not_sent).collect();
        if !left.is_empty() {
            (self.sink)(left);
        }
    }
}

/// The parts of a sent message that are needed to compare it with a stored one.
#[derive(Clone, Debug)]
pub(super) struct SentMessage {
    pub(super) head: MessageHead,
    pub(super) event: Bytes,
}

/// A request whose messages have not all been passed to the client.
struct QueuedRequest {
    sink: CompletionSink,
    request_id: u64,
    messages: <Messages as IntoIterator>::IntoIter,
    /// The total number of messages.
    count: usize,
    /// The ID of the atomic batch, if the request has more than one message.
    batch_id: Option<String>,
    /// The largest sizes among the messages passed to the client so far.
    size: WireSize,
    expires: Instant,
}

impl QueuedRequest {
    /// Returns the result for a request with an invalid message. An uncommitted batch stores nothing, so its messages
    /// are retried singly and only the invalid one fails.
    fn rejection(&self, detail: String) -> PublishResult {
        match self.batch_id {
            Some(_) => PublishResult::BatchRejected,
            None => PublishResult::Rejected { class: ErrorClass::Event, code: 0, detail },
        }
    }

    /// Returns the result for a request whose message must wait after an interrupted upload. It parks the aggregate.
    fn suspended(&self, bytes: usize) -> PublishResult {
        match self.batch_id {
            Some(_) => PublishResult::BatchRejected,
            None => {
                let detail = uploads::describe_interruption(bytes);
                PublishResult::Rejected { class: ErrorClass::Subject, code: 0, detail }
            }
        }
    }

    /// Returns the result for a request with a message above a server limit. A single message fails only after the
    /// limit is confirmed.
    fn oversized(&self, detail: String) -> SendResult {
        if self.count == 1 {
            SendResult::Oversized(self.rejection(detail))
        } else {
            SendResult::Failed(self.rejection(detail))
        }
    }
}

/// A request that is waiting for its ack.
pub(super) struct InFlightRequest {
    sink: CompletionSink,
    request_id: u64,
    /// Requests expire in the order in which they were sent.
    expires: Instant,
    /// The message, or the last message of a batch.
    pub(super) message: SentMessage,
    /// The number of messages.
    pub(super) count: usize,
    /// The largest sizes among its messages.
    pub(super) size: WireSize,
    /// What arrived instead of a valid ack. Included in the error if the request times out.
    pub(super) timeout_detail: Option<String>,
    /// How many acks for this request have required reading the stream.
    pub(super) comparisons: u32,
    /// Whether one of these reads is in progress.
    pub(super) is_comparing: bool,
}

/// All unfinished publish requests of one connection.
pub(super) struct Pipeline {
    /// The prefix of reply subjects, such as `_INBOX.xyz.`. The in-flight ID is appended.
    inbox: String,
    stream: Arc<str>,
    /// The `Nats-Expected-Stream` header line, including its line ending.
    stream_line: String,
    ack_wait: Duration,
    /// The number of messages sent, and how many of those have completed.
    sent: u64,
    settled: u64,
    pub(super) throttle: Throttle,
    singles: FairQueue<QueuedRequest>,
    batches: VecDeque<QueuedRequest>,
    in_flight: InFlightMap<InFlightRequest>,
    batches_in_flight: usize,
    pub(super) limits: ProtocolLimits,
    pub(super) uploads: UploadHistory,
    /// The largest sizes that were stored over this connection.
    largest_stored: WireSize,
    /// Requests held back by a limit that may have been raised. See [`Pipeline::resolve_oversized`].
    oversized: Vec<(CompletionSink, Completion)>,
    /// The highest in-flight ID that was acked as newly stored.
    last_stored_id: u64,
    /// The requests below this in-flight ID have reached the server.
    received_below: u64,
    /// The completions of the current turn, grouped by sender.
    completions: Vec<(CompletionSink, Vec<Completion>)>,
}

/// A request ID and its result.
type Completion = (u64, PublishResult);

/// Why [`Pipeline::send_queued`] returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendProgress {
    /// Nothing more can be sent at the moment.
    Idle,
    /// The limit for one turn was reached, and more may be queued.
    More,
    /// The client's queue is full. The task is woken when there is space.
    Full,
}

enum SendResult {
    Sent,
    Failed(PublishResult),
    Oversized(PublishResult),
}

impl Pipeline {
    pub(super) fn new(inbox: String, stream: &str, ack_wait: Duration, limits: ProtocolLimits) -> Self {
        Self {
            inbox,
            stream: stream.into(),
            stream_line: format!("{NATS_EXPECTED_STREAM}: {stream}\r\n"),
            ack_wait,
            sent: 0,
            settled: 0,
            throttle: Throttle::default(),
            singles: FairQueue::new(),
            batches: VecDeque::new(),
            in_flight: InFlightMap::default(),
            batches_in_flight: 0,
            limits,
            uploads: UploadHistory::default(),
            largest_stored: WireSize::default(),
            oversized: Vec::new(),
            last_stored_id: 0,
            received_below: 0,
            completions: Vec::new(),
        }
    }

    pub(super) fn sent(&self) -> u64 {
        self.sent
    }

    pub(super) fn settled(&self) -> u64 {
        self.settled
    }

    /// Queues requests for [`Pipeline::send_queued`].
    pub(super) fn enqueue(&mut self, mut submission: Submission, now: Instant) {
        let expires = now + self.ack_wait;
        for PublishRequest { request_id, messages } in submission.requests.by_ref() {
            let count = messages.len();
            let is_batch = count > 1;
            if is_batch && self.batches_in_flight + self.batches.len() >= MAX_ATOMIC_BATCHES {
                push_completion(&mut self.completions, &submission.sink, (request_id, PublishResult::BatchRejected));
                continue;
            }
            let queue = if is_batch { &mut self.batches } else { self.singles.of(&submission.sink) };
            queue.push_back(QueuedRequest {
                sink: submission.sink.clone(),
                request_id,
                messages: messages.into_iter(),
                count,
                batch_id: is_batch.then(new_batch_id),
                size: WireSize::default(),
                expires,
            });
        }
    }

    /// Passes up to [`MESSAGES_PER_TURN`] messages to the client. The single messages of a sender, and all batches,
    /// are each sent in FIFO order.
    pub(super) fn send_queued(&mut self, client: &mut Client, cx: &mut Context<'_>, now: Instant) -> SendProgress {
        for _ in 0..MESSAGES_PER_TURN {
            let batch_started = self.batches.front().is_some_and(|request| request.messages.len() < request.count);
            let admission = self.throttle.admit(self.sent, self.sent - self.settled, now);
            let batch_may_start =
                admission == Admission::All && self.batches_in_flight < MAX_ATOMIC_BATCHES && !self.batches.is_empty();
            // A batch that has started is finished first. New batches alternate with single messages.
            let from_batches = batch_started
                || (batch_may_start && (self.singles.is_empty() || self.in_flight.next_id().is_multiple_of(2)));
            let queue = if from_batches { Some(&mut self.batches) } else { self.singles.next_turn(admission) };
            let Some(queue) = queue else { return SendProgress::Idle };
            let Some(mut request) = queue.pop_front() else { return SendProgress::Idle };
            let Poll::Ready(ready) = Pin::new(&mut *client).poll_ready(cx) else {
                queue.push_front(request);
                return SendProgress::Full;
            };
            let result = match ready {
                Ok(()) => self.send_next(&mut request, client, now),
                Err(_) => SendResult::Failed(PublishResult::NotSent),
            };
            match result {
                SendResult::Sent if request.messages.len() == 0 => {}
                SendResult::Sent => self.batches.push_front(request),
                SendResult::Failed(outcome) => {
                    push_completion(&mut self.completions, &request.sink, (request.request_id, outcome))
                }
                SendResult::Oversized(outcome) => self.oversized.push((request.sink, (request.request_id, outcome))),
            }
        }
        SendProgress::More
    }

    /// Sends the next message of a request. After the last one, the request is in flight.
    fn send_next(&mut self, request: &mut QueuedRequest, client: &mut Client, now: Instant) -> SendResult {
        let Some(Message { head, payload, event }) = request.messages.next() else { return SendResult::Sent };
        let last = request.messages.len() == 0;
        let id = self.in_flight.next_id();
        let (header_bytes, headers) = match self.headers(&head, request).and_then(|b| Ok((b.wire_len(), b.into_map()?)))
        {
            Ok(headers) => headers,
            Err(detail) => return SendResult::Failed(request.rejection(detail)),
        };
        let message = SentMessage { head, event };
        let subject = message.head.subject();
        if subject.is_empty() || !all_bytes(subject, |b| b != b' ' && !b.is_ascii_control()) {
            let detail = format!("illegal subject {subject:?}");
            return SendResult::Failed(request.rejection(detail));
        }
        let reply = last.then(|| [self.inbox.as_str(), itoa::Buffer::new().format(id)].concat());
        let size = WireSize::new(subject, reply.as_deref(), header_bytes, payload.len());
        if let Some(detail) = self.limits.violation(size) {
            return request.oversized(detail);
        }
        if self.uploads.suspends(size.payload, now) {
            return SendResult::Failed(request.suspended(size.payload));
        }
        // The server stages a batch before storing it. Sent singly, such a message gets an ordinary rejection.
        if request.count > 1 && subject.len() + size.payload + RECORD_OVERHEAD > MAX_FILE_STORE_RECORD {
            return SendResult::Failed(PublishResult::BatchRejected);
        }
        let outbound =
            OutboundMessage { subject: subject.into(), reply: reply.map(Into::into), payload, headers: Some(headers) };
        if let Err(error) = Pin::new(client).start_send(outbound) {
            let detail = error_detail(&error);
            return match error.kind() {
                // The client checks `max_payload`, including headers, because the server would close the connection.
                PublishErrorKind::MaxPayloadExceeded => {
                    request.oversized(format!("too large for the max_payload of the server: {detail}"))
                }
                PublishErrorKind::InvalidSubject => SendResult::Failed(request.rejection(detail)),
                // The client's task has exited, so nothing was queued.
                PublishErrorKind::Send => SendResult::Failed(PublishResult::NotSent),
            };
        }
        request.size = request.size.max(size);
        if last {
            let count = request.count;
            let size = request.size;
            self.batches_in_flight += usize::from(count > 1);
            self.sent += count as u64;
            *self.singles.in_flight(&request.sink) += count;
            let sink = request.sink.clone();
            let request_id = request.request_id;
            let expires = now + self.ack_wait;
            self.in_flight.insert(InFlightRequest {
                sink,
                request_id,
                expires,
                message,
                count,
                size,
                timeout_detail: None,
                comparisons: 0,
                is_comparing: false,
            });
        }
        SendResult::Sent
    }

    /// Returns whether any requests are waiting for a size limit to be confirmed.
    pub(super) fn has_oversized(&self) -> bool {
        !self.oversized.is_empty()
    }

    /// Completes the oversized requests: as rejected if the limit still holds, and otherwise as not sent.
    pub(super) fn resolve_oversized(&mut self, still_holds: bool) {
        for (sink, (request_id, outcome)) in std::mem::take(&mut self.oversized) {
            push_completion(
                &mut self.completions,
                &sink,
                (request_id, if still_holds { outcome } else { PublishResult::NotSent }),
            );
        }
    }

    /// Builds the headers of the message that was last taken from `request`: its ID, the expected stream, its position
    /// in a batch, and its own headers.
    fn headers(&self, head: &MessageHead, request: &QueuedRequest) -> Result<HeaderBlock, String> {
        let mut block = HeaderBlock::new(NATS_MESSAGE_ID, head.msg_id(), self.stream_line.len() + head.lines().len())?;
        block.push_lines(&self.stream_line);
        if let Some(batch_id) = &request.batch_id {
            let left = request.messages.len();
            block.push(BATCH_ID, batch_id);
            block.push(BATCH_SEQUENCE, &(request.count - left).to_string());
            if left == 0 {
                block.push(BATCH_COMMIT, "1");
            }
        }
        block.push_lines(head.lines());
        Ok(block)
    }

    /// Returns the in-flight ID in a reply subject.
    pub(super) fn parse_reply_id(&self, reply: &str) -> Option<u64> {
        reply.strip_prefix(self.inbox.as_str())?.parse().ok()
    }

    pub(super) fn in_flight_mut(&mut self, id: u64) -> Option<&mut InFlightRequest> {
        self.in_flight.get_mut(id)
    }

    /// Completes an in-flight request. Does nothing if it has already completed.
    pub(super) fn complete(&mut self, id: u64, outcome: PublishResult) {
        if let Some(request) = self.in_flight.remove(id) {
            // Only these acks arrive in order. Other replies can overtake messages that the server has yet to store.
            if let PublishResult::Stored { duplicate: DuplicateStatus::New, .. } = outcome {
                self.last_stored_id = self.last_stored_id.max(id);
                self.largest_stored = self.largest_stored.max(request.size);
                self.uploads.on_stored(request.size.payload);
            }
            self.batches_in_flight -= usize::from(request.count > 1);
            self.settled += request.count as u64;
            *self.singles.in_flight(&request.sink) -= request.count;
            push_completion(&mut self.completions, &request.sink, (request.request_id, outcome));
        }
    }

    /// Completes all in-flight requests on a subject for which the server has denied permission.
    pub(super) fn complete_forbidden(&mut self, subject: &str) {
        let matching = self.in_flight.iter().filter(|(_, request)| request.message.head.subject() == subject);
        let matching: Vec<(u64, usize)> = matching.map(|(id, request)| (id, request.count)).collect();
        let is_only = matching.len() == 1;
        for (id, count) in matching {
            let is_batch = count > 1;
            self.complete(
                id,
                if is_batch && is_only {
                    PublishResult::BatchRejected
                } else {
                    error_codes::forbidden(subject, is_only)
                },
            );
        }
    }

    /// Returns the in-flight ID of the next request.
    pub(super) fn next_id(&self) -> u64 {
        self.in_flight.next_id()
    }

    /// Records that the server has responded to something that was sent when `next_id` was the next ID.
    pub(super) fn mark_received(&mut self, next_id: u64) {
        self.received_below = next_id;
    }

    /// Returns the large message that may be the reason why no ack has arrived since `last_ack`. A batch is never one,
    /// because it is sent again in smaller parts.
    pub(super) fn upload(&self, last_ack: Instant, now: Instant) -> Option<Upload> {
        let delay = UPLOAD_DELAY.min(self.ack_wait);
        if now < last_ack + delay {
            return None;
        }
        let first_id = self.received_below.max(self.last_stored_id);
        let mut unanswered = self.in_flight.iter().filter(|(id, request)| *id >= first_id && request.comparisons == 0);
        let (id, request) =
            unanswered.find(|(_, request)| request.count == 1 && request.size.payload > link::INITIAL_BYTES)?;
        let is_late = now + self.ack_wait >= request.expires + delay;
        is_late.then_some(Upload { id, bytes: request.size.payload })
    }

    /// Completes the requests that have timed out, and returns how many of them were in flight. `last_ack` is the time
    /// of the latest ack, or the end of a large transfer if that is later.
    pub(super) fn expire(&mut self, now: Instant, last_ack: Instant) -> usize {
        let mut expired = 0;
        while let Some((_, id)) = self.first_expiry(last_ack).filter(|(at, _)| *at <= now) {
            expired += 1;
            let outcome = PublishResult::Unknown { detail: self.timeout_message(id) };
            self.complete(id, outcome);
        }
        for queue in self.singles.queues_mut().chain([&mut self.batches]) {
            // The last message of these requests was never sent, and an uncommitted batch is not stored.
            while let Some(request) = queue.pop_front_if(|request| request.expires <= now) {
                push_completion(&mut self.completions, &request.sink, (request.request_id, PublishResult::NotSent));
            }
        }
        expired
    }

    fn timeout_message(&self, id: u64) -> String {
        let wait = humantime::format_duration(self.ack_wait);
        match self.in_flight.get(id).and_then(|f| f.timeout_detail.as_deref()) {
            Some(note) => format!("no ack within {wait}: {note}"),
            None => format!("no ack within {wait}"),
        }
    }

    /// Returns the deadline and ID of the oldest in-flight request.
    ///
    /// Messages are stored in the order in which they were sent. Unless a later one has been stored, this one may still
    /// be queued behind a slow link or disk, so its deadline is extended while acks keep arriving. The same holds for the
    /// read that verifies its ack.
    fn first_expiry(&self, last_ack: Instant) -> Option<(Instant, u64)> {
        let (id, &InFlightRequest { expires: at, is_comparing, .. }) = self.in_flight.iter().next()?;
        let was_overtaken = id < self.last_stored_id && !is_comparing;
        Some((if was_overtaken { at } else { at.max(last_ack + self.ack_wait) }, id))
    }

    /// Returns when [`Pipeline::expire`] should be called next.
    pub(super) fn next_expiry(&self, last_ack: Instant) -> Option<Instant> {
        let first = self.first_expiry(last_ack).map(|(at, _)| at);
        let queues = self.singles.queues().chain([&self.batches]).filter_map(|q| q.front()).map(|p| p.expires);
        queues.chain(first).min()
    }

    /// Completes all queued requests as not sent.
    pub(super) fn cancel_unsent(&mut self) {
        self.resolve_oversized(false);
        for request in self.singles.queues_mut().chain([&mut self.batches]).flat_map(|queue| queue.drain(..)) {
            push_completion(&mut self.completions, &request.sink, (request.request_id, PublishResult::NotSent));
        }
    }

    /// Records the sizes of unacked messages after a connection loss, since one of them may have caused it. `named` is
    /// the limit in the server's last error.
    pub(super) fn record_connection_loss(&mut self, named: Option<SizeLimit>) {
        let started = self.batches.front().filter(|batch| batch.messages.len() < batch.count).map(|batch| batch.size);
        let unanswered: Vec<WireSize> = self.in_flight.iter().map(|(_, request)| request.size).chain(started).collect();
        self.limits.on_connection_lost(named, self.largest_stored, &unanswered);
    }

    /// Completes all requests after the connection has closed. The results of in-flight requests are unknown.
    pub(super) fn abandon(&mut self, reason: &str) {
        self.cancel_unsent();
        for request in self.in_flight.drain() {
            let outcome =
                PublishResult::Unknown { detail: format!("the connection was lost before the ack: {reason}") };
            push_completion(&mut self.completions, &request.sink, (request.request_id, outcome));
        }
        self.batches_in_flight = 0;
        self.singles = FairQueue::new();
        self.flush();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_empty() && self.singles.is_empty() && self.batches.is_empty() && self.oversized.is_empty()
    }

    /// Delivers this turn's completions, with one call per sender.
    pub(super) fn flush(&mut self) {
        self.singles.remove_idle();
        for (sink, results) in self.completions.drain(..) {
            let report = |(request_id, result)| PublishCompletion { request_id, result, stream: self.stream.clone() };
            sink(results.into_iter().map(report).collect());
        }
    }
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        self.abandon("it was closed");
    }
}

fn push_completion(
    completions: &mut Vec<(CompletionSink, Vec<Completion>)>,
    sink: &CompletionSink,
    completion: Completion,
) {
    match completions.iter_mut().find(|(d, _)| Arc::ptr_eq(d, sink)) {
        Some((_, results)) => results.push(completion),
        None => completions.push((sink.clone(), vec![completion])),
    }
}

/// Returns the cause of a client error. The error's own message would repeat it.
fn error_detail(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), ToString::to_string)
}

/// Returns a unique batch ID. The server allows at most 64 characters.
fn new_batch_id() -> String {
    uuid::Uuid::now_v7().simple().to_string()
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    const WAIT: Duration = Duration::from_secs(5);

    /// Returns a pipeline with one in-flight request per subject, and the receiver of its completions.
    fn in_flight(subjects: &[&str], sent: Instant) -> (Pipeline, mpsc::UnboundedReceiver<Vec<PublishCompletion>>) {
        let (sender, reports) = mpsc::unbounded_channel();
        let sink: CompletionSink = Arc::new(move |group| drop(sender.send(group)));
        let mut pipeline = Pipeline::new("_INBOX.a.".into(), "EVENTS", WAIT, ProtocolLimits::default());
        for (request_id, subject) in (0..).zip(subjects) {
            let message = SentMessage { head: MessageHead::new(subject, "a:1", 0), event: Bytes::new() };
            *pipeline.singles.in_flight(&sink) += 1;
            let sink = sink.clone();
            let expires = sent + WAIT;
            let size = WireSize::default();
            pipeline.in_flight.insert(InFlightRequest {
                sink,
                request_id,
                expires,
                message,
                count: 1,
                size,
                timeout_detail: None,
                comparisons: 0,
                is_comparing: false,
            });
        }
        (pipeline, reports)
    }

    /// Denies the subject `s` and returns the rejection class of each completed request.
    fn forbid(subjects: &[&'static str]) -> Vec<(u64, ErrorClass)> {
        let (mut pipeline, mut reports) = in_flight(subjects, Instant::now());
        pipeline.complete_forbidden("s");
        pipeline.flush();
        let reports = reports.try_recv().expect("reported");
        let class = |report: PublishCompletion| match report.result {
            PublishResult::Rejected { class, .. } => (report.request_id, class),
            other => panic!("{other:?}"),
        };
        let mut classes: Vec<_> = reports.into_iter().map(class).collect();
        classes.sort_unstable_by_key(|(request_id, _)| *request_id);
        classes
    }

    #[test]
    fn permission_error_is_conclusive_only_for_a_single_request() {
        assert_eq!(forbid(&["s", "t"]), [(0, ErrorClass::Subject)]);
        assert_eq!(forbid(&["s", "t", "s"]), [(0, ErrorClass::Forbidden), (2, ErrorClass::Forbidden)]);
    }

    #[test]
    fn overtaken_request_waits_for_the_read_that_verifies_its_ack() {
        let started = Instant::now();
        let (mut pipeline, _reports) = in_flight(&["a", "b"], started);
        pipeline.in_flight_mut(1).unwrap().is_comparing = true;
        pipeline.complete(2, PublishResult::Stored { stream_seq: 1, duplicate: DuplicateStatus::New });
        let late = started + 2 * WAIT;
        assert_eq!(pipeline.expire(late, late), 0);
        assert_eq!(pipeline.expire(late + WAIT, late), 1, "no more acks arrive");
    }

    #[test]
    fn large_message_is_an_upload_from_a_late_ack_until_it_has_reached_the_server() {
        let started = Instant::now();
        let late = started + UPLOAD_DELAY;
        let (mut pipeline, _reports) = in_flight(&["small", "large"], started);
        assert_eq!(pipeline.upload(started, late), None);
        pipeline.in_flight_mut(2).unwrap().size.payload = 100_000;
        assert_eq!(pipeline.upload(started, started), None);
        assert_eq!(pipeline.upload(late, late), None, "acks are arriving");
        assert_eq!(pipeline.upload(started, late), Some(Upload { id: 2, bytes: 100_000 }));
        pipeline.mark_received(pipeline.next_id());
        assert_eq!(pipeline.upload(started, late), None, "the server ignores its subject");
    }

    #[test]
    fn request_times_out_if_overtaken_or_if_acks_stop() {
        let started = Instant::now();
        let second = Duration::from_secs(1);
        let (mut pipeline, _reports) = in_flight(&["a", "b", "c", "d"], started);
        let stored = || PublishResult::Stored { stream_seq: 1, duplicate: DuplicateStatus::New };
        // On a slow link, the other messages are still queued.
        pipeline.complete(1, stored());
        let last_ack = started + 4 * second;
        let late = started + 6 * second;
        assert_eq!((pipeline.expire(late, last_ack), pipeline.next_expiry(last_ack)), (0, Some(last_ack + WAIT)));
        // The ack for the second request was lost.
        pipeline.complete(3, stored());
        assert_eq!((pipeline.next_expiry(late), pipeline.expire(late, late)), (Some(started + WAIT), 1));
        assert_eq!(pipeline.expire(late + WAIT, late), 1, "no more acks arrive");
        assert!(pipeline.is_empty());
    }
}
