//! Holds back a connection until the stream has been checked for lost events, and reports a loss that remains.
//!
//! A stream loses events if it is deleted or its server loses power. Either ends the connection's generation, and the
//! publishers get the next one only after [`LossMonitor::update`]. They then send the lost events of each aggregate before
//! its newer ones. [`LossCheck`] makes the decisions, and this module performs its effects.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::database::DatabaseContext;
use crate::database::writer::JobKind;
use crate::nats::JetStream;
use crate::nats::inspector::StreamReadError;
use crate::nats::read::lost_acks::AckChecker;
use crate::ports::{Broker, ConnectionState, StreamCapabilities};
use crate::telemetry::shared_status::{SharedDatabaseStatus, loss_remedy};
use outboxd_admin::refill::jobs::WriteJob;
use outboxd_admin::refill::state_machine::{
    CheckEffect, CheckInput, CheckReport, CheckSettings, LossCheck, LossKind, Obstacle,
};
use outboxd_event::time;
use outboxd_store::outbox::lease::Epoch;
use outboxd_store::outbox::lost_events::Ack;

/// What the checks of a database have found. A tenant keeps it while its file is closed. Clones share it.
#[derive(Clone, Default)]
pub(super) struct LossMemory(Arc<Mutex<Checked>>);

#[derive(Default)]
struct Checked {
    /// The connection on which the last check has finished.
    generation: Option<u64>,
    /// Whether events may be lost although no loss is reported.
    may_have_unreported_loss: bool,
    /// Why the last comparison with the stream, which looks for a restore, was skipped.
    restore_refusal: Option<String>,
    /// Why the last check for lost events was skipped.
    failure: Option<String>,
    loss: Option<Box<ReportedLoss>>,
}

/// An ack that the stream has lost or may have lost, and whose event is not pending.
struct ReportedLoss {
    ack: Ack,
    why: String,
    kind: LossKind,
}

impl LossMemory {
    pub(super) fn is_checked_on(&self, generation: u64) -> bool {
        self.0.lock().generation == Some(generation)
    }

    fn has_passed_on(&self, generation: u64) -> bool {
        let checked = self.0.lock();
        checked.generation == Some(generation) && !checked.may_have_unreported_loss && checked.loss.is_none()
    }

    fn lost_ack(&self) -> Option<Ack> {
        self.0.lock().loss.as_ref().map(|loss| loss.ack.clone())
    }

    fn is_reporting(&self, ack: &Ack, kind: LossKind) -> bool {
        self.0.lock().loss.as_ref().is_some_and(|loss| loss.ack == *ack && loss.kind == kind)
    }

    /// Records why the comparison with the stream was skipped, or that it was not.
    pub(super) fn set_restore_refusal(&self, refusal: Option<String>, status: &SharedDatabaseStatus) {
        self.0.lock().restore_refusal = refusal;
        self.show(status);
    }

    /// Copies the loss and the skipped checks, or their end, to the status.
    pub(super) fn show(&self, status: &SharedDatabaseStatus) {
        let checked = self.0.lock();
        let (why, kind) = checked.loss.as_ref().map(|loss| (loss.why.clone(), loss.kind)).unwrap_or_default();
        let unchecked = match (&checked.restore_refusal, &checked.failure) {
            (None, None) => String::new(),
            (Some(why), None) => format!("the relay publishes without its check for a restore: {why}"),
            (None, Some(why)) => format!("the relay publishes without its check for lost events: {why}"),
            (Some(_), Some(why)) => {
                format!("the relay publishes without its checks for a restore and for lost events: {why}")
            }
        };
        drop(checked);
        status.update(|status| {
            status.problems.set_stream_loss(why, kind);
            status.problems.stream_unchecked = unchecked;
        });
    }
}

/// Checks the stream for one open database.
pub(super) struct LossMonitor<'a> {
    broker: &'a JetStream,
    context: &'a DatabaseContext,
    memory: &'a LossMemory,
    /// The epoch and the connection's generation at the last check.
    checked: Option<(Epoch, u64)>,
}

impl<'a> LossMonitor<'a> {
    pub(super) fn new(broker: &'a JetStream, context: &'a DatabaseContext, memory: &'a LossMemory) -> Self {
        Self { broker, context, memory, checked: None }
    }

    /// Returns whether a loss is being reported. [`Self::end_settled_report`] must then be called regularly.
    pub(super) fn is_reporting(&self) -> bool {
        self.memory.lost_ack().is_some()
    }

    /// Has the next [`Self::update`] check the stream even if the connection is the same.
    pub(super) fn require_check(&mut self) {
        self.checked = None;
        self.memory.0.lock().generation = None;
    }

    /// Ends the report once the lost event has been published again, erased or deleted.
    pub(super) async fn end_settled_report(&self) {
        if let Some(ack) = self.memory.lost_ack()
            && !self.is_recorded(ack).await
        {
            // Other events may still be lost.
            self.memory.0.lock().may_have_unreported_loss = true;
            self.set_loss(None);
        }
    }

    /// Other tasks report a database that cannot be read.
    async fn is_recorded(&self, ack: Ack) -> bool {
        self.context.store.read(move |conn| ack.is_recorded(conn)).await.unwrap_or(true)
    }

