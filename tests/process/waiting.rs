//! Tests of how waiting and skipped inbound events are shown, and of the commands that retry and discard them.

use outboxd_lab::node::Node;
use serde_json::{Value, json};

use crate::support::doctor::DoctorReport;
use crate::support::{World, assert_contains, await_status, execute, problems, query_string, s, try_run, try_run_json};

const BEHIND: &str = "an earlier event of its aggregate is waiting";
const LOG: &str = "CREATE TABLE log (event TEXT)";
const LOGGED: &str = "SELECT coalesce(group_concat(event, ' ' ORDER BY rowid), '') FROM log";

/// Creates a node that only consumes, and whose failing events never become dead letters.
fn hub(world: &World, handlers: &[(&str, &str)]) -> Node {
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    let mut node = world.node("hub");
    node.set("relay.enabled", false).set("inbox.max_deliver", 1_000).set("http.listen", "127.0.0.1:0");
    for (event_type, sql) in handlers {
        node.add_handler(event_type, "sql", sql);
    }
    node
}

/// Publishes envelopes without headers. An event is its type and its id, whose first letter names its aggregate.
fn publish(world: &World, events: &[(&str, &str)]) {
    let client = world.client();
    for (event_type, id) in events {
        let event =
            json!({"event_id": id, "event_type": event_type, "aggregate_type": "thing", "aggregate_id": id[..1]});
        client.publish("events.thing", &[], event.to_string().as_bytes()).expect("publish");
    }
}

/// Starts a hub whose table `log` is missing, and waits until the events wait.
fn stalled(world: &World, ids: &[&str]) -> Node {
    let mut node = hub(world, &[("thing.*", "INSERT INTO log VALUES (:event_id)")]);
    node.start().expect("start");
    publish(world, &Vec::from_iter(ids.iter().map(|id| ("thing.made", *id))));
    await_waiting(&node, ids.len());
    node
}

fn await_waiting(node: &Node, events: usize) -> Value {
    await_status(node, "waiting events", s(60), |status| status["inbox"]["waiting"] == events)
}

fn stop(node: &mut Node) {
    assert!(node.stop(s(30)).expect("stop").success());
}

/// Returns the values of some fields in each row of an array, as text.
fn columns(rows: &Value, fields: &[&str]) -> Vec<String> {
    let cell = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let line = |row: &Value| Vec::from_iter(fields.iter().map(|field| cell(&row[field]))).join(" ");
    rows.as_array().unwrap_or_else(|| panic!("{rows}")).iter().map(line).collect()
}

#[test]
fn stall_on_circular_foreign_keys_is_shown_with_and_without_a_daemon() {
    let world = World::new();
    let handlers = [("store.*", "REPLACE INTO store VALUES (1, 1)"), ("staff.*", "REPLACE INTO staff VALUES (1, 1)")];
    let mut node = hub(&world, &handlers);
    execute(
        &node,
        "CREATE TABLE store (id INTEGER PRIMARY KEY, manager REFERENCES staff);
         CREATE TABLE staff (id INTEGER PRIMARY KEY, store REFERENCES store)",
    );
    node.start().expect("start");
    publish(&world, &[("store.created", "a1"), ("staff.created", "b1"), ("staff.updated", "b2")]);
    await_waiting(&node, 3);
    for is_running in [true, false] {
        let report = DoctorReport::run(&node);
        report.assert_finding(
            "waiting inbound events",
            "warn",
            "1 of type store.created, handler sql (store.*), the oldest for",
            "w1",
        );
        report.assert_finding(
            "waiting inbound events",
            "warn",
            "FOREIGN KEY constraint failed",
            "outboxd inbox show w2",
        );
        report.assert_finding("waiting inbound events", "warn", "3 events in all", "outboxd inbox list");

        let list = try_run(&node, "inbox list").ok().expect("list");
        let lines: Vec<&str> = list.lines().collect();
        assert_eq!(lines.len(), 4, "{list}");
        assert!(["w1", "store.created", "sql (store.*)", "FOREIGN KEY"].iter().all(|part| lines[1].contains(part)));
        assert!(lines[3].contains(BEHIND), "{list}");
        let dead_letters = try_run(&node, "inbox list --json");
        assert_eq!(dead_letters.stdout, "[]\n");
        assert!(dead_letters.stderr.contains("3 waiting events"), "{dead_letters:?}");

        let rows = try_run_json(&node, "inbox list --state waiting");
        let expected = ["w1 a1 handler null", "w2 b1 handler null", "w3 b2 earlier_event w2"];
        assert_eq!(columns(&rows, &["id", "event_id", "cause", "behind"]), expected);
        assert!(rows[0]["age_seconds"].as_f64().is_some_and(|age| age > 0.0 && age < 600.0), "{rows}");
        let shown = try_run_json(&node, "inbox show w3");
        assert!(shown["payload"].as_str().is_some_and(|payload| payload.contains("staff.updated")), "{shown}");
        assert_eq!(shown["headers_json"], Value::Null);

        let status = try_run(&node, "status").ok().expect("status");
        assert!(["3 inbound messages are waiting", "FOREIGN KEY", "the oldest for"].iter().all(|s| status.contains(s)));
        if is_running {
            stop(&mut node);
        }
    }
}

