//! A stream with three replicas whose leader steps down, is killed and comes back, under load.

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
use serde_json::Value;

use super::support::report::Report;
use super::support::{await_published, eventually, executable, s};

#[test]
fn a_leader_that_steps_down_or_dies_costs_no_event_and_no_order() {
    let dir = Workdir::new("cluster").expect("a folder");
    let mut servers = cluster::start(dir.path()).expect("a cluster");
    let urls: Vec<String> = servers.iter().map(NatsServer::url).collect();
    let mut node = Node::new(&executable(), dir.path(), "plant-a", &urls[0]).expect("a node");
    node.set("nats.urls", urls.clone()).set("stream.replicas", SERVERS as i64);
    node.set("relay.lease", "5s").set("relay.ack_wait", "2s").set("relay.max_attempts", 1);
    node.set("relay.min_failing_for", "100ms").set("log.format", "text");
    node.write_config().expect("written");
    node.init(&[]).expect("db init");
    node.start().expect("up");

    let ledger = ExpectedEvents::default();
    let record = dir.path().join("committed");
    let application = Application::open(&node.database(), &record, &ledger).expect("an application");
    let producer = Producer::start(application, EventGenerator::new("asset", 40), 5, Duration::from_millis(5));
    let published = || application::count_by_status(&node.database(), "published").unwrap_or(0);
    let more = |what: &str, count: i64| {
        let seen = published();
        eventually(what, s(60), || if published() >= seen + count { Ok(()) } else { Err(published() - seen) });
    };
    more("the first events", 300);
    for round in 0..4 {
        let client = eventually("a client", s(20), || Client::connect(&urls[round % SERVERS]));
        let leader = eventually("a leader", s(30), || {
            let leader = client.stream("EVENTS")?.cached_info().cluster.clone().and_then(|cluster| cluster.leader);
            let leads = |server: &NatsServer| leader.as_deref() == Some(server.name());
            servers.iter().position(leads).ok_or_else(|| LabError::failed(format!("{leader:?}")))
        });
        if round % 2 == 0 {
            let asked = client.jetstream.request("STREAM.LEADER.STEPDOWN.EVENTS", &());
            let answer: Value = client.block_on(asked).expect("an answer");
            assert_eq!(answer["success"], true, "{answer}");
        } else {
            servers[leader].kill().expect("killed");
        }
        let begun = Instant::now();
        more("events with another leader", 300);
        println!("300 more after {:?}", begun.elapsed());
        if round % 2 == 1 {
            servers[leader].restart().expect("back");
        }
    }
    let committed = producer.stop().expect("the application was never refused");
    await_published(&node, committed, s(60));
    const PAID: &str = "SELECT count(*) FROM outbox_events WHERE attempt_count <> 1";
    assert_eq!(application::query_i64(&node.database(), PAID).expect("readable"), 0, "an election was counted");
    // the server that came back last may still be catching up
    let messages = eventually("the stream", s(60), || Client::connect(&urls[0])?.messages("EVENTS"));
    let proof = DeliveryReport::check(&ledger, &messages);
    assert!(proof.passed(), "{proof}");
}

#[test]
fn a_cluster_without_a_quorum_is_called_so_and_the_missing_servers_are_named() {
    let dir = Workdir::new("quorum").expect("a folder");
    let mut servers = cluster::start(dir.path()).expect("a cluster");
    let urls: Vec<String> = servers.iter().map(NatsServer::url).collect();
    let mut node = Node::new(&executable(), dir.path(), "plant-a", &urls[0]).expect("a node");
    node.set("nats.urls", urls.clone()).set("stream.replicas", SERVERS as i64).set("log.format", "text");
    node.write_config().expect("written");
    node.init(&[]).expect("db init");
    node.start().expect("up");
    let mut application =
        Application::open(&node.database(), &dir.path().join("committed"), &ExpectedEvents::default())
            .expect("an application");
    let mut events = EventGenerator::new("asset", 10);
    application.commit(&events.take(50)).expect("committed");
    await_published(&node, 50, s(30));
    servers[..2].iter_mut().for_each(|server| server.kill().expect("killed"));
    application.commit(&events.take(50)).expect("committed");
    // doctor reads the whole executable of a program that has the file open
    drop(application);
    eventually("the reason in the status", s(60), || match node.status() {
        Ok(status) => {
            let (nats, doing) = (status["nats"]["reason"].to_string(), status["doing"].to_string());
            let names = |text: &str| servers[..2].iter().all(|server| text.contains(server.name()));
            let named = |text: &str| text.contains("leader is missing") && names(text);
            if named(&nats) && named(&doing) { Ok(()) } else { Err(format!("{nats} {doing}")) }
        }
        Err(e) => Err(e.to_string()),
    });
    let doctor = Report::of(&node);
    doctor.says("stream", "fail", "leader is missing", "start nats-server there again");
    assert!(!doctor.bad().iter().any(|finding| finding["check"] == "publishing"), "{:?}", doctor.bad());
    servers[..2].iter_mut().for_each(|server| server.restart().expect("back"));
    await_published(&node, 100, s(60));
    eventually("its end in the log", s(30), || match node.log() {
        log if log.contains("publishing again after") => Ok(()),
        log => Err(log),
    });
}