    /// Checks the stream of a new connection. After an error, the publishers must not get that connection.
    pub(super) async fn update(&mut self, state: &ConnectionState, epoch: Epoch) -> Result<(), Obstacle> {
        let ConnectionState::Up { generation, capabilities, .. } = state else { return Ok(()) };
        let generation = *generation;
        if epoch == 0 || self.checked == Some((epoch, generation)) {
            return Ok(());
        }
        let settings = CheckSettings {
            epoch,
            stream: capabilities.stream.clone(),
            stream_created: capabilities.created.clone(),
            may_refill: self.broker.may_refill(),
            was_checked: self.memory.has_passed_on(generation),
            is_tenant: self.context.shared_status.tenant().is_some(),
            reported: self.memory.lost_ack(),
        };
        let mut states = self.broker.connection_state();
        let report = tokio::select! {
            biased;
            // An error means that the broker was closed.
            _ = states.wait_for(|state| !state.is_up_in(generation)) => return Err(Obstacle::Replaced),
            report = self.check(settings) => report,
        }?;
        self.checked = Some((epoch, generation));
        let has_failed = report.failure.is_some();
        self.memory.0.lock().failure.clone_from(&report.failure);
        self.memory.show(&self.context.shared_status);
        self.report(capabilities, report).await;
        let mut checked = self.memory.0.lock();
        checked.generation = Some(generation);
        checked.may_have_unreported_loss = has_failed;
        Ok(())
    }

    async fn check(&self, settings: CheckSettings) -> Result<CheckReport, Obstacle> {
        let DatabaseContext { store, clock, .. } = self.context;
        let mut checker: Option<AckChecker> = None;
        let (mut check, mut effect) = LossCheck::start(settings);
        loop {
            let input = match effect {
                CheckEffect::Read(job) => {
                    store.read(move |conn| job.run(conn)).await.unwrap_or_else(CheckInput::DatabaseFailed)
                }
                CheckEffect::Write(job) => self.write(job).await,
                CheckEffect::ReadHead => match self.broker.ack_checker().await {
                    Ok(opened) => CheckInput::HeadRead(checker.insert(opened).head()),
                    Err(error) => CheckInput::Obstructed(Obstacle::Unanswered(error.to_string())),
                },
                CheckEffect::ReadIds(sequences) => {
                    let checker = checker.as_ref().expect("the head is read first");
                    match checker.read_ids(&sequences).await {
                        Ok(ids) => CheckInput::IdsRead(ids),
                        Err(StreamReadError::Refused(why)) => CheckInput::StreamFailed(why),
                        Err(StreamReadError::Unanswered(why)) => CheckInput::Obstructed(Obstacle::Unanswered(why)),
                    }
                }
                CheckEffect::Wait(delay) => {
                    tokio::time::sleep(delay).await;
                    CheckInput::Waited
                }
                CheckEffect::Finish(result) => return result,
            };
            effect = check.step(input, clock.now());
        }
    }

    async fn write(&self, job: WriteJob) -> CheckInput {
        if let WriteJob::Audit { stream, events } = &job {
            tracing::warn!(
                tenant = self.context.shared_status.tenant(),
                %stream,
                events,
                "the stream has lost events; republishing the lost events that the outbox still retains, before any \
                 newer events; if the server's store was restored from a backup, repeat the erasures that were made \
                 after the backup"
            );
        }
        let kind = match job {
            WriteJob::PollLeases { .. } | WriteJob::RecordStream { .. } => JobKind::Leadership,
            WriteJob::RecordLoss { .. } | WriteJob::Audit { .. } => JobKind::Operate,
        };
        self.context.writer.write(kind, move |tx| job.run(tx)).await.unwrap_or_else(CheckInput::DatabaseFailed)
    }

    async fn report(&self, capabilities: &StreamCapabilities, report: CheckReport) {
        let CheckReport { lost, kind, failure } = report;
        let tenant = self.context.shared_status.tenant();
        if let Some(error) = &failure {
            tracing::warn!(tenant, error, "cannot check the stream for lost events; publishing anyway");
        }
        let Some(ack) = lost else {
            if failure.is_none() {
                self.set_loss(None);
            }
            return;
        };
        // An operator may have repaired the stream during the check.
        if self.memory.is_reporting(&ack, kind) || !self.is_recorded(ack.clone()).await {
            return;
        }
        let stream = &capabilities.stream;
        let sequence = ack.stream_seq;
        let when = ack.published_at.map_or(String::new(), |at| format!(" at {}", time::rfc3339(at)));
        let mut why =
            format!("stream {stream} had acknowledged sequence {sequence}{when}, and no longer has that event");
        let remedy = loss_remedy(kind);
        if kind == LossKind::MaybeDeleted {
            why.push_str(", which came just before other events that the stream lost");
            tracing::error!(tenant, why, "the stream may have lost events; {remedy}");
        } else {
            tracing::error!(tenant, why, "the stream has lost events; {remedy}");
        }
        self.set_loss(Some(ReportedLoss { ack, why, kind }));
    }

    fn set_loss(&self, loss: Option<ReportedLoss>) {
        self.memory.0.lock().loss = loss.map(Box::new);
        self.memory.show(&self.context.shared_status);
    }
}
