//! Fills the send window with requests from the aggregate queues.
//!
//! A request holds the next events of one aggregate, usually just one. Atomic batches are used in two cases:
//!
//! - An *aggregate batch* is a single request with many events. It is used when too few aggregates are active for
//!   pipelining to keep the broker busy.
//! - A *shared batch* merges the requests of several aggregates. It is used when the [`BatchTuner`] finds that the
//!   broker stores batches faster than individual messages.
//!
//! Both preserve ordering, because a batch is stored completely and in order or not at all. The members of a shared
//! batch keep their own request IDs, and each receives its part of the batch's result.
//!
//! The window has two limits: a number of events, and the bytes that the [`SendWindow`] allows on the link.
//!
//! [`BatchTuner`]: crate::publisher::batch_tuner::BatchTuner

use std::collections::BTreeMap;

use foldhash::HashMap;

use crate::publisher::attempts::LookupTime;
use crate::publisher::broker_health::EVENTS_PER_PARKED;
use crate::publisher::next_action::NextAction;
use crate::publisher::queues::{AggregateQueues, LeasedEvent, LookupState, RequestKind, RequestOptions};
use crate::publisher::send_window::{SendWindow, request_bytes, wire_bytes};
use crate::publisher::state_machine::{PublisherEffect, PublisherStateMachine, StepContext};
use crate::publisher::telemetry::{FailureCause, TelemetryEvent};
use outboxd_event::jetstream::message;
use outboxd_event::jetstream::search::may_skip_acked;
use outboxd_event::jetstream::types::RequestId;
use outboxd_event::jetstream::types::{ErrorClass, PublishResult};
use outboxd_event::jetstream::types::{LookupRequest, Messages, PublishRequest, StreamCapabilities};
use outboxd_event::text::sanitize_reason;
use outboxd_event::{FirstAttempt, Millis, limits};
use outboxd_store::outbox::lease::InDoubtRow;
use outboxd_store::outbox::lease::RowUpdate;

/// The maximum number of aggregate batches that a publisher starts at once. A stream accepts 50 concurrent batches.
const MAX_AGGREGATE_BATCHES: usize = 16;
/// The number of active aggregates at which pipelining alone saturates the broker (docs/design.md). Aggregate batches
/// are used only below it, since they add three `Nats-Batch-*` headers to every message.
const PIPELINING_THRESHOLD: usize = 24;
/// The minimum length of an aggregate batch. A batch has a high fixed cost: about 18 ms for 50 messages and 19 ms for
/// 200, against 0.11 ms for an individual message (docs/design.md). The link can call for shorter batches of either
/// kind; see [`SendWindow::favors_batch`].
pub(super) const MIN_AGGREGATE_BATCH: usize = 128;
/// The minimum length of a shared batch. The server creates files for every batch, so shorter ones do not pay off.
const MIN_SHARED_BATCH: usize = 32;

/// Returns whether one aggregate's messages are sent as a batch, which may have `max_bytes`. If they are not, and do not
/// join a shared batch, only the first is sent.
fn is_aggregate_batch(messages: usize, bytes: usize, max_bytes: usize, window: &SendWindow) -> bool {
    messages >= MIN_AGGREGATE_BATCH || window.favors_batch(messages, bytes, max_bytes)
}

/// The requests that are collected for one shared batch.
#[derive(Default)]
struct OpenBatch {
    requests: Vec<PublishRequest>,
    messages: usize,
    bytes: usize,
}

/// The arguments of one [`PublisherEffect::LookUp`].
#[derive(Default)]
struct Lookups {
    groups: Vec<(RequestId, usize)>,
    lookups: Vec<LookupRequest>,
}

/// A search is skipped or fails for all of its events, so those of each kind have their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SearchKind {
    may_be_skipped: bool,
    may_skip_acked: bool,
    has_large_event: bool,
}

