//! Begins the rounds of verification, and reads the chunks of comparisons.
//!
//! A chunk has a snapshot of its own, so that the log is still read while the chunk's snapshots are discarded.

use std::sync::Arc;
use std::time::Instant;

use super::batch::{self, Batch};
use super::context::{Context, Outbox};
use super::file::ApplicationFile;
use super::observe::View;
use super::pace::Pace;
use super::progress::Progress;
use super::rounds::Rounds;
use crate::capture::external::changes::Changes;
use crate::capture::external::compare::{Chunk, ChunkSize, Scanner};
use crate::capture::external::comparison::Priority;
use crate::capture::external::install::Schema;
use crate::capture::external::job::Work;
use crate::capture::external::log::{self, Continuity};
use crate::sqlite::error::{Result, StoreError};
use crate::sqlite::guest::{Attempt, Snapshot};

/// A comparison that can go on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Runnable {
    capture: i64,
    pub(super) priority: Priority,
}

#[derive(Debug, Default)]
pub(super) struct Comparer {
    pub(super) rounds: Rounds,
    pub(super) pace: Pace,
    pub(super) progress: Progress,
    scanner: Option<TableScanner>,
}

/// The queries of the table that is being compared.
#[derive(Clone, Debug)]
struct TableScanner {
    /// The capture, and the revision of the plan, for which they were made.
    key: (i64, i64),
    queries: Arc<Scanner>,
}

impl Comparer {
    /// Returns the next comparison that can go on. Without one, the round is over.
    pub(super) fn next(&mut self, Context { state, now, .. }: Context<'_>, schema: &Schema) -> Option<Runnable> {
        for (capture, comparison) in &state.comparisons {
            let is_current = state.records.get(capture).is_some_and(|record| record.is_current(schema));
            if is_current && comparison.failure.is_none() {
                return Some(Runnable { capture: *capture, priority: comparison.priority });
            }
        }
        self.rounds.finish(now);
        self.progress.reset();
        None
    }

    pub(super) fn begin_round(
        &mut self,
        file: &ApplicationFile,
        context: Context<'_>,
        outbox: &mut Outbox<'_>,
    ) -> Result<()> {
        let now = context.now;
        let captures = verified_captures(context).collect();
        let changed_at = file.changed_at(now);
        let stamp = if Rounds::can_notice_writes(changed_at, now) { file.stamp } else { None };
        outbox.commit(Work::Verify(captures, stamp))?;
        self.rounds.begin(changed_at, now);
        if context.settings.read_only {
            // These tables have no events meanwhile, so the attempts must not space out.
            self.rounds.record_finding();
        }
        Ok(())
    }

    /// Returns when the next round of verification is due, if one is.
    pub(super) fn verify_at(&self, context: Context<'_>) -> Option<Instant> {
        let is_needless = context.settings.read_only && verified_captures(context).next().is_none();
        if context.settings.verify && !is_needless { self.rounds.due_at() } else { None }
    }

    /// Reads the rest of the log and the next chunk in one snapshot (L5). Returns `None` if that was discarded.
    pub(super) fn read_batch(
        &mut self,
        file: &mut ApplicationFile,
        context: Context<'_>,
        view: &View,
        Runnable { capture, priority }: Runnable,
    ) -> Result<Option<Batch>> {
        let Context { settings, state, now, .. } = context;
        let needs_lock = !settings.read_only && self.progress.needs_lock(now);
        let size = ChunkSize {
            rows: self.progress.limit(settings.chunk_rows, needs_lock),
            may_count: self.progress.has_time(),
        };
        let may_be_overwritten = file.restore_ends_at(now).is_some();
        let read = |snapshot: &Snapshot<'_>| {
            let is_intact = matches!(log::continuity(snapshot, state.cursor.position)?, Continuity::Intact { .. });
            if context.reads_log() && !is_intact {
                return Err(StoreError::Conflict("the log has changed since the step began".into()));
            }
            view.require_same_file(snapshot, may_be_overwritten)?;
            let changes = batch::read_changes(snapshot, context, &view.schema, settings.batch_rows)?;
            if !batch::allows_chunk(&changes) {
                return Ok((changes, None));
            }
            match read_chunk(snapshot, context, self.scanner.as_ref(), capture, &changes, size) {
                Err(error) if !concerns_one_table(&error) => Err(error),
                chunk => Ok((changes, Some(chunk))),
            }
        };
        self.pace.record_chunk(now);
        let Attempt::Kept((changes, chunk)) = file.read(context, &mut self.progress, needs_lock, read)? else {
            return Ok(None);
        };
        match priority {
            Priority::Urgent => self.progress.record_part(None, now),
            Priority::Background => self.progress.record_caught_up(),
        }
        let chunk = match chunk {
            None => None,
            Some(Ok((chunk, scanner))) => {
                self.scanner = Some(scanner);
                Some((capture, Ok(chunk)))
            }
            Some(Err(error)) => Some((capture, Err(error))),
        };
        Ok(Some(Batch { changes, chunk }))
    }
}

/// A read-only capture [compares](super::scan) its tables anyway, so it only retries those that were set aside.
fn verified_captures(Context { settings, state, .. }: Context<'_>) -> impl Iterator<Item = i64> {
    let is_set_aside = |capture| state.comparison(capture).is_some_and(|comparison| comparison.failure.is_some());
    let captured = state.records.iter().filter(|(_, record)| record.definition.is_some());
    captured.map(|(id, _)| *id).filter(move |id| !settings.read_only || is_set_aside(*id))
}

fn read_chunk(
    snapshot: &Snapshot<'_>,
    Context { own, state, .. }: Context<'_>,
    known: Option<&TableScanner>,
    capture: i64,
    changes: &Changes,
    size: ChunkSize,
) -> Result<(Chunk, TableScanner)> {
    let key = (capture, state.cursor.planned);
    let scanner = match known {
        Some(known) if known.key == key => known.clone(),
        _ => TableScanner { key, queries: Arc::new(Scanner::of(snapshot, &state.records[&capture])?) },
    };
    let comparison =
        state.comparison(capture).ok_or_else(|| StoreError::Conflict("the comparison has ended".into()))?;
    let chunk = scanner.queries.read(snapshot, own, state, (capture, comparison), changes, size)?;
    Ok((chunk, scanner))
}

/// Returns whether the other tables and the log may be readable despite this error of a comparison.
pub(super) fn concerns_one_table(error: &StoreError) -> bool {
    matches!(error, StoreError::Refused(_) | StoreError::Sqlite(_) | StoreError::Corrupt(_))
}
