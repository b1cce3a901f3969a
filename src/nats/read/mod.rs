//! Reads stored messages from a stream, for lookups, restores, verification and the inbox.
//!
//! A [`StreamReader`] never skips a message or returns one from another stream. It chooses between three methods:
//!
//! - `STREAM.MSG.GET` is the default, and confirms the end of the stream. It returns one message per request, in
//!   base64.
//! - `DIRECT.GET` ([`direct`]) is used for long ranges, and instead of a consumer. It needs `allow_direct`, and mirrors
//!   respond to it too.
//! - A temporary [`consumer`] is used across a leaf node connection ([`route`]), and for long ranges without batched
//!   gets. It needs more permissions.
//!
//! Only the stream's leader responds to `STREAM.MSG.GET`, so only that method can prove that there are no more
//! messages.

mod attempts;
mod connection;
mod consumer;
mod direct;
mod failed_reads;
mod history;
mod id_index;
pub(crate) mod lookup;
pub(crate) mod lost_acks;
mod lost_responses;
mod own_acks;
mod page;
pub(crate) mod reverse_scan;
mod route;
pub(crate) mod verify;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;

use crate::config::Nats;
use crate::nats::api::{Api, Level, Recovery, RequestError, StreamInfo, recovery};
use crate::nats::inspector::{Inspector, StreamReadError};
use crate::nats::read::lookup::LookupState;
use crate::nats::timers::{INFO_CACHE_TTL, REPLICA_RETRY_DELAY};
use connection::{ReadConnection, SharedConnection};
use consumer::{Content, TemporaryConsumer};
pub(super) use failed_reads::FailedReads;
use failed_reads::ReadTarget;
use history::ReadHistory;
use outboxd_event::jetstream::inbound::InboundMessage;
use own_acks::OwnAcks;
use page::{ALL_SUBJECTS, PageRead, PageSize};
pub(super) use page::{StreamEntry, msg_id};
use route::ReadRoute;

/// Ranges up to this length are not worth a second connection.
const SHORT_RANGE: usize = 64;

/// Ranges above this length are worth a consumer if batched gets are unavailable.
const LONG_RANGE: usize = 2_048;

/// The most reads that one caller runs at a time. The connection's window admits fewer on a slow link.
pub(super) const CONCURRENCY: usize = 64;

/// The most messages in a page that is read from the leader, and from a consumer.
const LEADER_PAGE: usize = 256;
const CONSUMER_PAGE: usize = 4_096;

/// The most bytes in a page.
const MAX_PAGE_BYTES: usize = 8 << 20;

/// A message is slow to read if it exceeds what the link carries in this many windows.
const SLOW_WINDOWS: usize = 4;

/// About what the protocol adds to a stored message, and what a consumer delivers of a message without its payload.
const RESPONSE_OVERHEAD: usize = 200;
const HEADERS_SIZE: usize = 600;

/// How many direct gets are tried before asking the leader. If there is a mirror, it responds to about half of them.
const DIRECT_ATTEMPTS: usize = 4;

/// Multiplies the number of attempts for a message that is expected to exist.
const EXPECTED_MESSAGE_FACTOR: usize = 4;

/// State shared by the readers of one stream on one connection.
pub(super) struct ReadContext {
    pub(super) api: Api,
    /// The settings for opening a second connection.
    pub(super) nats: Nats,
    lookups: Arc<LookupState>,
    pub(super) own_acks: OwnAcks,
    recent_ids: lost_acks::RecentIds,
    pool: SharedConnection,
    /// Held while a large message is read on a connection of its own.
    slow_read: tokio::sync::Mutex<()>,
    history: Mutex<ReadHistory>,
    pub(super) failed_reads: FailedReads,
    info: tokio::sync::Mutex<Option<(Instant, StreamInfo)>>,
}

impl ReadContext {
    pub(super) fn new(api: Api, nats: Nats) -> Arc<Self> {
        Self::succeeding(api, nats, FailedReads::default(), Arc::default())
    }

    /// Creates the context of a connection that replaces others, with their failed reads and their lookups.
    pub(super) fn succeeding(api: Api, nats: Nats, failed_reads: FailedReads, lookups: Arc<LookupState>) -> Arc<Self> {
        let (own_acks, recent_ids, pool, slow_read, history, info) = Default::default();
        Arc::new(Self { api, nats, lookups, own_acks, recent_ids, pool, slow_read, history, failed_reads, info })
    }
}

