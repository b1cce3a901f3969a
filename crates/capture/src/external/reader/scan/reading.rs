//! Performs one task of a capture in a snapshot. That has no effect, because the snapshot may be discarded (L9).

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::bug::Bug;
use super::missing::Stage;
use super::ranges::{Piece, ROWS_PER_PAGE};
use super::timer::Lane;
use super::tracked::{Task, TrackedCapture};
use crate::external::changes::compare::Chunk;
use crate::external::changes::range_source::{Lookup, RangeComparer, RangeSource};
use crate::external::log::BATCH_ROWS;
use crate::external::reader::context::Context;
use crate::external::store::{READ, stored_hashes};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::guest::Snapshot;
use outboxd_store::sqlite::guest::pages::{PageContent, Pages};
use outboxd_store::sqlite::range_order::{Bounds, Place};
use outboxd_store::sqlite::sql_value::OwnedValue;

/// Looking up an id takes about as long as comparing this many rows.
const ROWS_PER_LOOKUP: usize = 4;

/// A range that has been compared, from its start to the end of the last piece.
#[derive(Debug)]
pub(super) struct ComparedRange {
    pub(super) index: usize,
    pub(super) pieces: Vec<Piece>,
    pub(super) has_findings: bool,
}

/// What has become of some ids.
#[derive(Debug, Default)]
pub(super) struct LookupResults {
    /// The ids whose rows exist, by the index of the range that they are in.
    pub(super) found: BTreeMap<usize, Vec<Vec<u8>>>,
    pub(super) settled: Vec<Vec<u8>>,
    pub(super) unconfirmed: Vec<Vec<u8>>,
}

/// The result of each kind of [`Task`].
#[derive(Debug)]
pub(super) enum TaskResult {
    /// The ranges, and the pages that they have read.
    Compared(Vec<ComparedRange>, Vec<PageContent>),
    LookedUp(LookupResults),
    /// The scan continues after this place, unless it has ended.
    Scanned(LookupResults, Option<Place>),
    /// The census continues after this id, unless it has ended.
    Counted(LookupResults, Option<Vec<u8>>),
}

pub(super) struct TaskReader<'a> {
    pub(super) snapshot: &'a Snapshot<'a>,
    pub(super) pages: &'a Pages<'a>,
    pub(super) context: Context<'a>,
    pub(super) id: i64,
    pub(super) capture: &'a TrackedCapture,
    pub(super) source: &'a RangeSource,
    /// The work that the task may still do, in rows.
    pub(super) budget: usize,
}

