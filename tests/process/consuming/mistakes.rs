//! Tests of an inbox whose handler or application has a bug.

use std::collections::BTreeSet;

use outboxd_lab::node::Node;
use outboxd_lab::receiver::{Receiver, Response};
use serde_json::json;

use crate::support::webhooks::write_file;
use crate::support::{
    World, assert_contains, await_i64, await_log, await_published, await_status, await_string, code_block, emit_event,
    execute, has_problem, page, query_column, query_i64, run, run_expecting, run_json, s, try_run,
};

const PLACE: &str = "INSERT INTO invoices VALUES (:aggregate_id, :data ->> 'total', 'open')";
const CANCEL: &str = "UPDATE invoices SET state = 'void' WHERE id = :aggregate_id";
const STATES: &str = "SELECT coalesce(group_concat(state), '') FROM invoices";
const WAITING: &str = "SELECT count(*) FROM outboxd_inbox_waiting";

fn publish(world: &World, order: usize, version: usize, event_type: &str) {
    let body = format!(
        r#"{{"event_id":"{order}-{version}","event_type":"{event_type}","aggregate_type":"order",
            "aggregate_id":"{order}","aggregate_version":{version},"data":{{"total":5}}}}"#
    );
    world.client().publish(&format!("events.order.{order}"), &[], body.as_bytes()).expect("publish");
}

fn billing(world: &World) -> Node {
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    let node = world.node("billing");
    execute(&node, "CREATE TABLE invoices (id TEXT PRIMARY KEY, total NOT NULL, state)");
    node
}

fn set_handlers(node: &mut Node, placed_type: &str, place: &str) {
    node.set("inbox.handler", Vec::<toml::Value>::new());
    node.add_handler(placed_type, "sql", place).add_handler("order.cancelled", "sql", CANCEL);
    node.write_config().expect("write config");
}

#[test]
fn commands_say_if_later_events_may_have_passed_a_dead_letter() {
    for (on_failed, state) in [(Some("skip"), "open"), (Some("hold"), "void"), (None, "void")] {
        let world = World::new();
        let mut node = billing(&world);
        node.set("inbox.max_deliver", 1);
        if let Some(value) = on_failed {
            node.set("inbox.on_failed", value);
        }
        set_handlers(&mut node, "order.placed", &PLACE.replace("total", "totl"));
        node.start().expect("start daemon");
        publish(&world, 7, 1, "order.placed");
        publish(&world, 7, 2, "order.cancelled");
        await_i64(&node, "SELECT coalesce(max(settled_seq), 0) FROM outboxd_inbox_position", 2..=2, s(20));
        set_handlers(&mut node, "order.placed", PLACE);
        run(&node, "reload");

        let is_overtaken = on_failed == Some("skip");
        assert_eq!(run_json(&node, "inbox list")[0]["may_be_overtaken"], is_overtaken);
        for command in ["inbox list", "inbox retry --all --dry-run", "inbox retry --all"] {
            let output = node.cli(&Vec::from_iter(command.split(' '))).expect("run command");
            assert_eq!(output.code, Some(0), "{output:?}");
            assert_eq!(output.stdout.contains("may have passed it"), is_overtaken, "{output:?}");
            assert_eq!(output.stderr.contains("can bring back an older state"), is_overtaken, "{output:?}");
        }
        await_string(&node, STATES, state, s(20));
        if is_overtaken {
            assert_contains(&node.log(), &["events changed nothing", "order.cancelled", "7-2"]);
        }
    }
}

#[test]
fn waiting_events_outlast_a_mistyped_event_type() {
    let world = World::new();
    let mut node = billing(&world);
    node.set("inbox.max_deliver", 1_000);
    set_handlers(&mut node, "order.placed", &PLACE.replace("total", "totl"));
    node.start().expect("start daemon");
    publish(&world, 7, 1, "order.placed");
    publish(&world, 7, 2, "order.cancelled");
    await_i64(&node, WAITING, 2..=2, s(20));

    set_handlers(&mut node, "orders.placed", PLACE);
    run(&node, "reload");
    await_status(&node, "the reason", s(60), |status| {
        status["troubles"].to_string().contains("restore the handler, or discard the event")
    });
    for (order, event_type) in [(8, "order.placed"), (9, "order.placed"), (10, "order.shipped")] {
        publish(&world, order, 1, event_type);
    }
    await_log(&node, "order.shipped", s(20));
    assert_eq!(node.log().matches("no handler matches events of this type").count(), 2, "{}", node.log());

    set_handlers(&mut node, "order.placed", PLACE);
    run(&node, "reload");
    await_string(&node, STATES, "void", s(20));
}

