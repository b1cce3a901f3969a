//! Tests the commands that read from the stream, with events too large for `STREAM.MSG.GET` over a leaf node
//! connection.

use outboxd_lab::application::{Application, EventGenerator};
use outboxd_lab::checker::DeliveryReport;
use outboxd_lab::node::Node;
use outboxd_lab::server::{NatsServer, ServerOptions};

use super::Hub;
use crate::support::{await_published, eventually, executable, execute, processed_count, run_args, s};

/// Starts a leaf node with the default limits, and configures a daemon to use the hub's stream.
fn site(hub: &Hub) -> (Node, NatsServer) {
    let plan = ServerOptions {
        extra: format!("leafnodes {{ remotes: [ {{ url: \"nats-leaf://127.0.0.1:{}\" }} ] }}", hub.leaf_port),
        jetstream: "domain: north".into(),
        ..ServerOptions::default()
    };
    let nats = NatsServer::start_with_options(&hub.dir.path().join("nats-north"), plan).expect("a leaf node");
    let mut node = Node::new(&executable(), hub.dir.path(), "north", &nats.url()).expect("a node");
    node.set("stream.domain", "hub").set("stream.duplicate_window", "100ms");
    node.write_config().expect("config.toml");
    node.init(&[]).expect("db init");
    (node, nats)
}

fn commit(hub: &Hub, node: &Node, prefix: &str, bytes: usize) {
    let record = node.dir().join("committed");
    let mut application = Application::open(&node.database(), &record, &hub.ledger).expect("an application");
    application.commit(&EventGenerator::new(prefix, 2).with_payload_size(bytes).take(2)).expect("committed");
}

fn assert_leaf_connection_stayed_open(leaf: &NatsServer) {
    assert!(!leaf.log().contains("maximum payload exceeded"), "{}", leaf.log());
}

#[test]
fn restore_and_verify_read_large_events() {
    let hub = Hub::start();
    let (mut node, leaf) = site(&hub);
    let run = |node: &Node, arguments: &[&str]| run_args(node, arguments);
    commit(&hub, &node, "large", 900_000);
    let backup = node.dir().join("copy.db").display().to_string();
    run(&node, &["db", "backup", &backup]);
    node.start().expect("up");
    await_published(&node, 2, s(60));
    node.stop(s(20)).expect("stopped");

    // After the restore, the large events are pending although the stream already has them.
    run(&node, &["db", "restore", &backup]);
    commit(&hub, &node, "small", 300);
    node.start().expect("up again");
    await_published(&node, 4, s(60));
    let proof = DeliveryReport::check(&hub.ledger, &hub.client().messages("EVENTS").expect("the stream"));
    assert!(proof.passed(), "{proof}");
    assert_eq!(hub.client().count("EVENTS").expect("readable"), 4);
    let report: serde_json::Value = serde_json::from_str(&run(&node, &["verify", "--json"])).expect("JSON");
    assert_eq!((&report["checked"], &report["held"]), (&4.into(), &4.into()), "{report}");
    assert_leaf_connection_stayed_open(&leaf);
}

#[test]
fn doctor_and_inbox_restart_keep_the_leaf_connection_open() {
    let hub = Hub::start();
    let (mut node, leaf) = site(&hub);
    execute(&node, "CREATE TABLE seen (id)");
    node.add_handler("*", "sql", "INSERT INTO seen VALUES (:event_id)").set("inbox.domain", "hub");
    let client = hub.client();
    client.create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
    for (round, bytes) in [(1, 900_000), (2, 10)] {
        let id = format!("e{round}");
        let headers = [("ce-specversion", "1.0"), ("ce-id", &id), ("ce-source", "south"), ("ce-type", "big")];
        let body = format!("{{\"x\":\"{}\"}}", "x".repeat(bytes));
        client.publish("events.big", &headers, body.as_bytes()).expect("published");
        node.start().expect("up");
        eventually("the event is applied", s(60), || {
            if processed_count(&node) == round { Ok(()) } else { Err(node.log()) }
        });
        node.stop(s(20)).expect("stopped");
    }
    node.cli(&["doctor"]).expect("it ran");
    assert_leaf_connection_stayed_open(&leaf);
}
