//! Takes the first snapshot of a step, and compares it with outboxd's file.

use std::sync::Arc;
use std::time::Instant;

use rusqlite::Connection;

use super::context::Context;
use super::emit_watch::Corrections;
use super::file::ApplicationFile;
use super::progress::Progress;
use super::schedule::{LONG_LOG_ROWS, LogRange, PlanState};
use super::stability::Stability;
use super::{batch, owner};
use crate::common::identity::Hold;
use crate::external::admin::read_only::Unattended;
use crate::external::admin::report;
use crate::external::changes::Changes;
use crate::external::emit::report::EmitBacklog;
use crate::external::emit::scan;
use crate::external::log::install::Schema;
use crate::external::log::{self, Continuity, Position};
use crate::external::store::State;
use outboxd_store::sqlite::disk_space::DiskSpace;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::guest::{Attempt, SchemaId, Snapshot};
use outboxd_store::sqlite::journal::Journal;

/// The size of the log's rows after `first` and up to `position`. Each batch adds its own size, so the log has to be
/// measured only after a start or a prune.
#[derive(Clone, Copy, Debug)]
struct ReadBytes {
    first: i64,
    position: Position,
    bytes: usize,
}

/// What one snapshot has shown.
pub(super) struct View {
    pub(super) schema: Arc<Schema>,
    pub(super) schema_id: SchemaId,
    continuity: Continuity,
    read_bytes: Option<ReadBytes>,
    /// The next batch, if the log or the emit table has unread rows.
    pub(super) changes: Option<Changes>,
    pub(super) has_unread_emitted: bool,
    /// Zero if the next batch reads the emit table to its end.
    pub(super) emit_backlog: EmitBacklog,
    /// The application has changed or deleted a row of the emit table that has no event.
    pub(super) has_correction: bool,
    pub(super) has_pending_outbox: bool,
    pub(super) unattended: Unattended,
    /// This field and the next three are copied from the [`Snapshot`].
    pub(super) journal: Journal,
    pub(super) commits: u32,
    pub(super) is_writing: bool,
    pub(super) is_shared: bool,
}

impl View {
    /// Fails if a later snapshot of the step shows another schema, or the start of a restore.
    pub(super) fn require_same_file(&self, snapshot: &Snapshot<'_>, may_be_overwritten: bool) -> Result<()> {
        if snapshot.schema != self.schema_id || snapshot.is_overwritten && !may_be_overwritten {
            return Err(StoreError::Conflict("the file has changed since the step began".into()));
        }
        Ok(())
    }

    /// Returns the extent of the log. Returns `None` if the log has a gap, or if the file has no table yet.
    pub(super) fn log(&self, context: Context<'_>) -> Option<LogRange> {
        let Continuity::Intact { first, last, .. } = self.continuity else { return None };
        let position = context.state.cursor.position?.seq;
        let read_bytes = self.read_bytes.map_or(0, |known| known.bytes);
        // The space is unlimited if the file system does not report it.
        let disk = DiskSpace::of(&context.settings.application).filter(|disk| disk.total > 0);
        Some(LogRange { first, position, last, read_bytes, free_bytes: disk.map_or(u64::MAX, |disk| disk.free) })
    }

    /// Returns whether the triggers and the log need a repair, and for what reason.
    pub(super) fn plan_state(&self, Context { settings, state, .. }: Context<'_>) -> PlanState {
        let Self { schema, continuity, .. } = self;
        // A blank file gets its log with its first table.
        let has_usable_log = matches!(continuity, Continuity::Intact { .. }) || schema.is_blank();
        let has_triggers = !settings.read_only;
        if has_triggers && !schema.triggers_on_log().is_empty() {
            PlanState::Blocking
        } else if (has_usable_log || !has_triggers) && state.cursor.schema == Some(schema.fingerprint) {
            let is_applied = state.is_planned_for(&settings.declarations)
                && continuity.marker().is_none_or(|marker| !owner::has_moved(settings, marker));
            if is_applied { PlanState::Current } else { PlanState::Redeclared }
        } else if state.survey.is_none() {
            // Nothing has been planned yet. The first capture of an existing file begins at once, so that an early
            // change is not mistaken for a row that existed before the capture.
            PlanState::Redeclared
        } else if has_triggers && *continuity == Continuity::Missing && !schema.log_triggers().is_empty() {
            PlanState::Blocking
        } else {
            PlanState::Outdated
        }
    }
}

/// What the reader has learned from the snapshots that were kept. A job that runs on a snapshot may read the history
/// but not change it, because the snapshot may be discarded (L9).
#[derive(Debug, Default)]
pub(super) struct History {
    schema: Option<(SchemaId, Arc<Schema>)>,
    read_bytes: Option<ReadBytes>,
    pub(super) stability: Stability,
    pub(super) corrections: Corrections,
    /// This reader has seen the log intact, and belonging to this outbox.
    pub(super) has_owned_log: bool,
}

#[derive(Debug, Default)]
pub(super) struct Observer {
    pub(super) history: History,
    pub(super) progress: Progress,
}

