//! Decides when a program with a separate WAL has gone, and whether our own WAL still fits the database. Performs
//! no I/O.
//!
//! | The program | The suspicion ends once |
//! |---|---|
//! | Is connected | Another process has kept our index for [`LASTING`], and our WAL has received a commit meanwhile |
//! | Has gone, or uses our index itself | The database or our WAL is written, or a process other than the bystander has kept our index for [`LASTING`] |
//!
//! The *bystander* is a process that has used our index since the program was connected, such as an idle shell. Its lock
//! keeps a closing program from checkpointing, so the separate WAL may still have commits.
//!
//! Our WAL becomes stale when the database is written by anything but a checkpoint of that WAL. It stays stale until it
//! receives a commit.

use std::time::Instant;

use super::LASTING;
use crate::sqlite::wal::index::CommitId;

/// The IDs of the other processes whose locks the kernel reports first. All processes in other containers have the ID 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Holders {
    /// The holder of the database's shared lock.
    pub(super) database: Option<i32>,
    /// The holder of a lock on our -shm file.
    pub(super) index: Option<i32>,
    /// The last commit since our index has been in use without interruption.
    pub(super) commit: Option<CommitId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DatabaseWrite {
    None,
    /// A checkpoint of our WAL, or a write that is not known to be later than a commit in our WAL.
    Compatible,
    /// The contents have changed, and no checkpoint of our WAL explains the change.
    Foreign,
    /// The file has a new mtime or size, and its earlier contents are unknown.
    Unknown,
}

/// Which files were written since the previous observation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Writes {
    pub(super) to_database: DatabaseWrite,
    pub(super) to_wal: bool,
}

impl Writes {
    pub(super) const NONE: Self = Self { to_database: DatabaseWrite::None, to_wal: false };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    /// The program still has its lock.
    Connected,
    /// The program counts as connected, but a check within [`LASTING`] may decide otherwise.
    Undecided,
    /// The program is connected, but cannot write.
    Reading,
    /// The program has gone. Its WAL may still have commits, or our WAL is stale and has not been set aside.
    Interrupted,
    /// The program has checkpointed its WAL, or the database is in use with our WAL.
    Ended,
}

impl Presence {
    pub(super) fn forbids_writes(self) -> bool {
        matches!(self, Self::Connected | Self::Undecided | Self::Interrupted)
    }
}

/// The process that has been using our WAL.
#[derive(Clone, Copy, Debug)]
struct IndexUser {
    pid: i32,
    since: Instant,
    /// The last commit at the latest observation.
    commit: Option<CommitId>,
}

#[derive(Debug)]
pub(super) struct Suspicion {
    holder: i32,
    /// The holder has shown the lock pattern, and nothing suggests that it has closed the file since.
    has_stayed: bool,
    index_user: Option<IndexUser>,
    bystander: Option<i32>,
    /// The last commit before the suspicion, or before the current user of the index succeeded another one.
    earlier_commit: Option<CommitId>,
    is_our_wal_stale: bool,
}

impl Suspicion {
    pub(super) fn new(holder: i32, earlier_commit: Option<CommitId>, bystander: Option<i32>) -> Self {
        Self { holder, has_stayed: false, index_user: None, bystander, earlier_commit, is_our_wal_stale: false }
    }

    pub(super) fn bystander(&self) -> Option<i32> {
        self.bystander
    }

    /// Returns whether the database was written after our WAL, by a program that did not use that WAL.
    pub(super) fn is_our_wal_stale(&self) -> bool {
        self.is_our_wal_stale
    }