#[test]
fn retry_and_discard_without_a_daemon_keep_the_order_and_are_audited() {
    let world = World::new();
    let mut node = stalled(&world, &["a1", "b1", "a2", "a3", "b2", "a4"]);
    stop(&mut node);
    let results = |command: &str| columns(&try_run_json(&node, command), &["id", "state", "detail"]);
    assert_eq!(results("inbox retry w1"), ["w1 left no such table: log"]);
    assert_eq!(try_run(&node, "inbox retry w1").code, Some(1));
    execute(&node, LOG);
    assert!(results("inbox retry w3")[0].starts_with("w3 left it is behind w1"));
    assert_eq!(results("inbox discard --state waiting --all --dry-run").len(), 6);
    assert!(results("inbox discard --all").is_empty(), "without --state, only dead letters are selected");
    assert_eq!(results("inbox discard w2 w4 --reason spam"), ["w4 discarded spam", "w2 discarded spam"]);
    assert_eq!(query_string(&node, LOGGED), "");

    assert_eq!(results("inbox retry w3 w1"), ["w1 done applied", "w3 done applied"]);
    assert_eq!(results("inbox retry --state waiting --type thing.made").len(), 2);
    assert_eq!(query_string(&node, LOGGED), "a1 a2 b2 a4");
    assert_eq!(results("inbox retry w1"), ["w1 gone it is no longer waiting"]);
    let inbox = &node.status().expect("status")["inbox"];
    assert_eq!((&inbox["processed"], &inbox["waiting"]), (&json!(4), &json!(0)));

    let audit = "SELECT verb || ' ' || (detail ->> '$.message.payload' ->> 'event_id') FROM outboxd_audit
        WHERE target = 'w4'";
    assert_eq!(query_string(&node, audit), "inbox discard a3");
    assert_eq!(query_string(&node, "SELECT detail FROM outboxd_audit WHERE target = 'w6'"), "done: applied");
    for (command, code) in [
        ("inbox retry w99", 1),
        ("inbox show w1", 1),
        ("inbox show x1", 2),
        ("inbox list --state lost", 2),
        ("inbox discard 1 w1", 2),
        ("inbox discard --state waiting 1", 2),
        ("inbox discard --state waiting", 2),
        ("inbox list --database absent.db", 69),
    ] {
        assert_eq!(try_run(&node, command).code, Some(code), "{command}");
    }
}

#[test]
fn retry_isolates_an_event_that_fails_at_commit_and_keeps_one_without_a_handler() {
    let world = World::new();
    let mut node = stalled(&world, &["a1", "b1", "c1"]);
    stop(&mut node);
    node.write_config_text(&node.config_text().replace("thing.*", "other.*")).expect("write config");
    assert_eq!(try_run_json(&node, "inbox retry w1")[0]["detail"], "no handler for type \"thing.made\"");
    node.write_config().expect("write config");
    execute(
        &node,
        "CREATE TABLE known (event TEXT PRIMARY KEY); INSERT INTO known VALUES ('a1'), ('c1');
         CREATE TABLE log (event TEXT REFERENCES known DEFERRABLE INITIALLY DEFERRED)",
    );
    let rows = try_run_json(&node, "inbox retry --state waiting --all");
    assert_eq!(columns(&rows, &["id", "state"]), ["w1 done", "w2 left", "w3 done"]);
    assert_eq!(query_string(&node, LOGGED), "a1 c1");
}

