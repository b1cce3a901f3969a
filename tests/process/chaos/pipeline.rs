//! The whole path under faults: two senders, a server that loses messages, and two inboxes that keep running.
//!
//! Each inbox appends one row per event, so a repeat shows. Every committed event must take effect once in each inbox,
//! after the earlier events of its aggregate.
//!
//! Between the faults, an inbox's owner makes mistakes and changes, and replays the stream.
//!
//! Each daemon has its own link to the server, which lets a run choose the order of reconnects. The seed also decides
//! which links are slow, whether the second inbox has a filter, and whether it is behind a leaf node. The faults commit
//! the events, so a slow machine gets fewer faults instead of a growing backlog.

mod faults;
mod oracle;
mod owners;
mod replays;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use outboxd_lab::application::EventGenerator;
use outboxd_lab::link::{Line, Link};
use outboxd_lab::node::Node;
use outboxd_lab::server::{NatsServer, unused_port};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::{env_number, random_sleep, restart_if_killed, seed, selected_actions};
use crate::support::leaf::{hub_options, start_leaf};
use crate::support::proxy::Proxy;
use crate::support::store::SavedStore;
use crate::support::{World, await_i64, await_in, await_status, eventually, execute, problems, query_i64, s};

const TIMEOUT: Duration = s(60);

/// A burst of events queues on these lines. Their round trips are short, because each reconnect takes dozens of them,
/// and a run should still have time for many faults.
const SLOW_LINES: [Line; 3] = [
    Line { bytes_per_second: 60_000, round_trip: Duration::from_millis(10) },
    Line { bytes_per_second: 125_000, round_trip: Duration::from_millis(30) },
    Line { bytes_per_second: 1_000_000, round_trip: Duration::from_millis(60) },
];

/// The lowest rate of a slow line, for each committed event. A refill or a replay carries all events of the run, and
/// takes about two seconds at this rate, however long the run is.
const BYTES_PER_SECOND_PER_EVENT: u64 = 300;

const EFFECTS: &str = "CREATE TABLE effects (n INTEGER PRIMARY KEY, event_id TEXT NOT NULL)";
const HANDLER: &str = "INSERT INTO effects (event_id) VALUES (:event_id)";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Sender,
    Inbox,
}

/// A daemon and its way to the server.
struct Site {
    name: &'static str,
    role: Role,
    /// An inbox's current settings.
    durable: String,
    filters: Vec<String>,
    node: Node,
    leaf: Option<NatsServer>,
    link: Proxy,
    /// Lies between `link` and the server, if the site has a slow line.
    slow_link: Option<SlowLink>,
}

struct SlowLink {
    link: Link,
    /// The line at the start of the run.
    line: Line,
}

/// The field order is the drop order.
struct Pipeline {
    sites: Vec<Site>,
    /// The events that each sender's application commits next.
    events: HashMap<&'static str, EventGenerator>,
    /// The copies of the server's store that have been taken so far.
    stores: Vec<SavedStore>,
    /// An event that was committed after the latest loss of messages.
    event_after_loss: String,
    world: World,
    rng: StdRng,
    started: Instant,
}

#[test]
fn every_event_takes_effect_once_and_in_order_through_power_failures() {
    let duration = s(env_number("OUTBOXD_CHAOS_SECONDS").unwrap_or(20));
    let mut faults = selected_actions(&[faults::ALL, owners::ALL, replays::ALL].concat());
    let mut pipeline = Pipeline::start(seed());
    let mut remaining = vec![faults::FIRST];
    while pipeline.started.elapsed() < duration {
        if remaining.is_empty() {
            faults.shuffle(&mut pipeline.rng);
            remaining.clone_from(&faults);
        }
        let (name, fault) = remaining.pop().expect("a fault is selected");
        pipeline.log(name);
        fault(&mut pipeline);
        pipeline.scale_slow_links();
        random_sleep(&mut pipeline.rng, 300);
    }
    pipeline.verify();
}

impl SlowLink {
    /// Starts a link for one call in three.
    fn draw(server_port: u16, rng: &mut StdRng) -> Option<Self> {
        if !rng.random_ratio(1, 3) {
            return None;
        }
        let line = *SLOW_LINES.choose(rng).expect("choose line");
        let link = Link::start(server_port, line).expect("start slow link");
        Some(Self { link, line })
    }

    fn scale(&self, committed_events: u64) {
        let needed = committed_events * BYTES_PER_SECOND_PER_EVENT;
        let bytes_per_second = self.line.bytes_per_second.max(needed);
        self.link.set(Line { bytes_per_second, ..self.line });
    }
}

