//! The selectors of `outboxd events`.

use std::fs::File;

use outboxd_lab::process::Process;

use super::*;

const EVENTS: [(&str, &str); 3] = [("o1", "order.paid"), ("u1", "user.created"), ("o2", "order.line.added")];

/// Returns a node with [`EVENTS`], and the receiver of its webhook `hook`.
fn shop(site: &Site) -> (Node, Receiver) {
    let mut node = site.node("shop");
    let receiver = site.webhook(&mut node, "hook");
    EVENTS.iter().for_each(|(id, event_type)| emit(&node.database(), id, event_type));
    (node, receiver)
}

#[track_caller]
fn assert_selects_alike(node: &Node, command: &str, field: &str) {
    for (selector, expected) in [
        ("--all", "o1 u1 o2"),
        ("o1 o2", "o1 o2"),
        ("--type order.*", "o1 o2"),
        ("--type order.paid --type *.created", "o1 u1"),
        ("--aggregate user/u1", "u1"),
        ("--subject events.order.>", "o1 o2"),
        ("--from 1h --type user.*", "u1"),
        ("--since 1h --webhook hook", "o1 u1 o2"),
        ("--to 1h", ""),
        ("--older-than 1h", ""),
    ] {
        let rows = try_run_json(node, &format!("events {command} {selector}"));
        let ids = Vec::from_iter(rows.as_array().unwrap().iter().map(|row| row[field].as_str().unwrap()));
        assert_eq!(ids.join(" "), expected, "{command} {selector}");
    }
    let misspelled = run_expecting(node, &format!("events {command} --type order.payed"), 0);
    assert!(misspelled.contains(r#"did you mean "order.paid"?"#), "{command}: {misspelled}");
    let unknown = run_expecting(node, &format!("events {command} --all --webhook hok"), 1);
    assert!(unknown.contains(r#"did you mean "hook"?"#), "{command}: {unknown}");
    run_expecting(node, &format!("events {command} o1 --type order.paid"), 2);
}

#[test]
fn list_retry_discard_and_replay_select_the_same_events() {
    let site = Site::new();
    let (mut node, receiver) = shop(&site);
    receiver.always(Response::status(422));
    node.set_webhook("hook", "retry_schedule", vec!["100ms"]).start().unwrap();
    await_webhook(&node, "hook", "all events to fail", |webhook| webhook["failed"] == 3);
    assert_selects_alike(&node, "list --status failed", "event_id");
    assert_selects_alike(&node, "retry --dry-run", "id");
    assert_selects_alike(&node, "discard --dry-run --reason test", "id");

    receiver.always(Response::ok());
    run_expecting(&node, "events retry --all", 0);
    await_webhook(&node, "hook", "an empty backlog", |webhook| webhook["failed"] == 0 && webhook["pending"] == 0);
    assert_selects_alike(&node, "replay --dry-run", "id");
    for command in ["retry", "discard --reason test", "replay --webhook hook"] {
        run_expecting(&node, &format!("events {command}"), 2);
    }
}

#[test]
fn limit_of_a_list_counts_only_the_events_with_the_subject() {
    let site = Site::new();
    let command = "events list --subject events.user.> --limit 1";
    assert_eq!(try_run_json(&shop(&site).0, command)[0]["event_id"], "u1");
}

/// Commits this many events, each of an aggregate of its own.
fn fill(node: &Node, events: usize) {
    let sql = format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {events})
        INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version,
            payload_json) SELECT 'e' || i, 'asset', i, 1, 'asset.made', 1, '{{}}' FROM n"
    );
    execute(node, &sql);
}

#[test]
fn list_of_several_pages_is_one_table_or_one_array() {
    let site = Site::new();
    let (node, _receiver) = shop(&site);
    fill(&node, 5_100);
    let rows = try_run_json(&node, "events list --limit 5102");
    let seqs = rows.as_array().unwrap().iter().map(|row| row["seq"].as_i64().unwrap());
    assert!(seqs.eq((2..=5_103).rev()));
    let text = run_expecting(&node, "events list --limit 6000", 0);
    let columns = Vec::from_iter(text.lines().map(|line| line.find("pending").or(line.find("STATUS"))));
    assert_eq!(columns.len(), 5_104);
    assert!(columns[..5_001].iter().all(|column| *column == columns[0]));
    assert!(columns[5_001..].iter().all(|column| *column == columns[5_001] && *column >= columns[0]));
}

#[test]
fn dry_run_of_a_selection_needs_no_write_lock() {
    let site = Site::new();
    let (node, _receiver) = shop(&site);
    let application = rusqlite::Connection::open(node.database()).unwrap();
    application.execute_batch("BEGIN IMMEDIATE").unwrap();
    let text = run_expecting(&node, "events discard --pending --all --reason test --dry-run", 0);
    assert!(text.contains("3 discarded") && text.contains("dry run"), "{text}");
}

#[test]
fn show_takes_the_number_from_a_list() {
    let site = Site::new();
    let (node, _receiver) = shop(&site);
    let seq = &try_run_json(&node, "events list u1")[0]["seq"];
    assert_eq!(run_expecting(&node, &format!("events show --seq {seq}"), 0), run_expecting(&node, "events show u1", 0));
    assert!(run_expecting(&node, "events show --seq 99", 1).contains("seq 99 not found"));
}

#[test]
fn tail_resumes_after_an_event_and_filters() {
    let site = Site::new();
    let (node, _receiver) = shop(&site);
    let file = node.dir().join("tail.out");
    let mut command = node.command(&["events", "tail", "--after", "1", "--type", "order.*", "--json"]);
    let _tail = Process::spawn(command.stdout(File::create(&file).unwrap()), "outboxd events tail").unwrap();
    emit(&node.database(), "u2", "user.created");
    emit(&node.database(), "o3", "order.paid");
    let text = eventually("the last event", TIMEOUT, || {
        let text = std::fs::read_to_string(&file).unwrap();
        if text.contains("o3") && text.ends_with('\n') { Ok(text) } else { Err(text) }
    });
    let ids = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["event_id"].clone());
    assert_eq!(Vec::from_iter(ids), ["o2", "o3"]);
}

#[test]
fn tail_with_a_cursor_reports_events_that_were_removed() {
    let site = Site::new();
    let (node, _receiver) = shop(&site);
    let conn = rusqlite::Connection::open(node.database()).unwrap();
    conn.execute("DELETE FROM outbox_events WHERE seq = 2", []).unwrap();
    let file = node.dir().join("tail.err");
    let mut command = node.command(&["events", "tail", "--after", "1"]);
    command.stdout(std::process::Stdio::null()).stderr(File::create(&file).unwrap());
    let _tail = Process::spawn(&mut command, "outboxd events tail").unwrap();
    await_containing("skipped 1 event between 1 and 3", TIMEOUT, || std::fs::read_to_string(&file).unwrap());
}

#[test]
fn event_that_a_filter_skipped_is_not_shown_as_delivered() {
    let site = Site::new();
    let (mut node, _receiver) = shop(&site);
    node.set_webhook("hook", "filter", ":event_type = 'order.paid'").start().unwrap();
    crate::support::await_published(&node, 3, TIMEOUT);
    for command in ["events show", "events list --webhook hook"] {
        let is_filtered = |id| run_expecting(&node, &format!("{command} {id}"), 0).contains("filtered");
        assert_eq!(["o1", "u1"].map(is_filtered), [false, true], "{command}");
    }
    let at_webhook = &try_run_json(&node, "events show u1")["webhooks"][0];
    assert_eq!((&at_webhook["status"], &at_webhook["filtered"]), (&"published".into(), &true.into()));
}
