//! A captured table keeps its type and its restrictions under a new name, or is held back.

use outboxd_capture::CaptureOptions;
use outboxd_capture::declared::Declarations;
use outboxd_capture::external::Notice;
use outboxd_capture::inline::declared;
use serde_json::json;

use super::kinds::{Kind, backup};
use super::{TestDb, names, of};

const COLUMNS: &str = "(id INTEGER PRIMARY KEY, name, diagnosis)";

/// Captures all tables. The row of `people` has been delivered.
fn people(is_restricted: bool) -> TestDb {
    let mut file = Kind::External.file(&format!("CREATE TABLE people {COLUMNS}"));
    if is_restricted {
        file.capture(&CaptureOptions { columns: names(&["name"]), ..of("people") });
    }
    file.declare_all();
    file.run("INSERT INTO people VALUES (1, 'Ann', 'private')");
    file.clear_events();
    file
}

impl TestDb {
    /// Replaces `people` by `customers`, which gets the rows of this query.
    fn move_people(&self, rows: &str) {
        self.run(&format!("CREATE TABLE customers {COLUMNS}; INSERT INTO customers {rows}; DROP TABLE people"));
        self.daemon().settle();
    }

    /// Returns the reason of a skipped table, and whether it counts as a problem.
    fn why_skipped(&self, table: &str) -> (String, bool) {
        let skipped = self.skipped().into_iter().find(|skipped| skipped.table == table).unwrap();
        (skipped.reason, skipped.is_problem)
    }
}

#[test]
fn renamed_and_rebuilt_table_keeps_its_type_and_its_allow_list() {
    let file = people(true);
    file.move_people("SELECT * FROM people");
    file.run("UPDATE customers SET name = 'Anna'");
    assert_eq!(file.history(), ["people.updated 1 2"]);
    assert_eq!(file.data(), [json!({"id": 1, "name": "Anna"})]);
}

#[test]
fn restored_outbox_recognizes_a_table_that_was_renamed_since() {
    let mut file = people(true);
    let earlier = backup(file.outbox());
    file.run("ALTER TABLE people RENAME TO customers");
    file.settle();
    file.restore_outbox(Some(&earlier));
    file.run("INSERT INTO customers VALUES (2, 'Bob', 'private')");
    file.settle();
    assert_eq!(file.history(), ["people.created 2 1"]);
    assert_eq!(file.data(), [json!({"id": 2, "name": "Bob"})]);

    file.restore_outbox(None);
    file.daemon().settle();
    assert!(file.why_skipped("customers").0.contains("the captured table people"));
}

