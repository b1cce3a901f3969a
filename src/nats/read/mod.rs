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

mod connection;
mod consumer;
mod direct;
mod history;
mod id_index;
pub(crate) mod lookup;
pub(crate) mod lost_acks;
mod page;
pub(crate) mod reverse_scan;
mod route;
pub(crate) mod verify;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::stream::{self, StreamExt, TryStreamExt};
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;

use crate::config::Nats;
use crate::nats::api::{Api, RequestError, StreamInfo};
use crate::nats::inspector::{Inspector, StreamReadError};
use crate::nats::read::lookup::LookupState;
use connection::{ReadConnection, SharedConnection, while_open};
use consumer::{Content, TemporaryConsumer};
use history::{ReadHistory, Transfer};
use outboxd_core::jetstream::inbound::InboundMessage;
use page::{ALL_SUBJECTS, PageRead};
pub(super) use page::{StreamEntry, msg_id};
use route::ReadRoute;

/// Ranges up to this length are not worth a second connection.
const SHORT_RANGE: usize = 64;

/// Ranges above this length are worth a consumer if batched gets are unavailable.
const LONG_RANGE: usize = 2_048;

/// The page size per unit of concurrency, when reading from the leader and when reading headers from a consumer.
const LEADER_PAGE: usize = 4;
const CONSUMER_PAGE: usize = 64;

/// How many direct gets are tried before asking the leader. If there is a mirror, it responds to about half of them.
const DIRECT_ATTEMPTS: usize = 4;

/// Multiplies the number of attempts for a message that is expected to exist.
const EXPECTED_MESSAGE_FACTOR: usize = 4;

/// How many timeouts a search by subject tolerates. The server may have to load every block of a long stream, and keeps
/// their indexes for the next attempt.
const SEARCH_TIMEOUTS: u32 = 5;

/// How many timeouts in a row a command's read tolerates.
const READ_TIMEOUTS: u32 = 2;

/// The delay between attempts, which lets a lagging replica catch up.
const REPLICA_RETRY_DELAY: Duration = Duration::from_millis(25);

/// How long [`StreamReader::open_cached`] reuses a `STREAM.INFO`.
const INFO_CACHE_TTL: Duration = Duration::from_secs(5);

/// The error code of a cluster that has no leader at the moment.
const CLUSTER_UNAVAILABLE: u32 = 10_008;

/// State shared by the readers of one stream on one connection.
pub(super) struct ReadContext {
    pub(super) api: Api,
    /// The settings for opening a second connection.
    pub(super) nats: Nats,
    pub(super) lookups: LookupState,
    recent_ids: lost_acks::RecentIds,
    pool: SharedConnection,
    history: Mutex<ReadHistory>,
    info: tokio::sync::Mutex<Option<(Instant, StreamInfo)>>,
}

impl ReadContext {
    pub(super) fn new(api: Api, nats: Nats) -> Arc<Self> {
        let (lookups, pool, history, info) = Default::default();
        Arc::new(Self { api, nats, lookups, recent_ids: Default::default(), pool, history, info })
    }
}

