//! Copies the WAL index from the -shm file, without mapping or locking it (sqlite.org/walformat.html, section 2).

use std::ops::Range;

use crate::sqlite::locks::LockInspector;

pub(super) const REGION_BYTES: usize = 32_768;

/// A region of the index holds the page number of each of its frames, followed by a hash table of those frames.
const HASH_TABLE_OFFSET: usize = 16_384;

/// The header precedes the page numbers of the first region. It holds two copies of [`COMMIT`] and the checkpoint
/// state.
const HEADER_BYTES: usize = 136;
const COMMIT: Range<usize> = 0..48;
const COMMIT_COPY: Range<usize> = 48..96;
const FRAMES_OFFSET: usize = 16;
const SALT: Range<usize> = 32..40;
const CHECKPOINTED_OFFSET: usize = 96;
const CHECKPOINT_TARGET_OFFSET: usize = 128;

/// An invalid header, which makes SQLite rebuild the index from the WAL.
pub(super) const REBUILD: &[u8] = &[0; HEADER_BYTES];

/// The random number that a WAL gets each time it is written from its start again.
pub(super) type Salt = [u8; 8];

#[derive(Clone, Debug)]
pub(super) struct IndexHeader(Box<[u8; HEADER_BYTES]>);

impl IndexHeader {
    pub(super) fn read(shm: &LockInspector) -> Option<Self> {
        shm.first_bytes().map(Box::new).map(Self)
    }

    fn word(&self, offset: usize) -> u32 {
        u32::from_ne_bytes(std::array::from_fn(|index| self.0[offset + index]))
    }

    /// Returns the last frame that a checkpoint has attempted to copy (`nBackfillAttempted`). SQLite stores this number
    /// before the checkpoint writes to the database file.
    pub(super) fn checkpoint_target(&self) -> u32 {
        self.word(CHECKPOINT_TARGET_OFFSET)
    }

    /// Returns whether the header is completely written, and belongs to the WAL with this salt.
    pub(super) fn describes(&self, salt: Salt) -> bool {
        self.0[COMMIT] == self.0[COMMIT_COPY] && self.0[SALT] == salt
    }

    pub(super) fn has_same_commit(&self, other: &Self) -> bool {
        self.0[COMMIT] == other.0[COMMIT]
    }

    /// Returns the index as of this header. The copy may also contain entries of later commits, which SQLite ignores.
    ///
    /// Returns `None` if an entry is missing. This happens when the first connection after a crash empties the -shm
    /// file while it is being copied.
    pub(super) fn copy_index(&self, shm: &LockInspector) -> Option<Vec<u8>> {
        let mut remaining = self.word(FRAMES_OFFSET) as usize;
        let mut bytes = Vec::new();
        while bytes.is_empty() || remaining > 0 {
            let region: [u8; REGION_BYTES] = shm.bytes_at(bytes.len() as u64)?;
            let start = if bytes.is_empty() { HEADER_BYTES } else { 0 };
            let (pages, _) = region[start..HASH_TABLE_OFFSET].as_chunks();
            let frames = remaining.min(pages.len());
            if !has_every_entry(&pages[..frames], &region[HASH_TABLE_OFFSET..]) {
                return None;
            }
            bytes.extend_from_slice(&region);
            remaining -= frames;
        }
        bytes[..HEADER_BYTES].copy_from_slice(&*self.0);
        Some(bytes)
    }
}

/// The committed frames of a WAL.
#[derive(Clone, Debug, Default)]
pub(super) struct Frames {
    /// The page number of each frame.
    pub(super) pages: Vec<u32>,
    /// How many of the first frames are in the database file (`nBackfill`). SQLite does not read them from the WAL.
    pub(super) checkpointed: usize,
}

impl Frames {
    /// Reads the frames of an index. `copy` returns some bytes of the region with a given number.
    pub(super) fn of_index(copy: impl Fn(usize, Range<usize>) -> Vec<u8>) -> Self {
        let words = |region: usize, bytes: Range<usize>| {
            Vec::from_iter(copy(region, bytes).as_chunks().0.iter().copied().map(u32::from_ne_bytes))
        };
        let header = words(0, 0..HEADER_BYTES);
        let count = header[FRAMES_OFFSET / size_of::<u32>()] as usize;
        let checkpointed = header[CHECKPOINTED_OFFSET / size_of::<u32>()] as usize;
        let mut pages = Vec::new();
        let mut region = 0;
        while pages.len() < count {
            let start = if region == 0 { HEADER_BYTES } else { 0 };
            let end = HASH_TABLE_OFFSET.min(start + (count - pages.len()) * size_of::<u32>());
            pages.extend(words(region, start..end));
            region += 1;
        }
        Self { pages, checkpointed: checkpointed.min(count) }
    }

    /// Returns the page numbers of the frames that SQLite reads from the WAL.
    pub(super) fn live_pages(&self) -> &[u32] {
        &self.pages[self.checkpointed..]
    }
}

/// Returns whether each frame has a page number and a slot. A slot holds the frame's position in the region, from 1.
fn has_every_entry(pages: &[[u8; 4]], hash_table: &[u8]) -> bool {
    let frames = pages.len();
    let mut used_slots = 0;
    for slot in hash_table.as_chunks().0 {
        let position = u16::from_ne_bytes(*slot) as usize;
        used_slots += (position != 0 && position <= frames) as usize;
    }
    used_slots == frames && !pages.contains(&[0; 4])
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;

    #[test]
    fn index_is_copied_only_with_every_entry_of_its_header() {
        let dir = tempfile::tempdir().unwrap();
        let conn = Connection::open(dir.path().join("a.db")).unwrap();
        conn.execute_batch(
            "PRAGMA page_size = 512; PRAGMA journal_mode = WAL; PRAGMA wal_autocheckpoint = 0;
             CREATE TABLE t AS SELECT zeroblob(5000 * 512)",
        )
        .unwrap();
        let shm = LockInspector::new(&dir.path().join("a.db-shm"));
        let header = IndexHeader::read(&shm).unwrap();
        conn.execute_batch("INSERT INTO t VALUES (1)").unwrap();
        let copy = header.copy_index(&shm).unwrap();
        assert_eq!(copy.len(), 2 * REGION_BYTES);
        assert_eq!(copy[..HEADER_BYTES], *header.0);

        for missing in [HEADER_BYTES..HEADER_BYTES + 4, REGION_BYTES + HASH_TABLE_OFFSET..2 * REGION_BYTES] {
            let mut partial = copy.clone();
            partial[missing].fill(0);
            let path = dir.path().join("partial");
            std::fs::write(&path, partial).unwrap();
            assert_eq!(header.copy_index(&LockInspector::new(&path)), None);
        }
    }
}
