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

use crate::nats::block::{BATCH_COMMIT, BATCH_ID, BATCH_SEQUENCE, Block};
use crate::ports::{Message, Report, ReportSink, Shipment};
use outboxd_core::head::{Head, all_bytes};
use outboxd_core::relay::codes;
use outboxd_core::relay::decide::{Class, Duplicate, Outcome};
use outboxd_core::relay::protocol_limits::{Limit, ProtocolLimits, WireSize};
use outboxd_core::relay::stream::Messages;
use outboxd_core::relay::under_way::UnderWay;

/// The limit on atomic batches in flight. The server allows 50 per stream, which other daemons may share.
const RUNS: usize = 24;

/// How many messages are passed to the client before yielding to its task, which writes them.
const SLICE: usize = 64;

/// The largest record of a file store in bytes. A record has the subject, the headers, the body and [`RECORD_OVERHEAD`].
pub(super) const FILE_STORE_RECORD: usize = 32 << 20;
const RECORD_OVERHEAD: usize = 34;

/// Publish requests from one sender. Those that remain when it is dropped are reported as not sent.
pub(in crate::nats) struct Consignment {
    pub(in crate::nats) sink: ReportSink,
    pub(in crate::nats) shipments: std::vec::IntoIter<Shipment>,
}

impl Drop for Consignment {
    fn drop(&mut self) {
        let not_sent = |s: Shipment| Report { ticket: s.ticket, outcome: Outcome::NotSent, stream: Arc::default() };
        let left: Vec<Report> = self.shipments.by_ref().map(not_sent).collect();
        if !left.is_empty() {
            (self.sink)(left);
        }
    }
}

/// The parts of a sent message that are needed to compare it with a stored one.
#[derive(Clone, Debug)]
pub(super) struct Kept {
    pub(super) head: Head,
    pub(super) event: Bytes,
}

/// A request whose messages have not all been passed to the client.
struct Parcel {
    sink: ReportSink,
    ticket: u64,
    messages: <Messages as IntoIterator>::IntoIter,
    /// The total number of messages.
    count: usize,
    /// The ID of the atomic batch, if the request has more than one message.
    batch_id: Option<String>,
    /// The largest sizes among the messages passed to the client so far.
    size: WireSize,
    expires: Instant,
}

impl Parcel {
    /// Returns the result for a request with an invalid message. An uncommitted batch stores nothing, so its messages
    /// are retried singly and only the invalid one fails.
    fn fault(&self, detail: String) -> Outcome {
        match self.batch_id {
            Some(_) => Outcome::RunRefused,
            None => Outcome::Refused { class: Class::Row, code: 0, detail },
        }
    }

    /// Returns the result for a request with a message above a server limit. A single message fails only after the
    /// limit is confirmed.
    fn oversized(&self, detail: String) -> Handed {
        if self.count == 1 { Handed::Oversized(self.fault(detail)) } else { Handed::Refused(self.fault(detail)) }
    }
}

/// A request that is waiting for its ack.
pub(super) struct Flight {
    sink: ReportSink,
    ticket: u64,
    /// Requests expire in the order in which they were sent.
    expires: Instant,
    /// The message, or the last message of a batch.
    pub(super) kept: Kept,
    /// The number of messages.
    pub(super) count: usize,
    /// The largest sizes among its messages.
    pub(super) size: WireSize,
    /// What arrived instead of a valid ack. Included in the error if the request times out.
    pub(super) note: Option<String>,
    /// How many acks for this request have required reading the stream.
    pub(super) doubtful: u32,
}

/// All unfinished publish requests of one connection.
pub(super) struct Dispatch {
    /// The prefix of reply subjects, such as `_INBOX.xyz.`. The in-flight ID is appended.
    inbox: String,
    stream: Arc<str>,
    /// The `Nats-Expected-Stream` header line, including its line ending.
    stream_line: String,
    ack_wait: Duration,
    /// The number of messages sent, and how many of those have completed.
    sent: u64,
    settled: u64,
    singles: VecDeque<Parcel>,
    runs: VecDeque<Parcel>,
    flights: UnderWay<Flight>,
    runs_flying: usize,
    pub(super) limits: ProtocolLimits,
    /// The largest sizes that were stored over this connection.
    largest_stored: WireSize,
    /// Requests held back by a limit that may have been raised. See [`Pipeline::resolve_oversized`].
    oversized: Vec<(ReportSink, Landed)>,
    /// The highest in-flight ID that was acked as newly stored.
    stored: u64,
    /// The completions of the current turn, grouped by sender.
    home: Vec<(ReportSink, Vec<Landed>)>,
}