impl Inspector {
    /// Returns a reader for a stream, or `None` if the stream does not exist.
    pub(super) async fn reader(&self, stream: &str, domain: &str) -> Result<Option<StreamReader>, StreamReadError> {
        let api = Api::new(self.client.clone(), self.permission_errors.clone(), domain, stream).for_command();
        let info = api.find_stream().await.map_err(|error| StreamReadError(format!("stream {stream}: {error}")))?;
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

    /// Returns how many reads to run at a time.
    pub(super) fn concurrency(&self) -> usize {
        self.history().width()
    }

    /// Returns how many messages are expected to fit into a page.
    fn page_messages(&self) -> usize {
        let mean_size = self.info.state.bytes / self.info.state.messages.max(1);
        self.history().page_messages(usize::try_from(mean_size).unwrap_or(usize::MAX))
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
        let mut timeouts = 0;
        while page.next <= last {
            if page.limit == 0 {
                page.limit = usize::MAX;
            }
            match self.read(&mut page).await {
                Err(RequestError::Timeout { .. }) if timeouts < SEARCH_TIMEOUTS => timeouts += 1,
                result => result?,
            }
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
        {
            let _permit = api.room(api.client.max_payload()).await;
            if let Ok(Some(entry)) = while_open(&api, direct::get(&api, json!({ "seq": seq }))).await {
                return Ok(Some(entry.message));
            }
        }
        self.read_with_payload(seq, size).await
    }

    /// Returns the message at `seq`, given the size from its [`StreamEntry`]. Returns `None` if it has been deleted
    /// since.
    pub(super) async fn fetch(&self, seq: u64, size: usize) -> Result<Option<InboundMessage>, RequestError> {
        if !self.route.fits(size.saturating_sub(route::MAX_SUBJECT_LEN)) {
            let why =
                format!("message {seq} has {size} bytes, more than max_payload of the leaf node: raise that limit");
            return Err(RequestError::Incomplete { why });
        }
        self.read_with_payload(seq, size).await
    }

    async fn read_with_payload(&self, seq: u64, size: usize) -> Result<Option<InboundMessage>, RequestError> {
        if self.route.fits_json(size) {
            return self.context.api.get_message(json!({ "seq": seq })).await;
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
            return self.context.api.get_message(json!({ "seq": seq })).await;
        }
        Ok(found)
    }

    /// Advances the page by at least one sequence.
    async fn read(&self, page: &mut PageRead<'_>) -> Result<(), RequestError> {
        let start = page.next;
        // A search by subject has its own attempts.
        let mut retries = if self.context.api.is_patient && page.filter == ALL_SUBJECTS { READ_TIMEOUTS } else { 0 };
        loop {
            // Every method passes its messages on in order, so the next attempt repeats none.
            match self.read_once(page).await {
                Err(RequestError::Timeout { .. }) if retries > 0 && page.next > start => return Ok(()),
                Err(RequestError::Timeout { .. }) if retries > 0 => retries -= 1,
                result => return result,
            }
        }
    }

    /// Makes one attempt to advance the page, and learns from its result.
    async fn read_once(&self, page: &mut PageRead<'_>) -> Result<(), RequestError> {
        let range = page.next..=page.last;
        let began = Instant::now();
        let mut transfer = Transfer::default();
        let on_entry = &mut |entry: StreamEntry| {
            transfer.add(entry.message.approx_size());
            (page.on_entry)(entry);
        };
        let mut part = PageRead { next: page.next, last: page.last, filter: page.filter, limit: page.limit, on_entry };
        let result =
            if self.is_limited() { self.read_limited(&mut part).await } else { self.read_unlimited(&mut part).await };
        page.next = part.next;
        page.limit = part.limit;
        self.history().on_transferred(transfer, began.elapsed());
        match result {
            Ok(()) => self.history().on_success(&(*range.start()..=page.next - 1)),
            Err(RequestError::Timeout { .. }) => self.history().on_timeout(),
            Err(_) => {}
        }
        result
    }

    async fn read_unlimited(&self, page: &mut PageRead<'_>) -> Result<(), RequestError> {
        let start = page.next;
        let methods = [
            (ReplicaRead::Direct, self.route.batches && page.remaining() > SHORT_RANGE),
            (ReplicaRead::Consumer(self.content), page.remaining() > LONG_RANGE),
        ];
        for (method, _) in methods.into_iter().filter(|(_, is_worthwhile)| *is_worthwhile) {
            // These methods are only optimisations. The leader serves whatever they cannot.
            match self.attempt(method, page).await {
                None | Some(Ok(()) | Err(RequestError::Disconnected { .. })) => {}
                Some(Err(error)) => self.disable(method, &error),
            }
            if page.next > start {
                return Ok(());
            }
        }
        self.read_leader(page).await
    }

    async fn read_limited(&self, page: &mut PageRead<'_>) -> Result<(), RequestError> {
        let start = page.next;
        let range = page.next..=page.last;
        let is_direct = !self.route.needs_consumer() && self.read_replica(ReplicaRead::Direct, page).await?;
        if is_direct || self.read_replica(ReplicaRead::Consumer(self.content), page).await? {
            // If the replicas return nothing, the stream ends here or the client cannot parse the next message.
            return if page.next == start { self.read_leader_next(page).await } else { Ok(()) };
        }
        // No safe method is available. The remaining ones work unless a message is close to `max_payload`.
        let timeout_error = || {
            let what = format!("reads from sequence {start} time out");
            self.too_large_error(&format!(
                "{what}, possibly because a message is too large for the leaf node connection"
            ))
        };
        if self.history().is_suspended(&range, Instant::now()) {
            return Err(timeout_error());
        }
        let result = match self.read_replica(ReplicaRead::Direct, page).await {
            Ok(_) if page.next == start => self.read_leader(page).await,
            result => result.map(drop),
        };
        if let Err(RequestError::Timeout { .. }) = result {
            self.history().on_timeout();
            self.history().on_range_timeout(range, Instant::now());
            return Err(timeout_error());
        }
        result
    }

    /// Tries to advance the page without the leader. Returns `false` if the method is unavailable.
    async fn read_replica(&self, method: ReplicaRead, page: &mut PageRead<'_>) -> Result<bool, RequestError> {
        let start = page.next;
        let state = &self.info.state;
        let should_exist = page.filter == ALL_SUBJECTS && state.messages > 0 && start <= state.last_seq;
        let attempts = if matches!(method, ReplicaRead::Direct) { DIRECT_ATTEMPTS } else { 1 };
        let mut attempts = if should_exist { attempts * EXPECTED_MESSAGE_FACTOR } else { attempts };
        let mut unanswered = false;
        loop {
            let Some(result) = self.attempt(method, page).await else { return Ok(false) };
            match result {
                _ if page.next > start => break,
                Ok(()) if attempts > 1 => {
                    attempts -= 1;
                    tokio::time::sleep(REPLICA_RETRY_DELAY).await;
                }
                Ok(()) | Err(RequestError::Disconnected { .. }) => break,
                Err(error) if error.code() == CLUSTER_UNAVAILABLE => return Err(error),
                // Either the leaf node connection is down or the hub blocks this request. `STREAM.INFO` shows which.
                Err(RequestError::NoResponders { .. } | RequestError::Timeout { what: consumer::CREATE })
                    if !unanswered =>
                {
                    self.context.api.stream_info().await?;
                    unanswered = true;
                }
                Err(error @ RequestError::Timeout { what }) if what != consumer::CREATE => return Err(error),
                Err(error) => {
                    self.disable(method, &error);
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Makes one attempt. Returns `None` if the method is known to be unavailable.
    async fn attempt(&self, method: ReplicaRead, page: &mut PageRead<'_>) -> Option<Result<(), RequestError>> {
        let is_available = match method {
            ReplicaRead::Direct => self.route.direct && !self.direct_failed.load(Ordering::Relaxed),
            ReplicaRead::Consumer(_) => self.route.consumers && self.history().refusal(Instant::now()).is_none(),
        };
        if !is_available {
            return None;
        }
        let api = self.second_connection().await?;
        let concurrency = self.concurrency();
        let page_bytes = self.history().page_bytes();
        Some(match method {
            ReplicaRead::Direct if self.route.batches && page.remaining() > 1 => {
                while_open(&api, direct::read_batch(&api, page, page_bytes)).await
            }
            ReplicaRead::Direct => {
                while_open(&api, direct::read_singly(&api, page, concurrency.min(self.page_messages()))).await
            }
            ReplicaRead::Consumer(content) => {
                match TemporaryConsumer::create(&api, page.next, page.filter, content).await {
                    Ok(consumer) => {
                        let result = while_open(&api, consumer.pull(&api, page, concurrency * CONSUMER_PAGE)).await;
                        consumer.delete(&self.context.api).await;
                        result
                    }
                    Err(error) => Err(error),
                }
            }
        })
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
        let concurrency = self.concurrency();
        let messages = page.remaining().min(concurrency * LEADER_PAGE).min(self.page_messages());
        let end = page.next + messages as u64;
        // The messages may be larger than expected, so no request is added once the page is full.
        let page_bytes = self.history().page_bytes();
        let received = AtomicUsize::new(0);
        let sequences = (page.next..end).take_while(|_| received.load(Ordering::Relaxed) < page_bytes);
        let read = |seq: u64| self.context.api.get_message(json!({ "seq": seq }));
        let mut responses = stream::iter(sequences).map(read).buffered(concurrency);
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
        match self.context.api.get_message(json!({ "seq": page.next, "next_by_subj": page.filter })).await? {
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
        RequestError::Incomplete { why }
    }

    async fn second_connection(&self) -> Option<Arc<Api>> {
        self.connection.get(&self.context.pool, &self.context.api, &self.context.nats).await
    }

    fn history(&self) -> MutexGuard<'_, ReadHistory> {
        self.context.history.lock()
    }
}
