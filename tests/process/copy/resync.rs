//! `copy resync` between two daemons, for both kinds of capture.

use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};

use outboxd_lab::node::Node;
use outboxd_lab::receiver::Receiver;
use rusqlite::Connection;
use serde_json::{Value, json};

use super::{await_comparison, copy_node};
use crate::support::doctor::DoctorReport;
use crate::support::{World, await_status, execute, has_problem, open, run, run_args, s};

const SOURCE: &str = "../site/app.db";
const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, v)";
const DAMAGE: &str = "DELETE FROM t WHERE id = 1; UPDATE t SET v = 'local' WHERE id = 2; INSERT INTO t VALUES (-1, 0)";

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Inline,
    External,
}

/// Starts a source with a table of this many rows, and a copy, and waits until that is equal.
fn start(world: &World, kind: Kind, rows: usize, webhook: Option<&Receiver>) -> (Node, Node) {
    let mut source = world.bare_node("site");
    if let Some(receiver) = webhook {
        source.add_webhook("all", &receiver.url());
    }
    if kind == Kind::External {
        source.set("database.path", "outboxd.db").set("capture.database", "app.db").set("capture.tables", vec!["*"]);
    }
    source.write_config().expect("written");
    Connection::open(source.database()).and_then(|conn| conn.execute_batch(TABLE)).expect("created");
    if kind == Kind::Inline {
        source.init(&[]).expect("db init");
        run(&source, "capture add t");
    }
    source.start().expect("up");
    let fill = format!("WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows}) SELECT i, i FROM n");
    execute(&source, &format!("INSERT INTO t {fill}"));
    let mut copy = copy_node(world, "hub", toml::Table::new());
    run_args(&copy, &["copy", "init", SOURCE]);
    copy.start().expect("up");
    await_comparison(&copy, SOURCE, "the copy is equal");
    (source, copy)
}

fn await_confirmation(copy: &Node) -> Value {
    await_status(copy, "a confirmed table", s(40), |status| {
        let table = &status["copy"]["tables"][0];
        table["confirmed_at"].is_string() && table["resync"].is_null() && table["divergence"].is_null()
    })
}

fn repairs_the_copy_and_spares_webhooks(kind: Kind) {
    let world = World::new();
    let receiver = Receiver::start().expect("a receiver");
    let (source, copy) = start(&world, kind, 3, Some(&receiver));
    assert!(run(&copy, "status").contains("t: not yet confirmed by a resync"));
    execute(&copy, DAMAGE);
    let dry_run = run(&source, "capture backfill t --dry-run");
    let warning = "these webhooks would get an event for every row that passes their filter: all";
    assert!(dry_run.contains(warning), "{dry_run}");

    let sent: Value = serde_json::from_str(&run(&source, "copy resync --json")).expect("JSON");
    assert_eq!(sent, json!([{"table": "t", "rows": 3, "skipped": false, "detail": ""}]));
    await_confirmation(&copy);
    assert!(run_args(&copy, &["copy", "compare", SOURCE]).contains("the copy is equal: 3 rows"));
    assert!(run(&copy, "status").contains("t: last confirmed equal at 20"));

    execute(&source, "DELETE FROM t WHERE id = 3");
    receiver.wait_for_accepted(4, s(30)).expect("the deletion");
    await_status(&source, "an idle webhook", s(30), |status| status["webhooks"][0]["pending"] == 0);
    assert_eq!(receiver.accepted().len(), 4);
    let messages = world.client().messages("EVENTS").expect("the stream");
    let markers = Vec::from_iter(messages.iter().filter(|message| !message.header("ce-type").starts_with("t.")));
    assert!(markers.len() == 2 && markers.iter().all(|marker| marker.subject.contains(".outboxd_resync.")));
}

#[test]
fn resync_of_an_inline_capture_repairs_the_copy_and_spares_webhooks() {
    repairs_the_copy_and_spares_webhooks(Kind::Inline);
}

#[test]
fn resync_of_another_file_repairs_the_copy_and_spares_webhooks() {
    repairs_the_copy_and_spares_webhooks(Kind::External);
}

