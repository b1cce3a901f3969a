//! The rounds of a read-only capture, each of which compares all tables.
//!
//! Rounds follow each other closely, and most tables have not changed. A round therefore keeps its position in memory,
//! and commits only what differs. A new reader begins with a new round.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::chunk_source::ChunkSource;
use super::comparer::concerns_one_table;
use super::context::{Context, Outbox};
use super::file::ApplicationFile;
use super::lanes::{Lane, Lanes};
use super::observe::View;
use super::progress::Progress;
use super::scan_timer::ScanTimer;
use super::{Next, batch};
use crate::capture::external::changes::Changes;
use crate::capture::external::changes::compare::{Chunk, ChunkEnd, ChunkSize};
use crate::capture::external::store::comparison::{Comparison, Pass, Purpose};
use crate::capture::external::store::{self, Record};
use crate::capture::external::write::job::Work;
use crate::sqlite::error::{Result, StoreError};
use crate::sqlite::guest::{Attempt, Snapshot};

/// Beginning a table takes about as long as comparing this many rows.
const ROWS_PER_TABLE: usize = 50;

/// While the application stays connected in WAL mode, its commits do not disturb a snapshot. Chunks are then this many
/// times as long, so that more findings share one sync and one transaction.
const WAL_CHUNK_FACTOR: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Scan {
    pub(super) timer: ScanTimer,
    progress: Progress,
    /// Each snapshot advances clones of `lanes` and `round`, which replace them once its findings are committed (L9).
    lanes: Lanes<TablePosition>,
    round: Round,
    /// [`View::commits`] of the last snapshot.
    commits: Option<u32>,
}

/// What the lanes of a round have in common.
#[derive(Clone, Debug, Default)]
struct Round {
    /// The captures that are done, each with the number of its rows that have no id of their own.
    finished: BTreeMap<i64, u64>,
    /// The statements for each capture, by its id. They are reused in later rounds.
    scanners: HashMap<i64, (TableVersion, Arc<ChunkSource>)>,
}

/// Identifies the version of a table for which its statements and a position in the table are valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TableVersion {
    layout: i64,
    definition: Option<i64>,
    /// For a query, the revision of the captures. The layout is not enough, because a query's SQL can change while its
    /// layout stays the same.
    captures_revision: Option<i64>,
}

#[derive(Clone, Debug)]
struct TablePosition {
    version: TableVersion,
    comparison: Comparison,
    /// The number of rows read so far that have a hash of their own.
    hashed_rows: u64,
}

impl Scan {
    /// Requests another round if the snapshot shows a new commit. Watching for writes is not enough: in WAL mode, a
    /// commit becomes visible only after its last write, and a round may have begun in between.
    pub(super) fn observe(&mut self, view: &View, context: Context<'_>) {
        if self.commits.replace(view.commits) != Some(view.commits) {
            self.timer.record_write(context.now);
        }
    }

    /// Compares the next rows, and writes the events of those that differ.
    pub(super) fn advance(
        &mut self,
        file: &mut ApplicationFile,
        view: &View,
        context: Context<'_>,
        outbox: &mut Outbox<'_>,
    ) -> Result<Next> {
        let now = context.now;
        let writes = self.timer.writes;
        if self.lanes.is_finished() {
            let is_query = |id: &i64| context.state.records.get(id).is_some_and(|record| record.query.is_some());
            let (queries, tables) = store::largest_first(context.own)?.into_iter().partition(is_query);
            self.lanes = Lanes::new(tables, queries, writes);
            self.timer.begin(file.can_notice_writes(now), now);
        }
        self.timer.record_work(now);
        let factor = if view.is_shared { WAL_CHUNK_FACTOR } else { 1 };
        let limit = self.progress.limit(factor * context.settings.chunk_rows, false);
        let may_be_overwritten = file.restore_ends_at(now).is_some();
        let read = |snapshot: &Snapshot<'_>| {
            view.require_same_file(snapshot, may_be_overwritten)?;
            let mut round = self.round.clone();
            let mut lanes = self.lanes.clone();
            let finding = match lanes.next(writes) {
                Some(lane) => round.read(lane, snapshot, view, context, limit)?,
                None => None,
            };
            Ok((lanes, round, finding))
        };
        let Attempt::Kept((lanes, mut round, finding)) = file.read(context, &mut self.progress, false, read)? else {
            return Ok(Next::After(self.progress.retry_after(now)));
        };
        self.progress.record_caught_up();
        if let Some((capture, chunk)) = finding {
            commit(capture, chunk, file, context, outbox)?;
        }
        if lanes.is_finished() {
            let mut finished = Vec::from_iter(std::mem::take(&mut round.finished));
            finished.retain(|(capture, _)| context.state.records.contains_key(capture));
            outbox.commit(Work::EndRound(finished, context.clock))?;
            self.timer.finish(now);
        }
        self.lanes = lanes;
        self.round = round;
        Ok(Next::Now)
    }
}

