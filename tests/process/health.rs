//! Tests that `/livez`, `/readyz`, `status --check` and the systemd watchdog agree on whether the daemon is stuck.

use outboxd::limits::STALL;
use outboxd_lab::application::{self, EventGenerator};

use super::support::fake_systemd::FakeSystemd;
use super::support::{World, await_published, await_status, eventually, http_get, s};

/// An application trigger that never finishes, so that the transaction that fires it hangs inside SQLite.
const ENDLESS: &str = "CREATE TRIGGER endless AFTER INSERT ON outboxd_leases BEGIN SELECT count(*) FROM
    (WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n); END";

#[test]
fn stuck_writer_fails_all_health_checks_and_stops_watchdog_pings() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("http.listen", "127.0.0.1:0").set("database.busy_timeout", "1s");
    let systemd = FakeSystemd::watch(&mut node);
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
    systemd.await_pings(1);

    application.connection().execute_batch(ENDLESS).expect("create trigger");
    application.commit(&events.take(1)).expect("commit");
    let body = eventually("the liveness check to fail", s(30), || match http_get(&address, "/livez") {
        (503, body) => Ok(body),
        (status, body) => Err(format!("{status} {body}")),
    });
    assert!(body.contains("loop writer has made no progress") && body.contains("(limit 5 s)"), "{body}");
    let stuck = probe();
    assert!(stuck.code == Some(69) && stuck.stdout.starts_with("loop writer has made no progress"), "{}", stuck.stdout);
    let (ready, body) = http_get(&address, "/readyz");
    assert!(ready == 503 && body.contains("loop writer"), "{body}");
    systemd.await_message("loop writer");
    systemd.assert_stuck_without_pings();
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
    // `pause` gives the daemon a write that has to wait for the lock.
    let pause = std::thread::scope(|scope| {
        let pause = scope.spawn(|| node.cli(&["pause", "--for", "1s"]));
        await_status(&node, "a wait that outlasts the stall limit", s(60), |status| {
            let (code, body) = http_get(&address, "/livez");
            assert_eq!(code, 200, "{body}");
            status["database"]["locked_seconds"].as_f64() > Some((STALL + s(2)).as_secs_f64())
        });
        other.execute_batch("ROLLBACK").expect("release write lock");
        pause.join().expect("join thread")
    });
    assert_eq!(pause.expect("run command").code, Some(0));
}
