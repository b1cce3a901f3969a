//! Limits the bytes that a publisher has in flight to what its link carries in about [`TARGET_DELAY`].
//!
//! The result of each request adjusts the window:
//!
//! | result | effect |
//! |---|---|
//! | a reply of the server | The [`LinkWindow`] learns from it. Earlier requests have crossed the link, and no longer count. |
//! | a timeout of a batch | The batch may have been too long for the link, so the window shrinks. |
//! | a first timeout, unless the link was saturated | The server may drop this subject, so more bytes are allowed until the link is saturated. |
//! | any other | The request no longer counts. |
//!
//! The retry of a parked aggregate may well get no reply again, so it does not count. See [`SendWindow::messages`].

use std::collections::VecDeque;
use std::time::Duration;

use crate::publisher::broker_health::EVENTS_PER_PARKED;
use outboxd_event::Millis;
use outboxd_event::jetstream::message::WireMessage;
use outboxd_event::jetstream::types::{PublishRequest, PublishResult, RequestId};
use outboxd_event::link::{INITIAL_BYTES, LinkWindow, TARGET_DELAY, Transfer};

/// What the protocol adds to a message: the command, the reply subject and the start of the header block.
const FRAMING_BYTES: usize = 150;
/// The assumed size of a message before the first one is sent.
const INITIAL_MESSAGE_BYTES: usize = 1_024;
/// This many batches fill the window, so that the link stays busy while one of them is acked.
const BATCHES_PER_WINDOW: usize = 4;
/// A batch of any length pays off if it saves this much waiting for acks.
const WORTHWHILE_SAVING: Duration = Duration::from_millis(250);

/// Returns the approximate size of a message on the link.
pub(super) fn wire_bytes(message: &WireMessage) -> usize {
    message.byte_len() + FRAMING_BYTES
}

/// Returns the approximate size of a request on the link.
pub(super) fn request_bytes(request: &PublishRequest) -> usize {
    request.messages.iter().map(wire_bytes).sum()
}

/// What is known about the link of one connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct LinkEstimate {
    window: LinkWindow,
    /// The shortest time in which a single message or a request for the stream's state was answered.
    round_trip: Option<Duration>,
}

/// A request without a result.
#[derive(Debug)]
struct Flight {
    request_id: RequestId,
    bytes: usize,
    /// On the monotonic clock.
    sent_at: Millis,
    /// [`SendWindow::answered_bytes`] when the request was sent.
    answered_before: u64,
    is_batch: bool,
    /// Whether a timeout raises [`SendWindow::allowance`]. It does not for a retry, or on a saturated link.
    earns_allowance: bool,
    /// Whether `bytes` is part of [`SendWindow::counted_bytes`].
    is_counted: bool,
    /// Whether a later request has been answered.
    is_overtaken: bool,
}

impl Flight {
    fn elapsed(&self, now: Millis) -> Duration {
        Duration::from_millis(u64::try_from(now - self.sent_at).unwrap_or(0))
    }
}

/// The bytes that one publisher has in flight on one connection, and their limit.
#[derive(Debug)]
pub(super) struct SendWindow {
    link: LinkEstimate,
    initial_bytes: usize,
    /// In the order of their IDs.
    flights: VecDeque<Flight>,
    counted_bytes: usize,
    /// The total size of all requests that were answered.
    answered_bytes: u64,
    /// Room beyond the link's window, to get past a run of requests that the server drops.
    allowance: usize,
    /// Whether the latest reply found the link saturated, and nothing has timed out since.
    is_saturated: bool,
    /// The moving average of the size of a message.
    message_bytes: usize,
}

impl SendWindow {
    /// Creates the window of one of `publishers` publishers that share a link.
    pub(super) fn new(ack_wait: Duration, publishers: usize) -> Self {
        // A batch is acked only once, so all of it must cross the link well within `ack_wait`.
        let target = TARGET_DELAY.min(ack_wait / 2);
        let window = LinkWindow::new(INITIAL_BYTES / publishers.max(1), target);
        Self {
            link: LinkEstimate { window, round_trip: None },
            initial_bytes: window.bytes(),
            flights: VecDeque::new(),
            counted_bytes: 0,
            answered_bytes: 0,
            allowance: 0,
            is_saturated: false,
            message_bytes: INITIAL_MESSAGE_BYTES,
        }
    }

    pub(super) fn estimate(&self) -> LinkEstimate {
        self.link
    }

    /// Returns whether the window still has its initial size.
    pub(super) fn is_unmeasured(&self) -> bool {
        self.link.window.bytes() == self.initial_bytes
    }

    /// Starts from another publisher's estimate of the same link.
    pub(super) fn inherit(&mut self, estimate: LinkEstimate) {
        self.link = estimate;
    }

    /// Records the time of a request and its response. The shortest one shows the distance to the server; the others
    /// include a queue, which the messages of other tenants may have caused.
    pub(super) fn record_round_trip(&mut self, elapsed: Duration) {
        self.link.round_trip = Some(self.link.round_trip.map_or(elapsed, |shortest| shortest.min(elapsed)));
    }