#[test]
fn migration_makes_events_wait_and_does_not_keep_the_daemon_from_starting() {
    const REASON: &str = "table invoices has 4 columns but 3 values were supplied";
    const DEAD: &str = "SELECT count(*) FROM inbox_events WHERE state = 'dead'";
    let world = World::new();
    let mut node = billing(&world);
    node.set("inbox.max_deliver", 1);
    set_handlers(&mut node, "order.placed", PLACE);
    node.start().expect("start daemon");
    publish(&world, 1, 1, "order.placed");
    await_string(&node, STATES, "open", s(20));
    execute(&node, "ALTER TABLE invoices ADD COLUMN note");
    publish(&world, 2, 1, "order.placed");
    publish(&world, 2, 2, "order.cancelled");
    await_i64(&node, WAITING, 2..=2, s(20));
    assert_contains(&run(&node, "inbox list"), &[REASON]);
    let replay = try_run(&node, "inbox replay --all --dry-run");
    assert!(replay.code != Some(0) && replay.stderr.contains(REASON), "{replay:?}");

    node.stop(s(20)).expect("stop daemon");
    node.start().expect("start daemon");
    emit_event(&node, "own", "1", "report.built", "{}");
    await_published(&node, 1, s(20));
    assert_eq!(query_i64(&node, DEAD), 0);
    set_handlers(&mut node, "order.placed", &PLACE.replace("VALUES", "(id, total, state) VALUES"));
    run(&node, "reload");
    await_string(&node, STATES, "open,void", s(20));

    // A constraint violation is still the event's failure, and a syntax error still ends the daemon.
    publish(&world, 1, 2, "order.placed");
    await_i64(&node, DEAD, 1..=1, s(20));
    node.stop(s(20)).expect("stop daemon");
    set_handlers(&mut node, "order.placed", &PLACE.replace("VALUES", "VALUE"));
    assert_contains(&run_expecting(&node, "run", 78), &["syntax error"]);
}

#[test]
fn unreachable_handler_stops_only_its_inbox_until_it_is_corrected() {
    const INBOXES: &str = r#"
        [[inbox]]
        enabled = true
        durable = "billing"
        handler = [{ event_type = "order.*", apply = "sql", sql = "PLACE" }, { event_type = "OTHER", apply = "store" }]
        [[inbox]]
        enabled = true
        durable = "audit"
        handler = [{ event_type = "*", apply = "store" }]"#;
    let configure = |node: &mut Node, other: &str| {
        let table: toml::Table = INBOXES.replace("PLACE", PLACE).replace("OTHER", other).parse().expect("TOML");
        node.set("inbox", table["inbox"].clone()).write_config().expect("write config");
    };
    for (other, advice) in [("order.*", "merge them into one handler"), ("parcel.>", "use '*'")] {
        let world = World::new();
        let mut node = billing(&world);
        configure(&mut node, other);
        assert_contains(&run_expecting(&node, "config check", 78), &[other, advice]);
        node.start().expect("start daemon");
        publish(&world, 7, 1, "order.placed");
        emit_event(&node, "own", "1", "report.built", "{}");
        await_published(&node, 1, s(20));
        await_i64(&node, "SELECT count(*) FROM inbox_events WHERE durable = 'audit'", 1..=1, s(20));
        let status = await_status(&node, "the refusal", s(20), |status| has_problem(status, "inbox_refused"));
        assert_contains(&status["troubles"].to_string(), &["billing", advice]);
        for command in ["reload", "inbox replay --all --inbox billing"] {
            let output = try_run(&node, command);
            assert!(output.code != Some(0) && output.stderr.contains(advice), "{output:?}");
        }
        assert_eq!(query_i64(&node, "SELECT count(*) FROM outboxd_inbox_position WHERE durable = 'billing'"), 0);

        configure(&mut node, "parcel.*");
        run(&node, "reload");
        await_string(&node, STATES, "open", s(20));
        assert!(!has_problem(&node.status().expect("status"), "inbox_refused"));
    }
}

