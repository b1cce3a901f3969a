//! Compares a [`Suspicion`] with the files, and stores it in a marker beside the database.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::baseline::Baseline;
use super::suspicion::{Presence, Suspicion, Writes};
use super::{Sidecars, read_holders, set_aside};
use crate::platform;
use crate::sqlite::connection::{FileIdentity, sidecar};
use crate::sqlite::locks::LockInspector;
use crate::sqlite::wal::index::CommitId;
use crate::sqlite::{descriptors, lock_file, orphaned_wal};

/// A marker has about 30 bytes for each page in our WAL.
const MAX_MARKER_BYTES: u64 = 64 << 20;

pub fn marker_path(database: &Path) -> PathBuf {
    sidecar(database, ".outboxd.separate")
}

/// The contents of the marker file. The marker of an earlier release has only `holder`, `identity` and `stamp`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Marker {
    holder: i32,
    identity: FileIdentity,
    /// The last commit in our index when the suspicion began.
    #[serde(default)]
    commit: Option<CommitId>,
    /// The process that has used our index since the program was connected.
    #[serde(default)]
    bystander: Option<i32>,
    /// The files at the last check.
    #[serde(flatten)]
    files: Baseline,
}

impl Marker {
    fn new(database: &Path, holder: i32) -> Option<Self> {
        let commit = LockInspector::new(&sidecar(database, "-shm")).header().last_commit();
        let identity = FileIdentity::from_path(database)?;
        Some(Self { holder, identity, commit, bystander: None, files: Baseline::read(database)? })
    }

    fn write(&self, database: &Path) -> io::Result<()> {
        let mut file = lock_file::open_lock_file(&marker_path(database), database, true)?;
        file.set_len(0)?;
        file.write_all(&serde_json::to_vec(self)?)
    }
}

pub(super) struct TrackedFile {
    path: PathBuf,
    suspicion: Suspicion,
    last: Marker,
    /// No check has completed the baseline yet, so there is nothing to compare the files with.
    is_new: bool,
    /// What this process has last written to the marker file.
    stored: Option<Marker>,
    /// The program has opened the file read-only, so its WAL has no commits.
    is_only_read: bool,
}

impl TrackedFile {
    pub(super) fn new(path: &Path, holder: i32) -> Option<Self> {
        let marker = Marker::new(path, holder)?;
        Some(Self { is_new: true, ..Self::with(path, marker) })
    }

    /// A marker that cannot be decoded is being written, or was cut off by a crash. It applies to the file as it is now.
    pub(super) fn from_marker(path: &Path) -> Option<Self> {
        const UNKNOWN_HOLDER: i32 = 0;
        let file = lock_file::open_lock_file(&marker_path(path), path, false).ok()?;
        match serde_json::from_reader(io::BufReader::new(file.take(MAX_MARKER_BYTES))) {
            Ok(marker) => Some(Self::with(path, marker)),
            Err(_) => Self::new(path, UNKNOWN_HOLDER),
        }
    }

    fn with(path: &Path, last: Marker) -> Self {
        let suspicion = Suspicion::new(last.holder, last.commit, last.bystander);
        Self { path: path.into(), suspicion, last, is_new: false, stored: None, is_only_read: false }
    }

    pub(super) fn update(&mut self, sidecars: Sidecars) -> Presence {
        self.try_update(sidecars).unwrap_or_else(|error| {
            tracing::debug!(database = %self.path.display(), %error, "cannot compare the database with its last state");
            Presence::Connected
        })
    }

    /// The baseline advances only if this succeeds, so that no write goes unnoticed.
    fn try_update(&mut self, sidecars: Sidecars) -> io::Result<Presence> {
        // The stamp is read before the locks, so that the checkpoint of a closing program counts as later than its lock.
        let is_same_file = FileIdentity::from_path(&self.path) == Some(self.last.identity);
        let Some(mut files) = Baseline::read(&self.path).filter(|_| is_same_file) else {
            return Ok(self.store(Presence::Ended, sidecars));
        };
        if self.is_only_read {
            let presence = self.observe(Writes::NONE);
            return Ok(self.store(presence, sidecars));
        }
        let Some(comparison) = files.compare(&self.last.files, &self.path)? else { return Ok(Presence::Undecided) };
        let presence = self.observe(if self.is_new { Writes::NONE } else { comparison.writes });
        if self.suspicion.is_our_wal_stale() && !self.is_only_read {
            if sidecars == Sidecars::Maintained && !files.has_later_wal_writes(&self.path) {
                set_aside(&self.path);
            }
            if presence == Presence::Ended && orphaned_wal::has_frames(&self.path) {
                // Nothing may open the database with that WAL. The next check must find the same writes.
                return Ok(Presence::Interrupted);
            }
        }
        if presence.forbids_writes() {
            files.complete(&self.last.files, &self.path, &comparison)?;
            self.last.files = files;
            self.last.bystander = self.suspicion.bystander();
            self.is_new = false;
        }
        Ok(self.store(presence, sidecars))
    }

    fn observe(&mut self, writes: Writes) -> Presence {
        let mut holders = read_holders(&self.path);
        if self.is_only_read {
            // The program only reads. Keep the suspicion, or its lock pattern would stop the daemon again.
            holders.commit = None;
        }
        let presence = self.suspicion.observe(holders, writes, Instant::now());
        self.is_only_read |= presence == Presence::Connected && self.has_no_writers();
        match presence {
            Presence::Connected if self.is_only_read => Presence::Reading,
            Presence::Interrupted if self.is_only_read => Presence::Ended,
            other => other,
        }
    }

    /// Returns whether the program is connected although no process, not even this one, has the file open for writing.
    fn has_no_writers(&self) -> bool {
        let has_writers =
            descriptors::keep_open(&self.path).and_then(|kept| kept.with(platform::is_open_for_writing)?);
        has_writers == Some(false) && read_holders(&self.path).database == Some(self.last.holder)
    }

    /// Brings the marker file up to date, and returns `presence`.
    fn store(&mut self, presence: Presence, sidecars: Sidecars) -> Presence {
        if sidecars == Sidecars::Untouched {
            return presence;
        }
        if !presence.forbids_writes() {
            // A marker that stays is outdated by the next write.
            let _ = std::fs::remove_file(marker_path(&self.path));
        } else if self.stored.as_ref() != Some(&self.last) {
            self.stored = Some(self.last.clone());
            if let Err(error) = self.last.write(&self.path) {
                tracing::warn!(database = %self.path.display(), %error, "cannot record that the file has a separate WAL");
            }
        }
        presence
    }
}

#[cfg(test)]
mod tests;
