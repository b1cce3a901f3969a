//! Deterministic simulation of the scheduler that opens and closes the tenants' files.
//!
//! The real scheduler runs against a model of the files, the watcher and the relays. As in SQLite, a commit is announced
//! before it is visible, and nothing announces the moment at which it becomes visible.
//!
//! | module | content |
//! |---|---|
//! | `plan` | the settings and the steps generated from a seed |
//! | `files` | the model of the files, and what the application and operators do to them |
//! | `simulator` | the clock, the event queue, and the daemon that performs the scheduler's effects |
//! | `oracle` | the invariants and the injected bugs that violate them |

mod files;
mod oracle;
mod plan;
mod simulator;

use super::runner::{Outcome, Scenario, Simulation};
use oracle::{InjectedBug, Invariant};
use plan::{Action, SeedPlan, TenantPhase};
use simulator::Simulator;

pub(crate) struct TenantSimulation;

impl Simulation for TenantSimulation {
    type Invariant = Invariant;
    type Exception = std::convert::Infallible;
    type Bug = InjectedBug;
    type Fault = Action;
    type Effect = TenantPhase;

    const OPTION: &str = "--tenants";
    const BUGS: &[(InjectedBug, Invariant)] = InjectedBug::ALL;
    const FAULTS: &[Action] = Action::ALL;
    const EFFECTS: &[TenantPhase] = TenantPhase::ALL;

    fn step_count(seed: u64) -> usize {
        SeedPlan::new(seed).steps.len()
    }

    fn run(scenario: &Scenario, bug: Option<InjectedBug>, traced: bool) -> Outcome<Self> {
        let mut world = Simulator::new(SeedPlan::new(scenario.seed), scenario, bug, traced);
        world.run_to_end();
        Outcome {
            violation: world.violation,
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

    #[test]
    fn invariants_hold_for_300_seeds() {
        runner::assert_invariants_hold::<TenantSimulation>(1..301);
    }

    #[test]
    fn same_seed_produces_same_trace() {
        runner::assert_deterministic::<TenantSimulation>(1..11);
    }

    #[test]
    fn injected_bugs_violate_expected_invariants() {
        for (bug, invariant) in InjectedBug::ALL {
            runner::assert_detected::<TenantSimulation>(*bug, *invariant, 1..1_001);
        }
    }
}
