//! The daemon works with older NATS servers, back to Debian's, and does without the features that they lack.
//!
//! These are system tests because Debian's package is downloaded with apt.

use std::path::PathBuf;

use outboxd_lab::application::EventGenerator;
use outboxd_lab::server::ServerOptions;
use outboxd_lab::server_binary;
use outboxd_lab::workdir::Workdir;

use super::support::doctor::DoctorReport;
use super::support::proxy::Proxy;
use super::support::{
    World, assert_delivered, await_log, await_published, await_stored, await_string, emit_event, processed_count, s,
};

/// pip requirements, one paragraph per version.
const PINNED_SERVERS: &str = include_str!("../../lab/nats-older.txt");

fn pinned_server(version: &str) -> PathBuf {
    let pin = format!("=={version} ");
    let requirement = PINNED_SERVERS.split("\n\n").find(|block| block.contains(&pin)).expect("the version is pinned");
    server_binary::fetch_pinned(requirement).expect("a nats-server")
}

/// Publishes through lost acks, a daemon crash and a server crash. `atomic` is whether the server supports atomic
/// batches.
fn run_scenario(executable: PathBuf, atomic: bool) {
    let mut world = World::with_options(ServerOptions { executable: Some(executable), ..ServerOptions::default() });
    let proxy = Proxy::start(world.nats.port());
    let mut node = world.node("plant-a");
    // The window is so short that resending without a lookup would store a duplicate.
    node.set("nats.urls", vec![proxy.url()]).set("stream.duplicate_window", "500ms");
    node.start().expect("up");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("one", 1).take(1_500)).expect("committed");
    application.commit(&EventGenerator::new("many", 100).take(1_000)).expect("committed");
    await_published(&node, 2_500, s(60));
    let path = node.status().expect("status")["relay"]["path"].to_string();
    assert_eq!(path.contains("atomic"), atomic, "{path}");

    // The events are stored but their acks are lost, and then the daemon is killed.
    proxy.drop_responses();
    application.commit(&EventGenerator::new("late", 20).take(60)).expect("committed");
    let client = world.client();
    await_stored(&client, 2_501.., s(20));
    node.kill().expect("killed");
    world.await_duplicate_window();
    proxy.reset();
    node.start().expect("restarted");
    await_published(&node, 2_560, s(60));

    world.nats.kill().expect("killed");
    application.commit(&EventGenerator::new("last", 20).take(100)).expect("committed");
    world.nats.restart().expect("restarted");
    await_published(&node, 2_660, s(60));
    assert_delivered(&world);
}

#[test]
fn relay_works_with_debian_nats_server() {
    let dir = Workdir::new("debian").expect("a directory");
    let unpacked = server_binary::unpack_debian_package(dir.path(), "nats-server").expect("a package");
    run_scenario(unpacked.join("usr/sbin/nats-server"), false);
}

#[test]
fn inbox_with_several_filters_needs_nats_server_2_10() {
    const STORED: &str = "SELECT coalesce(group_concat(event_type), '') FROM inbox_events";
    let dir = Workdir::new("debian").expect("a directory");
    let unpacked = server_binary::unpack_debian_package(dir.path(), "nats-server").expect("a package");
    for (executable, is_old) in [(unpacked.join("usr/sbin/nats-server"), true), (pinned_server("2.10.26"), false)] {
        let world = World::with_options(ServerOptions { executable: Some(executable), ..ServerOptions::default() });
        let inbox = |name: &str, filters: Vec<&str>| {
            let mut node = world.node(name);
            node.set("relay.subject", "events.{event_type}").set("inbox.own_events", "apply");
            node.set("inbox.durable", name).set("inbox.filter_subjects", filters).add_handler("*", "store", "");
            node
        };
        let mut several = inbox("several", vec!["events.order.>", "events.user.>"]);
        several.start().expect("up");
        for event_type in ["salary.paid", "order.placed", "user.created"] {
            emit_event(&several, event_type, "7", event_type, "{}");
        }
        await_published(&several, 3, s(20));
        let mut single = inbox("single", vec!["events.order.>"]);
        single.set("relay.enabled", false).start().expect("up");
        await_string(&single, STORED, "order.placed", s(20));
        let warning = DoctorReport::run(&single).check_finding("inbox", "warn", "before 2.10");
        assert_eq!(warning.is_ok(), is_old, "{warning:?}");
        if is_old {
            await_log(&several, "need nats-server 2.10", s(20));
            DoctorReport::run(&several).assert_finding("inbox", "fail", "need nats-server 2.10", "use one filter");
            assert_eq!(processed_count(&several), 0);
        } else {
            await_string(&several, STORED, "order.placed,user.created", s(20));
        }
    }
}

#[test]
fn relay_works_with_nats_server_2_10() {
    run_scenario(pinned_server("2.10.26"), false);
}

#[test]
fn relay_works_with_nats_server_2_12() {
    run_scenario(pinned_server("2.12.8"), true);
}

#[test]
fn relay_works_with_nats_server_2_14() {
    run_scenario(pinned_server("2.14.6"), true);
}
