//! Performs the action that the schedule has chosen for a snapshot.

use std::time::Instant;

use rusqlite::{Connection, Transaction};

use super::file::ApplicationFile;
use super::rounds::Rounds;
use super::schedule::{Action, PlanState};
use super::{LogReader, WriteFn};
use crate::capture::external::changes::Changes;
use crate::capture::external::compare::{Chunk, Scanner};
use crate::capture::external::comparison::Priority;
use crate::capture::external::emit::removal::FinishedRows;
use crate::capture::external::emit::scan::Scan;
use crate::capture::external::emit::table::EmitTable;
use crate::capture::external::job::{Job, Work};
use crate::capture::external::store::{Cursor, State};
use crate::capture::external::{Notice, log, report};
use crate::event::Millis;
use crate::sqlite::error::{Result, StoreError, chain};
use crate::sqlite::writes::guest::Urgency;

/// What a snapshot has yielded.
struct Batch {
    changes: Changes,
    /// The capture that is compared, and its chunk or the error of its table.
    chunk: Option<(i64, Result<Chunk>)>,
}

impl LogReader {
    pub(super) fn act(
        &mut self,
        file: &ApplicationFile,
        state: &State,
        write: WriteFn<'_>,
        now: Instant,
        clock: Millis,
    ) -> Result<Action> {
        let is_writing = file.is_writing();
        let snapshot = file.snapshot()?;
        let (seen, compared) = self.observe(file, &snapshot, state, is_writing, now)?;
        let action = self.schedule.decide(&seen, now);
        if let Action::Read { compare } = action {
            let compared = compared.filter(|_| compare);
            let batch = file.read_undisturbed(|| self.read_batch(&snapshot, state, compared, now))?;
            drop(snapshot);
            let has_urgent_comparison = seen.comparison == Some(Priority::Urgent);
            self.activity.record_snapshot(!batch.changes.is_complete || has_urgent_comparison);
            self.write_batch(file, state, batch, write, clock)?;
            return Ok(action);
        }
        drop(snapshot);
        let required = if seen.plan == PlanState::Outdated { Urgency::DuringMigration } else { Urgency::Required };
        let written = match action {
            Action::Repair { is_settled } => self.repair(file, state, required, is_settled, write, now),
            Action::Prune { seq, is_long: true } => self.prune(file, state, seq, required, write, clock),
            Action::Prune { seq, is_long: false } => self.prune(file, state, seq, Urgency::Optional, write, clock),
            Action::Rescan => {
                write(Job::new(state.cursor, Work::Rescan))?;
                return Ok(action);
            }
            Action::Verify => {
                self.begin_round(state, seen.changed_at, write, now)?;
                return Ok(action);
            }
            Action::Checkpoint => {
                file.checkpoint();
                return Ok(action);
            }
            Action::Read { .. } | Action::Poll(_) | Action::Wait(_) | Action::Close(_) => {
                self.activity.record_snapshot(false);
                return Ok(action);
            }
        };
        // The log has not been read in this step.
        self.activity.record_snapshot(true);
        self.after_write(action, written, now)
    }

    /// Reads the next rows of the log and, if those are all, the next chunk of the capture that is `compared`.
    fn read_batch(
        &mut self,
        snapshot: &Connection,
        state: &State,
        compared: Option<i64>,
        now: Instant,
    ) -> Result<Batch> {
        let position = state.cursor.position.unwrap_or_default();
        let limit = self.settings.batch_rows;
        let emit_table = self.schema.as_ref().map_or(&EmitTable::Missing, |schema| &schema.emit_table);
        let emitted = Scan::new(snapshot, emit_table, state.cursor.emitted, limit)?;
        let mut changes = Changes::read(snapshot, &state.layouts, position, limit, emitted)?;
        changes.hidden = state.hidden_by(&self.settings.declarations);
        changes.remove_valueless(|layout| {
            let schema = self.schema.as_ref()?;
            let mut records = state.records.iter();
            records.find(|(_, record)| record.layout == layout.id && record.is_current(schema)).map(|(id, _)| *id)
        });
        let Some(capture) = compared.filter(|_| changes.is_complete && changes.valueless.is_empty()) else {
            return Ok(Batch { changes, chunk: None });
        };
        match self.read_chunk(snapshot, state, capture, &changes, now) {
            Err(error) if !concerns_one_table(&error) => Err(error),
            chunk => Ok(Batch { changes, chunk: Some((capture, chunk)) }),
        }
    }

    fn begin_round(&mut self, state: &State, changed_at: Instant, write: WriteFn<'_>, now: Instant) -> Result<()> {
        let captured = state.records.iter().filter(|(_, record)| record.definition.is_some());
        let captures = captured.map(|(id, _)| *id).collect();
        let stamp = self.stamp.filter(|_| Rounds::can_notice_writes(changed_at, now));
        write(Job::new(state.cursor, Work::Verify(captures, stamp)))?;
        self.rounds.begin(changed_at, now);
        Ok(())
    }

    /// Reads the next chunk of the comparison of a capture. `changes` are the rest of the log in the same snapshot.
    fn read_chunk(
        &mut self,
        snapshot: &Connection,
        state: &State,
        capture: i64,
        changes: &Changes,
        now: Instant,
    ) -> Result<Chunk> {
        let record = &state.records[&capture];
        let scanner = match self.scanner.take() {
            Some((definition, scanner)) if definition == record.definition => scanner,
            _ => Scanner::of(snapshot, record)?,
        };
        let chunk = scanner.read(snapshot, &self.own, state, capture, changes, self.settings.chunk_rows)?;
        self.scanner = Some((record.definition, scanner));
        self.pace.record_chunk(now);
        Ok(chunk)
    }

