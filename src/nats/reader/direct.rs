//! Reading with `DIRECT.GET`.
//!
//! Any replica of the stream may answer, and so may any mirror of it. A replica can lag, but what it has is a prefix of the
//! stream. A mirror can lack any message, or mirror another stream of the same name. So an answer counts only if it is a
//! message whose `Nats-Stream` header names our stream. "Not found" names no stream, and proves nothing.

use std::pin::pin;

use async_nats::Message;
use futures_util::stream::{self, StreamExt};
use serde_json::{Value, json};

use super::page::{Entry, Page, stored_headers};
use crate::limits;
use crate::nats::api::{Api, ApiFault, unix_nanos};
use outboxd_core::inbox::identity::Inbound;

const VERB: &str = "DIRECT.GET";

/// Messages and bytes of one batch; one message is always returned.
const BATCH: usize = 1_000;
const BATCH_BYTES: usize = 8 << 20;

const STREAM: &str = "Nats-Stream";
const SUBJECT: &str = "Nats-Subject";
const SEQUENCE: &str = "Nats-Sequence";
const TIME: &str = "Nats-Time-Stamp";
const PREVIOUS: &str = "Nats-Last-Sequence";

/// The headers that the server appends to a message, alone and in a batch.
const ADDED: &[&str] = &[STREAM, SUBJECT, SEQUENCE, TIME];
const ADDED_IN_BATCH: &[&str] = &[STREAM, SUBJECT, SEQUENCE, TIME, PREVIOUS, "Nats-Num-Pending"];

/// Reads one message. `None` if no replica of our stream returned one.
pub(super) async fn get(api: &Api, request: Value) -> Result<Option<Entry>, ApiFault> {
    parse(api.send(VERB, api.subject(VERB), request.to_string().into()).await?, &api.stream, ADDED)
}

/// Reads the start of a page with up to `width` concurrent requests, for servers without batches.
pub(super) async fn read_singly(api: &Api, page: &mut Page<'_>, width: usize) -> Result<(), ApiFault> {
    let largest = api.client.max_payload().max(1);
    let count = if page.is_contiguous() { page.remaining().min(width).min(limits::READ_BACK / largest) } else { 1 };
    let _room = api.room(count.max(1) * largest).await;
    let (first, filter) = (page.next, page.filter);
    // Only the first request skips deleted messages. The others would all return the same one.
    let request =
        |seq| if seq == first { json!({ "seq": seq, "next_by_subj": filter }) } else { json!({ "seq": seq }) };
    let read = |seq| async move { (seq, get(api, request(seq)).await) };
    let mut answers = stream::iter((first..).take(count.max(1))).map(read).buffered(width);
    while let Some((seq, answer)) = answers.next().await {
        match answer? {
            Some(entry) => page.push(entry),
            None if seq < page.next => {}
            None => break,
        }
    }
    Ok(())
}

/// Reads the start of a page with one request.
pub(super) async fn read_batch(api: &Api, page: &mut Page<'_>) -> Result<(), ApiFault> {
    let count = page.remaining().min(BATCH);
    let request = json!({ "seq": page.next, "next_by_subj": page.filter, "batch": count, "max_bytes": BATCH_BYTES });
    let _room = api.room(BATCH_BYTES.max(api.client.max_payload())).await;
    let mut answers = pin!(api.send_for_many(VERB, api.subject(VERB), request.to_string().into()).await?);
    let mut previous = 0;
    while page.remaining() > 0 {
        let Some(answer) = answers.next().await.transpose()? else { break };
        // A connection between servers that breaks and recovers loses messages from the middle of a batch.
        let follows = added(&answer, PREVIOUS).and_then(|seq| seq.parse().ok()).unwrap_or(0) == previous;
        let Some(entry) = parse(answer, &api.stream, ADDED_IN_BATCH)?.filter(|_| follows) else { break };
        previous = entry.message.stream_seq;
        page.push(entry);
    }
    Ok(())
}

/// The value that the server appended. A stored message can have a header of the same name, for instance from `republish`.
fn added<'a>(answer: &'a Message, name: &'static str) -> Option<&'a str> {
    answer.headers.as_ref()?.get_last(name).map(|value| value.as_str())
}

fn parse(answer: Message, stream: &str, appended: &[&str]) -> Result<Option<Entry>, ApiFault> {
    let seq = added(&answer, SEQUENCE).and_then(|seq| seq.parse().ok());
    // The status is checked second, because older servers store and return a status that a publisher has sent.
    let (Some(stream_seq), Some(subject), Some(headers)) = (seq, added(&answer, SUBJECT), &answer.headers) else {
        return match answer.status.map(|status| status.as_u16()) {
            // end of the batch, or not found
            Some(204 | 404) => Ok(None),
            Some(code) => Err(ApiFault::Garbled { what: VERB, detail: format!("status {code}") }),
            None => Err(ApiFault::Garbled { what: VERB, detail: "neither sequence nor subject".into() }),
        };
    };
    if added(&answer, STREAM) != Some(stream) {
        return Ok(None);
    }
    Ok(Some(Entry::whole(Inbound {
        stream_seq,
        stored_at: added(&answer, TIME).map_or(0, unix_nanos),
        subject: subject.to_owned(),
        headers: stored_headers(headers, appended),
        payload: answer.payload.clone(),
        unreadable: None,
    })))
}
