//! Sizes and schedules pull requests so that they stay within the limits of the consumer. Performs no I/O.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use crate::nats::api::nanos;
use crate::nats::consume::plan::PullLimits;

/// The longest expiry of a pull request. A revoked pull permission is only noticed at the next request.
const MAX_EXPIRES: Duration = Duration::from_secs(20);
/// Longest interval between the idle heartbeats of a request.
const MAX_HEARTBEAT: Duration = Duration::from_secs(5);
/// Shortest interval between requests that the server ends before they are filled.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// One pull request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PullRequest {
    /// The last tokens of the reply subject, which identify the request in [`PullRequests::on_rejected`].
    pub(super) tag: String,
    pub(super) body: Value,
}

/// The open pull requests of a session.
pub(super) struct PullRequests {
    limits: PullLimits,
    /// Number of times that `limits` has changed.
    generation: u64,
    /// The byte limit of a request, unless the consumer's limit is lower.
    own_max_bytes: usize,
    /// Messages that were requested and have not arrived.
    credit: usize,
    /// Bytes left of the open request, if there is exactly one and it has a byte limit.
    bytes_left: Option<usize>,
    /// The next message is expected to exceed the byte limit of a request.
    oversized: bool,
    last_sent: Instant,
    not_before: Instant,
}

impl PullRequests {
    pub(super) fn new(limits: PullLimits, own_max_bytes: usize, now: Instant) -> Self {
        Self {
            limits,
            generation: 0,
            own_max_bytes,
            credit: 0,
            bytes_left: None,
            oversized: false,
            last_sent: now,
            not_before: now,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.credit > 0
    }

    /// The earliest time of the next request.
    pub(super) fn not_before(&self) -> Instant {
        self.not_before
    }

    /// Applies the consumer's current limits to later requests. Returns whether they have changed.
    pub(super) fn set_limits(&mut self, limits: PullLimits) -> bool {
        let changed = std::mem::replace(&mut self.limits, limits) != limits;
        self.generation += u64::from(changed);
        changed
    }

    fn max_bytes(&self) -> usize {
        self.limits.bytes().map_or(self.own_max_bytes, |limit| limit.min(self.own_max_bytes))
    }

    /// Returns the request to send, if one is due. `batch` is the batch size, and `collected` counts the messages not
    /// yet passed to the inbox.
    pub(super) fn next(&mut self, batch: usize, collected: usize, now: Instant) -> Option<PullRequest> {
        if now.duration_since(self.last_sent) > MAX_EXPIRES + MAX_HEARTBEAT {
            // Every request has expired by now, even if its status message was lost.
            self.credit = 0;
        }
        let size = if self.oversized { 1 } else { self.limits.batch().map_or(batch, |limit| limit.min(batch)) };
        // The server sends no status when it drops a request above `max_waiting`, or when a request uses exactly its
        // bytes. Both can be accounted for only if requests do not overlap.
        let may_overlap = self.limits.waiting().is_none() && self.limits.bytes().is_none();
        let low_water = if may_overlap { size / 2 } else { 0 };
        let capacity = (2 * batch).saturating_sub(collected + self.credit);
        if self.credit > low_water || capacity == 0 || now < self.not_before {
            return None;
        }
        let count = capacity.min(size);
        let expires = self.limits.expires().map_or(MAX_EXPIRES, |limit| limit.min(MAX_EXPIRES));
        // An oversized message would block all later ones. It is requested alone, without a byte limit.
        let max_bytes = (!self.oversized).then(|| self.max_bytes());
        self.bytes_left = if self.credit == 0 { max_bytes } else { None };
        self.credit += count;
        self.last_sent = now;
        let body = json!({
            "batch": count,
            "max_bytes": max_bytes.unwrap_or(0),
            "expires": nanos(expires),
            "idle_heartbeat": nanos(MAX_HEARTBEAT.min(expires / 2)),
        });
        Some(PullRequest { tag: format!("{}.{count}", self.generation), body })
    }

    /// Records a delivery. `bytes` counts subject, reply subject, headers and payload, as the server does.
    pub(super) fn on_delivered(&mut self, bytes: usize) {
        self.oversized = bytes > self.max_bytes();
        self.bytes_left = self.bytes_left.and_then(|left| left.checked_sub(bytes));
        self.credit = if self.bytes_left == Some(0) { 0 } else { self.credit.saturating_sub(1) };
    }

    /// Records that the server ended a request with `messages` remaining. `None` ends all open requests.
    pub(super) fn on_ended(&mut self, messages: Option<usize>) {
        self.release(messages);
        self.not_before = self.last_sent + RETRY_INTERVAL;
    }

    /// Records that the server ended a request because the next message exceeds its remaining `bytes`.
    pub(super) fn on_out_of_bytes(&mut self, messages: Option<usize>, bytes: Option<usize>) {
        self.release(messages);
        self.oversized |= bytes.is_none_or(|left| left >= self.max_bytes());
    }

    /// Records that the server rejected the request with this tag. Returns whether it was made under the current
    /// limits.
    pub(super) fn on_rejected(&mut self, tag: &str) -> bool {
        let parsed =
            tag.split_once('.').and_then(|(generation, count)| generation.parse().ok().zip(count.parse().ok()));
        self.on_ended(parsed.map(|(_, count)| count));
        parsed.is_none_or(|(generation, _): (u64, usize)| generation == self.generation)
    }

    fn release(&mut self, messages: Option<usize>) {
        self.credit = messages.map_or(0, |messages| self.credit.saturating_sub(messages));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BATCH: usize = 256;

    fn limits(config: Value) -> PullLimits {
        serde_json::from_value(config).unwrap()
    }

    /// Returns the message and byte limits of the next request.
    fn next(requests: &mut PullRequests, now: Instant) -> Option<(u64, u64)> {
        let body = requests.next(BATCH, 0, now)?.body;
        body["batch"].as_u64().zip(body["max_bytes"].as_u64())
    }

    #[test]
    fn request_stays_within_every_limit() {
        let now = Instant::now();
        let body = |config| PullRequests::new(limits(config), 8_000, now).next(BATCH, 0, now).unwrap().body;
        let expires = nanos(MAX_EXPIRES);
        let heartbeat = nanos(MAX_HEARTBEAT);
        let usual = json!({ "batch": 256, "max_bytes": 8_000, "expires": expires, "idle_heartbeat": heartbeat });
        assert_eq!(body(json!({ "max_waiting": 512 })), usual);
        assert_eq!(body(json!({ "max_batch": 999, "max_bytes": 9_000, "max_expires": 2 * expires })), usual);
        assert_eq!(
            body(json!({ "max_batch": 7, "max_bytes": 500, "max_expires": 1_000_000_000 })),
            json!({ "batch": 7, "max_bytes": 500, "expires": 1_000_000_000, "idle_heartbeat": 500_000_000 })
        );
    }

    #[test]
    fn requests_overlap_unless_their_number_or_bytes_are_limited() {
        let now = Instant::now();
        for (config, overlap) in
            [(json!({}), true), (json!({ "max_waiting": 1 }), false), (json!({ "max_bytes": 7_000 }), false)]
        {
            let mut requests = PullRequests::new(limits(config), 8_000, now);
            assert!(next(&mut requests, now).is_some());
            (1..BATCH).for_each(|_| requests.on_delivered(1));
            assert_eq!(next(&mut requests, now).is_some(), overlap);
            requests.on_delivered(1);
            assert_eq!(next(&mut requests, now).is_some(), !overlap);
        }
    }

    #[test]
    fn request_ends_when_its_bytes_are_used_exactly() {
        let now = Instant::now();
        let mut requests = PullRequests::new(limits(json!({ "max_bytes": 1_000 })), 8_000, now);
        assert_eq!(next(&mut requests, now), Some((256, 1_000)));
        requests.on_delivered(500);
        assert_eq!(next(&mut requests, now), None);
        requests.on_delivered(500);
        assert_eq!(next(&mut requests, now), Some((256, 1_000)));
    }

    #[test]
    fn oversized_messages_are_requested_one_at_a_time() {
        let now = Instant::now();
        let mut requests = PullRequests::new(limits(json!({ "max_bytes": 1_000 })), 8_000, now);
        assert_eq!(next(&mut requests, now), Some((256, 1_000)));
        requests.on_delivered(600);
        requests.on_out_of_bytes(Some(255), Some(400));
        assert_eq!(next(&mut requests, now), Some((256, 1_000)), "it may fit into a new request");
        requests.on_out_of_bytes(Some(256), Some(1_000));
        for bytes in [5_000, 5_000, 600] {
            assert_eq!((next(&mut requests, now), next(&mut requests, now)), (Some((1, 0)), None));
            requests.on_delivered(bytes);
        }
        assert_eq!(next(&mut requests, now), Some((256, 1_000)));
    }

    #[test]
    fn rejected_or_expired_request_is_retried_after_a_delay() {
        let now = Instant::now();
        let mut requests = PullRequests::new(PullLimits::default(), 8_000, now);
        let first = requests.next(BATCH, 0, now).unwrap();
        assert!(requests.on_rejected(&first.tag));
        assert!(requests.set_limits(limits(json!({ "max_batch": 10 }))));
        assert!(!requests.on_rejected(&first.tag), "it was made under the earlier limits");
        assert_eq!((next(&mut requests, now), next(&mut requests, now + RETRY_INTERVAL)), (None, Some((10, 8_000))));
        requests.on_ended(Some(10));
        assert_eq!(next(&mut requests, now + RETRY_INTERVAL), None);
        assert_eq!(next(&mut requests, now + 2 * RETRY_INTERVAL), Some((10, 8_000)));
    }
}
