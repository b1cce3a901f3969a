//! Tests that `status`, `doctor`, the list of tenants and the metrics report the same problems, and no false ones.

use std::os::unix::fs::PermissionsExt;

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::isolation::isolated_command;
use outboxd_lab::node::Node;
use outboxd_lab::receiver::Response;
use outboxd_lab::tenants::{FLAT, Tenants};
use serde_json::Value;

use super::offline_node;
use crate::support::doctor::{DoctorReport, assert_views_agree};
use crate::support::webhooks::{Site, TIMEOUT};
use crate::support::{await_status, execute, has_problem, http_get, run};

const ORDERS: &str = "CREATE TABLE orders (id INTEGER PRIMARY KEY, state TEXT)";
const REBUILD: &str = "CREATE TABLE next (id INTEGER PRIMARY KEY, state TEXT); DROP TABLE orders;
    ALTER TABLE next RENAME TO orders; INSERT INTO orders VALUES (1, 'new')";

fn await_problem(node: &Node, kind: &str) -> Value {
    await_status(node, kind, TIMEOUT, |status| has_problem(status, kind))
}

#[track_caller]
fn assert_metric(node: &Node, kind: &str, level: &str, count: u64) {
    let (_, metrics) = http_get(&node.http_address().expect("an address"), "/metrics");
    let line = format!("outboxd_problems{{kind=\"{kind}\",level=\"{level}\"}} {count}\n");
    assert!(metrics.contains(&line), "no {line} in {metrics}");
}

#[track_caller]
fn assert_never_ok(report: &DoctorReport, check: &str) {
    assert!(report.check_finding(check, "ok", "").is_err(), "{:#?}", report.findings);
}

#[test]
fn endpoint_that_rejects_every_event_is_reported_until_it_accepts_them() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "crm");
    receiver.always(Response::status(400));
    node.set("http.listen", "127.0.0.1:0").set_webhook("crm", "retry_schedule", vec!["1h"]);
    site.application(&node).commit(&EventGenerator::new("e", 4).take(8)).expect("commit");
    node.start().expect("start daemon");
    await_status(&node, "four rejections", TIMEOUT, |status| status["webhooks"][0]["retries"]["events"] == 4);
    node.stop(TIMEOUT).expect("stop daemon");
    for is_running in [false, true] {
        if is_running {
            node.start().expect("restart daemon");
        }
        await_problem(&node, "webhook_rejecting");
        let report = DoctorReport::run(&node);
        report.assert_finding("webhook", "fail", "crm rejects events and accepts none", "4 aggregates are blocked");
        assert_never_ok(&report, "webhook");
    }
    assert_metric(&node, "webhook_rejecting", "fail", 1);
    let text = node.cli(&["doctor"]).expect("run command").stdout;
    assert!(text.starts_with("fail  webhook"), "{text}");

    receiver.always(Response::status(204));
    run(&node, "events retry --webhook crm --all");
    await_status(&node, "the recovery", TIMEOUT, |status| status["webhooks"][0]["pending"] == 0);
    assert_metric(&node, "webhook_rejecting", "fail", 0);
}

#[test]
fn retries_of_bad_events_are_not_blamed_on_an_endpoint_that_accepts_the_others() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "crm");
    receiver.always(Response::status(422));
    node.set_webhook("crm", "retry_schedule", vec!["1h", "1h"]).start().expect("start daemon");
    site.application(&node).commit(&EventGenerator::new("bad", 3).take(3)).expect("commit");
    await_problem(&node, "webhook_rejecting");

    receiver.always(Response::status(204));
    site.application(&node).commit(&EventGenerator::new("good", 1).take(1)).expect("commit");
    await_problem(&node, "webhook_retrying");

    receiver.always(Response::status(400));
    run(&node, "events retry --webhook crm --all");
    await_status(&node, "three more rejections", TIMEOUT, |_| {
        application::query_string(&node.database(), "SELECT sum(attempts) || '' FROM outboxd_webhook_deliveries")
            .is_ok_and(|attempts| attempts == "6")
    });
    await_problem(&node, "webhook_retrying");
}

