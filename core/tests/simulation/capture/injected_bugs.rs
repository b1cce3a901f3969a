//! Deliberate bugs that the simulation must detect. They act on the reader's settings and on its files.

use outboxd_core::capture::external::reader::ReaderSettings;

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
    ];

    pub(super) fn misconfigure(self, settings: &mut ReaderSettings) {
        match self {
            Self::BarrierIsOff => settings.barrier = false,
            Self::VerificationIsOff => settings.verify = false,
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
            _ => {}
        }
    }

    pub(super) fn strike_at_restart(self, world: &Simulator) {
        let sql = match self {
            Self::RestartEndsComparison if world.has_baseline => "UPDATE outboxd_log_captures SET comparison = NULL",
            Self::HashesAreUnstable => "UPDATE outboxd_log_rows SET hash = random()",
            Self::VersionIsSkipped => "UPDATE outboxd_versions SET version = version + 1",
            _ => return,
        };
        world.outbox.execute_batch(sql).unwrap();
    }
}
