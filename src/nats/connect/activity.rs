//! Recognizes a large message that is crossing the link, from the client's byte counters. Performs no I/O.
//!
//! | transfer | evidence | lasts |
//! |---|---|---|
//! | download | bytes arrive and complete no message | while they do |
//! | upload | the publisher reports it | for an allowance after the client last wrote to its socket, because buffers hide the rest |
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

#[derive(Clone, Copy, Debug)]
struct Upload {
    allowance: Duration,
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
            upload.until = now + upload.allowance;
        }
        self.counters = counters;
    }

    pub(super) fn begin_upload(&mut self, allowance: Duration, now: Instant) {
        self.upload = Some(Upload { allowance, bytes_out: self.counters.bytes_out, until: now + allowance });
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
    fn upload_lasts_for_its_allowance_after_the_last_write() {
        let start = Instant::now();
        let written = |bytes_out| Counters { bytes_out, ..Counters::default() };
        let mut activity = Activity::default();
        activity.begin_upload(25 * SECOND, start);
        activity.sample(written(60_000), start + 4 * SECOND);
        activity.sample(written(60_012), start + 20 * SECOND);
        assert_eq!(activity.busy_until(), Some(start + 29 * SECOND), "pings are no progress");
        assert!(activity.is_uploading(start + 28 * SECOND) && !activity.is_uploading(start + 29 * SECOND));
        activity.end_upload(start + 21 * SECOND);
        assert_eq!(activity.busy_until(), Some(start + 21 * SECOND));
    }
}
