//! Lists the committed frames of a WAL from the file itself, without its index (sqlite.org/fileformat2.html, section 4).

use std::collections::BTreeMap;
use std::fs::File;
use std::hash::Hasher;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;

use twox_hash::XxHash64;

use crate::sqlite::connection::sidecar;

const HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;

/// The frames of a WAL up to its last commit. Checksums are not verified, so a commit that a crash has torn counts too.
pub(crate) struct CommittedFrames {
    file: File,
    /// A digest of the frames' headers, which every commit changes.
    pub(crate) digest: u64,
    pub(crate) page_size: usize,
    /// The number of pages that the database has after the last commit.
    pub(crate) database_pages: u64,
    /// By page number, the offsets of the page's versions, oldest first.
    offsets: BTreeMap<u64, Vec<u64>>,
}

impl CommittedFrames {
    /// Returns `None` if the WAL is missing or has no commit. `database` must be canonical.
    pub(crate) fn read(database: &Path) -> io::Result<Option<Self>> {
        // SQLite holds no lock on the WAL, so closing this descriptor is harmless.
        let file = match File::open(sidecar(database, "-wal")) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            other => other?,
        };
        let Some(header) = read_bytes::<HEADER_BYTES>(&file, 0)? else { return Ok(None) };
        let page_size = word(&header, 8) as usize;
        if !page_size.is_power_of_two() || !(512..=65_536).contains(&page_size) {
            return Ok(None);
        }
        let salt = &header[16..24];
        let mut frames = Self { file, digest: 0, page_size, database_pages: 0, offsets: BTreeMap::new() };
        let mut hasher = XxHash64::with_seed(0);
        let mut uncommitted = Vec::new();
        let mut offset = HEADER_BYTES as u64;
        while let Some(frame) = read_bytes::<FRAME_HEADER_BYTES>(&frames.file, offset)? {
            // Frames with another salt are left over from before a restart of the WAL.
            if frame[8..16] != *salt {
                break;
            }
            hasher.write(&frame);
            uncommitted.push((u64::from(word(&frame, 0)), offset + FRAME_HEADER_BYTES as u64));
            offset += (FRAME_HEADER_BYTES + page_size) as u64;
            // Only the last frame of a commit has this field.
            let database_pages = u64::from(word(&frame, 4));
            if database_pages > 0 {
                frames.digest = hasher.finish();
                frames.database_pages = database_pages;
                for (page, offset) in uncommitted.drain(..) {
                    frames.offsets.entry(page).or_default().push(offset);
                }
            }
        }
        Ok((frames.database_pages > 0).then_some(frames))
    }

    /// Returns the numbers of the pages that have a frame, in ascending order.
    pub(crate) fn pages(&self) -> impl Iterator<Item = u64> {
        self.offsets.keys().copied()
    }

    pub(crate) fn has_page(&self, page: u64) -> bool {
        self.offsets.contains_key(&page)
    }

    /// Returns whether any version of a page satisfies `is_wanted`.
    pub(crate) fn has_version(&self, page: u64, is_wanted: impl Fn(&[u8]) -> bool) -> io::Result<bool> {
        let mut bytes = vec![0; self.page_size];
        for offset in self.offsets.get(&page).into_iter().flatten().rev() {
            if fill(&self.file, &mut bytes, *offset)? && is_wanted(&bytes) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn word(bytes: &[u8], offset: usize) -> u32 {
    u32::from_be_bytes(std::array::from_fn(|index| bytes[offset + index]))
}

fn read_bytes<const N: usize>(file: &File, offset: u64) -> io::Result<Option<[u8; N]>> {
    let mut bytes = [0; N];
    let is_complete = fill(file, &mut bytes, offset)?;
    Ok(is_complete.then_some(bytes))
}

/// Returns false if the file ends before the buffer is full.
fn fill(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<bool> {
    match file.read_exact_at(buffer, offset) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
        other => other.map(|()| true),
    }
}
