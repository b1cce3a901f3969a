//! Decides which requests to send, and what their results mean for the event and the endpoint.

use foldhash::HashMap;

use super::{Step, WebhookEffect, WebhookReport, WebhookStateMachine};
use crate::event::{AggregateKey, Millis, Seq};
use crate::rate_limiter::RateLimiter;
use crate::text::sanitize_reason;
use crate::webhook::health::{Attempt, EndpointHealth};
use crate::webhook::types::{PostResult, ResultClass};
use crate::webhook::window::Delivery;
use crate::webhook::write::Outcome;

/// The least delay before an event is sent again after a failure that did not count.
const UNCOUNTED_RETRY_DELAY: Millis = 200;

#[derive(Debug, Default)]
pub(super) struct Sender {
    pub(super) in_flight: HashMap<Seq, InFlight>,
    pub(super) health: EndpointHealth,
    pub(super) rate_limiter: RateLimiter,
    /// The latest system time at which a request was sent that went on to succeed.
    pub(super) last_success: Option<Millis>,
}

#[derive(Debug)]
pub(super) struct InFlight {
    delivery: Delivery,
    attempt: Attempt,
    /// On the monotonic clock.
    sent_at: Millis,
    /// The event may have changed in the database, so it must be read again before another request.
    is_outdated: bool,
}

impl WebhookStateMachine {
    /// Sends as many events as are allowed. Returns true if only a confirmation is missing to send more.
    pub(super) fn send(&mut self, step: &mut Step<'_>) -> bool {
        let Self { sender, window, settings, .. } = self;
        while sender.in_flight.len() < settings.concurrency {
            // New events go first in an outage, because they can show that the others are at fault.
            let mut is_allowed = |is_first: bool| {
                window.all_ready().any(|delivery| sender.health.is_healthy() || delivery.is_first == is_first)
                    && sender.health.allowed_at(is_first).is_some_and(|at| step.has_reached(at))
            };
            let Some(is_first) = [true, false].into_iter().find(|is_first| is_allowed(*is_first)) else { break };
            if sender.rate_limiter.blocked_until(step.monotonic).is_some_and(|at| !step.has_reached(at)) {
                break;
            }
            if step.monotonic >= self.confirmed_until {
                return true;
            }
            let next = window.pop(|delivery| sender.health.is_healthy() || delivery.is_first == is_first);
            let Some(delivery) = next else { break };
            sender.rate_limiter.consume(1, delivery.request.body.len(), settings.max_rate, step.monotonic);
            step.effects.push(WebhookEffect::Post(delivery.seq, delivery.request.clone()));
            let attempt = sender.health.start(delivery.is_first);
            let request = InFlight { delivery, attempt, sent_at: step.monotonic, is_outdated: false };
            sender.in_flight.insert(request.delivery.seq, request);
        }
        false
    }

    /// Hands events back to the database, because they may have changed there. Those in flight follow if they fail.
    pub(super) fn requeue(&mut self, is_affected: impl Fn(&AggregateKey) -> bool) {
        for request in self.sender.in_flight.values_mut() {
            request.is_outdated |= is_affected(&request.delivery.key);
        }
        self.window.requeue(is_affected);
    }

    /// Returns whether a request in flight follows a failure of its event, or is sent during an outage.
    pub fn is_retry(&self, seq: Seq) -> bool {
        self.sender.health.is_outage() || self.sender.in_flight.get(&seq).is_some_and(|sent| !sent.attempt.is_first)
    }

    pub(super) fn on_started(&mut self, seq: Seq, step: &Step<'_>) {
        if let Some(request) = self.sender.in_flight.get_mut(&seq) {
            request.sent_at = step.monotonic;
        }
    }

    pub(super) fn on_withdrawn(&mut self, seq: Seq) {
        let Some(InFlight { delivery, attempt, is_outdated, .. }) = self.sender.in_flight.remove(&seq) else { return };
        self.sender.health.finish(attempt);
        self.window.release_body(&delivery);
        if is_outdated {
            self.window.finish(seq, delivery.key, Outcome::Requeued);
        } else {
            self.window.push(delivery);
        }
    }

