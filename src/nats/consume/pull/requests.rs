//! Sizes and schedules pull requests so that they stay within the limits of the consumer and of the link. Performs no
//! I/O.

use serde_json::{Value, json};
use tokio::time::Instant;

use super::window::PullWindow;
use crate::nats::api::nanos;
use crate::nats::consume::plan::PullLimits;
use crate::nats::timers::{MAX_HEARTBEAT_INTERVAL, MAX_PULL_EXPIRY, PULL_RETRY_INTERVAL};

/// No request is added while this many full ones are open, which is far below the server's default `max_waiting`.
const MAX_OPEN_REQUESTS: usize = 8;

/// One pull request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PullRequest {
    /// The last tokens of the reply subject, with which a status refers to the request.
    pub(super) tag: String,
    pub(super) body: Value,
}

/// What a status says about the request that it ends.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Remainder<'a> {
    pub(super) tag: &'a str,
    /// The messages and the bytes that the request has not used.
    pub(super) messages: Option<usize>,
    pub(super) bytes: Option<usize>,
}

/// The contents of [`PullRequest::tag`].
struct Tag {
    generation: u64,
    series: u64,
    count: usize,
}

impl Tag {
    fn parse(tag: &str) -> Option<Self> {
        let mut tokens = tag.split('.');
        let generation = tokens.next()?.parse().ok()?;
        let series = tokens.next()?.parse().ok()?;
        Some(Self { generation, series, count: tokens.next()?.parse().ok()? })
    }
}

/// The open pull requests of a session.
pub(super) struct PullRequests {
    limits: PullLimits,
    /// Number of times that `limits` has changed.
    generation: u64,
    /// The byte limit of a request, unless the consumer's limit is lower.
    own_max_bytes: usize,
    window: PullWindow,
    /// Messages that were requested and have not arrived.
    credit: usize,
    /// The bytes that the open requests have left, if known. A request that uses exactly its bytes ends without a
    /// status, so `credit` can be too high until this is zero.
    bytes_left: Option<usize>,
    /// Grows with each request that is sent while no other is open.
    series: u64,
    /// The latest request may deliver a message that exceeds the window.
    admits_large_message: bool,
    /// The next message is expected to exceed the byte limit of a request.
    oversized: bool,
    last_sent: Instant,
    not_before: Instant,
}

