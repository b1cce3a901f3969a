//! The kinds of write jobs, with the urgency and durability of each.

use std::time::Duration;

use crate::telemetry::metrics::WriteLockHolder;
use outboxd_relay::publisher::jobs::NextWrite;
use outboxd_store::sqlite::connection::Synchronous;
use outboxd_store::sqlite::writes::inbox_gaps::InboxLoad;

/// The kind of a write job, which determines its urgency, its durability and its label in the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobKind {
    Lease,
    Record(NextWrite),
    Release,
    /// The position and the results of a webhook, which does its own batching.
    Webhook,
    /// Leader election, and recovery of the leases of a previous leader or publisher.
    Leadership,
    Apply,
    /// A few inbound events, with no backlog behind them.
    ApplyFew,
    /// Inbound events of an inbox that is behind its stream, or that retries waiting events.
    ApplyBacklog,
    /// An operator's retry of dead letters or waiting events.
    Retry,
    Asset,
    Enqueue,
    /// A batch from the change log of another file.
    Capture,
    Prune,
    Operate,
    /// A step of an erasure, which holds the write lock no longer than retention.
    Erase,
}

/// How long a job that nothing waits for is delayed so that it can share a transaction.
///
/// Results that are recorded together with the next lease need no commit of their own, and pages that hold rows of
/// several publishers are written only once.
const BATCH_DELAY: Duration = Duration::from_millis(10);

impl JobKind {
    /// Returns whether the job's changes matter only to the relay itself.
    pub(super) fn is_relay_internal(self) -> bool {
        matches!(self, JobKind::Lease | JobKind::Record(_) | JobKind::Release | JobKind::Webhook)
    }

    /// Returns whether the job's commit can be lost without losing an event, the effect of an event, or an erasure.
    pub(super) fn is_expendable(self) -> bool {
        self.is_relay_internal()
            || matches!(self, JobKind::Leadership | JobKind::Prune | JobKind::Operate | JobKind::Retry)
    }

    /// Returns whether the job runs without a savepoint, so that its failure aborts the whole transaction.
    ///
    /// These jobs rarely fail. A savepoint would copy each page that they change to memory, which is 15 MiB for a batch of
    /// a capture, and the C library keeps that much for every thread that has run one.
    pub(super) fn skips_savepoint(self) -> bool {
        self.is_relay_internal() || self == JobKind::Capture
    }

    /// Returns `None` unless the job is one of those that leave the inbox's gaps.
    pub(super) fn inbox_load(self) -> Option<InboxLoad> {
        match self {
            JobKind::Apply | JobKind::ApplyFew => Some(InboxLoad::KeepingUp),
            JobKind::ApplyBacklog | JobKind::Retry => Some(InboxLoad::Backlog),
            _ => None,
        }
    }

    /// Returns the metrics label for the time that this job holds the write lock.
    pub(super) fn holder(self) -> WriteLockHolder {
        match self {
            JobKind::Lease | JobKind::Record(_) | JobKind::Release | JobKind::Webhook | JobKind::Leadership => {
                WriteLockHolder::relay
            }
            JobKind::Apply | JobKind::ApplyFew | JobKind::ApplyBacklog => WriteLockHolder::inbox,
            JobKind::Asset | JobKind::Enqueue | JobKind::Capture => WriteLockHolder::ingest,
            JobKind::Prune => WriteLockHolder::retention,
            JobKind::Operate | JobKind::Retry | JobKind::Erase => WriteLockHolder::operator,
        }
    }

    /// Returns how long the job may be delayed for batching.
    ///
    /// Zero means that a caller is waiting. Such a job may also skip the gaps left for other writers, up to a limit.
    pub(super) fn batch_delay(self) -> Duration {
        match self {
            JobKind::Record(_) | JobKind::Release | JobKind::Prune => BATCH_DELAY,
            _ => Duration::ZERO,
        }
    }

    /// Returns the minimum time since our last commit, for applications that use deferred write transactions.
    ///
    /// Each of our commits can fail a deferred transaction that begins during it, especially if it fsyncs under the
    /// lock, so fewer and larger commits are safer. `sync_hold` is the typical lock hold time of such a commit.
    pub(super) fn spacing(self, sync_hold: Duration) -> Duration {
        match self {
            JobKind::ApplyFew => (sync_hold * 400).clamp(Duration::from_millis(100), Duration::from_secs(1)),
            JobKind::Prune => Duration::from_millis(50),
            _ => Duration::ZERO,
        }
    }
}

/// The settings that let some commits be acknowledged before they are on disk. All other commits are synced first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Durability {
    /// The sync level for recording publish results (`database.synchronous`).
    pub record_results: Synchronous,
    /// Whether a lease is synced before its events are published (`relay.barrier`).
    pub barrier: bool,
}

/// When a commit has to be on disk, from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SyncPoint {
    /// With the next fsync, whenever that happens.
    Deferred,
    /// Before the caller gets its reply. Only the relay acts on such a commit, so the lock is released before the
    /// fsync.
    BeforeReply,
    /// Before the commit becomes visible.
    AtCommit,
}

impl Durability {
    /// Returns when a job of this kind has to be on disk.
    ///
    /// Losing a recorded result in a power failure only repeats a publish, which the stream's deduplication or the
    /// lookup before resending makes harmless. A webhook's result is synced by the barrier of its next read, before the
    /// aggregate's next event is sent. The commit of a lease is the barrier against phantom events: once it is on disk,
    /// so is everything that was read before it. Without the barrier, events are published without waiting for the
    /// disk.
    pub(super) fn sync_point(self, kind: JobKind) -> SyncPoint {
        match kind {
            JobKind::Record(_) | JobKind::Webhook if self.record_results == Synchronous::Normal => SyncPoint::Deferred,
            JobKind::Lease if !self.barrier => SyncPoint::Deferred,
            // Rows that reappear after a power failure are deleted again.
            JobKind::Prune => SyncPoint::Deferred,
            // The log is read again, and the barrier syncs the events before they are sent.
            JobKind::Capture => SyncPoint::Deferred,
            JobKind::Record(NextWrite::Chunk) => SyncPoint::Deferred,
            JobKind::Lease | JobKind::Record(_) | JobKind::Release | JobKind::Webhook | JobKind::Leadership => {
                SyncPoint::BeforeReply
            }
            // Only the next step of the erasure depends on it.
            JobKind::Erase => SyncPoint::BeforeReply,
            JobKind::Apply
            | JobKind::ApplyFew
            | JobKind::ApplyBacklog
            | JobKind::Retry
            | JobKind::Asset
            | JobKind::Enqueue
            | JobKind::Operate => SyncPoint::AtCommit,
        }
    }
}
