//! Data of captured tables: erasing a row from the change log, and excluding a column from pending events.

use std::fs::File;

use outboxd_lab::application;
use outboxd_lab::process::Process;
use serde_json::{Value, json};

use super::{MARK, erase, files_with_mark, vacuum};
use crate::support::webhooks::Site;
use crate::support::{World, await_containing, await_published, await_status, eventually, execute, s, try_run};

const PEOPLE: &str = "CREATE TABLE people (id TEXT PRIMARY KEY, note TEXT, password_hash TEXT)";

#[test]
fn external_capture_loses_the_row_from_its_change_log_too() {
    let site = Site::new();
    let mut node = site.bare_node("shop");
    let receiver = site.webhook(&mut node, "crm");
    let application = node.database();
    let outbox = node.dir().join("outboxd.db");
    node.set("database.path", "outboxd.db").set("capture.database", "app.db").set("capture.tables", vec!["*"]);
    File::create(&application).expect("create file");
    execute(&application, PEOPLE);
    node.set("http.listen", "127.0.0.1:0").start().expect("daemon starts");
    execute(&application, &format!("INSERT INTO people (id, note) VALUES ('p1', '{MARK}'), ('p10', 'kept')"));
    receiver.wait_for_accepted(2, s(30)).expect("delivered");
    node.stop(s(20)).expect("stopped");
    execute(&application, "DELETE FROM people WHERE id = 'p1'");
    let (code, message) = erase(&node, "");
    assert!(code == 1 && message.to_string().contains("in the change log"), "{code}: {message}");

    node.start().expect("daemon starts");
    receiver.wait_for_accepted(3, s(30)).expect("the deletion");
    let mut http = node.http_with_key().expect("connect");
    let order = json!({"aggregates": ["people/p1"], "reason": "request"}).to_string();
    let report: Value =
        eventually("the delivery", s(30), || match http.post("/v1/erase", "application/json", &order) {
            Ok(response) if response.status == 200 => Ok(serde_json::from_str(&response.body).expect("JSON")),
            other => Err(format!("{other:?}")),
        });
    assert_eq!((&report["removed"]["outbox"], &report["failures"]), (&json!(2), &json!([])), "{report:#}");
    assert_eq!(receiver.accepted().len(), 3, "the deletion has arrived");
    execute(&application, "INSERT INTO people (id) VALUES ('p2')");
    receiver.wait_for_accepted(4, s(30)).expect("the capture goes on");
    node.stop(s(20)).expect("stopped");
    assert!(!node.log().contains("gap"), "{}", node.log());
    [application, outbox].iter().for_each(|file| vacuum(file));
    assert_eq!(files_with_mark(site.path()), [""; 0]);
}

#[test]
fn secret_that_is_excluded_after_a_backfill_is_not_sent() {
    let mut world = World::new();
    let mut node = world.node("shop");
    execute(&node, PEOPLE);
    execute(
        &node,
        &format!(
            "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000)
             INSERT INTO people SELECT i, 'kept', '{MARK}' FROM n"
        ),
    );
    // The record is that of a release whose `capture add` published secrets.
    try_run(&node, "capture add people --include password_hash").ok().expect("captured");
    execute(&node, "UPDATE outboxd_captures SET spec = json_remove(spec, '$.is_screened', '$.included')");
    // The warning appears while the backfill is still waiting for the write lock.
    let lock = application::open(&node.database()).expect("open database");
    let errors = world.path().join("errors");
    lock.execute_batch("BEGIN IMMEDIATE").expect("lock");
    let mut command = node.command(&["capture", "backfill", "--all"]);
    command.stdout(std::process::Stdio::null()).stderr(File::create(&errors).expect("create file"));
    let mut backfill = Process::spawn(&mut command, "backfill").expect("spawn");
    await_containing("--exclude password_hash", s(30), || std::fs::read_to_string(&errors).expect("read file"));
    drop(lock);
    assert!(backfill.wait(s(60)).expect("exits").success());

    // The relay reads the events while it cannot send them.
    world.nats.stop().expect("stop server");
    node.start().expect("daemon starts");
    let output = try_run(&node, "capture add people --refresh --exclude password_hash").ok().expect("excluded");
    assert!(
        output.contains("removed password_hash from 3000 undelivered events; the values are still in 0 other events"),
        "{output}"
    );
    world.nats.restart().expect("start server");
    await_published(&node, 3_000, s(60));
    let messages = world.client().messages("EVENTS").expect("read stream");
    assert!(messages.iter().all(|message| !String::from_utf8_lossy(&message.payload).contains(MARK)));
    let output = try_run(&node, "capture add people --refresh --exclude password_hash,note").ok().expect("excluded");
    assert!(
        output.contains("removed note from 0 undelivered events; the values are still in 3000 other events"),
        "{output}"
    );
    try_run(&node, "verify").ok().expect("the payloads match");
}

#[test]
fn declared_exclusion_reaches_the_pending_events_before_the_relay_does() {
    let (_site, mut node, receiver) = Site::with_webhook("shop", "crm");
    execute(&node, PEOPLE);
    node.set("capture.tables", vec!["people"]).start().expect("daemon starts");
    await_status(&node, "the capture", s(30), |status| status["capture"]["withheld"][0]["table"] == "people");
    node.stop(s(20)).expect("stopped");
    execute(&node, &format!("INSERT INTO people (id, note) VALUES ('p1', '{MARK}')"));
    let table: toml::Table = toml::from_str("name = 'people'\nexclude = ['note']").expect("TOML");
    node.set("capture.table", vec![table]).start().expect("daemon starts");
    let requests = receiver.wait_for_accepted(1, s(30)).expect("delivered");
    let event: Value = serde_json::from_slice(&requests[0].body).expect("JSON");
    assert_eq!(event["data"], json!({"id": "p1"}));
}
