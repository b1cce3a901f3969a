//! Recognizes a program that uses a database with a WAL that this process cannot see.
//!
//! A container that mounts only the database file keeps the -wal and -shm files in its own file system. If both WALs are
//! checkpointed, the database is corrupt. Such a program shows a *lock pattern*: it has a shared lock on a database in
//! WAL mode, while no other process has a lock on our -shm file. Every connection shows the pattern briefly while it
//! opens or closes, so the pattern counts only once it has lasted for [`LASTING`].
//!
//! The file is then suspected of having a separate WAL. The suspicion outlasts the lock, because a program that was
//! killed still has its WAL, and applies that WAL when its container starts again. A marker file passes the suspicion on
//! to commands and to the next daemon.
//!
//! A reader that may not write our -shm file shows the pattern too, if it connects while no other process uses that
//! file. SQLite then keeps the reader's index in memory. The pattern therefore does not prove a separate WAL, and our
//! WAL is stale only once the contents of the database have changed.

mod baseline;
mod contents;
mod suspicion;
mod tracked_file;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rusqlite::Connection;
use rusqlite::config::DbConfig;

use crate::platform;
use crate::sqlite::connection::{self, sidecar};
use crate::sqlite::error::{Result, StoreError};
use crate::sqlite::locks::LockInspector;
use crate::sqlite::wal::index::WalIndexHeader;
use crate::sqlite::{descriptors, orphaned_wal};
use suspicion::{Holders, Presence};
use tracked_file::TrackedFile;
pub use tracked_file::marker_path;

/// What is wrong with the database, and the remedy.
pub(super) const EXPLANATION: &str = "another program has used the database with a WAL that outboxd cannot see. If a \
    container mounts only the database file, leave the daemon running, stop that program cleanly, and mount the \
    directory instead, as docs/containers.md describes. If the database was renamed while it was open, close it in \
    every program, and rename its old -wal file to match. A reader that may not write the -shm file looks the same if \
    it connects first. outboxd then continues once the application has stayed connected for two seconds and has \
    committed. To avoid that wait, run outboxd as the owner of the database";

/// How long the lock pattern must last, and in how many samples. The number matters if this process is suspended.
const LASTING: Duration = Duration::from_secs(2);
const MIN_SAMPLES: u32 = 100;

/// The limits of the interval between two samples, which grows while the lock pattern lasts.
const MIN_INTERVAL: Duration = Duration::from_micros(50);
const MAX_INTERVAL: Duration = Duration::from_millis(2);

/// The sample at which the descriptors of the lock's holder are listed. That is too slow for every sample.
const LISTING_SAMPLE: u32 = 16;

/// The interval between two checks of a suspicion that is [undecided](Presence::Undecided).
const UNDECIDED_INTERVAL: Duration = Duration::from_millis(50);

/// A suspicion, or `None` once it has ended. Each has its own lock, because a check may read the whole database.
type SharedSuspicion = Arc<Mutex<Option<TrackedFile>>>;

static TRACKED_FILES: Mutex<BTreeMap<PathBuf, SharedSuspicion>> = Mutex::new(BTreeMap::new());

/// Whether a check may change the files beside the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sidecars {
    /// The check keeps the marker up to date, and sets our WAL aside once that is stale.
    Maintained,
    Untouched,
}

/// Fails if the database must not be written or checkpointed. See [`exists`].
///
/// # Errors
/// [`StoreError::SeparateWal`].
pub fn ensure_absent(database: &Path) -> Result<()> {
    check(database, Sidecars::Maintained)
}

/// Like [`ensure_absent`], for a caller that only reports the result.
pub fn diagnose(database: &Path) -> Result<()> {
    check(database, Sidecars::Untouched)
}

fn check(database: &Path, sidecars: Sidecars) -> Result<()> {
    if exists(database, sidecars) { Err(StoreError::SeparateWal { path: database.into() }) } else { Ok(()) }
}

