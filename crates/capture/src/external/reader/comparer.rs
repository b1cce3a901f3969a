//! Begins the rounds of verification, reads the chunks of comparisons, and evaluates stale documents.
//!
//! A chunk is read in a second snapshot of the step. If that snapshot is discarded, the changes from the first snapshot
//! are still committed, so a comparison cannot hold up the log.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use super::batch::{self, Batch};
use super::chunk_source::ChunkSource;
use super::context::{Context, Outbox};
use super::file::ApplicationFile;
use super::observe::View;
use super::pace::Pace;
use super::progress::Progress;
use super::rounds::Rounds;
use crate::external::changes::Changes;
use crate::external::changes::compare::{Chunk, ChunkSize};
use crate::external::changes::documents::DocumentReader;
use crate::external::log::install::Schema;
use crate::external::log::{self, Continuity};
use crate::external::store::comparison::{Comparison, Priority};
use crate::external::store::read_sets;
use crate::external::write::job::Work;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::guest::{Attempt, Snapshot};

/// The work that can run next: a comparison, the evaluation of stale documents, or both.
#[derive(Clone, Copy, Debug)]
pub(super) struct Runnable {
    /// The id of the capture to compare, or `None` if only stale documents are evaluated.
    compared: Option<i64>,
    pub(super) priority: Priority,
}

#[derive(Debug, Default)]
pub(super) struct Comparer {
    pub(super) rounds: Rounds,
    pub(super) pace: Pace,
    pub(super) progress: Progress,
    sources: SourceCache,
    /// The number of chunks so far, which decides whose turn it is.
    turn: usize,
}

/// A cache of the statements for all queries, and for the one table that is being compared. Each snapshot works on a
/// clone of the cache, which replaces the cache only if the snapshot is kept (L9).
#[derive(Clone, Debug, Default)]
struct SourceCache {
    /// The revision of the captures for which the statements were made.
    captures_revision: i64,
    by_capture: HashMap<i64, Arc<ChunkSource>>,
}

impl SourceCache {
    fn get(
        &mut self,
        snapshot: &Snapshot<'_>,
        Context { state, .. }: Context<'_>,
        capture: i64,
    ) -> Result<&ChunkSource> {
        if self.captures_revision != state.cursor.captures_revision {
            *self = Self { captures_revision: state.cursor.captures_revision, by_capture: HashMap::new() };
        }
        if !self.by_capture.contains_key(&capture) {
            self.by_capture.retain(|_, source| matches!(**source, ChunkSource::Query(_)));
            self.by_capture.insert(capture, Arc::new(ChunkSource::of(snapshot, &state.records[&capture])?));
        }
        Ok(&self.by_capture[&capture])
    }

    /// Evaluates the stale documents and adds them to `changes`. Then returns the next chunk of the capture `compared`.
    /// If a query fails, returns the id and the error of that query instead.
    fn read(
        &mut self,
        snapshot: &Snapshot<'_>,
        context: Context<'_>,
        schema: &Schema,
        changes: &mut Changes,
        compared: Option<i64>,
        size: ChunkSize,
    ) -> Result<Option<(i64, Result<Chunk>)>> {
        let stale = stale_queries(context, schema, Some(changes))?;
        for &capture in &stale {
            if let Err(error) = self.read_stale(snapshot, context, capture, changes, size) {
                return Ok(Some((capture, Err(error))));
            }
        }
        let Some(capture) = compared else { return Ok(None) };
        let Some(comparison) = context.state.comparison(capture) else { return Ok(None) };
        // A verification would report a stale document as a change that was not logged.
        if comparison.priority == Priority::Background && stale.contains(&capture) {
            return Ok(None);
        }
        let source = self.get(snapshot, context, capture);
        let chunk = source.and_then(|source| source.read(snapshot, context, (capture, comparison), changes, size));
        Ok(Some((capture, chunk)))
    }

    fn read_stale(
        &mut self,
        snapshot: &Snapshot<'_>,
        context: Context<'_>,
        capture: i64,
        changes: &mut Changes,
        size: ChunkSize,
    ) -> Result<()> {
        let ChunkSource::Query(evaluator) = self.get(snapshot, context, capture)? else { return Ok(()) };
        let reader = DocumentReader::new(evaluator, snapshot, context.own, context.state, capture, size.rows)?;
        let stale = changes.stale.iter_mut().find(|stale| stale.capture == capture);
        changes.documents.push(reader.read_stale(stale)?);
        Ok(())
    }
}

/// Returns the queries that have stale documents and can be evaluated.
fn stale_queries(context: Context<'_>, schema: &Schema, changes: Option<&Changes>) -> Result<Vec<i64>> {
    let mut stale = Vec::new();
    for (capture, record, _) in context.state.queries() {
        let is_set_aside = context.state.comparison(capture).is_some_and(|comparison| comparison.failure.is_some());
        if is_set_aside || !context.can_compare(record, schema) {
            continue;
        }
        let mut pending = changes.iter().flat_map(|changes| &changes.stale);
        let has_stale = pending.any(|stale| stale.capture == capture && stale.has_stale_documents());
        if has_stale || read_sets::has_backlog(context.own, capture)? {
            stale.push(capture);
        }
    }
    Ok(stale)
}