#[test]
fn aggregate_id_may_have_control_characters() {
    const IDS: [&str; 5] = ["a\tb", "a\r", "a\n", "a\r\nce-id: 1", "\u{1b}[2J"];
    let world = World::new();
    let (posting, application) = posting(&world);
    let mut node = world.node("office");
    node.set("inbox.durable", "office").set("inbox.own_events", "apply");
    node.add_handler("*", "sql", "INSERT INTO seen (id) VALUES (:aggregate_id)").start().expect("start daemon");
    for (number, id) in IDS.into_iter().enumerate() {
        emit_event(&node, &format!("event-{number}"), id, "order.placed", "{}");
    }
    await_i64(&node, WAITING, IDS.len() as i64.., s(20));
    let list = run(&node, "inbox list --state waiting");
    assert!(!list.contains(['\t', '\r', '\u{1b}']), "{list:?}");
    execute(&node, "CREATE TABLE seen (id)");
    await_i64(&node, WAITING, 0..=0, s(20));
    let expected = BTreeSet::from(IDS.map(str::to_owned));
    assert_eq!(BTreeSet::from_iter(query_column(&node, "SELECT id FROM seen")), expected);
    let requests = application.wait_for_accepted(IDS.len(), s(20)).expect("every event");
    let posted = requests.iter().map(|request| request.json()["aggregate_id"].as_str().expect("an id").to_owned());
    assert_eq!(BTreeSet::from_iter(posted), expected);
    assert!(!(node.log() + &posting.log()).contains(['\r', '\u{1b}']));
}

#[test]
fn uninstall_needs_force_for_inbound_events_that_have_not_taken_effect() {
    let world = World::new();
    let mut node = billing(&world);
    node.set("inbox.max_deliver", 1).set("inbox.unmatched", "store");
    set_handlers(&mut node, "order.placed", &PLACE.replace("total", "totl"));
    node.start().expect("start daemon");
    publish(&world, 7, 1, "order.placed");
    publish(&world, 7, 2, "order.cancelled");
    publish(&world, 8, 1, "order.shipped");
    await_i64(&node, "SELECT count(*) FROM inbox_events", 2..=2, s(20));
    node.stop(s(20)).expect("stop daemon");

    let reasons = ["1 inbound event is waiting", "1 dead letter", "1 stored event is not marked", "--force"];
    assert_contains(&run(&node, "db uninstall"), &reasons);
    assert_eq!(run_json(&node, "db uninstall")["unapplied"], json!({ "waiting": 1, "dead": 1, "stored": 1 }));
    let refused = try_run(&node, "db uninstall --yes");
    assert_contains(&refused.stderr, &reasons);
    run(&node, "inbox discard --all --state waiting");
    run(&node, "inbox discard --all");
    assert_ne!(try_run(&node, "db uninstall --yes").code, Some(0));
    execute(&node, "UPDATE inbox_events SET state = 'done'");
    run(&node, "db uninstall --yes");
}

