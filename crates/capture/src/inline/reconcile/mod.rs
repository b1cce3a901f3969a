//! Writes events for the rows of captured tables that changed without producing a complete event.
//!
//! The [`baseline`] has a hash of each row as the receivers know it, and follows the events of the outbox. A comparison
//! of a table with the baseline writes a deletion event for each missing row, and then a snapshot event for each row
//! that differs. Each of these events states what the table has when it is written, so an error in the baseline can cause
//! a redundant event but never a wrong one.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`baseline`] | The file, and the state of each capture |
//! | [`requests`], [`inbound`] | What the database records for the baseline: gaps, restores and the inbox's changes |
//! | `follow`, `events`, `erased` | Apply events, those records and erasures to the baseline |
//! | `schedule` | Decides which tables are compared |
//! | `rows`, `compare` | Read the rows of a table, and find those that differ |
//! | `job` | The writes to the database |
//!
//! The work proceeds in [steps](step). A step reads one snapshot of the database and commits its progress to the baseline,
//! so the work can stop at any point. The triggers are in place during a comparison. A row that the application changes
//! meanwhile therefore has its own event, and is skipped.

pub mod baseline;
mod compare;
mod erased;
mod events;
mod follow;
pub mod inbound;
mod job;
pub mod requests;
mod rows;
mod schedule;

use std::collections::HashMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::installed::InstalledTriggers;
use crate::common::plan::TriggerPlan;
use crate::common::table::{self, split_rejection};
use crate::inline::record::recorded;
use crate::inline::undone;
use baseline::{Baseline, Cause, Phase};
pub use erased::{UndoneErasure, UndoneErasures};
pub use job::{Job, JobOutcome, JobProgress};
use outboxd_event::Millis;
use outboxd_store::outbox::origin;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Step, StoreError};
pub use schedule::has_rebuilt_table;

const STEP: &str = "compare the captured tables with their events";

/// A failure of the baseline is kept apart from those of the database, which may stop the daemon.
#[derive(Debug, thiserror::Error)]
pub enum ReconcileError {
    #[error(transparent)]
    Database(#[from] StoreError),
    #[error("cannot use the row hashes of the captured tables")]
    Baseline(#[from] rusqlite::Error),
    #[error("cannot use {}: {why}", path.display())]
    File { path: PathBuf, why: String },
    #[error("the row hashes of the captured tables were damaged, so they are recorded again")]
    Damaged,
}

impl ReconcileError {
    /// Returns whether the baseline is lost, and has to be recorded again.
    fn is_damage(&self) -> bool {
        use rusqlite::ErrorCode::{DatabaseCorrupt, NotADatabase};
        match self {
            Self::Baseline(cause) => matches!(cause.sqlite_error_code(), Some(DatabaseCorrupt | NotADatabase)),
            Self::Damaged => true,
            Self::Database(_) | Self::File { .. } => false,
        }
    }

    /// Returns whether the same work may succeed later without any action.
    pub fn is_temporary(&self) -> bool {
        match self {
            Self::Database(error) => error.is_outage() || matches!(error, StoreError::Busy(_) | StoreError::Crashed(_)),
            Self::Baseline(error) => error.sqlite_error_code() == Some(rusqlite::ErrorCode::DatabaseBusy),
            Self::File { .. } | Self::Damaged => false,
        }
    }
}

pub type Result<T> = std::result::Result<T, ReconcileError>;

/// What one step may do.
#[derive(Clone, Copy, Debug)]
pub struct StepSettings {
    pub now: Millis,
    pub budget: Duration,
    /// A table that was last compared before this time is compared again.
    pub verify_before: Option<Millis>,
    /// False while the version counters may be too low, as after a restore.
    pub may_write_events: bool,
}

/// What follows a step and its job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Next {
    /// Nothing, until the database changes.
    #[default]
    Idle,
    /// Another step, which receivers may be waiting for.
    Urgent,
    /// Another step, which can wait.
    Routine,
}

/// The result of a step.
#[derive(Debug, Default)]
pub struct Stepped {
    /// Run the job, and pass its outcome to the next step.
    pub job: Option<Job>,
    pub next: Next,
    pub finished: Vec<ComparisonReport>,
}

/// The result of a comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ComparisonReport {
    pub table: String,
    pub snapshots: u64,
    pub deletions: u64,
    /// The erased rows that have come back, and have no event.
    pub erased_rows: usize,
    /// Why the table could not be read, or its events could not be written.
    pub failure: Option<String>,
    /// The table was recorded as having missed changes.
    pub needs_backfill: bool,
}

