//! A copy that merges the files of all tenants, while these are renamed, removed and created again.

use outboxd_lab::node::Node;
use rusqlite::Connection;

use super::{await_comparison, copy_node};
use crate::support::doctor::DoctorReport;
use crate::support::{World, await_status, has_problem, open, problems, run, run_args, s};

const PATTERN: &str = "../saas/tenants/{tenant}.db";

fn write(source: &Node, tenant: &str, sql: &str) {
    let conn = Connection::open(source.dir().join(format!("tenants/{tenant}.db"))).expect("open");
    conn.busy_timeout(s(30)).and_then(|()| conn.execute_batch(sql)).expect(sql);
}

fn create(source: &Node, tenant: &str, rows: &str) {
    run_args(source, &["db", "init", "--tenant", tenant]);
    write(source, tenant, "CREATE TABLE t (id INTEGER PRIMARY KEY, v)");
    run_args(source, &["capture", "add", "t", "--tenant", tenant]);
    write(source, tenant, &format!("INSERT INTO t VALUES {rows}"));
}

#[test]
fn rows_of_former_tenants_are_reported_and_stay_until_a_command_removes_them() {
    let world = World::new();
    let mut source = world.bare_node("saas");
    std::fs::create_dir(source.dir().join("tenants")).expect("created");
    source.unset("source").set("database.path", "tenants/{tenant}.db").write_config().expect("written");
    ["acme", "bolt", "core"].into_iter().for_each(|tenant| create(&source, tenant, "(1, 'a'), (2, 'b')"));
    source.start().expect("up");
    let mut hub = copy_node(&world, "hub", toml::toml! { source_column = "tenant" });
    run_args(&hub, &["copy", "init", PATTERN]);
    hub.start().expect("up");
    await_comparison(&hub, PATTERN, "the copy is equal: 6 rows of 3 tenants");

    let [remove_acme, remove_bolt] = ["acme", "bolt"].map(|tenant| {
        let output = run_args(&source, &["tenants", "remove", tenant, "--yes"]);
        let (_, advice) = output.split_once("until you run `outboxd ").expect("advice");
        advice.split_once('`').expect("a command").0.to_owned()
    });
    source.stop(s(30)).expect("stopped");
    let duplicate = source.dir().join("tenants/twin.db");
    write(&source, "core", &format!("VACUUM INTO '{}'", duplicate.display()));
    let output = run(&source, "tenants remove twin --yes --force");
    assert!(!output.contains("copy remove"), "that would remove the rows of core: {output}");
    let [from, to] = ["core", "corp"].map(|tenant| source.dir().join(format!("tenants/{tenant}.db")));
    Connection::open(&from).and_then(|conn| conn.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)")).expect("emptied");
    std::fs::rename(from, to).expect("renamed");
    create(&source, "acme", "(1, 'new')");
    write(&source, "corp", "UPDATE t SET v = 'renamed' WHERE id = 1");
    source.start().expect("up");

    let has_both =
        |status: &serde_json::Value| status["copy"]["conflicts"].as_array().is_some_and(|all| all.len() == 2);
    let status = await_status(&hub, "two conflicts", s(30), has_both);
    assert!(has_problem(&status, "copy_sources_mixed"));
    DoctorReport::run(&hub).assert_finding("copied tables", "warn", "not kept apart", "outboxd copy move core corp");
    let advice = format!("bolt has rows but no file; to remove them, run `outboxd {remove_bolt}");
    let report = await_comparison(&hub, PATTERN, &advice);
    assert!(report.contains("core was renamed to corp"), "{report}");
    let inherited = "SELECT count(*) FROM t WHERE tenant = 'acme' AND v <> 'new'";
    assert_eq!(open(&hub).query_row(inherited, [], |row| row.get::<_, i64>(0)), Ok(0));

    assert_eq!(run(&hub, "copy remove bolt --dry-run"), "t: would remove 2 rows\n");
    assert_eq!(run(&hub, &remove_bolt), "t: removed 2 rows\n");
    assert_eq!(run(&hub, "copy move core corp"), "t: moved 1 row, removed 1 row\n");
    // The advice is followed after a new tenant has taken the name, and then once more.
    assert_eq!(run(&hub, &remove_acme), "t: removed 2 rows\n");
    assert!(hub.cli(&Vec::from_iter(remove_acme.split(' '))).expect("it ran").stderr.contains("has no source"));
    await_comparison(&hub, PATTERN, "the copy is equal: 3 rows of 2 tenants");
    assert!(hub.cli(&["copy", "remove", "acmee"]).expect("it ran").stderr.contains("did you mean"));

    run(&source, "copy resync");
    await_status(&hub, "a confirmed table", s(30), |status| {
        status["copy"]["tables"][0]["confirmed_at"].is_string() && problems(status).is_empty()
    });
}
