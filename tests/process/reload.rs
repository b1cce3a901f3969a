//! Configuration reload (SIGHUP and `outboxd reload`). A new configuration takes effect entirely or not at all.

use std::process::Stdio;
use std::time::Instant;

use outboxd_lab::application::EventGenerator;
use outboxd_lab::isolation::isolated_command;
use outboxd_lab::node::Node;
use outboxd_lab::process::Process;
use rustix::process::Signal;

use super::support::proxy::Proxy;
use super::support::{
    World, assert_delivered, await_in, await_published, await_status, await_stored, count_by_status, eventually,
    executable, http_get, publish_and_get_subject, query_i64, run, run_expecting, s,
};

const OLD_SUBJECT: &str = "events.{aggregate_type}.{aggregate_id}.{event}";
const NEW_SUBJECT: &str = "events.v2.{aggregate_id}.{event}";

fn generation(node: &Node) -> i64 {
    node.status().expect("status")["config"]["generation"].as_i64().expect("a number")
}

fn await_reload(node: &Node, expected: &str) {
    await_status(node, &format!("the reload {expected}"), s(15), |status| status["config"]["last_reload"] == expected);
}

#[test]
fn invalid_file_is_rejected_and_the_old_config_stays_active() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("relay.subject", OLD_SUBJECT);
    node.start().expect("daemon starts");
    let good = node.config_text();
    let changed = good.replace(OLD_SUBJECT, NEW_SUBJECT);
    let broken = [
        ("a syntax error at the end", format!("{changed}\n[retention\n")),
        ("an unknown key", format!("{changed}\n[retention]\npublishd = \"7d\"\n")),
        ("an impossible value", format!("{changed}\n[retention]\npublished = -1\n")),
    ];
    for (n, (what, text)) in (1..).zip(&broken) {
        // Reset `last_reload`, so that the previous rejection is not mistaken for this one.
        node.write_config_text(&good).expect("written");
        node.signal(Signal::HUP).expect("sent");
        await_reload(&node, "ok");
        node.write_config_text(text).expect("written");
        node.signal(Signal::HUP).expect("sent");
        await_reload(&node, "rejected");
        assert_eq!(generation(&node), 1, "{what}");
        let subject = publish_and_get_subject(&world, &node, &format!("broken{n}"), n);
        assert_eq!(subject, format!("events.asset.broken{n}-00000.created"), "{what}");
        let rejected = node.cli(&["reload"]).expect("command runs");
        assert_eq!(rejected.code, Some(78), "{what}: {rejected:?}");
    }
    std::fs::remove_file(node.config()).expect("removed");
    node.signal(Signal::HUP).expect("sent");
    // Without the file, commands cannot find the control socket, so check the log.
    let logged = || if node.log().contains("no such file") { Ok(()) } else { Err("not in the log") };
    eventually("the missing file in the log", s(15), logged);
    node.write_config_text(&good).expect("written");
    await_reload(&node, "rejected");
    assert!(node.daemon().expect("started").try_wait().is_none(), "the daemon is still running");
}

/// Without `--config` a missing file is not an error in itself, so the reload could fall back to another configuration.
#[test]
fn reload_does_not_switch_to_another_config_file() {
    let world = World::new();
    let node = world.node("plant-a");
    let text = node.config_text();
    let without_config_flag = |subcommand: &str| {
        let mut command = isolated_command(executable());
        command.current_dir(node.dir()).env("OUTBOXD_DATABASE_PATH", node.database()).arg(subcommand);
        command
    };
    let mut daemon =
        Process::spawn(without_config_flag("run").stderr(Stdio::null()), "a daemon without --config").expect("started");
    let reload = || without_config_flag("reload").output().expect("command runs");
    eventually("a reload", s(20), || if reload().status.success() { Ok(()) } else { Err("rejected") });
    std::fs::remove_file(node.config()).expect("removed");
    let rejected = reload();
    let stderr = String::from_utf8_lossy(&rejected.stderr);
    assert!(rejected.status.code() == Some(78) && stderr.contains("restart to switch files"), "{rejected:?}");
    node.write_config_text(&text).expect("written");
    assert!(reload().status.success());
    daemon.signal(Signal::TERM).expect("sent");
    assert_eq!(daemon.wait(s(20)).expect("daemon exits").code(), Some(0));
}

