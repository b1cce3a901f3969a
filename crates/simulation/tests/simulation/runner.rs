//! Runs the seeds of a simulation, shrinks a failing one and reports the results.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use outboxd_store::outbox::lease;

/// A violated invariant and a description of the violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Violation<Invariant> {
    pub(crate) invariant: Invariant,
    pub(crate) detail: String,
}

/// A seed, and which steps of its plan to run. `None` means all of them.
#[derive(Clone, Debug)]
pub(crate) struct Scenario {
    pub(crate) seed: u64,
    pub(crate) only: Option<BTreeSet<usize>>,
}

impl From<u64> for Scenario {
    fn from(seed: u64) -> Self {
        Self { seed, only: None }
    }
}

/// The result of one run.
pub(crate) struct Outcome<S: Simulation> {
    pub(crate) violation: Option<Violation<S::Invariant>>,
    /// For each event that an exception has excused, the invariant that it would have violated.
    pub(crate) excused: Vec<(S::Exception, S::Invariant)>,
    /// The injected faults, each with its effect, or `None` if it was injected between effects.
    pub(crate) injected: Vec<(S::Fault, Option<S::Effect>)>,
    /// Empty unless tracing is enabled.
    pub(crate) trace: Vec<String>,
}

/// The first seed that failed.
pub(crate) type Failure<S> = (u64, Violation<<S as Simulation>::Invariant>);
/// How often each fault was injected at each kind of effect, or between effects (`None`).
type Coverage<S> = BTreeMap<(<S as Simulation>::Fault, Option<<S as Simulation>::Effect>), u64>;

/// The results of a range of seeds.
struct Summary<S: Simulation> {
    failure: Option<Failure<S>>,
    coverage: Coverage<S>,
    excused: Vec<(S::Exception, S::Invariant)>,
}

impl<S: Simulation> Summary<S> {
    fn new() -> Self {
        Self { failure: None, coverage: BTreeMap::new(), excused: Vec::new() }
    }
}

/// A simulation that is fully determined by a [`Scenario`].
pub(crate) trait Simulation: Sized {
    type Invariant: Copy + Debug + Eq + Send + 'static;
    /// A stated limit of the invariants, whose uses are counted.
    type Exception: Copy + Debug + Eq + Send + 'static;
    type Bug: Copy + Debug + Sync + 'static;
    type Fault: Copy + Debug + Ord + Send + 'static;
    /// A kind of effect at which a fault can be injected.
    type Effect: Copy + Debug + Ord + Send + 'static;

    /// The option of `cargo simulate` that selects this simulation.
    const OPTION: &str;
    /// Every bug that can be injected, with the invariant that it violates.
    const BUGS: &[(Self::Bug, Self::Invariant)];
    const EXCEPTIONS: &[Self::Exception] = &[];
    const FAULTS: &[Self::Fault];
    const EFFECTS: &[Self::Effect];

    /// Returns the number of steps in the plan of a seed.
    fn step_count(seed: u64) -> usize;

    fn run(scenario: &Scenario, bug: Option<Self::Bug>, traced: bool) -> Outcome<Self>;
}

/// Shrinks a failing seed by removing ever smaller groups of steps, as long as the same invariant is violated.
fn shrink<S: Simulation>(seed: u64, invariant: S::Invariant) -> BTreeSet<usize> {
    let mut smallest: BTreeSet<usize> = (0..S::step_count(seed)).collect();
    let mut chunk_size = smallest.len() / 2;
    while chunk_size > 0 {
        let steps: Vec<usize> = smallest.iter().copied().collect();
        let mut is_shorter = false;
        for chunk in steps.chunks(chunk_size) {
            let remaining: BTreeSet<usize> = smallest.iter().copied().filter(|step| !chunk.contains(step)).collect();
            let outcome = S::run(&Scenario { seed, only: Some(remaining.clone()) }, None, false);
            if outcome.violation.is_some_and(|found| found.invariant == invariant) {
                smallest = remaining;
                is_shorter = true;
            }
        }
        chunk_size = if is_shorter && chunk_size == 1 { 1 } else { chunk_size / 2 };
    }
    smallest
}

/// Shrinks a failing seed and formats its trace, the violation and a command to reproduce it.
fn failure_report<S: Simulation>((seed, violation): Failure<S>) -> String {
    let steps = shrink::<S>(seed, violation.invariant);
    let list = lease::format_ranges(&steps.iter().map(|step| *step as i64).collect::<Vec<_>>());
    let outcome = S::run(&Scenario { seed, only: Some(steps) }, None, true);
    let Violation { invariant, detail } = outcome.violation.unwrap_or(violation);
    format!(
        "{}\n\nseed {seed} violates the invariant {invariant:?}: {detail}\n\
         to reproduce: cargo simulate {} --seed {seed} --only {list}",
        outcome.trace.join("\n"),
        S::OPTION
    )
}

/// Runs a range of seeds on all cores, until one fails.
fn run_seeds<S: Simulation>(seeds: Range<u64>, bug: Option<S::Bug>) -> Summary<S> {
    let next = AtomicU64::new(seeds.start);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let worker = || {
        let mut summary = Summary::<S>::new();
        while summary.failure.is_none() {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                break;
            }
            let outcome = S::run(&seed.into(), bug, false);
            outcome.injected.iter().for_each(|pair| *summary.coverage.entry(*pair).or_default() += 1);
            summary.excused.extend(outcome.excused);
            if let Some(violation) = outcome.violation {
                // Stop the other workers.
                next.store(seeds.end, Ordering::Relaxed);
                summary.failure = Some((seed, violation));
            }
        }
        summary
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(worker)).collect();
        let mut all = Summary::<S>::new();
        for thread in threads {
            let Summary { failure, coverage, excused } =
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            all.excused.extend(excused);
            all.failure = all.failure.into_iter().chain(failure).min_by_key(|(seed, _)| *seed);
            coverage.into_iter().for_each(|(pair, count)| *all.coverage.entry(pair).or_default() += count);
        }
        all
    })
}

