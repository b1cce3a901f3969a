//! Tests of `inbox replay`.

mod months;
mod requests;

use async_nats::jetstream::stream::{Config, RetentionPolicy};
use outboxd_lab::link::{Line, Link};
use outboxd_lab::node::Node;
use outboxd_lab::receiver::{Receiver, Response};

use crate::support::doctor::DoctorReport;
use crate::support::webhooks::write_file;
use crate::support::{
    World, assert_contains, await_eq, await_i64, await_log, await_published, await_status, execute, has_problem,
    query_column, query_i64, raw, run, run_expecting, run_json, s, standby_node, try_run,
};

const RECORD: &str = "INSERT INTO effects (event_id) VALUES (:event_id)";
const COMPLETE: &str = "the replay is complete";

fn body(id: &str, padding: usize) -> String {
    let order = &id[..1];
    let padding = " ".repeat(padding);
    format!(
        r#"{{"event_id":"{id}","event_type":"order.placed","aggregate_type":"order","aggregate_id":"{order}",
            "data":{{}}{padding}}}"#
    )
}

/// Publishes an event for each id, such as `a1`, whose letter is the order.
fn publish(world: &World, ids: &[&str]) {
    let client = world.client();
    for id in ids {
        client.publish(&format!("events.order.{}", &id[..1]), &[], body(id, 0).as_bytes()).expect("publish");
    }
}

fn billing(world: &World, change: impl FnOnce(&mut Config)) -> Node {
    world.client().create_stream("EVENTS", &["events.>"], change).expect("create stream");
    let node = world.node("billing");
    execute(&node, "CREATE TABLE effects (n INTEGER PRIMARY KEY, event_id TEXT NOT NULL)");
    node
}

fn set_handler(node: &mut Node, event_type: &str, sql: &str) {
    node.set("inbox.handler", Vec::<toml::Value>::new()).add_handler(event_type, "sql", sql);
    node.write_config().expect("write config");
}

fn await_effects(node: &Node, expected: &str) {
    let applied = || query_column(node, "SELECT event_id FROM effects ORDER BY n").join(" ");
    await_eq("the effects", expected, s(60), applied);
}

fn await_position(node: &Node, seq: i64) {
    await_i64(node, "SELECT coalesce(min(settled_seq), 0) FROM outboxd_inbox_position", seq..=seq, s(60));
}

/// Returns a stopped inbox that has applied `a1`, `b1` and `a2`, and whose table has been emptied since.
fn emptied(world: &World) -> Node {
    let mut node = billing(world, |_| ());
    set_handler(&mut node, "order.*", RECORD);
    node.start().expect("start daemon");
    publish(world, &["a1", "b1", "a2"]);
    await_effects(&node, "a1 b1 a2");
    node.stop(s(20)).expect("stop daemon");
    execute(&node, "DELETE FROM effects");
    node
}

fn delete_message(world: &World, seq: u64) {
    let client = world.client();
    let stream = client.stream("EVENTS").expect("read stream");
    client.block_on(stream.delete_message(seq)).expect("delete message");
}

#[test]
fn running_daemon_applies_the_events_that_had_no_handler() {
    let world = World::new();
    let mut node = billing(&world, |_| ());
    set_handler(&mut node, "order.palced", RECORD);
    node.start().expect("start daemon");
    publish(&world, &["a1", "b1"]);
    await_position(&node, 2);

    set_handler(&mut node, "order.placed", RECORD);
    assert_contains(&run(&node, "inbox replay --all --dry-run"), &["sql (order.placed)", "would replay 2 events"]);
    assert_contains(&run_expecting(&node, "inbox replay --all", 1), &["other handlers", "reload"]);
    run(&node, "reload");
    publish(&world, &["a2"]);
    await_effects(&node, "a2");
    let report = run_json(&node, "inbox replay --type order.*");
    assert_eq!((&report["events"], &report["overtaken_aggregates"]), (&2.into(), &1.into()), "{report}");
    assert_contains(&report["warnings"].to_string(), &["can bring back an old state"]);
    await_log(&node, COMPLETE, s(20));

    let repeated = run_json(&node, "inbox replay --all");
    assert!(repeated["skipped"]["applied"] == 3 && repeated["replay"].is_null(), "{repeated}");
    publish(&world, &["b2"]);
    await_effects(&node, "a2 a1 b1 b2");
    assert_contains(&run(&node, "audit"), &["inbox replay", "--type 'order.*'"]);
    assert!(!node.log().contains("not pulling"), "{}", node.log());
}

