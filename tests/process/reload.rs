//! SIGHUP: a configuration comes into force whole, or not at all.

use std::process::{Command, Stdio};
use std::time::Instant;

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;
use outboxd_lab::process::Process;
use rustix::process::Signal;

use super::support::proxy::Proxy;
use super::support::{World, assert_proven, await_published, count, eventually, executable, s};

const FIRST: &str = "events.{aggregate_type}.{aggregate_id}.{event}";
const SECOND: &str = "events.v2.{aggregate_id}.{event}";

fn generation(node: &Node) -> i64 {
    node.status().expect("status")["config"]["generation"].as_i64().expect("a number")
}

fn await_reload(node: &Node, wanted: &str) {
    eventually(&format!("the reload {wanted}"), s(15), || match node.status() {
        Ok(status) if status["config"]["last_reload"] == wanted => Ok(()),
        Ok(status) => Err(status["config"].to_string()),
        Err(e) => Err(e.to_string()),
    });
}

/// The subject of the newest message, after one more event has gone out.
fn subject_now(world: &World, node: &Node, prefix: &str, wanted: usize) -> String {
    world.application(node).commit(&EventGenerator::new(prefix, 1).take(1)).expect("committed");
    await_published(node, wanted, s(20));
    world.client().messages("EVENTS").expect("read").pop().expect("a message").subject
}

#[test]
fn a_broken_file_is_rejected_and_the_old_configuration_stays_in_force() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("relay.subject", FIRST);
    node.start().expect("up");
    let good = node.config_text();
    let changed = good.replace(FIRST, SECOND);
    let broken = [
        ("a syntax error at the end", format!("{changed}\n[retention\n")),
        ("an unknown key", format!("{changed}\n[retention]\npublishd = \"7d\"\n")),
        ("an impossible value", format!("{changed}\n[retention]\npublished = -1\n")),
    ];
    for (n, (what, text)) in (1..).zip(&broken) {
        // a rejected one before it must not be taken for this one's
        node.write_config_text(&good).expect("written");
        node.signal(Signal::HUP).expect("sent");
        await_reload(&node, "ok");
        node.write_config_text(text).expect("written");
        node.signal(Signal::HUP).expect("sent");
        await_reload(&node, "rejected");
        assert_eq!(generation(&node), 1, "{what}");
        let subject = subject_now(&world, &node, &format!("broken{n}"), n);
        assert_eq!(subject, format!("events.asset.broken{n}-00000.created"), "{what}");
        let refused = node.cli(&["reload", "--wait"]).expect("it ran");
        assert_eq!(refused.code, Some(78), "{what}: {refused:?}");
    }
    std::fs::remove_file(node.config()).expect("removed");
    node.signal(Signal::HUP).expect("sent");
    // without the file no command knows where to ask
    let told = || if node.log().contains("no such file") { Ok(()) } else { Err("not in the log") };
    eventually("the absent file told", s(15), told);
    node.write_config_text(&good).expect("written");
    await_reload(&node, "rejected");
    assert!(node.daemon().expect("started").try_wait().is_none(), "it still runs");
}

/// It was found where a file is looked for, so its absence alone is no error.
#[test]
fn a_file_that_is_gone_is_not_taken_for_another_configuration() {
    let world = World::new();
    let node = world.node("plant-a");
    let text = node.config_text();
    let typed = |verb: &str| {
        let mut command = Command::new(executable());
        command.current_dir(node.dir()).env("OUTBOXD_DATABASE_PATH", node.database()).arg(verb);
        command
    };
    let mut daemon = Process::spawn(typed("run").stderr(Stdio::null()), "a daemon without --config").expect("started");
    let reload = || typed("reload").output().expect("it ran");
    eventually("a reload", s(20), || if reload().status.success() { Ok(()) } else { Err("refused") });
    std::fs::remove_file(node.config()).expect("removed");
    let refused = reload();
    let why = String::from_utf8_lossy(&refused.stderr);
    assert!(refused.status.code() == Some(78) && why.contains("restart to use the other"), "{refused:?}");
    node.write_config_text(&text).expect("written");
    assert!(reload().status.success());
    daemon.signal(Signal::TERM).expect("sent");
    assert_eq!(daemon.wait(s(20)).expect("it ends").code(), Some(0));
}