fn coverage_table<S: Simulation>(coverage: &Coverage<S>) -> String {
    let kinds = || S::EFFECTS.iter().copied().map(Some).chain([None]);
    let mut text = format!("{:18}", "");
    let name = |kind: Option<S::Effect>| kind.map_or("between".into(), |kind| format!("{kind:?}"));
    kinds().for_each(|kind| text.push_str(&format!("{:>13}", name(kind))));
    for fault in S::FAULTS {
        text.push_str(&format!("\n{:18}", format!("{fault:?}")));
        let count = |kind| coverage.get(&(*fault, kind)).copied().unwrap_or(0);
        kinds().for_each(|kind| text.push_str(&format!("{:>13}", count(kind))));
    }
    text
}

/// Prints how many events each exception has excused from each invariant.
fn print_excused<S: Simulation>(excused: &[(S::Exception, S::Invariant)]) {
    if !S::EXCEPTIONS.is_empty() {
        println!("\n{:18}excused events", "exception");
    }
    for exception in S::EXCEPTIONS {
        let mut counts = BTreeMap::<String, u64>::new();
        for (_, invariant) in excused.iter().filter(|(used, _)| used == exception) {
            *counts.entry(format!("{invariant:?}")).or_default() += 1;
        }
        let counts = Vec::from_iter(counts.iter().map(|(invariant, count)| format!("{count} from {invariant}")));
        let counts = if counts.is_empty() { "0".into() } else { counts.join(", ") };
        println!("{:18}{counts}", format!("{exception:?}"));
    }
}

/// Prints how many seeds it takes to detect each injected bug.
fn find_injected_bugs<S: Simulation>(seeds: u64) {
    for (bug, invariant) in S::BUGS {
        let found = match run_seeds::<S>(1..seeds + 1, Some(*bug)).failure {
            Some((seed, violation)) if violation.invariant == *invariant => format!("{seed:>6}"),
            Some((seed, violation)) => format!("{seed:>6}, detected as {violation:?}"),
            None => format!("not detected in {seeds} seeds"),
        };
        println!("{:26}{:14}{found}", format!("{bug:?}"), format!("{invariant:?}"));
    }
}

/// Does what the arguments of `cargo simulate` ask for. Exits the process if a range of seeds fails.
pub(crate) fn run_command<S: Simulation>(arguments: &[String]) {
    let value = |name: &str| arguments.get(arguments.iter().position(|argument| argument == name)? + 1);
    let number = |name: &str| {
        value(name).map(|text| text.parse::<u64>().unwrap_or_else(|_| panic!("{name} takes a number, not {text}")))
    };
    if let Some(seed) = number("--seed") {
        let parse = |text: &String| lease::parse_ranges(text).into_iter().flat_map(usize::try_from).collect();
        let outcome = S::run(&Scenario { seed, only: value("--only").map(parse) }, None, true);
        let verdict = outcome.violation.map_or("all invariants hold".into(), |violation| format!("{violation:?}"));
        println!("{}", outcome.trace.join("\n"));
        print_excused::<S>(&outcome.excused);
        return println!("\nseed {seed}: {verdict}");
    }
    let first = number("--from").unwrap_or(1);
    let count = number("--seeds").unwrap_or(10_000);
    if arguments.iter().any(|argument| argument == "--plants") {
        return find_injected_bugs::<S>(count);
    }
    let start = std::time::Instant::now();
    let Summary { failure, coverage, excused } = run_seeds::<S>(first..first + count, None);
    println!("{}", coverage_table::<S>(&coverage));
    print_excused::<S>(&excused);
    if let Some(failure) = failure {
        println!("\n{}", failure_report::<S>(failure));
        std::process::exit(1);
    }
    println!("\nall invariants hold for {count} seeds starting at {first} ({:.0?})\n", start.elapsed());
}

pub(crate) fn assert_invariants_hold<S: Simulation>(seeds: Range<u64>) {
    if let Some(failure) = run_seeds::<S>(seeds, None).failure {
        panic!("{}", failure_report::<S>(failure));
    }
}

pub(crate) fn assert_deterministic<S: Simulation>(seeds: Range<u64>) {
    for seed in seeds {
        let [first, second] = [1, 2].map(|_| S::run(&seed.into(), None, true).trace);
        let differs = first.iter().zip(&second).position(|(first, second)| first != second);
        assert_eq!(differs.map(|at| (&first[at], &second[at])), None, "seed {seed}");
        assert_eq!(first.len(), second.len(), "seed {seed}");
        assert!(!first.is_empty(), "seed {seed} has no trace");
    }
}

/// Asserts that the first seed that fails with the bug violates this invariant.
pub(crate) fn assert_detected<S: Simulation>(bug: S::Bug, invariant: S::Invariant, seeds: Range<u64>) {
    let (seed, violation) =
        run_seeds::<S>(seeds, Some(bug)).failure.unwrap_or_else(|| panic!("{bug:?} was not detected"));
    assert_eq!(violation.invariant, invariant, "{bug:?} in seed {seed}: {}", violation.detail);
}
