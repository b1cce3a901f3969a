//! `capture backfill` for several tables, its progress, and its effect on other writers.

use std::time::Duration;

use serde_json::json;

use super::{World, events, json_of, open, run, s};

#[test]
fn all_tables_are_backfilled_and_the_others_skipped_with_the_reason() {
    let world = World::new();
    let mut node = world.node("shop");
    let application = open(&node);
    for table in ["a", "dropped", "rebuilt", "z"] {
        let sql = format!("CREATE TABLE {table} (id INTEGER PRIMARY KEY); INSERT INTO {table} VALUES (1), (2)");
        application.execute_batch(&sql).expect("a table");
        run(&node, &format!("capture add {table}"));
    }
    assert_eq!(run(&node, "capture backfill --all --dry-run"), "would make 8 events for 4 tables\n");
    assert_eq!(run(&node, "capture backfill --missed"), "no table has missed changes\n");
    assert_eq!(events(&node, "%"), 0);

    application.execute_batch("DROP TABLE dropped").expect("dropped");
    let out = run(&node, "capture backfill --all");
    assert!(out.starts_with("dropped: skipped; "), "{out}");
    assert!(out.ends_with("\nmade 6 events for 3 tables; 1 skipped\n"), "{out}");
    assert_eq!(events(&node, "%.snapshot"), 6);

    run(&node, "capture remove dropped");
    application.execute_batch("DROP TABLE rebuilt; CREATE TABLE rebuilt (id INTEGER PRIMARY KEY)").expect("rebuilt");
    node.set("capture.restore", false).start().expect("up");
    let partly = node.cli(&["capture", "backfill", "--all", "--as", "updated"]).expect("it ran");
    assert_eq!(partly.code, Some(3), "{partly:?}");
    assert!(
        partly.stdout.starts_with("rebuilt: skipped; ") && partly.stdout.contains("capture refresh rebuilt"),
        "{partly:?}"
    );
    assert_eq!(events(&node, "%.updated"), 4);

    run(&node, "capture remove rebuilt");
    assert_eq!(
        json_of(&node, "capture backfill --all --json")[1],
        json!({"table": "z", "event_type": "z.snapshot", "rows": 2, "finished": true, "skipped": false, "detail": ""})
    );
    for wrong in [&["a", "--all"][..], &["--all", "--missed"], &[]] {
        assert_eq!(node.cli(&[&["capture", "backfill"], wrong].concat()).expect("it ran").code, Some(2), "{wrong:?}");
    }
    assert!(node.stop(s(20)).expect("stopped").success());
}

#[test]
fn a_large_backfill_shows_progress_and_lets_the_application_write() {
    const ROWS: i64 = 20_000;
    let world = World::new();
    for with_daemon in [false, true] {
        let mut node = world.node(if with_daemon { "running" } else { "stopped" });
        let application = open(&node);
        let tables = format!(
            "CREATE TABLE items (id INTEGER PRIMARY KEY); CREATE TABLE samples (events INTEGER);
            WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS}) INSERT INTO items SELECT i FROM n"
        );
        application.execute_batch(&tables).expect("the rows");
        run(&node, "capture add items");
        if with_daemon {
            node.set("relay.enabled", false).start().expect("up");
        }
        let answer = std::thread::scope(|scope| {
            let backfill = scope.spawn(|| node.cli(&["capture", "backfill", "items"]).expect("it ran"));
            // The application has SQLite's default busy handler, and notes how far the backfill is whenever it gets the lock.
            while !backfill.is_finished() {
                application.execute_batch("INSERT INTO samples SELECT max(seq) FROM outbox_events").expect("written");
                std::thread::sleep(Duration::from_millis(2));
            }
            backfill.join().expect("no panic")
        });
        assert_eq!(answer.stdout, format!("items: made {ROWS} events items.snapshot\n"), "{answer:?}");
        assert!(answer.stderr.starts_with(&format!("backfill: 0 of {ROWS} rows\n")), "{answer:?}");
        assert!(answer.stderr.lines().count() < 10, "{answer:?}");
        assert_eq!(events(&node, "items.snapshot"), ROWS);
        // Beside a writer a transaction has at most 256 rows, so the backfill has about 80 gaps or more.
        let turns: i64 =
            application.query_row("SELECT count(DISTINCT events) FROM samples", [], |r| r.get(0)).expect("a count");
        assert!(turns >= 20, "the application wrote in {turns} gaps");
    }
}