#[test]
fn accepted_reload_takes_effect_without_a_restart() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("relay.subject", OLD_SUBJECT);
    node.start().expect("daemon starts");
    assert_eq!(publish_and_get_subject(&world, &node, "a", 1), "events.asset.a-00000.created");
    node.set("relay.subject", NEW_SUBJECT);
    node.write_config().expect("written");
    let accepted = node.cli(&["reload"]).expect("command runs");
    assert_eq!(accepted.code, Some(0), "{accepted:?}");
    assert!(accepted.stdout.contains("relay.subject"), "the changed key is listed: {accepted:?}");
    assert_eq!(generation(&node), 2);
    assert_eq!(publish_and_get_subject(&world, &node, "b", 2), "events.v2.b-00000.created");
    // Reloading the same content does not create a new generation.
    let same = node.cli(&["reload"]).expect("command runs");
    assert_eq!((same.code, generation(&node)), (Some(0), 2), "{same:?}");
}

#[test]
fn reload_of_a_service_asks_for_a_restart_if_the_socket_has_moved() {
    let world = World::new();
    let mut node = world.started_node("plant-a");
    let pid = node.daemon().expect("started").id().to_string();
    // Without `admin.socket`, the socket is next to the database.
    for key in ["admin.socket", "database.path"] {
        node.set(key, "moved").write_config().expect("written");
        let rejected = node.command(&["reload"]).env("MAINPID", &pid).output().expect("command runs");
        let stderr = String::from_utf8_lossy(&rejected.stderr);
        assert_eq!(rejected.status.code(), Some(78), "{key}: {stderr}");
        assert!(stderr.contains("restart the service") && stderr.contains(key), "{stderr}");
        node.unset("admin");
    }
}

#[test]
fn restart_only_key_rejects_the_whole_reload() {
    let world = World::new();
    let mut node = world.node("plant-a");
    // With an explicit socket path, the command finds the daemon even after `database.path` changes.
    node.set("relay.subject", OLD_SUBJECT).set("admin.socket", "outboxd.sock");
    node.start().expect("daemon starts");
    node.set("relay.subject", NEW_SUBJECT).set("database.path", "other.db");
    node.write_config().expect("written");
    let rejected = node.cli(&["reload"]).expect("command runs");
    assert_eq!(rejected.code, Some(78), "{rejected:?}");
    let text = rejected.stdout + &rejected.stderr;
    assert!(text.contains("database.path"), "the key is named: {text}");
    assert_eq!(generation(&node), 1);
    assert_eq!(
        publish_and_get_subject(&world, &node, "a", 1),
        "events.asset.a-00000.created",
        "no part of the reload took effect"
    );
}

#[test]
fn unreachable_nats_url_rejects_the_whole_reload() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("relay.subject", OLD_SUBJECT).set("log.level", "info");
    node.start().expect("daemon starts");
    node.set("relay.subject", NEW_SUBJECT).set("log.level", "debug").set("nats.urls", vec!["nats://127.0.0.1:9"]);
    node.write_config().expect("written");
    let rejected = node.cli(&["reload"]).expect("command runs");
    assert_eq!(rejected.code, Some(78), "{rejected:?}");
    assert!(
        rejected.stderr.contains("keeping the previous one") && rejected.stderr.contains("refused"),
        "{rejected:?}"
    );
    assert_eq!(generation(&node), 1);
    assert_eq!(publish_and_get_subject(&world, &node, "a", 1), "events.asset.a-00000.created");
    assert!(!node.log().contains("DEBUG"), "the log level is unchanged");
}

