//! Publishing through a leaf node, where streams in several domains can listen on the same subjects.

mod large_messages;

use std::time::Duration;

use super::{TIMEOUT, TestBroker, TestServer, lookup_request, message, stored};
use outboxd::ports::{Broker, LookupResult};
use outboxd_event::jetstream::types::{DuplicateStatus, PublishResult};
use outboxd_lab::server::unused_port;
use outboxd_lab::wait;

/// Returns the JetStream configuration for a domain with its own store.
fn domain(name: &str, store: &std::path::Path) -> String {
    format!("jetstream {{ store_dir: \"{}\", domain: {name} }}\n", store.join(name).display())
}

/// Starts a leaf node with its own domain, connected to the hub on this port.
fn leaf(name: &str, port: u16, stores: &std::path::Path) -> TestServer {
    let leaf = TestServer::with_config(&format!(
        "{}leafnodes {{ remotes: [ {{ url: \"nats-leaf://127.0.0.1:{port}\" }} ] }}",
        domain(name, stores)
    ));
    wait::until("the leaf is connected", TIMEOUT, || {
        let log = leaf.server.log();
        if log.contains("Leafnode connection created") { Ok(()) } else { Err(log) }
    })
    .unwrap_or_else(|timeout| panic!("{timeout}"));
    leaf
}

/// Starts a hub and a connected leaf node. Also returns the directory of their stores.
fn hub_and_leaf() -> (TestServer, TestServer, tempfile::TempDir) {
    let port = unused_port().expect("a port");
    let stores = tempfile::tempdir().expect("a directory");
    let hub = TestServer::with_config(&format!(
        "{}leafnodes {{ listen: \"127.0.0.1:{port}\" }}",
        domain("hub", stores.path())
    ));
    let leaf = leaf("leaf", port, stores.path());
    (hub, leaf, stores)
}

#[test]
fn only_the_ack_of_the_configured_domain_counts() {
    let (hub, leaf, _stores) = hub_and_leaf();
    // Both streams have the same name and subjects, so their acks differ only in the domain.
    leaf.create_stream(|_| ());
    for n in 0..3 {
        leaf.client().publish("events.before", &[], format!("{n}").as_bytes()).expect("published");
    }
    let mut settings = leaf.settings();
    settings.stream.domain = "hub".into();
    let mut fixture = TestBroker::connected(settings);
    let first = fixture.await_up().last_seq;
    for n in 1..=20 {
        assert_eq!(fixture.send(n, message("a", &n.to_string(), "{}")), stored(first + n));
    }
    assert_eq!(hub.client().count("EVENTS").expect("readable"), 20);
    let again = fixture.send(99, message("a", "7", "{}"));
    assert_eq!(again, PublishResult::Stored { stream_seq: 7, duplicate: DuplicateStatus::Verified });
    let results = fixture
        .look_up(vec![lookup_request(&message("a", "20", "{}"), 0), lookup_request(&message("a", "x", "{}"), 0)]);
    assert_eq!(results, Ok(vec![LookupResult::Stored { stream_seq: 20 }, LookupResult::Missing]));
}

#[test]
fn rejection_by_another_stream_is_ignored() {
    let (hub, leaf, _stores) = hub_and_leaf();
    leaf.client().create_stream("LOCAL", &["events.>"], |_| ()).expect("a stream");
    let mut settings = leaf.settings();
    settings.stream.domain = "hub".into();
    settings.ack_wait = Duration::from_secs(5);
    let mut fixture = TestBroker::connected(settings);
    for n in 1..=20 {
        assert_eq!(fixture.send(n, message("a", &n.to_string(), "{}")), stored(n));
    }
    assert_eq!(hub.client().count("EVENTS").expect("readable"), 20);
    assert_eq!(
        leaf.client().count("LOCAL").expect("readable"),
        0,
        "the expected-stream header keeps others from storing it"
    );
}

