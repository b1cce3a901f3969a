//! The baseline file, which records what the consumers of each captured table know when maintenance starts.
//!
//! `<db>.outboxd.baseline` is an SQLite database with the aggregate id, the key and a hash of each row. It is written
//! in one transaction, so a file without a header belongs to a run that was killed before its command started.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::{Connection, OpenFlags};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use super::rows::{self, Members};
use super::{borrowed, current_plan};
use crate::common::plan::Image;
use crate::inline::backfill::missed;
use crate::inline::reconcile::Observer;
use crate::inline::record::recorded;
use outboxd_event::Seq;
use outboxd_store::outbox::{generated_source, generation, origin};
use outboxd_store::schema;
use outboxd_store::sqlite::connection::{parent_dir, sidecar};
use outboxd_store::sqlite::error::{Result, Step, StoreError, chain};
use outboxd_store::sqlite::lock_file;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

pub(super) const STEP: &str = "use the baseline of the captured tables";

/// `capture` is an index into [`BaselineHeader::captures`], and `key` comes from [`Members::select`]. A NULL hash means
/// that the row's content is unknown.
const TABLES: &str = "CREATE TABLE header (json TEXT);
    CREATE TABLE known (capture INTEGER, id TEXT, key TEXT, hash INTEGER, PRIMARY KEY (capture, id)) WITHOUT ROWID";

/// The state of the database when the baseline was saved.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct BaselineHeader {
    pub(super) schema_changes: i64,
    pub(super) last_seq: Seq,
    /// The id of the event at `last_seq`, unless it was pruned.
    pub(super) last_event: Option<String>,
    pub(super) captures: Vec<SavedCapture>,
    /// Earlier releases did not save the source.
    #[serde(default)]
    source: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedCapture {
    pub(super) table: String,
    pub(super) aggregate_type: String,
    pub(super) image: Image,
    /// The names of the key columns in events.
    pub(super) key: Vec<String>,
    /// Whether the table had missed changes before the baseline was saved. The comparison cannot find those changes.
    pub(super) was_missed: bool,
    pub(super) had_pending_events: bool,
}

pub fn path(database: &Path) -> PathBuf {
    sidecar(database, ".outboxd.baseline")
}

/// Saves the baseline from one snapshot of the database. A table that cannot be read is left out, with a warning.
pub fn save(conn: &Connection, database: &Path, observer: &dyn Observer) -> Result<()> {
    let path = path(database);
    // Like a lock file, the baseline is accessible to the users who may write the database.
    lock_file::open_lock_file(&path, database, true).map_err(|error| unusable(&path, &error))?;
    let saved = open(&path).and_then(|baseline| write(conn, &baseline, observer));
    if saved.is_err() {
        let _ = delete(&path);
    }
    saved
}

fn write(conn: &Connection, baseline: &Connection, observer: &dyn Observer) -> Result<()> {
    const PENDING: &str = "SELECT DISTINCT +aggregate_type FROM outbox_events WHERE status = 'pending'";
    let _snapshot = conn.unchecked_transaction().step(STEP)?;
    baseline.execute_batch(&format!("BEGIN; {TABLES}")).step(STEP)?;
    let missed = missed::list(conn)?;
    let pending = conn.fetch_all(PENDING, [], |row| Ok(text(row, 0)?.into_owned())).step(STEP)?;
    let mut insert = baseline.prepare("INSERT OR IGNORE INTO known VALUES (?1, ?2, ?3, ?4)").step(STEP)?;
    let mut captures = Vec::new();
    for (table, spec) in recorded(conn)? {
        // The caller reports captures that have no working triggers.
        let Some(plan) = current_plan(conn, &spec.aggregate_type)? else { continue };
        let key: Vec<String> = plan.key_labels().into_iter().cloned().collect();
        let index = captures.len() as i64;
        let scanned = rows::scan(conn, &plan, observer, |row, members: &Members<'_>| {
            insert.execute((index, borrowed(row, 0)?, members.select(&key), members.hash())).step(STEP).map(drop)
        });
        match scanned {
            Ok(()) => captures.push(SavedCapture {
                was_missed: missed.iter().any(|missed| missed.table == table),
                had_pending_events: pending.contains(&spec.aggregate_type),
                aggregate_type: spec.aggregate_type,
                image: spec.image,
                table,
                key,
            }),
            Err(error @ StoreError::Sqlite(_)) => {
                baseline.execute("DELETE FROM known WHERE capture = ?1", [index]).step(STEP)?;
                observer.warn(&format!(
                    "{table} will not be compared after the command, so changes that bypass its triggers get no \
                     events: {}",
                    chain(&error)
                ));
            }
            Err(error) => return Err(error),
        }
    }
    let last_seq = generation::highest_seq(conn)?;
    let last_event = event_id(conn, last_seq)?;
    let source = Some(origin::source(conn)?);
    let header = BaselineHeader { schema_changes: schema::cookie(conn)?, last_seq, last_event, captures, source };
    let json = serde_json::to_string(&header).expect("a header has only strings as keys");
    baseline.execute("INSERT INTO header VALUES (?1)", [json]).step(STEP)?;
    baseline.execute_batch("COMMIT").step(STEP)
}

