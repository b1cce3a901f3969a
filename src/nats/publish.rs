//! What is on its way: shipments that wait for the client, publishes that wait for their ack, reports that go home.
//!
//! Invariants: every ticket is reported exactly once: a [`Consignment`] or [`Dispatch`] that is dropped, for whatever
//! reason, reports what it still holds. Ids of flights are never used twice on a connection, and the ack inbox belongs
//! to one connection: a late ack finds nothing. At most [`RUNS`] atomic batches are taken at a time; what comes above is
//! to be sent one by one, which is faster than waiting: the server stages each batch in files of its own.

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

/// Atomic batches in flight. The server takes 50 a stream, and other daemons may share it.
const RUNS: usize = 24;

/// Messages handed to the client at a time, before its own task gets the thread to write them.
const SLICE: usize = 64;

/// The largest record of a file store in bytes. A record has the subject, the headers, the body and [`RECORD_OVERHEAD`].
pub(super) const FILE_STORE_RECORD: usize = 32 << 20;
const RECORD_OVERHEAD: usize = 34;

/// Shipments of one outlet; what is not taken out is reported as not sent.
pub(super) struct Consignment {
    pub(super) sink: ReportSink,
    pub(super) shipments: std::vec::IntoIter<Shipment>,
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

/// What a duplicate is compared with.
#[derive(Clone, Debug)]
pub(super) struct Kept {
    pub(super) head: Head,
    pub(super) event: Bytes,
}

/// A shipment that the client has not taken whole yet.
struct Parcel {
    sink: ReportSink,
    ticket: u64,
    messages: <Messages as IntoIterator>::IntoIter,
    /// Messages that it began with.
    count: usize,
    /// The name of its atomic batch, where it is a run.
    batch_id: Option<String>,
    /// The largest sizes among the messages that the client has taken.
    size: WireSize,
    expires: Instant,
}

impl Parcel {
    /// One of its messages is at fault. Nothing of a run is stored without its commit, so each is sent by itself and only
    /// the faulty one pays.
    fn fault(&self, detail: String) -> Outcome {
        match self.batch_id {
            Some(_) => Outcome::RunRefused,
            None => Outcome::Refused { class: Class::Row, code: 0, detail },
        }
    }

    /// One of its messages exceeds a limit of the server. A single message fails only after the limit is confirmed.
    fn oversized(&self, detail: String) -> Handed {
        if self.count == 1 { Handed::Oversized(self.fault(detail)) } else { Handed::Refused(self.fault(detail)) }
    }
}

/// A publish that waits for its ack.
pub(super) struct Flight {
    sink: ReportSink,
    ticket: u64,
    /// The order of sending is the order of expiry.
    expires: Instant,
    /// The last message of a run.
    pub(super) kept: Kept,
    /// Messages: 1, or the length of the run.
    pub(super) count: usize,
    /// The largest sizes among its messages.
    pub(super) size: WireSize,
    /// What was seen that is no answer yet: told if none comes.
    pub(super) note: Option<String>,
    /// Answers that were looked into, because they could not be believed as they were.
    pub(super) doubtful: u32,
}

/// Everything on its way over one connection.
pub(super) struct Dispatch {
    /// `_INBOX.xyz.`: a flight's id follows.
    inbox: String,
    stream: Arc<str>,
    /// The line that names the stream, with its end.
    stream_line: String,
    ack_wait: Duration,
    /// Messages ever sent, and of these the ones that were reported.
    sent: u64,
    settled: u64,
    singles: VecDeque<Parcel>,
    runs: VecDeque<Parcel>,
    flights: UnderWay<Flight>,
    runs_flying: usize,
    pub(super) limits: ProtocolLimits,
    /// The largest sizes that were stored over this connection.
    largest_stored: WireSize,
    /// Not sent because of a limit that may have been raised since: see [`Dispatch::settle_oversized`].
    oversized: Vec<(ReportSink, Landed)>,
    /// The latest flight that was stored just now.
    stored: u64,
    /// The reports of this turn.
    home: Vec<(ReportSink, Vec<Landed>)>,
}

/// What becomes of a ticket.
type Landed = (u64, Outcome);

/// How far [`Dispatch::pump`] came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pumped {
    /// Nothing more can go now.
    Idle,
    /// A slice went; there is more.
    More,
    /// The client's queue is full; the task is woken when there is room.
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