/// A request ID and its result.
type Landed = (u64, Outcome);

/// Why [`Pipeline::send_queued`] returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pumped {
    /// Nothing more can be sent at the moment.
    Idle,
    /// The limit for one turn was reached, and more may be queued.
    More,
    /// The client's queue is full. The task is woken when there is space.
    Full,
}

enum Handed {
    Done,
    Refused(Outcome),
    Oversized(Outcome),
}

impl Dispatch {
    pub(super) fn new(inbox: String, stream: &str, ack_wait: Duration, limits: ProtocolLimits) -> Self {
        Self {
            inbox,
            stream: stream.into(),
            stream_line: format!("{NATS_EXPECTED_STREAM}: {stream}\r\n"),
            ack_wait,
            sent: 0,
            settled: 0,
            singles: VecDeque::new(),
            runs: VecDeque::new(),
            flights: UnderWay::default(),
            runs_flying: 0,
            limits,
            largest_stored: WireSize::default(),
            oversized: Vec::new(),
            stored: 0,
            home: Vec::new(),
        }
    }

    pub(super) fn sent(&self) -> u64 {
        self.sent
    }

    pub(super) fn settled(&self) -> u64 {
        self.settled
    }

    /// Queues requests for [`Pipeline::send_queued`].
    pub(super) fn accept(&mut self, mut submission: Consignment, now: Instant) {
        let expires = now + self.ack_wait;
        for Shipment { ticket, messages } in submission.shipments.by_ref() {
            let count = messages.len();
            let is_batch = count > 1;
            if is_batch && self.runs_flying + self.runs.len() >= RUNS {
                push(&mut self.home, &submission.sink, (ticket, Outcome::RunRefused));
                continue;
            }
            let queue = if is_batch { &mut self.runs } else { &mut self.singles };
            queue.push_back(Parcel {
                sink: submission.sink.clone(),
                ticket,
                messages: messages.into_iter(),
                count,
                batch_id: is_batch.then(batch_id),
                size: WireSize::default(),
                expires,
            });
        }
    }

    /// Passes up to [`MESSAGES_PER_TURN`] messages to the client. Single messages and batches are each sent in FIFO
    /// order.
    pub(super) fn pump(&mut self, client: &mut Client, cx: &mut Context<'_>, now: Instant) -> Pumped {
        for _ in 0..SLICE {
            let batch_started = self.runs.front().is_some_and(|request| request.messages.len() < request.count);
            let batch_may_start = self.runs_flying < RUNS && !self.runs.is_empty();
            // A batch that has started is finished first. New batches alternate with single messages.
            let from_batches = batch_started
                || (batch_may_start && (self.singles.is_empty() || self.flights.next_number().is_multiple_of(2)));
            let queue = if from_batches { &mut self.runs } else { &mut self.singles };
            let Some(mut request) = queue.pop_front() else { return Pumped::Idle };
            let Poll::Ready(ready) = Pin::new(&mut *client).poll_ready(cx) else {
                queue.push_front(request);
                return Pumped::Full;
            };
            let result = match ready {
                Ok(()) => self.send_next(&mut request, client, now),
                Err(_) => Handed::Refused(Outcome::NotSent),
            };
            match result {
                Handed::Done if request.messages.len() == 0 => {}
                Handed::Done => self.runs.push_front(request),
                Handed::Refused(outcome) => push(&mut self.home, &request.sink, (request.ticket, outcome)),
                Handed::Oversized(outcome) => self.oversized.push((request.sink, (request.ticket, outcome))),
            }
        }
        Pumped::More
    }