    pub(super) fn on_posted(&mut self, seq: Seq, result: PostResult, step: &mut Step<'_>) {
        let Some(InFlight { delivery, attempt, sent_at, is_outdated }) = self.sender.in_flight.remove(&seq) else {
            return;
        };
        let (elapsed, created) = (step.monotonic - sent_at, delivery.created);
        let was_failing = self.sender.health.is_failing();
        self.sender.health.finish(attempt);
        self.window.release_body(&delivery);
        if result.class() == ResultClass::Delivered {
            self.sender.last_success = self.sender.last_success.max(Some(step.now - elapsed));
            self.sender.health.responded(attempt);
            self.window.finish(seq, delivery.key, Outcome::Finished);
        } else {
            match self.on_failure(&delivery, attempt, &result, step) {
                Some(outcome) => self.window.finish(seq, delivery.key, outcome),
                None if is_outdated => self.window.finish(seq, delivery.key, Outcome::Requeued),
                None => self.window.push(Delivery { is_first: false, ..delivery }),
            }
        }
        if was_failing && !self.sender.health.is_failing() {
            step.report(WebhookReport::Recovered);
        }
        step.report(WebhookReport::Completed { result, elapsed, created });
    }

    /// Returns what to record for a request that did not deliver its event, or `None` to keep the event in memory.
    fn on_failure(
        &mut self,
        delivery: &Delivery,
        attempt: Attempt,
        result: &PostResult,
        step: &mut Step<'_>,
    ) -> Option<Outcome> {
        let (health, reason) = (&mut self.sender.health, sanitize_reason(&result.describe()));
        // A success proves that the endpoint works only if it was sent after the event's previous failure.
        let others_succeed = delivery.failed_at.is_some_and(|failed_at| self.sender.last_success >= Some(failed_at));
        let outcome = match result.class() {
            ResultClass::Gone => {
                self.writer.request_pause(reason, step);
                return Some(Outcome::Requeued);
            }
            ResultClass::Rejected => {
                health.responded(attempt);
                return Some(self.count_attempt(delivery, reason, step));
            }
            ResultClass::Ambiguous if others_succeed && !health.is_outage() => {
                return Some(self.count_attempt(delivery, reason, step));
            }
            // The event leaves memory, so that any number of failing events cannot keep the others out.
            ResultClass::Ambiguous => {
                health.failed(attempt, step.monotonic, (step.random)());
                let (attempts, due_at) = (delivery.attempts, step.now + UNCOUNTED_RETRY_DELAY);
                Some(Outcome::Retry { attempts, reason: reason.clone(), failed_at: step.now, due_at })
            }
            ResultClass::Outage | ResultClass::Delivered => {
                let retry_after =
                    if let PostResult::Response { retry_after, .. } = result { *retry_after } else { None };
                health.unavailable(attempt, retry_after, step.monotonic, (step.random)());
                None
            }
        };
        if health.is_failing() {
            step.report(WebhookReport::Failing(reason));
        }
        outcome
    }

    /// Counts a failure against the event. Up to a tenth is added to the wait, so that retries spread out.
    fn count_attempt(&self, delivery: &Delivery, reason: String, step: &mut Step<'_>) -> Outcome {
        let attempts = delivery.attempts.saturating_add(1);
        let Some(wait) = self.settings.retry_schedule.get(delivery.attempts as usize) else {
            return self.fail(delivery.seq, delivery.event_id.clone(), attempts, &reason, step);
        };
        let wait = (wait.as_millis() as f64 * (1.0 + (step.random)() / 10.0)) as Millis;
        Outcome::Retry { attempts, reason, failed_at: step.now, due_at: step.now.saturating_add(wait) }
    }

    pub(super) fn fail(&self, seq: Seq, event_id: String, attempts: u32, reason: &str, step: &mut Step<'_>) -> Outcome {
        let reason = sanitize_reason(reason);
        step.report(WebhookReport::EventFailed { seq, event_id, reason: reason.clone() });
        Outcome::Failed { attempts, reason, blocks: self.settings.block_on_failure }
    }
}
