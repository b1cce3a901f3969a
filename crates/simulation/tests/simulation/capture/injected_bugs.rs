//! Deliberate bugs that the simulation must detect. They act on the reader's settings and on its files.

use outboxd_capture::external::reader::ReaderSettings;

use super::oracle::Invariant;
use super::plan::Moment;
use super::simulator::Simulator;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InjectedBug {
    /// The application's commits are not synced before their events are written.
    BarrierIsOff,
    /// The log is pruned although the position is not on disk.
    JobsAreNotSynced,
    /// Pruning also deletes the rows that were logged after the reader's snapshot.
    PruneIgnoresPosition,
    /// A comparison is kept only in memory.
    RestartEndsComparison,
    DeletionsAreNotSearched,
    /// The hashes have a seed that differs in each process.
    HashesAreUnstable,
    /// A restart counts each row's version once more.
    VersionIsSkipped,
    ExclusionIsIgnored,
    TimersNeverFire,
    VerificationIsOff,
    /// A crash keeps the entries of the emit table's rows, but not their events.
    CrashLosesCustomEvents,
    /// A prune takes an event that has been written for one that has been delivered.
    PruneIgnoresDelivery,
    /// An id is forgotten with its row, so a restore sends that again.
    IdsAreForgotten,
    InvalidRowBlocksNothing,
    /// Nothing tells the reader that a page was torn.
    TornSnapshotIsKept,
    /// The read sets of documents are kept only in memory.
    RestartLosesReadSets,
    /// The stale documents that a batch has no room for are dropped.
    BacklogIsDropped,
}

impl InjectedBug {
    pub(super) const ALL: &[(Self, Invariant)] = &[
        (Self::BarrierIsOff, Invariant::Committed),
        (Self::JobsAreNotSynced, Invariant::Complete),
        (Self::PruneIgnoresPosition, Invariant::Complete),
        (Self::RestartEndsComparison, Invariant::Converged),
        (Self::DeletionsAreNotSearched, Invariant::Converged),
        (Self::HashesAreUnstable, Invariant::Minimal),
        (Self::VersionIsSkipped, Invariant::Versions),
        (Self::ExclusionIsIgnored, Invariant::Hidden),
        (Self::TimersNeverFire, Invariant::Converged),
        (Self::VerificationIsOff, Invariant::Converged),
        (Self::CrashLosesCustomEvents, Invariant::Kept),
        (Self::PruneIgnoresDelivery, Invariant::Kept),
        (Self::IdsAreForgotten, Invariant::Once),
        (Self::InvalidRowBlocksNothing, Invariant::Ordered),
        (Self::TornSnapshotIsKept, Invariant::Healthy),
        (Self::RestartLosesReadSets, Invariant::Fresh),
        (Self::BacklogIsDropped, Invariant::Fresh),
    ];

    pub(super) fn concerns_queries(self) -> bool {
        matches!(self, Self::RestartLosesReadSets | Self::BacklogIsDropped)
    }

    pub(super) fn misconfigure(self, settings: &mut ReaderSettings) {
        match self {
            Self::BarrierIsOff => settings.barrier = false,
            Self::VerificationIsOff => settings.verify = false,
            // A read-only capture would publish the torn page, which violates another invariant.
            Self::TornSnapshotIsKept => settings.read_only = false,
            Self::ExclusionIsIgnored => settings.declarations.options[0].exclude = None,
            _ => {}
        }
    }

    pub(super) fn strike_at(self, moment: Moment, world: &Simulator) {
        match (self, moment) {
            (Self::PruneIgnoresPosition, Moment::AfterSync) if world.is_logging && world.is_written => {
                world.application.run("DELETE FROM outboxd_changes WHERE op <> 0").unwrap();
            }
            (Self::DeletionsAreNotSearched, Moment::AfterBatch) => {
                let sql =
                    "UPDATE outboxd_log_captures SET comparison = NULL WHERE comparison -> '$.pass.hashes' NOTNULL";
                world.outbox.execute_batch(sql).unwrap();
            }
            (Self::PruneIgnoresDelivery, Moment::AfterBatch) => {
                let sql = "UPDATE outbox_events SET status = 'published' WHERE aggregate_type = 'cart'";
                world.outbox.execute_batch(sql).unwrap();
            }
            (Self::BacklogIsDropped, Moment::AfterBatch) if world.has_query_state() => {
                world.outbox.execute_batch("DELETE FROM outboxd_query_stale").unwrap();
            }
            // The tables do not exist before the first custom event.
            (Self::IdsAreForgotten, Moment::AfterBatch) => {
                let _ = world.outbox.execute_batch("DELETE FROM outboxd_emit_ids WHERE removed_at IS NOT NULL");
            }
            (Self::InvalidRowBlocksNothing, Moment::AfterBatch) => {
                let _ = world.outbox.execute_batch("DELETE FROM outboxd_emit_rows WHERE event_id IS NULL");
            }
            _ => {}
        }
    }

    pub(super) fn strike_at_restart(self, world: &Simulator) {
        let sql = match self {
            Self::RestartEndsComparison if world.has_baseline => "UPDATE outboxd_log_captures SET comparison = NULL",
            Self::HashesAreUnstable => "UPDATE outboxd_log_rows SET hash = random()",
            Self::VersionIsSkipped => "UPDATE outboxd_versions SET version = version + 1",
            Self::CrashLosesCustomEvents => "DELETE FROM outbox_events WHERE aggregate_type = 'cart'",
            Self::RestartLosesReadSets if world.has_query_state() => "DELETE FROM outboxd_query_reads",
            _ => return,
        };
        world.outbox.execute_batch(sql).unwrap();
    }
}

impl Simulator {
    fn has_query_state(&self) -> bool {
        self.outbox.table_exists(None, "outboxd_query_reads").unwrap()
    }
}
