//! The log levels `debug` and `trace`, and the log of a daemon that only consumes.

use outboxd_lab::node::Node;
use outboxd_lab::receiver::{Receiver, Response};

use crate::support::{
    World, assert_contains, assert_no_problems, await_i64, await_log, await_status, emit_event, eventually, execute,
    run, s, try_run,
};

/// Waits for a line that has all of these parts.
fn await_line(node: &Node, parts: &[&str]) {
    eventually(&format!("a line with {parts:?}"), s(20), || {
        let log = node.log();
        if log.lines().any(|line| parts.iter().all(|part| line.contains(part))) { Ok(()) } else { Err(log) }
    });
}

#[test]
fn trace_follows_an_event_without_its_content() {
    const PRIVATE: [&str; 4] = ["customer-7", "marzipan", "events.plain", "/hook"];
    let world = World::new();
    let receiver = Receiver::start().expect("listen");
    receiver.always(Response::status(202));
    let mut node = world.node("shop");
    execute(&node, "CREATE TABLE paid (id)");
    node.set("log.level", "debug").set("inbox.own_events", "apply");
    node.add_webhook("crm", &format!("{}/hook", receiver.url().trim_end_matches('/')));
    node.add_handler("order.placed", "store", "").add_handler("order.paid", "sql", "INSERT INTO paid (id) VALUES (1)");
    node.start().expect("start daemon");
    let emit = |node: &Node, id, event_type| emit_event(node, id, PRIVATE[0], event_type, r#"{"note":"marzipan"}"#);
    emit(&node, "evt-1", "order.placed");
    await_line(&node, &["DEBUG", "a batch of published events", "events=1"]);
    await_line(&node, &["DEBUG", "webhook=\"crm\"", "status=202"]);
    await_line(&node, &["DEBUG", "committed a batch", "applied=1"]);
    assert!(!node.log().contains("evt-1"), "{}", node.log());

    node.set("log.level", "trace").write_config().expect("write config");
    run(&node, "reload");
    execute(&node, "DROP TABLE paid");
    emit(&node, "evt-2", "order.paid");
    await_line(&node, &["evt-2", "order.paid", " seq=2", "stream_seq=2", "result=\"stored\""]);
    await_line(&node, &["evt-2", "order.paid", " seq=2", "status=202"]);
    await_line(&node, &["evt-2", "order.paid", "stream_seq=2", "outcome=\"waiting\""]);
    execute(&node, "CREATE TABLE paid (id)");
    await_line(&node, &["evt-2", "outcome=\"applied\""]);
    world.client().publish(PRIVATE[2], &[("Nats-Msg-Id", "evt-3")], b"{}").expect("publish");
    await_line(&node, &["evt-3", "outcome=\"skipped\""]);
    for line in node.log().lines().filter(|line| line.contains("DEBUG") || line.contains("TRACE")) {
        assert!(!PRIVATE.iter().any(|text| line.contains(text)), "{line}");
    }
}

#[test]
fn daemon_that_only_consumes_reports_nothing_about_publishing() {
    let mut world = World::new();
    world.client().create_stream("ORDERS", &["orders.*"], |_| ()).expect("create stream");
    // The stream to publish to has other subjects, does not exist, or is created.
    for (name, stream, manage) in [("a", "ORDERS", "check"), ("b", "EVENTS", "check"), ("c", "EVENTS", "create")] {
        let mut node = world.node(name);
        node.set("relay.enabled", false).set("stream.name", stream).set("stream.manage", manage);
        node.set("inbox.stream", "ORDERS").set("inbox.durable", name).set("inbox.filter_subjects", vec!["orders.*"]);
        node.add_handler("*", "store", "").start().expect("start daemon");
        world.client().publish("orders.received", &[("Nats-Msg-Id", name)], b"{}").expect("publish");
        await_i64(&node, "SELECT count(*) FROM inbox_events", 1.., s(20));
        assert_no_problems(&await_status(&node, "the connection", s(20), |status| status["nats"]["connected"] == true));
        let text = run(&node, "status") + &node.log();
        assert!(!["waiting for NATS", "stream edit", "publishing"].iter().any(|part| text.contains(part)), "{text}");
        if manage == "create" {
            world.nats.stop().expect("stop server");
            await_log(&node, "nats is not connected", s(20));
            assert_contains(&try_run(&node, "status").stdout, &["not connected since"]);
        }
    }
}
