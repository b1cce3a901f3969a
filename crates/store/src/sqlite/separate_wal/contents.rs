//! Digests of a database file, which distinguish a checkpoint of our WAL from any other write.
//!
//! A checkpoint, even a partial or an interrupted one, does only two things to the file. It copies frames of the WAL to
//! their pages, and it truncates the file to the size of the last commit. Any other difference is a foreign write.

use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::suspicion::DatabaseWrite;
use crate::sqlite::descriptors::{self, KeptFile};
use crate::sqlite::wal::frames::CommittedFrames;

/// The size of a page if there is no WAL. Any size will do then.
const DEFAULT_PAGE_BYTES: usize = 4_096;
const MAX_PAGE_BYTES: usize = 65_536;

/// The most bytes that one system call reads.
const MAX_READ_BYTES: usize = 256 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Contents {
    /// The [digest](CommittedFrames::digest) of our WAL, if the WAL has a commit.
    wal: Option<u64>,
    page_size: usize,
    /// The sum of the digests of all pages.
    total: u64,
    /// The number and the digest of each page that a checkpoint may overwrite, in ascending order.
    overwritten: Vec<(u64, u64)>,
    /// The sum of the digests of the pages that a checkpoint may truncate.
    truncated: u64,
}

impl Contents {
    /// Reads the whole file.
    pub(super) fn read(database: &Path, wal: Option<&CommittedFrames>) -> io::Result<Self> {
        let mut contents = Self::empty(wal);
        PageReader::new(database, contents.page_size)?.read_from(1, |page, digest| {
            contents.total = contents.total.wrapping_add(digest);
            contents.record(wal, page, digest);
        })?;
        Ok(contents)
    }

    /// Like [`Self::read`] for a file that has not changed since. Reads only the pages that `wal` affects.
    pub(super) fn with_wal(&self, database: &Path, wal: Option<&CommittedFrames>) -> io::Result<Self> {
        let mut contents = Self { total: self.total, ..Self::empty(wal) };
        if contents.page_size != self.page_size {
            return Self::read(database, wal);
        }
        let Some(frames) = wal else { return Ok(contents) };
        let reader = PageReader::new(database, contents.page_size)?;
        for page in frames.pages().filter(|page| (1..=frames.database_pages).contains(page)) {
            contents.record(wal, page, reader.read_page(page)?);
        }
        reader.read_from(frames.database_pages + 1, |page, digest| contents.record(wal, page, digest))?;
        Ok(contents)
    }

    fn empty(wal: Option<&CommittedFrames>) -> Self {
        Self {
            wal: wal.map(|wal| wal.digest),
            page_size: wal.map_or(DEFAULT_PAGE_BYTES, |wal| wal.page_size),
            total: 0,
            overwritten: Vec::new(),
            truncated: 0,
        }
    }

    fn record(&mut self, wal: Option<&CommittedFrames>, page: u64, digest: u64) {
        let Some(wal) = wal else { return };
        if page > wal.database_pages {
            self.truncated = self.truncated.wrapping_add(digest);
        } else if wal.has_page(page) && digest != EMPTY_PAGE {
            self.overwritten.push((page, digest));
        }
    }

    /// Returns whether `wal` has the same commits as the WAL that these contents were read with.
    pub(super) fn has_wal(&self, wal: Option<&CommittedFrames>) -> bool {
        self.wal == wal.map(|wal| wal.digest)
    }

    /// Returns how the file was written since the `earlier` contents. Both must have been read with `wal`.
    pub(super) fn write_since(&self, earlier: &Self, wal: Option<&CommittedFrames>) -> io::Result<DatabaseWrite> {
        if self.total == earlier.total {
            return Ok(DatabaseWrite::None);
        }
        let Some(wal) = wal else { return Ok(DatabaseWrite::Compatible) };
        let is_end_explained = self.truncated == earlier.truncated || self.truncated == EMPTY_PAGE;
        if self.unaffected() != earlier.unaffected() || !is_end_explained {
            return Ok(DatabaseWrite::Foreign);
        }
        for page in wal.pages() {
            let digest = self.digest_of(page);
            let is_changed = digest != earlier.digest_of(page);
            if is_changed && !wal.has_version(page, |bytes| page_digest(page, bytes) == digest)? {
                return Ok(DatabaseWrite::Foreign);
            }
        }
        Ok(DatabaseWrite::Compatible)
    }

    fn digest_of(&self, page: u64) -> u64 {
        let found = self.overwritten.binary_search_by_key(&page, |(page, _)| *page);
        found.map_or(EMPTY_PAGE, |index| self.overwritten[index].1)
    }

    /// Returns the sum of the digests of the pages that no checkpoint of the WAL changes.
    fn unaffected(&self) -> u64 {
        let remaining = self.total.wrapping_sub(self.truncated);
        self.overwritten.iter().fold(remaining, |sum, (_, digest)| sum.wrapping_sub(*digest))
    }
}

/// The digest of a page of zeros, and of a page beyond the end of the file. A partial checkpoint can turn the second
/// into the first.
const EMPTY_PAGE: u64 = 0;

fn page_digest(page: u64, bytes: &[u8]) -> u64 {
    static ZEROS: [u8; MAX_PAGE_BYTES] = [0; MAX_PAGE_BYTES];
    if ZEROS.starts_with(bytes) { EMPTY_PAGE } else { XxHash64::oneshot(page, bytes) }
}

/// Reads through the descriptor that this process keeps, because closing another one would drop SQLite's locks.
struct PageReader {
    file: Arc<KeptFile>,
    page_size: usize,
}

impl PageReader {
    fn new(database: &Path, page_size: usize) -> io::Result<Self> {
        Ok(Self { file: descriptors::try_keep_open(database)?, page_size })
    }

    fn read_page(&self, page: u64) -> io::Result<u64> {
        let mut buffer = vec![0; self.page_size];
        let bytes = self.fill(&mut buffer, page)?;
        Ok(page_digest(page, bytes))
    }

    /// Passes the number and the digest of each page from `first` on to `visit`.
    fn read_from(&self, first: u64, mut visit: impl FnMut(u64, u64)) -> io::Result<()> {
        let mut buffer = vec![0; MAX_READ_BYTES];
        let mut page = first;
        loop {
            let bytes = self.fill(&mut buffer, page)?;
            for bytes in bytes.chunks(self.page_size) {
                visit(page, page_digest(page, bytes));
                page += 1;
            }
            if bytes.len() < MAX_READ_BYTES {
                return Ok(());
            }
        }
    }

    /// Reads from the start of a page until the buffer is full or the file ends.
    fn fill<'a>(&self, buffer: &'a mut [u8], page: u64) -> io::Result<&'a [u8]> {
        let offset = (page - 1) * self.page_size as u64;
        let mut length = 0;
        while length < buffer.len() {
            let read = self.file.with(|file| file.read_at(&mut buffer[length..], offset + length as u64));
            match read.ok_or_else(|| io::Error::other("the database was closed meanwhile"))?? {
                0 => break,
                count => length += count,
            }
        }
        Ok(&buffer[..length])
    }
}
