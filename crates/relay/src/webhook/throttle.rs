//! Adapts the concurrency and the rate of a webhook's requests to what its endpoint can take.
//!
//! The concurrency follows TCP's congestion control. It is halved once per round of requests that meets an overload,
//! and grows with successes. A rate limit can be too low even for one request at a time, so a 429 or 503 also widens
//! the spacing between requests, and a success narrows it.
//!
//! A failure that is specific to its event must not slow down the others. A timeout is therefore an overload only if no
//! later request has overtaken it, and a 429 or 503 only while retries tend to succeed. All times are monotonic.

use crate::webhook::settings::WebhookSettings;
use crate::webhook::types::{Lane, PostResult, ResultClass};
use outboxd_event::Millis;
use outboxd_event::rate_limiter::RateLimiter;

/// The concurrency after an outage.
const RESTART_LIMIT: usize = 2;

/// The number of slow responses that count as one for the growth of the concurrency.
const SLOW_GROWTH: usize = 16;

/// The factors for the spacing. They balance when a third of the requests fail, so rarer failures cost nothing.
const WIDEN: f64 = 1.25;
const NARROW: f64 = 0.9;
const MAX_SPACING: f64 = 200.0;

/// Returns whether a request has taken a good part of its timeout.
pub(super) fn is_slow(elapsed: Millis, settings: &WebhookSettings) -> bool {
    elapsed > settings.timeout.as_millis() as Millis / 3
}

/// Identifies a request to the [`Throttle`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticket {
    number: u64,
    /// Another request was in flight when this one started or ended.
    has_company: bool,
}

impl Ticket {
    pub(super) fn with_others_in_flight(self, others: usize) -> Self {
        Self { has_company: self.has_company || others > 0, ..self }
    }
}

#[derive(Debug)]
pub(super) struct Throttle {
    limit: usize,
    /// Up to here the limit grows with each success, and beyond it once per round.
    threshold: usize,
    credit: usize,
    /// The numbers of the last request, of the last one before the limit was halved, and of the last quick success.
    last: u64,
    last_before_cut: u64,
    last_quick_success: u64,
    /// The least time between two requests, in milliseconds.
    spacing: f64,
    last_sent_at: Millis,
    retries_fail: bool,
    rate_limiter: RateLimiter,
}

impl Default for Throttle {
    fn default() -> Self {
        Self {
            limit: usize::MAX,
            threshold: usize::MAX,
            credit: 0,
            last: 0,
            last_before_cut: 0,
            last_quick_success: 0,
            spacing: 0.0,
            last_sent_at: 0,
            retries_fail: false,
            rate_limiter: RateLimiter::default(),
        }
    }
}

impl Throttle {
    pub(super) fn limit(&self, settings: &WebhookSettings) -> usize {
        self.limit.min(settings.concurrency)
    }

    /// Returns whether the last retry failed, which suggests that the endpoint refuses certain events.
    pub(super) fn retries_fail(&self) -> bool {
        self.retries_fail
    }

    /// Returns the earliest time for the next request.
    pub(super) fn allowed_at(&self, now: Millis) -> Millis {
        self.rate_limiter.blocked_until(now).unwrap_or(0).max(self.last_sent_at + self.spacing as Millis)
    }

    pub(super) fn start(&mut self, bytes: usize, in_flight: usize, settings: &WebhookSettings, now: Millis) -> Ticket {
        self.rate_limiter.consume_evenly(bytes, settings.max_rate, now);
        self.last += 1;
        self.last_sent_at = now;
        Ticket { number: self.last, has_company: in_flight > 0 }
    }

    /// Learns from a result, and returns whether too many concurrent requests are its likely cause.
    pub(super) fn record(
        &mut self,
        ticket: Ticket,
        lane: Lane,
        result: &PostResult,
        class: ResultClass,
        elapsed: Millis,
        settings: &WebhookSettings,
    ) -> bool {
        let is_delivered = class == ResultClass::Delivered;
        let is_slow = is_slow(elapsed, settings);
        let is_load = match result {
            PostResult::NotSent(_) | PostResult::Invalid(_) => return false,
            PostResult::Response { status: 429 | 503, .. } if !self.retries_fail => {
                self.spacing = (self.spacing * WIDEN).clamp(1.0, MAX_SPACING);
                true
            }
            // Retries keep failing, so the spacing does not help.
            PostResult::Response { status: 429 | 503, .. } if lane == Lane::Retry => {
                self.spacing *= NARROW;
                false
            }
            // A 504 is the timeout of a proxy.
            PostResult::Response { status: 504, .. } | PostResult::NoResponse(_) => {
                is_slow && self.last_quick_success < ticket.number
            }
            PostResult::Response { .. } => false,
        };
        if lane == Lane::Retry {
            self.retries_fail = !is_delivered;
        }
        if is_delivered {
            self.on_success(ticket, is_slow, settings);
        }
        let is_overload = is_load && ticket.has_company;
        if is_overload && ticket.number > self.last_before_cut {
            self.limit = (self.limit(settings) / 2).max(1);
            self.threshold = self.limit;
            self.credit = 0;
            self.last_before_cut = self.last;
        }
        is_overload
    }

    fn on_success(&mut self, ticket: Ticket, is_slow: bool, settings: &WebhookSettings) {
        self.spacing *= NARROW;
        if !is_slow {
            self.last_quick_success = self.last_quick_success.max(ticket.number);
        }
        if self.limit >= settings.concurrency {
            return;
        }
        // A slow response suggests that requests queue up at the endpoint.
        self.credit += if is_slow { 1 } else { SLOW_GROWTH };
        if self.limit < self.threshold || self.credit >= self.limit * SLOW_GROWTH {
            self.limit += 1;
            self.credit = 0;
        }
    }

    /// Starts low after an outage, because the endpoint may have just been restarted.
    pub(super) fn restart(&mut self) {
        self.limit = self.limit.min(RESTART_LIMIT);
    }
}
