//! Tests of `capture backfill`: multiple tables, progress output, and the effect on other writers.

use std::time::Duration;

use outboxd_lab::node::{CommandOutput, Node};
use serde_json::json;

use super::{World, count_events, s};
use crate::support::{open, run, run_json};

#[test]
fn backfill_all_reports_skipped_tables() {
    let world = World::new();
    let mut node = world.node("shop");
    let application = open(&node);
    for table in ["a", "dropped", "rebuilt", "z"] {
        let sql = format!("CREATE TABLE {table} (id INTEGER PRIMARY KEY); INSERT INTO {table} VALUES (1), (2)");
        application.execute_batch(&sql).expect("create table");
        run(&node, &format!("capture add {table}"));
    }
    assert_eq!(run(&node, "capture backfill --all --dry-run"), "would create 8 events for 4 tables\n");
    assert_eq!(run(&node, "capture backfill --missed"), "no table has missed changes\n");
    assert_eq!(count_events(&node, "%"), 0);

    application.execute_batch("DROP TABLE dropped").expect("drop");
    let out = run(&node, "capture backfill --all");
    assert!(out.starts_with("dropped: skipped; "), "{out}");
    assert!(out.ends_with("\ncreated 6 events for 3 tables; 1 skipped\n"), "{out}");
    assert_eq!(count_events(&node, "%.snapshot"), 6);

    run(&node, "capture remove dropped");
    application
        .execute_batch("DROP TABLE rebuilt; CREATE TABLE rebuilt (id INTEGER PRIMARY KEY)")
        .expect("rebuild table");
    node.set("capture.restore", false).start().expect("start daemon");
    let partial = node.cli(&["capture", "backfill", "--all", "--as", "updated"]).expect("run command");
    assert_eq!(partial.code, Some(3), "{partial:?}");
    assert!(
        partial.stdout.starts_with("rebuilt: skipped; ") && partial.stdout.contains("capture refresh rebuilt"),
        "{partial:?}"
    );
    assert_eq!(count_events(&node, "%.updated"), 4);

    run(&node, "capture remove rebuilt");
    assert_eq!(
        run_json(&node, "capture backfill --all")[1],
        json!({"table": "z", "event_type": "z.snapshot", "rows": 2, "finished": true, "skipped": false, "detail": ""})
    );
    for invalid in [&["a", "--all"][..], &["--all", "--missed"], &[]] {
        assert_eq!(
            node.cli(&[&["capture", "backfill"], invalid].concat()).expect("run command").code,
            Some(2),
            "{invalid:?}"
        );
    }
    assert!(node.stop(s(20)).expect("stop").success());
}

/// Waits for a backfill for as long as it makes progress. Returns its output and the full minutes that it has taken.
///
/// On a busy host a backfill writes fewer rows per transaction and pauses longer, so its duration has no bound.
fn backfill_items(node: &Node) -> (CommandOutput, usize) {
    let mut minutes = 0;
    let mut events = 0;
    let output = node.cli_with(&["capture", "backfill", "items"], |backfill| {
        loop {
            let exit = backfill.wait(s(60));
            let earlier_events = std::mem::replace(&mut events, count_events(node, "items.snapshot"));
            if exit.is_ok() || events == earlier_events {
                return exit;
            }
            minutes += 1;
        }
    });
    (output.expect("run command"), minutes)
}

#[test]
fn large_backfill_shows_progress_and_does_not_starve_writers() {
    const ROWS: i64 = 20_000;
    let world = World::new();
    for with_daemon in [false, true] {
        let mut node = world.node(if with_daemon { "running" } else { "stopped" });
        let application = open(&node);
        let tables = format!(
            "CREATE TABLE items (id INTEGER PRIMARY KEY); CREATE TABLE samples (events INTEGER);
            WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS}) INSERT INTO items SELECT i FROM n"
        );
        application.execute_batch(&tables).expect("insert rows");
        run(&node, "capture add items");
        if with_daemon {
            node.set("relay.enabled", false).start().expect("start daemon");
        }
        let (output, minutes) = std::thread::scope(|scope| {
            let backfill = scope.spawn(|| backfill_items(&node));
            // The application uses SQLite's default busy handler and records the progress whenever it gets the lock.
            while !backfill.is_finished() {
                application.execute_batch("INSERT INTO samples SELECT max(seq) FROM outbox_events").expect("execute");
                std::thread::sleep(Duration::from_millis(2));
            }
            backfill.join().expect("join thread")
        });
        assert_eq!(output.stdout, format!("items: created {ROWS} events items.snapshot\n"), "{output:?}");
        assert!(output.stderr.starts_with(&format!("backfill: 0 of {ROWS} rows\n")), "{output:?}");
        // A long backfill prints a line every 30 seconds.
        assert!(output.stderr.lines().count() < 10 + 2 * minutes, "{output:?}");
        assert_eq!(count_events(&node, "items.snapshot"), ROWS);
        // Each transaction covers at most 256 rows, which leaves about 80 gaps or more.
        let gaps: i64 =
            application.query_row("SELECT count(DISTINCT events) FROM samples", [], |r| r.get(0)).expect("query");
        assert!(gaps >= 20, "the application wrote in {gaps} gaps");
    }
}
