//! Keeps the baseline of the inline captures up to date, and runs their comparisons.
//!
//! [`outboxd_capture::inline::reconcile`] decides what is due. An idle database costs one small read per round, which does
//! not open a file that is closed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rusqlite::{Connection, Transaction};

use crate::database::DatabaseContext;
use crate::database::baseline::commit;
use crate::database::writer::JobKind;
use crate::telemetry::shared_status::RelayRole;
use outboxd_capture::inline::reconcile::requests::{self, BaselineInputs};
use outboxd_capture::inline::reconcile::{
    self, ComparisonReport, Job, JobOutcome, JobProgress, Next, ReconcileError, StepSettings,
};
use outboxd_event::Millis;
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_store::sqlite::writes::pacer::Pacer;

/// How long a step reads. A routine comparison takes one step in each round.
const STEP_BUDGET: Duration = Duration::from_millis(100);

const HOUR: Millis = 3_600_000;

/// The time between the routine comparisons of a table, which find the changes that fire no trigger.
const VERIFICATION_INTERVAL: Millis = 24 * HOUR;

/// The pause after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The work for the baseline of one open database.
pub(super) struct BaselineWorker {
    context: DatabaseContext,
    /// The value of `capture.verify`.
    verifies: Arc<AtomicBool>,
    /// The inputs and `verify_before` for which the last step has found nothing more to do.
    idle_for: Option<(BaselineInputs, Option<Millis>)>,
    /// When a write by another process was last noticed, and what showed it.
    written_at: Millis,
    last_write: (i64, Option<u32>),
    outcome: Option<Arc<JobOutcome>>,
    retry_at: Option<Instant>,
    logged_error: Option<String>,
}

impl BaselineWorker {
    pub(super) fn new(context: DatabaseContext, verifies: Arc<AtomicBool>) -> Self {
        Self {
            written_at: context.clock.now(),
            context,
            verifies,
            idle_for: None,
            last_write: (0, None),
            outcome: None,
            retry_at: None,
            logged_error: None,
        }
    }

    /// Works until `deadline`, unless nothing urgent is left before. Returns whether all work is done.
    pub(super) async fn work(&mut self, deadline: Instant) -> bool {
        if self.retry_at.is_some_and(|at| Instant::now() < at) {
            return true;
        }
        match self.try_work(deadline).await {
            Ok(next) => {
                self.logged_error = None;
                next == Next::Idle
            }
            Err(error) if error.is_temporary() => false,
            Err(error) => {
                self.handle_failure(&error).await;
                true
            }
        }
    }

    /// Does what a tenant's file can still do before it is closed, and has it opened again for the rest.
    pub(super) async fn work_before_closing(&mut self, deadline: Instant) {
        if !self.work(deadline).await && self.role() == RelayRole::Active {
            // If this fails, the next opening continues.
            let _ = self.context.writer.write(JobKind::Operate, requests::note_unfinished).await;
        }
    }

    fn role(&self) -> RelayRole {
        self.context.shared_status.update(|status| status.relay_role)
    }

