//! A value that is excluded or withheld does not leave under another name.

use outboxd_capture::CaptureOptions;
use serde_json::{Value, json};

use super::kinds::{Kind, replace_file};
use super::secret_names::all_tables;
use super::secrets::{ALL_KINDS, apply, declare, declared, has_secret, sent};
use super::{TestDb, names, of};

const PEOPLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, name, note, phone);
    INSERT INTO t VALUES (1, 'Ann', 'a', 'hidden 1'), (2, 'Bob', 'b', 'hidden 2'), (3, 'Cy', NULL, NULL);";

fn without_phone() -> CaptureOptions {
    CaptureOptions { exclude: names(&["phone"]), ..of("t") }
}

/// Returns a file for each kind of declared capture, and one for `capture add`.
fn each_capture(tables: &str, options: &CaptureOptions) -> Vec<TestDb> {
    let mut files = Vec::from(ALL_KINDS.map(|kind| declared(kind, tables, options)));
    files.push(TestDb::captured(tables, options));
    files
}

/// Changes the first row, checks that no event has a hidden value, and returns the data of that row.
fn first_row(file: &mut TestDb) -> Value {
    file.settle();
    file.run("UPDATE t SET name = name || '!' WHERE id = 1");
    let mut data = sent(file);
    assert!(!has_secret(&data), "{data:?}");
    data.pop().unwrap()
}

#[test]
fn generated_column_inherits_from_its_inputs() {
    const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, name, phone, api_token, padded AS (' ' || dial),
        dial AS (lower(\"PHONE\")), header AS ('Key ' || api_token) STORED, label AS ('phone of ' || name));
        INSERT INTO t VALUES (1, 'Ann', 'hidden', 'hidden')";
    for mut file in each_capture(TABLE, &without_phone()) {
        file.run("ALTER TABLE t ADD later AS (trim(phone)); ALTER TABLE t ADD size AS (length(name))");
        assert_eq!(first_row(&mut file), json!({"id": 1, "name": "Ann!", "label": "phone of Ann!", "size": 4}));
        assert_eq!(file.list()[0].withheld, ["api_token", "padded", "dial", "header", "later"]);
    }
}

#[test]
fn generated_column_can_be_included() {
    const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, name, phone, can_call AS (phone IS NOT NULL));
        INSERT INTO t VALUES (1, 'Ann', 'hidden')";
    for mut file in each_capture(TABLE, &CaptureOptions { include: names(&["can_call"]), ..without_phone() }) {
        assert_eq!(first_row(&mut file), json!({"id": 1, "name": "Ann!", "can_call": 1}));
    }
}

#[test]
fn generated_value_is_omitted_with_the_secret_that_it_is_computed_from() {
    for mut file in each_capture("CREATE TABLE t (id INTEGER PRIMARY KEY, link, rest AS (substr(link, 7)))", &of("t")) {
        file.run("INSERT INTO t VALUES (1, 'ftp://ann:hidden@host'), (2, 'ftp://host')");
        assert_eq!(sent(&mut file), [json!({"id": 1}), json!({"id": 2, "link": "ftp://host", "rest": "host"})]);
    }
}

#[test]
fn upgrade_withholds_a_generated_column_that_was_published() {
    const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, name, phone, dial AS (lower(phone)))";
    for kind in ALL_KINDS {
        let mut file = declared(kind, TABLE, &without_phone());
        file.run_in_outbox(match kind {
            Kind::Inline => "UPDATE outboxd_captures SET spec = json_remove(spec, '$.generated', '$.withheld')",
            Kind::External | Kind::ReadOnly => {
                "UPDATE outboxd_log_captures SET record = json_remove(record, '$.spec.generated', '$.spec.withheld');
                UPDATE outboxd_meta SET value = json_set(value, '$.rules', 3) WHERE key = 'capture source'"
            }
        });
        if kind != Kind::Inline {
            file.restart_daemon();
        }
        file.settle();
        assert_eq!(file.list()[0].withheld, ["dial"]);
    }
}

#[test]
fn new_column_of_a_table_with_exclusions_waits_for_a_decision() {
    for mut file in each_capture(PEOPLE, &without_phone()) {
        file.run("ALTER TABLE t ADD mobile");
        file.settle();
        file.run("UPDATE t SET mobile = phone");
        assert_eq!(first_row(&mut file), json!({"id": 1, "name": "Ann!", "note": "a"}));
        assert_eq!(file.list()[0].withheld, ["mobile"]);
    }
}

#[test]
fn new_column_can_be_included_before_or_after_its_migration() {
    let including = |columns| CaptureOptions { include: names(columns), ..without_phone() };
    for kind in ALL_KINDS {
        let mut file = declared(kind, PEOPLE, &including(&["town"]));
        file.run("ALTER TABLE t ADD town; ALTER TABLE t ADD age; UPDATE t SET town = 'Oslo', age = 30");
        assert_eq!(first_row(&mut file), json!({"id": 1, "name": "Ann!", "note": "a", "town": "Oslo"}));
        declare(&mut file, &including(&["town", "age"]));
        assert_eq!(sent(&mut file).iter().filter(|row| row["age"] == 30).count(), 3, "each row gets a snapshot");
    }
}

