//! Resolves uncertain publish results by reading the stream.
//!
//! [`compare_stored`] checks which message a duplicate ack refers to. [`look_up`] finds out whether a message whose ack
//! was lost is stored. The `Search` state machine in `outboxd_core` decides what a lookup reads.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::nats::api::ApiFault;
use crate::nats::reader::{Entry, ReadContext, Reader, msg_id};
use crate::ports::{Found, Sought, Unreadable, Whereabouts};
use outboxd_core::head::Head;
use outboxd_core::inbox::identity::Inbound;
use outboxd_core::relay::answers::Compared;
use outboxd_core::relay::search::{Index, Location, Search, Step};

/// Time limit of one lookup, because a publisher waits for it. The next lookup continues where this one stopped.
const LOOK_UP: Duration = Duration::from_secs(20);

/// An index that was not used for this long is discarded.
const INDEX_IDLE: Duration = Duration::from_secs(600);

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
    index: Mutex<Option<(Arc<Mutex<Index>>, Instant)>>,
    /// Held while a page is read into the index, so that concurrent lookups do not read it twice.
    turn: tokio::sync::Mutex<()>,
}

impl LookupState {
    /// Returns the highest sequence that a lookup has read.
    fn highest(&self) -> u64 {
        lock(&self.index).as_ref().map_or(0, |(index, _)| lock(index).highest())
    }

    /// Returns the cached index if it is still valid for these requests, or else a new one.
    fn index(&self, created: &str, was_truncated: bool, requests: &[Sought]) -> Arc<Mutex<Index>> {
        let mut slot = lock(&self.index);
        let current = slot.take().filter(|(index, used)| {
            !was_truncated && used.elapsed() < INDEX_IDLE && lock(index).serves(created, requests)
        });
        let index = current.map_or_else(|| Arc::new(Mutex::new(Index::new(created, requests))), |(index, _)| index);
        slot.insert((index, Instant::now())).0.clone()
    }
}

/// Compares the message at the sequence of an ack, if there is one, with what was sent.
pub(in crate::nats) async fn compare_stored(
    context: Arc<ReadContext>,
    seq: u64,
    head: &Head,
    event: &[u8],
) -> Result<Compared, ApiFault> {
    // An upper bound: a structured CloudEvent repeats its headers in the body.
    let size = event.len() + 2 * head.weight() + ADDED_HEADERS;
    let stored = Reader::recent(context).await?.get(seq, size).await?;
    Ok(Compared::of(stored.as_ref().map(|stored| (msg_id(stored), &*stored.payload)), head.msg_id(), event))
}

/// Looks up messages in the stream, within the time that a publisher can wait.
///
/// Messages stored after the lookup started are ignored. Any connection that could still deliver one is either closed
/// by then or is this one, whose commands the server processes in order. The duplicate window covers the remaining
/// cases.
pub(in crate::nats) async fn look_up(context: Arc<ReadContext>, requests: Vec<Sought>) -> Result<Found, Unreadable> {
    let stream = context.api.stream.as_str().into();
    let places = search(context, &requests, Some(LOOK_UP)).await.map_err(|error| Unreadable(error.to_string()))?;
    Ok(Found { stream, places })
}

/// Returns the lookup result for each request, in order.
pub(super) async fn search(
    context: Arc<ReadContext>,
    requests: &[Sought],
    limit: Option<Duration>,
) -> Result<Vec<Whereabouts>, ApiFault> {
    if requests.is_empty() {
        return Ok(Vec::new());
    }
    // Taken before STREAM.INFO, because a concurrent lookup may read beyond the end that it reports.
    let highest = context.lookups.highest();
    let reader = Reader::open(context).await?;
    let (created, last) = (&reader.info.created, reader.info.state.last_seq);
    let index = reader.context.lookups.index(created, last < highest, requests);
    let mut search = Search::new(created, last, requests);
    search.resume(&mut lock(&index));
    let result = tokio::time::timeout(limit.unwrap_or(Duration::MAX), run(&reader, &mut search, &index)).await;
    let error = match result {
        Ok(Ok(())) => return Ok(search.into_places()),
        Ok(Err(error)) => error,
        Err(_) => {
            let next = search.next().unwrap_or(last);
            ApiFault::Incomplete {
                why: format!("the lookup has reached sequence {next} of {last}, and will continue there"),
            }
        }
    };
    search.suspend(&mut lock(&index));
    Err(error)
}

async fn run(reader: &Reader, search: &mut Search<'_>, index: &Mutex<Index>) -> Result<(), ApiFault> {
    // Across a leaf node connection each subject would need a consumer of its own.
    let mut may_try_subjects = !reader.is_limited();
    loop {
        let guard = reader.context.lookups.turn.lock().await;
        let step = search.step(&lock(index));
        match step {
            Step::Done => return Ok(()),
            Step::Fetch(locations) => {
                drop(guard);
                fetch(reader, search, locations).await?;
            }
            Step::Scan(gap) if may_try_subjects && gap.end() - gap.start() > LONG_SCAN => {
                drop(guard);
                may_try_subjects = false;
                // Only a shortcut: it must leave time for the scan, which also finds whatever this misses.
                let _ = tokio::time::timeout(LOOK_UP / 4, try_subjects(reader, search)).await;
            }
            Step::Scan(gap) => {
                lock(index).make_room();
                let on_entry = |Entry { message, size, has_payload }| {
                    let Some(id) = msg_id(&message) else { return };
                    lock(index).record(id, Location { stream_seq: message.stream_seq, size });
                    if has_payload {
                        compare(search, &message);
                    }
                };
                let next = reader.page(gap.clone(), on_entry).await?;
                lock(index).cover(*gap.start()..next);
            }
        }
    }
}

async fn fetch(reader: &Reader, search: &mut Search<'_>, locations: Vec<Location>) -> Result<(), ApiFault> {
    let read = |Location { stream_seq, size }| async move {
        reader.fetch(stream_seq, size).await.map(|message| (stream_seq, message))
    };
    let mut fetched = stream::iter(locations).map(read).buffer_unordered(reader.width());
    while let Some((stream_seq, message)) = fetched.try_next().await? {
        if let Some(message) = message {
            compare(search, &message);
        }
        search.dismiss(stream_seq);
    }
    Ok(())
}

/// Reads the first few messages on each subject that a requested message was published to.
async fn try_subjects(reader: &Reader, search: &mut Search<'_>) -> Result<(), ApiFault> {
    let subjects = search.subjects();
    let search = &Mutex::new(search);
    let follow = |(subject, mut from): (String, u64)| async move {
        for _ in 0..PER_SUBJECT {
            let Some(Entry { message, .. }) = reader.first(from, &subject).await? else { break };
            from = message.stream_seq.saturating_add(1);
            compare(&mut lock(search), &message);
        }
        Ok(())
    };
    stream::iter(subjects).map(follow).buffer_unordered(reader.width()).try_collect().await
}

fn compare(search: &mut Search<'_>, message: &Inbound) {
    if let Some(id) = msg_id(message) {
        search.compare(message.stream_seq, id, &message.payload);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