impl PullRequests {
    pub(super) fn new(limits: PullLimits, own_max_bytes: usize, window: PullWindow, now: Instant) -> Self {
        Self {
            limits,
            generation: 0,
            own_max_bytes,
            window,
            credit: 0,
            bytes_left: None,
            series: 0,
            admits_large_message: false,
            oversized: false,
            last_sent: now,
            not_before: now,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.credit > 0
    }

    /// Returns whether a message that exceeds the window may be on its way.
    pub(super) fn may_deliver_large_message(&self) -> bool {
        self.is_open() && self.admits_large_message
    }

    /// Records that a large message holds back the statuses, so that their absence does not end the open requests.
    pub(super) fn on_link_busy(&mut self, now: Instant) {
        self.last_sent = now;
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
        if now.duration_since(self.last_sent) > MAX_PULL_EXPIRY + MAX_HEARTBEAT_INTERVAL {
            // Every request has expired by now, even if its status message was lost.
            self.credit = 0;
            self.window.on_ended();
        }
        let (size, low_water) = self.size_and_low_water(batch);
        let capacity = (2 * batch + self.window.in_transit()).saturating_sub(collected + self.credit);
        if self.credit > low_water || capacity == 0 || now < self.not_before {
            return None;
        }
        let count = capacity.min(size);
        let expires = self.limits.expires().map_or(MAX_PULL_EXPIRY, |limit| limit.min(MAX_PULL_EXPIRY));
        // An oversized message would block all later ones. It is requested alone, without a byte limit.
        let max_bytes = match count {
            _ if self.oversized => None,
            1 => Some(self.max_bytes()),
            // The messages may be larger than the recent ones.
            _ => Some(self.max_bytes().min(self.window.bytes())),
        };
        self.window.on_requested(self.credit, count, now);
        if self.credit == 0 {
            self.series += 1;
            self.bytes_left = Some(0);
        }
        self.bytes_left = self.bytes_left.zip(max_bytes).map(|(earlier, added)| earlier + added);
        self.admits_large_message = count == 1;
        self.credit += count;
        self.last_sent = now;
        let body = json!({
            "batch": count,
            "max_bytes": max_bytes.unwrap_or(0),
            "expires": nanos(expires),
            "idle_heartbeat": nanos(MAX_HEARTBEAT_INTERVAL.min(expires / 2)),
        });
        Some(PullRequest { tag: format!("{}.{}.{count}", self.generation, self.series), body })
    }

    /// Returns the size of a request, and the most messages that may be outstanding when it is sent.
    fn size_and_low_water(&self, batch: usize) -> (usize, usize) {
        if self.oversized {
            return (1, 0);
        }
        let window = self.window.messages();
        let in_transit = self.window.in_transit();
        let wanted = batch.max(in_transit / 2).min(self.limits.batch().unwrap_or(usize::MAX));
        // The server sends no status when it drops a request above `max_waiting`, and a rejection does not say which
        // bytes it returns. Both can be accounted for only if requests do not overlap.
        let may_overlap = self.limits.waiting().is_none() && self.limits.bytes().is_none();
        if !may_overlap {
            return (wanted.min(window), 0);
        }
        let size = wanted.min(window / 2).max(1);
        if !self.window.has_backlog() {
            // Each open request has its own heartbeats, so an idle inbox keeps only one.
            return (size, size / 2);
        }
        let low_water = wanted.min(batch) / 2 + in_transit;
        (size, low_water.min(window - size).min(MAX_OPEN_REQUESTS * size))
    }

    /// Records a delivery, after which the server has `pending` more messages. `bytes` counts subject, reply subject,
    /// headers and payload, as the server does.
    pub(super) fn on_delivered(&mut self, bytes: usize, pending: u64, now: Instant) {
        self.window.on_delivered(bytes, pending, now);
        self.oversized = bytes > self.max_bytes();
        self.deduct(1, Some(bytes));
    }

    /// Records that a request has delivered all of its messages.
    pub(super) fn on_filled(&mut self, remainder: Remainder<'_>) {
        self.release(Remainder { messages: Some(0), ..remainder });
    }

    /// Records that the server ended a request early. A remainder without messages ends all open requests.
    pub(super) fn on_ended(&mut self, remainder: Remainder<'_>) {
        self.release(remainder);
        self.window.on_ended();
        self.not_before = self.last_sent + PULL_RETRY_INTERVAL;
    }

    /// Records that the server ended a request because the next message exceeds its remaining bytes.
    pub(super) fn on_out_of_bytes(&mut self, remainder: Remainder<'_>, now: Instant) {
        self.release(remainder);
        self.window.on_out_of_bytes(remainder.bytes.unwrap_or(0), now);
        self.oversized |= remainder.bytes.is_none_or(|left| left >= self.max_bytes());
    }

    /// Records that the server rejected the request with this tag. Returns whether it was made under the current
    /// limits.
    pub(super) fn on_rejected(&mut self, tag: &str) -> bool {
        let parsed = Tag::parse(tag);
        self.on_ended(Remainder { tag, messages: parsed.as_ref().map(|tag| tag.count), bytes: None });
        parsed.is_none_or(|tag| tag.generation == self.generation)
    }

    fn release(&mut self, Remainder { tag, messages, bytes }: Remainder<'_>) {
        // The requests of an earlier series no longer count.
        if Tag::parse(tag).is_none_or(|tag| tag.series == self.series) {
            self.deduct(messages.unwrap_or(usize::MAX), bytes);
        }
    }

    fn deduct(&mut self, messages: usize, bytes: Option<usize>) {
        self.bytes_left = self.bytes_left.zip(bytes).and_then(|(left, used)| left.checked_sub(used));
        self.credit = if self.bytes_left == Some(0) { 0 } else { self.credit.saturating_sub(messages) };
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const BATCH: usize = 256;

    fn limits(config: Value) -> PullLimits {
        serde_json::from_value(config).unwrap()
    }

    fn left(messages: usize, bytes: usize) -> Remainder<'static> {
        Remainder { tag: "", messages: Some(messages), bytes: Some(bytes) }
    }

    /// Returns the requests of a session whose link has shown that it carries any request.
    fn on_fast_link(limits: PullLimits, now: Instant) -> PullRequests {
        let mut window = PullWindow::new(usize::MAX, 0, Duration::ZERO, 1);
        window.on_requested(0, 1, now);
        window.on_delivered(1 << 30, 0, now);
        (0..200).for_each(|_| window.on_delivered(1, 0, now));
        PullRequests::new(limits, 8_000, window, now)
    }

    /// Pulls a backlog for a minute. Returns the share of the link that it has used, and the longest time that the
    /// server's queue has taken.
    fn pull_backlog(bytes_per_second: f64, round_trip_ms: u64, size_of: impl Fn(usize) -> usize) -> (f64, Duration) {
        const TIME: Duration = Duration::from_secs(60);
        let round_trip = Duration::from_millis(round_trip_ms);
        let start = Instant::now();
        let window = PullWindow::new(16 << 20, size_of(0), round_trip, u64::MAX);
        let mut requests = PullRequests::new(PullLimits::default(), 8 << 20, window, start);
        // The time of arrival, and either the size of a message or what is left of a request.
        let mut responses = std::collections::VecDeque::<(Instant, Result<usize, (usize, usize)>)>::new();
        let mut now = start;
        let mut last_arrival = start;
        let mut longest_queue = Duration::ZERO;
        let mut sent = 0;
        let mut received_bytes = 0;
        while now < start + TIME {
            while let Some(PullRequest { body, .. }) = requests.next(BATCH, 0, now) {
                let mut bytes_left = body["max_bytes"].as_u64().unwrap() as usize;
                last_arrival = last_arrival.max(now + round_trip);
                for messages_left in (1..=body["batch"].as_u64().unwrap() as usize).rev() {
                    let size = size_of(sent);
                    if size > bytes_left {
                        responses.push_back((last_arrival, Err((messages_left, bytes_left))));
                        break;
                    }
                    bytes_left -= size;
                    sent += 1;
                    last_arrival += Duration::from_secs_f64(size as f64 / bytes_per_second);
                    responses.push_back((last_arrival, Ok(size)));
                }
                longest_queue = longest_queue.max(last_arrival - now);
            }
            let (arrival, response) = responses.pop_front().unwrap();
            now = arrival;
            match response {
                Ok(size) => requests.on_delivered(size, u64::MAX, now),
                Err((messages, bytes)) => requests.on_out_of_bytes(left(messages, bytes), now),
            }
            received_bytes += response.unwrap_or(0);
        }
        (received_bytes as f64 / bytes_per_second / (now - start).as_secs_f64(), longest_queue)
    }

    #[test]
    fn backlog_fills_any_link_without_flooding_it() {
        for (rate, round_trip) in [(2_500_000.0, 80), (125_000.0, 150), (16_000.0, 600), (625_000.0, 700)] {
            for size in [701, 2_401, 20_401] {
                let (share, queue) = pull_backlog(rate, round_trip, |_| size);
                assert!(share > 0.6 && queue < Duration::from_secs(4), "{rate} B/s, {size} B: {share}, {queue:?}");
                assert!(share > 0.85 || size > 20_000, "{rate} B/s, {size} B: {share}");
            }
        }
    }

    #[test]
    fn large_messages_after_small_ones_do_not_flood_the_link() {
        let (share, queue) = pull_backlog(125_000.0, 150, |number| if number < 2_000 { 701 } else { 50_001 });
        assert!(share > 0.8 && queue < Duration::from_secs(7), "{share}, {queue:?}");
    }

    #[test]
    fn idle_time_does_not_shrink_the_requests() {
        let start = Instant::now();
        let mut requests = on_fast_link(PullLimits::default(), start);
        assert_eq!((next(&mut requests, start), next(&mut requests, start)), (Some((256, 8_000)), None));
        let later = start + Duration::from_secs(19);
        (0..BATCH).for_each(|_| requests.on_delivered(1, 0, later));
        assert_eq!(next(&mut requests, later), Some((256, 8_000)));
    }

    /// Returns the message and byte limits of the next request.
    fn next(requests: &mut PullRequests, now: Instant) -> Option<(u64, u64)> {
        let body = requests.next(BATCH, 0, now)?.body;
        body["batch"].as_u64().zip(body["max_bytes"].as_u64())
    }

    #[test]
    fn request_stays_within_every_limit() {
        let now = Instant::now();
        let body = |config| on_fast_link(limits(config), now).next(BATCH, 0, now).unwrap().body;
        let expires = nanos(MAX_PULL_EXPIRY);
        let heartbeat = nanos(MAX_HEARTBEAT_INTERVAL);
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
            let mut requests = on_fast_link(limits(config), now);
            assert!(next(&mut requests, now).is_some());
            (1..BATCH).for_each(|_| requests.on_delivered(1, 0, now));
            assert_eq!(next(&mut requests, now).is_some(), overlap);
            requests.on_delivered(1, 0, now);
            assert_eq!(next(&mut requests, now).is_some(), !overlap);
        }
    }

