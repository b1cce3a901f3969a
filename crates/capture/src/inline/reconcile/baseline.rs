//! The baseline, which records what the receivers of each captured table know.
//!
//! `<db>.outboxd.hashes` is an SQLite database with the aggregate id, the key and a hash of each row. It is a file of its
//! own, so it outlives a restore of the database. A missing or damaged baseline is recorded again from the tables.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::{Connection, OpenFlags};
use serde::{Deserialize, Serialize};

use super::{ReconcileError, Result, rows};
use outboxd_event::{Millis, Seq};
use outboxd_store::outbox::generated_source::{is_derived_from, is_same_database};
use outboxd_store::sqlite::connection::sidecar;
use outboxd_store::sqlite::lock_file;
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;

/// The `user_version` of the file. The baseline of a maintenance in an earlier release has 0, and only the first two
/// tables.
const FORMAT: i64 = 1;

/// `capture` is an index into [`Header::captures`].
///
/// | Table | Rows |
/// |---|---|
/// | `known` | The rows that receivers have. `key` comes from [`rows::Members::select`], and a NULL `hash` means that the row's content is in doubt. `seq` is that of the row's last event, and `pass` that of the last comparison that has seen the row. `inbound` is not 0 if the inbox has written the row since, or has deleted it if `key` is NULL. It names the series of those changes. |
/// | `deleted` | The deletions that some destination may not have yet |
/// | `owed` | The events that a comparison has to write. `key` is as in `known` for a deletion, and the JSON of the key's values for a snapshot. |
/// | `erased` | See [`super::erased`] |
const TABLES: &str = "CREATE TABLE IF NOT EXISTS header (json TEXT);
    CREATE TABLE IF NOT EXISTS known (capture INTEGER, id TEXT, key TEXT, hash INTEGER, PRIMARY KEY (capture, id))
        WITHOUT ROWID;
    ALTER TABLE known ADD COLUMN seq INTEGER NOT NULL DEFAULT 0;
    ALTER TABLE known ADD COLUMN pass INTEGER NOT NULL DEFAULT 0;
    ALTER TABLE known ADD COLUMN inbound INTEGER NOT NULL DEFAULT 0;
    CREATE TABLE deleted (seq INTEGER PRIMARY KEY, capture INTEGER, id TEXT, key TEXT);
    CREATE TABLE owed (capture INTEGER, id TEXT, is_snapshot INTEGER, key TEXT, UNIQUE (capture, id));
    CREATE INDEX owed_order ON owed (capture, is_snapshot);
    CREATE TABLE erased (name INTEGER PRIMARY KEY, at TEXT, seq INTEGER, restored_to INTEGER, reused_at INTEGER,
        audit_id INTEGER)";

/// A step holds the lock for a fraction of this.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// How far the baseline has followed the database.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Header {
    /// `None` in a new baseline, and in that of an early release.
    pub(super) source: Option<String>,
    /// The events up to here have been applied.
    pub(super) last_seq: Seq,
    /// The id of the event at `last_seq`, unless it was deleted first.
    pub(super) last_event: Option<String>,
    /// Every destination has finished the events up to here.
    pub(super) settled: Seq,
    /// After a restore, receivers may ignore the events up to here as outdated, or get them a second time.
    pub(super) doubted_until: Seq,
    /// The `last_seq` before the latest restore.
    pub(super) lost_until: Seq,
    /// The last entry of the audit log that was searched for erasures.
    pub(super) last_audit_id: i64,
    /// The schema version for which `captures` was last brought up to date.
    pub(super) surveyed: Option<i64>,
    /// See [`rows::hash_function`].
    hash_function: Option<i64>,
    /// The place of a removed capture is empty.
    pub(super) captures: Vec<Option<SavedCapture>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SavedCapture {
    pub(super) table: String,
    pub(super) aggregate_type: String,
    /// The names in events of the columns that the hashes cover, if all hashes cover the same ones.
    pub(super) columns: Option<Vec<String>>,
    pub(super) root_page: Option<i64>,
    /// The table has been read to its end. Earlier releases saved only such tables.
    #[serde(default = "always")]
    pub(super) is_complete: bool,
    /// The end of the outbox when the capture was added. Its earlier events were not applied.
    pub(super) added_at: Seq,
    /// Some of those events may not have been delivered.
    pub(super) had_pending_events: bool,
    pub(super) compared_at: Millis,
    /// The number of the latest comparison.
    pub(super) pass: i64,
    /// The value of the latest [request](super::requests) for which a comparison was scheduled.
    pub(super) request: Option<i64>,
    /// Why a comparison has to begin, or to begin again.
    pub(super) due: Option<Cause>,
    /// Changes are missing that no comparison can find.
    pub(super) needs_backfill: bool,
    /// The baseline had the whole table before the restore that is being repaired.
    pub(super) knows_lost_events: bool,
    pub(super) comparison: Option<Comparison>,
}