/// Returns whether another program may have commits in a separate WAL. The first call that finds the lock pattern
/// blocks until the pattern has ended or has lasted for [`LASTING`]. A call also blocks while a suspicion is about to
/// end.
pub(crate) fn exists(database: &Path, sidecars: Sidecars) -> bool {
    let Ok(path) = database.canonicalize() else { return false };
    let presence = await_decision(&path, sidecars);
    match presence {
        Presence::Connected | Presence::Undecided => return true,
        Presence::Reading => return false,
        Presence::Interrupted | Presence::Ended => {}
    }
    let Some(holder) = await_lasting_lock_pattern(&path) else { return presence == Presence::Interrupted };
    let suspicion = Arc::new(Mutex::new(TrackedFile::new(&path, holder)));
    TRACKED_FILES.lock().insert(path.clone(), suspicion);
    follow(&path, sidecars).forbids_writes()
}

/// Samples the lock pattern once, without opening a file. Only [`exists`] can decide whether there is a separate WAL.
pub fn has_lock_pattern(database: &LockInspector, index: &LockInspector) -> bool {
    index.index_user().is_none() && database.shared_holder().is_some()
}

/// Updates a suspicion until it is decided, for at most [`LASTING`]. A command checks only once, so it must wait here.
fn await_decision(path: &Path, sidecars: Sidecars) -> Presence {
    let mut presence = follow(path, sidecars);
    let deadline = Instant::now() + LASTING;
    let mut is_due = false;
    while presence == Presence::Undecided && !is_due {
        std::thread::sleep(UNDECIDED_INTERVAL);
        is_due = Instant::now() >= deadline;
        presence = follow(path, sidecars);
    }
    presence
}

/// Updates the suspicion of a file, if this process or the marker has one.
fn follow(path: &Path, sidecars: Sidecars) -> Presence {
    let Some(shared) = find_suspicion(path) else { return Presence::Ended };
    let mut suspicion = shared.lock();
    let presence = suspicion.as_mut().map_or(Presence::Ended, |file| file.update(sidecars));
    if presence == Presence::Ended {
        *suspicion = None;
        TRACKED_FILES.lock().retain(|_, other| !Arc::ptr_eq(other, &shared));
    }
    presence
}

fn find_suspicion(path: &Path) -> Option<SharedSuspicion> {
    let mut files = TRACKED_FILES.lock();
    if let Some(shared) = files.get(path) {
        return Some(shared.clone());
    }
    let file = TrackedFile::from_marker(path)?;
    let shared = Arc::new(Mutex::new(Some(file)));
    files.insert(path.into(), shared.clone());
    Some(shared)
}

fn read_holders(path: &Path) -> Holders {
    let database = LockInspector::new(path);
    let holder = database.shared_holder();
    if holder.is_none() || !database.database_header().is_wal {
        return Holders::default();
    }
    match descriptors::try_keep_open(&sidecar(path, "-shm")) {
        Ok(index) => {
            let index = LockInspector::from(index);
            // The header of an index that nobody has mapped is a leftover.
            let commit = if index.is_index_live() { index.header().last_commit() } else { None };
            Holders { database: holder, index: index.index_user(), commit }
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            Holders { database: holder, ..Holders::default() }
        }
        // The locks of a file that cannot be opened are unknown.
        Err(_) => Holders::default(),
    }
}

/// Returns the holder of the shared lock if the lock pattern lasts, and `None` as soon as the pattern has ended.
fn await_lasting_lock_pattern(path: &Path) -> Option<i32> {
    let started = Instant::now();
    let mut samples = 0;
    let mut last_lock_pattern = None;
    loop {
        let holders = read_holders(path);
        let holder = holders.database?;
        if let Some(index_user) = holders.index {
            // A brief command on our side of the mount must not hide a program with a lasting lock pattern.
            let (previous, seen_at): (i32, Instant) = last_lock_pattern?;
            let is_hidden = holder == previous && index_user != holder;
            if !is_hidden || samples < MIN_SAMPLES || seen_at.elapsed() >= LASTING {
                return None;
            }
        } else {
            last_lock_pattern = Some((holder, Instant::now()));
            samples += 1;
            // A program that has read its own -shm file as a plain file has lost its locks on that file.
            if samples == LISTING_SAMPLE && platform::is_written_by(holder, &sidecar(path, "-wal")) {
                return None;
            }
            if samples >= MIN_SAMPLES && started.elapsed() >= LASTING {
                return Some(holder);
            }
        }
        std::thread::sleep((started.elapsed() / 4).clamp(MIN_INTERVAL, MAX_INTERVAL));
    }
}

