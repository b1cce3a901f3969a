//! Turns a publisher's telemetry events into log lines, metrics, status updates and trace spans.

use std::time::Duration;

use crate::telemetry::board::{Board, Parked};
use crate::telemetry::metrics::{FailReason, Metrics};
use crate::telemetry::trace::{self, Sent};
use outboxd_core::event::{AggregateKey, Millis};
use outboxd_core::relay::decide::{Decision, Duplicate, Outcome, Verdict, reason};
use outboxd_core::relay::happening::{Because, Happening};
use outboxd_core::relay::lanes::Row;
use outboxd_core::sqlite::error::chain;

/// Reports the telemetry of one publisher.
pub struct Reporter {
    publisher: usize,
    board: Board,
    metrics: Metrics,
    /// One span for all events stored in the current step.
    stored: Sent,
    /// One span for each request that was not stored in the current step.
    refused: Vec<Sent>,
}

impl Reporter {
    pub fn new(publisher: usize, status: Board, metrics: Metrics) -> Self {
        Self { publisher, board: status, metrics, stored: Sent::default(), refused: Vec::new() }
    }

    pub fn tell(&mut self, event: Happening, now: Millis) {
        let publisher = self.publisher;
        match event {
            Happening::Landed { outcome: result, events, sent_at, rows } => {
                self.landed(&result, events, sent_at, &rows, now)
            }
            Happening::FoundStored { created, stream_seq } => {
                let result = Outcome::Stored { stream_seq, duplicate: Duplicate::Same };
                self.metrics.attempted(&result, 1, Duration::ZERO);
                if let Some(created) = created {
                    self.metrics.delivered(created, now);
                }
            }
            Happening::Decided { seq, decision: action } => {
                self.board.attempts().note(seq, now, &action);
                if matches!(action, Decision::Settle(Verdict::RetryAt { .. })) {
                    self.metrics.retries(1);
                }
            }
            Happening::Withdrawn { seq, event_id, reason, because: cause } => {
                tracing::warn!(seq, event_id, reason, "event failed");
                self.metrics.failed(match cause {
                    Because::Row => FailReason::row,
                    Because::Collision => FailReason::collision,
                    Because::Exhausted => FailReason::exhausted,
                });
            }
            Happening::Settled { published } => self.metrics.published(published as u64),
            Happening::SentAlone { seq, event_id, crashes } => {
                let text = "this event may have caused several crashes; publishing it alone";
                tracing::warn!(seq, event_id, crashes, "{text}");
            }
            Happening::NothingAcked { reason } => {
                tracing::warn!(publisher, reason, "publishes are not being acknowledged; probing until one is");
            }
            Happening::AckedAgain => tracing::info!(publisher, "publishes are being acknowledged again"),
            Happening::PathChanged { path: mode } => self.board.write(|status| mode.clone_into(&mut status.relay_path)),
            Happening::ParkedChanged { count, first: sample } => self.parked(count, sample),
            Happening::StreamUnreadable { reason } => {
                tracing::debug!(error = reason, "cannot look up in-doubt events in the stream");
            }
            Happening::ClockSetBack { by } => {
                tracing::info!(publisher, milliseconds = by, "the system clock jumped backwards")
            }
            Happening::StoreTrouble { what: message, error } => {
                let text = chain(&error);
                tracing::error!(publisher, error = text, "{message}");
                self.board.write(|status| status.last_error = text);
            }
            Happening::RowRefused { seq, aggregate, error, again_in: delay } => {
                let error = chain(&error);
                tracing::error!(seq, %aggregate, error, "the database rejected an event's status update; retrying");
                let text = format!("the database rejected the status update of row {seq} of {aggregate}: {error}");
                let action = Decision::Park { delay, reason: reason(&text), unknown: false };
                self.board.attempts().note(seq, now, &action);
                self.board.write(|status| status.last_error = text);
            }
            Happening::NotReleased { error } => {
                tracing::warn!(error = chain(&error), "cannot release leases; the next leader will recover them");
            }
        }
    }

    fn landed(&mut self, result: &Outcome, events: usize, sent_at: Millis, rows: &[Row], now: Millis) {
        let elapsed = Duration::from_millis((now - sent_at).max(0).unsigned_abs());
        self.metrics.attempted(result, events as u64, elapsed);
        if let Outcome::Stored { .. } = result {
            rows.iter().filter_map(|row| row.event.created).for_each(|created| self.metrics.delivered(created, now));
            add(&mut self.stored, rows, sent_at);
        } else if trace::is_on() {
            let mut span = Sent { error: trace::error_type(result), ..Sent::default() };
            add(&mut span, rows, sent_at);
            self.refused.push(span);
        }
    }

    /// Ends the spans of the current step. `destination` is the subject template.
    pub fn end_span(&mut self, destination: &str, now: Millis) {
        for span in self.refused.drain(..).chain([std::mem::take(&mut self.stored)]) {
            span.end(destination, now);
        }
    }

    fn parked(&self, count: usize, sample: Vec<(AggregateKey, Millis, String)>) {
        let sample = sample
            .into_iter()
            .map(|(key, since, reason)| Parked { aggregate: key.to_string(), since, reason })
            .collect();
        let (index, count) = (self.publisher, count as u64);
        self.board.write(|status| {
            if status.parked.len() <= index {
                status.parked.resize(index + 1, Vec::new());
                status.parked_aggregates.resize(index + 1, 0);
            }
            status.parked[index] = sample;
            status.parked_aggregates[index] = count;
        });
    }
}

fn add(span: &mut Sent, rows: &[Row], sent_at: Millis) {
    for row in rows {
        span.add(&row.event.event_id, row.event.headers_json.as_deref(), sent_at);
    }
}
