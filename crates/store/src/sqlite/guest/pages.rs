//! The pages of a snapshot: which pages a statement reads, their digests, and which pages have been written.
//!
//! A statement that reads the same pages returns the same rows. The only exception is page 1, which every commit may
//! change. Of that page, a statement depends only on the schema.

use foldhash::HashMap;
use rusqlite::ffi;
use twox_hash::XxHash64;

use super::branches::Branches;
use super::files::{Files, Part, Version};
use super::index::Frames;
use super::reader::Snapshot;
use super::session::STEP;
use super::vfs::UnlockedConnection;
use crate::sqlite::error::{Result, Step, StoreError};

const WAL_HEADER_BYTES: u64 = 32;
const FRAME_HEADER_BYTES: u64 = 24;

const MIN_PAGE_BYTES: u64 = 512;

/// The most bytes that one system call reads.
const MAX_READ_BYTES: u64 = 256 << 10;

/// The number of a page, from 1.
pub type PageNumber = u32;

/// The header of a frame. Its checksum covers the salt and all earlier frames of the WAL.
type FrameHeader = [u8; FRAME_HEADER_BYTES as usize];

/// The state of the files in one snapshot, from which a later snapshot can find what has been written.
#[derive(Clone, Debug)]
pub struct FileMark {
    database: Version,
    frames: Frames,
    last_frame: Option<FrameHeader>,
    /// The last frame that a checkpoint has attempted to copy.
    checkpoint_target: Option<u32>,
}

/// The pages that may have changed between two snapshots.
#[derive(Debug)]
pub struct WrittenPages {
    /// In ascending order.
    pub pages: Vec<PageNumber>,
    /// If false, any other page may have changed too.
    pub is_complete: bool,
}

/// What a page holds in one snapshot.
#[derive(Debug)]
pub struct PageContent {
    pub number: PageNumber,
    pub digest: u64,
    /// Present for an interior page of a table.
    pub branches: Option<Branches>,
}

/// Reads the pages that SQLite sees in one snapshot.
pub struct Pages<'a> {
    conn: &'a UnlockedConnection,
    files: &'a Files,
    page_size: u64,
    frames: Frames,
    /// The index of the latest frame of each page that SQLite reads from the WAL.
    in_wal: HashMap<PageNumber, usize>,
}

impl<'a> Pages<'a> {
    pub fn of(&Snapshot { conn, files, .. }: &Snapshot<'a>) -> Self {
        let mut frames = Frames::default();
        if files.has_wal() {
            frames = Frames::of_index(|region, bytes| conn.copy_index(region, bytes));
        }
        let in_wal = frames.live_pages().iter().copied().zip(frames.checkpointed..).collect();
        Self { conn, files, page_size: files.page_size().max(MIN_PAGE_BYTES), frames, in_wal }
    }

    /// Empties SQLite's page cache, because a cached page would not be recorded. No statement may be running.
    pub fn empty_cache(&self) -> Result<()> {
        self.conn.conn().release_memory().step(STEP)
    }

    pub fn start_recording(&self) {
        self.conn.start_recording();
    }

    /// Returns about how many pages have been recorded.
    pub fn recorded_count(&self) -> usize {
        self.conn.recorded_reads()
    }

    /// Returns the pages that SQLite has read since [`Self::start_recording`], in ascending order and without page 1.
    pub fn finish_recording(&self) -> Vec<PageNumber> {
        let reads = self.conn.finish_recording();
        let pages = reads.into_iter().filter_map(|(part, offset)| self.page_at(part, offset));
        sorted(pages.filter(|page| *page != 1))
    }

    /// Returns the page to which a byte belongs. SQLite may read only a part of an overflow page.
    fn page_at(&self, part: Part, offset: u64) -> Option<PageNumber> {
        match part {
            Part::Database => PageNumber::try_from(offset / self.page_size + 1).ok(),
            Part::Wal => {
                let frame = offset.checked_sub(WAL_HEADER_BYTES)? / (FRAME_HEADER_BYTES + self.page_size);
                self.frames.pages.get(frame as usize).copied()
            }
        }
    }