/// One snapshot of the database, and a transaction of the baseline.
struct Session<'a> {
    conn: &'a Connection,
    baseline: Baseline,
    deadline: Option<Instant>,
    /// By aggregate type.
    plans: HashMap<String, Option<Rc<TriggerPlan>>>,
    /// The records of the database that the baseline has taken over.
    applied: Vec<requests::Record>,
}

/// The result of some work whose changes to the baseline are not committed yet. Drop it if the snapshot that it has read
/// may have been inconsistent.
#[derive(Debug)]
#[must_use]
pub struct Uncommitted<T> {
    baseline: Option<Baseline>,
    output: T,
}

impl<T> Uncommitted<T> {
    pub fn commit(self) -> Result<T> {
        if let Some(baseline) = self.baseline {
            let database = baseline.database.clone();
            baseline.commit().map_err(|error| baseline::delete_if_damaged(&database, error))?;
        }
        Ok(self.output)
    }
}

impl<'a> Session<'a> {
    /// Runs `work`, or returns the default if there is no baseline. A damaged baseline is deleted.
    fn run<T: Default>(
        conn: &'a Connection,
        may_create: bool,
        budget: Option<Duration>,
        work: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<Uncommitted<T>> {
        let nothing = || Uncommitted { baseline: None, output: T::default() };
        let Some(database) = baseline::database_path(conn) else { return Ok(nothing()) };
        let attempt = || {
            let Some(baseline) = Baseline::open(database, may_create)? else { return Ok(nothing()) };
            // The snapshot begins after the baseline is locked. An earlier one could look like a restored database.
            let _snapshot = conn.is_autocommit().then(|| conn.unchecked_transaction()).transpose().step(STEP)?;
            let deadline = budget.map(|budget| Instant::now() + budget);
            let mut session = Self { conn, baseline, deadline, plans: HashMap::new(), applied: Vec::new() };
            let output = work(&mut session)?;
            Ok(Uncommitted { baseline: Some(session.baseline), output })
        };
        attempt().map_err(|error| baseline::delete_if_damaged(database, error))
    }

    fn is_out_of_time(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Returns the [`current_plan`] of an aggregate type.
    fn plan(&mut self, aggregate_type: &str) -> Result<Option<Rc<TriggerPlan>>> {
        if !self.plans.contains_key(aggregate_type) {
            let plan = current_plan(self.conn, aggregate_type)?;
            self.plans.insert(aggregate_type.into(), plan.map(Rc::new));
        }
        Ok(self.plans[aggregate_type].clone())
    }

    fn step(&mut self, settings: StepSettings, outcome: Option<&JobOutcome>) -> Result<Stepped> {
        self.check_source()?;
        self.survey()?;
        let mut stepped = Stepped { next: Next::Urgent, ..Stepped::default() };
        if let Some(outcome) = outcome {
            stepped.finished.extend(self.record_outcome(outcome, settings.now)?);
        }
        let mut action = None;
        if self.follow()? {
            self.end_reports_of_reused_ids()?;
            self.schedule(settings.verify_before)?;
            action = self.advance_comparisons(settings, &mut stepped)?;
        }
        if stepped.next == Next::Idle {
            self.applied.extend(requests::Record::read(self.conn, meta::BASELINE_UNFINISHED.name())?);
        }
        stepped.job = Job::new(std::mem::take(&mut self.applied), action);
        Ok(stepped)
    }

    /// Continues the comparisons, the urgent ones first, until the deadline or until one has something to write.
    fn advance_comparisons(&mut self, settings: StepSettings, stepped: &mut Stepped) -> Result<Option<job::Action>> {
        let mut running = Vec::new();
        for (index, saved) in self.baseline.header.captures() {
            let Some(comparison) = &saved.comparison else { continue };
            let is_routine = comparison.cause == Cause::Verification && !saved.has_new_rows_or_columns();
            running.push((is_routine, index, comparison.phase, saved.aggregate_type.clone()));
        }
        running.sort_by_key(|(is_routine, index, ..)| (*is_routine, *index));
        stepped.next = Next::Idle;
        let mut has_read = false;
        for (is_routine, index, phase, aggregate_type) in running {
            let Some(plan) = self.plan(&aggregate_type)? else { continue };
            let may_read = !has_read || !self.is_out_of_time();
            has_read |= phase == Phase::Reading;
            let is_read = phase == Phase::Writing || may_read && self.compare_rows(index, &plan)?;
            if !is_read {
                stepped.next = if is_routine { Next::Routine } else { Next::Urgent };
                return Ok(None);
            }
            let action = self.next_action(index, &plan)?;
            if action.is_empty() {
                stepped.finished.extend(self.finish(&action, settings.now));
                if self.baseline.header.capture(index).due.is_some() {
                    stepped.next = Next::Routine;
                }
            } else if settings.may_write_events && !undone::exist(self.conn)? {
                stepped.next = Next::Urgent;
                return Ok(Some(action));
            } else {
                stepped.next = Next::Routine;
            }
        }
        Ok(None)
    }
}

/// Does the next part of the work. `outcome` is that of the previous step's job. `conn` is only read.
pub fn step(conn: &Connection, settings: StepSettings, outcome: Option<&JobOutcome>) -> Result<Uncommitted<Stepped>> {
    Session::run(conn, requests::has_captures(conn)?, Some(settings.budget), |session| session.step(settings, outcome))
}

/// Applies the events and erasures to the baseline, if there is one. Call it before events are deleted.
pub fn catch_up(conn: &Connection, budget: Option<Duration>) -> Result<Uncommitted<()>> {
    Session::run(conn, false, budget, |session| {
        session.check_source()?;
        session.follow().map(drop)
    })
}

/// Brings the baseline up to date, and reads the tables that it lacks. Writes nothing to the database.
///
/// `check` is called between the steps, and can stop them.
pub fn save(conn: &Connection, check: impl Fn() -> std::result::Result<(), StoreError>) -> Result<()> {
    const BUDGET: Duration = Duration::from_millis(250);
    let has_more = |session: &mut Session<'_>| {
        session.check_source()?;
        session.survey()?;
        Ok(!session.follow_events_and_erasures()? || !session.read_new_tables()?)
    };
    while Session::run(conn, requests::has_captures(conn)?, Some(BUDGET), has_more)?.commit()? {
        check()?;
    }
    catch_up(conn, None)?.commit()
}

/// What the baseline knows about a database after a maintenance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// The baseline was that of an earlier database at the same path, and has been emptied.
    pub is_other_database: bool,
    /// The table and the aggregate type of each capture whose rows the baseline has.
    pub captures: Vec<(String, String)>,
}

