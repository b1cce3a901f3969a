//! Finds the messages of aggregates in a stream, and deletes them.
//!
//! Subjects and recorded sequences only say where to look. A message is deleted if its headers name the source and one
//! of the aggregates, so a purge by subject is never used.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::config::{Nats, Stream};
use crate::nats::JetStream;
use crate::nats::api::RequestError;
use crate::nats::inspector::{Inspector, StreamReadError};
use crate::nats::read::{StreamEntry, StreamReader};
use crate::ports::{DeletedMessages, EraserError, FoundMessages, MessageSearch, StreamEraser};
use outboxd_admin::erase::deletions;
use outboxd_admin::erase::related::{References, RelatedRows};
use outboxd_admin::erase::stream::Sentinel;
use outboxd_event::headers::percent_decode;
use outboxd_event::inbound::identity::{EventBody, identify};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::jetstream::stored_event::StoredEvent;
use outboxd_event::jetstream::subject::matches;
use outboxd_event::{AggregateKey, time};

/// Deletions in flight. Each makes the server rewrite part of a block, and must finish within the timeout of a request.
const CONCURRENT_DELETES: usize = 8;

const CONCURRENT_READS: usize = 64;

/// The most sources that are named only because their messages have the same aggregate.
const NAMED_SOURCES: usize = 5;

/// Erases over a connection of its own, which lasts for one call.
#[derive(Clone, Debug)]
pub(crate) struct Eraser {
    pub nats: Nats,
    pub stream: Stream,
}

impl Eraser {
    /// Returns `None` if the stream does not exist.
    async fn open(&self, stream: &str) -> Result<Option<StreamReader>, EraserError> {
        let inspector = Inspector::connect(&self.nats).await.map_err(|error| EraserError::Connect(Arc::new(error)))?;
        inspector.reader(stream, &self.stream.domain).await.map_err(request_failure)
    }
}

fn request_failure(error: impl std::error::Error + Send + Sync + 'static) -> EraserError {
    EraserError::Request(Arc::new(error))
}

impl StreamEraser for Eraser {
    fn stream(&self) -> String {
        self.stream.name.clone()
    }

    fn find(&self, search: MessageSearch) -> BoxFuture<'static, Result<Option<FoundMessages>, EraserError>> {
        let eraser = self.clone();
        Box::pin(async move {
            let Some(reader) = eraser.open(&search.stream).await? else { return Ok(None) };
            find(&reader, &search).await.map(Some).map_err(request_failure)
        })
    }

    fn find_related(
        &self,
        search: MessageSearch,
        references: References,
    ) -> BoxFuture<'static, Result<RelatedRows, EraserError>> {
        let eraser = self.clone();
        Box::pin(async move {
            let Some(reader) = eraser.open(&search.stream).await? else { return Ok(RelatedRows::default()) };
            find_related(&reader, &search, &references).await.map_err(request_failure)
        })
    }

    fn delete(&self, found: FoundMessages) -> BoxFuture<'static, DeletedMessages> {
        let eraser = self.clone();
        Box::pin(async move {
            match eraser.open(&found.stream).await {
                Ok(Some(reader)) if reader.info.created == found.stream_created => delete(&reader, found).await,
                // The messages have gone with their stream.
                Ok(_) => DeletedMessages::default(),
                Err(error) => DeletedMessages { count: 0, error: Some(error) },
            }
        })
    }
}

impl JetStream {
    fn eraser(&self) -> Eraser {
        let settings = self.worker.lock().settings.clone();
        Eraser { nats: settings.nats.clone(), stream: settings.stream.clone() }
    }

    /// Returns the newest message of the relay's stream, and whether the stream still has an `earlier` one.
    pub(crate) async fn read_sentinel(
        &self,
        earlier: Option<&Sentinel>,
    ) -> Result<(Option<Sentinel>, bool), EraserError> {
        let context = self.read_context().await.ok_or_else(|| request_failure(StreamReadError::disconnected()))?;
        let reader = StreamReader::open(context).await.map_err(request_failure)?;
        let info = &reader.info;
        let sentinel = |stream_seq, stored_at| Sentinel { stream_created: info.created.clone(), stream_seq, stored_at };
        let newest = time::parse(&info.state.last_ts).map(|stored_at| sentinel(info.state.last_seq, stored_at));
        let newest = newest.filter(|_| info.state.messages > 0);
        let Some(earlier) = earlier else { return Ok((newest, false)) };
        if newest.as_ref() == Some(earlier) {
            return Ok((newest, true));
        }
        // A message that cannot be read proves nothing.
        let entry = reader.first(earlier.stream_seq, ">").await.ok().flatten();
        let found = entry.map(|entry| sentinel(entry.message.stream_seq, entry.message.stored_at / 1_000_000));
        Ok((newest, found.as_ref() == Some(earlier)))
    }
}

/// Uses the settings that are in effect at each call.
impl StreamEraser for JetStream {
    fn stream(&self) -> String {
        self.eraser().stream()
    }