/// Writes the events of a chunk, or sets its table aside.
fn commit(
    capture: i64,
    chunk: Result<Chunk>,
    file: &mut ApplicationFile,
    context: Context<'_>,
    outbox: &mut Outbox<'_>,
) -> Result<()> {
    let chunk = match chunk {
        Ok(chunk) => chunk,
        Err(error) => return batch::set_aside(outbox, capture, error),
    };
    if context.settings.barrier {
        file.reader.sync()?;
    }
    match outbox.commit(Work::Differences(chunk, context.clock)) {
        Err(error @ StoreError::Constraint(_)) => batch::set_aside(outbox, capture, error),
        committed => committed,
    }
}

impl Round {
    /// Reads about `limit` rows. Stops at the first chunk that differs or fails, and returns that chunk or its error
    /// with the id of the capture.
    fn read(
        &mut self,
        lane: &mut Lane<TablePosition>,
        snapshot: &Snapshot<'_>,
        view: &View,
        context: Context<'_>,
        mut limit: usize,
    ) -> Result<Option<(i64, Result<Chunk>)>> {
        let state = context.state;
        while limit > 0
            && let Some(capture) = lane.current()
        {
            let record = state.records.get(&capture).filter(|record| context.can_compare(record, &view.schema));
            // Skip a table that needs a new plan or has a stored comparison. Another round follows when either is done.
            let (Some(record), None) = (record, state.comparison(capture)) else {
                lane.finish_current();
                continue;
            };
            match self.read_chunk(lane, snapshot, context, capture, record, limit) {
                // A document reads many rows, so its chunk may have used the whole limit.
                Ok(chunk) if chunk.is_empty() && record.query.is_some() => break,
                Ok(chunk) if chunk.is_empty() => limit = limit.saturating_sub(chunk.examined + ROWS_PER_TABLE),
                Err(error) if !concerns_one_table(&error) => return Err(error),
                finding => return Ok(Some((capture, finding))),
            }
        }
        Ok(None)
    }

    fn read_chunk(
        &mut self,
        lane: &mut Lane<TablePosition>,
        snapshot: &Snapshot<'_>,
        context: Context<'_>,
        capture: i64,
        record: &Record,
        rows: usize,
    ) -> Result<Chunk> {
        let captures_revision = record.query.is_some().then_some(context.state.cursor.captures_revision);
        let version = TableVersion { layout: record.layout, definition: record.definition, captures_revision };
        let mut position = match lane.position.take() {
            Some(position) if position.version == version => position,
            _ => TablePosition { version, comparison: Comparison::begin(Purpose::Verification, None), hashed_rows: 0 },
        };
        if self.scanners.get(&capture).is_none_or(|(known, _)| *known != version) {
            self.scanners.insert(capture, (version, Arc::new(ChunkSource::of(snapshot, record)?)));
        }
        let (_, scanner) = &self.scanners[&capture];
        let size = ChunkSize { rows, rows_of_table_scan: context.settings.chunk_rows, may_count: false };
        let chunk = scanner.read(snapshot, context, (capture, &position.comparison), &Changes::default(), size)?;
        match position.next_pass(&chunk, store::known_rows(context.own, capture)?.unsigned_abs()) {
            Some(pass) => {
                position.comparison.pass = pass;
                lane.position = Some(position);
            }
            None => {
                lane.finish_current();
                self.finished.insert(capture, position.comparison.findings.without_key);
            }
        }
        Ok(chunk)
    }
}

impl TablePosition {
    /// Counts the rows of a chunk, and returns where the comparison continues, or `None` if it is finished.
    /// `stored_hashes` is the number of hashes that the table had before this chunk.
    fn next_pass(&mut self, chunk: &Chunk, stored_hashes: u64) -> Option<Pass> {
        if let Pass::Table(_) = self.comparison.pass {
            self.hashed_rows += chunk.examined as u64 - chunk.shadowed;
            self.comparison.findings.without_key += chunk.shadowed;
        }
        match &chunk.end {
            ChunkEnd::Next(pass) => Some(pass.clone()),
            ChunkEnd::Table { without_key, .. } => {
                self.comparison.findings.without_key += without_key.unsigned_abs();
                let has_no_deletion = self.hashed_rows == stored_hashes + chunk.unknown;
                if has_no_deletion { None } else { Some(Pass::Hashes(Vec::new())) }
            }
            ChunkEnd::Finished => None,
        }
    }
}
