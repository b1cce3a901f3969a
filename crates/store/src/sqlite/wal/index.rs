//! The header of the WAL index (the -shm file): how long the WAL is, and which snapshots readers use.
//!
//! The layout is part of SQLite's file format (sqlite.org/walformat.html, section 2.1). It is read without a lock, so
//! a single reading is only a hint.

use serde::{Deserialize, Serialize};

/// Number of read marks, each with its own lock.
pub(crate) const READ_MARKS: usize = 5;

/// The parsed fields of the header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalIndexHeader {
    /// Counts commits, and wraps around.
    pub commits: u32,
    /// Committed frames in the WAL.
    pub frames: u32,
    /// Frames that a checkpoint has copied into the database.
    pub checkpointed: u32,
    page_size: u32,
    /// The checksum of the last committed frame.
    checksum: [u32; 2],
    marks: [u32; READ_MARKS],
}

/// Identifies a commit that was made through a WAL index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CommitId {
    pub(crate) count: u32,
    pub(crate) checksum: [u32; 2],
}

impl WalIndexHeader {
    /// Bytes from the start of the file to the end of the read marks.
    pub(crate) const SIZE: usize = 120;

    pub(crate) fn parse(bytes: &[u8; Self::SIZE]) -> Self {
        let word = |at: usize| u32::from_ne_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let page_size = match u16::from_ne_bytes([bytes[14], bytes[15]]) {
            1 => 65_536,
            size => size.into(),
        };
        let marks = std::array::from_fn(|mark| word(100 + 4 * mark));
        let checksum = [word(24), word(28)];
        Self { commits: word(8), frames: word(16), checkpointed: word(96), page_size, checksum, marks }
    }

    /// Returns the last commit since the index was rebuilt. A connection that finds no other one rebuilds the index, and
    /// starts counting at zero.
    pub(crate) fn last_commit(&self) -> Option<CommitId> {
        (self.commits > 0).then_some(CommitId { count: self.commits, checksum: self.checksum })
    }

    /// Returns the bytes of pages in the WAL. The file itself keeps its size when the WAL restarts.
    pub fn bytes(&self) -> u64 {
        u64::from(self.frames) * u64::from(self.page_size)
    }

    /// Returns whether the database file has every commit, so that a copy of it alone is complete.
    pub fn is_checkpointed(&self) -> bool {
        self.checkpointed == self.frames
    }

    /// Returns whether the readers that hold this mark see the latest commit.
    pub(crate) fn is_current(&self, mark: usize) -> bool {
        // Readers of mark 0 ignore the WAL, and block checkpoints for as long as they read.
        let end = if mark == 0 { self.checkpointed } else { self.marks[mark] };
        end == self.frames
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;
    use crate::sqlite::locks::LockInspector;

    #[test]
    fn header_agrees_with_sqlite() {
        for page_size in [4_096, 65_536] {
            let dir = tempfile::tempdir().unwrap();
            let conn = Connection::open(dir.path().join("a.db")).unwrap();
            let setup = format!("PRAGMA page_size = {page_size}; PRAGMA journal_mode = WAL; CREATE TABLE t (a)");
            conn.execute_batch(&setup).unwrap();
            let holders = LockInspector::new(&dir.path().join("a.db-shm"));
            let before = holders.header();
            let reader = Connection::open(dir.path().join("a.db")).unwrap();
            reader.execute_batch("BEGIN; SELECT * FROM t").unwrap();
            let current = |header: WalIndexHeader| (0..READ_MARKS).filter(|mark| header.is_current(*mark)).count();
            assert_eq!(current(holders.header()), 1);

            conn.execute_batch("INSERT INTO t VALUES (1)").unwrap();
            assert_eq!(current(holders.header()), 0);
            let counts = |row: &rusqlite::Row<'_>| Ok((row.get(1)?, row.get(2)?));
            let (frames, checkpointed) = conn.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], counts).unwrap();
            let after = holders.header();
            assert_eq!((after.commits, after.frames, after.checkpointed), (before.commits + 1, frames, checkpointed));
            assert_eq!((after.checkpointed, after.bytes()), (before.frames, u64::from(frames) * page_size));
        }
    }
}
