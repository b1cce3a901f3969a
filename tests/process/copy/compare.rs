//! `copy compare`.

use serde_json::{Value, json};

use super::Pair;
use crate::support::execute;

/// Returns the exit code and the JSON output.
fn report(pair: &Pair, options: &[&str]) -> (Option<i32>, Value) {
    let output = pair.command("compare", &[&["--json"], options].concat());
    (output.code, serde_json::from_str(&output.stdout).expect(&output.stderr))
}

fn counts(table: &Value) -> Value {
    json!([table["rows"], table["missing"], table["extra"], table["different"]])
}

#[test]
fn rows_are_compared_in_value_and_storage_type() {
    const ROWS: &str = "INSERT INTO t (k, v) VALUES ('a', 1), ('b', x'cafe'), ('c', 9e999), ('d', NULL), ('e', 'x')";
    let table = format!("CREATE TABLE t (k TEXT COLLATE NOCASE PRIMARY KEY, v, pin DEFAULT 1); {ROWS}");
    let pair = Pair::new(&table, &[&["t", "--exclude", "pin"]]);
    let notes = pair.command("init", &[]);
    assert_eq!(notes.code, Some(0), "{notes:?}");
    assert!(notes.stderr.contains("not copied: columns of t that are not published: pin"), "{notes:?}");
    execute(&pair.copy, &format!("ALTER TABLE t ADD own DEFAULT 2; {ROWS}"));
    assert!(pair.succeeds("compare", &[]).ends_with("the copy is equal: 5 rows in 1 table\n"));

    execute(
        &pair.copy,
        "UPDATE t SET v = 1.0 WHERE k = 'a'; UPDATE t SET v = 'cafe' WHERE k = 'b'; UPDATE t SET k = 'E' WHERE k = 'e';
        UPDATE t SET k = 'z' WHERE k = 'd'",
    );
    let expected = "\
TABLE  ROWS  MISSING  EXTRA  DIFFERENT
t      5     1        1      3
t: k = 'a' differs: v is 1 in the source and 1.0 in the copy
t: k = 'b' differs: v is x'cafe' in the source and 'cafe' in the copy
t: k = 'd' is missing from the copy
t: k = 'e' differs: k is 'e' in the source and 'E' in the copy
t: k = 'z' is only in the copy
not compared: columns of t that are not published: pin
not compared: columns of t that only the copy has: own
the copy differs in 1 of 1 table
to make the copy equal, run `outboxd copy resync --database ../site/app.db`
";
    let output = pair.command("compare", &[]);
    assert_eq!((output.code, output.stdout.as_str()), (Some(3), expected));
}

#[test]
fn examples_are_few_and_short_and_unapplied_events_are_counted() {
    let pair = Pair::new("CREATE TABLE t (id INTEGER PRIMARY KEY, v)", &[&["t"]]);
    pair.succeeds("init", &[]);
    execute(
        &pair.source,
        "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 50)
        INSERT INTO t SELECT i, zeroblob(999) FROM n;
        UPDATE outbox_events SET status = 'published', stream = 'EVENTS', stream_seq = seq WHERE seq <= 10",
    );
    execute(
        &pair.copy,
        "INSERT INTO t VALUES (1, NULL);
        INSERT INTO outboxd_inbox_position (durable, stream, stream_created, settled_seq) VALUES ('d', 'EVENTS', '', 4);
        INSERT INTO outboxd_inbox_waiting (inbox, failures, reason, stream, stream_seq, subject, payload, bytes)
            VALUES ('d', 0, 'why', 'EVENTS', 2, 's', x'', 0)",
    );
    let (_, report) = report(&pair, &[]);
    assert_eq!(counts(&report["tables"][0]), json!([50, 49, 0, 1]));
    let examples = report["tables"][0]["examples"].as_array().expect("a list");
    assert_eq!(examples.len(), 4);
    assert!(examples[0]["columns"][0]["source"].as_str().is_some_and(|text| text.ends_with("00'... (999 bytes)")));
    assert_eq!(report["backlog"], json!({"pending": 40, "failed": 0, "in_stream": 6, "waiting": 1, "dead": 0}));
    let text = pair.command("compare", &[]).stdout;
    assert!(text.contains("40 events pending") && text.contains("1 event waiting"), "{text}");
}

#[test]
fn handlers_decide_the_table_and_the_source_column() {
    let mut pair = Pair::new(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, v); INSERT INTO t VALUES (1, 'x');
        CREATE TABLE u (id INT PRIMARY KEY)",
        &[&["t", "--type", "thing"], &["u"]],
    );
    let handler = toml::toml! { event_type = "thing.*" apply = "table" table = "all things" source_column = "site" };
    pair.copy.set("inbox.enabled", true).set("inbox.handler", vec![handler]).write_config().expect("written");
    assert!(pair.command("init", &[]).stderr.contains("u: skipped; no handler"));
    execute(&pair.copy, "INSERT INTO \"all things\" VALUES ('site', 1, 'x'), ('other', 1, 'y'), ('other', 2, 'z')");
    assert!(pair.succeeds("compare", &[]).contains("the copy is equal for the source site: 1 row in 1 table"));
    assert_eq!(counts(&report(&pair, &["--source-name", "other"]).1["tables"][0]), json!([1, 0, 1, 1]));
    assert!(pair.command("compare", &["--source-name", "typo"]).stdout.contains("with --source-name"));
}

#[test]
fn unusable_tables_are_reported_and_the_others_compared() {
    let tables = ["a", "b", "c", "d"].map(|name| format!("CREATE TABLE {name} (id INT PRIMARY KEY, v);")).concat();
    let pair = Pair::new(&tables, &[&["d", "--type", "dee"], &["--all"]]);
    pair.copy.init(&[]).expect("db init");
    execute(&pair.copy, "CREATE TABLE b (id INT PRIMARY KEY); CREATE TABLE c (id, v); CREATE TABLE dee (v, ID UNIQUE)");
    let (code, report) = report(&pair, &[]);
    assert_eq!(code, Some(3));
    for (at, problem) in ["has no table a", "b has no column v", "c has no unique key on id"].into_iter().enumerate() {
        assert!(report["tables"][at]["problem"].as_str().is_some_and(|text| text.contains(problem)), "{report}");
    }
    assert_eq!((&report["tables"][3]["copy_table"], &report["tables"][3]["problem"]), (&json!("dee"), &Value::Null));
}
