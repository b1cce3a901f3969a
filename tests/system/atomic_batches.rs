//! If the server syncs every message, different aggregates share atomic batches for throughput and stay in order.

use std::collections::HashMap;

use outboxd_lab::application::EventGenerator;
use outboxd_lab::server::ServerOptions;

use super::barrier::Trace;
use super::support::{World, assert_delivered, await_published, s};

#[test]
fn aggregates_share_atomic_batches_when_the_server_syncs_every_message() {
    let world =
        World::with_options(ServerOptions { jetstream: "sync_interval: always".into(), ..ServerOptions::default() });
    let mut node = world.node("plant-a");
    // An ack may have to wait for hundreds of syncs.
    node.set("relay.lease", "30s").set("relay.ack_wait", "5s");
    node.write_config().expect("config.toml");
    // A server that is short of CPU time gets only a trial of short batches, which one aggregate could fill. So the
    // aggregates that come first have one event each.
    let mut events = EventGenerator::new("single", 1_200).take(1_200);
    events.extend(EventGenerator::new("asset", 150).take(1_200));
    world.application(&node).commit(&events).expect("committed");
    // Slow down fsync, because on a fast disk it is not the dominant cost of a message.
    let slow = ["-e", "trace=fsync", "-e", "inject=fsync:delay_exit=1000"];
    let _disk = Trace::attach(world.nats.id().expect("the server is running"), node.dir(), &slow);
    node.start().expect("up");
    await_published(&node, events.len(), s(90));
    assert_delivered(&world);

    let mut batches: HashMap<String, Vec<String>> = HashMap::new();
    for message in world.client().messages("EVENTS").expect("the stream") {
        let batch = message.header("Nats-Batch-Id").to_owned();
        batches.entry(batch).or_default().push(message.header("ce-subject").to_owned());
    }
    let unbatched = batches.remove("").map_or(0, |messages| messages.len());
    println!("{unbatched} of {} events were sent individually, the rest in {} batches", events.len(), batches.len());
    let mixed = batches.values().filter(|subjects| subjects.iter().any(|subject| *subject != subjects[0])).count();
    assert!(mixed > 0, "no batch contained events of more than one aggregate");
}