#[test]
fn status_and_doctor_agree_on_what_the_database_shows_without_a_daemon() {
    let (_dir, node) = offline_node("a");
    node.init(&[]).expect("db init");
    execute(&node, ORDERS);
    run(&node, "capture add orders");
    run(&node, "pause");
    execute(
        &node,
        "INSERT INTO orders VALUES (7, 'new');
        UPDATE outbox_events SET status = 'failed', last_error = 'why';
        INSERT INTO inbox_events (event_id, subject, headers_json, payload, state, reason, received_at, durable)
            VALUES ('x', 's', '{}', '', 'dead', 'r', datetime('now'), 'd')",
    );
    execute(&node, REBUILD);
    std::fs::write(format!("{}.replaced-20260101120000-wal", node.database().display()), "frames").expect("write");
    for (kind, check, detail) in [
        ("paused", "daemon", "paused until resume"),
        ("events_failed", "failed events", "1 failed"),
        ("dead_letters", "inbound dead letters", "1 waiting"),
        ("wal_orphaned", "orphaned WAL", "replaced-20260101120000-wal"),
    ] {
        assert_views_agree(&node, kind, check, detail);
    }
    // `doctor` examines the triggers itself, as `db check` does.
    assert!(has_problem(&node.status().expect("get status"), "changes_uncaptured"));
    DoctorReport::run(&node).assert_finding("captured tables", "fail", "orders", "");
    execute(&node, "DROP VIEW outboxd_emit");
    assert_views_agree(&node, "objects_missing", "schema", "outboxd_emit");
}

#[test]
fn rejections_are_added_up_over_tenants() {
    let (site, mut node, receiver) = Site::with_webhook("saas", "erp");
    receiver.always(Response::status(400));
    node.set("http.listen", "127.0.0.1:0").set_webhook("erp", "retry_schedule", vec!["1h"]);
    let tenants = Tenants::configure(&mut node, FLAT).expect("configure");
    for name in ["a", "b", "c"] {
        tenants.create(name).expect("create a tenant");
        let mut application = tenants.application(name, &site.expected).expect("open");
        application.commit(&EventGenerator::new(name, 1).take(1)).expect("commit");
    }
    node.start().expect("start daemon");
    let status = await_problem(&node, "webhook_rejecting");
    assert_eq!(status["tenants"]["worst"][0]["kind"], "webhook_retrying");
    assert_metric(&node, "webhook_retrying", "warn", 3);
    DoctorReport::run(&node).assert_finding("webhook", "fail", "erp rejects events", "3 rejected events wait");
}

#[test]
fn lost_triggers_and_missed_changes_are_reported_with_and_without_a_daemon() {
    let (_site, mut node, _receiver) = Site::with_webhook("shop", "crm");
    node.write_config().expect("write config");
    execute(&node, ORDERS);
    run(&node, "capture add orders");
    execute(&node, REBUILD);
    DoctorReport::run(&node).assert_finding("captured tables", "fail", "orders", "capture refresh");
    assert!(has_problem(&node.status().expect("get status"), "changes_uncaptured"));

    node.start().expect("start daemon");
    await_status(&node, "the repair", TIMEOUT, |status| status["capture"]["missed"][0] == "orders");
    for is_running in [true, false] {
        if !is_running {
            node.stop(TIMEOUT).expect("stop daemon");
            await_problem(&node, "changes_missed");
        }
        let report = DoctorReport::run(&node);
        report.assert_finding("captured tables", "warn", "changes to orders", "capture backfill --missed");
        assert_never_ok(&report, "captured tables");
    }
    run(&node, "capture backfill --missed");
    DoctorReport::run(&node).assert_finding("captured tables", "ok", "orders", "");
}

