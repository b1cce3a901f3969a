//! Deterministic simulation of the whole path: an outbox, a stream that loses events, and an inbox.
//!
//! The *sender* runs the real publisher, gate, check for lost events and stream search. The *receiver* runs the real consumer,
//! start logic and handlers. Each has its own in-memory database.
//!
//! | module | content |
//! |---|---|
//! | `plan` | the settings and the steps generated from a seed |
//! | `simulator` | the clock and the event queue |
//! | `server` | the model of the server, its stream and its former stores |
//! | `faults` | the faults and operator actions |
//! | `sender` | the sending daemon, which performs the publisher's effects |
//! | `client` | the sender's connection: publishes, lookups and checks of the stream |
//! | `gate_effects` | the jobs of the sender's gate, which checks the stream for lost events |
//! | `receiver` | the receiving daemon, which performs the consumer's effects |
//! | `operator` | retries, discards and renames at the receiver, and its retention |
//! | `replays` | the replays of the receiver, and their invariants |
//! | `oracle` | the invariants |
//! | `exceptions` | the limits of the invariants |
//! | `history` | what the oracle knows about each event |
//! | `injected_bugs` | deliberate bugs that the simulation must detect |
//! | `regressions` | scripted runs for the bugs that seeds have found |

mod client;
mod exceptions;
mod faults;
mod gate_effects;
mod history;
mod injected_bugs;
mod operator;
mod oracle;
mod plan;
mod receiver;
#[cfg(test)]
mod regressions;
mod replays;
mod sender;
mod server;
mod simulator;

use super::runner::{Outcome, Scenario, Simulation};
use exceptions::Exception;
use faults::Fault;
use injected_bugs::InjectedBug;
use oracle::Invariant;
use plan::{EffectKind, SeedPlan};
use simulator::Simulator;

pub(crate) struct PipelineSimulation;

impl Simulation for PipelineSimulation {
    type Invariant = Invariant;
    type Exception = Exception;
    type Bug = InjectedBug;
    type Fault = Fault;
    type Effect = EffectKind;

    const OPTION: &str = "--pipeline";
    const BUGS: &[(InjectedBug, Invariant)] = InjectedBug::ALL;
    const EXCEPTIONS: &[Exception] = Exception::ALL;
    const FAULTS: &[Fault] = Fault::ALL;
    const EFFECTS: &[EffectKind] = EffectKind::ALL;

    fn step_count(seed: u64) -> usize {
        SeedPlan::new(seed).steps.len()
    }

    fn run(scenario: &Scenario, bug: Option<InjectedBug>, traced: bool) -> Outcome<Self> {
        let mut plan = SeedPlan::new(scenario.seed);
        if let Some(only) = &scenario.only {
            plan.steps = only.iter().filter_map(|step| plan.steps.get(*step).copied()).collect();
        }
        Simulator::new(&plan, bug, traced).run_to_end()
    }
}

#[cfg(test)]
mod tests {
    use super::super::runner;
    use super::*;

    #[test]
    fn invariants_hold_for_100_seeds() {
        runner::assert_invariants_hold::<PipelineSimulation>(1..101);
    }

    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn invariants_hold_for_500_more_seeds() {
        runner::assert_invariants_hold::<PipelineSimulation>(101..601);
    }

    #[test]
    fn at_least_half_of_the_seeds_have_the_default_configuration() {
        let is_default = |seed: &u64| {
            let settings = SeedPlan::new(*seed).settings;
            plan::Settings { receiver_starts_at: 0, clock_skew: 0, shows_restarts: true, batch: 64, ..settings }
                == plan::Settings::DEFAULTS
        };
        assert!((0..1_000).filter(is_default).count() >= 500);
    }

    #[test]
    fn same_seed_produces_same_trace() {
        runner::assert_deterministic::<PipelineSimulation>(1..11);
    }

    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn injected_bugs_violate_expected_invariants() {
        for (bug, invariant) in InjectedBug::ALL {
            runner::assert_detected::<PipelineSimulation>(*bug, *invariant, 1..1_001);
        }
    }
}
