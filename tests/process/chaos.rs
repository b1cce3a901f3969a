//! Random faults and random operators at the same time, and an exact ledger at the end.
//!
//! Some seconds of it are a test like any other. An hour, with a line for everything that is played:
//! `OUTBOXD_CHAOS_SECONDS=3600 cargo test --test process chaos -- --nocapture`. `OUTBOXD_CHAOS_SEED` plays the same plan
//! again; `OUTBOXD_CHAOS_PLAY=discard,freeze-server` plays these operators and faults only.

mod books;
mod faults;
mod operators;
mod receivers;

use std::collections::{BTreeMap, HashSet};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use outboxd_lab::application::{self, Application, EventGenerator, now_ns};
use outboxd_lab::node::{CommandOutput, Node};
use outboxd_lab::producer::Producer;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;

use super::support::proxy::Proxy;
use super::support::{World, count, eventually, s, second};
use books::Books;

/// Plays a fault or an operator, and answers in words what came of it; `None` where there was nothing to do it to.
type Play = fn(&mut Chaos) -> Option<String>;

/// A run from here on has played everything, or something is wrong with the run.
const LONG: Duration = s(600);

struct Chaos {
    world: World,
    /// Between the daemons of each side and the server.
    links: [Proxy; 2],
    cut: Option<usize>,
    /// Two daemons on one database: one relays, the other stands by.
    nodes: [Node; 2],
    /// The same on another database, which receives.
    receivers: [Node; 2],
    producer: Option<Producer>,
    /// Another program that holds the lock of the database.
    locker: Option<JoinHandle<()>>,
    books: Books,
    dice: StdRng,
    began: Instant,
    named: usize,
    /// `on_failed = "skip"` may be in force: later events pass a poisoned one.
    skips: bool,
    /// Aggregates with an event that cannot go out as it is.
    poisoned: HashSet<String>,
}

/// A setting of the run, from the environment.
fn setting(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text:?} is no number")))
}