fn survives_writes_and_kills(kind: Kind) {
    let world = World::new();
    let (mut source, mut copy) = start(&world, kind, 3_000, None);
    execute(&copy, DAMAGE);
    let application = open(&source);
    let is_done = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            for id in (10..2_000).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let change = format!("DELETE FROM t WHERE id = {id} * 5; INSERT INTO t VALUES ({id} + 5000, 0)");
                application.execute_batch(&change).expect("written");
            }
        });
        let mut command = source.command(&["copy", "resync"]).stdout(Stdio::null()).spawn().expect("started");
        await_status(&copy, "the resync to begin", s(30), |status| {
            let table = &status["copy"]["tables"][0];
            table["resync"].is_object() || table["confirmed_at"].is_string()
        });
        for node in [&mut source, &mut copy] {
            node.kill().expect("killed");
            node.start().expect("up");
        }
        assert!(command.wait().expect("ended").success());
        is_done.store(true, Ordering::Relaxed);
    });
    await_confirmation(&copy);
    await_comparison(&copy, SOURCE, "the copy is equal");
}

#[test]
fn resync_of_an_inline_capture_survives_writes_and_kills() {
    survives_writes_and_kills(Kind::Inline);
}

#[test]
fn resync_of_another_file_survives_writes_and_kills() {
    survives_writes_and_kills(Kind::External);
}

#[test]
fn copy_advises_a_resync_after_the_stream_has_dropped_its_events() {
    let world = World::new();
    let (source, mut copy) = start(&world, Kind::Inline, 3, None);
    copy.stop(s(30)).expect("stopped");
    execute(&source, "DELETE FROM t WHERE id = 1");
    crate::support::await_published(&source, 4, s(30));
    let client = world.client();
    client.block_on(client.stream("EVENTS").expect("the stream").purge()).expect("purged");
    copy.start().expect("up");
    await_status(&copy, "the report", s(30), |status| has_problem(status, "copy_diverged"));
    DoctorReport::run(&copy).assert_finding(
        "copied tables",
        "warn",
        "t: the copy has missed events",
        "outboxd copy resync",
    );
    run(&source, "copy resync t");
    assert!(!has_problem(&await_confirmation(&copy), "copy_diverged"));
    await_comparison(&copy, SOURCE, "the copy is equal: 2 rows");
}

#[test]
fn copy_that_is_deleted_and_made_again_fills_itself() {
    let world = World::new();
    let (source, mut copy) = start(&world, Kind::Inline, 3, None);
    copy.stop(s(30)).expect("stopped");
    std::fs::remove_file(copy.database()).expect("removed");
    execute(&source, "DELETE FROM t WHERE id = 1");
    run_args(&copy, &["copy", "init", SOURCE]);
    copy.start().expect("up");
    await_comparison(&copy, SOURCE, "the copy is equal: 2 rows");
}

#[test]
fn discard_of_a_captured_change_names_the_resync() {
    let world = World::new();
    let (mut source, _copy) = start(&world, Kind::Inline, 3, None);
    source.stop(s(30)).expect("stopped");
    let discard = |change: &str| {
        execute(&source, change);
        let output = source.cli(&["events", "discard", "--pending", "--all", "--reason", "test"]).expect("it ran");
        format!("{}{}", output.stdout, output.stderr)
    };
    let output = discard("DELETE FROM t WHERE id = 1");
    assert!(output.contains("1 discarded") && output.contains("`outboxd copy resync"), "{output}");
    let output = discard(
        "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('a', 1, 'a.b', '{}')",
    );
    assert!(output.contains("1 discarded") && !output.contains("resync"), "{output}");
}

#[test]
fn source_advises_a_resync_after_a_restore_without_its_row_hashes() {
    let world = World::new();
    let (mut source, copy) = start(&world, Kind::Inline, 3, None);
    run(&source, "db backup backup.db");
    execute(&source, "INSERT INTO t VALUES (4, 'lost'); UPDATE t SET v = 'lost' WHERE id = 1");
    await_comparison(&copy, SOURCE, "the copy is equal: 4 rows");
    source.stop(s(30)).expect("stopped");
    run(&source, "db restore backup.db");
    std::fs::remove_file(source.dir().join("app.db.outboxd.hashes")).expect("removed");
    source.start().expect("up");
    await_status(&source, "the advice", s(30), |status| has_problem(status, "resync_due"));
    DoctorReport::run(&source).assert_finding("copies", "warn", "a restore has undone changes", "outboxd copy resync");
    run(&source, "copy resync");
    await_confirmation(&copy);
    await_comparison(&copy, SOURCE, "the copy is equal: 3 rows");
    await_status(&source, "the advice to end", s(30), |status| !has_problem(status, "resync_due"));
}