/// Like [`catch_up`], after a maintenance. If the source is new, the database is the same although its source is not.
pub fn resume(conn: &Connection, is_source_new: bool) -> Result<Coverage> {
    let work = |session: &mut Session<'_>| {
        if is_source_new {
            session.baseline.header.source = Some(origin::source(conn)?);
        }
        let is_other_database = !session.check_source()?;
        session.follow()?;
        let complete = session.baseline.header.captures().filter(|(_, saved)| saved.is_complete);
        let captures = complete.map(|(_, saved)| (saved.table.clone(), saved.aggregate_type.clone())).collect();
        Ok(Coverage { is_other_database, captures })
    };
    Session::run(conn, false, None, work)?.commit()
}

/// Returns the plan of the capture with this aggregate type, if its triggers are in place.
pub fn current_plan(conn: &Connection, aggregate_type: &str) -> std::result::Result<Option<TriggerPlan>, StoreError> {
    let capture = recorded(conn)?.into_iter().find(|(_, spec)| spec.aggregate_type == aggregate_type);
    let Some((name, spec)) = capture else { return Ok(None) };
    let Ok(plan) = split_rejection(table::trigger_plan(conn, &name, &spec, TriggerPlan::triggers))? else {
        return Ok(None);
    };
    Ok(InstalledTriggers::read(conn, &name)?.matches(&plan).then_some(plan))
}
