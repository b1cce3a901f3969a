//! Applies the results of publish requests and lookups.
//!
//! Stored events are passed to the result buffer. For all other results, [`next_action`] chooses what to do, and this
//! module does it: record a retry or failure, park the aggregate, or resend the events.

use std::time::Duration;

use crate::publisher::attempts::Evidence;
use crate::publisher::batch_tuner;
use crate::publisher::broker_health::UnparkPolicy;
use crate::publisher::next_action::{self, AttemptHistory, NextAction};
use crate::publisher::queues::{InFlightRequest, LeasedEvent, LeasedEvents, LookupState, RequestKind};
use crate::publisher::send::{MIN_AGGREGATE_BATCH, split_batch_result};
use crate::publisher::settings::millis;
use crate::publisher::state_machine::{PublisherEffect, PublisherStateMachine, StepContext};
use crate::publisher::telemetry::{FailureCause, TelemetryEvent};
use outboxd_event::jetstream::error_codes::NO_RESPONDERS;
use outboxd_event::jetstream::types::RequestId;
use outboxd_event::jetstream::types::{ConnectionState, LookupError, LookupResponse, LookupResult, PublishCompletion};
use outboxd_event::jetstream::types::{DuplicateStatus, ErrorClass, PublishResult};
use outboxd_event::{AggregateKey, Millis, PendingEvent, Seq};
use outboxd_store::outbox::lease::RowUpdate;
use outboxd_store::outbox::lease::{InDoubtRow, LeasedUpdate};

impl PublisherStateMachine {
    pub(super) fn on_publish_completed(&mut self, completions: Vec<PublishCompletion>, cx: &mut StepContext<'_>) {
        // Under a rate limit, or while the send window opens, throughput says nothing about the broker's speed.
        let is_held_back = !self.settings.max_rate.is_unlimited() || self.send_window.is_opening();
        let busy = !is_held_back && self.queues.publishing() + self.queues.ready_rows() >= MIN_AGGREGATE_BATCH;
        let mut singles = 0;
        let mut batched = 0;
        for completion in completions {
            self.send_window.on_result(completion.request_id, &completion.result, cx.monotonic);
            match self.batches.take_members(completion.request_id) {
                None => {
                    singles += self.on_publish_result(completion.request_id, completion.result, &completion.stream, cx)
                }
                Some(members) => {
                    for (request_id, result) in split_batch_result(&members, &completion.result) {
                        batched += self.on_publish_result(request_id, result, &completion.stream, cx);
                    }
                }
            }
        }
        if self.batch_tuner.record_acks(singles, batched, busy, cx.now) {
            let atomic = cx.connection.capabilities().is_some_and(|capabilities| capabilities.atomic_batches);
            cx.emit(TelemetryEvent::PublishModeChanged {
                mode: batch_tuner::PublishMode::new(atomic, self.batch_tuner.shares_batches()),
            });
        }
    }

    /// Applies the result of one request. Returns the number of events stored.
    fn on_publish_result(
        &mut self,
        request_id: RequestId,
        result: PublishResult,
        stream: &str,
        cx: &mut StepContext<'_>,
    ) -> usize {
        let Some(request) = self.queues.finish_request(request_id) else { return 0 };
        let events = request.rows.len();
        let sent_at = request.sent_at;
        if let PublishResult::Stored { stream_seq, duplicate } = result {
            self.results.set_stream(stream, self.flush_options(cx));
            self.stream.record_stored(stream, stream_seq);
            let rows = self.on_stored(request, stream_seq, duplicate, cx);
            cx.emit(TelemetryEvent::RequestCompleted { result, events, sent_at, rows });
            return events;
        }
        let rows = if cx.tracing_enabled { request.rows.clone() } else { LeasedEvents::new() };
        cx.emit(TelemetryEvent::RequestCompleted { result: result.clone(), events, sent_at, rows });
        self.on_not_stored(request, &result, cx);
        0
    }

