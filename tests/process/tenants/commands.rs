//! The command line for tenants, without a daemon.

use outboxd_lab::application::EventGenerator;
use outboxd_lab::node::Node;
use outboxd_lab::tenants::{FLAT, NESTED, Tenants};
use serde_json::{Value, json};

use crate::support::doctor::DoctorReport;
use crate::support::{World, assert_contains, create_tenants, execute, run_expecting, try_run};

#[track_caller]
pub(super) fn expect_json(node: &Node, command: &str, code: i32) -> Value {
    let output = try_run(node, &format!("{command} --json"));
    assert_eq!(output.code, Some(code), "{command}: {output:?}");
    serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{command}: {error}: {output:?}"))
}

/// Returns one field of each object in an array.
pub(super) fn column<'a>(rows: &'a Value, field: &str) -> Vec<&'a str> {
    rows.as_array().expect("an array").iter().map(|row| row[field].as_str().unwrap_or_default()).collect()
}

/// Returns a node with these tenants, each of which has the table `orders`.
pub(super) fn node_with(world: &World, pattern: &str, names: &[&str]) -> (Node, Tenants) {
    let mut node = world.node("saas");
    execute(&node, "CREATE TABLE orders (id INTEGER PRIMARY KEY, total REAL)");
    let tenants = create_tenants(&mut node, pattern, names);
    (node, tenants)
}

pub(super) fn commit(world: &World, tenants: &Tenants, name: &str, events: &mut EventGenerator, count: usize) {
    tenants.application(name, &world.expected).expect("opened").commit(&events.take(count)).expect("committed");
}

/// Adds the tenants `broken`, which is no database, and `plain`, which lacks our tables. Returns the latter's bytes.
fn add_unusable_files(tenants: &Tenants) -> Vec<u8> {
    std::fs::write(tenants.path("broken"), [b'x'; 8_192]).expect("written");
    let plain = rusqlite::Connection::open(tenants.path("plain")).expect("created");
    plain.execute_batch("CREATE TABLE orders (id INTEGER PRIMARY KEY, total REAL)").expect("created");
    std::fs::read(tenants.path("plain")).expect("read")
}

#[test]
fn mistakes_in_naming_a_tenant_are_explained() {
    let world = World::new();
    let (node, tenants) = node_with(&world, FLAT, &["acme", "globex"]);
    let unknown = run_expecting(&node, "events list --tenant acne", 69);
    assert_contains(&unknown, &["no tenant \"acne\"", "did you mean \"acme\"?", "`outboxd db init --tenant acne`"]);
    assert_contains(&run_expecting(&node, "db init --tenant ../escape", 2), &["contains a slash"]);
    assert!(!tenants.path("acne").exists() && !node.dir().join("escape.db").exists());
    for command in [
        "audit",
        "db backup b.db",
        "db restore b.db",
        "db uninstall",
        "db new-source",
        "events tail",
        "events retry --all",
        "asset get a",
        "webhook remove w",
    ] {
        assert_contains(&run_expecting(&node, command, 2), &["needs --tenant", "(acme, globex)"]);
    }
    assert_contains(&run_expecting(&node, "run --tenant acme", 2), &["--database"]);
    for command in ["status --tenant acme", "doctor --tenant acme", "tenants", "db new-source"] {
        assert_contains(
            &run_expecting(&node, &format!("--database tenants/acme.db {command}"), 2),
            &["is a single database"],
        );
    }
}

#[test]
fn init_creates_a_tenant_with_its_directory() {
    let world = World::new();
    let (node, tenants) = node_with(&world, NESTED, &[]);
    std::fs::remove_dir(tenants.root()).expect("removed");
    assert_contains(&run_expecting(&node, "status", 69), &["cannot list the tenants", "db init --tenant NAME"]);
    DoctorReport::run(&node).assert_finding("tenants", "fail", "cannot list", "db init --tenant NAME");
    run_expecting(&node, "db init --tenant new --example", 0);
    run_expecting(&node, "asset create pump --name Pump --material steel --tenant new", 0);
    assert_eq!(column(&expect_json(&node, "events list --tenant new", 0), "event_type"), ["asset.created"]);
    assert_eq!(column(&expect_json(&node, "tenants list", 0), "name"), ["new"]);
}

#[test]
fn bad_file_is_named_and_does_not_stop_the_others() {
    let world = World::new();
    let (node, tenants) = node_with(&world, FLAT, &["a", "z"]);
    let plain = add_unusable_files(&tenants);
    for command in
        ["capture add orders", "capture list", "db migrate", "db prune", "events list", "pause", "resume", "verify"]
    {
        let output = run_expecting(&node, command, 3);
        assert_contains(&output, &["tenant broken: ", "not a SQLite database", "4 tenants: 2 ", "1 failed, 1 skipped"]);
    }
    assert_contains(&run_expecting(&node, "db check", 1), &["broken: ", "1 skipped", "1 failed a check"]);
    let captures = expect_json(&node, "capture list", 3);
    assert_eq!(column(&captures, "tenant"), ["a", "broken", "z"]);
    assert_eq!(column(&captures, "table"), ["orders", "", "orders"]);
    assert_contains(column(&captures, "error")[1], &["not a SQLite database"]);
    assert_eq!(std::fs::read(tenants.path("plain")).expect("read"), plain);

    assert_contains(
        &run_expecting(&node, "db init", 3),
        &["plain:\n", "created outboxd's tables", "a, z:\n", "3 done"],
    );
    // The tables must not be left in the WAL, because files get copied.
    std::fs::copy(tenants.path("plain"), tenants.path("copy")).expect("copied");
    run_expecting(&node, "db check --tenant copy", 0);
}

