//! The consuming node beside a broker that comes and goes, and beside its own crashes.

mod limits;

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;

use super::support::{World, eventually, executable, s};

/// A stranger's message: an envelope in the body, no headers of ours.
fn publish(world: &World, events: &mut EventGenerator, count: usize) {
    let client = world.client();
    for event in events.take(count) {
        let subject = format!("events.asset.{}.created", event.aggregate_id);
        client.publish(&subject, &[], event.payload.as_bytes()).expect("published");
    }
}

fn consumer(world: &World) -> Node {
    let mut node = world.bare_node("plant-b");
    let effect = "INSERT INTO effects (event_id) VALUES (:event_id)";
    node.set("relay.enabled", false).set("inbox.ack_wait", "2s").set("nats.ping_interval", "1s");
    node.add_handler("asset.*", "sql", effect);
    node.write_config().expect("config.toml");
    node.init(&[]).expect("db init");
    let database = application::open(&node.database()).expect("open");
    database.execute_batch("CREATE TABLE effects (n INTEGER PRIMARY KEY, event_id TEXT)").expect("a table");
    node
}

fn await_effects(node: &Node, wanted: i64, what: &str) {
    eventually(what, s(20), || match application::query_i64(&node.database(), "SELECT count(*) FROM effects") {
        Ok(n) if n == wanted => Ok(()),
        Ok(n) => Err(format!("{n} of {wanted} effects")),
        Err(e) => Err(e.to_string()),
    });
}

#[test]
fn a_consumer_is_never_deaf_after_the_broker_was_away() {
    let mut world = World::new();
    let mut node = consumer(&world);
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
    node.start().expect("up");
    let mut events = EventGenerator::new("asset", 3);
    for round in 0..30 {
        publish(&world, &mut events, 5);
        await_effects(&node, (round + 1) * 5, &format!("round {round}"));
        if round % 2 == 0 { world.nats.kill() } else { world.nats.stop() }.expect("the broker goes");
        world.nats.restart().expect("the broker comes back");
    }
    let distinct = "SELECT count(DISTINCT event_id) FROM effects";
    assert_eq!(application::query_i64(&node.database(), distinct).expect("readable"), 150, "each once");
}

/// Each event as two messages of the stream, as a producer sends them that was not sure of the first.
fn publish_twice(world: &World, events: &mut EventGenerator, count: usize) {
    let client = world.client();
    for event in events.take(count) {
        let subject = format!("events.asset.{}.created", event.aggregate_id);
        for _ in 0..2 {
            client.publish(&subject, &[], event.payload.as_bytes()).expect("published");
        }
    }
}

/// The judge: each event once, and nothing that the server still waits for.
fn assert_each_once_and_at_rest(world: &World, node: &Node, wanted: i64) {
    await_effects(node, wanted, "every effect, none twice");
    let distinct = "SELECT count(DISTINCT event_id) FROM effects";
    assert_eq!(application::query_i64(&node.database(), distinct).expect("readable"), wanted, "each once");
    let client = world.client();
    let stream = client.stream("EVENTS").expect("the stream");
    eventually("rest", s(20), || match client.block_on(stream.consumer_info("outboxd")) {
        Ok(info) if (info.num_ack_pending, info.num_pending) == (0, 0) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert_eq!(application::query_i64(&node.database(), "SELECT count(*) FROM inbox_events").expect("readable"), 0);
}

/// I6: the dedupe record and the effect commit together, so no kill can come between them.
#[test]
fn a_consumer_that_is_killed_twenty_times_applies_each_event_once() {
    const EACH: usize = 50;
    let world = World::new();
    let mut node = consumer(&world);
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
    let mut events = EventGenerator::new("asset", 20);
    for round in 0..20 {
        publish_twice(&world, &mut events, EACH);
        let at_least = (round * EACH + rand::random_range(1..=EACH)) as i64;
        node.spawn().expect("started");
        eventually("some effects", s(20), || {
            match application::query_i64(&node.database(), "SELECT count(*) FROM effects") {
                Ok(n) if n >= at_least => Ok(()),
                Ok(n) => Err(format!("{n} effects")),
                Err(e) => Err(e.to_string()),
            }
        });
        node.kill().expect("killed");
    }
    node.start().expect("up");
    assert_each_once_and_at_rest(&world, &node, 20 * EACH as i64);
}

#[test]
fn of_two_daemons_on_one_database_the_owner_consumes_and_the_other_takes_over() {
    let mut world = World::new();
    let mut one = consumer(&world);
    let mut two = Node::new(&executable(), world.path(), "plant-b-too", &world.nats.url()).expect("a node");
    two.set("source", "plant-b").set("database.path", one.database().display().to_string());
    two.set("admin.socket", two.dir().join("socket").display().to_string());
    two.add_handler("asset.*", "sql", "INSERT INTO effects (event_id) VALUES (:event_id)");
    for node in [&mut one, &mut two] {
        node.set("relay.enabled", true).set("inbox.ack_wait", "2s").set("inbox.batch", 20);
    }
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
    one.start().expect("up");
    two.start().expect("up");
    let connected = |node: &Node| node.status().expect("a status")["inbox"]["connected"].as_bool();
    eventually("the owner pulls", s(20), || {
        if connected(&one) == Some(true) { Ok(()) } else { Err("not yet".to_owned()) }
    });
    assert_eq!(connected(&two), Some(false));
    // three aggregates: whatever overtakes is seen
    let mut events = EventGenerator::new("asset", 3);
    for round in 1..=3 {
        publish_twice(&world, &mut events, 300);
        eventually("some effects", s(20), || {
            match application::query_i64(&one.database(), "SELECT count(*) FROM effects") {
                Ok(n) if n > (round - 1) * 300 => Ok(()),
                Ok(n) => Err(format!("{n} effects")),
                Err(e) => Err(e.to_string()),
            }
        });
        if round == 2 {
            one.kill().expect("killed");
        }
        // between a commit and its ack, longer than `ack_wait`
        world.nats.freeze().expect("frozen");
        std::thread::sleep(s(3));
        world.nats.thaw().expect("thawed");
    }
    assert_each_once_and_at_rest(&world, &one, 900);
    assert_eq!(connected(&two), Some(true));
    let disordered = "SELECT count(*) FROM (SELECT event_id, lag(event_id) OVER
        (PARTITION BY CAST(substr(event_id, -9) AS INTEGER) % 3 ORDER BY n) AS before FROM effects) WHERE before > event_id";
    assert_eq!(application::query_i64(&one.database(), disordered).expect("readable"), 0, "in the order of the stream");
}
