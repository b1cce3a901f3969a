//! Infers from other programs' use of the application's file whether one of them may be copying it. Pure.
//!
//! `cp` and `tar` take no lock, and a write in the middle of their copy makes it corrupt.

use std::time::{Duration, Instant};

use crate::sqlite::journal::Journal;

/// The longest pause between two reads of a copy.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// For how long a program that may be copying an idle file can postpone a write.
pub(super) const MAX_COPY_TIME: Duration = Duration::from_secs(600);

/// What another program has last done with the application's file, its WAL or its journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileUse {
    /// It has opened the database and no WAL, which a SQLite connection in WAL mode would have.
    Opened,
    /// It has read one of them.
    Read,
    /// It has written or closed one of them, or has opened the WAL.
    Other,
}

#[derive(Debug, Default)]
pub(super) struct Copying {
    is_held_open: bool,
    read_at: Option<Instant>,
}

impl Copying {
    pub(super) fn record(&mut self, file_use: FileUse, now: Instant) {
        match file_use {
            FileUse::Opened => self.is_held_open = true,
            FileUse::Read => self.read_at = Some(now),
            FileUse::Other => *self = Self::default(),
        }
    }

    /// Returns whether a program may be copying the file.
    pub(super) fn is_possible(&self, journal: Journal, now: Instant) -> bool {
        match journal {
            // Every transaction reads the header there, and a commit spoils a copy with or without outboxd.
            Journal::Rollback => self.is_held_open,
            // A commit only appends to the WAL, so a copy that goes on after it is still good.
            Journal::Wal => self.is_held_open || self.is_being_read(now),
        }
    }

    /// Returns whether a program may be copying a file that has a hot journal, or that journal.
    pub(super) fn is_possible_after_crash(&self, now: Instant) -> bool {
        self.is_held_open || self.is_being_read(now)
    }

    fn is_being_read(&self, now: Instant) -> bool {
        self.read_at.is_some_and(|read_at| now < read_at + READ_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_that_goes_on_after_a_commit_shows_by_its_reads() {
        let mut copying = Copying::default();
        let now = Instant::now();
        copying.record(FileUse::Opened, now);
        copying.record(FileUse::Read, now);
        assert!(copying.is_possible(Journal::Wal, now + MAX_COPY_TIME));
        copying.record(FileUse::Other, now);
        assert!(!copying.is_possible(Journal::Wal, now));
        copying.record(FileUse::Read, now);
        assert!(copying.is_possible(Journal::Wal, now));
        assert!(!copying.is_possible(Journal::Rollback, now));
        assert!(!copying.is_possible(Journal::Wal, now + READ_INTERVAL));
    }
}
