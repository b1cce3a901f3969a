//! Compatibility with earlier releases: their databases are upgraded without loss, and their configuration files
//! still load.
//!
//! `tests/released/regenerate` records the fixtures by running [`scenario::record`] with each release's executable.
//! [`deliveries`], [`tenants`], [`external`], [`custom_events`], [`queries`], [`secrets`], [`passed`], [`replays`]
//! and [`waiting`] have scenarios of their own, for the releases that have those features.

mod captures;
mod custom_events;
mod deliveries;
mod external;
mod passed;
mod queries;
mod replays;
mod scenario;
mod secrets;
mod shop;
mod tenants;
mod waiting;
mod webhooks;

use std::path::{Path, PathBuf};

use outboxd_lab::application;
use outboxd_lab::node::Node;
use outboxd_lab::workdir::Workdir;
use outboxd_store::schema::{self, ddl};

use self::scenario::publish;
use super::support::{World, await_eq, execute, query_column, query_i64, run, s, try_run_json};

/// Each release with its schema version.
const RELEASES: [(&str, i64); 10] = [
    ("1b53c8f", 5),
    ("bc4fd0f", 1),
    ("666941e", 6),
    ("0cc00bf", 6),
    ("4ad82a2", 6),
    ("aae8e8c", 6),
    ("c20059a", 6),
    ("19870a5", 6),
    ("20149c5", 6),
    ("6cb8dc9", 6),
];

/// The releases without webhooks and tenants, and those with them.
const EARLY_RELEASES: &[(&str, i64)] = RELEASES.split_at(2).0;
const LATER_RELEASES: &[(&str, i64)] = RELEASES.split_at(2).1;

/// The releases with external captures, and with row versions in a copy.
const EXTERNAL_RELEASES: &[(&str, i64)] = RELEASES.split_at(3).1;

/// The releases with custom events in a captured file.
const EMIT_TABLE_RELEASES: &[(&str, i64)] = RELEASES.split_at(4).1;

/// The releases with captured queries and tombstones, which also judge each row for secrets.
const QUERY_RELEASES: &[(&str, i64)] = RELEASES.split_at(5).1;

/// The releases whose inbox records what it has passed in earlier streams.
const PASSED_RELEASES: &[(&str, i64)] = RELEASES.split_at(6).1;

/// The releases with `inbox replay`.
const REPLAY_RELEASES: &[(&str, i64)] = RELEASES.split_at(7).1;

/// The releases that replay while events wait.
const WAITING_RELEASES: &[(&str, i64)] = RELEASES.split_at(8).1;

/// The path of a release's fixture, without an extension.
fn fixture(release: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(release)
}

/// Returns the releases whose databases need an upgrade.
fn older_schemas() -> impl Iterator<Item = (&'static str, i64)> {
    RELEASES.into_iter().filter(|(_, version)| *version != ddl::VERSION)
}

/// Returns the fixtures of a scenario that only the later releases can run.
fn recordings(part: &str) -> impl Iterator<Item = PathBuf> {
    let releases = match part {
        external::PART => EXTERNAL_RELEASES,
        custom_events::PART => EMIT_TABLE_RELEASES,
        queries::PART | secrets::PART => QUERY_RELEASES,
        passed::PART => PASSED_RELEASES,
        replays::PART => REPLAY_RELEASES,
        waiting::PART => WAITING_RELEASES,
        _ => LATER_RELEASES,
    };
    releases.iter().map(move |(release, _)| fixture(&format!("{release}-{part}")))
}

/// Records a part of the scenario, and asserts that the recording can be continued.
fn assert_recording_continues(part: &str, record: fn(&Path, &Path), assert_continues: fn(&Path)) {
    let dir = Workdir::new("released").expect("a directory");
    let (executable, fixture) = scenario::recording_target(dir.path(), part);
    record(&executable, &fixture);
    assert_continues(&fixture);
}

fn await_rows(node: &Node, query: &str, expected: &[&str]) {
    await_eq(query, expected, s(30), || query_column(node, query));
}

fn schema_version(database: &Path) -> i64 {
    query_i64(database, "SELECT value FROM outboxd_meta WHERE key = 'schema_version'")
}