#[test]
fn an_accepted_reload_changes_behaviour_without_a_restart() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("relay.subject", FIRST);
    node.start().expect("up");
    assert_eq!(subject_now(&world, &node, "a", 1), "events.asset.a-00000.created");
    node.set("relay.subject", SECOND);
    node.write_config().expect("written");
    let accepted = node.cli(&["reload", "--wait"]).expect("it ran");
    assert_eq!(accepted.code, Some(0), "{accepted:?}");
    assert!(accepted.stdout.contains("relay.subject"), "it says what has changed: {accepted:?}");
    assert_eq!(generation(&node), 2);
    assert_eq!(subject_now(&world, &node, "b", 2), "events.v2.b-00000.created");
    // the same content again changes nothing
    let same = node.cli(&["reload", "--wait"]).expect("it ran");
    assert_eq!((same.code, generation(&node)), (Some(0), 2), "{same:?}");
}

#[test]
fn one_key_that_needs_a_restart_refuses_the_whole_reload() {
    let world = World::new();
    let mut node = world.node("plant-a");
    // named, so that the command finds the daemon whatever the database is called
    node.set("relay.subject", FIRST).set("admin.socket", "outboxd.sock");
    node.start().expect("up");
    node.set("relay.subject", SECOND).set("database.path", "other.db");
    node.write_config().expect("written");
    let refused = node.cli(&["reload", "--wait"]).expect("it ran");
    assert_eq!(refused.code, Some(78), "{refused:?}");
    let said = refused.stdout + &refused.stderr;
    assert!(said.contains("database.path"), "the key is named: {said}");
    assert_eq!(generation(&node), 1);
    assert_eq!(subject_now(&world, &node, "a", 1), "events.asset.a-00000.created", "nothing of it is in force");
}

#[test]
fn a_new_address_that_does_not_answer_changes_nothing_at_all() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("relay.subject", FIRST).set("log.level", "info");
    node.start().expect("up");
    node.set("relay.subject", SECOND).set("log.level", "debug").set("nats.urls", vec!["nats://127.0.0.1:9"]);
    node.write_config().expect("written");
    let refused = node.cli(&["reload", "--wait"]).expect("it ran");
    assert_eq!(refused.code, Some(78), "{refused:?}");
    assert!(refused.stderr.contains("the old one stays") && refused.stderr.contains("refused"), "{refused:?}");
    assert_eq!(generation(&node), 1);
    assert_eq!(subject_now(&world, &node, "a", 1), "events.asset.a-00000.created");
    assert!(!node.log().contains("DEBUG"), "the level of the log is the old one too");
}

#[test]
fn nats_moves_to_another_address_under_load_and_nothing_is_lost_or_repeated() {
    let world = World::new();
    let proxy = Proxy::to(world.nats.port());
    let mut node = world.node("plant-a");
    // an ack that is slow on a busy machine is no lost one
    node.set("relay.ack_wait", "8s").set("relay.lease", "30s").set("nats.urls", vec![proxy.url()]);
    node.start().expect("up");
    let heard = world.client().subscribe("events.>").expect("a subscriber");
    let (mut application, mut events) = (world.application(&node), EventGenerator::new("pump", 40));
    for round in 0..6 {
        for _ in 0..20 {
            application.commit(&events.take(10)).expect("committed");
        }
        let url = if round % 2 == 0 { world.nats.url() } else { proxy.url() };
        node.set("nats.urls", vec![url]);
        node.write_config().expect("written");
        let accepted = node.cli(&["reload", "--wait"]).expect("it ran");
        assert_eq!(accepted.code, Some(0), "{accepted:?}");
    }
    node.set("nats.urls", vec![world.nats.url()]);
    node.write_config().expect("written");
    assert_eq!(node.cli(&["reload", "--wait"]).expect("it ran").code, Some(0));
    // what the old connection has in flight is not to be cut off
    await_published(&node, 1_200, s(60));
    proxy.cut();
    application.commit(&events.take(10)).expect("committed");
    await_published(&node, 1_210, s(60));
    assert_eq!(count(&node, "failed"), 0);
    assert_proven(&world);
    eventually("all of it heard", s(10), || if heard.count() >= 1_210 { Ok(()) } else { Err(heard.count()) });
    assert_eq!(heard.duplicates(), 0, "the old connection finished what it had in flight");
}