impl Observer {
    pub(super) fn observe(&mut self, file: &mut ApplicationFile, context: Context<'_>) -> Result<Attempt<View>> {
        let Self { history, progress } = self;
        let needs_lock = !context.settings.read_only && progress.needs_lock(context.now);
        let limit = progress.limit(context.settings.batch_rows, needs_lock);
        let may_measure = needs_lock || progress.allows_long_work();
        let read = |snapshot: &Snapshot<'_>| history.read(snapshot, context, limit, may_measure);
        let (view, corrections) = match file.read(context, progress, needs_lock, read)? {
            Attempt::Kept(kept) => kept,
            Attempt::Failed(obstacle) => return Ok(Attempt::Failed(obstacle)),
        };
        history.record(&view, corrections, context.now);
        match (&view.changes, &view.continuity) {
            (Some(changes), Continuity::Intact { last, .. }) if !changes.is_complete => {
                progress.record_partial_read(Some(last.abs_diff(changes.position.seq)), context.now);
            }
            _ => progress.record_caught_up(),
        }
        Ok(Attempt::Kept(view))
    }
}

impl History {
    fn read(
        &self,
        snapshot: &Snapshot<'_>,
        context: Context<'_>,
        limit: usize,
        may_measure: bool,
    ) -> Result<(View, Corrections)> {
        let cursor = context.state.cursor;
        let reads_log = context.reads_log();
        let continuity = if reads_log { log::continuity(snapshot, cursor.position)? } else { Continuity::Missing };
        if let Some(marker) = continuity.marker() {
            owner::check(context, marker, self.has_owned_log)?;
        }
        let schema = match &self.schema {
            Some((id, known)) if *id == snapshot.schema => known.clone(),
            _ => Arc::new(Schema::read(snapshot)?),
        };
        let mut corrections = self.corrections.clone();
        let has_correction =
            reads_log && corrections.check(context.own, snapshot, &schema.emit_table, cursor.emit_mark, context.now)?;
        let has_unread_emitted = reads_log && scan::is_due(snapshot, &schema.emit_table, cursor.emit_mark)?;
        let mut read_bytes = None;
        let mut changes = None;
        if let (&Continuity::Intact { first, last, .. }, Some(position)) = (&continuity, cursor.position) {
            read_bytes = self.measure_log(snapshot, first, position, may_measure)?;
            if position.seq < last || has_unread_emitted {
                changes = Some(batch::read_changes(snapshot, context, &schema, limit)?);
            }
        }
        let mut emit_backlog = EmitBacklog::default();
        if has_unread_emitted && changes.as_ref().is_none_or(|changes| !changes.is_complete) {
            emit_backlog = EmitBacklog::of_table(context.own, snapshot, &schema.emit_table)?;
        }
        let view = View {
            emit_backlog,
            has_pending_outbox: schema.has_outbox() && report::has_pending_events(snapshot),
            unattended: Unattended::read(snapshot, &schema, &context.state.file)?,
            schema,
            schema_id: snapshot.schema,
            continuity,
            read_bytes,
            changes,
            has_unread_emitted,
            has_correction,
            journal: snapshot.journal,
            commits: snapshot.commits,
            is_writing: snapshot.is_writing,
            is_shared: snapshot.is_shared,
        };
        Ok((view, corrections))
    }

    /// Returns the size of the log rows that have been read. Unless the snapshot `may_measure` the log, the count
    /// starts from zero at `position`, which delays the next prune by at most one interval.
    fn measure_log(
        &self,
        snapshot: &Connection,
        first: i64,
        position: Position,
        may_measure: bool,
    ) -> Result<Option<ReadBytes>> {
        let bytes = match self.read_bytes {
            Some(known) if known.first == first && known.position == position => known.bytes,
            // A log with this many rows is pruned whatever its size. Measuring it after each of those prunes would read
            // the same rows several times.
            _ if position.seq - first >= LONG_LOG_ROWS => return Ok(None),
            _ if may_measure => log::measure(snapshot, first, position.seq)?.bytes,
            _ => 0,
        };
        Ok(Some(ReadBytes { first, position, bytes }))
    }

    fn record(&mut self, view: &View, corrections: Corrections, now: Instant) {
        self.schema = Some((view.schema_id, view.schema.clone()));
        self.read_bytes = view.read_bytes;
        self.stability.observe(&view.schema, now);
        self.has_owned_log |= matches!(view.continuity, Continuity::Intact { .. });
        self.corrections = corrections;
        // The write that was announced may not have been committed when the snapshot was taken, so check again.
        if view.is_writing {
            self.corrections.record_write();
        }
    }

    /// Adds a batch to the size of the rows that have been read. If the batch fails to commit, the stored position
    /// differs from the position recorded here, and the log is measured again.
    pub(super) fn record_batch(&mut self, changes: &Changes) {
        if let Some(known) = &mut self.read_bytes {
            known.position = changes.position;
            known.bytes += changes.bytes;
        }
    }

    /// Returns the earliest time at which a table that is held, because it looks temporary, is due to be captured.
    pub(super) fn release_at(&self, state: &State) -> Option<Instant> {
        let held = state.survey.iter().flat_map(|survey| &survey.held);
        let quiet_at = if held.clone().any(|(_, hold)| hold.is_brief()) { self.stability.quiet_at() } else { None };
        let temporary = held.filter(|(_, hold)| matches!(hold, Hold::Temporary { .. }));
        temporary.filter_map(|(table, _)| self.stability.permanent_at(table)).chain(quiet_at).min()
    }
}