    /// Takes shipments over; they are sent by [`Dispatch::pump`].
    pub(super) fn accept(&mut self, mut consignment: Consignment, now: Instant) {
        let expires = now + self.ack_wait;
        for Shipment { ticket, messages } in consignment.shipments.by_ref() {
            let count = messages.len();
            let is_run = count > 1;
            if is_run && self.runs_flying + self.runs.len() >= RUNS {
                push(&mut self.home, &consignment.sink, (ticket, Outcome::RunRefused));
                continue;
            }
            let queue = if is_run { &mut self.runs } else { &mut self.singles };
            queue.push_back(Parcel {
                sink: consignment.sink.clone(),
                ticket,
                messages: messages.into_iter(),
                count,
                batch_id: is_run.then(batch_id),
                size: WireSize::default(),
                expires,
            });
        }
    }

    /// Hands up to a slice of messages to the client, single ones first come first served, runs within their ceiling.
    pub(super) fn pump(&mut self, client: &mut Client, cx: &mut Context<'_>, now: Instant) -> Pumped {
        for _ in 0..SLICE {
            let run_goes_on = self.runs.front().is_some_and(|parcel| parcel.messages.len() < parcel.count);
            let run_may_start = self.runs_flying < RUNS && !self.runs.is_empty();
            // a run that has begun goes on; new ones take turns with single messages
            let from_runs = run_goes_on
                || (run_may_start && (self.singles.is_empty() || self.flights.next_number().is_multiple_of(2)));
            let queue = if from_runs { &mut self.runs } else { &mut self.singles };
            let Some(mut parcel) = queue.pop_front() else { return Pumped::Idle };
            let Poll::Ready(ready) = Pin::new(&mut *client).poll_ready(cx) else {
                queue.push_front(parcel);
                return Pumped::Full;
            };
            let handed = match ready {
                Ok(()) => self.send_next(&mut parcel, client, now),
                Err(_) => Handed::Refused(Outcome::NotSent),
            };
            match handed {
                Handed::Done if parcel.messages.len() == 0 => {}
                Handed::Done => self.runs.push_front(parcel),
                Handed::Refused(outcome) => push(&mut self.home, &parcel.sink, (parcel.ticket, outcome)),
                Handed::Oversized(outcome) => self.oversized.push((parcel.sink, (parcel.ticket, outcome))),
            }
        }
        Pumped::More
    }

    /// Sends the next message of a parcel; with the last one it becomes a flight.
    fn send_next(&mut self, parcel: &mut Parcel, client: &mut Client, now: Instant) -> Handed {
        let Some(Message { head, payload, event }) = parcel.messages.next() else { return Handed::Done };
        let last = parcel.messages.len() == 0;
        let id = self.flights.next_number();
        let (header_bytes, headers) = match self.headers(&head, parcel).and_then(|b| Ok((b.wire_len(), b.into_map()?)))
        {
            Ok(headers) => headers,
            Err(detail) => return Handed::Refused(parcel.fault(detail)),
        };
        let kept = Kept { head, event };
        let subject = kept.head.subject();
        if subject.is_empty() || !all_bytes(subject, |b| b != b' ' && !b.is_ascii_control()) {
            let detail = format!("illegal subject {subject:?}");
            return Handed::Refused(parcel.fault(detail));
        }
        let reply = last.then(|| [self.inbox.as_str(), itoa::Buffer::new().format(id)].concat());
        let size = WireSize::new(subject, reply.as_deref(), header_bytes, payload.len());
        if let Some(detail) = self.limits.violation(size) {
            return parcel.oversized(detail);
        }
        // The server stages a batch before it stores it. Sent by itself, such a message gets a plain refusal.
        if parcel.count > 1 && subject.len() + size.payload + RECORD_OVERHEAD > FILE_STORE_RECORD {
            return Handed::Refused(Outcome::RunRefused);
        }
        let outbound =
            OutboundMessage { subject: subject.into(), reply: reply.map(Into::into), payload, headers: Some(headers) };
        if let Err(error) = Pin::new(client).start_send(outbound) {
            let detail = detail(&error);
            return match error.kind() {
                // checked against the server's max_payload, headers included: the server would drop the connection
                PublishErrorKind::MaxPayloadExceeded => {
                    parcel.oversized(format!("too large for the max_payload of the server: {detail}"))
                }
                PublishErrorKind::InvalidSubject => Handed::Refused(parcel.fault(detail)),
                // the client's task is gone: nothing was queued
                PublishErrorKind::Send => Handed::Refused(Outcome::NotSent),
            };
        }
        parcel.size = parcel.size.max(size);
        if last {
            let (count, size) = (parcel.count, parcel.size);
            self.runs_flying += usize::from(count > 1);
            self.sent += count as u64;
            let (sink, ticket, expires) = (parcel.sink.clone(), parcel.ticket, now + self.ack_wait);
            self.flights.add(Flight { sink, ticket, expires, kept, count, size, note: None, doubtful: 0 });
        }
        Handed::Done
    }