    fn frame_offset(&self, frame: usize) -> u64 {
        WAL_HEADER_BYTES + frame as u64 * (FRAME_HEADER_BYTES + self.page_size)
    }

    /// Reads these pages. Consecutive pages are read together.
    pub fn contents(&self, pages: &[PageNumber]) -> Result<Vec<PageContent>> {
        let is_in_database = |page: &PageNumber| !self.in_wal.contains_key(page);
        let runs = pages.chunk_by(|a, b| a.checked_add(1) == Some(*b) && is_in_database(a) && is_in_database(b));
        let pages_per_read = (MAX_READ_BYTES / self.page_size) as usize;
        let page_size = self.page_size as usize;
        let mut buffer = Vec::new();
        let mut contents = Vec::with_capacity(pages.len());
        for run in runs.flat_map(|run| run.chunks(pages_per_read)) {
            let (part, offset) = match self.in_wal.get(&run[0]) {
                Some(frame) => (Part::Wal, self.frame_offset(*frame) + FRAME_HEADER_BYTES),
                None => (Part::Database, u64::from(run[0].saturating_sub(1)) * self.page_size),
            };
            buffer.resize(run.len() * page_size, 0);
            self.read(part, &mut buffer, offset)?;
            for (&number, page) in run.iter().zip(buffer.chunks(page_size)) {
                contents.push(PageContent {
                    number,
                    digest: XxHash64::oneshot(0, page),
                    branches: Branches::parse(page),
                });
            }
        }
        Ok(contents)
    }

    /// Fills `buffer`, with zeros beyond the end of the file.
    fn read(&self, part: Part, buffer: &mut [u8], offset: u64) -> Result<()> {
        self.conn.count_read();
        let read = self.files.read(part, buffer, offset);
        let count = read.map_err(|error| StoreError::with_code(STEP, ffi::SQLITE_IOERR_READ, &error.to_string()))?;
        buffer[count..].fill(0);
        Ok(())
    }

    /// Returns the header of the last of the first `count` frames, or `None` if there is no such frame.
    fn frame_header(&self, count: usize) -> Result<Option<FrameHeader>> {
        if count == 0 || count > self.frames.pages.len() {
            return Ok(None);
        }
        let mut header = FrameHeader::default();
        self.read(Part::Wal, &mut header, self.frame_offset(count - 1))?;
        Ok(Some(header))
    }

    pub fn mark(&self) -> Result<FileMark> {
        Ok(FileMark {
            database: self.files.version.clone(),
            frames: self.frames.clone(),
            last_frame: self.frame_header(self.frames.pages.len())?,
            checkpoint_target: self.checkpoint_target(),
        })
    }

    fn checkpoint_target(&self) -> Option<u32> {
        self.files.index().map(|(_, header)| header.checkpoint_target())
    }

    /// Returns the pages that may have changed since the snapshot of an `earlier` mark.
    pub fn written_since(&self, earlier: &FileMark) -> Result<WrittenPages> {
        let is_same_database = self.files.version.is_same_as(&earlier.database);
        let known_frames = earlier.frames.pages.len();
        let continues_wal = earlier.last_frame.is_some()
            && earlier.last_frame == self.frame_header(known_frames)?
            && earlier.frames.checkpointed <= self.frames.checkpointed;
        if !continues_wal {
            let in_either_wal = earlier.frames.live_pages().iter().chain(&self.frames.pages);
            return Ok(WrittenPages { pages: sorted(in_either_wal.copied()), is_complete: is_same_database });
        }
        // A checkpoint only moves pages from the WAL. Any other write to the database file may be a restore.
        let targets = earlier.checkpoint_target.zip(self.checkpoint_target());
        let has_checkpoint = targets.is_some_and(|(earlier, current)| earlier < current);
        let pages = sorted(self.frames.pages[known_frames..].iter().copied());
        Ok(WrittenPages { pages, is_complete: is_same_database || has_checkpoint })
    }
}

fn sorted(pages: impl Iterator<Item = PageNumber>) -> Vec<PageNumber> {
    let mut pages = Vec::from_iter(pages);
    pages.sort_unstable();
    pages.dedup();
    pages
}
