//! The oracle: tracks what each webhook is owed, independently of the state machine, and checks the invariants.
//!
//! It keeps a copy of the webhook tables, and judges every change of them and every request. W1 to W9 are the
//! invariants of [`outboxd_relay::webhook`].

use std::collections::{BTreeMap, BTreeSet};

use outboxd_event::{Millis, Seq, limits};
use outboxd_relay::webhook::settings::{WebhookSettings, matches_event_type};
use outboxd_relay::webhook::state_machine::CONFIRMATION;
use outboxd_relay::webhook::store::outcomes::{DeliveryOutcome, Outcomes};
use outboxd_relay::webhook::store::{self, StoredWebhook};
use outboxd_relay::webhook::types::{PostResult, WebhookRequest};
use outboxd_relay::webhook::write::WriteJob;
use outboxd_store::outbox::lease::Epoch;
use outboxd_store::outbox::pause;
use outboxd_store::schema::webhooks::SUMMARY_MARKER;
use rusqlite::{Connection, OptionalExtension};

use super::super::database::SOURCE;
use super::super::runner::Violation;
use super::plan::{Configuration, EventType, MIN_RETRY_WAIT, PlannedEvent, WEBHOOKS};
use super::receiver::{DELIVERED_STATUS, Misbehavior, REJECTED_STATUS};

/// An invariant of delivery to webhooks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Invariant {
    /// W1: Every matching event up to the position was delivered, was discarded, or has a delivery row.
    NoLoss,
    /// W2: An event is sent only after its predecessors are recorded as finished.
    Recorded,
    /// W3: Attempts grow only through results that are specific to the event, so an outage costs none.
    Attempts,
    /// W4: A write without the current epoch changes nothing.
    Fenced,
    /// W4: A replaced leader stops sending before its successor starts.
    OneLeader,
    /// W5: No event is sent before its scheduled time.
    Scheduled,
    /// W5: No event is sent before its commit is on disk.
    Durable,
    /// W6: Without a stream, the status summarizes the webhooks. With one, they leave it alone.
    Summary,
    /// W8: A batch has at most `batch` events, of different aggregates and with the same path.
    Batch,
    /// W9: A finished event has a true outcome.
    Outcome,
    /// An endpoint processes the events of an aggregate in order, and only the last one may repeat.
    InOrder,
    /// An event is sent only if it matches, under its own ID, and not after it has finished or failed.
    Owed,
    /// An event is not sent more than a second after it was discarded.
    Discarded,
    /// Nothing is sent after a 410, after a pause has taken effect, or more than a second after it began.
    Paused,
    /// A counted attempt is followed by its wait.
    Backoff,
    /// In an outage, one request is sent at a time. Only an untried event may go beside a retry.
    OneProbe,
    /// In an outage, few requests are sent per second.
    Pace,
    RetryAfter,
    Concurrency,
    RateLimit,
    /// The number of events in memory is bounded.
    Memory,
    /// A webhook that has nothing to do does nothing.
    Quiet,
    /// A blocked aggregate does not delay the others.
    Isolated,
    /// W7: An event that the endpoint accepts does not wait long for events that it refuses.
    Unstalled,
    /// Once the faults end, pauses take effect and everything that is owed is delivered.
    Delivered,
}

pub(crate) type Checked = Result<(), Violation<Invariant>>;

pub(crate) fn ensure(holds: bool, invariant: Invariant, detail: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(Violation { invariant, detail: detail() }) }
}

/// A committed event.
#[derive(Debug)]
pub(crate) struct Event {
    pub(crate) planned: PlannedEvent,
    /// The previous event of its aggregate.
    previous: Option<Seq>,
    /// The system time for which it is scheduled.
    pub(crate) due_at: Option<Millis>,
    /// It must not be sent yet, because it has not been due since it was committed.
    is_held: bool,
    /// It has been scheduled, which takes it out of the order of its aggregate.
    was_scheduled: bool,
    pub(crate) is_deleted: bool,
    /// The application has set it to pending, and no webhook has followed yet.
    pub(crate) is_reset: bool,
    /// Its status is older than one of the webhooks or than the summary, and is checked only at the end.
    has_stale_status: bool,
    deliveries: [Delivery; 3],
}

/// What is known about one event at one webhook.
#[derive(Clone, Debug, Default)]
struct Delivery {
    row: Option<Row>,
    /// The position has passed the event, and it has no row.
    is_finished: bool,
    /// The endpoint has answered with 2xx since the event was last queued.
    is_accepted: bool,
    /// It has ever done so.
    was_accepted: bool,
    /// The event was read under settings that do not select it, and under settings that do.
    was_skipped: bool,
    was_selected: bool,
    discarded_at: Option<Millis>,
    /// When it was last queued again after it had finished or failed.
    requeued_at: Option<Millis>,
    was_sent: bool,
    /// It was sent in a request that no other event made fail.
    was_tried: bool,
    /// The most attempts that its results justify.
    allowed_attempts: u32,
    /// The endpoint's number of successes when the last request was sent, and when the last failed one was.
    successes_at_send: u32,
    successes_at_failure: Option<u32>,
}

