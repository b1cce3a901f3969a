//! A chaos test: runs random faults and operator actions under load, then accounts for every event.
//!
//! It runs for 15 seconds by default. To run it for an hour and print each action:
//!
//! ```sh
//! OUTBOXD_CHAOS_SECONDS=3600 cargo test --features full --test process chaos -- --nocapture
//! ```
//!
//! `OUTBOXD_CHAOS_SEED` repeats a sequence of actions. `OUTBOXD_CHAOS_PLAY=discard,freeze-server` restricts the run to
//! the listed operator actions and faults.
//!
//! Two more scenarios read the same variables. In [`pipeline`], the server loses messages. In [`ordinary_use`], an
//! owner works with the default settings.

mod faults;
mod operators;
mod oracle;
mod ordinary_use;
mod pipeline;
mod receivers;

use std::collections::{BTreeMap, HashSet};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use outboxd_lab::application::{Application, EventGenerator, now_ns};
use outboxd_lab::node::{CommandOutput, Node};
use outboxd_lab::producer::Producer;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;

use super::support::proxy::Proxy;
use super::support::{World, count_by_status, eventually, query_string, s, standby_node};
use oracle::Oracle;

/// Runs a fault or an operator action. Returns a description for the log, or `None` if it was not applicable.
type Action = fn(&mut Chaos) -> Option<String>;

/// A run of at least this length must have executed every action.
const FULL_COVERAGE_DURATION: Duration = s(600);

struct Chaos {
    world: World,
    /// The proxies between the server and the producing and receiving daemons, respectively.
    proxies: [Proxy; 2],
    /// The index of the proxy that has an active fault.
    faulty_proxy: Option<usize>,
    /// The leader and standby of the producing database.
    nodes: [Node; 2],
    /// The leader and standby of the receiving database.
    receivers: [Node; 2],
    producer: Option<Producer>,
    /// A thread that holds the write lock of one of the databases.
    locker: Option<JoinHandle<()>>,
    oracle: Oracle,
    rng: StdRng,
    started: Instant,
    name_counter: usize,
    /// Whether `on_failed = "skip"` may be in effect, so that later events can overtake a poison event.
    may_skip: bool,
    /// Aggregates that have a poison event.
    poisoned: HashSet<String>,
}

/// Reads a numeric environment variable.
fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text:?} is not a number")))
}

