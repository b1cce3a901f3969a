//! Inbound events that are posted to an application, which comes and goes.

use std::collections::HashSet;
use std::path::PathBuf;
use std::process::Command;

use outboxd_lab::application;
use outboxd_lab::node::Node;
use outboxd_lab::process::Process;
use outboxd_lab::server::unused_port;
use serde_json::Value;

use super::support::{World, eventually, s};

/// `application.py`, which can be killed and started again under its address.
struct Shop {
    folder: PathBuf,
    port: u16,
    process: Option<Process>,
}

impl Shop {
    fn start(node: &Node) -> Self {
        let mut shop = Self { folder: node.dir().to_path_buf(), port: unused_port().expect("a port"), process: None };
        shop.open();
        shop
    }

    /// Starts the application and waits until it listens.
    fn open(&mut self) {
        self.spawn();
        eventually("the application listens", s(20), || std::net::TcpStream::connect(("127.0.0.1", self.port)));
    }

    /// Acts as a service manager. It does not wait for the port, because the next crash may come before anyone sees it open.
    fn restart_if_crashed(&mut self) {
        if self.process.as_mut().expect("started").try_wait().is_some() {
            self.spawn();
        }
    }

    fn spawn(&mut self) {
        let program = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/process/application.py");
        let mut command = Command::new("python3");
        let secret = std::fs::read_to_string(self.folder.join("outbox.secret")).expect("a secret");
        command.args([program, &self.port.to_string(), secret.trim()]).arg(&self.folder);
        // Python prints a traceback for every connection that a killed daemon resets.
        let log = self.folder.join("application.log");
        command.stderr(std::fs::File::options().create(true).append(true).open(log).expect("a log"));
        self.process = Some(Process::spawn(&mut command, "the application").expect("started"));
    }

    fn kill(&mut self) {
        self.process.take().expect("it runs").kill().expect("killed");
    }

    /// From now on it answers 204 to all.
    fn fix(&self) {
        std::fs::write(self.folder.join("fixed"), "").expect("written");
    }

    /// Versions of an aggregate in the order in which they came.
    fn seen(&self, aggregate: &str) -> Vec<i64> {
        let log = std::fs::read_to_string(self.folder.join("seen")).unwrap_or_default();
        // The application may be in the middle of writing the last line.
        let complete = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        let lines = complete.map(|line| serde_json::from_str::<Value>(line).expect(line));
        let of_it = lines.filter(|line| {
            assert_eq!(
                (&line[3], &line[4]),
                (&Value::from("/outbox"), &Value::from(true)),
                "path and signature: {line}"
            );
            line[1] == aggregate
        });
        of_it.map(|line| line[2].as_i64().expect("a version")).collect()
    }

    fn await_last(&self, aggregate: &str, version: i64) {
        eventually(&format!("version {version} of {aggregate}"), s(60), || match self.seen(aggregate).last() {
            Some(last) if *last >= version => Ok(()),
            last => Err(format!("{last:?}")),
        });
    }
}

/// A node that only consumes, and posts to the shop.
fn node_and_shop(world: &World) -> (Node, Shop) {
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
    let mut node = world.bare_node("plant-b");
    node.init(&[]).expect("db init");
    node.set("relay.enabled", false).set("inbox.enabled", true).set("inbox.max_deliver", 2);
    let page = include_str!("../../docs/consuming.md");
    let secret = page.lines().find_map(|line| line.strip_prefix("$ (umask")).expect("a command");
    let made = Command::new("sh").args(["-c", &format!("(umask{secret}")]).current_dir(node.dir()).status();
    assert!(made.expect("sh").success());
    let shop = Shop::start(&node);
    // its INSERT never ends
    const ENDLESS: &str = "event_type = \"order.endless\"\napply = \"sql\"\nsql = \"\"\"INSERT INTO stock
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n\"\"\"";
    let sql = "CREATE TABLE stock (n)";
    application::open(&node.database()).expect("open").execute_batch(sql).expect("a table");
    let handler = format!(
        "event_type = \"*\"\napply = \"http\"\nurl = \"http://127.0.0.1:{}/outbox\"\nsecret_file = \"outbox.secret\"",
        shop.port
    );
    let handlers = [ENDLESS, &handler].map(|handler| toml::Value::Table(handler.parse().expect("TOML")));
    node.set("inbox.handler", handlers.to_vec());
    node.start().expect("up");
    (node, shop)
}

