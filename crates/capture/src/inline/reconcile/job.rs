//! The writes to the database that a step asks for, in short transactions.

use std::sync::Arc;
use std::time::Instant;

use rusqlite::{Transaction, params_from_iter};

use super::baseline::Cause;
use super::requests::Record;
use super::{ComparisonReport, Result, Session};
use crate::common::plan::TriggerPlan;
use crate::common::table;
use crate::inline::backfill::missed;
use crate::inline::emit::EventQuery;
use outboxd_event::{Millis, Seq};
use outboxd_store::schema::{self, meta};
use outboxd_store::sqlite::error::{Step, StoreError, chain};
use outboxd_store::sqlite::sql_text::literal;
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::writes::pacer::TIME_BUDGET;

const STEP: &str = "write events for the rows that changed";

/// The most events of one job.
const BATCH_ROWS: i64 = 2_000;

/// The work for the database after one step.
#[derive(Debug)]
pub struct Job {
    /// The records that are deleted first.
    applied: Vec<Record>,
    action: Option<Action>,
}

/// The part of a job that belongs to a comparison.
#[derive(Debug)]
pub(super) struct Action {
    capture: i64,
    pass: i64,
    plan: TriggerPlan,
    kind: ActionKind,
}

#[derive(Debug)]
enum ActionKind {
    Write(Batch),
    Finish(Ending),
}

/// Events of one kind.
#[derive(Debug)]
struct Batch {
    is_snapshot: bool,
    /// The schema version that the plan is for.
    schema_version: i64,
    /// The statements of [`TriggerPlan::emit`].
    statements: [String; 2],
    /// The rowid in `owed` and the parameters of each event.
    rows: Vec<(i64, Vec<OwnedValue>)>,
}

/// What the end of a comparison leaves in the database.
#[derive(Debug)]
struct Ending {
    request: Option<Record>,
    needs_backfill: bool,
    /// Copies have got the changes that a restore has taken back.
    settles_restore: bool,
    erased_rows: Vec<String>,
}

/// How far a job has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobProgress {
    records: usize,
    rows: usize,
    events: u64,
    pub is_finished: bool,
}

/// What the next step must know about a job.
#[derive(Debug)]
pub struct JobOutcome {
    job: Arc<Job>,
    progress: JobProgress,
    failure: Option<String>,
}

impl Job {
    pub(super) fn new(applied: Vec<Record>, action: Option<Action>) -> Option<Self> {
        (!applied.is_empty() || action.is_some()).then_some(Self { applied, action })
    }

    /// Continues from `progress` for one transaction.
    pub fn run(&self, tx: &Transaction<'_>, mut progress: JobProgress) -> std::result::Result<JobProgress, StoreError> {
        let started = Instant::now();
        for record in &self.applied[progress.records..] {
            record.delete(tx)?;
            progress.records += 1;
            if started.elapsed() >= TIME_BUDGET {
                return Ok(progress);
            }
        }
        match &self.action {
            Some(Action { kind: ActionKind::Write(batch), .. }) => return batch.write(tx, progress),
            Some(Action { plan, kind: ActionKind::Finish(ending), .. }) => ending.write(tx, plan)?,
            None => {}
        }
        Ok(JobProgress { is_finished: true, ..progress })
    }

    /// Describes a job that has finished, or has stopped at an `error`.
    ///
    /// # Errors
    /// Returns the error unless it concerns only the events of this job's table. The job then recurs in a later step.
    pub fn end(
        self: Arc<Self>,
        progress: JobProgress,
        error: Option<StoreError>,
    ) -> std::result::Result<JobOutcome, StoreError> {
        let is_writing = matches!(self.action, Some(Action { kind: ActionKind::Write(_), .. }));
        let failure = match error {
            Some(error @ (StoreError::Sqlite(_) | StoreError::Constraint(_))) if is_writing => Some(chain(&error)),
            Some(error) => return Err(error),
            None => None,
        };
        Ok(JobOutcome { job: self, progress, failure })
    }
}

