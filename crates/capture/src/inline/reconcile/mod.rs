//! Writes events for the rows of captured tables that changed without producing a complete event.
//!
//! Consumers know a row from its last event since the [`baseline`] was saved, or else from its state in the baseline.
//! Reconciliation applies those events to the baseline and compares the result with the tables, all in one database
//! snapshot. It then uses short transactions to write a deletion event for each missing row and a snapshot event for
//! each row that differs.
//!
//! The triggers are reinstalled first. A row that the application changes after the snapshot therefore has its own
//! event, and is skipped. The events that are written here are applied to the baseline like any other events, so an
//! interrupted run resumes where it stopped.

pub mod baseline;
mod rows;

use std::cell::RefCell;
use std::path::Path;
use std::time::Instant;

use rusqlite::types::ToSqlOutput;
use rusqlite::{Connection, Row, params_from_iter};

use super::backfill::missed;
use super::emit::EventQuery;
use super::installed::InstalledTriggers;
use crate::common::plan::{Image, TriggerPlan};
use crate::common::table::{self, split_rejection};
use crate::inline::record::recorded;
use baseline::{BaselineClaim, BaselineHeader, SavedCapture};
use outboxd_event::Seq;
use outboxd_store::outbox::generation;
use outboxd_store::schema;
use outboxd_store::sqlite::connection::{self, Synchronous};
use outboxd_store::sqlite::error::{Result, Step, StoreError, chain};
use outboxd_store::sqlite::sql_text::literal;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::as_text;
use outboxd_store::sqlite::writes::pacer::{Pacer, TIME_BUDGET};
use outboxd_store::sqlite::writes::yielder::Yielder;
use rows::Members;

const STEP: &str = "write events for the rows that changed";

/// The event types of a capture, after the aggregate type and a dot. The application may write others.
const EVENT_SUFFIXES: [&str; 4] = ["created", "updated", "deleted", "snapshot"];

/// Compares every table of the baseline, and updates its record of missed changes. `database` is a canonical path.
///
/// # Errors
/// Returns an error of the observer, [`StoreError::Busy`], or an error that concerns all tables. Any other error that
/// concerns one table is reported as a warning.
pub fn run(conn: &Connection, database: &Path, claim: &BaselineClaim, observer: &dyn Observer) -> Result<()> {
    let Some((baseline, header)) = claim.open()? else { return Ok(()) };
    let snapshot = conn.unchecked_transaction().step(STEP)?;
    let comparison = Comparison {
        is_same_outbox: header.is_same_outbox(&snapshot)?,
        last_seq: generation::highest_seq(&snapshot)?,
        schema_changes: schema::cookie(&snapshot)?,
        yielder: Yielder::new(database),
        pacer: RefCell::default(),
        baseline,
        header,
        observer,
    };
    comparison.apply_events(&snapshot)?;
    let mut tables = Vec::new();
    for (index, saved) in (0..).zip(&comparison.header.captures) {
        match current_plan(&snapshot, &saved.aggregate_type)? {
            Some(plan) => tables.push((comparison.find_changes(&snapshot, index, &plan), index, saved, plan)),
            None => observer.warn(&format!(
                "{} cannot be compared with its rows before the maintenance, so changes that bypassed its triggers get \
                 no events",
                saved.table
            )),
        }
    }
    drop(snapshot);
    for (found, index, saved, plan) in tables {
        let written = found.and_then(|()| {
            connection::set_synchronous(conn, Synchronous::Normal)?;
            comparison.write_events(conn, index, &plan)
        });
        connection::set_synchronous(conn, Synchronous::Full)?;
        comparison.record_result(conn, saved, &plan.table, written)?;
    }
    Ok(())
}

/// Returns the plan of the capture with this aggregate type, if its triggers are in place.
fn current_plan(conn: &Connection, aggregate_type: &str) -> Result<Option<TriggerPlan>> {
    let capture = recorded(conn)?.into_iter().find(|(_, spec)| spec.aggregate_type == aggregate_type);
    let Some((name, spec)) = capture else { return Ok(None) };
    let Ok(plan) = split_rejection(table::trigger_plan(conn, &name, &spec, TriggerPlan::triggers))? else {
        return Ok(None);
    };
    Ok(InstalledTriggers::read(conn, &name)?.matches(&plan).then_some(plan))
}

/// Returns a column as a parameter. Unlike a `String`, it may hold invalid UTF-8.
fn borrowed<'a>(row: &'a Row<'_>, index: usize) -> Result<ToSqlOutput<'a>> {
    row.get_ref(index).map(ToSqlOutput::Borrowed).step(baseline::STEP)
}

/// Returns the columns from `first` on as parameters.
fn borrowed_from<'a>(row: &'a Row<'_>, first: usize) -> Result<Vec<ToSqlOutput<'a>>> {
    (first..row.as_ref().column_count()).map(|index| borrowed(row, index)).collect()
}