#[test]
fn without_exclusions_only_a_copy_of_a_withheld_column_is_withheld() {
    const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, name, api_token);
        INSERT INTO t VALUES (1, 'Ann', 'hidden value')";
    for mut file in each_capture(TABLE, &of("t")) {
        file.run("ALTER TABLE t ADD legacy; ALTER TABLE t ADD town; UPDATE t SET legacy = api_token, town = 'Oslo'");
        assert_eq!(first_row(&mut file), json!({"id": 1, "name": "Ann!", "town": "Oslo"}));
    }
}

#[test]
fn new_primary_key_that_is_a_copy_of_an_excluded_column_is_not_sent() {
    let mut file = TestDb::captured(PEOPLE, &without_phone());
    file.run(
        "CREATE TABLE n (code TEXT PRIMARY KEY, name, phone); INSERT INTO n SELECT phone, name, phone FROM t WHERE id = 1;
        DROP TABLE t; ALTER TABLE n RENAME TO t",
    );
    file.follow();
    file.run("UPDATE t SET name = 'Anna'");
    assert_eq!(file.payloads(), [""; 0]);
    assert_eq!(file.list()[0].withheld, ["code"]);
}

#[test]
fn read_only_capture_tells_a_reused_name_from_a_dropped_column() {
    const REUSE: &str = "ALTER TABLE t DROP note; ALTER TABLE t RENAME phone TO note";
    const DROP: &str = "ALTER TABLE t DROP phone; UPDATE t SET name = 'Cyd' WHERE id = 3";
    for (migration, withheld) in [(REUSE, &["note"][..]), (DROP, &[])] {
        let mut file = declared(Kind::ReadOnly, PEOPLE, &without_phone());
        file.run(migration);
        let row = first_row(&mut file);
        assert_eq!(file.list()[0].withheld, withheld, "{migration}");
        assert_eq!(row["name"], "Ann!");
    }
}

fn lose_outbox(file: &mut TestDb) {
    let settings = file.daemon.take().unwrap().settings.clone();
    replace_file(&settings.outbox, None);
    file.daemon = Some(super::kinds::Daemon::start(settings));
}

#[test]
fn new_outbox_withholds_what_the_old_triggers_left_out() {
    const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, name, api_token, otp);
        INSERT INTO t VALUES (1, 'Ann', 'hidden', 'hidden')";
    let mut file = Kind::External.file(TABLE);
    apply(&mut file, &all_tables());
    file.run("ALTER TABLE t RENAME api_token TO handle");
    file.settle();
    // The earlier outbox has not seen these changes.
    file.run("ALTER TABLE t RENAME otp TO extra; ALTER TABLE t RENAME id TO nr; ALTER TABLE t ADD town DEFAULT 'Oslo'");
    lose_outbox(&mut file);
    file.settle();
    file.run("UPDATE t SET name = 'Anna'");
    assert_eq!(sent(&mut file).pop().unwrap(), json!({"nr": 1, "name": "Anna", "town": "Oslo"}));
    assert_eq!(file.list()[0].withheld, ["handle", "extra"]);
}

#[test]
fn new_outbox_remembers_the_old_triggers_of_a_table_that_it_skips_at_first() {
    let mut file = declared(Kind::External, PEOPLE, &without_phone());
    file.run("ALTER TABLE t ADD mobile; UPDATE t SET mobile = phone; ALTER TABLE t DROP phone");
    file.settle();
    lose_outbox(&mut file);
    file.settle();
    assert_eq!(file.number("SELECT count(*) FROM sqlite_master WHERE type = 'trigger'"), 0, "phone does not exist");
    declare(&mut file, &of("t"));
    assert_eq!(first_row(&mut file), json!({"id": 1, "name": "Ann!", "note": "a"}));
}

#[test]
fn first_capture_withholds_a_duplicate_of_an_excluded_column() {
    const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, name, phone, mobile, created, updated);
        INSERT INTO t VALUES (1, 'Ann', 'hidden', 'hidden', '2027-01-08 12:00:00', '2027-01-08 12:00:00')";
    for mut file in each_capture(TABLE, &CaptureOptions { exclude: names(&["phone", "updated"]), ..of("t") }) {
        assert_eq!(first_row(&mut file), json!({"id": 1, "name": "Ann!", "created": "2027-01-08 12:00:00"}));
    }
}

#[test]
fn triggers_of_a_query_hide_nothing_from_a_new_outbox() {
    let mut file = Kind::External.file(PEOPLE);
    let query = outboxd_capture::declared::QueryDeclaration {
        aggregate_type: "person".into(),
        sql: "SELECT id, name FROM t".into(),
        ..Default::default()
    };
    file.reconfigure(|settings| settings.declarations.queries.push(query));
    file.settle();
    file.run("ALTER TABLE t RENAME TO people");
    file.reconfigure(|settings| {
        settings.declarations.queries[0].sql = "SELECT id, name FROM people".into();
        settings.declarations.tables.push("people".into());
    });
    lose_outbox(&mut file);
    file.settle();
    assert_eq!(Vec::from_iter(file.list().iter().map(|capture| capture.withheld.len())), [0, 0]);
}