/// A row of `outboxd_webhook_deliveries`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Row {
    state: RowState,
    blocks: bool,
    attempts: u32,
    has_error: bool,
    /// The time of its last failure and of its retry.
    retry: Option<(Millis, Millis)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RowState {
    Pending,
    Scheduled,
    Failed,
    Discarded,
}

/// What is known about one webhook.
#[derive(Debug, Default)]
struct Webhook {
    stored: Option<StoredWebhook>,
    /// The position at which it was registered.
    start: Seq,
    /// The monotonic time since which it has been paused without interruption.
    paused_since: Option<Millis>,
    /// The latest epoch that has sent a request.
    sending_epoch: Epoch,
    successes: u32,
    /// The latest event that the endpoint has processed, by aggregate.
    processed: BTreeMap<usize, Seq>,
}

/// Why the webhook tables have changed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Leader,
    Operator,
    PowerFailure,
}

#[derive(Debug, Default)]
pub(crate) struct Oracle {
    /// The first violation.
    pub(crate) violation: Option<Violation<Invariant>>,
    /// Indexed by `seq - 1`.
    pub(crate) events: Vec<Event>,
    webhooks: [Webhook; 3],
    /// The current epoch, and the daemon that started it.
    pub(crate) epoch: Epoch,
    pub(crate) leader: usize,
    /// How often operators have paused or resumed anything.
    pub(crate) pause_commands: u32,
    pub(crate) resume_commands: u32,
    /// The endpoints no longer fail the poison events.
    pub(crate) is_cured: bool,
    /// When a position last moved or an event last changed its state.
    pub(crate) last_progress: Millis,
    is_all_paused: bool,
    is_summarizing: bool,
    /// The number of events that are on disk.
    durable: usize,
    /// The held events, by their time.
    held: BTreeSet<(Millis, Seq)>,
    now: Millis,
    system_time: Millis,
    /// The latest time that the system clock has shown.
    latest_time: Millis,
}

impl Oracle {
    pub(crate) fn violate(&mut self, invariant: Invariant, detail: String) {
        self.violation.get_or_insert(Violation { invariant, detail });
    }

    pub(crate) fn report(&mut self, checked: Checked) {
        self.violation = self.violation.take().or(checked.err());
    }

    pub(crate) fn set_time(&mut self, now: Millis, system_time: Millis) {
        self.now = now;
        self.system_time = system_time;
        self.latest_time = self.latest_time.max(system_time);
        while let Some((_, seq)) = self.held.first().copied().filter(|(at, _)| *at <= system_time) {
            self.held.pop_first();
            self.event_mut(seq).is_held = false;
        }
    }

    pub(crate) fn event(&self, seq: Seq) -> &Event {
        &self.events[seq as usize - 1]
    }

    pub(crate) fn event_mut(&mut self, seq: Seq) -> &mut Event {
        &mut self.events[seq as usize - 1]
    }

    pub(crate) fn seqs(&self) -> impl DoubleEndedIterator<Item = Seq> + use<> {
        1..=self.events.len() as Seq
    }

    pub(crate) fn stored(&self, webhook: usize) -> Option<&StoredWebhook> {
        self.webhooks[webhook].stored.as_ref()
    }

    pub(crate) fn poison(&self, webhook: usize, seq: Seq) -> Option<Misbehavior> {
        let poison = self.event(seq).planned.poison.filter(|(at, _)| *at == webhook && !self.is_cured);
        poison.map(|(_, misbehavior)| misbehavior)
    }

    pub(crate) fn has_failed(&self, webhook: usize, seq: Seq) -> bool {
        self.event(seq).deliveries[webhook].is(RowState::Failed)
    }

    pub(crate) fn is_finished(&self, webhook: usize, seq: Seq) -> bool {
        self.event(seq).deliveries[webhook].is_finished
    }

    pub(crate) fn was_sent(&self, webhook: usize, seq: Seq) -> bool {
        self.event(seq).deliveries[webhook].was_sent
    }

    pub(crate) fn was_tried(&self, webhook: usize, seq: Seq) -> bool {
        self.event(seq).deliveries[webhook].was_tried
    }

    /// Returns whether a request for the event alone has failed.
    pub(crate) fn was_refused(&self, webhook: usize, seq: Seq) -> bool {
        self.event(seq).deliveries[webhook].successes_at_failure.is_some()
    }

