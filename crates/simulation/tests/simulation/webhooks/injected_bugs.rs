//! Deliberate bugs that verify that the simulation detects invariant violations.
//!
//! Each bug is injected from outside the product, by altering an input, an effect or a job. The product has no hooks
//! for them.

use std::sync::Arc;
use std::time::Duration;

use outboxd_event::rate_limiter::RequestRate;
use outboxd_event::{Millis, PendingEvent, Seq};
use outboxd_relay::webhook::fence::Control;
use outboxd_relay::webhook::read::{Eligibility, ReadJob, ReadOutput};
use outboxd_relay::webhook::settings::WebhookSettings;
use outboxd_relay::webhook::state_machine::{Notice, WebhookEffect, WebhookInput};
use outboxd_relay::webhook::types::{Lane, PostResult, Prepared, RequestKind};
use outboxd_relay::webhook::write::{DeliveryUpdate, WriteJob, WriteOutput};
use outboxd_store::outbox::lease::Fenced;
use outboxd_store::sqlite::error::Result;

use super::oracle::Invariant;
use super::receiver::DELIVERED_STATUS;
use super::simulator::{Simulator, Stage};

/// Defines the enum together with a list of its variants and the invariants that they violate.
macro_rules! bugs {
    ($($(#[$doc:meta])* $name:ident => $invariant:ident,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum InjectedBug {
            $($(#[$doc])* $name,)*
        }

        impl InjectedBug {
            pub(crate) const ALL: &[(InjectedBug, Invariant)] = &[$((InjectedBug::$name, Invariant::$invariant),)*];
        }
    };
}

bugs! {
    TreatsTimeoutAsSuccess => NoLoss,
    /// The position passes scheduled events without adding their rows.
    ForgetsScheduledEvents => NoLoss,
    /// A new event is sent although its aggregate has a queue.
    IgnoresQueues => Recorded,
    TreatsRefusalAsRejection => Attempts,
    /// Every recorded failure is counted, including those of an outage.
    CountsEveryFailure => Attempts,
    /// A replaced leader writes with its successor's epoch.
    SkipsFencing => Fenced,
    /// A confirmation does not expire while the daemon is frozen.
    StopsClockWhenFrozen => OneLeader,
    IgnoresSchedule => Scheduled,
    /// A read does not sync the database for new events.
    SkipsBarrier => Durable,
    /// An event becomes `published` when the first webhook has delivered it.
    PublishesEarly => Summary,
    /// The client reports a response before the endpoint has the request.
    RespondsEarly => InOrder,
    IgnoresEventTypes => Owed,
    /// An event that was discarded before it was read is sent.
    IgnoresDiscards => Discarded,
    IgnoresPauses => Paused,
    RetriesAtOnce => Backoff,
    /// A refused connection is taken for a problem of one event.
    OverlooksOutage => OneProbe,
    /// An event that got a 500 or a 502 is sent again at once.
    HammersEndpoint => Pace,
    IgnoresRetryAfter => RetryAfter,
    IgnoresConcurrency => Concurrency,
    IgnoresRateLimit => RateLimit,
    /// A read returns all new events.
    ReadsEverything => Memory,
    /// Every timer fires at once.
    Spins => Quiet,
    /// A 500 for one event makes the whole webhook wait.
    BacksOffForPoison => Isolated,
    /// Probes take only the oldest events.
    NeverReadsNewest => Unstalled,
    /// Among refused events, each failure makes the whole webhook wait.
    BacksOffForRefusals => Unstalled,
    /// A webhook does not learn that an event was rescheduled or deleted.
    MissesModifications => Delivered,
    /// One of `delivered_statuses` delivers all events of a batch.
    DeliversBatchForOneEvent => NoLoss,
    /// An event that was in a rejected batch gets an attempt for it when it next fails.
    CountsBatchRejection => Attempts,
    /// A batch that one of its events makes fail is sent again unchanged.
    NeverSplits => Delivered,
    IgnoresBatchLimit => Batch,
    /// Events with different paths share a batch.
    MixesPaths => Batch,
    /// A delivered event is recorded as filtered.
    MisrecordsOutcome => Outcome,
}

impl Simulator {
    /// Applies the injected bug, if any, to the settings that an actor works with.
    pub(crate) fn corrupt_settings(&self, settings: &Arc<WebhookSettings>) -> Arc<WebhookSettings> {
        let mut settings = settings.clone();
        match self.bug {
            Some(InjectedBug::IgnoresEventTypes) => Arc::make_mut(&mut settings).event_types = vec!["*".into()],
            Some(InjectedBug::IgnoresConcurrency) => Arc::make_mut(&mut settings).concurrency += 1,
            Some(InjectedBug::IgnoresBatchLimit) => {
                Arc::make_mut(&mut settings).batch.iter_mut().for_each(|batch| *batch += 1)
            }
            Some(InjectedBug::IgnoresRateLimit) => Arc::make_mut(&mut settings).max_rate = RequestRate::default(),
            _ => {}
        }
        settings
    }

    /// Returns the first inputs of an actor, which replace its settings if the injected bug affects them.
    pub(crate) fn first_inputs(&self, settings: &Arc<WebhookSettings>) -> Vec<WebhookInput> {
        let is_affected = self.corrupt_settings(settings) != *settings;
        [WebhookInput::Tick]
            .into_iter()
            .chain(is_affected.then(|| WebhookInput::Reconfigure(settings.clone())))
            .collect()
    }

    pub(crate) fn corrupt_input(&self, mut input: WebhookInput) -> WebhookInput {
        let Some(bug) = self.bug else { return input };
        match &mut input {
            WebhookInput::Reconfigure(settings) => *settings = self.corrupt_settings(settings),
            // In an earlier stage, this bug would violate another invariant first.
            WebhookInput::Posted(..)
                if bug == InjectedBug::BacksOffForPoison && !matches!(self.stage, Stage::Blocked(_)) => {}
            WebhookInput::Posted(..)
                if bug == InjectedBug::BacksOffForRefusals && !matches!(self.stage, Stage::Refusals(_)) => {}
            // With concurrent requests, so would this one.
            WebhookInput::Posted(seq, PostResult::Response { status: 500 | 502, .. })
                if bug == InjectedBug::HammersEndpoint
                    && matches!(self.stage, Stage::Refusals(_))
                    && self.configuration.webhooks.iter().flatten().all(|settings| settings.concurrency == 1) =>
            {
                return WebhookInput::Withdrawn(*seq);
            }
            WebhookInput::Posted(_, result) => corrupt_result(bug, result),
            WebhookInput::Written(Ok(Fenced::Applied(output))) => corrupt_control(bug, &mut output.control),
            WebhookInput::Read(Ok(Fenced::Applied(output))) => {
                corrupt_control(bug, &mut output.control);
                if bug == InjectedBug::MixesPaths {
                    mix_paths(output);
                }
                for event in &mut output.new {
                    if let (InjectedBug::IgnoresQueues, Eligibility::Queued)
                    | (InjectedBug::IgnoresSchedule, Eligibility::Scheduled) = (bug, event.eligibility)
                    {
                        event.eligibility = Eligibility::Ready;
                    }
                }
            }
            WebhookInput::Notice(Notice::Modified(_)) if bug == InjectedBug::MissesModifications => {
                return WebhookInput::Tick;
            }
            _ => {}
        }
        input
    }

    /// Applies the injected bug, if any, to the result of a request with several events.
    pub(crate) fn corrupt_batch_result(&mut self, seqs: &[Seq], result: &mut PostResult) {
        match (self.bug, &mut *result) {
            (Some(InjectedBug::DeliversBatchForOneEvent), PostResult::Response { status, .. })
                if *status == DELIVERED_STATUS =>
            {
                *status = 200;
            }
            (Some(InjectedBug::CountsBatchRejection), PostResult::Response { status: 422, .. }) => {
                self.blamed.extend(seqs);
            }
            (Some(InjectedBug::NeverSplits), PostResult::Response { status: 422, .. }) => {
                *result = PostResult::NotSent("rejected".into());
            }
            _ => {}
        }
    }

    pub(crate) fn corrupt_effect(&self, effect: WebhookEffect) -> WebhookEffect {
        match effect {
            WebhookEffect::WakeAt(_) if self.bug == Some(InjectedBug::Spins) => WebhookEffect::WakeAt(0),
            WebhookEffect::Read(mut job) if self.bug == Some(InjectedBug::NeverReadsNewest) => {
                job.due.retain(|due| due.lane != Lane::Newest);
                WebhookEffect::Read(job)
            }
            effect => effect,
        }
    }

    pub(crate) fn corrupt_arrival(&mut self, delay: Millis) -> Millis {
        if self.bug == Some(InjectedBug::RespondsEarly) { self.rng.between(0, 100) } else { delay }
    }

    /// Runs a read, with the injected bug if any.
    pub(crate) fn read_events(&self, job: &ReadJob) -> Result<Fenced<ReadOutput<Box<PendingEvent>>>> {
        let mut found = job.run(self.database.conn())?;
        while let Fenced::Applied(output) = &mut found
            && self.bug == Some(InjectedBug::ReadsEverything)
            && output.has_more_new
            && let Some(last) = output.new.last()
            && let Fenced::Applied(more) =
                (ReadJob { new_after: Some(last.seq), ..job.clone() }).run(self.database.conn())?
        {
            output.new.extend(more.new);
            output.has_more_new = more.has_more_new;
        }
        if let (Fenced::Applied(output), Some(InjectedBug::IgnoresDiscards)) = (&mut found, self.bug) {
            let discarded = output.new.iter_mut().filter(|event| event.eligibility == Eligibility::Discarded);
            discarded
                .filter(|event| event.content.due_at.is_none())
                .for_each(|event| event.eligibility = Eligibility::Ready);
        }
        Ok(found)
    }

    /// Runs a write, with the injected bug if any.
    pub(crate) fn write_results(&mut self, job: &WriteJob) -> Result<Fenced<WriteOutput>> {
        const PUBLISH: &str = "UPDATE outbox_events SET status = 'published', stream = '<webhooks>' WHERE seq = ?1";
        let Some(bug) = self.bug else { return self.database.write(|tx| job.run(tx)) };
        let mut job = job.clone();
        let mut published = Vec::new();
        if bug == InjectedBug::SkipsFencing {
            job.fence.epoch = self.oracle.epoch;
        }
        job.unfinished.retain(|event| bug != InjectedBug::ForgetsScheduledEvents || !event.is_scheduled);
        for result in &mut job.results {
            match (bug, &mut result.outcome) {
                (InjectedBug::CountsEveryFailure, DeliveryUpdate::Retry { attempts: attempts @ 0, .. }) => {
                    *attempts = 1
                }
                (
                    InjectedBug::CountsBatchRejection,
                    DeliveryUpdate::Retry { attempts, .. } | DeliveryUpdate::Failed { attempts, .. },
                ) => {
                    *attempts += u32::from(self.blamed.contains(&result.seq));
                }
                (InjectedBug::MisrecordsOutcome, outcome @ DeliveryUpdate::Finished) => {
                    *outcome = DeliveryUpdate::Skipped
                }
                (InjectedBug::RetriesAtOnce, DeliveryUpdate::Retry { failed_at, due_at, .. }) => *due_at = *failed_at,
                (InjectedBug::PublishesEarly, DeliveryUpdate::Finished) if !self.configuration.has_stream => {
                    published.push(result.seq);
                }
                _ => {}
            }
        }
        self.database.write(|tx| {
            let output = job.run(tx)?;
            published.retain(|_| matches!(output, Fenced::Applied(_)));
            published.iter().try_for_each(|seq| tx.execute(PUBLISH, [seq]).map(drop))?;
            Ok(output)
        })
    }
}

fn corrupt_result(bug: InjectedBug, result: &mut PostResult) {
    let response = |status, retry_after| PostResult::Response { status, retry_after, detail: String::new() };
    *result = match (bug, &*result) {
        (InjectedBug::TreatsTimeoutAsSuccess, PostResult::NoResponse(_)) => response(200, None),
        (InjectedBug::TreatsRefusalAsRejection, PostResult::NotSent(_)) => response(422, None),
        (InjectedBug::OverlooksOutage, PostResult::NotSent(_)) => response(500, None),
        (InjectedBug::IgnoresRetryAfter, PostResult::Response { status, .. }) => response(*status, None),
        (
            InjectedBug::BacksOffForPoison | InjectedBug::BacksOffForRefusals,
            PostResult::Response { status: 500, .. },
        ) => response(503, Some(Duration::from_secs(10))),
        _ => return,
    };
}

/// Gives the items of batches the route of the first one.
fn mix_paths(output: &mut ReadOutput) {
    let mut first = None;
    for event in &mut output.new {
        if let Prepared::Send(request) = &mut event.content
            && request.kind == RequestKind::BatchItem
        {
            request.route = first.get_or_insert_with(|| request.route.clone()).clone();
        }
    }
}

fn corrupt_control(bug: InjectedBug, control: &mut Control) {
    control.paused_until.take_if(|_| bug == InjectedBug::IgnoresPauses);
}