struct Comparison<'a> {
    baseline: Connection,
    header: BaselineHeader,
    yielder: Yielder,
    pacer: RefCell<Pacer>,
    observer: &'a dyn Observer,
    /// False if the outbox was dropped, emptied or restored since the baseline was saved. The events in the outbox may
    /// then be older than what consumers know.
    is_same_outbox: bool,
    /// The end of the outbox in the snapshot.
    last_seq: Seq,
    schema_changes: i64,
}

/// The numbers of events that were written for one table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct EventCounts {
    deletions: usize,
    snapshots: usize,
}

impl Comparison<'_> {
    /// Applies the events that were written since the baseline was saved.
    fn apply_events(&self, conn: &Connection) -> Result<()> {
        const EVENTS: &str = "SELECT aggregate_type, aggregate_id, event_type, payload_json FROM outbox_events
            WHERE seq > ?1 ORDER BY seq";
        const DELETE: &str = "DELETE FROM known WHERE capture = ?1 AND id = ?2";
        const UPSERT: &str = "INSERT INTO known VALUES (?1, ?2, ?3, ?4)
            ON CONFLICT DO UPDATE SET key = coalesce(excluded.key, key), hash = excluded.hash";
        let mut statement = conn.prepare(EVENTS).step(STEP)?;
        let after = if self.is_same_outbox { self.header.last_seq } else { 0 };
        let mut events = statement.query([after]).step(STEP)?;
        let mut count = 0_u64;
        while let Some(event) = events.next().step(STEP)? {
            if count.is_multiple_of(rows::CHECK_INTERVAL) {
                self.observer.check()?;
            }
            count += 1;
            let [aggregate_type, event_type, payload] = [0, 2, 3].map(|index| as_text(event.get_ref_unwrap(index)));
            let capture =
                (0_i64..).zip(&self.header.captures).find(|(_, saved)| saved.aggregate_type == aggregate_type);
            let verb = event_type.strip_prefix(&*aggregate_type).and_then(|rest| rest.strip_prefix('.'));
            let (Some((index, saved)), Some(verb)) = (capture, verb.filter(|verb| EVENT_SUFFIXES.contains(verb)))
            else {
                continue;
            };
            let id = borrowed(event, 1)?;
            if verb == "deleted" && self.is_same_outbox {
                self.baseline.execute_cached(DELETE, (index, id)).step(baseline::STEP)?;
                continue;
            }
            let row = Members::of_event(&payload, saved.image);
            let key = row.as_ref().and_then(|row| row.select(&saved.key));
            let is_content_known = self.is_same_outbox && saved.image != Image::Key;
            let hash = if is_content_known { row.map(|row| row.hash()) } else { None };
            self.baseline.execute_cached(UPSERT, (index, id, key, hash)).step(baseline::STEP)?;
        }
        Ok(())
    }

    /// Fills two tables in the baseline file: `seen` with the ids of all rows, and `changed` with the keys of the rows
    /// that differ from the baseline.
    fn find_changes(&self, conn: &Connection, index: i64, plan: &TriggerPlan) -> Result<()> {
        const STEP: &str = baseline::STEP;
        let key: Vec<String> = (1..=plan.key.len()).map(|i| format!("k{i}")).collect();
        let tables = format!(
            "CREATE TABLE seen{index} (id TEXT PRIMARY KEY) WITHOUT ROWID; CREATE TABLE changed{index} (id, {})",
            key.join(", ")
        );
        self.baseline.execute_batch(&tables).step(STEP)?;
        let prepare = |sql: String| self.baseline.prepare(&sql).step(STEP);
        let mut see = prepare(format!("INSERT OR IGNORE INTO seen{index} VALUES (?1)"))?;
        let mut add = prepare(format!("INSERT INTO changed{index} VALUES (?{})", ", ?".repeat(key.len())))?;
        // With `--image key`, an event does not contain the row. The event can be trusted to be the row's last change
        // only if the triggers were installed the whole time.
        let trusts_events =
            plan.image == Image::Key && self.is_same_outbox && self.schema_changes == self.header.schema_changes;
        let mut is_known = prepare(format!(
            "SELECT 1 FROM known WHERE capture = {index} AND id = ?1 AND coalesce(hash = ?2, {trusts_events})"
        ))?;
        rows::scan(conn, plan, self.observer, |row, members| {
            let id = borrowed(row, 0)?;
            // Two keys can have the same id, such as 1 and '1'. The first row counts, as in the baseline.
            if see.execute([&id]).step(STEP)? == 1 && !is_known.exists((&id, members.hash())).step(STEP)? {
                add.execute(params_from_iter([id].into_iter().chain(borrowed_from(row, 2)?))).step(STEP)?;
            }
            Ok(())
        })
    }

    /// Writes the events for one table. The deletions come first, so that a consumer never sees a unique value twice
    /// after the value has moved to another row.
    fn write_events(&self, conn: &Connection, index: i64, plan: &TriggerPlan) -> Result<EventCounts> {
        let types = EVENT_SUFFIXES.map(|verb| plan.event_type(verb)).join(", ");
        let has_no_newer_event = format!(
            "NOT EXISTS (SELECT 1 FROM outbox_events WHERE aggregate_type = {} AND aggregate_id = ?1 AND +seq > {} \
             AND event_type IN ({types}))",
            literal(&plan.aggregate_type),
            self.last_seq
        );
        let statements = |verb, data, source| {
            plan.emit(&[EventQuery { id: "?1".into(), event_type: plan.event_type(verb), data, source }])
        };

        let gone = format!(
            "SELECT id, substr(key, 1, split - 1), nullif(substr(key, split + 1), '')
            FROM (SELECT *, instr(key || char(10), char(10)) AS split FROM known)
            WHERE capture = {index} AND key IS NOT NULL AND id NOT IN (SELECT id FROM seen{index})"
        );
        let source = format!("FROM (SELECT ?2 AS json, ?3 AS types) AS r WHERE {has_no_newer_event}");
        let delete = statements("deleted", plan.deleted_data("r.json", "r.types"), source);
        let deletions = self.write_each(conn, plan, &gone, &delete)?;

        let key: Vec<String> = (2..plan.key.len() + 2).map(|i| format!("?{i}")).collect();
        let source = format!("{} AND {has_no_newer_event}", plan.row(&key));
        let snapshot = statements("snapshot", plan.snapshot_data(), source);
        let snapshots = self.write_each(conn, plan, &format!("SELECT * FROM changed{index}"), &snapshot)?;
        Ok(EventCounts { deletions, snapshots })
    }

    /// Runs the statements of [`TriggerPlan::emit`] for each row of a query on the baseline file. Returns the number of
    /// events.
    fn write_each(
        &self,
        conn: &Connection,
        plan: &TriggerPlan,
        query: &str,
        statements: &[String; 2],
    ) -> Result<usize> {
        let mut query = self.baseline.prepare(query).step(baseline::STEP)?;
        let mut rows = query.query([]).step(baseline::STEP)?;
        let mut next = rows.next().step(baseline::STEP)?;
        let mut written = 0;
        while next.is_some() {
            self.observer.check()?;
            let tx = self.yielder.begin(conn)?;
            let locked_at = Instant::now();
            if schema::cookie(&tx)? != self.schema_changes
                && current_plan(&tx, &plan.aggregate_type)?.as_ref() != Some(plan)
            {
                return Err(StoreError::Conflict("its schema changed during the comparison".into()));
            }
            let start = Instant::now();
            while let Some(row) = next {
                let values = borrowed_from(row, 0)?;
                tx.execute_cached(&statements[0], params_from_iter(&values)).step(STEP)?;
                written += tx.execute_cached(&statements[1], params_from_iter(&values)).step(STEP)?;
                next = rows.next().step(baseline::STEP)?;
                if start.elapsed() >= TIME_BUDGET {
                    break;
                }
            }
            tx.commit().step(STEP)?;
            self.yielder.finish();
            std::thread::sleep(self.pacer.borrow_mut().pause_after(locked_at.elapsed()));
        }
        Ok(written)
    }

    /// Reports the result for a table, and sets or clears its record of missed changes.
    fn record_result(
        &self,
        conn: &Connection,
        saved: &SavedCapture,
        table: &str,
        written: Result<EventCounts>,
    ) -> Result<()> {
        let is_complete = match written {
            Ok(EventCounts { deletions, snapshots }) => {
                if deletions + snapshots > 0 {
                    self.observer
                        .info(&format!("{table}: wrote events for {snapshots} changed and {deletions} deleted rows"));
                }
                self.is_same_outbox || !saved.had_pending_events
            }
            Err(error @ StoreError::Busy(_)) => return Err(error),
            Err(error) => {
                self.observer.check()?;
                self.observer
                    .warn(&format!("could not write the events for the changed rows of {table}: {}", chain(&error)));
                false
            }
        };
        let tx = self.yielder.begin(conn)?;
        if !is_complete {
            missed::mark(&tx, table, None)?;
        } else if !saved.was_missed {
            missed::clear(&tx, table)?;
        }
        tx.commit().step(STEP)?;
        self.yielder.finish();
        Ok(())
    }
}

/// Receives the messages for the operator, and decides when to stop.
pub trait Observer {
    fn info(&self, message: &str);

    fn warn(&self, message: &str);

    /// Called regularly during long work. An error stops the work and leaves it unfinished.
    fn check(&self) -> Result<()>;
}
