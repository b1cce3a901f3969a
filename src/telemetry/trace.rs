//! OpenTelemetry spans for publishing, linked to the application traces that created the events.
//!
//! An event's creation context is the `traceparent` in its `headers_json`, which is published unmodified. Following the
//! semantic conventions for messaging, a batch of events is one `CLIENT` span with one link per event. A span is
//! exported if at least one of its events belongs to a sampled trace.
//!
//! Export requires the cargo feature `otel` and the `log.otlp` key. Without them, these functions do nothing.

use outboxd_event::jetstream::types::PublishResult;
use outboxd_event::{Millis, headers};

#[cfg(feature = "otel")]
mod otlp;

/// No-op stubs for builds without the `otel` feature.
#[cfg(not(feature = "otel"))]
mod otlp {
    pub(crate) fn is_on() -> bool {
        false
    }

    pub(crate) fn start(_endpoint: &str, _source: &str) -> Result<(), String> {
        Ok(())
    }

    pub(crate) fn stop() {}

    pub(super) fn export(_: &super::PublishSpan, _: &str, _: super::Millis) {}
}

use otlp::export;
pub(crate) use otlp::{is_on, start, stop};

/// The creation context of one event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CreationContext {
    pub event_id: String,
    pub traceparent: String,
    pub tracestate: String,
}

/// A span for events that were sent together and had the same result.
#[derive(Clone, Debug, Default)]
pub(crate) struct PublishSpan {
    /// The creation contexts of the events that have one.
    pub contexts: Vec<CreationContext>,
    /// The total number of events.
    pub events: usize,
    /// When the first event was sent.
    pub started_at: Millis,
    /// The error type, or `None` if the stream stored the events.
    #[cfg_attr(not(feature = "otel"), expect(dead_code, reason = "only the exporter reads it"))]
    pub error: Option<&'static str>,
}

impl PublishSpan {
    /// Adds an event that was sent at `sent_at`. Returns immediately if export is disabled.
    pub(crate) fn add(&mut self, event_id: &str, headers_json: Option<&str>, sent_at: Millis) {
        if !is_on() {
            return;
        }
        self.started_at = if self.events == 0 { sent_at } else { self.started_at.min(sent_at) };
        self.events += 1;
        // Avoid parsing in the common case, where there is no trace header.
        let Some(json) = headers_json.filter(|json| json.to_ascii_lowercase().contains("traceparent")) else { return };
        let Ok(headers) = headers::parse(json) else { return };
        let value = |header: &str| {
            let found = headers.iter().find(|(name, _)| name.eq_ignore_ascii_case(header));
            found.map(|(_, value)| value.clone()).unwrap_or_default()
        };
        let traceparent = value("traceparent");
        let tracestate = value("tracestate");
        self.contexts.push(CreationContext { event_id: event_id.to_owned(), traceparent, tracestate });
    }

    /// Exports the span if any event has a creation context. `destination` is the subject template.
    pub(crate) fn end(self, destination: &str, now: Millis) {
        if !self.contexts.is_empty() {
            export(&self, destination, now);
        }
    }
}

/// Returns the `error.type` attribute for a publish result, or `None` if the events were stored.
pub(crate) fn error_type(outcome: &PublishResult) -> Option<&'static str> {
    match outcome {
        PublishResult::Stored { .. } => None,
        PublishResult::Collision { .. } => Some("id_collision"),
        PublishResult::BatchRejected => Some("known_id_in_run"),
        PublishResult::NotSent => Some("not_sent"),
        PublishResult::Unknown { .. } => Some("timeout"),
        PublishResult::Rejected { .. } => Some("refused"),
    }
}