/// What is played: what was asked for, else everything.
fn wanted(all: &[(&'static str, Play)]) -> Vec<(&'static str, Play)> {
    let asked = std::env::var("OUTBOXD_CHAOS_PLAY").unwrap_or_default();
    let named = |(name, _): &(&'static str, Play)| asked.split(',').any(|a| a == *name);
    let chosen: Vec<_> = all.iter().copied().filter(named).collect();
    if chosen.is_empty() { all.to_vec() } else { chosen }
}

#[test]
fn random_faults_and_random_operators_leave_an_exact_ledger() {
    let length = s(setting("OUTBOXD_CHAOS_SECONDS").unwrap_or(15));
    let seed = setting("OUTBOXD_CHAOS_SEED").unwrap_or_else(rand::random);
    println!("OUTBOXD_CHAOS_SEED={seed}");
    let (mut faults, mut operators) = (wanted(faults::ALL), wanted(operators::ALL));
    let mut played: BTreeMap<&str, usize> = faults.iter().chain(&operators).map(|(name, _)| (*name, 0)).collect();
    let mut chaos = Chaos::begin(seed);
    while chaos.began.elapsed() < length {
        operators::poison(&mut chaos);
        chaos.produce();
        faults.shuffle(&mut chaos.dice);
        operators.shuffle(&mut chaos.dice);
        for (fault, operator) in faults.iter().cycle().zip(&operators) {
            if chaos.began.elapsed() > length {
                break;
            }
            for name in chaos.round(*fault, *operator) {
                *played.entry(name).or_default() += 1;
            }
        }
        chaos.settle();
    }
    println!("{:.0} s, played: {played:?}", chaos.began.elapsed().as_secs_f64());
    chaos.judge();
    assert!(length < LONG || played.values().all(|times| *times > 0), "not everything was played: {played:?}");
}

impl Chaos {
    fn begin(seed: u64) -> Self {
        let world = World::with("max_payload: 64KB");
        let links = [Proxy::to(world.nats.port()), Proxy::to(world.nats.port())];
        let first = world.node("plant-a");
        let other = second(&world, &first);
        let mut sides = [[first, other], receivers::prepare(&world)];
        for (side, link) in sides.iter_mut().zip(&links) {
            for node in side {
                // beyond every freeze that is played: what a frozen owner had handed to its socket may come that late
                node.set("nats.urls", vec![link.url()])
                    .set("stream.duplicate_window", "30s")
                    .set("relay.backoff.cap", "1s");
            }
        }
        let [mut nodes, receivers] = sides;
        // every takeover switches between one publisher and several
        nodes[1].set("relay.publishers", 3);
        let mut chaos = Self {
            world,
            links,
            cut: None,
            nodes,
            receivers,
            producer: None,
            locker: None,
            books: Books::new(now_ns()),
            dice: StdRng::seed_from_u64(seed),
            began: Instant::now(),
            named: 0,
            skips: false,
            poisoned: HashSet::new(),
        };
        for node in chaos.nodes.iter_mut().chain(&mut chaos.receivers) {
            node.start().expect("up");
        }
        operators::prepare(&mut chaos);
        chaos
    }

    /// A fault and an operator, either of them first; then everything heals. Answers the names of what was played.
    fn round(&mut self, fault: (&'static str, Play), operator: (&'static str, Play)) -> Vec<&'static str> {
        let mut plays = [fault, operator];
        plays.shuffle(&mut self.dice);
        let mut played = Vec::new();
        for (name, play) in plays {
            let at = self.began.elapsed().as_secs_f64();
            if let Some(said) = play(self) {
                println!("{at:8.2} s  {name}: {said}");
                played.push(name);
            }
        }
        // most faults are short; some outlast a lease
        let most = if self.dice.random_bool(0.1) { 5_000 } else { 800 };
        self.linger(most);
        self.heal();
        played
    }

    /// Lets things go on for a while, `most` milliseconds at most.
    fn linger(&mut self, most: u64) {
        std::thread::sleep(Duration::from_millis(self.dice.random_range(0..most)));
    }

    /// Ends every fault. What was killed is started again, as a service manager would.
    fn heal(&mut self) {
        if let Some(locker) = self.locker.take() {
            locker.join().expect("the other program");
        }
        self.heal_server();
        if let Some(which) = self.cut.take() {
            self.links[which].pass();
        }
        for node in self.nodes.iter_mut().chain(&mut self.receivers) {
            match node.daemon().expect("it was started").try_wait() {
                None => node.signal(Signal::CONT).expect("woken"),
                // killed by a signal: by us
                Some(status) if status.code().is_none() => node.spawn().expect("started again"),
                Some(status) => panic!("a daemon ended by itself ({status}): {}", node.log()),
            }
        }
    }

    fn heal_server(&mut self) {
        match self.world.nats.id() {
            Some(_) => self.world.nats.thaw().expect("thawed"),
            None => self.world.nats.restart().expect("the server is back"),
        }
    }

    /// Everything heals, nobody orders anything: what is due goes out, and a fresh event after it.
    fn settle(&mut self) {
        self.heal();
        self.rest();
        for node in self.nodes.iter_mut().chain(&mut self.receivers) {
            node.wait_until_ready().expect("up again");
        }
        self.order(&["resume"]);
        self.commit(1);
        operators::change_parts(self);
        eventually("everything is published", s(60), || {
            operators::fix(self);
            match (count(&self.nodes[0], "pending"), count(&self.nodes[0], "failed")) {
                (0, 0) => Ok(()),
                (pending, failed) => Err(format!("{pending} pending, {failed} failed")),
            }
        });
        self.poisoned.clear();
        operators::adopt_parts(self);
        receivers::settle(self);
    }

    fn judge(mut self) {
        let database = self.nodes[0].database();
        self.books.close(&self.world.ledger, &database);
        let messages = self.books.with_purged(self.world.client().messages("EVENTS").expect("the stream"));
        let stored = messages.len();
        let mut wrong = receivers::judge(&self, &messages);
        wrong.extend(self.books.judge(&self.world.ledger, messages));
        println!("{} committed, {stored} in the stream, {}", self.world.ledger.count(), self.books);
        assert!(wrong.is_empty(), "{} wrongs:\n{}", wrong.len(), wrong[..wrong.len().min(50)].join("\n"));
        for database in [database, self.receivers[0].database()] {
            assert_eq!(application::query_string(&database, "PRAGMA integrity_check").expect("readable"), "ok");
        }
    }

    /// The two daemons of one side, and its name.
    fn side(&mut self) -> (&'static str, &mut [Node; 2]) {
        if self.dice.random_bool(0.5) { ("producer", &mut self.nodes) } else { ("receiver", &mut self.receivers) }
    }

    /// A name that nothing else in the run has.
    fn name(&mut self, kind: &str) -> String {
        self.named += 1;
        format!("{kind}{}", self.named)
    }

    fn application(&self) -> Application {
        self.world.application(&self.nodes[0]).with_assets()
    }

    fn produce(&mut self) {
        let events = EventGenerator::new(&self.name("p"), 40);
        // enough to have something in flight at any time, little enough for an hour
        self.producer = Some(Producer::start(self.application(), events, 5, Duration::from_millis(50)));
    }

    /// The application rests, and has its files closed.
    fn rest(&mut self) {
        if let Some(producer) = self.producer.take() {
            producer.stop().expect("the application was never refused");
        }
    }

    /// Some events at once, from another program.
    fn commit(&mut self, events: usize) {
        let events = EventGenerator::new(&self.name("b"), 20).take(events);
        self.application().commit(&events).expect("committed");
    }

    /// An operator's command, given to either daemon.
    fn order(&mut self, arguments: &[&str]) -> CommandOutput {
        self.nodes.choose(&mut self.dice).expect("two of them").cli(arguments).expect("it ends")
    }

    /// The same with ids; answers the ids that came to the wanted end, and `None` where nobody knows.
    fn order_rows(&mut self, arguments: &[&str], wanted: &str) -> Option<Vec<String>> {
        let answer = self.order(arguments);
        let rows: Vec<serde_json::Value> = serde_json::from_str(&answer.stdout).ok()?;
        let done = rows.iter().filter(|row| row["state"] == wanted);
        Some(done.filter_map(|row| row["id"].as_str().map(str::to_owned)).collect())
    }
}
