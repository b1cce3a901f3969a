//! A sender that asks for three replicas, and a stream that has one.

use outboxd_lab::cluster::{self, SERVERS};
use outboxd_lab::nats_client::Client;
use outboxd_lab::node::Node;
use outboxd_lab::tenants::FLAT;
use outboxd_lab::workdir::Workdir;

use crate::support::{
    World, assert_contains, assert_no_problems, await_i64, await_published, await_status, await_stored, create_tenants,
    emit_event, eventually, executable, execute, has_problem, s, try_run,
};

const REPAIR: &str = "`nats stream edit EVENTS --replicas=3`";

fn emit(node: &Node, id: &str) {
    emit_event(node, id, "1", "order.changed", "{}");
}

fn await_advice(node: &Node, command: &str) {
    eventually("the repair command", s(60), || {
        let output = try_run(node, command).stdout;
        let unwrapped = Vec::from_iter(output.split_whitespace()).join(" ");
        if unwrapped.contains(REPAIR) { Ok(()) } else { Err(output) }
    });
}

/// Does what `nats stream edit EVENTS --replicas=N` does.
fn edit_replicas(client: &Client, replicas: usize) {
    eventually("the edit", s(60), || client.update_stream("EVENTS", |config| config.num_replicas = replicas));
}

#[test]
fn events_wait_until_the_stream_of_a_consumer_has_its_replicas() {
    let dir = Workdir::new("replicas").expect("create temp dir");
    let mut servers = cluster::start(dir.path()).expect("start cluster");
    let urls = Vec::from_iter(servers.iter().map(|server| server.url()));
    let client = Client::connect(&urls[0]).expect("connect");
    let start = |name: &str, replicas: usize| {
        let mut node = Node::new(&executable(), dir.path(), name, &urls[0]).expect("create node");
        node.set("nats.urls", urls.clone()).set("stream.replicas", replicas as i64);
        node.set("inbox.durable", name).add_handler("*", "store", "");
        node.write_config().expect("write config");
        node.init(&[]).expect("db init");
        node.start().expect("start daemon");
        node
    };
    let _consumer = start("billing", 1);
    eventually("the consumer's stream", s(60), || client.count("EVENTS"));
    let sender = start("shop", SERVERS);
    emit(&sender, "first");
    await_advice(&sender, "status");
    eventually("a foreign event", s(60), || client.publish("events.other", &[("Nats-Msg-Id", "other")], b"{}"));
    await_i64(&sender, "SELECT count(*) FROM inbox_events", 1..=1, s(60));
    assert_eq!(client.count("EVENTS").expect("count"), 1, "only the sender's inbox is running");

    edit_replicas(&client, SERVERS);
    await_published(&sender, 1, s(120));
    await_status(&sender, "no problem", s(60), |status| !has_problem(status, "nats_unavailable"));
    let cluster = eventually("the stream", s(60), || client.stream("EVENTS")).cached_info().cluster.clone();
    let leader = cluster.and_then(|cluster| cluster.leader).expect("a leader");
    let index = servers.iter().position(|server| server.name() == leader).expect("a server");
    servers[index].kill().expect("kill");
    let survivor = Client::connect(&urls[(index + 1) % SERVERS]).expect("connect");
    let messages = eventually("the stream", s(120), || survivor.messages("EVENTS"));
    assert_eq!(messages.last().map(|message| message.header("ce-id")), Some("first"));
}

#[test]
fn scale_down_stops_no_sender() {
    let dir = Workdir::new("replicas").expect("create temp dir");
    let servers = cluster::start(dir.path()).expect("start cluster");
    let mut node = Node::new(&executable(), dir.path(), "shop", &servers[0].url()).expect("create node");
    node.set("stream.replicas", SERVERS as i64).write_config().expect("write config");
    node.init(&[]).expect("db init");
    node.start().expect("start daemon");
    emit(&node, "first");
    await_published(&node, 1, s(60));
    edit_replicas(&Client::connect(&servers[0].url()).expect("connect"), 1);
    emit(&node, "second");
    await_published(&node, 2, s(60));
    node.stop(s(20)).expect("stop daemon");
    node.start().expect("start daemon");
    emit(&node, "third");
    await_published(&node, 3, s(60));
}

#[test]
fn sender_goes_on_only_in_the_stream_that_it_has_published_to() {
    for has_record in [true, false] {
        let world = World::new();
        let mut node = world.node("shop");
        let restart = |node: &mut Node, meanwhile: &dyn Fn()| {
            node.stop(s(20)).expect("stop daemon");
            if !has_record {
                // As in a database of an earlier release.
                execute(&*node, "DELETE FROM outboxd_meta WHERE key = 'checked_stream'");
            }
            meanwhile();
            node.set("stream.replicas", 3).start().expect("start daemon");
        };
        node.start().expect("start daemon");
        emit(&node, "first");
        await_published(&node, 1, s(60));
        restart(&mut node, &|| ());
        emit(&node, "second");
        await_published(&node, 2, s(60));
        assert_no_problems(&node.status().expect("status"));

        restart(&mut node, &|| {
            world.client().delete_stream("EVENTS").expect("delete stream");
            world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
        });
        emit(&node, "third");
        await_advice(&node, "status");
        assert_eq!(world.client().count("EVENTS").expect("count"), 0);

        // A single server cannot take the edit.
        assert_contains(&node.status().expect("status")["nats"]["reason"].to_string(), &["set stream.replicas = 1"]);
        node.set("stream.replicas", 1).write_config().expect("write config");
        node.cli(&["reload"]).expect("run reload").ok().expect("reload");
        await_published(&node, 3, s(60));
    }
}

#[test]
fn only_the_tenant_that_has_not_published_waits() {
    const EMIT: &str = "INSERT INTO outboxd_emit (event_type, aggregate_type, aggregate_id, data)
        VALUES ('order.changed', 'order', '7', '{}')";
    let dir = Workdir::new("replicas").expect("create temp dir");
    let servers = cluster::start(dir.path()).expect("start cluster");
    let client = Client::connect(&servers[0].url()).expect("connect");
    let mut node = Node::new(&executable(), dir.path(), "saas", &servers[0].url()).expect("create node");
    let tenants = create_tenants(&mut node, FLAT, &["old", "new"]);
    node.start().expect("start daemon");
    execute(&tenants.path("old"), EMIT);
    await_stored(&client, 1..=1, s(60));
    node.stop(s(20)).expect("stop daemon");

    node.set("stream.replicas", SERVERS as i64).start().expect("start daemon");
    execute(&tenants.path("new"), EMIT);
    await_advice(&node, "status");
    await_advice(&node, "status --tenant new");
    execute(&tenants.path("old"), EMIT);
    await_stored(&client, 2..=2, s(60));
    let messages = client.messages("EVENTS").expect("read messages");
    assert!(messages.iter().all(|message| message.header("Outboxd-Tenant") == "old"));

    edit_replicas(&client, SERVERS);
    await_stored(&client, 3..=3, s(120));
    await_status(&node, "no problem", s(60), |status| !has_problem(status, "tenants_failed"));
}
