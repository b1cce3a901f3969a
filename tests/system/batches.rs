//! A server that syncs each message takes the events of many aggregates faster together, and they stay in order.

use std::collections::HashMap;

use outboxd_lab::application::EventGenerator;
use outboxd_lab::server::ServerOptions;

use super::barrier::Trace;
use super::support::{World, assert_proven, await_published, s};

#[test]
fn aggregates_share_atomic_batches_where_each_message_is_synced() {
    let world = World::planned(ServerOptions { jetstream: "sync_interval: always".into(), ..ServerOptions::default() });
    let mut node = world.node("plant-a");
    // an ack may wait for hundreds of syncs
    node.set("relay.lease", "30s").set("relay.ack_wait", "5s");
    node.write_config().expect("config.toml");
    let events = EventGenerator::new("asset", 300).take(4_000);
    world.application(&node).commit(&events).expect("committed");
    // some disks sync in less time than a message needs otherwise
    let slow = ["-e", "trace=fsync", "-e", "inject=fsync:delay_exit=1000"];
    let _disk = Trace::attach(world.nats.id().expect("it runs"), node.dir(), &slow);
    node.start().expect("up");
    await_published(&node, events.len(), s(90));
    assert_proven(&world);

    let mut batches: HashMap<String, Vec<String>> = HashMap::new();
    for message in world.client().messages("EVENTS").expect("the stream") {
        let batch = message.header("Nats-Batch-Id").to_owned();
        batches.entry(batch).or_default().push(message.header("ce-subject").to_owned());
    }
    let alone = batches.remove("").map_or(0, |messages| messages.len());
    println!("{alone} of {} events went alone, the others in {} batches", events.len(), batches.len());
    let mixed = batches.values().filter(|subjects| subjects.iter().any(|subject| *subject != subjects[0])).count();
    assert!(mixed > 0, "no batch held events of more than one aggregate");
}
