//! The relay in a world of its own: the real machines of owner and publisher and the real SQL, against a model of the
//! stream, with one clock and one seed.
//!
//! ```text
//! plan.rs   what a seed does, drawn beforehand     acts.rs    what can happen at any effect
//! world.rs  the clock and the queue of events      relay.rs   daemons, and how effects are performed
//! stream.rs the model of the stream                link.rs    a daemon's connection to it
//! ledger.rs what must hold                         plants.rs  faults that are planted, to be found
//! words.rs  the trace                              chance.rs, database.rs   nothing that a seed does not decide
//! ```
//!
//! `cargo test` plays a thousand seeds. `cargo simulate --seeds 100000` plays more and shows how often each act met each
//! effect; `cargo simulate --seed 7` plays one again and prints its trace; `cargo simulate --plants` plays each planted fault
//! until it is found. docs/simulation.md is the page for whoever reads the results.

mod acts;
mod chance;
mod database;
mod ledger;
mod link;
mod plan;
mod plants;
mod relay;
mod stream;
mod words;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use acts::Act;
use ledger::Broken;
use plan::{Kind, Parts, Plan};
use plants::Plant;
use world::World;

/// Plays a plan and answers how the world was left.
fn play(plan: &Plan, plant: Option<Plant>, traced: bool) -> World {
    let mut world = World::new(plan);
    world.plant = plant;
    world.trace = traced.then(Vec::new);
    world.play();
    world
}

/// Leaves out one part after the other, as long as the same promise is broken.
fn shrink(plan: Plan, broken: &Broken) -> Plan {
    let mut least = plan;
    let mut length = least.parts().len() / 2;
    while length > 0 {
        let parts: Vec<usize> = least.parts().into_iter().collect();
        let mut is_shorter = false;
        for some in parts.chunks(length) {
            let rest: BTreeSet<usize> = least.parts().into_iter().filter(|part| !some.contains(part)).collect();
            let shorter = least.with_only(rest);
            if play(&shorter, None, false).ledger.broken.is_some_and(|found| found.promise == broken.promise) {
                (least, is_shorter) = (shorter, true);
            }
        }
        length = if is_shorter && length == 1 { 1 } else { length / 2 };
    }
    least
}

/// What a person needs to know of a seed that failed.
fn report(plan: Plan, broken: &Broken) -> String {
    let seed = plan.seed;
    let shortest = shrink(plan, broken);
    let world = play(&shortest, None, true);
    let trace = world.trace.unwrap_or_default();
    let parts = shortest.parts();
    let again = format!("cargo simulate --seed {seed} --only {}", Parts(&parts));
    let Broken { promise, what } = world.ledger.broken.as_ref().unwrap_or(broken);
    format!("{}\n\nseed {seed} breaks the promise {promise:?}: {what}\nagain: {again}", trace.join("\n"))
}

/// Plays many seeds on all cores; the first that fails, and how often each act met each effect.
fn play_all(seeds: std::ops::Range<u64>, plant: Option<Plant>) -> (Option<(u64, Broken)>, Met) {
    let (next, threads) = (AtomicU64::new(seeds.start), std::thread::available_parallelism().map_or(1, usize::from));
    let worker = || {
        let (mut failed, mut met) = (None, Met::new());
        while failed.is_none() {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                break;
            }
            let world = play(&Plan::new(seed), plant, false);
            world.struck.iter().for_each(|pair| *met.entry(*pair).or_default() += 1);
            if let Some(broken) = world.ledger.broken {
                // nobody needs to look further
                next.store(seeds.end, Ordering::Relaxed);
                failed = Some((seed, broken));
            }
        }
        (failed, met)
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(worker)).collect();
        let mut all = (None, Met::new());
        for thread in threads {
            let (failed, met) = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            all.0 = all.0.into_iter().chain(failed).min_by_key(|(seed, _)| *seed);
            met.into_iter().for_each(|(pair, count)| *all.1.entry(pair).or_default() += count);
        }
        all
    })
}

/// How often each act met each effect.
type Met = BTreeMap<(Act, Option<Kind>), u64>;

