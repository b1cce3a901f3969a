//! Start, stop, exit codes.

use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;
use std::time::{Duration, Instant};

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;
use outboxd_lab::process::Process;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;

use super::support::{World, assert_proven, await_published, await_status, count, eventually, get, processed, s};

/// Leases that a daemon has left behind.
fn leases(node: &Node) -> i64 {
    application::query_i64(&node.database(), "SELECT count(*) FROM outboxd_leases").expect("readable")
}

/// Bytes that arrived at a port of this machine and that its process has not read: a frozen server reads nothing.
fn unread(port: u16) -> u64 {
    let connections = std::fs::read_to_string("/proc/net/tcp").expect("connections");
    let local = format!(":{port:04X}");
    let queues = connections.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let received = fields.get(4)?.split(':').nth(1)?;
        fields[1].ends_with(&local).then(|| u64::from_str_radix(received, 16).ok())?
    });
    queues.max().unwrap_or(0)
}

#[test]
fn sigterm_in_a_drain_ends_with_zero_and_gives_every_lease_back() {
    let world = World::new();
    let mut node = world.node("plant-a");
    world.application(&node).commit(&EventGenerator::new("asset", 50).take(3_000)).expect("committed");
    for signal in [Signal::TERM, Signal::INT] {
        node.start().expect("up");
        node.signal(signal).expect("sent");
        let end = node.daemon().expect("started").wait(s(20)).expect("it ends within its grace");
        assert_eq!(end.code(), Some(0), "{}", node.log());
        assert_eq!(leases(&node), 0, "leases are given back");
        assert_eq!(count(&node, "pending") + count(&node, "published"), 3_000);
        // what is published is in the stream, exactly
        assert_eq!(world.client().count("EVENTS").expect("counted"), count(&node, "published") as u64);
    }
    node.start().expect("up");
    await_published(&node, 3_000, s(30));
    assert_proven(&world);
}

/// A daemon that was told to stop while its server is frozen: it waits for acks until its grace is over, after 20 s.
fn hanging_drain() -> (World, Node) {
    let mut world = World::new();
    let mut node = world.node("plant-a");
    node.set("relay.lease", "60s").set("relay.ack_wait", "25s");
    node.start().expect("up");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("asset", 5).take(10)).expect("committed");
    await_published(&node, 10, s(20));
    world.nats.freeze().expect("frozen");
    application.commit(&EventGenerator::new("late", 5).take(10)).expect("committed");
    // a lease alone can still be given back; more than a ping is an event
    eventually("an event on its way", s(10), || match unread(world.nats.port()) {
        0..500 => Err("nothing is sent"),
        _ => Ok(()),
    });

    node.signal(Signal::TERM).expect("sent");
    eventually("draining", s(10), || match node.state() {
        Ok(state) if state == "draining" => Ok(()),
        Ok(state) => Err(state),
        Err(e) => Err(e.to_string()),
    });
    (world, node)
}

#[test]
fn a_second_signal_stops_at_once_while_a_drain_hangs() {
    let (mut world, mut node) = hanging_drain();
    // one that comes when half a second is over is another one
    std::thread::sleep(Duration::from_millis(600));
    let begun = Instant::now();
    node.signal(Signal::TERM).expect("sent again");
    let end = node.daemon().expect("started").wait(s(10)).expect("it ends at once");
    assert_eq!(end.code(), Some(1), "a stop that had to be forced is told: {}", node.log());
    assert!(begun.elapsed() < s(5), "{:?}", begun.elapsed());

    world.nats.thaw().expect("thawed");
    node.set("relay.lease", "3s").set("relay.ack_wait", "1s");
    node.start().expect("up again");
    await_published(&node, 20, s(30));
    assert_proven(&world);
}

#[test]
fn a_database_that_goes_while_a_drain_hangs_ends_it_at_once() {
    let (_world, mut node) = hanging_drain();
    std::fs::rename(node.database(), node.dir().join("away")).expect("moved away");
    let end = node.daemon().expect("started").wait(s(10)).expect("it ends at once");
    assert_eq!(end.code(), Some(1), "{}", node.log());
}

