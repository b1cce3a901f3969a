//! Deterministic simulation of the relay.
//!
//! The real leader and publisher state machines and the real SQL run against a model of a JetStream stream. Time is
//! simulated and all randomness comes from one seed. Faults are injected at the state machines' effects, an oracle
//! checks the invariants, and a failing seed is shrunk to a minimal trace.
//!
//! | module | content |
//! |---|---|
//! | `plan` | the workload and fault schedule generated from a seed |
//! | `simulator` | the clock and the event queue |
//! | `faults` | the faults and operator actions that can be injected |
//! | `refusals` | a last stage, in which acceptable events have a time limit while the stream refuses others |
//! | `daemon` | simulated daemons, which perform the state machines' effects |
//! | `connection` | a daemon's connection to the server |
//! | `link` | the rate and the delay of that connection, its resets and other publishers, and scripted runs |
//! | `lookups` | the searches of the stream on that connection |
//! | `stream_model` | the model of the stream |
//! | `database`, `rng` | deterministic SQLite and random numbers |
//! | `oracle` | the expected state and the invariant checks |
//! | `injected_bugs` | deliberate bugs that the simulation must detect |
//! | `trace` | formatting of the trace |
//! | `runner` | running many seeds, and shrinking a failing one |
//! | `webhooks` | a second simulation, of delivery to webhooks |
//! | `tenants` | a third simulation, of opening and closing the tenants' files |
//! | `capture` | a fourth simulation, of the reader of an external capture |
//! | `pipeline` | a fifth simulation, of the path from an outbox to an inbox through a stream that loses events |
//!
//! `cargo test` runs 30 seeds, and with `--features full` 1,000. Other ways to run it:
//!
//! - `cargo simulate --seeds 100000` runs more seeds and shows how often each fault was injected at each effect.
//! - `cargo simulate --seed 7` replays one seed and prints its trace.
//! - `cargo simulate --plants` runs seeds with each injected bug until the bug is detected.
//! - `--stream`, `--webhooks`, `--tenants`, `--capture` or `--pipeline` selects one simulation.
//!
//! See docs/internals/simulations.md for how to read the results.

mod capture;
mod connection;
mod daemon;
mod database;
mod faults;
mod injected_bugs;
mod link;
mod lookups;
mod oracle;
mod pipeline;
mod plan;
mod refusals;
mod rng;
mod runner;
mod simulator;
mod stream_model;
mod tenants;
mod trace;
mod webhooks;

use capture::CaptureSimulation;
use faults::Fault;
use injected_bugs::InjectedBug;
use oracle::Invariant;
use pipeline::PipelineSimulation;
use plan::{EffectKind, SeedPlan};
use runner::{Outcome, Scenario, Simulation};
use simulator::Simulator;
use tenants::TenantSimulation;
use webhooks::WebhookSimulation;

/// The simulation of publishing to a stream.
struct StreamSimulation;

impl Simulation for StreamSimulation {
    type Invariant = Invariant;
    type Exception = std::convert::Infallible;
    type Bug = InjectedBug;
    type Fault = Fault;
    type Effect = EffectKind;

    const OPTION: &str = "--stream";
    const BUGS: &[(InjectedBug, Invariant)] = &InjectedBug::ALL;
    const FAULTS: &[Fault] = &Fault::ALL;
    const EFFECTS: &[EffectKind] = &EffectKind::ALL;

    fn step_count(seed: u64) -> usize {
        SeedPlan::new(seed).step_count()
    }

    fn run(scenario: &Scenario, bug: Option<InjectedBug>, traced: bool) -> Outcome<Self> {
        let mut world = Simulator::new(&SeedPlan { only: scenario.only.clone(), ..SeedPlan::new(scenario.seed) });
        world.bug = bug;
        world.trace = traced.then(Vec::new);
        world.run_to_end();
        Outcome {
            violation: world.oracle.violation,
            excused: Vec::new(),
            injected: world.injected,
            trace: world.trace.unwrap_or_default(),
        }
    }
}

/// The entry point of `cargo simulate`. It runs all simulations unless one is selected.
pub(crate) fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let has = |option: &str| arguments.iter().any(|argument| argument == option);
    let options = [
        StreamSimulation::OPTION,
        WebhookSimulation::OPTION,
        TenantSimulation::OPTION,
        CaptureSimulation::OPTION,
        PipelineSimulation::OPTION,
    ];
    let is_default = !options.into_iter().any(has);
    if is_default || has(StreamSimulation::OPTION) {
        runner::run_command::<StreamSimulation>(&arguments);
    }
    let runs_all = is_default && !has("--seed");
    if runs_all || has(WebhookSimulation::OPTION) {
        runner::run_command::<WebhookSimulation>(&arguments);
    }
    if runs_all || has(TenantSimulation::OPTION) {
        runner::run_command::<TenantSimulation>(&arguments);
    }
    if runs_all || has(CaptureSimulation::OPTION) {
        runner::run_command::<CaptureSimulation>(&arguments);
    }
    if runs_all || has(PipelineSimulation::OPTION) {
        runner::run_command::<PipelineSimulation>(&arguments);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invariants_hold_for_30_seeds() {
        runner::assert_invariants_hold::<StreamSimulation>(1..31);
    }

    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn invariants_hold_for_970_more_seeds() {
        runner::assert_invariants_hold::<StreamSimulation>(31..1_001);
    }

    /// In this seed the clock is set back and the tables are emptied while two daemons run, so that simply counting up
    /// would give both the same epoch.
    #[test]
    fn two_daemons_never_share_an_epoch() {
        let violation = StreamSimulation::run(&4_481_519.into(), None, false).violation;
        assert!(violation.is_none(), "{violation:?}");
    }

    #[test]
    fn same_seed_produces_same_trace() {
        runner::assert_deterministic::<StreamSimulation>(1..21);
    }

    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn every_seed_has_minimum_events_and_faults() {
        for seed in 1..101 {
            let mut world = Simulator::new(&SeedPlan::new(seed));
            world.run_to_end();
            assert!(
                world.oracle.event_count() >= plan::MIN_EVENTS,
                "seed {seed}: {} events",
                world.oracle.event_count()
            );
            assert!(world.injected.len() >= plan::MIN_FAULTS as usize, "seed {seed}: {:?}", world.injected);
        }
    }

    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn injected_bugs_violate_expected_invariants() {
        for (bug, invariant) in InjectedBug::ALL.into_iter().filter(|(bug, _)| !InjectedBug::RARE.contains(bug)) {
            runner::assert_detected::<StreamSimulation>(bug, invariant, 1..1_001);
        }
    }
}
