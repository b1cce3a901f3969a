//! The state that is reused from one snapshot to the next: the page cache, the WAL index and the parsed schema.
//!
//! SQLite trusts this state as long as a few counters stay the same, but equal counters prove nothing after a torn read
//! or a restore. The pages and the index are therefore dropped after any write to the database file, and after a
//! discarded snapshot. The parsed schema is not dropped, because parsing can take longer than the gap between two
//! commits. It is compared with `sqlite_master` instead.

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

/// Identifies the contents of `sqlite_master`. The version alone is not enough: after a restore, a different schema can
/// have the same version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SchemaId {
    version: i64,
    digest: u64,
}

/// The properties of a file that must not change once a connection has read it. A change requires a new session.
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
    /// The connection has no index that can be trusted.
    Unknown,
    /// The database has no WAL, so no index is needed.
    NoWal,
    /// The index was copied from the -shm file when that file had this header.
    Copied(IndexHeader),
    /// SQLite has rebuilt the index from this version of the WAL.
    Rebuilt(Version),
}

#[derive(Debug)]
pub(super) struct Session {
    unlocked: UnlockedConnection,
    format: Format,
    /// The version of the database file from which the cached pages were read. `None` if the pages may be torn.
    cached_version: Option<Version>,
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
        job: impl FnOnce(&UnlockedConnection, SchemaId) -> Result<T>,
    ) -> Option<Result<T>> {
        let (mut session, schema) = match Self::resume_or_open(slot.take(), files, is_index_live) {
            Ok(begun) => begun,
            Err(error) => return files.is_undisturbed().then_some(Err(error)),
        };
        let result = session.run_checked(files, |conn| job(conn, schema));
        if result.is_some() {
            session.trust_cached_pages(files);
        } else {
            session.distrust_cached_pages();
        }
        session.unlocked.detach();
        if session.unlocked.conn().execute_cached("ROLLBACK", []).is_ok() {
            *slot = Some(session);
        }
        result
    }

    /// Lets the next snapshot reuse the cached pages, provided that the database file is not written until then.
    fn trust_cached_pages(&mut self, files: &Files) {
        self.cached_version = Some(files.version.clone());
    }

    /// Makes the next snapshot drop the cached pages, because a discarded snapshot may have read torn pages.
    fn distrust_cached_pages(&mut self) {
        self.cached_version = None;
    }

    /// Runs `job`, and returns its result if the snapshot is still valid. If the job reads only cached pages, such as
    /// the schema's, its result is kept even if the files change while it runs.
    fn run_checked<T>(&self, files: &Files, job: impl FnOnce(&UnlockedConnection) -> T) -> Option<T> {
        if !files.is_undisturbed() {
            return None;
        }
        let checked_reads = self.unlocked.reads();
        let result = job(&self.unlocked);
        let is_valid = self.unlocked.reads() == checked_reads || files.is_undisturbed();
        is_valid.then_some(result)
    }

    /// Begins a transaction. Opens a new session if the previous session does not match the file's format or schema.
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
        Ok(Self {
            unlocked,
            format: Format::of(files),
            cached_version: None,
            index: IndexSource::Unknown,
            schema: None,
        })
    }

    fn begin(&mut self, files: &Arc<Files>, is_index_live: bool) -> Result<SchemaId> {
        self.unlocked.attach(files.clone());
        let has_valid_pages = self.cached_version.as_ref().is_some_and(|cached| files.version.is_same_as(cached));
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

    /// Gives the connection an index of the current WAL. Returns true if nothing but commits has happened since the
    /// previous index.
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

/// Hashes `sqlite_master`. If the query makes SQLite parse the schema, the query then reads the same pages from the
/// cache. The digest therefore describes the parsed schema, even in a snapshot that is discarded.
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
