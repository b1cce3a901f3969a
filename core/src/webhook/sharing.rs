//! Decides whose request goes next when the webhooks of many tenants post to one endpoint.
//!
//! `concurrency`, `max_rate` and `Retry-After` hold for all tenants together, and tenants take turns. A circuit breaker
//! opens if the endpoint cannot be reached or several tenants fail in a row. Requests then wait, and are let through
//! one at a time as probes.
//!
//! Each tenant's state machine still backs off on its own failures. Its retries do not count as failures in a row and
//! have a probe timer of their own, so that tenants that the endpoint always refuses cannot keep the others out. All
//! times are monotonic.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;

use crate::event::Millis;
use crate::rate_limiter::{MaxRate, RateLimiter};
use crate::webhook::health::{MAX_RETRY_AFTER, ProbeTimer};
use crate::webhook::types::{PostResult, ResultClass};

/// The number of tenants that must fail without a success in between to open the breaker.
const OUTAGE_TENANTS: usize = 3;

/// A request that asks for its turn.
#[derive(Clone, Debug)]
pub struct TurnRequest {
    pub tenant: Arc<str>,
    /// The size of the body.
    pub bytes: usize,
    /// Its event has failed before, or its tenant is in an outage.
    pub is_retry: bool,
}

/// The permission to send one request. It must be passed to [`SharedEndpoint::finish`].
#[derive(Debug)]
pub struct Turn {
    request: TurnRequest,
    is_probe: bool,
}

/// The state of an endpoint that tenants share. Each waiting request has a `W`, with which the caller answers it.
#[derive(Debug)]
pub struct SharedEndpoint<W> {
    concurrency: usize,
    max_rate: MaxRate,
    rate_limiter: RateLimiter,
    /// In the order of their turns. Each open tenant has at most `concurrency`.
    waiting: VecDeque<(TurnRequest, W)>,
    /// The number of requests in flight, for each tenant that has any.
    in_flight: HashMap<Arc<str>, usize>,
    /// The end of the delay that `Retry-After` asked for.
    retry_after: Millis,
    /// The tenants that have failed since the last success.
    failed: Vec<Arc<str>>,
    /// Present while the breaker is open: the timers of first attempts and of retries.
    outage: Option<[ProbeTimer; 2]>,
    /// Whether a probe of each kind is in flight.
    is_probing: [bool; 2],
}

impl<W> SharedEndpoint<W> {
    pub fn new(concurrency: usize, max_rate: MaxRate) -> Self {
        Self {
            concurrency,
            max_rate,
            rate_limiter: RateLimiter::default(),
            waiting: VecDeque::new(),
            in_flight: HashMap::default(),
            retry_after: 0,
            failed: Vec::new(),
            outage: None,
            is_probing: [false; 2],
        }
    }

    /// Applies new limits, and allows a probe at once, because an operator may have fixed the cause of an outage.
    pub fn reconfigure(&mut self, concurrency: usize, max_rate: MaxRate) {
        if max_rate != self.max_rate {
            self.rate_limiter = RateLimiter::default();
        }
        (self.concurrency, self.max_rate, self.retry_after) = (concurrency, max_rate, 0);
        self.outage.iter_mut().flatten().for_each(|timer| timer.next_at = 0);
    }

    pub fn enqueue(&mut self, request: TurnRequest, waiter: W) {
        self.waiting.push_back((request, waiter));
    }

    /// Removes the requests that no longer wait.
    pub fn retain(&mut self, is_waiting: impl Fn(&W) -> bool) {
        self.waiting.retain(|(_, waiter)| is_waiting(waiter));
    }

