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
//! | `daemon` | simulated daemons, which perform the state machines' effects |
//! | `connection` | a daemon's connection to the server |
//! | `stream_model` | the model of the stream |
//! | `database`, `rng` | deterministic SQLite and random numbers |
//! | `oracle` | the expected state and the invariant checks |
//! | `injected_bugs` | deliberate bugs that the simulation must detect |
//! | `trace` | formatting of the trace |
//!
//! `cargo test` runs 1,000 seeds. Other ways to run it:
//!
//! - `cargo simulate --seeds 100000` runs more seeds and shows how often each fault was injected at each effect.
//! - `cargo simulate --seed 7` replays one seed and prints its trace.
//! - `cargo simulate --plants` runs seeds with each injected bug until the bug is detected.
//!
//! See CONTRIBUTING.md for how to read the results.

mod connection;
mod daemon;
mod database;
mod faults;
mod injected_bugs;
mod oracle;
mod plan;
mod rng;
mod simulator;
mod stream_model;
mod trace;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use faults::Fault;
use injected_bugs::InjectedBug;
use oracle::Violation;
use plan::{EffectKind, SeedPlan, StepList};
use simulator::Simulator;

/// Runs a plan and returns the final state.
fn simulate(plan: &SeedPlan, bug: Option<InjectedBug>, traced: bool) -> Simulator {
    let mut world = Simulator::new(plan);
    world.bug = bug;
    world.trace = traced.then(Vec::new);
    world.run_to_end();
    world
}

/// Shrinks a failing plan by removing ever smaller groups of steps, as long as the same invariant is violated.
fn shrink(plan: SeedPlan, violation: &Violation) -> SeedPlan {
    let mut smallest = plan;
    let mut chunk_size = smallest.steps().len() / 2;
    while chunk_size > 0 {
        let parts: Vec<usize> = smallest.steps().into_iter().collect();
        let mut is_shorter = false;
        for chunk in parts.chunks(chunk_size) {
            let remaining: BTreeSet<usize> =
                smallest.steps().into_iter().filter(|part| !chunk.contains(part)).collect();
            let shorter = smallest.with_only(remaining);
            if simulate(&shorter, None, false)
                .oracle
                .violation
                .is_some_and(|found| found.invariant == violation.invariant)
            {
                (smallest, is_shorter) = (shorter, true);
            }
        }
        chunk_size = if is_shorter && chunk_size == 1 { 1 } else { chunk_size / 2 };
    }
    smallest
}

/// Shrinks a failing plan and formats its trace, the violation and a command to reproduce it.
fn failure_report(plan: SeedPlan, violation: &Violation) -> String {
    let seed = plan.seed;
    let shortest = shrink(plan, violation);
    let world = simulate(&shortest, None, true);
    let trace = world.trace.unwrap_or_default();
    let parts = shortest.steps();
    let command = format!("cargo simulate --seed {seed} --only {}", StepList(&parts));
    let Violation { invariant, detail } = world.oracle.violation.as_ref().unwrap_or(violation);
    format!(
        "{}\n\nseed {seed} violates the invariant {invariant:?}: {detail}\nto reproduce: {command}",
        trace.join("\n")
    )
}

/// Runs a range of seeds on all cores. Returns the first failure and the fault coverage.
fn simulate_seeds(seeds: std::ops::Range<u64>, bug: Option<InjectedBug>) -> (Option<(u64, Violation)>, Coverage) {
    let (next, threads) = (AtomicU64::new(seeds.start), std::thread::available_parallelism().map_or(1, usize::from));
    let worker = || {
        let (mut failed, mut coverage) = (None, Coverage::new());
        while failed.is_none() {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                break;
            }
            let world = simulate(&SeedPlan::new(seed), bug, false);
            world.injected.iter().for_each(|pair| *coverage.entry(*pair).or_default() += 1);
            if let Some(violation) = world.oracle.violation {
                // Stop the other workers.
                next.store(seeds.end, Ordering::Relaxed);
                failed = Some((seed, violation));
            }
        }
        (failed, coverage)
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(worker)).collect();
        let mut all = (None, Coverage::new());
        for thread in threads {
            let (failed, coverage) = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            all.0 = all.0.into_iter().chain(failed).min_by_key(|(seed, _)| *seed);
            coverage.into_iter().for_each(|(pair, count)| *all.1.entry(pair).or_default() += count);
        }
        all
    })
}

/// How often each fault was injected at each kind of effect, or between effects (`None`).
type Coverage = BTreeMap<(Fault, Option<EffectKind>), u64>;