/// Returns the actions listed in `OUTBOXD_CHAOS_PLAY`, or all of them if none is listed.
fn selected_actions<A: Copy>(all: &[(&'static str, A)]) -> Vec<(&'static str, A)> {
    let filter = std::env::var("OUTBOXD_CHAOS_PLAY").unwrap_or_default();
    let is_listed = |(name, _): &(&'static str, A)| filter.split(',').any(|listed| listed == *name);
    let chosen: Vec<_> = all.iter().copied().filter(is_listed).collect();
    if chosen.is_empty() { all.to_vec() } else { chosen }
}

/// Returns the seed of this run, and prints it.
fn seed() -> u64 {
    let seed = env_number("OUTBOXD_CHAOS_SEED").unwrap_or_else(rand::random);
    println!("OUTBOXD_CHAOS_SEED={seed}");
    seed
}

/// Sleeps for up to `max_ms` milliseconds.
fn random_sleep(rng: &mut StdRng, max_ms: u64) {
    std::thread::sleep(Duration::from_millis(rng.random_range(0..max_ms)));
}

/// Restarts the daemon if the test has killed it, as a service manager would. Returns whether it was still running.
fn restart_if_killed(node: &mut Node) -> bool {
    let Some(status) = node.daemon().expect("daemon was started").try_wait() else { return true };
    // A daemon that the test has killed has no exit code.
    assert!(status.code().is_none(), "a daemon exited unexpectedly ({status}): {}", node.log());
    node.spawn().expect("restart daemon");
    false
}

#[test]
fn random_faults_and_operator_actions_preserve_guarantees() {
    let duration = s(env_number("OUTBOXD_CHAOS_SECONDS").unwrap_or(15));
    let mut faults = selected_actions(faults::ALL);
    let mut operators = selected_actions(operators::ALL);
    let mut executed: BTreeMap<&str, usize> = faults.iter().chain(&operators).map(|(name, _)| (*name, 0)).collect();
    let mut chaos = Chaos::new(seed());
    // On a busy machine, the setup alone can take longer than the run.
    let started = Instant::now();
    while started.elapsed() < duration {
        operators::poison(&mut chaos);
        chaos.start_producer();
        faults.shuffle(&mut chaos.rng);
        operators.shuffle(&mut chaos.rng);
        for (fault, operator) in faults.iter().cycle().zip(&operators) {
            if started.elapsed() > duration {
                break;
            }
            for name in chaos.round(*fault, *operator) {
                *executed.entry(name).or_default() += 1;
            }
        }
        chaos.quiesce();
    }
    println!("{:.0} s, executed: {executed:?}", chaos.started.elapsed().as_secs_f64());
    chaos.verify();
    assert!(
        duration < FULL_COVERAGE_DURATION || executed.values().all(|times| *times > 0),
        "some actions never ran: {executed:?}"
    );
}

impl Chaos {
    fn new(seed: u64) -> Self {
        let world = World::with_server_config("max_payload: 64KB");
        let proxies = [Proxy::start(world.nats.port()), Proxy::start(world.nats.port())];
        let first = world.node("plant-a");
        let other = standby_node(&world, &first);
        let mut sides = [[first, other], receivers::prepare(&world)];
        for (side, proxy) in sides.iter_mut().zip(&proxies) {
            for node in side {
                // The duplicate window must outlast every freeze, because data that a frozen leader has already written
                // to its socket can arrive that late.
                node.set("nats.urls", vec![proxy.url()])
                    .set("stream.duplicate_window", "30s")
                    .set("relay.backoff.cap", "1s");
            }
        }
        let [mut nodes, receivers] = sides;
        // Every failover then switches between one publisher and several.
        nodes[1].set("relay.publishers", 3);
        let mut chaos = Self {
            world,
            proxies,
            faulty_proxy: None,
            nodes,
            receivers,
            producer: None,
            locker: None,
            oracle: Oracle::new(now_ns()),
            rng: StdRng::seed_from_u64(seed),
            started: Instant::now(),
            name_counter: 0,
            may_skip: false,
            poisoned: HashSet::new(),
        };
        for node in chaos.nodes.iter_mut().chain(&mut chaos.receivers) {
            node.start().expect("start daemon");
        }
        operators::prepare(&mut chaos);
        chaos
    }

    /// Runs a fault and an operator action in random order, then heals. Returns the names of the actions that ran.
    fn round(&mut self, fault: (&'static str, Action), operator: (&'static str, Action)) -> Vec<&'static str> {
        let mut actions = [fault, operator];
        actions.shuffle(&mut self.rng);
        let mut executed = Vec::new();
        for (name, action) in actions {
            let at = self.started.elapsed().as_secs_f64();
            if let Some(description) = action(self) {
                println!("{at:8.2} s  {name}: {description}");
                executed.push(name);
            }
        }
        // Most faults are short, but some outlast a lease.
        let max_ms = if self.rng.random_bool(0.1) { 5_000 } else { 800 };
        self.random_sleep(max_ms);
        self.heal();
        executed
    }

    fn random_sleep(&mut self, max_ms: u64) {
        random_sleep(&mut self.rng, max_ms);
    }

    /// Clears all faults and restarts killed daemons, as a service manager would.
    fn heal(&mut self) {
        if let Some(locker) = self.locker.take() {
            locker.join().expect("join thread");
        }
        self.heal_server();
        if let Some(index) = self.faulty_proxy.take() {
            self.proxies[index].reset();
        }
        for node in self.nodes.iter_mut().chain(&mut self.receivers) {
            if restart_if_killed(node) {
                node.signal(Signal::CONT).expect("send SIGCONT");
            }
        }
    }

    fn heal_server(&mut self) {
        match self.world.nats.id() {
            Some(_) => self.world.nats.thaw().expect("thaw"),
            None => self.world.nats.restart().expect("restart server"),
        }
    }

    /// Heals, stops the producer, and waits until all events, including a new one, are published and applied.
    fn quiesce(&mut self) {
        self.heal();
        self.stop_producer();
        for node in self.nodes.iter_mut().chain(&mut self.receivers) {
            node.wait_until_ready().expect("restart daemon");
        }
        self.run_command(&["resume"]);
        self.commit(1);
        operators::change_parts(self);
        eventually("all events to be published", s(60), || {
            operators::fix_failed_events(self);
            match (count_by_status(&self.nodes[0], "pending"), count_by_status(&self.nodes[0], "failed")) {
                (0, 0) => Ok(()),
                (pending, failed) => Err(format!("{pending} pending, {failed} failed")),
            }
        });
        self.poisoned.clear();
        operators::import_part_events(self);
        receivers::quiesce(self);
    }

    fn verify(mut self) {
        let database = self.nodes[0].database();
        self.oracle.resolve_unconfirmed_discards(&self.world.expected, &database);
        let messages = self.oracle.with_purged(self.world.client().messages("EVENTS").expect("read stream"));
        let stored = messages.len();
        let mut violations = receivers::verify(&self, &messages);
        violations.extend(self.oracle.verify(&self.world.expected, messages));
        println!("{} committed, {stored} in the stream, {}", self.world.expected.count(), self.oracle);
        assert!(
            violations.is_empty(),
            "{} violations:\n{}",
            violations.len(),
            violations[..violations.len().min(50)].join("\n")
        );
        for database in [database, self.receivers[0].database()] {
            assert_eq!(query_string(&database, "PRAGMA integrity_check"), "ok");
        }
    }

    /// Picks the producing or the receiving side at random. Returns its name and its two nodes.
    fn random_side(&mut self) -> (&'static str, &mut [Node; 2]) {
        if self.rng.random_bool(0.5) { ("producer", &mut self.nodes) } else { ("receiver", &mut self.receivers) }
    }

    /// Returns a name that is unique within the run.
    fn unique_name(&mut self, kind: &str) -> String {
        self.name_counter += 1;
        format!("{kind}{}", self.name_counter)
    }

    fn application(&self) -> Application {
        self.world.application(&self.nodes[0]).with_assets()
    }

    fn start_producer(&mut self) {
        let events = EventGenerator::new(&self.unique_name("p"), 40);
        // This rate keeps events in flight at all times, and is low enough for an hour-long run.
        self.producer = Some(Producer::start(self.application(), events, 5, Duration::from_millis(50)));
    }

    /// Stops the producer, which closes its database connection.
    fn stop_producer(&mut self) {
        if let Some(producer) = self.producer.take() {
            producer.stop().expect("no write failed");
        }
    }

    /// Commits a burst of events on a separate connection.
    fn commit(&mut self, events: usize) {
        let events = EventGenerator::new(&self.unique_name("b"), 20).take(events);
        self.application().commit(&events).expect("commit");
    }

    /// Runs a CLI command against a random producing node.
    fn run_command(&mut self, arguments: &[&str]) -> CommandOutput {
        self.nodes.choose(&mut self.rng).expect("choose node").cli(arguments).expect("run command")
    }

    /// Runs a command that takes event ids. Returns the ids that reached `state`, or `None` if the result is unknown.
    fn run_bulk_command(&mut self, arguments: &[&str], state: &str) -> Option<Vec<String>> {
        let output = self.run_command(arguments);
        let rows: Vec<serde_json::Value> = serde_json::from_str(&output.stdout).ok()?;
        let succeeded = rows.iter().filter(|row| row["state"] == state);
        Some(succeeded.filter_map(|row| row["id"].as_str().map(str::to_owned)).collect())
    }
}
