//! Decides when to read, and takes the events of a read into the window.

use std::sync::Arc;

use foldhash::HashSet;

use super::{CONFIRMATION, Phase, RETRY_DELAY, Step, WebhookEffect, WebhookReport, WebhookStateMachine};
use crate::event::{AggregateKey, Millis};
use crate::limits;
use crate::outbox::lease::Fenced;
use crate::sqlite::error::Result;
use crate::webhook::read::{Eligibility, ReadEvent, ReadJob, ReadOutput};
use crate::webhook::sweep::SweepCursor;
use crate::webhook::types::Prepared;
use crate::webhook::window::{Delivery, Origin};
use crate::webhook::write::{Outcome, Unfinished};

/// More events are read when fewer than this are ready, or fewer than the concurrency if that is higher.
const LOW_WATER: usize = 128;

/// The pause between the pages of a sweep, which keeps a large one in the background.
const SWEEP_PAUSE: Millis = 20;

/// The time between sweeps that nothing has asked for. No trigger reports that a published event was deleted.
const SWEEP_INTERVAL: Millis = 600_000;

/// What there may be to read, and the read in progress.
#[derive(Debug)]
pub(super) struct Reader {
    /// The outbox may have events after the cursor.
    pub(super) has_new: bool,
    /// The stored state must be read even if there is nothing to send.
    pub(super) needs_control: bool,
    /// The earliest system time at which a delivery may be due.
    next_due: Option<Millis>,
    /// Where the sweep in progress continues.
    sweep: Option<SweepCursor>,
    /// Another sweep must follow it.
    needs_sweep: bool,
    last_sweep_page: Millis,
    /// No read starts before this monotonic time.
    pub(super) not_before: Millis,
    outstanding: Option<OutstandingRead>,
    /// Until when the outstanding read will confirm sending.
    pub(super) confirms_until: Millis,
}

#[derive(Debug, Default)]
struct OutstandingRead {
    is_sweeping: bool,
    /// Its events may be outdated, so they are read again.
    is_ignored: bool,
    /// Aggregates that were modified after it started.
    modified: HashSet<AggregateKey>,
}

impl Default for Reader {
    fn default() -> Self {
        Self {
            has_new: true,
            needs_control: true,
            next_due: Some(0),
            sweep: None,
            needs_sweep: true,
            last_sweep_page: -SWEEP_PAUSE,
            not_before: 0,
            outstanding: None,
            confirms_until: 0,
        }
    }
}

impl Reader {
    pub(super) fn is_reading(&self) -> bool {
        self.outstanding.is_some()
    }

    pub(super) fn request_sweep(&mut self) {
        self.needs_sweep = true;
    }

    pub(super) fn expect_due(&mut self, at: Option<Millis>) {
        self.next_due = self.next_due.into_iter().chain(at).min();
    }

    pub(super) fn ignore_outstanding(&mut self) {
        if let Some(read) = &mut self.outstanding {
            read.is_ignored = true;
        }
    }

    pub(super) fn on_modified(&mut self, keys: HashSet<AggregateKey>) {
        self.request_sweep();
        if let Some(read) = &mut self.outstanding {
            read.is_ignored |= read.modified.len() > limits::WEBHOOK_READ_AHEAD;
            if !read.is_ignored {
                read.modified.extend(keys);
            }
        }
    }

    /// Returns the cursor of the next page of the sweep, if it is time for one.
    fn next_sweep_page(&mut self, step: &mut Step<'_>) -> Option<SweepCursor> {
        let is_wanted = self.sweep.is_some() || self.needs_sweep;
        if !step.has_reached(self.last_sweep_page + if is_wanted { SWEEP_PAUSE } else { SWEEP_INTERVAL }) {
            return None;
        }
        self.needs_sweep &= self.sweep.is_some();
        Some(*self.sweep.get_or_insert(SweepCursor::START))
    }
}

impl WebhookStateMachine {
    /// Returns whether the window should get more events of this origin.
    pub(super) fn is_low(&self, origin: Origin) -> bool {
        self.window.ready(origin) < LOW_WATER.max(self.settings.concurrency)
            && self.window.bytes() < limits::WEBHOOK_BYTES
    }