/// The shared batches in flight.
#[derive(Debug, Default)]
pub(super) struct SharedBatches {
    /// The ID and message count of each member, in order. A batch is sent under the ID of its first member.
    members: HashMap<RequestId, Vec<(RequestId, usize)>>,
}

impl SharedBatches {
    /// Merges batchable requests into batches of at most `max_len` messages. Other requests are returned unchanged. The
    /// result is in the order of the request IDs.
    fn merge(
        &mut self,
        requests: Vec<PublishRequest>,
        max_len: usize,
        window: &SendWindow,
        queues: &mut AggregateQueues,
    ) -> Vec<PublishRequest> {
        let max_bytes = window.shared_batch_bytes();
        let mut merged = Vec::new();
        let mut batch = OpenBatch::default();
        for request in requests {
            if queues.request(request.request_id).is_none_or(|in_flight| in_flight.kind != RequestKind::Batchable) {
                merged.push(request);
                continue;
            }
            let bytes = request_bytes(&request);
            if batch.messages + request.messages.len() > max_len || batch.bytes + bytes > max_bytes {
                merged.extend(self.finish_batch(std::mem::take(&mut batch), window, queues));
            }
            batch.messages += request.messages.len();
            batch.bytes += bytes;
            batch.requests.push(request);
        }
        merged.extend(self.finish_batch(batch, window, queues));
        merged.sort_unstable_by_key(|request| request.request_id);
        merged
    }

    /// Turns the collected requests into one batch, or into single messages if there are too few.
    fn finish_batch(
        &mut self,
        batch: OpenBatch,
        window: &SendWindow,
        queues: &mut AggregateQueues,
    ) -> Vec<PublishRequest> {
        let OpenBatch { mut requests, messages, bytes } = batch;
        if messages < MIN_SHARED_BATCH && !window.favors_batch(messages, bytes, window.shared_batch_bytes()) {
            for request in requests.iter_mut().filter(|request| request.messages.len() > 1) {
                queues.truncate_request(request.request_id, 1);
                request.messages.truncate(1);
            }
            return requests;
        }
        let members: Vec<_> = requests.iter().map(|request| (request.request_id, request.messages.len())).collect();
        let Some((request_id, _)) = members.first().copied() else { return requests };
        self.members.insert(request_id, members);
        vec![PublishRequest {
            request_id,
            messages: requests.into_iter().flat_map(|request| request.messages).collect(),
        }]
    }

    /// Removes and returns the members of a shared batch. Returns `None` for an ordinary request.
    pub(super) fn take_members(&mut self, request_id: RequestId) -> Option<Vec<(RequestId, usize)>> {
        self.members.remove(&request_id)
    }
}

/// Derives the result of each member from the result of its shared batch.
pub(super) fn split_batch_result(
    members: &[(RequestId, usize)],
    result: &PublishResult,
) -> Vec<(RequestId, PublishResult)> {
    let mut remaining: usize = members.iter().map(|(_, length)| length).sum();
    let member_result = |(request_id, length): &(RequestId, usize)| {
        remaining -= length;
        let result = match result {
            PublishResult::Stored { stream_seq, duplicate } => {
                PublishResult::Stored { stream_seq: stream_seq.saturating_sub(remaining as u64), duplicate: *duplicate }
            }
            // The broker does not identify the offending message. Sending them individually will.
            PublishResult::Collision { .. }
            | PublishResult::Rejected { class: ErrorClass::Subject | ErrorClass::Event | ErrorClass::Other, .. }
            | PublishResult::BatchRejected => PublishResult::BatchRejected,
            PublishResult::NotSent
            | PublishResult::Unknown { .. }
            | PublishResult::Rejected { class: ErrorClass::Outage | ErrorClass::Forbidden, .. } => result.clone(),
        };
        (*request_id, result)
    };
    members.iter().map(member_result).collect()
}