/// Returns the data that an upgrade must not change.
fn stored_data(node: &Node) -> Vec<String> {
    [
        "SELECT json_array(seq, event_id, aggregate_id, aggregate_version, status, stream_seq, payload_json) FROM outbox_events",
        "SELECT json_array(event_id, processed_at) FROM processed_events",
        "SELECT json_array(id, state, reason, hex(payload)) FROM inbox_events",
        "SELECT json_array(durable, stream_created, settled_seq, processed) FROM outboxd_inbox_position",
        "SELECT json_array(table_name, json_extract(spec, '$.type', '$.key', '$.image', '$.exclude', '$.inbound'), created_at)
         FROM outboxd_captures",
        "SELECT json_array(aggregate_type, aggregate_id, version) FROM outboxd_versions",
        "SELECT json_array(token, seqs, floor) FROM outboxd_leases",
        "SELECT value FROM outboxd_meta WHERE key = 'source'",
    ]
    .iter()
    .flat_map(|query| query_column(node, query))
    .collect()
}

/// Starts this build's daemon on a recorded database, and checks that everything continues where the release stopped.
fn assert_continues(world: &World, node: &mut Node) {
    // Otherwise the daemon would end the drift that is checked below, as soon as the schema has settled.
    node.set("capture.restore", false);
    node.start().expect("daemon starts");
    assert_eq!(schema_version(&node.database()), ddl::VERSION);

    // Events that were pending or in flight are published once. The failed and the scheduled one still wait.
    let unpublished = "SELECT event_id || ' ' || status FROM outbox_events WHERE status <> 'published' ORDER BY seq";
    await_rows(node, unpublished, &["too-large failed", "blocked pending", "scheduled pending"]);
    let scheduled = query_column(node, "SELECT available_at FROM outbox_events WHERE event_id = 'scheduled'");
    assert_eq!(scheduled, ["2099-01-01 09:00:00"]);
    let stream = world.client().messages("EVENTS").expect("the stream");
    let own_messages = stream.iter().filter(|message| message.header("ce-source") == "shop");
    let stored: Vec<String> =
        own_messages.map(|message| format!("{} {}", message.sequence, message.header("ce-id"))).collect();
    let published =
        "SELECT stream_seq || ' ' || event_id FROM outbox_events WHERE status = 'published' ORDER BY stream_seq";
    assert_eq!(stored, query_column(node, published));

    // The inbox applies the waiting event and a new one, and duplicates neither an effect nor a dead letter.
    execute(node, "CREATE TABLE late (id TEXT)");
    publish(world, "r0", "remote.seen", None);
    publish(world, "r4", "remote.seen", None);
    await_rows(node, "SELECT id FROM late", &["waits"]);
    await_rows(node, "SELECT id FROM effects", &["r0", "r1", "r2", "r3", "r4"]);
    let dead = query_column(node, "SELECT coalesce(event_id, subject) FROM inbox_events WHERE state = 'dead'");
    assert_eq!(dead, ["pump-old", "events.junk"]);

    // A dead letter that is retried does not overwrite a later version.
    assert_eq!(try_run_json(node, "inbox retry 1")[0]["state"], "dead");
    assert_eq!(query_column(node, "SELECT name || version FROM assets WHERE asset_id = 'pump'"), ["new2"]);

    // Captures continue their version numbers. The column that was added before the upgrade is still reported as drift
    // and not published.
    execute(node, "UPDATE orders SET state = 'sent'; DELETE FROM orders; UPDATE customers SET password = 'secret'");
    let captured = "SELECT event_type || ' ' || aggregate_version || ' ' || (payload_json -> 'data') FROM outbox_events
        WHERE aggregate_type IN ('order', 'customers') AND status = 'published' ORDER BY seq";
    await_rows(
        node,
        captured,
        &[
            r#"order.created 1 {"id":1,"state":"placed"}"#,
            r#"customers.created 1 {"id":1}"#,
            r#"order.updated 2 {"id":1,"state":"sent"}"#,
            r#"order.deleted 3 {"id":1,"state":"sent"}"#,
            r#"customers.updated 2 {"id":1}"#,
        ],
    );
    let captures = try_run_json(node, "capture list");
    assert_eq!([&captures[0]["state"], &captures[1]["state"]], ["drift", "ok"], "{captures}");
    assert!(captures[0]["detail"].as_str().is_some_and(|detail| detail.contains("password")), "{captures}");
    let conn = application::open(&node.database()).expect("open");
    assert_eq!(outboxd_capture::inline::gaps(&conn).expect("readable"), [], "no gap in the events is reported");
    assert_eq!(schema::differences(&conn).expect("readable"), [""; 0]);
    run(node, "capture refresh");
    run(node, "db check");
}