#[test]
fn rebuild_beside_a_busy_stream_runs_each_event_once_and_in_order() {
    const EVENTS: usize = 3_000;
    let world = World::new();
    let mut node = billing(&world, |_| ());
    set_handler(&mut node, "order.*", RECORD);
    node.set("inbox.batch", 16).start().expect("start daemon");
    let ids = Vec::from_iter((0..EVENTS).map(|n| format!("a{n}")));
    let message = |id: &String| ("events.order.a".to_owned(), b"NATS/1.0\r\n\r\n".to_vec(), body(id, 0).into_bytes());
    raw::publish_all(world.nats.port(), ids.iter().map(message));
    await_i64(&node, "SELECT count(*) FROM effects", 1.., s(60));

    let end = run_json(&node, "inbox replay --all --again")["replay"]["end_seq"].as_u64().expect("a sequence") as usize;
    await_i64(&node, "SELECT count(*) FROM effects", end as i64 + 1.., s(60));
    node.kill().expect("kill daemon");
    node.start().expect("start daemon");
    await_effects(&node, &[&ids[..end], &ids[..]].concat().join(" "));
}

#[test]
fn daemon_fetches_only_the_messages_of_a_rare_aggregate() {
    const EVENTS: usize = 1_000;
    const PADDING: usize = 1_000;
    let world = World::new();
    let mut node = billing(&world, |_| ());
    let link = Link::start(world.nats.port(), Line::FAST).expect("start link");
    set_handler(&mut node, "order.*", RECORD);
    node.set("relay.enabled", false).set("nats.urls", vec![link.url()]).start().expect("start daemon");
    let ids = Vec::from_iter((1..=EVENTS).map(|n| format!("{}{n}", if n % 50 == 1 { "a" } else { "b" })));
    let message =
        |id: &String| ("events.order".to_owned(), b"NATS/1.0\r\n\r\n".to_vec(), body(id, PADDING).into_bytes());
    raw::publish_all(world.nats.port(), ids.iter().map(message));
    await_position(&node, EVENTS as i64);
    node.stop(s(20)).expect("stop daemon");
    execute(&node, "DELETE FROM effects");

    run(&node, "inbox replay --aggregate order/a --again");
    delete_message(&world, 51);
    publish(&world, &["a-new"]);
    let before = link.traffic().down;
    node.start().expect("start daemon");
    let selected = Vec::from_iter(ids.iter().map(String::as_str).filter(|id| id.starts_with('a') && *id != "a51"));
    await_effects(&node, &format!("{} a-new", selected.join(" ")));
    let downloaded = link.traffic().down - before;
    assert!(downloaded < (EVENTS * PADDING / 5) as u64, "{downloaded}");
    await_log(&node, "removed messages before the replay reached them", s(60));

    execute(&node, "DELETE FROM effects");
    run(&node, "inbox replay --aggregate order/a --again --from 1h");
    await_log(&node, COMPLETE, s(60));
    publish(&world, &["b-new"]);
    await_effects(&node, &format!("{} a-new b-new", selected.join(" ")));
    assert_eq!(query_i64(&node, "SELECT duplicates + missed FROM outboxd_inbox_position"), 0);
}

