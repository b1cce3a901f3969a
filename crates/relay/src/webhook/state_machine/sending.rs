//! Decides which requests to send, and what their results mean for the events and the endpoint.
//!
//! A batch takes the events that are ready, and never waits for more. If it fails for a reason that may be an event's,
//! its events return to the front of their queue with half its size as their limit. Only the result of an event that was
//! sent alone is recorded as a failure.

use std::sync::Arc;

use foldhash::HashMap;

use super::batch_limits::BatchLimits;
use super::handover::Ownership;
use super::{Notice, Step, WebhookEffect, WebhookInput, WebhookReport, WebhookStateMachine};
use crate::webhook::batch;
use crate::webhook::health::{self, Attempt, Demand, EndpointHealth, MAX_BACKOFF, SLOW_PACE};
use crate::webhook::types::{Lane, PostResult, RequestKind, ResultClass};
use crate::webhook::window::{Delivery, Origin};
use crate::webhook::write::DeliveryUpdate;
use outboxd_event::text::sanitize_reason;
use outboxd_event::{AggregateKey, Millis, Seq};

/// The least delay before an event is sent again after a failure that did not count.
const UNCOUNTED_RETRY_DELAY: Millis = 200;

#[derive(Debug, Default)]
pub(super) struct Sender {
    /// The requests, by the `seq` of their first event.
    pub(super) in_flight: HashMap<Seq, InFlight>,
    /// The size of their bodies.
    pub(super) bytes: usize,
    /// Whether any of them may be from an earlier epoch.
    pub(super) has_inherited: bool,
    pub(super) health: EndpointHealth,
    /// The latest system time at which a request was sent that went on to succeed.
    pub(super) last_success: Option<Millis>,
    /// The monotonic time of the last request, or of the last read that found nothing in memory.
    pub(super) busy_at: Millis,
    /// The database is a tenant's, and is closed while it has nothing due.
    pub(super) is_tenant: bool,
    pub(super) batch_limits: BatchLimits,
}

#[derive(Debug)]
pub(super) struct InFlight {
    events: Vec<SentEvent>,
    attempt: Attempt,
    bytes: usize,
}

/// An event of a request in flight.
#[derive(Debug)]
pub(super) struct SentEvent {
    pub(super) delivery: Delivery,
    /// The event may have changed in the database, so it must be read again before another request.
    pub(super) is_outdated: bool,
    pub(super) ownership: Ownership,
}

impl Sender {
    fn events(&self) -> impl Iterator<Item = &SentEvent> {
        self.in_flight.values().flat_map(|request| &request.events)
    }

    pub(super) fn events_mut(&mut self) -> impl Iterator<Item = &mut SentEvent> {
        self.in_flight.values_mut().flat_map(|request| &mut request.events)
    }

    fn must_wait_for_predecessor(&self) -> bool {
        self.has_inherited && self.events().any(|sent| sent.ownership == Ownership::Superseded)
    }

