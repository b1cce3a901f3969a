//! Reads stored messages from a stream, for lookups, restores, verification and the inbox.
//!
//! A [`StreamReader`] never skips a message or returns one from another stream. It chooses between three methods:
//!
//! | method | used | drawback |
//! |---|---|---|
//! | `STREAM.MSG.GET` | by default, and to confirm the end of the stream | one message per request, in base64 |
//! | `DIRECT.GET` ([`direct`]) | for long ranges, and instead of a consumer | needs `allow_direct`; mirrors respond too |
//! | a temporary [`consumer`] | across a leaf node connection ([`route`]), and for long ranges without batched gets | needs more permissions |
//!
//! Only the stream's leader responds to `STREAM.MSG.GET`, so only that method can prove that there are no more
//! messages.

mod connection;
mod consumer;
mod direct;
mod history;
mod page;
mod route;

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::stream::{self, StreamExt, TryStreamExt};
use serde_json::json;

use crate::config::Nats;
use crate::nats::api::{Api, ApiFault, StreamInfo};
use crate::nats::inspect::{Inspector, NotRead};
use crate::nats::readback::LookupState;
use connection::{Connection, Pool, while_open};
use consumer::{Consumer, Content};
use history::History;
use outboxd_core::inbox::identity::Inbound;
use page::{ALL, Page};
pub(super) use page::{Entry, msg_id};
use route::Route;

/// Ranges up to this length are not worth a second connection.
const SHORT: usize = 64;

/// Ranges above this length are worth a consumer if batched gets are unavailable.
const LONG: usize = 2_048;

/// The page size per unit of concurrency, when reading from the leader and when reading headers from a consumer.
const LEADER_PAGE: usize = 4;
const CONSUMER_PAGE: usize = 64;

/// How many direct gets are tried before asking the leader. If there is a mirror, it responds to about half of them.
const DIRECT_ATTEMPTS: usize = 4;

/// Multiplies the number of attempts for a message that is expected to exist.
const INSISTENCE: usize = 4;

/// The delay between attempts, which lets a lagging replica catch up.
const LAG: Duration = Duration::from_millis(25);

/// How long [`StreamReader::open_cached`] reuses a `STREAM.INFO`.
const RECENT: Duration = Duration::from_secs(5);

/// The error code of a cluster that has no leader at the moment.
const CLUSTER_UNAVAILABLE: u32 = 10_008;

/// State shared by the readers of one stream on one connection.
pub(super) struct ReadContext {
    pub(super) api: Api,
    /// The settings for opening a second connection.
    pub(super) nats: Nats,
    pub(super) lookups: LookupState,
    pool: Pool,
    history: Mutex<History>,
    info: tokio::sync::Mutex<Option<(Instant, StreamInfo)>>,
}

impl ReadContext {
    pub(super) fn new(api: Api, nats: Nats) -> Arc<Self> {
        let (lookups, pool, history, info) = Default::default();
        Arc::new(Self { api, nats, lookups, pool, history, info })
    }
}

impl Inspector {
    /// Returns a reader for a stream, or `None` if the stream does not exist.
    pub(super) async fn reader(&self, stream: &str, domain: &str) -> Result<Option<Reader>, NotRead> {
        let api = Api::new(self.client.clone(), self.denials.clone(), domain, stream);
        let info = api.find().await.map_err(|error| NotRead(format!("stream {stream}: {error}")))?;
        Ok(info.map(|info| Reader::new(ReadContext::new(api, self.nats.clone()), info)))
    }
}

/// Reads a stream, based on one snapshot of its `STREAM.INFO`.
pub(super) struct Reader {
    pub(super) context: Arc<ReadContext>,
    pub(super) info: StreamInfo,
    route: Route,
    connection: Connection,
    /// Direct gets do not work, for instance for lack of permission.
    direct_failed: AtomicBool,
}

/// A read method that any replica can serve.
#[derive(Clone, Copy)]
enum Replica {
    Consumer(Content),
    Direct,
}

impl Reader {
    pub(super) fn new(context: Arc<ReadContext>, info: StreamInfo) -> Self {
        let route = Route::new(&info, &context.api.client.server_info());
        Self { context, info, route, connection: Connection::default(), direct_failed: AtomicBool::new(false) }
    }

