//! The journal mode of a database that belongs to another program, and that outboxd therefore does not convert.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rusqlite::Connection;
use rusqlite::ffi::SQLITE_READONLY_ROLLBACK;

use crate::sqlite::connection::{parent_dir, sidecar};
use crate::sqlite::descriptors::keep_open;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::locks::LockInspector;
use crate::sqlite::orphaned_wal::link_target;
use crate::sqlite::wal;

/// How a database commits. The file records only this much; the exact rollback mode is a setting of each connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Journal {
    Wal,
    /// DELETE, TRUNCATE, PERSIST, MEMORY or OFF. A reader blocks a commit, and a commit blocks readers.
    Rollback,
}

impl Journal {
    /// Returns the mode that the connection has found at its last read.
    pub fn of(conn: &Connection) -> Result<Self> {
        let mode: String = conn.query_row("PRAGMA journal_mode", [], |row| row.get(0)).step("read the journal mode")?;
        Ok(if mode.eq_ignore_ascii_case("wal") { Self::Wal } else { Self::Rollback })
    }

    /// Brings every commit to disk, whatever the `synchronous` setting of its writer. `database` must be canonical.
    pub(crate) fn sync(self, database: &Path) -> Result<()> {
        match self {
            Self::Wal => wal::sync(database),
            Self::Rollback => sync_with_rollback_journal(database)
                .map_err(|error| StoreError::SyncFailed { path: database.into(), why: error.to_string() }),
        }
    }
}

/// A transaction commits when its journal is deleted, truncated or overwritten. If that is not on disk too, the journal
/// is back after a power failure and undoes the commit.
fn sync_with_rollback_journal(database: &Path) -> io::Result<()> {
    if let Some(kept) = keep_open(database) {
        kept.with(File::sync_data).transpose()?;
    }
    // SQLite holds no lock on the journal, so closing this descriptor is harmless.
    match File::open(sidecar(database, "-journal")) {
        Ok(journal) => journal.sync_data()?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    // Like SQLite, accept a directory that cannot be opened or synced. Some file systems do not support it.
    if let Ok(directory) = File::open(parent_dir(database)) {
        let _ = directory.sync_data();
    }
    Ok(())
}

/// The first bytes of a journal that can be rolled back. They also follow the name of a super-journal, which is the end of
/// a journal that has one.
const JOURNAL_MAGIC: [u8; 8] = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];

/// Why outboxd does not roll back a commit to several databases, and the remedy.
pub const SUPER_JOURNAL: &str = "a crash has interrupted a commit to several attached databases, which only the \
    application can roll back; start the application. Until then, do not delete the -journal file or open the database \
    with another program";

/// Returns whether the database has the hot journal of a commit to several databases.
///
/// Such a journal names a super-journal by the path that the application sees. SQLite takes a super-journal that it cannot
/// find as proof of a finished commit, and deletes the journal without a rollback.
pub fn has_super_journal(database: &Path) -> bool {
    let names_super_journal = || {
        let Some(journal) = open_journal(database) else { return false };
        let size = journal.metadata().map_or(0, |journal| journal.len());
        let trailer = size.saturating_sub(JOURNAL_MAGIC.len() as u64);
        trailer > 0 && has_magic_at(&journal, trailer)
    };
    // A live transaction can end between the first two checks.
    names_super_journal() && !LockInspector::new(database).is_reserved() && names_super_journal()
}

/// Returns the journal of a database, if it has a valid header.
fn open_journal(database: &Path) -> Option<File> {
    let journal = File::open(sidecar(&link_target(database), "-journal")).ok()?;
    has_magic_at(&journal, 0).then_some(journal)
}

fn has_magic_at(journal: &File, offset: u64) -> bool {
    let mut bytes = [0; JOURNAL_MAGIC.len()];
    journal.read_exact_at(&mut bytes, offset).is_ok() && bytes == JOURNAL_MAGIC
}

/// Checks that a writable connection would not roll back a journal that must be left to the application.
///
/// # Errors
/// Returns [`StoreError::Unsuitable`].
pub(crate) fn ensure_safe_to_roll_back(database: &Path) -> Result<()> {
    const LIVE_JOURNAL: &str = "the application has locked it with a .lock directory, and opening it would roll back \
        the application's transaction; wait until that transaction has ended";
    let unsuitable = |why: &str| Err(StoreError::Unsuitable { path: database.into(), why: why.into() });
    if open_journal(database).is_none() {
        return Ok(());
    }
    if lock_directory(&link_target(database)).is_dir() {
        return unsuitable(LIVE_JOURNAL);
    }
    if has_super_journal(database) { unsuitable(SUPER_JOURNAL) } else { Ok(()) }
}

/// Returns the directory that some drivers create instead of taking a lock, such as SQLite's `unix-dotfile` VFS.
pub fn lock_directory(database: &Path) -> PathBuf {
    sidecar(database, ".lock")
}

/// The fields of a database's header that can be read without a lock (sqlite.org/fileformat.html, section 1.3).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DatabaseHeader {
    /// As it is stored: 1 stands for 65,536.
    pub(crate) page_size: u16,
    pub(crate) is_wal: bool,
    /// Counts the commits in rollback mode.
    pub(crate) commits: u32,
}

impl DatabaseHeader {
    pub(crate) const SIZE: usize = 28;

    pub(crate) fn parse(bytes: &[u8; Self::SIZE]) -> Self {
        const PAGE_SIZE: usize = 16;
        const READ_VERSION: usize = 19;
        const WAL_VERSION: u8 = 2;
        let [.., a, b, c, d] = *bytes;
        let page_size = u16::from_be_bytes([bytes[PAGE_SIZE], bytes[PAGE_SIZE + 1]]);
        Self { page_size, is_wal: bytes[READ_VERSION] == WAL_VERSION, commits: u32::from_be_bytes([a, b, c, d]) }
    }

    /// Returns the size of a page, or zero for an empty file.
    pub(crate) fn page_bytes(self) -> u64 {
        if self.page_size == 1 { 1 << 16 } else { u64::from(self.page_size) }
    }
}

/// Returns whether a read has found the journal of an interrupted transaction.
pub fn is_hot_journal(error: &StoreError) -> bool {
    let code = error.sqlite_error().and_then(|fault| fault.cause.sqlite_extended_error_code());
    code == Some(SQLITE_READONLY_ROLLBACK)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sqlite::locks::LockInspector;

    #[test]
    fn header_agrees_with_sqlite() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        let conn = Connection::open(&path).unwrap();
        let file = LockInspector::new(&path);
        assert_eq!(file.database_header(), DatabaseHeader::default(), "the file is empty");

        conn.execute_batch("CREATE TABLE t (a); INSERT INTO t VALUES (1)").unwrap();
        assert_eq!(file.database_header(), DatabaseHeader { page_size: 4096, is_wal: false, commits: 2 });
        assert_eq!(Journal::of(&conn).unwrap(), Journal::Rollback);

        conn.execute_batch("PRAGMA journal_mode = WAL").unwrap();
        assert!(file.database_header().is_wal);
        assert_eq!(Journal::of(&conn).unwrap(), Journal::Wal);
    }
}
