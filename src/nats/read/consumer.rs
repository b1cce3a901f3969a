//! Reads through a temporary consumer, the only way to get a message at its stored size or to get only its headers.
//!
//! Each read creates a consumer, pulls once and deletes it. The consumer may run on a replica that lags, so the end of
//! its messages does not prove the end of the stream.

use std::pin::pin;

use async_nats::Message;
use bytes::Bytes;
use futures_util::StreamExt;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use super::page::{ALL_SUBJECTS, PageRead, StreamEntry, stored_headers};
use super::route::MAX_SUBJECT_LEN;
use crate::nats::api::{Api, CONSUMER_CREATE, Measurement, RequestError, RequestKind, nanos};
use crate::nats::timers::TEMPORARY_CONSUMER_TTL;
use outboxd_event::jetstream::inbound::InboundMessage;

pub(super) const NEXT: &str = "CONSUMER.MSG.NEXT";
const DELETE: &str = "CONSUMER.DELETE";

/// The size of the omitted payload, appended by the server.
const PAYLOAD_SIZE: &str = "Nats-Msg-Size";

/// What to deliver of each message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content {
    Headers,
    Full,
}

#[derive(Deserialize)]
struct CreateResponse {
    num_pending: u64,
    config: ConsumerLimits,
}

/// Limits that the account or the server imposes on a consumer.
#[derive(Deserialize)]
struct ConsumerLimits {
    #[serde(default)]
    max_batch: usize,
}

/// A consumer that starts at the next message of a page.
pub(super) struct TemporaryConsumer {
    name: String,
    content: Content,
    /// How many messages one pull can return.
    available: usize,
}

impl TemporaryConsumer {
    pub(super) async fn create(api: &Api, from: u64, filter: &str, content: Content) -> Result<Self, RequestError> {
        let name = format!("outboxd-read-{}", uuid::Uuid::now_v7().simple());
        let config = json!({
            "name": name,
            "deliver_policy": "by_start_sequence",
            "opt_start_seq": from,
            "filter_subject": if filter == ALL_SUBJECTS { "" } else { filter },
            "headers_only": content == Content::Headers,
            "ack_policy": "none",
            "num_replicas": 1,
            "mem_storage": true,
            "inactive_threshold": nanos(TEMPORARY_CONSUMER_TTL),
        });
        let request = json!({ "stream_name": api.stream, "config": config }).to_string();
        let subject = format!("{}.{name}", api.subject(CONSUMER_CREATE));
        let CreateResponse { num_pending, config } = api.request(CONSUMER_CREATE, subject, request.into()).await?;
        let pending = usize::try_from(num_pending).unwrap_or(usize::MAX);
        let available = if config.max_batch > 0 { pending.min(config.max_batch) } else { pending };
        Ok(Self { name, content, available })
    }

    /// Returns the byte limit of a pull, which fits the largest message. The server counts both subjects too.
    pub(super) fn max_bytes(api: &Api) -> usize {
        api.client.max_payload() + 2 * MAX_SUBJECT_LEN
    }

    /// Reads up to `limit` messages into the page.
    pub(super) async fn pull(
        &self,
        api: &Api,
        page: &mut PageRead<'_>,
        limit: usize,
        measurement: Measurement<'_>,
    ) -> Result<(), RequestError> {
        let count = page.remaining().min(limit).min(self.available);
        if count == 0 {
            return Ok(());
        }
        let request = json!({ "batch": count, "max_bytes": Self::max_bytes(api), "no_wait": true }).to_string();
        let subject = format!("{}.{}", api.subject(NEXT), self.name);
        let mut responses = pin!(api.send_for_many(NEXT, subject, request.into()).await?);
        for number in (1..).take(count) {
            let Some(response) = responses.next().await.transpose()? else { break };
            measurement.on_response(response.length);
            match self.parse(&response, &api.stream) {
                Some((delivery, entry)) if delivery == number => page.push(entry),
                // A delivery was lost.
                Some(_) => break,
                // There are no more messages.
                None if response.status.is_some_and(|status| matches!(status.as_u16(), 404 | 408)) => break,
                // The next message would exceed `max_bytes`.
                None if number > 1 && response.status.is_some_and(|status| status.as_u16() == 409) => break,
                None => {
                    let detail =
                        response.description.unwrap_or_else(|| "not a delivery from the temporary consumer".into());
                    return Err(RequestError::InvalidResponse { what: NEXT, detail });
                }
            }
            if page.remaining() == 0 {
                break;
            }
        }
        measurement.finish();
        Ok(())
    }

    /// Pulls at most one message. Succeeds if there is any response.
    pub(super) async fn pull_and_discard(&self, api: &Api) -> Result<(), RequestError> {
        let request = json!({ "batch": 1, "no_wait": true }).to_string();
        let subject = format!("{}.{}", api.subject(NEXT), self.name);
        api.send(NEXT, RequestKind::Small, subject, request.into()).await.map(drop)
    }

    pub(super) async fn delete(self, api: &Api) {
        let subject = format!("{}.{}", api.subject(DELETE), self.name);
        if let Err(fault) = api.request::<IgnoredAny>(DELETE, subject, Bytes::new()).await {
            tracing::debug!(%fault, consumer = self.name, "cannot delete a temporary consumer, leaving it to expire");
        }
    }

    /// Returns the consumer sequence and the message, or `None` if this is not a delivery from this consumer.
    fn parse(&self, response: &Message, stream: &str) -> Option<(u64, StreamEntry)> {
        // $JS.ACK[.<domain>.<account>].<stream>.<consumer>.<deliveries>.<stream seq>.<consumer seq>.<time>.<pending>
        let reply = response.reply.as_deref()?;
        let (_, numbers) = reply.split_once(&format!(".{stream}.{}.", self.name))?;
        let mut numbers = numbers.split('.').skip(1).map(|number| number.parse::<u64>().ok());
        let stream_seq = numbers.next()??;
        let delivery = numbers.next()??;
        let time = numbers.next()??;
        let (omitted, added) = match self.content {
            Content::Full => (0, &[][..]),
            Content::Headers => {
                (response.headers.as_ref()?.get_last(PAYLOAD_SIZE)?.as_str().parse().ok()?, &[PAYLOAD_SIZE][..])
            }
        };
        let message = InboundMessage {
            stream_seq,
            stored_at: i64::try_from(time).ok()?,
            subject: response.subject.to_string(),
            headers: response.headers.as_ref().map(|headers| stored_headers(headers, added)).unwrap_or_default(),
            payload: response.payload.clone(),
            unreadable: None,
        };
        let size = response.length.saturating_sub(reply.len()).saturating_add(omitted);
        Some((delivery, StreamEntry { message, size, has_payload: omitted == 0 }))
    }
}
