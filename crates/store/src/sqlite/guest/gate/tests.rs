use super::FileState::{Connected, HasLockDirectory, HasSeparateWal, HasSuperJournal, HotJournal, Plain, UnlockedWal};
use super::Refusal::{LockDirectory, LostLocks, OpenForWriting, SeparateWal, SuperJournal, Unstable, UseUnknown};
use super::*;

const WRITERS: [Writers; 3] = [Writers::None, Writers::Some, Writers::Unknown];

/// What the gate knows besides the state of the files.
#[derive(Clone, Copy, Debug)]
struct Case {
    is_stable: bool,
    is_overwritten: bool,
    uses_lock_directory: bool,
    database_writers: Writers,
}

impl Case {
    fn all() -> impl Iterator<Item = Self> {
        (0..24).map(|number: usize| Self {
            is_stable: number & 1 != 0,
            is_overwritten: number & 2 != 0,
            uses_lock_directory: number & 4 != 0,
            database_writers: WRITERS[number / 8],
        })
    }

    /// Returns the decisions for the daemon and for a command.
    fn decide(self, state: FileState) -> [Option<Refusal>; 2] {
        let Self { is_stable, is_overwritten, uses_lock_directory, database_writers } = self;
        [Occasion::Routine { is_stable, is_overwritten }, Occasion::Explicit]
            .map(|occasion| decide(state, Request { occasion, uses_lock_directory }, is_stable, || database_writers))
    }
}

fn all_states() -> Vec<FileState> {
    let mut states = vec![Connected, HasLockDirectory, HasSeparateWal, HasSuperJournal];
    states.extend([Journal::Wal, Journal::Rollback].map(Plain));
    for writers in WRITERS {
        states.push(HotJournal { writers });
        states.extend([false, true].map(|has_frames| UnlockedWal { has_frames, writers }));
    }
    states
}

/// The table of decisions. Its columns are:
///
/// 1. The files are stable.
/// 2. They are stable, and a process has the database open for writing.
/// 3. They have just changed.
/// 4. They have just changed, and a process has the database open for writing.
fn row(state: FileState) -> [Option<Refusal>; 4] {
    match state {
        Connected | Plain(Journal::Rollback) => [None; 4],
        Plain(Journal::Wal) | UnlockedWal { has_frames: false, writers: Writers::None } => {
            [None, None, None, Some(Unstable)]
        }
        HotJournal { writers: Writers::None } | UnlockedWal { has_frames: true, writers: Writers::None } => {
            [None, Some(OpenForWriting), Some(Unstable), Some(Unstable)]
        }
        HotJournal { writers: Writers::Some } => [OpenForWriting, OpenForWriting, Unstable, Unstable].map(Some),
        UnlockedWal { writers: Writers::Some, .. } => [Some(LostLocks); 4],
        HotJournal { writers: Writers::Unknown } | UnlockedWal { writers: Writers::Unknown, .. } => {
            [Some(UseUnknown); 4]
        }
        HasLockDirectory => [Some(LockDirectory); 4],
        HasSeparateWal => [Some(SeparateWal); 4],
        HasSuperJournal => [Some(SuperJournal); 4],
    }
}

#[test]
fn daemon_and_command_follow_the_table_in_every_state() {
    for state in all_states() {
        for case in Case::all() {
            let is_open = case.database_writers == Writers::Some;
            let column = 2 * usize::from(!case.is_stable) + usize::from(is_open);
            let mut daemon = row(state)[column];
            let mut command = daemon;
            // Only the daemon has seen that the last change was no commit.
            if state == Plain(Journal::Rollback) && case.is_overwritten && column == 3 {
                daemon = Some(Unstable);
            }
            // A command may write once a driver with a lock directory has certainly closed the file.
            if case.uses_lock_directory {
                daemon = Some(LockDirectory);
                let may_be_open = is_open || case.database_writers == Writers::Unknown && platform::HAS_LEASES;
                command = if may_be_open { daemon } else { command };
            }
            assert_eq!(case.decide(state), [daemon, command], "{state:?}, {case:?}");
        }
    }
}