/// `timeout` and some process managers signal the process and then its group.
#[test]
fn two_signals_within_milliseconds_are_one_stop() {
    let world = World::new();
    let mut node = world.node("plant-a");
    for round in 1..=3 {
        node.start().expect("up");
        world.application(&node).commit(&EventGenerator::new(&format!("r{round}"), 20).take(500)).expect("committed");
        node.signal(Signal::TERM).expect("sent");
        for signal in [Signal::TERM, Signal::INT] {
            std::thread::sleep(Duration::from_millis(3));
            // The daemon may have finished its drain already; the exit code below is checked either way.
            if let Err(error) = node.signal(signal) {
                assert!(node.daemon().expect("started").try_wait().is_some(), "{error}");
            }
        }
        let end = node.daemon().expect("started").wait(s(20)).expect("it ends");
        assert_eq!(end.code(), Some(0), "it drains: {}", node.log());
    }
}

#[test]
fn a_stop_does_not_wait_for_a_program_that_keeps_the_lock() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let other = application::open(&node.database()).expect("a connection");
    other.execute_batch("BEGIN IMMEDIATE").expect("locked");
    node.spawn().expect("started");
    await_status(&node, "it waits for the lock, to write that it relays", s(20), |status| {
        status["database"]["locked_seconds"].as_f64() > Some(0.0)
    });
    let begun = Instant::now();
    let end = node.stop(s(20)).expect("it ends");
    assert!(begun.elapsed() < s(4), "{:?}: {}", begun.elapsed(), node.log());
    assert_eq!(end.code(), Some(1), "{}", node.log());
    assert!(node.log().contains("the database stays locked"), "{}", node.log());
}

#[test]
fn a_bad_configuration_ends_with_78_and_names_every_problem() {
    let world = World::new();
    let node = world.node("plant-a");
    let good = node.config_text();
    node.write_config_text(&format!("{good}\n[retention]\npublishd = \"7d\"\nprocessed = -1\n")).expect("written");
    for command in [&["run"][..], &["config", "check"]] {
        let refused = node.cli(command).expect("it ran");
        assert_eq!(refused.code, Some(78), "{command:?}: {refused:?}");
        let said = refused.stdout + &refused.stderr;
        for word in ["config.toml", "publishd", "published", "processed"] {
            assert!(said.contains(word), "{command:?} does not name {word:?}: {said}");
        }
    }
}

#[test]
fn an_absent_configuration_file_ends_with_78() {
    let world = World::new();
    let node = world.node("plant-a");
    std::fs::remove_file(node.config()).expect("removed");
    let refused = node.cli(&["run"]).expect("it ran");
    assert_eq!(refused.code, Some(78), "{refused:?}");
    assert!(refused.stderr.contains("config.toml"), "{refused:?}");
}

#[test]
fn an_absent_database_ends_with_69_and_is_not_made() {
    let world = World::new();
    let node = world.bare_node("plant-a");
    let refused = node.cli(&["run"]).expect("it ran");
    assert_eq!(refused.code, Some(69), "{refused:?}");
    assert!(refused.stderr.contains("db init") && refused.stderr.contains("app.db"), "{refused:?}");
    assert!(!node.database().exists(), "only `db init` creates a file");
}

#[test]
fn a_file_without_our_tables_ends_with_69_and_a_classic_one_with_78() {
    let world = World::new();
    let node = world.bare_node("plant-a");
    let file = rusqlite::Connection::open(node.database()).expect("a file");
    file.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE orders (id INTEGER PRIMARY KEY)").expect("a table");
    drop(file);
    let refused = node.cli(&["run"]).expect("it ran");
    assert_eq!(refused.code, Some(69), "{refused:?}");
    assert!(refused.stderr.contains("db init"), "{refused:?}");

    const CLASSIC: &str =
        "CREATE TABLE outbox_events (event_id TEXT PRIMARY KEY NOT NULL, aggregate_type TEXT NOT NULL,
        aggregate_id TEXT NOT NULL, aggregate_version INTEGER NOT NULL, event_type TEXT NOT NULL,
        schema_version INTEGER NOT NULL, payload_json TEXT NOT NULL, status TEXT NOT NULL DEFAULT 'pending',
        attempt_count INTEGER NOT NULL DEFAULT 0, available_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP,
        created_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP, published_at TEXT, last_error TEXT,
        UNIQUE (aggregate_type, aggregate_id, aggregate_version))";
    application::open(&node.database()).expect("open").execute_batch(CLASSIC).expect("a classic table");
    let refused = node.cli(&["run"]).expect("it ran");
    assert_eq!(refused.code, Some(78), "{refused:?}");
    assert!(refused.stderr.contains("db migrate"), "{refused:?}");
}