/// Takes our WAL away from the database, unless a process has the WAL open.
fn set_aside(database: &Path) {
    let wal = sidecar(database, "-wal");
    let Ok(file) = File::open(&wal) else { return };
    let is_open = platform::is_open_for_writing(&file).unwrap_or_else(|| platform::is_written_by_this_process(&wal));
    if is_open || !orphaned_wal::has_frames(database) {
        return;
    }
    if let Some(kept) = orphaned_wal::set_aside_with_index(database) {
        tracing::warn!(
            database = %database.display(),
            wal = %kept.display(),
            "set aside the WAL beside the database, because another program writes the database through a separate WAL; \
             the database lacks the last commits of the WAL that was set aside. Do not put that WAL back"
        );
    }
}

/// Tracks whether all commits that the database file lacks are ours, and can be lost without losing an event.
#[derive(Debug, Default)]
pub struct ExpendableCommits {
    /// The commit counter of the WAL index up to which this is true.
    until: Mutex<Option<u32>>,
}

impl ExpendableCommits {
    /// Records such a commit. `before` must have been read under the write lock of its transaction.
    pub fn record(&self, before: WalIndexHeader) {
        let mut until = self.until.lock();
        let follows_expendable = before.is_checkpointed() || *until == Some(before.commits);
        *until = follows_expendable.then(|| before.commits.wrapping_add(1));
    }

    /// Forgets the recorded commits, because the WAL index may be a new one.
    pub fn clear(&self) {
        self.until.lock().take();
    }

    /// Returns whether a commit has been recorded and was not preceded by another program's.
    pub(super) fn exist(&self) -> bool {
        self.until.lock().is_some()
    }

    fn are_all_in(&self, header: WalIndexHeader) -> bool {
        *self.until.lock() == Some(header.commits)
    }
}

/// Closes our last connection to a database that has a separate WAL, without writing the database file.
///
/// The connection would keep the other program from checkpointing its WAL when it stops. After that checkpoint, any frame
/// in our WAL would corrupt the database, even a frame that has been checkpointed. A WAL with someone's data stays until
/// [`exists`] has seen the other program write the database.
pub fn close(conn: Connection, database: &Path, expendable: &ExpendableCommits) {
    // SQLite rejects only an unknown option.
    let _ = conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
    let index = LockInspector::new(&sidecar(database, "-shm"));
    if index.header().is_checkpointed() {
        connection::set_busy_timeout(Duration::ZERO);
        // If this fails, the WAL is set aside below.
        let _ = conn.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()));
    }
    drop(conn);
    handle_remaining_wal(database, expendable);
}

/// Sets our WAL aside if the database has a separate WAL and no data depends on ours. All of our connections must be
/// closed, because only then can a program that only reads be recognized.
pub(super) fn handle_remaining_wal(database: &Path, expendable: &ExpendableCommits) {
    if !exists(database, Sidecars::Maintained) {
        return;
    }
    let header = LockInspector::new(&sidecar(database, "-shm")).header();
    if header.is_checkpointed() || expendable.are_all_in(header) {
        set_aside(database);
        return;
    }
    tracing::warn!(
        wal = %sidecar(database, "-wal").display(),
        "the WAL beside the database has commits that the program with the separate WAL cannot see; once that program \
         has written the database, this WAL would corrupt it. The daemon then sets the WAL aside, so it must be running \
         before any program opens the database in this directory"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_of_another_program_is_not_expendable_until_it_is_checkpointed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        let conn = Connection::open(&path).unwrap();
        conn.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t (a)").unwrap();
        let index = LockInspector::new(&sidecar(&path, "-shm"));
        let expendable = ExpendableCommits::default();
        let commit = |is_ours: bool| {
            if is_ours {
                expendable.record(index.header());
            }
            conn.execute_batch("INSERT INTO t VALUES (1)").unwrap();
            expendable.are_all_in(index.header())
        };
        assert!(!commit(true));
        conn.execute_batch("PRAGMA wal_checkpoint").unwrap();
        assert_eq!([true, true, false, true].map(commit), [true, true, false, false]);
    }
}
