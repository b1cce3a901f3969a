//! What the rounds know about one capture, and which tasks follow from that.
//!
//! Every id that has a hash is in the list of a range or among the missing ids, so that its deletion is noticed. The
//! exception is an id whose row was deleted before the ranges were built. The *census* finds such ids, by looking up
//! the row of every hash.

use std::cmp::Ordering;
use std::sync::Arc;

use rusqlite::Connection;

use super::bug::Bug;
use super::id_file::IdFile;
use super::missing::{MissingIds, Stage};
use super::ranges::Ranges;
use super::reading::{ComparedRange, LookupResults};
use super::timer::{Lane, Since};
use crate::external::changes::range_source::RangeSource;
use crate::external::query::record::QueryRecord;
use crate::external::store::{self, Record, read_sets};
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::range_order::Place;
use outboxd_store::sqlite::sql_value::OwnedValue;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Task {
    /// Compares the ranges that wait for a lane.
    Compare,
    /// Looks up missing ids.
    LookUp,
    /// Scans the table for the missing ids whose lookups have proved nothing.
    Confirm,
    Census,
}

/// A comparison of everything: of all ranges, and then of all hashes.
#[derive(Debug)]
struct FullComparison {
    lane: Lane,
    since: Since,
    /// The last id that the census has looked up. `None` before the census.
    census: Option<Vec<u8>>,
}

#[derive(Debug)]
pub(super) struct TrackedCapture {
    /// The parts of the [`Record`] for which the statements and the ranges are valid.
    layout: i64,
    definition: Option<i64>,
    query: Option<Box<QueryRecord>>,
    pub(super) source: Option<Arc<RangeSource>>,
    /// A stored comparison is changing the hashes, so the ranges cannot be built yet.
    pub(super) is_blocked: bool,
    pub(super) ranges: Ranges,
    pub(super) missing: MissingIds,
    /// How far the scan for missing ids has come.
    scan: Option<Place>,
    full: Option<FullComparison>,
    /// The first full comparison has not ended. It builds the ranges, and finds the rows that were deleted before.
    pub(super) is_starting: bool,
    /// See [`Self::check_count`].
    needs_count: bool,
    /// The number of rows without a key that outboxd's file has been given.
    pub(super) reported_without_key: u64,
}

impl TrackedCapture {
    pub(super) fn new(record: &Record, max_cost: usize, since: Since) -> Self {
        Self {
            layout: record.layout,
            definition: record.definition,
            query: record.query.clone(),
            source: None,
            is_blocked: false,
            ranges: Ranges::new(max_cost, since),
            missing: MissingIds::default(),
            scan: None,
            full: Some(FullComparison { lane: Lane::Background, since, census: None }),
            is_starting: true,
            needs_count: false,
            reported_without_key: 0,
        }
    }

    pub(super) fn is_for(&self, record: &Record) -> bool {
        self.layout == record.layout && self.definition == record.definition && self.query == record.query
    }

    pub(super) fn has_full_comparison(&self) -> bool {
        self.full.is_some() && !self.is_blocked
    }

    /// Returns whether all known changes have had their events.
    pub(super) fn is_settled(&self) -> bool {
        !self.ranges.has_stale() && self.missing.is_empty()
    }

    /// Returns the tasks that can run in a lane, each with the time since which it has been waiting.
    pub(super) fn tasks(&self, lane: Lane) -> impl Iterator<Item = (Task, Since)> {
        let summary = &self.ranges.summary;
        let full = self.full.as_ref();
        let (ranges, missing) = match lane {
            Lane::Urgent => {
                let lookup = self.missing.oldest([Stage::New, Stage::Confirmed]);
                (summary.stale.urgent, lookup.map(|since| (Task::LookUp, since)))
            }
            Lane::Background => {
                let scan = self.missing.oldest([Stage::Unconfirmed, Stage::Scanning]);
                (summary.stale.background, scan.map(|since| (Task::Confirm, since)))
            }
            Lane::Verification => (full.filter(|_| summary.has_unverified).map(|full| full.since), None),
        };
        let has_read_all = self.ranges.is_built && !summary.has_unverified;
        let census = full.filter(|full| full.lane == lane && has_read_all).map(|full| (Task::Census, full.since));
        let compare = ranges.map(|since| (Task::Compare, since));
        let tasks = if self.missing.is_full() { [None, missing, None] } else { [compare, missing, census] };
        tasks.into_iter().flatten()
    }

    /// Returns false, and does nothing, if a full comparison is running.
    pub(super) fn begin_verification(&mut self, since: Since) -> bool {
        if self.full.is_some() {
            return false;
        }
        self.ranges.begin_verification();
        self.full = Some(FullComparison { lane: Lane::Verification, since, census: None });
        true
    }

    pub(super) fn scan_cursor(&self) -> &[OwnedValue] {
        self.scan.as_deref().unwrap_or_default()
    }

    pub(super) fn census_cursor(&self) -> &[u8] {
        self.full.as_ref().and_then(|full| full.census.as_deref()).unwrap_or_default()
    }

