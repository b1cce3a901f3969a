//! What a session does about the answers to its publishes. What they mean is decided by `outboxd_core::relay::answers`,
//! and whose they are in a convoy by `outboxd_core::relay::convoy`.

use std::ops::Range;

use async_nats::StatusCode;
use serde_json::json;
use tokio::time::Instant;

use crate::limits;
use crate::nats::api::{ApiFault, Read};
use crate::nats::publish::{Addressee, Reply};
use crate::nats::readback;
use crate::nats::session::{Learned, Session};
use outboxd_core::relay::answers::{Ack, Answer, Compared, Proof};
use outboxd_core::relay::codes::{self, ApiError};
use outboxd_core::relay::convoy::{Heard, Step, Unclaimed};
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
    pub(super) fn on_ack(&mut self, message: async_nats::Message, now: Instant) {
        let reply = (message.status, message.payload);
        match self.dispatch.addressee(&message.subject) {
            Some(Addressee::Flight(id)) => self.on_reply(id, &reply, now),
            Some(Addressee::Convoy(number)) => self.on_convoy_reply(number, &reply, now),
            None => {}
        }
    }

    fn on_reply(&mut self, id: u64, (status, body): &Reply, now: Instant) {
        let ack = parse(body);
        let Some(count) = self.dispatch.flight(id).map(|flight| flight.count) else {
            // its fate is known: this is a second answer, or one that took too long
            return self.on_stray(ack.as_ref(), now);
        };
        if *status == Some(StatusCode::NO_RESPONDERS) {
            let last = self.looks.last();
            self.unheard.entry(id).or_insert(last);
            self.looks.want();
            return;
        }
        let Some(ack) = ack else {
            self.note(id, "a plain responder on the subject answered, JetStream did not".into());
            return self.on_stray(None, now);
        };
        match self.read(&ack, count, now) {
            Answer::Stored => self.stored(id, ack.seq, Duplicate::No, now),
            Answer::Compare(as_) => self.compare(id, ack.seq, as_),
            Answer::Refused(error, outcome) => self.on_refusal(id, &error, outcome),
            Answer::NotIt(note) => {
                self.note(id, note);
                self.on_stray(Some(&ack), now);
            }
        }
    }

    fn on_convoy_reply(&mut self, number: u64, reply: &Reply, now: Instant) {
        let heard = match parse(&reply.1) {
            _ if reply.0 == Some(StatusCode::NO_RESPONDERS) => Heard::Refused(reply.clone()),
            None => return self.on_stray(None, now),
            Some(ack) => match self.read(&ack, 1, now) {
                Answer::Stored => {
                    // the line lives, although no flight ends yet
                    self.trial.on_answer(now);
                    Heard::Stored(ack.seq)
                }
                Answer::Compare(as_) => Heard::Doubtful(ack.seq, as_),
                Answer::Refused(..) => Heard::Refused(reply.clone()),
                Answer::NotIt(_) => return self.on_stray(Some(&ack), now),
            },
        };
        let steps = self.dispatch.convoys.hear(number, heard, now.into_std());
        self.follow(steps, now);
    }

    fn read(&self, ack: &Ack<'_>, count: usize, now: Instant) -> Answer {
        ack.read(&self.settings.stream.name, count, &self.belief, self.dispatch.sent(), now.into_std())
    }

    /// Does what follows from the answers to a convoy.
    pub(super) fn follow(&mut self, steps: impl IntoIterator<Item = Step<Reply>>, now: Instant) {
        for step in steps {
            match step {
                Step::Stored { id, seq } => self.stored(id, seq, Duplicate::No, now),
                Step::Refused { ids, refusal } => ids.for_each(|id| self.on_reply(id, &refusal, now)),
                Step::Identify(ack) => self.read_back(ack.seq, |read| Learned::Identified(ack, read)),
            }
        }
    }

    pub(super) fn on_identified(&mut self, ack: Unclaimed, read: Result<Option<Read>, ApiFault>) {
        let Unclaimed { convoy, ids, seq, as_ } = ack;
        let read = match read {
            Ok(read) => read,
            Err(fault) => return self.on_unreadable(ids, seq, &fault),
        };
        let Some((id, kept)) = read.as_ref().and_then(|read| self.dispatch.find(ids, read.msg_id.as_deref()?)) else {
            return;
        };
        self.on_compared(id, seq, as_, Ok(readback::compare(read.as_ref(), kept)));
        if self.dispatch.flight(id).is_none() {
            let step = self.dispatch.convoys.identified(convoy);
            self.follow(step, Instant::now());
        }
    }

    /// An answer that counts for no flight.
    fn on_stray(&mut self, ack: Option<&Ack<'_>>, now: Instant) {
        self.dispatch.convoys.note_trouble(now.into_std());
        if let Some(ack) = ack {
            self.note_copy(ack);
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
        // the acks of a convoy may have to be read back
        if self.shape.keeps {
            self.dispatch.convoys.note_ack(now.into_std());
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
        if let Outcome::Refused { class, code, detail } = &mut outcome
            && let Some(why) = self.too_large(id, *code)
        {
            (*class, *detail) = (Class::Row, why);
        }
        let is_outage = matches!(outcome, Outcome::Refused { class: Class::Outage, .. });
        self.dispatch.land(id, outcome);
        if is_outage {
            if error.err_code == codes::STORE_FAILED {
                self.trial.on_refusal(Instant::now());
            }
            self.unusable(format!("stream {} refuses everything: {error}", self.settings.stream.name));
        }
    }

    /// The server says neither how large the message is nor how large it may be. One that is larger than the whole stream may
    /// be is refused as if the stream were full.
    fn too_large(&mut self, id: u64, code: u32) -> Option<String> {
        let (size, count) = self.dispatch.flight(id).map(|flight| (flight.kept.size, flight.count))?;
        let limit = self.max_message;
        let is_too_large =
            code == codes::MESSAGE_TOO_LARGE || (code == codes::STORE_FAILED && count == 1 && size > limit);
        is_too_large.then(|| {
            format!(
                "too large: {size} bytes and its headers, and the stream takes {limit} bytes (max_msg_size, max_bytes)"
            )
        })
    }

    /// Reads back what stands at the sequence of an ack that is a duplicate's, or that does not fit.
    fn compare(&mut self, id: u64, seq: u64, as_: Duplicate) {
        let Some(flight) = self.dispatch.flight(id).filter(|flight| flight.doubtful < limits::DOUBTFUL_ACKS) else {
            return;
        };
        flight.doubtful += 1;
        let kept = flight.kept.clone();
        self.dispatch.convoys.note_trouble(Instant::now().into_std());
        self.read_back(seq, move |read| {
            let result = read.map(|read| readback::compare(read.as_ref(), &kept));
            Learned::Compared { id, seq, as_, result }
        });
    }

    /// Asks the leader for the message at this sequence.
    fn read_back(&mut self, seq: u64, learn: impl FnOnce(Result<Option<Read>, ApiFault>) -> Learned + Send + 'static) {
        let (api, readers) = (self.api.clone(), self.readers.clone());
        self.asked.push(Box::pin(async move {
            let _permit = readers.acquire().await;
            learn(api.message(json!({ "seq": seq })).await)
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
            Err(fault) => self.on_unreadable(id..id + 1, seq, &fault),
        }
    }

    /// The ack for one of these flights cannot be checked; they go on waiting.
    fn on_unreadable(&mut self, ids: Range<u64>, seq: u64, fault: &ApiFault) {
        self.looks.want();
        ids.for_each(|id| self.note(id, format!("an ack named sequence {seq}, which cannot be read: {fault}")));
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

/// `None` where it was not JetStream that answered.
fn parse(body: &[u8]) -> Option<Ack<'_>> {
    Ack::parse(body).filter(|_| body.len() <= limits::ACK)
}