fn always() -> bool {
    true
}

/// Why a table is compared. If there are several causes, the last one here counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Cause {
    /// Nothing is known to be missing. A change of the published columns alone causes no event.
    Verification,
    /// Changes may have had no event, or an incomplete one.
    Gap,
    /// The database has gone back in time. The inbox has too, and repeats its own changes.
    Restore,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    Reading,
    Writing,
}

/// A comparison in progress.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Comparison {
    pub(super) cause: Cause,
    pub(super) phase: Phase,
    /// The names in events of the columns that are compared.
    pub(super) columns: Vec<String>,
    /// The end of the outbox when the comparison began.
    pub(super) began_at: Seq,
    /// The last row that was read.
    pub(super) cursor: Vec<OwnedValue>,
    pub(super) snapshots: u64,
    pub(super) deletions: u64,
    /// The names of the erased rows that have come back.
    pub(super) erased_rows: Vec<String>,
    pub(super) failure: Option<String>,
}

impl Header {
    pub(super) fn read(file: &Connection) -> Result<Self> {
        let json: Option<String> = file.fetch_optional("SELECT json FROM header", [], |row| row.get(0))?;
        serde_json::from_str(json.as_deref().unwrap_or("{}")).map_err(|_| ReconcileError::Damaged)
    }

    /// Returns whether the baseline names a source that the database with this `source` cannot have had.
    pub(super) fn is_of_other_database(&self, source: &str) -> bool {
        // A backup from before the first start has the source from which the saved one was derived.
        self.source.as_ref().is_some_and(|saved| !is_same_database(source, saved) && !is_derived_from(saved, source))
    }

    pub(super) fn captures(&self) -> impl Iterator<Item = (i64, &SavedCapture)> {
        (0..).zip(&self.captures).filter_map(|(index, saved)| Some((index, saved.as_ref()?)))
    }

    pub(super) fn find(&self, aggregate_type: &str) -> Option<i64> {
        self.captures().find(|(_, saved)| saved.aggregate_type == aggregate_type).map(|(index, _)| index)
    }

    /// # Panics
    /// Panics unless `index` comes from [`Self::captures`] or [`Self::find`].
    pub(super) fn capture(&mut self, index: i64) -> &mut SavedCapture {
        self.captures[index as usize].as_mut().expect("the index is that of a capture")
    }
}

impl SavedCapture {
    /// Returns whether a comparison is reading rows or columns that the baseline lacks.
    pub(super) fn has_new_rows_or_columns(&self) -> bool {
        let is_new = |running: &Comparison| !self.is_complete || self.columns.as_ref() != Some(&running.columns);
        self.comparison.as_ref().is_some_and(|running| running.phase == Phase::Reading && is_new(running))
    }

    pub(super) fn require_comparison(&mut self, cause: Cause) {
        self.due = self.due.max(Some(cause));
    }
}

/// A row of the table `known`.
#[derive(Clone, Copy, Debug)]
pub(super) struct KnownRow {
    /// False if the inbox has deleted the row.
    pub(super) exists: bool,
    pub(super) hash: Option<i64>,
    pub(super) seq: Seq,
    pub(super) pass: i64,
    pub(super) inbound: i64,
}

pub fn path(database: &Path) -> PathBuf {
    sidecar(database, ".outboxd.hashes")
}

pub(super) fn database_path(conn: &Connection) -> Option<&Path> {
    conn.path().filter(|path| !path.is_empty()).map(Path::new)
}

/// Returns whether the database has a baseline.
pub fn exists(conn: &Connection) -> bool {
    database_path(conn).is_some_and(|database| path(database).symlink_metadata().is_ok())
}

/// Returns the header without locking the baseline, or `None` if there is no baseline.
pub(super) fn read_header(conn: &Connection) -> Result<Option<Header>> {
    open_to_read(conn)?.as_ref().map(Header::read).transpose()
}

/// Returns `None` if there is no baseline. The connection may write, so that it can roll back an interrupted step.
pub(super) fn open_to_read(conn: &Connection) -> Result<Option<Connection>> {
    let Some(database) = database_path(conn).filter(|_| exists(conn)) else { return Ok(None) };
    connect(path(database)).map(Some)
}

fn connect(path: PathBuf) -> Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NOFOLLOW;
    let opened = Connection::open_with_flags(&path, flags);
    let file = opened.map_err(|error| ReconcileError::File { path, why: error.to_string() })?;
    file.busy_timeout(BUSY_TIMEOUT)?;
    Ok(file)
}

