//! An upgrade publishes nothing that a release has withheld: a column, a table or a document.

use std::path::Path;

use outboxd_lab::workdir::Workdir;
use serde_json::{Value, json};

use super::scenario;
use super::shop::Shop;
use super::{assert_recording_continues, external, fixture, recordings};
use crate::support::webhooks::TIMEOUT;
use crate::support::{await_containing, await_status, executable, execute, run, try_run_json};

pub(super) const PART: &str = "secrets";

const TABLES: &str =
    "CREATE TABLE attributes (id INTEGER PRIMARY KEY, name TEXT, value TEXT, token_owner TEXT, password TEXT);
    CREATE TABLE jobs (queue TEXT NOT NULL, pass BIGINT NOT NULL, PRIMARY KEY (queue, pass));
    CREATE TABLE facts (id INTEGER PRIMARY KEY, name TEXT, value TEXT)";

fn shops(executable: &Path, dir: &Path) -> [Shop; 2] {
    let mut shops = [Shop::inline(executable, dir), Shop::external(executable, dir)];
    shops[1].node.set_query("fact", "SELECT * FROM facts");
    for shop in &mut shops {
        shop.node.set("capture.tables", vec!["attributes", "job*"]).write_config().expect("config.toml");
    }
    shops
}

fn await_text(shop: &Shop, text: &str) {
    await_containing(text, TIMEOUT, || Value::from(shop.events()).to_string());
    shop.await_events(1);
}

fn record(executable: &Path, fixture: &Path) {
    let dir = Workdir::new("released").expect("a directory");
    let [inline, external] = shops(executable, dir.path());
    run(&inline.node, "db init");
    std::fs::write(external.node.database(), "").expect("created");
    for mut shop in [inline, external] {
        execute(&shop.node, TABLES);
        shop.node.start().expect("daemon starts");
        await_status(&shop.node, "the capture", TIMEOUT, |status| {
            status["capture"]["withheld"][0]["table"] == "attributes"
        });
        shop.await_events(0);
        execute(&shop.node, "INSERT INTO attributes VALUES (1, 'Colour', 'red', NULL, NULL)");
        await_text(&shop, "Colour");
        execute(
            &shop.node,
            "INSERT INTO facts VALUES (1, 'Pin', 'private'); INSERT INTO attributes VALUES (2, 'Salt', 'private', NULL, NULL)",
        );
        await_text(&shop, "Salt");
        let has_sent_value = Value::from(shop.events()).to_string().contains("private");
        await_status(&shop.node, "the withheld column", TIMEOUT, |status| {
            has_sent_value || status["capture"]["withheld"][0]["columns"][0] == "value"
        });
        shop.await_events(2);
        shop.node.stop(TIMEOUT).expect("stopped");
        shop.checkpoint();
    }
    scenario::save(fixture, dir.path(), &["inline/app.db", "external/app.db", "external/outboxd.db"]);
}

fn published(shop: &Shop) -> Vec<Value> {
    let captures = try_run_json(&shop.node, "capture list");
    captures.as_array().expect("a list").iter().map(|capture| capture["published"].clone()).collect()
}

/// Starts this build on a fixture, writes to each table, and asserts that the same columns are published as before.
fn upgrade(fixture: &Path, dir: &Workdir) -> [Shop; 2] {
    scenario::extract(fixture, dir.path());
    let mut shops = shops(&executable(), dir.path());
    external::adopt_directory(&shops[1].node, &shops[1].outbox);
    for shop in &mut shops {
        let before = published(shop);
        shop.node.start().expect("daemon starts");
        execute(
            &shop.node,
            "INSERT INTO jobs VALUES ('private', 1); UPDATE facts SET value = 'private too';
            INSERT INTO attributes VALUES (3, 'Weight', 'private', 'private', 'private')",
        );
        await_text(shop, "Weight");
        assert_eq!(published(shop), before);
    }
    shops
}

fn assert_continues(fixture: &Path) {
    upgrade(fixture, &Workdir::new("released").expect("a directory"));
}

#[test]
fn what_the_former_rules_have_withheld_is_named_and_waits_until_it_is_included() {
    let dir = Workdir::new("released").expect("a directory");
    for mut shop in upgrade(&fixture("aae8e8c-secrets"), &dir) {
        await_status(&shop.node, "the table", TIMEOUT, |status| {
            status["capture"]["skipped"][0]["since_upgrade"] == true
        });
        let doctor = shop.node.cli(&["doctor"]).expect("it ran").stdout;
        assert!(doctor.contains("would publish them: value, token_owner\n"), "{doctor}");
        assert!(doctor.contains("jobs: an earlier release skipped the table"), "{doctor}");
        let sent = Vec::from_iter(shop.events().iter().map(|event| event["data"].clone()));
        assert_eq!(sent, [json!({"id": 3, "name": "Weight"})]);

        let attributes = toml::toml! { name = "attributes" include = ["value"] };
        let jobs = toml::toml! { name = "jobs" include = ["pass"] };
        shop.node.set("capture.table", vec![attributes, jobs]).write_config().expect("config.toml");
        run(&shop.node, "reload");
        await_text(&shop, r#""value":"private""#);
        await_status(&shop.node, "the advice", TIMEOUT, |status| status["capture"]["missed"] == json!(["jobs"]));
    }
}

#[test]
fn upgrade_from_each_release_publishes_the_same_columns() {
    recordings(PART).for_each(|fixture| assert_continues(&fixture));
}

#[test]
fn recording_can_be_continued() {
    assert_recording_continues(PART, record, assert_continues);
}