#[test]
fn daemon_continues_where_each_release_stopped() {
    for (release, version) in RELEASES {
        let (world, mut node) = scenario::unpack(&fixture(release));
        assert_continues(&world, &mut node);
        let backup = node.dir().join(format!("app.db.schema-{version}.bak"));
        if version == ddl::VERSION {
            assert!(!backup.exists(), "{release} needs no upgrade");
            continue;
        }
        assert_eq!(schema_version(&backup), version);
        assert!(node.log().contains(&backup.display().to_string()), "{}", node.log());
    }
}

#[test]
fn migration_keeps_every_row_and_column_and_is_idempotent() {
    const COLUMNS: &str = "SELECT t.name || '.' || c.name FROM sqlite_master t, pragma_table_info(t.name) c ORDER BY 1";
    for (release, version) in older_schemas() {
        let (_world, node) = scenario::unpack(&fixture(release));
        execute(&node, "CREATE TABLE _prisma_migrations (id)");
        let backup = node.dir().join(format!("app.db.schema-{version}.bak"));
        std::fs::write(&backup, "left by an upgrade that was undone").expect("written");
        let data = stored_data(&node);
        let columns = query_column(&node, COLUMNS);

        let output = run(&node, "db migrate");
        assert!(output.contains(&format!("schema version {version} was upgraded to {}", ddl::VERSION)), "{output}");
        assert_eq!(output.contains("\"outboxd_inbox_waiting\""), version == 5, "Prisma needs the new list: {output}");
        assert_eq!(stored_data(&node), data, "{release}");
        let unparseable = "SELECT name FROM sqlite_master WHERE sql LIKE '%DEFAULT (%'
            UNION SELECT t.name FROM sqlite_master t, pragma_table_info(t.name) c
            WHERE t.type = 'table' AND t.name LIKE 'outbox%' AND c.type = ''";
        assert_eq!(query_column(&node, unparseable), [""; 0], "{release}");
        let new_columns = query_column(&node, COLUMNS);
        assert_eq!(columns.iter().find(|column| !new_columns.contains(column)), None, "{release}");
        assert_eq!(query_column(&backup, COLUMNS), columns, "the stale backup was replaced");
        assert!(run(&node, "db migrate").contains("nothing to do"));

        run(&node, "db uninstall --yes --force");
        assert_eq!(query_column(&node, "SELECT name FROM sqlite_master WHERE name LIKE '%box%'"), [""; 0]);
    }
}

#[test]
fn database_with_the_current_schema_version_needs_no_migration() {
    for (release, _) in RELEASES.into_iter().filter(|(_, version)| *version == ddl::VERSION) {
        let (_world, node) = scenario::unpack(&fixture(release));
        let data = stored_data(&node);
        assert!(run(&node, "db migrate").contains("nothing to do"), "{release}");
        assert_eq!(stored_data(&node), data, "{release}");
    }
}

#[test]
fn failed_migration_changes_nothing() {
    const SCHEMA: &str = "SELECT coalesce(sql, name) FROM sqlite_master";
    for (release, version) in older_schemas() {
        let (_world, node) = scenario::unpack(&fixture(release));
        execute(
            &node,
            "CREATE TRIGGER last_step BEFORE INSERT ON outboxd_audit BEGIN SELECT RAISE(ABORT, 'injected'); END",
        );
        let before = (stored_data(&node), query_column(&node, SCHEMA));
        let failed = node.cli(&["db", "migrate"]).expect("command runs");
        assert!(failed.code != Some(0) && failed.stderr.contains("injected"), "{failed:?}");
        assert_eq!((stored_data(&node), query_column(&node, SCHEMA)), before);
        assert_eq!(schema_version(&node.database()), version);
    }
}

