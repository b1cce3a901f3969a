//! Tests that no capture ends unnoticed when the schema keeps changing, or when a tool resets the database.

use std::path::{Path, PathBuf};

use outboxd_lab::node::Node;
use outboxd_lab::tenants::{FLAT, Tenants};
use outboxd_store::schema::portable::migration_script;
use serde_json::{Value, json};

use super::{World, application, eventually, s};
use crate::support::{await_status, open, run};
use crate::support::{http_get_with_key, query_i64, query_string};

const NOTES: &str = "CREATE TABLE notes (id INTEGER PRIMARY KEY, body TEXT, pin TEXT);";
const CAPTURE: &str = "capture add notes --exclude pin";
const TRIGGERS: &str = "SELECT count(*) FROM sqlite_master WHERE type = 'trigger' AND tbl_name = 'notes'";
const RECORDS: &str = "SELECT count(*) FROM outboxd_captures";

/// A running daemon and a file with the captured table `notes`. It is the only one, or a tenant's copy of a template.
struct Scenario {
    node: Node,
    file: PathBuf,
    _world: World,
}

impl Scenario {
    fn start(has_tenants: bool) -> Self {
        let world = World::new();
        let mut node = world.node("shop");
        open(&node).execute_batch(NOTES).expect("create table");
        run(&node, CAPTURE);
        let file = match has_tenants {
            true => Tenants::configure(&mut node, FLAT).and_then(|tenants| tenants.create("acme")).expect("tenant"),
            false => node.database(),
        };
        node.set("http.listen", "127.0.0.1:0").start().expect("start daemon");
        let scenario = Self { node, file, _world: world };
        scenario.assert_captured();
        scenario
    }

    fn execute(&self, sql: &str) {
        execute(&self.file, sql);
    }

    /// Returns a script that applies `statement` to every table, including outboxd's.
    fn for_all_tables(&self, statement: &str) -> String {
        let sql = format!(
            "SELECT group_concat('{statement} ' || name, ';') || ';' FROM sqlite_master
            WHERE type = 'table' AND name <> 'sqlite_sequence'"
        );
        query_string(&self.file, &sql)
    }

    /// Waits until a query returns `expected`. `meanwhile` runs before each attempt.
    fn await_count(&self, query: &str, expected: i64, meanwhile: &str) {
        eventually(query, s(90), || {
            self.execute(meanwhile);
            match application::query_i64(&self.file, query) {
                Ok(count) if count == expected => Ok(()),
                other => Err(format!("{other:?}\n{}", self.node.log())),
            }
        });
    }

    fn await_report(&self, text: &str) -> Value {
        await_status(&self.node, text, s(60), |status| status.to_string().contains(text))
    }

    /// Writes a row, and waits until it is published without its excluded column.
    fn assert_captured(&self) {
        const LAST: &str = "SELECT payload_json -> '$.data' FROM outbox_events ORDER BY seq DESC LIMIT 1";
        self.execute("INSERT INTO notes (body, pin) VALUES ('hello', '1234')");
        let id = query_i64(&self.file, "SELECT max(id) FROM notes");
        let data: Value = serde_json::from_str(&query_string(&self.file, LAST)).expect("JSON");
        assert_eq!(data, json!({"id": id, "body": "hello"}));
        self.await_count("SELECT count(*) FROM outbox_events WHERE status <> 'published'", 0, "");
    }
}

fn execute(file: &Path, sql: &str) {
    if !sql.is_empty() {
        application::open(file).expect("open").execute_batch(&format!("BEGIN IMMEDIATE; {sql}; COMMIT")).expect(sql);
    }
}

#[test]
fn lost_triggers_are_restored_while_other_tables_keep_changing() {
    const CHURN: &str = "CREATE TABLE staging (x); DROP TABLE staging";
    for has_tenants in [false, true] {
        let scenario = Scenario::start(has_tenants);
        super::repair::await_baseline(&scenario.file);
        scenario.execute(&format!("DROP TABLE notes; {NOTES} DROP TRIGGER outboxd_guard_insert"));
        scenario.await_count(TRIGGERS, 7, CHURN);
        scenario.await_count("SELECT count(*) FROM sqlite_master WHERE name = 'outboxd_guard_insert'", 1, CHURN);
        scenario.await_count("SELECT count(*) FROM outbox_events WHERE event_type = 'notes.deleted'", 1, CHURN);
        scenario.assert_captured();
    }
}

#[test]
fn lost_triggers_are_reported_while_their_own_table_keeps_changing() {
    let scenario = Scenario::start(false);
    scenario.execute(&format!("DROP TABLE notes; {NOTES}"));
    let mut step = 0;
    eventually("the gap in the status", s(90), || {
        step += 1;
        scenario.execute(&format!("DROP INDEX IF EXISTS i{}; CREATE INDEX i{step} ON notes (body)", step - 1));
        let troubles = scenario.node.status().expect("get status")["troubles"].to_string();
        // A slow machine may pause for long enough to let the daemon restore the triggers.
        if troubles.contains("changes to notes") { Ok(()) } else { Err(troubles) }
    });
}

