//! A webhook that gets a new name and keeps its URL.

use outboxd_lab::tenants::{FLAT, Tenants};

use super::*;
use crate::support::{await_published, query_column};

fn event(version: i64) -> NewEvent {
    NewEvent::asset(&format!("a{version}"), "a", version, "pump")
}

fn rename(node: &mut Node, old: &str, new: &str) {
    node.set_webhook(old, "name", new).write_config().expect("write config");
}

#[test]
fn backlog_precedes_later_events_after_a_reload_and_after_a_restart() {
    let world = World::new();
    let mut node = world.node("shop");
    let receiver = Receiver::start().expect("a receiver");
    receiver.always(Response::status(503));
    let url_file = write_file(&node, "crm.url", &format!("{}/hunter2", receiver.origin()));
    node.set_webhook("first", "url_file", url_file);
    node.start().expect("start");
    let mut application = world.application(&node);
    application.commit(&[event(1)]).expect("commit");
    await_published(&node, 1, TIMEOUT);

    rename(&mut node, "first", "second");
    let output = run(&node, "reload");
    assert!(!output.contains("no longer configured"), "{output}");
    application.commit(&[event(2)]).expect("commit");
    await_published(&node, 2, TIMEOUT);

    node.stop(TIMEOUT).expect("stop");
    rename(&mut node, "second", "third");
    receiver.always(Response::ok());
    application.commit(&[event(3)]).expect("commit");
    node.start().expect("start");
    await_webhook(&node, "third", "an empty backlog", |webhook| webhook["pending"] == 0);
    assert_eq!(receiver.accepted_ids(), ["a1", "a2", "a3"]);
    assert_eq!(query_column(&node, "SELECT name FROM outboxd_webhooks"), ["third"]);
    assert_eq!(query_i64(&node, "SELECT count(*) FROM outboxd_meta WHERE instr(value, 'hunter2')"), 0);
}

#[test]
fn new_name_waits_for_the_request_in_flight() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "old");
    let mut is_first = true;
    receiver.respond(move |_| if std::mem::take(&mut is_first) { Response::never() } else { Response::ok() });
    node.set_webhook("old", "timeout", "3s");
    node.start().expect("start");
    site.application(&node).commit(&[event(1), event(2)]).expect("commit");
    receiver.wait_for_requests(1, TIMEOUT).expect("a request");
    rename(&mut node, "old", "new");
    run(&node, "reload");
    assert_received(&receiver, &site.expected);
    let requests = receiver.requests();
    let waited_ns = requests[1].received_ns - requests[0].received_ns;
    assert!(waited_ns > 2_000_000_000, "the first request had not timed out after {waited_ns} ns");
}

/// A failed event shows the difference without a stream: a new webhook would never get it.
#[test]
fn closed_files_of_tenants_follow_a_rename() {
    let (site, mut node, receiver) = Site::with_webhook("saas", "first");
    node.set_webhook("first", "retry_schedule", vec!["10ms"]);
    receiver.always(Response::status(422));
    let tenants = Tenants::configure(&mut node, FLAT).expect("configure");
    tenants.create("acme").expect("create");
    tenants.application("acme", &site.expected).expect("open").commit(&[event(1), event(2)]).expect("commit");
    let await_failure = |node: &Node, name: &str| {
        eventually(&format!("the failure at {name}"), TIMEOUT, || {
            let listed = run_json(node, "webhook list --tenant acme");
            let is_there = listed[0]["name"] == name && listed[0]["failed"] == 1 && listed[1].is_null();
            if is_there { Ok(()) } else { Err(listed.to_string()) }
        });
    };
    node.start().expect("start");
    await_failure(&node, "first");
    rename(&mut node, "first", "second");
    run(&node, "reload");
    await_failure(&node, "second");

    node.stop(TIMEOUT).expect("stop");
    rename(&mut node, "second", "third");
    receiver.always(Response::ok());
    node.start().expect("start");
    await_failure(&node, "third");
    run(&node, "events retry --tenant acme --webhook third --all");
    assert_received(&receiver, &site.expected);
}
