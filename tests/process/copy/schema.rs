//! `copy schema` and `copy init`.

use rusqlite::Connection;

use super::Pair;
use crate::support::{execute, open, run};

/// Returns the part of the script that creates the tables, after running all of it twice on an empty database.
fn script(pair: &Pair, options: &[&str]) -> (String, Connection) {
    let script = pair.succeeds("schema", options);
    let conn = Connection::open_in_memory().expect("open");
    conn.execute_batch(&script.repeat(2)).expect(&script);
    let (tables, _) = script.split_once("\n-- the source's current tables").expect(&script);
    (tables.into(), conn)
}

#[test]
fn script_keeps_what_affects_values_and_lookups() {
    let pair = Pair::new(
        "CREATE TABLE parent (id INTEGER PRIMARY KEY AUTOINCREMENT, price DECIMAL(10, 2) DEFAULT -1.5, any);
        CREATE TABLE [order \"lines\"] (
            a TEXT COLLATE nocase NOT NULL CHECK (a COLLATE RTRIM <> ''), -- why, (
            b INTEGER REFERENCES parent ON DELETE SET DEFAULT,
            `as` TEXT DEFAULT word,
            at TEXT DEFAULT (date('now') -- today
            ),
            twice INT GENERATED ALWAYS AS (CAST(b AS INT) * 2) STORED,
            PRIMARY KEY (a, b), UNIQUE (`as` COLLATE RTRIM)
        ) WITHOUT ROWID, STRICT;
        CREATE UNIQUE INDEX \"by (at\" ON [order \"lines\"] (lower(at) DESC) WHERE b > 0; -- recent
        CREATE TRIGGER touch AFTER INSERT ON parent BEGIN SELECT 1; END;
        CREATE TABLE private (id INTEGER PRIMARY KEY)",
        &[&["parent"], &["order \"lines\""]],
    );
    let expected = r#"CREATE TABLE IF NOT EXISTS "order ""lines""" (
    "a" TEXT COLLATE NOCASE,
    "b" INTEGER,
    "as" TEXT DEFAULT word,
    "at" TEXT DEFAULT (date('now')),
    "twice" INT GENERATED ALWAYS AS (CAST(b AS INT) * 2) STORED,
    PRIMARY KEY ("a", "b"),
    UNIQUE ("as" COLLATE RTRIM)
) STRICT, WITHOUT ROWID;
CREATE UNIQUE INDEX IF NOT EXISTS "by (at" ON "order ""lines""" (lower(at) DESC) WHERE b > 0;

CREATE TABLE IF NOT EXISTS "parent" (
    "id" INTEGER,
    "price" DECIMAL(10, 2) DEFAULT -1.5,
    "any",
    PRIMARY KEY ("id")
);
"#;
    assert_eq!(script(&pair, &[]).0, expected);
    assert!(expected.ends_with(&script(&pair, &["--table", "PARENT", "--table", "parent"]).0));
    assert!(pair.command("schema", &["--table", "private"]).stderr.contains("private is not captured"));
}

#[test]
fn unpublished_columns_are_left_out_with_what_depends_on_them() {
    let pair = Pair::new(
        "CREATE TABLE users (id INTEGER PRIMARY KEY, badge INTEGER UNIQUE, pin TEXT UNIQUE,
            \"has\npin\" AS (\"pin\" > ''));
        CREATE INDEX by_pin ON users (lower(\"pin\"))",
        &[&["users", "--key", "badge", "--exclude", "pin", "--include", "has\npin"]],
    );
    execute(&pair.source, "ALTER TABLE users ADD COLUMN api_token TEXT");
    let (script, conn) = script(&pair, &[]);
    let expected = "-- users: the generated column has\\npin is an ordinary column in the copy; it uses the column pin, which the events do not contain under that name
-- users: the index by_pin is left out of the copy; it uses the column pin, which the events do not contain under that name
CREATE TABLE IF NOT EXISTS \"users\" (
    \"id\" INTEGER,
    \"badge\" INT,
    \"has\npin\",
    PRIMARY KEY (\"badge\"),
    UNIQUE (\"id\")
);
";
    assert_eq!(script, expected);
    conn.execute_batch("INSERT INTO users VALUES (1, 'not a rowid', 1)").expect("the key holds text, as in the source");
}

#[test]
fn merged_tables_are_unique_per_source() {
    let pair = Pair::new(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, a UNIQUE, b); CREATE UNIQUE INDEX by_b ON t (abs(b))",
        &[&["t"]],
    );
    let (_, conn) = script(&pair, &["--source-column", "site"]);
    let insert = |row: &str| conn.execute(&format!("INSERT INTO t (site, id, a, b) VALUES ({row})"), []).is_ok();
    let rows = ["'n', 1, 1, 1", "'s', 1, 1, 1", "'s', 1, 2, 2", "'s', 2, 1, 2", "'s', 2, 2, -1"];
    assert_eq!(rows.map(insert), [true, true, false, false, false]);
    assert!(pair.command("schema", &["--source-column", "A"]).stderr.contains("t already has a column A"));
}

#[test]
fn init_adds_what_an_existing_copy_lacks() {
    let pair = Pair::new("CREATE TABLE t (id INTEGER PRIMARY KEY)", &[&["t"]]);
    assert!(pair.succeeds("init", &[]).starts_with("t: created\n"));
    execute(&pair.copy, "INSERT INTO t VALUES (1)");
    execute(
        &pair.source,
        "ALTER TABLE t ADD n INT NOT NULL DEFAULT 7; ALTER TABLE t ADD at DEFAULT CURRENT_TIME;
        CREATE INDEX by_n ON t (n); CREATE TABLE u (id TEXT PRIMARY KEY)",
    );
    run(&pair.source, "capture add u");
    let output = pair.succeeds("init", &[]);
    let changes = "t: column n added\nt: column at added\nt: index by_n created\nu: created\n";
    assert!(output.starts_with(changes), "{output}");
    assert_eq!(open(&pair.copy).query_row("SELECT n FROM t", [], |row| row.get(0)), Ok(7));
    assert_eq!(pair.succeeds("init", &[]).lines().count(), 1);
    assert!(pair.command("init", &["--source-column", "site"]).stderr.contains("cannot be added to its key"));
}

#[test]
fn mistakes_are_refused_without_creating_the_copy() {
    let pair = Pair::new("CREATE TABLE t (id INTEGER PRIMARY KEY)", &[]);
    assert!(pair.command("init", &[]).stderr.contains("outboxd capture add --all --backfill"));
    assert!(pair.command("init", &["../site/app.db"]).stderr.contains("is both the source and the copy"));
    let output = pair.copy.cli(&["copy", "init", "absent.db"]).expect("it ran");
    assert!(output.code == Some(69) && output.stderr.contains("no database at absent.db"), "{output:?}");
    assert!(pair.command("compare", &[]).stderr.contains("outboxd copy init"));
    assert!(!pair.copy.database().exists());
}
