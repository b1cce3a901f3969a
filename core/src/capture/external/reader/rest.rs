//! Decides, without opening the application's file, whether the reader has a reason to look at it again.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::file::{Probe, Sidecars};
use crate::capture::external::store::Cursor;
use crate::sqlite::claim::has_frames;

/// The longest time between two steps. Each notices a write that was not reported, and a requested backfill.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// How long the file is left alone after its -wal or -shm file has disappeared. Opening it would create them again,
/// and their directory could not be removed.
const REMOVAL_TIME: Duration = Duration::from_secs(1);

/// Nothing is due. A write to the application's file ends it.
#[derive(Debug)]
pub(super) struct Rest {
    /// The canonical path of the file.
    path: PathBuf,
    until: Option<Instant>,
    /// The state for which that was decided.
    cursor: Cursor,
    sidecars: SidecarState,
    /// Another process had the file open, and the WAL was not empty.
    awaits_last_close: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SidecarState {
    /// The file is in rollback mode.
    Unused,
    Present,
    MissingSince(Instant),
}

impl Rest {
    pub(super) fn new(path: PathBuf, until: Option<Instant>, cursor: Cursor) -> Self {
        Self { path, until, cursor, sidecars: SidecarState::Unused, awaits_last_close: false }
    }

    /// Makes it the rest of a file in WAL mode. If it `awaits_last_close`, it ends when the application closes the file
    /// or dies, so that the WAL can be emptied.
    pub(super) fn with_wal(self, awaits_last_close: bool) -> Self {
        Self { sidecars: SidecarState::Present, awaits_last_close, ..self }
    }

    /// Returns how long to wait before the next step, or `None` if the rest is over.
    pub(super) fn remaining(&mut self, cursor: Cursor, now: Instant) -> Option<Duration> {
        if self.sidecars == SidecarState::Present && !Sidecars::read(&self.path).exist() {
            self.sidecars = SidecarState::MissingSince(now);
        }
        if let SidecarState::MissingSince(since) = self.sidecars
            && now < since + REMOVAL_TIME
        {
            return Some(since + REMOVAL_TIME - now);
        }
        if cursor != self.cursor || self.has_abandoned_wal() {
            return None;
        }
        match self.until {
            None => Some(MAX_WAIT),
            Some(until) if now < until => Some(MAX_WAIT.min(until - now)),
            Some(_) => None,
        }
    }

    fn has_abandoned_wal(&self) -> bool {
        self.awaits_last_close && has_frames(&self.path) && Probe::read(&self.path).is_some_and(|file| !file.is_shared)
    }
}
