//! Keeps the most recent warnings and errors in memory, so that the dashboard can show them without shell access.
//!
//! The layer is subject to the same level filter as the log. A repeated line only increases its count.

use std::collections::VecDeque;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Serialize;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use crate::limits;
use crate::telemetry::journal::EventFields;
use outboxd_event::{Millis, time};

/// A recent warning or error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub(crate) struct LogLine {
    // When the line last occurred.
    /// An RFC 3339 time.
    at: String,
    level: LogLevel,
    message: String,
    // The fields, as `name=value`.
    detail: String,
    /// How many times it was logged.
    count: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum LogLevel {
    Warning,
    Error,
}

static LINES: LogRing = LogRing(Mutex::new(VecDeque::new()));

/// Returns the recent warnings and errors of this process, newest first.
pub(crate) fn lines() -> Vec<LogLine> {
    LINES.read()
}

pub(crate) fn clear() {
    LINES.0.lock().clear();
}

/// A layer that records warnings and errors for [`lines`].
#[derive(Debug)]
pub(super) struct RecentLogLayer;

impl<S: Subscriber> Layer<S> for RecentLogLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let level = *event.metadata().level();
        // More verbose levels compare as greater.
        if level > Level::WARN {
            return;
        }
        let mut fields = EventFields::default();
        event.record(&mut fields);
        let at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let at = time::rfc3339(Millis::try_from(at).unwrap_or(Millis::MAX));
        let level = if level == Level::ERROR { LogLevel::Error } else { LogLevel::Warning };
        let detail = fields.details().join(" ");
        LINES.add(LogLine { at, level, message: fields.message, detail, count: 1 });
    }
}

/// A bounded buffer of lines, oldest first.
struct LogRing(Mutex<VecDeque<LogLine>>);

impl LogRing {
    fn add(&self, line: LogLine) {
        let mut lines = self.0.lock();
        let known = lines.iter().position(|l| l.message == line.message && l.detail == line.detail);
        let before = known.and_then(|at| lines.remove(at)).map_or(0, |known| known.count);
        push_bounded(&mut lines, LogLine { count: before + line.count, ..line }, limits::RECENT_LINES);
    }

    fn read(&self) -> Vec<LogLine> {
        self.0.lock().iter().rev().cloned().collect()
    }
}

/// Appends to a ring buffer, evicting the oldest entry if it already holds `limit` entries.
pub(crate) fn push_bounded<T>(ring: &mut VecDeque<T>, entry: T, limit: usize) {
    if ring.len() == limit {
        ring.pop_front();
    }
    ring.push_back(entry);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(at: Millis, message: &str) -> LogLine {
        let at = time::rfc3339(at);
        LogLine { at, level: LogLevel::Warning, message: message.into(), detail: String::new(), count: 1 }
    }

    #[test]
    fn repeated_lines_are_merged_and_the_oldest_are_evicted() {
        let lines = LogRing(Mutex::default());
        for (at, message) in [(1, "a"), (2, "b"), (3, "a")] {
            lines.add(line(at, message));
        }
        assert_eq!(lines.read(), [LogLine { count: 2, ..line(3, "a") }, line(2, "b")]);
        for at in 0..limits::RECENT_LINES as i64 * 2 {
            lines.add(line(at, &at.to_string()));
        }
        assert_eq!(lines.read().len(), limits::RECENT_LINES);
    }

    #[test]
    fn warnings_and_errors_are_kept_with_their_fields() {
        use tracing_subscriber::layer::SubscriberExt as _;
        let subscriber = tracing_subscriber::registry().with(RecentLogLayer);
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!("all is well with the recent lines");
            tracing::warn!(event_id = "evt-1", reason = "too large", "a recent line");
        });
        let recent = lines();
        let found = recent.iter().find(|l| l.message == "a recent line").expect("the warning is recorded");
        assert_eq!((found.detail.as_str(), found.level), ("event_id=evt-1 reason=too large", LogLevel::Warning));
        assert!(!recent.iter().any(|l| l.message.contains("all is well")), "{recent:?}");
    }
}