#[test]
fn emptied_records_are_registered_again_and_survive_a_rebuild() {
    for has_tenants in [false, true] {
        let scenario = Scenario::start(has_tenants);
        scenario.execute("DELETE FROM outboxd_captures");
        scenario.await_count(RECORDS, 1, "");
        scenario.execute(&format!("DROP TABLE notes; {NOTES}"));
        scenario.await_count(TRIGGERS, 7, "");
        scenario.assert_captured();
    }
}

#[test]
fn capture_survives_the_truncation_of_all_tables() {
    let scenario = Scenario::start(false);
    scenario.execute(&scenario.for_all_tables("DELETE FROM"));
    scenario.await_count(RECORDS, 1, "");
    scenario.assert_captured();
    assert!(run(&scenario.node, "capture list").contains("--exclude pin"));
}

#[test]
fn dropping_all_tables_is_reported_and_db_init_restores_the_captures() {
    for has_tenants in [false, true] {
        let scenario = Scenario::start(has_tenants);
        scenario.execute(&(scenario.for_all_tables("DROP TABLE") + NOTES));
        scenario.await_report("were dropped");
        let output = run(&scenario.node, if has_tenants { "db init --tenant acme" } else { "db init" });
        assert!(output.contains("notes is captured as before"), "{output}");
        scenario.assert_captured();
    }
}

#[test]
fn capture_erased_by_a_reset_is_reported_until_it_is_refreshed() {
    for has_tenants in [false, true] {
        let scenario = Scenario::start(has_tenants);
        let drop_all = scenario.for_all_tables("DROP TABLE");
        scenario.execute(&format!("DROP VIEW outboxd_emit; {drop_all} {NOTES} {}", migration_script()));
        scenario.await_report("its capture was lost");
        let path = if has_tenants { "/v1/captures?tenant=acme" } else { "/v1/captures" };
        let (_, captures) = http_get_with_key(&scenario.node, path);
        assert!(captures.contains("its capture was lost"), "{captures}");
        run(&scenario.node, if has_tenants { "capture refresh --tenant acme notes" } else { "capture refresh notes" });
        scenario.assert_captured();
        await_status(&scenario.node, "the repair", s(60), |status| !status.to_string().contains("capture was lost"));
    }
}

#[test]
fn migrations_can_create_the_outbox_and_a_capture_and_rebuild_its_table() {
    let world = World::new();
    let draft = world.node("draft");
    let mut node = world.bare_node("shop");
    open(&draft).execute_batch(NOTES).expect("create table");
    let capture = run(&draft, &format!("{CAPTURE} --dry-run"));
    let migrations = format!("BEGIN; {NOTES} {} {capture} DROP TABLE notes; {NOTES} COMMIT", migration_script());
    // This leaves the file in rollback-journal mode.
    rusqlite::Connection::open(node.database()).and_then(|conn| conn.execute_batch(&migrations)).expect("migrate");
    node.start().expect("start daemon");
    let scenario = Scenario { file: node.database(), node, _world: world };
    scenario.await_count(TRIGGERS, 7, "");
    scenario.assert_captured();
}

#[test]
fn changes_that_a_newer_trigger_may_have_suppressed_are_sent() {
    let scenario = Scenario::start(false);
    super::repair::await_baseline(&scenario.file);
    scenario.execute(
        "CREATE TRIGGER skip AFTER INSERT ON notes WHEN NEW.body = '' BEGIN SELECT RAISE(IGNORE); END;
        INSERT INTO notes (body) VALUES ('')",
    );
    scenario.await_count("SELECT count(*) FROM outbox_events WHERE event_type LIKE '%.snapshot'", 1, "");
}

#[test]
fn full_reset_is_in_the_status_over_http_and_keeps_the_source_of_the_running_daemon() {
    const SOURCE: &str = "SELECT CAST(value AS TEXT) FROM outboxd_meta WHERE key = 'source'";
    let scenario = Scenario::start(false);
    let source = query_string(&scenario.file, SOURCE);
    scenario.execute(&format!("DROP VIEW outboxd_emit; {}", scenario.for_all_tables("DROP TABLE")));
    scenario.await_report("tables_dropped");
    let (code, status) = http_get_with_key(&scenario.node, "/v1/status");
    assert!(code == 200 && status.contains("tables_dropped"), "{code} {status}");
    outboxd_setup::init(&scenario.file, "", false).expect("init");
    assert_eq!(query_string(&scenario.file, SOURCE), source);
}