#[test]
fn status_shows_a_replay_until_it_is_cancelled() {
    let world = World::new();
    let mut node = emptied(&world);
    run(&node, "inbox replay --all --again");
    assert_contains(&run_expecting(&node, "inbox replay --all", 1), &["already has a replay", "--cancel"]);
    let status = try_run(&node, "status").stdout;
    assert_contains(&status, &["outboxd: --all --again, 0 % (sequence 0 of 3)"]);
    assert_contains(&run_expecting(&node, "db uninstall --yes --force", 1), &["has a replay", "--cancel"]);
    assert_eq!(run_json(&node, "inbox replay --cancel --dry-run")["cancelled"], true);
    assert_eq!([(); 2].map(|()| run_json(&node, "inbox replay --cancel")["cancelled"] == true), [true, false]);
    node.start().expect("start daemon");
    publish(&world, &["b2"]);
    await_effects(&node, "b2");
    node.stop(s(20)).expect("stop daemon");
    run(&node, "db uninstall --yes");
}

#[test]
fn dry_run_warns_if_the_stream_is_about_to_remove_selected_events() {
    const WARNING: &str = "about to remove selected events";
    let world = World::new();
    let node = emptied(&world);
    let warnings = |max_messages: i64| {
        world.client().update_stream("EVENTS", |config| config.max_messages = max_messages).expect("update stream");
        run_json(&node, "inbox replay --all --again --dry-run")["warnings"].to_string()
    };
    assert!(!warnings(100).contains(WARNING));
    assert_contains(&warnings(3), &[WARNING, "--from"]);
}

#[test]
fn replay_ends_although_its_last_messages_were_erased() {
    for (erased, expected) in [(3..=3, "a1 b1"), (1..=3, "")] {
        let world = World::new();
        let mut node = emptied(&world);
        run(&node, "inbox replay --all --again");
        erased.for_each(|seq| delete_message(&world, seq));
        node.start().expect("start daemon");
        await_log(&node, "removed messages before the replay reached them", s(60));
        let shortfall = if expected.is_empty() { "without 3 selected messages" } else { "without 1 selected message" };
        DoctorReport::run(&node).assert_finding("inbox replay", "warn", shortfall, "if they were erased");
        run(&node, "inbox replay --cancel");
        assert!(!has_problem(&node.status().expect("status"), "inbox_replay_stopped"));
        publish(&world, &["b2"]);
        await_effects(&node, format!("{expected} b2").trim());
        assert_eq!(query_i64(&node, "SELECT missed FROM outboxd_inbox_position"), 0);
        let dry_run = try_run(&node, "inbox replay --all --again --dry-run").stderr;
        assert_contains(&dry_run, &[if expected.is_empty() { "before sequence 4" } else { "lacks 1 event" }]);
    }
}

#[test]
fn purge_during_a_replay_is_reported() {
    const EVENTS: u64 = 200;
    const GATED: &str = "INSERT INTO effects (event_id) SELECT :event_id
        WHERE (WITH RECURSIVE spin (n) AS (SELECT 1 FROM gate UNION ALL SELECT n + 1 FROM spin LIMIT 200000)
            SELECT count(*) >= 0 FROM spin)";
    let world = World::new();
    let mut node = billing(&world, |_| ());
    execute(&node, "CREATE TABLE gate (slow)");
    set_handler(&mut node, "order.*", GATED);
    node.set("inbox.batch", 1).start().expect("start daemon");
    let ids = Vec::from_iter((0..EVENTS).map(|n| format!("a{n}")));
    publish(&world, &Vec::from_iter(ids.iter().map(String::as_str)));
    await_position(&node, EVENTS as i64);
    execute(&node, "INSERT INTO gate VALUES (1)");
    run(&node, "inbox replay --all --again");
    await_i64(&node, "SELECT count(*) FROM effects", EVENTS as i64 + 1.., s(60));

    let client = world.client();
    let stream = client.stream("EVENTS").expect("read stream");
    client.block_on(stream.purge().keep(1).into_future()).expect("purge");
    await_log(&node, "removed messages before", s(60));
    DoctorReport::run(&node).assert_finding("inbox replay", "warn", "removed messages before", "an-interrupted-replay");
}

