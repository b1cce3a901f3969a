//! Verifies that a stream contains the events that the outbox records as published.
//!
//! Each event is first read at its recorded sequence. One that is not there is searched for in the whole stream before
//! it is reported as missing.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::nats::api::{RequestError, StreamInfo};
use crate::nats::inspector::{Inspector, StreamReadError};
use crate::nats::read::id_index::MessageIdIndex;
use crate::nats::read::lookup;
use crate::nats::read::{CONCURRENCY, StreamEntry, StreamReader, msg_id};
use crate::nats::stream_setup;
use crate::ports::{LookupRequest, LookupResult};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::jetstream::message;
use outboxd_event::jetstream::types::EarlierAttempts;
use outboxd_event::wire::body::contains_payload;
use outboxd_event::{Millis, time};

/// Gaps of up to this many sequences between two events are read through rather than skipped with another request.
const MAX_GAP: u64 = 64;

/// The gap limit if many sources are verified in turn, each of which would read the others' messages again.
const MAX_SHARED_GAP: u64 = 2;

/// The gap limit across a leaf node connection, where requests are more expensive and return only headers.
const MAX_LEAF_GAP: u64 = 1_024;

/// How far the application's clock may lag behind the server's.
const MAX_CLOCK_SKEW: Millis = 60_000;

/// An event that the outbox records as published.
#[derive(Clone, Debug)]
pub(crate) struct PublishedEvent {
    pub stream_seq: u64,
    pub event_id: String,
    /// The subjects that it may be stored on, the currently configured one first.
    pub subjects: Vec<String>,
    pub msg_id: String,
    pub payload: Bytes,
    pub published_at: Option<Millis>,
}

/// The result of verifying one event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum VerifyResult {
    /// The event is stored at its recorded sequence with the same payload.
    Matches,
    /// The event is stored at another sequence.
    Moved(u64),
    /// The stream's retention policy or limits removed the event.
    Expired,
    /// The stored message has a different payload.
    Differs(String),
    /// The event is not in the stream. Holds the evidence.
    Missing(String),
}

/// The index of an event that is not at its recorded sequence, and the reason.
type Misplaced = (usize, String);

/// The result of reading an event's recorded sequence. The error says why the event is not there.
type SequenceCheck = Result<VerifyResult, String>;

/// Compares published events with a stream.
pub(crate) struct StreamVerifier {
    reader: StreamReader,
    /// Present if many sources are verified.
    index: Option<MessageIdIndex>,
}

impl Inspector {
    /// Returns a verifier for a stream, or `None` if the stream does not exist.
    pub(crate) async fn verifier(&self, stream: &str, domain: &str) -> Result<Option<StreamVerifier>, StreamReadError> {
        Ok(self.reader(stream, domain).await?.map(|reader| StreamVerifier { reader, index: None }))
    }
}

impl StreamVerifier {
    /// Prepares for verifying many sources in turn, such that the stream is not read once for each.
    pub(crate) fn for_many_sources(self) -> Self {
        Self { index: Some(MessageIdIndex::default()), ..self }
    }

    /// Returns how long the stream remembers message IDs.
    pub(crate) fn duplicate_window(&self) -> Duration {
        stream_setup::duration_from_nanos(self.reader.info.config.duplicate_window)
    }

    /// Returns one result per event, in the same order.
    ///
    /// # Errors
    /// Fails without partial results if the stream cannot be read.
    pub(crate) async fn verify(&mut self, events: &[PublishedEvent]) -> Result<Vec<VerifyResult>, StreamReadError> {
        self.reader.info = self.reader.context.api.stream_info().await?;
        let mut results: Vec<Option<VerifyResult>> = vec![None; events.len()];
        let mut misplaced = Vec::new();
        for (index, result) in self.check_recorded_sequences(events).await?.into_iter().enumerate() {
            match result {
                Ok(result) => results[index] = Some(result),
                Err(reason) => misplaced.push((index, reason)),
            }
        }
        if !misplaced.is_empty() {
            self.search(events, &misplaced, &mut results).await?;
        }
        let no_result = || VerifyResult::Missing("no result was returned for it".into());
        Ok(results.into_iter().map(|result| result.unwrap_or_else(no_result)).collect())
    }

    /// Compares each event with the message at its recorded sequence.
    async fn check_recorded_sequences(&self, events: &[PublishedEvent]) -> Result<Vec<SequenceCheck>, RequestError> {
        let reader = &self.reader;
        let state = &self.reader.info.state;
        let absent = |event: &PublishedEvent| match event.stream_seq {
            seq if seq > state.last_seq => Err(format!("the stream ends at {}", state.last_seq)),
            seq if seq < state.first_seq => Err(format!("the stream begins at {}", state.first_seq)),
            _ => Err("no message is stored at its sequence".into()),
        };
        let mut checks: Vec<SequenceCheck> = events.iter().map(absent).collect();
        let mut sequences: Vec<(u64, usize)> = events.iter().enumerate().map(|(i, c)| (c.stream_seq, i)).collect();
        sequences.retain(|(seq, _)| (state.first_seq..=state.last_seq).contains(seq));
        sequences.sort_unstable();
        let gap = if self.index.is_some() { MAX_SHARED_GAP } else { MAX_GAP };
        // Across a leaf node connection each range needs a consumer, and the account may allow only a few.
        let (gap, concurrency) = if reader.is_limited() { (MAX_LEAF_GAP, 1) } else { (gap, CONCURRENCY) };
        let ranges = sequences.chunk_by(|a, b| b.0 - a.0 <= gap);
        let mut read =
            stream::iter(ranges).map(|range| check_range(reader, range, events)).buffer_unordered(concurrency);
        while let Some(found) = read.try_next().await? {
            for (index, check) in found {
                checks[index] = check;
            }
        }
        Ok(checks)
    }

