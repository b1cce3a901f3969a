//! Tests against a three-server cluster: leader changes under load, and loss of quorum.

mod replicas;

use std::time::{Duration, Instant};

use outboxd_lab::LabError;
use outboxd_lab::application::{self, Application, EventGenerator, ExpectedEvents};
use outboxd_lab::checker::DeliveryReport;
use outboxd_lab::cluster::{self, SERVERS};
use outboxd_lab::nats_client::Client;
use outboxd_lab::node::Node;
use outboxd_lab::producer::Producer;
use outboxd_lab::server::NatsServer;
use outboxd_lab::workdir::Workdir;
use serde_json::{Value, json};

use super::support::doctor::DoctorReport;
use super::support::{await_log, await_published, await_string, eventually, executable, query_i64, s};

#[test]
fn stream_leader_change_loses_and_reorders_nothing() {
    let dir = Workdir::new("cluster").expect("create temp dir");
    let mut servers = cluster::start(dir.path()).expect("start cluster");
    let urls: Vec<String> = servers.iter().map(NatsServer::url).collect();
    let mut node = Node::new(&executable(), dir.path(), "plant-a", &urls[0]).expect("create node");
    node.set("nats.urls", urls.clone()).set("stream.replicas", SERVERS as i64);
    node.set("relay.lease", "5s").set("relay.ack_wait", "2s").set("relay.max_attempts", 1);
    node.set("relay.min_failing_for", "100ms").set("log.format", "text");
    // A server that becomes the leader again can refuse the IDs of its earlier term until the duplicate window ends
    // (nats-io/nats-server#9074). The window and the backoff that follows must therefore fit in the timeouts below.
    node.set("stream.duplicate_window", "15s").set("relay.backoff.cap", "2s");
    node.write_config().expect("write config");
    node.init(&[]).expect("db init");
    node.start().expect("start daemon");

    let expected = ExpectedEvents::default();
    let id_log = dir.path().join("committed");
    let application = Application::open(&node.database(), &id_log, &expected).expect("open application");
    let producer = Producer::start(application, EventGenerator::new("asset", 40), 5, Duration::from_millis(5));
    let published = || application::count_by_status(&node.database(), "published").unwrap_or(0);
    let await_progress = |what: &str, count: i64| {
        let before = published();
        eventually(what, s(60), || if published() >= before + count { Ok(()) } else { Err(published() - before) });
    };
    await_progress("the first events", 300);
    for round in 0..4 {
        let client = eventually("a client", s(20), || Client::connect(&urls[round % SERVERS]));
        let leader = eventually("a leader", s(30), || {
            let leader = client.stream("EVENTS")?.cached_info().cluster.clone().and_then(|cluster| cluster.leader);
            let is_leader = |server: &NatsServer| leader.as_deref() == Some(server.name());
            servers.iter().position(is_leader).ok_or_else(|| LabError::failed(format!("{leader:?}")))
        });
        if round % 2 == 0 {
            let request = client.jetstream.request("STREAM.LEADER.STEPDOWN.EVENTS", &());
            let response: Value = client.block_on(request).expect("send request");
            assert_eq!(response["success"], true, "{response}");
        } else {
            servers[leader].kill().expect("kill");
        }
        let start = Instant::now();
        await_progress("progress under the new leader", 300);
        println!("300 more after {:?}", start.elapsed());
        if round % 2 == 1 {
            servers[leader].restart().expect("restart server");
        }
    }
    let committed = producer.stop().expect("no write failed");
    await_published(&node, committed, s(60));
    const RETRIED: &str = "SELECT count(*) FROM outbox_events WHERE attempt_count <> 1";
    assert_eq!(query_i64(&node, RETRIED), 0, "an election counted as a failed attempt");
    // The server that restarted last may still be catching up.
    let messages = eventually("the stream", s(60), || Client::connect(&urls[0])?.messages("EVENTS"));
    let report = DeliveryReport::check(&expected, &messages);
    assert!(report.passed(), "{report}");
}