    /// Sends the next message of a request. After the last one, the request is in flight.
    fn send_next(&mut self, request: &mut Parcel, client: &mut Client, now: Instant) -> Handed {
        let Some(Message { head, payload, event }) = request.messages.next() else { return Handed::Done };
        let last = request.messages.len() == 0;
        let id = self.flights.next_number();
        let (header_bytes, headers) = match self.headers(&head, request).and_then(|b| Ok((b.wire_len(), b.into_map()?)))
        {
            Ok(headers) => headers,
            Err(detail) => return Handed::Refused(request.fault(detail)),
        };
        let kept = Kept { head, event };
        let subject = kept.head.subject();
        if subject.is_empty() || !all_bytes(subject, |b| b != b' ' && !b.is_ascii_control()) {
            let detail = format!("illegal subject {subject:?}");
            return Handed::Refused(request.fault(detail));
        }
        let reply = last.then(|| [self.inbox.as_str(), itoa::Buffer::new().format(id)].concat());
        let size = WireSize::new(subject, reply.as_deref(), header_bytes, payload.len());
        if let Some(detail) = self.limits.violation(size) {
            return request.oversized(detail);
        }
        // The server stages a batch before storing it. Sent singly, such a message gets an ordinary rejection.
        if request.count > 1 && subject.len() + size.payload + RECORD_OVERHEAD > FILE_STORE_RECORD {
            return Handed::Refused(Outcome::RunRefused);
        }
        let outbound =
            OutboundMessage { subject: subject.into(), reply: reply.map(Into::into), payload, headers: Some(headers) };
        if let Err(error) = Pin::new(client).start_send(outbound) {
            let detail = detail(&error);
            return match error.kind() {
                // The client checks `max_payload`, including headers, because the server would close the connection.
                PublishErrorKind::MaxPayloadExceeded => {
                    request.oversized(format!("too large for the max_payload of the server: {detail}"))
                }
                PublishErrorKind::InvalidSubject => Handed::Refused(request.fault(detail)),
                // The client's task has exited, so nothing was queued.
                PublishErrorKind::Send => Handed::Refused(Outcome::NotSent),
            };
        }
        request.size = request.size.max(size);
        if last {
            let (count, size) = (request.count, request.size);
            self.runs_flying += usize::from(count > 1);
            self.sent += count as u64;
            let (sink, ticket, expires) = (request.sink.clone(), request.ticket, now + self.ack_wait);
            self.flights.add(Flight { sink, ticket, expires, kept, count, size, note: None, doubtful: 0 });
        }
        Handed::Done
    }

    /// Returns whether any requests are waiting for a size limit to be confirmed.
    pub(super) fn has_oversized(&self) -> bool {
        !self.oversized.is_empty()
    }

    /// Completes the oversized requests: as rejected if the limit still holds, and otherwise as not sent.
    pub(super) fn settle_oversized(&mut self, still_holds: bool) {
        for (sink, (ticket, outcome)) in std::mem::take(&mut self.oversized) {
            push(&mut self.home, &sink, (ticket, if still_holds { outcome } else { Outcome::NotSent }));
        }
    }

    /// Builds the headers of the message that was last taken from `request`: its ID, the expected stream, its position
    /// in a batch, and its own headers.
    fn headers(&self, head: &Head, request: &Parcel) -> Result<Block, String> {
        let mut block = Block::new(NATS_MESSAGE_ID, head.msg_id(), self.stream_line.len() + head.lines().len())?;
        block.lines(&self.stream_line);
        if let Some(batch_id) = &request.batch_id {
            let left = request.messages.len();
            block.line(BATCH_ID, batch_id);
            block.line(BATCH_SEQUENCE, &(request.count - left).to_string());
            if left == 0 {
                block.line(BATCH_COMMIT, "1");
            }
        }
        block.lines(head.lines());
        Ok(block)
    }

    /// Returns the in-flight ID in a reply subject.
    pub(super) fn id_of(&self, reply: &str) -> Option<u64> {
        reply.strip_prefix(self.inbox.as_str())?.parse().ok()
    }

    pub(super) fn flight(&mut self, id: u64) -> Option<&mut Flight> {
        self.flights.get_mut(id)
    }