#[test]
fn table_that_may_be_a_vanished_one_is_held_until_the_operator_decides() {
    for is_restricted in [false, true] {
        let mut file = people(is_restricted);
        file.run("UPDATE people SET name = name");
        file.move_people("SELECT id, upper(name), diagnosis FROM people");
        file.clear_events();
        file.run("CREATE TABLE unrelated (id INTEGER PRIMARY KEY, a, b)");
        file.restart_daemon();
        file.daemon().settle();
        let (reason, is_problem) = file.why_skipped("customers");
        assert!(is_problem && reason.contains(r#"type = "people""#), "{reason}");
        assert_eq!(file.daemon().report().tables(), ["unrelated"]);

        let same = CaptureOptions { aggregate_type: Some("people".into()), ..of("customers") };
        let columns = if is_restricted { names(&["name"]) } else { None };
        file.capture(&CaptureOptions { columns, ..same });
        assert_eq!(file.history(), ["people.updated 1 3"]);
    }
}

#[test]
fn naming_a_table_does_not_lift_the_restrictions_that_it_may_have_had() {
    let mut file = people(true);
    file.reconfigure(|settings| settings.declarations.tables.push("customers".into()));
    file.move_people("SELECT id, upper(name), diagnosis FROM people");
    assert_eq!(file.history(), [""; 0]);
}

#[test]
fn temporary_table_of_a_slow_rebuild_is_held_but_not_forever() {
    let mut file = people(false);
    file.run(&format!("CREATE TABLE new_people {COLUMNS}; INSERT INTO new_people SELECT * FROM people"));
    file.settle();
    file.daemon().idle_for(500);
    assert!(!file.why_skipped("new_people").1);
    file.run("DROP TABLE people; ALTER TABLE new_people RENAME TO people");
    file.run(&format!("CREATE TABLE people_archive {COLUMNS}; INSERT INTO people_archive SELECT * FROM people"));
    file.settle();
    assert_eq!(file.history(), [""; 0]);
    file.daemon().idle_for(600);
    file.daemon().idle_for(3);
    assert_eq!(file.history(), ["people_archive.created 1 1"]);
}

#[test]
fn table_that_is_named_after_a_period_is_captured_at_once() {
    let mut file = people(false);
    for table in ["people_2027", "people_y2027m01", "people20270131", "people_2", "people_2027_new"] {
        file.run(&format!("CREATE TABLE {table} {COLUMNS}"));
    }
    file.run("INSERT INTO people_2027 (id, name) VALUES (1, 'Zoe')");
    file.settle();
    assert_eq!(file.history(), ["people_2027.created 1 1"]);
    assert_eq!(file.skipped().len(), 2);
    assert!(file.why_skipped("people_2").0.contains("ten seconds"));
    assert!(file.why_skipped("people_2027_new").0.contains("temporary table"));
}

/// Captures `people` with one delivered row, and runs a migration.
fn migrated(kind: Kind, migration: &str) -> TestDb {
    let mut file = kind.file(&format!("CREATE TABLE people {COLUMNS}"));
    file.declare_all();
    file.run("INSERT INTO people VALUES (1, 'Ann', 'flu')");
    file.settle();
    file.run(migration);
    file.daemon().settle();
    file
}

impl TestDb {
    fn pass_seconds(&self, seconds: u64) {
        self.daemon().catch_up();
        (0..seconds).for_each(|_| self.daemon().idle_for(1));
    }
}

#[test]
fn table_that_merely_resembles_another_is_captured_once_the_schema_is_quiet() {
    for (table, columns, rows) in [
        ("people_list", COLUMNS, "VALUES (1, 'Bob', 'cold')"),
        ("patients", COLUMNS, "SELECT * FROM people"),
        ("pets", COLUMNS, "VALUES (1, 'Rex', 'fleas'); DROP TABLE people"),
        ("pets", "(id INTEGER PRIMARY KEY, name, owner)", "VALUES (1, 'Rex', 'Bob'); DROP TABLE people"),
    ] {
        for kind in [Kind::External, Kind::ReadOnly] {
            let file = migrated(kind, &format!("CREATE TABLE {table} {columns}; INSERT INTO {table} {rows}"));
            for _ in 0..3 {
                file.run("CREATE VIEW step AS SELECT 1; DROP VIEW step");
                file.pass_seconds(8);
            }
            assert!(!file.why_skipped(table).1 && !file.daemon().report().is_held_as_temporary(table));
            file.run(&format!("INSERT INTO {table} (id) VALUES (2)"));
            file.pass_seconds(6);
            assert_eq!(file.history()[1..], [1, 2].map(|id| format!("{table}.created {id} 1")));
            assert!(!file.daemon().notices().iter().any(|notice| matches!(notice, Notice::Skipped(_))));
        }
    }
}

#[test]
fn names_of_migration_tools_keep_the_long_hold() {
    for table in ["new__people", "_alembic_tmp_people", "temporary_people", "people_backup", "_knex_temp_alter123"] {
        let copy = format!("CREATE TABLE {table} {COLUMNS}; INSERT INTO {table} SELECT * FROM people");
        let file = migrated(Kind::ReadOnly, &copy);
        file.pass_seconds(30);
        assert!(file.daemon().report().is_held_as_temporary(table), "{table}");
    }
}

#[test]
fn rows_of_a_vanished_table_are_evidence_although_a_column_is_gone() {
    const ROWS: &str = "WITH RECURSIVE n (i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n LIMIT 20)
        INSERT INTO staff SELECT i, 'name ' || i, 'city', 'fax' FROM n";
    for has_events in [true, false] {
        let file =
            migrated(Kind::External, &format!("CREATE TABLE staff (id INTEGER PRIMARY KEY, nick, city, fax); {ROWS}"));
        if !has_events {
            file.clear_events();
        }
        file.run("CREATE TABLE crew AS SELECT id, nick, city FROM staff; DROP TABLE staff");
        file.pass_seconds(30);
        assert!(file.why_skipped("crew").1);
    }
}

#[test]
fn successor_that_may_have_a_withheld_column_stays_held() {
    let file = migrated(Kind::External, "ALTER TABLE people ADD password");
    file.run("CREATE TABLE members AS SELECT id + 1, name, diagnosis, password AS word FROM people; DROP TABLE people");
    file.pass_seconds(30);
    assert!(file.why_skipped("members").1);
}

#[test]
fn empty_unrelated_table_is_not_taken_for_a_restricted_one() {
    let file = people(true);
    file.run("DROP TABLE people; CREATE TABLE tags (id INTEGER PRIMARY KEY, tag)");
    file.daemon().settle();
    assert_eq!(file.daemon().report().tables(), ["tags"]);
}

#[test]
fn capture_that_stops_is_a_problem_under_a_pattern() {
    for (migration, table) in [
        ("ALTER TABLE people RENAME TO customers", "customers"),
        ("DROP TABLE people; CREATE VIEW people AS SELECT 1", "people"),
        ("DROP TABLE people; CREATE VIRTUAL TABLE people USING fts5(name)", "people"),
    ] {
        let mut file = people(false);
        file.reconfigure(|settings| settings.declarations.tables = vec!["peo*".into()]);
        for sql in [migration, "CREATE TABLE later (a)"] {
            file.run(sql);
            file.daemon().settle();
            assert!(file.why_skipped(table).1, "{migration}");
        }
    }
}

#[test]
fn inline_capture_refuses_a_table_that_may_be_a_restricted_one() {
    let mut file = Kind::Inline.file(&format!("CREATE TABLE people {COLUMNS}"));
    let options = vec![CaptureOptions { columns: names(&["name"]), ..of("people") }];
    let declarations = Declarations { tables: vec!["*".into()], options, ..Declarations::default() };
    file.change(|tx| declared::apply(tx, "test", &declarations, "people")).unwrap();
    file.run(&format!("CREATE TABLE customers {COLUMNS}; DROP TABLE people"));
    let error = file.change(|tx| declared::apply(tx, "test", &declarations, "customers")).unwrap_err();
    assert!(error.to_string().contains("may be the captured table people"), "{error}");
}

#[test]
fn inline_capture_of_a_temporary_table_ends_when_that_replaces_the_original() {
    let mut file = Kind::Inline.file(&format!("CREATE TABLE people {COLUMNS}"));
    let create = format!("CREATE TABLE new_people {COLUMNS}");
    for step in ["", &create, "DROP TABLE people; ALTER TABLE new_people RENAME TO people"] {
        file.run(step);
        super::secrets::apply(&mut file, &super::secret_names::all_tables());
    }
    file.settle();
    file.run("INSERT INTO people (id) VALUES (1)");
    assert_eq!(file.history(), ["people.created 1 1"]);
}

#[test]
fn skipped_table_stays_reported_while_the_schema_keeps_changing() {
    let mut file = Kind::External.file("CREATE TABLE logins (token TEXT PRIMARY KEY)");
    file.declare_all();
    for _ in 0..10 {
        file.run("CREATE VIEW step AS SELECT 1; DROP VIEW step");
        assert_eq!(file.skipped().len(), 1);
        file.daemon().advance(1);
    }
}

#[test]
fn copy_of_a_restricted_table_has_its_hidden_columns_withheld_whatever_its_name() {
    for migration in [
        &[&format!("ALTER TABLE people RENAME TO archive; CREATE TABLE people {COLUMNS}")[..]][..],
        &["CREATE TABLE archive AS SELECT * FROM people"],
        &["ALTER TABLE people RENAME TO customers", "CREATE TABLE archive AS SELECT * FROM customers"],
    ] {
        let mut file = people(true);
        for step in migration {
            file.run(step);
            file.settle();
        }
        assert!(file.why_skipped("archive").0.contains("temporary table"), "{migration:?}");
        file.daemon().idle_for(600);
        file.daemon().idle_for(3);
        let payloads = file.payloads().concat();
        assert!(payloads.contains("archive.created") && !payloads.contains("private"), "{migration:?}: {payloads}");
    }
}

#[test]
fn table_that_was_declared_by_name_continues_once_its_new_name_is() {
    let mut file = people(false);
    file.reconfigure(|settings| settings.declarations.tables = vec!["people".into()]);
    file.run("ALTER TABLE people RENAME TO customers");
    file.daemon().settle();
    assert!(matches!(&file.skipped()[..], [only] if only.reason.contains("people was renamed to customers")));
    file.run("UPDATE customers SET name = 'Anna'");
    file.reconfigure(|settings| settings.declarations.tables = vec!["customers".into()]);
    file.settle();
    assert_eq!(file.history(), ["people.updated 1 2"]);
}

#[test]
fn declaration_of_a_renamed_table_is_not_called_stale() {
    let mut file = people(true);
    file.run("ALTER TABLE people RENAME TO customers");
    file.settle();
    assert!(file.why_skipped("people").0.starts_with("it is now customers, to which this declaration still applies"));
}

#[test]
fn ids_and_timestamps_do_not_make_tables_similar() {
    let create = |table: &str, columns: &str| {
        format!("CREATE TABLE {table} (id INTEGER PRIMARY KEY, {columns}, created_at, updatedAt);")
    };
    let mut file = Kind::External.file(&(create("tags", "name") + &create("posts", "title")));
    file.declare_all();
    file.run(&format!("DROP TABLE tags; {} {}", create("invoices", "total"), create("posts_tags", "post_id, tag_id")));
    file.daemon().settle();
    assert_eq!(file.skipped(), []);
}

#[test]
fn sibling_of_a_table_and_successor_of_an_unused_one_are_not_held() {
    let mut file = Kind::External.file("CREATE TABLE tags (name, text, run); CREATE TABLE documents (file, owner)");
    file.declare_all();
    file.run("CREATE TABLE endpoint_tags (name, text, endpoint); CREATE TABLE new_tags (name, text, job)");
    file.run("DROP TABLE documents; CREATE TABLE files (file, owner, kind)");
    file.daemon().settle();
    assert!(matches!(&file.skipped()[..], [only] if only.table == "new_tags"), "{:?}", file.skipped());
}

#[test]
fn table_whose_columns_are_renamed_with_it_is_recognized_or_held() {
    for (is_restricted, rows) in [(false, "*"), (true, "*"), (true, "id + 1, name, diagnosis")] {
        let file = people(is_restricted);
        file.run("CREATE TABLE customers (id INTEGER PRIMARY KEY, title, notes)");
        file.run(&format!("INSERT INTO customers SELECT {rows} FROM people; DROP TABLE people"));
        file.daemon().settle();
        let expected = if rows == "*" { &["people.snapshot 1 2"][..] } else { &[] };
        assert_eq!(file.history(), expected);
        assert_eq!(file.payloads().concat().contains("private"), !is_restricted);
        assert!(!is_restricted || file.why_skipped("customers").1);
    }
}

#[test]
fn table_can_take_over_the_type_of_one_that_is_gone_after_it_has_had_its_own() {
    let mut file = people(false);
    file.run("CREATE TABLE customers (id INTEGER PRIMARY KEY, a, b, c); DROP TABLE people");
    file.daemon().settle();
    file.capture(&CaptureOptions { aggregate_type: Some("people".into()), ..of("customers") });
    assert_eq!(file.history(), ["people.deleted 1 2"]);
    assert_eq!(file.list().len(), 1);
}

#[test]
fn listed_column_that_a_rebuild_renames_is_reported() {
    let mut file = people(true);
    file.run("CREATE TABLE n (id INTEGER PRIMARY KEY, title, diagnosis); INSERT INTO n SELECT * FROM people");
    file.run("DROP TABLE people; ALTER TABLE n RENAME TO people");
    file.daemon().settle();
    assert!(file.why_skipped("people").0.starts_with("it no longer has name"));
    file.capture(&CaptureOptions { columns: names(&["title"]), ..of("people") });
    assert_eq!(file.skipped(), []);
    let is_revealed = |notice: &Notice| matches!(notice, Notice::Revealed { columns, .. } if columns == &["title"]);
    assert!(file.daemon().notices().iter().any(is_revealed));
}

#[test]
fn excluded_column_that_moves_to_a_new_table_is_withheld() {
    let mut file = people(false);
    file.capture(&CaptureOptions { exclude: names(&["diagnosis"]), ..of("people") });
    file.clear_events();
    file.run("CREATE TABLE records AS SELECT id, diagnosis, 1 AS ward FROM people; ALTER TABLE people DROP diagnosis");
    file.settle();
    assert_eq!(file.data(), [json!({"rowid": 1, "id": 1, "ward": 1})]);
}