    pub(crate) fn is_durable(&self, seq: Seq) -> bool {
        seq as usize <= self.durable
    }

    pub(crate) fn is_scheduled(&self, seq: Seq) -> bool {
        self.event(seq).deliveries.iter().any(|delivery| delivery.is(RowState::Scheduled))
    }

    pub(crate) fn has_blocked_events(&self) -> bool {
        let mut deliveries = self.events.iter().flat_map(|event| &event.deliveries);
        deliveries.any(|delivery| delivery.is(RowState::Pending) || delivery.is(RowState::Failed))
    }

    pub(crate) fn on_commit(&mut self, planned: PlannedEvent, due_at: Option<Millis>) {
        let previous = self.seqs().rev().find(|seq| self.event(*seq).planned.aggregate == planned.aggregate);
        self.events.push(Event {
            planned,
            previous,
            due_at,
            is_held: due_at.is_some(),
            was_scheduled: due_at.is_some(),
            is_deleted: false,
            is_reset: false,
            has_stale_status: false,
            deliveries: Default::default(),
        });
        self.held.extend(due_at.map(|at| (at, self.events.len() as Seq)));
    }

    /// An event that has been due may already be on its way, so only a held one must wait for the new time.
    pub(crate) fn on_reschedule(&mut self, seq: Seq, at: Millis) {
        let event = self.event_mut(seq);
        event.was_scheduled = true;
        if let Some(before) = event.due_at.replace(at)
            && self.held.remove(&(before, seq))
        {
            self.held.insert((at, seq));
        }
    }

    /// A held event that is deleted stays held for good.
    pub(crate) fn on_delete(&mut self, seq: Seq) {
        self.held.retain(|(_, held)| *held != seq);
        let event = self.event_mut(seq);
        event.is_deleted = true;
        event.is_reset = false;
    }

    /// W1 also binds retention.
    pub(crate) fn on_prune(&mut self, seq: Seq) {
        if let Some(webhook) =
            (0..3).find(|webhook| self.stored(*webhook).is_some() && !self.is_finished(*webhook, seq))
        {
            self.violate(Invariant::NoLoss, format!("{seq} was pruned before {} was done with it", WEBHOOKS[webhook]));
        }
        self.on_delete(seq);
    }

    pub(crate) fn on_discard(&mut self, webhook: usize, seq: Seq) {
        let now = self.now;
        self.event_mut(seq).deliveries[webhook].discarded_at.get_or_insert(now);
        self.event_mut(seq).is_reset = false;
    }

    pub(crate) fn on_sync(&mut self) {
        self.durable = self.events.len();
    }

    pub(crate) fn on_power_failure(&mut self, conn: &Connection) {
        self.events.truncate(self.durable);
        self.held.retain(|(_, seq)| *seq <= self.durable as Seq);
        self.refresh(conn, Cause::PowerFailure);
    }

    /// Notes what the settings make of an event that a webhook has read.
    pub(crate) fn on_read(&mut self, webhook: usize, seq: Seq, settings: &WebhookSettings) {
        let Event { planned, deliveries, .. } = self.event_mut(seq);
        let delivery = &mut deliveries[webhook];
        let matches = planned.matches(seq, settings);
        delivery.was_selected |= matches;
        delivery.was_skipped |= !matches;
        delivery.allowed_attempts += u32::from(settings.body.is_some() && planned.event_type == EventType::Broken);
    }

    /// Checks that the events of a request belong together, under the settings that the actor has.
    pub(crate) fn check_request(&mut self, seqs: &[Seq], request: &WebhookRequest, settings: &WebhookSettings) {
        let planned = || seqs.iter().map(|seq| self.event(*seq).planned);
        let aggregates: BTreeSet<usize> = planned().map(|event| event.aggregate).collect();
        let has_path = |event: PlannedEvent| {
            request.route.path.as_str().get(1..) == settings.path.as_ref().map(|_| event.event_type.name())
        };
        let has_own_id = settings.batch.is_some() || request.id == format!("{SOURCE}:e{}", seqs[0]);
        let checks = [
            ensure(seqs.len() <= settings.batch.unwrap_or(1), Invariant::Batch, || format!("{seqs:?} are too many")),
            ensure(aggregates.len() == seqs.len(), Invariant::Batch, || format!("{seqs:?} share an aggregate")),
            ensure(planned().all(has_path), Invariant::Batch, || format!("{seqs:?} are sent to {:?}", request.route)),
            ensure(has_own_id, Invariant::Owed, || format!("{seqs:?} has the ID {}", request.id)),
        ];
        self.report(checks.into_iter().collect());
    }