    pub(super) fn start_read(&mut self, is_paused: bool, needs_confirmation: bool, step: &mut Step<'_>) {
        if self.reader.is_reading() || !step.has_reached(self.reader.not_before) {
            return;
        }
        let mut job =
            ReadJob { fence: self.fence.clone(), now: step.now, new_after: None, due_except: None, sweep: None };
        // A confirmation reads nothing else. On a slow disk it could expire during the sync that events require.
        if !needs_confirmation {
            // Results accumulate while the database cannot be written.
            let has_room = !is_paused && self.window.len() < limits::WEBHOOK_WINDOW;
            let may_read_ahead = self.window.read_ahead() < limits::WEBHOOK_READ_AHEAD;
            if has_room && may_read_ahead && self.is_low(Origin::Outbox) && std::mem::take(&mut self.reader.has_new) {
                job.new_after = Some(self.window.cursor());
            }
            // Outdated rows would be found again until they are repaired.
            if !self.writer.is_repairing() {
                let wants_due = has_room && self.is_low(Origin::DeliveryRow);
                if self.reader.next_due.take_if(|at| wants_due && step.has_reached_system(*at)).is_some() {
                    job.due_except = Some(self.window.active().clone());
                }
                job.sweep = self.reader.next_sweep_page(step);
            }
            if job.new_after.is_none() && job.due_except.is_none() && job.sweep.is_none() && !self.reader.needs_control
            {
                return;
            }
        }
        self.reader.outstanding = Some(OutstandingRead { is_sweeping: job.sweep.is_some(), ..Default::default() });
        (self.reader.needs_control, self.reader.confirms_until) = (false, step.monotonic + CONFIRMATION);
        step.effects.push(WebhookEffect::Read(job));
    }

    pub(super) fn on_read(&mut self, result: Result<Fenced<ReadOutput>>, step: &mut Step<'_>) {
        let Some(read) = self.reader.outstanding.take() else { return };
        match result {
            Ok(Fenced::Lost) => return self.on_fenced(step),
            Ok(Fenced::Applied(output)) if !read.is_ignored && self.phase == Phase::Running => {
                self.take_in(output, &read, step);
            }
            unused => {
                (self.reader.has_new, self.reader.needs_control, self.reader.next_due) = (true, true, Some(0));
                if let Err(error) = unused {
                    self.reader.not_before = step.monotonic + RETRY_DELAY;
                    step.report(WebhookReport::DatabaseError("cannot read events for a webhook; retrying", error));
                }
            }
        }
        self.apply_committed_write(step);
    }

    fn take_in(&mut self, output: ReadOutput, read: &OutstandingRead, step: &mut Step<'_>) {
        self.fence.generation = output.generation;
        self.on_control(output.control, self.reader.confirms_until);
        self.reader.has_new |= output.has_more_new;
        self.reader.expect_due(output.next_due);
        if read.is_sweeping {
            (self.reader.sweep, self.reader.last_sweep_page) = (output.sweep, step.monotonic);
        }
        self.writer.outdated.extend(output.outdated);
        for event in output.due {
            if !self.window.active().contains(&event.key) {
                self.activate(event, Origin::DeliveryRow, read, step);
            }
        }
        for event in output.new {
            self.window.pass(event.seq);
            let is_scheduled = event.eligibility == Eligibility::Scheduled;
            match event.content {
                Prepared::Skip => {}
                _ if event.eligibility == Eligibility::Ready && !self.window.holds(&event.key) => {
                    self.activate(event, Origin::Outbox, read, step);
                }
                _ => self.window.defer(Unfinished { seq: event.seq, key: event.key, is_scheduled }),
            }
        }
    }

    fn activate(&mut self, event: ReadEvent, origin: Origin, read: &OutstandingRead, step: &mut Step<'_>) {
        let ReadEvent { seq, key, event_id, created, attempts, failed_at, content, .. } = event;
        self.window.activate(seq, &key);
        let outcome = match content {
            _ if read.modified.contains(&key) => Outcome::Requeued,
            Prepared::Skip => Outcome::Finished,
            Prepared::Invalid(reason) => self.fail(seq, event_id, attempts.saturating_add(1), &reason, step),
            Prepared::Send(request) => {
                let (is_first, request) = (failed_at.is_none(), Arc::new(request));
                let delivery = Delivery { seq, key, event_id, created, attempts, failed_at, is_first, origin, request };
                return self.window.push(delivery);
            }
        };
        self.window.finish(seq, key, outcome);
    }
}