    #[test]
    fn request_ends_when_its_bytes_are_used_exactly() {
        let now = Instant::now();
        let mut requests = on_fast_link(limits(json!({ "max_bytes": 1_000 })), now);
        assert_eq!(next(&mut requests, now), Some((256, 1_000)));
        requests.on_delivered(500, 0, now);
        assert_eq!(next(&mut requests, now), None);
        requests.on_delivered(500, 0, now);
        assert_eq!(next(&mut requests, now), Some((256, 1_000)));
    }

    #[test]
    fn overlapping_requests_end_when_one_of_them_uses_its_bytes_exactly() {
        let now = Instant::now();
        let mut requests = on_fast_link(PullLimits::default(), now);
        let first = requests.next(BATCH, 0, now).unwrap();
        (0..200).for_each(|_| requests.on_delivered(10, 0, now));
        let second = requests.next(BATCH, 0, now).unwrap();
        (0..56).for_each(|_| requests.on_delivered(10, 0, now));
        requests.on_filled(Remainder { tag: &first.tag, ..left(0, 8_000 - 2_560) });
        requests.on_delivered(4_000, 0, now);
        assert_eq!(next(&mut requests, now), None);
        requests.on_delivered(4_000, 0, now);
        assert_eq!(next(&mut requests, now), Some((256, 8_000)));

        requests.on_ended(Remainder { tag: &second.tag, ..left(256, 8_000) });
        assert!(requests.is_open(), "a late status does not end a newer request");
    }

