//! Compares the tables of inline captures with their baseline, on the connection of a maintenance.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::Observer;
use outboxd_capture::inline::reconcile::{
    self, ComparisonReport, Coverage, Job, JobOutcome, JobProgress, Next, StepSettings, requests,
};
use outboxd_store::sqlite::connection::{self, Synchronous};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::orphaned_wal::system_time;
use outboxd_store::sqlite::writes::pacer::Pacer;
use outboxd_store::sqlite::writes::yielder::Yielder;

const STEP: &str = "write events for the rows that changed";

const STEP_BUDGET: Duration = Duration::from_millis(250);

/// Compares every table that the baseline covers. `database` is a canonical path.
pub(super) fn run(
    conn: &Connection,
    database: &Path,
    coverage: &Coverage,
    observer: &dyn Observer,
) -> reconcile::Result<()> {
    if coverage.captures.is_empty() && !requests::has_requests(conn)? {
        return Ok(());
    }
    let mut writer = JobWriter { conn, yielder: Yielder::new(database), pacer: Pacer::default(), observer };
    writer.request_comparisons(coverage)?;
    connection::set_synchronous(conn, Synchronous::Normal)?;
    let compared = writer.compare();
    connection::set_synchronous(conn, Synchronous::Full)?;
    compared
}

struct JobWriter<'a> {
    conn: &'a Connection,
    yielder: Yielder,
    pacer: Pacer,
    observer: &'a dyn Observer,
}

impl JobWriter<'_> {
    fn request_comparisons(&self, coverage: &Coverage) -> Result<()> {
        let mut comparable = Vec::new();
        for (table, aggregate_type) in &coverage.captures {
            if reconcile::current_plan(self.conn, aggregate_type)?.is_some() {
                comparable.push(aggregate_type);
            } else if !requests::has_gap(self.conn, aggregate_type)? {
                self.observer
                    .warn(&format!("{table} cannot be compared with its earlier rows until it is captured again"));
            }
        }
        let tx = self.yielder.begin(self.conn)?;
        for aggregate_type in comparable {
            requests::compare_after_gap(&tx, aggregate_type)?;
        }
        tx.commit().step(STEP)?;
        self.yielder.finish();
        Ok(())
    }

    fn compare(&mut self) -> reconcile::Result<()> {
        let mut outcome = None;
        loop {
            let settings =
                StepSettings { now: system_time(), budget: STEP_BUDGET, verify_before: None, may_write_events: true };
            let stepped = reconcile::step(self.conn, settings, outcome.as_ref())?.commit()?;
            stepped.finished.iter().for_each(|report| self.describe(report));
            self.observer.check()?;
            outcome = stepped.job.map(|job| self.write(Arc::new(job))).transpose()?;
            // The daemon continues a routine comparison.
            if stepped.next != Next::Urgent {
                return Ok(());
            }
        }
    }

    fn write(&mut self, job: Arc<Job>) -> Result<JobOutcome> {
        let mut progress = JobProgress::default();
        while !progress.is_finished {
            match self.write_part(&job, progress) {
                Ok(further) => progress = further,
                Err(error) => return job.end(progress, Some(error)),
            }
            self.observer.check()?;
        }
        job.end(progress, None)
    }

    fn write_part(&mut self, job: &Job, progress: JobProgress) -> Result<JobProgress> {
        let tx = self.yielder.begin(self.conn)?;
        let locked_at = Instant::now();
        let progress = job.run(&tx, progress)?;
        tx.commit().step(STEP)?;
        self.yielder.finish();
        std::thread::sleep(self.pacer.pause_after(locked_at.elapsed()));
        Ok(progress)
    }

    fn describe(&self, ComparisonReport { table, snapshots, deletions, erased_rows, failure, .. }: &ComparisonReport) {
        if snapshots + deletions > 0 {
            self.observer.info(&format!("{table}: wrote events for {snapshots} changed and {deletions} deleted rows"));
        }
        if *erased_rows > 0 {
            self.observer.warn(&format!("{table}: erased rows have come back, and have no events"));
        }
        if let Some(why) = failure {
            self.observer.warn(&format!("could not write the events for the changed rows of {table}: {why}"));
        }
    }
}
