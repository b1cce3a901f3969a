//! Begins the rounds of verification, and reads the chunks of comparisons.
//!
//! A chunk has a snapshot of its own, so that the log is still read while the chunk's snapshots are discarded.

use std::sync::Arc;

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
        Context { state, now, .. }: Context<'_>,
        outbox: &mut Outbox<'_>,
    ) -> Result<()> {
        let captured = state.records.iter().filter(|(_, record)| record.definition.is_some());
        let captures = captured.map(|(id, _)| *id).collect();
        let changed_at = file.changed_at(now);
        let stamp = if Rounds::can_notice_writes(changed_at, now) { file.stamp } else { None };
        outbox.commit(Work::Verify(captures, stamp))?;
        self.rounds.begin(changed_at, now);
        Ok(())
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
        let size =
            ChunkSize { rows: self.progress.limit(settings.chunk_rows, now), may_count: self.progress.has_time() };
        let needs_lock = self.progress.needs_lock(now);
        let may_be_overwritten = file.restore_ends_at(now).is_some();
        let read = |snapshot: &Snapshot<'_>| {
            let is_intact = matches!(log::continuity(snapshot, state.cursor.position)?, Continuity::Intact { .. });
            if !is_intact || snapshot.schema != view.schema_id || snapshot.is_overwritten && !may_be_overwritten {
                return Err(StoreError::Conflict("the file has changed since the step began".into()));
            }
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
    let chunk = scanner.queries.read(snapshot, own, state, capture, changes, size)?;
    Ok((chunk, scanner))
}

/// Returns whether the other tables and the log may be readable despite this error of a comparison.
fn concerns_one_table(error: &StoreError) -> bool {
    matches!(error, StoreError::Refused(_) | StoreError::Sqlite(_) | StoreError::Corrupt(_))
}
