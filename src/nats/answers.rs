//! Handles the server's replies to publish requests.
//!
//! `outboxd_core` decides what a reply means. This module acts on that decision: it completes the request, reads the
//! stored message for comparison, or schedules a stream check.

use tokio::time::Instant;

use crate::limits;
use crate::nats::api::ApiFault;
use crate::nats::publish::FILE_STORE_RECORD;
use crate::nats::readback;
use crate::nats::session::{Learned, Session};
use outboxd_core::relay::answers::{Ack, Answer, Compared, Proof};
use outboxd_core::relay::codes::{self, ApiError};
use outboxd_core::relay::decide::{Class, Duplicate, Outcome};

/// An ack that cannot be validated until the stream's last sequence is known.
pub(super) struct OpenAck {
    id: u64,
    seq: u64,
    duplicate: Duplicate,
    /// The latest stream check that had started when the ack arrived. It may predate the stored message.
    look: u64,
}

impl Session {
    pub(super) fn on_ack(&mut self, message: &async_nats::Message, now: Instant) {
        let Some(id) = self.dispatch.id_of(&message.subject) else { return };
        let ack = Ack::parse(&message.payload).filter(|_| message.payload.len() <= limits::ACK);
        let Some(count) = self.dispatch.flight(id).map(|request| request.count) else {
            // The request has already completed, so this ack is repeated or late.
            if let Some(ack) = &ack {
                self.note_copy(ack);
            }
            return;
        };
        if message.status == Some(async_nats::StatusCode::NO_RESPONDERS) {
            let last = self.looks.last();
            self.unheard.entry(id).or_insert(last);
            self.looks.want();
            return;
        }
        let Some(ack) = ack else {
            return self.note(id, "the reply came from a core NATS subscriber, not from JetStream".into());
        };
        match ack.read(&self.settings.stream.name, count, &self.belief, self.dispatch.sent(), now.into_std()) {
            Answer::Stored => self.stored(id, ack.seq, Duplicate::No, now),
            Answer::Compare(duplicate) => self.compare(id, ack.seq, duplicate),
            Answer::Refused(error, result) => self.on_refusal(id, &error, result),
            Answer::NotIt(detail) => {
                self.note(id, detail);
                self.note_copy(&ack);
            }
        }
    }

    /// Detects that a stream of the same name behind a leaf node also stores our events. The next stream check reports
    /// it.
    fn note_copy(&mut self, ack: &Ack<'_>) {
        if self.copied.is_none() && ack.is_copy(&self.settings.stream.name, &self.belief) {
            self.copied = Some(ack.domain.to_string());
            self.looks.want();
        }
    }

    /// Records what arrived instead of a valid ack. The request stays in flight.
    fn note(&mut self, id: u64, detail: String) {
        if let Some(request) = self.dispatch.flight(id) {
            request.note = Some(detail);
        }
    }

    fn stored(&mut self, id: u64, seq: u64, duplicate: Duplicate, now: Instant) {
        let Some(count) = self.dispatch.flight(id).map(|request| request.count) else { return };
        if duplicate == Duplicate::No {
            self.belief.stored(count, seq);
        }
        if self.trial.on_stored(now) {
            self.owner.proven();
        }
        self.dispatch.land(id, Outcome::Stored { stream_seq: seq, duplicate });
    }

    fn on_refusal(&mut self, id: u64, error: &ApiError, mut result: Outcome) {
        // The stream may no longer allow atomic batches.
        if result == Outcome::RunRefused && error.err_code != codes::KNOWN_ID_IN_BATCH {
            self.looks.want();
        }
        if let Outcome::Refused { class, detail, .. } = &mut result
            && let Some(reason) = self.too_large(id, error)
        {
            (*class, *detail) = (Class::Row, reason);
        }
        let is_outage = matches!(result, Outcome::Refused { class: Class::Outage, .. });
        self.dispatch.land(id, result);
        if is_outage {
            if error.is_out_of_room() {
                self.trial.on_refusal(Instant::now());
            }
            self.unusable(format!("stream {} rejects all messages: {error}", self.settings.stream.name));
        }
    }

    /// Describes a rejection that was caused by the message size, since the server reports neither the size nor the
    /// limit.
    ///
    /// A message that exceeds the stream's `max_bytes` is rejected with the same error as for a full stream.
    fn too_large(&mut self, id: u64, error: &ApiError) -> Option<String> {
        let (size, count) = self.dispatch.flight(id).map(|request| (request.size.payload, request.count))?;
        let (limit, code) = (self.max_message, error.err_code);
        let limit = if code == codes::MESSAGE_TOO_LARGE || (code == codes::STORE_FAILED && count == 1 && size > limit) {
            format!("the stream's limit is {limit} bytes (max_msg_size, max_bytes)")
        } else if error.is_too_large_for_store() {
            format!("the limit for file storage is {} MiB, including the subject", FILE_STORE_RECORD >> 20)
        } else {
            return None;
        };
        Some(format!("too large: {size} bytes including headers; {limit}"))
    }

    /// Starts reading the message at the sequence of a duplicate or implausible ack, to compare it with what was sent.
    fn compare(&mut self, id: u64, seq: u64, as_: Duplicate) {
        let Some(request) = self.dispatch.flight(id).filter(|request| request.doubtful < limits::DOUBTFUL_ACKS) else {
            return;
        };
        request.doubtful += 1;
        let (message, context, permits) = (request.kept.clone(), self.read_context.clone(), self.readers.clone());
        self.asked.push(Box::pin(async move {
            let _permit = permits.acquire().await;
            let result = readback::compare_stored(context, seq, &message.head, &message.event).await;
            Learned::Compared { id, seq, as_, result }
        }));
    }

    pub(super) fn on_compared(&mut self, id: u64, seq: u64, as_: Duplicate, result: Result<Compared, ApiFault>) {
        match result.map(|compared| compared.prove(seq, as_, self.belief.known())) {
            Ok(Proof::Stored(duplicate)) => self.stored(id, seq, duplicate, Instant::now()),
            Ok(Proof::Open(duplicate)) => self.open_acks.push(OpenAck { id, seq, duplicate, look: self.looks.last() }),
            Ok(Proof::Collision(detail)) => {
                self.trial.on_answer(Instant::now());
                self.dispatch.land(id, Outcome::Collision { stream_seq: seq, detail });
            }
            Ok(Proof::None) => self.note(id, format!("the ack refers to sequence {seq}, which holds another message")),
            Err(error) => {
                self.looks.want();
                self.note(id, format!("the ack refers to sequence {seq}, which cannot be read: {error}"));
            }
        }
    }

    /// Resolves the acks that arrived before stream check `check` started. That check found the stream ending at
    /// `last_seq`.
    pub(super) fn settle_open_acks(&mut self, check: u64, last_seq: u64) {
        let ready: Vec<OpenAck> = self.open_acks.extract_if(.., |ack| ack.look < check).collect();
        for OpenAck { id, seq, duplicate, .. } in ready {
            if self.belief.confirms(seq, duplicate, last_seq) {
                self.stored(id, seq, duplicate, Instant::now());
            } else {
                let note = format!(
                    "the ack refers to sequence {seq}, which is impossible for a stream that ends at {last_seq}"
                );
                self.note(id, note);
            }
        }
    }

    /// Completes the requests that got a "no responders" status before stream check `check` started.
    pub(super) fn settle_unheard(&mut self, check: u64, usable: bool) {
        for (id, _) in self.unheard.extract_if(|_, before| *before < check) {
            self.dispatch.land(id, codes::no_responders(usable));
        }
        if !self.unheard.is_empty() {
            self.looks.want();
        }
    }
}