fn publish(world: &World, aggregate: &str, versions: std::ops::RangeInclusive<i64>, data: &str) {
    publish_as("order.changed", world, aggregate, versions, data);
}

fn publish_as(kind: &str, world: &World, aggregate: &str, versions: std::ops::RangeInclusive<i64>, data: &str) {
    let client = world.client();
    for version in versions {
        let body = format!(
            r#"{{"event_id":"{aggregate}-{version}","event_type":"{kind}","aggregate_type":"order","aggregate_id":"{aggregate}","aggregate_version":{version},"data":{data}}}"#
        );
        client.publish(&format!("events.order.{aggregate}.changed"), &[], body.as_bytes()).expect("published");
    }
}

fn await_inbox(node: &Node, what: &str, mut is_so: impl FnMut(&Value) -> bool) -> Value {
    eventually(what, s(60), || match node.status().map(|status| status["inbox"].clone()) {
        Ok(inbox) if is_so(&inbox) => Ok(inbox),
        Ok(inbox) => Err(inbox.to_string()),
        Err(error) => Err(error.to_string()),
    })
}

fn await_rest(node: &Node, processed: i64) {
    await_inbox(node, "rest", |inbox| {
        let of = &inbox["durables"][0];
        inbox["processed"] == processed && of["waiting"] == 0 && of["to_post"] == 0 && of["trouble"] == ""
    });
}

