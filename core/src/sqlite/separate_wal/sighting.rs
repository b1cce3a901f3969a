//! Decides when a program with a separate WAL has gone, and whether our own WAL still fits the database. Pure.

use std::time::Instant;

use super::LASTING;

/// The IDs of the other processes whose locks the kernel reports first. All processes in other containers have the ID 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Holders {
    /// The holder of the database's shared lock.
    pub(super) database: Option<i32>,
    /// The holder of a lock on our -shm file.
    pub(super) index: Option<i32>,
}

/// Which files were written since the previous observation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Writes {
    pub(super) to_database: bool,
    pub(super) to_wal: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    /// The program still has its lock.
    Connected,
    /// The program is connected, but cannot write.
    Reading,
    /// The program has gone. Its WAL may still have commits, or our WAL is stale and has not been set aside.
    Interrupted,
    /// The program has checkpointed its WAL, or the database is in use with our WAL.
    Ended,
}

#[derive(Debug)]
pub(super) struct Sighting {
    holder: i32,
    /// The process that has been using our WAL, and since when.
    index_user: Option<(i32, Instant)>,
    is_our_wal_stale: bool,
}

impl Sighting {
    pub(super) fn new(holder: i32) -> Self {
        Self { holder, index_user: None, is_our_wal_stale: false }
    }

    /// Returns whether the database was written after our WAL, by a program that did not use that WAL.
    pub(super) fn is_our_wal_stale(&self) -> bool {
        self.is_our_wal_stale
    }

    pub(super) fn observe(&mut self, holders: Holders, writes: Writes, now: Instant) -> Presence {
        // A command or a shell on our side of the mount uses our WAL too, and must not hide the program.
        let is_connected = holders.database == Some(self.holder) && holders.index != holders.database;
        let may_be_own_checkpoint = is_connected && (self.index_user.is_some() || holders.index.is_some());
        if writes.to_wal {
            self.is_our_wal_stale = false;
        } else if writes.to_database && !may_be_own_checkpoint {
            self.is_our_wal_stale = true;
        }
        self.index_user = holders.index.map(|user| match self.index_user {
            Some((known, since)) if known == user => (user, since),
            _ => (user, now),
        });
        if is_connected {
            return Presence::Connected;
        }
        let is_our_wal_in_use = self.index_user.is_some_and(|(_, since)| since + LASTING <= now);
        if is_our_wal_in_use {
            self.is_our_wal_stale = false;
            return Presence::Ended;
        }
        if writes.to_database || writes.to_wal { Presence::Ended } else { Presence::Interrupted }
    }
}

#[cfg(test)]
mod tests {
    use super::Presence::{Connected, Ended, Interrupted};
    use super::*;

    const NOBODY: Holders = Holders { database: None, index: None };
    const SEPARATE: Holders = Holders { database: Some(7), index: None };
    const BOTH: Holders = Holders { database: Some(7), index: Some(8) };
    const SHARING: Holders = Holders { database: Some(8), index: Some(8) };
    const NOTHING: Writes = Writes { to_database: false, to_wal: false };
    const CHECKPOINT: Writes = Writes { to_database: true, to_wal: false };
    const COMMIT: Writes = Writes { to_database: false, to_wal: true };

    #[test]
    fn only_evidence_ends_a_sighting_or_makes_our_wal_stale() {
        for (story, observations, presence, is_stale) in [
            ("it checkpoints", [(SEPARATE, CHECKPOINT), (SEPARATE, NOTHING)], Connected, true),
            ("it closes", [(SEPARATE, NOTHING), (NOBODY, CHECKPOINT)], Ended, true),
            ("a command reads after it has closed", [(SEPARATE, NOTHING), (SHARING, CHECKPOINT)], Ended, true),
            ("it returns and checkpoints our WAL", [(SHARING, CHECKPOINT), (SHARING, NOTHING)], Ended, false),
            ("it is killed", [(NOBODY, NOTHING), (NOBODY, NOTHING)], Interrupted, false),
            ("a shell stays beside it", [(BOTH, NOTHING), (BOTH, NOTHING)], Connected, false),
            ("our WAL is checkpointed", [(BOTH, COMMIT), (SEPARATE, CHECKPOINT)], Connected, false),
            ("a command reads after the kill", [(NOBODY, NOTHING), (SHARING, NOTHING)], Interrupted, false),
            ("it connects to our WAL", [(SHARING, NOTHING), (SHARING, NOTHING)], Ended, false),
            ("it commits to our WAL", [(NOBODY, NOTHING), (SHARING, COMMIT)], Ended, false),
        ] {
            let mut sighting = Sighting::new(7);
            let mut now = Instant::now();
            let [_, last] = observations.map(|(holders, writes)| {
                now += LASTING;
                sighting.observe(holders, writes, now)
            });
            assert_eq!((last, sighting.is_our_wal_stale()), (presence, is_stale), "{story}");
        }
    }
}