    pub(super) fn observe(&mut self, holders: Holders, writes: Writes, now: Instant) -> Presence {
        let is_database_written = writes.to_database != DatabaseWrite::None;
        let is_connected = self.follow_holder(holders, is_database_written);
        let may_be_own_checkpoint = is_connected && (self.index_user.is_some() || holders.index.is_some());
        match writes.to_database {
            _ if writes.to_wal => self.is_our_wal_stale = false,
            DatabaseWrite::Foreign => self.is_our_wal_stale = true,
            DatabaseWrite::Unknown if !may_be_own_checkpoint => self.is_our_wal_stale = true,
            DatabaseWrite::Unknown | DatabaseWrite::Compatible | DatabaseWrite::None => {}
        }
        self.follow_index_user(holders, now);
        self.bystander = holders.index.filter(|user| is_connected || self.bystander == Some(*user));
        let has_new_commit = holders.commit.is_some() && holders.commit != self.earlier_commit;
        if is_connected && !has_new_commit {
            return Presence::Connected;
        }
        let has_lasting_user = self.index_user.is_some_and(|user| user.since + LASTING <= now);
        let is_our_wal_in_use = has_lasting_user && (has_new_commit || self.bystander.is_none());
        if is_our_wal_in_use {
            self.is_our_wal_stale = false;
            return Presence::Ended;
        }
        if is_connected {
            return Presence::Undecided;
        }
        if is_database_written || writes.to_wal { Presence::Ended } else { Presence::Interrupted }
    }

    /// Returns whether the program is connected without using our index.
    fn follow_holder(&mut self, holders: Holders, is_database_written: bool) -> bool {
        let has_lock = holders.database == Some(self.holder);
        let may_have_closed = !has_lock || is_database_written;
        let shows_lock_pattern = has_lock && holders.index.is_none();
        self.has_stayed = shows_lock_pattern || self.has_stayed && !may_have_closed;
        // A command or a shell on our side of the mount uses our WAL too, and must not hide the program. In another
        // container it has the same ID as the program.
        let may_be_other_process = self.holder == 0 && self.has_stayed;
        has_lock && (holders.index != holders.database || may_be_other_process)
    }

    fn follow_index_user(&mut self, holders: Holders, now: Instant) {
        let mut since = now;
        match self.index_user {
            Some(user) if holders.index == Some(user.pid) => since = user.since,
            Some(user) => self.earlier_commit = user.commit.or(self.earlier_commit),
            None => {}
        }
        self.index_user = holders.index.map(|pid| IndexUser { pid, since, commit: holders.commit });
    }
}

#[cfg(test)]
mod tests {
    use super::Presence::{Connected, Ended, Interrupted, Undecided};
    use super::*;

    const NOBODY: Holders = Holders { database: None, index: None, commit: None };
    const SEPARATE: Holders = Holders { database: Some(7), ..NOBODY };
    const BOTH: Holders = Holders { index: Some(8), ..SEPARATE };
    const SHARING: Holders = Holders { database: Some(8), ..BOTH };
    const NOTHING: Writes = Writes::NONE;
    const CHECKPOINT: Writes = Writes { to_database: DatabaseWrite::Unknown, ..NOTHING };
    const OWN_CHECKPOINT: Writes = Writes { to_database: DatabaseWrite::Compatible, ..NOTHING };
    const FOREIGN: Writes = Writes { to_database: DatabaseWrite::Foreign, ..NOTHING };
    const COMMIT: Writes = Writes { to_wal: true, ..NOTHING };

    fn commit(count: u32) -> Option<CommitId> {
        Some(CommitId { count, checksum: [count; 2] })
    }

    /// Returns the presence after observations at intervals of half of [`LASTING`].
    fn presence_after(holder: i32, observations: &[(Holders, Writes)]) -> Option<Presence> {
        let mut suspicion = Suspicion::new(holder, commit(5), None);
        let mut now = Instant::now();
        let mut presence = None;
        for (holders, writes) in observations {
            now += LASTING / 2;
            presence = Some(suspicion.observe(*holders, *writes, now));
        }
        presence
    }

    #[test]
    fn connected_program_is_dismissed_only_by_a_process_that_stays_and_commits() {
        let idle = (BOTH, NOTHING);
        let committing = (Holders { commit: commit(1), ..BOTH }, COMMIT);
        let committed = (committing.0, NOTHING);
        let inheriting = (Holders { commit: commit(5), ..BOTH }, NOTHING);
        let successor = (Holders { index: Some(9), ..committed.0 }, NOTHING);
        for (story, observations, presence) in [
            ("it commits at once and stays", &[committing, committed, committed][..], Ended),
            ("it commits later", &[idle, idle, idle, committing], Ended),
            ("it has committed before this process started", &[committed; 3], Ended),
            ("it has not stayed long enough", &[committing, committed], Undecided),
            (
                "it connects for each request",
                &[committing, (SEPARATE, NOTHING), committing, (SEPARATE, COMMIT)],
                Connected,
            ),
            ("a shell is idle", &[idle; 4], Connected),
            ("a shell follows a brief commit", &[(BOTH, COMMIT), idle, idle, idle], Connected),
            ("a shell keeps the index of the daemon's commits", &[inheriting; 4], Connected),
            ("a shell keeps the index of a brief commit", &[committing, successor, successor, successor], Connected),
        ] {
            assert_eq!(presence_after(7, observations), Some(presence), "{story}");
        }
    }