    /// Marks the events of a request as published. `last_seq` belongs to the last event, and the others directly
    /// precede it.
    fn on_stored(
        &mut self,
        request: InFlightRequest,
        last_seq: u64,
        duplicate: DuplicateStatus,
        cx: &mut StepContext<'_>,
    ) -> LeasedEvents {
        cx.record_ack();
        let InFlightRequest { key, rows, .. } = request;
        let first = last_seq.saturating_sub(rows.len() as u64 - 1);
        for (row, stream_seq) in rows.iter().zip(first..) {
            self.buffer_update(row, RowUpdate::Published { stream_seq, note: duplicate.note(last_seq) });
        }
        if duplicate == DuplicateStatus::New && rows.iter().any(|row| matches!(row.lookup, LookupState::SkippedOn(_))) {
            // An aggregate's events are stored in order, so the stream lacks the next ones too.
            self.queues.set_may_be_stored(&key, false);
        }
        self.queues.mark_published(&key, rows.len());
        self.results.notify_on_commit(key, rows.len());
        rows
    }

    /// Buffers the update of a leased row.
    fn buffer_update(&mut self, row: &LeasedEvent, update: RowUpdate) {
        let in_doubt = row.event.needs_lookup() || row.event.replay > 0;
        if row.lookup != LookupState::NotNeeded && matches!(update, RowUpdate::Published { .. }) {
            self.attempts.on_published(row.event.seq);
        }
        self.results.add(LeasedUpdate { token: row.token, seq: row.event.seq, update, in_doubt });
        self.finish_leased_row(row.token);
    }

    /// Handles every result other than `Stored`.
    fn on_not_stored(&mut self, mut request: InFlightRequest, result: &PublishResult, cx: &mut StepContext<'_>) {
        let is_row_fault =
            matches!(result, PublishResult::Rejected { class: ErrorClass::Event | ErrorClass::Other, .. });
        if request.rows.len() > 1 && (is_row_fault || matches!(result, PublishResult::Collision { .. })) {
            // Sending the events individually shows which one is at fault.
            return self.split_batch(request);
        }
        let Some(head) = request.rows.first() else { return };
        if head.event.refill.is_some() && matches!(result, PublishResult::Rejected { code: NO_RESPONDERS, .. }) {
            // A stream that accepts nothing may be filling from a backup.
            self.queues.repeat_lookups();
        }
        let PendingEvent { seq, attempt_count: attempts, failing_since, .. } = *head.event;
        let times_parked = self.queues.times_parked(&request.key);
        let history = AttemptHistory { attempts, failing_since, times_parked };
        let action = next_action::next_action(result, history, &self.settings.retry, cx.now, cx.random());
        cx.emit(TelemetryEvent::ActionChosen { seq, action: action.clone() });
        if let NextAction::Record(RowUpdate::RetryAt { reason, .. }) | NextAction::Park { reason, .. } = &action
            && failing_since.is_none()
            && times_parked == 0
        {
            cx.emit(TelemetryEvent::EventRejected { event_id: head.event.event_id.clone(), reason: reason.clone() });
        }
        if matches!(
            action,
            NextAction::Park { in_doubt: true, .. } | NextAction::AwaitConnection { in_doubt: true, .. }
        ) {
            for row in &mut request.rows {
                let first = self.leases.first_attempt(row, request.sent_at);
                self.attempts.on_attempt(row.event.seq, first, cx.monotonic);
                // Keep an earlier time if the row was already in doubt.
                row.in_doubt_since.get_or_insert(request.sent_at);
                if matches!(row.lookup, LookupState::SettledOn(_)) {
                    row.lookup = LookupState::Needed;
                }
            }
        }
        match action {
            NextAction::Record(update) => self.on_attempt_failed(&request, update, result, cx),
            NextAction::Park { delay, reason, .. } => {
                if times_parked == 0 {
                    self.health.on_rejection(&reason, cx.now);
                }
                self.park(&request.key, request.rows, delay, cx.now, &reason);
            }
            NextAction::AwaitConnection { in_doubt, reason } => self.await_connection(request, in_doubt, &reason, cx),
            NextAction::SplitBatch => self.split_batch(request),
        }
    }