#[test]
fn restore_is_repaired_or_needs_a_resync_although_the_stream_was_purged() {
    for kind in [Kind::Inline, Kind::External] {
        let world = World::new();
        let (mut source, copy) = start(&world, kind, 3, None);
        run(&source, "db backup backup.db");
        execute(&source, "DELETE FROM t WHERE id = 1");
        await_comparison(&copy, SOURCE, "the copy is equal: 2 rows");
        source.stop(s(30)).expect("stopped");
        let client = world.client();
        client.block_on(client.stream("EVENTS").expect("the stream").purge()).expect("purged");
        if kind == Kind::External {
            // The later events would otherwise be carried over, and the restore would take nothing back.
            let outbox = Connection::open(source.dir().join("outboxd.db")).expect("opened");
            outbox.execute_batch("DELETE FROM outboxd_meta WHERE key = 'capture source'").expect("damaged");
        }
        let restored = run(&source, "db restore backup.db");
        assert!(restored.contains("the stream no longer has the events"), "{restored}");
        source.start().expect("up");
        if kind == Kind::Inline {
            await_comparison(&copy, SOURCE, "the copy is equal: 3 rows");
        }
        await_status(&source, "the advice", s(30), |status| {
            has_problem(status, "resync_due") == (kind == Kind::External)
        });
    }
}

#[test]
fn init_advises_a_resync_for_rows_from_before_the_capture() {
    for (kind, backfill) in [Kind::Inline, Kind::External].into_iter().flat_map(|kind| [(kind, false), (kind, true)]) {
        let world = World::new();
        let mut source = world.bare_node("site");
        source.init(&[]).expect("db init");
        let file = if kind == Kind::External { "shop.db" } else { "app.db" };
        let rows = format!("{TABLE}; INSERT INTO t VALUES (1, 1)");
        Connection::open(source.dir().join(file)).and_then(|conn| conn.execute_batch(&rows)).expect("created");
        if kind == Kind::External {
            source.set("capture.database", file);
        }
        source.set("capture.tables", vec!["t"]).set("capture.backfill", backfill).start().expect("up");
        let copy = copy_node(&world, "hub", toml::Table::new());
        let output = run_args(&copy, &["copy", "init", SOURCE]);
        assert_eq!(output.contains("outboxd copy resync"), !backfill, "{output}");
    }
}

#[test]
fn resync_is_refused_at_the_copy_and_without_a_daemon() {
    let world = World::new();
    let (mut source, copy) = start(&world, Kind::Inline, 1, None);
    let refusal = |node: &Node, table: &[&str]| {
        let output = node.cli(&[&["copy", "resync"], table].concat()).expect("it ran");
        assert_ne!(output.code, Some(0), "{output:?}");
        output.stderr
    };
    assert!(refusal(&copy, &[]).contains("run this command at the source"));
    assert!(refusal(&source, &["absent"]).contains("absent"));
    run(&source, "pause");
    assert!(refusal(&source, &[]).contains("publishing is paused; nothing was sent"));
    source.stop(s(30)).expect("stopped");
    assert!(refusal(&source, &[]).contains("no daemon is running on this database; nothing was sent"));
}

#[test]
fn copy_advises_a_resync_if_an_erasure_takes_changes_that_it_has_not_applied() {
    let world = World::new();
    let (source, mut copy) = start(&world, Kind::Inline, 3, None);
    let erase = |node: &Node, id| run_args(node, &["erase", "--aggregate", id, "--reason", "test", "--yes", "--force"]);
    copy.stop(s(30)).expect("stopped");
    execute(&source, "DELETE FROM t WHERE id = 2");
    crate::support::await_published(&source, 4, s(30));
    erase(&source, "t/2");
    copy.start().expect("up");
    await_status(&copy, "the report", s(30), |status| has_problem(status, "copy_diverged"));
    run(&source, "copy resync");
    await_confirmation(&copy);

    execute(&copy, "ALTER TABLE t RENAME v TO w");
    execute(&source, "UPDATE t SET v = 'anonymous' WHERE id = 1");
    await_comparison(&copy, SOURCE, "1 event waiting");
    assert!(erase(&copy, "t/1").contains("the copied row of t/1, which is out of date"));
    await_status(&copy, "the report", s(30), |status| has_problem(status, "copy_diverged"));
}

#[test]
fn changes_that_a_restored_outbox_reads_again_block_nothing() {
    let world = World::new();
    let (mut source, copy) = start(&world, Kind::External, 3, None);
    run(&source, "db backup backup.db");
    execute(&source, "UPDATE t SET v = 'first' WHERE id = 1");
    await_comparison(&copy, SOURCE, "the copy is equal");
    source.kill().expect("killed");
    run(&source, "db restore backup.db");
    source.start().expect("up");
    execute(&source, "UPDATE t SET v = 'second' WHERE id = 1");
    await_comparison(&copy, SOURCE, "the copy is equal");
    assert_eq!(source.status().expect("a status")["outbox"]["failed"], 0);
}