#[test]
fn new_tenant_without_the_tables_or_captures_of_the_others_is_named() {
    let (_site, mut node, _receiver) = Site::with_webhook("saas", "crm");
    node.set("http.listen", "127.0.0.1:0");
    let tenants = Tenants::configure(&mut node, FLAT).expect("configure");
    execute(&tenants.create("old").expect("create a tenant"), ORDERS);
    run(&node, "capture add orders");
    node.start().expect("start daemon");
    for name in ["new", "other"] {
        run(&node, &format!("db init --tenant {name}"));
    }
    execute(&tenants.path("new"), ORDERS);
    rusqlite::Connection::open(tenants.path("plain")).and_then(|conn| conn.execute_batch(ORDERS)).expect("create");

    await_status(&node, "both tenants", TIMEOUT, |status| status["tenants"]["incomplete"] == 2);
    assert_metric(&node, "tenant_uncaptured", "warn", 1);
    for is_running in [true, false] {
        if !is_running {
            node.stop(TIMEOUT).expect("stop daemon");
        }
        let list: Value = serde_json::from_str(&run(&node, "tenants --json")).expect("JSON");
        let kinds = [0, 1, 2].map(|row| list[row]["kind"].as_str());
        assert_eq!(kinds, [Some("tenant_uncaptured"), Some("tenant_uninitialized"), None], "{list}");
        assert!(has_problem(&node.status().expect("get status"), "tenants_incomplete"));
        let report = DoctorReport::run(&node);
        report.assert_finding("captured tables", "warn", "capture add --tenant new orders", "");
        report.assert_finding("database", "warn", "db init --tenant plain", "");
        let one = node.cli(&["doctor", "--tenant", "new"]).expect("run command").stdout;
        assert!(one.contains("capture add --tenant new orders"), "{one}");
    }
    // Removing a capture says that this tenant differs on purpose.
    run(&node, "capture add --tenant new orders");
    run(&node, "capture remove --tenant new orders");
    assert_eq!(node.status().expect("get status")["tenants"]["incomplete"], 1);

    execute(&tenants.path("old"), REBUILD);
    assert!(run(&node, "tenants").contains("changes to orders produce no events"));
}

#[test]
fn only_a_changed_file_counts_as_changed_whatever_the_environment() {
    let (_site, mut node, _receiver) = Site::with_webhook("shop", "crm");
    node.set("relay.batch", 50).set_env("OUTBOXD_RELAY_BATCH", "7").start().expect("start daemon");
    let doctor = |node: &Node| {
        let output = node.command(&["doctor", "--json"]).env_remove("OUTBOXD_RELAY_BATCH").output();
        DoctorReport::from_output(&output.expect("run command"))
    };
    doctor(&node).assert_finding("running configuration", "ok", "the file is unchanged", "");
    node.set("relay.batch", 60).write_config().expect("write config");
    doctor(&node).assert_finding("running configuration", "warn", "has changed", "outboxd reload");
    // The variable overrides the key, so this reload changes nothing.
    run(&node, "reload");
    doctor(&node).assert_finding("running configuration", "ok", "the file is unchanged", "");
}

#[test]
fn foreign_configuration_is_ignored_but_a_typo_is_not() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let init = |text: &str| {
        let config = dir.path().join("config.toml");
        std::fs::write(&config, text).expect("write file");
        // Root ignores a file that the umask has left writable for the group.
        std::fs::set_permissions(&config, PermissionsExt::from_mode(0o644)).expect("set permissions");
        let mut command = isolated_command(crate::support::executable());
        let output = command.args(["db", "init", "--database", "app.db"]).current_dir(&dir).output().expect("run");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).contains("--config /dev/null"))
    };
    assert_eq!(init("title = 'Shop'\n[server]\nport = 3000\n"), (Some(0), false));
    assert_eq!(init("[relay]\nbatchh = 3\n"), (Some(78), false));
    assert_eq!(init("[log]\nlevel = 'info'\n[server]\nport = 3000\n"), (Some(78), true));
}

#[test]
fn maintenance_gets_no_other_advice_and_is_reported_if_it_is_interrupted() {
    let (dir, node) = offline_node("a");
    node.init(&[]).expect("db init");
    execute(&node, ORDERS);
    run(&node, "capture add orders");
    let during = dir.path().join("doctor.txt");
    let script = "\"$0\" doctor --config \"$1\" > \"$2\"; kill -9 $PPID";
    let mut command = node.command(&["maintenance", "--drop-triggers", "--", "sh", "-c", script]);
    command.args([crate::support::executable(), node.config(), during.clone()]).output().expect("run command");

    let during = std::fs::read_to_string(during).expect("read file");
    assert!(during.contains("when the maintenance has finished") && during.ends_with(" 0 warn, 1 fail\n"), "{during}");
    assert!(has_problem(&node.status().expect("get status"), "maintenance_unfinished"));
    let report = DoctorReport::run(&node);
    report.assert_finding("maintenance", "warn", "was interrupted", "-- true");
    report.assert_finding("captured tables", "fail", "orders", "-- true");
    run(&node, "maintenance -- true");
    assert!(DoctorReport::run(&node).check_finding("maintenance", "warn", "").is_err());
}