    fn find(&self, search: MessageSearch) -> BoxFuture<'static, Result<Option<FoundMessages>, EraserError>> {
        self.eraser().find(search)
    }

    fn find_related(
        &self,
        search: MessageSearch,
        references: References,
    ) -> BoxFuture<'static, Result<RelatedRows, EraserError>> {
        self.eraser().find_related(search, references)
    }

    fn delete(&self, found: FoundMessages) -> BoxFuture<'static, DeletedMessages> {
        self.eraser().delete(found)
    }
}

async fn find(reader: &StreamReader, search: &MessageSearch) -> Result<FoundMessages, RequestError> {
    let stream = search.stream.clone();
    let stream_created = reader.info.created.clone();
    let mut found = FoundMessages { stream, stream_created, ..FoundMessages::default() };
    let listed = if search.erasures.is_some() { Ok(Vec::new()) } else { durable_consumers(reader).await };
    let consumers = match listed {
        Err(denied @ RequestError::Denied { .. }) => {
            found.unknown_consumers = Some(request_failure(denied));
            Vec::new()
        }
        listed => listed?,
    };
    let mut collector = Collector { search, consumers, found, newest: BTreeMap::new() };
    for filter in &filters(reader, search) {
        reader.scan_subjects(filter, |entry| collector.add(entry)).await?;
    }
    // A row can point to a subject that no template gives, and that may also have messages whose rows are gone.
    let mut other_subjects = BTreeSet::new();
    for (seq, event_id) in &search.recorded {
        if !collector.found.messages.contains_key(seq)
            && let Some(entry) = reader.first(*seq, ">").await?
            && let Some(source) = StoredEvent::source_of(&entry.message, event_id)
        {
            if source == search.source {
                other_subjects.insert(entry.message.subject);
            } else {
                collector.found.other_sources.insert(source);
            }
        }
    }
    for subject in &other_subjects {
        reader.scan_subjects(subject, |entry| collector.add(entry)).await?;
    }
    for (aggregate, (_, entry)) in collector.newest {
        if deletions::is_deletion(&entry.message)
            && let Some(message) = with_payload(reader, entry).await?
        {
            collector.found.last_deletions.insert(aggregate, message);
        }
    }
    Ok(collector.found)
}

fn filters(reader: &StreamReader, search: &MessageSearch) -> BTreeSet<String> {
    // A transform stores messages under other subjects than they were published to.
    match reader.info.config.subject_transform {
        Some(_) => BTreeSet::from([">".to_owned()]),
        None => search.filters.clone(),
    }
}

async fn with_payload(reader: &StreamReader, entry: StreamEntry) -> Result<Option<InboundMessage>, RequestError> {
    if entry.has_payload { Ok(Some(entry.message)) } else { reader.fetch(entry.message.stream_seq, entry.size).await }
}

async fn find_related(
    reader: &StreamReader,
    search: &MessageSearch,
    references: &References,
) -> Result<RelatedRows, RequestError> {
    let concerned = |message: &InboundMessage| {
        StoredEvent::from_message(message, &search.source).filter(|event| references.concerns(&event.key.kind))
    };
    let mut found = RelatedRows::default();
    let mut examine = |message: &InboundMessage| {
        if let Some(stored) = concerned(message)
            && let Ok(EventBody::Json { event, .. }) = identify(message).map(|event| event.body)
        {
            references.examine(&stored.key, &event, &mut found);
        }
    };
    // The sizes of the messages whose payloads the scan has left out, by sequence.
    let mut unread = BTreeMap::new();
    for filter in &filters(reader, search) {
        let each = |entry: StreamEntry| {
            if entry.has_payload {
                examine(&entry.message);
            } else if concerned(&entry.message).is_some() {
                unread.insert(entry.message.stream_seq, entry.size);
            }
        };
        reader.scan_subjects(filter, each).await?;
    }
    let mut messages = stream::iter(unread).map(|(seq, size)| reader.fetch(seq, size)).buffered(CONCURRENT_READS);
    while let Some(message) = messages.try_next().await? {
        message.iter().for_each(&mut examine);
    }
    Ok(found)
}

struct Collector<'a> {
    search: &'a MessageSearch,
    consumers: Vec<DurableInfo>,
    found: FoundMessages,
    /// The message of each aggregate that has the highest version, with that and its sequence.
    newest: BTreeMap<AggregateKey, ((i64, u64), StreamEntry)>,
}