#[test]
fn two_hundred_signals_in_two_seconds_under_load_cost_no_event() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.start().expect("up");
    let (mut application, mut events) = (world.application(&node), EventGenerator::new("pump", 40));
    let began = Instant::now();
    for round in 0..200 {
        // a change that reconnects, a change that does not, a file that is half written when it is read
        match round % 4 {
            0 => drop(node.set("nats.ping_interval", format!("{}s", 5 + round % 3))),
            2 => drop(node.set("relay.batch", 64 + round)),
            _ => {}
        }
        node.write_config().expect("written");
        node.signal(Signal::HUP).expect("sent");
        application.commit(&events.take(5)).expect("committed");
        let due = began + std::time::Duration::from_millis(10) * (round as u32 + 1);
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
    }
    await_published(&node, 1_000, s(60));
    assert_proven(&world);
    let last = node.cli(&["reload", "--wait"]).expect("it ran");
    assert_eq!(last.code, Some(0), "{last:?}");
    assert!(generation(&node) > 1, "some of them changed something");
    let status = node.stop(s(30)).expect("it ends");
    assert!(status.success(), "{}", node.log());
}

#[test]
fn a_stop_does_not_wait_for_a_reload_and_no_reload_begins_during_a_drain() {
    let mut world = World::new();
    let proxy = Proxy::to(world.nats.port());
    proxy.swallow();
    let mut node = world.node("plant-a");
    node.set("relay.ack_wait", "8s").set("relay.lease", "30s");
    node.start().expect("up");
    world.application(&node).commit(&EventGenerator::new("a", 1).take(1)).expect("committed");
    await_published(&node, 1, s(20));
    // in flight, without an answer: the drain lasts until the ack does
    world.nats.freeze().expect("frozen");
    world.application(&node).commit(&EventGenerator::new("b", 1).take(1)).expect("committed");
    let leased = || match node.status() {
        Ok(status) if status["relay"]["leased"].as_i64() > Some(0) => Ok(()),
        Ok(status) => Err(status["relay"].to_string()),
        Err(e) => Err(e.to_string()),
    };
    eventually("the event is in flight", s(20), leased);
    // an address that takes connections and never says anything: this reload would take ten seconds
    node.set("nats.urls", vec![proxy.url()]);
    node.write_config().expect("written");
    node.signal(Signal::HUP).expect("sent");
    eventually("the reload has begun", s(10), || if proxy.accepted() > 0 { Ok(()) } else { Err("no connection") });
    node.signal(Signal::TERM).expect("sent");
    await_reload(&node, "rejected");
    assert_eq!(node.state().expect("a state"), "draining");
    let refused = node.cli(&["reload", "--wait"]).expect("it ran");
    assert_eq!(refused.code, Some(78), "{refused:?}");
    assert!(refused.stderr.contains("the daemon is stopping"), "{refused:?}");
    world.nats.thaw().expect("thawed");
    let status = node.daemon().expect("started").wait(s(30)).expect("it ends");
    assert!(status.success(), "{}", node.log());
    assert_proven(&world);
}

