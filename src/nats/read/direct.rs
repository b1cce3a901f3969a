//! Reads with `DIRECT.GET`.
//!
//! Any replica or mirror of the stream may respond. A replica can lag, but it always holds a prefix of the stream. A
//! mirror can lack any message, or mirror another stream of the same name. A response therefore counts only if it is a
//! message whose `Nats-Stream` header names our stream. "Not found" names no stream and proves nothing.

use std::pin::pin;

use async_nats::Message;
use futures_util::stream::{self, StreamExt};
use serde_json::{Value, json};

use super::CONCURRENCY;
use super::page::{PageRead, PageSize, StreamEntry, stored_headers};
use crate::limits;
use crate::nats::api::{Api, RequestError, RequestKind, unix_nanos};
use outboxd_event::jetstream::inbound::InboundMessage;

const DIRECT_GET: &str = "DIRECT.GET";

/// The maximum number of messages in a batch.
const BATCH: usize = 1_000;

const STREAM: &str = "Nats-Stream";
const SUBJECT: &str = "Nats-Subject";
const SEQUENCE: &str = "Nats-Sequence";
const TIME: &str = "Nats-Time-Stamp";
const PREVIOUS: &str = "Nats-Last-Sequence";

/// The headers that the server appends to a single message and to a message in a batch.
const ADDED: &[&str] = &[STREAM, SUBJECT, SEQUENCE, TIME];
const ADDED_IN_BATCH: &[&str] = &[STREAM, SUBJECT, SEQUENCE, TIME, PREVIOUS, "Nats-Num-Pending"];

/// Reads one message of about `size` bytes. Returns `None` if no replica of our stream returned one.
pub(super) async fn get(api: &Api, request: Value, size: usize) -> Result<Option<StreamEntry>, RequestError> {
    let reservation = api.reads.reserve(size, api.client.max_payload()).await;
    let measurement = reservation.measure();
    let response = api.send(DIRECT_GET, RequestKind::Read, api.subject(DIRECT_GET), request.to_string().into()).await?;
    measurement.on_response(response.length);
    measurement.finish();
    parse(response, &api.stream, ADDED)
}

/// Reads the start of a page with one request per message, for servers without batched gets.
pub(super) async fn read_singly(api: &Api, page: &mut PageRead<'_>, size: PageSize) -> Result<(), RequestError> {
    // Responses that arrive out of order wait in memory.
    let fitting = limits::STREAM_READ_BYTES / api.client.max_payload().max(1);
    let count =
        if page.is_contiguous() { page.remaining().min(size.messages()).min(fitting).min(CONCURRENCY) } else { 1 };
    let first = page.next;
    let filter = page.filter;
    // Only the first request skips deleted messages. The others would all return the same one.
    let request =
        |seq| if seq == first { json!({ "seq": seq, "next_by_subj": filter }) } else { json!({ "seq": seq }) };
    let read = |seq| async move { (seq, get(api, request(seq), size.message).await) };
    let mut responses = stream::iter((first..).take(count.max(1))).map(read).buffered(CONCURRENCY);
    while let Some((seq, response)) = responses.next().await {
        match response? {
            Some(entry) => page.push(entry),
            None if seq < page.next => {}
            None => break,
        }
    }
    Ok(())
}

/// Reads the start of a page with one request. The first message may exceed the size of the page.
pub(super) async fn read_batch(api: &Api, page: &mut PageRead<'_>, size: PageSize) -> Result<(), RequestError> {
    let count = page.remaining().min(BATCH);
    let request = json!({ "seq": page.next, "next_by_subj": page.filter, "batch": count, "max_bytes": size.bytes });
    let reservation = api.reads.reserve(size.expected(count), size.bytes.max(api.client.max_payload())).await;
    let measurement = reservation.measure();
    let mut responses = pin!(api.send_for_many(DIRECT_GET, api.subject(DIRECT_GET), request.to_string().into()).await?);
    let mut previous = 0;
    while page.remaining() > 0 {
        let Some(response) = responses.next().await.transpose()? else { break };
        measurement.on_response(response.length);
        // A connection between servers that breaks and recovers loses messages from the middle of a batch.
        let follows = appended_header(&response, PREVIOUS).and_then(|seq| seq.parse().ok()).unwrap_or(0) == previous;
        let Some(entry) = parse(response, &api.stream, ADDED_IN_BATCH)? else { break };
        if !follows {
            break;
        }
        previous = entry.message.stream_seq;
        page.push(entry);
    }
    measurement.finish();
    Ok(())
}

/// Returns the header value that the server appended. A stored message can have a header of the same name, for example
/// from `republish`.
fn appended_header<'a>(response: &'a Message, name: &'static str) -> Option<&'a str> {
    response.headers.as_ref()?.get_last(name).map(|value| value.as_str())
}

fn parse(response: Message, stream: &str, appended: &[&str]) -> Result<Option<StreamEntry>, RequestError> {
    let seq = appended_header(&response, SEQUENCE).and_then(|seq| seq.parse().ok());
    // The status is checked second, because older servers store and return a status that a publisher has sent.
    let (Some(stream_seq), Some(subject), Some(headers)) =
        (seq, appended_header(&response, SUBJECT), &response.headers)
    else {
        return match response.status.map(|status| status.as_u16()) {
            // The end of the batch, or not found.
            Some(204 | 404) => Ok(None),
            Some(code) => Err(RequestError::InvalidResponse { what: DIRECT_GET, detail: format!("status {code}") }),
            None => {
                Err(RequestError::InvalidResponse { what: DIRECT_GET, detail: "neither sequence nor subject".into() })
            }
        };
    };
    if appended_header(&response, STREAM) != Some(stream) {
        return Ok(None);
    }
    Ok(Some(StreamEntry::with_payload(InboundMessage {
        stream_seq,
        stored_at: appended_header(&response, TIME).map_or(0, unix_nanos),
        subject: subject.to_owned(),
        headers: stored_headers(headers, appended),
        payload: response.payload.clone(),
        unreadable: None,
    })))
}
