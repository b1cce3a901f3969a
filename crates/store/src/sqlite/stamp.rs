//! Detects that a database has changed without opening it.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::sqlite::connection::{FileIdentity, parent_dir, sidecar};

/// The granularity of timestamps that have a fraction. The kernel takes them from a clock that ticks every 1 to 10 ms.
pub(crate) const FINE_GRANULARITY: Duration = Duration::from_millis(20);
/// The granularity of timestamps in whole seconds, which is that of FAT.
const COARSE_GRANULARITY: Duration = Duration::from_secs(2);

/// What `stat` reports about a database and its WAL. Writes change it and reads do not.
///
/// Equal stamps prove that nothing was written in between only if the first one [is settled](Self::is_settled).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileStamp {
    database: Contents,
    /// The database's ctime, which also changes with its permissions and cannot be set back.
    changed: Timestamp,
    /// Readers create an empty WAL and set its owner, so neither an empty WAL nor the WAL's ctime counts.
    wal: Option<Contents>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Contents {
    identity: FileIdentity,
    size: u64,
    modified: Timestamp,
}

impl Contents {
    fn new(metadata: &Metadata) -> Self {
        Self {
            identity: FileIdentity::of(metadata),
            size: metadata.len(),
            modified: Timestamp::new(metadata.mtime(), metadata.mtime_nsec()),
        }
    }
}

/// Nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Timestamp(i64);

impl Timestamp {
    const SECOND: i64 = 1_000_000_000;

    fn new(seconds: i64, nanoseconds: i64) -> Self {
        Self(seconds.saturating_mul(Self::SECOND).saturating_add(nanoseconds))
    }

    /// Returns whether a write at or after `time` gets another timestamp. One in the future is as good as an old one.
    fn differs_from_writes_at(self, time: SystemTime) -> bool {
        self.distance_from(time) > self.granularity().as_nanos()
    }

    /// Returns the nanoseconds between the two times, whichever is earlier.
    fn distance_from(self, time: SystemTime) -> u128 {
        let time = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        time.abs_diff(u128::try_from(self.0).unwrap_or(0))
    }

    fn granularity(self) -> Duration {
        if self.0 % Self::SECOND == 0 { COARSE_GRANULARITY } else { FINE_GRANULARITY }
    }
}

impl FileStamp {
    /// Returns `None` unless `path` is a regular file or a symbolic link to one. Does not affect SQLite's locks.
    pub fn read(path: &Path) -> Option<Self> {
        let metadata = path.symlink_metadata().ok()?;
        if metadata.is_symlink() {
            // SQLite keeps the WAL beside the link's target.
            let target = path.canonicalize().ok()?;
            return Self::new(&target, &target.metadata().ok()?);
        }
        Self::new(path, &metadata)
    }

    fn new(path: &Path, metadata: &Metadata) -> Option<Self> {
        metadata.is_file().then(|| Self {
            wal: sidecar(path, "-wal").metadata().ok().filter(|wal| wal.len() > 0).as_ref().map(Contents::new),
            ..Self::of_file(metadata)
        })
    }

    /// Returns the stamp of one file, without a WAL.
    pub fn of_file(metadata: &Metadata) -> Self {
        let changed = Timestamp::new(metadata.ctime(), metadata.ctime_nsec());
        Self { database: Contents::new(metadata), changed, wal: None }
    }

    /// Returns whether there may have been a commit since the `earlier` stamp. A WAL that is merely gone shows none.
    pub fn has_writes_since(&self, earlier: &Self) -> bool {
        self.has_wal_writes_since(earlier) || !self.has_same_database(earlier)
    }

    pub(super) fn has_wal_writes_since(&self, earlier: &Self) -> bool {
        self.wal.is_some() && self.wal != earlier.wal
    }

    pub(super) fn has_database_writes_since(&self, earlier: &Self) -> bool {
        self.database != earlier.database
    }