#[test]
fn retry_of_all_dead_letters_continues_after_one_that_fails_at_commit() {
    let world = World::new();
    let mut node = hub(&world, &[("thing.*", "INSERT INTO log VALUES (:event_id)")]);
    node.set("inbox.max_deliver", 1).start().expect("start");
    execute(
        &node,
        "CREATE TABLE known (event TEXT PRIMARY KEY);
         CREATE TABLE log (event TEXT REFERENCES known DEFERRABLE INITIALLY DEFERRED)",
    );
    publish(&world, &["a1", "b1", "c1"].map(|id| ("thing.made", id)));
    await_status(&node, "dead letters", s(60), |status| status["inbox"]["dead"] == 3);
    execute(&node, "INSERT INTO known VALUES ('b1')");
    let rows = try_run_json(&node, "inbox retry --all");
    assert_eq!(columns(&rows, &["id", "state"]), ["1 left", "2 done", "3 left"]);
    stop(&mut node);
    execute(&node, "INSERT INTO known VALUES ('c1')");
    let rows = try_run_json(&node, "inbox retry --all");
    assert_eq!(columns(&rows, &["id", "state"]), ["1 left", "3 done"]);
    assert_eq!(query_string(&node, LOGGED), "b1 c1");
}

#[test]
fn dead_letters_share_transactions_and_keep_their_order() {
    const DEAD_LETTERS: usize = 60;
    let world = World::new();
    let mut node = hub(&world, &[("thing.*", "INSERT INTO log SELECT :event_id FROM log_is_open WHERE json(state)")]);
    execute(&node, &format!("{LOG}; CREATE TABLE log_is_open AS SELECT 'no' AS state"));
    node.set("inbox.max_deliver", 1).set("inbox.on_failed", "skip").start().expect("start");
    let ids = Vec::from_iter((1..=DEAD_LETTERS).map(|n| format!("a{n}")));
    publish(&world, &Vec::from_iter(ids.iter().map(|id| ("thing.made", id.as_str()))));
    await_status(&node, "dead letters", s(60), |status| status["inbox"]["dead"] == DEAD_LETTERS);
    execute(&node, "UPDATE log_is_open SET state = 1");

    let newest_first = Vec::from_iter((1..=DEAD_LETTERS).rev().map(|id| id.to_string())).join(" ");
    try_run(&node, &format!("inbox retry {newest_first}")).ok().expect("retry");
    assert_eq!(query_string(&node, LOGGED), Vec::from_iter(ids.into_iter().rev()).join(" "));
    // The dead letters of one transaction have the same time, and there is a pause between two transactions.
    let transactions = query_string(&node, "SELECT count(DISTINCT done_at) || '' FROM inbox_events");
    assert!(transactions.parse::<usize>().expect("a number") < DEAD_LETTERS, "{transactions}");
}

#[test]
fn running_daemon_serves_and_changes_waiting_events() {
    let world = World::new();
    let node = stalled(&world, &["a1", "a2", "a3", "b1", "b2"]);
    let mut http = node.http_with_key().expect("connect");
    let mut call = |path: &str, body: Option<Value>| {
        let (method, body) = body.map_or(("GET", String::new()), |body| ("POST", body.to_string()));
        let headers = [("Content-Type", "application/json")];
        let response = http.send(method, path, &headers, body.as_bytes()).expect("request");
        (response.status, serde_json::from_str::<Value>(&response.body).expect("JSON"))
    };
    let groups =
        columns(&call("/v1/inbox/waiting-counts", None).1["groups"], &["events", "first", "handler", "reason"]);
    assert_eq!(groups, ["2 w1 sql (thing.*) no such table: log".to_owned(), format!("3 w2 sql (thing.*) {BEHIND}")]);
    assert_eq!(columns(&call("/v1/inbox/waiting?after=w1&limit=2", None).1, &["id"]), ["w2", "w3"]);
    assert_eq!(columns(&call("/v1/inbox/waiting?reason=no+such+table:+log", None).1, &["id"]), ["w1", "w4"]);
    assert!(call("/v1/inbox/waiting/w5/payload", None).1["payload"].to_string().contains("b2"));
    assert_eq!(call("/v1/inbox/waiting/w9/payload", None).0, 404);
    assert_eq!(call("/v1/inbox/waiting?after=1", None).0, 400);
    assert_eq!(call("/v1/inbox", None).1, json!([]));

    let (_, retried) = call("/v1/operate", Some(json!({"verb": "waiting_retry", "ids": ["w2", "w1"]})));
    assert_eq!(columns(&retried, &["id", "state"]), ["w1 left", "w2 left"]);
    let (_, discarded) = call("/v1/operate", Some(json!({"verb": "waiting_discard", "ids": ["w1"], "reason": "old"})));
    assert_eq!(columns(&discarded, &["id", "state"]), ["w1 discarded"]);
    try_run(&node, "inbox discard w5").ok().expect("discard");
    execute(&node, LOG);
    try_run(&node, "inbox retry --state waiting --all").ok().expect("retry");
    await_status(&node, "no problem", s(30), |status| status["inbox"]["waiting"] == 0 && problems(status).is_empty());
    assert_eq!(query_string(&node, LOGGED).replace("b1", "").split_whitespace().collect::<Vec<_>>(), ["a2", "a3"]);
    assert_eq!(query_string(&node, "SELECT count(*) || '' FROM log"), "3");
}

