//! The triggers of both kinds of capture work in SQLite 3.35, the oldest version that an application may use, with every
//! unique index that this version accepts.
//!
//! Needs micromamba, which installs SQLite from conda-forge.

use std::io::{Seek, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use outboxd_capture as capture;
use outboxd_lab::application;
use outboxd_lab::node::Node;
use rusqlite::Connection;

use super::examples::packages;
use super::support::webhooks::Site;
use super::support::{eventually, query_string, s};

const PACKAGE: &str = "sqlite=3.35.*";

/// Up to this depth, no index may be omitted.
const ORDINARY_DEPTH: usize = 5;

fn shell() -> PathBuf {
    let home = packages("oldest-sqlite", PACKAGE, |home| {
        let create = ["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", PACKAGE];
        let output = Command::new("micromamba").args(create).arg("--prefix").arg(home.join("env")).output();
        let output = output.expect("micromamba runs");
        assert!(output.status.success(), "{output:?}");
    });
    home.join("env/bin/sqlite3")
}

/// Runs statements until one fails, and returns its error.
fn run(database: &Path, statements: &str) -> Result<(), String> {
    let mut script = tempfile::tempfile().expect("a file");
    // conda-forge raises this limit above SQLite's default.
    writeln!(script, ".limit expr_depth 1000\n.timeout 60000\n{statements}").expect("written");
    script.rewind().expect("rewound");
    let output = Command::new(shell()).arg("-bail").arg(database).stdin(script).output().expect("sqlite3 runs");
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

/// A table with a unique index under which two rows with the same `name` conflict.
struct Case {
    table: String,
    depth: usize,
    schema: String,
}

/// Returns a case for each depth that SQLite accepts. `index` returns the definition after the table's name.
fn sweep(index: impl Fn(usize) -> String) -> Vec<Case> {
    let case = |depth| {
        let table = format!("t{depth}");
        let schema = format!(
            "CREATE TABLE {table} (id INTEGER PRIMARY KEY, name TEXT); CREATE UNIQUE INDEX i{depth} ON {table} {};\n",
            index(depth)
        );
        Case { table, depth, schema }
    };
    let cases = Vec::from_iter((1..).map(case).take_while(|case| run(Path::new(":memory:"), &case.schema).is_ok()));
    assert!(cases.len() > ORDINARY_DEPTH);
    cases
}

fn nested(before: &str, after: &str, depth: usize) -> String {
    format!("{}name{}", before.repeat(depth), after.repeat(depth))
}

/// Starts a daemon that captures the cases into the file `outbox`, and waits for their triggers.
fn start(node: &mut Node, cases: &[Case], outbox: &str, image: &str) {
    let declare = |case: &Case| {
        let options = format!("name = '{}'\nimage = '{image}'", case.table);
        toml::Value::Table(options.parse().expect("TOML"))
    };
    node.set("database.path", outbox).set("capture.table", Vec::from_iter(cases.iter().map(declare)));
    if outbox == "app.db" {
        node.write_config().expect("write config");
        node.init(&[]).expect("db init");
    } else {
        node.set("capture.database", "app.db");
    }
    node.start().expect("start daemon");
    eventually("the triggers", s(600), || {
        const SQL: &str = "SELECT count(*) FROM sqlite_master WHERE name GLOB 'outboxd_*_insert_t*'";
        let conn = Connection::open(node.database()).expect("open database");
        match conn.query_row(SQL, [], |row| row.get::<_, u32>(0)) {
            Ok(tables) if tables as usize == cases.len() => Ok(()),
            other => Err(format!("{other:?}\n{}", node.log())),
        }
    });
}

/// Asserts that each table can be written, and that a displaced row has an event unless there is a warning.
fn assert_captured(cases: &[Case], outbox: &str, image: &str) {
    let site = Site::new();
    let mut node = site.bare_node("shop");
    let _receiver = site.webhook(&mut node, "none");
    node.set_webhook("none", "event_types", vec!["none"]);
    let schema = String::from_iter(cases.iter().map(|case| case.schema.as_str()));
    run(&node.database(), &format!("BEGIN;\n{schema}COMMIT;")).expect("create tables");
    start(&mut node, cases, outbox, image);
    let write = |Case { table, .. }: &Case| {
        format!(
            "INSERT INTO {table} (id, name) VALUES (1, 'a'); INSERT OR REPLACE INTO {table} (id, name) VALUES (2, 'a');
             UPDATE {table} SET name = 'b'; DELETE FROM {table} WHERE id = 2;\n"
        )
    };
    let writes = String::from_iter(cases.iter().map(write));
    run(&node.database(), &format!("BEGIN IMMEDIATE;\n{writes}COMMIT;")).expect("write with triggers");

    let outbox = node.dir().join(outbox);
    let history = |table: &str, id: u32| {
        let sql = format!(
            "SELECT coalesce(group_concat(substr(event_type, -7), ' ' ORDER BY seq), '') FROM outbox_events
             WHERE aggregate_type = '{table}' AND aggregate_id = '{id}'"
        );
        query_string(&outbox, &sql)
    };
    eventually("the last event", s(600), || match history(&cases[cases.len() - 1].table, 2) {
        events if events.ends_with("deleted") => Ok(()),
        events => Err(format!("{events}\n{}", node.log())),
    });
    node.stop(s(30)).expect("stop daemon");
    let conn = application::open(&outbox).expect("open outbox");
    let captures = capture::Captures::read(&conn).expect("read the captures");
    let warnings = captures.warnings(&conn, |_| true).expect("read warnings");
    for Case { table, depth, .. } in cases {
        assert_eq!(history(table, 2), "created updated deleted", "{table}");
        if warnings.iter().any(|(warned, _)| warned == table) {
            assert!(*depth > ORDINARY_DEPTH, "{table}: {warnings:?}");
        } else {
            assert_eq!(history(table, 1), "created deleted", "{table}");
        }
    }
    println!("{} {image}: {} of {} depths are omitted", outbox.display(), warnings.len(), cases.len());
}

fn assert_every_depth_is_captured(index: impl Fn(usize) -> String) {
    assert_always_captured(&sweep(index));
}

/// Tries both kinds of capture with both images.
fn assert_always_captured(cases: &[Case]) {
    for outbox in ["app.db", "outboxd.db"] {
        for image in ["after", "both"] {
            assert_captured(cases, outbox, image);
        }
    }
}

#[test]
fn nested_calls() {
    assert_every_depth_is_captured(|depth| format!("({})", nested("replace(", ", 'x', 'y')", depth)));
}

#[test]
fn nested_parentheses() {
    assert_every_depth_is_captured(|depth| format!("({} || '')", nested("(", ")", depth)));
}

#[test]
fn nested_cases() {
    assert_every_depth_is_captured(|depth| format!("({})", nested("CASE WHEN name = '' THEN 0 ELSE ", " END", depth)));
}

#[test]
fn unary_operators_in_a_partial_index() {
    assert_every_depth_is_captured(|depth| format!("(name) WHERE {} <> ''", nested("+ ", "", depth)));
}

#[test]
fn long_chains_of_operators() {
    assert_every_depth_is_captured(|depth| format!("({})", nested("", " || ''", depth * 24)));
}

#[test]
fn wide_index_and_many_indexes() {
    let columns = Vec::from_iter((0..300).map(|i| format!("c{i}")));
    let wide = format!(
        "CREATE TABLE t1 (id INTEGER PRIMARY KEY, name TEXT, {} DEFAULT 0, UNIQUE (name, {}));\n",
        columns.join(" DEFAULT 0, "),
        columns.join(", ")
    );
    let mut many = "CREATE TABLE t2 (id INTEGER PRIMARY KEY, name TEXT UNIQUE);\n".to_owned();
    many.extend((10..511).map(|i| format!("CREATE UNIQUE INDEX i{i} ON t2 (name) WHERE id = {i};\n")));
    let cases = [("t1", wide), ("t2", many)].map(|(table, schema)| Case { table: table.into(), depth: 1, schema });
    assert_always_captured(&cases);
}
