//! Decides whose request goes next when the webhooks of many tenants post to one endpoint.
//!
//! `concurrency`, `max_rate` and `Retry-After` hold for all tenants together, and tenants take turns. The endpoint's
//! `health` is judged as for one database, with tenants in the place of aggregates. A tenant's requests are retries
//! once it has an outage of its own, so tenants that the endpoint always refuses cannot keep the others out.
//!
//! Each tenant's state machine still backs off on its own failures. All times are monotonic.

use std::collections::VecDeque;
use std::sync::Arc;

use foldhash::HashMap;

use crate::webhook::health::{Attempt, Demand, EndpointHealth, SLOW_PACE};
use crate::webhook::route::Method;
use crate::webhook::settings::WebhookSettings;
use crate::webhook::types::{Lane, PostResult, ResultClass};
use outboxd_event::Millis;

/// The number of tenants that must fail without a success in between for an outage of the whole endpoint, and the time
/// after which fewer are enough.
const OUTAGE_TENANTS: usize = 3;
const OUTAGE_TIME: Millis = 5_000;

/// A request that asks for its turn.
#[derive(Clone, Debug)]
pub struct TurnRequest {
    pub tenant: Arc<str>,
    pub method: Method,
    /// The size of the body.
    pub bytes: usize,
    /// Its event has failed before, or its tenant is in an outage.
    pub is_retry: bool,
}

/// The permission to send one request. It must be passed to [`SharedEndpoint::finish`].
#[derive(Debug)]
pub struct Turn {
    tenant: Arc<str>,
    attempt: Attempt,
}

impl Turn {
    pub fn method(&self) -> Method {
        self.attempt.method
    }
}

/// The state of an endpoint that tenants share. Each waiting request has a `W`, with which the caller answers it.
#[derive(Debug)]
pub struct SharedEndpoint<W> {
    settings: WebhookSettings,
    health: EndpointHealth,
    /// In the order of their turns. Each open tenant has at most `concurrency`.
    waiting: VecDeque<(TurnRequest, W)>,
    /// The number of requests in flight, for each tenant that has any.
    in_flight: HashMap<Arc<str>, usize>,
    /// The first tenants that have started to fail since the last success.
    failed: Vec<Arc<str>>,
}

impl<W> SharedEndpoint<W> {
    pub fn new(settings: WebhookSettings) -> Self {
        let health = EndpointHealth::default();
        Self { settings, health, waiting: VecDeque::new(), in_flight: HashMap::default(), failed: Vec::new() }
    }

    /// Applies new limits, and resumes, because an operator may have fixed the cause of an outage.
    pub fn reconfigure(&mut self, settings: WebhookSettings) {
        if settings != self.settings {
            self.settings = settings;
            self.health.reset_throttle();
        }
        self.resume();
    }

    /// Ends the delay that `Retry-After` asked for, and allows a probe at once.
    pub fn resume(&mut self) {
        self.health.resume();
    }

    pub fn settings(&self) -> &WebhookSettings {
        &self.settings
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
        let demand = self.demand();
        let (lane, _) = self.health.next(demand, &self.settings, now).filter(|(_, at)| *at <= now)?;
        let (request, waiter) = self.waiting.remove(self.next_of(lane)?)?;
        self.waiting.make_contiguous().sort_by_key(|(other, _)| other.tenant == request.tenant);
        *self.in_flight.entry(request.tenant.clone()).or_default() += 1;
        let attempt = self.health.start(lane, demand, request.method, request.bytes, &self.settings, now);
        Some((Turn { tenant: request.tenant, attempt }, waiter))
    }

    /// The tenants' own backoffs already space out their retries.
    fn demand(&self) -> Demand {
        Demand { lanes: Lane::ALL.map(|lane| self.next_of(lane).is_some()), max_retry_delay: SLOW_PACE }
    }

    /// Returns the index of the next request of a lane.
    fn next_of(&self, lane: Lane) -> Option<usize> {
        // A quarter is kept for tenants without a request in flight, in case those of another tenant hang.
        let limit = self.health.limit(&self.settings);
        let reserve = limit.div_ceil(4).min(self.settings.concurrency / 4);
        let is_reserved = self.in_flight.values().sum::<usize>() >= limit - reserve;
        let is_eligible = |(request, _): &(TurnRequest, W)| {
            request.is_retry == (lane == Lane::Retry) && !(is_reserved && self.in_flight.contains_key(&request.tenant))
        };
        match lane {
            Lane::Oldest | Lane::Retry => self.waiting.iter().position(is_eligible),
            Lane::Newest if self.health.is_searching() => self.waiting.iter().rposition(is_eligible),
            Lane::Newest => None,
        }
    }

    /// Ends a turn. `result` is `None` if it was not used. `random` must be uniform in `[0, 1)`.
    pub fn finish(&mut self, Turn { tenant, attempt }: Turn, result: Option<&PostResult>, now: Millis, random: f64) {
        self.in_flight.entry(tenant.clone()).and_modify(|count| *count -= 1);
        self.in_flight.retain(|_, count| *count > 0);
        self.health.release(attempt);
        let Some(result) = result else { return };
        self.health.record(attempt, result, false, &self.settings, now, random);
        if !matches!(self.settings.classify(attempt.method, result), ResultClass::Outage | ResultClass::Ambiguous) {
            self.failed.clear();
        } else if attempt.lane != Lane::Retry && !self.failed.contains(&tenant) && self.failed.len() < OUTAGE_TENANTS {
            self.failed.push(tenant);
        }
    }

    /// Returns since when the endpoint has taken no events from anybody, if that amounts to an outage.
    pub fn outage_since(&self, now: Millis) -> Option<Millis> {
        let is_widespread = self.health.is_down() || self.failed.len() >= OUTAGE_TENANTS;
        self.health.failing_since().filter(|since| is_widespread || now - since >= OUTAGE_TIME)
    }

    /// Returns the end of the delay that `Retry-After` asked for, unless it has passed.
    pub fn retry_after(&self, now: Millis) -> Option<Millis> {
        self.health.retry_after(now)
    }

    /// Returns whether it is worth opening a tenant's file for this endpoint. It is as long as the endpoint responds,
    /// because it may accept that tenant's events.
    pub fn is_available(&self, now: Millis) -> bool {
        self.health.available_at().is_some_and(|at| at <= now)
    }

    /// Returns the next time at which [`Self::next_turn`] or [`Self::is_available`] may have another answer.
    pub fn next_change(&self, now: Millis) -> Option<Millis> {
        let next_turn = self.health.next(self.demand(), &self.settings, now).map(|(_, at)| at);
        [next_turn, self.health.available_at()].into_iter().flatten().filter(|at| *at > now).min()
    }
}

#[cfg(test)]
mod tests;
