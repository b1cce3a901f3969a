//! A leaf node and its hub: streams over the same subjects, of which only one is ours.

mod large;

use std::time::Duration;

use super::{Rig, SOON, Site, message, sought, stored};
use outboxd::ports::{Broker, Whereabouts};
use outboxd_core::relay::decide::{Duplicate, Outcome};
use outboxd_lab::server::unused_port;
use outboxd_lab::wait;

/// JetStream of a domain, with a store of its own.
fn domain(name: &str, store: &std::path::Path) -> String {
    format!("jetstream {{ store_dir: \"{}\", domain: {name} }}\n", store.join(name).display())
}

/// A server with a domain of its own that is connected to the hub on this port.
fn leaf(name: &str, port: u16, stores: &std::path::Path) -> Site {
    let leaf = Site::with(&format!(
        "{}leafnodes {{ remotes: [ {{ url: \"nats-leaf://127.0.0.1:{port}\" }} ] }}",
        domain(name, stores)
    ));
    wait::until("the leaf is connected", SOON, || {
        let log = leaf.server.log();
        if log.contains("Leafnode connection created") { Ok(()) } else { Err(log) }
    })
    .unwrap_or_else(|late| panic!("{late}"));
    leaf
}

/// A hub and a leaf that is connected to it, and the folder of their stores.
fn hub_and_leaf() -> (Site, Site, tempfile::TempDir) {
    let port = unused_port().expect("a port");
    let stores = tempfile::tempdir().expect("a folder");
    let hub = Site::with(&format!("{}leafnodes {{ listen: \"127.0.0.1:{port}\" }}", domain("hub", stores.path())));
    let leaf = leaf("leaf", port, stores.path());
    (hub, leaf, stores)
}

#[test]
fn only_the_ack_of_the_configured_domain_counts() {
    let (hub, leaf, _stores) = hub_and_leaf();
    // the same name and the same subjects on both: their acks differ by the domain alone
    leaf.make_stream(|_| ());
    for n in 0..3 {
        leaf.client().publish("events.before", &[], format!("{n}").as_bytes()).expect("published");
    }
    let mut settings = leaf.settings();
    settings.stream.domain = "hub".into();
    let mut rig = Rig::up(settings);
    let first = rig.await_up().last_seq;
    for n in 1..=20 {
        assert_eq!(rig.send(n, message("a", &n.to_string(), "{}")), stored(first + n));
    }
    assert_eq!(hub.client().count("EVENTS").expect("readable"), 20);
    let again = rig.send(99, message("a", "7", "{}"));
    assert_eq!(again, Outcome::Stored { stream_seq: 7, duplicate: Duplicate::Same });
    let answers = rig.look_up(vec![sought(&message("a", "20", "{}"), 0), sought(&message("a", "x", "{}"), 0)]);
    assert_eq!(answers, Ok(vec![Whereabouts::Stored { stream_seq: 20 }, Whereabouts::Missing]));
}

#[test]
fn another_stream_that_refuses_first_does_not_speak_for_ours() {
    let (hub, leaf, _stores) = hub_and_leaf();
    leaf.client().create_stream("LOCAL", &["events.>"], |_| ()).expect("a stream");
    let mut settings = leaf.settings();
    settings.stream.domain = "hub".into();
    settings.ack_wait = Duration::from_secs(5);
    let mut rig = Rig::up(settings);
    for n in 1..=20 {
        assert_eq!(rig.send(n, message("a", &n.to_string(), "{}")), stored(n));
    }
    assert_eq!(hub.client().count("EVENTS").expect("readable"), 20);
    assert_eq!(leaf.client().count("LOCAL").expect("readable"), 0, "we name our stream: no other stores it");
}

#[test]
fn leaves_that_store_each_others_events_are_told_what_to_set() {
    let port = unused_port().expect("a port");
    let stores = tempfile::tempdir().expect("a folder");
    let _hub = Site::with(&format!("{}leafnodes {{ listen: \"127.0.0.1:{port}\" }}", domain("hub", stores.path())));
    let (north, south) = (leaf("north", port, stores.path()), leaf("south", port, stores.path()));
    south.make_stream(|_| ());
    let mut rig = Rig::up(north.settings());
    // the servers tell each other of the stream's subjects in their own time
    let mut sent = 0;
    wait::until("a warning", SOON, || {
        sent += 1;
        assert_eq!(rig.send(sent, message("a", &sent.to_string(), "{}")), stored(sent), "only our stream counts");
        let told = rig.broker.findings();
        let told = told.iter().find(|f| f.field == "domain").map(ToString::to_string);
        told.filter(|told| told.contains("domain south") && told.contains("{source}")).ok_or(sent)
    })
    .unwrap_or_else(|late| panic!("{late}"));
    assert!(south.client().count("EVENTS").expect("readable") > 0);
}

#[test]
fn a_hub_without_a_domain_does_not_acknowledge_for_a_leaf() {
    let port = unused_port().expect("a port");
    let stores = tempfile::tempdir().expect("a folder");
    let hub = Site::with(&format!("leafnodes {{ listen: \"127.0.0.1:{port}\" }}"));
    let leaf = leaf("leaf", port, stores.path());
    hub.make_stream(|_| ());
    let mut settings = leaf.settings();
    settings.ack_wait = Duration::from_secs(2);
    let mut rig = Rig::up(settings);
    leaf.client().delete_stream("EVENTS").expect("removed");
    let outcome = rig.send(1, message("a", "1", "{}"));
    assert!(matches!(outcome, Outcome::Unknown { .. }), "{outcome:?}");
    assert_eq!(hub.client().count("EVENTS").expect("readable"), 1, "it was stored by the hub alone");
}

#[test]
fn a_leaf_does_not_acknowledge_for_a_hub_without_a_domain() {
    let port = unused_port().expect("a port");
    let stores = tempfile::tempdir().expect("a folder");
    let hub = Site::with(&format!("leafnodes {{ listen: \"127.0.0.1:{port}\" }}"));
    let leaf = leaf("leaf", port, stores.path());
    hub.make_stream(|_| ());
    leaf.make_stream(|_| ());
    // the hub hears of the leaf's subjects in their order
    leaf.client().create_stream("LATER", &["later"], |_| ()).expect("a stream");
    wait::until("a way to the leaf", SOON, || hub.client().publish("later", &[], b"{}"))
        .unwrap_or_else(|late| panic!("{late}"));
    let mut settings = hub.settings();
    settings.ack_wait = Duration::from_secs(2);
    let mut rig = Rig::up(settings);
    hub.client().delete_stream("EVENTS").expect("removed");
    let outcome = rig.send(1, message("a", "1", "{}"));
    assert!(matches!(outcome, Outcome::Unknown { .. }), "{outcome:?}");
    assert_eq!(leaf.client().count("EVENTS").expect("readable"), 1, "it was stored by the leaf alone");
}

#[test]
fn a_domain_that_is_not_there_is_named() {
    let (_hub, leaf, _stores) = hub_and_leaf();
    let mut settings = leaf.settings();
    settings.stream.domain = "nowhere".into();
    Rig::start(settings).await_unusable("JetStream domain nowhere does not answer");
}

#[test]
fn a_leaf_link_that_is_cut_is_called_by_its_name() {
    let (mut hub, leaf, _stores) = hub_and_leaf();
    let mut settings = leaf.settings();
    settings.stream.domain = "hub".into();
    let rig = Rig::up(settings);
    hub.server.stop().expect("stopped");
    rig.broker.suspect();
    rig.await_unusable("the leaf node connection to it may be cut");
    hub.server.resume().expect("back");
    rig.await_up();
}
