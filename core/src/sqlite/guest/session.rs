//! What one snapshot leaves to the next: the page cache, the WAL index and the parsed schema.
//!
//! SQLite trusts these while a few counters stay the same, which proves nothing after a torn read or a restore. The pages
//! and the index are therefore dropped after any write of the database file, and after a discarded snapshot. The parsed
//! schema is compared with `sqlite_master` instead, because parsing can take longer than the gap between two commits.

use std::hash::Hasher;
use std::sync::Arc;

use rusqlite::Connection;
use twox_hash::XxHash64;

use super::files::{Files, Version};
use super::index::{self, IndexHeader};
use super::vfs::UnlockedConnection;
use crate::sqlite::connection::{self, Access, FileIdentity};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::journal::Journal;
use crate::sqlite::statements::CachedStatements;

pub(super) const STEP: &str = "read the database";

/// Identifies the contents of `sqlite_master`. After a restore, another schema can have the same version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SchemaId {
    version: i64,
    digest: u64,
}

/// What a connection cannot follow once it has read the file.
#[derive(Debug, PartialEq, Eq)]
struct Format {
    identity: FileIdentity,
    journal: Journal,
    page_size: u16,
}

impl Format {
    fn of(files: &Files) -> Self {
        Self { identity: files.identity(), journal: files.journal(), page_size: files.header.page_size }
    }
}

/// Where the connection's WAL index comes from.
#[derive(Debug)]
enum IndexSource {
    Unknown,
    NoWal,
    /// The -shm file, when it had this header.
    Copied(IndexHeader),
    /// SQLite has built it from this version of the WAL.
    Rebuilt(Version),
}

#[derive(Debug)]
pub(super) struct Session {
    unlocked: UnlockedConnection,
    format: Format,
    /// The database file from which the cached pages come. `None` if they may be torn.
    cached: Option<Version>,
    index: IndexSource,
    /// The schema that the connection has parsed.
    schema: Option<SchemaId>,
}

impl Session {
    /// Runs `job` in a read transaction on `files`, and returns `None` if the snapshot has to be discarded. `slot` holds
    /// the session between two calls.
    pub(super) fn run<T>(
        slot: &mut Option<Self>,
        files: &Arc<Files>,
        is_index_live: bool,
        job: impl FnOnce(&Connection, SchemaId) -> Result<T>,
    ) -> Option<Result<T>> {
        let (mut session, schema) = match Self::resume_or_open(slot.take(), files, is_index_live) {
            Ok(begun) => begun,
            Err(error) => return files.is_undisturbed().then_some(Err(error)),
        };
        let result = session.run_checked(files, |conn| job(conn, schema));
        session.cached = result.is_some().then(|| files.version.clone());
        session.unlocked.attach(None);
        if session.unlocked.conn().execute_cached("ROLLBACK", []).is_ok() {
            *slot = Some(session);
        }
        result
    }

    /// A job that needs only cached pages, such as those of the schema, is kept however long it takes.
    fn run_checked<T>(&self, files: &Files, job: impl FnOnce(&Connection) -> T) -> Option<T> {
        if !files.is_undisturbed() {
            return None;
        }
        let checked_reads = self.unlocked.reads();
        let result = job(self.unlocked.conn());
        let is_valid = self.unlocked.reads() == checked_reads || files.is_undisturbed();
        is_valid.then_some(result)
    }

    /// Begins a transaction, in a new session if the previous one does not fit the file.
    fn resume_or_open(previous: Option<Self>, files: &Arc<Files>, is_index_live: bool) -> Result<(Self, SchemaId)> {
        if let Some(mut session) = previous.filter(|session| session.format == Format::of(files)) {
            let parsed = session.schema;
            let schema = session.begin(files, is_index_live)?;
            // SQLite parses the schema again only if its version has changed.
            if parsed.is_none_or(|parsed| parsed == schema || parsed.version != schema.version) {
                return Ok((session, schema));
            }
        }
        let mut session = Self::open(files)?;
        let schema = session.begin(files, is_index_live)?;
        Ok((session, schema))
    }

    fn open(files: &Arc<Files>) -> Result<Self> {
        let unlocked = UnlockedConnection::open(&files.path, files.clone()).step("open the database")?;
        connection::configure_queries(unlocked.conn(), Access::Read)?;
        Ok(Self { unlocked, format: Format::of(files), cached: None, index: IndexSource::Unknown, schema: None })
    }

    fn begin(&mut self, files: &Arc<Files>, is_index_live: bool) -> Result<SchemaId> {
        self.unlocked.attach(Some(files.clone()));
        let has_valid_pages = self.cached.as_ref().is_some_and(|cached| files.version.is_same_as(cached));
        if !has_valid_pages {
            self.unlocked.conn().release_memory().step(STEP)?;
            self.index = IndexSource::Unknown;
        }
        let is_continuation = self.update_index(files, is_index_live);
        let conn = self.unlocked.conn();
        conn.execute_cached("BEGIN", []).step(STEP)?;
        let version = conn.fetch_one("PRAGMA schema_version", [], |row| row.get(0)).step(STEP)?;
        let schema = match self.schema {
            Some(known) if is_continuation && known.version == version => known,
            _ => SchemaId { version, digest: schema_digest(conn).step(STEP)? },
        };
        self.schema = Some(schema);
        Ok(schema)
    }

    /// Gives the connection an index of the current WAL. Returns whether only commits have happened since the last index.
    fn update_index(&mut self, files: &Files, is_index_live: bool) -> bool {
        let previous = std::mem::replace(&mut self.index, IndexSource::Unknown);
        if is_index_live && let Some((shm, header)) = files.index() {
            if matches!(&previous, IndexSource::Copied(copied) if copied.has_same_commit(header)) {
                self.index = previous;
                return true;
            }
            if let Some(bytes) = header.copy_index(shm) {
                self.unlocked.set_index(&bytes);
                self.index = IndexSource::Copied(header.clone());
                return matches!(previous, IndexSource::Copied(_));
            }
        }
        if !files.has_wal() {
            self.index = IndexSource::NoWal;
        } else if let Some(version) = files.wal_version() {
            self.index = IndexSource::Rebuilt(version);
        }
        let is_same_wal = match (&self.index, &previous) {
            (IndexSource::NoWal, IndexSource::NoWal) => true,
            (IndexSource::Rebuilt(current), IndexSource::Rebuilt(earlier)) => current.is_same_as(earlier),
            _ => false,
        };
        if !is_same_wal {
            self.unlocked.set_index(index::REBUILD);
        }
        is_same_wal
    }
}

/// If this query makes SQLite parse the schema, it then reads the same pages from the cache. The digest is thus that of
/// the parsed schema, even in a snapshot that is discarded.
fn schema_digest(conn: &Connection) -> rusqlite::Result<u64> {
    let mut statement = conn.prepare_cached("SELECT rowid, rootpage, sql FROM sqlite_master")?;
    let mut objects = statement.query([])?;
    let mut hasher = XxHash64::with_seed(0);
    while let Some(object) = objects.next()? {
        hasher.write_i64(object.get(0)?);
        hasher.write_i64(object.get(1).unwrap_or(0));
        hasher.write(object.get_ref(2)?.as_bytes().unwrap_or_default());
    }
    Ok(hasher.finish())
}