#[test]
fn changing_nats_urls_under_load_loses_and_resends_nothing() {
    let world = World::new();
    let proxy = Proxy::start(world.nats.port());
    let mut node = world.node("plant-a");
    // On a busy machine a slow ack must not be mistaken for a lost one.
    node.set("relay.ack_wait", "8s").set("relay.lease", "30s").set("nats.urls", vec![proxy.url()]);
    node.start().expect("daemon starts");
    let subscription = world.client().subscribe("events.>").expect("a subscriber");
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("pump", 40);
    for round in 0..6 {
        for _ in 0..20 {
            application.commit(&events.take(10)).expect("committed");
        }
        let url = if round % 2 == 0 { world.nats.url() } else { proxy.url() };
        node.set("nats.urls", vec![url]);
        node.write_config().expect("written");
        run(&node, "reload");
    }
    node.set("nats.urls", vec![world.nats.url()]);
    node.write_config().expect("written");
    assert_eq!(node.cli(&["reload"]).expect("command runs").code, Some(0));
    // Let the old connection finish its in-flight requests before the proxy is cut.
    await_published(&node, 1_200, s(60));
    proxy.cut();
    application.commit(&events.take(10)).expect("committed");
    await_published(&node, 1_210, s(60));
    assert_eq!(count_by_status(&node, "failed"), 0);
    assert_delivered(&world);
    await_in("all events received", 1_210.., s(10), || subscription.count());
    assert_eq!(subscription.duplicates(), 0, "the old connection finished what it had in flight");
}

#[test]
fn sighup_storm_under_load_loses_no_event() {
    let world = World::new();
    let mut node = world.started_node("plant-a");
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("pump", 40);
    let started = Instant::now();
    for round in 0..200 {
        // Alternate between changes that do and do not reconnect. The daemon may also read a partially written file.
        match round % 4 {
            0 => drop(node.set("nats.ping_interval", format!("{}s", 5 + round % 3))),
            2 => drop(node.set("relay.batch", 64 + round)),
            _ => {}
        }
        node.write_config().expect("written");
        node.signal(Signal::HUP).expect("sent");
        application.commit(&events.take(5)).expect("committed");
        let due = started + std::time::Duration::from_millis(10) * (round as u32 + 1);
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
    }
    await_published(&node, 1_000, s(60));
    assert_delivered(&world);
    run(&node, "reload");
    assert!(generation(&node) > 1, "at least one reload changed the configuration");
    let status = node.stop(s(30)).expect("daemon exits");
    assert!(status.success(), "{}", node.log());
}

#[test]
fn shutdown_cancels_a_reload_and_rejects_new_ones() {
    let mut world = World::new();
    let proxy = Proxy::start(world.nats.port());
    proxy.blackhole();
    let mut node = world.node("plant-a");
    node.set("relay.ack_wait", "8s").set("relay.lease", "30s");
    node.start().expect("daemon starts");
    world.application(&node).commit(&EventGenerator::new("a", 1).take(1)).expect("committed");
    await_published(&node, 1, s(20));
    // An unacknowledged event keeps the daemon draining until the server thaws.
    world.nats.freeze().expect("frozen");
    world.application(&node).commit(&EventGenerator::new("b", 1).take(1)).expect("committed");
    let leased = || match node.status() {
        Ok(status) if status["relay"]["leased"].as_i64() > Some(0) => Ok(()),
        Ok(status) => Err(status["relay"].to_string()),
        Err(e) => Err(e.to_string()),
    };
    eventually("the event is in flight", s(20), leased);
    // The proxy accepts connections but never responds, so this reload would take ten seconds.
    node.set("nats.urls", vec![proxy.url()]);
    node.write_config().expect("written");
    node.signal(Signal::HUP).expect("sent");
    eventually("the reload has started", s(10), || if proxy.accepted() > 0 { Ok(()) } else { Err("no connection") });
    node.signal(Signal::TERM).expect("sent");
    await_reload(&node, "rejected");
    assert_eq!(node.state().expect("a state"), "draining");
    let rejected = node.cli(&["reload"]).expect("command runs");
    assert_eq!(rejected.code, Some(78), "{rejected:?}");
    assert!(rejected.stderr.contains("the daemon is stopping"), "{rejected:?}");
    world.nats.thaw().expect("thawed");
    let status = node.daemon().expect("started").wait(s(30)).expect("daemon exits");
    assert!(status.success(), "{}", node.log());
    assert_delivered(&world);
}