/// Returns false for a file that is still empty, and for one that another release has written.
pub(super) fn has_current_format(file: &Connection) -> Result<bool> {
    Ok(file.pragma_query_value(None, "user_version", |row| row.get::<_, i64>(0))? == FORMAT)
}

/// Makes `file` the baseline of a database.
pub fn import(file: &Path, database: &Path) -> io::Result<()> {
    let journal = |file: &Path| sidecar(file, "-journal");
    let target = path(database);
    let _ = std::fs::remove_file(journal(&target));
    let _ = std::fs::rename(journal(file), journal(&target));
    std::fs::rename(file, target)
}

/// An open baseline, in a write transaction.
#[derive(Debug)]
pub(super) struct Baseline {
    pub(super) file: Connection,
    pub(super) header: Header,
    stored_header: Header,
    pub(super) database: PathBuf,
}

impl Baseline {
    /// Returns `None` if there is no baseline, unless it may be created.
    pub(super) fn open(database: &Path, may_create: bool) -> Result<Option<Self>> {
        let path = path(database);
        // Closing a descriptor of the file would drop the locks that another thread holds through SQLite.
        if path.symlink_metadata().is_err() {
            if !may_create {
                return Ok(None);
            }
            // Like a lock file, the baseline is accessible to the users who may write the database.
            let created = lock_file::open_lock_file(&path, database, true);
            created.map_err(|error| ReconcileError::File { path: path.clone(), why: error.to_string() })?;
        }
        let file = connect(path)?;
        file.execute_batch("PRAGMA cache_size = -8192; PRAGMA secure_delete = ON; BEGIN IMMEDIATE")?;
        match file.pragma_query_value(None, "user_version", |row| row.get(0))? {
            FORMAT => {}
            0 => file.execute_batch(&format!("{TABLES}; PRAGMA user_version = {FORMAT}"))?,
            _ => return Err(ReconcileError::Damaged),
        }
        let stored_header = Header::read(&file)?;
        let mut header = stored_header.clone();
        if header.hash_function.replace(rows::hash_function()) != header.hash_function {
            header.captures.iter_mut().flatten().for_each(|saved| saved.columns = None);
            header.surveyed = None;
        }
        Ok(Some(Self { file, header, stored_header, database: database.into() }))
    }

    pub(super) fn known_row(&self, index: i64, id: &OwnedValue) -> Result<Option<KnownRow>> {
        const SQL: &str = "SELECT key IS NOT NULL, hash, seq, pass, inbound FROM known WHERE capture = ?1 AND id = ?2";
        let read = |row: &rusqlite::Row<'_>| {
            let (exists, hash, seq, pass, inbound) = row.try_into()?;
            Ok(KnownRow { exists, hash, seq, pass, inbound })
        };
        Ok(self.file.fetch_optional(SQL, (index, id), read)?)
    }

    /// Forgets the rows of a capture, and the capture.
    pub(super) fn remove(&mut self, index: i64) -> Result<()> {
        for table in ["known", "deleted", "owed"] {
            self.file.execute(&format!("DELETE FROM {table} WHERE capture = ?1"), [index])?;
        }
        self.header.captures[index as usize] = None;
        Ok(())
    }

    /// Forgets everything.
    pub(super) fn clear(&mut self) -> Result<()> {
        self.header = Header { hash_function: self.header.hash_function, ..Header::default() };
        Ok(self.file.execute_batch("DELETE FROM known; DELETE FROM deleted; DELETE FROM owed; DELETE FROM erased")?)
    }

    /// Commits the changes. A baseline whose last capture has been removed is deleted.
    pub(super) fn commit(self) -> Result<()> {
        if !self.header.captures.is_empty() && self.header.captures().next().is_none() {
            return delete(&self.database);
        }
        if self.header != self.stored_header {
            let json = serde_json::to_string(&self.header).expect("a header has only strings as keys");
            self.file.execute("DELETE FROM header", [])?;
            self.file.execute("INSERT INTO header VALUES (?1)", [json])?;
        }
        Ok(self.file.execute_batch("COMMIT")?)
    }
}

/// Deletes the baseline if `error` shows that it is damaged, and returns the error to report.
pub(super) fn delete_if_damaged(database: &Path, error: ReconcileError) -> ReconcileError {
    if error.is_damage() { delete(database).err().unwrap_or(ReconcileError::Damaged) } else { error }
}

fn delete(database: &Path) -> Result<()> {
    let path = path(database);
    let _ = std::fs::remove_file(sidecar(&path, "-journal"));
    std::fs::remove_file(&path).map_err(|error| ReconcileError::File { path, why: error.to_string() })
}
