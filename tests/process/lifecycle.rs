//! Startup, shutdown and exit codes.

use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;
use std::time::Duration;

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;
use outboxd_lab::process::Process;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;

use super::support::proxy::Proxy;
use super::support::{
    World, assert_contains, assert_delivered, await_eq, await_in, await_log, await_outbox, await_published,
    await_status, count_by_status, eventually, execute, http_get, processed_count, query_i64, s,
};

/// Returns the number of leases in the database.
fn leases(node: &Node) -> i64 {
    query_i64(node, "SELECT count(*) FROM outboxd_leases")
}

/// Returns the largest receive queue, in bytes, among the sockets on local `port`. It grows while the server is frozen.
fn unread_bytes(port: u16) -> u64 {
    let connections = std::fs::read_to_string("/proc/net/tcp").expect("/proc/net/tcp");
    let local = format!(":{port:04X}");
    let queues = connections.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let received = fields.get(4)?.split(':').nth(1)?;
        fields[1].ends_with(&local).then(|| u64::from_str_radix(received, 16).ok())?
    });
    queues.max().unwrap_or(0)
}

#[test]
fn signal_during_backlog_exits_0_and_releases_leases() {
    let world = World::new();
    let mut node = world.node("plant-a");
    // An ack that a busy machine delays beyond the wait would leave its event pending, and in doubt.
    node.set("relay.lease", "60s").set("relay.ack_wait", "15s");
    world.application(&node).commit(&EventGenerator::new("asset", 50).take(3_000)).expect("committed");
    for signal in [Signal::TERM, Signal::INT] {
        node.start().expect("daemon starts");
        node.signal(signal).expect("sent");
        let exit = node.daemon().expect("started").wait(s(20)).expect("daemon exits within the grace period");
        assert_eq!(exit.code(), Some(0), "{}", node.log());
        assert_eq!(leases(&node), 0, "all leases are released");
        assert_eq!(count_by_status(&node, "pending") + count_by_status(&node, "published"), 3_000);
        // The stream holds exactly the events that are marked as published.
        assert_eq!(world.client().count("EVENTS").expect("counted"), count_by_status(&node, "published") as u64);
    }
    node.start().expect("daemon starts");
    await_published(&node, 3_000, s(30));
    assert_delivered(&world);
}

/// Returns a daemon that received SIGTERM while its server is frozen. It waits for acks until the 20 s grace period
/// expires.
fn hanging_drain() -> (World, Node) {
    let mut world = World::new();
    let mut node = world.node("plant-a");
    node.set("relay.lease", "60s").set("relay.ack_wait", "25s");
    node.start().expect("daemon starts");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("asset", 5).take(10)).expect("committed");
    await_published(&node, 10, s(20));
    world.nats.freeze().expect("frozen");
    application.commit(&EventGenerator::new("late", 5).take(10)).expect("committed");
    // An event that is only leased can be released at once, so wait until one is sent. Pings alone stay below 500
    // bytes.
    await_in("an event in flight", 500.., s(10), || unread_bytes(world.nats.port()));

    node.signal(Signal::TERM).expect("sent");
    await_status(&node, "draining", s(10), |status| status["state"] == "draining");
    (world, node)
}

#[test]
fn second_signal_aborts_a_hanging_drain() {
    let (mut world, mut node) = hanging_drain();
    // Signals that closely follow the first one count as the same request.
    let exit = eventually("the daemon to exit", s(30), || {
        let _ = node.signal(Signal::TERM);
        node.daemon().expect("started").try_wait().ok_or("still draining")
    });
    assert_eq!(exit.code(), Some(1), "a forced shutdown exits with 1: {}", node.log());
    assert!(node.log().contains("received another stop request"), "{}", node.log());

    world.nats.thaw().expect("thawed");
    node.set("relay.lease", "3s").set("relay.ack_wait", "1s");
    node.start().expect("daemon restarts");
    await_published(&node, 20, s(30));
    assert_delivered(&world);
}

#[test]
fn moving_the_database_aborts_a_hanging_drain() {
    let (_world, mut node) = hanging_drain();
    std::fs::rename(node.database(), node.dir().join("away")).expect("moved away");
    let exit = node.daemon().expect("started").wait(s(10)).expect("daemon exits immediately");
    assert_eq!(exit.code(), Some(1), "{}", node.log());
}