/// Returns a node behind `proxy` with events that the server has stored but whose acks were lost. The node's next
/// configuration has a new subject and bypasses the proxy.
fn node_with_in_doubt_events(world: &World, proxy: &Proxy, configure: impl FnOnce(&mut Node)) -> Node {
    let mut node = world.node("plant-a");
    node.set("relay.subject", OLD_SUBJECT).set("nats.urls", vec![proxy.url()]);
    configure(&mut node);
    node.start().expect("daemon starts");
    world.application(&node).commit(&EventGenerator::new("warm", 2).take(2)).expect("committed");
    await_published(&node, 2, s(20));
    proxy.drop_responses();
    world.application(&node).commit(&EventGenerator::new("asset", 20).take(100)).expect("committed");
    let client = world.client();
    await_stored(&client, 22.., s(20));
    node.set("relay.subject", NEW_SUBJECT).set("nats.urls", vec![world.nats.url()]);
    node
}

/// Asserts that no event has failed and that each is stored once and in order, whatever its subject and format.
fn assert_stored_once(world: &World, node: &Node) {
    await_published(node, 102, s(60));
    assert_eq!(count_by_status(node, "failed"), 0);
    let proof = world.check_delivery();
    assert!(proof.lost.is_empty() && proof.duplicated.is_empty() && proof.out_of_order.is_empty(), "{proof}");
    let stored = world.client().messages("EVENTS").expect("read");
    let moved = stored.iter().filter(|message| message.subject.starts_with("events.v2.")).count();
    assert!((1..=80).contains(&moved), "{moved} events were published with the new subject");
    run(node, "verify");
}

#[test]
fn subject_change_with_in_doubt_events_stores_each_once() {
    let world = World::new();
    let proxy = Proxy::start(world.nats.port());
    let node = node_with_in_doubt_events(&world, &proxy, |_| ());
    node.write_config().expect("written");
    run(&node, "reload");
    assert_stored_once(&world, &node);
}

#[test]
fn in_doubt_events_are_found_under_their_old_subject_and_format_after_a_crash() {
    let world = World::new();
    let proxy = Proxy::start(world.nats.port());
    let mut node = node_with_in_doubt_events(&world, &proxy, |node| _ = node.set("stream.duplicate_window", "1s"));
    node.kill().expect("killed");
    // After the duplicate window, only a lookup in the stream can prevent duplicates.
    world.await_duplicate_window();
    node.set("relay.format", "cloudevents");
    node.start().expect("daemon restarts");
    assert_stored_once(&world, &node);
}

#[test]
fn rows_record_the_right_stream_when_it_changes_under_load() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("stream.subjects", vec!["events.>"]);
    // An event whose ack times out while the stream changes may be stored in both, so no ack may time out.
    node.set("relay.ack_wait", "30s").set("relay.lease", "40s");
    node.start().expect("daemon starts");
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("pump", 60);
    for round in 0..6 {
        application.commit(&events.take(1_500)).expect("committed");
        let (name, prefix) = if round % 2 == 0 { ("LATER", "later") } else { ("EVENTS", "events") };
        node.set("stream.name", name).set("stream.subjects", vec![format!("{prefix}.>")]);
        node.set("relay.subject", format!("{prefix}.{{aggregate_type}}.{{aggregate_id}}.{{event}}"));
        node.write_config().expect("written");
        run(&node, "reload");
    }
    await_published(&node, 9_000, s(60));
    assert!(!node.log().contains("no ack within"), "{}", node.log());
    let client = world.client();
    let database = node.database();
    for stream in ["EVENTS", "LATER"] {
        let recorded = format!("SELECT count(*) FROM outbox_events WHERE stream = '{stream}'");
        let recorded = query_i64(&database, &recorded);
        assert_eq!(recorded as u64, client.count(stream).expect("counted"), "{stream}");
    }
    run(&node, "verify");
}

#[test]
fn occupied_http_address_is_rejected_and_the_old_one_stays() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("http.listen", "127.0.0.1:0").start().expect("daemon starts");
    let old = node.http_address().expect("an HTTP address");
    let other_program = std::net::TcpListener::bind("127.0.0.1:0").expect("listen");
    let occupied = other_program.local_addr().expect("an address").to_string();
    node.set("http.listen", occupied.as_str()).write_config().expect("written");
    let text = run_expecting(&node, "reload", 78);
    assert!(text.contains(&format!("cannot listen on {occupied}")), "{text}");
    assert_eq!(http_get(&old, "/livez").0, 200);

    // The daemon's own port is no obstacle.
    node.set("http.listen", old.replace("127.0.0.1", "")).write_config().expect("written");
    run(&node, "reload");
}