    fn write_batch(
        &mut self,
        file: &ApplicationFile,
        state: &State,
        Batch { changes, chunk }: Batch,
        write: WriteFn<'_>,
        clock: Millis,
    ) -> Result<()> {
        let compared = chunk.as_ref().map(|(capture, _)| *capture);
        let chunk = match chunk {
            None => None,
            Some((_, Ok(chunk))) => Some(chunk),
            Some((capture, Err(error))) => return self.set_aside(state, capture, error, write),
        };
        // Even without an event, a position that a power failure takes back would be a gap.
        let has_moved = changes.position != state.cursor.position.unwrap_or_default();
        let has_emitted = changes.emitted.has_news(state.cursor.emitted);
        let depends_on_snapshot = has_moved || has_emitted || chunk.as_ref().is_some_and(|chunk| !chunk.is_empty());
        if self.settings.barrier && depends_on_snapshot {
            file.sync()?;
        }
        let read_bytes = self.read_bytes.map(|known| known.including(&changes));
        let notices = match (write(Job::new(state.cursor, Work::Batch(changes, chunk, clock))), compared) {
            (Err(error @ StoreError::Constraint(_)), Some(capture)) => {
                return self.set_aside(state, capture, error, write);
            }
            (written, _) => written?,
        };
        if notices.iter().any(|notice| matches!(notice, Notice::Unlogged { .. })) {
            self.rounds.record_finding();
        }
        self.notices.extend(notices);
        self.read_bytes = read_bytes;
        Ok(())
    }

    /// Records that a table cannot be compared. The next step reads the changes of its batch again.
    fn set_aside(&mut self, state: &State, capture: i64, error: StoreError, write: WriteFn<'_>) -> Result<()> {
        self.notices.extend(write(Job::new(state.cursor, Work::Fail(capture, describe_table_error(&error))))?);
        // A damaged file is closed without a checkpoint.
        if error.is_corruption() { Err(error) } else { Ok(()) }
    }

    /// Prunes the log up to `seq`, and deletes the rows of the emit table whose events are finished.
    fn prune(
        &mut self,
        file: &ApplicationFile,
        state: &State,
        seq: i64,
        urgency: Urgency,
        write: WriteFn<'_>,
        clock: Millis,
    ) -> Result<()> {
        let finished = match state.cursor.emitted {
            Some(_) => FinishedRows::first(&self.own)?,
            None => FinishedRows::default(),
        };
        // L3, E4: the position and the deliveries must survive a power failure.
        write(Job::new(state.cursor, Work::Sync))?;
        let position = state.cursor.position.unwrap_or_default();
        let delete_rows = |tx: &Transaction<'_>| {
            log::prune(tx, position, seq)?;
            let deletion = finished.delete(tx)?;
            file.ensure_in_place()?;
            Ok(deletion)
        };
        let deletion = file.with_writer(urgency, |writer| {
            let deletion = writer.write(delete_rows)?;
            // The next step may prune again.
            if urgency != Urgency::Optional {
                writer.pause();
            }
            Ok(deletion)
        })?;
        self.deliveries.record_prune();
        if finished.is_empty() {
            return Ok(());
        }
        // E1: a power failure must not bring back rows that have lost their entries.
        file.sync()?;
        let synced = Cursor { revision: state.cursor.revision + 1, ..state.cursor };
        write(Job::new(synced, Work::Forget(finished, deletion, clock))).map(drop)
    }

    /// Records how an action that writes to the application's file has ended. Reading goes on if it has failed.
    fn after_write(&mut self, action: Action, written: Result<()>, now: Instant) -> Result<Action> {
        match written {
            Ok(()) => {
                self.activity.record_change(now);
                self.rounds.record_write(now);
                self.write_error = None;
            }
            Err(error) if error.is_fatal() || matches!(error, StoreError::Conflict(_)) => return Err(error),
            // A long transaction of the application only delays the pruning.
            Err(StoreError::Busy(_)) if matches!(action, Action::Prune { .. }) => self.schedule.postpone_writes(now),
            Err(error) => {
                self.schedule.postpone_writes(now);
                self.write_error = Some(report::explain(error, &self.settings.application));
                // A connection that was opened read-only stays so.
                return Ok(Action::Close(Some(now)));
            }
        }
        Ok(action)
    }
}

/// Returns whether the other tables and the log may be readable despite this error of a comparison.
fn concerns_one_table(error: &StoreError) -> bool {
    matches!(error, StoreError::Refused(_) | StoreError::Sqlite(_) | StoreError::Corrupt(_))
}

/// Says why a table cannot be compared, and what to do.
fn describe_table_error(error: &StoreError) -> String {
    match error {
        StoreError::Corrupt(_) => {
            "it is damaged; check the file with PRAGMA integrity_check, or restore a backup".into()
        }
        StoreError::Constraint(cause) => format!(
            "the outbox rejects the event of a row ({cause}); choose another key, or add the table to capture.skip_tables"
        ),
        StoreError::Sqlite(cause) => format!(
            "its rows cannot be read ({cause}); exclude the generated column that fails, or add the table to \
             capture.skip_tables"
        ),
        other => chain(other),
    }
}