fn table(met: &Met) -> String {
    let kinds = || Kind::ALL.into_iter().map(Some).chain([None]);
    let mut text = format!("{:18}", "");
    let name = |kind: Option<Kind>| kind.map_or("between".into(), |kind| format!("{kind:?}"));
    kinds().for_each(|kind| text.push_str(&format!("{:>13}", name(kind))));
    for act in Act::ALL {
        text.push_str(&format!("\n{:18}", format!("{act:?}")));
        let count = |kind| met.get(&(act, kind)).copied().unwrap_or(0);
        kinds().for_each(|kind| text.push_str(&format!("{:>13}", count(kind))));
    }
    text
}

/// How many seeds it takes until each planted fault is found.
fn find_plants(seeds: u64) {
    for (plant, promise) in Plant::ALL {
        let found = match play_all(1..seeds + 1, Some(plant)).0 {
            Some((seed, broken)) if broken.promise == promise => format!("{seed:>6}"),
            Some((seed, broken)) => format!("{seed:>6}, as {broken:?}"),
            None => format!("not within {seeds} seeds"),
        };
        println!("{:24}{:12}{found}", format!("{plant:?}"), format!("{promise:?}"));
    }
}

/// `cargo simulate`.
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
        let mut plan = Plan::new(seed);
        plan.only = value("--only").map(|text| Parts::parse(&text));
        let world = play(&plan, None, true);
        println!("{}", world.trace.unwrap_or_default().join("\n"));
        println!(
            "\nseed {seed}: {}",
            world.ledger.broken.map_or("every promise holds".into(), |broken| format!("{broken:?}"))
        );
        return;
    }
    let (first, count) = (number("--from").unwrap_or(1), number("--seeds").unwrap_or(10_000));
    if arguments.iter().any(|argument| argument == "--plants") {
        return find_plants(count);
    }
    let begun = std::time::Instant::now();
    let (failed, met) = play_all(first..first + count, None);
    println!("{}", table(&met));
    if let Some((seed, broken)) = failed {
        println!("\n{}", report(Plan::new(seed), &broken));
        std::process::exit(1);
    }
    println!("\n{count} seeds from {first} on keep every promise ({:.0?})", begun.elapsed());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thousand_seeds_keep_every_promise() {
        let (failed, _) = play_all(1..1_001, None);
        if let Some((seed, broken)) = failed {
            panic!("{}", report(Plan::new(seed), &broken));
        }
    }

    /// The clock is set back, and the tables are emptied under two daemons. Both once counted to the same epoch.
    #[test]
    fn two_daemons_never_relay_under_one_epoch() {
        let broken = play(&Plan::new(4_481_519), None, false).ledger.broken;
        assert!(broken.is_none(), "{broken:?}");
    }

    #[test]
    fn a_seed_has_the_same_trace_each_time() {
        for seed in 1..21 {
            let [one, other] = [1, 2].map(|_| play(&Plan::new(seed), None, true).trace.expect("it was asked for"));
            let differs = one.iter().zip(&other).position(|(one, other)| one != other);
            assert_eq!(differs.map(|at| (&one[at], &other[at])), None, "seed {seed}");
            assert_eq!(one.len(), other.len(), "seed {seed}");
        }
    }

    #[test]
    fn every_seed_has_its_events_and_its_faults() {
        for seed in 1..101 {
            let world = play(&Plan::new(seed), None, false);
            assert!(world.ledger.events() >= plan::EVENTS, "seed {seed}: {} events", world.ledger.events());
            assert!(world.struck.len() >= plan::STRIKES as usize, "seed {seed}: {:?}", world.struck);
        }
    }

    #[test]
    fn a_planted_fault_is_found_for_each_promise() {
        for (plant, promise) in Plant::ALL.into_iter().filter(|(plant, _)| !Plant::RARE.contains(plant)) {
            let (failed, _) = play_all(1..1_001, Some(plant));
            let (_, broken) = failed.unwrap_or_else(|| panic!("{plant:?} is not found"));
            assert_eq!(broken.promise, promise, "{plant:?}: {}", broken.what);
        }
    }
}
