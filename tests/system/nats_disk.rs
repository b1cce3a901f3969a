//! The NATS server's disk fills up. Needs root to mount a small file system.

use outboxd_lab::application::EventGenerator;
use outboxd_lab::server::ServerOptions;

use super::storage::Tmpfs;
use super::support::proxy::Proxy;
use super::support::{
    World, assert_delivered, await_published, await_status, count_by_status, eventually, query_i64, s,
};

#[test]
fn full_nats_disk_loses_no_events_and_counts_no_attempts() {
    let mut disk = None;
    let mut world = World::with_setup(ServerOptions::default(), |dir| disk = Some(Tmpfs::mount(dir.to_owned(), "16m")));
    let disk = disk.expect("mounted");
    let mut node = world.node("plant-a");
    node.set("relay.max_attempts", 1).set("relay.min_failing_for", "100ms").set("nats.ping_interval", "1s");
    let proxy = Proxy::start(world.nats.port());
    node.set("nats.urls", vec![proxy.url()]).start().expect("up");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("first", 10).take(50)).expect("committed");
    await_published(&node, 50, s(20));

    let ballast = disk.0.join("ballast");
    // This write is meant to fail, after it has filled the disk.
    let _ = std::fs::write(&ballast, vec![1; 32 << 20]);
    application.commit(&EventGenerator::new("second", 10).with_payload_size(20_000).take(200)).expect("committed");
    await_status(&node, "the status reports why the relay waits", s(30), |status| status["nats"]["reason"] != "");
    // The reason must stay set while the relay probes for free space.
    for _ in 0..25 {
        proxy.await_requests(1);
        let nats = node.status().expect("status")["nats"].clone();
        assert_ne!(nats["reason"], "", "{nats}");
    }
    let log = node.log();
    let nats_lines = log.lines().filter(|line| line.contains("outboxd::nats")).count();
    assert!(nats_lines <= 12, "state changes should be logged, but not every probe: {log}");
    assert_eq!(count_by_status(&node, "failed"), 0);
    eventually("the advice to limit the stream", s(60), || {
        let report = node.cli(&["doctor"]).expect("run command").stdout;
        if report.contains("nats stream edit EVENTS --max-age") { Ok(()) } else { Err(report) }
    });

    std::fs::remove_file(&ballast).expect("ballast removed");
    // A nats-server that runs out of space disables JetStream until it is restarted.
    world.nats.kill().expect("killed");
    world.nats.restart().expect("restarted");
    await_published(&node, 250, s(60));
    const RETRIED: &str = "SELECT count(*) FROM outbox_events WHERE attempt_count <> 1";
    assert_eq!(query_i64(&node, RETRIED), 0);
    assert_delivered(&world);
    drop(world);
}
