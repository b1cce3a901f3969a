//! The kinds of write jobs, with the urgency and durability of each.

use std::time::Duration;

use crate::telemetry::metrics::Holder;
use outboxd_core::relay::jobs::Follows;
use outboxd_core::sqlite::connection::Synchronous;

/// The kind of a write job, which determines its urgency, its durability and its label in the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Lease,
    Settle(Follows),
    Release,
    /// Leader election, and recovery of the leases of a previous leader or publisher.
    Own,
    Apply,
    /// A few inbound events, with no backlog behind them.
    ApplyFew,
    Asset,
    Enqueue,
    Prune,
    Operate,
}

/// How long a job that nothing waits for is delayed so that it can share a transaction.
///
/// Results that are recorded together with the next lease need no commit of their own, and pages that hold rows of
/// several publishers are written only once.
const COMPANY: Duration = Duration::from_millis(10);

impl Kind {
    /// Returns whether the job's changes matter only to the relay itself.
    pub(super) fn is_relays(self) -> bool {
        match self {
            Kind::Lease | Kind::Settle(_) | Kind::Release => true,
            Kind::Own | Kind::Apply | Kind::ApplyFew | Kind::Asset | Kind::Enqueue | Kind::Prune | Kind::Operate => {
                false
            }
        }
    }

    /// Returns the metrics label for the time that this job holds the write lock.
    pub(super) fn holder(self) -> Holder {
        match self {
            Kind::Lease | Kind::Settle(_) | Kind::Release | Kind::Own => Holder::relay,
            Kind::Apply | Kind::ApplyFew => Holder::inbox,
            Kind::Asset | Kind::Enqueue => Holder::ingest,
            Kind::Prune => Holder::retention,
            Kind::Operate => Holder::operator,
        }
    }

    /// Returns how long the job may be delayed for batching.
    ///
    /// Zero means that a caller is waiting. Such a job may also skip the gaps left for other writers, up to a limit.
    pub(super) fn patience(self) -> Duration {
        match self {
            Kind::Settle(_) | Kind::Release | Kind::Prune => COMPANY,
            Kind::Lease | Kind::Own | Kind::Apply | Kind::ApplyFew | Kind::Asset | Kind::Enqueue | Kind::Operate => {
                Duration::ZERO
            }
        }
    }

    /// Returns the minimum time since our last commit, for applications that use deferred write transactions.
    ///
    /// Each of our commits can fail a deferred transaction that begins during it, especially if it fsyncs under the
    /// lock, so fewer and larger commits are safer. `sync_hold` is the typical lock hold time of such a commit.
    pub(super) fn spacing(self, sync_hold: Duration) -> Duration {
        match self {
            Kind::ApplyFew => (sync_hold * 400).clamp(Duration::from_millis(100), Duration::from_secs(1)),
            Kind::Prune => Duration::from_millis(50),
            _ => Duration::ZERO,
        }
    }
}

/// The settings that let some commits be acknowledged before they are on disk. All other commits are synced first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Durability {
    /// The sync level for recording publish results (`database.synchronous`).
    pub settle: Synchronous,
    /// Whether a lease is synced before its events are published (`relay.barrier`).
    pub barrier: bool,
}

/// When a commit has to be on disk, from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Due {
    /// With the next fsync, whenever that happens.
    Later,
    /// Before the caller gets its reply. Only the relay acts on such a commit, so the lock is released before the
    /// fsync.
    Answer,
    /// Before the commit becomes visible.
    Commit,
}

impl Durability {
    /// Returns when a job of this kind has to be on disk.
    ///
    /// Losing a recorded result in a power failure only repeats a publish, which the stream's deduplication or the
    /// lookup before resending makes harmless. The commit of a lease is the barrier against phantom events: once it is
    /// on disk, so is everything that was read before it. Without the barrier, events are published without waiting for
    /// the disk.
    pub(super) fn of(self, kind: Kind) -> Due {
        match kind {
            Kind::Settle(_) if self.settle == Synchronous::Normal => Due::Later,
            Kind::Lease if !self.barrier => Due::Later,
            // Rows that reappear after a power failure are deleted again.
            Kind::Prune => Due::Later,
            Kind::Settle(Follows::Part) => Due::Later,
            Kind::Lease | Kind::Settle(_) | Kind::Release | Kind::Own => Due::Answer,
            Kind::Apply | Kind::ApplyFew | Kind::Asset | Kind::Enqueue | Kind::Operate => Due::Commit,
        }
    }
}
