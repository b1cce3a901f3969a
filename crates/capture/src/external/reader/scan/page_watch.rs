//! Finds the pages that have changed since ranges read them.
//!
//! A *watched* page has a digest of the contents that all of its fresh ranges have read. A page has changed if its
//! digest differs. Usually the WAL shows which pages to check. Otherwise a *sweep* checks all watched pages, in as many
//! snapshots as that takes.
//!
//! A changed page *affects* the ranges that have read it. An interior page of a table is the exception. It affects only
//! the ranges that have read one of its rerouted children, so that splitting a leaf does not make a whole table stale.

use std::collections::{BTreeMap, HashMap};
use std::num::NonZeroU64;

use super::bug::Bug;
use super::timer::Since;
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::guest::branches::Branches;
use outboxd_store::sqlite::guest::pages::{FileMark, PageContent, PageNumber, Pages};

/// The most written pages that one snapshot checks. More pages are left to a sweep.
pub(super) const MAX_WRITTEN_PAGES: usize = 4_096;

const BLOCK_PAGES: PageNumber = 64;

/// The digests of the watched pages, in blocks of consecutive pages. This takes about 8 bytes per page.
#[derive(Debug, Default)]
struct Digests(BTreeMap<PageNumber, Box<[Option<NonZeroU64>; BLOCK_PAGES as usize]>>);

impl Digests {
    fn stored_form(digest: u64) -> NonZeroU64 {
        NonZeroU64::new(digest).unwrap_or(NonZeroU64::MIN)
    }

    fn get(&self, page: PageNumber) -> Option<NonZeroU64> {
        self.0.get(&(page / BLOCK_PAGES))?[(page % BLOCK_PAGES) as usize]
    }

    fn set(&mut self, page: PageNumber, digest: Option<NonZeroU64>) {
        let block = self.0.entry(page / BLOCK_PAGES).or_insert_with(|| Box::new([None; BLOCK_PAGES as usize]));
        block[(page % BLOCK_PAGES) as usize] = digest;
    }

    /// Returns the watched pages from `first` on.
    fn pages_from(&self, first: PageNumber) -> impl Iterator<Item = PageNumber> {
        let blocks = self.0.range(first / BLOCK_PAGES..);
        let pages = blocks.flat_map(|(block, digests)| {
            (0..BLOCK_PAGES).filter(|at| digests[*at as usize].is_some()).map(move |at| block * BLOCK_PAGES + at)
        });
        pages.skip_while(move |page| *page < first)
    }

    fn matches(&self, content: &PageContent) -> bool {
        self.get(content.number) == Some(Self::stored_form(content.digest))
    }

    /// Returns those of these watched pages that have changed.
    fn check(&self, pages: &Pages<'_>, numbers: &[PageNumber]) -> Result<Vec<PageContent>> {
        let mut contents = pages.contents(numbers)?;
        contents.retain(|content| !self.matches(content));
        Ok(contents)
    }
}

#[derive(Clone, Copy, Debug)]
struct Sweep {
    /// The first page that has not been checked, or zero before the sweep's first snapshot.
    next: PageNumber,
    since: Since,
    /// The first write during this sweep. It does not restart the sweep, but another sweep follows.
    next_write: Option<Since>,
}

/// What one snapshot shows about the writes since the previous snapshot.
#[derive(Debug)]
pub(super) struct Writes {
    mark: FileMark,
    pub(super) changed: Vec<PageContent>,
    /// If false, other pages may have changed too.
    pub(super) is_complete: bool,
}

/// What one snapshot of a sweep has found.
#[derive(Debug)]
pub(super) struct Swept {
    pub(super) changed: Vec<PageContent>,
    /// `None` at the end of the sweep.
    pub(super) next: Option<PageNumber>,
}

#[derive(Debug, Default)]
pub(super) struct PageWatch {
    /// The last snapshot that was kept.
    mark: Option<FileMark>,
    digests: Digests,
    /// The watched pages that are interior pages of tables.
    branches: HashMap<PageNumber, Branches>,
    sweep: Option<Sweep>,
}

