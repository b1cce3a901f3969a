//! A `tracing` layer for journald's native protocol (<https://systemd.io/JOURNAL_NATIVE_PROTOCOL>).
//!
//! Each event is one datagram. Its fields are appended to the message, because `journalctl -u` shows nothing else, and
//! are also sent as journal fields for filtering. The socket is non-blocking: an event that the journal does not accept
//! is dropped and counted.

use std::fmt;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use outboxd_event::quote;

/// The path of journald's socket.
pub(super) const SOCKET: &str = "/run/systemd/journal/socket";

/// Longer values are truncated, because a whole datagram must fit into the socket buffer.
const MAX_VALUE_BYTES: usize = 32 * 1_024;

/// Sends every event of its subscriber to the journal.
#[derive(Debug)]
pub(super) struct JournalLayer(UnixDatagram);

impl JournalLayer {
    /// Connects to the journal at `socket`.
    pub(super) fn connect(socket: impl AsRef<Path>) -> io::Result<Self> {
        let datagram = UnixDatagram::unbound()?;
        datagram.connect(socket)?;
        datagram.set_nonblocking(true)?;
        Ok(Self(datagram))
    }
}

impl<S: Subscriber> Layer<S> for JournalLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut fields = EventFields::default();
        event.record(&mut fields);
        let datagram = fields.datagram(*event.metadata().level(), event.metadata().target());
        if self.0.send(&datagram).is_err() {
            crate::telemetry::logging::count_dropped();
        }
    }
}

/// The message and the fields of a `tracing` event, with their [quotations](quote) masked.
#[derive(Default)]
pub(super) struct EventFields {
    pub(super) message: String,
    pub(super) fields: Vec<(&'static str, String)>,
}

impl Visit for EventFields {
    fn record_str(&mut self, field: &Field, value: &str) {
        let value = quote::hide(value);
        if field.name() == "message" {
            self.message = value.into()
        } else {
            self.fields.push((field.name(), value.into()))
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

impl EventFields {
    /// Formats each field as `name=value`.
    pub(super) fn details(&self) -> Vec<String> {
        self.fields.iter().map(|(name, value)| format!("{name}={value}")).collect()
    }

    fn datagram(&self, level: Level, target: &str) -> Vec<u8> {
        let text = [vec![self.message.clone()], self.details()].concat().join(" ");
        let mut datagram = Vec::with_capacity(256 + text.len() * 2);
        append_field(&mut datagram, "PRIORITY", priority(level));
        append_field(&mut datagram, "SYSLOG_IDENTIFIER", "outboxd");
        append_field(&mut datagram, "TARGET", target);
        for (name, value) in &self.fields {
            append_field(&mut datagram, &format!("OUTBOXD_{}", field_name(name)), value);
        }
        append_field(&mut datagram, "MESSAGE", &text);
        datagram
    }
}

/// Maps a level to a syslog priority. `INFO` is used for lifecycle messages, so it maps to `notice`.
fn priority(level: Level) -> &'static str {
    match level {
        Level::ERROR => "3",
        Level::WARN => "4",
        Level::INFO => "5",
        Level::DEBUG => "6",
        Level::TRACE => "7",
    }
}

/// Converts a field name to the journal's alphabet of uppercase letters, digits and underscores.
fn field_name(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' }).take(48).collect()
}

/// Appends `KEY=value`, or the length-prefixed form if the value contains a newline.
fn append_field(datagram: &mut Vec<u8>, name: &str, value: &str) {
    let value = &value.as_bytes()[..value.floor_char_boundary(MAX_VALUE_BYTES)];
    datagram.extend_from_slice(name.as_bytes());
    if value.contains(&b'\n') {
        datagram.push(b'\n');
        datagram.extend_from_slice(&(value.len() as u64).to_le_bytes());
    } else {
        datagram.push(b'=');
    }
    datagram.extend_from_slice(value);
    datagram.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tracing_subscriber::layer::SubscriberExt;

    fn capture_datagram(log: impl FnOnce()) -> Vec<u8> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let journald = UnixDatagram::bind(&path).unwrap();
        journald.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let subscriber = tracing_subscriber::registry().with(JournalLayer::connect(&path).unwrap());
        tracing::subscriber::with_default(subscriber, log);
        let mut buffer = vec![0; 256 * 1_024];
        let size = journald.recv(&mut buffer).expect("no datagram within 10 s");
        buffer.truncate(size);
        buffer
    }

    #[test]
    fn fields_appear_in_the_message_and_as_journal_fields() {
        let datagram = capture_datagram(|| tracing::error!(why = %"unknown key", generation = 2, "reload rejected"));
        let text = String::from_utf8(datagram).unwrap();
        for line in [
            "PRIORITY=3",
            "SYSLOG_IDENTIFIER=outboxd",
            "OUTBOXD_WHY=unknown key",
            "OUTBOXD_GENERATION=2",
            "MESSAGE=reload rejected why=unknown key generation=2",
        ] {
            assert!(text.lines().any(|l| l == line), "no {line:?} in {text}");
        }
    }

    #[test]
    fn multiline_value_cannot_forge_a_field() {
        let datagram = capture_datagram(|| tracing::info!(error = "first\nPRIORITY=0", "failed"));
        let mut expected = b"OUTBOXD_ERROR\n".to_vec();
        expected.extend_from_slice(&16u64.to_le_bytes());
        expected.extend_from_slice(b"first\nPRIORITY=0\n");
        assert!(datagram.windows(expected.len()).any(|w| w == expected), "{datagram:?}");
    }

    #[test]
    fn long_value_is_truncated_and_full_journal_drops_events() {
        let datagram = capture_datagram(|| tracing::info!("{}", "ü".repeat(MAX_VALUE_BYTES)));
        assert!(String::from_utf8(datagram).unwrap().contains("MESSAGE=ü"));

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let _never_read = UnixDatagram::bind(&path).unwrap();
        let subscriber = tracing_subscriber::registry().with(JournalLayer::connect(&path).unwrap());
        let before = crate::telemetry::logging::dropped_lines();
        tracing::subscriber::with_default(subscriber, || (0..10_000).for_each(|_| tracing::info!("nobody reads this")));
        assert!(crate::telemetry::logging::dropped_lines() > before);
    }
}