impl Batch {
    /// The statements skip a row that has had an event after `last_seq`, or that the inbox has changed.
    fn statements(plan: &TriggerPlan, is_snapshot: bool, last_seq: Seq) -> [String; 2] {
        let types = ["created", "updated", "deleted", "snapshot"].map(|suffix| plan.event_type(suffix)).join(", ");
        let is_unchanged = format!(
            "NOT EXISTS (SELECT 1 FROM outbox_events WHERE aggregate_type = {} AND aggregate_id = ?1 AND +seq > {last_seq} \
             AND event_type IN ({types}) AND instr(payload_json, '\"capture\":')) \
             AND NOT EXISTS (SELECT 1 FROM outboxd_meta WHERE key = {} || ?1)",
            literal(&plan.aggregate_type),
            literal(meta::BASELINE_INBOUND.of(format_args!("{}\n", plan.aggregate_type)).name())
        );
        let (suffix, data, source) = if is_snapshot {
            let key: Vec<String> = (2..plan.key.len() + 2).map(|i| format!("?{i}")).collect();
            ("snapshot", plan.snapshot_data(), format!("{} AND {is_unchanged}", plan.row(&key)))
        } else {
            let key = "SELECT substr(?2, 1, split - 1) AS json, nullif(substr(?2, split + 1), '') AS types \
                FROM (SELECT instr(?2 || char(10), char(10)) AS split)";
            ("deleted", plan.deleted_data("r.json", "r.types"), format!("FROM ({key}) AS r WHERE {is_unchanged}"))
        };
        plan.emit(&[EventQuery { id: "?1".into(), event_type: plan.event_type(suffix), data, source }])
    }

    fn write(&self, tx: &Transaction<'_>, mut progress: JobProgress) -> std::result::Result<JobProgress, StoreError> {
        // A migration may have dropped the triggers. The next step finds out.
        if schema::cookie(tx)? != self.schema_version {
            return Ok(JobProgress { is_finished: true, ..progress });
        }
        let started = Instant::now();
        for (_, values) in &self.rows[progress.rows..] {
            tx.execute_cached(&self.statements[0], params_from_iter(values)).step(STEP)?;
            progress.events += tx.execute_cached(&self.statements[1], params_from_iter(values)).step(STEP)? as u64;
            progress.rows += 1;
            if started.elapsed() >= TIME_BUDGET {
                break;
            }
        }
        Ok(JobProgress { is_finished: progress.rows == self.rows.len(), ..progress })
    }
}

impl Ending {
    fn write(&self, tx: &Transaction<'_>, plan: &TriggerPlan) -> std::result::Result<(), StoreError> {
        if let Some(request) = &self.request {
            request.delete(tx)?;
        }
        if self.needs_backfill {
            missed::mark(tx, &plan.table, None)?;
        }
        if self.settles_restore {
            meta::RESYNC_DUE.of(&plan.aggregate_type).delete(tx)?;
        }
        self.erased_rows.iter().try_for_each(|name| meta::ERASED_ROW_RETURNED.of(name).set(tx))
    }

    fn is_empty(&self) -> bool {
        self.request.is_none() && !self.needs_backfill && !self.settles_restore && self.erased_rows.is_empty()
    }
}

