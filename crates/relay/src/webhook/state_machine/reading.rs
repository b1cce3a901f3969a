//! Decides when to read, and takes the events of a read into the window.
//!
//! During a search for events that the endpoint accepts, the position moves to the end of the outbox, and every event
//! that it passes gets a delivery row. Both ends of the backlog are then at the ends of an index.
//!
//! An event whose aggregate is active also needs a row, which costs several times as much as its share of a batch. While
//! there are enough events to fill the batches, reading therefore waits for that aggregate instead.

use std::sync::Arc;

use foldhash::HashSet;

use super::handover::Fingerprint;
use super::{CONFIRMATION, Phase, RETRY_DELAY, Step, WebhookEffect, WebhookReport, WebhookStateMachine};
use crate::webhook::read::{DueRead, DueTimes, Eligibility, ReadEvent, ReadJob, ReadOutput};
use crate::webhook::sweep::SweepCursor;
use crate::webhook::types::{Lane, PostResult, Prepared, RequestKind};
use crate::webhook::window::{Delivery, Origin};
use crate::webhook::write::{DeliveryUpdate, Unfinished};
use outboxd_event::{AggregateKey, Millis, limits};
use outboxd_store::outbox::lease::Fenced;
use outboxd_store::outbox::version_order::OrderCheck;
use outboxd_store::sqlite::error::Result;

/// More events are read when fewer than this are ready, or fewer than the concurrency or a batch if that is higher.
const LOW_WATER: usize = 128;

/// This many active events keep a webhook with batches busy, and so does twice what its requests can hold.
const BUSY_EVENTS: usize = 512;

/// For how long after its last request a busy webhook waits for results before it reads past their events.
const BUSY_WAIT: Millis = 250;

/// The time between two looks for further retries and for scheduled events, while retries are already waiting.
const RETRY_POLL: Millis = 1_000;

/// The pause between the pages of a sweep, which keeps a large one in the background.
const SWEEP_PAUSE: Millis = 20;

/// The time between sweeps that nothing has asked for. No trigger reports that a published event was deleted.
const SWEEP_INTERVAL: Millis = 600_000;

/// What there may be to read, and the read in progress.
#[derive(Debug)]
pub(super) struct Reader {
    /// The outbox may have events after the cursor.
    pub(super) has_new: bool,
    /// The aggregate of the next new event, if that was left in the outbox because its predecessor was active.
    awaited: Option<AggregateKey>,
    order_check: OrderCheck,
    /// The stored state must be read even if there is nothing to send.
    pub(super) needs_control: bool,
    next_due: DueTimes,
    /// The scheduled events that were due at this system time have been found.
    scheduled_until: Millis,
    /// See [`RETRY_POLL`].
    next_retry_poll: Millis,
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
    /// The system time up to which it looks for scheduled events.
    scheduled_until: Option<Millis>,
    /// Its events may be outdated, so they are read again.
    is_ignored: bool,
    /// Aggregates that were modified after it started.
    modified: HashSet<AggregateKey>,
}

