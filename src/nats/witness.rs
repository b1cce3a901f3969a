//! Checks whether a stream holds what the outbox says it holds.
//!
//! Each event is first read at its recorded sequence. One that is not there is searched for in the whole stream before it
//! is reported as missing.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::nats::api::{ApiFault, StreamInfo};
use crate::nats::inspect::{Inspector, NotRead};
use crate::nats::reader::{Entry, Reader, msg_id};
use crate::nats::{readback, topology};
use crate::ports::{Sought, Whereabouts};
use outboxd_core::event::Millis;
use outboxd_core::inbox::identity::Inbound;
use outboxd_core::{message, time};

/// Sequences of others between two of ours that are read along rather than skipped by another request.
const GAP: u64 = 64;

/// The same across a leaf node connection, where a request costs more and returns only headers.
const LEAF_GAP: u64 = 1_024;

/// A clock of the application may be this much behind the server's.
const SKEW: Millis = 60_000;

/// What a row of the outbox says of the stream.
#[derive(Clone, Debug)]
pub struct Claim {
    pub stream_seq: u64,
    pub event_id: String,
    /// Where it may stand, today's subject first, and under which message id.
    pub subjects: Vec<String>,
    pub msg_id: String,
    pub payload: Bytes,
    pub published_at: Option<Millis>,
}

/// What the stream says of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Held {
    /// It stands at its sequence, byte for byte.
    Same,
    /// It stands at another sequence.
    Moved(u64),
    /// The stream's own limits removed it.
    Expired,
    /// The message of this event has another payload.
    Differs(String),
    /// It is not in the stream; why that is known.
    Missing(String),
}

/// A claim by its place, and why it does not stand at its sequence.
type Gone = (usize, String);

/// The result of reading a claim's sequence, or why its event is not there.
type Verdict = Result<Held, String>;

/// A stream that is asked about messages.
pub struct Witness {
    reader: Reader,
}

impl Inspector {
    /// A witness of a stream; `None` where there is no such stream.
    pub async fn witness(&self, stream: &str, domain: &str) -> Result<Option<Witness>, NotRead> {
        Ok(self.reader(stream, domain).await?.map(|reader| Witness { reader }))
    }
}

impl Witness {
    /// For how long the stream remembers message ids.
    pub fn duplicate_window(&self) -> Duration {
        topology::duration(self.reader.info.config.duplicate_window)
    }

    /// Compares rows with the stream; one answer a claim, in the same order.
    ///
    /// # Errors
    /// The stream cannot be read now: nothing is known.
    pub async fn compare(&mut self, claims: &[Claim]) -> Result<Vec<Held>, NotRead> {
        self.reader.info = self.reader.api.info().await?;
        let mut answers: Vec<Option<Held>> = vec![None; claims.len()];
        let mut gone = Vec::new();
        for (index, answer) in self.read_claimed(claims).await?.into_iter().enumerate() {
            match answer {
                Ok(held) => answers[index] = Some(held),
                Err(why) => gone.push((index, why)),
            }
        }
        if !gone.is_empty() {
            self.search(claims, &gone, &mut answers).await?;
        }
        let unanswered = || Held::Missing("nothing answered for it".into());
        Ok(answers.into_iter().map(|answer| answer.unwrap_or_else(unanswered)).collect())
    }

    /// Compares each claim with the message at its sequence.
    async fn read_claimed(&self, claims: &[Claim]) -> Result<Vec<Verdict>, ApiFault> {
        let (reader, state) = (&self.reader, &self.reader.info.state);
        let absent = |claim: &Claim| match claim.stream_seq {
            seq if seq > state.last_seq => Err(format!("the stream ends at {}", state.last_seq)),
            seq if seq < state.first_seq => Err(format!("the stream begins at {}", state.first_seq)),
            _ => Err("nothing stands at its sequence".into()),
        };
        let mut verdicts: Vec<Verdict> = claims.iter().map(absent).collect();
        let mut wanted: Vec<(u64, usize)> = claims.iter().enumerate().map(|(i, c)| (c.stream_seq, i)).collect();
        wanted.retain(|(seq, _)| (state.first_seq..=state.last_seq).contains(seq));
        wanted.sort_unstable();
        // Across a leaf node connection each run takes a consumer, and an account may allow few.
        let (gap, width) = if reader.is_limited() { (LEAF_GAP, 1) } else { (GAP, reader.width()) };
        let runs = wanted.chunk_by(|a, b| b.0 - a.0 <= gap);
        let mut read = stream::iter(runs).map(|run| read_run(reader, run, claims)).buffer_unordered(width);
        while let Some(found) = read.try_next().await? {
            found.into_iter().for_each(|(index, verdict)| verdicts[index] = verdict);
        }
        Ok(verdicts)
    }

