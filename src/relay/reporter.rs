//! Turns a publisher's telemetry events into log lines, metrics, status updates and trace spans.

use std::time::Duration;

use tracing::Level;

use crate::telemetry::metrics::{FailReason, Metrics};
use crate::telemetry::shared_status::{ParkedAggregate, SharedDatabaseStatus};
use crate::telemetry::trace::{self, PublishSpan};
use outboxd_event::jetstream::types::{DuplicateStatus, PublishResult};
use outboxd_event::text::sanitize_reason;
use outboxd_event::{AggregateKey, Millis, PendingEvent};
use outboxd_relay::publisher::next_action::NextAction;
use outboxd_relay::publisher::queues::LeasedEvent;
use outboxd_relay::publisher::telemetry::{FailureCause, TelemetryEvent};
use outboxd_store::outbox::lease::RowUpdate;
use outboxd_store::sqlite::error::chain;

/// Reports the telemetry of one publisher.
pub(crate) struct TelemetryReporter {
    publisher: usize,
    status: SharedDatabaseStatus,
    metrics: Metrics,
    /// One span for all events stored in the current step.
    stored_span: PublishSpan,
    /// One span for each request that was not stored in the current step.
    error_spans: Vec<PublishSpan>,
}

impl TelemetryReporter {
    pub(crate) fn new(publisher: usize, status: SharedDatabaseStatus, metrics: Metrics) -> Self {
        Self { publisher, status, metrics, stored_span: PublishSpan::default(), error_spans: Vec::new() }
    }

    pub(crate) fn report(&mut self, event: TelemetryEvent, now: Millis) {
        let publisher = self.publisher;
        let tenant = self.status.tenant();
        match event {
            TelemetryEvent::RequestCompleted { result, events, sent_at, rows } => {
                self.report_completion(&result, events, sent_at, &rows, now)
            }
            TelemetryEvent::FoundInStream { event, stream_seq } => {
                let result = PublishResult::Stored { stream_seq, duplicate: DuplicateStatus::Verified };
                self.metrics.attempted(&result, 1, Duration::ZERO);
                if let Some(created) = event.created {
                    self.metrics.delivered(created, now);
                }
                log_event(tenant, &event, Some(stream_seq), "found");
            }
            TelemetryEvent::ActionChosen { seq, action } => {
                self.status.attempts().record(seq, now, &action);
                if matches!(action, NextAction::Record(RowUpdate::RetryAt { .. })) {
                    self.metrics.retries(1);
                    self.status.record_progress();
                }
            }
            // The filter for repeated lines compares a field named `reason`, and this text can name the event's subject.
            TelemetryEvent::EventRejected { event_id, reason } => {
                tracing::warn!(tenant, event_id, response = reason, "NATS rejected an event; it is retried");
            }
            TelemetryEvent::EventFailed { seq, event_id, reason, cause } => {
                tracing::warn!(tenant, seq, event_id, reason, "event failed");
                self.status.record_progress();
                self.metrics.failed(match cause {
                    FailureCause::InvalidEvent => FailReason::row,
                    FailureCause::Collision => FailReason::collision,
                    FailureCause::RetriesExhausted => FailReason::exhausted,
                });
            }
            TelemetryEvent::ResultsRecorded { published } => {
                if published > 0 {
                    tracing::debug!(tenant, publisher, events = published, "recorded a batch of published events");
                    self.status.record_progress();
                }
                self.metrics.published(published as u64);
            }
            TelemetryEvent::SentAlone { seq, event_id, crashes } => {
                let text = "this event may have caused several crashes; publishing it alone";
                tracing::warn!(tenant, seq, event_id, crashes, "{text}");
            }
            TelemetryEvent::AcksStopped { reason } => {
                let text = "publishes are not being acknowledged; probing until NATS acknowledges a publish";
                tracing::warn!(tenant, publisher, reason, "{text}");
            }
            TelemetryEvent::AcksResumed => tracing::info!(tenant, publisher, "publishes are being acknowledged again"),
            TelemetryEvent::PublishModeChanged { mode } => {
                self.status.update(|status| status.publish_mode = Some(mode))
            }
            TelemetryEvent::ParkedChanged { count, sample } => self.report_parked(count, sample),
            TelemetryEvent::LookupFailed { reason } => {
                tracing::debug!(
                    tenant,
                    error = reason,
                    "cannot check whether the stream has the events that were sent but not acknowledged"
                );
            }
            TelemetryEvent::ClockSetBack { by } => {
                tracing::info!(tenant, publisher, milliseconds = by, "the system clock jumped backwards")
            }
            TelemetryEvent::DatabaseError { message, error } => {
                let text = chain(&error);
                tracing::error!(tenant, publisher, error = text, "{message}");
                self.status.update(|status| status.last_error = Some(text));
            }
            TelemetryEvent::RowUpdateRejected { seq, aggregate, error, retry_in: delay } => {
                let error = chain(&error);
                let message = "the database rejected an event's status update; retrying";
                tracing::error!(tenant, seq, %aggregate, error, "{message}");
                let text = format!("the database rejected the status update of row {seq} of {aggregate}: {error}");
                let action = NextAction::Park { delay, reason: sanitize_reason(&text), in_doubt: false };
                self.status.attempts().record(seq, now, &action);
                self.status.update(|status| status.last_error = Some(text));
            }
            TelemetryEvent::ReleaseFailed { error } => {
                tracing::warn!(
                    tenant,
                    error = chain(&error),
                    "cannot release leases; the next leader will recover them"
                );
            }
        }
    }

