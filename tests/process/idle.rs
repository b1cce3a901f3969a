//! An idle daemon uses almost no resources, and wakes up as soon as an event is committed.

use std::time::Instant;

use outboxd_lab::application::EventGenerator;

use super::support::{World, await_published, s};

#[test]
fn commit_by_another_process_wakes_the_relay() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.start().expect("daemon starts");
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("asset", 5);
    application.commit(&events.take(1)).expect("committed");
    await_published(&node, 1, s(20));
    let started = Instant::now();
    for n in 2..=40 {
        application.commit(&events.take(1)).expect("committed");
        await_published(&node, n, s(20));
    }
    // With only the fallback poll, each commit would take 500 ms, or 20 s in total.
    assert!(started.elapsed() < s(12), "39 sequential commits took {:?}", started.elapsed());
}

#[test]
fn idle_daemon_uses_little_cpu_and_memory() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.start().expect("daemon starts");
    world.application(&node).commit(&EventGenerator::new("asset", 5).take(100)).expect("committed");
    await_published(&node, 100, s(20));
    // The test measures idle time, so there is no condition to wait for.
    std::thread::sleep(s(2));
    let (before, started) = (node.cpu_seconds().expect("readable"), Instant::now());
    std::thread::sleep(s(5));
    let cpu_fraction = (node.cpu_seconds().expect("readable") - before) / started.elapsed().as_secs_f64();
    let resident = node.resident_bytes().expect("readable").0 >> 20;
    println!("idle: {:.2} % of a core, {resident} MiB", cpu_fraction * 100.0);
    // These limits are for a debug build. `outboxd bench` measures the release build.
    assert!(cpu_fraction < 0.03, "{:.2} % of a core", cpu_fraction * 100.0);
    assert!(resident < 64, "{resident} MiB");
}
