//! Runs a gate's jobs against the database and the stream.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::daemon::restore_check::RestoreCheck;
use crate::database::DatabaseContext;
use crate::database::writer::JobKind;
use crate::nats::JetStream;
use crate::nats::inspector::StreamReadError;
use crate::nats::read::lost_acks::AckChecker;
use outboxd_admin::erase::excluded;
use outboxd_relay::gate::{GateInput, Job, JobId, JobResult};
use outboxd_relay::refill::jobs::WriteJob;
use outboxd_relay::refill::state_machine::{CheckInput, Obstacle};
use outboxd_store::outbox::stream_use;

pub(super) struct JobRunner {
    broker: Arc<JetStream>,
    context: DatabaseContext,
    restore_check: RestoreCheck,
    /// False while the database may be a copy, whose comparison would take the original's events for lost ones.
    may_publish: watch::Receiver<bool>,
    /// The reader of the running check, from its last [`Job::ReadHead`].
    checker: Mutex<Option<Arc<AckChecker>>>,
}

impl JobRunner {
    pub(super) fn new(
        broker: Arc<JetStream>,
        context: DatabaseContext,
        restore_check: RestoreCheck,
        may_publish: watch::Receiver<bool>,
    ) -> Self {
        Self { broker, context, restore_check, may_publish, checker: Mutex::default() }
    }

    pub(super) async fn run(&self, id: JobId, job: Job, on_restore_suspected: &(impl Fn() + Sync)) -> GateInput {
        let store = &self.context.store;
        let result = match job {
            Job::Compare(epoch) => {
                // The sender is dropped only after it has sent true, or together with this task.
                let _ = self.may_publish.clone().wait_for(|may_publish| *may_publish).await;
                JobResult::Compared(
                    self.restore_check.run(&self.broker, &self.context, epoch, on_restore_suspected).await,
                )
            }
            // Other tasks report a database that cannot be read.
            Job::ReadAck(ack) => {
                JobResult::IsRecorded(store.check(move |conn| ack.is_recorded(conn)).await.unwrap_or(true))
            }
            Job::Read(job) => {
                JobResult::Check(store.read(move |conn| job.run(conn)).await.unwrap_or_else(CheckInput::DatabaseFailed))
            }
            Job::ReadStreamUse(stream) => {
                JobResult::StreamUse(store.check(move |conn| stream_use::read(conn, &stream)).await)
            }
            Job::Write(job) => JobResult::Check(self.write(job).await),
            Job::ReadHead => JobResult::Check(self.read_head().await),
            Job::ReadIds { sequences, is_recheck } => JobResult::Check(self.read_ids(&sequences, is_recheck).await),
        };
        GateInput::Finished(id, result)
    }

    /// Drops the reader of a check that has ended, which may have a connection of its own.
    pub(super) fn end_check(&self) {
        self.checker.lock().take();
    }

    async fn read_head(&self) -> CheckInput {
        match self.broker.ack_checker().await {
            Ok(checker) => CheckInput::HeadRead(self.checker.lock().insert(Arc::new(checker)).head()),
            Err(error) => CheckInput::Obstructed(Obstacle::Unanswered(error.to_string())),
        }
    }

    async fn read_ids(&self, sequences: &[u64], is_recheck: bool) -> CheckInput {
        let checker = self.checker.lock().clone().expect("the head is read first");
        match checker.read_ids(sequences, !is_recheck).await {
            Ok(ids) => CheckInput::IdsRead(ids),
            Err(StreamReadError::Refused(why)) => CheckInput::StreamFailed(why),
            Err(StreamReadError::Unanswered(why)) => CheckInput::Obstructed(Obstacle::Unanswered(why)),
        }
    }

    async fn write(&self, job: WriteJob) -> CheckInput {
        if let WriteJob::Audit { stream, events } = &job {
            tracing::warn!(
                tenant = self.context.shared_status.tenant(),
                %stream,
                events,
                "the stream has lost events; republishing the lost events that the outbox still retains, before any \
                 newer events"
            );
        }
        if let WriteJob::RecordLoss { .. } = job {
            self.broker.forget_acks();
        }
        let kind = match job {
            WriteJob::PollLeases { .. } | WriteJob::RecordStream { .. } | WriteJob::ConfirmAll { .. } => {
                JobKind::Leadership
            }
            WriteJob::RecordLoss { .. } | WriteJob::Audit { .. } => JobKind::Operate,
        };
        let written = self.context.writer.write(kind, move |tx| job.run(tx, excluded::remove_from));
        written.await.unwrap_or_else(CheckInput::DatabaseFailed)
    }
}