    /// Checks one event of a request. `is_tried` is false if another one will make it fail.
    pub(crate) fn on_send(&mut self, webhook: usize, epoch: Epoch, seq: Seq, is_tried: bool) {
        let checked = self.check_sender(webhook, epoch).and(self.check_sent_event(webhook, epoch, seq));
        self.report(checked.map_err(|found| Violation {
            detail: format!("{seq} is sent to {}, although {}", WEBHOOKS[webhook], found.detail),
            ..found
        }));
        self.webhooks[webhook].sending_epoch = epoch;
        let successes = self.webhooks[webhook].successes;
        let delivery = &mut self.event_mut(seq).deliveries[webhook];
        delivery.was_sent = true;
        delivery.successes_at_send = successes;
        delivery.was_tried |= is_tried;
    }

    fn check_sender(&self, webhook: usize, epoch: Epoch) -> Checked {
        let Webhook { stored, paused_since, sending_epoch, .. } = &self.webhooks[webhook];
        ensure(epoch >= *sending_epoch, Invariant::OneLeader, || "a later leader has started to send".into())?;
        let Some(since) = *paused_since else { return Ok(()) };
        if !self.is_paused(webhook) {
            return Ok(());
        }
        ensure(self.now - since <= CONFIRMATION, Invariant::Paused, || format!("it was paused at {since}"))?;
        let is_idle = stored.as_ref().is_some_and(|stored| stored.is_idle);
        ensure(!is_idle, Invariant::Paused, || "its pause has taken effect".into())
    }

    fn check_sent_event(&self, webhook: usize, epoch: Epoch, seq: Seq) -> Checked {
        let event = self.event(seq);
        let is_recent = |at: Millis| self.now - at <= CONFIRMATION;
        let delivery = &event.deliveries[webhook];
        ensure(self.is_durable(seq), Invariant::Durable, || "its commit is not on disk".into())?;
        ensure(!event.is_held, Invariant::Scheduled, || "it is not due or was cancelled".into())?;
        ensure(delivery.discarded_at.is_none_or(is_recent), Invariant::Discarded, || "it was discarded".into())?;
        ensure(delivery.was_selected, Invariant::Owed, || "it does not match".into())?;
        // The tables may have moved on since a leader was replaced or a webhook removed.
        if epoch != self.epoch || delivery.discarded_at.is_some() || self.stored(webhook).is_none() {
            return Ok(());
        }
        let is_owed = !delivery.is_finished && !delivery.is(RowState::Failed) || event.is_deleted;
        ensure(is_owed, Invariant::Owed, || "it has finished or failed".into())?;
        let retry_at = delivery.row.and_then(|row| row.retry).map_or(0, |(_, at)| at);
        ensure(retry_at <= self.latest_time, Invariant::Backoff, || "its retry is not due".into())?;
        // The earlier ones were checked when these were sent.
        for earlier in std::iter::successors(event.previous, |seq| self.event(*seq).previous).take(32) {
            let Event { was_scheduled, is_deleted, deliveries, .. } = self.event(earlier);
            let delivery = &deliveries[webhook];
            let is_out_of_line =
                *was_scheduled || *is_deleted || delivery.was_skipped || delivery.discarded_at.is_some();
            let is_recorded = delivery.is_finished || delivery.row.is_some_and(|row| !row.blocks);
            let holds = is_out_of_line || is_recorded || delivery.requeued_at.is_some_and(is_recent);
            ensure(holds, Invariant::Recorded, || format!("its predecessor {earlier} is unfinished"))?;
        }
        Ok(())
    }

    /// Notes the result of a request, and returns whether it is the failure of a batch or an event's first one.
    pub(crate) fn on_result(&mut self, webhook: usize, seqs: &[Seq], result: &PostResult) -> bool {
        if let [seq] = seqs {
            return self.on_single_result(webhook, *seq, result);
        }
        // Any other result of a batch says nothing about one of its events.
        let is_accepted = matches!(result, PostResult::Response { status: 200..=299, .. });
        self.webhooks[webhook].successes += u32::from(is_accepted);
        for seq in seqs {
            let delivery = &mut self.event_mut(*seq).deliveries[webhook];
            delivery.is_accepted |= is_accepted;
            delivery.was_accepted |= is_accepted;
        }
        !is_accepted
    }