/// `timeout` and some process managers signal the process and then its group.
#[test]
fn signals_within_milliseconds_count_as_one() {
    let world = World::new();
    let mut node = world.node("plant-a");
    for round in 1..=3 {
        node.start().expect("daemon starts");
        world.application(&node).commit(&EventGenerator::new(&format!("r{round}"), 20).take(500)).expect("committed");
        node.signal(Signal::TERM).expect("sent");
        for signal in [Signal::TERM, Signal::INT] {
            std::thread::sleep(Duration::from_millis(3));
            // The daemon may have finished its drain already; the exit code below is checked either way.
            if let Err(error) = node.signal(signal) {
                assert!(node.daemon().expect("started").try_wait().is_some(), "{error}");
            }
        }
        let exit = node.daemon().expect("started").wait(s(20)).expect("daemon exits");
        assert_eq!(exit.code(), Some(0), "the shutdown is graceful: {}", node.log());
    }
}

#[test]
fn shutdown_does_not_wait_for_a_foreign_write_lock() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let other = application::open(&node.database()).expect("a connection");
    other.execute_batch("BEGIN IMMEDIATE").expect("locked");
    node.spawn().expect("started");
    await_status(&node, "leader election blocked on the write lock", s(20), |status| {
        status["database"]["locked_seconds"].as_f64() > Some(0.0)
    });
    let exit = node.stop(s(60)).expect("daemon exits");
    assert_eq!(exit.code(), Some(1), "{}", node.log());
    assert!(node.log().contains("the database is still locked"), "{}", node.log());
}

#[test]
fn shutdown_does_not_wait_for_the_busy_timeout() {
    let mut world = World::new();
    let mut node = world.node("plant-a");
    // The timeouts outlast the test.
    node.set("database.busy_timeout", "10m").set("nats.ping_interval", "10m");
    node.set("relay.ack_wait", "5m").set("relay.lease", "20m");
    node.start().expect("daemon starts");
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("asset", 5);
    application.commit(&events.take(1)).expect("committed");
    await_published(&node, 1, s(30));

    // The shutdown has to write, because the result of a leased event is not recorded yet.
    world.nats.freeze().expect("frozen");
    application.commit(&events.take(1)).expect("committed");
    eventually("a lease", s(30), || if leases(&node) > 0 { Ok(()) } else { Err("none") });
    application.connection().execute_batch("BEGIN IMMEDIATE").expect("locked");
    world.nats.thaw().expect("thawed");
    assert_eq!(node.stop(s(60)).expect("daemon exits").code(), Some(1), "{}", node.log());
    assert!(node.log().contains("the database is still locked"), "{}", node.log());
}

#[test]
fn invalid_config_exits_78_and_lists_every_problem() {
    let world = World::new();
    let node = world.node("plant-a");
    let good = node.config_text();
    node.write_config_text(&format!("{good}\n[retention]\npublishd = \"7d\"\nprocessed = -1\n")).expect("written");
    for command in [&["run"][..], &["config", "check"]] {
        let output = node.cli(command).expect("command runs");
        assert_eq!(output.code, Some(78), "{command:?}: {output:?}");
        let text = output.stdout + &output.stderr;
        assert_contains(&text, &["config.toml", "publishd", "published", "processed"]);
    }
}

#[test]
fn missing_config_file_exits_78() {
    let world = World::new();
    let node = world.node("plant-a");
    std::fs::remove_file(node.config()).expect("removed");
    let output = node.cli(&["run"]).expect("command runs");
    assert_eq!(output.code, Some(78), "{output:?}");
    assert!(output.stderr.contains("config.toml"), "{output:?}");
}

#[test]
fn missing_database_exits_69_and_is_not_created() {
    let world = World::new();
    let node = world.bare_node("plant-a");
    let output = node.cli(&["run"]).expect("command runs");
    assert_eq!(output.code, Some(69), "{output:?}");
    assert!(output.stderr.contains("db init") && output.stderr.contains("app.db"), "{output:?}");
    assert!(!node.database().exists(), "only `db init` creates a file");
}

#[test]
fn uninitialized_database_exits_69_and_classic_outbox_exits_78() {
    let world = World::new();
    let node = world.bare_node("plant-a");
    let file = rusqlite::Connection::open(node.database()).expect("a file");
    file.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE orders (id INTEGER PRIMARY KEY)").expect("a table");
    drop(file);
    let output = node.cli(&["run"]).expect("command runs");
    assert_eq!(output.code, Some(69), "{output:?}");
    assert!(output.stderr.contains("db init"), "{output:?}");

    const CLASSIC: &str =
        "CREATE TABLE outbox_events (event_id TEXT PRIMARY KEY NOT NULL, aggregate_type TEXT NOT NULL,
        aggregate_id TEXT NOT NULL, aggregate_version INTEGER NOT NULL, event_type TEXT NOT NULL,
        schema_version INTEGER NOT NULL, payload_json TEXT NOT NULL, status TEXT NOT NULL DEFAULT 'pending',
        attempt_count INTEGER NOT NULL DEFAULT 0, available_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP,
        created_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP, published_at TEXT, last_error TEXT,
        UNIQUE (aggregate_type, aggregate_id, aggregate_version))";
    execute(&node, CLASSIC);
    let output = node.cli(&["run"]).expect("command runs");
    assert_eq!(output.code, Some(78), "{output:?}");
    assert!(output.stderr.contains("db migrate"), "{output:?}");
}

