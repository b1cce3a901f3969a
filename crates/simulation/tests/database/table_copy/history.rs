//! Copies of a source whose tables have changed, before or after the copy was made.

use std::time::Duration;

use outboxd_capture::CaptureOptions;
use outboxd_capture::backfill::BackfillKind;
use outboxd_capture::inline::backfill::{missed, write_chunk};
use outboxd_copy::SchemaDifference;
use outboxd_inbox::types::TableTarget;
use rusqlite::Transaction;

use super::Receiver;
use super::deployment::Deployment;
use crate::capture::kinds::{KINDS, Kind};

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, zip INTEGER, note TEXT)";
const ROWS: &str = "INSERT INTO t VALUES (1, 1, 'a'), (2, 2, 'b')";

fn rebuild(definition: &str, columns: &str) -> String {
    format!(
        "CREATE TABLE new ({definition}); INSERT INTO new SELECT {columns} FROM t; DROP TABLE t; ALTER TABLE new RENAME TO t"
    )
}

fn with_target(kind: Kind, target: TableTarget) -> Deployment {
    let site = Deployment::without_copy(kind, TABLE, target);
    site.source.run(ROWS);
    site
}

/// Runs `copy init`, and returns the text of its notes.
fn init_notes(site: &mut Deployment, alters: bool) -> Vec<String> {
    site.init(alters).notes.iter().map(ToString::to_string).collect()
}

#[test]
fn new_copy_skips_the_columns_and_tables_that_the_source_has_dropped() {
    for kind in KINDS {
        let mut site = with_target(kind, TableTarget::default());
        site.migrate("CREATE TABLE gone (id INTEGER PRIMARY KEY)");
        site.capture("gone");
        site.migrate("INSERT INTO gone VALUES (1)");
        site.source.remove_capture("gone");
        site.migrate("DROP TABLE gone; ALTER TABLE t DROP note");
        assert!(!site.init(false).needs_resync);
        site.deliver();
        site.assert_equal();

        site.migrate("ALTER TABLE t ADD later");
        site.change("UPDATE t SET later = 1");
        site.copy.assert_problem("later");
    }
}

#[test]
fn new_copy_reports_a_column_that_was_renamed_before_it_was_made() {
    let mut site = with_target(Kind::Inline, TableTarget::default());
    site.migrate("ALTER TABLE t RENAME note TO body");
    site.init(false);
    site.deliver();
    assert_eq!(site.copy.site.dump("SELECT id FROM t").len(), 2);
    site.copy.assert_divergence("note may have been renamed to body");
    site.resync();
    site.assert_confirmed();
}

#[test]
fn copy_of_one_table_skips_the_others_until_it_gets_them() {
    let tables = format!("{TABLE}; CREATE TABLE other (id INTEGER PRIMARY KEY)");
    let mut site = Deployment::without_copy(Kind::Inline, &tables, TableTarget::default());
    site.options.tables = vec!["t".into()];
    site.init(false);
    site.change(&format!("{ROWS}; INSERT INTO other VALUES (1)"));
    site.resync();
    assert_eq!(site.reports(), [""; 0]);
    site.options.tables.clear();
    assert!(site.init(false).needs_resync);
    site.resync();
    site.assert_confirmed();
}

#[test]
fn changed_type_is_named_and_repaired_only_with_alter() {
    for kind in KINDS {
        let mut site = Deployment::new(kind, TABLE, ROWS);
        site.copy.site.run(
            "ALTER TABLE t ADD own DEFAULT 'kept'; CREATE INDEX by_own ON t (own); CREATE VIEW v AS SELECT own FROM t",
        );
        site.migrate(&rebuild("id INTEGER PRIMARY KEY, zip TEXT, note TEXT", "*"));
        site.change("UPDATE t SET zip = '01067' WHERE id = 1");
        site.copy.assert_divergence("the type of the column zip");
        site.resync();
        assert!(site.copy.status().tables[0].needs_alter);
        let differences = site.init(false).differences;
        let named = Vec::from_iter(differences.iter().map(|found| found.difference.to_string()));
        assert_eq!(
            named,
            ["the column own is only in the copy", "the column zip is TEXT in the source and INTEGER in the copy"]
        );
        assert!(site.init(true).needs_resync);
        site.resync();
        site.assert_confirmed();
        assert_eq!(site.copy.site.texts("SELECT own FROM t INDEXED BY by_own UNION SELECT own FROM v"), ["kept"]);
    }
}