impl Inspector {
    /// Returns a reader for a stream, or `None` if the stream does not exist.
    pub(super) async fn reader(&self, stream: &str, domain: &str) -> Result<Option<StreamReader>, StreamReadError> {
        let api = self.api_of(domain, stream);
        let info = api
            .find_stream()
            .await
            .map_err(|error| StreamReadError::new(&error, format!("stream {stream}: {error}")))?;
        Ok(info.map(|info| StreamReader::new(ReadContext::new(api, self.nats.clone()), info)))
    }
}

/// Reads a stream, based on one snapshot of its `STREAM.INFO`.
pub(super) struct StreamReader {
    pub(super) context: Arc<ReadContext>,
    pub(super) info: StreamInfo,
    route: ReadRoute,
    connection: ReadConnection,
    /// Direct gets do not work, for instance for lack of permission.
    direct_failed: AtomicBool,
    /// What a temporary consumer delivers for a page.
    content: Content,
}

/// A read method that any replica can serve.
#[derive(Clone, Copy)]
enum ReplicaRead {
    Consumer(Content),
    Direct,
}

impl StreamReader {
    pub(super) fn new(context: Arc<ReadContext>, info: StreamInfo) -> Self {
        let route = ReadRoute::new(&info, &context.api.client.server_info());
        let (connection, direct_failed) = Default::default();
        Self { context, info, route, connection, direct_failed, content: Content::Headers }
    }

    /// Returns a reader whose entries all have their payloads.
    pub(super) fn with_payloads(self) -> Self {
        Self { content: Content::Full, ..self }
    }

    /// Opens a reader with a fresh `STREAM.INFO`.
    pub(super) async fn open(context: Arc<ReadContext>) -> Result<Self, RequestError> {
        let info = context.api.stream_info().await?;
        Ok(Self::new(context, info))
    }

    /// Opens a reader whose `info` may be a few seconds old, for callers that read a single message.
    pub(super) async fn open_cached(context: Arc<ReadContext>) -> Result<Self, RequestError> {
        let mut cached = context.info.lock().await;
        let info = match cached.as_ref().filter(|(at, _)| at.elapsed() < INFO_CACHE_TTL) {
            Some((_, info)) => info.clone(),
            None => cached.insert((Instant::now(), context.api.stream_info().await?)).1.clone(),
        };
        drop(cached);
        Ok(Self::new(context, info))
    }

    /// Returns whether large responses may have to cross a leaf node connection. Each page then costs several round
    /// trips.
    pub(super) fn is_limited(&self) -> bool {
        self.route.is_limited()
    }

    /// Returns how much the next read should request.
    fn page_size(&self) -> PageSize {
        let stored = self.info.state.mean_message_size().max(self.history().largest_message);
        let bytes = self.context.api.reads.bytes().min(MAX_PAGE_BYTES);
        PageSize { bytes, message: stored.min(MAX_PAGE_BYTES) + RESPONSE_OVERHEAD }
    }

    /// Passes every message in the range to `each`, once and in any order.
    pub(super) async fn scan(
        &self,
        range: RangeInclusive<u64>,
        mut each: impl FnMut(StreamEntry) + Send,
    ) -> Result<(), RequestError> {
        let (mut next, last) = range.into_inner();
        while next <= last {
            next = self.page(next..=last, &mut each).await?;
        }
        Ok(())
    }

    /// Passes every message whose subject matches `filter` to `each`, at least once and in any order.
    pub(super) async fn scan_subjects(
        &self,
        filter: &str,
        mut each: impl FnMut(StreamEntry) + Send,
    ) -> Result<(), RequestError> {
        let next = self.info.state.first_seq.max(1);
        let last = self.info.state.last_seq;
        // The limit keeps a filter with few messages from getting a consumer.
        let mut page = PageRead { next, last, filter, limit: LONG_RANGE, on_entry: &mut each };
        while page.next <= last {
            if page.limit == 0 {
                page.limit = usize::MAX;
            }
            self.read(&mut page).await?;
        }
        Ok(())
    }

    /// Like [`Self::scan`], but reads only the start of the range. Returns the sequence at which to continue.
    pub(super) async fn page(
        &self,
        range: RangeInclusive<u64>,
        mut each: impl FnMut(StreamEntry) + Send,
    ) -> Result<u64, RequestError> {
        let (from, last) = range.into_inner();
        let next = from.max(self.info.state.first_seq).max(1);
        if next > last {
            return Ok(last.saturating_add(1));
        }
        let mut page = PageRead { next, last, filter: ALL_SUBJECTS, limit: usize::MAX, on_entry: &mut each };
        self.read(&mut page).await?;
        Ok(page.next)
    }