impl Default for Reader {
    fn default() -> Self {
        Self {
            has_new: true,
            awaited: None,
            order_check: OrderCheck::default(),
            needs_control: true,
            next_due: DueTimes::NOW,
            scheduled_until: 0,
            next_retry_poll: 0,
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

    pub(super) fn awaits_results(&self) -> bool {
        self.awaited.is_some()
    }

    pub(super) fn request_sweep(&mut self) {
        self.needs_sweep = true;
    }

    pub(super) fn expect_due(&mut self, times: DueTimes) {
        self.next_due.merge(times);
    }

    /// Notes that a row may have been added for an event that is scheduled after this system time.
    pub(super) fn expect_scheduled(&mut self, after: Millis) {
        self.scheduled_until = self.scheduled_until.min(after);
    }

    /// Returns whether the database is known to have nothing to send up to this system time.
    pub(super) fn has_nothing_until(&self, until: Millis) -> bool {
        let is_later = |lane: Lane| self.next_due.0[lane as usize].is_none_or(|at| at > until);
        !self.is_reading() && !self.has_new && is_later(Lane::Oldest) && is_later(Lane::Retry)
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

    fn is_time_to_poll_retries(&mut self, step: &mut Step<'_>) -> bool {
        self.next_due.of(Lane::Retry).is_some_and(|at| step.has_reached_system(at))
            && step.has_reached(self.next_retry_poll)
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
        let ready = self.window.ready(origin);
        let is_searching = self.sender.health.is_searching();
        let has_few = match origin {
            Origin::Row(Lane::Oldest) if is_searching => ready == 0,
            // Newer events replace those that are ready.
            Origin::Row(Lane::Newest) => is_searching,
            Origin::Row(Lane::Retry) => ready < LOW_WATER,
            Origin::Row(Lane::Oldest) | Origin::Outbox => {
                ready < LOW_WATER.max(self.settings.concurrency).max(self.batch_size())
            }
        };
        has_few && self.window.bytes(origin) < limits::WEBHOOK_QUEUE_BYTES && self.sender.bytes < limits::WEBHOOK_BYTES
    }

    fn batch_size(&self) -> usize {
        self.settings.batch.unwrap_or(1)
    }

    pub(super) fn may_read_ahead(&self) -> bool {
        let limit = if self.batch_size() > 1 { limits::WEBHOOK_BATCH_READ_AHEAD } else { limits::WEBHOOK_READ_AHEAD };
        self.window.read_ahead() < limit
    }

    /// Returns whether batches are being delivered, and there are enough events for them until the next results.
    pub(super) fn is_busy(&self, step: &mut Step<'_>) -> bool {
        self.batch_size() > 1
            && self.window.active_count() >= BUSY_EVENTS.min(2 * self.settings.concurrency * self.batch_size())
            && !self.sender.health.has_failures()
            && !step.has_reached(self.sender.busy_at + BUSY_WAIT)
    }

    fn must_wait_for(&self, key: &AggregateKey, step: &mut Step<'_>) -> bool {
        self.is_busy(step) && self.window.is_active(key)
    }

    /// Returns how many events of this origin may be ready. A search holds few, so that either end can reach the rest.
    fn capacity(&self, origin: Origin) -> usize {
        let health = &self.sender.health;
        match (origin, health.is_searching()) {
            (Origin::Outbox, true) | (Origin::Row(Lane::Newest), false) => 0,
            (Origin::Row(Lane::Newest), true) if !health.is_outage() => self.settings.concurrency,
            (Origin::Row(Lane::Oldest | Lane::Newest), true) => 1,
            _ => usize::MAX,
        }
    }

    pub(super) fn trim_window(&mut self) {
        for origin in [Origin::Outbox, Origin::Row(Lane::Oldest), Origin::Row(Lane::Newest)] {
            self.window.trim(origin, self.capacity(origin));
        }
    }

    /// Adds the lanes that need events and may have some to a job. They share the limit of a read.
    fn ask_for_due(&mut self, job: &mut ReadJob, step: &mut Step<'_>) {
        let retries = Origin::Row(Lane::Retry);
        let wants_retries = !self.window.has_ready(Lane::Retry) || self.reader.is_time_to_poll_retries(step);
        if wants_retries && self.window.has_ready(Lane::Retry) {
            self.reader.next_retry_poll = step.monotonic + RETRY_POLL;
            let is_hidden = !self.is_low(retries) && !self.sender.health.is_down();
            job.scheduled_after = is_hidden.then_some(self.reader.scheduled_until);
        }
        for lane in Lane::ALL {
            let is_low = self.is_low(Origin::Row(lane)) && (lane != Lane::Retry || wants_retries);
            if self.reader.next_due.of(lane).take_if(|at| is_low && step.has_reached_system(*at)).is_some() {
                let after = if lane == Lane::Newest { self.window.newest().unwrap_or(0) } else { 0 };
                job.due.push(DueRead { lane, limit: self.capacity(Origin::Row(lane)), after });
            }
        }
        if let Some(share) = job.limit.checked_div(job.due.len()) {
            for due in &mut job.due {
                due.limit = due.limit.min(share);
            }
            job.except = self.window.active();
        }
    }

    pub(super) fn start_read(&mut self, is_paused: bool, needs_confirmation: bool, step: &mut Step<'_>) {
        if self.reader.is_reading() || !step.has_reached(self.reader.not_before) {
            return;
        }
        self.reader.awaited = self.reader.awaited.take().filter(|key| self.must_wait_for(key, step));
        let mut job = ReadJob {
            fence: self.fence.clone(),
            now: step.now,
            new_after: None,
            limit: limits::WEBHOOK_READ.max(self.batch_size()),
            order_check: self.reader.order_check.clone(),
            due: Vec::new(),
            except: HashSet::default(),
            scheduled_after: None,
            sweep: None,
        };
        // A confirmation reads nothing else. On a slow disk it could expire during the sync that events require.
        if !needs_confirmation {
            // Results accumulate while the database cannot be written.
            let has_room = !is_paused && self.window.len() < limits::WEBHOOK_WINDOW;
            let may_read_ahead = self.may_read_ahead() && !self.reader.awaits_results();
            if has_room && may_read_ahead && self.is_low(Origin::Outbox) && std::mem::take(&mut self.reader.has_new) {
                job.new_after = Some(self.window.cursor());
            }
            // Outdated rows would be found again until they are repaired.
            if !self.writer.is_repairing() {
                if has_room {
                    self.ask_for_due(&mut job, step);
                }
                job.sweep = self.reader.next_sweep_page(step);
            }
            let wants_events = job.new_after.is_some() || !job.due.is_empty() || job.scheduled_after.is_some();
            if !wants_events && job.sweep.is_none() && !self.reader.needs_control {
                return;
            }
        }
        let is_sweeping = job.sweep.is_some();
        let scheduled_until = job.scheduled_after.map(|_| job.now);
        self.reader.outstanding = Some(OutstandingRead { is_sweeping, scheduled_until, ..Default::default() });
        self.reader.needs_control = false;
        self.reader.confirms_until = step.monotonic + CONFIRMATION;
        step.effects.push(WebhookEffect::Read(job));
    }

    pub(super) fn on_read(&mut self, result: Result<Fenced<Box<ReadOutput>>>, step: &mut Step<'_>) {
        let Some(read) = self.reader.outstanding.take() else { return };
        match result {
            Ok(Fenced::Lost) => self.on_fenced(step),
            Ok(Fenced::Applied(output)) if !read.is_ignored && self.phase == Phase::Running => {
                self.take_in(*output, &read, step);
            }
            unused => {
                self.reader.has_new = true;
                self.reader.needs_control = true;
                self.reader.next_due = DueTimes::NOW;
                if let Err(error) = unused {
                    self.reader.not_before = step.monotonic + RETRY_DELAY;
                    step.report(WebhookReport::DatabaseError("cannot read events for a webhook; retrying", error));
                }
            }
        }
        self.apply_committed_write(step);
    }

    fn take_in(&mut self, mut output: ReadOutput, read: &OutstandingRead, step: &mut Step<'_>) {
        self.fence.generation = output.generation;
        self.on_control(output.control, self.reader.confirms_until, step);
        self.reader.has_new |= output.has_more_new;
        // The newest events are read again after each write, and their own results cause one.
        output.next_due.of(Lane::Newest).take_if(|_| output.due.iter().any(|event| event.lane == Lane::Newest));
        self.reader.expect_due(output.next_due);
        if read.is_sweeping {
            self.reader.sweep = output.sweep;
            self.reader.last_sweep_page = step.monotonic;
        }
        match read.scheduled_until {
            Some(until) if output.outdated.is_empty() => self.reader.scheduled_until = until,
            Some(_) => self.reader.next_retry_poll = 0,
            None => {}
        }
        self.writer.outdated.extend(output.outdated);
        if self.window.len() == 0 {
            self.sender.busy_at = step.monotonic;
        }
        for event in output.due {
            if !self.window.is_active(&event.key) {
                let origin = Origin::Row(event.lane);
                self.activate(event, origin, read, step);
            }
        }
        let has_capacity = self.capacity(Origin::Outbox) > 0;
        for event in output.new {
            if self.must_wait_for(&event.key, step) && event.content != Prepared::Skip {
                self.reader.has_new = true;
                self.reader.awaited = Some(event.key);
                break;
            }
            self.window.pass(event.seq);
            let is_scheduled = event.eligibility == Eligibility::Scheduled;
            match event.content {
                // The row of a displaced event keeps the higher versions behind its predecessors.
                Prepared::Skip if event.eligibility != Eligibility::Displaced => {}
                _ if has_capacity && event.eligibility == Eligibility::Ready && !self.window.holds(&event.key) => {
                    self.activate(event, Origin::Outbox, read, step);
                }
                _ => self.window.defer(Unfinished { seq: event.seq, key: event.key, is_scheduled }),
            }
        }
    }

    fn activate(&mut self, event: ReadEvent, origin: Origin, read: &OutstandingRead, step: &mut Step<'_>) {
        let ReadEvent { seq, key, event_id, created, attempts, failure, content, .. } = event;
        let outcome = match content {
            _ if read.modified.contains(&key) => DeliveryUpdate::Requeued,
            Prepared::Skip => DeliveryUpdate::Skipped,
            Prepared::Invalid(reason) => {
                self.fail(seq, event_id, attempts.saturating_add(1), PostResult::Invalid(reason), step)
            }
            Prepared::Send(request) => {
                let fingerprint = Fingerprint::new(seq, created, &request);
                let request = Arc::new(request);
                self.window.activate(seq, &key, Some(fingerprint));
                let batch_size = if request.kind == RequestKind::BatchItem { self.batch_size() } else { 1 };
                let batch_limit = self.sender.batch_limits.of(seq, batch_size);
                let delivery = Delivery {
                    seq,
                    key,
                    event_id,
                    created,
                    attempts,
                    failure,
                    fingerprint,
                    origin,
                    request,
                    batch_limit,
                };
                return self.inherit_or_queue(delivery);
            }
        };
        self.window.activate(seq, &key, None);
        self.window.finish(seq, key, outcome);
    }
}
