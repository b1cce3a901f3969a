//! An idle daemon uses almost no resources, and wakes up as soon as an event is committed.

use outboxd_lab::application::EventGenerator;
use outboxd_lab::process;

use super::support::fake_systemd::FakeSystemd;
use super::support::{World, await_published, s};

/// The commit watcher's unit tests show that this does not depend on its fallback poll.
#[test]
fn commit_by_another_process_wakes_the_relay() {
    let world = World::new();
    let node = world.started_node("plant-a");
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("asset", 5);
    for n in 1..=40 {
        application.commit(&events.take(1)).expect("committed");
        await_published(&node, n, s(20));
    }
}

#[test]
fn idle_daemon_uses_little_cpu_and_memory() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let systemd = FakeSystemd::watch(&mut node);
    node.start().expect("daemon starts");
    world.application(&node).commit(&EventGenerator::new("asset", 5).take(100)).expect("committed");
    await_published(&node, 100, s(20));
    // CPU time is counted over the daemon's own rounds of a second, after it has checkpointed the events.
    const ROUNDS: u64 = 5;
    systemd.await_pings(2);
    let before = node.cpu_seconds().expect("readable");
    systemd.await_pings(ROUNDS);
    let cpu_fraction = (node.cpu_seconds().expect("readable") - before) / ROUNDS as f64;
    // The code of the debug build takes another 50 MiB, which says nothing about the daemon's use of memory.
    let id = node.daemon().expect("running").id();
    let resident = process::resident_bytes_without_code(id).expect("readable") >> 20;
    println!("idle: {:.2} % of a core, {resident} MiB", cpu_fraction * 100.0);
    // These limits are for a debug build. `outboxd bench` measures the release build.
    assert!(cpu_fraction < 0.03, "{:.2} % of a core", cpu_fraction * 100.0);
    assert!(resident < 16, "{resident} MiB");
}