impl PageWatch {
    pub(super) fn has_snapshot(&self) -> bool {
        self.mark.is_some()
    }

    /// Returns since when a sweep has been needed.
    pub(super) fn sweep_since(&self) -> Option<Since> {
        self.sweep.map(|sweep| sweep.since)
    }

    /// Returns an upper bound of the number of watched pages.
    pub(super) fn capacity(&self) -> usize {
        self.digests.0.len() * BLOCK_PAGES as usize
    }

    /// Checks up to `limit` of the pages that were written since the last snapshot.
    pub(super) fn read_writes(&self, pages: &Pages<'_>, limit: usize) -> Result<Writes> {
        let mark = pages.mark()?;
        let Some(earlier) = &self.mark else { return Ok(Writes { mark, changed: Vec::new(), is_complete: true }) };
        let mut written = pages.written_since(earlier)?;
        written.pages.retain(|page| self.digests.get(*page).is_some());
        let is_complete = written.is_complete && written.pages.len() <= limit || Bug::WalReset.is_injected();
        written.pages.truncate(limit);
        Ok(Writes { mark, changed: self.digests.check(pages, &written.pages)?, is_complete })
    }

    /// Checks the next `limit` pages of the sweep.
    pub(super) fn read_sweep(&self, pages: &Pages<'_>, limit: usize) -> Result<Swept> {
        let mut watched = self.digests.pages_from(self.sweep.map_or(0, |sweep| sweep.next));
        let numbers = Vec::from_iter(watched.by_ref().take(limit));
        Ok(Swept { changed: self.digests.check(pages, &numbers)?, next: watched.next() })
    }

    /// Returns the pages whose ranges the caller must mark as stale, in ascending order. So do the next two functions.
    pub(super) fn record_writes(&mut self, writes: Writes, since: Since) -> Vec<PageNumber> {
        self.mark = Some(writes.mark);
        match &mut self.sweep {
            _ if writes.is_complete => {}
            None => self.sweep = Some(Sweep { next: 0, since, next_write: None }),
            Some(Sweep { next: 0, .. }) => {}
            Some(sweep) => sweep.next_write = sweep.next_write.or(Some(since)),
        }
        self.record_changes(writes.changed)
    }

    pub(super) fn record_sweep(&mut self, swept: Swept) -> Vec<PageNumber> {
        self.sweep = self.sweep.and_then(|sweep| match swept.next {
            Some(next) => Some(Sweep { next, ..sweep }),
            None => sweep.next_write.map(|since| Sweep { next: 0, since, next_write: None }),
        });
        self.record_changes(swept.changed)
    }

    /// Watches the pages that ranges have just read. Other ranges may have read them with other contents.
    pub(super) fn watch(&mut self, contents: Vec<PageContent>) -> Vec<PageNumber> {
        let mut affected = Vec::new();
        for content in contents {
            if self.digests.matches(&content) {
                continue;
            }
            let PageContent { number, digest, branches } = content;
            match (self.branches.remove(&number), &branches) {
                (Some(known), Some(current)) => affected.extend(known.rerouted_children(current)),
                _ if self.digests.get(number).is_some() => affected.push(number),
                _ => {}
            }
            self.digests.set(number, Some(Digests::stored_form(digest)));
            self.branches.extend(branches.map(|branches| (number, branches)));
        }
        affected.sort_unstable();
        affected.dedup();
        affected
    }

    fn record_changes(&mut self, changed: Vec<PageContent>) -> Vec<PageNumber> {
        let affected = self.watch(changed);
        // These pages have no fresh range, so they need no watching until a range reads them again.
        for page in &affected {
            self.digests.set(*page, None);
            self.branches.remove(page);
        }
        affected
    }

    /// Stops watching all other pages than these.
    pub(super) fn retain(&mut self, pages: impl Iterator<Item = PageNumber>) {
        let mut kept = Digests::default();
        for page in pages {
            kept.set(page, self.digests.get(page));
        }
        self.branches.retain(|page, _| kept.get(*page).is_some());
        self.digests = kept;
    }
}