    #[test]
    fn idle_shell_that_outlasts_the_program_does_not_end_the_suspicion() {
        let beside = (BOTH, NOTHING);
        let alone = (SHARING, NOTHING);
        let successor = (Holders { database: Some(9), index: Some(9), commit: None }, NOTHING);
        for (story, observations, presence) in [
            ("the shell stays idle", &[beside, alone, alone, alone][..], Interrupted),
            ("the program checkpoints its WAL", &[beside, alone, alone, (SHARING, FOREIGN)], Ended),
            ("it is an application, and commits", &[beside, alone, alone, (SHARING, COMMIT)], Ended),
            ("another process succeeds it", &[beside, alone, successor, successor, successor], Ended),
            ("it connects after the program has gone", &[(NOBODY, NOTHING), alone, alone, alone], Ended),
        ] {
            assert_eq!(presence_after(7, observations), Some(presence), "{story}");
        }
    }

    #[test]
    fn idle_shell_in_another_container_does_not_hide_a_program_that_has_stayed() {
        let separate = (Holders { database: Some(0), ..NOBODY }, NOTHING);
        let shell = (Holders { index: Some(0), ..separate.0 }, NOTHING);
        assert_eq!(presence_after(0, &[separate, shell, shell, shell]), Some(Connected));
        assert_eq!(presence_after(0, &[separate, (NOBODY, NOTHING), shell, shell, shell]), Some(Ended));
        assert_eq!(presence_after(0, &[separate, (shell.0, FOREIGN)]), Some(Ended));
    }

    #[test]
    fn only_evidence_ends_a_suspicion_or_makes_our_wal_stale() {
        for (story, observations, presence, is_stale) in [
            ("it checkpoints", [(SEPARATE, CHECKPOINT), (SEPARATE, NOTHING)], Connected, true),
            ("it closes", [(SEPARATE, NOTHING), (NOBODY, CHECKPOINT)], Ended, true),
            ("a command reads after it has closed", [(SEPARATE, NOTHING), (SHARING, CHECKPOINT)], Ended, true),
            ("it returns and checkpoints our WAL", [(SHARING, CHECKPOINT), (SHARING, NOTHING)], Ended, false),
            ("it is killed", [(NOBODY, NOTHING), (NOBODY, NOTHING)], Interrupted, false),
            ("a shell stays beside it", [(BOTH, NOTHING), (BOTH, NOTHING)], Connected, false),
            ("our WAL is checkpointed", [(BOTH, COMMIT), (SEPARATE, CHECKPOINT)], Connected, false),
            (
                "our WAL is checkpointed between two checks",
                [(SEPARATE, NOTHING), (SEPARATE, OWN_CHECKPOINT)],
                Connected,
                false,
            ),
            ("our WAL is checkpointed after the kill", [(NOBODY, NOTHING), (NOBODY, OWN_CHECKPOINT)], Ended, false),
            ("it checkpoints beside a shell", [(BOTH, FOREIGN), (SEPARATE, NOTHING)], Connected, true),
            ("a command reads after the kill", [(NOBODY, NOTHING), (SHARING, NOTHING)], Interrupted, false),
            ("it connects to our WAL", [(SHARING, NOTHING), (SHARING, NOTHING)], Ended, false),
            ("it commits to our WAL", [(NOBODY, NOTHING), (SHARING, COMMIT)], Ended, false),
        ] {
            let mut suspicion = Suspicion::new(7, None, None);
            let mut now = Instant::now();
            let [_, last] = observations.map(|(holders, writes)| {
                now += LASTING;
                suspicion.observe(holders, writes, now)
            });
            assert_eq!((last, suspicion.is_our_wal_stale()), (presence, is_stale), "{story}");
        }
    }
}
