//! HTTP delivery of inbound events to an application that fails, crashes and restarts.

use std::collections::HashSet;
use std::path::PathBuf;
use std::process::Command;

use outboxd_lab::node::Node;
use outboxd_lab::process::Process;
use outboxd_lab::server::unused_port;
use serde_json::Value;

use super::support::{World, await_eq, await_status, eventually, execute, query_i64, query_string, run, s};

/// A running `application.py`, which can be killed and restarted on the same port.
struct HttpApp {
    dir: PathBuf,
    port: u16,
    process: Option<Process>,
}

impl HttpApp {
    fn start(node: &Node) -> Self {
        let mut app = Self { dir: node.dir().to_path_buf(), port: unused_port().expect("a port"), process: None };
        app.spawn_and_wait();
        app
    }

    /// Starts the application and waits until it listens.
    fn spawn_and_wait(&mut self) {
        self.spawn();
        eventually("the application listens", s(20), || std::net::TcpStream::connect(("127.0.0.1", self.port)));
    }

    /// Restarts the application as a service manager would. Does not wait for the port, because the application may
    /// crash again before the port is seen open.
    fn restart_if_crashed(&mut self) {
        if self.process.as_mut().expect("started").try_wait().is_some() {
            self.spawn();
        }
    }

    fn spawn(&mut self) {
        let program = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/process/application.py");
        let mut command = Command::new("python3");
        let secret = std::fs::read_to_string(self.dir.join("outbox.secret")).expect("a secret");
        command.args([program, &self.port.to_string(), secret.trim()]).arg(&self.dir);
        // Python prints a traceback for every connection that a killed daemon resets.
        let log = self.dir.join("application.log");
        command.stderr(std::fs::File::options().create(true).append(true).open(log).expect("a log"));
        self.process = Some(Process::spawn(&mut command, "the application").expect("started"));
    }

    fn kill(&mut self) {
        self.process.take().expect("still running").kill().expect("killed");
    }

    /// Makes the application respond to every request with 204.
    fn fix(&self) {
        std::fs::write(self.dir.join("fixed"), "").expect("written");
    }

    /// Returns the versions of `aggregate` that the application has received, in order of arrival.
    fn received(&self, aggregate: &str) -> Vec<i64> {
        let log = std::fs::read_to_string(self.dir.join("seen")).unwrap_or_default();
        // The application may be in the middle of writing the last line.
        let complete = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        let lines = complete.map(|line| serde_json::from_str::<Value>(line).expect(line));
        let matching = lines.filter(|line| {
            assert_eq!(
                (&line[3], &line[4]),
                (&Value::from("/outbox"), &Value::from(true)),
                "path and signature: {line}"
            );
            line[1] == aggregate
        });
        matching.map(|line| line[2].as_i64().expect("a version")).collect()
    }

    fn await_version(&self, aggregate: &str, version: i64) {
        eventually(&format!("version {version} of {aggregate}"), s(60), || match self.received(aggregate).last() {
            Some(last) if *last >= version => Ok(()),
            last => Err(format!("{last:?}")),
        });
    }
}

/// Starts the application and a consume-only node that delivers to it.
fn node_and_app(world: &World) -> (Node, HttpApp) {
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
    let mut node = world.bare_node("plant-b");
    node.init(&[]).expect("db init");
    node.set("relay.enabled", false).set("inbox.enabled", true).set("inbox.max_deliver", 2);
    let page = include_str!("../../docs/consuming/http.md");
    let secret = page.lines().find_map(|line| line.strip_prefix("$ (umask")).expect("a command");
    let status = Command::new("sh").args(["-c", &format!("(umask{secret}")]).current_dir(node.dir()).status();
    assert!(status.expect("sh").success());
    let app = HttpApp::start(&node);
    // The INSERT of this handler never terminates.
    const ENDLESS: &str = "event_type = \"order.endless\"\napply = \"sql\"\nsql = \"\"\"INSERT INTO stock
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n\"\"\"";
    let sql = "CREATE TABLE stock (n)";
    execute(&node, sql);
    let handler = format!(
        "event_type = \"*\"\napply = \"http\"\nurl = \"http://127.0.0.1:{}/outbox\"\nsecret_file = \"outbox.secret\"",
        app.port
    );
    let handlers = [ENDLESS, &handler].map(|handler| toml::Value::Table(handler.parse().expect("TOML")));
    node.set("inbox.handler", handlers.to_vec());
    node.start().expect("daemon starts");
    (node, app)
}

