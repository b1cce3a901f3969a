//! Compares a [`Sighting`] with the files, and stores it in a marker beside the database.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::sighting::{Presence, Sighting, Writes};
use super::{Sidecars, read_holders, set_aside};
use crate::platform;
use crate::sqlite::connection::{FileIdentity, sidecar};
use crate::sqlite::stamp::FileStamp;
use crate::sqlite::{descriptors, lock_file, orphaned_wal};

const MAX_MARKER_BYTES: u64 = 4_096;

pub(crate) fn marker_path(database: &Path) -> PathBuf {
    sidecar(database, ".outboxd.separate")
}

/// The contents of the marker file.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Marker {
    holder: i32,
    identity: FileIdentity,
    /// The stamp at the last check.
    stamp: FileStamp,
}

impl Marker {
    /// A marker that cannot be decoded is being written, or was cut off by a crash. It applies to the file as it is now.
    fn read(database: &Path) -> Option<Self> {
        const UNKNOWN_HOLDER: i32 = 0;
        let file = lock_file::open_lock_file(&marker_path(database), database, false).ok()?;
        let contents = io::BufReader::new(file.take(MAX_MARKER_BYTES));
        serde_json::from_reader(contents).ok().or_else(|| Self::new(database, UNKNOWN_HOLDER))
    }

    fn new(database: &Path, holder: i32) -> Option<Self> {
        Some(Self { holder, identity: FileIdentity::from_path(database)?, stamp: FileStamp::read(database)? })
    }

    fn write(&self, database: &Path) -> io::Result<()> {
        let mut file = lock_file::open_lock_file(&marker_path(database), database, true)?;
        file.set_len(0)?;
        file.write_all(&serde_json::to_vec(self)?)
    }
}

pub(super) struct SightedFile {
    pub(super) path: PathBuf,
    sighting: Sighting,
    last: Marker,
    /// What this process has last written to the marker file.
    stored: Option<Marker>,
    /// The program has opened the file read-only, so its WAL has no commits.
    is_only_read: bool,
}

impl SightedFile {
    pub(super) fn new(path: &Path, holder: i32) -> Option<Self> {
        Marker::new(path, holder).map(|marker| Self::with(path, marker))
    }

    pub(super) fn from_marker(path: &Path) -> Option<Self> {
        Marker::read(path).map(|marker| Self::with(path, marker))
    }

    fn with(path: &Path, last: Marker) -> Self {
        Self { path: path.into(), sighting: Sighting::new(last.holder), last, stored: None, is_only_read: false }
    }

    pub(super) fn update(&mut self, sidecars: Sidecars) -> Presence {
        // The stamp is read before the locks, so that the checkpoint of a closing program counts as later than its lock.
        let current = Marker::new(&self.path, self.last.holder).filter(|file| file.identity == self.last.identity);
        let earlier = self.last;
        let presence = current.map_or(Presence::Ended, |current| self.observe(current));
        if current.is_some() && self.sighting.is_our_wal_stale() && !self.is_only_read {
            if sidecars == Sidecars::Maintained {
                set_aside(&self.path);
            }
            if presence == Presence::Ended && orphaned_wal::has_frames(&self.path) {
                // Nothing may open the database with that WAL. The next check must find the same writes.
                self.last = earlier;
                return Presence::Interrupted;
            }
        }
        if sidecars == Sidecars::Maintained {
            self.store(presence);
        }
        presence
    }

    fn observe(&mut self, current: Marker) -> Presence {
        let earlier = std::mem::replace(&mut self.last, current).stamp;
        let to_database = current.stamp.has_database_writes_since(&earlier);
        let to_wal = current.stamp.has_wal_writes_since(&earlier);
        let presence = self.sighting.observe(read_holders(&self.path), Writes { to_database, to_wal }, Instant::now());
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

    fn store(&mut self, presence: Presence) {
        if matches!(presence, Presence::Reading | Presence::Ended) {
            // A marker that stays is outdated by the next write.
            let _ = std::fs::remove_file(marker_path(&self.path));
        } else if self.stored.replace(self.last) != Some(self.last)
            && let Err(error) = self.last.write(&self.path)
        {
            tracing::warn!(database = %self.path.display(), %error, "cannot record that the file has a separate WAL");
        }
    }
}