    /// Completes an in-flight request. Does nothing if it has already completed.
    pub(super) fn land(&mut self, id: u64, outcome: Outcome) {
        if let Some(request) = self.flights.remove(id) {
            // Only these acks arrive in order. Other replies can overtake messages that the server has yet to store.
            if let Outcome::Stored { duplicate: Duplicate::No, .. } = outcome {
                self.stored = self.stored.max(id);
                self.largest_stored = self.largest_stored.max(request.size);
            }
            self.runs_flying -= usize::from(request.count > 1);
            self.settled += request.count as u64;
            push(&mut self.home, &request.sink, (request.ticket, outcome));
        }
    }

    /// Completes all in-flight requests on a subject for which the server has denied permission.
    pub(super) fn land_forbidden(&mut self, subject: &str) {
        let matching = self.flights.iter().filter(|(_, request)| request.kept.head.subject() == subject);
        let matching: Vec<(u64, usize)> = matching.map(|(id, request)| (id, request.count)).collect();
        let is_only = matching.len() == 1;
        for (id, count) in matching {
            let is_batch = count > 1;
            self.land(id, if is_batch && is_only { Outcome::RunRefused } else { codes::forbidden(subject, is_only) });
        }
    }

    /// Completes the requests that have timed out, and returns how many of them were in flight. `last_ack` is the time
    /// of the latest ack.
    pub(super) fn expire(&mut self, now: Instant, last_ack: Instant) -> usize {
        let mut expired = 0;
        while let Some((_, id)) = self.first_expiry(last_ack).filter(|(at, _)| *at <= now) {
            expired += 1;
            let outcome = Outcome::Unknown { detail: self.silence(id) };
            self.land(id, outcome);
        }
        for queue in [&mut self.singles, &mut self.runs] {
            // The last message of these requests was never sent, and an uncommitted batch is not stored.
            while let Some(request) = queue.pop_front_if(|request| request.expires <= now) {
                push(&mut self.home, &request.sink, (request.ticket, Outcome::NotSent));
            }
        }
        expired
    }

    fn silence(&self, id: u64) -> String {
        let wait = humantime::format_duration(self.ack_wait);
        match self.flights.get(id).and_then(|f| f.note.as_deref()) {
            Some(note) => format!("no ack within {wait}: {note}"),
            None => format!("no ack within {wait}"),
        }
    }

    /// Returns the deadline and ID of the oldest in-flight request.
    ///
    /// Messages are stored in the order in which they were sent. Unless a later one has been stored, this one may still
    /// be queued behind a slow link or disk, so its deadline is extended while acks keep arriving.
    fn first_expiry(&self, last_ack: Instant) -> Option<(Instant, u64)> {
        let (id, &Flight { expires: at, .. }) = self.flights.iter().next()?;
        Some((if id < self.stored { at } else { at.max(last_ack + self.ack_wait) }, id))
    }

    /// Returns when [`Pipeline::expire`] should be called next.
    pub(super) fn next_expiry(&self, last_ack: Instant) -> Option<Instant> {
        let first = self.first_expiry(last_ack).map(|(at, _)| at);
        let queues = [&self.singles, &self.runs].into_iter().filter_map(|q| q.front()).map(|p| p.expires);
        queues.chain(first).min()
    }

    /// Completes all queued requests as not sent.
    pub(super) fn give_back_unsent(&mut self) {
        self.settle_oversized(false);
        for request in self.singles.drain(..).chain(self.runs.drain(..)) {
            push(&mut self.home, &request.sink, (request.ticket, Outcome::NotSent));
        }
    }

    /// Records the sizes of unacked messages after a connection loss, since one of them may have caused it. `named` is
    /// the limit in the server's last error.
    pub(super) fn suspect_unanswered(&mut self, named: Option<Limit>) {
        let started = self.runs.front().filter(|batch| batch.messages.len() < batch.count).map(|batch| batch.size);
        let unanswered: Vec<WireSize> = self.flights.iter().map(|(_, request)| request.size).chain(started).collect();
        self.limits.on_connection_lost(named, self.largest_stored, &unanswered);
    }

    /// Completes all requests after the connection has closed. The results of in-flight requests are unknown.
    pub(super) fn abandon(&mut self, reason: &str) {
        self.give_back_unsent();
        for request in self.flights.drain() {
            let outcome = Outcome::Unknown { detail: format!("the connection was lost before the ack: {reason}") };
            push(&mut self.home, &request.sink, (request.ticket, outcome));
        }
        self.runs_flying = 0;
        self.flush();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.flights.is_empty() && self.singles.is_empty() && self.runs.is_empty() && self.oversized.is_empty()
    }