    fn on_single_result(&mut self, webhook: usize, seq: Seq, result: &PostResult) -> bool {
        let successes = &mut self.webhooks[webhook].successes;
        let delivery = &mut self.events[seq as usize - 1].deliveries[webhook];
        let is_event_at_fault = match result {
            PostResult::Response { status: 200..=299 | DELIVERED_STATUS, .. } => {
                delivery.is_accepted = true;
                delivery.was_accepted = true;
                *successes += 1;
                return false;
            }
            PostResult::Response { status: 400 | 413 | 422 | REJECTED_STATUS, .. } | PostResult::Invalid(_) => true,
            PostResult::Response { status: 410 | 429 | 503, .. } | PostResult::NotSent(_) => {
                let is_first = delivery.successes_at_failure.is_none();
                delivery.successes_at_failure.get_or_insert(delivery.successes_at_send);
                return is_first;
            }
            PostResult::Response { .. } | PostResult::NoResponse(_) => {
                delivery.successes_at_failure.is_some_and(|before| *successes > before)
            }
        };
        delivery.allowed_attempts += u32::from(is_event_at_fault);
        delivery.successes_at_failure.replace(delivery.successes_at_send).is_none()
    }

    pub(crate) fn on_arrival(&mut self, webhook: usize, seq: Seq) {
        let event = &self.events[seq as usize - 1];
        let latest = self.webhooks[webhook].processed.entry(event.planned.aggregate).or_default();
        let Delivery { requeued_at, was_skipped, .. } = event.deliveries[webhook];
        *latest = seq.max(*latest);
        if seq < *latest && !event.was_scheduled && requeued_at.is_none() && !was_skipped {
            let detail = format!("{} processes {seq} after {latest}", WEBHOOKS[webhook]);
            self.violate(Invariant::InOrder, detail);
        }
    }

    pub(crate) fn check_memory(&mut self, events: usize) {
        // The last read may return both new and due events.
        let limit = limits::WEBHOOK_WINDOW + 2 * limits::WEBHOOK_READ;
        self.report(ensure(events <= limit, Invariant::Memory, || format!("{events} events are in memory")));
    }

    pub(crate) fn check_idle(&mut self, webhook: usize, in_flight: usize) {
        let is_idle = self.is_paused(webhook) && self.stored(webhook).is_some_and(|stored| stored.is_idle);
        let detail = || format!("the pause has taken effect with {in_flight} requests in flight");
        self.report(ensure(!is_idle || in_flight == 0, Invariant::Paused, detail));
    }

    /// Returns whether a webhook is paused, and was even if the clock has been set back.
    pub(crate) fn is_paused(&self, webhook: usize) -> bool {
        let until = self.stored(webhook).and_then(|stored| stored.paused_until);
        self.is_all_paused || until.is_some_and(|until| until > self.latest_time)
    }

    /// Checks the events that a write may have changed. Returns whether it has changed anything.
    pub(crate) fn on_write(&mut self, conn: &Connection, webhook: usize, job: &WriteJob) -> bool {
        let mut has_changed = self.refresh_webhook(conn, webhook);
        let listed = job.results.iter().map(|result| result.seq).chain(job.outdated.iter().copied());
        for seq in listed.chain(job.from + 1..=job.to).collect::<BTreeSet<Seq>>() {
            // Following a manual reset changes the other webhooks too.
            for other in (0..3).filter(|other| *other == webhook || job.outdated.contains(&seq)) {
                has_changed |= self.refresh_delivery(conn, other, seq, Cause::Leader);
            }
            self.event_mut(seq).is_reset &= !job.outdated.contains(&seq) || is_reset(conn, seq);
            self.report(self.check_status(conn, seq, false));
        }
        has_changed
    }

    /// Checks all events.
    pub(crate) fn refresh_all(&mut self, conn: &Connection) {
        self.refresh(conn, Cause::Leader);
    }

    /// Like [`Self::refresh_all`], after a command that may queue events again.
    pub(crate) fn on_command(&mut self, conn: &Connection) {
        self.refresh(conn, Cause::Operator);
    }

    fn refresh(&mut self, conn: &Connection, cause: Cause) {
        self.is_all_paused = pause::read(conn).expect("the pause").is_some();
        let is_summarizing = store::is_summarizing(conn).expect("the mode");
        if std::mem::replace(&mut self.is_summarizing, is_summarizing) != is_summarizing {
            self.forget_statuses();
        }
        for webhook in 0..3 {
            let was_registered = self.stored(webhook).is_some();
            self.refresh_webhook(conn, webhook);
            if was_registered || self.stored(webhook).is_some() {
                self.seqs().for_each(|seq| _ = self.refresh_delivery(conn, webhook, seq, cause));
            }
        }
    }

    fn forget_statuses(&mut self) {
        self.events.iter_mut().for_each(|event| event.has_stale_status = true);
    }

    fn refresh_webhook(&mut self, conn: &Connection, webhook: usize) -> bool {
        let stored = store::get(conn, WEBHOOKS[webhook]).expect("the webhook");
        if let (None, Some(new)) = (self.stored(webhook), &stored) {
            self.on_registration(conn, webhook, new);
        } else if let (Some(old), Some(new)) = (self.stored(webhook), &stored)
            && old.is_starting
            && !new.is_starting
        {
            self.on_started(conn, webhook, new);
        }
        let has_changed =
            std::mem::replace(&mut self.webhooks[webhook].stored, stored).as_ref() != self.stored(webhook);
        let since = self.webhooks[webhook].paused_since.unwrap_or(self.now);
        self.webhooks[webhook].paused_since = self.is_paused(webhook).then_some(since);
        has_changed
    }

