//! Resolves uncertain publish results by reading the stream.
//!
//! [`compare_stored`] checks which message a duplicate ack refers to. [`look_up`] finds out whether a message whose ack
//! was lost is stored. The `StreamSearch` state machine in `outboxd_event` decides what a lookup reads.

use std::sync::Arc;
use std::time::Instant;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;

use crate::nats::api::RequestError;
use crate::nats::read::{CONCURRENCY, ReadContext, StreamEntry, StreamReader, msg_id};
use crate::nats::timers::{INDEX_IDLE_TIMEOUT, LOOKUP_PROGRESS_INTERVAL, LOOKUP_SUBJECTS_TIMEOUT};
use crate::ports::{LookupError, LookupRequest, LookupResponse, LookupResult};
use outboxd_event::jetstream::ack::MessageComparison;
use outboxd_event::jetstream::head::MessageHead;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::jetstream::search::{MessageLocation, SearchIndex, SearchStep, StreamSearch};

/// If more messages than this remain to be read, the expected subjects are tried first.
const LONG_SCAN: u64 = 20_000;

/// How many messages are read on each expected subject.
const PER_SUBJECT: usize = 16;

/// Upper bound of the headers that publishing adds to those of an event.
const ADDED_HEADERS: usize = 512;

/// State shared by the lookups in one stream on one connection.
#[derive(Debug, Default)]
pub(in crate::nats) struct LookupState {
    /// The cached index and the time of its last use.
    index: Mutex<Option<(Arc<Mutex<SearchIndex>>, Instant)>>,
    /// Held while a page is read into the index, so that concurrent lookups do not read it twice.
    scan_lock: tokio::sync::Mutex<()>,
}

impl LookupState {
    /// Returns the highest sequence that a lookup has read.
    fn highest(&self) -> u64 {
        self.index.lock().as_ref().map_or(0, |(index, _)| index.lock().highest())
    }

    /// Returns the cached index if it is still valid for these requests, or else a new one.
    fn index(&self, created: &str, was_truncated: bool, requests: &[LookupRequest]) -> Arc<Mutex<SearchIndex>> {
        let mut slot = self.index.lock();
        let cached = slot.take().filter(|(_, used)| !was_truncated && used.elapsed() < INDEX_IDLE_TIMEOUT);
        let index = match cached {
            Some((index, _)) if index.lock().applies_to(created, requests) => index,
            Some((index, _)) => Arc::new(Mutex::new(index.lock().successor(created, requests))),
            None => Arc::new(Mutex::new(SearchIndex::new(created, requests))),
        };
        slot.insert((index, Instant::now())).0.clone()
    }
}

/// Compares the message at the sequence of an ack, if there is one, with what was sent.
pub(in crate::nats) async fn compare_stored(
    context: Arc<ReadContext>,
    seq: u64,
    head: &MessageHead,
    event: &[u8],
) -> Result<MessageComparison, RequestError> {
    // An upper bound: a structured CloudEvent repeats its headers in the body.
    let size = event.len() + 2 * head.byte_len() + ADDED_HEADERS;
    let stored = StreamReader::open_cached(context).await?.get(seq, size).await?;
    Ok(MessageComparison::new(stored.as_ref().map(|stored| (msg_id(stored), &*stored.payload)), head.msg_id(), event))
}

/// Looks up messages in the stream. After an error, the next lookup on this connection continues where this one stopped.
///
/// Messages stored after the lookup started are ignored. Any connection that could still deliver one is either closed
/// by then or is this one, whose commands the server processes in order. The duplicate window covers the remaining
/// cases.
pub(in crate::nats) async fn look_up(
    context: Arc<ReadContext>,
    requests: Vec<LookupRequest>,
) -> Result<LookupResponse, LookupError> {
    let stream = context.api.stream.as_str().into();
    let (stream_created, results) = search(context, &requests).await.map_err(|error| LookupError(error.to_string()))?;
    Ok(LookupResponse { stream, stream_created, results })
}

/// Returns the creation time of the stream that was read, and the lookup result for each request, in order.
pub(super) async fn search(
    context: Arc<ReadContext>,
    requests: &[LookupRequest],
) -> Result<(String, Vec<LookupResult>), RequestError> {
    if requests.is_empty() {
        return Ok(Default::default());
    }
    // Taken before STREAM.INFO, because a concurrent lookup may read beyond the end that it reports.
    let highest = context.lookups.highest();
    let reader = StreamReader::open(context).await?;
    let created = &reader.info.created;
    let last = reader.info.state.last_seq;
    let index = reader.context.lookups.index(created, last < highest, requests);
    let mut search = StreamSearch::new(created, last, requests);
    search.resume(&mut index.lock());
    if let Err(error) = run(&reader, &mut search, &index).await {
        search.suspend(&mut index.lock());
        return Err(error);
    }
    Ok((created.clone(), search.into_results()))
}