#[test]
fn idle_leader_notices_a_replay_that_a_standby_has_stored() {
    let world = World::new();
    let mut leader = emptied(&world);
    leader.start().expect("start daemon");
    await_status(&leader, "the inbox to pull", s(60), |status| status["inbox"]["connected"] == true);
    let mut standby = standby_node(&world, &leader);
    set_handler(&mut standby, "order.*", RECORD);
    standby.start().expect("start daemon");
    run(&standby, "inbox replay --aggregate order/a --again");
    await_effects(&leader, "a1 a2");
}

#[test]
fn interrupted_replay_is_reported_until_it_is_repeated_or_cancelled() {
    const NO_DELETE: &str = r#"
        no_auth_user: app
        authorization { users = [
            { user: app, password: app, permissions: { publish: { deny: ["$JS.API.CONSUMER.DELETE.>"] } } }
        ] }"#;
    for reason in ["the stream was replaced", "filter_subjects", "may not delete", "no enabled inbox"] {
        let world = World::with_server_config(if reason == "may not delete" { NO_DELETE } else { "" });
        let mut node = emptied(&world);
        run(&node, "inbox replay --all --again");
        match reason {
            "the stream was replaced" => {
                world.client().delete_stream("EVENTS").expect("delete stream");
                world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
                publish(&world, &["a1", "b1", "a2"]);
            }
            "filter_subjects" => {
                let client = world.client();
                let stream = client.stream("EVENTS").expect("read stream");
                client.block_on(stream.delete_consumer("outboxd")).expect("delete consumer");
                node.set("inbox.filter_subjects", vec!["events.order.b"]);
            }
            "no enabled inbox" => _ = node.set("inbox.enabled", false).set("inbox.handler", Vec::<toml::Value>::new()),
            _ => {}
        }
        node.start().expect("start daemon");
        await_status(&node, "the report", s(60), |status| has_problem(status, "inbox_replay_stopped"));
        DoctorReport::run(&node).assert_finding("inbox replay", "warn", reason, "--cancel --inbox outboxd");
        if reason != "no enabled inbox" {
            publish(&world, &["b2"]);
            await_effects(&node, "b2");
        }
        if matches!(reason, "filter_subjects" | "may not delete" | "no enabled inbox") {
            run(&node, "inbox replay --cancel --inbox outboxd");
        } else {
            execute(&node, "DELETE FROM effects");
            run(&node, "inbox replay --all --again");
            await_effects(&node, "a1 b1 a2 b2");
        }
        await_status(&node, "the end of the report", s(60), |status| !has_problem(status, "inbox_replay_stopped"));
    }
}

#[test]
fn replay_continues_under_a_renamed_durable() {
    let world = World::new();
    let mut node = emptied(&world);
    run(&node, "inbox replay --all --again");
    node.set("inbox.name", "outboxd").set("inbox.durable", "renamed").start().expect("start daemon");
    publish(&world, &["b2"]);
    await_effects(&node, "a1 b1 a2 b2");
}

#[test]
fn refusal_changes_nothing_and_its_advice_works() {
    let world = World::new();
    let mut node = emptied(&world);
    delete_message(&world, 1);
    let dry_run = run_expecting(&node, "inbox replay --all --again --dry-run", 1);
    assert_eq!(run_expecting(&node, "inbox replay --all --again", 1), dry_run);
    assert_eq!(query_i64(&node, "SELECT count(*) FROM outboxd_audit WHERE verb = 'inbox replay'"), 0);
    let from = dry_run.split_whitespace().last().expect("a time");
    run(&node, &format!("inbox replay --again --from {from}"));
    node.start().expect("start daemon");
    await_effects(&node, "b1 a2");

    node.stop(s(20)).expect("stop daemon");
    world.client().delete_stream("EVENTS").expect("delete stream");
    for (retention, error) in [(RetentionPolicy::Limits, "was replaced"), (RetentionPolicy::Interest, "drops ack")] {
        let client = world.client();
        client.create_stream("EVENTS", &["events.>"], |config| config.retention = retention).expect("create stream");
        assert_contains(&run_expecting(&node, "inbox replay --all --dry-run", 1), &[error]);
        client.delete_stream("EVENTS").expect("delete stream");
    }
}

