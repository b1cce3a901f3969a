//! Infers from other programs' use of the application's file whether a program may be copying the file. Pure.
//!
//! `cp` and `tar` take no lock, and a write in the middle of their copy makes it corrupt.

use std::time::{Duration, Instant};

use outboxd_store::sqlite::journal::Journal;

/// The longest pause that is expected between two reads of a program that is copying the file.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// The longest time for which the reader postpones a write because a program may be copying an idle file.
pub(super) const MAX_COPY_TIME: Duration = Duration::from_secs(600);

/// What another program has last done with the application's file, its WAL or its journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileUse {
    /// The program has opened the database but not the WAL. A SQLite connection in WAL mode would open both.
    Opened,
    /// The program has read one of the three files.
    Read,
    /// The program has written or closed one of the three files, or has opened the WAL.
    Other,
}

/// The signs that a program is copying the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyEvidence {
    None,
    /// A program has the file open. An idle SQLite connection can look the same.
    Open,
    /// A program has just read from the file.
    Reading,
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

    pub(super) fn evidence(&self, journal: Journal, now: Instant) -> CopyEvidence {
        // With a rollback journal, a read alone is no evidence: every transaction reads the header, and the
        // application's commit spoils a copy whatever outboxd does. In WAL mode, a commit only appends to the WAL. A
        // copy that continues after the commit is still good, so its reads are evidence.
        let are_reads_evidence = self.is_held_open || journal == Journal::Wal;
        if are_reads_evidence && self.is_being_read(now) {
            CopyEvidence::Reading
        } else if self.is_held_open {
            CopyEvidence::Open
        } else {
            CopyEvidence::None
        }
    }

    /// Returns whether the rollback of a hot journal must wait, because a program may be copying the journal or the
    /// database.
    pub(super) fn postpones_rollback(&self, changed_at: Instant, now: Instant) -> bool {
        let may_be_copied = self.is_held_open || self.is_being_read(now);
        may_be_copied && now < changed_at + MAX_COPY_TIME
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
        assert_eq!(copying.evidence(Journal::Wal, now + MAX_COPY_TIME), CopyEvidence::Open);
        copying.record(FileUse::Other, now);
        assert_eq!(copying.evidence(Journal::Wal, now), CopyEvidence::None);
        copying.record(FileUse::Read, now);
        assert_eq!(copying.evidence(Journal::Wal, now), CopyEvidence::Reading);
        assert_eq!(copying.evidence(Journal::Rollback, now), CopyEvidence::None);
        assert_eq!(copying.evidence(Journal::Wal, now + READ_INTERVAL), CopyEvidence::None);
    }
}
