//! Tests that `/livez`, `/readyz`, `status --check` and the systemd watchdog agree on whether the daemon is stuck.

use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use outboxd_lab::application::{self, EventGenerator};

use super::support::{World, await_published, eventually, http_get, s};

/// An application trigger that never finishes, so that the transaction that fires it hangs inside SQLite.
const ENDLESS: &str = "CREATE TRIGGER endless AFTER INSERT ON outboxd_leases BEGIN SELECT count(*) FROM
    (WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n); END";

/// Returns the notifications that the service manager has received since the last call.
fn drain_notifications(manager: &UnixDatagram) -> Vec<String> {
    let mut buffer = [0; 4096];
    let next = || manager.recv(&mut buffer).ok().map(|size| String::from_utf8_lossy(&buffer[..size]).into_owned());
    std::iter::from_fn(next).collect()
}

#[test]
fn stuck_writer_fails_all_health_checks_and_stops_watchdog_pings() {
    let world = World::new();
    let socket = world.path().join("notify");
    let manager = UnixDatagram::bind(&socket).expect("bind");
    manager.set_nonblocking(true).expect("set option");
    let mut node = world.node("plant-a");
    node.set("http.listen", "127.0.0.1:0").set("database.busy_timeout", "1s");
    node.set_env("NOTIFY_SOCKET", socket.display().to_string()).set_env("WATCHDOG_USEC", "1000000");
    node.start().expect("start daemon");
    let address = node.http_address().expect("HTTP address");
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("asset", 1);
    application.commit(&events.take(1)).expect("commit");
    await_published(&node, 1, s(20));
    assert_eq!((http_get(&address, "/livez").0, http_get(&address, "/readyz").0), (200, 200));
    let probe = || node.cli(&["status", "--check"]).expect("run command");
    let healthy = probe();
    assert_eq!((healthy.code, healthy.stdout.as_str()), (Some(0), "running; connected to NATS\n"));
    eventually("a watchdog ping", s(10), || {
        let messages = drain_notifications(&manager);
        if messages.iter().any(|m| m.contains("WATCHDOG=1")) { Ok(()) } else { Err(format!("{messages:?}")) }
    });

    application.connection().execute_batch(ENDLESS).expect("create trigger");
    application.commit(&events.take(1)).expect("commit");
    let start = Instant::now();
    let body = eventually("the liveness check to fail", s(30), || match http_get(&address, "/livez") {
        (503, body) => Ok(body),
        (status, body) => Err(format!("{status} {body}")),
    });
    // The limit is 5 s. The rest is slack for a busy machine.
    assert!(start.elapsed() < s(15), "{:?}", start.elapsed());
    assert!(body.contains("loop writer has made no progress"), "{body}");
    let stuck = probe();
    assert!(stuck.code == Some(69) && stuck.stdout.starts_with("loop writer has made no progress"), "{}", stuck.stdout);
    let (ready, body) = http_get(&address, "/readyz");
    assert!(ready == 503 && body.contains("loop writer"), "{body}");
    eventually("the service manager to be notified", s(10), || {
        let messages = drain_notifications(&manager);
        if messages.iter().any(|m| m.contains("loop writer")) { Ok(()) } else { Err(format!("{messages:?}")) }
    });
    // Only a fixed wait can show the absence of pings. This is three times the watchdog timeout.
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(drain_notifications(&manager).iter().filter(|m| m.contains("WATCHDOG=1")).count(), 0);
    assert!(http_get(&address, "/metrics").1.contains("outboxd_loop_last_progress_timestamp_seconds{loop=\"writer\"}"));

    // Kill the daemon as the watchdog would. No event may be lost.
    node.kill().expect("kill");
    application.connection().execute_batch("DROP TRIGGER endless").expect("apply fix");
    node.start().expect("restart daemon");
    await_published(&node, 2, s(30));
}

#[test]
fn waiting_for_write_lock_does_not_count_as_stuck() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("http.listen", "127.0.0.1:0").set("database.busy_timeout", "1s");
    node.start().expect("start daemon");
    let address = node.http_address().expect("HTTP address");
    world.application(&node).commit(&EventGenerator::new("asset", 1).take(1)).expect("commit");
    await_published(&node, 1, s(20));
    let other = application::open(&node.database()).expect("open database");
    other.execute_batch("BEGIN IMMEDIATE; UPDATE outbox_events SET attempt_count = 0").expect("take write lock");
    let start = Instant::now();
    // `pause` gives the daemon a write that has to wait for the lock.
    let pause = std::thread::scope(|scope| {
        let pause = scope.spawn(|| node.cli(&["pause", "--for", "1s"]));
        while start.elapsed() < s(9) {
            let (status, body) = http_get(&address, "/livez");
            assert_eq!(status, 200, "after {:?}: {body}", start.elapsed());
            std::thread::sleep(Duration::from_millis(200));
        }
        other.execute_batch("ROLLBACK").expect("release write lock");
        pause.join().expect("join thread")
    });
    assert_eq!(pause.expect("run command").code, Some(0));
}