/// Starts an inbox that posts every event to the returned application.
fn posting(world: &World) -> (Node, Receiver) {
    let mut node = billing(world);
    let application = Receiver::start().expect("start the application");
    let secret = write_file(&node, "secret", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw");
    let url = application.url();
    let handler = format!("event_type = '*'\napply = 'http'\nurl = '{url}'\nsecret_file = '{secret}'");
    node.set("inbox.enabled", true).set("inbox.max_deliver", 1_000);
    node.set("inbox.handler", vec![toml::Value::Table(handler.parse().expect("TOML"))]);
    node.start().expect("start daemon");
    (node, application)
}

#[test]
fn mistyped_file_of_an_http_handler_is_reported() {
    let world = World::new();
    let (node, _application) = posting(&world);
    assert!(!try_run(&node, "config check").stderr.contains("cannot read"));
    let config = node.config_text().replace("secret_file", "ca_file = \"authority.pem\"\nsecret_file");
    node.write_config_text(&config).expect("write config");
    for (command, code) in [("config check", 0), ("reload", 0), ("doctor", 3)] {
        assert_contains(&run_expecting(&node, command, code), &["ca_file: cannot read", "authority.pem"]);
    }
}

#[test]
fn application_that_responds_with_500_to_everything_is_down() {
    const ORDERS: usize = 10;
    let world = World::new();
    let (mut node, application) = posting(&world);
    application.always(Response::status(500));
    (0..ORDERS).for_each(|order| publish(&world, order, 1, "order.placed"));
    await_status(&node, "the outage", s(60), |status| {
        status["troubles"].to_string().contains("has not accepted events")
    });
    let blamed = query_i64(&node, "SELECT count(*) FROM outboxd_inbox_waiting WHERE failures > 0");
    assert!(blamed <= 1, "only the first response could be the fault of its event, but {blamed} were blamed");

    application.respond(|request| Response::status(if request.json()["aggregate_id"] == "99" { 500 } else { 204 }));
    application.wait_for_accepted(ORDERS, s(60)).expect("every event");
    await_i64(&node, WAITING, 0..=0, s(20));
    node.set("inbox.max_deliver", 3).write_config().expect("write config");
    run(&node, "reload");
    publish(&world, 99, 1, "order.placed");
    await_status(&node, "a lone dead letter", s(60), |status| status["inbox"]["dead"] == 1);
}

#[test]
fn request_in_flight_outlasts_a_schema_change() {
    const EPOCH: &str = "SELECT value FROM outboxd_meta WHERE key = 'epoch'";
    let world = World::new();
    let (node, application) = posting(&world);
    // The takeover is over long before the first response.
    let mut delays = [s(4)].into_iter();
    application.respond(move |_| Response::ok().after(delays.next().unwrap_or_default()));
    (1..=3).for_each(|version| publish(&world, 7, version, "order.changed"));
    application.wait_for_requests(1, s(20)).expect("the first request");

    let epoch = query_i64(&node, EPOCH);
    execute(&node, "CREATE TABLE report (line)");
    emit_event(&node, "report-1", "1", "report.built", "{}");
    await_i64(&node, EPOCH, epoch + 1.., s(20));
    await_published(&node, 1, s(20));
    await_status(&node, "every event", s(60), |status| status["inbox"]["processed"] == 3);
    let versions = application
        .requests()
        .iter()
        .map(|request| request.json()["aggregate_version"].to_string())
        .collect::<Vec<_>>();
    assert_eq!(versions, ["1", "2", "3"]);
}

#[test]
fn documented_emitting_handler_repeats_no_event_after_a_restore() {
    const ORDERS: usize = 50;
    let manuals = ["docs/consuming.md", "docs/consuming/replay.md"].map(page);
    for (manual, by_hand) in manuals.iter().flat_map(|manual| [(manual, false), (manual, true)]) {
        let world = World::new();
        let mut node = billing(&world);
        execute(&node, code_block(&manuals[1], "sql", "CREATE TABLE emitted_ids"));
        node.add_handler("order.placed", "sql", code_block(manual, "sql", "charge.requested"));
        let mut bank = world.node("bank");
        execute(&bank, "CREATE TABLE charges (id)");
        bank.set("inbox.durable", "bank").add_handler("charge.*", "sql", "INSERT INTO charges VALUES (:aggregate_id)");
        bank.start().expect("start daemon");
        node.start().expect("start daemon");
        publish(&world, 1, 1, "order.placed");
        await_published(&node, 1, s(20));
        let backup = node.dir().join("copy.db").display().to_string();
        if by_hand {
            execute(&node, &format!("VACUUM INTO '{backup}'"));
        } else {
            run(&node, &format!("db backup {backup}"));
        }
        (2..=ORDERS).for_each(|order| publish(&world, order, 1, "order.placed"));
        await_published(&node, ORDERS, s(20));

        node.stop(s(20)).expect("stop daemon");
        if by_hand {
            for suffix in ["-wal", "-shm"] {
                let _ = std::fs::remove_file(format!("{}{suffix}", node.database().display()));
            }
            std::fs::copy(&backup, node.database()).expect("copy the backup");
        } else {
            run(&node, &format!("db restore {backup}"));
        }
        node.start().expect("start daemon");
        await_published(&node, ORDERS, s(60));
        // Without its record, the first order runs again while the outbox still has its charge.
        execute(&node, "DELETE FROM processed_events");
        publish(&world, 1, 1, "order.placed");
        publish(&world, ORDERS + 1, 1, "order.placed");
        await_i64(&bank, &format!("SELECT count(*) FROM charges WHERE id = '{}'", ORDERS + 1), 1.., s(60));
        assert_eq!(query_i64(&bank, "SELECT count(*) FROM charges"), ORDERS as i64 + 1);
        assert_eq!(query_i64(&node, WAITING), 0);
        await_published(&node, ORDERS + 1, s(20));
        run(&node, "verify");
    }
}