    /// Searches for the events that are not at their sequences, and distinguishes lost from expired ones.
    async fn search(
        &mut self,
        events: &[PublishedEvent],
        misplaced: &[Misplaced],
        results: &mut [Option<VerifyResult>],
    ) -> Result<(), StreamReadError> {
        self.reader.info = self.reader.context.api.stream_info().await?;
        let lost: Vec<&Misplaced> = misplaced.iter().filter(|(index, _)| !self.has_expired(&events[*index])).collect();
        if !lost.is_empty()
            && let Some(index) = &mut self.index
        {
            index.update(&self.reader).await?;
        }
        let requests = lost.iter().map(|(index, _)| {
            let event = &events[*index];
            LookupRequest {
                refill: None,
                attempts: EarlierAttempts::default(),
                subjects: event.subjects.clone(),
                msg_id: event.msg_id.clone(),
                payload: event.payload.clone(),
                lower_bound: self.index.as_ref().map_or(0, |index| index.lower_bound(&event.msg_id)),
                stream_created: self.reader.info.created.clone(),
            }
        });
        let requests: Vec<LookupRequest> = requests.collect();
        let (_, lookups) = lookup::search(self.reader.context.clone(), &requests).await?;
        // The results of the lost events are overwritten below.
        for (index, _) in misplaced {
            results[*index] = Some(VerifyResult::Expired);
        }
        for ((index, reason), lookup) in lost.into_iter().zip(lookups) {
            results[*index] = Some(match lookup {
                LookupResult::Stored { stream_seq } => VerifyResult::Moved(stream_seq),
                LookupResult::Collision { detail, .. } => VerifyResult::Differs(detail),
                LookupResult::Missing if self.was_replaced(&events[*index]).await? => VerifyResult::Expired,
                // Only a request with a recent attempt is skipped.
                LookupResult::Missing | LookupResult::Skipped { .. } => VerifyResult::Missing(reason.clone()),
            });
        }
        Ok(())
    }

    /// Returns whether the stream may have removed the event itself, either after an ack (work queue or interest
    /// retention) or because of its limits.
    fn has_expired(&self, event: &PublishedEvent) -> bool {
        let StreamInfo { config, state, .. } = &self.reader.info;
        let limited =
            config.max_age > 0 || config.max_msgs > 0 || config.max_bytes > 0 || config.max_msgs_per_subject > 0;
        let is_queue = config.retention != "limits" && !config.retention.is_empty();
        let may_be_acked = is_queue && event.stream_seq <= state.last_seq;
        let is_over_limit = limited && event.stream_seq < state.first_seq;
        self.existed_at_publish(event) && (may_be_acked || is_over_limit)
    }

    /// Returns whether the stream existed when the event was published. A stream that was created later never had it.
    fn existed_at_publish(&self, event: &PublishedEvent) -> bool {
        match (time::parse(&self.reader.info.created), event.published_at) {
            (Some(created), Some(published)) => created <= published.saturating_add(MAX_CLOCK_SKEW),
            _ => true,
        }
    }

    /// Returns whether a later message on the same subject displaced the event (`max_msgs_per_subject`).
    async fn was_replaced(&self, event: &PublishedEvent) -> Result<bool, RequestError> {
        if self.reader.info.config.max_msgs_per_subject <= 0 || !self.existed_at_publish(event) {
            return Ok(false);
        }
        for subject in &event.subjects {
            if self.reader.first(event.stream_seq.saturating_add(1), subject).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Reads a sorted range of recorded sequences. Returns a result for each event whose sequence holds a message.
async fn check_range(
    reader: &StreamReader,
    range: &[(u64, usize)],
    events: &[PublishedEvent],
) -> Result<Vec<(usize, SequenceCheck)>, RequestError> {
    let mut checks = Vec::new();
    let mut incomplete = Vec::new();
    let (Some(first), Some(last)) = (range.first(), range.last()) else { return Ok(checks) };
    let on_entry = |StreamEntry { message, size, has_payload }| {
        // Several rows can record the same sequence.
        let at = range.partition_point(|(seq, _)| *seq < message.stream_seq);
        for &(seq, index) in range[at..].iter().take_while(|(seq, _)| *seq == message.stream_seq) {
            match compare(&events[index], &message) {
                Ok(_) if !has_payload => incomplete.push((index, seq, size)),
                check => checks.push((index, check)),
            }
        }
    };
    reader.scan(first.0..=last.0, on_entry).await?;
    let fetch = |(index, seq, size)| async move { Ok::<_, RequestError>((index, reader.fetch(seq, size).await?)) };
    let mut fetched = stream::iter(incomplete).map(fetch).buffer_unordered(CONCURRENCY);
    while let Some((index, message)) = fetched.try_next().await? {
        checks.extend(message.map(|message| (index, compare(&events[index], &message))));
    }
    Ok(checks)
}

/// Compares an event with the message at its recorded sequence.
fn compare(event: &PublishedEvent, stored: &InboundMessage) -> SequenceCheck {
    let id = msg_id(stored);
    if !id.is_some_and(|id| message::is_msg_id_of(id, &event.event_id)) {
        return Err(format!("another message is stored at its sequence ({})", id.unwrap_or("without id")));
    }
    if contains_payload(&stored.payload, &event.payload) {
        return Ok(VerifyResult::Matches);
    }
    let theirs = stored.payload.len();
    let ours = event.payload.len();
    Ok(VerifyResult::Differs(format!("the payloads differ ({theirs} bytes in the stream, {ours} in the outbox)")))
}
