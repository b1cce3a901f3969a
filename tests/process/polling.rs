//! `database.watch = "poll"`, which is how commits are noticed on macOS.

use std::time::Duration;

use outboxd_lab::application::EventGenerator;
use outboxd_lab::node::Node;
use outboxd_lab::producer::Producer;

use crate::support::webhooks::{Site, assert_received};
use crate::support::{World, assert_delivered, await_outbox, await_published, run, s};

fn polling(mut node: Node) -> Node {
    node.set("database.watch", "poll");
    node
}

#[test]
#[cfg(target_os = "linux")]
fn only_the_default_uses_inotify() {
    let world = World::new();
    let mut node = world.node("plant-a");
    for (watch, expected) in [("auto", true), ("poll", false)] {
        node.set("database.watch", watch).start().expect("daemon starts");
        let descriptors = std::fs::read_dir(format!("/proc/{}/fd", node.daemon().expect("started").id()));
        let mut files = descriptors.expect("readable").filter_map(|entry| entry.ok()?.path().read_link().ok());
        assert_eq!(files.any(|file| file.to_string_lossy().contains("inotify")), expected, "{watch}");
        assert!(node.stop(s(20)).expect("daemon stops").success());
    }
}

#[test]
fn events_are_published_in_order_across_a_kill_and_maintenance() {
    let world = World::new();
    let mut node = polling(world.node("plant-a"));
    node.start().expect("daemon starts");
    let producer =
        Producer::start(world.application(&node), EventGenerator::new("asset", 10), 5, Duration::from_millis(10));
    await_outbox(&node, "published", 101.., s(20));
    node.kill().expect("killed");
    node.start().expect("daemon restarts");
    let committed = producer.stop().expect("every commit succeeds");
    await_published(&node, committed, s(30));

    run(&node, "maintenance -- true");
    world.application(&node).commit(&EventGenerator::new("later", 1).take(1)).expect("committed");
    await_published(&node, committed + 1, s(30));
    assert_delivered(&world);
}

#[test]
fn idle_webhook_is_woken_by_each_commit() {
    let site = Site::new();
    let mut node = polling(site.node("shop"));
    let receiver = site.webhook(&mut node, "billing");
    node.start().expect("daemon starts");
    let mut application = site.application(&node);
    let mut events = EventGenerator::new("asset", 2);
    for _ in 0..5 {
        application.commit(&events.take(1)).expect("committed");
        assert_received(&receiver, &site.expected);
    }
}