#[test]
fn warns_if_another_leaf_stores_the_same_events() {
    let port = unused_port().expect("a port");
    let stores = tempfile::tempdir().expect("a directory");
    let _hub = TestServer::with_config(&format!(
        "{}leafnodes {{ listen: \"127.0.0.1:{port}\" }}",
        domain("hub", stores.path())
    ));
    let north = leaf("north", port, stores.path());
    let south = leaf("south", port, stores.path());
    south.create_stream(|_| ());
    let mut fixture = TestBroker::connected(north.settings());
    // The subscription takes some time to propagate between the servers.
    let mut sent = 0;
    wait::until("a warning", TIMEOUT, || {
        sent += 1;
        assert_eq!(fixture.send(sent, message("a", &sent.to_string(), "{}")), stored(sent), "only our stream counts");
        let findings = fixture.broker.findings();
        let warning = findings.iter().find(|f| f.field == "domain").map(ToString::to_string);
        warning.filter(|warning| warning.contains("domain south") && warning.contains("{source}")).ok_or(sent)
    })
    .unwrap_or_else(|timeout| panic!("{timeout}"));
    assert!(south.client().count("EVENTS").expect("readable") > 0);
}

#[test]
fn hub_without_a_domain_cannot_ack_for_a_leaf() {
    let port = unused_port().expect("a port");
    let stores = tempfile::tempdir().expect("a directory");
    let hub = TestServer::with_config(&format!("leafnodes {{ listen: \"127.0.0.1:{port}\" }}"));
    let leaf = leaf("leaf", port, stores.path());
    hub.create_stream(|_| ());
    let mut settings = leaf.settings();
    settings.ack_wait = Duration::from_secs(2);
    let mut fixture = TestBroker::connected(settings);
    leaf.client().delete_stream("EVENTS").expect("removed");
    let outcome = fixture.send(1, message("a", "1", "{}"));
    assert!(matches!(outcome, PublishResult::Unknown { .. }), "{outcome:?}");
    assert_eq!(hub.client().count("EVENTS").expect("readable"), 1, "it was stored by the hub alone");
}

#[test]
fn leaf_cannot_ack_for_a_hub_without_a_domain() {
    let port = unused_port().expect("a port");
    let stores = tempfile::tempdir().expect("a directory");
    let hub = TestServer::with_config(&format!("leafnodes {{ listen: \"127.0.0.1:{port}\" }}"));
    let leaf = leaf("leaf", port, stores.path());
    hub.create_stream(|_| ());
    leaf.create_stream(|_| ());
    // Subscriptions propagate in order, so once this one reaches the hub, the earlier one has too.
    leaf.client().create_stream("LATER", &["later"], |_| ()).expect("a stream");
    wait::until("a route to the leaf", TIMEOUT, || hub.client().publish("later", &[], b"{}"))
        .unwrap_or_else(|timeout| panic!("{timeout}"));
    let mut settings = hub.settings();
    settings.ack_wait = Duration::from_secs(2);
    let mut fixture = TestBroker::connected(settings);
    hub.client().delete_stream("EVENTS").expect("removed");
    let outcome = fixture.send(1, message("a", "1", "{}"));
    assert!(matches!(outcome, PublishResult::Unknown { .. }), "{outcome:?}");
    assert_eq!(leaf.client().count("EVENTS").expect("readable"), 1, "it was stored by the leaf alone");
}

#[test]
fn unknown_domain_is_named() {
    let (_hub, leaf, _stores) = hub_and_leaf();
    let mut settings = leaf.settings();
    settings.stream.domain = "nowhere".into();
    TestBroker::start(settings).await_unusable("JetStream domain nowhere does not respond");
}

#[test]
fn lost_leaf_connection_is_named() {
    let (mut hub, leaf, _stores) = hub_and_leaf();
    let mut settings = leaf.settings();
    settings.stream.domain = "hub".into();
    let fixture = TestBroker::connected(settings);
    hub.server.stop().expect("stopped");
    fixture.broker.check_stream();
    fixture.await_unusable("its leaf node connection may be down");
    hub.server.restart().expect("restarted");
    fixture.await_up();
}