    #[test]
    fn oversized_messages_are_requested_one_at_a_time() {
        let now = Instant::now();
        let mut requests = on_fast_link(limits(json!({ "max_bytes": 1_000 })), now);
        assert_eq!(next(&mut requests, now), Some((256, 1_000)));
        requests.on_delivered(600, 0, now);
        requests.on_out_of_bytes(left(255, 400), now);
        assert_eq!(next(&mut requests, now), Some((256, 1_000)), "it may fit into a new request");
        requests.on_out_of_bytes(left(256, 1_000), now);
        for bytes in [5_000, 5_000, 600] {
            assert_eq!((next(&mut requests, now), next(&mut requests, now)), (Some((1, 0)), None));
            requests.on_delivered(bytes, 0, now);
        }
        assert_eq!(next(&mut requests, now), Some((256, 1_000)));
    }

    #[test]
    fn rejected_or_expired_request_is_retried_after_a_delay() {
        let now = Instant::now();
        let mut requests = on_fast_link(PullLimits::default(), now);
        let first = requests.next(BATCH, 0, now).unwrap();
        assert!(requests.on_rejected(&first.tag));
        assert!(requests.set_limits(limits(json!({ "max_batch": 10 }))));
        assert!(!requests.on_rejected(&first.tag), "it was made under the earlier limits");
        assert_eq!(
            (next(&mut requests, now), next(&mut requests, now + PULL_RETRY_INTERVAL)),
            (None, Some((10, 8_000)))
        );
        requests.on_ended(left(10, 8_000));
        assert_eq!(next(&mut requests, now + PULL_RETRY_INTERVAL), None);
        assert_eq!(next(&mut requests, now + 2 * PULL_RETRY_INTERVAL), Some((10, 8_000)));
    }
}
