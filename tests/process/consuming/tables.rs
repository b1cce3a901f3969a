//! A table handler that is fed by another daemon.

use outboxd_lab::application;
use outboxd_lab::node::Node;
use rusqlite::types::Value;

use crate::support::{World, await_eq, await_status, execute, run_args, s};

const STORES: &str = "CREATE TABLE store (id INTEGER PRIMARY KEY, boss INTEGER REFERENCES staff, code TEXT UNIQUE);
    CREATE TABLE staff (id INTEGER PRIMARY KEY, store INTEGER NOT NULL REFERENCES store, photo BLOB, note, edits DEFAULT 0);
    CREATE TRIGGER edited AFTER UPDATE OF note ON staff BEGIN UPDATE staff SET edits = edits + 1 WHERE id = NEW.id; END;";

const LINES: &str = "CREATE TABLE \"order lines\" (a TEXT, b INTEGER, n INTEGER, twice AS (n * 2), PRIMARY KEY (a, b))
    WITHOUT ROWID;";

fn rows(node: &Node, table: &str) -> Vec<Vec<Value>> {
    let conn = application::open(&node.database()).expect("open database");
    let mut query = conn.prepare(&format!("SELECT * FROM \"{table}\" ORDER BY 1, 2")).expect("prepare");
    let width = query.column_count();
    let rows = query.query_map([], |row| (0..width).map(|column| row.get(column)).collect()).expect("query");
    rows.collect::<Result<_, _>>().expect("read rows")
}

fn await_equal(source: &Node, copy: &Node, table: &str) {
    let expected = rows(source, table);
    await_eq(table, expected, s(30), || rows(copy, table));
}

#[test]
fn one_table_handler_keeps_a_database_equal() {
    let world = World::new();
    let mut site = world.node("site");
    let mut hub = world.node("hub");
    site.set("relay.format", "cloudevents").write_config().expect("write config");
    hub.set("relay.enabled", false).add_handler("*", "table", "").write_config().expect("write config");
    execute(&hub, STORES);
    execute(
        &site,
        &format!(
            "{STORES}{LINES} BEGIN; PRAGMA defer_foreign_keys = ON; INSERT INTO store VALUES (1, 1, 'x'), (2, 1, 'y');
            INSERT INTO staff (id, store, photo, note)
            VALUES (1, 1, x'cafe', 9007199254740993), (2, 1, 'cafe', 9e999), (3, 2, NULL, '9007199254740993'); COMMIT"
        ),
    );
    for command in [["capture", "add", "--all"], ["capture", "backfill", "--all"]] {
        run_args(&site, &command);
    }
    site.start().expect("start daemon");
    hub.start().expect("start daemon");
    execute(
        &site,
        "BEGIN; UPDATE store SET code = 'z' WHERE id = 1; UPDATE store SET code = 'x' WHERE id = 2;
        UPDATE store SET code = 'y' WHERE id = 1; COMMIT; UPDATE staff SET id = 4, note = 2.0 WHERE id = 3;
        INSERT INTO \"order lines\" VALUES ('a/b', 1, 2), (char(9, 10), 2, 3); UPDATE \"order lines\" SET b = 7 WHERE b = 2",
    );
    await_equal(&site, &hub, "store");
    await_equal(&site, &hub, "staff");

    await_status(&hub, "a missing table", s(30), |status| status.to_string().contains("no such table: order lines"));
    execute(&hub, LINES);
    await_equal(&site, &hub, "order lines");
}