fn publish(world: &World, aggregate: &str, versions: std::ops::RangeInclusive<i64>, data: &str) {
    publish_as("order.changed", world, aggregate, versions, data);
}

fn publish_as(event_type: &str, world: &World, aggregate: &str, versions: std::ops::RangeInclusive<i64>, data: &str) {
    let client = world.client();
    for version in versions {
        let body = format!(
            r#"{{"event_id":"{aggregate}-{version}","event_type":"{event_type}","aggregate_type":"order","aggregate_id":"{aggregate}","aggregate_version":{version},"data":{data}}}"#
        );
        client.publish(&format!("events.order.{aggregate}.changed"), &[], body.as_bytes()).expect("published");
    }
}

fn await_inbox(node: &Node, what: &str, predicate: impl Fn(&Value) -> bool) -> Value {
    await_status(node, what, s(60), |status| predicate(&status["inbox"]))["inbox"].take()
}

/// Waits until the inbox has processed `processed` events and has nothing left to deliver.
fn await_idle(node: &Node, processed: i64) {
    await_inbox(node, "an idle inbox", |inbox| {
        let durable = &inbox["durables"][0];
        inbox["processed"] == processed
            && durable["waiting"] == 0
            && durable["to_post"] == 0
            && durable["trouble"] == ""
    });
}

#[test]
fn events_arrive_in_order_across_application_and_daemon_crashes() {
    const EVENTS_PER_ROUND: i64 = 40;
    let world = World::new();
    let (mut node, mut app) = node_and_app(&world);
    let aggregates = ["a", "b", "c"];
    let publish_all = |round: i64, first: i64, last: i64| {
        for aggregate in aggregates {
            publish(
                &world,
                aggregate,
                round * EVENTS_PER_ROUND + first..=round * EVENTS_PER_ROUND + last,
                r#"{"takes":0.01}"#,
            );
        }
    };
    for round in 0..4 {
        publish_all(round, 1, EVENTS_PER_ROUND - 5);
        // The kill must happen while deliveries are in progress.
        app.await_version("a", round * EVENTS_PER_ROUND + 5);
        if round % 2 == 0 {
            app.kill()
        } else {
            node.kill().expect("killed")
        }
        // These have to wait even if all earlier ones were delivered before the kill.
        publish_all(round, EVENTS_PER_ROUND - 4, EVENTS_PER_ROUND);
        if round == 0 {
            await_inbox(&node, "the delivery problem in the status", |inbox| {
                let durable = &inbox["durables"][0];
                durable["trouble"].as_str().is_some_and(|problem| problem.contains("has not accepted events since"))
                    && durable["waiting"].as_i64() > Some(0)
            });
        }
        if round % 2 == 0 { app.spawn_and_wait() } else { node.start().expect("daemon starts") }
    }
    for aggregate in aggregates {
        app.await_version(aggregate, 4 * EVENTS_PER_ROUND);
        // Delivery is at least once. A redelivery has the same id, so the application can deduplicate it.
        let mut received = app.received(aggregate);
        let mut known = HashSet::new();
        received.retain(|version| known.insert(*version));
        assert_eq!(received, (1..=4 * EVENTS_PER_ROUND).collect::<Vec<_>>());
    }
    await_idle(&node, 3 * 4 * EVENTS_PER_ROUND);
    let dead = query_i64(&node, "SELECT count(*) FROM inbox_events");
    assert_eq!(dead, 0, "an application outage creates no dead letters");
}