    /// Opens a reader with a fresh `STREAM.INFO`.
    pub(super) async fn open(context: Arc<ReadContext>) -> Result<Self, ApiFault> {
        let info = context.api.info().await?;
        Ok(Self::new(context, info))
    }

    /// Opens a reader whose `info` may be a few seconds old, for callers that read a single message.
    pub(super) async fn recent(context: Arc<ReadContext>) -> Result<Self, ApiFault> {
        let mut cached = context.info.lock().await;
        let info = match cached.as_ref().filter(|(at, _)| at.elapsed() < RECENT) {
            Some((_, info)) => info.clone(),
            None => cached.insert((Instant::now(), context.api.info().await?)).1.clone(),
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
    pub(super) fn width(&self) -> usize {
        self.history().width()
    }

    /// Passes every message in the range to `each`, once and in any order.
    pub(super) async fn scan(
        &self,
        range: RangeInclusive<u64>,
        mut each: impl FnMut(Entry) + Send,
    ) -> Result<(), ApiFault> {
        let (mut next, last) = range.into_inner();
        while next <= last {
            next = self.page(next..=last, &mut each).await?;
        }
        Ok(())
    }

    /// Like [`Self::scan`], but reads only the start of the range. Returns the sequence at which to continue.
    pub(super) async fn page(
        &self,
        range: RangeInclusive<u64>,
        mut each: impl FnMut(Entry) + Send,
    ) -> Result<u64, ApiFault> {
        let (from, last) = range.into_inner();
        let next = from.max(self.info.state.first_seq).max(1);
        if next > last {
            return Ok(last.saturating_add(1));
        }
        let mut page = Page { next, last, filter: ALL, limit: usize::MAX, each: &mut each };
        self.read(&mut page).await?;
        Ok(page.next)
    }

    /// Returns the first message from sequence `from` on whose subject matches `filter`, up to the last one in `info`.
    pub(super) async fn first(&self, from: u64, filter: &str) -> Result<Option<Entry>, ApiFault> {
        let mut found = None;
        let each = &mut |entry| found = Some(entry);
        let mut page = Page { next: from.max(1), last: self.info.state.last_seq, filter, limit: 1, each };
        if page.remaining() > 0 {
            self.read(&mut page).await?;
        }
        Ok(found)
    }

    /// Like [`Self::first`], but always includes the payload.
    pub(super) async fn first_whole(&self, mut from: u64, filter: &str) -> Result<Option<Inbound>, ApiFault> {
        while let Some(Entry { message, size, has_payload }) = self.first(from, filter).await? {
            from = message.stream_seq.saturating_add(1);
            let whole = if has_payload { Some(message) } else { self.fetch(message.stream_seq, size).await? };
            if whole.is_some() {
                return Ok(whole);
            }
        }
        Ok(None)
    }

    /// Returns the message at `seq`, if any. It is expected to have about `size` bytes.
    pub(super) async fn get(&self, seq: u64, size: usize) -> Result<Option<Inbound>, ApiFault> {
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
        self.read_whole(seq, size).await
    }

    /// Returns the message at `seq`, given the size from its [`StreamEntry`]. Returns `None` if it has been deleted
    /// since.
    pub(super) async fn fetch(&self, seq: u64, size: usize) -> Result<Option<Inbound>, ApiFault> {
        if !self.route.fits(size.saturating_sub(route::SUBJECT)) {
            let why =
                format!("message {seq} has {size} bytes, more than max_payload of the leaf node: raise that limit");
            return Err(ApiFault::Incomplete { why });
        }
        self.read_whole(seq, size).await
    }

    async fn read_whole(&self, seq: u64, size: usize) -> Result<Option<Inbound>, ApiFault> {
        if self.route.fits_json(size) {
            return self.context.api.stored(json!({ "seq": seq })).await;
        }
        let mut found = None;
        let each = &mut |entry: Entry| found = Some(entry.message);
        let mut page = Page { next: seq, last: seq, filter: ALL, limit: 1, each };
        let mut works = self.route.fits_direct(size) && self.read_replica(Replica::Direct, &mut page).await?;
        if page.next == seq {
            works |= self.read_replica(Replica::Consumer(Content::Whole), &mut page).await?;
        }
        if !works {
            return Err(self.too_large(&format!("message {seq} is too large for the leaf node connection")));
        }
        if page.next == seq {
            // No replica has it, so it was most likely deleted.
            return self.context.api.stored(json!({ "seq": seq })).await;
        }
        Ok(found)
    }

    /// Advances the page by at least one sequence.
    async fn read(&self, page: &mut Page<'_>) -> Result<(), ApiFault> {
        let range = page.next..=page.last;
        let result = if self.is_limited() { self.read_limited(page).await } else { self.read_unlimited(page).await };
        match result {
            Ok(()) => self.history().succeeded(&(*range.start()..=page.next - 1)),
            Err(ApiFault::Silent { .. }) => self.history().timed_out(),
            Err(_) => {}
        }
        result
    }

    async fn read_unlimited(&self, page: &mut Page<'_>) -> Result<(), ApiFault> {
        let start = page.next;
        let methods = [
            (Replica::Direct, self.route.batches && page.remaining() > SHORT),
            (Replica::Consumer(Content::Headers), page.remaining() > LONG),
        ];
        for (method, _) in methods.into_iter().filter(|(_, is_worthwhile)| *is_worthwhile) {
            // These methods are only optimisations. The leader serves whatever they cannot.
            match self.attempt(method, page).await {
                None | Some(Ok(()) | Err(ApiFault::Lost { .. })) => {}
                Some(Err(error)) => self.give_up(method, &error),
            }
            if page.next > start {
                return Ok(());
            }
        }
        self.read_leader(page).await
    }

    async fn read_limited(&self, page: &mut Page<'_>) -> Result<(), ApiFault> {
        let (start, range) = (page.next, page.next..=page.last);
        let is_direct = !self.route.needs_consumer() && self.read_replica(Replica::Direct, page).await?;
        if is_direct || self.read_replica(Replica::Consumer(Content::Headers), page).await? {
            // If the replicas return nothing, the stream ends here or the client cannot parse the next message.
            return if page.next == start { self.read_leader_next(page).await } else { Ok(()) };
        }
        // No safe method is available. The remaining ones work unless a message is close to `max_payload`.
        let timeout_error = || {
            let what = format!("reads from sequence {start} time out");
            self.too_large(&format!("{what}, possibly because a message is too large for the leaf node connection"))
        };
        if self.history().is_suspended(&range, Instant::now()) {
            return Err(timeout_error());
        }
        let result = match self.read_replica(Replica::Direct, page).await {
            Ok(_) if page.next == start => self.read_leader(page).await,
            result => result.map(drop),
        };
        if let Err(ApiFault::Silent { .. }) = result {
            self.history().timed_out();
            self.history().strike(range, Instant::now());
            return Err(timeout_error());
        }
        result
    }

    /// Tries to advance the page without the leader. Returns `false` if the method is unavailable.
    async fn read_replica(&self, method: Replica, page: &mut Page<'_>) -> Result<bool, ApiFault> {
        let (start, state) = (page.next, &self.info.state);
        let should_exist = page.filter == ALL && state.messages > 0 && start <= state.last_seq;
        let attempts = if matches!(method, Replica::Direct) { DIRECT_ATTEMPTS } else { 1 };
        let (mut attempts, mut unanswered) = (if should_exist { attempts * INSISTENCE } else { attempts }, false);
        loop {
            let Some(result) = self.attempt(method, page).await else { return Ok(false) };
            match result {
                _ if page.next > start => break,
                Ok(()) if attempts > 1 => {
                    attempts -= 1;
                    tokio::time::sleep(LAG).await;
                }
                Ok(()) | Err(ApiFault::Lost { .. }) => break,
                Err(error) if error.code() == CLUSTER_UNAVAILABLE => return Err(error),
                // Either the leaf node connection is down or the hub blocks this request. `STREAM.INFO` shows which.
                Err(ApiFault::Absent { .. } | ApiFault::Silent { what: consumer::CREATE }) if !unanswered => {
                    self.context.api.info().await?;
                    unanswered = true;
                }
                Err(error @ ApiFault::Silent { what }) if what != consumer::CREATE => return Err(error),
                Err(error) => {
                    self.give_up(method, &error);
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Makes one attempt. Returns `None` if the method is known to be unavailable.
    async fn attempt(&self, method: Replica, page: &mut Page<'_>) -> Option<Result<(), ApiFault>> {
        let is_available = match method {
            Replica::Direct => self.route.direct && !self.direct_failed.load(Ordering::Relaxed),
            Replica::Consumer(_) => self.route.consumers && self.history().refusal(Instant::now()).is_none(),
        };
        if !is_available {
            return None;
        }
        let (api, concurrency) = (self.second_connection().await?, self.width());
        Some(match method {
            Replica::Direct if self.route.batches && page.remaining() > 1 => {
                while_open(&api, direct::read_batch(&api, page)).await
            }
            Replica::Direct => while_open(&api, direct::read_singly(&api, page, concurrency)).await,
            Replica::Consumer(content) => match Consumer::create(&api, page.next, page.filter, content).await {
                Ok(consumer) => {
                    let result = while_open(&api, consumer.pull(&api, page, concurrency * CONSUMER_PAGE)).await;
                    consumer.delete(&self.context.api).await;
                    result
                }
                Err(error) => Err(error),
            },
        })
    }

    fn give_up(&self, method: Replica, error: &ApiFault) {
        match method {
            Replica::Direct => self.direct_failed.store(true, Ordering::Relaxed),
            Replica::Consumer(_) => {
                if self.history().consumer_refused(error.to_string(), Instant::now()) && self.is_limited() {
                    let risk = self.too_large("reading a large message back can close the leaf node connection");
                    tracing::warn!(stream = self.context.api.stream, "{risk}");
                }
            }
        }
    }

    /// Reads the start of the page from the leader, with concurrent requests if possible.
    async fn read_leader(&self, page: &mut Page<'_>) -> Result<(), ApiFault> {
        if !page.is_contiguous() {
            return self.read_leader_next(page).await;
        }
        let concurrency = self.width();
        let end = page.next + page.remaining().min(concurrency * LEADER_PAGE) as u64;
        let read = |seq: u64| self.context.api.stored(json!({ "seq": seq }));
        let mut responses = stream::iter(page.next..end).map(read).buffer_unordered(concurrency);
        let mut is_empty = true;
        while let Some(response) = responses.try_next().await? {
            if let Some(message) = response {
                is_empty = false;
                (page.each)(Entry::whole(message));
            }
        }
        page.next = end;
        // Skip a long run of deleted messages with one request.
        if is_empty && page.remaining() > 0 { self.read_leader_next(page).await } else { Ok(()) }
    }

    async fn read_leader_next(&self, page: &mut Page<'_>) -> Result<(), ApiFault> {
        match self.context.api.stored(json!({ "seq": page.next, "next_by_subj": page.filter })).await? {
            Some(message) if message.stream_seq < page.next => {
                let detail = format!("asked for {} or later, got sequence {}", page.next, message.stream_seq);
                return Err(ApiFault::Garbled { what: "STREAM.MSG.GET", detail });
            }
            Some(message) => page.push(Entry::whole(message)),
            None => page.next = page.last.saturating_add(1),
        }
        Ok(())
    }

    /// Returns an error that extends `what` with the reason why no temporary consumer is used, and the remedies.
    fn too_large(&self, what: &str) -> ApiFault {
        let cause = match self.history().refusal(Instant::now()) {
            Some(reason) => reason.to_owned(),
            None if self.route.consumers => "there is no second connection to the server".to_owned(),
            None => format!("the stream has {} retention", self.info.config.retention),
        };
        let why = format!(
            "{what}; a temporary consumer avoids that, but is not available ({cause}). Allow temporary consumers, or \
             keep messages well below max_payload of the leaf node: see \"Large events\" in docs/leaf-nodes.md"
        );
        ApiFault::Incomplete { why }
    }

    async fn second_connection(&self) -> Option<Arc<Api>> {
        self.connection.get(&self.context.pool, &self.context.api, &self.context.nats).await
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.context.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