impl Session<'_> {
    /// Returns the next writes of a comparison that has read its table.
    ///
    /// The deletions come first, so that a consumer never sees a unique value twice after the value has moved to another
    /// row.
    pub(super) fn next_action(&mut self, index: i64, plan: &TriggerPlan) -> Result<Action> {
        let batch = match self.next_batch(index, plan, false)? {
            None => self.next_batch(index, plan, true)?,
            deletions => deletions,
        };
        let kind = match batch {
            Some(batch) => ActionKind::Write(batch),
            None => ActionKind::Finish(self.ending(index, plan)?),
        };
        Ok(Action { capture: index, pass: self.baseline.header.capture(index).pass, plan: plan.clone(), kind })
    }

    fn next_batch(&self, index: i64, plan: &TriggerPlan, is_snapshot: bool) -> Result<Option<Batch>> {
        const OWED: &str =
            "SELECT rowid, id, key FROM owed WHERE capture = ?1 AND is_snapshot = ?2 ORDER BY rowid LIMIT ?3";
        let read = |row: &rusqlite::Row<'_>| {
            let mut values = vec![row.get(1)?];
            if is_snapshot {
                let key = serde_json::from_slice::<Vec<OwnedValue>>(row.get_ref(2)?.as_bytes()?);
                values.extend(key.map_err(|error| rusqlite::types::FromSqlError::Other(error.into()))?);
            } else {
                values.push(row.get(2)?);
            }
            Ok((row.get(0)?, values))
        };
        let rows = self.baseline.file.fetch_all(OWED, (index, is_snapshot, BATCH_ROWS), read)?;
        if rows.is_empty() {
            return Ok(None);
        }
        let statements = Batch::statements(plan, is_snapshot, self.baseline.header.last_seq);
        Ok(Some(Batch { is_snapshot, schema_version: schema::cookie(self.conn)?, statements, rows }))
    }

    fn ending(&mut self, index: i64, plan: &TriggerPlan) -> Result<Ending> {
        let saved = self.baseline.header.capture(index);
        let cause = saved.comparison.as_ref().map(|comparison| comparison.cause);
        let has_failed = saved.comparison.as_ref().is_some_and(|comparison| comparison.failure.is_some());
        let is_incomplete = saved.needs_backfill || has_failed && cause != Some(Cause::Verification);
        let is_restored =
            cause == Some(Cause::Restore) && meta::RESYNC_DUE.of(&plan.aggregate_type).exists(self.conn)?;
        Ok(Ending {
            request: Record::read(self.conn, meta::BASELINE_GAP.of(&plan.aggregate_type).name())?,
            needs_backfill: is_incomplete && (has_failed || table::has_rows(self.conn, &plan.table)?),
            settles_restore: is_restored && !is_incomplete && saved.knows_lost_events,
            erased_rows: saved.comparison.iter().flat_map(|comparison| comparison.erased_rows.clone()).collect(),
        })
    }

    /// Returns the report if the job has ended a comparison.
    pub(super) fn record_outcome(&mut self, outcome: &JobOutcome, now: Millis) -> Result<Option<ComparisonReport>> {
        let Some(action) = &outcome.job.action else { return Ok(None) };
        // Another process may have continued meanwhile.
        let is_current = self.baseline.header.find(&action.plan.aggregate_type) == Some(action.capture)
            && self.baseline.header.capture(action.capture).pass == action.pass;
        if !is_current {
            return Ok(None);
        }
        let ActionKind::Write(batch) = &action.kind else { return Ok(self.finish(action, now)) };
        for (rowid, _) in &batch.rows[..outcome.progress.rows] {
            self.baseline.file.execute_cached("DELETE FROM owed WHERE rowid = ?1", [rowid])?;
        }
        if outcome.failure.is_some() {
            self.baseline.file.execute("DELETE FROM owed WHERE capture = ?1", [action.capture])?;
        }
        let saved = self.baseline.header.capture(action.capture);
        saved.needs_backfill |= outcome.failure.is_some();
        if let Some(comparison) = &mut saved.comparison {
            let count = if batch.is_snapshot { &mut comparison.snapshots } else { &mut comparison.deletions };
            *count += outcome.progress.events;
            comparison.failure = outcome.failure.clone().or(comparison.failure.take());
        }
        Ok(None)
    }

    /// Ends the comparison of an action that has been written, or that [has nothing to write](Action::is_empty).
    pub(super) fn finish(&mut self, action: &Action, now: Millis) -> Option<ComparisonReport> {
        let ActionKind::Finish(ending) = &action.kind else { return None };
        let saved = self.baseline.header.capture(action.capture);
        let comparison = saved.comparison.take()?;
        saved.compared_at = now;
        saved.needs_backfill = false;
        saved.knows_lost_events = false;
        Some(ComparisonReport {
            table: action.plan.table.clone(),
            snapshots: comparison.snapshots,
            deletions: comparison.deletions,
            erased_rows: comparison.erased_rows.len(),
            failure: comparison.failure,
            needs_backfill: ending.needs_backfill,
        })
    }
}

impl Action {
    pub(super) fn is_empty(&self) -> bool {
        matches!(&self.kind, ActionKind::Finish(ending) if ending.is_empty())
    }
}