    fn limit(&self) -> usize {
        self.link.window.bytes().saturating_add(self.allowance)
    }

    /// Returns how many more bytes may be sent. The last request may exceed them, so a message of any size fits.
    pub(super) fn room(&self) -> usize {
        self.limit().saturating_sub(self.counted_bytes)
    }

    /// Returns the size of the requests that may still be on the link.
    pub(super) fn queued_bytes(&self) -> usize {
        self.flights.iter().filter(|flight| !flight.is_overtaken).map(|flight| flight.bytes).sum()
    }

    /// Returns how many messages of the usual size fill the window. This limits the retries, whose bytes do not count.
    pub(super) fn messages(&self) -> usize {
        self.link.window.bytes().div_ceil(self.message_bytes)
    }

    /// Returns the size of `messages` messages of the usual size.
    pub(super) fn usual_bytes(&self, messages: usize) -> usize {
        messages.saturating_mul(self.message_bytes)
    }

    /// Returns the maximum size of a batch that several aggregates share.
    pub(super) fn shared_batch_bytes(&self) -> usize {
        self.link.window.bytes() / BATCHES_PER_WINDOW
    }

    /// Returns the maximum size of one aggregate's batch if `room` bytes are left. It may exceed a small room, or the
    /// aggregate that fills the window would leave only single messages to the others.
    pub(super) fn aggregate_batch_bytes(&self, room: usize) -> usize {
        room.clamp(self.shared_batch_bytes(), self.link.window.bytes())
    }

    /// Returns whether the link calls for a batch of this size, however short it is: either the batch has about the
    /// `max_bytes` that the window allows, or sending its messages one after the other would take long.
    pub(super) fn favors_batch(&self, messages: usize, bytes: usize, max_bytes: usize) -> bool {
        let saved_round_trips = u32::try_from(messages.saturating_sub(1)).unwrap_or(u32::MAX);
        let saving = self.link.round_trip.unwrap_or_default().saturating_mul(saved_round_trips);
        messages > 1 && (bytes >= max_bytes / 2 || saving >= WORTHWHILE_SAVING)
    }

    /// Returns whether the window holds requests back although the link could carry more.
    pub(super) fn is_opening(&self) -> bool {
        !self.is_saturated && self.counted_bytes >= self.limit() / 2
    }

    /// Records a request. Its ID must be higher than those of all earlier requests.
    pub(super) fn on_sent(&mut self, request: &PublishRequest, is_retry: bool, now: Millis) {
        let bytes = request_bytes(request);
        let messages = request.messages.len().max(1);
        self.message_bytes = (7 * self.message_bytes + bytes / messages).div_ceil(8);
        if !is_retry {
            self.counted_bytes += bytes;
        }
        self.flights.push_back(Flight {
            request_id: request.request_id,
            bytes,
            sent_at: now,
            answered_before: self.answered_bytes,
            is_batch: messages > 1,
            earns_allowance: !is_retry && !self.is_saturated,
            is_counted: !is_retry,
            is_overtaken: false,
        });
    }

    /// Records the result of a request. Requests of an earlier connection are ignored.
    pub(super) fn on_result(&mut self, request_id: RequestId, result: &PublishResult, now: Millis) {
        let Some(index) = self.position(request_id) else { return };
        let Some(flight) = self.flights.remove(index) else { return };
        if flight.is_counted {
            self.counted_bytes -= flight.bytes;
        }
        match result {
            // A rejection without a code comes from the client.
            PublishResult::Rejected { code: 0, .. } | PublishResult::NotSent | PublishResult::BatchRejected => {}
            PublishResult::Stored { .. } | PublishResult::Collision { .. } | PublishResult::Rejected { .. } => {
                self.overtake(index, now);
                self.on_reply(&flight, now);
            }
            PublishResult::Unknown { .. } => self.on_timeout(&flight),
        }
    }

    /// Records that an event without an ack is in the stream, so the server did not drop it.
    pub(super) fn on_found_in_stream(&mut self) {
        self.allowance = 0;
    }

    fn position(&self, request_id: RequestId) -> Option<usize> {
        if self.flights.front()?.request_id == request_id {
            return Some(0);
        }
        self.flights.binary_search_by_key(&request_id, |flight| flight.request_id).ok()
    }

    /// Stops counting the first `count` flights. Those that were sent recently show what the link can carry, which lets
    /// the window grow although the server drops most requests.
    fn overtake(&mut self, count: usize, now: Millis) {
        let recent = self.link.window.allowed() / 2;
        let mut crossed = Transfer { bytes: 0, elapsed: Duration::ZERO };
        for flight in self.flights.range_mut(..count).rev().take_while(|flight| !flight.is_overtaken) {
            flight.is_overtaken = true;
            if std::mem::take(&mut flight.is_counted) {
                self.counted_bytes -= flight.bytes;
            }
            let elapsed = flight.elapsed(now);
            // The client may send a single message ahead of an earlier batch.
            if elapsed < recent && !flight.is_batch {
                crossed = Transfer { bytes: crossed.bytes + flight.bytes, elapsed };
            }
        }
        if crossed.bytes > 0 {
            self.link.window.record(crossed);
        }
    }