#[test]
fn changed_key_and_unique_indexes_are_named() {
    let mut site = Deployment::new(Kind::Inline, "CREATE TABLE t (id INTEGER PRIMARY KEY, zip INT, note UNIQUE)", ROWS);
    site.migrate(&rebuild("id INTEGER, zip INT PRIMARY KEY, note, UNIQUE (zip, note)", "*"));
    let found = Vec::from_iter(site.init(false).differences.into_iter().map(|found| found.difference));
    assert!(found.contains(&SchemaDifference::Key { columns: vec!["zip".into()] }), "{found:?}");
    assert!(found.contains(&SchemaDifference::ExtraUnique { terms: "(note)".into() }), "{found:?}");
    site.change("INSERT INTO t VALUES (1, 3, 'a')");
    assert_eq!(site.init(true).differences, []);
    site.resync();
    site.assert_confirmed();
}

#[test]
fn column_that_init_adds_after_a_rename_asks_for_a_resync() {
    let mut site = Deployment::new(Kind::Inline, TABLE, ROWS);
    site.migrate("ALTER TABLE t RENAME note TO body");
    site.change("UPDATE t SET zip = 3 WHERE id = 1");
    assert!(site.init(false).needs_resync);
    site.deliver();
    site.copy.assert_divergence("note may have been renamed to body");
    site.resync();
    site.assert_confirmed();
}

