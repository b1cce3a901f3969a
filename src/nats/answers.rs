//! What a session does about the answers to its publishes. What they mean is decided by `outboxd_core::relay::answers`.

use tokio::time::Instant;

use crate::limits;
use crate::nats::api::ApiFault;
use crate::nats::publish::FILE_STORE_RECORD;
use crate::nats::readback;
use crate::nats::session::{Learned, Session};
use outboxd_core::relay::answers::{Ack, Answer, Compared, Proof};
use outboxd_core::relay::codes::{self, ApiError};
use outboxd_core::relay::decide::{Class, Duplicate, Outcome};

/// An ack that cannot be believed before the stream's last sequence is known.
pub(super) struct OpenAck {
    id: u64,
    seq: u64,
    duplicate: Duplicate,
    /// Number of the last look that had begun: it may have seen the stream before this message was stored.
    look: u64,
}

impl Session {
    pub(super) fn on_ack(&mut self, message: &async_nats::Message, now: Instant) {
        let Some(id) = self.dispatch.id_of(&message.subject) else { return };
        let ack = Ack::parse(&message.payload).filter(|_| message.payload.len() <= limits::ACK);
        let Some(count) = self.dispatch.flight(id).map(|flight| flight.count) else {
            // its fate is known: this is a second ack, or one that took too long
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
            return self.note(id, "a plain responder on the subject answered, JetStream did not".into());
        };
        match ack.read(&self.settings.stream.name, count, &self.belief, self.dispatch.sent(), now.into_std()) {
            Answer::Stored => self.stored(id, ack.seq, Duplicate::No, now),
            Answer::Compare(as_) => self.compare(id, ack.seq, as_),
            Answer::Refused(error, outcome) => self.on_refusal(id, &error, outcome),
            Answer::NotIt(note) => {
                self.note(id, note);
                self.note_copy(&ack);
            }
        }
    }

    /// A stream of the same name behind a leaf node stores what we publish: it is told with the next look at ours.
    fn note_copy(&mut self, ack: &Ack<'_>) {
        if self.copied.is_none() && ack.is_copy(&self.settings.stream.name, &self.belief) {
            self.copied = Some(ack.domain.to_string());
            self.looks.want();
        }
    }

    /// Remembers what was seen instead of an ack; the flight goes on waiting.
    fn note(&mut self, id: u64, note: String) {
        if let Some(flight) = self.dispatch.flight(id) {
            flight.note = Some(note);
        }
    }

    fn stored(&mut self, id: u64, seq: u64, duplicate: Duplicate, now: Instant) {
        let Some(count) = self.dispatch.flight(id).map(|flight| flight.count) else { return };
        if duplicate == Duplicate::No {
            self.belief.stored(count, seq);
        }
        if self.trial.on_stored(now) {
            self.owner.proven();
        }
        self.dispatch.land(id, Outcome::Stored { stream_seq: seq, duplicate });
    }

    fn on_refusal(&mut self, id: u64, error: &ApiError, mut outcome: Outcome) {
        // perhaps the stream takes no batches any more
        if outcome == Outcome::RunRefused && error.err_code != codes::KNOWN_ID_IN_BATCH {
            self.looks.want();
        }
        if let Outcome::Refused { class, detail, .. } = &mut outcome
            && let Some(why) = self.too_large(id, error)
        {
            (*class, *detail) = (Class::Row, why);
        }
        let is_outage = matches!(outcome, Outcome::Refused { class: Class::Outage, .. });
        self.dispatch.land(id, outcome);
        if is_outage {
            if error.is_out_of_room() {
                self.trial.on_refusal(Instant::now());
            }
            self.unusable(format!("stream {} refuses everything: {error}", self.settings.stream.name));
        }
    }

    /// The server says neither how large the message is nor how large it may be. One that is larger than the whole stream may
    /// be is refused as if the stream were full.
    fn too_large(&mut self, id: u64, error: &ApiError) -> Option<String> {
        let (size, count) = self.dispatch.flight(id).map(|flight| (flight.size.payload, flight.count))?;
        let (limit, code) = (self.max_message, error.err_code);
        let limit = if code == codes::MESSAGE_TOO_LARGE || (code == codes::STORE_FAILED && count == 1 && size > limit) {
            format!("the stream takes {limit} bytes (max_msg_size, max_bytes)")
        } else if error.is_too_large_for_store() {
            format!("a stream with file storage takes {} MiB, subject included", FILE_STORE_RECORD >> 20)
        } else {
            return None;
        };
        Some(format!("too large: {size} bytes with its headers, and {limit}"))
    }

    /// Reads back what stands at the sequence of an ack that is a duplicate's, or that does not fit.
    fn compare(&mut self, id: u64, seq: u64, as_: Duplicate) {
        let Some(flight) = self.dispatch.flight(id).filter(|flight| flight.doubtful < limits::DOUBTFUL_ACKS) else {
            return;
        };
        flight.doubtful += 1;
        let (kept, api, readers) = (flight.kept.clone(), self.api.clone(), self.readers.clone());
        let nats = self.settings.nats.clone();
        self.asked.push(Box::pin(async move {
            let _permit = readers.acquire().await;
            let result = readback::compare_stored(api, nats, seq, &kept).await;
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
            Ok(Proof::None) => self.note(id, format!("an ack named sequence {seq}, which holds another message")),
            Err(fault) => {
                self.looks.want();
                self.note(id, format!("an ack named sequence {seq}, which cannot be read: {fault}"));
            }
        }
    }

    /// Decides the acks that are older than look number `look`, which saw the stream end at `last_seq`.
    pub(super) fn settle_open_acks(&mut self, look: u64, last_seq: u64) {
        let ripe: Vec<OpenAck> = self.open_acks.extract_if(.., |ack| ack.look < look).collect();
        for OpenAck { id, seq, duplicate, .. } in ripe {
            if self.belief.confirms(seq, duplicate, last_seq) {
                self.stored(id, seq, duplicate, Instant::now());
            } else {
                let note = format!("an ack named sequence {seq}, which the stream (last {last_seq}) cannot have given");
                self.note(id, note);
            }
        }
    }

    /// Decides the flights to which nobody listened, where look number `look` began after that.
    pub(super) fn settle_unheard(&mut self, look: u64, usable: bool) {
        for (id, _) in self.unheard.extract_if(|_, before| *before < look) {
            self.dispatch.land(id, codes::no_responders(usable));
        }
        if !self.unheard.is_empty() {
            self.looks.want();
        }
    }
}
