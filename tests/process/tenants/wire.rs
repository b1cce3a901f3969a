//! The subjects and headers of tenants' messages, and the limit that their publishers share.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use outboxd_lab::application::{self, EventGenerator, NewEvent};
use outboxd_lab::nats_client::StoredMessage;
use outboxd_lab::tenants::{FLAT, Tenants};

use crate::support::{World, assert_delivered, await_stored, s};

/// Waits until the stream has `count` messages, and returns them.
pub(super) fn await_messages(world: &World, count: usize) -> Vec<StoredMessage> {
    let client = world.client();
    await_stored(&client, count as u64..=count as u64, s(60));
    client.messages("EVENTS").expect("read the stream")
}

#[test]
fn any_file_name_is_served_and_escaped_in_the_subject_and_the_header() {
    let long = "x".repeat(200);
    let mut cases: Vec<(&[u8], &str, &str)> = vec![
        (b"acme", "acme", "acme"),
        (b"Acme Inc.", "Acme%20Inc%2E", "Acme%20Inc."),
        ("Größe".as_bytes(), "Gr%C3%B6%C3%9Fe", "Gr%C3%B6%C3%9Fe"),
        (b"*", "%2A", "*"),
        (b">", "%3E", ">"),
        (b"50%?#", "50%25?#", "50%25?#"),
        (b"{event}", "{event}", "{event}"),
        (b"a\r\nb: c", "a%0D%0Ab:%20c", "a%0D%0Ab:%20c"),
        (b"my.outboxd", "my%2Eoutboxd", "my.outboxd"),
        (long.as_bytes(), &long, &long),
    ];
    if cfg!(target_os = "linux") {
        cases.push((b"caf\xe9", "caf%EF%BF%BDE9", "caf%EF%BF%BDE9"));
    }
    let world = World::new();
    let mut node = world.node("saas");
    let tenants = Tenants::configure(&mut node, FLAT).expect("configure");
    node.start().expect("daemon starts");
    for (name, ..) in &cases {
        let path = tenants.root().join(OsStr::from_bytes(&[name, &b".db"[..]].concat()));
        std::fs::copy(tenants.template(), &path).expect("copy");
        // All tenants use the same ID, so only their sources keep the messages apart.
        let event = NewEvent::asset("e1", "pump", 1, "Pump");
        application::insert_all(&mut application::open(&path).expect("open"), &[event]).expect("commit");
    }
    let messages = await_messages(&world, cases.len());
    let found: BTreeSet<_> = messages.iter().map(|m| (m.subject.clone(), m.header("Outboxd-Tenant"))).collect();
    let expected = cases.iter().map(|(_, token, header)| (format!("events.{token}.asset.pump.created"), *header));
    assert_eq!(found, expected.collect());
}

#[test]
fn rate_limit_holds_for_all_tenants_together() {
    let world = World::new();
    let mut node = world.node("saas");
    node.set("relay.max_rate.events", 20).set("tenants.max_active", 4);
    let tenants = Tenants::configure(&mut node, FLAT).expect("configure");
    for name in tenants.create_many(20).expect("create") {
        let mut application = tenants.application(&name, &world.expected).expect("open");
        application.commit(&EventGenerator::new(&name, 3).take(3)).expect("commit");
    }
    // The first message is no reference, because a busy server can store it late.
    let start_ns = outboxd_lab::application::now_ns();
    node.start().expect("daemon starts");
    let messages = await_messages(&world, 60);
    let elapsed = (messages[59].stored_ns - start_ns) as f64 / 1e9;
    assert!(elapsed >= 2.7, "60 events at 20 per second took {elapsed:.2} s");
    assert_delivered(&world);
}

#[test]
fn backlogs_beyond_the_send_window_are_published_in_order() {
    let world = World::new();
    let mut node = world.node("saas");
    node.set("relay.lease", "30s").set("relay.ack_wait", "10s");
    let tenants = Tenants::configure(&mut node, FLAT).expect("configure");
    for (name, aggregates) in tenants.create_many(4).expect("create").iter().zip([1, 10, 1_000, 1_500]) {
        let mut application = tenants.application(name, &world.expected).expect("open");
        application.commit(&EventGenerator::new(name, aggregates).take(1_500)).expect("commit");
    }
    node.start().expect("daemon starts");
    await_messages(&world, 6_000);
    assert_delivered(&world);
}
