//! The ranges of one capture. Together they cover every possible row, so the first and the last range are open.

use std::collections::HashSet;

use foldhash::HashMap;

use super::id_file::{IdFile, Slot};
use super::timer::{Backlog, Lane, Since, earliest};
use crate::external::changes::range_source::{Counts, IdList, Listing};
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::guest::pages::PageNumber;
use outboxd_store::sqlite::range_order::{Bounds, Place};

/// Reading and hashing a page takes about as long as comparing this many rows.
pub(super) const ROWS_PER_PAGE: usize = 3;

/// If more ranges than this have read a changed page, most of them are probably unchanged. An example is an interior
/// page of an index after one of its children has been split.
const MAX_URGENT_READERS: usize = 16;

/// A range that costs more rows than this is never urgent, so that its pause does not hold up other ranges.
const MAX_URGENT_COST: usize = 4_000;

/// The memory that the ranges of a capture may take, besides 8 bytes for each watched page. Beyond that, they grow.
const MAX_BYTES: usize = 16 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Freshness {
    Fresh,
    /// Fresh, but the current verification has not read the range.
    Unverified,
    /// Stale, and compared in the background.
    PossiblyChanged(Since),
    /// Stale, and urgent.
    Changed(Since),
}

impl Freshness {
    fn lane(self) -> Option<Lane> {
        match self {
            Self::Fresh => None,
            Self::Unverified => Some(Lane::Verification),
            Self::PossiblyChanged(_) => Some(Lane::Background),
            Self::Changed(_) => Some(Lane::Urgent),
        }
    }

    fn stale_since(self) -> Option<Since> {
        match self {
            Self::Fresh | Self::Unverified => None,
            Self::PossiblyChanged(since) | Self::Changed(since) => Some(since),
        }
    }

    /// Returns the state that asks for the most work, with the earlier time.
    fn combine(self, other: Self) -> Self {
        let has_lane = |lane| [self, other].iter().any(|state| state.lane() == Some(lane));
        match earliest(self.stale_since(), other.stale_since()) {
            Some(since) if has_lane(Lane::Urgent) => Self::Changed(since),
            Some(since) => Self::PossiblyChanged(since),
            None if has_lane(Lane::Verification) => Self::Unverified,
            None => Self::Fresh,
        }
    }
}

#[derive(Debug)]
struct Range {
    /// The range begins after the `last` of the previous range. Empty in the last range.
    last: Place,
    freshness: Freshness,
    /// The pages that SQLite has read for the range, in ascending order.
    pages: Box<[PageNumber]>,
    ids: Slot,
    counts: Counts,
    /// See [`Piece::cost`].
    cost: usize,
}

impl Range {
    fn absorb(&mut self, mut next: Self, ids: &mut IdFile) -> Result<()> {
        let mut list = ids.read(&self.ids)?;
        list.0.extend(ids.read(&next.ids)?.0);
        ids.erase(&mut next.ids)?;
        ids.replace(&mut self.ids, &list)?;
        let mut pages = [&self.pages[..], &next.pages].concat();
        pages.sort_unstable();
        pages.dedup();
        self.pages = pages.into();
        self.last = next.last;
        self.freshness = self.freshness.combine(next.freshness);
        self.counts += next.counts;
        self.cost += next.cost;
        Ok(())
    }

    /// Returns the range's pages among `changed`, which must be in ascending order.
    fn pages_among<'a>(&'a self, changed: &'a [PageNumber]) -> impl Iterator<Item = PageNumber> {
        let (few, many) =
            if changed.len() < self.pages.len() { (changed, &self.pages[..]) } else { (&self.pages[..], changed) };
        few.iter().copied().filter(|page| many.binary_search(page).is_ok())
    }
}

/// Consecutive rows of a range, which one snapshot has compared. They become a range of their own.
#[derive(Debug)]
pub(super) struct Piece {
    /// The place of the last row, or `None` if the piece reaches the end of its range.
    pub(super) cut: Option<Place>,
    pub(super) pages: Vec<PageNumber>,
    pub(super) listing: Listing,
    /// The work in rows, without the pages that lead to the first row.
    pub(super) cost: usize,
}

/// What all ranges of a capture add up to.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Summary {
    /// Only `urgent` and `background` are set.
    pub(super) stale: Backlog,
    pub(super) has_unverified: bool,
    pub(super) hashed: u64,
    pub(super) without_key: u64,
    bytes: usize,
}

#[derive(Debug)]
pub(super) struct Ranges {
    list: Vec<Range>,
    /// The cost at which a range is split.
    pub(super) max_cost: usize,
    /// For each lane, the index at which the search for its next range begins.
    cursors: [usize; 3],
    /// Every row has been read at least once.
    pub(super) is_built: bool,
    pub(super) summary: Summary,
}

impl Ranges {
    /// Returns one stale range, which is split as it is read.
    pub(super) fn new(max_cost: usize, since: Since) -> Self {
        let all = Range {
            last: Place::new(),
            freshness: Freshness::PossiblyChanged(since),
            pages: Box::default(),
            ids: Slot::default(),
            counts: Counts::default(),
            cost: 0,
        };
        let mut ranges =
            Self { list: vec![all], max_cost, cursors: [0; 3], is_built: false, summary: Summary::default() };
        ranges.summarize();
        ranges
    }