#[test]
fn older_dead_letter_does_not_prevent_a_replay_with_from_after_an_old_loss() {
    let world = World::new();
    let mut node = billing(&world, |_| ());
    node.set("inbox.max_deliver", 1);
    set_handler(&mut node, "order.*", "INSERT INTO effects (event_id) VALUES (nullif(:event_id, 'a1'))");
    node.start().expect("start daemon");
    publish(&world, &["z1"]);
    await_effects(&node, "z1");
    node.stop(s(20)).expect("stop daemon");
    world.client().delete_stream("EVENTS").expect("delete stream");
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    node.start().expect("start daemon");
    publish(&world, &["a1", "b1"]);
    await_effects(&node, "z1 b1");

    let now = "SELECT strftime('%Y-%m-%dT%H:%M:%fZ', 'now', '+0.001 seconds')";
    let from = query_column(&node, now).remove(0);
    await_eq("a later millisecond", true, s(5), || query_column(&node, now)[0] > from);
    publish(&world, &["a2", "b2"]);
    await_effects(&node, "z1 b1 b2");
    let replay = format!("inbox replay --from {from} --again --dry-run");
    let report = run_json(&node, &replay);
    assert_eq!((&report["events"], &report["held_aggregates"]), (&2.into(), &1.into()), "{report:#}");

    delete_message(&world, 1);
    assert_contains(&run_expecting(&node, &replay, 1), &["no place in the stream's order"]);
}