#[test]
fn status_answers_while_the_daemon_is_down() {
    let world = World::new();
    let node = world.node("plant-a");
    world.application(&node).commit(&EventGenerator::new("asset", 5).take(7)).expect("committed");
    let status = node.status().expect("status");
    assert_eq!(status["state"], "stopped");
    assert_eq!(status["outbox"]["pending"], 7);
    assert_eq!(status["nats"]["connected"], false);
}

#[test]
fn forty_stops_at_any_moment_lose_and_double_nothing() {
    let seed = rand::random::<u64>();
    println!("seed {seed}");
    let mut dice = StdRng::seed_from_u64(seed);
    let mut world = World::new();
    let mut node = world.node("plant-a");
    node.write_config().expect("written");
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("asset", 40);
    const EACH: usize = 200;
    for round in 0..40 {
        if round % 4 == 1 {
            world.nats.kill().expect("killed");
            world.nats.restart().expect("back");
        }
        node.spawn().expect("started");
        application.commit(&events.take(EACH)).expect("committed");
        // each time at another point of the flow, also before there is one
        let wanted = dice.random_range(0..EACH as i64);
        // The daemon may have published most of this round before the count is read.
        let least = (count(&node, "published") + wanted).min((round + 1) * EACH as i64);
        eventually("some of it published", s(20), || match count(&node, "published") {
            n if n >= least => Ok(()),
            n => Err(n),
        });
        if round % 4 == 3 {
            world.nats.freeze().expect("frozen");
        }
        let begun = Instant::now();
        let end = node.stop(s(25)).expect("it ends");
        // it may not have begun to listen for signals yet
        let is_early = wanted == 0 && end.signal() == Some(Signal::TERM.as_raw());
        assert!(is_early || end.code() == Some(0), "round {round}, seed {seed}: {end}, {}", node.log());
        assert!(begun.elapsed() < s(10), "round {round}, seed {seed}: {:?}", begun.elapsed());
        assert_eq!(leases(&node), 0, "round {round}, seed {seed}: leases are given back");
        if round % 4 == 3 {
            world.nats.thaw().expect("thawed");
        }
    }
    node.start().expect("up");
    await_published(&node, 40 * EACH, s(30));
    const PAID: &str = "SELECT count(*) FROM outbox_events WHERE attempt_count <> 1";
    assert_eq!(application::query_i64(&node.database(), PAID).expect("readable"), 0, "a stop was counted");
    assert_proven(&world);
}

#[test]
fn what_was_published_before_an_orderly_stop_is_never_sent_again() {
    let world = World::new();
    let mut node = world.node("plant-a");
    // a window so short that the server would store a second copy
    node.set("stream.duplicate_window", "100ms");
    node.start().expect("up");
    world.application(&node).commit(&EventGenerator::new("asset", 10).take(100)).expect("committed");
    await_published(&node, 100, s(20));
    let client = world.client();
    let wire = client.subscribe("events.>").expect("listening");
    for _ in 0..5 {
        assert_eq!(node.stop(s(20)).expect("it ends").code(), Some(0));
        node.start().expect("up");
    }
    world.application(&node).commit(&EventGenerator::new("last", 1).take(1)).expect("committed");
    await_published(&node, 101, s(20));
    eventually("the last one heard", s(10), || if wire.count() > 0 { Ok(()) } else { Err("nothing") });
    assert_eq!(wire.count(), 1, "{}", node.log());
    assert_proven(&world);
}