impl Comparer {
    /// Returns the work that can run next. If no comparison can run, this also ends the current round.
    pub(super) fn next(&mut self, context: Context<'_>, view: &View) -> Result<Option<Runnable>> {
        let mut runnable = self.next_comparison(context, view);
        if runnable.is_none() {
            self.rounds.finish(context.now);
        }
        let is_urgent = runnable.is_some_and(|runnable| runnable.priority == Priority::Urgent);
        if !is_urgent && !stale_queries(context, &view.schema, view.changes.as_ref())?.is_empty() {
            runnable = Some(Runnable { compared: None, priority: Priority::Urgent });
        }
        if runnable.is_none() {
            self.progress.reset();
        }
        Ok(runnable)
    }

    /// Chooses among the comparisons with the highest priority. Tables are compared one after another, and take turns
    /// with each query, whose cost has no relation to its number of documents.
    fn next_comparison(&self, context: Context<'_>, view: &View) -> Option<Runnable> {
        let state = context.state;
        let mut candidates = Vec::<Runnable>::new();
        let mut has_table = false;
        for (capture, Comparison { priority, .. }) in state.active_comparisons() {
            let record = &state.records[capture];
            let is_table = record.query.is_none();
            let must_wait =
                is_table && has_table || candidates.first().is_some_and(|first| first.priority != *priority);
            if !must_wait && context.can_compare(record, &view.schema) {
                has_table |= is_table;
                candidates.push(Runnable { compared: Some(*capture), priority: *priority });
            }
        }
        Some(candidates[self.turn.checked_rem(candidates.len())?])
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
            // A read-only capture verifies only the tables that were set aside. Such a table gets no events until a
            // comparison succeeds, so the interval between the attempts must not grow.
            self.rounds.record_finding();
        }
        Ok(())
    }

    /// Returns when the next round of verification is due, or `None` if no round is needed.
    pub(super) fn verify_at(&self, context: Context<'_>) -> Option<Instant> {
        let is_needless = context.settings.read_only && verified_captures(context).next().is_none();
        if context.settings.verify && !is_needless { self.rounds.due_at() } else { None }
    }

    /// Reads the rest of the log and the next chunk in one snapshot (L5). Returns `None` if the snapshot was discarded.
    pub(super) fn read_batch(
        &mut self,
        file: &mut ApplicationFile,
        context: Context<'_>,
        view: &View,
        Runnable { compared, priority }: Runnable,
    ) -> Result<Option<Batch>> {
        let Context { settings, state, now, .. } = context;
        let needs_lock = !settings.read_only && self.progress.needs_lock(now);
        let size = ChunkSize {
            rows: self.progress.limit(settings.chunk_rows, needs_lock),
            rows_of_table_scan: settings.chunk_rows,
            may_count: self.progress.allows_long_work(),
        };
        let may_be_overwritten = file.restore_ends_at(now).is_some();
        let read = |snapshot: &Snapshot<'_>| {
            let is_intact = matches!(log::continuity(snapshot, state.cursor.position)?, Continuity::Intact { .. });
            if context.reads_log() && !is_intact {
                return Err(StoreError::Conflict("the log has changed since the step began".into()));
            }
            view.require_same_file(snapshot, may_be_overwritten)?;
            let mut changes = batch::read_changes(snapshot, context, &view.schema, settings.batch_rows)?;
            let mut sources = self.sources.clone();
            if !batch::allows_chunk(&changes) {
                return Ok((Batch { changes, chunk: None }, sources));
            }
            match sources.read(snapshot, context, &view.schema, &mut changes, compared, size)? {
                Some((_, Err(error))) if !concerns_one_table(&error) => Err(error),
                chunk => Ok((Batch { changes, chunk }, sources)),
            }
        };
        if compared.is_some() {
            self.pace.record_chunk(now);
            self.turn = self.turn.wrapping_add(1);
        }
        let Attempt::Kept((batch, sources)) = file.read(context, &mut self.progress, needs_lock, read)? else {
            return Ok(None);
        };
        match priority {
            Priority::Urgent => self.progress.record_partial_read(None, now),
            Priority::Background => self.progress.record_caught_up(),
        }
        self.sources = sources;
        Ok(Some(batch))
    }
}

/// Returns the ids of the captures that a round verifies. A read-only capture [verifies](super::scan) its tables in
/// another way, so these rounds only retry the tables that were set aside.
fn verified_captures(Context { settings, state, .. }: Context<'_>) -> impl Iterator<Item = i64> {
    let is_set_aside = |capture| state.comparison(capture).is_some_and(|comparison| comparison.failure.is_some());
    let captured = state.records.iter().filter(|(_, record)| record.definition.is_some());
    captured.map(|(id, _)| *id).filter(move |id| !settings.read_only || is_set_aside(*id))
}

/// Returns whether the other tables and the log may be readable despite this error of a comparison.
pub(super) fn concerns_one_table(error: &StoreError) -> bool {
    error.concerns_one_capture() || matches!(error, StoreError::Sqlite(_) | StoreError::Corrupt(_))
}
