//! Repairs of a service that has run for months: with several senders, expired records, held aggregates and a slow link.

use outboxd_lab::node::Node;

use super::{COMPLETE, RECORD, await_effects, await_position, billing, body, set_handler};
use crate::support::doctor::DoctorReport;
use crate::support::proxy::Proxy;
use crate::support::{
    World, assert_contains, await_i64, await_log, await_published, code_block, execute, page, query_i64, query_string,
    raw, run, run_json, s, try_run,
};

/// Emits an event of an order at a sender.
fn emit(sender: &Node, order: u32, event_type: &str, total: u32) {
    execute(
        sender,
        &format!(
            "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
                VALUES ('order', '{order}', '{event_type}', json_object('total', {total}))"
        ),
    );
}

/// Runs the commands of the manual's repair, and returns the output of its dry run.
fn follow_the_manual(node: &mut Node) -> String {
    let manual = page("docs/consuming/replay.md");
    let mut dry_run = String::new();
    for line in code_block(&manual, "console", "--dry-run").lines().filter_map(|line| line.strip_prefix("$ ")) {
        match line.split_once(' ').expect("a command with arguments") {
            ("systemctl", "stop outboxd") => assert!(node.stop(s(20)).expect("stop daemon").success()),
            ("systemctl", "start outboxd") => node.start().expect("start daemon"),
            ("sqlite3", arguments) => execute(node, arguments.rsplit('\'').nth(1).expect("a statement")),
            ("outboxd", arguments) => {
                let backup = node.dir().join("before-replay.db").display().to_string();
                let output = try_run(node, &arguments.replace('\'', "").replace("before-replay.db", &backup));
                assert_eq!(output.code, Some(0), "{line}: {output:?}");
                if arguments.ends_with("--dry-run") {
                    dry_run = output.stdout + &output.stderr;
                }
            }
            _ => panic!("unknown command: {line}"),
        }
    }
    dry_run
}