impl PublisherStateMachine {
    /// Returns the maximum number of events that this publisher has in flight.
    pub(super) fn window(&self) -> usize {
        (limits::PUBLISH_WINDOW / self.partitioning.publishers.max(1)).max(1)
    }

    /// Returns the maximum number of events that are being published. Lookups may use the rest of the window.
    fn max_publishing(&self, few_aggregates: bool) -> usize {
        if few_aggregates || !self.batch_tuner.is_unmeasured() {
            return self.window();
        }
        // Requests that get no reply must not fill a window that was narrowed for the broker's sake.
        MIN_AGGREGATE_BATCH + EVENTS_PER_PARKED * self.queues.parked()
    }

    /// Returns whether a request is one message of an aggregate that was parked.
    fn is_single_retry(&self, request: &PublishRequest) -> bool {
        if self.queues.parked() == 0 || request.messages.len() > 1 {
            return false;
        }
        self.queues.request(request.request_id).is_some_and(|in_flight| self.queues.times_parked(&in_flight.key) > 0)
    }

    /// Sends requests and lookups while the window has room.
    pub(super) fn fill_window(&mut self, capabilities: &StreamCapabilities, cx: &mut StepContext<'_>) {
        // A stalled publisher sends only a probe, whose ack ends the stall. Lookups are harmless, so they continue.
        let stalled = self.health.is_stalled();
        let max_requests = self.health.probe_size().unwrap_or(usize::MAX);
        let lookup_after = Millis::try_from(capabilities.duplicate_window.as_millis() / 2).unwrap_or(Millis::MAX);
        let few_aggregates = self.queues.active_queues() < PIPELINING_THRESHOLD;
        let rate = self.settings.max_rate;
        let (burst_events, burst_bytes) = self.partitioning.burst(rate);
        let share_batches =
            self.batch_tuner.shares_batches() && capabilities.atomic_batches && !stalled && rate.is_unlimited();
        let may_batch_aggregates = few_aggregates && capabilities.atomic_batches && !stalled;
        let max_publishing = self.max_publishing(few_aggregates);
        let mut byte_room = self.send_window.room();
        if share_batches && byte_room > 0 {
            // Each ack of a single message frees little room, in which no batch would ever form.
            byte_room = byte_room.max(self.send_window.shared_batch_bytes());
        }
        let window = self.window();
        let mut requests = Vec::new();
        let mut aggregate_batches = 0;
        let mut searches: BTreeMap<SearchKind, Lookups> = BTreeMap::new();
        let mut queued_bytes = if self.attempts.is_empty() { 0 } else { self.send_window.queued_bytes() };
        while byte_room > 0 {
            let max_in_flight = window.min(max_publishing + self.queues.looking_up());
            let room = max_in_flight.saturating_sub(self.queues.in_flight());
            let max_bytes = if few_aggregates {
                self.send_window.aggregate_batch_bytes(byte_room)
            } else {
                self.send_window.shared_batch_bytes()
            };
            let batch_aggregate = may_batch_aggregates
                && aggregate_batches < MAX_AGGREGATE_BATCHES
                && is_aggregate_batch(room, self.send_window.usual_bytes(room), max_bytes, &self.send_window);
            let options = RequestOptions {
                max_messages: if batch_aggregate || share_batches {
                    capabilities.max_batch.min(burst_events)
                } else {
                    1
                },
                max_bytes: self.settings.batch_bytes.min(burst_bytes).min(max_bytes),
                lookup_after,
                queued_bytes,
                generation: self.stream.generation(),
            };
            let may_send = requests.len() < max_requests && self.rate_limiter.blocked_until(cx.now).is_none();
            let next = if may_send {
                self.queues.next_request(cx.now, room, options)
            } else {
                self.queues.next_lookup(cx.now, room, options)
            };
            let Some((request_id, in_flight)) = next else { break };
            if in_flight.kind == RequestKind::Lookup {
                let has_large_event = in_flight.rows.iter().any(LeasedEvent::is_large);
                let lookups = self.build_lookups(request_id, cx);
                let may_be_skipped = lookups.iter().all(|lookup| lookup.attempts.recent.is_some());
                let kind = SearchKind { may_be_skipped, may_skip_acked: may_skip_acked(&lookups), has_large_event };
                let search = searches.entry(kind).or_default();
                search.groups.push((request_id, lookups.len()));
                search.lookups.extend(lookups);
                continue;
            }
            let is_alone = in_flight.kind == RequestKind::Exclusive;
            if is_alone && let Some(LeasedEvent { event, .. }) = in_flight.rows.first() {
                let seq = event.seq;
                let event_id = event.event_id.clone();
                let crashes = event.crashes;
                cx.emit(TelemetryEvent::SentAlone { seq, event_id, crashes });
            }
            if !share_batches && in_flight.rows.len() > 1 {
                let bytes = in_flight.rows.iter().map(|row| row.event.approx_size()).sum();
                if !is_aggregate_batch(in_flight.rows.len(), bytes, max_bytes, &self.send_window) {
                    self.queues.truncate_request(request_id, 1);
                }
            }
            if let Some(request) = self.build_request(request_id, max_bytes, cx) {
                let bytes = request_bytes(&request);
                queued_bytes += bytes;
                if !self.is_single_retry(&request) {
                    byte_room = byte_room.saturating_sub(bytes);
                }
                aggregate_batches += usize::from(request.messages.len() > 1);
                if !rate.is_unlimited() {
                    // The publishers share the rate, so each pays for its messages once per publisher.
                    let publishers = self.partitioning.publishers;
                    let bytes: usize = request.messages.iter().map(|message| message.byte_len()).sum();
                    self.rate_limiter.consume(request.messages.len() * publishers, bytes * publishers, rate, cx.now);
                }
                requests.push(request);
            }
        }
        self.health.on_probe_sent(requests.len());
        if share_batches {
            requests = self.batches.merge(requests, capabilities.max_batch, &self.send_window, &mut self.queues);
        }
        for request in &requests {
            let is_retry = self.is_single_retry(request);
            self.send_window.on_sent(request, is_retry, cx.monotonic);
        }
        if !requests.is_empty() {
            cx.push(PublisherEffect::Publish { generation: self.stream.generation(), requests });
        }
        for Lookups { groups, lookups } in searches.into_values() {
            cx.push(PublisherEffect::LookUp { groups, lookups });
        }
        if let Some(seq) = self.queues.take_sent_alone() {
            self.results.add_sent_alone(seq);
            self.flush_results(cx);
        }
    }

