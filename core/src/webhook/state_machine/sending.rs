//! Decides which requests to send, and what their results mean for the event and the endpoint.

use foldhash::HashMap;

use super::handover::Ownership;
use super::{Step, WebhookEffect, WebhookReport, WebhookStateMachine};
use crate::event::{AggregateKey, Millis, Seq};
use crate::text::sanitize_reason;
use crate::webhook::health::{self, Attempt, Demand, EndpointHealth, MAX_BACKOFF, SLOW_PACE};
use crate::webhook::types::{Lane, PostResult, ResultClass};
use crate::webhook::window::{Delivery, Origin};
use crate::webhook::write::Outcome;

/// The least delay before an event is sent again after a failure that did not count.
const UNCOUNTED_RETRY_DELAY: Millis = 200;

#[derive(Debug, Default)]
pub(super) struct Sender {
    pub(super) in_flight: HashMap<Seq, InFlight>,
    /// The size of their bodies.
    pub(super) bytes: usize,
    /// Whether any of them may be from an earlier epoch.
    pub(super) has_inherited: bool,
    pub(super) health: EndpointHealth,
    /// The latest system time at which a request was sent that went on to succeed.
    pub(super) last_success: Option<Millis>,
    /// The database is a tenant's, and is closed while it has nothing due.
    pub(super) is_tenant: bool,
}

#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) delivery: Delivery,
    attempt: Attempt,
    /// The event may have changed in the database, so it must be read again before another request.
    pub(super) is_outdated: bool,
    pub(super) ownership: Ownership,
}

impl Sender {
    fn must_wait_for_predecessor(&self) -> bool {
        self.has_inherited && self.in_flight.values().any(|request| request.ownership == Ownership::Superseded)
    }

    fn end_request(&mut self, seq: Seq) -> Option<InFlight> {
        let request = self.in_flight.remove(&seq)?;
        self.health.release(request.attempt);
        self.bytes -= request.delivery.request.body.len();
        self.has_inherited =
            self.has_inherited && self.in_flight.values().any(|other| other.ownership != Ownership::Own);
        Some(request)
    }
}

impl WebhookStateMachine {
    /// Sends as many events as are allowed. Returns true if only a confirmation is missing to send more.
    pub(super) fn send(&mut self, step: &mut Step<'_>) -> bool {
        while !self.sender.must_wait_for_predecessor() {
            let demand = self.demand();
            let Self { sender, window, settings, .. } = self;
            let next = sender.health.next(demand, settings, step.monotonic);
            let Some((lane, _)) = next.filter(|(_, at)| step.has_reached(*at)) else { break };
            if step.monotonic >= self.confirmed_until {
                return true;
            }
            let Some(delivery) = window.pop(lane) else { break };
            let bytes = delivery.request.body.len();
            let attempt = sender.health.start(lane, demand, bytes, settings, step.monotonic);
            step.effects.push(WebhookEffect::Post(delivery.seq, delivery.request.clone()));
            sender.bytes += bytes;
            let request = InFlight { delivery, attempt, is_outdated: false, ownership: Ownership::Own };
            sender.in_flight.insert(request.delivery.seq, request);
        }
        false
    }

    fn demand(&self) -> Demand {
        let lanes = Lane::ALL.map(|lane| self.window.has_ready(lane));
        let max_retry_delay = match self.window.ready(Origin::Row(Lane::Retry)) {
            // A tenant's events back off in their rows instead, so that its file can be closed.
            _ if self.sender.is_tenant => SLOW_PACE,
            // Untried events are the better probes.
            _ if self.window.untried() > 0 => MAX_BACKOFF,
            // Each gets a turn about once a minute, because it may have failed only during an outage.
            waiting => (MAX_BACKOFF / waiting.max(1) as Millis).max(SLOW_PACE),
        };
        Demand { lanes, max_retry_delay }
    }

    /// Hands events back to the database, because they may have changed there. Those in flight follow if they fail.
    pub(super) fn requeue(&mut self, is_affected: impl Fn(&AggregateKey) -> bool) {
        for request in self.sender.in_flight.values_mut() {
            request.is_outdated |= is_affected(&request.delivery.key);
        }
        self.window.requeue(is_affected);
    }

    /// Returns whether a request in flight follows a failure of its event, or is sent during an outage or with nothing but
    /// failures before it.
    pub fn is_retry(&self, seq: Seq) -> bool {
        self.sender.health.is_outage()
            || self.sender.health.has_failures() && self.sender.last_success.is_none()
            || self.sender.in_flight.get(&seq).is_some_and(|request| request.attempt.lane == Lane::Retry)
    }

    pub(super) fn on_started(&mut self, seq: Seq, step: &Step<'_>) {
        if let Some(request) = self.sender.in_flight.get_mut(&seq) {
            request.attempt.sent_at = step.monotonic;
        }
    }

    pub(super) fn on_withdrawn(&mut self, seq: Seq) {
        if let Some(request) = self.sender.end_request(seq) {
            self.settle(request, None);
        }
    }