    /// Like [`Self::page`], for a caller that needs few of the payloads. They are left out if that spares a slow link.
    pub(super) async fn page_of_headers(
        &self,
        range: RangeInclusive<u64>,
        mut each: impl FnMut(StreamEntry) + Send,
    ) -> Result<u64, RequestError> {
        let size = self.page_size();
        let next = (*range.start()).max(self.info.state.first_seq).max(1);
        let last = *range.end();
        let mut page = PageRead { next, last, filter: ALL_SUBJECTS, limit: usize::MAX, on_entry: &mut each };
        // A consumer costs two more round trips per page.
        let pays_off = size.message > 3 * HEADERS_SIZE && page.remaining() > 2 * size.messages();
        if pays_off && self.context.api.reads.is_saturated() && self.read_without_payloads(&mut page).await {
            return Ok(page.next);
        }
        self.page(range, each).await
    }

    /// Returns the first message from sequence `from` on whose subject matches `filter`, up to the last one in `info`.
    pub(super) async fn first(&self, from: u64, filter: &str) -> Result<Option<StreamEntry>, RequestError> {
        let mut found = None;
        let on_entry = &mut |entry| found = Some(entry);
        let mut page = PageRead { next: from.max(1), last: self.info.state.last_seq, filter, limit: 1, on_entry };
        if page.remaining() > 0 {
            self.read(&mut page).await?;
        }
        Ok(found)
    }

    /// Like [`Self::first`], but always includes the payload.
    pub(super) async fn first_with_payload(
        &self,
        mut from: u64,
        filter: &str,
    ) -> Result<Option<InboundMessage>, RequestError> {
        while let Some(StreamEntry { message, size, has_payload }) = self.first(from, filter).await? {
            from = message.stream_seq.saturating_add(1);
            let whole = if has_payload { Some(message) } else { self.fetch(message.stream_seq, size).await? };
            if whole.is_some() {
                return Ok(whole);
            }
        }
        Ok(None)
    }

    /// Returns the message at `seq`, if any. It is expected to have about `size` bytes.
    pub(super) async fn get(&self, seq: u64, size: usize) -> Result<Option<InboundMessage>, RequestError> {
        // A different, larger message may be stored there, and a direct get leaves more headroom for it.
        if self.is_limited()
            && self.route.fits_direct(size)
            && let Some(api) = self.second_connection().await
            && let Ok(Some(entry)) = direct::get(&api, json!({ "seq": seq }), size).await
        {
            return Ok(Some(entry.message));
        }
        self.read_with_payload(seq, size).await
    }

    /// Returns the message at `seq`, given the size from its [`StreamEntry`]. Returns `None` if it has been deleted
    /// since.
    pub(super) async fn fetch(&self, seq: u64, size: usize) -> Result<Option<InboundMessage>, RequestError> {
        if !self.route.fits(size.saturating_sub(route::MAX_SUBJECT_LEN)) {
            let why =
                format!("message {seq} has {size} bytes, more than max_payload of the leaf node: raise that limit");
            return Err(RequestError::Unreadable { why });
        }
        if self.is_slow_to_read(size) {
            return self.read_single(ReadTarget::Message(seq), || self.attempt_on_own_connection(seq, size)).await;
        }
        self.read_with_payload(seq, size).await
    }

    /// Returns whether a message of this size would hold up the connection, or outlast the server's `write_deadline`.
    fn is_slow_to_read(&self, size: usize) -> bool {
        let api = &self.context.api;
        // A second connection would share that of the leaf node.
        api.is_far() && !self.route.is_remote() && size > SLOW_WINDOWS * api.reads.bytes()
    }

    async fn attempt_on_own_connection(&self, seq: u64, size: usize) -> Result<Option<InboundMessage>, RequestError> {
        let _turn = self.context.slow_read.lock().await;
        let Some(mut api) = connection::dial(&self.context.api, &self.context.nats).await else {
            return self.attempt_with_payload(seq, size).await;
        };
        // Other reads need not wait for this one.
        api.reads = Arc::default();
        api.get_message(json!({ "seq": seq }), size).await
    }

    /// Returns the last message whose subject matches `filter`. The route must not be limited.
    async fn last(&self, filter: &str) -> Result<Option<InboundMessage>, RequestError> {
        let read = || self.context.api.get_message(json!({ "last_by_subj": filter }), self.page_size().message);
        self.read_single(ReadTarget::Last { filter: filter.into() }, read).await
    }

    async fn read_with_payload(&self, seq: u64, size: usize) -> Result<Option<InboundMessage>, RequestError> {
        self.read_single(ReadTarget::Message(seq), || self.attempt_with_payload(seq, size)).await
    }

