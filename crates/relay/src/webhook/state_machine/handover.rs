//! Carries a webhook's work from one epoch into the next one of the same daemon.
//!
//! A schema change ends the epoch, because it looks like a restore. The webhook then reads everything again, but keeps
//! what it knows about the endpoint, its requests in flight, and the results that it could not record. Such a request or
//! result is *inherited*. It is used only if the first event that is read for its aggregate is the very same one, so
//! after a restore an aggregate's events are still repeated in order.

use std::hash::BuildHasher;

use foldhash::HashMap;

use super::{Assignment, Phase, Step, WebhookEffect, WebhookStateMachine, reading};
use crate::webhook::types::WebhookRequest;
use crate::webhook::window::Delivery;
use crate::webhook::write::DeliveryUpdate;
use outboxd_event::{AggregateKey, Millis, Seq, limits};

/// Identifies the request for an event, even if the outbox has been reset and has reused the `seq` and the ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::webhook) struct Fingerprint(u64);

impl Fingerprint {
    pub(super) fn new(seq: Seq, created: Option<Millis>, request: &WebhookRequest) -> Self {
        Self(foldhash::quality::FixedState::default().hash_one((
            seq,
            created,
            &request.id,
            &request.route,
            &request.body,
        )))
    }
}

/// The inherited results, by aggregate.
pub(super) type InheritedResults = HashMap<AggregateKey, (Fingerprint, DeliveryUpdate)>;

/// The relation of an event in flight to the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ownership {
    /// It is active in the window.
    Own,
    /// It was sent in an earlier epoch, and has not been read again.
    Inherited,
    /// Another event has taken its `seq` or its place in the aggregate. Nothing is sent until its request has ended.
    Superseded,
}

impl WebhookStateMachine {
    /// Stops all reads, writes and requests until the next [`Assignment`].
    pub(super) fn suspend(&mut self, step: &mut Step<'_>) {
        self.next_assignment = None;
        if self.phase == Phase::Draining {
            self.phase = Phase::Stopped;
            step.effects.push(WebhookEffect::Drained);
        } else {
            self.phase = Phase::Suspended;
        }
    }

    pub(super) fn on_fenced(&mut self, step: &mut Step<'_>) {
        if self.phase == Phase::Running {
            step.effects.push(WebhookEffect::Fenced(self.fence.epoch));
        }
        if self.phase != Phase::Suspended {
            self.suspend(step);
        }
    }

    pub(super) fn reassign(&mut self, assignment: Assignment, step: &mut Step<'_>) {
        if assignment.settings != self.settings {
            self.reconfigure(assignment.settings.clone(), step);
        }
        self.phase = Phase::Suspended;
        self.next_assignment = Some(assignment);
    }

    /// Starts the next epoch once the jobs of the last one have ended.
    pub(super) fn restart_if_assigned(&mut self, step: &Step<'_>) {
        let is_settled = !self.reader.is_reading() && !self.writer.is_writing();
        let Some(assignment) = self.next_assignment.take_if(|_| is_settled) else { return };
        let window = std::mem::take(&mut self.window);
        if self.inherited.len() > limits::WEBHOOK_WINDOW {
            self.inherited.clear();
        }
        for result in self.writer.restart(self.control).iter().chain(window.results()) {
            if let Some(fingerprint) = window.fingerprint(&result.key) {
                self.inherit(result.key.clone(), fingerprint, result.outcome.clone());
            }
        }
        for sent in self.sender.events_mut().filter(|sent| sent.ownership == Ownership::Own) {
            sent.ownership = Ownership::Inherited;
        }
        self.sender.has_inherited = !self.sender.in_flight.is_empty();
        self.reader = reading::Reader::default();
        self.reader.not_before = step.monotonic + assignment.start_delay();
        self.fence = assignment.fence();
        self.recalled = self.control.take().or(self.recalled);
        self.phase = Phase::Running;
        self.confirmed_until = 0;
    }

    pub(super) fn inherit(&mut self, key: AggregateKey, fingerprint: Fingerprint, outcome: DeliveryUpdate) {
        if outcome != DeliveryUpdate::Requeued {
            self.inherited.insert(key, (fingerprint, outcome));
        }
    }

    /// Gives an event that has just become active its inherited result or request. Otherwise it is queued for sending.
    pub(super) fn inherit_or_queue(&mut self, delivery: Delivery) {
        if !self.inherited.is_empty()
            && let Some((fingerprint, outcome)) = self.inherited.remove(&delivery.key)
            && fingerprint == delivery.fingerprint
        {
            return self.window.finish(delivery.seq, delivery.key, outcome);
        }
        if self.sender.has_inherited {
            for sent in self.sender.events_mut() {
                if sent.ownership == Ownership::Inherited && sent.delivery.fingerprint == delivery.fingerprint {
                    sent.ownership = Ownership::Own;
                    sent.is_outdated = false;
                    sent.delivery = delivery;
                    return;
                }
                if sent.delivery.seq == delivery.seq || sent.delivery.key == delivery.key {
                    sent.ownership = Ownership::Superseded;
                }
            }
        }
        self.window.push(delivery);
    }
}