    /// Messages wait for the word whether the limit that they exceed still holds.
    pub(super) fn has_oversized(&self) -> bool {
        !self.oversized.is_empty()
    }

    /// Reports what was too large: as refused, or as not sent where the limit is another one by now.
    pub(super) fn settle_oversized(&mut self, still_holds: bool) {
        for (sink, (ticket, outcome)) in std::mem::take(&mut self.oversized) {
            push(&mut self.home, &sink, (ticket, if still_holds { outcome } else { Outcome::NotSent }));
        }
    }

    /// The whole header block of the message that was taken from a parcel last: its id, the stream that must take it, its
    /// place in a run, its own lines.
    fn headers(&self, head: &Head, parcel: &Parcel) -> Result<Block, String> {
        let mut block = Block::new(NATS_MESSAGE_ID, head.msg_id(), self.stream_line.len() + head.lines().len())?;
        block.lines(&self.stream_line);
        if let Some(batch_id) = &parcel.batch_id {
            let left = parcel.messages.len();
            block.line(BATCH_ID, batch_id);
            block.line(BATCH_SEQUENCE, &(parcel.count - left).to_string());
            if left == 0 {
                block.line(BATCH_COMMIT, "1");
            }
        }
        block.lines(head.lines());
        Ok(block)
    }

    /// The id of the flight that a reply belongs to.
    pub(super) fn id_of(&self, reply: &str) -> Option<u64> {
        reply.strip_prefix(self.inbox.as_str())?.parse().ok()
    }

    pub(super) fn flight(&mut self, id: u64) -> Option<&mut Flight> {
        self.flights.get_mut(id)
    }

    /// Ends a flight with its outcome; nothing happens where it has ended before.
    pub(super) fn land(&mut self, id: u64, outcome: Outcome) {
        if let Some(flight) = self.flights.remove(id) {
            // other answers overtake what the server has yet to store
            if let Outcome::Stored { duplicate: Duplicate::No, .. } = outcome {
                self.stored = self.stored.max(id);
                self.largest_stored = self.largest_stored.max(flight.size);
            }
            self.runs_flying -= usize::from(flight.count > 1);
            self.settled += flight.count as u64;
            push(&mut self.home, &flight.sink, (flight.ticket, outcome));
        }
    }

    /// Ends every flight to this subject, to which we may not publish any more.
    pub(super) fn land_forbidden(&mut self, subject: &str) {
        let there = self.flights.iter().filter(|(_, flight)| flight.kept.head.subject() == subject);
        let there: Vec<(u64, usize)> = there.map(|(id, flight)| (id, flight.count)).collect();
        let alone = there.len() == 1;
        for (id, count) in there {
            let is_run = count > 1;
            self.land(id, if is_run && alone { Outcome::RunRefused } else { codes::forbidden(subject, alone) });
        }
    }

