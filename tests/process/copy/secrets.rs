//! A copy differs from its source in the values that the source withholds, and in nothing else.

use super::gaps::{SOURCE, source};
use super::{Pair, await_comparison, copy_node};
use crate::support::{World, execute, has_problem, run, run_args};

#[test]
fn copy_that_clears_the_value_before_a_secret_differs_until_the_column_is_included() {
    for outbox in ["app.db", "outboxd.db"] {
        let world = World::new();
        let mut source = source(&world, outbox);
        execute(&source, "ALTER TABLE t ADD name");
        source.start().expect("up");
        let mut copy = copy_node(&world, "hub", toml::Table::new());
        run_args(&copy, &["copy", "init", SOURCE]);
        copy.start().expect("up");
        execute(&source, "INSERT INTO t VALUES (1, 'older', 'title')");
        await_comparison(&copy, SOURCE, "the copy is equal: 1 row");

        execute(&source, "UPDATE t SET name = 'smtp_password', v = 'hidden'");
        let report = await_comparison(&copy, SOURCE, "v is withheld in the source and NULL in the copy\n");
        assert!(report.contains("the source withholds values of v") && report.contains("the copy differs"), "{report}");
        assert!(!report.contains("hidden") && !report.contains("outboxd copy resync"), "{report}");

        let options = toml::toml! { name = "t" include = ["v"] };
        source.set("capture.table", vec![options]).write_config().expect("written");
        run(&source, "reload");
        await_comparison(&copy, SOURCE, "the copy is equal: 1 row");
        assert!(!has_problem(&copy.status().expect("status"), "copy_diverged"));
        assert!(!copy.log().contains("withheld for a time"), "{}", copy.log());
    }
}

#[test]
fn withheld_column_differs_only_where_the_copy_has_an_older_value() {
    let pair = Pair::new("CREATE TABLE t (id INTEGER PRIMARY KEY, word DEFAULT 'unset')", &[&["t"]]);
    pair.succeeds("init", &[]);
    execute(&pair.source, "INSERT INTO t VALUES (1, 'hidden'); ALTER TABLE t RENAME word TO password");
    execute(&pair.copy, "INSERT INTO t (id) VALUES (1); ALTER TABLE t RENAME word TO password");
    for (value, is_equal) in [("password", true), ("NULL", true), ("'hidden'", true), ("'hidden before'", false)] {
        execute(&pair.copy, &format!("UPDATE t SET password = {value}"));
        let output = pair.command("compare", &[]);
        assert_eq!(output.code == Some(0), is_equal, "{value}: {output:?}");
        assert_eq!(output.stdout.contains("not compared"), is_equal, "{output:?}");
        assert!(!output.stdout.contains("hidden"), "{output:?}");
    }
}

#[test]
fn older_value_in_an_excluded_column_differs_until_it_is_cleared() {
    let pair = Pair::new("CREATE TABLE t (id INTEGER PRIMARY KEY, phone)", &[&["t"]]);
    pair.succeeds("init", &[]);
    run(&pair.source, "capture add t --exclude phone --refresh");
    execute(&pair.source, "INSERT INTO t VALUES (1, 'hidden')");
    execute(&pair.copy, "INSERT INTO t VALUES (1, 'hidden before')");
    let output = pair.command("compare", &[]);
    assert!(output.stdout.contains("older values of phone") && !output.stdout.contains("hidden"), "{output:?}");
    execute(&pair.copy, "UPDATE t SET phone = NULL");
    pair.succeeds("compare", &[]);
}

#[test]
fn new_column_that_the_source_withholds_is_named() {
    let pair = Pair::new("CREATE TABLE t (id INTEGER PRIMARY KEY)", &[&["t"]]);
    pair.succeeds("init", &[]);
    execute(&pair.source, "ALTER TABLE t ADD password");
    for verb in ["init", "compare"] {
        let output = pair.command(verb, &[]);
        let said = [&*output.stdout, &*output.stderr].concat();
        assert!(said.contains("columns of t that are not published: password"), "{output:?}");
    }
}