#[test]
fn documented_repair_charges_nothing_again_after_both_retentions_have_expired() {
    const TOTALS: &str = "SELECT group_concat(id || '=' || total, ' ' ORDER BY id) FROM order_totals";
    const CHARGES: &str = "SELECT count(*) FROM charges";
    let manual = page("docs/consuming/replay.md");
    let charge = code_block(&manual, "sql", "charge.requested");
    let handler =
        |total: &str| format!("{charge}\nINSERT INTO order_totals VALUES (:source || '/' || :aggregate_id, {total})");
    let world = World::new();
    let senders = ["shop", "kiosk"].map(|name| world.started_node(name));
    let mut node = world.node("billing");
    execute(&node, code_block(&manual, "sql", "CREATE TABLE emitted_ids"));
    execute(&node, "CREATE TABLE order_totals (id, total)");
    node.set("retention.published", "1ms").set("retention.processed", "1ms");
    set_handler(&mut node, "order.*", &handler("0"));
    let mut bank = world.node("bank");
    execute(&bank, "CREATE TABLE charges (id)");
    bank.set("inbox.durable", "bank").set("retention.processed", "1ms");
    bank.add_handler("charge.*", "sql", "INSERT INTO charges VALUES (:aggregate_id)");
    bank.start().expect("start daemon");
    node.start().expect("start daemon");
    emit(&senders[0], 7, "order.placed", 10);
    emit(&senders[1], 7, "order.placed", 20);
    await_i64(&bank, CHARGES, 2..=2, s(60));
    await_i64(&node, "SELECT count(*) FROM outbox_events WHERE status <> 'published'", 0..=0, s(60));
    for (node, table) in [(&node, "outbox_events"), (&node, "processed_events"), (&bank, "processed_events")] {
        run(node, "db prune");
        await_i64(node, &format!("SELECT count(*) FROM {table}"), 0..=0, s(60));
    }

    set_handler(&mut node, "order.*", &handler(":data ->> 'total'"));
    let dry_run = follow_the_manual(&mut node);
    assert_contains(&dry_run, &[r#"1 from "kiosk", 1 from "shop""#, "2 events older than retention.published"]);
    await_log(&node, COMPLETE, s(60));
    assert_eq!(query_string(&node, TOTALS), "kiosk/7=20 shop/7=10");

    let dry_run = run_json(&node, "inbox replay --aggregate order/7 --again --dry-run");
    assert_contains(&dry_run["warnings"].to_string(), &["--source"]);
    let dry_run = run_json(&node, "inbox replay --aggregate order/7 --source shop --from 1h --again --dry-run");
    let from = dry_run["from"].as_str().expect("a time");
    let next = format!("inbox replay --aggregate order/7 --source shop --from {from} --again");
    assert_contains(dry_run["command"].as_str().expect("a command"), &[&format!("outboxd {next}")]);
    execute(&node, "DELETE FROM order_totals WHERE id = 'shop/7'");
    run(&node, &next);
    emit(&senders[1], 8, "order.placed", 5);
    await_i64(&node, "SELECT count(*) FROM order_totals WHERE id = 'kiosk/8'", 1..=1, s(60));
    assert_eq!(query_string(&node, TOTALS), "kiosk/7=20 kiosk/8=5 shop/7=10");
    await_i64(&bank, "SELECT count(*) FROM charges WHERE id = '8'", 1..=1, s(60));
    assert_eq!(query_i64(&bank, CHARGES), 3);
}

#[test]
fn documented_guard_by_time_keeps_only_the_earlier_events_from_emitting() {
    let manual = page("docs/consuming/replay.md");
    let changelog = page("CHANGELOG.md");
    let guard = changelog.lines().find(|line| line.contains("AND julianday(")).expect("the condition");
    let handler =
        code_block(&manual, "sql", "charge.requested").replace("emitted_ids;", &format!("emitted_ids{guard};"));
    let world = World::new();
    let mut node = billing(&world, |_| ());
    execute(&node, code_block(&manual, "sql", "CREATE TABLE emitted_ids"));
    set_handler(&mut node, "order.*", &handler);
    node.start().expect("start daemon");
    for (id, time) in [("a1", "2027-01-03T12:30:00+01:00"), ("b1", "2027-01-03T12:00:00.001Z")] {
        let event = body(id, 0).replace(r#""data""#, &format!(r#""occurred_at":"{time}","data""#));
        world.client().publish("events.order", &[], event.as_bytes()).expect("publish");
    }
    await_i64(&node, "SELECT count(*) FROM emitted_ids", 2..=2, s(60));
    assert_eq!(query_string(&node, "SELECT group_concat(aggregate_id) FROM outbox_events"), "b");
}

#[test]
fn replay_repairs_the_aggregates_that_a_skipped_event_has_left_held() {
    const STEP: &str = "INSERT INTO effects (event_id) SELECT iif(:event_type = 'order.placed'
        OR EXISTS (SELECT 1 FROM effects), :event_type, NULL)";
    let world = World::new();
    let shop = world.started_node("shop");
    let mut node = world.node("billing");
    execute(&node, "CREATE TABLE effects (n INTEGER PRIMARY KEY, event_id TEXT NOT NULL)");
    node.set("inbox.max_deliver", 1);
    node.add_handler("order.paid", "sql", STEP).add_handler("order.shipped", "sql", STEP);
    node.start().expect("start daemon");
    for event_type in ["order.placed", "order.paid", "order.shipped"] {
        emit(&shop, 7, event_type, 1);
    }
    await_position(&node, 3);
    assert_contains(&try_run(&node, "status").stdout, &["1 inbound message is waiting", ", 1 waiting", "1 dead"]);

    node.add_handler("order.placed", "sql", STEP).write_config().expect("write config");
    run(&node, "reload");
    assert_contains(
        &run(&node, "inbox replay --type order.*"),
        &["3 events, including 1 dead letter and 1 waiting event"],
    );
    await_effects(&node, "order.placed order.paid order.shipped");
    assert_eq!(query_i64(&node, "SELECT count(*) FROM outboxd_inbox_waiting"), 0);
}

#[test]
fn commands_read_the_stream_over_a_link_that_takes_longer_than_their_timeout() {
    const EVENTS: usize = 12;
    let world = World::new();
    let mut node = billing(&world, |_| ());
    set_handler(&mut node, "order.*", RECORD);
    // The first message alone takes over 2 s in base64.
    let body = |n: usize| body(&format!("a{n}"), if n == 0 { 450_000 } else { 10_000 }).into_bytes();
    let message = |n| ("events.order.a".to_owned(), b"NATS/1.0\r\n\r\n".to_vec(), body(n));
    raw::publish_all(world.nats.port(), (0..EVENTS).map(message));
    node.start().expect("start daemon");
    emit(&node, 1, "order.placed", 1);
    await_published(&node, 1, s(60));
    await_position(&node, EVENTS as i64 + 1);
    node.stop(s(20)).expect("stop daemon");

    let link = Proxy::start(world.nats.port());
    link.throttle(250_000);
    node.set("nats.urls", vec![link.url()]).write_config().expect("write config");
    assert_eq!(run_json(&node, "inbox replay --all --again --dry-run")["events"], EVENTS);
    DoctorReport::run(&node).assert_finding("inbox", "ok", "0 messages behind", "");
}
