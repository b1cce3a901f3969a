//! The disk of the nats-server is full: a small file system of our own, which takes root to mount.

use std::path::{Path, PathBuf};
use std::process::Command;

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::server::ServerOptions;

use super::support::{World, assert_proven, await_published, count, eventually, s};

/// A file system in memory, gone when this is dropped.
struct Small(PathBuf);

impl Small {
    fn mount(at: &Path) -> Self {
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", "size=16m", "outboxd-test"]).arg(at).status();
        assert!(mounted.is_ok_and(|status| status.success()), "cannot mount a file system at {}", at.display());
        Self(at.to_owned())
    }
}

impl Drop for Small {
    fn drop(&mut self) {
        // lazily: the server may still have files open
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
fn a_nats_server_without_space_loses_nothing_and_costs_no_event_anything() {
    let mut disk = None;
    let mut world = World::prepared(ServerOptions::default(), |folder| disk = Some(Small::mount(folder)));
    let disk = disk.expect("mounted");
    let mut node = world.node("plant-a");
    node.set("relay.max_attempts", 1).set("relay.min_failing_for", "100ms").set("nats.ping_interval", "1s");
    node.start().expect("up");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("first", 10).take(50)).expect("committed");
    await_published(&node, 50, s(20));

    let ballast = disk.0.join("ballast");
    // a write that ends with an error is what is wanted
    let _ = std::fs::write(&ballast, vec![1; 32 << 20]);
    application.commit(&EventGenerator::new("second", 10).with_payload_size(20_000).take(200)).expect("committed");
    eventually("the relay waits and says so", s(30), || match node.status() {
        Ok(status) if status["nats"]["reason"] != "" => Ok(()),
        Ok(status) => Err(status["nats"].to_string()),
        Err(e) => Err(e.to_string()),
    });
    // also while the relay tries whether there is space again
    for _ in 0..25 {
        std::thread::sleep(std::time::Duration::from_millis(200));
        let nats = node.status().expect("it runs")["nats"].clone();
        assert_ne!(nats["reason"], "", "{nats}");
    }
    let log = node.log();
    let told = log.lines().filter(|line| line.contains("outboxd::nats")).count();
    assert!(told <= 12, "a line a state, not a probe: {log}");
    assert_eq!(count(&node, "failed"), 0);

    std::fs::remove_file(&ballast).expect("space again");
    // a nats-server that ran out of space has switched JetStream off
    world.nats.kill().expect("ended");
    world.nats.restart().expect("started again");
    await_published(&node, 250, s(60));
    const PAID: &str = "SELECT count(*) FROM outbox_events WHERE attempt_count <> 1";
    assert_eq!(application::query_i64(&node.database(), PAID).expect("readable"), 0);
    assert_proven(&world);
    drop(world);
}
