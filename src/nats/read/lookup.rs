//! Resolves uncertain publish results by reading the stream.
//!
//! [`compare_stored`] checks which message a duplicate ack refers to. [`look_up`] finds out whether a message whose ack
//! was lost is stored. The `StreamSearch` state machine in `outboxd_event` decides what a lookup reads.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;

use crate::nats::api::{RequestError, StreamInfo};
use crate::nats::read::page::ALL_SUBJECTS;
use crate::nats::read::{CONCURRENCY, ReadContext, StreamEntry, StreamReader, msg_id};
use crate::nats::timers::{INDEX_IDLE_TIMEOUT, LOOKUP_PROGRESS_INTERVAL, LOOKUP_SUBJECTS_TIMEOUT};
use crate::ports::{LookupError, LookupRequest, LookupResponse, LookupResult};
use outboxd_event::jetstream::ack::MessageComparison;
use outboxd_event::jetstream::head::MessageHead;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::jetstream::search::{
    AckedRanges, MessageLocation, SearchIndex, SearchStep, StoredAt, StreamEnd, StreamSearch, is_worth_skipping,
    may_skip_acked,
};
use outboxd_event::{Millis, time};

/// If more messages than this remain to be read, the expected subjects are tried first.
const LONG_SCAN: u64 = 20_000;

/// How many messages are read on each expected subject.
const PER_SUBJECT: usize = 16;

/// Upper bound of the headers that publishing adds to those of an event.
const ADDED_HEADERS: usize = 512;

/// State shared by the lookups in one stream, across connections.
#[derive(Debug)]
pub(in crate::nats) struct LookupState {
    /// The cached index and the time of its last use.
    index: Mutex<Option<(SharedIndex, Instant)>>,
    /// Held while the index is verified or a page is read into it, so that concurrent lookups do not read that twice.
    scan_lock: tokio::sync::Mutex<()>,
    /// The origin of the index's clock.
    origin: Instant,
}

type SharedIndex = Arc<Mutex<SearchIndex>>;

impl Default for LookupState {
    fn default() -> Self {
        Self { index: Mutex::default(), scan_lock: tokio::sync::Mutex::default(), origin: Instant::now() }
    }
}

impl LookupState {
    /// Must be called for each new connection, when the lookups of the previous one have ended.
    pub(in crate::nats) fn hand_on(&self) {
        if let Some((index, _)) = &*self.index.lock() {
            index.lock().hand_on();
        }
    }

    fn now(&self) -> Millis {
        Millis::try_from(self.origin.elapsed().as_millis()).unwrap_or(Millis::MAX)
    }

    /// Returns the highest sequence that a lookup has read.
    fn highest(&self) -> u64 {
        self.index.lock().as_ref().map_or(0, |(index, _)| index.lock().highest())
    }

    /// Returns the cached index if it applies to these requests, or else a new one.
    fn index(&self, created: &str, was_truncated: bool, requests: &[LookupRequest]) -> SharedIndex {
        let mut slot = self.index.lock();
        let cached = slot.take().filter(|_| !was_truncated);
        if let Some((index, _)) = cached.as_ref().filter(|(_, used)| used.elapsed() >= INDEX_IDLE_TIMEOUT) {
            index.lock().hand_on();
        }
        let index = match cached {
            Some((index, _)) if index.lock().applies_to(created, requests) => index,
            Some((index, _)) => Arc::new(Mutex::new(index.lock().successor(created, requests))),
            None => Arc::new(Mutex::new(SearchIndex::new(created, requests))),
        };
        slot.insert((index, Instant::now())).0.clone()
    }

    fn mark_used(&self) {
        if let Some((_, used)) = &mut *self.index.lock() {
            *used = Instant::now();
        }
    }
}

/// A search in progress. If it fails or is dropped with its connection, the index keeps its progress.
struct RunningSearch<'a> {
    search: StreamSearch<'a>,
    index: SharedIndex,
    is_done: bool,
}

impl Drop for RunningSearch<'_> {
    fn drop(&mut self) {
        if !self.is_done {
            self.search.suspend(&mut self.index.lock());
        }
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

/// Looks up messages in the stream. After an error, the next lookup continues where this one stopped.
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
    let lookups = context.lookups.clone();
    // Taken before STREAM.INFO, because a concurrent lookup may read beyond the end that it reports.
    let highest = lookups.highest().max(context.own_acks.read(AckedRanges::highest));
    let asked_at = lookups.now();
    let reader = StreamReader::open(context).await?;
    let created = &reader.info.created;
    let last = reader.info.state.last_seq;
    let was_truncated = last < highest;
    let own_acks = &reader.context.own_acks;
    if was_truncated {
        own_acks.forget();
    }
    let index = lookups.index(created, was_truncated, requests);
    if may_skip_acked(requests) {
        own_acks.catch_up(created, last).await;
    }
    verify(&reader, &index).await?;
    record_end(&mut index.lock(), &reader.info, asked_at);
    let mut search = StreamSearch::new(created, last, requests).started_at(asked_at);
    search.resume(&mut index.lock());
    let mut running = RunningSearch { search, index, is_done: false };
    run(&reader, &mut running.search, &running.index).await?;
    running.is_done = true;
    Ok((created.clone(), running.search.results().to_vec()))
}

