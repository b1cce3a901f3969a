//! A network link with a finite rate and a delay, and what happens on it besides the daemon's own traffic.

#[cfg(test)]
mod tests;

use std::time::Duration;

use outboxd_event::Millis;
use outboxd_event::jetstream::head::MessageHead;
use outboxd_event::jetstream::message::WireMessage;

use super::simulator::{START_TIME, SimEvent, Simulator};

/// What the protocol adds to a published message: the command, the reply subject and the fixed headers.
const FRAMING_BYTES: usize = 120;
/// The `Nats-Batch-*` headers of a message in an atomic batch.
const BATCH_HEADER_BYTES: usize = 60;
/// The size of an ack, or of a request to the JetStream API.
pub(crate) const SMALL_MESSAGE_BYTES: usize = 100;
/// The size of a response of the JetStream API, without the body of a stored message.
pub(crate) const API_RESPONSE_BYTES: usize = 1_000;

/// The properties of a link, which are the same in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) bytes_per_second: i64,
    pub(crate) round_trip: Millis,
}

impl Link {
    pub(crate) const BROADBAND: Link = Link { bytes_per_second: 2_500_000, round_trip: 80 };
    pub(crate) const WEAK_4G: Link = Link { bytes_per_second: 125_000, round_trip: 150 };
    pub(crate) const LTE_M: Link = Link { bytes_per_second: 16_000, round_trip: 600 };
    pub(crate) const SATELLITE: Link = Link { bytes_per_second: 625_000, round_trip: 700 };
    pub(crate) const ALL: [Link; 4] = [Link::BROADBAND, Link::WEAK_4G, Link::LTE_M, Link::SATELLITE];

    /// Returns the microseconds for which `bytes` occupy one direction.
    fn micros_for(self, bytes: usize) -> i64 {
        bytes as i64 * 1_000_000 / self.bytes_per_second
    }

    pub(crate) fn bytes_in(self, time: Duration) -> usize {
        (self.bytes_per_second as f64 * time.as_secs_f64()) as usize
    }

    /// Returns how long `bytes` take to cross the link if nothing is ahead of them.
    pub(crate) fn transit_time(self, bytes: usize) -> Millis {
        self.micros_for(bytes) / 1_000 + self.round_trip / 2
    }
}

/// One direction of a connection, which transmits its messages one after the other.
#[derive(Debug, Default)]
pub(crate) struct Direction {
    /// When everything so far has been transmitted, in microseconds.
    busy_until: i64,
}

impl Direction {
    /// Queues `bytes`, and returns how long they take to arrive. Without a link, that is no time.
    pub(crate) fn send(&mut self, link: Option<Link>, bytes: usize, now: Millis) -> Millis {
        let Some(link) = link else { return 0 };
        self.busy_until = self.busy_until.max(now * 1_000) + link.micros_for(bytes);
        self.busy_until / 1_000 - now + link.round_trip / 2
    }
}

/// Returns the size of a publish request on the link.
pub(crate) fn request_bytes(messages: &[WireMessage]) -> usize {
    let batch_headers = if messages.len() > 1 { BATCH_HEADER_BYTES } else { 0 };
    messages.iter().map(|message| message_bytes(message) + batch_headers).sum()
}

/// Returns the size of a message that is published on its own.
pub(crate) fn message_bytes(message: &WireMessage) -> usize {
    header_bytes(&message.head) + message.payload.len()
}

/// Returns the size of a message without its payload.
pub(crate) fn header_bytes(head: &MessageHead) -> usize {
    head.byte_len() + FRAMING_BYTES
}

/// What has happened on the link of all connections.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// When each event was stored, and its [size](message_bytes).
    pub(crate) stored: Vec<(Millis, usize)>,
    pub(crate) timeouts: usize,
    /// How many sequences lookups have read.
    pub(crate) scanned: u64,
}

/// Something that accompanies a whole run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disturbance {
    /// Others store this many messages each second. LTE-M reads about twelve.
    ForeignTraffic(usize),
    /// All connections are reset at this interval.
    Resets(Millis),
    /// At this time, an operator raises the duplicate window tenfold.
    RaisedWindow(Millis),
}

impl Disturbance {
    /// Returns the time until it next happens.
    pub(crate) fn delay(self) -> Millis {
        match self {
            Self::ForeignTraffic(_) => 1_000,
            Self::Resets(delay) | Self::RaisedWindow(delay) => delay,
        }
    }
}

impl Simulator {
    pub(crate) fn disturb(&mut self, disturbance: Disturbance) {
        let server_time = START_TIME + self.now;
        match disturbance {
            Disturbance::ForeignTraffic(count) => self.stream.store_foreign(count, server_time),
            Disturbance::Resets(_) => {
                for daemon in 0..self.daemons.len() {
                    if self.daemons[daemon].is_alive {
                        self.disconnect(daemon);
                    }
                }
            }
            Disturbance::RaisedWindow(_) => {
                self.other_stream.raise_window(server_time);
                return self.stream.raise_window(server_time);
            }
        }
        self.schedule(disturbance.delay(), SimEvent::Disturb(disturbance));
    }
}
