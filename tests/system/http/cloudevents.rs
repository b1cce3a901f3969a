//! Interoperability with both interfaces of the official CloudEvents SDK for Python, which is installed from PyPI.

use std::process::{Command, Stdio};

use outboxd_lab::node::Node;

use super::combined_output;
use crate::examples::python_with;
use crate::support::{World, await_i64, await_published, eventually, s};

const PACKAGES: [&str; 2] = ["cloudevents==2.2.0", "nats-py==2.17.0"];

/// Runs a function of `cloudevents_sdk.py`, which holds the assertions.
fn run_sdk(function: &str, arguments: &[&str]) {
    let mut python = Command::new(python_with("cloudevents", &PACKAGES).join("python"));
    python.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/http/cloudevents_sdk.py"));
    let output = python.arg(function).args(arguments).stdin(Stdio::null()).output().expect("python");
    assert!(output.status.success(), "{function}: {}", combined_output(&output));
}

fn producer(world: &World, format: &str) -> (Node, String) {
    let mut node = world.node("plant-a");
    node.set("http.listen", "127.0.0.1:0").set("http.produce_without_token", true).set("relay.format", format);
    node.start().expect("start daemon");
    let url = format!("http://{}/v1/events", node.http_address().expect("HTTP address"));
    (node, url)
}

/// A node whose inbox copies each event into the table `received`.
fn consumer(world: &World) -> Node {
    let mut node = world.node("hub");
    let database = rusqlite::Connection::open(node.database()).expect("open database");
    database.execute_batch("CREATE TABLE received (event_id, event_type, data)").expect("create table");
    node.add_handler("*", "sql", "INSERT INTO received VALUES (:event_id, :event_type, :data)")
        .start()
        .expect("start daemon");
    node
}

fn await_received(node: &Node, expected: i64) {
    await_i64(node, "SELECT count(*) FROM received", expected..=expected, s(20));
}

#[test]
fn events_posted_with_the_sdk_reach_a_handler_with_their_data() {
    let world = World::new();
    let (_producer, url) = producer(&world, "envelope");
    let hub = consumer(&world);
    run_sdk("post", &[&url]);
    await_received(&hub, 16);
    run_sdk("check_received", &[&hub.database().display().to_string()]);
}

#[test]
fn events_published_with_the_sdk_reach_a_handler_with_their_data() {
    let world = World::new();
    let hub = consumer(&world);
    eventually("the stream", s(20), || world.client().count("EVENTS"));
    run_sdk("publish", &[&world.nats.url()]);
    await_received(&hub, 16);
    run_sdk("check_received", &[&hub.database().display().to_string()]);
}

#[test]
fn the_sdk_reads_both_output_formats_as_documented() {
    for format in ["envelope", "cloudevents"] {
        let world = World::new();
        let (node, url) = producer(&world, format);
        run_sdk("post_one", &[&url]);
        await_published(&node, 1, s(20));
        run_sdk("read", &[&world.nats.url(), format]);
    }
}