impl BaselineHeader {
    /// Returns true unless the outbox was dropped, emptied or restored since the baseline was saved.
    pub(super) fn is_same_outbox(&self, conn: &Connection) -> Result<bool> {
        Ok(event_id(conn, self.last_seq)? == self.last_event && generation::highest_seq(conn)? >= self.last_seq)
    }
}

fn event_id(conn: &Connection, seq: Seq) -> Result<Option<String>> {
    const SQL: &str = "SELECT event_id FROM outbox_events WHERE seq = ?1";
    conn.fetch_optional(SQL, [seq], |row| Ok(text(row, 0)?.into_owned())).step(STEP)
}

/// An exclusive claim on finishing the comparison, since several daemons may find the same baseline.
pub struct BaselineClaim {
    path: PathBuf,
    _lock: Option<File>,
}

impl BaselineClaim {
    /// Returns `None` if there is no baseline.
    ///
    /// # Errors
    /// [`StoreError::Maintenance`] if another process has the claim.
    pub fn acquire(database: &Path) -> Result<Option<Self>> {
        let path = path(database);
        let file = match lock_file::open_lock_file(&path, database, false) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            // `open` will fail too, and the tables are then recorded as having missed changes.
            Err(_) => return Ok(Some(Self { path, _lock: None })),
        };
        if flock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
            return Err(StoreError::Maintenance { pid: None });
        }
        let is_deleted = file.metadata().is_ok_and(|found| found.nlink() == 0);
        Ok((!is_deleted).then_some(Self { path, _lock: Some(file) }))
    }

    /// Opens the baseline in a transaction that is never committed, so that an interrupted comparison can start over.
    /// Returns `None` if the baseline is incomplete.
    pub(super) fn open(&self) -> Result<Option<(Connection, BaselineHeader)>> {
        let baseline = open(&self.path)?;
        baseline.execute_batch("BEGIN").step(STEP)?;
        if !baseline.exists("SELECT 1 FROM sqlite_master", []).step(STEP)? {
            return Ok(None);
        }
        let json: String = baseline.fetch_one("SELECT json FROM header", [], |row| row.get(0)).step(STEP)?;
        let header = serde_json::from_str(&json).map_err(|error| unusable(&self.path, &error))?;
        Ok(Some((baseline, header)))
    }

    /// Returns whether the baseline belongs to an earlier database that had the same path as `conn`.
    pub fn is_of_other_database(&self, conn: &Connection) -> Result<bool> {
        // The comparison reports a baseline that cannot be read.
        let Ok(Some((_, header))) = self.open() else { return Ok(false) };
        match header.source {
            Some(saved) => Ok(!generated_source::is_same_database(&origin::source(conn)?, &saved)),
            // A baseline from an earlier release has no source. A different database has no record of the maintenance
            // in its audit log. A restored backup has no such record either, but a backup has published events.
            None => Ok(!has_started_maintenance(conn)? && !origin::may_have_published(conn)?),
        }
    }

    pub fn delete(self) -> Result<()> {
        delete(&self.path).map_err(|error| unusable(&self.path, &error))
    }
}

/// Returns whether the audit log has a maintenance that was started and not finished.
fn has_started_maintenance(conn: &Connection) -> Result<bool> {
    const SQL: &str =
        "SELECT detail IS 'started' FROM outboxd_audit WHERE verb = 'maintenance' ORDER BY id DESC LIMIT 1";
    Ok(conn.fetch_optional(SQL, [], |row| row.get(0)).step(STEP)? == Some(true))
}

fn open(path: &Path) -> Result<Connection> {
    let conn = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NOFOLLOW);
    let conn = conn.step(STEP)?;
    conn.busy_timeout(Duration::ZERO).step(STEP)?;
    // A commit deletes the journal, and EXTRA syncs the directory after that.
    conn.execute_batch("PRAGMA cache_size = -8192; PRAGMA synchronous = EXTRA").step(STEP)?;
    Ok(conn)
}

fn delete(path: &Path) -> io::Result<()> {
    std::fs::remove_file(path)?;
    let _ = std::fs::remove_file(sidecar(path, "-journal"));
    File::open(parent_dir(path))?.sync_all()
}

fn unusable(path: &Path, error: &dyn std::fmt::Display) -> StoreError {
    StoreError::Unsuitable { path: path.into(), why: error.to_string() }
}