    /// Ends the pauses that have expired, before a command replaces them.
    pub(crate) fn before_pause_command(&mut self) {
        self.pause_commands += 1;
        for webhook in 0..3 {
            if self.webhooks[webhook].paused_since.is_some() && !self.is_paused(webhook) {
                self.webhooks[webhook].paused_since = None;
            }
        }
    }

    /// A new webhook is owed the pending events and no others. If it had been removed, it gets them again.
    fn on_registration(&mut self, conn: &Connection, webhook: usize, new: &StoredWebhook) {
        let start = new.position;
        for seq in self.seqs() {
            let Some((status, _)) = read_status(conn, seq) else { continue };
            let has_row = read_row(conn, webhook, seq).is_some();
            let is_unmatched =
                !matches_event_type(new.event_types.as_ref().unwrap(), self.event(seq).planned.event_type.name());
            let is_right = if status == "pending" {
                seq > start || has_row || is_unmatched || new.is_starting
            } else {
                seq <= start && !has_row
            };
            self.report(ensure(is_right, Invariant::NoLoss, || {
                format!("a new webhook starts at {start}, and {seq} is {status}")
            }));
        }
        self.webhooks[webhook].start = start;
        self.webhooks[webhook].processed.clear();
        self.forget_statuses();
        for delivery in self.events.iter_mut().map(|event| &mut event.deliveries[webhook]) {
            delivery.is_finished = false;
            delivery.discarded_at = None;
            delivery.requeued_at = delivery.was_sent.then_some(0);
        }
    }

    /// A webhook with many older pending events takes several transactions to start. Afterwards each has its row.
    fn on_started(&mut self, conn: &Connection, webhook: usize, stored: &StoredWebhook) {
        for seq in 1..=stored.position {
            let Event { planned, deliveries, is_reset, .. } = self.event(seq);
            let is_owed = read_status(conn, seq).is_some_and(|(status, _)| status == "pending")
                && matches_event_type(stored.event_types.as_ref().unwrap(), planned.event_type.name())
                && deliveries[webhook].discarded_at.is_none()
                && !is_reset;
            self.report(ensure(!is_owed || read_row(conn, webhook, seq).is_some(), Invariant::NoLoss, || {
                format!("a new webhook has started without the pending event {seq}")
            }));
        }
    }

    /// Reads the state of one event at one webhook and judges how it has changed. Returns whether it has.
    fn refresh_delivery(&mut self, conn: &Connection, webhook: usize, seq: Seq, cause: Cause) -> bool {
        let position = self.stored(webhook).map(|stored| stored.position);
        let row = position.and_then(|_| read_row(conn, webhook, seq));
        let is_starting = self.stored(webhook).is_some_and(|stored| stored.is_starting);
        let is_finished = row.is_none() && !is_starting && position.is_some_and(|position| seq <= position);
        let Event { deliveries, is_deleted, is_reset, .. } = &mut self.events[seq as usize - 1];
        let delivery = &mut deliveries[webhook];
        let before = delivery.clone();
        delivery.row = row;
        delivery.is_finished = is_finished;
        if (before.row.map(|row| row.state), before.is_finished) != (row.map(|row| row.state), is_finished) {
            self.last_progress = self.now;
        }
        let is_waiting = delivery.is(RowState::Pending) || delivery.is(RowState::Scheduled);
        let is_requeued =
            is_waiting && (before.is_finished || before.is(RowState::Failed)) && cause != Cause::PowerFailure;
        if is_requeued {
            delivery.requeued_at = Some(self.now);
            // A discarded event may have had a request in flight, whose result then counts for the new row.
            if delivery.discarded_at.take().is_none() {
                delivery.is_accepted = false;
                delivery.allowed_attempts = 0;
            }
        }
        let Delivery { is_accepted, was_skipped, discarded_at, allowed_attempts, .. } = *delivery;
        let is_older = seq <= self.webhooks[webhook].start
            && before.row.is_none()
            && delivery.requeued_at.is_none_or(|at| at == 0);
        let is_excused = is_accepted || was_skipped || discarded_at.is_some() || *is_deleted || is_older;
        let attempts = row.map_or(0, |row| row.attempts);
        let name = WEBHOOKS[webhook];
        let is_counted = cause == Cause::Leader && attempts > before.row.map_or(0, |row| row.attempts);
        let wait = row.and_then(|row| row.retry).map_or(Millis::MAX, |(failed_at, due_at)| due_at - failed_at);
        let checks = [
            ensure(!is_finished || is_excused, Invariant::NoLoss, || format!("{name} has passed {seq} undelivered")),
            ensure(!is_requeued || cause == Cause::Operator || *is_reset, Invariant::Owed, || {
                format!("{seq} is queued again for {name} without a command")
            }),
            ensure(attempts <= allowed_attempts, Invariant::Attempts, || {
                format!("{seq} has {attempts} attempts at {name}, but only {allowed_attempts} failures were its fault")
            }),
            ensure(attempts > 0 || !delivery.is(RowState::Failed), Invariant::Attempts, || {
                format!("{seq} has failed at {name} without an attempt")
            }),
            ensure(!is_counted || wait >= MIN_RETRY_WAIT, Invariant::Backoff, || format!("{seq} waits only {wait} ms")),
        ];
        self.report(checks.into_iter().collect());
        (before.row, before.is_finished) != (row, is_finished)
    }

