//! Health: a loop that is stuck for real turns every sign red within seconds, by one and the same predicate.

use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use outboxd_lab::application::{self, EventGenerator};

use super::support::{World, await_published, eventually, get, s};

/// A trigger of the application that never ends: the transaction that fires it is stuck inside of SQLite.
const ENDLESS: &str = "CREATE TRIGGER endless AFTER INSERT ON outboxd_leases BEGIN SELECT count(*) FROM
    (WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n); END";

/// What the service manager was told since the last look.
fn told(manager: &UnixDatagram) -> Vec<String> {
    let mut buffer = [0; 4096];
    let next = || manager.recv(&mut buffer).ok().map(|size| String::from_utf8_lossy(&buffer[..size]).into_owned());
    std::iter::from_fn(next).collect()
}

#[test]
fn a_stuck_writer_is_red_everywhere_within_seconds_and_the_watchdog_is_pinged_no_more() {
    let world = World::new();
    let socket = world.path().join("notify");
    let manager = UnixDatagram::bind(&socket).expect("bound");
    manager.set_nonblocking(true).expect("set");
    let mut node = world.node("plant-a");
    node.set("http.listen", "127.0.0.1:0").set("database.busy_timeout", "1s");
    node.set_env("NOTIFY_SOCKET", socket.display().to_string()).set_env("WATCHDOG_USEC", "1000000");
    node.start().expect("up");
    let address = node.http_address().expect("served");
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("asset", 1);
    application.commit(&events.take(1)).expect("committed");
    await_published(&node, 1, s(20));
    assert_eq!((get(&address, "/livez").0, get(&address, "/readyz").0), (200, 200));
    let probe = || node.cli(&["status", "--check"]).expect("it ran");
    let healthy = probe();
    assert_eq!((healthy.code, healthy.stdout.as_str()), (Some(0), "running; connected to NATS\n"));
    eventually("the watchdog is pinged", s(10), || {
        let messages = told(&manager);
        if messages.iter().any(|m| m.contains("WATCHDOG=1")) { Ok(()) } else { Err(format!("{messages:?}")) }
    });

    application.connection().execute_batch(ENDLESS).expect("a trigger");
    application.commit(&events.take(1)).expect("committed");
    let begun = Instant::now();
    let body = eventually("red", s(30), || match get(&address, "/livez") {
        (503, body) => Ok(body),
        (status, body) => Err(format!("{status} {body}")),
    });
    // bound 5 s; the rest is for a busy machine
    assert!(begun.elapsed() < s(15), "{:?}", begun.elapsed());
    assert!(body.contains("loop writer made no progress"), "{body}");
    let stuck = probe();
    assert!(stuck.code == Some(69) && stuck.stdout.starts_with("loop writer made no progress"), "{}", stuck.stdout);
    let (ready, body) = get(&address, "/readyz");
    assert!(ready == 503 && body.contains("loop writer"), "{body}");
    eventually("the service manager is told", s(10), || {
        let messages = told(&manager);
        if messages.iter().any(|m| m.contains("loop writer")) { Ok(()) } else { Err(format!("{messages:?}")) }
    });
    // what is measured is time without a ping: three times the limit
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(told(&manager).iter().filter(|m| m.contains("WATCHDOG=1")).count(), 0);
    assert!(get(&address, "/metrics").1.contains("outboxd_loop_last_progress_timestamp_seconds{loop=\"writer\"}"));

    // as the watchdog does; nothing is lost by it
    node.kill().expect("killed");
    application.connection().execute_batch("DROP TRIGGER endless").expect("fixed");
    node.start().expect("up again");
    await_published(&node, 2, s(30));
}

#[test]
fn a_lock_of_another_process_is_waited_for_and_no_loop_counts_as_stuck() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("http.listen", "127.0.0.1:0").set("database.busy_timeout", "1s");
    node.start().expect("up");
    let address = node.http_address().expect("served");
    world.application(&node).commit(&EventGenerator::new("asset", 1).take(1)).expect("committed");
    await_published(&node, 1, s(20));
    let other = application::open(&node.database()).expect("opened");
    other.execute_batch("BEGIN IMMEDIATE; UPDATE outbox_events SET attempt_count = 0").expect("locked");
    let begun = Instant::now();
    // the write that waits
    let resume = std::thread::scope(|scope| {
        let resume = scope.spawn(|| node.cli(&["pause", "--for", "1s"]));
        while begun.elapsed() < s(9) {
            let (status, body) = get(&address, "/livez");
            assert_eq!(status, 200, "after {:?}: {body}", begun.elapsed());
            std::thread::sleep(Duration::from_millis(200));
        }
        other.execute_batch("ROLLBACK").expect("unlocked");
        resume.join().expect("no panic")
    });
    assert_eq!(resume.expect("it ran").code, Some(0));
}