    pub(super) fn on_posted(&mut self, seq: Seq, result: PostResult, step: &mut Step<'_>) {
        let Some(request) = self.sender.end_request(seq) else { return };
        let (Sender { health, last_success, .. }, delivery) = (&mut self.sender, &request.delivery);
        let (elapsed, created) = (step.monotonic - request.attempt.sent_at, delivery.created);
        let was_failing = health.is_failing();
        // A success proves that the endpoint works only if it was sent after the event's previous failure.
        let others_succeed = delivery.failure.is_some_and(|failure| *last_success >= Some(failure.at));
        let (now, random) = (step.monotonic, (step.random)());
        let counts = health.record(request.attempt, &result, others_succeed, &self.settings, now, random);
        let outcome = if result.class() == ResultClass::Delivered {
            *last_success = (*last_success).max(Some(step.now - elapsed));
            Some(Outcome::Finished)
        } else {
            self.on_failure(delivery, &result, counts, others_succeed, step)
        };
        self.settle(request, outcome);
        match self.sender.health.failing_since() {
            None if was_failing => step.report(WebhookReport::Recovered),
            Some(since) if matches!(result.class(), ResultClass::Outage | ResultClass::Ambiguous) => {
                let (since, reason) = (step.system_time(since), sanitize_reason(&result.describe()));
                step.report(WebhookReport::Failing { since, reason, is_new: !was_failing });
            }
            _ => {}
        }
        step.report(WebhookReport::Completed { result, elapsed, created });
    }

    /// Passes on the outcome of a request that has ended. Without one, the event is sent again.
    fn settle(&mut self, InFlight { delivery, is_outdated, ownership, .. }: InFlight, outcome: Option<Outcome>) {
        match (ownership, outcome) {
            (Ownership::Own, Some(outcome)) => self.window.finish(delivery.seq, delivery.key, outcome),
            (Ownership::Own, None) if is_outdated => self.window.finish(delivery.seq, delivery.key, Outcome::Requeued),
            (Ownership::Own, None) => self.window.push(delivery),
            (Ownership::Inherited, Some(outcome)) => self.inherit(delivery.key, delivery.fingerprint, outcome),
            (Ownership::Inherited, None) | (Ownership::Superseded, _) => {}
        }
    }

    /// Returns what to record for a request that did not deliver its event, or `None` if it was never sent.
    ///
    /// A refused event leaves memory, so that any number of them cannot keep the others out.
    fn on_failure(
        &mut self,
        delivery: &Delivery,
        result: &PostResult,
        counts: bool,
        others_succeed: bool,
        step: &mut Step<'_>,
    ) -> Option<Outcome> {
        let (health, reason) = (&self.sender.health, sanitize_reason(&result.describe()));
        if let Some(until) = result.endpoint_delay().and(health.retry_after(step.monotonic)) {
            step.report(WebhookReport::RetryAfter(step.system_time(until)));
        }
        if result.class() == ResultClass::Gone {
            self.writer.request_pause(reason.clone(), step);
        }
        if matches!(result, PostResult::NotSent(_)) {
            return None;
        }
        let (attempts, wait) = if counts {
            let attempts = delivery.attempts.saturating_add(1);
            let Some(wait) = self.settings.retry_schedule.get(delivery.attempts as usize) else {
                return Some(self.fail(delivery.seq, delivery.event_id.clone(), attempts, &reason, step));
            };
            // Up to a tenth is added, so that retries spread out.
            (attempts, (wait.as_millis() as f64 * (1.0 + (step.random)() / 10.0)) as Millis)
        } else {
            (delivery.attempts, self.uncounted_wait(delivery, others_succeed))
        };
        let wait = wait.max(result.event_delay().map_or(0, health::limited));
        Some(Outcome::Retry { attempts, reason, failed_at: step.now, due_at: step.now.saturating_add(wait) })
    }

    /// Returns the wait after a failure that does not count. It doubles while the event is singled out, and not during
    /// an outage, after which the event should be sent at once.
    fn uncounted_wait(&self, delivery: &Delivery, others_succeed: bool) -> Millis {
        let factor = if others_succeed || self.sender.is_tenant { 2 } else { 1 };
        let previous = delivery.failure.map_or(0, |failure| failure.wait);
        previous.saturating_mul(factor).clamp(UNCOUNTED_RETRY_DELAY, MAX_BACKOFF)
    }

    pub(super) fn fail(&self, seq: Seq, event_id: String, attempts: u32, reason: &str, step: &mut Step<'_>) -> Outcome {
        let reason = sanitize_reason(reason);
        step.report(WebhookReport::EventFailed { seq, event_id, reason: reason.clone() });
        Outcome::Failed { attempts, reason, blocks: self.settings.block_on_failure }
    }

    /// Ends an outage when no event is left to probe with, for example after a discard.
    pub(super) fn forget_failures_if_idle(&mut self, step: &mut Step<'_>) {
        if self.window.len() > 0 || !self.sender.in_flight.is_empty() || self.writer.is_repairing() {
            return;
        }
        if self.reader.has_nothing_until(step.now + MAX_BACKOFF) {
            if self.sender.health.forget_failures() {
                step.report(WebhookReport::NothingOwed);
            }
            self.inherited.clear();
        }
    }
}