    /// Returns the next request that may be sent now.
    pub fn next_turn(&mut self, now: Millis) -> Option<(Turn, W)> {
        let total: usize = self.in_flight.values().sum();
        if total >= self.concurrency || self.rate_limiter.blocked_until(now).is_some() {
            return None;
        }
        // A quarter is kept for tenants without a request in flight, in case those of another tenant hang.
        let is_reserved = total >= self.concurrency - self.concurrency / 4;
        let index = self.waiting.iter().position(|(request, _)| {
            self.allowed_at(request.is_retry).is_some_and(|at| at <= now)
                && !(is_reserved && self.in_flight.contains_key(&request.tenant))
        })?;
        let (request, waiter) = self.waiting.remove(index)?;
        self.waiting.make_contiguous().sort_by_key(|(other, _)| other.tenant == request.tenant);
        self.rate_limiter.consume(1, request.bytes, self.max_rate, now);
        *self.in_flight.entry(request.tenant.clone()).or_default() += 1;
        let is_probe = self.outage.is_some();
        self.is_probing[usize::from(request.is_retry)] |= is_probe;
        Some((Turn { request, is_probe }, waiter))
    }

    /// Returns when the breaker lets a request through, or `None` if it must wait for the probe in flight.
    fn allowed_at(&self, is_retry: bool) -> Option<Millis> {
        let kind = usize::from(is_retry);
        match &self.outage {
            Some(timers) => (!self.is_probing[kind]).then_some(timers[kind].next_at.max(self.retry_after)),
            None => Some(self.retry_after),
        }
    }

    /// Ends a turn. `result` is `None` if it was not used. `random` must be uniform in `[0, 1)`.
    pub fn finish(&mut self, turn: Turn, result: Option<&PostResult>, now: Millis, random: f64) {
        let Turn { request: TurnRequest { tenant, is_retry, .. }, is_probe } = turn;
        self.in_flight.entry(tenant.clone()).and_modify(|count| *count -= 1);
        self.in_flight.retain(|_, count| *count > 0);
        self.is_probing[usize::from(is_retry)] &= !is_probe;
        let Some(result) = result else { return };
        if !matches!(result.class(), ResultClass::Outage | ResultClass::Ambiguous) {
            self.failed.clear();
            self.outage.take_if(|_| self.retry_after <= now);
            return;
        }
        let delay = match result {
            PostResult::NotSent(_) => Some(Duration::ZERO),
            PostResult::Response { retry_after, .. } if result.class() == ResultClass::Outage => *retry_after,
            PostResult::Response { .. } | PostResult::NoResponse(_) => None,
        };
        let concerns_everybody = delay.is_some();
        let delay = delay.unwrap_or_default().min(MAX_RETRY_AFTER);
        self.retry_after = self.retry_after.max(now + delay.as_millis() as Millis);
        if !is_retry && !self.failed.contains(&tenant) && self.failed.len() < OUTAGE_TENANTS {
            self.failed.push(tenant);
        }
        // Only probes make the backoff grow, so concurrent failures count as one.
        let opens = self.outage.is_none() && (concerns_everybody || self.failed.len() >= OUTAGE_TENANTS);
        if opens || (is_probe && self.outage.is_some()) {
            let skipped = usize::from(is_probe && is_retry && !concerns_everybody);
            for timer in &mut self.outage.get_or_insert_default()[skipped..] {
                timer.failed_probes = timer.failed_probes.saturating_add((!opens).into());
                timer.restart(now, random);
            }
        }
    }

    /// Returns whether the breaker is open.
    pub fn is_outage(&self) -> bool {
        self.outage.is_some()
    }

    /// Returns whether it is worth opening a tenant's file for this endpoint.
    pub fn is_available(&self, now: Millis) -> bool {
        self.allowed_at(false).is_some_and(|at| at <= now)
    }

    /// Returns the next time at which [`Self::next_turn`] or [`Self::is_available`] may have another answer.
    pub fn next_change(&self, now: Millis) -> Option<Millis> {
        let rate = self.rate_limiter.blocked_until(now).filter(|_| !self.waiting.is_empty());
        [self.allowed_at(false), self.allowed_at(true), rate].into_iter().flatten().filter(|at| *at > now).min()
    }
}

#[cfg(test)]
mod tests;