#[test]
fn migration_that_cannot_add_the_debezium_view_does_not_upgrade() {
    for (release, version) in older_schemas() {
        let (_world, node) = scenario::unpack(&fixture(release));
        execute(&node, "DROP VIEW outbox; CREATE TABLE outbox (id)");
        let refused = node.cli(&["db", "migrate", "--compat", "debezium"]).expect("command runs");
        assert!(refused.code != Some(0) && refused.stderr.contains("a table named outbox"), "{refused:?}");
        assert_eq!(schema_version(&node.database()), version);
        assert!(!node.dir().join(format!("app.db.schema-{version}.bak")).exists());
    }
}

/// A container's entry point may run these before it starts the daemon.
#[test]
fn commands_work_before_the_daemon_has_upgraded_the_database() {
    for (release, version) in older_schemas() {
        let (world, mut node) = scenario::unpack(&fixture(release));
        for command in ["db init", "db check", "db migrate --dry-run", "db uninstall", "events show blocked", "audit"] {
            run(&node, command);
        }
        assert_eq!(try_run_json(&node, "status")["outbox"]["failed"], 1);
        assert_eq!(try_run_json(&node, "events list --status failed")[0]["event_id"], "too-large");
        assert_eq!(try_run_json(&node, "inbox list").as_array().map(Vec::len), Some(2));
        let doctor = try_run_json(&node, "doctor").to_string();
        assert!(doctor.contains(&format!("version {version}, ")), "{doctor}");
        assert!(!doctor.contains("no such table: outbox") && !doctor.contains("no such column"), "{doctor}");
        assert_eq!(schema_version(&node.database()), version, "read-only commands do not upgrade the schema");

        assert_eq!(
            try_run_json(&node, "capture add orders --type order")[0]["state"],
            if version == 5 { "unchanged" } else { "refreshed" }
        );
        run(&node, "pause");
        run(&node, "resume");
        assert_continues(&world, &mut node);
    }
}

#[test]
fn database_of_each_release_can_be_restored() {
    for (release, _) in RELEASES {
        let (world, mut node) = scenario::unpack(&fixture(release));
        run(&node, "db backup copy.db");
        run(&node, "db restore copy.db");
        assert_continues(&world, &mut node);
    }
}

#[test]
fn dedupe_records_of_each_release_expire_without_an_inbox_and_spare_the_applications_rows() {
    for (release, schema) in RELEASES {
        let (_world, mut node) = scenario::unpack(&fixture(release));
        let mut kept = query_column(&node, "SELECT event_id FROM processed_events ORDER BY rowid");
        assert!(!kept.is_empty(), "{release}");
        // The times of schema 5 cannot be distinguished from an application's.
        kept.retain(|_| schema == 5);
        kept.push("shop:paid".into());
        execute(
            &node,
            "INSERT INTO processed_events SELECT 'shop:paid', datetime(min(processed_at)) FROM processed_events",
        );
        node.set("inbox.enabled", false).set("retention.processed", "1s").write_config().expect("config.toml");
        run(&node, "db prune");
        assert_eq!(query_column(&node, "SELECT event_id FROM processed_events ORDER BY rowid"), kept, "{release}");
    }
}

#[test]
fn unreleased_schema_version_is_rejected() {
    let (_world, node) = scenario::unpack(&fixture("1b53c8f"));
    execute(&node, "UPDATE outboxd_meta SET value = 3 WHERE key = 'schema_version'");
    let refused = node.cli(&["db", "migrate"]).expect("command runs");
    let message = "schema version 3, which no release wrote; restore a backup";
    assert!(refused.code != Some(0) && refused.stderr.contains(message), "{refused:?}");
    run(&node, "db init");
    assert_eq!(schema_version(&node.database()), 3);
}

#[test]
fn default_configuration_of_each_release_loads() {
    for (release, _) in RELEASES {
        let (_world, node) = scenario::unpack(&fixture(release));
        std::fs::copy(node.dir().join("default.toml"), node.config()).expect("copied");
        run(&node, "config check");
    }
}

/// Records this build, which keeps the recorder working for the next release. `regenerate` sets the variables.
#[test]
fn recording_can_be_continued() {
    let dir = Workdir::new("released").expect("a directory");
    let (executable, fixture) = scenario::recording_target(dir.path(), "");
    scenario::record(&executable, &fixture);
    let (world, mut node) = scenario::unpack(&fixture);
    assert_continues(&world, &mut node);
}