fn coverage_table(coverage: &Coverage) -> String {
    let kinds = || EffectKind::ALL.into_iter().map(Some).chain([None]);
    let mut text = format!("{:18}", "");
    let name = |kind: Option<EffectKind>| kind.map_or("between".into(), |kind| format!("{kind:?}"));
    kinds().for_each(|kind| text.push_str(&format!("{:>13}", name(kind))));
    for fault in Fault::ALL {
        text.push_str(&format!("\n{:18}", format!("{fault:?}")));
        let count = |kind| coverage.get(&(fault, kind)).copied().unwrap_or(0);
        kinds().for_each(|kind| text.push_str(&format!("{:>13}", count(kind))));
    }
    text
}

/// Prints how many seeds it takes to detect each injected bug.
fn find_injected_bugs(seeds: u64) {
    for (bug, invariant) in InjectedBug::ALL {
        let found = match simulate_seeds(1..seeds + 1, Some(bug)).0 {
            Some((seed, violation)) if violation.invariant == invariant => format!("{seed:>6}"),
            Some((seed, violation)) => format!("{seed:>6}, detected as {violation:?}"),
            None => format!("not detected in {seeds} seeds"),
        };
        println!("{:24}{:12}{found}", format!("{bug:?}"), format!("{invariant:?}"));
    }
}

/// The entry point of `cargo simulate`.
pub(crate) fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let value = |name: &str| {
        let at = arguments.iter().position(|argument| argument == name)?;
        arguments.get(at + 1).cloned()
    };
    let number = |name: &str| {
        value(name).map(|text| text.parse::<u64>().unwrap_or_else(|_| panic!("{name} takes a number, not {text}")))
    };
    if let Some(seed) = number("--seed") {
        let mut plan = SeedPlan::new(seed);
        plan.only = value("--only").map(|text| StepList::parse(&text));
        let world = simulate(&plan, None, true);
        println!("{}", world.trace.unwrap_or_default().join("\n"));
        println!(
            "\nseed {seed}: {}",
            world.oracle.violation.map_or("all invariants hold".into(), |violation| format!("{violation:?}"))
        );
        return;
    }
    let (first, count) = (number("--from").unwrap_or(1), number("--seeds").unwrap_or(10_000));
    if arguments.iter().any(|argument| argument == "--plants") {
        return find_injected_bugs(count);
    }
    let start = std::time::Instant::now();
    let (failed, coverage) = simulate_seeds(first..first + count, None);
    println!("{}", coverage_table(&coverage));
    if let Some((seed, violation)) = failed {
        println!("\n{}", failure_report(SeedPlan::new(seed), &violation));
        std::process::exit(1);
    }
    println!("\nall invariants hold for {count} seeds starting at {first} ({:.0?})", start.elapsed());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invariants_hold_for_1000_seeds() {
        let (failed, _) = simulate_seeds(1..1_001, None);
        if let Some((seed, violation)) = failed {
            panic!("{}", failure_report(SeedPlan::new(seed), &violation));
        }
    }

    /// In this seed the clock is set back and the tables are emptied while two daemons run, so that simply counting up
    /// would give both the same epoch.
    #[test]
    fn two_daemons_never_share_an_epoch() {
        let violation = simulate(&SeedPlan::new(4_481_519), None, false).oracle.violation;
        assert!(violation.is_none(), "{violation:?}");
    }

    #[test]
    fn same_seed_produces_same_trace() {
        for seed in 1..21 {
            let [first, second] =
                [1, 2].map(|_| simulate(&SeedPlan::new(seed), None, true).trace.expect("tracing is enabled"));
            let differs = first.iter().zip(&second).position(|(first, second)| first != second);
            assert_eq!(differs.map(|at| (&first[at], &second[at])), None, "seed {seed}");
            assert_eq!(first.len(), second.len(), "seed {seed}");
        }
    }

    #[test]
    fn every_seed_has_minimum_events_and_faults() {
        for seed in 1..101 {
            let world = simulate(&SeedPlan::new(seed), None, false);
            assert!(
                world.oracle.event_count() >= plan::MIN_EVENTS,
                "seed {seed}: {} events",
                world.oracle.event_count()
            );
            assert!(world.injected.len() >= plan::MIN_FAULTS as usize, "seed {seed}: {:?}", world.injected);
        }
    }

    #[test]
    fn injected_bugs_violate_expected_invariants() {
        for (bug, invariant) in InjectedBug::ALL.into_iter().filter(|(bug, _)| !InjectedBug::RARE.contains(bug)) {
            let (failed, _) = simulate_seeds(1..1_001, Some(bug));
            let (_, violation) = failed.unwrap_or_else(|| panic!("{bug:?} was not detected"));
            assert_eq!(violation.invariant, invariant, "{bug:?}: {}", violation.detail);
        }
    }
}