    pub(super) fn len(&self) -> usize {
        self.list.len()
    }

    pub(super) fn bounds(&self, index: usize) -> Bounds<'_> {
        let after = index.checked_sub(1).map_or(&[][..], |previous| &self.list[previous].last);
        Bounds { after, last: &self.list[index].last }
    }

    /// Returns what the range cost when it was last read.
    pub(super) fn cost(&self, index: usize) -> usize {
        self.list[index].cost
    }

    pub(super) fn lane(&self, index: usize) -> Option<Lane> {
        self.list[index].freshness.lane()
    }

    pub(super) fn stale_since(&self, index: usize) -> Option<Since> {
        self.list[index].freshness.stale_since()
    }

    pub(super) fn has_stale(&self) -> bool {
        self.summary.stale.urgent.is_some() || self.summary.stale.background.is_some()
    }

    pub(super) fn pages(&self) -> impl Iterator<Item = PageNumber> {
        self.list.iter().flat_map(|range| range.pages.iter().copied())
    }

    /// Returns the indexes of the ranges that wait for a lane. They take turns, so that no range waits for ever.
    pub(super) fn waiting(&self, lane: Lane) -> impl Iterator<Item = usize> {
        let start = self.cursors[lane as usize].min(self.len());
        (start..self.len()).chain(0..start).filter(move |index| self.lane(*index) == Some(lane))
    }

    /// Makes the next search of a lane begin at this range.
    pub(super) fn set_cursor(&mut self, lane: Lane, index: usize) {
        self.cursors[lane as usize] = index;
    }

    fn summarize(&mut self) {
        let mut summary = Summary::default();
        for range in &self.list {
            match range.freshness {
                Freshness::Fresh => {}
                Freshness::Unverified => summary.has_unverified = true,
                Freshness::PossiblyChanged(since) => {
                    summary.stale.background = earliest(summary.stale.background, Some(since))
                }
                Freshness::Changed(since) => summary.stale.urgent = earliest(summary.stale.urgent, Some(since)),
            }
            summary.hashed += u64::from(range.counts.hashed);
            summary.without_key += u64::from(range.counts.without_key);
            summary.bytes += size_of::<Range>() + size_of_val(&range.last[..]) + size_of_val(&range.pages[..]);
        }
        self.summary = summary;
    }

    /// Marks the ranges that have read one of the `changed` pages, which must be in ascending order.
    pub(super) fn mark_readers(&mut self, changed: &[PageNumber], since: Since) {
        if changed.is_empty() {
            return;
        }
        let mut hits = Vec::new();
        let mut readers = HashMap::<PageNumber, usize>::default();
        for (index, range) in self.list.iter().enumerate() {
            for page in range.pages_among(changed) {
                hits.push((index, page));
                *readers.entry(page).or_default() += 1;
            }
        }
        if hits.is_empty() {
            return;
        }
        if self.summary.stale.urgent.is_none() {
            // The events of one commit are then in storage order.
            self.set_cursor(Lane::Urgent, 0);
        }
        for (index, page) in hits {
            // Most new rows are in the last range.
            let is_likely = readers[&page] <= MAX_URGENT_READERS || index + 1 == self.len();
            self.mark(index, is_likely, since);
        }
        self.summarize();
    }

    fn mark(&mut self, index: usize, is_likely: bool, since: Since) {
        let range = &mut self.list[index];
        let is_cheap = range.cost + range.pages.len() * ROWS_PER_PAGE <= MAX_URGENT_COST;
        let freshness =
            if is_likely && is_cheap { Freshness::Changed(since) } else { Freshness::PossiblyChanged(since) };
        range.freshness = range.freshness.combine(freshness);
    }

    /// Marks the ranges whose counts match a condition, for the background.
    pub(super) fn mark_where(&mut self, condition: impl Fn(Counts) -> bool, since: Since) {
        for index in 0..self.len() {
            if condition(self.list[index].counts) {
                self.mark(index, false, since);
            }
        }
        self.summarize();
    }

    pub(super) fn begin_verification(&mut self) {
        for range in &mut self.list {
            range.freshness = range.freshness.combine(Freshness::Unverified);
        }
        self.summarize();
    }

    /// Adds the ids of rows that were found within a range. A range that lacked one of the ids becomes stale. Call
    /// [`Self::tidy`] afterwards.
    pub(super) fn take_over(&mut self, index: usize, found: &[Vec<u8>], since: Since, ids: &mut IdFile) -> Result<()> {
        let mut list = ids.read(&self.list[index].ids)?;
        let mut lacking: HashSet<&[u8]> = found.iter().map(Vec::as_slice).collect();
        for id in list.iter() {
            lacking.remove(id);
        }
        if lacking.is_empty() {
            return Ok(());
        }
        lacking.into_iter().for_each(|id| list.push(id));
        if self.stale_since(index).is_none() {
            self.mark(index, true, since);
        }
        ids.replace(&mut self.list[index].ids, &list)
    }

    /// Replaces the start of a range, or all of it, by the pieces that were read. Returns the ids that have left the
    /// range, and by how many ranges the list has grown. Call [`Self::tidy`] afterwards.
    pub(super) fn replace(&mut self, index: usize, pieces: &[Piece], ids: &mut IdFile) -> Result<(IdList, usize)> {
        let is_last = index + 1 == self.len();
        let range = &mut self.list[index];
        let known = ids.read(&range.ids)?;
        let has_same_ids = matches!(pieces, [Piece { cut: None, listing, .. }] if listing.ids == known);
        let mut left = IdList::default();
        if !has_same_ids && !known.0.is_empty() {
            let read: HashSet<&[u8]> = pieces.iter().flat_map(|piece| piece.listing.ids.iter()).collect();
            left = known.iter().filter(|id| !read.contains(id)).collect();
        }
        let mut new = Vec::new();
        let mut reaches_end = false;
        for Piece { cut, pages, listing, cost } in pieces {
            let (last, slot) = match cut {
                Some(cut) => (cut.clone(), ids.write(&listing.ids)?),
                None if has_same_ids => (range.last.clone(), std::mem::take(&mut range.ids)),
                None => (range.last.clone(), ids.write(&listing.ids)?),
            };
            reaches_end = cut.is_none();
            let freshness = Freshness::Fresh;
            new.push(Range {
                last,
                freshness,
                pages: pages[..].into(),
                ids: slot,
                counts: listing.counts,
                cost: *cost,
            });
        }
        if !reaches_end {
            // The rest of the range stays as it is. Its rows may have the ids that were not read.
            ids.replace(&mut range.ids, &left)?;
            range.counts.without_key = 0;
            self.list.splice(index..index, new);
            return Ok((IdList::default(), pieces.len()));
        }
        ids.erase(&mut range.ids)?;
        self.is_built |= is_last;
        self.list.splice(index..=index, new);
        Ok((left, pieces.len() - 1))
    }

    /// Merges small ranges, of which a table that serves as a queue would collect more and more. Also keeps the ranges
    /// within their limit of memory, which depends on the number of watched pages.
    pub(super) fn tidy(&mut self, watched_pages: usize, ids: &mut IdFile) -> Result<()> {
        self.merge(ids, |a, b, max_cost| {
            a.freshness == Freshness::Fresh && b.freshness == Freshness::Fresh && a.cost + b.cost <= max_cost
        })?;
        while self.summary.bytes > MAX_BYTES + 2 * size_of::<PageNumber>() * watched_pages && self.len() > 2 {
            self.max_cost = self.max_cost.saturating_mul(2);
            // The last range may be unread, and would make the rows before it stale again.
            self.merge(ids, |a, b, max_cost| !b.last.is_empty() && a.cost + b.cost <= max_cost)?;
        }
        Ok(())
    }

    fn merge(&mut self, ids: &mut IdFile, may_merge: impl Fn(&Range, &Range, usize) -> bool) -> Result<()> {
        let max_cost = self.max_cost;
        if let Some(first) = self.list.windows(2).position(|pair| may_merge(&pair[0], &pair[1], max_cost)) {
            for range in self.list.split_off(first + 1) {
                match self.list.last_mut() {
                    Some(previous) if may_merge(previous, &range, max_cost) => previous.absorb(range, ids)?,
                    _ => self.list.push(range),
                }
            }
        }
        self.summarize();
        Ok(())
    }

    /// Removes the ids of all ranges from the file.
    pub(super) fn erase_ids(mut self, ids: &mut IdFile) -> Result<()> {
        self.list.iter_mut().try_for_each(|range| ids.erase(&mut range.ids))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::super::timer::ScanTimer;
    use super::*;
    use outboxd_store::sqlite::sql_value::OwnedValue;

    #[test]
    fn ranges_that_all_read_many_pages_grow_instead_of_filling_the_memory() {
        const PAGES: PageNumber = 50_000;
        const ROWS: i64 = 200;
        let outbox = tempfile::NamedTempFile::new().unwrap();
        let mut ids = IdFile::new(outbox.path());
        let mut ranges = Ranges::new(10, ScanTimer::default().since(Instant::now()));
        for row in 1..=ROWS {
            let listing = Listing { ids: IdList::from_iter([&row.to_le_bytes()[..]]), counts: Counts::default() };
            let cut = (row < ROWS).then(|| vec![OwnedValue::Integer(row)]);
            let piece = Piece { cut, pages: (0..PAGES).collect(), listing, cost: 10 };
            ranges.replace(ranges.len() - 1, &[piece], &mut ids).unwrap();
            ranges.tidy(PAGES as usize, &mut ids).unwrap();
        }
        assert!(ranges.is_built && !ranges.has_stale());
        assert!((MAX_BYTES / 4..MAX_BYTES + (1 << 20)).contains(&ranges.summary.bytes), "{}", ranges.summary.bytes);
        let listed: usize = ranges.list.iter().map(|range| ids.read(&range.ids).unwrap().iter().count()).sum();
        assert_eq!(listed, ROWS as usize);
    }
}