    fn split_batch(&mut self, request: InFlightRequest) {
        if let Some(last) = request.rows.last() {
            self.queues.disable_batching(&request.key, last.event.seq);
        }
        self.queues.requeue(&request.key, request.rows);
    }

    /// Handles an outage or a missing reply.
    ///
    /// Rows that may be stored are released, so that they do not occupy memory while they wait. They are looked up
    /// before they are resent.
    fn await_connection(&mut self, request: InFlightRequest, in_doubt: bool, reason: &str, cx: &mut StepContext<'_>) {
        let InFlightRequest { key, rows, sent_at, generation, .. } = request;
        if !in_doubt
            && matches!(cx.connection, ConnectionState::Up { generation: current, .. } if *current != generation)
        {
            // The request was meant for the previous connection, so its failure says nothing about this one.
            return self.queues.requeue(&key, rows);
        }
        let is_up = cx.connection.capabilities().is_some();
        if is_up {
            // The connection is up, so only the stream's state can explain the failure.
            cx.push(PublisherEffect::CheckStream);
        }
        // A timeout is attributed to the subject, not the broker, if other requests have been acked since or the
        // aggregate was parked before.
        if !in_doubt || (cx.last_ack <= sent_at && self.queues.times_parked(&key) == 0) {
            // A connection that is not up reports its own error.
            self.health.stall(if is_up { reason } else { "" }, cx.now);
        }
        if in_doubt && cx.connection.is_connected() {
            if self.queues.times_parked(&key) == 0 {
                self.health.on_first_timeout();
            }
            self.park_unanswered(&key, rows, reason, cx);
        } else {
            self.queues.requeue(&key, rows);
        }
    }

    /// Parks an aggregate whose request got no reply, with the same backoff as for a rejection.
    fn park_unanswered(&mut self, key: &AggregateKey, rows: LeasedEvents, reason: &str, cx: &mut StepContext<'_>) {
        let delay = self.settings.retry.park_delay(self.queues.times_parked(key), cx.random());
        self.park(key, rows, delay, cx.now, reason);
    }

    /// Parks an aggregate and releases its rows. This does not count as an attempt.
    fn park(&mut self, key: &AggregateKey, rows: LeasedEvents, delay: Duration, now: Millis, reason: &str) {
        let to_release = self.queues.park(key, rows, now.saturating_add(millis(delay)), now, reason);
        self.results
            .notify_on_commit(key.clone(), to_release.iter().filter(|row| row.in_doubt_since.is_some()).count());
        self.release_rows(to_release);
    }

    /// Records a retry or permanent failure for a single event that was not stored.
    fn on_attempt_failed(
        &mut self,
        request: &InFlightRequest,
        update: RowUpdate,
        result: &PublishResult,
        cx: &mut StepContext<'_>,
    ) {
        let Some(row) = request.rows.first() else { return };
        let seq = row.event.seq;
        if row.in_doubt_since.is_some() || row.lookup != LookupState::NotNeeded {
            // An earlier attempt may be stored in this stream or the previous one, so a resend needs a lookup first.
            self.results.add_in_doubt(self.leases.in_doubt_record(row, &self.stream));
        }
        if let PublishResult::Collision { stream_seq, .. } = result {
            // Without a lookup, a retry after the duplicate window would store a second message with this ID.
            self.results.add_in_doubt(self.in_doubt_at(seq, *stream_seq));
            self.attempts.on_collision(seq, cx.monotonic);
        }
        if let RowUpdate::Failed { reason } = &update {
            let cause = match result {
                PublishResult::Collision { .. } => FailureCause::Collision,
                PublishResult::Rejected { class: ErrorClass::Event, .. } => FailureCause::InvalidEvent,
                _ => FailureCause::RetriesExhausted,
            };
            let event_id = row.event.event_id.clone();
            cx.emit(TelemetryEvent::EventFailed { seq, event_id, reason: reason.clone(), cause });
        }
        self.update_head(&request.key, row, update, cx.now);
    }