    /// Encodes the messages of a request, as far as they fit in `max_bytes`. The first message always fits.
    ///
    /// If the first event can never be sent, it fails here. If a later one cannot, the request ends before it.
    fn build_request(
        &mut self,
        request_id: RequestId,
        max_bytes: usize,
        cx: &mut StepContext<'_>,
    ) -> Option<PublishRequest> {
        let in_flight = self.queues.request(request_id)?;
        let mut messages = Messages::with_capacity(in_flight.rows.len());
        let mut bytes = 0;
        for row in &in_flight.rows {
            let settings = &self.settings;
            let message =
                match message::build_message(&row.event, &settings.source, &settings.template, settings.format) {
                    Ok(message) => message.with_tenant(settings.tenant.as_deref()),
                    Err(error) if messages.is_empty() => {
                        self.queues.truncate_request(request_id, 1);
                        self.fail_head(request_id, &error.to_string(), cx);
                        return None;
                    }
                    Err(_) => break,
                };
            bytes += wire_bytes(&message);
            if bytes > max_bytes && !messages.is_empty() {
                break;
            }
            if row.lookup != LookupState::NotNeeded {
                let lower_bound = self.stream.last_seq();
                let duplicate_window = self.stream.duplicate_window();
                let attempt = FirstAttempt { at: cx.now, lower_bound, duplicate_window };
                let is_settled = matches!(row.lookup, LookupState::SettledOn(_));
                self.attempts.on_resend(row.event.seq, attempt, is_settled, cx.monotonic);
            }
            messages.push(message);
        }
        if messages.len() < in_flight.rows.len() {
            self.queues.truncate_request(request_id, messages.len());
        }
        Some(PublishRequest { request_id, messages })
    }