impl Collector<'_> {
    fn add(&mut self, entry: StreamEntry) {
        let message = &entry.message;
        let MessageSearch { source, tenant, former_sources, aggregates, erasures, .. } = self.search;
        let parsed = StoredEvent::with_source(message);
        let Some((event, sender)) = parsed.filter(|(event, _)| aggregates.contains(&event.key)) else { return };
        let header = message.headers.iter().find(|(name, _)| name.eq_ignore_ascii_case("Outboxd-Tenant"));
        let is_of_tenant =
            tenant.is_some() && header.and_then(|(_, name)| percent_decode(name)).as_deref() == tenant.as_deref();
        if let Some(erasures) = erasures {
            if !erasures.cover(&event, &sender, source) {
                return;
            }
        } else if sender != *source && !is_of_tenant {
            if former_sources.contains(&sender) {
                self.found.other_sources.insert(sender);
            } else if self.found.unrelated_sources.len() < NAMED_SOURCES {
                self.found.unrelated_sources.insert(sender);
            }
            return;
        }
        let is_reduced = deletions::is_reduced_message(message);
        let rank = (event.aggregate_version, event.stream_seq);
        if self.newest.get(&event.key).is_none_or(|(newest, _)| *newest < rank) {
            self.newest.insert(event.key.clone(), (rank, entry));
        }
        if is_reduced || self.found.messages.insert(event.stream_seq, event.seq).is_some() {
            return;
        }
        self.found.aggregates.insert(event.key.clone());
        for consumer in self.consumers.iter().filter(|consumer| consumer.is_owed(event.stream_seq, &event.subject)) {
            *self.found.unread.entry((event.key.clone(), consumer.config.durable_name.clone())).or_default() += 1;
        }
    }
}

/// The fields of `CONSUMER.INFO` that say what a consumer has processed.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct DurableInfo {
    config: DurableConfig,
    delivered: StreamPosition,
    ack_floor: StreamPosition,
    num_ack_pending: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct DurableConfig {
    /// Empty for an ephemeral consumer.
    durable_name: String,
    filter_subject: String,
    filter_subjects: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct StreamPosition {
    stream_seq: u64,
}

impl DurableInfo {
    /// Returns whether the consumer may still have to process a message.
    fn is_owed(&self, seq: u64, subject: &str) -> bool {
        let DurableConfig { filter_subject, filter_subjects, .. } = &self.config;
        let mut filters = filter_subjects.iter().chain([filter_subject]).filter(|filter| !filter.is_empty()).peekable();
        // The ack floor of a consumer that starts in the middle of the stream stays 0 until its first ack.
        let done = if self.num_ack_pending == 0 { &self.delivered } else { &self.ack_floor };
        seq > done.stream_seq && (filters.peek().is_none() || filters.any(|filter| matches(filter, subject)))
    }
}

async fn durable_consumers(reader: &StreamReader) -> Result<Vec<DurableInfo>, RequestError> {
    #[derive(Deserialize)]
    struct Page {
        total: usize,
        consumers: Option<Vec<DurableInfo>>,
        /// The consumers whose servers have not responded.
        missing: Option<Vec<String>>,
    }
    let mut all = Vec::new();
    let mut total = reader.info.state.consumer_count;
    while all.len() < total {
        let request = json!({ "offset": all.len() }).to_string();
        let page: Page = reader.context.api.stream_request("CONSUMER.LIST", request.into()).await?;
        if let Some(name) = page.missing.iter().flatten().next() {
            return Err(RequestError::Incomplete { why: format!("consumer {name} does not respond") });
        }
        let consumers = page.consumers.unwrap_or_default();
        total = if consumers.is_empty() { 0 } else { page.total };
        all.extend(consumers);
    }
    all.retain(|consumer| !consumer.config.durable_name.is_empty());
    Ok(all)
}

/// Deletes the oldest messages first, so that an interruption leaves the aggregate's latest state.
async fn delete(reader: &StreamReader, found: FoundMessages) -> DeletedMessages {
    let deletions = stream::iter(found.messages.into_keys()).map(|seq| delete_one(reader, seq));
    let mut deletions = deletions.buffered(CONCURRENT_DELETES);
    let mut count = 0;
    loop {
        match deletions.try_next().await {
            Ok(Some(())) => count += 1,
            end => return DeletedMessages { count, error: end.err().map(request_failure) },
        }
    }
}

/// Without `no_erase`, the server also overwrites the message in its files.
async fn delete_one(reader: &StreamReader, seq: u64) -> Result<(), RequestError> {
    let request = json!({ "seq": seq }).to_string();
    match reader.context.api.stream_request::<IgnoredAny>("STREAM.MSG.DELETE", request.into()).await {
        // The server uses one error code for a message that is gone and for a stream that forbids deletions.
        Err(rejection @ RequestError::Rejected { .. }) => match reader.first(seq, ">").await? {
            Some(entry) if entry.message.stream_seq == seq => Err(rejection),
            Some(_) | None => Ok(()),
        },
        result => result.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumer_is_owed_the_matching_messages_that_it_has_not_acknowledged() {
        let owed = |info: serde_json::Value| {
            let consumer: DurableInfo = serde_json::from_value(info).unwrap();
            [4, 5, 9].map(|seq| consumer.is_owed(seq, "events.users.1.deleted"))
        };
        let at = |seq: u64| json!({ "stream_seq": seq });
        assert_eq!(owed(json!({ "delivered": at(8), "ack_floor": at(4), "num_ack_pending": 1 })), [false, true, true]);
        assert_eq!(owed(json!({ "delivered": at(8), "ack_floor": at(0) })), [false, false, true]);
        assert_eq!(owed(json!({ "config": { "filter_subject": "events.orders.>" } })), [false; 3]);
        assert_eq!(owed(json!({ "config": { "filter_subjects": ["a", "events.*.*.deleted"] } })), [true; 3]);
    }
}
