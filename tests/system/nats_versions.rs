//! The relay works with older NATS servers, back to Debian's, and does without the features that they lack.
//!
//! These are system tests because Debian's package is downloaded with apt.

use std::path::PathBuf;

use outboxd_lab::application::EventGenerator;
use outboxd_lab::server::ServerOptions;
use outboxd_lab::server_binary;
use outboxd_lab::workdir::Workdir;

use super::support::proxy::Proxy;
use super::support::{World, assert_delivered, await_published, await_stored, s};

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
