//! Recognizes a large message that is crossing the link, from the client's byte counters. Performs no I/O.
//!
//! | transfer | evidence | lasts |
//! |---|---|---|
//! | download | bytes arrive and complete no message | while they do |
//! | upload | the publisher reports it | for its [`Allowance`], because buffers hide much of its progress |
//! | behind a leaf node | none, since the leaf node forwards only whole messages | until the time that the inbox names |

use std::time::Duration;

use tokio::time::Instant;

/// Fewer bytes are no progress, since pings and requests move the counters too.
const PROGRESS_BYTES: u64 = 4 << 10;

/// The totals of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counters {
    pub(super) bytes_in: u64,
    pub(super) messages_in: u64,
    pub(super) bytes_out: u64,
}

/// How long an upload may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::nats) struct Allowance {
    /// From its beginning, and from each later write to the socket.
    pub(in crate::nats) after_write: Duration,
    /// From its beginning, once a later write has shown that the link is slow and not dead.
    pub(in crate::nats) total: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Upload {
    allowance: Allowance,
    began_at: Instant,
    /// [`Counters::bytes_out`] at the last progress.
    bytes_out: u64,
    until: Instant,
}

/// The large transfers of one connection.
#[derive(Debug, Default)]
pub(super) struct Activity {
    counters: Counters,
    /// [`Counters::bytes_in`] at the first sample after the last complete message.
    message_start: u64,
    /// [`Counters::bytes_in`] then, or at the last progress since.
    bytes_in: u64,
    /// When a download last made progress, or an upload ended.
    moved_at: Option<Instant>,
    upload: Option<Upload>,
    hidden_until: Option<Instant>,
}

impl Activity {
    pub(super) fn sample(&mut self, counters: Counters, now: Instant) {
        if counters.messages_in != self.counters.messages_in {
            self.message_start = counters.bytes_in;
            self.bytes_in = counters.bytes_in;
        }
        if counters.bytes_in >= self.bytes_in + PROGRESS_BYTES {
            self.bytes_in = counters.bytes_in;
            self.moved_at = Some(now);
        }
        if let Some(upload) = &mut self.upload
            && counters.bytes_out >= upload.bytes_out + PROGRESS_BYTES
        {
            upload.bytes_out = counters.bytes_out;
            upload.until = (now + upload.allowance.after_write).max(upload.began_at + upload.allowance.total);
        }
        self.counters = counters;
    }

    pub(super) fn begin_upload(&mut self, allowance: Allowance, now: Instant) {
        let until = now + allowance.after_write;
        self.upload = Some(Upload { allowance, began_at: now, bytes_out: self.counters.bytes_out, until });
    }

    pub(super) fn end_upload(&mut self, now: Instant) {
        if let Some(upload) = self.upload.take() {
            self.moved_at = self.moved_at.max(Some(upload.until.min(now)));
        }
    }

    pub(super) fn set_hidden_until(&mut self, until: Option<Instant>) {
        self.hidden_until = until;
    }

    /// Returns whether an upload explains why the server is silent.
    pub(super) fn is_uploading(&self, now: Instant) -> bool {
        self.upload.is_some_and(|upload| now < upload.until)
    }

    /// Returns about how many bytes of an incomplete message have arrived.
    pub(super) fn incomplete_bytes(&self) -> u64 {
        self.bytes_in - self.message_start
    }

    /// Returns the time until which a transfer has held back other messages, or may still do so.
    pub(super) fn busy_until(&self) -> Option<Instant> {
        self.moved_at.max(self.upload.map(|upload| upload.until)).max(self.hidden_until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn received(bytes_in: u64, messages_in: u64) -> Counters {
        Counters { bytes_in, messages_in, bytes_out: 0 }
    }

    #[test]
    fn only_an_incomplete_message_is_a_download() {
        let start = Instant::now();
        let mut activity = Activity::default();
        activity.sample(received(1_000_000, 500), start);
        activity.sample(received(1_000_006, 500), start + SECOND);
        assert_eq!(activity.busy_until(), None, "many small messages, and a pong");

        activity.sample(received(1_016_000, 500), start + 2 * SECOND);
        activity.sample(received(1_016_000, 500), start + 9 * SECOND);
        assert_eq!((activity.busy_until(), activity.incomplete_bytes()), (Some(start + 2 * SECOND), 16_000));
        activity.sample(received(1_020_000, 501), start + 10 * SECOND);
        assert_eq!(activity.incomplete_bytes(), 0);
    }

    #[test]
    fn upload_gets_its_total_allowance_once_it_makes_progress() {
        let start = Instant::now();
        let at = |seconds: u32| start + seconds * SECOND;
        let written = |bytes_out| Counters { bytes_out, ..Counters::default() };
        let mut activity = Activity::default();
        activity.begin_upload(Allowance { after_write: 25 * SECOND, total: 120 * SECOND }, start);
        activity.sample(written(12), at(10));
        assert!(activity.is_uploading(at(24)) && !activity.is_uploading(at(25)), "pings are no progress");
        activity.sample(written(60_000), at(12));
        assert_eq!(activity.busy_until(), Some(at(120)));
        activity.sample(written(900_000), at(110));
        assert_eq!(activity.busy_until(), Some(at(135)));
        activity.end_upload(at(115));
        assert_eq!(activity.busy_until(), Some(at(115)));
    }
}
