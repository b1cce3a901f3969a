//! What `copy init` and `copy compare` say and do after a migration of the source.

use serde_json::{Value, json};

use super::Pair;
use crate::support::{execute, open, run};

/// Returns a pair whose source has made the column `zip` text, after the copy got a row.
fn retyped() -> Pair {
    let pair = Pair::new("CREATE TABLE t (id INTEGER PRIMARY KEY, zip INTEGER)", &[&["t"]]);
    pair.succeeds("init", &[]);
    execute(&pair.copy, "INSERT INTO t VALUES (1, 1067)");
    execute(
        &pair.source,
        "DROP TABLE t; CREATE TABLE t (id INTEGER PRIMARY KEY, zip TEXT); INSERT INTO t VALUES (1, '01067')",
    );
    run(&pair.source, "capture refresh");
    pair
}

#[test]
fn init_names_a_changed_type_and_changes_it_only_with_alter() {
    const DIFFERENCE: &str = "t: the column zip is TEXT in the source and INTEGER in the copy\n";
    let pair = retyped();
    let stored = || open(&pair.copy).query_row("SELECT typeof(zip) FROM t", [], |row| row.get::<_, String>(0));
    for command in ["init", "compare"] {
        let output = pair.command(command, &[]).stdout;
        assert!(output.contains(DIFFERENCE) && output.contains(" --alter") && !output.contains("ready"), "{output}");
    }
    let report: Value = serde_json::from_str(&pair.succeeds("init", &["--json"])).expect("JSON");
    let expected = json!([
        {"table": "t", "kind": "type", "column": "zip", "source": "TEXT", "copy": "INTEGER", "keeps_values": false}
    ]);
    assert_eq!((&report["differences"], stored().as_deref()), (&expected, Ok("integer")));

    let output = pair.succeeds("init", &["--alter"]);
    assert!(output.contains("t: rebuilt\n") && output.contains("run `outboxd copy resync --database"), "{output}");
    assert_eq!(stored().as_deref(), Ok("text"));
    assert!(run(&pair.copy, "audit").contains("copy init"));
    assert!(!pair.succeeds("init", &["--alter"]).contains("rebuilt"));
}

#[test]
fn compare_names_the_tables_that_it_leaves_out() {
    let tables = ["a", "b", "c"].map(|name| format!("CREATE TABLE {name} (id INTEGER PRIMARY KEY);")).concat();
    let pair = Pair::new(&tables, &[&["a"], &["b"]]);
    pair.succeeds("init", &["--table", "a"]);
    execute(&pair.copy, "CREATE TABLE own (id)");
    let output = pair.succeeds("compare", &[]);
    for line in ["were not selected with --table for this copy: b", "are not captured: c", "only the copy has: own"] {
        assert!(output.contains(&format!("not compared: tables that {line}\n")), "{output}");
    }
}
