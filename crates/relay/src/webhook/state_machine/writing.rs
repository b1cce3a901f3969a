//! Decides when to write. Results are collected for a moment, unless an event is waiting for one of them.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{CONFIRMATION, Phase, RETRY_DELAY, Step, WebhookEffect, WebhookReport, WebhookStateMachine};
use crate::webhook::fence::Control;
use crate::webhook::read::DueTimes;
use crate::webhook::window::Origin;
use crate::webhook::write::{DeliveryResult, DeliveryUpdate, WriteJob, WriteOutput};
use outboxd_event::{Millis, Seq, limits};
use outboxd_store::outbox::lease::Fenced;
use outboxd_store::sqlite::error::Result;

/// How long results are collected.
const RESULT_DELAY: Millis = 10;

/// How long the position may stay behind events that do not match the webhook.
const SKIP_DELAY: Millis = 100;

/// What waits to be written, apart from the window, and the write in progress.
#[derive(Debug, Default)]
pub(super) struct Writer {
    pub(super) outdated: BTreeSet<Seq>,
    /// The reason for a pause that the endpoint has asked for.
    pause: Option<String>,
    /// The monotonic time by which the next write starts.
    deadline: Option<Millis>,
    outstanding: Option<(Arc<WriteJob>, WriteState)>,
    /// The revision when it was first submitted.
    revision: i64,
    /// Until when the outstanding write will confirm sending.
    pub(super) confirms_until: Millis,
}

#[derive(Debug)]
enum WriteState {
    Running,
    /// It failed, and is repeated at this monotonic time.
    RetryAt(Millis),
    /// It came too late for its epoch.
    Fenced,
    /// It is applied to the window when no read is outstanding. That read's snapshot may lack the new rows, so the
    /// aggregates must stay blocked in memory until its events are taken in.
    Committed(WriteOutput),
}

impl Writer {
    fn job(&self) -> Option<&WriteJob> {
        self.outstanding.as_ref().map(|(job, _)| &**job)
    }

    pub(super) fn is_writing(&self) -> bool {
        matches!(self.outstanding, Some((_, WriteState::Running)))
    }

    /// Starts afresh in a new epoch, and returns the results of the write that has failed, if any. It may have committed
    /// all the same, so they are void if an operator has acted since, and may have queued their events again.
    pub(super) fn restart(&mut self, control: Option<Control>) -> Vec<DeliveryResult> {
        let failed = self.job().cloned();
        let revision = self.revision;
        let pause = self.pause.take().or_else(|| failed.as_ref()?.pause.clone());
        *self = Self { pause, ..Self::default() };
        let is_valid = control.is_some_and(|control| control.revision == revision);
        match failed {
            Some(job) if is_valid => job.results,
            _ => Vec::new(),
        }
    }

    pub(super) fn is_pausing(&self) -> bool {
        self.pause.is_some() || self.job().is_some_and(|job| job.pause.is_some())
    }

    pub(super) fn is_repairing(&self) -> bool {
        !self.outdated.is_empty() || self.job().is_some_and(|job| !job.outdated.is_empty())
    }

    pub(super) fn request_pause(&mut self, reason: String, step: &mut Step<'_>) {
        if !self.is_pausing() {
            step.report(WebhookReport::Gone(reason.clone()));
            self.pause = Some(reason);
        }
    }

    fn submit(&mut self, job: Arc<WriteJob>, step: &mut Step<'_>) {
        step.effects.push(WebhookEffect::Write(job.clone()));
        self.outstanding = Some((job, WriteState::Running));
        self.confirms_until = step.monotonic + CONFIRMATION;
    }
}

impl WebhookStateMachine {
    /// Returns whether every result is in the database.
    pub(super) fn is_recorded(&self) -> bool {
        self.writer.outstanding.is_none() && self.window.results().is_empty()
    }

