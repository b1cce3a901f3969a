//! Handles the server's replies to publish requests.
//!
//! `outboxd_event` decides what a reply means. This module acts on that decision: it completes the request, reads the
//! stored message for comparison, or schedules a stream check.

use tokio::time::Instant;

use crate::limits;
use crate::nats::api::RequestError;
use crate::nats::publish::pipeline::MAX_FILE_STORE_RECORD;
use crate::nats::publish::session::{PublishSession, TaskResult};
use crate::nats::read::lookup;
use outboxd_event::jetstream::ack::{AckStatus, AckVerification, MessageComparison, PubAck};
use outboxd_event::jetstream::error_codes::{self, ApiError};
use outboxd_event::jetstream::types::{DuplicateStatus, ErrorClass, PublishResult};

/// An ack that cannot be validated until the stream's last sequence is known.
pub(super) struct UnconfirmedAck {
    id: u64,
    seq: u64,
    duplicate: DuplicateStatus,
    /// The latest stream check that had started when the ack arrived. It may predate the stored message.
    last_check: u64,
}

impl PublishSession {
    pub(super) fn on_ack(&mut self, message: &async_nats::Message, now: Instant) {
        let Some(id) = self.pipeline.parse_reply_id(&message.subject) else { return };
        let ack = if message.payload.len() <= limits::ACK_BYTES { PubAck::parse(&message.payload) } else { None };
        let Some(count) = self.pipeline.in_flight_mut(id).map(|request| request.count) else {
            // The request has already completed, so this ack is repeated or late.
            if let Some(ack) = &ack {
                self.detect_remote_copy(ack);
            }
            return;
        };
        if message.status == Some(async_nats::StatusCode::NO_RESPONDERS) {
            let last = self.checks.last();
            self.no_responders.entry(id).or_insert(last);
            self.checks.request();
            // A stream that accepts nothing may be filling from a backup.
            self.read_context.own_acks.forget();
            return;
        }
        let Some(ack) = ack else {
            return self
                .set_timeout_detail(id, "the reply came from a core NATS subscriber, not from JetStream".into());
        };
        match ack.classify(&self.settings.stream.name, count, &self.validator, self.pipeline.sent(), now.into_std()) {
            AckStatus::Stored => self.on_stored(id, ack.seq, DuplicateStatus::New, now),
            AckStatus::NeedsVerification(duplicate) => self.start_comparison(id, ack.seq, duplicate, now),
            AckStatus::Rejected(error, result) => self.on_rejection(id, &error, result),
            AckStatus::Unrelated(detail) => {
                self.set_timeout_detail(id, detail);
                self.detect_remote_copy(&ack);
            }
        }
    }

    /// Detects that a stream of the same name behind a leaf node also stores our events. The next stream check reports
    /// it.
    fn detect_remote_copy(&mut self, ack: &PubAck<'_>) {
        if self.copy_domain.is_none() && ack.is_from_other_domain(&self.settings.stream.name, &self.validator) {
            self.copy_domain = Some(ack.domain.to_string());
            self.checks.request();
        }
    }

    /// Records what arrived instead of a valid ack. The request stays in flight.
    fn set_timeout_detail(&mut self, id: u64, detail: String) {
        if let Some(request) = self.pipeline.in_flight_mut(id) {
            request.timeout_detail = Some(detail);
        }
    }

    fn on_stored(&mut self, id: u64, seq: u64, duplicate: DuplicateStatus, now: Instant) {
        let Some(count) = self.pipeline.in_flight_mut(id).map(|request| request.count) else { return };
        if duplicate == DuplicateStatus::New {
            // The sequences may have started again.
            if self.validator.is_behind(seq) {
                self.checks.request();
            }
            self.validator.stored(count, seq);
            self.read_context.own_acks.record(seq, count);
        }
        if self.upload.is_some_and(|upload| upload.id == id) {
            self.read_context.failed_reads.record_slow_message(seq, now.into_std());
        }
        if self.health.on_stored(now) {
            self.reporter.confirm_recovery();
        }
        self.pipeline.complete(id, PublishResult::Stored { stream_seq: seq, duplicate });
    }

    fn on_rejection(&mut self, id: u64, error: &ApiError, mut result: PublishResult) {
        // The stream may no longer allow atomic batches.
        if result == PublishResult::BatchRejected && error.err_code != error_codes::DUPLICATE_ID_IN_BATCH {
            self.checks.request();
        }
        if let PublishResult::Rejected { class, detail, .. } = &mut result
            && let Some(reason) = self.explain_too_large(id, error)
        {
            *class = ErrorClass::Event;
            *detail = reason;
        }
        let is_outage = matches!(result, PublishResult::Rejected { class: ErrorClass::Outage, .. });
        self.pipeline.complete(id, result);
        if is_outage {
            let name = &self.settings.stream.name;
            let mut reason = format!("stream {name} rejects all messages: {error}");
            if error.is_out_of_storage() {
                self.health.on_rejection(Instant::now());
                reason += &format!(
                    "; make room with a limit such as `nats stream edit {name} --max-age=30d`, or raise the stream's \
                     max_bytes, the account's limit or the server's max_file_store"
                );
            }
            self.set_unusable(reason);
        }
    }