#[test]
fn many_events_of_an_earlier_release_are_grouped_and_changed_in_bulk() {
    let world = World::new();
    let node = hub(&world, &[("thing.*", "INSERT INTO log VALUES (:event_id)")]);
    node.write_config().expect("write config");
    // Each of 100 aggregates has a head with its own reason, and 11 more events.
    execute(
        &node,
        &format!(
            "{LOG}; WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1200)
            INSERT INTO outboxd_inbox_waiting
                (inbox, lane, retry_at, failures, reason, stream, stream_seq, subject, headers_json, payload, bytes)
            SELECT '', i % 100, iif(i <= 100, 1, NULL), i <= 100, iif(i <= 100, 'bad value ' || i, '{BEHIND}'), 'EVENTS',
                i, 'events.thing', json_object('ce-id', 'e' || i, 'ce-type', 'thing.made'), '{{}}', 2 FROM n"
        ),
    );
    let list = try_run(&node, "inbox list");
    assert_eq!(list.stdout.lines().count(), 51);
    assert!(list.stdout.contains("unknown  thing.made"), "{list:?}");
    assert!(list.stderr.contains("1150 events in other groups") && list.stderr.contains("1200 waiting events"));
    assert_eq!(columns(&try_run_json(&node, "inbox discard --state waiting --matching 100"), &["id"]), ["w100"]);
    let retried = try_run(&node, "inbox retry --state waiting --all");
    assert!(retried.code == Some(0) && retried.stderr.contains("1199 done"), "{retried:?}");
    let expected = Vec::from_iter((1..=1200).filter(|i| *i != 100).map(|i| format!("e{i}"))).join(" ");
    assert_eq!(query_string(&node, LOGGED), expected);
}

#[test]
fn events_behind_a_dead_letter_name_it() {
    let world = World::new();
    let mut node = hub(&world, &[("thing.*", "SELECT json('{')")]);
    node.set("inbox.max_deliver", 1).start().expect("start");
    publish(&world, &[("thing.made", "a1"), ("thing.made", "a2")]);
    await_waiting(&node, 1);
    assert_eq!(
        columns(&try_run_json(&node, "inbox list --state waiting"), &["id", "cause", "behind"]),
        ["w2 dead_letter 1"]
    );
    let list = try_run(&node, "inbox list").ok().expect("list");
    assert!(list.contains("malformed JSON") && list.contains("a dead letter blocks its aggregate"), "{list}");
    assert_eq!(try_run(&node, "inbox discard w1").code, Some(1), "that row represents the dead letter");
}

#[test]
fn skipped_events_are_counted_across_restarts_with_a_hint_until_one_is_applied() {
    let world = World::new();
    let mut node = hub(&world, &[("thing.*", "SELECT 1")]);
    node.start().expect("start");
    let own = [("ce-id", "mine"), ("ce-source", "hub"), ("ce-type", "thing.made")];
    world.client().publish("events.thing", &own, b"{}").expect("publish");
    publish(&world, &[("other.made", "a1")]);
    await_status(&node, "a skipped event", s(30), |status| status["inbox"]["skipped_unmatched"] == 1);
    stop(&mut node);
    node.start().expect("restart");
    publish(&world, &[("other.made", "a2")]);
    let status = await_status(&node, "two skipped events", s(30), |status| status["inbox"]["skipped_unmatched"] == 2);
    assert_eq!(status["inbox"]["durables"][0]["skipped_own"], 1);
    let text = try_run(&node, "status").ok().expect("status");
    assert_contains(&text, &["1 skipped as our own, 2 skipped as unmatched", "inbox.own_events", "[[inbox.handler]]"]);
    DoctorReport::run(&node).assert_finding("skipped inbound events", "ok", "every event so far was skipped", "");
    publish(&world, &[("thing.made", "a3")]);
    await_status(&node, "no hint", s(30), |status| status["inbox"]["processed"] == 1 && status["inbox"]["hint"] == "");
}
