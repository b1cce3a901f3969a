//! What the writer is asked to do, how urgent that is, and when it has to be on disk.

use std::time::Duration;

use crate::telemetry::metrics::Holder;
use outboxd_core::relay::jobs::Follows;
use outboxd_core::sqlite::connection::Synchronous;

/// What a job is, for its urgency, its durability and the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Lease,
    Settle(Follows),
    Release,
    /// Who relays, and what becomes of the leases of an owner or a publisher before.
    Own,
    Apply,
    /// A few inbound events, with no backlog behind them.
    ApplyFew,
    Asset,
    Enqueue,
    Prune,
    Operate,
}

/// How long what nobody waits for may wait for company. A settlement that joins the next lease costs no commit of its own,
/// and pages with rows of several publishers are written once.
const COMPANY: Duration = Duration::from_millis(10);

impl Kind {
    /// Nobody but the relay needs to know of it.
    pub(super) fn is_relays(self) -> bool {
        match self {
            Kind::Lease | Kind::Settle(_) | Kind::Release => true,
            Kind::Own | Kind::Apply | Kind::ApplyFew | Kind::Asset | Kind::Enqueue | Kind::Prune | Kind::Operate => {
                false
            }
        }
    }

    /// For whom it holds the write lock, as the metrics name it.
    pub(super) fn holder(self) -> Holder {
        match self {
            Kind::Lease | Kind::Settle(_) | Kind::Release | Kind::Own => Holder::relay,
            Kind::Apply | Kind::ApplyFew => Holder::inbox,
            Kind::Asset | Kind::Enqueue => Holder::ingest,
            Kind::Prune => Holder::retention,
            Kind::Operate => Holder::operator,
        }
    }

    /// How long it can wait for company; zero: somebody waits for it. Then it also goes ahead of the gaps that are left to
    /// other writers, within a bound.
    pub(super) fn patience(self) -> Duration {
        match self {
            Kind::Settle(_) | Kind::Release | Kind::Prune => COMPANY,
            Kind::Lease | Kind::Own | Kind::Apply | Kind::ApplyFew | Kind::Asset | Kind::Enqueue | Kind::Operate => {
                Duration::ZERO
            }
        }
    }

    /// Beside an application with deferred write transactions: the least time since our last commit. Each commit can fail a
    /// transaction that begins during it, above all one that syncs under the lock, so fewer and larger commits are safer.
    /// `sync_hold` is how long such a transaction typically holds the lock.
    pub(super) fn spacing(self, sync_hold: Duration) -> Duration {
        match self {
            Kind::ApplyFew => (sync_hold * 400).clamp(Duration::from_millis(100), Duration::from_secs(1)),
            Kind::Prune => Duration::from_millis(50),
            _ => Duration::ZERO,
        }
    }
}

/// Which commits need not be on disk before they are answered; all others are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Durability {
    /// Level of settlements (`database.synchronous`).
    pub settle: Synchronous,
    /// `relay.barrier`.
    pub barrier: bool,
}

/// When a commit has to be on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Due {
    /// Whenever the next sync comes.
    Later,
    /// Before it is answered. Nobody but the relay acts on it, so the lock is free while the disk works.
    Answer,
    /// Before anybody sees it.
    Commit,
}

impl Durability {
    /// Losing a settlement in a power cut only repeats a publish, which the stream or the look before the send makes
    /// harmless. The commit of a lease is the barrier against ghost events: everything that was read before it is on disk
    /// once it is. Without the barrier nothing waits for the disk before an event goes out.
    pub(super) fn of(self, kind: Kind) -> Due {
        match kind {
            Kind::Settle(_) if self.settle == Synchronous::Normal => Due::Later,
            Kind::Lease if !self.barrier => Due::Later,
            // what a power cut brings back is removed again
            Kind::Prune => Due::Later,
            Kind::Settle(Follows::Part) => Due::Later,
            Kind::Lease | Kind::Settle(_) | Kind::Release | Kind::Own => Due::Answer,
            Kind::Apply | Kind::ApplyFew | Kind::Asset | Kind::Enqueue | Kind::Operate => Due::Commit,
        }
    }
}
