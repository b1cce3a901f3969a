//! Deterministic simulation of delivery to webhooks.
//!
//! The real leader election, the real webhook state machine, the operators' commands and their SQL run against a model
//! of the endpoints. No publisher runs: where there is a stream, plain SQL stands in for it.
//!
//! | module | content |
//! |---|---|
//! | `plan` | the settings, workload and fault schedule generated from a seed |
//! | `simulator` | the clock, the event queue and the stages of a run |
//! | `daemon` | simulated daemons, which perform the effects of the leader election |
//! | `actor` | simulated webhook actors, which perform the effects of the webhook state machine |
//! | `receiver` | the model of an endpoint |
//! | `faults` | the faults that can be injected |
//! | `commands` | what the application and operators do to the database |
//! | `oracle` | the expected state and the invariant checks |
//! | `pacing` | the checks of when and how much one actor sends |
//! | `refusals` | backlogs with runs of refused events, and the bound on the time that the others wait |
//! | `injected_bugs` | deliberate bugs that the simulation must detect |
//! | `regressions` | scripted runs for the bugs that the simulation has found |
//! | `trace` | formatting of the trace |

mod actor;
mod commands;
mod daemon;
mod faults;
mod injected_bugs;
mod oracle;
mod pacing;
mod plan;
mod receiver;
mod refusals;
#[cfg(test)]
mod regressions;
mod simulator;
mod trace;

use super::runner::{Outcome, Scenario, Simulation};
use faults::Fault;
use injected_bugs::InjectedBug;
use oracle::Invariant;
use plan::{FaultPoint, SeedPlan};
use simulator::Simulator;

pub(crate) struct WebhookSimulation;

impl Simulation for WebhookSimulation {
    type Invariant = Invariant;
    type Exception = std::convert::Infallible;
    type Bug = InjectedBug;
    type Fault = Fault;
    type Effect = FaultPoint;

    const OPTION: &str = "--webhooks";
    const BUGS: &[(InjectedBug, Invariant)] = InjectedBug::ALL;
    const FAULTS: &[Fault] = Fault::ALL;
    const EFFECTS: &[FaultPoint] = FaultPoint::ALL;

    fn step_count(seed: u64) -> usize {
        SeedPlan::new(seed).steps.len()
    }

    fn run(scenario: &Scenario, bug: Option<InjectedBug>, traced: bool) -> Outcome<Self> {
        let mut world = Simulator::new(SeedPlan::new(scenario.seed), scenario, bug, traced);
        world.run_to_end();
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
    use super::plan::FLOOD_INTERVAL;
    use super::*;

    #[test]
    fn invariants_hold_for_40_seeds() {
        runner::assert_invariants_hold::<WebhookSimulation>(1..41);
    }

    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn invariants_hold_for_260_more_seeds() {
        runner::assert_invariants_hold::<WebhookSimulation>(41..301);
    }

    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn memory_is_bounded_in_a_flood() {
        let seeds = FLOOD_INTERVAL..FLOOD_INTERVAL + 1;
        runner::assert_invariants_hold::<WebhookSimulation>(seeds.clone());
        runner::assert_detected::<WebhookSimulation>(InjectedBug::ReadsEverything, Invariant::Memory, seeds);
    }

    #[test]
    fn same_seed_produces_same_trace() {
        runner::assert_deterministic::<WebhookSimulation>(1..21);
    }

    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn injected_bugs_violate_expected_invariants() {
        for (bug, invariant) in InjectedBug::ALL.iter().filter(|(bug, _)| *bug != InjectedBug::ReadsEverything) {
            runner::assert_detected::<WebhookSimulation>(*bug, *invariant, 1..FLOOD_INTERVAL);
        }
    }
}