#[test]
fn rejected_event_is_a_dead_letter_until_retried() {
    let world = World::new();
    let (node, app) = node_and_app(&world);
    publish(&world, "bad", 1..=1, r#"{"answer":500}"#);
    publish(&world, "good", 1..=20, "{}");
    app.await_version("good", 20);
    await_inbox(&node, "a dead letter", |inbox| inbox["dead"] == 1);
    assert_eq!(app.received("bad"), [1, 1], "max_deliver");
    let reason = "SELECT reason FROM inbox_events";
    let reason = query_string(&node, reason);
    assert_eq!(reason, "gave up after 2 failures: the application responded with 500");
    app.fix();
    run(&node, "inbox retry 1");
    eventually("the redelivery", s(20), || if app.received("bad").len() == 3 { Ok(()) } else { Err("not yet") });
    await_idle(&node, 21);
}

#[test]
fn event_that_crashes_the_application_does_not_block_others() {
    let world = World::new();
    let (node, mut app) = node_and_app(&world);
    publish(&world, "bad", 1..=1, r#"{"crashes":true}"#);
    // Events that arrive after the first crash must not be blocked either.
    app.await_version("bad", 1);
    publish(&world, "good", 1..=20, "{}");
    // Each crash costs a Python startup and a backoff, which adds up on a busy machine.
    eventually("a dead letter", s(180), || {
        app.restart_if_crashed();
        match node.status().map(|status| status["inbox"]["dead"].clone()) {
            Ok(dead) if dead == 1 => Ok(()),
            Ok(dead) => {
                let next = app.received("good").last().map_or(1, |last| last + 1);
                publish(&world, "good", next..=next, "{}");
                Err(dead.to_string())
            }
            Err(error) => Err(error.to_string()),
        }
    });
    eventually("the other events are delivered", s(60), || {
        app.restart_if_crashed();
        let received = app.received("good");
        if (1..=20).all(|version| received.contains(&version)) { Ok(()) } else { Err(format!("{received:?}")) }
    });
    let dead = "SELECT group_concat(event_id) FROM inbox_events WHERE state = 'dead'";
    assert_eq!(query_string(&node, dead), "bad-1");
}

#[test]
fn run_of_refused_events_does_not_block_other_events() {
    let world = World::new();
    let (node, app) = node_and_app(&world);
    for status in [404, 503] {
        let data = format!(r#"{{"answer":{status}}}"#);
        (0..100).for_each(|n| publish(&world, &format!("bad{status}-{n}"), 1..=1, &data));
        publish(&world, &format!("good{status}"), 1..=20, "{}");
        app.await_version(&format!("good{status}"), 20);
    }
    await_inbox(&node, "the refusal in the status", |inbox| {
        inbox["durables"][0]["trouble"].as_str().is_some_and(|problem| problem.contains("responded with"))
    });
    let counted = "SELECT (SELECT count(*) FROM inbox_events WHERE reason LIKE '%503')
        + (SELECT count(*) FROM outboxd_inbox_waiting WHERE reason LIKE '%503')";
    assert_eq!(query_i64(&node, counted), 0);
}

#[test]
fn connection_that_the_application_has_given_up_is_no_failure() {
    let world = World::new();
    let (node, app) = node_and_app(&world);
    publish(&world, "a", 1..=30, r#"{"last_on_connection":true}"#);
    await_idle(&node, 30);
    assert_eq!(app.received("a"), (1..=30).collect::<Vec<_>>());
    assert!(!node.log().contains("closed without a response"), "{}", node.log());
}

#[test]
fn endless_sql_handler_and_its_retry_affect_no_other_event() {
    let world = World::new();
    let (mut node, app) = node_and_app(&world);
    node.set("inbox.on_failed", "skip").write_config().expect("config.toml");
    run(&node, "reload");
    publish_as("order.endless", &world, "endless", 1..=1, "{}");
    let mut last_version = 0;
    eventually("a dead letter", s(60), || {
        last_version += 1;
        publish(&world, "good", last_version..=last_version, "{}");
        match node.status().map(|status| status["inbox"]["dead"].clone()) {
            Ok(dead) if dead == 1 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    app.await_version("good", last_version);
    assert_eq!(app.received("good"), (1..=last_version).collect::<Vec<_>>(), "each event is delivered once");
    publish(&world, "bad", 1..=2, r#"{"answer":500}"#);
    await_inbox(&node, "three dead letters", |inbox| inbox["dead"] == 3);
    app.fix();
    let output = node.cli(&["inbox", "retry", "--all", "--json"]).expect("command runs");
    assert!(output.code == Some(3) && output.stdout.contains("was stopped after"), "{output:?}");
    await_eq("the other dead letters redelivered", 6, s(20), || app.received("bad").len());
}

#[test]
fn reload_and_shutdown_wait_for_a_delivery_in_flight() {
    let world = World::new();
    let (mut node, app) = node_and_app(&world);
    publish(&world, "slow", 1..=1, r#"{"takes":2}"#);
    app.await_version("slow", 1);
    node.set("inbox.batch", 99).write_config().expect("config.toml");
    run(&node, "reload");
    assert!(node.stop(s(20)).expect("stopped").success());
    node.start().expect("daemon starts");
    publish(&world, "slow", 2..=2, "{}");
    app.await_version("slow", 2);
    await_idle(&node, 2);
    assert_eq!(app.received("slow"), [1, 2], "the response was recorded before the daemon exited");
}