#[test]
fn resync_outlasts_a_lock_that_the_daemon_reports() {
    let world = World::new();
    let (source, copy) = start(&world, Kind::External, 3, None);
    let application = open(&source);
    application.execute_batch("BEGIN EXCLUSIVE; INSERT INTO t VALUES (4, 4)").expect("locked");
    let resync = source.command(&["copy", "resync"]).stdout(Stdio::null()).spawn().expect("started");
    await_status(&source, "the report of the lock", s(30), |status| status["capture"]["log"]["locked"] == true);
    // The command looks at the daemon five times a second.
    std::thread::sleep(s(1));
    application.execute_batch("COMMIT").expect("committed");
    assert!(resync.wait_with_output().expect("ended").status.success());
    await_confirmation(&copy);
}

fn await_problem(copy: &Node, is_reported: bool) {
    await_status(copy, "the report to change", s(30), |status| has_problem(status, "copy_diverged") == is_reported);
}

#[test]
fn new_column_is_equal_in_older_rows_or_reported() {
    const MIGRATION: &str = "BEGIN; CREATE TABLE new (id INTEGER PRIMARY KEY, v, plan DEFAULT 'trial');
        INSERT INTO new SELECT id, v, NULL FROM t; DROP TABLE t; ALTER TABLE new RENAME TO t; COMMIT";
    for kind in [Kind::External, Kind::Inline] {
        let world = World::new();
        let (source, copy) = start(&world, kind, 3, None);
        execute(&source, MIGRATION);
        if kind == Kind::Inline {
            run(&source, "capture refresh");
        }
        crate::support::eventually("copy init", s(30), || {
            copy.cli(&["copy", "init", SOURCE, "--alter"]).expect("it ran").ok()
        });
        if kind == Kind::Inline {
            await_problem(&copy, true);
            run(&source, "copy resync");
        }
        await_comparison(&copy, SOURCE, "the copy is equal");
        await_problem(&copy, false);
    }
}

#[test]
fn changed_formula_of_a_generated_column_is_reported_and_altered() {
    let world = World::new();
    let (source, copy) = start(&world, Kind::External, 3, None);
    execute(&source, "ALTER TABLE t ADD g AS (v * 2)");
    run_args(&copy, &["copy", "init", SOURCE]);
    execute(
        &source,
        "BEGIN; ALTER TABLE t DROP g; ALTER TABLE t ADD g AS (v * 3); COMMIT; UPDATE t SET v = 7 WHERE id = 1",
    );
    await_problem(&copy, true);
    run_args(&copy, &["copy", "init", SOURCE, "--alter"]);
    run(&source, "copy resync");
    await_confirmation(&copy);
    assert_eq!(open(&copy).query_row("SELECT sum(g) FROM t", [], |row| row.get(0)), Ok(36));
}

#[test]
fn rows_from_before_the_capture_are_reported_until_a_backfill_brings_them() {
    let world = World::new();
    let mut source = world.node("site");
    execute(&source, &format!("{TABLE}; INSERT INTO t VALUES (1, 1), (2, 2)"));
    run(&source, "capture add t");
    source.start().expect("up");
    let mut copy = copy_node(&world, "hub", toml::Table::new());
    run_args(&copy, &["copy", "init", SOURCE]);
    copy.start().expect("up");
    execute(&source, "INSERT INTO t VALUES (3, 3), (4, 4)");
    await_status(&copy, "the new rows", s(30), |status| status["inbox"]["processed"] == 2);
    await_problem(&copy, true);
    run(&source, "capture backfill t");
    await_comparison(&copy, SOURCE, "the copy is equal");
    await_problem(&copy, false);
}

/// So many waiting events that no routine recheck comes within a test.
const MANY: usize = 20;

#[test]
fn events_with_a_column_that_the_source_has_dropped_stop_waiting_at_a_resync() {
    let world = World::new();
    let (source, copy) = start(&world, Kind::External, MANY, None);
    execute(&source, "ALTER TABLE t ADD state DEFAULT 1");
    await_status(&copy, "events that wait for their column", s(30), |status| status["inbox"]["waiting"] == MANY);
    execute(&source, "ALTER TABLE t DROP state");
    await_status(&copy, "events without the column", s(30), |status| status["inbox"]["waiting"] == 2 * MANY);
    run(&source, "copy resync");
    await_status(&copy, "no waiting event", s(40), |status| status["inbox"]["waiting"] == 0);
    await_comparison(&copy, SOURCE, "the copy is equal");
}