#[test]
fn many_files_need_few_descriptors_and_few_lines() {
    let world = World::new();
    let (mut node, tenants) = node_with(&world, FLAT, &[]);
    tenants.create_many(60).expect("created");
    node.limit_descriptors(96);
    for command in
        ["db init", "db migrate", "capture add orders", "capture backfill --all", "db check", "pause", "resume"]
    {
        let output = run_expecting(&node, command, 0);
        assert_contains(&output, &["60 tenants: 60 "]);
        assert!(output.lines().count() < 30, "{command}: {output}");
    }
    let doctor = run_expecting(&node, "doctor", 3);
    assert_contains(&doctor, &["60 tenants: 60 checked"]);
    assert!(doctor.lines().count() < 60, "{doctor}");
    DoctorReport::run(&node).assert_finding("open files", "warn", "the limit is 96", "LimitNOFILE");
    assert_eq!(expect_json(&node, "status", 0)["tenants"]["total"], 60);
}

#[test]
fn events_of_all_tenants_share_one_order_and_limit() {
    let world = World::new();
    let (node, tenants) = node_with(&world, FLAT, &["a", "b"]);
    for (name, first) in [("a", 0), ("b", 1)] {
        commit(&world, &tenants, name, &mut EventGenerator::new(name, 1), 3);
        let date =
            format!("UPDATE outbox_events SET created_at = '2020-01-01 00:00:0' || ({first} + 2 * seq) || '.000'");
        execute(&tenants.path(name), &date);
    }
    assert_eq!(column(&expect_json(&node, "events list --limit 3", 0), "tenant"), ["b", "a", "b"]);
    assert_eq!(column(&expect_json(&node, "events list --status pending --limit 3", 0), "tenant"), ["a", "b", "a"]);
    assert!(run_expecting(&node, "events list", 0).starts_with("TENANT"));
}

#[test]
fn status_and_list_read_the_files_without_a_daemon() {
    let world = World::new();
    let (node, tenants) = node_with(&world, FLAT, &["a", "busy", "paused"]);
    add_unusable_files(&tenants);
    commit(&world, &tenants, "busy", &mut EventGenerator::new("e", 2), 5);
    run_expecting(&node, "pause --tenant paused", 0);
    let status = expect_json(&node, "status", 0);
    let counts = ["total", "active", "failed", "uninitialized", "paused"].map(|name| &status["tenants"][name]);
    assert_eq!(json!([status["state"], status["outbox"]["pending"], counts]), json!(["stopped", 5, [5, 0, 1, 1, 1]]));
    assert_contains(
        &run_expecting(&node, "status", 0),
        &["5 in all: 0 active, 1 failed", "broken: ", "busy: 5 pending"],
    );
    assert_eq!(column(&expect_json(&node, "tenants", 0), "name"), ["broken", "paused", "busy", "a", "plain"]);
    let busy = expect_json(&node, "status --tenant busy", 0);
    assert_eq!(json!([busy["outbox"]["pending"], busy["tenant"]["state"]]), json!([5, "waiting"]));
}

#[test]
fn suggested_commands_name_the_tenant() {
    let world = World::new();
    let (node, tenants) = node_with(&world, FLAT, &["a", "b"]);
    add_unusable_files(&tenants);
    assert_contains(&run_expecting(&node, "events list --tenant plain", 69), &["`outboxd db init --tenant plain`"]);
    assert_contains(&run_expecting(&node, "db uninstall --tenant a", 0), &["`outboxd db backup --tenant a FILE`"]);
    commit(&world, &tenants, "b", &mut EventGenerator::new("e", 1), 1);
    execute(&tenants.path("b"), "UPDATE outbox_events SET status = 'failed', last_error = 'run `outboxd db check`'");
    for command in ["doctor", "doctor --tenant b"] {
        assert_contains(&try_run(&node, command).stdout, &["`outboxd events retry --tenant b ID`"]);
    }
    assert_contains(&run_expecting(&node, "events list --tenant b", 0), &["run `outboxd db check`"]);
}

#[test]
fn doctor_checks_the_shared_parts_once() {
    let world = World::new();
    let (node, tenants) = node_with(&world, NESTED, &["a", "b", "c"]);
    std::fs::write(tenants.path("c"), [b'x'; 8_192]).expect("written");
    let report = DoctorReport::run(&node);
    let tenants_of = |check: &str| -> Vec<&Value> {
        report.findings.iter().filter(|finding| finding["check"] == check).map(|finding| &finding["tenant"]).collect()
    };
    for check in ["nats", "stream", "disk", "daemon", "directory", "open files"] {
        assert_eq!(tenants_of(check), [&Value::Null], "{check}");
    }
    assert_eq!(tenants_of("file watches").len(), usize::from(cfg!(target_os = "linux")));
    assert_eq!(json!(tenants_of("integrity")), json!(["a", "b"]));
    report.assert_finding("database", "fail", "c/main.sqlite3 is not a SQLite database", "");
    // Copies of a template get their own sources later.
    report.assert_finding("source", "ok", "no two files", "");
}
