//! How every API request waits for its response.
//!
//! A timeout cannot tell a slow response from a missing one, and bytes that arrive prove nothing on a busy connection.
//! But a connection delivers in order. So when a response is late, the client sends a *probe*, which is a `STREAM.INFO`
//! on the same connection:
//!
//! | what happens first | meaning | effect |
//! |---|---|---|
//! | the response arrives | the link or the server was slow | the request succeeds |
//! | the stream's leader answers the probe | the request is lost, or the server is still working on it | it is sent again; the third loss in a row is [`RequestError::Dropped`] |
//! | the probe fails | the link is silent, or the stream has no leader | the request fails with an error that is no refusal |
//!
//! A probe waits for as long as a large message is seen to cross the link. A read of stored messages also outlasts failed
//! probes, because a leaf node hides such a transfer.

use std::time::Duration;

use async_nats::client::RequestErrorKind;
use async_nats::connection::State;
use async_nats::{Message, Request, StatusCode};
use bytes::Bytes;
use futures_util::stream::{self, FuturesUnordered, Stream, StreamExt};
use tokio::time::{Instant, sleep, sleep_until};

use super::error::is_unavailable;
use super::{Api, Level, MAX_LOSSES, Recovery, RequestError, recovery};
use crate::limits;
use crate::nats::connect::INTERRUPTED_DOWNLOAD;
use crate::nats::timers::{LATE_RESPONSE, READ_TIMEOUT, REQUEST_CHECK_INTERVAL};

/// What a request asks of the server and the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::nats) enum RequestKind {
    /// The server responds at once, and with few bytes.
    Small,
    /// The server may have to search the stream, and responds with stored messages of any size.
    Read,
}

impl Api {
    /// Sends a request and returns the raw response. The server may receive the request more than once.
    pub(in crate::nats) async fn send(
        &self,
        what: &'static str,
        kind: RequestKind,
        subject: String,
        body: Bytes,
    ) -> Result<Message, RequestError> {
        // A response to an earlier attempt is as good as one to the latest.
        let mut attempts = FuturesUnordered::new();
        for attempt in 1..=MAX_LOSSES {
            attempts.push(self.send_once(what, subject.clone(), body.clone()));
            // A search of a long stream loads its blocks from disk, so each attempt gets more time.
            let delay = if kind == RequestKind::Read { LATE_RESPONSE * attempt } else { LATE_RESPONSE };
            let response = tokio::select! {
                biased;
                Some(response) = attempts.next() => response,
                error = self.missing_response(what, kind, delay) => Err(error),
            };
            let Err(error) = response else { return response };
            match recovery(Level::Request, &error) {
                Recovery::Repeat { .. } => {}
                Recovery::CheckLeader => {
                    self.probe().await.map_err(|_| error)?;
                    sleep(limits::PROBE_INTERVAL).await;
                }
                _ => return Err(error),
            }
        }
        Err(RequestError::Dropped { what })
    }

    /// Sends a read that has several responses, once. The caller detects the last response.
    pub(in crate::nats) async fn send_for_many(
        &self,
        what: &'static str,
        subject: String,
        body: Bytes,
    ) -> Result<impl Stream<Item = Result<Message, RequestError>> + Send, RequestError> {
        let lost = move |error: &dyn std::fmt::Display| self.disconnected(what, error);
        let inbox = self.client.new_inbox();
        let responses = self.client.subscribe(inbox.clone()).await.map_err(|error| lost(&error))?;
        let denied = Box::pin(self.denials.watch(&subject));
        self.client.publish_with_reply(subject, inbox, body).await.map_err(|error| lost(&error))?;
        Ok(stream::unfold((responses, denied), move |(mut responses, mut denied)| async move {
            let response = tokio::select! {
                biased;
                response = responses.next() => match response {
                    Some(response) if is_no_responders(&response) => Err(self.no_responders(what)),
                    Some(response) => Ok(response),
                    None => Err(lost(&"the subscription was closed")),
                },
                denied = &mut denied => Err(RequestError::Denied { denied }),
                error = self.closed(what) => Err(error),
                error = self.missing_response(what, RequestKind::Read, LATE_RESPONSE) => Err(error),
            };
            Some((response, (responses, denied)))
        }))
    }

    /// Returns `true` until the client has noticed that the connection is lost.
    pub(in crate::nats) fn is_open(&self) -> bool {
        self.link.is_open() && self.client.connection_state() != State::Disconnected
    }

    /// Sends a request, and waits for as long as the connection is open.
    pub(super) async fn send_once(
        &self,
        what: &'static str,
        subject: String,
        body: Bytes,
    ) -> Result<Message, RequestError> {
        let request = Request::new().payload(body).timeout(None);
        let denied = self.denials.watch(&subject);
        let response = tokio::select! {
            biased;
            response = self.client.send_request(subject, request) => response,
            denied = denied => return Err(RequestError::Denied { denied }),
            error = self.closed(what) => return Err(error),
        };
        response.map_err(|error| match error.kind() {
            RequestErrorKind::TimedOut => RequestError::Timeout { what },
            RequestErrorKind::NoResponders => self.no_responders(what),
            RequestErrorKind::InvalidSubject | RequestErrorKind::MaxPayloadExceeded | RequestErrorKind::Other => {
                self.disconnected(what, error)
            }
        })
    }

    fn disconnected(&self, what: &'static str, cause: impl std::fmt::Display) -> RequestError {
        let detail = if self.link.has_incomplete_message() { INTERRUPTED_DOWNLOAD.into() } else { cause.to_string() };
        RequestError::Disconnected { what, detail }
    }

    /// Completes when the connection is lost. The client keeps its pending requests in that case.
    async fn closed(&self, what: &'static str) -> RequestError {
        while self.is_open() {
            sleep(REQUEST_CHECK_INTERVAL).await;
        }
        self.disconnected(what, "no response has arrived")
    }

    /// Completes with the reason why the response to a request that was just sent should no longer be expected.
    async fn missing_response(&self, what: &'static str, kind: RequestKind, delay: Duration) -> RequestError {
        let sent = Instant::now();
        sleep(delay).await;
        loop {
            let next_probe = Instant::now() + LATE_RESPONSE;
            match self.probe().await {
                Ok(()) => return RequestError::Lost { what },
                Err(_) if kind == RequestKind::Read && sent.elapsed() < READ_TIMEOUT => sleep_until(next_probe).await,
                Err(RequestError::Timeout { .. }) => return RequestError::Timeout { what },
                Err(error) => return error,
            }
        }
    }

    /// Succeeds if the server that serves the stream has responded, even with a rejection.
    async fn probe(&self) -> Result<(), RequestError> {
        match self.stream_info().await {
            Ok(_) | Err(RequestError::Denied { .. }) => Ok(()),
            Err(RequestError::Rejected { error, .. }) if !is_unavailable(&error) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Returns whether this is a "no responders" status. A stored message can carry the same status, but it also has a
/// reply subject (from a consumer) or a sequence header (from a direct get).
fn is_no_responders(response: &Message) -> bool {
    let has_sequence = || response.headers.as_ref().is_some_and(|headers| headers.get("Nats-Sequence").is_some());
    response.status == Some(StatusCode::NO_RESPONDERS) && response.reply.is_none() && !has_sequence()
}