    /// Searches for the events that are not at their sequences, and tells lost from expired.
    async fn search(&mut self, claims: &[Claim], gone: &[Gone], answers: &mut [Option<Held>]) -> Result<(), NotRead> {
        self.reader.info = self.reader.api.info().await?;
        let lost: Vec<&Gone> = gone.iter().filter(|(index, _)| !self.has_expired(&claims[*index])).collect();
        let sought = lost.iter().map(|(index, _)| {
            let claim = &claims[*index];
            Sought {
                subjects: claim.subjects.clone(),
                msg_id: claim.msg_id.clone(),
                event: claim.payload.clone(),
                floor: 0,
                stream_created: String::new(),
            }
        });
        let sought: Vec<Sought> = sought.collect();
        let places = readback::search(self.reader.api.clone(), self.reader.nats.clone(), &sought, None).await?;
        // all but the lost ones, whose answers follow
        for (index, _) in gone {
            answers[*index] = Some(Held::Expired);
        }
        for ((index, why), place) in lost.into_iter().zip(places) {
            answers[*index] = Some(match place {
                Whereabouts::Stored { stream_seq } => Held::Moved(stream_seq),
                Whereabouts::Differs { detail, .. } => Held::Differs(detail),
                Whereabouts::Missing if self.was_replaced(&claims[*index]).await? => Held::Expired,
                Whereabouts::Missing => Held::Missing(why.clone()),
            });
        }
        Ok(())
    }

    /// Whether the stream may have removed this one by itself: a queue removes what was acked, a stream with limits its
    /// oldest messages.
    fn has_expired(&self, claim: &Claim) -> bool {
        let StreamInfo { config, state, .. } = &self.reader.info;
        let limited =
            config.max_age > 0 || config.max_msgs > 0 || config.max_bytes > 0 || config.max_msgs_per_subject > 0;
        let is_queue = config.retention != "limits" && !config.retention.is_empty();
        let may_be_acked = is_queue && claim.stream_seq <= state.last_seq;
        let is_over_limit = limited && claim.stream_seq < state.first_seq;
        self.took(claim) && (may_be_acked || is_over_limit)
    }

    /// Whether the stream existed when the event was published: one that was made later never had it.
    fn took(&self, claim: &Claim) -> bool {
        match (time::parse(&self.reader.info.created), claim.published_at) {
            (Some(created), Some(published)) => created <= published.saturating_add(SKEW),
            _ => true,
        }
    }

    /// Whether a later message of its subject pushed it out (`max_msgs_per_subject`).
    async fn was_replaced(&self, claim: &Claim) -> Result<bool, ApiFault> {
        if self.reader.info.config.max_msgs_per_subject <= 0 || !self.took(claim) {
            return Ok(false);
        }
        for subject in &claim.subjects {
            if self.reader.first(claim.stream_seq.saturating_add(1), subject).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Reads a sorted run of claimed sequences. Returns a verdict for each claim whose sequence holds a message.
async fn read_run(reader: &Reader, run: &[(u64, usize)], claims: &[Claim]) -> Result<Vec<(usize, Verdict)>, ApiFault> {
    let (mut verdicts, mut incomplete) = (Vec::new(), Vec::new());
    let (Some(first), Some(last)) = (run.first(), run.last()) else { return Ok(verdicts) };
    let each = |Entry { message, size, has_payload }| {
        // more than one row can name a sequence
        let at = run.partition_point(|(seq, _)| *seq < message.stream_seq);
        for &(seq, index) in run[at..].iter().take_while(|(seq, _)| *seq == message.stream_seq) {
            match judge(&claims[index], &message) {
                Ok(_) if !has_payload => incomplete.push((index, seq, size)),
                verdict => verdicts.push((index, verdict)),
            }
        }
    };
    reader.scan(first.0..=last.0, each).await?;
    let fetch = |(index, seq, size)| async move { Ok::<_, ApiFault>((index, reader.fetch(seq, size).await?)) };
    let mut fetched = stream::iter(incomplete).map(fetch).buffer_unordered(reader.width());
    while let Some((index, message)) = fetched.try_next().await? {
        verdicts.extend(message.map(|message| (index, judge(&claims[index], &message))));
    }
    Ok(verdicts)
}

/// Compares a claim with the message at its sequence.
fn judge(claim: &Claim, stored: &Inbound) -> Verdict {
    let id = msg_id(stored);
    if !id.is_some_and(|id| message::names_event(id, &claim.event_id)) {
        return Err(format!("another message stands at its sequence ({})", id.unwrap_or("without id")));
    }
    if message::carries(&stored.payload, &claim.payload) {
        return Ok(Held::Same);
    }
    let (theirs, ours) = (stored.payload.len(), claim.payload.len());
    Ok(Held::Differs(format!("its payload has {theirs} bytes in the stream and {ours} in the outbox, and they differ")))
}
