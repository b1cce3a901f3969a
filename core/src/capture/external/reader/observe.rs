//! Compares a snapshot of the application's file with outboxd's, for the schedule.

use std::time::Instant;

use rusqlite::Connection;

use super::file::ApplicationFile;
use super::schedule::{EmitState, FileState, LONG_LOG_ROWS, LogRange, Observation, PlanState};
use super::{FileUse, LogReader};
use crate::capture::external::changes::Changes;
use crate::capture::external::comparison::Comparison;
use crate::capture::external::emit::scan;
use crate::capture::external::emit::table::EmitTable;
use crate::capture::external::install::Schema;
use crate::capture::external::log::{self, Continuity, Position};
use crate::capture::external::report;
use crate::capture::external::store::{RULES, State};
use crate::capture::identity::Hold;
use crate::schema;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::journal::Journal;
use crate::sqlite::statements::CachedStatements;

/// The size of the log's rows after `first` and up to `position`. Each batch adds to it, so the log is measured only
/// after a start or a prune.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadBytes {
    first: i64,
    position: Position,
    bytes: usize,
}

impl ReadBytes {
    pub(super) fn including(self, changes: &Changes) -> Self {
        Self { position: changes.position, bytes: self.bytes + changes.bytes, ..self }
    }
}

impl LogReader {
    /// Returns what the snapshot shows, and the capture whose comparison can go on.
    pub(super) fn observe(
        &mut self,
        file: &ApplicationFile,
        snapshot: &Connection,
        state: &State,
        is_writing: bool,
        now: Instant,
    ) -> Result<(Observation, Option<i64>)> {
        let version = schema::cookie(snapshot)?;
        let continuity = log::continuity(snapshot, state.cursor.position)?;
        if let Some(marker) = continuity.marker() {
            self.check_owner(marker, &state.source)?;
        }
        let log = match (&continuity, state.cursor.position) {
            (&Continuity::Intact { first, last, .. }, Some(position)) => {
                let read_bytes = self.measure_log(snapshot, first, position)?;
                Some(LogRange { first, position: position.seq, last, read_bytes, free_bytes: file.free_bytes() })
            }
            _ => None,
        };
        let schema = match self.schema.take() {
            Some(known) if known.version == version => known,
            _ => Schema::read(snapshot)?,
        };
        self.stability.observe(&schema, now);
        let release_at = self.release_at(state);
        let plan = match self.plan_state(state, &schema, &continuity) {
            PlanState::Current if release_at.is_some_and(|at| at <= now) => PlanState::Redeclared,
            plan => plan,
        };
        let can_go_on = |(id, comparison): &&(i64, Comparison)| {
            comparison.failure.is_none() && state.records.get(id).is_some_and(|record| record.is_current(&schema))
        };
        let compared = state.comparisons.iter().find(can_go_on);
        let comparison = compared.map(|(_, comparison)| comparison.priority);
        if compared.is_none() {
            self.rounds.finish(now);
        }
        let emitted = self.observe_emit_table(snapshot, &schema.emit_table, state, is_writing, now)?;
        self.has_pending_outbox = schema.has_outbox() && report::has_pending_events(snapshot);
        self.schema = Some(schema);
        self.unread = log.map_or(0, |log| log.last.abs_diff(log.position));
        self.is_planned = plan == PlanState::Current;
        self.has_owned_log |= log.is_some();
        let commits =
            snapshot.fetch_one("PRAGMA data_version", [], |row| row.get(0)).step("read the application's file")?;
        let journal = file.journal();
        let file = file_state(file);
        if self.was_unused && file != FileState::Unused {
            // It was the application that has opened the file.
            self.copying.record(FileUse::Other, now);
        }
        self.was_unused = file == FileState::Unused;
        let may_be_copied = self.copying.is_possible(journal, now);
        let changed_at = self.activity.changed_at(now);
        let seen = Observation {
            schema: version,
            commits,
            plan,
            log,
            comparison,
            compare_at: self.pace.resume_at(),
            is_writing,
            file,
            changed_at,
            may_be_copied,
            release_at,
            verify_at: self.rounds.due_at().filter(|_| self.settings.verify),
            emitted,
        };
        Ok((seen, compared.map(|(id, _)| *id)))
    }

    fn observe_emit_table(
        &mut self,
        snapshot: &Connection,
        table: &EmitTable,
        state: &State,
        is_writing: bool,
        now: Instant,
    ) -> Result<EmitState> {
        let mark = state.cursor.emitted;
        let has_correction = self.corrections.check(&self.own, snapshot, table, mark, now)?;
        // The snapshot may lack a commit that has been announced.
        if is_writing {
            self.corrections.record_write();
        }
        Ok(EmitState {
            has_unread: scan::is_due(snapshot, table, mark)?,
            has_correction,
            check_at: self.corrections.due_at(),
            removable: self.deliveries.removable,
        })
    }

    /// Returns when the first table that is held as a temporary one is due to be captured.
    fn release_at(&self, state: &State) -> Option<Instant> {
        let held = state.survey.iter().flat_map(|survey| &survey.held);
        let temporary = held.filter(|(_, hold)| matches!(hold, Hold::Temporary { .. }));
        temporary.filter_map(|(table, _)| self.stability.permanent_at(table)).min()
    }

    fn measure_log(&mut self, snapshot: &Connection, first: i64, position: Position) -> Result<usize> {
        let bytes = match self.read_bytes {
            Some(known) if known.first == first && known.position == position => known.bytes,
            // It is pruned whatever its size, and measuring after each of those prunes would read it several times.
            _ if position.seq - first >= LONG_LOG_ROWS => return Ok(0),
            _ => log::measure(snapshot, first, position.seq)?.bytes,
        };
        self.read_bytes = Some(ReadBytes { first, position, bytes });
        Ok(bytes)
    }

    fn plan_state(&self, state: &State, schema: &Schema, continuity: &Continuity) -> PlanState {
        // A blank file gets its log with its first table.
        let has_usable_log = matches!(continuity, Continuity::Intact { .. }) || schema.is_blank();
        if !schema.triggers_on_log().is_empty() {
            PlanState::Blocking
        } else if has_usable_log && state.cursor.schema == Some(schema.fingerprint) {
            let is_applied = state.source.declarations == self.settings.declarations
                && state.source.rules == RULES
                && continuity.marker().is_none_or(|marker| !self.has_moved(marker));
            if is_applied { PlanState::Current } else { PlanState::Redeclared }
        } else if state.survey.is_none() {
            // The first capture of an existing file begins at once, so that no early change is taken for an old row.
            PlanState::Redeclared
        } else if *continuity == Continuity::Missing && !schema.log_triggers().is_empty() {
            PlanState::Blocking
        } else {
            PlanState::Outdated
        }
    }
}

fn file_state(file: &ApplicationFile) -> FileState {
    match file.journal() {
        Journal::Rollback => FileState::Rollback,
        Journal::Wal if file.probe().is_shared => FileState::Shared { needs_checkpoint: file.needs_checkpoint() },
        Journal::Wal => FileState::Unused,
    }
}