    fn report_completion(
        &mut self,
        result: &PublishResult,
        events: usize,
        sent_at: Millis,
        rows: &[LeasedEvent],
        now: Millis,
    ) {
        let elapsed = Duration::from_millis((now - sent_at).max(0).unsigned_abs());
        self.metrics.attempted(result, events as u64, elapsed);
        if logs_events() {
            log_request(self.status.tenant(), result, rows);
        }
        if let PublishResult::Stored { .. } = result {
            rows.iter().filter_map(|row| row.event.created).for_each(|created| self.metrics.delivered(created, now));
            add_to_span(&mut self.stored_span, rows, sent_at);
        } else if trace::is_on() {
            let mut span = PublishSpan { error: trace::error_type(result), ..PublishSpan::default() };
            add_to_span(&mut span, rows, sent_at);
            self.error_spans.push(span);
        }
    }

    /// Ends the spans of the current step. `destination` is the subject template.
    pub(crate) fn end_spans(&mut self, destination: &str, now: Millis) {
        for span in self.error_spans.drain(..).chain([std::mem::take(&mut self.stored_span)]) {
            span.end(destination, now);
        }
    }

    fn report_parked(&self, count: usize, sample: Vec<(AggregateKey, Millis, String)>) {
        let sample = sample
            .into_iter()
            .map(|(key, since, reason)| ParkedAggregate { aggregate: key.to_string(), since, reason })
            .collect();
        let index = self.publisher;
        let count = count as u64;
        self.status.update(|status| {
            if status.parked.len() <= index {
                status.parked.resize(index + 1, Vec::new());
                status.parked_aggregates.resize(index + 1, 0);
            }
            status.parked[index] = sample;
            status.parked_aggregates[index] = count;
        });
    }
}

/// Returns whether each event gets a line in the log.
pub(super) fn logs_events() -> bool {
    tracing::enabled!(Level::TRACE)
}

fn log_request(tenant: Option<&str>, result: &PublishResult, rows: &[LeasedEvent]) {
    for (row, later_rows) in rows.iter().zip((0..rows.len() as u64).rev()) {
        match *result {
            PublishResult::Stored { stream_seq: last_seq, .. } => {
                log_event(tenant, &row.event, Some(last_seq.saturating_sub(later_rows)), "stored");
            }
            _ => log_event(tenant, &row.event, None, trace::error_type(result).unwrap_or_default()),
        }
    }
}

/// An erasure does not reach the log, so the line has neither the aggregate nor the subject.
fn log_event(tenant: Option<&str>, event: &PendingEvent, stream_seq: Option<u64>, result: &str) {
    let PendingEvent { event_id, event_type, seq, .. } = event;
    tracing::trace!(
        tenant,
        event_id,
        event_type = event_type.as_str(),
        seq,
        stream_seq,
        result,
        "sent an event to NATS"
    );
}

fn add_to_span(span: &mut PublishSpan, rows: &[LeasedEvent], sent_at: Millis) {
    for row in rows {
        span.add(&row.event.event_id, row.event.headers_json.as_deref(), sent_at);
    }
}