    async fn attempt_with_payload(&self, seq: u64, size: usize) -> Result<Option<InboundMessage>, RequestError> {
        if self.route.fits_json(size) {
            return self.context.api.get_message(json!({ "seq": seq }), size).await;
        }
        let mut found = None;
        let on_entry = &mut |entry: StreamEntry| found = Some(entry.message);
        let mut page = PageRead { next: seq, last: seq, filter: ALL_SUBJECTS, limit: 1, on_entry };
        let mut works = self.route.fits_direct(size) && self.read_replica(ReplicaRead::Direct, &mut page).await?;
        if page.next == seq {
            works |= self.read_replica(ReplicaRead::Consumer(Content::Full), &mut page).await?;
        }
        if !works {
            return Err(self.too_large_error(&format!("message {seq} is too large for the leaf node connection")));
        }
        if page.next == seq {
            // No replica has it, so it was most likely deleted.
            return self.context.api.get_message(json!({ "seq": seq }), size).await;
        }
        Ok(found)
    }

    async fn read_unlimited(&self, page: &mut PageRead<'_>) -> Result<(), RequestError> {
        let start = page.next;
        let methods = [
            (ReplicaRead::Direct, self.route.batches && page.remaining() > SHORT_RANGE),
            (ReplicaRead::Consumer(self.content), page.remaining() > LONG_RANGE),
        ];
        for (method, _) in methods.into_iter().filter(|(_, is_worthwhile)| *is_worthwhile) {
            if let Some(Err(error)) = self.attempt(method, page).await {
                match recovery(Level::Shortcut, &error) {
                    Recovery::NextMethod => {}
                    Recovery::DisableMethod => self.disable(method, &error),
                    _ => return Err(error),
                }
            }
            if page.next > start {
                return Ok(());
            }
        }
        self.read_leader(page).await
    }

    async fn read_limited(&self, page: &mut PageRead<'_>) -> Result<(), RequestError> {
        let start = page.next;
        let is_direct = !self.route.needs_consumer() && self.read_replica(ReplicaRead::Direct, page).await?;
        if is_direct || self.read_replica(ReplicaRead::Consumer(self.content), page).await? {
            // If the replicas return nothing, the stream ends here or the client cannot parse the next message.
            return if page.next == start { self.read_leader_next(page).await } else { Ok(()) };
        }
        // No safe method is available. The remaining ones work unless a message is close to `max_payload`.
        self.read_replica(ReplicaRead::Direct, page).await?;
        if page.next == start { self.read_leader(page).await } else { Ok(()) }
    }

    /// Tries to advance the page without the leader. Returns `false` if the method is unavailable.
    async fn read_replica(&self, method: ReplicaRead, page: &mut PageRead<'_>) -> Result<bool, RequestError> {
        let start = page.next;
        let state = &self.info.state;
        let should_exist = page.filter == ALL_SUBJECTS && state.messages > 0 && start <= state.last_seq;
        let attempts = if matches!(method, ReplicaRead::Direct) { DIRECT_ATTEMPTS } else { 1 };
        let mut attempts = if should_exist { attempts * EXPECTED_MESSAGE_FACTOR } else { attempts };
        let mut has_checked_leader = false;
        loop {
            let Some(result) = self.attempt(method, page).await else { return Ok(false) };
            let error = match result {
                _ if page.next > start => return Ok(true),
                Ok(()) if attempts > 1 => {
                    attempts -= 1;
                    tokio::time::sleep(REPLICA_RETRY_DELAY).await;
                    continue;
                }
                Ok(()) => return Ok(true),
                Err(error) => error,
            };
            match recovery(Level::Replica { has_checked_leader }, &error) {
                Recovery::CheckLeader => {
                    self.context.api.stream_info().await?;
                    has_checked_leader = true;
                }
                Recovery::NextMethod => return Ok(true),
                Recovery::DisableMethod => {
                    self.disable(method, &error);
                    return Ok(false);
                }
                _ => return Err(error),
            }
        }
    }

    /// Makes one attempt. Returns `None` if the method is known to be unavailable.
    async fn attempt(&self, method: ReplicaRead, page: &mut PageRead<'_>) -> Option<Result<(), RequestError>> {
        let is_available = match method {
            ReplicaRead::Direct => self.route.direct && !self.direct_failed.load(Ordering::Relaxed),
            ReplicaRead::Consumer(_) => self.may_create_consumer(),
        };
        if !is_available {
            return None;
        }
        let api = self.second_connection().await?;
        let size = self.page_size();
        Some(match method {
            ReplicaRead::Direct if self.route.batches && page.remaining() > 1 => {
                direct::read_batch(&api, page, size).await
            }
            ReplicaRead::Direct => direct::read_singly(&api, page, size).await,
            ReplicaRead::Consumer(content) => self.read_consumer(&api, page, content, size).await,
        })
    }