    /// A further connection to a tenant's file would parse its schema again.
    async fn read<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Connection) -> Result<T, StoreError> + Clone + Send + 'static,
    ) -> Result<T, StoreError> {
        let DatabaseContext { store, shared_status, .. } = &self.context;
        if shared_status.tenant().is_some() { store.check(job).await } else { store.read_for_monitoring(job).await }
    }

    async fn try_work(&mut self, deadline: Instant) -> reconcile::Result<Next> {
        // Other tasks report a database that cannot be read, and outboxd's tables if they were dropped.
        let Ok(Some(inputs)) = self.read(BaselineInputs::read).await else { return Ok(Next::Idle) };
        let verify_before = self.verify_before(&inputs);
        let is_unchanged = self.idle_for == Some((inputs, verify_before)) && !inputs.has_inbound_changes;
        if is_unchanged || self.role() == RelayRole::Standby {
            return Ok(Next::Idle);
        }
        self.idle_for = None;
        loop {
            // A takeover may find a restore, and raise the versions.
            let may_write_events = !inputs.awaits_stream && matches!(self.role(), RelayRole::Active | RelayRole::Off);
            let now = self.context.clock.now();
            let next = self.step(StepSettings { now, budget: STEP_BUDGET, verify_before, may_write_events }).await?;
            if next == Next::Idle {
                self.idle_for = Some((inputs, verify_before));
            }
            if next != Next::Urgent || Instant::now() >= deadline {
                return Ok(next);
            }
        }
    }

    /// Returns the [`verification_limit`], unless `capture.verify` is false.
    fn verify_before(&mut self, inputs: &BaselineInputs) -> Option<Millis> {
        let DatabaseContext { store, clock, .. } = &self.context;
        let now = clock.now();
        let last_write = (inputs.last_seq, store.writes().latest_external_commit(store.holders().header().commits));
        if std::mem::replace(&mut self.last_write, last_write) != last_write {
            self.written_at = now;
        }
        self.verifies.load(Ordering::Relaxed).then_some(verification_limit(now, self.written_at))
    }

    async fn step(&mut self, settings: StepSettings) -> reconcile::Result<Next> {
        let outcome = self.outcome.take();
        let uncommitted = self.read(move |conn| Ok(reconcile::step(conn, settings, outcome.as_deref()))).await??;
        let stepped = commit(uncommitted).await?;
        for report in &stepped.finished {
            log_report(self.context.shared_status.tenant(), report);
        }
        if let Some(job) = stepped.job {
            self.outcome = Some(Arc::new(self.write(Arc::new(job)).await?));
        }
        Ok(stepped.next)
    }

    async fn write(&self, job: Arc<Job>) -> Result<JobOutcome, StoreError> {
        let mut pacer = Pacer::default();
        let mut progress = JobProgress::default();
        while !progress.is_finished {
            let part = job.clone();
            let started = Instant::now();
            match self.context.writer.write(JobKind::Operate, move |tx: &Transaction<'_>| part.run(tx, progress)).await
            {
                Ok(further) => progress = further,
                Err(error) => return job.end(progress, Some(error)),
            }
            self.context.shared_status.record_progress();
            if !progress.is_finished {
                tokio::time::sleep(pacer.pause_after(started.elapsed())).await;
            }
        }
        job.end(progress, None)
    }

    /// Has the gaps reported that cannot be repaired now.
    async fn handle_failure(&mut self, error: &ReconcileError) {
        let DatabaseContext { writer, shared_status, .. } = &self.context;
        // The check of the captures reports an invalid record.
        let is_reported = matches!(error, ReconcileError::Database(StoreError::InvalidCapture(_)));
        let text = chain(error);
        if !is_reported && self.logged_error.as_ref() != Some(&text) {
            tracing::warn!(tenant = shared_status.tenant(), error = text, "cannot compare the captured tables");
        }
        self.logged_error = Some(text);
        // A new baseline replaces a damaged one, and reports the gaps that it cannot repair.
        if matches!(error, ReconcileError::Damaged) {
            return;
        }
        self.retry_at = Some(Instant::now() + RETRY_DELAY);
        if self.read(requests::has_requests).await.unwrap_or(false) {
            // The next failure tries again.
            let _ = writer.write(JobKind::Operate, requests::give_up).await;
        }
    }
}

/// A table that was last compared before the returned time is due for a routine comparison. No table is due unless the
/// file was written after its last comparison. The result changes at most once an hour.
fn verification_limit(now: Millis, written_at: Millis) -> Millis {
    let old = (now - VERIFICATION_INTERVAL) / HOUR * HOUR;
    old.min(written_at)
}

fn log_report(tenant: Option<&str>, report: &ComparisonReport) {
    let ComparisonReport { table, snapshots, deletions, erased_rows, failure, needs_backfill } = report;
    if snapshots + deletions > 0 {
        tracing::info!(tenant, table, snapshots, deletions, "wrote events for the rows that had changed without one");
    }
    if *erased_rows > 0 {
        tracing::warn!(tenant, table, erased_rows, "erased rows have come back, and are not sent");
    }
    if let Some(why) = failure {
        tracing::warn!(tenant, table, why, "cannot compare a captured table with its events");
    } else if *needs_backfill {
        tracing::warn!(tenant, table, "a captured table has missed changes from before its rows were recorded");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_due_a_day_after_its_comparison_if_the_file_was_written_since() {
        let compared_at = 1_000 * HOUR + 1;
        let is_due = |hours: i64, written_at| compared_at < verification_limit(compared_at + hours * HOUR, written_at);
        assert!(!is_due(23, compared_at + 1));
        assert!(is_due(25, compared_at + 1));
        assert!(!is_due(1_000, compared_at - 1));
    }
}