async fn run(
    reader: &StreamReader,
    search: &mut StreamSearch<'_>,
    index: &Mutex<SearchIndex>,
) -> Result<(), RequestError> {
    // Across a leaf node connection each subject would need a consumer of its own.
    let mut may_try_subjects = !reader.is_limited();
    let mut logged_at = Instant::now();
    loop {
        let guard = reader.context.lookups.scan_lock.lock().await;
        let step = search.step(&index.lock());
        match step {
            SearchStep::Done => return Ok(()),
            SearchStep::Fetch(locations) => {
                drop(guard);
                fetch(reader, search, locations).await?;
            }
            SearchStep::Scan(gap) if may_try_subjects && gap.end() - gap.start() > LONG_SCAN => {
                drop(guard);
                may_try_subjects = false;
                // Only a shortcut: it must leave time for the scan, which also finds whatever this misses.
                let _ = tokio::time::timeout(LOOKUP_SUBJECTS_TIMEOUT, try_subjects(reader, search)).await;
            }
            SearchStep::Scan(gap) => {
                index.lock().clear_if_full();
                let on_entry = |StreamEntry { message, size, has_payload }| {
                    let Some(id) = msg_id(&message) else { return };
                    index.lock().record(id, MessageLocation { stream_seq: message.stream_seq, size });
                    if has_payload {
                        compare(search, &message);
                    }
                };
                let next = reader.page_of_headers(gap.clone(), on_entry).await?;
                index.lock().cover(*gap.start()..next);
                if logged_at.elapsed() >= LOOKUP_PROGRESS_INTERVAL {
                    logged_at = Instant::now();
                    let stream = &reader.context.api.stream;
                    let last_seq = reader.info.state.last_seq;
                    tracing::info!(
                        stream,
                        next_seq = next,
                        last_seq,
                        "searching the stream for events whose acks were lost"
                    );
                }
            }
        }
    }
}

async fn fetch(
    reader: &StreamReader,
    search: &mut StreamSearch<'_>,
    locations: Vec<MessageLocation>,
) -> Result<(), RequestError> {
    let read = |MessageLocation { stream_seq, size }| async move {
        reader.fetch(stream_seq, size).await.map(|message| (stream_seq, message))
    };
    let mut fetched = stream::iter(locations).map(read).buffer_unordered(CONCURRENCY);
    while let Some((stream_seq, message)) = fetched.try_next().await? {
        if let Some(message) = message {
            compare(search, &message);
        }
        search.dismiss(stream_seq);
    }
    Ok(())
}

/// Reads the first few messages on each subject that a requested message was published to.
async fn try_subjects(reader: &StreamReader, search: &mut StreamSearch<'_>) -> Result<(), RequestError> {
    let subjects = search.subjects();
    let search = &Mutex::new(search);
    let follow = |(subject, mut from): (String, u64)| async move {
        for _ in 0..PER_SUBJECT {
            let Some(StreamEntry { message, .. }) = reader.first(from, &subject).await? else { break };
            from = message.stream_seq.saturating_add(1);
            compare(&mut search.lock(), &message);
        }
        Ok(())
    };
    stream::iter(subjects).map(follow).buffer_unordered(CONCURRENCY).try_collect().await
}

fn compare(search: &mut StreamSearch<'_>, message: &InboundMessage) {
    if let Some(id) = msg_id(message) {
        search.compare(message.stream_seq, id, &message.payload);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(source: &str) -> [LookupRequest; 1] {
        [LookupRequest {
            subjects: Vec::new(),
            msg_id: format!("{source}:1"),
            payload: "{}".into(),
            refill: None,
            lower_bound: 0,
            stream_created: "first".into(),
        }]
    }

    #[test]
    fn tenants_share_one_pass_over_the_stream() {
        let state = LookupState::default();
        let index = |created, source| state.index(created, false, &request(source));
        assert!(!index("first", "a").lock().applies_to("first", &request("b")));
        let shared = index("first", "b");
        for source in ["a", "c", "b"] {
            assert!(Arc::ptr_eq(&shared, &index("first", source)), "{source}");
        }
        assert!(!index("second", "a").lock().applies_to("second", &request("b")));
    }
}