#[test]
fn each_event_reaches_the_application_in_order_whoever_is_killed() {
    const EACH: i64 = 40;
    let world = World::new();
    let (mut node, mut shop) = node_and_shop(&world);
    let aggregates = ["a", "b", "c"];
    let publish_all = |round: i64, first: i64, last: i64| {
        for aggregate in aggregates {
            publish(&world, aggregate, round * EACH + first..=round * EACH + last, r#"{"takes":0.01}"#);
        }
    };
    for round in 0..4 {
        publish_all(round, 1, EACH - 5);
        // in the middle of the work
        shop.await_last("a", round * EACH + 5);
        if round % 2 == 0 {
            shop.kill()
        } else {
            node.kill().expect("killed")
        }
        // These have to wait even if all earlier ones were delivered before the kill.
        publish_all(round, EACH - 4, EACH);
        if round == 0 {
            await_inbox(&node, "the status says it", |inbox| {
                let durable = &inbox["durables"][0];
                durable["trouble"].as_str().is_some_and(|why| why.contains("has taken nothing since"))
                    && durable["waiting"].as_i64() > Some(0)
            });
        }
        if round % 2 == 0 { shop.open() } else { node.start().expect("up") }
    }
    for aggregate in aggregates {
        shop.await_last(aggregate, 4 * EACH);
        // what comes again has the same id: the application applies the first one
        let (mut seen, mut known) = (shop.seen(aggregate), HashSet::new());
        seen.retain(|version| known.insert(*version));
        assert_eq!(seen, (1..=4 * EACH).collect::<Vec<_>>());
    }
    await_rest(&node, 3 * 4 * EACH);
    let dead = application::query_i64(&node.database(), "SELECT count(*) FROM inbox_events").expect("readable");
    assert_eq!(dead, 0, "no event pays for the application");
}

#[test]
fn an_event_that_the_application_cannot_apply_is_a_dead_letter_until_it_is_fixed() {
    let world = World::new();
    let (node, shop) = node_and_shop(&world);
    publish(&world, "bad", 1..=1, r#"{"answer":500}"#);
    publish(&world, "good", 1..=20, "{}");
    shop.await_last("good", 20);
    await_inbox(&node, "a dead letter", |inbox| inbox["dead"] == 1);
    assert_eq!(shop.seen("bad"), [1, 1], "max_deliver");
    let reason = "SELECT reason FROM inbox_events";
    let reason = application::query_string(&node.database(), reason).expect("readable");
    assert_eq!(reason, "gave up after 2 failures: it answered 500");
    shop.fix();
    node.cli(&["inbox", "retry", "1"]).expect("it ran").ok().expect("done");
    eventually("it comes again", s(20), || if shop.seen("bad").len() == 3 { Ok(()) } else { Err("not yet") });
    await_rest(&node, 21);
}

#[test]
fn an_event_that_ends_the_application_does_not_keep_the_others() {
    let world = World::new();
    let (node, mut shop) = node_and_shop(&world);
    publish(&world, "bad", 1..=1, r#"{"crashes":true}"#);
    // what comes later is not kept either
    shop.await_last("bad", 1);
    publish(&world, "good", 1..=20, "{}");
    // Every crash costs a start of Python and a backoff, which adds up on a busy machine.
    eventually("a dead letter", s(180), || {
        shop.restart_if_crashed();
        match node.status().map(|status| status["inbox"]["dead"].clone()) {
            Ok(dead) if dead == 1 => Ok(()),
            Ok(dead) => {
                let next = shop.seen("good").last().map_or(1, |last| last + 1);
                publish(&world, "good", next..=next, "{}");
                Err(dead.to_string())
            }
            Err(error) => Err(error.to_string()),
        }
    });
    eventually("the other events are delivered", s(60), || {
        shop.restart_if_crashed();
        let seen = shop.seen("good");
        if (1..=20).all(|version| seen.contains(&version)) { Ok(()) } else { Err(format!("{seen:?}")) }
    });
    let dead = "SELECT group_concat(event_id) FROM inbox_events WHERE state = 'dead'";
    assert_eq!(application::query_string(&node.database(), dead).expect("readable"), "bad-1");
}

#[test]
fn many_events_that_find_no_path_do_not_keep_the_others() {
    let world = World::new();
    let (_node, shop) = node_and_shop(&world);
    let bad: Vec<String> = (0..9).map(|n| format!("bad{n}")).collect();
    bad.iter().for_each(|aggregate| publish(&world, aggregate, 1..=1, r#"{"answer":404}"#));
    bad.iter().for_each(|aggregate| shop.await_last(aggregate, 1));
    publish(&world, "good", 1..=1, "{}");
    shop.await_last("good", 1);
}

#[test]
fn an_event_whose_statement_never_ends_pays_alone_and_a_retry_of_it_harms_no_other() {
    let world = World::new();
    let (node, shop) = node_and_shop(&world);
    publish_as("order.endless", &world, "endless", 1..=1, "{}");
    let mut posted = 0;
    eventually("a dead letter", s(60), || {
        posted += 1;
        publish(&world, "good", posted..=posted, "{}");
        match node.status().map(|status| status["inbox"]["dead"].clone()) {
            Ok(dead) if dead == 1 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    shop.await_last("good", posted);
    assert_eq!(shop.seen("good"), (1..=posted).collect::<Vec<_>>(), "each once");
    publish(&world, "bad", 1..=2, r#"{"answer":500}"#);
    await_inbox(&node, "three dead letters", |inbox| inbox["dead"] == 3);
    shop.fix();
    let answer = node.cli(&["inbox", "retry", "--all", "--json"]).expect("it ran");
    assert!(answer.code == Some(3) && answer.stdout.contains("was stopped after"), "{answer:?}");
    eventually("the others come again", s(20), || match shop.seen("bad").len() {
        6 => Ok(()),
        other => Err(other),
    });
}

#[test]
fn a_reload_and_a_stop_leave_a_post_its_time() {
    let world = World::new();
    let (mut node, shop) = node_and_shop(&world);
    publish(&world, "slow", 1..=1, r#"{"takes":2}"#);
    shop.await_last("slow", 1);
    node.set("inbox.batch", 99).write_config().expect("config.toml");
    node.cli(&["reload", "--wait"]).expect("it ran").ok().expect("accepted");
    assert!(node.stop(s(20)).expect("stopped").success());
    node.start().expect("up");
    publish(&world, "slow", 2..=2, "{}");
    shop.await_last("slow", 2);
    await_rest(&node, 2);
    assert_eq!(shop.seen("slow"), [1, 2], "its answer was written before the end");
}