    fn end_request(&mut self, seq: Seq) -> Option<InFlight> {
        let request = self.in_flight.remove(&seq)?;
        self.health.release(request.attempt);
        self.bytes -= request.bytes;
        self.has_inherited = self.has_inherited && self.events().any(|sent| sent.ownership != Ownership::Own);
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
            let Some(deliveries) = window.pop_batch(lane, sender.batch_limits.ceiling()) else { break };
            let seq = deliveries[0].seq;
            let mut request = deliveries[0].request.clone();
            if request.kind == RequestKind::BatchItem {
                let items = Vec::from_iter(deliveries.iter().map(|delivery| &*delivery.request));
                request = Arc::new(batch::join(&items, settings));
            }
            let bytes = request.body.len();
            let attempt = sender.health.start(lane, demand, request.route.method, bytes, settings, step.monotonic);
            step.effects.push(WebhookEffect::Post(seq, request));
            sender.bytes += bytes;
            sender.busy_at = step.monotonic;
            let sent = |delivery| SentEvent { delivery, is_outdated: false, ownership: Ownership::Own };
            sender
                .in_flight
                .insert(seq, InFlight { events: deliveries.into_iter().map(sent).collect(), attempt, bytes });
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
        for sent in self.sender.events_mut() {
            sent.is_outdated |= is_affected(&sent.delivery.key);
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

    /// Returns whether requests that still wait for their turn must be withdrawn, because the machine might not send
    /// them after this input.
    pub fn withdraws_requests(&self, input: &WebhookInput) -> bool {
        use WebhookInput as Input;
        match input {
            Input::Drain | Input::Suspend | Input::Reassign(_) => true,
            Input::Reconfigure(_) | Input::Notice(Notice::Operator | Notice::Modified(_)) => true,
            Input::Posted(seq, result) => {
                let method = self.sender.in_flight.get(seq).map(|request| request.attempt.method);
                let class = self.settings.classify(method.unwrap_or_default(), result);
                !matches!(class, ResultClass::Delivered | ResultClass::Rejected)
            }
            Input::Tick | Input::Notice(Notice::NewEvents) | Input::Read(_) | Input::Written(_) => false,
            Input::Started(_) | Input::Withdrawn(_) => false,
        }
    }

    pub(super) fn on_started(&mut self, seq: Seq, step: &Step<'_>) {
        if let Some(request) = self.sender.in_flight.get_mut(&seq) {
            request.attempt.sent_at = step.monotonic;
        }
    }

    pub(super) fn on_withdrawn(&mut self, seq: Seq) {
        if let Some(request) = self.sender.end_request(seq) {
            for sent in request.events {
                self.settle(sent, None);
            }
        }
    }

    pub(super) fn on_posted(&mut self, seq: Seq, result: PostResult, step: &mut Step<'_>) {
        let Some(InFlight { mut events, attempt, .. }) = self.sender.end_request(seq) else { return };
        let Sender { health, last_success, batch_limits, .. } = &mut self.sender;
        let class = self.settings.classify_batch(attempt.method, &result, events.len());
        let is_alone = events.len() == 1;
        let elapsed = step.monotonic - attempt.sent_at;
        let was_failing = health.is_failing();
        let created = events.iter().map(|sent| sent.delivery.created).collect();
        let is_retry = events.iter().any(|sent| sent.delivery.attempts > 0);
        // A success proves that the endpoint works only if it was sent after the event's previous failure.
        let failure = if is_alone { events[0].delivery.failure } else { None };
        let others_succeed = failure.is_some_and(|failure| *last_success >= Some(failure.at));
        let now = step.monotonic;
        let random = (step.random)();
        let counts = health.record(attempt, &result, others_succeed, &self.settings, now, random);
        if let Some(until) = result.endpoint_delay().and(health.retry_after(now)) {
            step.report(WebhookReport::RetryAfter(step.system_time(until)));
        }
        if let (ResultClass::Gone, PostResult::Response { status, .. }) = (class, &result) {
            // The response may quote the event, and the reason is stored where an erasure does not look.
            self.writer.request_pause(format!("HTTP {status}"), step);
        }
        if class == ResultClass::Delivered {
            *last_success = (*last_success).max(Some(step.now - elapsed));
            batch_limits.record_success(events.len());
            for sent in events {
                self.settle(sent, Some(DeliveryUpdate::Finished));
            }
        } else if let Some(sent) = events.pop_if(|_| is_alone) {
            let outcome = self.on_failure(&sent.delivery, &result, counts, others_succeed, step);
            self.settle(sent, outcome);
        } else if class == ResultClass::Gone || result.endpoint_delay().is_some() {
            for sent in events {
                self.settle(sent, None);
            }
        } else {
            self.split(events, &result);
        }
        match self.sender.health.failing_since() {
            None if was_failing => step.report(WebhookReport::Recovered),
            Some(since) if matches!(class, ResultClass::Outage | ResultClass::Ambiguous) => {
                let since = step.system_time(since);
                step.report(WebhookReport::Failing { since, result: result.clone(), is_new: !was_failing });
            }
            _ => {}
        }
        step.report(WebhookReport::Completed { result, class, elapsed, created, is_retry });
    }

    /// Queues the events of a failed batch for two requests of half its size.
    fn split(&mut self, events: Vec<SentEvent>, result: &PostResult) {
        let half = self.sender.batch_limits.split(events.iter().map(|sent| sent.delivery.seq), result);
        // An inherited request may have been sent before a reload made the batches smaller.
        let batch_limit = half.min(self.settings.batch.unwrap_or(1));
        for sent in events.into_iter().rev() {
            if sent.ownership == Ownership::Own && !sent.is_outdated {
                self.window.push_front(Delivery { batch_limit, ..sent.delivery });
            } else {
                self.settle(sent, None);
            }
        }
    }

    /// Passes on the outcome of an event whose request has ended. Without one, the event is sent again.
    fn settle(&mut self, SentEvent { delivery, is_outdated, ownership }: SentEvent, outcome: Option<DeliveryUpdate>) {
        if outcome.is_some() {
            self.sender.batch_limits.forget(delivery.seq);
        }
        match (ownership, outcome) {
            (Ownership::Own, Some(outcome)) => self.window.finish(delivery.seq, delivery.key, outcome),
            (Ownership::Own, None) if is_outdated => {
                self.window.finish(delivery.seq, delivery.key, DeliveryUpdate::Requeued)
            }
            (Ownership::Own, None) => self.window.push(delivery),
            (Ownership::Inherited, Some(outcome)) => self.inherit(delivery.key, delivery.fingerprint, outcome),
            (Ownership::Inherited, None) | (Ownership::Superseded, _) => {}
        }
    }

    /// Returns what to record for an event that failed alone, or `None` if it was never sent.
    ///
    /// A refused event leaves memory, so that any number of them cannot keep the others out.
    fn on_failure(
        &self,
        delivery: &Delivery,
        result: &PostResult,
        counts: bool,
        others_succeed: bool,
        step: &mut Step<'_>,
    ) -> Option<DeliveryUpdate> {
        if matches!(result, PostResult::NotSent(_)) {
            return None;
        }
        let reason = sanitize_reason(&result.describe());
        let (attempts, wait) = if counts {
            let attempts = delivery.attempts.saturating_add(1);
            let Some(wait) = self.settings.retry_schedule.get(delivery.attempts as usize) else {
                return Some(self.fail(delivery.seq, delivery.event_id.clone(), attempts, result.clone(), step));
            };
            // Up to a tenth is added, so that retries spread out.
            (attempts, (wait.as_millis() as f64 * (1.0 + (step.random)() / 10.0)) as Millis)
        } else {
            (delivery.attempts, self.uncounted_wait(delivery, others_succeed))
        };
        // A failure that does not count is the event's own once other events succeed. Its wait then begins to double.
        let has_first_wait = delivery.failure.is_some_and(|failure| failure.wait <= UNCOUNTED_RETRY_DELAY);
        let is_singled_out = others_succeed && has_first_wait;
        if delivery.attempts == 0 && (counts || is_singled_out) {
            step.report(WebhookReport::EventRejected { event_id: delivery.event_id.clone(), result: result.clone() });
        }
        let wait = wait.max(result.event_delay().map_or(0, health::limited));
        Some(DeliveryUpdate::Retry { attempts, reason, failed_at: step.now, due_at: step.now.saturating_add(wait) })
    }

    /// Returns the wait after a failure that does not count. It doubles while the event is singled out, and not during
    /// an outage, after which the event should be sent at once.
    fn uncounted_wait(&self, delivery: &Delivery, others_succeed: bool) -> Millis {
        let factor = if others_succeed || self.sender.is_tenant { 2 } else { 1 };
        let previous = delivery.failure.map_or(0, |failure| failure.wait);
        previous.saturating_mul(factor).clamp(UNCOUNTED_RETRY_DELAY, MAX_BACKOFF)
    }

    pub(super) fn fail(
        &self,
        seq: Seq,
        event_id: String,
        attempts: u32,
        result: PostResult,
        step: &mut Step<'_>,
    ) -> DeliveryUpdate {
        let reason = sanitize_reason(&result.describe());
        step.report(WebhookReport::EventFailed { seq, event_id, result });
        DeliveryUpdate::Failed { attempts, reason, blocks: self.settings.block_on_failure }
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