#[test]
fn quorum_loss_is_reported_with_unreachable_servers() {
    let dir = Workdir::new("quorum").expect("create temp dir");
    let mut servers = cluster::start(dir.path()).expect("start cluster");
    let urls: Vec<String> = servers.iter().map(NatsServer::url).collect();
    let mut node = Node::new(&executable(), dir.path(), "plant-a", &urls[0]).expect("create node");
    node.set("nats.urls", urls.clone()).set("stream.replicas", SERVERS as i64).set("log.format", "text");
    node.write_config().expect("write config");
    node.init(&[]).expect("db init");
    node.start().expect("start daemon");
    let mut application =
        Application::open(&node.database(), &dir.path().join("committed"), &ExpectedEvents::default())
            .expect("open application");
    let mut events = EventGenerator::new("asset", 10);
    application.commit(&events.take(50)).expect("commit");
    await_published(&node, 50, s(30));
    servers[..2].iter_mut().for_each(|server| server.kill().expect("kill"));
    application.commit(&events.take(50)).expect("commit");
    // Close the database, because doctor scans the whole executable of every process that has it open.
    drop(application);
    eventually("the reason in the status", s(60), || match node.status() {
        Ok(status) => {
            let nats = status["nats"]["reason"].to_string();
            let activity = status["doing"].to_string();
            let lists_servers = |text: &str| servers[..2].iter().all(|server| text.contains(server.name()));
            let reports_outage = |text: &str| text.contains("leader is missing") && lists_servers(text);
            if reports_outage(&nats) && reports_outage(&activity) { Ok(()) } else { Err(format!("{nats} {activity}")) }
        }
        Err(e) => Err(e.to_string()),
    });
    let doctor = DoctorReport::run(&node);
    doctor.assert_finding("stream", "fail", "leader is missing", "restart nats-server on those hosts");
    assert!(!doctor.problems().iter().any(|finding| finding["check"] == "publishing"), "{:?}", doctor.problems());
    servers[..2].iter_mut().for_each(|server| server.restart().expect("restart server"));
    await_published(&node, 100, s(60));
    await_log(&node, "publishing again after", s(30));
}

#[test]
fn inbox_starts_where_a_prepared_replicated_consumer_starts() {
    let dir = Workdir::new("cluster").expect("create temp dir");
    let servers = cluster::start(dir.path()).expect("start cluster");
    let client = Client::connect(&servers[0].url()).expect("connect");
    let request = |subject: &'static str, body: Value| {
        eventually(subject, s(30), || match client.block_on(client.jetstream.request::<_, _, Value>(subject, &body)) {
            Ok(response) if response["error"].is_null() => Ok(()),
            other => Err(format!("{other:?}")),
        });
    };
    let publish = |id: &str| {
        eventually(id, s(30), || client.publish("events.order", &[("Nats-Msg-Id", id)], b"{}"));
    };
    request("STREAM.CREATE.EVENTS", json!({ "name": "EVENTS", "subjects": ["events.>"], "num_replicas": SERVERS }));
    publish("old");
    let config = json!({
        "durable_name": "outboxd", "ack_policy": "explicit", "filter_subject": "events.>", "deliver_policy": "new",
    });
    request("CONSUMER.CREATE.EVENTS.outboxd", json!({ "stream_name": "EVENTS", "config": config }));
    publish("before the daemon");

    let mut node = Node::new(&executable(), dir.path(), "billing", &servers[0].url()).expect("create node");
    node.set("relay.enabled", false).set("inbox.deliver", "new").add_handler("*", "store", "");
    node.write_config().expect("write config");
    node.init(&[]).expect("db init");
    node.start().expect("start daemon");
    publish("new");
    const STORED: &str = "SELECT coalesce(group_concat(event_id), '') FROM inbox_events";
    await_string(&node, STORED, "before the daemon,new", s(30));
}
