//! The `sd_notify` protocol.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use outboxd_lab::application::{self, EventGenerator};
use rustix::process::Signal;

use super::support::fake_systemd::FakeSystemd;
use super::support::{World, assert_delivered, await_published, s};

#[test]
fn watchdog_and_status_continue_while_nats_is_frozen_and_the_database_locked() {
    let mut world = World::new();
    let mut node = world.node("plant-a");
    let systemd = FakeSystemd::watch(&mut node);
    node.start().expect("daemon starts");
    systemd.await_message("READY=1");
    world.application(&node).commit(&EventGenerator::new("a", 3).take(30)).expect("committed");
    await_published(&node, 30, s(20));

    // The acks arrive while the database is locked, and it stays locked for longer than any loop's stall limit.
    world.nats.freeze().expect("frozen");
    world.application(&node).commit(&EventGenerator::new("b", 3).take(30)).expect("committed");
    systemd.await_message("waiting for NATS");
    let lock = application::open(&node.database()).expect("a connection");
    lock.execute_batch("BEGIN IMMEDIATE").expect("locked");
    world.nats.thaw().expect("thawed");
    systemd.await_message("holds the database write lock");
    systemd.await_pings(30);
    assert!(node.daemon().expect("started").try_wait().is_none(), "the daemon is still running");
    lock.execute_batch("ROLLBACK").expect("released");
    await_published(&node, 60, s(60));
    assert_delivered(&world);
    systemd.assert_never_stuck();
    assert!(node.stop(s(30)).expect("daemon exits").success());
    systemd.await_message("STOPPING=1");
}

#[test]
fn ready_is_sent_after_startup_checks_and_after_a_rejected_reload() {
    let world = World::new();
    let mut node = world.bare_node("plant-a");
    let systemd = FakeSystemd::manage(&mut node);
    node.spawn().expect("started");
    assert_eq!(
        node.daemon().expect("started").wait(s(30)).expect("daemon exits").code(),
        Some(69),
        "there is no database"
    );
    node.init(&[]).expect("db init");
    let good = node.config_text();
    node.write_config_text("[relay]\nbatchh = 3\n").expect("written");
    node.spawn().expect("started");
    assert_eq!(
        node.daemon().expect("started").wait(s(30)).expect("daemon exits").code(),
        Some(78),
        "the configuration is invalid"
    );
    let early = systemd.received();
    assert!(!early.iter().any(|text| text.contains("READY=1")), "{early:?}");

    node.start().expect("daemon starts");
    systemd.await_message("READY=1");
    node.write_config_text(&format!("{good}\n[relay\n")).expect("written");
    node.signal(Signal::HUP).expect("sent");
    let rejection = systemd.await_message("the last reload was rejected");
    let messages = systemd.received();
    let position_of = |what: &str| messages.iter().position(|text| text.starts_with(what)).expect(what);
    // READY must carry the complete status, because another reload may start before the next status update.
    assert!(messages[rejection].starts_with("READY=1\nSTATUS=running; "), "{messages:?}");
    assert!(position_of("RELOADING=1\nMONOTONIC_USEC=") < rejection, "{messages:?}");
    assert!(!messages.iter().any(|text| text == "WATCHDOG=1"), "the watchdog is not enabled: {messages:?}");
}

#[test]
fn abstract_socket_foreign_watchdog_pid_and_missing_socket_are_handled() {
    let world = World::new();
    let name = format!("outboxd-{}", world.nats.port());
    let address = SocketAddr::from_abstract_name(&name).expect("a name");
    let systemd = FakeSystemd::spawn(UnixDatagram::bind_addr(&address).expect("a socket"));
    let mut node = world.node("plant-a");
    let name = format!("@{name}");
    node.set_env("NOTIFY_SOCKET", &name).set_env("WATCHDOG_USEC", "500000").set_env("WATCHDOG_PID", "1");
    node.start().expect("daemon starts");
    systemd.await_message("connected to NATS");
    assert!(node.stop(s(30)).expect("daemon exits").success());
    systemd.await_message("STOPPING=1");
    let received = systemd.received();
    assert!(!received.iter().any(|text| text.contains("WATCHDOG")), "WATCHDOG_PID names another process: {received:?}");

    node.set_env("NOTIFY_SOCKET", "/nonexistent/notify");
    node.start().expect("daemon starts without a listener");
    world.application(&node).commit(&EventGenerator::new("a", 1).take(1)).expect("committed");
    await_published(&node, 1, s(20));
}
