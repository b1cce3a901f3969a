//! The requests that a receiver records and the responses that its script returns.

use std::time::Duration;

use bytes::Bytes;
use hyper::{HeaderMap, Method};
use serde_json::Value;

/// A request that has arrived completely.
#[derive(Clone, Debug)]
pub struct Request {
    pub method: Method,
    /// The path and query, or the whole URL in a request to a proxy.
    pub target: String,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// When the body had arrived, in nanoseconds since the Unix epoch.
    pub received_ns: i128,
    /// The status that the script chose, or `None` if it chose not to respond.
    pub status: Option<u16>,
}

impl Request {
    /// Returns the first value of a header, or an empty string.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// Returns `ce-id`, or `webhook-id` for formats that have no CloudEvents headers.
    pub fn event_id(&self) -> &str {
        self.header(if self.headers.contains_key("ce-id") { "ce-id" } else { "webhook-id" })
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns the body as JSON, or `null` if it is not JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    /// Returns whether the script chose a 2xx status. The sender may not have seen it.
    pub fn is_accepted(&self) -> bool {
        self.status.is_some_and(|status| (200..300).contains(&status))
    }
}

/// What a receiver does with a request.
#[derive(Clone, Debug)]
pub struct Response {
    pub(super) action: Action,
    pub(super) delay: Duration,
    pub(super) headers: Vec<(String, String)>,
    pub(super) body: ResponseBody,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    Respond(u16),
    Hang,
    Close,
}

#[derive(Clone, Debug)]
pub(super) enum ResponseBody {
    Complete(Bytes),
    Endless,
    Stalled,
}

impl Response {
    /// Responds with 204.
    pub fn ok() -> Self {
        Self::status(204)
    }

    pub fn status(status: u16) -> Self {
        Self::new(Action::Respond(status))
    }

    /// Keeps the connection open without responding.
    pub fn never() -> Self {
        Self::new(Action::Hang)
    }

    /// Closes the connection without responding.
    pub fn close() -> Self {
        Self::new(Action::Close)
    }

    pub fn header(mut self, name: &str, value: impl Into<String>) -> Self {
        self.headers.push((name.to_owned(), value.into()));
        self
    }

    pub fn body(self, body: impl Into<Bytes>) -> Self {
        Self { body: ResponseBody::Complete(body.into()), ..self }
    }

    /// Sends body data for as long as the client reads it.
    pub fn endless_body(self) -> Self {
        Self { body: ResponseBody::Endless, ..self }
    }

    /// Sends the head of the response and never a body.
    pub fn stalled_body(self) -> Self {
        Self { body: ResponseBody::Stalled, ..self }
    }

    /// Waits before responding or closing.
    pub fn after(self, delay: Duration) -> Self {
        Self { delay, ..self }
    }

    fn new(action: Action) -> Self {
        Self { action, delay: Duration::ZERO, headers: Vec::new(), body: ResponseBody::Complete(Bytes::new()) }
    }
}