#[test]
fn add_columns_adds_a_new_column_but_not_a_renamed_one() {
    let mut site = with_target(Kind::Inline, TableTarget { adds_columns: true, ..TableTarget::default() });
    site.init(false);
    site.deliver();
    site.migrate(r#"ALTER TABLE t ADD "x); DROP TABLE t; --" TEXT"#);
    site.change(r#"UPDATE t SET "x); DROP TABLE t; --" = '01067' WHERE id = 1"#);
    assert_eq!(site.copy.site.dump("SELECT * FROM t"), super::dump(&site.source.conn, "SELECT * FROM t").unwrap());
    site.copy.assert_divergence("older rows have no value");

    site.migrate("ALTER TABLE t RENAME note TO body");
    site.change("UPDATE t SET zip = 3 WHERE id = 1");
    site.copy.assert_problem(r#"RENAME COLUMN "note" TO "body""#);
}

#[test]
fn column_that_is_dropped_and_added_again_counts_as_missed_changes() {
    for kind in KINDS {
        let mut site = Deployment::new(kind, TABLE, ROWS);
        site.migrate("ALTER TABLE t DROP zip");
        site.change("UPDATE t SET note = 'c' WHERE id = 1");
        site.migrate("ALTER TABLE t ADD zip INTEGER");
        site.change("UPDATE t SET note = 'd' WHERE id = 1");
        site.init(false);
        site.copy.assert_divergence("zip was dropped and added again");
        site.resync();
        site.assert_confirmed();
    }
}

#[test]
fn renamed_table_is_named_and_renamed_with_alter() {
    for kind in KINDS {
        let mut site = Deployment::new(kind, TABLE, ROWS);
        site.source.follow_rename("t", "renamed");
        site.change("UPDATE renamed SET zip = 3");
        assert_eq!(
            init_notes(&mut site, false),
            ["t: the source's table is named renamed; pass --alter to rename the copy's table too"]
        );
        assert_eq!(init_notes(&mut site, true), ["t: renamed to renamed"]);
        site.replay(..2);
        site.change("DELETE FROM renamed WHERE id = 1");
        site.assert_equal();
    }
}

#[test]
fn renamed_table_leaves_nothing_behind_if_an_uncaptured_one_takes_its_name() {
    let mut site = Deployment::new(Kind::Inline, TABLE, ROWS);
    site.migrate("ALTER TABLE t RENAME TO old");
    site.migrate(TABLE);
    assert_eq!(init_notes(&mut site, true), ["t: renamed to old"]);
    site.change("UPDATE old SET zip = 3");
    assert_eq!(site.copy.site.texts("SELECT DISTINCT CAST(zip AS TEXT) FROM old"), ["3"]);
    assert_eq!(Vec::from_iter(site.copy.status().tables.into_iter().map(|status| status.table)), ["old"]);
}

#[test]
fn table_that_takes_the_name_of_a_renamed_one_is_reported_and_kept_apart() {
    let mut site = Deployment::new(Kind::Inline, TABLE, ROWS);
    site.migrate("ALTER TABLE t RENAME TO old");
    site.migrate(TABLE);
    let options = CaptureOptions { table: "t".into(), aggregate_type: Some("t2".into()), ..CaptureOptions::default() };
    site.source.capture(&options);
    site.change("INSERT INTO t VALUES (5, 5, 'new')");
    site.copy.assert_divergence("the source has replaced the table with a different table of the same name");
    site.resync();
    assert!(site.copy.status().tables[0].needs_alter);
    site.init(true);
    site.resync();
    site.assert_confirmed();

    site.copy = Receiver::new("");
    site.init(false);
    site.deliver();
    site.assert_equal();
}

#[test]
fn copy_skips_a_table_that_was_dropped_and_left_out_of_its_list() {
    let tables = format!("{TABLE}; CREATE TABLE other (id INTEGER PRIMARY KEY)");
    let mut site = Deployment::new(Kind::Inline, &tables, "INSERT INTO other VALUES (1)");
    site.copy.site.run("DROP TABLE other; CREATE TABLE own (a)");
    site.change("INSERT INTO other VALUES (2)");
    site.copy.assert_problem("no such table: other");
    site.options.tables = vec!["t".into()];
    site.init(false);
    site.change("INSERT INTO other VALUES (3)");
    assert_eq!(site.reports(), [""; 0]);
}

#[test]
fn backfill_after_missed_changes_asks_for_a_resync() {
    let mut site = Deployment::new(Kind::Inline, TABLE, ROWS);
    let backfill = |site: &mut Deployment| {
        let chunk = |tx: &Transaction<'_>| write_chunk(tx, "test", "t", BackfillKind::Snapshot, Duration::ZERO);
        while !site.in_outbox(chunk).unwrap().finished {}
        site.deliver();
    };
    backfill(&mut site);
    site.assert_equal();
    site.migrate(&format!("DROP TABLE t; {TABLE}; INSERT INTO t VALUES (1, 1, 'a')"));
    site.in_outbox(|tx| missed::mark(tx, "t", None)).unwrap();
    backfill(&mut site);
    site.copy.assert_divergence("the backfill that followed does not send deletions");
    site.resync();
    site.assert_confirmed();
}

#[test]
fn selection_spares_the_copys_own_table_of_a_captured_name() {
    const USERS: &str = "CREATE TABLE users (id INTEGER PRIMARY KEY, name)";
    let mut site = Deployment::without_copy(Kind::Inline, &format!("{TABLE}; {USERS}"), TableTarget::default());
    site.copy.site.run(&format!("{USERS}; INSERT INTO users VALUES (1, 'own'), (2, 'own')"));
    site.options.tables = vec!["t".into()];
    site.init(false);
    site.change(&format!("{ROWS}; INSERT INTO users VALUES (1, 'theirs')"));
    site.resync();
    assert_eq!(site.copy.site.texts("SELECT name FROM users"), ["own", "own"]);
    assert_eq!((site.reports(), site.copy.site.dump("SELECT * FROM t").len()), (vec![], 2));
    site.options.tables.push("users".into());
    assert!(site.init(false).needs_resync, "its events were skipped");
}

#[test]
fn adding_one_table_to_a_copy_of_an_earlier_release_makes_it_no_selection() {
    let mut site = Deployment::new(Kind::Inline, TABLE, ROWS);
    site.copy.site.run("DELETE FROM outboxd_copy_tables; DELETE FROM outboxd_copy_rows");
    site.migrate("CREATE TABLE added (id INTEGER PRIMARY KEY)");
    site.capture("added");
    site.options.tables = vec!["added".into()];
    site.init(false);
    site.change("DELETE FROM t WHERE id = 1");
    site.assert_equal();
}

#[test]
fn alter_keeps_rowids_and_drops_a_trigger_that_needs_a_former_column() {
    let rows = "INSERT INTO t VALUES ('a', 1, ''), ('b', 2, ''), ('c', 3, '')";
    let mut site = Deployment::new(Kind::Inline, "CREATE TABLE t (id TEXT PRIMARY KEY, zip INTEGER, note)", rows);
    site.copy.site.run(
        "UPDATE t SET rowid = 10 * zip; CREATE TABLE log (a);
         CREATE TRIGGER notes AFTER INSERT ON t BEGIN INSERT INTO log VALUES (new.note); END;
         CREATE TRIGGER zips AFTER INSERT ON t BEGIN INSERT INTO log VALUES (new.zip); END",
    );
    site.migrate("ALTER TABLE t DROP note");
    let notes = init_notes(&mut site, true);
    assert!(notes.iter().any(|note| note.starts_with("t: trigger notes dropped, because it uses note")), "{notes:?}");
    assert_eq!(site.copy.site.texts("SELECT id || rowid FROM t ORDER BY id"), ["a10", "b20", "c30"]);
    assert_eq!(
        site.copy.site.texts("SELECT name FROM sqlite_master WHERE type = 'trigger' AND tbl_name = 't'"),
        ["zips"]
    );
}

#[test]
fn resync_finds_a_generated_column_with_another_expression() {
    let definition = |factor| format!("id INTEGER PRIMARY KEY, zip INTEGER, note TEXT, total AS (zip * {factor})");
    let mut site = Deployment::new(Kind::Inline, &format!("CREATE TABLE t ({})", definition(2)), ROWS);
    site.resync();
    site.assert_confirmed();
    site.migrate(&rebuild(&definition(3), "id, zip, note"));
    site.resync();
    site.copy.assert_divergence("the column total");
    site.init(true);
    site.resync();
    site.assert_confirmed();

    site.copy = Receiver::new("");
    site.init(false);
    site.deliver();
    site.assert_equal();
}

#[test]
fn registering_again_hides_no_changed_type_in_the_events_in_the_stream() {
    for is_script in [false, true] {
        let mut site = Deployment::new(Kind::Inline, TABLE, ROWS);
        site.migrate(&rebuild("id INTEGER PRIMARY KEY, zip TEXT, note TEXT", "*"));
        site.migrate("UPDATE t SET zip = '01067'");
        if is_script {
            site.register_by_script()
        } else {
            drop(site.init(false))
        }
        site.deliver();
        site.copy.assert_divergence("the type of the column zip");
    }
}

#[test]
fn script_lets_the_copy_skip_a_dropped_column_but_hides_no_rename() {
    let mut site = Deployment::new(Kind::Inline, TABLE, ROWS);
    for sql in ["ALTER TABLE t ADD x", "UPDATE t SET x = 1", "ALTER TABLE t DROP x"] {
        site.migrate(sql);
    }
    site.register_by_script();
    site.deliver();
    site.assert_equal();

    site.migrate("ALTER TABLE t RENAME note TO body");
    site.migrate("UPDATE t SET zip = 3 WHERE id = 1");
    site.register_by_script();
    site.copy.site.run("ALTER TABLE t ADD body TEXT");
    site.deliver();
    site.copy.assert_divergence("note may have been renamed to body");
}

#[test]
fn rename_before_the_first_event_is_reported() {
    let mut site = with_target(Kind::Inline, TableTarget::default());
    site.init(false);
    site.migrate("ALTER TABLE t RENAME note TO body");
    assert!(site.init(false).needs_resync);
    site.deliver();
    site.resync();
    site.assert_confirmed();
}

#[test]
fn table_that_is_added_later_inherits_the_losses_of_the_copy() {
    for is_discarded in [false, true] {
        let mut site = Deployment::new(Kind::Inline, TABLE, ROWS);
        site.migrate("CREATE TABLE added (id INTEGER PRIMARY KEY)");
        site.capture("added");
        site.migrate("INSERT INTO added VALUES (1)");
        if is_discarded {
            site.deliver();
            site.copy.discard_waiting();
        } else {
            site.purge();
            site.change("UPDATE t SET zip = 0");
        }
        assert!(site.init(false).needs_resync);
        assert!(site.copy.status().tables.iter().any(|table| table.table == "added" && table.divergence.is_some()));
        site.resync();
        site.assert_confirmed();
    }
}

#[test]
fn column_that_the_copy_has_lost_needs_a_resync() {
    for kind in KINDS {
        let mut site = Deployment::new(kind, TABLE, ROWS);
        site.copy.site.run("ALTER TABLE t DROP note");
        assert!(site.init(false).needs_resync);
        site.copy.assert_divergence("the column note was dropped and added again");
        site.resync();
        site.assert_confirmed();
    }
}