    /// Delivers this turn's completions, with one call per sender.
    pub(super) fn flush(&mut self) {
        for (sink, results) in self.home.drain(..) {
            let report = |(ticket, outcome)| Report { ticket, outcome, stream: self.stream.clone() };
            sink(results.into_iter().map(report).collect());
        }
    }
}

impl Drop for Dispatch {
    fn drop(&mut self) {
        self.abandon("it was closed");
    }
}

fn push(completions: &mut Vec<(ReportSink, Vec<Landed>)>, sink: &ReportSink, completion: Landed) {
    match completions.iter_mut().find(|(d, _)| Arc::ptr_eq(d, sink)) {
        Some((_, results)) => results.push(completion),
        None => completions.push((sink.clone(), vec![completion])),
    }
}

/// Returns the cause of a client error. The error's own message would repeat it.
fn detail(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), ToString::to_string)
}

/// Returns a unique batch ID. The server allows at most 64 characters.
fn batch_id() -> String {
    uuid::Uuid::now_v7().simple().to_string()
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    const WAIT: Duration = Duration::from_secs(5);

    /// Returns a pipeline with one in-flight request per subject, and the receiver of its completions.
    fn in_flight(subjects: &[&str], sent: Instant) -> (Dispatch, mpsc::UnboundedReceiver<Vec<Report>>) {
        let (sender, reports) = mpsc::unbounded_channel();
        let sink: ReportSink = Arc::new(move |group| drop(sender.send(group)));
        let mut pipeline = Dispatch::new("_INBOX.a.".into(), "EVENTS", WAIT, ProtocolLimits::default());
        for (ticket, subject) in (0..).zip(subjects) {
            let kept = Kept { head: Head::new(subject, "a:1", 0), event: Bytes::new() };
            let (sink, expires, size) = (sink.clone(), sent + WAIT, WireSize::default());
            pipeline.flights.add(Flight { sink, ticket, expires, kept, count: 1, size, note: None, doubtful: 0 });
        }
        (pipeline, reports)
    }

    /// Denies the subject `s` and returns the rejection class of each completed request.
    fn forbid(subjects: &[&'static str]) -> Vec<(u64, Class)> {
        let (mut pipeline, mut reports) = in_flight(subjects, Instant::now());
        pipeline.land_forbidden("s");
        pipeline.flush();
        let reports = reports.try_recv().expect("reported");
        let class = |report: Report| match report.outcome {
            Outcome::Refused { class, .. } => (report.ticket, class),
            other => panic!("{other:?}"),
        };
        let mut classes: Vec<_> = reports.into_iter().map(class).collect();
        classes.sort_unstable_by_key(|(ticket, _)| *ticket);
        classes
    }

    #[test]
    fn permission_error_is_conclusive_only_for_a_single_request() {
        assert_eq!(forbid(&["s", "t"]), [(0, Class::Subject)]);
        assert_eq!(forbid(&["s", "t", "s"]), [(0, Class::Forbidden), (2, Class::Forbidden)]);
    }

    #[test]
    fn request_times_out_if_overtaken_or_if_acks_stop() {
        let (started, second) = (Instant::now(), Duration::from_secs(1));
        let (mut pipeline, _reports) = in_flight(&["a", "b", "c", "d"], started);
        let stored = || Outcome::Stored { stream_seq: 1, duplicate: Duplicate::No };
        // On a slow link, the other messages are still queued.
        pipeline.land(1, stored());
        let (last_ack, late) = (started + 4 * second, started + 6 * second);
        assert_eq!((pipeline.expire(late, last_ack), pipeline.next_expiry(last_ack)), (0, Some(last_ack + WAIT)));
        // The ack for the second request was lost.
        pipeline.land(3, stored());
        assert_eq!((pipeline.next_expiry(late), pipeline.expire(late, late)), (Some(started + WAIT), 1));
        assert_eq!(pipeline.expire(late + WAIT, late), 1, "no more acks arrive");
        assert!(pipeline.is_empty());
    }
}