/// A node behind `proxy` with events that the server has stored and nobody has heard of.
fn with_unheard_events(world: &World, proxy: &Proxy, change: impl FnOnce(&mut Node)) -> Node {
    let mut node = world.node("plant-a");
    node.set("relay.subject", FIRST).set("nats.urls", vec![proxy.url()]);
    change(&mut node);
    node.start().expect("up");
    world.application(&node).commit(&EventGenerator::new("warm", 2).take(2)).expect("committed");
    await_published(&node, 2, s(20));
    proxy.swallow_answers();
    world.application(&node).commit(&EventGenerator::new("asset", 20).take(100)).expect("committed");
    let client = world.client();
    eventually("stored without an answer", s(20), || match client.count("EVENTS") {
        Ok(n) if n >= 22 => Ok(()),
        Ok(n) => Err(format!("{n} stored")),
        Err(e) => Err(e.to_string()),
    });
    node.set("relay.subject", SECOND).set("nats.urls", vec![world.nats.url()]);
    node
}

/// Each event stands in the stream once and in order, whatever its subject and its format, and none has failed.
fn assert_one_copy_each(world: &World, node: &Node) {
    await_published(node, 102, s(60));
    assert_eq!(count(node, "failed"), 0);
    let proof = world.proof();
    assert!(proof.lost.is_empty() && proof.duplicated.is_empty() && proof.out_of_order.is_empty(), "{proof}");
    let stored = world.client().messages("EVENTS").expect("read");
    let moved = stored.iter().filter(|message| message.subject.starts_with("events.v2.")).count();
    assert!((1..=80).contains(&moved), "{moved} went out by the new rules");
    let verified = node.cli(&["verify"]).expect("it ran");
    assert_eq!(verified.code, Some(0), "{verified:?}");
}

#[test]
fn a_subject_that_changes_while_fates_are_unknown_costs_no_event() {
    let world = World::new();
    let proxy = Proxy::to(world.nats.port());
    let node = with_unheard_events(&world, &proxy, |_| ());
    node.write_config().expect("written");
    let accepted = node.cli(&["reload", "--wait"]).expect("it ran");
    assert_eq!(accepted.code, Some(0), "{accepted:?}");
    assert_one_copy_each(&world, &node);
}

#[test]
fn after_a_kill_events_are_found_under_the_subject_and_in_the_format_of_before() {
    let world = World::new();
    let proxy = Proxy::to(world.nats.port());
    let mut node = with_unheard_events(&world, &proxy, |node| _ = node.set("stream.duplicate_window", "1s"));
    node.kill().expect("killed");
    // the server has forgotten the ids: only a look can tell
    std::thread::sleep(s(3));
    node.set("relay.format", "cloudevents");
    node.start().expect("up again");
    assert_one_copy_each(&world, &node);
}

#[test]
fn each_row_names_the_stream_that_stored_it_when_the_stream_changes_under_load() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("stream.subjects", vec!["events.>"]);
    node.start().expect("up");
    let (mut application, mut events) = (world.application(&node), EventGenerator::new("pump", 60));
    for round in 0..6 {
        application.commit(&events.take(1_500)).expect("committed");
        let (name, prefix) = if round % 2 == 0 { ("LATER", "later") } else { ("EVENTS", "events") };
        node.set("stream.name", name).set("stream.subjects", vec![format!("{prefix}.>")]);
        node.set("relay.subject", format!("{prefix}.{{aggregate_type}}.{{aggregate_id}}.{{event}}"));
        node.write_config().expect("written");
        let accepted = node.cli(&["reload", "--wait"]).expect("it ran");
        assert_eq!(accepted.code, Some(0), "{accepted:?}");
    }
    await_published(&node, 9_000, s(60));
    let (client, database) = (world.client(), node.database());
    for stream in ["EVENTS", "LATER"] {
        let named = format!("SELECT count(*) FROM outbox_events WHERE stream = '{stream}'");
        let named = application::query_i64(&database, &named).expect("readable");
        assert_eq!(named as u64, client.count(stream).expect("counted"), "{stream}");
    }
    let verified = node.cli(&["verify"]).expect("it ran");
    assert_eq!(verified.code, Some(0), "{verified:?}");
}