    /// Returns whether nothing about the database file differs from the `earlier` stamp, not even its ctime.
    pub(super) fn has_same_database(&self, earlier: &Self) -> bool {
        self.database == earlier.database && self.changed == earlier.changed
    }

    /// Returns for how long after a write another one can leave the stamp unchanged.
    pub fn granularity(&self) -> Duration {
        self.changed.granularity()
    }

    /// Returns whether the database was changed while it had no WAL, which SQLite never does in WAL mode. SQLite deletes a
    /// WAL after its last checkpoint, and the directory is then at least as new as the database.
    pub fn was_changed_without_wal(&self, path: &Path) -> bool {
        let Ok(path) = path.canonicalize() else { return false };
        let is_older = |directory: Metadata| self.is_newer_than(&directory);
        !sidecar(&path, "-wal").exists() && parent_dir(&path).metadata().is_ok_and(is_older)
    }

    /// Returns whether the database was changed after the last write to the `other` file or directory.
    pub(super) fn is_newer_than(&self, other: &Metadata) -> bool {
        Contents::new(other).modified.0 < self.changed.0
    }

    /// Returns whether the database was changed within `age` of `now`.
    pub(super) fn is_younger_than(&self, age: Duration, now: SystemTime) -> bool {
        self.changed.distance_from(now) < age.as_nanos()
    }

    /// Returns whether every later write changes the stamp. `read_at` is the time just before the stamp was read.
    ///
    /// Two writes within one tick of the file system's clock get the same timestamp, and need not change the size.
    pub fn is_settled(&self, read_at: SystemTime) -> bool {
        self.is_database_settled(read_at) && self.wal.is_none_or(|wal| wal.modified.differs_from_writes_at(read_at))
    }

    /// Like [`Self::is_settled`], for the writes to the database file alone.
    pub(super) fn is_database_settled(&self, read_at: SystemTime) -> bool {
        self.changed.differs_from_writes_at(read_at)
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;

    #[test]
    fn commits_change_the_stamp_and_reads_do_not() {
        let dir = tempfile::tempdir().unwrap();
        let [path, link] = ["a.db", "link.db"].map(|name| dir.path().join(name));
        std::os::unix::fs::symlink(&path, &link).unwrap();
        assert_eq!([&path, &link, dir.path()].map(FileStamp::read), [None; 3]);
        Connection::open(&path).unwrap().execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t (x)").unwrap();
        let closed = FileStamp::read(&path).unwrap();

        let conn = Connection::open(&link).unwrap();
        conn.execute_batch("SELECT * FROM t").unwrap();
        assert!(sidecar(&path, "-wal").exists());
        assert_eq!(FileStamp::read(&path), Some(closed));

        conn.execute_batch("INSERT INTO t VALUES (1)").unwrap();
        let written = FileStamp::read(&path).unwrap();
        assert_ne!(written, closed);
        assert_eq!(written.database.identity, closed.database.identity);
        assert_eq!(FileStamp::read(&link), Some(written));
    }

    #[test]
    fn a_stamp_is_settled_once_the_clock_has_moved_past_its_timestamps() {
        let is_settled = |changed: i64, wal: Option<i64>, now: u64| {
            let at = |millis: i64| Timestamp(millis * 1_000_000);
            let contents =
                |millis| Contents { identity: FileIdentity { dev: 1, ino: 1 }, size: 1, modified: at(millis) };
            let stamp = FileStamp { database: contents(0), changed: at(changed), wal: wal.map(contents) };
            stamp.is_settled(UNIX_EPOCH + Duration::from_millis(now))
        };
        assert!(!is_settled(10_500, None, 10_505) && is_settled(10_500, None, 10_600));
        assert!(!is_settled(10_000, None, 11_900) && is_settled(10_000, None, 12_100), "whole seconds");
        assert!(!is_settled(1_500, Some(10_500), 10_505) && is_settled(1_500, Some(10_500), 10_600));
        assert!(is_settled(99_500, None, 10_000), "the clock was set back");
    }
}