    /// Buffers the update of a queue's head that was not stored, and releases the rows that must wait for it.
    pub(super) fn update_head(&mut self, key: &AggregateKey, head: &LeasedEvent, update: RowUpdate, now: Millis) {
        let to_release = match update {
            RowUpdate::RetryAt { available_at, .. } => self.queues.mark_for_retry(key, head.event.seq, available_at),
            RowUpdate::Failed { .. } => self.queues.mark_failed(key, head.event.seq, now),
            RowUpdate::Published { .. } => Vec::new(),
        };
        self.buffer_update(head, update);
        self.results.notify_on_commit(key.clone(), 1);
        self.release_rows(to_release);
    }

    /// Returns an in-doubt record that makes the next lookup of row `seq` start at `stream_seq`.
    pub(super) fn in_doubt_at(&self, seq: Seq, stream_seq: u64) -> InDoubtRow {
        InDoubtRow { seq, lower_bound: stream_seq.saturating_sub(1), stream_created: self.stream.created().to_owned() }
    }

    pub(super) fn on_lookup_completed(
        &mut self,
        groups: Vec<(RequestId, usize)>,
        response: Result<LookupResponse, LookupError>,
        cx: &mut StepContext<'_>,
    ) {
        let response = response.and_then(|response| self.reject_other_stream(response));
        let LookupResponse { stream, results, .. } = match response {
            Ok(response) => response,
            Err(error) => {
                let reason = error.to_string();
                for (request_id, _) in groups {
                    if let Some(InFlightRequest { key, rows, .. }) = self.queues.finish_request(request_id) {
                        self.park_unanswered(&key, rows, &reason, cx);
                    }
                }
                // These events are not sent, so no ack timeout would reveal an outage of the stream.
                cx.push(PublisherEffect::CheckStream);
                return cx.emit(TelemetryEvent::LookupFailed { reason });
            }
        };
        self.results.set_stream(&stream, self.flush_options(cx));
        if self.health.is_stalled() {
            // The stream is readable, so probe immediately whether it accepts messages too.
            self.health.probe_now(cx.now);
        }
        let mut results = results.into_iter();
        for (request_id, rows) in groups {
            let row_results: Vec<LookupResult> = results.by_ref().take(rows).collect();
            if let Some(request) = self.queues.finish_request(request_id) {
                self.on_lookup_results(request, row_results, cx);
            }
        }
    }

    /// A stream that has replaced ours during a lookup has not been checked for lost events. A sequence from that
    /// stream would later be attributed to ours.
    fn reject_other_stream(&self, response: LookupResponse) -> Result<LookupResponse, LookupError> {
        if response.stream_created == self.stream.created() {
            return Ok(response);
        }
        Err(LookupError(format!("stream {} was created again", response.stream)))
    }