#[test]
fn one_of_several_inboxes_gets_the_history_of_added_subjects() {
    let inboxes = |filter: &str| {
        let inbox = |durable: &str, filter: &str| {
            let text = format!(
                "enabled = true\ndurable = '{durable}'\nfilter_subjects = ['{filter}']
                handler = [{{event_type = '*', apply = 'sql', sql = \"{}\"}}]",
                RECORD.replace(":event_id", &format!("'{durable}:' || :event_id"))
            );
            toml::Value::Table(text.parse().expect("TOML"))
        };
        vec![inbox("first", "events.order.c"), inbox("second", filter)]
    };
    let world = World::new();
    let mut node = billing(&world, |_| ());
    node.set("inbox", inboxes("events.order.a")).start().expect("start daemon");
    publish(&world, &["b1", "a1"]);
    await_effects(&node, "second:a1");
    publish(&world, &["c1"]);
    await_effects(&node, "second:a1 first:c1");
    assert_contains(&run_expecting(&node, "inbox replay --all", 2), &["several inboxes", "first, second"]);

    node.set("inbox", inboxes("events.>")).write_config().expect("write config");
    assert_contains(&run_expecting(&node, "inbox replay --all --inbox second", 1), &["filter_subjects", "restart"]);
    node.stop(s(20)).expect("stop daemon");
    run(&node, "inbox replay --all --inbox second");
    node.start().expect("start daemon");
    await_effects(&node, "second:a1 first:c1 second:b1 second:c1");
}

#[test]
fn preview_reads_payloads_from_a_stream_without_direct_gets() {
    const EVENTS: usize = 2_500;
    let world = World::new();
    let mut node = billing(&world, |config| config.allow_direct = false);
    set_handler(&mut node, "other", RECORD);
    // Large messages end a pull request of the temporary consumer early.
    let body = |n: usize| body(&format!("a{n}"), if n < 10 { 400_000 } else { 0 }).into_bytes();
    let message = |n| ("events.order.a".to_owned(), b"NATS/1.0\r\n\r\n".to_vec(), body(n));
    raw::publish_all(world.nats.port(), (0..EVENTS).map(message));
    node.start().expect("start daemon");
    await_position(&node, EVENTS as i64);
    set_handler(&mut node, "order.*", RECORD);
    assert_eq!(run_json(&node, "inbox replay --aggregate order/a --dry-run")["events"], EVENTS);
}

#[test]
fn receiver_recognizes_a_derived_id_that_is_emitted_again() {
    const CHARGES: &str = "SELECT count(*) FROM charges";
    const EMIT: &str = "INSERT INTO outboxd_emit (event_id, aggregate_type, aggregate_id, event_type, data)
        SELECT 'charge:' || :event_id, 'charge', :aggregate_id, 'charge.requested', :data
        WHERE NOT EXISTS (SELECT 1 FROM outbox_events WHERE event_id = 'charge:' || :event_id);";
    let world = World::new();
    let mut node = billing(&world, |_| ());
    set_handler(&mut node, "order.placed", &format!("{EMIT}\n{RECORD}"));
    let mut bank = world.node("bank");
    execute(&bank, "CREATE TABLE charges (id)");
    bank.set("inbox.durable", "bank").add_handler("charge.*", "sql", "INSERT INTO charges VALUES (:aggregate_id)");
    bank.start().expect("start daemon");
    node.start().expect("start daemon");
    publish(&world, &["a1", "b1"]);
    await_i64(&bank, CHARGES, 2..=2, s(60));

    // The outbox still has the charges, has pruned them, and has pruned them while the replayed events have to wait.
    for (round, (is_pruned, must_wait)) in [(false, false), (true, false), (true, true)].into_iter().enumerate() {
        await_published(&node, 2, s(60));
        node.stop(s(20)).expect("stop daemon");
        if is_pruned {
            execute(&node, "DELETE FROM outbox_events");
        }
        execute(&node, if must_wait { "ALTER TABLE effects RENAME TO away" } else { "DELETE FROM effects" });
        assert_eq!(run_json(&node, "inbox replay --type order.* --again")["handlers"][0]["side_effect"], "emits");
        node.start().expect("start daemon");
        await_eq("the completed replays", round + 1, s(60), || node.log().matches(COMPLETE).count());
        if must_wait {
            execute(&node, "DELETE FROM away; ALTER TABLE away RENAME TO effects");
        }
        await_effects(&node, "a1 b1");
        await_published(&node, 2, s(60));
        let repeats = 2 * round as i64;
        await_i64(&bank, "SELECT duplicates FROM outboxd_inbox_position", repeats..=repeats, s(60));
    }
    assert_eq!(query_i64(&bank, CHARGES), 2);
    assert_eq!(query_i64(&node, "SELECT stale FROM outboxd_inbox_position"), 0);
}

#[test]
fn http_handler_posts_each_event_once_more_and_before_new_ones() {
    let world = World::new();
    let mut node = billing(&world, |_| ());
    let application = Receiver::start().expect("start the application");
    let secret = write_file(&node, "secret", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw");
    let handler = format!("event_type = '*'\napply = 'http'\nurl = '{}'\nsecret_file = '{secret}'", application.url());
    node.set("inbox.enabled", true).set("inbox.handler", vec![toml::Value::Table(handler.parse().expect("TOML"))]);
    node.start().expect("start daemon");
    publish(&world, &["a1", "a2", "a1"]);
    await_position(&node, 3);
    await_i64(&node, "SELECT count(*) FROM outboxd_inbox_waiting", 0..=0, s(60));

    application.always(Response::status(503));
    let report = run_json(&node, "inbox replay --all --again");
    assert_eq!((&report["events"], &report["handlers"][0]["side_effect"]), (&2.into(), &"posts".into()));
    publish(&world, &["a3"]);
    await_position(&node, 4);
    assert_contains(
        &run_expecting(&node, "inbox replay --all --again", 1),
        &["waiting for HTTP delivery", "inbox list"],
    );
    application.always(Response::ok());
    await_i64(&node, "SELECT count(*) FROM outboxd_inbox_waiting", 0..=0, s(60));
    let accepted = application.accepted();
    let ids = Vec::from_iter(accepted.iter().map(|request| request.header("webhook-id")));
    assert_eq!(ids, ["a1", "a2", "a1", "a2", "a3"]);
}