    pub(super) fn start_write(&mut self, is_paused: bool, step: &mut Step<'_>) {
        let Some(control) = self.control else { return };
        let Self { writer, window, .. } = self;
        let has_results = !window.results().is_empty();
        let writes_deferred = window.has_deferred() && self.phase == Phase::Running;
        if has_results || window.can_advance() || writes_deferred {
            let at = step.monotonic + if has_results { RESULT_DELAY } else { SKIP_DELAY };
            writer.deadline = Some(writer.deadline.map_or(at, |earlier| earlier.min(at)));
        } else {
            writer.deadline = None;
        }
        match &writer.outstanding {
            Some((job, WriteState::RetryAt(at))) if step.has_reached(*at) => return writer.submit(job.clone(), step),
            Some(_) => return,
            None => {}
        }
        let is_starving = self.window.untried() < self.settings.concurrency || self.sender.health.is_searching();
        let is_read_blocked = !self.may_read_ahead() && self.is_low(Origin::Outbox) && !self.is_busy(step);
        let has_enough =
            self.window.results().len() >= limits::WEBHOOK_READ || has_results && self.reader.awaits_results();
        // A batch that another one has overtaken is probably about to end, and each of its events would need a row.
        let is_overtaking = has_enough && self.settings.batch.is_some() && self.window.has_gap();
        let Self { writer, window, .. } = self;
        let is_late = writer.deadline.is_some_and(|at| step.has_reached(at));
        let flush = is_read_blocked || window.has_deferred() && (is_starving || is_late && !has_results);
        let is_idle = is_paused && !control.is_idle && !writer.is_pausing() && self.sender.in_flight.is_empty();
        let is_urgent = has_enough && !is_overtaking
            || is_starving && window.results().iter().any(|result| window.has_row(result.seq))
            || self.phase == Phase::Draining && (has_results || window.can_advance());
        if !(is_late || flush || is_idle || is_urgent || writer.is_pausing() || writer.is_repairing()) {
            return;
        }
        let mut job = WriteJob {
            fence: self.fence.clone(),
            now: step.now,
            from: 0,
            to: 0,
            unfinished: Vec::new(),
            results: Vec::new(),
            outdated: std::iter::from_fn(|| writer.outdated.pop_first()).take(limits::WEBHOOK_READ).collect(),
            pause: writer.pause.take(),
            idle_revision: is_idle.then_some(control.revision),
        };
        window.fill(&mut job, flush);
        writer.deadline = None;
        writer.revision = control.revision;
        writer.submit(Arc::new(job), step);
    }

    pub(super) fn on_written(&mut self, result: Result<Fenced<WriteOutput>>, step: &mut Step<'_>) {
        let Some((_, state)) = &mut self.writer.outstanding else { return };
        match result {
            Ok(Fenced::Lost) => {
                *state = WriteState::Fenced;
                self.on_fenced(step);
            }
            Ok(Fenced::Applied(output)) => {
                *state = WriteState::Committed(output);
                self.apply_committed_write(step);
            }
            Err(error) => {
                *state = WriteState::RetryAt(step.monotonic + RETRY_DELAY);
                step.report(WebhookReport::DatabaseError("cannot record webhook deliveries; retrying", error));
            }
        }
    }

    pub(super) fn apply_committed_write(&mut self, step: &mut Step<'_>) {
        let is_due =
            |(_, state): &mut (_, WriteState)| matches!(state, WriteState::Committed(_)) && !self.reader.is_reading();
        let Some((job, WriteState::Committed(output))) = self.writer.outstanding.take_if(is_due) else { return };
        self.window.committed(&job);
        self.on_control(output.control, self.writer.confirms_until, step);
        // After a notice, this state may be older than one that a read has returned for the same revision.
        self.reader.needs_control |= self.writer.confirms_until == 0;
        // An operator may have queued events after this write, which reads skipped while their aggregates were active.
        let is_overtaken = self.control.is_some_and(|known| known.revision > output.control.revision);
        self.reader.expect_due(if is_overtaken { DueTimes::NOW } else { output.next_due });
        self.reader.expect_scheduled(job.now);
        // If the clock was set back, the sweep for that may have run before these retries were written.
        let is_ahead = |outcome: &DeliveryUpdate| matches!(outcome, DeliveryUpdate::Retry { failed_at, .. } if *failed_at > step.now);
        if job.results.iter().any(|result| is_ahead(&result.outcome)) {
            self.reader.request_sweep();
        }
        if output.published > 0 {
            step.report(WebhookReport::Published(output.published));
        }
        if let Some(error) = output.rejected {
            step.report(WebhookReport::DatabaseError("the database rejected an event's status update", error));
        }
    }
}