impl TaskReader<'_> {
    /// Returns the events that the task has found, and the rest of its result.
    pub(super) fn read(&mut self, task: Task, lane: Lane) -> Result<(Chunk, TaskResult)> {
        let Context { own, state, .. } = self.context;
        let capture = self.capture;
        let _own_snapshot = own.unchecked_transaction().step(READ)?;
        let mut chunk = Chunk::of(state, self.id)?;
        let result = match task {
            Task::Compare => return self.compare(lane),
            Task::LookUp => TaskResult::LookedUp(self.look_up(capture.missing.to_look_up(), &mut chunk)?.0),
            Task::Confirm => self.scan_for_missing_ids()?,
            Task::Census => {
                let limit = self.budget.div_ceil(ROWS_PER_LOOKUP);
                let ids = stored_hashes::ids_after(own, self.id, capture.census_cursor(), limit).step(READ)?;
                let (lookups, count) = self.look_up(ids.iter().map(Vec::as_slice), &mut chunk)?;
                let is_finished = count == ids.len() && count < limit;
                TaskResult::Counted(lookups, if is_finished { None } else { ids[..count].last().cloned() })
            }
        };
        Ok((chunk, result))
    }

    fn spend(&mut self, rows: usize) {
        self.budget = self.budget.saturating_sub(rows);
    }

    /// Returns the rows that one statement may read. One that scans the whole table is no faster with fewer rows.
    fn row_limit(&self, wanted: usize) -> usize {
        if self.source.order().scans_table() { self.context.settings.chunk_rows } else { wanted }
    }

    fn compare(&mut self, lane: Lane) -> Result<(Chunk, TaskResult)> {
        let Context { settings, own, state, .. } = self.context;
        let ranges = &self.capture.ranges;
        let mut comparer = self.source.comparer(self.snapshot, own, state, self.id, settings.chunk_rows)?;
        let mut compared = Vec::new();
        for index in ranges.waiting(lane) {
            if self.budget == 0 || comparer.is_full() {
                break;
            }
            let findings = comparer.findings();
            let pieces = self.compare_range(&mut *comparer, ranges.bounds(index))?;
            // A range whose rows are gone is quickly read, but each of its ids then needs memory and a lookup.
            self.spend(ranges.cost(index).saturating_sub(pieces.iter().map(|piece| piece.cost).sum()));
            compared.push(ComparedRange { index, pieces, has_findings: comparer.findings() > findings });
        }
        let pieces = compared.iter().flat_map(|range| &range.pieces);
        let mut numbers = Vec::from_iter(pieces.flat_map(|piece| piece.pages.iter().copied()));
        numbers.sort_unstable();
        numbers.dedup();
        let contents = self.pages.contents(&numbers)?;
        Ok((comparer.into_chunk(), TaskResult::Compared(compared, contents)))
    }

    /// Compares pieces from the start of a range, until the range, the budget or the chunk ends.
    fn compare_range(&mut self, comparer: &mut dyn RangeComparer, bounds: Bounds<'_>) -> Result<Vec<Piece>> {
        let mut pieces = Vec::<Piece>::new();
        loop {
            let after = pieces.last().and_then(|piece| piece.cut.as_deref()).unwrap_or(bounds.after);
            let piece = self.compare_piece(comparer, Bounds { after, ..bounds })?;
            let has_ended = piece.cut.is_none() || self.budget == 0 || comparer.is_full();
            pieces.push(piece);
            if has_ended {
                return Ok(pieces);
            }
        }
    }

    fn compare_piece(&mut self, comparer: &mut dyn RangeComparer, bounds: Bounds<'_>) -> Result<Piece> {
        let limit = self.row_limit(self.capture.ranges.max_cost.min(self.budget));
        if !Bug::Cache.is_injected() {
            self.pages.empty_cache()?;
        }
        let mut meter = Meter::start(self.pages);
        let cut = self.source.read(self.snapshot, bounds, limit, |row| {
            let cost = meter.add(comparer.compare(row)?);
            Ok(if cost >= limit || comparer.is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        let pages = self.pages.finish_recording();
        #[cfg(test)]
        let pages = super::bug::without_overflow(self.snapshot, pages);
        self.spend(meter.rows + ROWS_PER_PAGE * pages.len().max(1));
        Ok(Piece { cut, pages, listing: comparer.end_range(), cost: meter.cost })
    }

    /// Looks up the first of these ids, and adds the deletions to `chunk`. Also returns the number of those ids.
    fn look_up<'i>(
        &mut self,
        ids: impl Iterator<Item = &'i [u8]>,
        chunk: &mut Chunk,
    ) -> Result<(LookupResults, usize)> {
        let Context { own, state, .. } = self.context;
        let mut lookups = LookupResults::default();
        let mut index = 0;
        let mut count = 0;
        for id in ids {
            if self.budget == 0 || chunk.gone.len() >= BATCH_ROWS {
                break;
            }
            let stage = self.capture.missing.stage_of(id);
            let lookup =
                self.source.look_up(self.snapshot, own, state, (id, stage == Some(Stage::Confirmed)), chunk)?;
            #[cfg(test)]
            let lookup = super::bug::deleted_if_moved(lookup, stage, id, chunk);
            match lookup {
                Lookup::Found(place) => {
                    index = self.range_of(&place, index)?;
                    lookups.found.entry(index).or_default().push(id.into());
                }
                Lookup::Settled => lookups.settled.push(id.into()),
                Lookup::Unconfirmed => lookups.unconfirmed.push(id.into()),
            }
            self.spend(ROWS_PER_LOOKUP);
            count += 1;
        }
        Ok((lookups, count))
    }

    /// Continues the scan of the table for the ids whose lookups have proved nothing.
    fn scan_for_missing_ids(&mut self) -> Result<TaskResult> {
        let limit = self.row_limit(self.budget);
        let missing = &self.capture.missing;
        let mut found = Vec::new();
        let mut meter = Meter::start(self.pages);
        let cut = self.source.read_ids(self.snapshot, self.capture.scan_cursor(), limit, |id, row| {
            if let Some(id) = id.filter(|id| missing.stage_of(id) == Some(Stage::Scanning)) {
                found.push((id.to_vec(), self.source.order().place_of(row)));
            }
            if meter.add(1) >= limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        self.spend(meter.cost);
        let mut lookups = LookupResults::default();
        let mut index = 0;
        for (id, place) in found {
            index = self.range_of(&place, index)?;
            lookups.found.entry(index).or_default().push(id);
        }
        Ok(TaskResult::Scanned(lookups, cut))
    }

    /// Returns the index of the range that has this place. The range `likely` is tried first.
    fn range_of(&self, place: &[OwnedValue], likely: usize) -> Result<usize> {
        let ranges = &self.capture.ranges;
        let is_up_to = |index| self.source.order().is_up_to(self.snapshot, place, ranges.bounds(index).last);
        if is_up_to(likely)? && (likely == 0 || !is_up_to(likely - 1)?) {
            return Ok(likely);
        }
        let mut candidates = 0..ranges.len() - 1;
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            if is_up_to(middle)? {
                candidates.end = middle;
            } else {
                candidates.start = middle + 1;
            }
        }
        Ok(candidates.start)
    }
}

/// Measures the work of one statement in rows, and records the statement's pages.
struct Meter<'a> {
    pages: &'a Pages<'a>,
    rows: usize,
    /// The pages that were read up to the end of the first row. A shorter statement would read them too.
    first_pages: Option<usize>,
    cost: usize,
}

impl<'a> Meter<'a> {
    fn start(pages: &'a Pages<'a>) -> Self {
        pages.start_recording();
        Self { pages, rows: 0, first_pages: None, cost: 0 }
    }

    /// Counts rows, and returns the cost so far.
    fn add(&mut self, rows: usize) -> usize {
        let pages = self.pages.recorded_count();
        self.rows += rows;
        self.cost = self.rows + ROWS_PER_PAGE * (pages - *self.first_pages.get_or_insert(pages));
        self.cost
    }
}