    fn on_lookup_results(
        &mut self,
        request: InFlightRequest,
        row_results: Vec<LookupResult>,
        cx: &mut StepContext<'_>,
    ) {
        let InFlightRequest { key, rows, generation, sent_at, .. } = request;
        let mut missing = LeasedEvents::new();
        let mut stored = 0;
        let mut rows = rows.into_iter().zip(row_results);
        for (mut row, row_result) in rows.by_ref() {
            match row_result {
                LookupResult::Stored { stream_seq } => {
                    // Treat this like an ack. The stream accepted this event, so it may accept others.
                    cx.record_ack();
                    self.send_window.on_found_in_stream();
                    self.buffer_update(&row, RowUpdate::Published { stream_seq, note: None });
                    cx.emit(TelemetryEvent::FoundInStream { event: row.event, stream_seq });
                    stored += 1;
                }
                LookupResult::Missing => {
                    // The earlier attempt may still be in transit. Dating the doubt from the start of the lookup causes
                    // another lookup if this one took long.
                    let missing_here = LookupState::MissingOn(generation);
                    let (lookup, since) = match self.attempts.evidence(row.event.seq) {
                        Some(Evidence::Settled) => (LookupState::SettledOn(generation), sent_at),
                        Some(Evidence::Missing { lag }) => (missing_here, sent_at - millis(lag)),
                        // A refill is never settled, so it has only one such repeat.
                        None if row.event.refill.is_some() && row.lookup == missing_here => (missing_here, cx.now),
                        None if row.event.refill.is_some() => (missing_here, sent_at),
                        None => (LookupState::Needed, sent_at),
                    };
                    row.lookup = lookup;
                    row.in_doubt_since = Some(since);
                    missing.push(row);
                }
                LookupResult::Skipped { age } => {
                    row.in_doubt_since = Some(sent_at - millis(age));
                    row.lookup = LookupState::SkippedOn(generation);
                    self.queues.set_may_be_stored(&key, true);
                    missing.push(row);
                }
                LookupResult::Collision { stream_seq, detail } if missing.is_empty() => {
                    let rest: LeasedEvents = rows.map(|(row, _)| row).collect();
                    // Requeue these first, because the calls below could remove an empty queue.
                    if !rest.is_empty() {
                        self.queues.requeue(&key, rest);
                    }
                    self.mark_found(&key, stored);
                    let rows = LeasedEvents::from([row]);
                    let single =
                        InFlightRequest { key, rows, sent_at: cx.now, generation, kind: RequestKind::Unbatched };
                    return self.on_not_stored(single, &PublishResult::Collision { stream_seq, detail }, cx);
                }
                // Handle this collision after the missing events before it have been resent.
                LookupResult::Collision { .. } => missing.push(row),
            }
        }
        self.mark_found(&key, stored);
        self.queues.requeue(&key, missing);
    }

    fn mark_found(&mut self, key: &AggregateKey, rows: usize) {
        if rows > 0 {
            self.queues.mark_published(key, rows);
            self.results.notify_on_commit(key.clone(), rows);
        }
    }

    /// Returns how many more parked aggregates may be retried. They get half of the window, because a retry that gets
    /// no reply occupies it for `ack_wait`.
    pub(super) fn room_for_retries(&self) -> usize {
        let window = self.window().min(self.send_window.messages());
        window.div_ceil(2).saturating_sub(self.queues.retrying())
    }

    /// Unparks the aggregates that may be retried now. Returns `true` if a stalled publisher may send a probe.
    pub(super) fn unpark(&mut self, cx: &mut StepContext<'_>) -> bool {
        // Retry every parked aggregate within the maximum backoff, however many there are.
        let max_interval =
            millis(self.settings.retry.backoff.max_delay(u32::MAX)) / self.queues.parked().max(1) as Millis;
        match self.health.poll(cx.last_ack, max_interval, cx.now) {
            UnparkPolicy::WhenDue => self.queues.unpark(cx.now, self.room_for_retries()),
            UnparkPolicy::Recovered { reported } => {
                if reported {
                    cx.emit(TelemetryEvent::AcksResumed);
                }
                self.queues.make_parked_due();
                self.queues.unpark(cx.now, self.room_for_retries());
            }
            UnparkPolicy::Probe(reason) => {
                if let Some(reason) = reason {
                    cx.emit(TelemetryEvent::AcksStopped { reason });
                }
                // A stalled publisher prefers to probe with an event that is already in memory.
                if !self.health.is_stalled() || self.queues.ready_rows() == 0 {
                    self.queues.unpark(Millis::MAX, self.room_for_retries().min(1));
                }
                return true;
            }
            UnparkPolicy::Wait => {}
        }
        false
    }
}