#[test]
fn events_of_a_table_that_the_source_has_dropped_stop_waiting() {
    let world = World::new();
    let (source, mut copy) = start(&world, Kind::External, MANY, None);
    execute(&source, "CREATE TABLE drafts (id INTEGER PRIMARY KEY); INSERT INTO drafts SELECT id FROM t");
    await_status(&copy, "events that wait for their table", s(30), |status| status["inbox"]["waiting"] == MANY);
    run_args(&copy, &["copy", "init", SOURCE]);
    await_comparison(&copy, SOURCE, "the copy is equal");
    execute(&source, "ALTER TABLE drafts ADD state DEFAULT 1");
    await_status(&copy, "events that wait for their column", s(30), |status| status["inbox"]["waiting"] == MANY);
    // The first `copy init` has changed the schema. A restart ends the rechecks that this may still cause.
    copy.stop(s(30)).expect("stopped");
    copy.start().expect("up");
    await_status(&copy, "the same events", s(30), |status| status["inbox"]["durables"][0]["waiting"] == MANY);
    execute(&source, "DROP TABLE drafts");
    run_args(&copy, &["copy", "init", SOURCE, "--alter"]);
    await_status(&copy, "no waiting event", s(40), |status| status["inbox"]["waiting"] == 0);
}

#[test]
fn copy_is_created_from_the_backups_of_both_files() {
    let world = World::new();
    let (mut source, _) = start(&world, Kind::External, 3, None);
    let far = copy_node(&world, "far", toml::Table::new());
    let backups = far.dir().join("backups");
    std::fs::create_dir(&backups).expect("a directory");
    execute(&source, &format!("VACUUM INTO '{}/app.db'", backups.display()));
    run(&source, "db backup ../far/backups/outboxd.db");
    source.stop(s(30)).expect("stopped");
    std::fs::rename(source.dir(), source.dir().with_file_name("elsewhere")).expect("moved");
    for file in ["backups/app.db", "backups/outboxd.db"] {
        assert!(run_args(&far, &["copy", "init", file, "--alter"]).contains("ready to receive 1 table"), "{file}");
    }
    let comparison = far.cli(&["copy", "compare", "backups/app.db"]).expect("it ran").stdout;
    assert!(!comparison.contains("--database backups"), "{comparison}");
}

#[test]
fn script_of_a_copy_reports_each_table_with_older_rows_beside_unread_changes() {
    let world = World::new();
    let mut source = world.bare_node("site");
    source.set("database.path", "outboxd.db").set("capture.database", "app.db").set("capture.tables", vec!["*"]);
    source.write_config().expect("written");
    let tables = format!("{TABLE}; CREATE TABLE old (id INTEGER PRIMARY KEY); INSERT INTO old VALUES (1)");
    Connection::open(source.database()).and_then(|conn| conn.execute_batch(&tables)).expect("created");
    source.start().expect("up");
    await_status(&source, "the first comparison", s(30), |status| {
        let verified = status["capture"]["external"]["verified"].as_array();
        verified.is_some_and(|tables| tables.len() == 2 && tables.iter().all(|table| table["verified_at"].is_string()))
    });
    source.stop(s(30)).expect("stopped");
    execute(&source, "INSERT INTO t VALUES (1, 1), (2, 2)");
    let mut copy = copy_node(&world, "hub", toml::Table::new());
    let script = run_args(&copy, &["copy", "schema", SOURCE]);
    assert_eq!(script.matches("SET divergence").count(), 1, "{script}");
    Connection::open(copy.database()).and_then(|conn| conn.execute_batch(&script)).expect("created");
    copy.init(&[]).expect("db init");
    source.start().expect("up");
    copy.start().expect("up");
    await_problem(&copy, true);
    run(&source, "copy resync old");
    await_comparison(&copy, SOURCE, "the copy is equal");
    await_problem(&copy, false);
}

#[test]
fn table_whose_triggers_are_being_replaced_is_not_forgotten() {
    const UNFINISHED: &str = "UPDATE outboxd_log_captures SET record = json_set(record, '$.definition', NULL)
        WHERE aggregate_type = 't'";
    let world = World::new();
    let (mut source, copy) = start(&world, Kind::External, 3, None);
    execute(&source, "CREATE TABLE other (id INTEGER PRIMARY KEY); INSERT INTO other VALUES (1)");
    await_status(&copy, "an event that waits for its table", s(30), |status| status["inbox"]["waiting"] == 1);
    source.stop(s(30)).expect("stopped");
    Connection::open(source.dir().join("outboxd.db")).and_then(|conn| conn.execute(UNFINISHED, [])).expect("written");
    let output = run_args(&copy, &["copy", "init", SOURCE, "--alter"]);
    assert!(
        output.contains("t: the capture has not been updated") && !output.contains("no longer captured"),
        "{output}"
    );
}