    /// Checks the status of an event. Unless it must be `exact`, it may still be pending.
    fn check_status(&self, conn: &Connection, seq: Seq, exact: bool) -> Checked {
        let event = self.event(seq);
        let Some((status, stream)) = read_status(conn, seq) else { return Ok(()) };
        let is_summary = stream.as_deref() == Some(SUMMARY_MARKER);
        if !self.is_summarizing {
            let holds = !is_summary || event.has_stale_status;
            return ensure(holds, Invariant::Summary, || format!("{seq} has a summary status beside a stream"));
        }
        let deliveries = || (0..3).filter(|webhook| self.stored(*webhook).is_some()).map(|w| &event.deliveries[w]);
        let is_done = |delivery: &Delivery| delivery.is_finished || delivery.is(RowState::Discarded);
        let expected = match () {
            () if deliveries().all(is_done) => "published",
            () if deliveries().all(|delivery| is_done(delivery) || delivery.is(RowState::Failed)) => "failed",
            () => "pending",
        };
        let is_from_stream = status != "pending" && stream.is_some() && !is_summary;
        // The status may wait for the position of a webhook that is no longer configured.
        let exact = exact && !deliveries().any(|delivery| delivery.is(RowState::Discarded));
        let is_lagging = !exact && (status == "pending" || event.has_stale_status);
        ensure(status == expected || is_from_stream || is_lagging, Invariant::Summary, || {
            format!("{seq} is {status} instead of {expected}")
        })
    }

    /// Describes something that the webhooks have yet to do. Unless everything must be `complete`, events may wait for
    /// their time, for an operator, or behind a poison event.
    pub(crate) fn unfinished_work(
        &self,
        conn: &Connection,
        configuration: &Configuration,
        complete: bool,
    ) -> Option<String> {
        for (webhook, name) in WEBHOOKS.iter().enumerate() {
            let is_configured = configuration.webhooks[webhook].is_some();
            match self.stored(webhook) {
                None if !is_configured => continue,
                Some(stored) if !is_configured && !stored.is_configured && !complete => continue,
                Some(stored) if is_configured && stored.is_configured => {}
                _ => return Some(format!("the registration of {name} is outdated")),
            }
            if self.has_pause(webhook) {
                return Some(format!("the pause of {name} has not taken effect"));
            }
            let mut blocked = BTreeSet::new();
            for (event, seq) in self.events.iter().zip(1..) {
                let delivery = &event.deliveries[webhook];
                let may_wait = match delivery.row {
                    None => delivery.is_finished || event.is_deleted,
                    Some(Row { state: RowState::Discarded, .. }) => event.is_deleted,
                    Some(_) if complete || event.is_deleted && !blocked.contains(&event.planned.aggregate) => false,
                    Some(Row { state: RowState::Scheduled, .. }) => event.due_at > Some(self.system_time),
                    Some(Row { state: RowState::Failed, .. }) => true,
                    // Only a rejected event runs out of attempts while nothing else is sent.
                    Some(Row { state: RowState::Pending, has_error, .. }) => {
                        let is_definite =
                            |how| matches!(how, Misbehavior::Responds(422 | REJECTED_STATUS | DELIVERED_STATUS));
                        let is_ambiguous = self.poison(webhook, seq).is_some_and(|how| !is_definite(how));
                        blocked.contains(&event.planned.aggregate) || is_ambiguous && has_error
                    }
                };
                if !may_wait {
                    return Some(format!("{name} has not finished {seq}: {:?}", delivery.row));
                }
                blocked.extend(delivery.row.filter(|row| row.blocks).map(|_| event.planned.aggregate));
            }
        }
        let mut checked = self.seqs().filter(|seq| complete || !self.event(*seq).has_stale_status);
        let is_followed = |seq| !self.is_summarizing || !complete && self.event(seq).is_reset;
        checked.find_map(|seq| self.check_status(conn, seq, !is_followed(seq)).err()).map(|found| found.detail)
    }