#[test]
fn status_works_without_a_daemon() {
    let world = World::new();
    let node = world.node("plant-a");
    world.application(&node).commit(&EventGenerator::new("asset", 5).take(7)).expect("committed");
    let status = node.status().expect("status");
    assert_eq!(status["state"], "stopped");
    assert_eq!(status["outbox"]["pending"], 7);
    assert_eq!(status["nats"]["connected"], false);
}

#[test]
fn shutdown_at_random_points_loses_and_duplicates_nothing() {
    let seed = rand::random::<u64>();
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut world = World::new();
    let mut node = world.node("plant-a");
    // A shutdown that waited for a ping to fail would exceed the grace period, and exit with 1.
    node.set("nats.ping_interval", "10m").write_config().expect("written");
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("asset", 40);
    const EVENTS_PER_ROUND: usize = 200;
    for round in 0..40 {
        if round % 4 == 1 {
            world.nats.kill().expect("killed");
            world.nats.restart().expect("restarted");
        }
        node.spawn().expect("started");
        application.commit(&events.take(EVENTS_PER_ROUND)).expect("committed");
        // Each round stops the daemon at a random point, possibly before it has published anything.
        let progress = rng.random_range(0..EVENTS_PER_ROUND as i64);
        // The daemon may have published most of this round before the count is read.
        let target = (count_by_status(&node, "published") + progress).min((round + 1) * EVENTS_PER_ROUND as i64);
        await_outbox(&node, "published", target.., s(20));
        if round % 4 == 3 {
            world.nats.freeze().expect("frozen");
        }
        let exit = node.stop(s(25)).expect("daemon exits");
        // The daemon may not have installed its signal handlers yet.
        let is_early = progress == 0 && exit.signal() == Some(Signal::TERM.as_raw());
        assert!(is_early || exit.code() == Some(0), "round {round}, seed {seed}: {exit}, {}", node.log());
        assert_eq!(leases(&node), 0, "round {round}, seed {seed}: all leases are released");
        if round % 4 == 3 {
            world.nats.thaw().expect("thawed");
        }
    }
    node.start().expect("daemon starts");
    await_published(&node, 40 * EVENTS_PER_ROUND, s(30));
    const EXTRA_ATTEMPTS: &str = "SELECT count(*) FROM outbox_events WHERE attempt_count <> 1";
    assert_eq!(query_i64(&node, EXTRA_ATTEMPTS), 0, "a shutdown was counted as an attempt");
    assert_delivered(&world);
}

#[test]
fn graceful_restart_does_not_resend_published_events() {
    let world = World::new();
    let mut node = world.node("plant-a");
    // With this window the server does not deduplicate a resent event.
    node.set("stream.duplicate_window", "100ms");
    node.start().expect("daemon starts");
    world.application(&node).commit(&EventGenerator::new("asset", 10).take(100)).expect("committed");
    await_published(&node, 100, s(20));
    let client = world.client();
    let subscription = client.subscribe("events.>").expect("subscribed");
    for _ in 0..5 {
        assert_eq!(node.stop(s(20)).expect("daemon exits").code(), Some(0));
        node.start().expect("daemon starts");
    }
    world.application(&node).commit(&EventGenerator::new("last", 1).take(1)).expect("committed");
    await_published(&node, 101, s(20));
    eventually("the last event received", s(10), || if subscription.count() > 0 { Ok(()) } else { Err("nothing") });
    assert_eq!(subscription.count(), 1, "{}", node.log());
    assert_delivered(&world);
}

#[test]
fn unwritable_log_does_not_stop_the_daemon() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("log.level", "trace");
    node.write_config().expect("written");
    let full = std::fs::OpenOptions::new().write(true).open("/dev/full").expect("/dev/full");
    // The read end is dropped at once, so writes fail with EPIPE.
    let (_, pipe) = std::io::pipe().expect("a pipe");
    for (n, log) in [Stdio::from(pipe), full.into()].into_iter().enumerate() {
        let mut command = node.command(&["run"]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let mut daemon = Process::spawn(&mut command, "outboxd run").expect("started");
        world.application(&node).commit(&EventGenerator::new(&format!("log{n}"), 20).take(300)).expect("committed");
        await_published(&node, 300 * (n + 1), s(20));
        daemon.signal(Signal::TERM).expect("daemon is still running");
        assert_eq!(daemon.wait(s(20)).expect("daemon exits").code(), Some(0));
    }
    assert_delivered(&world);
}