    /// Describes a rejection that was caused by the message size, since the server reports neither the size nor the
    /// limit.
    ///
    /// A message that exceeds the stream's `max_bytes` is rejected with the same error as for a full stream.
    fn explain_too_large(&mut self, id: u64, error: &ApiError) -> Option<String> {
        let (size, count) = self.pipeline.in_flight_mut(id).map(|request| (request.size.payload, request.count))?;
        let limit = self.max_message;
        let code = error.err_code;
        let limit = if code == error_codes::MESSAGE_TOO_LARGE
            || (code == error_codes::STORE_FAILED && count == 1 && size > limit)
        {
            format!("the stream's limit is {limit} bytes (max_msg_size, max_bytes)")
        } else if error.is_too_large_for_store() {
            format!("the limit for file storage is {} MiB, including the subject", MAX_FILE_STORE_RECORD >> 20)
        } else {
            return None;
        };
        Some(format!("too large: {size} bytes including headers; {limit}"))
    }

    /// Starts reading the message at the sequence of a duplicate or implausible ack, to compare it with what was sent.
    fn start_comparison(&mut self, id: u64, seq: u64, duplicate: DuplicateStatus, now: Instant) {
        let Some(request) =
            self.pipeline.in_flight_mut(id).filter(|request| request.comparisons < limits::SUSPICIOUS_ACKS)
        else {
            return;
        };
        request.comparisons += 1;
        request.is_comparing = true;
        let message = request.message.clone();
        if duplicate != DuplicateStatus::New {
            self.health.on_reply(now);
        }
        let context = self.read_context.clone();
        let permits = self.comparison_permits.clone();
        self.tasks.push(Box::pin(async move {
            let _permit = permits.acquire().await;
            let result = lookup::compare_stored(context, seq, &message.head, &message.event).await;
            TaskResult::Compared { id, seq, duplicate, result }
        }));
    }

    pub(super) fn on_compared(
        &mut self,
        id: u64,
        seq: u64,
        status: DuplicateStatus,
        result: Result<MessageComparison, RequestError>,
    ) {
        if let Some(request) = self.pipeline.in_flight_mut(id) {
            request.is_comparing = false;
        }
        match result.map(|compared| compared.verify_ack(seq, status, self.validator.highest_known_seq())) {
            Ok(AckVerification::Stored(duplicate)) => self.on_stored(id, seq, duplicate, Instant::now()),
            Ok(AckVerification::Unconfirmed(duplicate)) => {
                self.unconfirmed_acks.push(UnconfirmedAck { id, seq, duplicate, last_check: self.checks.last() })
            }
            Ok(AckVerification::Collision(detail)) => {
                self.health.on_reply(Instant::now());
                self.pipeline.complete(id, PublishResult::Collision { stream_seq: seq, detail });
            }
            Ok(AckVerification::Unrelated) => {
                self.set_timeout_detail(id, format!("the ack refers to sequence {seq}, which holds another message"))
            }
            Err(error) => {
                self.checks.request();
                self.set_timeout_detail(id, format!("the ack refers to sequence {seq}, which cannot be read: {error}"));
            }
        }
    }

    /// Resolves the acks that arrived before stream check `check` started. That check found the stream ending at
    /// `last_seq`.
    pub(super) fn resolve_unconfirmed_acks(&mut self, check: u64, last_seq: u64) {
        let ready: Vec<UnconfirmedAck> = self.unconfirmed_acks.extract_if(.., |ack| ack.last_check < check).collect();
        for UnconfirmedAck { id, seq, duplicate, .. } in ready {
            if self.validator.confirms(seq, duplicate, last_seq) {
                self.on_stored(id, seq, duplicate, Instant::now());
            } else {
                let note = format!(
                    "the ack refers to sequence {seq}, which is impossible for a stream that ends at {last_seq}"
                );
                self.set_timeout_detail(id, note);
            }
        }
    }

    /// Completes the requests that got a "no responders" status before stream check `check` started.
    pub(super) fn resolve_no_responders(&mut self, check: u64, usable: bool) {
        for (id, _) in self.no_responders.extract_if(|_, before| *before < check) {
            self.pipeline.complete(id, error_codes::no_responders(usable));
        }
        if !self.no_responders.is_empty() {
            self.checks.request();
        }
    }
}