    /// Begins a scan for the ids that wait for one, unless a scan is running.
    pub(super) fn prepare_scan(&mut self) {
        if self.missing.oldest([Stage::Scanning; 2]).is_none() {
            self.scan = None;
            self.missing.advance(Stage::Unconfirmed, Stage::Scanning);
        }
    }

    pub(super) fn record_scan(&mut self, cut: Option<Place>) {
        if cut.is_none() {
            self.missing.advance(Stage::Scanning, Stage::Confirmed);
        }
        self.scan = cut;
    }

    /// Returns whether the census has to go on. It need not if the ranges have as many ids as there are hashes.
    pub(super) fn prepare_census(&mut self, own: &Connection, id: i64, is_sweeping: bool, now: Since) -> Result<bool> {
        let is_settled = self.is_settled();
        let Some(full) = &mut self.full else { return Ok(false) };
        if full.census.is_none() && self.query.is_some() {
            // The fault of a key that is gone has no hash, so it is looked up separately.
            for key in read_sets::faulty_documents(own, id)? {
                self.missing.add(&key.id(), now);
            }
        }
        full.census.get_or_insert_default();
        let is_needless = is_settled && self.ranges.summary.hashed == store::known_rows(own, id)?.unsigned_abs();
        self.needs_count |= is_needless && is_sweeping;
        Ok(!is_needless)
    }

    /// Records that the census continues after this id, or that the full comparison has ended.
    pub(super) fn record_census(&mut self, last: Option<Vec<u8>>) {
        match (&mut self.full, last) {
            (Some(full), Some(last)) => full.census = Some(last),
            _ => {
                self.full = None;
                self.is_starting = false;
            }
        }
    }

    /// Stores the ranges that a lane has compared, and returns the indexes of those that have lost an id.
    pub(super) fn record_ranges(
        &mut self,
        lane: Lane,
        mut compared: Vec<ComparedRange>,
        now: Since,
        ids: &mut IdFile,
    ) -> Result<Vec<usize>> {
        let last_read = compared.last().map_or(0, |range| range.index);
        let mut cursor = last_read + 1;
        let mut shrunk = Vec::new();
        // A replacement shifts the indexes after it.
        compared.sort_by_key(|range| std::cmp::Reverse(range.index));
        for ComparedRange { index, pieces, .. } in &compared {
            let since = self.ranges.stale_since(*index).unwrap_or(now);
            let (left, growth) = self.ranges.replace(*index, pieces, ids)?;
            left.iter().for_each(|id| self.missing.add(id, since));
            shrunk.extend((!left.0.is_empty()).then_some(*index));
            if *index <= last_read {
                cursor += growth;
            }
        }
        self.ranges.set_cursor(lane, cursor);
        if !self.missing.is_empty() {
            let pieces = compared.iter().flat_map(|range| &range.pieces);
            pieces.flat_map(|piece| piece.listing.ids.iter()).for_each(|id| self.missing.remove(id));
        }
        Ok(shrunk)
    }

    /// Passes the id of each row that was found to the row's range, because the row may be deleted before that range is
    /// read.
    pub(super) fn record_lookups(
        &mut self,
        lookups: LookupResults,
        is_sweeping: bool,
        now: Since,
        ids: &mut IdFile,
    ) -> Result<()> {
        for (index, found) in &lookups.found {
            let has_all_ids = !is_sweeping && self.ranges.stale_since(*index).is_none();
            if !has_all_ids && !Bug::Orphan.is_injected() {
                self.ranges.take_over(*index, found, now, ids)?;
            }
        }
        for id in lookups.found.values().flatten().chain(&lookups.settled) {
            self.missing.remove(id);
        }
        for id in &lookups.unconfirmed {
            self.missing.await_scan(id, now);
        }
        Ok(())
    }

    pub(super) fn record_deletion(&mut self, is_sweeping: bool, now: Since) {
        self.needs_count |= is_sweeping;
        self.ranges.mark_where(|counts| counts.has_shared_id, now);
    }

    /// Compares the number of listed ids with the number of hashes, after a decision that was made during a sweep. Call
    /// this while no sweep is needed.
    ///
    /// During a sweep, a range can list a row that has left it. The census may thus have been skipped wrongly. Or a
    /// lookup has seen the row deleted, and the row was back before the sweep reached its page.
    pub(super) fn check_count(&mut self, own: &Connection, id: i64, now: Since) -> Result<()> {
        if !self.needs_count || !self.is_settled() || self.full.is_some() {
            return Ok(());
        }
        self.needs_count = false;
        match self.ranges.summary.hashed.cmp(&store::known_rows(own, id)?.unsigned_abs()) {
            Ordering::Less => self.full = Some(FullComparison { lane: Lane::Background, since: now, census: None }),
            Ordering::Equal => {}
            Ordering::Greater => self.ranges.mark_where(|_| true, now),
        }
        Ok(())
    }
}
