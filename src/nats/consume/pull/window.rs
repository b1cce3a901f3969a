//! Converts the estimate of the link into the number of messages that pull requests ask for. Performs no I/O.
//!
//! The server sends all that is requested at once, and disconnects a client whose link does not take it within 10 s.
//! Requests that are limited by bytes cannot overlap, so the limit is a count that is derived from the recent sizes.

use std::time::Duration;

use tokio::time::Instant;

use crate::nats::timers::SHORT_ROUND_TRIP;
use outboxd_event::link::{LinkWindow, TARGET_DELAY, Transfer};

/// About what a delivery adds to the stored message. Most of it is the reply subject.
const DELIVERY_OVERHEAD: usize = 100;

/// The most messages that are requested only to cover the round trip.
const MAX_IN_TRANSIT: usize = 2_048;

/// What the link to the server carries.
pub(super) struct PullWindow {
    link: LinkWindow,
    /// The window does not exceed this many bytes, whatever the link.
    max_bytes: usize,
    /// A moving average of the deliveries' sizes.
    message_size: usize,
    round_trip: Duration,
    /// The messages that the server has yet to deliver, as far as is known.
    backlog: usize,
    measurement: Option<Measurement>,
}

/// A request whose messages were all waiting in the stream, so that their time is that of the link.
struct Measurement {
    sent: Instant,
    messages_left: usize,
    bytes: usize,
}

impl PullWindow {
    pub(super) fn new(max_bytes: usize, stored_size: usize, round_trip: Duration, backlog: u64) -> Self {
        Self {
            link: LinkWindow::default(),
            max_bytes,
            message_size: stored_size.min(max_bytes) + DELIVERY_OVERHEAD,
            round_trip,
            backlog: usize::try_from(backlog).unwrap_or(usize::MAX),
            measurement: None,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.link.bytes().min(self.max_bytes)
    }

    /// Returns how many messages may be requested and outstanding, which is at least one.
    pub(super) fn messages(&self) -> usize {
        (self.bytes() / self.message_size.max(1)).max(1)
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.backlog > 0
    }

    /// Returns twice the number of messages that the link carries in a round trip, which lets the window grow.
    pub(super) fn in_transit(&self) -> usize {
        if self.round_trip < SHORT_ROUND_TRIP {
            return 0;
        }
        let messages = 2.0 * self.messages() as f64 * self.round_trip.div_duration_f64(TARGET_DELAY);
        (messages as usize).min(MAX_IN_TRANSIT)
    }

    /// Records a request for `count` messages, while `earlier` ones are outstanding.
    pub(super) fn on_requested(&mut self, earlier: usize, count: usize, now: Instant) {
        // Messages that are already in flight would arrive in less than a round trip.
        if self.measurement.is_none() && self.backlog > earlier {
            let messages_left = (earlier + count).min(self.backlog);
            self.measurement = Some(Measurement { sent: now, messages_left, bytes: 0 });
        }
    }

    /// Records a delivery, after which the server has `pending` more messages.
    pub(super) fn on_delivered(&mut self, bytes: usize, pending: u64, now: Instant) {
        self.message_size = (7 * self.message_size + bytes) / 8;
        self.backlog = usize::try_from(pending).unwrap_or(usize::MAX);
        let Some(measurement) = &mut self.measurement else { return };
        measurement.bytes += bytes;
        measurement.messages_left -= 1;
        if measurement.messages_left == 0 {
            self.finish_measurement(now);
        }
    }

    /// Records that the server ended a request because the next message has more than `bytes_left`.
    pub(super) fn on_out_of_bytes(&mut self, bytes_left: usize, now: Instant) {
        self.message_size = self.message_size.max(bytes_left.min(self.max_bytes) + 1);
        self.finish_measurement(now);
    }

    /// Records that a request ended without its messages, for a reason that says nothing about the link.
    pub(super) fn on_ended(&mut self) {
        self.measurement = None;
        self.backlog = 0;
    }

    fn finish_measurement(&mut self, now: Instant) {
        let Some(Measurement { sent, bytes, .. }) = self.measurement.take() else { return };
        let elapsed = now.duration_since(sent);
        if bytes > 0 {
            self.round_trip = self.round_trip.min(elapsed);
            self.link.record(Transfer { bytes, elapsed });
        }
    }
}
