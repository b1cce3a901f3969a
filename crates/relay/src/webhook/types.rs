//! The request to a webhook and its result.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use smol_str::SmolStr;

use crate::webhook::headers::RequestHeaders;
use crate::webhook::route::Route;
use outboxd_event::{AggregateKey, Seq, quote};

/// An unsigned request for one event or for a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebhookRequest {
    /// The value of `webhook-id`, which is the same for every delivery of the event.
    pub id: String,
    pub route: Route,
    pub headers: RequestHeaders,
    pub body: Bytes,
    pub kind: RequestKind,
    /// The events in the request and their tenant, for the request log.
    pub events: Arc<[EventLabel]>,
    pub tenant: Option<Arc<str>>,
}

/// How a request relates to [batches](super::batch).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RequestKind {
    #[default]
    Single,
    /// The body is compact JSON, and the request is sent only as part of a batch.
    BatchItem,
    Batch,
}

/// What identifies an event of a request to a person.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventLabel {
    pub seq: Seq,
    pub id: SmolStr,
    pub event_type: SmolStr,
    pub key: AggregateKey,
}

impl EventLabel {
    pub fn new(seq: Seq, id: &str, event_type: &str, key: AggregateKey) -> Self {
        Self { seq, id: id.into(), event_type: event_type.into(), key }
    }
}

/// What a webhook's settings make of an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Prepared {
    Send(WebhookRequest),
    /// The event does not match `event_types` or `filter`.
    Skip,
    /// No request can be built, for this reason. The event fails at this webhook.
    Invalid(String),
}

/// The kinds of events that take turns at an endpoint. Each has its own queue, so that none can starve another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Untried events, from the start of the backlog.
    Oldest,
    /// Untried events, from its end. Used only while the oldest ones keep failing.
    Newest,
    /// Events whose wait after a failure is over.
    Retry,
}

impl Lane {
    pub(crate) const ALL: [Self; 3] = [Self::Oldest, Self::Newest, Self::Retry];
}

/// The result of one request. Its text never contains a secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PostResult {
    /// The status line has arrived.
    Response {
        status: u16,
        /// The delay that `Retry-After` asks for.
        retry_after: Option<Duration>,
        /// The start of the body or a hint. May be empty.
        detail: String,
    },
    /// Nothing was sent: the connection, DNS or TLS failed, or a file with credentials is unusable.
    NotSent(String),
    /// The request timed out, or the connection closed first. The receiver may have processed it.
    NoResponse(String),
    /// Nothing was sent, because `batch_body` failed for these events. This says nothing about the endpoint.
    Invalid(String),
}

/// What a [`PostResult`] means for the delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResultClass {
    Delivered,
    /// The endpoint is unreachable, or cannot take the event at the moment. No attempt is counted.
    Outage,
    /// The endpoint refuses this event. The attempt is counted.
    Rejected,
    /// Either the endpoint or the event is at fault. The attempt is counted only if other events succeed.
    Ambiguous,
    /// The endpoint wants no more events, so the webhook is paused.
    Gone,
}

impl PostResult {
    /// Returns the class by default. [`WebhookSettings::classify`](super::settings::WebhookSettings::classify) adds the
    /// statuses that a webhook configures.
    pub fn class(&self) -> ResultClass {
        match self {
            PostResult::Response { status: 200..=299, .. } => ResultClass::Delivered,
            PostResult::Response { status: 429 | 503, .. } | PostResult::NotSent(_) => ResultClass::Outage,
            PostResult::Response { status: 400 | 413 | 422, .. } | PostResult::Invalid(_) => ResultClass::Rejected,
            PostResult::Response { status: 410, .. } => ResultClass::Gone,
            PostResult::Response { .. } | PostResult::NoResponse(_) => ResultClass::Ambiguous,
        }
    }

    /// Returns for how long all requests must wait, if the result concerns the endpoint and not just the event.
    pub(super) fn endpoint_delay(&self) -> Option<Duration> {
        match self {
            PostResult::NotSent(_) => Some(Duration::ZERO),
            PostResult::Response { status: 429 | 503, retry_after, .. } => *retry_after,
            PostResult::Response { .. } | PostResult::NoResponse(_) | PostResult::Invalid(_) => None,
        }
    }

    /// Returns for how long this event alone must wait at least.
    pub(super) fn event_delay(&self) -> Option<Duration> {
        match self {
            PostResult::Response { retry_after, .. } if self.class() != ResultClass::Outage => *retry_after,
            _ => None,
        }
    }

    /// Describes the result in one line, for `last_error`. The body of a 2xx is left out, because it often repeats the
    /// payload.
    pub fn describe(&self) -> String {
        match self {
            PostResult::Response { status, detail, .. } if !detail.is_empty() && !matches!(status, 200..=299) => {
                format!("HTTP {status}: {detail}")
            }
            PostResult::Response { status, .. } => format!("HTTP {status}"),
            PostResult::NotSent(reason) | PostResult::NoResponse(reason) | PostResult::Invalid(reason) => {
                reason.clone()
            }
        }
    }

    /// Describes the result for the log. Every body is left out, because an error can quote the payload too, and an
    /// erasure does not reach the log.
    pub fn summary(&self) -> String {
        match self {
            PostResult::Response { status, .. } => format!("HTTP {status}"),
            _ => quote::hide(&self.describe()).into_owned(),
        }
    }
}