    /// Returns whether a webhook is paused according to the system clock as it is now.
    pub(crate) fn has_pause(&self, webhook: usize) -> bool {
        self.is_all_paused || self.stored(webhook).is_some_and(|stored| stored.paused_until > Some(self.system_time))
    }

    /// Returns whether the last two events, which have `waited` since their commit, have been sent to every webhook.
    /// `limit` gives the time allowed from a webhook's concurrency and the number of events whose requests hang.
    pub(crate) fn check_isolation(
        &mut self,
        configuration: &Configuration,
        waited: Millis,
        limit: impl Fn(usize, usize) -> Millis,
    ) -> bool {
        let mut is_sent = true;
        for (webhook, settings) in configuration.webhooks.iter().enumerate() {
            let Some(settings) = settings else { continue };
            if !self.seqs().rev().take(2).any(|seq| self.event(seq).deliveries[webhook].was_sent) {
                let hanging = self.seqs().filter(|seq| self.poison(webhook, *seq) == Some(Misbehavior::Hangs)).count();
                let detail = || format!("a new aggregate has waited {waited} ms for {}", settings.name);
                self.report(ensure(waited <= limit(settings.concurrency, hanging), Invariant::Isolated, detail));
                is_sent = false;
            }
        }
        is_sent
    }

    pub(crate) fn check_final(&mut self, conn: &Connection) {
        self.refresh_all(conn);
        self.report(self.seqs().try_for_each(|seq| self.check_status(conn, seq, true)));
        for webhook in 0..3 {
            self.report(self.check_outcomes(conn, webhook));
        }
    }

    fn check_outcomes(&self, conn: &Connection, webhook: usize) -> Checked {
        let name = WEBHOOKS[webhook];
        let mut outcomes = Outcomes::read(conn, name).expect("the outcomes");
        for seq in self.seqs().filter(|seq| self.is_finished(webhook, *seq) && !self.event(*seq).is_deleted) {
            let delivery = &self.event(seq).deliveries[webhook];
            let outcome = outcomes.of(conn, seq).expect("an outcome").map(|finish| finish.outcome);
            let is_true = match outcome {
                Some(DeliveryOutcome::Delivered) => delivery.was_accepted,
                Some(DeliveryOutcome::Filtered) => delivery.was_skipped,
                Some(DeliveryOutcome::Discarded) => delivery.discarded_at.is_some(),
                Some(DeliveryOutcome::NeverOwed) => seq <= self.webhooks[webhook].start,
                Some(DeliveryOutcome::Unknown) | None => false,
            };
            ensure(is_true, Invariant::Outcome, || format!("{seq} is {outcome:?} at {name}: {delivery:?}"))?;
        }
        Ok(())
    }
}

impl Delivery {
    fn is(&self, state: RowState) -> bool {
        self.row.is_some_and(|row| row.state == state)
    }
}

fn read_row(conn: &Connection, webhook: usize, seq: Seq) -> Option<Row> {
    const SQL: &str = "SELECT state, blocks, attempts, last_error_at, nullif(due_at, 0) FROM outboxd_webhook_deliveries
        WHERE webhook = ?1 AND seq = ?2";
    let read = |row: &rusqlite::Row<'_>| {
        let state = match row.get_ref(0)?.as_str()? {
            "pending" => RowState::Pending,
            "scheduled" => RowState::Scheduled,
            "failed" => RowState::Failed,
            "discarded" => RowState::Discarded,
            other => panic!("a delivery is {other}"),
        };
        let failed_at: Option<Millis> = row.get(3)?;
        let has_error = failed_at.is_some();
        let retry = failed_at.zip(row.get(4)?);
        Ok(Row { state, blocks: row.get(1)?, attempts: row.get(2)?, has_error, retry })
    };
    let mut statement = conn.prepare_cached(SQL).expect("the deliveries");
    statement.query_row((WEBHOOKS[webhook], seq), read).optional().expect("a delivery")
}

/// Returns the `status` and `stream` of an event, unless it was deleted.
fn read_status(conn: &Connection, seq: Seq) -> Option<(String, Option<String>)> {
    let mut statement =
        conn.prepare_cached("SELECT status, stream FROM outbox_events WHERE seq = ?1").expect("the outbox");
    statement.query_row([seq], |row| row.try_into()).optional().expect("an event")
}

/// Returns whether the event still shows that the application has set it to pending.
fn is_reset(conn: &Connection, seq: Seq) -> bool {
    read_status(conn, seq).is_some_and(|(status, stream)| status == "pending" && stream.is_some())
}
