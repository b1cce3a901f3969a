//! Deterministic simulation of the reader of an external capture.
//!
//! The real [`LogReader`](outboxd_capture::external::reader::LogReader) runs on two real files, with the real triggers and a
//! simulated clock. A step of the plan happens while the reader waits, or just before or after one of its transactions.
//! That includes the time between a snapshot and its commit, and between the two halves of a repair.
//!
//! | module | content |
//! |---|---|
//! | `plan` | the settings and the steps generated from a seed |
//! | `disk` | what a backup or a power failure leaves of a file |
//! | `application` | the application's file, and the statements and migrations that change it |
//! | `simulator` | the clock, and a daemon that commits the reader's jobs |
//! | `faults` | what each step does |
//! | `torn_reads` | snapshots that the reader has to discard |
//! | `oracle` | the history of the rows, and the invariants |
//! | `queries` | the captured queries, and the history of their results |
//! | `custom_events` | the emit table, its receiver and its invariants |
//! | `injected_bugs` | deliberate bugs that must violate them |

mod application;
mod custom_events;
mod disk;
mod faults;
mod injected_bugs;
mod oracle;
mod plan;
mod queries;
mod simulator;
mod torn_reads;

use super::runner::{Outcome, Scenario, Simulation};
use injected_bugs::InjectedBug;
use oracle::Invariant;
use plan::{Action, Moment, SeedPlan};
use simulator::Simulator;

pub(crate) struct CaptureSimulation;

impl Simulation for CaptureSimulation {
    type Invariant = Invariant;
    type Exception = std::convert::Infallible;
    type Bug = InjectedBug;
    type Fault = Action;
    type Effect = Moment;

    const OPTION: &str = "--capture";
    const BUGS: &[(InjectedBug, Invariant)] = InjectedBug::ALL;
    const FAULTS: &[Action] = Action::ALL;
    const EFFECTS: &[Moment] = Moment::ALL;

    fn step_count(seed: u64) -> usize {
        SeedPlan::new(seed).steps.len()
    }

    fn run(scenario: &Scenario, bug: Option<InjectedBug>, traced: bool) -> Outcome<Self> {
        let mut plan = SeedPlan::new(scenario.seed);
        // A query must not reveal a bug that the invariants of the tables have to detect.
        if bug.is_some_and(|bug| !bug.concerns_queries()) {
            plan.queries.clear();
        }
        let mut world = Simulator::new(plan, bug, traced);
        world.run_to_end(scenario);
        Outcome {
            violation: world.oracle.violation,
            excused: Vec::new(),
            injected: world.injected,
            trace: world.trace.unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::runner;
    use super::*;

    /// L1 to L10 of the external capture, E1 to E4 of its emit table and Q1 to Q4 of its queries, in every
    /// journal mode.
    #[test]
    fn reader_invariants_hold_under_faults() {
        runner::assert_invariants_hold::<CaptureSimulation>(1..9);
    }

    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn reader_invariants_hold_for_92_more_seeds() {
        runner::assert_invariants_hold::<CaptureSimulation>(9..101);
    }

    /// In this seed the log is dropped, and the outbox is restored from before it knew the triggers.
    #[test]
    fn recreated_log_fits_the_installed_triggers() {
        runner::assert_invariants_hold::<CaptureSimulation>(6_862..6_863);
    }

    /// In this seed a backup with the current schema version, but another schema, is restored in place.
    #[test]
    fn restore_with_the_same_schema_version_is_followed() {
        runner::assert_invariants_hold::<CaptureSimulation>(8_539..8_540);
    }

    #[test]
    fn injected_bugs_of_queries_are_detected() {
        for (bug, invariant) in InjectedBug::ALL.iter().filter(|(bug, _)| bug.concerns_queries()) {
            runner::assert_detected::<CaptureSimulation>(*bug, *invariant, 1..41);
        }
    }

    #[test]
    fn same_seed_produces_same_trace() {
        runner::assert_deterministic::<CaptureSimulation>(1..5);
    }

    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn injected_bugs_violate_expected_invariants() {
        let needs_linux = [InjectedBug::BarrierIsOff, InjectedBug::TornSnapshotIsKept];
        let is_visible = |bug: InjectedBug| !needs_linux.contains(&bug) || disk::SEES_SYNCS;
        for (bug, invariant) in InjectedBug::ALL.iter().filter(|(bug, _)| is_visible(*bug)) {
            runner::assert_detected::<CaptureSimulation>(*bug, *invariant, 1..301);
        }
    }
}