    /// Reports what got no answer in time; returns how many flights that were. `heard`: when the last message was stored.
    pub(super) fn expire(&mut self, now: Instant, heard: Instant) -> usize {
        let mut expired = 0;
        while let Some((_, id)) = self.first_expiry(heard).filter(|(at, _)| *at <= now) {
            expired += 1;
            let outcome = Outcome::Unknown { detail: self.silence(id) };
            self.land(id, outcome);
        }
        for queue in [&mut self.singles, &mut self.runs] {
            // the client never took the last message of these: a run without its commit is not stored
            while let Some(parcel) = queue.pop_front_if(|parcel| parcel.expires <= now) {
                push(&mut self.home, &parcel.sink, (parcel.ticket, Outcome::NotSent));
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

    /// The first flight without an answer, and when that counts as missed. Messages are stored in the order of sending: where no
    /// later one is, this one may still be in the queue of a slow line or disk, as long as others are stored.
    fn first_expiry(&self, heard: Instant) -> Option<(Instant, u64)> {
        let (id, &Flight { expires: at, .. }) = self.flights.iter().next()?;
        Some((if id < self.stored { at } else { at.max(heard + self.ack_wait) }, id))
    }

    /// When [`Dispatch::expire`] has something to do.
    pub(super) fn next_expiry(&self, heard: Instant) -> Option<Instant> {
        let first = self.first_expiry(heard).map(|(at, _)| at);
        let queues = [&self.singles, &self.runs].into_iter().filter_map(|q| q.front()).map(|p| p.expires);
        queues.chain(first).min()
    }

    /// Nothing that waits for the client is sent any more.
    pub(super) fn give_back_unsent(&mut self) {
        self.settle_oversized(false);
        for parcel in self.singles.drain(..).chain(self.runs.drain(..)) {
            push(&mut self.home, &parcel.sink, (parcel.ticket, Outcome::NotSent));
        }
    }

    /// The connection was lost, perhaps because of a message that is still unanswered. `named` is the limit in the server's
    /// last error.
    pub(super) fn suspect_unanswered(&mut self, named: Option<Limit>) {
        let begun = self.runs.front().filter(|run| run.messages.len() < run.count).map(|run| run.size);
        let unanswered: Vec<WireSize> = self.flights.iter().map(|(_, flight)| flight.size).chain(begun).collect();
        self.limits.on_connection_lost(named, self.largest_stored, &unanswered);
    }

    /// The connection is gone: what was sent may be stored or not.
    pub(super) fn abandon(&mut self, why: &str) {
        self.give_back_unsent();
        for flight in self.flights.drain() {
            let outcome = Outcome::Unknown { detail: format!("the connection was lost before the ack: {why}") };
            push(&mut self.home, &flight.sink, (flight.ticket, outcome));
        }
        self.runs_flying = 0;
        self.flush();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.flights.is_empty() && self.singles.is_empty() && self.runs.is_empty() && self.oversized.is_empty()
    }

    /// Sends the reports of this turn home, one group an outlet.
    pub(super) fn flush(&mut self) {
        for (sink, fates) in self.home.drain(..) {
            let report = |(ticket, outcome)| Report { ticket, outcome, stream: self.stream.clone() };
            sink(fates.into_iter().map(report).collect());
        }
    }
}

impl Drop for Dispatch {
    fn drop(&mut self) {
        self.abandon("it was closed");
    }
}

fn push(home: &mut Vec<(ReportSink, Vec<Landed>)>, sink: &ReportSink, fate: Landed) {
    match home.iter_mut().find(|(d, _)| Arc::ptr_eq(d, sink)) {
        Some((_, fates)) => fates.push(fate),
        None => home.push((sink.clone(), vec![fate])),
    }
}

/// What the client says of a publish that it did not take. Its errors repeat their cause: the cause alone says it once.
fn detail(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), ToString::to_string)
}

/// A name that no other batch has: at most 64 characters are allowed.
fn batch_id() -> String {
    uuid::Uuid::now_v7().simple().to_string()
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    const WAIT: Duration = Duration::from_secs(5);

    /// Flights to these subjects, and what is reported of them.
    fn flying(subjects: &[&str], sent: Instant) -> (Dispatch, mpsc::UnboundedReceiver<Vec<Report>>) {
        let (told, reports) = mpsc::unbounded_channel();
        let sink: ReportSink = Arc::new(move |group| drop(told.send(group)));
        let mut dispatch = Dispatch::new("_INBOX.a.".into(), "EVENTS", WAIT, ProtocolLimits::default());
        for (ticket, subject) in (0..).zip(subjects) {
            let kept = Kept { head: Head::new(subject, "a:1", 0), event: Bytes::new() };
            let (sink, expires, size) = (sink.clone(), sent + WAIT, WireSize::default());
            dispatch.flights.add(Flight { sink, ticket, expires, kept, count: 1, size, note: None, doubtful: 0 });
        }
        (dispatch, reports)
    }

    /// The classes of the refusals of flights to these subjects once `s` is forbidden.
    fn forbid(subjects: &[&'static str]) -> Vec<(u64, Class)> {
        let (mut dispatch, mut reports) = flying(subjects, Instant::now());
        dispatch.land_forbidden("s");
        dispatch.flush();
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
    fn a_forbidden_subject_says_for_sure_only_what_became_of_a_single_message() {
        assert_eq!(forbid(&["s", "t"]), [(0, Class::Subject)]);
        assert_eq!(forbid(&["s", "t", "s"]), [(0, Class::Forbidden), (2, Class::Forbidden)]);
    }

    #[test]
    fn an_answer_is_missed_where_a_later_one_came_or_none_comes_any_more() {
        let (begun, second) = (Instant::now(), Duration::from_secs(1));
        let (mut dispatch, _reports) = flying(&["a", "b", "c", "d"], begun);
        let stored = || Outcome::Stored { stream_seq: 1, duplicate: Duplicate::No };
        // a slow line: the others are still in its queue
        dispatch.land(1, stored());
        let (heard, late) = (begun + 4 * second, begun + 6 * second);
        assert_eq!((dispatch.expire(late, heard), dispatch.next_expiry(heard)), (0, Some(heard + WAIT)));
        // the answer to the second was lost
        dispatch.land(3, stored());
        assert_eq!((dispatch.next_expiry(late), dispatch.expire(late, late)), (Some(begun + WAIT), 1));
        assert_eq!(dispatch.expire(late + WAIT, late), 1, "nothing is heard any more");
        assert!(dispatch.is_empty());
    }
}