/// Waits until other processes have opened `path` at least `count` more times.
#[cfg(target_os = "linux")]
fn await_opens(path: &std::path::Path, count: usize) {
    use rustix::fs::inotify;

    let watcher = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC).expect("inotify");
    inotify::add_watch(&watcher, path, inotify::WatchFlags::OPEN).expect("watched");
    for _ in 0..count {
        eventually("the file to be opened", s(20), || rustix::io::read(&watcher, &mut [0; 1_024]));
    }
}

/// The lock may belong to a program that uses `PRAGMA locking_mode = EXCLUSIVE`, or to a repair in progress.
#[test]
#[cfg(target_os = "linux")]
fn startup_waits_for_a_locked_database() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("database.busy_timeout", "200ms").write_config().expect("config.toml");
    let other = application::open(&node.database()).expect("a connection");
    other.execute_batch("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT").expect("locked");
    let await_lock_message = |node: &Node| {
        await_log(node, "waiting for another program to unlock the database", s(20));
    };
    node.spawn().expect("started");
    await_lock_message(&node);
    assert_eq!(node.stop(s(10)).expect("daemon exits").code(), Some(0), "SIGTERM works while waiting: {}", node.log());

    node.spawn().expect("started again");
    await_opens(&node.database(), 12);
    assert!(node.daemon().expect("started").try_wait().is_none(), "{}", node.log());
    assert!(node.log().lines().count() < 10, "retries are not logged individually: {}", node.log());
    assert_eq!(node.state().expect("a status"), "starting");
    let probe = node.cli(&["status", "--check"]).expect("it ran");
    assert!(probe.code == Some(69) && probe.stdout.contains("a daemon is starting"), "{probe:?}");
    drop(other);
    node.wait_until_ready().expect("daemon starts");
    world.application(&node).commit(&EventGenerator::new("a", 3).take(30)).expect("committed");
    await_published(&node, 30, s(20));
    assert_delivered(&world);
}

/// The server first rejects the password, then denies the creation of the durable consumer, and finally allows it.
#[test]
fn daemon_recovers_from_authorization_errors_at_startup() {
    let users = |denied: &str| {
        format!(
            "no_auth_user: all\nauthorization {{ users: [ {{ user: all, password: a }},
               {{ user: hub, password: right, permissions: {{ publish: {{ deny: [{denied}] }} }} }} ] }}"
        )
    };
    let deny_consumers = users("\"$JS.API.CONSUMER.CREATE.>\", \"$JS.API.CONSUMER.DURABLE.CREATE.>\"");
    let mut world = World::with_server_config(&deny_consumers);
    let mut node = world.node("plant-a");
    let password = node.dir().join("password");
    std::fs::write(&password, "wrong").expect("written");
    let proxy = Proxy::start(world.nats.port());
    node.set("nats.urls", vec![proxy.url()]);
    node.set("nats.user", "hub").set("nats.password_file", "password");
    node.set("inbox.own_events", "apply").add_handler("*", "store", "");
    node.set("http.listen", "127.0.0.1:0").start().expect("daemon starts");
    world.application(&node).commit(&EventGenerator::new("a", 3).take(30)).expect("committed");
    let await_status_text = |node: &Node, section: &str, expected: &str| {
        await_status(node, expected, s(30), |status| status[section].to_string().contains(expected));
    };
    await_status_text(&node, "nats", "uthori");
    // The relay and the inbox each try twice more.
    proxy.await_connections(4);
    assert_eq!(count_by_status(&node, "pending"), 30);

    std::fs::write(&password, "right").expect("written");
    await_published(&node, 30, s(60));
    await_status_text(&node, "inbox", "the user in [nats] may not publish to $JS.API.CONSUMER.CREATE.EVENTS.outboxd");
    proxy.await_connections(2);
    assert_eq!(processed_count(&node), 0);

    world.nats.reconfigure(&users("")).expect("allowed");
    await_eq("all applied", 30, s(60), || processed_count(&node));
    let (_, metrics) = http_get(&node.http_address().expect("an HTTP address"), "/metrics");
    let crashes = metrics.lines().filter(|l| l.starts_with("outboxd_actor_restarts_total") && !l.ends_with(" 0"));
    assert_eq!(crashes.count(), 0, "no actor was restarted: {metrics}");
    let log = node.log();
    let mentions =
        |text: &str| log.lines().filter(|line| line.contains(" outboxd::nats") && line.contains(text)).count();
    let counts = (mentions("uthori"), mentions("may not publish"), log.lines().count());
    assert!(matches!(counts, (1..=2, 1, ..40)), "state changes are logged, retries are not: {log}");
    assert_delivered(&world);
}