impl Site {
    fn new(world: &World, name: &'static str, role: Role, leaf_port: Option<u16>, rng: &mut StdRng) -> Self {
        let server_port = leaf_port.unwrap_or(world.nats.port());
        let slow_link = SlowLink::draw(server_port, rng);
        println!("the slow line of {name}: {:?}", slow_link.as_ref().map(|slow| slow.line));
        let next_port = slow_link.as_ref().map_or(server_port, |slow| slow.link.port());
        let link = Proxy::start(next_port);
        let leaf = leaf_port.map(|_| start_leaf(world.path(), name, &link));
        let mut node = world.node(name);
        node.set("nats.urls", vec![leaf.as_ref().map_or(link.url(), NatsServer::url)]);
        node.set("stream.domain", "hub");
        match role {
            Role::Sender => _ = node.set("relay.backoff.cap", "1s"),
            Role::Inbox => {
                execute(&node, EFFECTS);
                node.add_handler("*", "sql", HANDLER);
                // After a reconnect, the first batch is read directly. A small one leaves messages for the consumer.
                node.set("inbox.batch", 32);
                node.set("inbox.durable", name).set("inbox.domain", "hub");
                node.set("inbox.on_failed", "hold").set("inbox.max_deliver", 2);
                // With a relay, a schema change causes a takeover.
                node.set("relay.enabled", name == "office");
            }
        }
        Self { name, role, durable: name.into(), filters: vec!["events.>".into()], node, leaf, link, slow_link }
    }

    fn set_filters(&mut self, filters: Vec<String>) {
        self.node.set("inbox.filter_subjects", filters.clone());
        self.filters = filters;
    }

    /// Waits until a sender has published what is committed now, or until an inbox pulls.
    fn await_caught_up(&self, world: &World) {
        if self.role == Role::Inbox {
            let client = world.client();
            let pulls = || {
                let stream = client.stream("EVENTS").ok()?;
                client.block_on(stream.consumer_info(&self.durable)).ok().map(|info| info.num_waiting)
            };
            await_in("a pull request", Some(1).., TIMEOUT, pulls);
            return;
        }
        let last = query_i64(&self.node, "SELECT max(seq) FROM outbox_events");
        let unpublished = format!("SELECT count(*) FROM outbox_events WHERE status <> 'published' AND seq <= {last}");
        await_i64(&self.node, &unpublished, 0..=0, TIMEOUT);
    }
}

impl Pipeline {
    fn start(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let leaf_port = unused_port().expect("a port");
        let world = World::with_options(hub_options(leaf_port));
        let is_behind_leaf = rng.random_ratio(1, 4);
        let has_filter = rng.random_bool(0.5);
        println!("the second inbox is behind a leaf node: {is_behind_leaf}, has a filter: {has_filter}");
        let mut shop = Site::new(&world, "shop", Role::Inbox, is_behind_leaf.then_some(leaf_port), &mut rng);
        if has_filter {
            shop.set_filters(vec!["events.asset.>".into()]);
        }
        let mut sites = vec![
            Site::new(&world, "north", Role::Sender, None, &mut rng),
            Site::new(&world, "south", Role::Sender, None, &mut rng),
            Site::new(&world, "office", Role::Inbox, None, &mut rng),
            shop,
        ];
        for site in &mut sites {
            site.node.start().expect("start daemon");
        }
        let mut pipeline = Self {
            sites,
            events: HashMap::new(),
            stores: Vec::new(),
            event_after_loss: String::new(),
            world,
            rng,
            started: Instant::now(),
        };
        pipeline.event_after_loss = pipeline.commit(1);
        pipeline
    }

    fn log(&self, text: &str) {
        println!("{:8.2} s  {text}", self.started.elapsed().as_secs_f64());
    }

    fn sites(&self, role: Role) -> impl Iterator<Item = &Site> {
        self.sites.iter().filter(move |site| site.role == role)
    }

    /// Commits a burst of up to `most` events at each sender. Returns the id of the last event.
    fn commit(&mut self, most: usize) -> String {
        let mut last = String::new();
        for site in self.sites.iter().filter(|site| site.role == Role::Sender) {
            let count = self.rng.random_range(1..=most);
            let generator = self.events.entry(site.name).or_insert_with(|| EventGenerator::new(site.name, 10));
            let events = generator.take(count);
            self.world.application(&site.node).commit(&events).expect("commit");
            last.clone_from(&events[count - 1].event_id);
        }
        last
    }

    /// Waits until both inboxes have applied an event.
    fn await_applied(&self, event_id: &str) {
        let effects = format!("SELECT count(*) FROM effects WHERE event_id = '{event_id}'");
        for inbox in self.sites(Role::Inbox) {
            await_i64(&inbox.node, &effects, 1.., TIMEOUT);
        }
    }

    fn scale_slow_links(&self) {
        let committed_events = self.world.expected.count() as u64;
        for slow_link in self.sites.iter().filter_map(|site| site.slow_link.as_ref()) {
            slow_link.scale(committed_events);
        }
    }

    fn restart_killed_daemons(&mut self) {
        for site in &mut self.sites {
            restart_if_killed(&mut site.node);
        }
    }

    /// Checks the effects and the health of every daemon.
    fn verify(&self) {
        let committed = self.world.expected.entries();
        self.log(&format!("{} events are committed", committed.len()));
        for inbox in self.sites(Role::Inbox) {
            let what = format!("every event to take effect once and in order at {}", inbox.name);
            eventually(&what, TIMEOUT, || oracle::check(&inbox.node, &committed));
        }
        for site in &self.sites {
            let what = format!("a healthy {}", site.name);
            await_status(&site.node, &what, TIMEOUT, |status| problems(status).is_empty());
        }
    }
}