    fn may_create_consumer(&self) -> bool {
        self.route.consumers && self.history().refusal(Instant::now()).is_none()
    }

    async fn read_consumer(
        &self,
        api: &Api,
        page: &mut PageRead<'_>,
        content: Content,
        mut size: PageSize,
    ) -> Result<(), RequestError> {
        if content == Content::Headers {
            size.message = size.message.min(HEADERS_SIZE);
        }
        let limit = page.remaining().min(size.messages()).min(CONSUMER_PAGE);
        // The consumer would expire while it waits for room.
        let reservation = api.reads.reserve(size.expected(limit), TemporaryConsumer::max_bytes(api)).await;
        let consumer = TemporaryConsumer::create(api, page.next, page.filter, content).await?;
        let result = consumer.pull(api, page, limit, reservation.measure()).await;
        drop(reservation);
        consumer.delete(&self.context.api).await;
        result
    }

    fn disable(&self, method: ReplicaRead, error: &RequestError) {
        match method {
            ReplicaRead::Direct => self.direct_failed.store(true, Ordering::Relaxed),
            ReplicaRead::Consumer(_) => {
                if self.history().on_consumer_rejected(error.to_string(), Instant::now()) && self.is_limited() {
                    let risk = self.too_large_error("reading a large message back can close the leaf node connection");
                    tracing::warn!(stream = self.context.api.stream, "{risk}");
                }
            }
        }
    }

    /// Reads the start of the page from the leader, with concurrent requests if possible.
    async fn read_leader(&self, page: &mut PageRead<'_>) -> Result<(), RequestError> {
        if !page.is_contiguous() {
            return self.read_leader_next(page).await;
        }
        let size = self.page_size();
        // A page of two windows keeps the link busy for most of its time.
        let messages = page.remaining().min(2 * size.messages()).min(LEADER_PAGE);
        let end = page.next + messages as u64;
        // The messages may be larger than expected, so no request is added once the page is full.
        let page_bytes = (2 * size.bytes).min(MAX_PAGE_BYTES);
        let received = AtomicUsize::new(0);
        let sequences = (page.next..end).take_while(|_| received.load(Ordering::Relaxed) < page_bytes);
        let read = |seq: u64| self.context.api.get_message(json!({ "seq": seq }), size.message);
        let mut responses = stream::iter(sequences).map(read).buffered(size.messages().min(CONCURRENCY));
        let mut is_empty = true;
        while let Some(response) = responses.try_next().await? {
            page.next += 1;
            if let Some(message) = response {
                is_empty = false;
                received.fetch_add(message.approx_size(), Ordering::Relaxed);
                (page.on_entry)(StreamEntry::with_payload(message));
            }
        }
        // Skip a long run of deleted messages with one request.
        if is_empty && page.remaining() > 0 { self.read_leader_next(page).await } else { Ok(()) }
    }

    async fn read_leader_next(&self, page: &mut PageRead<'_>) -> Result<(), RequestError> {
        let request = json!({ "seq": page.next, "next_by_subj": page.filter });
        match self.context.api.get_message(request, self.page_size().message).await? {
            Some(message) if message.stream_seq < page.next => {
                let detail = format!("asked for {} or later, got sequence {}", page.next, message.stream_seq);
                return Err(RequestError::InvalidResponse { what: "STREAM.MSG.GET", detail });
            }
            Some(message) => page.push(StreamEntry::with_payload(message)),
            None => page.next = page.last.saturating_add(1),
        }
        Ok(())
    }

    /// Returns an error that extends `what` with the reason why no temporary consumer is used, and the remedies.
    fn too_large_error(&self, what: &str) -> RequestError {
        let cause = match self.history().refusal(Instant::now()) {
            Some(reason) => reason.to_owned(),
            None if self.route.consumers => "there is no second connection to the server".to_owned(),
            None => format!("the stream has {} retention", self.info.config.retention),
        };
        let why = format!(
            "{what}; a temporary consumer avoids that, but is not available ({cause}). Allow temporary consumers, or \
             keep messages well below max_payload of the leaf node: see \"Large events\" in docs/leaf-nodes.md"
        );
        RequestError::Unreadable { why }
    }

    async fn second_connection(&self) -> Option<Arc<Api>> {
        self.connection.get(&self.context.pool, &self.context.api, &self.context.nats).await
    }

    fn history(&self) -> MutexGuard<'_, ReadHistory> {
        self.context.history.lock()
    }
}
