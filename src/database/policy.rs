//! The settings that differ between a file that stays open and one that is opened only while it has work.

use std::time::Duration;

/// How the actors treat their database file. It does not change while the file is open.
#[derive(Clone, Copy, Debug)]
pub struct FilePolicy {
    /// Whether the writer leaves the sync of an election's transaction to the barrier of the next event.
    pub(crate) defers_leadership_sync: bool,
    /// The interval of the checkpointer's ticks. A database without a commit between two ticks is idle.
    pub(crate) checkpoint_interval: Duration,
    pub(crate) idle_checkpoint: IdleCheckpoint,
    pub(crate) when_alone: WhenAlone,
    /// How often to check whether the application has closed the file, if that is not reported.
    pub(crate) close_poll_interval: Duration,
    pub(crate) retention_rounds: RetentionRounds,
    /// Whether the status keeps the parked aggregates and the state of the webhooks after their actors have stopped.
    pub(crate) keeps_relay_status: bool,
}

/// What the checkpointer does with the WAL of an idle database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IdleCheckpoint {
    /// Copies the WAL's frames to the database file.
    CopyFrames,
    /// Copies the frames and empties the WAL.
    EmptyWal,
}

/// What happens to a database that no other process has open. See [`super::last_close`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WhenAlone {
    Nothing,
    EmptyWal,
    /// Also closes the connections until there is work.
    Close,
}

/// When the retention worker begins a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetentionRounds {
    /// After a fixed pause.
    Periodic,
    /// When the schedule that is stored in the file calls for one.
    Scheduled,
}

impl FilePolicy {
    /// For outboxd's own file in the external setup, and for an embedded daemon, which cannot see its host's locks.
    pub const ALWAYS_OPEN: Self = Self {
        defers_leadership_sync: false,
        checkpoint_interval: Duration::from_secs(1),
        idle_checkpoint: IdleCheckpoint::CopyFrames,
        when_alone: WhenAlone::Nothing,
        close_poll_interval: Duration::from_millis(50),
        retention_rounds: RetentionRounds::Periodic,
        keeps_relay_status: false,
    };

    /// For the only database of a daemon, if the application opens it too.
    pub(crate) const SHARED: Self = Self { when_alone: WhenAlone::Close, ..Self::ALWAYS_OPEN };

    /// For the file of a tenant, which is usually open for milliseconds.
    pub(crate) const OPEN_ON_DEMAND: Self = Self {
        // A takeover precedes nearly every event.
        defers_leadership_sync: true,
        // The file may be renamed or replaced while a slow request keeps it open, so its WAL is emptied early.
        checkpoint_interval: Duration::from_millis(200),
        idle_checkpoint: IdleCheckpoint::EmptyWal,
        when_alone: WhenAlone::EmptyWal,
        // Most openings are over by then.
        close_poll_interval: Duration::from_millis(20),
        retention_rounds: RetentionRounds::Scheduled,
        // The tenant's problems are still reported after its file is closed.
        keeps_relay_status: true,
    };
}