    /// Fails the only event of a request that was never sent.
    fn fail_head(&mut self, request_id: RequestId, error: &str, cx: &mut StepContext<'_>) {
        let Some(in_flight) = self.queues.finish_request(request_id) else { return };
        let Some(row) = in_flight.rows.first() else { return };
        let seq = row.event.seq;
        let event_id = row.event.event_id.clone();
        cx.emit(TelemetryEvent::EventFailed {
            seq,
            event_id,
            reason: error.to_owned(),
            cause: FailureCause::InvalidEvent,
        });
        let update = RowUpdate::Failed { reason: sanitize_reason(error) };
        cx.emit(TelemetryEvent::ActionChosen { seq, action: NextAction::Record(update.clone()) });
        self.update_head(&in_flight.key, row, update, cx.now);
        self.flush_results(cx);
    }

    /// Returns a lookup for each event of a request.
    fn build_lookups(&mut self, request_id: RequestId, cx: &StepContext<'_>) -> Vec<LookupRequest> {
        let Some(in_flight) = self.queues.request(request_id) else { return Vec::new() };
        let settings = &self.settings;
        let time =
            LookupTime { now: cx.now, monotonic: cx.monotonic, duplicate_window: self.stream.duplicate_window() };
        // The messages of other publishers could delay an event beyond the duplicate window.
        let owns_connection = self.partitioning.publishers == 1 && settings.tenant.is_none();
        let mut lookups = Vec::new();
        for row in &in_flight.rows {
            let InDoubtRow { lower_bound, stream_created, .. } = self.leases.in_doubt_record(row, &self.stream);
            let payload = row.event.payload.clone();
            let subjects = settings.possible_subjects(&row.event);
            let msg_id = message::msg_id_of(&row.event, &settings.source);
            let refill = row.event.refill.clone();
            let mut attempts = self.attempts.begin_lookup(&row.event, time);
            let is_too_late = row.lookup == LookupState::SkippedOn(in_flight.generation);
            attempts.recent.take_if(|_| is_too_late || !owns_connection);
            attempts.is_unsent_refill = row.is_unsent_refill();
            lookups.push(LookupRequest { subjects, msg_id, payload, lower_bound, stream_created, refill, attempts });
        }
        lookups
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_event::jetstream::types::DuplicateStatus;

    #[test]
    fn batch_members_get_their_own_last_sequence() {
        let stored = |stream_seq| PublishResult::Stored { stream_seq, duplicate: DuplicateStatus::New };
        let results = split_batch_result(&[(7, 1), (9, 3), (8, 2)], &stored(106));
        assert_eq!(results, [(7, stored(101)), (9, stored(104)), (8, stored(106))]);
    }

    #[test]
    fn error_of_one_message_does_not_affect_other_members() {
        let rejected = |class| PublishResult::Rejected { class, code: 1, detail: String::new() };
        for result in [
            rejected(ErrorClass::Event),
            rejected(ErrorClass::Other),
            rejected(ErrorClass::Subject),
            PublishResult::Collision { stream_seq: 1, detail: String::new() },
        ] {
            assert_eq!(
                split_batch_result(&[(1, 1), (2, 1)], &result)[1],
                (2, PublishResult::BatchRejected),
                "{result:?}"
            );
        }
        assert_eq!(
            split_batch_result(&[(1, 1), (2, 1)], &rejected(ErrorClass::Outage))[0],
            (1, rejected(ErrorClass::Outage))
        );
    }
}