    fn on_reply(&mut self, flight: &Flight, now: Millis) {
        self.answered_bytes += flight.bytes as u64;
        let bytes = usize::try_from(self.answered_bytes - flight.answered_before).unwrap_or(usize::MAX);
        let elapsed = flight.elapsed(now);
        self.link.window.record(Transfer { bytes, elapsed });
        if !flight.is_batch {
            self.record_round_trip(elapsed);
        }
        self.is_saturated = self.link.window.is_saturated();
        if self.is_saturated {
            self.allowance = 0;
        }
    }

    fn on_timeout(&mut self, flight: &Flight) {
        if flight.is_batch && !flight.is_overtaken {
            self.link.window.shrink_to(self.initial_bytes.min(flight.bytes / 2));
        }
        if flight.earns_allowance {
            self.allowance = self.allowance.saturating_add(EVENTS_PER_PARKED * flight.bytes);
        }
        // Without replies, nothing else would show that the link is free again.
        self.is_saturated = false;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use outboxd_event::jetstream::head::MessageHead;
    use outboxd_event::jetstream::types::DuplicateStatus;

    const STORED: PublishResult = PublishResult::Stored { stream_seq: 1, duplicate: DuplicateStatus::New };
    const TIMEOUT: PublishResult = PublishResult::Unknown { detail: String::new() };
    const MESSAGE_BYTES: usize = 1_024;

    fn window() -> SendWindow {
        SendWindow::new(Duration::from_secs(5), 1)
    }

    fn request(request_id: RequestId, messages: usize) -> PublishRequest {
        let payload = Bytes::from(vec![0; MESSAGE_BYTES - FRAMING_BYTES]);
        let message = WireMessage { head: MessageHead::new("", "", 0), payload, event: Bytes::new() };
        PublishRequest { request_id, messages: std::iter::repeat_n(message, messages).collect() }
    }

    #[test]
    fn reply_frees_the_room_of_earlier_requests_without_measuring_them() {
        let mut window = window();
        window.on_sent(&request(1, 31), false, 0);
        window.on_sent(&request(2, 1), false, 4_000);
        assert_eq!(window.room(), 0);
        window.on_result(2, &STORED, 4_600);
        assert_eq!(window.room(), INITIAL_BYTES);
        window.on_result(1, &TIMEOUT, 5_000);
        assert!(window.is_unmeasured(), "the batch has crossed the link, so it was not too long");
    }

    #[test]
    fn reply_right_behind_dropped_requests_opens_the_window() {
        let mut window = window();
        for request_id in 1..=17 {
            window.on_sent(&request(request_id, 1), true, 0);
        }
        window.on_result(17, &STORED, 1);
        assert_eq!(window.messages(), 8 * 16);
    }

    #[test]
    fn batch_that_times_out_is_halved() {
        let mut window = window();
        window.on_sent(&request(1, 32), false, 0);
        window.on_result(1, &TIMEOUT, 5_000);
        assert_eq!(window.aggregate_batch_bytes(window.room()), INITIAL_BYTES / 2);
    }

    #[test]
    fn timeouts_add_room_unless_the_link_was_saturated() {
        let mut window = window();
        window.on_sent(&request(1, 32), false, 0);
        window.on_result(1, &STORED, 2_000);
        window.on_sent(&request(2, 1), false, 2_000);
        window.on_result(2, &TIMEOUT, 7_000);
        assert_eq!(window.room(), INITIAL_BYTES);
        window.on_sent(&request(3, 1), false, 7_000);
        window.on_result(3, &TIMEOUT, 12_000);
        assert_eq!(window.room(), INITIAL_BYTES + EVENTS_PER_PARKED * MESSAGE_BYTES);
        window.on_sent(&request(4, 32), false, 12_000);
        window.on_result(4, &STORED, 14_000);
        assert_eq!(window.room(), INITIAL_BYTES);
    }

    #[test]
    fn retry_takes_no_room() {
        let mut window = window();
        window.on_sent(&request(1, 1), true, 0);
        assert_eq!(window.room(), INITIAL_BYTES);
        window.on_result(1, &PublishResult::NotSent, 0);
        assert_eq!(window.room(), INITIAL_BYTES);
    }

    #[test]
    fn short_batch_is_favored_if_it_fills_the_window_or_the_server_is_far() {
        for (round_trip, is_far) in [(1, false), (600, true)] {
            let mut window = window();
            window.on_sent(&request(1, 1), false, 0);
            window.on_result(1, &STORED, round_trip);
            assert_eq!(window.favors_batch(2, 2_000, INITIAL_BYTES), is_far);
            assert!(window.favors_batch(2, 30_000, INITIAL_BYTES));
            assert!(!window.favors_batch(1, 30_000, INITIAL_BYTES));
        }
    }
}