#[test]
fn a_log_that_nobody_takes_stops_nothing() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("log.level", "trace");
    node.write_config().expect("written");
    let full = std::fs::OpenOptions::new().write(true).open("/dev/full").expect("a device");
    // its only reader goes at once
    let (_, pipe) = std::io::pipe().expect("a pipe");
    for (n, log) in [Stdio::from(pipe), full.into()].into_iter().enumerate() {
        let mut command = node.command(&["run"]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let mut daemon = Process::spawn(&mut command, "outboxd run").expect("started");
        world.application(&node).commit(&EventGenerator::new(&format!("log{n}"), 20).take(300)).expect("committed");
        await_published(&node, 300 * (n + 1), s(20));
        daemon.signal(Signal::TERM).expect("it runs on");
        assert_eq!(daemon.wait(s(20)).expect("it ends").code(), Some(0));
    }
    assert_proven(&world);
}

/// As by a program with `PRAGMA locking_mode = EXCLUSIVE`, or in the middle of a repair.
#[test]
fn a_database_that_is_locked_at_the_start_is_waited_for() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("database.busy_timeout", "200ms").write_config().expect("config.toml");
    let other = application::open(&node.database()).expect("a connection");
    other.execute_batch("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT").expect("locked");
    let waits = |node: &Node| {
        eventually("it says that it waits", s(20), || match node.log() {
            log if log.contains("another program, which keeps the database locked") => Ok(()),
            log => Err(log),
        });
    };
    node.spawn().expect("started");
    waits(&node);
    assert_eq!(node.stop(s(10)).expect("it ends").code(), Some(0), "a stop is obeyed meanwhile: {}", node.log());

    node.spawn().expect("started again");
    // a dozen tries
    std::thread::sleep(s(5));
    assert!(node.daemon().expect("started").try_wait().is_none(), "{}", node.log());
    assert!(node.log().lines().count() < 10, "a line, and not one a try: {}", node.log());
    drop(other);
    node.wait_until_ready().expect("up");
    world.application(&node).commit(&EventGenerator::new("a", 3).take(30)).expect("committed");
    await_published(&node, 30, s(20));
    assert_proven(&world);
}

/// First the password is wrong; then the server refuses to make the durable; then it allows it.
#[test]
fn what_the_server_refuses_at_the_start_works_once_it_allows_it() {
    let users = |denied: &str| {
        format!(
            "no_auth_user: all\nauthorization {{ users: [ {{ user: all, password: a }},
               {{ user: hub, password: right, permissions: {{ publish: {{ deny: [{denied}] }} }} }} ] }}"
        )
    };
    let refused = users("\"$JS.API.CONSUMER.CREATE.>\", \"$JS.API.CONSUMER.DURABLE.CREATE.>\"");
    let mut world = World::with(&refused);
    let mut node = world.node("plant-a");
    let password = node.dir().join("password");
    std::fs::write(&password, "wrong").expect("written");
    node.set("nats.user", "hub").set("nats.password_file", "password");
    node.set("inbox.own_events", "apply").add_handler("*", "store", "");
    node.set("http.listen", "127.0.0.1:0").start().expect("up");
    world.application(&node).commit(&EventGenerator::new("a", 3).take(30)).expect("committed");
    let tells = |node: &Node, part: &str, words: &str| {
        eventually(words, s(30), || match node.status() {
            Ok(status) if status[part].to_string().contains(words) => Ok(()),
            Ok(status) => Err(status[part].to_string()),
            Err(e) => Err(e.to_string()),
        });
    };
    tells(&node, "nats", "uthori");
    std::thread::sleep(s(5));
    assert_eq!(count(&node, "pending"), 30);

    std::fs::write(&password, "right").expect("written");
    await_published(&node, 30, s(60));
    tells(&node, "inbox", "the user of [nats] may not publish to $JS.API.CONSUMER.CREATE.EVENTS.outboxd");
    std::thread::sleep(s(5));
    assert_eq!(processed(&node), 0);

    world.nats.reconfigure(&users("")).expect("allowed");
    eventually("all applied", s(60), || if processed(&node) == 30 { Ok(()) } else { Err(processed(&node)) });
    let (_, metrics) = get(&node.http_address().expect("served"), "/metrics");
    let crashes = metrics.lines().filter(|l| l.starts_with("outboxd_actor_restarts_total") && !l.ends_with(" 0"));
    assert_eq!(crashes.count(), 0, "nobody crashed over it: {metrics}");
    assert!(node.log().lines().count() < 40, "a line a state, not a try: {}", node.log());
    assert_proven(&world);
}