/// Checks that an index of an earlier connection still describes the stream.
async fn verify(reader: &StreamReader, index: &Mutex<SearchIndex>) -> Result<(), RequestError> {
    if index.lock().unverified_seq().is_none() {
        return Ok(());
    }
    let _guard = reader.context.lookups.scan_lock.lock().await;
    let Some(seq) = index.lock().unverified_seq() else { return Ok(()) };
    let found = reader.first(seq, ALL_SUBJECTS).await?;
    index.lock().verify(found.map(|entry| stored_at(&entry.message)));
    Ok(())
}

fn stored_at(message: &InboundMessage) -> StoredAt {
    StoredAt { stream_seq: message.stream_seq, nanos: message.stored_at }
}

fn record_end(index: &mut SearchIndex, info: &StreamInfo, asked_at: Millis) {
    if let Some(server_time) = time::parse(&info.ts) {
        index.record_end(StreamEnd { asked_at, last_seq: info.state.last_seq, server_time });
    }
}

async fn run(
    reader: &StreamReader,
    search: &mut StreamSearch<'_>,
    index: &Mutex<SearchIndex>,
) -> Result<(), RequestError> {
    let lookups = &reader.context.lookups;
    // Across a leaf node connection each subject would need a consumer of its own.
    let mut may_try_subjects = !reader.is_limited();
    let mut may_try_skip = true;
    let mut reported_at = Instant::now();
    loop {
        let guard = lookups.scan_lock.lock().await;
        lookups.mark_used();
        let step = reader.context.own_acks.read(|acked| search.step(&index.lock(), acked));
        match step {
            SearchStep::Done => return Ok(()),
            SearchStep::Fetch(locations) => {
                drop(guard);
                fetch(reader, search, locations).await?;
            }
            SearchStep::Scan(gap) if may_try_skip && is_slow(reader, gap.end() - gap.start()) => {
                drop(guard);
                may_try_skip = false;
                try_skip(reader, search).await?;
            }
            SearchStep::Scan(gap) if may_try_subjects && gap.end() - gap.start() > LONG_SCAN => {
                drop(guard);
                may_try_subjects = false;
                // Only a shortcut: it must leave time for the scan, which also finds whatever this misses.
                let _ = tokio::time::timeout(LOOKUP_SUBJECTS_TIMEOUT, try_subjects(reader, search)).await;
            }
            SearchStep::Scan(gap) => {
                let next = scan_page(reader, search, index, gap).await?;
                drop(guard);
                if reported_at.elapsed() >= LOOKUP_PROGRESS_INTERVAL {
                    reported_at = Instant::now();
                    report_progress(reader, index, next).await?;
                }
            }
        }
    }
}

/// Reads the start of the range into the index. Returns the sequence at which to continue.
async fn scan_page(
    reader: &StreamReader,
    search: &mut StreamSearch<'_>,
    index: &Mutex<SearchIndex>,
    gap: RangeInclusive<u64>,
) -> Result<u64, RequestError> {
    let from = *gap.start();
    index.lock().clear_if_full();
    let on_entry = |StreamEntry { message, size, has_payload }| {
        let mut index = index.lock();
        if let Some(id) = msg_id(&message) {
            index.record(id, MessageLocation { stream_seq: message.stream_seq, size });
        }
        // A page arrives in order, and the connection may end before it is complete.
        index.cover_until(from, stored_at(&message));
        if has_payload {
            compare(search, &message);
        }
    };
    let next = reader.page_of_headers(gap, on_entry).await?;
    index.lock().cover(from..next);
    Ok(next)
}

/// Logs the progress, and records where the stream ends, so that a repeat of the lookup need not read further.
async fn report_progress(reader: &StreamReader, index: &Mutex<SearchIndex>, next_seq: u64) -> Result<(), RequestError> {
    let ReadContext { api, lookups, .. } = &*reader.context;
    let last_seq = reader.info.state.last_seq;
    tracing::info!(stream = api.stream, next_seq, last_seq, "searching the stream for events whose acks were lost");
    let asked_at = lookups.now();
    let info = api.stream_info().await?;
    if info.created == reader.info.created {
        record_end(&mut index.lock(), &info, asked_at);
    }
    Ok(())
}

/// Returns whether the link makes a scan of this many sequences slow.
fn is_slow(reader: &StreamReader, sequences: u64) -> bool {
    reader.context.api.reads.is_saturated() && is_worth_skipping(sequences, reader.page_size().messages())
}

/// Ends the search if the server would still deduplicate its messages.
async fn try_skip(reader: &StreamReader, search: &mut StreamSearch<'_>) -> Result<(), RequestError> {
    let window = Duration::from_nanos(u64::try_from(reader.info.config.duplicate_window).unwrap_or(0));
    let Some((skip, server_time)) = search.may_skip(window).zip(time::parse(&reader.info.ts)) else { return Ok(()) };
    let first = reader.first(skip.lower_bound + 1, ALL_SUBJECTS).await?;
    let first_stored_at = first.map_or(server_time, |entry| stored_at(&entry.message).millis());
    search.try_skip(skip, first_stored_at, server_time);
    Ok(())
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
            attempts: Default::default(),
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
