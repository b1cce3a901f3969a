//! The reports of commands that set a database up.

use outboxd_lab::tenants::{FLAT, Tenants};
use serde_json::json;

use super::*;

#[test]
fn init_says_each_thing_once_and_names_no_broker_beside_a_webhook() {
    for table in ["orders (id)", "django_migrations (app)"] {
        let site = Site::new();
        let mut node = site.bare_node("shop");
        let _receiver = site.webhook(&mut node, "hook");
        rusqlite::Connection::open(node.database()).unwrap().execute_batch(&format!("CREATE TABLE {table}")).unwrap();
        let text = run_expecting(&node, "db init", 0);
        for warning in ["WAL mode", "ATTACH", "journal_mode", "corrupt"] {
            assert_eq!(text.matches(warning).count(), 1, "{warning}: {text}");
        }
        assert!(!text.contains("NATS") && !text.contains("stream"), "{text}");
    }
}

#[test]
fn schema_for_a_migration_runs_twice_in_a_transaction() {
    let site = Site::new();
    let mut node = site.bare_node("shop");
    let _receiver = site.webhook(&mut node, "hook");
    let script = run_expecting(&node, "db schema --for-migration", 0);
    rusqlite::Connection::open(node.database())
        .unwrap()
        .execute_batch(&format!("BEGIN; {script} {script} COMMIT"))
        .unwrap();
    emit(&node.database(), "o1", "order.paid");
    assert_eq!(try_run_json(&node, "events list")[0]["event_id"], "o1");
}

#[test]
fn setup_commands_print_only_json() {
    let site = Site::new();
    let mut node = site.bare_node("shop");
    let _receiver = site.webhook(&mut node, "hook");
    node.set("http.listen", "127.0.0.1:0").set("http.tokens", "tokens").write_config().unwrap();
    let table = "CREATE TABLE orders (id INTEGER PRIMARY KEY); INSERT INTO orders VALUES (1), (2)";
    rusqlite::Connection::open(node.database()).unwrap().execute_batch(table).unwrap();
    assert_eq!(try_run_json(&node, "db init")["converted_to_wal"], true);
    assert_eq!(try_run_json(&node, "capture add orders --backfill")[0]["backfill"]["rows"], 2);
    assert_eq!(try_run_json(&node, "db backup backup.db")["events"], 2);
    assert_eq!(try_run_json(&node, "db restore backup.db")["events"], 2);
    assert!(try_run_json(&node, "token shop read")["token"].is_string());
    node.start().unwrap();
    eventually("the dashboard", TIMEOUT, || node.http_address());
    assert!(try_run_json(&node, "dashboard")["url"].as_str().unwrap().contains("#key="));

    node.set("relay.batchh", 1).write_config().unwrap();
    run_expecting(&node, "config check --json", 78);
    let check = try_run_json(&node, "config check");
    assert!(check["valid"] == false && check["errors"][0]["message"].as_str().unwrap().contains("batchh"), "{check}");
}

#[test]
fn pause_of_all_tenants_has_an_object_for_each() {
    let (_site, mut node, _receiver) = Site::with_webhook("saas", "hook");
    let tenants = Tenants::configure(&mut node, FLAT).unwrap();
    tenants.create_many(2).unwrap();
    let paused = |tenant| json!({"tenant": tenant, "paused_until": "until resume", "obeyed": true});
    assert_eq!(try_run_json(&node, "pause"), json!([paused("t0"), paused("t1")]));
    let resumed = |tenant| json!({"tenant": tenant, "was_paused": true});
    assert_eq!(try_run_json(&node, "resume"), json!([resumed("t0"), resumed("t1")]));
}
