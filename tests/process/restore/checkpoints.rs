//! With `database.checkpoint = "off"` a replicator owns the WAL, so outboxd never changes the main file.

use crate::support::{World, await_published, execute, query_i64, run, run_args, s};

#[test]
fn nothing_checkpoints_even_on_closing_the_last_connection() {
    // This writes enough pages to trigger an automatic checkpoint.
    const CARTS: &str = "CREATE TABLE carts (id INTEGER PRIMARY KEY, note TEXT);
        WITH RECURSIVE s (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 100)
        INSERT INTO carts SELECT i, hex(zeroblob(25000)) FROM s";
    let world = World::new();
    let mut node = world.node("shop");
    execute(&node, CARTS);
    node.set("database.checkpoint", "off").write_config().expect("config.toml");
    let database = node.database();
    let before = std::fs::read(&database).expect("readable");
    let assert_unchanged = |what: &str| assert!(std::fs::read(&database).expect("readable") == before, "{what}");

    for line in [
        "capture add carts",
        "capture backfill carts",
        "asset create pump --name Pump --material S45C",
        "pause",
        "resume",
        "db init",
        "db migrate --compat debezium",
        "db prune",
        "db check",
        "db backup copy.db",
        "db uninstall",
    ] {
        run_args(&node, &line.split(' ').collect::<Vec<_>>());
        assert_unchanged(line);
    }
    node.start().expect("daemon starts");
    await_published(&node, 101, s(20));
    assert!(node.stop(s(20)).expect("stopped").success());
    assert_unchanged("the daemon");

    run(&node, "db restore copy.db");
    assert_eq!(query_i64(&database, "SELECT count(*) FROM outbox_events"), 101);
}
