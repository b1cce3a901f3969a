//! Requests `STREAM.INFO`, which all callers on a connection share. See [`super::shared_request`].
//!
//! A stream without a leader may not respond at all, so the request is repeated until any server does.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep, sleep_until};

use super::shared_request::{Joined, Turn};
use super::{Api, INFO, RequestError, StreamInfo, decode_small, none_if_missing};
use crate::nats::timers::{CONNECTION_CHECK_INTERVAL, INFO_TIMEOUT, LATE_RESPONSE, LEADER_WAIT};
use outboxd_event::jetstream::error_codes::STREAM_NOT_FOUND;

/// The body of a response. Each caller decodes it, so that only its bytes are kept.
pub(super) type InfoResponse = Result<Bytes, RequestError>;

impl Api {
    /// Requests `STREAM.INFO` from the stream's leader.
    pub(in crate::nats) async fn stream_info(&self) -> Result<StreamInfo, RequestError> {
        let info = self.any_stream_info().await?;
        if info.is_from_leader() { Ok(info) } else { Err(RequestError::NoLeader) }
    }

    /// Like [`Self::stream_info`], but returns `None` if the stream does not exist.
    pub(in crate::nats) async fn find_stream(&self) -> Result<Option<StreamInfo>, RequestError> {
        none_if_missing(STREAM_NOT_FOUND, self.stream_info().await)
    }

    /// Like [`Self::stream_info`], but returns a follower's response if the leader gives none. Its state proves nothing.
    pub(in crate::nats) async fn any_stream_info(&self) -> Result<StreamInfo, RequestError> {
        let response = tokio::select! {
            biased;
            response = self.shared_info() => response?,
            () = self.info_timeout() => return Err(RequestError::Timeout { what: INFO }),
        };
        decode_small(INFO, &response)
    }

    async fn info_timeout(&self) {
        let asked_at = Instant::now();
        loop {
            sleep(CONNECTION_CHECK_INTERVAL).await;
            let now = Instant::now();
            let since = self.info.finished_at().map_or(asked_at, |finished_at| finished_at.max(asked_at));
            if self.link.free_since(since, now) + INFO_TIMEOUT <= now {
                return;
            }
        }
    }

    async fn shared_info(&self) -> InfoResponse {
        let mut turn = match self.info.join().await {
            Joined::Result(response) => return response,
            Joined::Turn(turn) => turn,
        };
        let (mut response, round_trip) = self.first_info_response(&mut turn).await;
        // A replica that has just joined responds beside the leader, and may be faster every time.
        if response.as_ref().is_ok_and(|body| is_from_leader(body) == Some(false))
            && let Some(from_leader) = self.leader_info_within(round_trip + LEADER_WAIT).await
        {
            response = Ok(from_leader);
        }
        turn.finish(response.clone(), round_trip, Instant::now());
        response
    }

    /// Returns the first response to any attempt, and how long it took.
    async fn first_info_response(&self, turn: &mut Turn<'_, InfoResponse>) -> (InfoResponse, Duration) {
        let attempt = || async {
            let sent_at = Instant::now();
            let response = self.send_once(INFO, self.subject(INFO), Bytes::new()).await;
            (response.map(|message| message.payload), sent_at.elapsed())
        };
        let mut attempts = FuturesUnordered::new();
        let mut due = turn.next_request();
        loop {
            if let Some(due) = due {
                tokio::select! {
                    biased;
                    Some(response) = attempts.next() => return response,
                    () = sleep_until(due) => {}
                }
            }
            let now = Instant::now();
            if !attempts.is_empty() && self.link.has_moved_within(LATE_RESPONSE, now) {
                // A repeat would wait behind the same large message.
                due = Some(now + CONNECTION_CHECK_INTERVAL);
                continue;
            }
            attempts.push(attempt());
            turn.on_request(now);
            due = turn.next_request();
        }
    }

    /// Sends `STREAM.INFO` once more, and returns the leader's response if it is among those that arrive in `time`.
    async fn leader_info_within(&self, time: Duration) -> Option<Bytes> {
        let inbox = self.client.new_inbox();
        let responses = self.client.subscribe(inbox.clone()).await.ok()?;
        self.client.publish_with_reply(self.subject(INFO), inbox, Bytes::new()).await.ok()?;
        let bodies = responses.take_until(sleep(time)).map(|response| response.payload);
        let from_leader = bodies.filter(|body| std::future::ready(is_from_leader(body) == Some(true)));
        pin!(from_leader).next().await
    }
}

/// Returns `None` for an error or an invalid response.
fn is_from_leader(body: &[u8]) -> Option<bool> {
    decode_small::<StreamInfo>(INFO, body).ok().map(|info| info.is_from_leader())
}
