//! Migrations of a captured table: they succeed, and the capture follows them without publishing a secret.

use outboxd_capture::{self as capture, CaptureOptions, CaptureState, Image};
use serde_json::json;

use super::{TestDb, file, names, of, python};

const PEOPLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, nick TEXT, salary TEXT, fax TEXT)";

fn excluding_salary() -> TestDb {
    let file = TestDb::captured(PEOPLE, &CaptureOptions { exclude: names(&["salary"]), ..of("t") });
    file.run("INSERT INTO t VALUES (1, 'owl', 'HIDDEN', NULL)");
    file
}

fn rebuild(columns: &str, values: &str) -> String {
    format!(
        "CREATE TABLE new_t ({columns}); INSERT INTO new_t SELECT {values} FROM t; DROP TABLE t; ALTER TABLE new_t RENAME TO t"
    )
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn a_column_can_be_dropped_whatever_index_it_had() {
    for index in ["(fax)", "(nick, fax)", "(lower(fax) DESC)", "(nick) WHERE \"t\".\"fax\" IS NOT NULL"] {
        for by_name in [false, true] {
            let wanted = CaptureOptions { image: Some(Image::Both), by_name: Some(by_name), ..of("t") };
            let file = TestDb::captured(&format!("{PEOPLE}; CREATE UNIQUE INDEX u ON t {index}"), &wanted);
            file.run("INSERT INTO t VALUES (1, 'owl', NULL, '5'); REPLACE INTO t VALUES (2, 'owl', NULL, '5')");
            assert_eq!(file.history(), ["t.created 1 1", "t.deleted 1 2", "t.created 2 1"], "{index}");
            let statements =
                ["DROP INDEX u", "ALTER TABLE t DROP COLUMN fax", "UPDATE t SET nick = 'fox'", "DELETE FROM t"];
            python(&file.path, &statements.map(String::from));
            let row = |nick: &str| json!({"id": 2, "nick": nick, "salary": null});
            let expected =
                [json!({"before": row("owl"), "after": row("fox")}), json!({"before": row("fox"), "after": null})];
            assert_eq!(file.data()[3..], expected, "{index}");
        }
    }
}

#[test]
fn a_table_can_be_altered_and_written_while_all_views_are_dropped() {
    let file = TestDb::captured(PEOPLE, &of("t"));
    file.run(
        "DROP VIEW outboxd_emit; ALTER TABLE t RENAME COLUMN fax TO phone; INSERT INTO t (id, phone) VALUES (1, '5')",
    );
    assert_eq!(file.data(), [json!({"id": 1, "nick": null, "salary": null, "fax": "5"})]);
}

#[test]
fn by_name_a_column_can_be_renamed_and_then_dropped() {
    const CHANGE_TYPE: &str = "ALTER TABLE t RENAME COLUMN fax TO old; ALTER TABLE t ADD COLUMN fax INTEGER;
        UPDATE t SET fax = old; ALTER TABLE t DROP COLUMN old";
    assert!(TestDb::captured(PEOPLE, &of("t")).error_of(CHANGE_TYPE).contains("no such column"));

    let mut file =
        TestDb::captured(&format!("{PEOPLE}; CREATE TABLE _collections (a); CREATE TABLE _params (a)"), &of("t"));
    assert!(file.list()[0].by_name, "the default for PocketBase");
    file.run(&format!("INSERT INTO t (id, fax) VALUES (1, '5'); {CHANGE_TYPE}"));
    assert_eq!(file.data()[1], json!({"id": 1, "nick": null, "salary": null, "fax": 5}));
    assert_eq!(
        capture::inline::backfill::remaining(&file.conn, "t", capture::backfill::BackfillKind::Snapshot).unwrap().rows,
        1
    );
    assert!(file.follow()[0].missed, "nothing shows that every row had an event after the column was replaced");

    file.run("ALTER TABLE t RENAME COLUMN fax TO phone; UPDATE t SET phone = 6");
    assert_eq!(file.data()[2], json!({"id": 1, "nick": null, "salary": null}));
    assert!(file.follow()[0].missed, "that event lacks a value");
}

#[test]
fn every_kind_of_change_is_followed() {
    let mut file = TestDb::captured(PEOPLE, &of("t"));
    file.run(
        "ALTER TABLE t ADD COLUMN town; ALTER TABLE t DROP COLUMN fax; ALTER TABLE t RENAME COLUMN nick TO name;
         ALTER TABLE t RENAME COLUMN id TO number; CREATE UNIQUE INDEX u ON t (town); ALTER TABLE t RENAME TO people",
    );
    let done = file.follow();
    let detail = "table renamed to: people; now capturing column town; columns renamed: id to number, nick to name; columns dropped: fax";
    assert_eq!((done[0].detail.as_str(), done[0].missed), (detail, false));
    file.run("INSERT INTO people VALUES (1, 'owl', 1, 'Ulm'); REPLACE INTO people VALUES (2, 'fox', 2, 'Ulm')");
    assert_eq!(file.history(), ["t.created 1 1", "t.deleted 1 2", "t.created 2 1"]);
    assert_eq!(file.data()[2], json!({"number": 2, "name": "fox", "salary": "2", "town": "Ulm"}));
}

#[test]
fn values_written_to_an_added_column_before_the_update_count_as_missed() {
    for (write, missed) in [("UPDATE t SET nick = 'fox'", false), ("UPDATE t SET plan = 'pro'", true)] {
        let migration = format!("ALTER TABLE t ADD plan TEXT DEFAULT 1; ALTER TABLE t ADD town; {write}");
        let [mut followed, mut refreshed] = [(); 2].map(|()| {
            let file = TestDb::captured(PEOPLE, &of("t"));
            file.run("INSERT INTO t VALUES (1, 'owl', NULL, NULL)");
            file
        });
        followed.run(&migration);
        let done = followed.follow().remove(0);
        assert_eq!(capture::inline::has_unsent_values(&followed.conn, &done).unwrap(), missed, "{write}");
        refreshed.run(&migration);
        assert_eq!(
            refreshed.change(|tx| capture::inline::refresh(tx, "uid 1", &[])).unwrap()[0].missed,
            missed,
            "{write}"
        );
    }
}

#[test]
fn a_rebuilt_table_is_captured_under_its_new_primary_key() {
    let mut file = excluding_salary();
    file.run(&rebuild("code TEXT PRIMARY KEY, nick, salary", "'a', nick, salary"));
    assert!(file.follow()[0].missed);
    file.run("UPDATE t SET nick = 'fox'");
    assert_eq!((&file.history()[1][..], &file.data()[1]), ("t.updated a 1", &json!({"code": "a", "nick": "fox"})));

    file.run(&rebuild("pay TEXT PRIMARY KEY, nick", "salary, nick"));
    assert_eq!(file.follow(), [], "the new key may be the excluded column");
    assert!(!capture::inline::gaps(&file.conn).unwrap()[0].fault.is_refreshable());
}

#[test]
fn an_excluded_column_stays_out_of_the_events_wherever_a_migration_moves_it() {
    let cases = [
        ("ALTER TABLE t RENAME COLUMN salary TO pay; ALTER TABLE t DROP COLUMN fax".to_owned(), vec![]),
        (
            "ALTER TABLE t RENAME salary TO x; ALTER TABLE t RENAME fax TO salary; ALTER TABLE t RENAME x TO fax"
                .into(),
            vec![],
        ),
        ("ALTER TABLE t DROP fax; ALTER TABLE t RENAME salary TO fax".into(), vec![]),
        (
            "ALTER TABLE t RENAME salary TO x; ALTER TABLE t ADD salary; UPDATE t SET salary = x; ALTER TABLE t DROP x"
                .into(),
            vec![],
        ),
        ("ALTER TABLE t ADD pay; UPDATE t SET pay = salary; ALTER TABLE t DROP salary".into(), vec!["pay"]),
        ("ALTER TABLE t ADD salary_new; UPDATE t SET salary_new = salary".into(), vec!["salary_new"]),
        (rebuild("id INTEGER PRIMARY KEY, nick, town, pay", "id, nick, NULL, salary"), vec!["town", "pay"]),
    ];
    for (migration, withheld) in cases {
        for follow in [true, false] {
            let mut file = excluding_salary();
            file.add(&CaptureOptions { follow: Some(follow), refresh: true, ..of("t") }).unwrap();
            file.run(&migration);
            file.follow();
            file.run("UPDATE t SET nick = 'fox'");
            assert_eq!(file.data().pop().unwrap()["nick"], "fox");
            assert!(!json!(file.data()).to_string().contains("HIDDEN"), "{migration}");
            if follow {
                assert_eq!(file.list()[0].withheld, withheld, "{migration}");
            }
        }
    }
}

#[test]
fn replacing_the_exclusions_names_the_columns_that_it_publishes() {
    let done = excluding_salary().add(&CaptureOptions { exclude: names(&["fax"]), refresh: true, ..of("t") }).unwrap();
    assert!(done.missed && done.detail.ends_with("capture backfill t`; newly published: salary"), "{done:?}");
}

#[test]
fn an_excluded_column_that_comes_back_is_still_excluded() {
    let mut file = excluding_salary();
    file.run("ALTER TABLE t DROP COLUMN salary");
    let again = file.add(&CaptureOptions { exclude: names(&["salary"]), ..of("t") }).unwrap();
    assert_eq!(again.state, CaptureState::Unchanged, "a deployment can repeat its command");
    file.run("ALTER TABLE t ADD COLUMN Salary; ALTER TABLE t ADD COLUMN town");
    file.follow();
    file.run("UPDATE t SET salary = 'HIDDEN'");
    assert_eq!(file.data()[1], json!({"id": 1, "nick": "owl", "fax": null, "town": null}));
}

#[test]
fn a_new_column_that_looks_like_a_secret_waits_for_a_decision() {
    let mut file = TestDb::captured("CREATE TABLE t (id INTEGER PRIMARY KEY, note)", &of("t"));
    file.run("ALTER TABLE t ADD phone; ALTER TABLE t ADD totp_secret; ALTER TABLE t RENAME note TO apiKey");
    assert_eq!(
        file.follow()[0].detail,
        "now capturing column phone; withheld as possible secrets: apiKey, totp_secret"
    );
    assert_eq!(file.list()[0].withheld, ["apiKey", "totp_secret"]);
    assert_eq!(file.add(&of("t")).unwrap().state, CaptureState::Unchanged, "repeating the command decides nothing");
    file.run("INSERT INTO t VALUES (1, 'a', 'b', 'c')");
    file.add(&CaptureOptions { include: names(&["APIKEY"]), exclude: names(&["totp_secret"]), ..of("t") }).unwrap();
    file.run("DELETE FROM t");
    assert_eq!(file.data(), [json!({"id": 1, "phone": "b"}), json!({"id": 1, "apiKey": "a", "phone": "b"})]);
    assert_eq!(file.list()[0].withheld, [""; 0]);
}

#[test]
fn an_allow_list_follows_renames_and_admits_nothing_new() {
    let mut file = TestDb::captured(PEOPLE, &CaptureOptions { columns: names(&["NICK", "fax"]), ..of("t") });
    file.run("ALTER TABLE t ADD town; ALTER TABLE t RENAME nick TO name; ALTER TABLE t DROP fax");
    file.follow();
    file.run("INSERT INTO t VALUES (1, 'owl', 'HIDDEN', 'Ulm')");
    file.run(&rebuild("id INTEGER PRIMARY KEY, name, pay, fax", "id, name, salary, 5"));
    file.follow();
    file.run("DELETE FROM t");
    assert_eq!(file.data(), [json!({"id": 1, "name": "owl"}), json!({"id": 1, "name": "owl", "fax": 5})]);
}

#[test]
fn without_follow_the_events_keep_their_members_until_a_refresh() {
    let mut file = TestDb::captured(PEOPLE, &CaptureOptions { follow: Some(false), ..of("t") });
    file.run("ALTER TABLE t ADD town; ALTER TABLE t RENAME nick TO name; ALTER TABLE t DROP fax; CREATE UNIQUE INDEX u ON t (name)");
    file.follow();
    file.run("INSERT INTO t VALUES (1, 'owl', NULL, 'Ulm'); REPLACE INTO t VALUES (2, 'owl', NULL, 'Ulm')");
    assert_eq!(file.history()[1], "t.deleted 1 2", "the index is followed");
    assert_eq!(file.data()[2], json!({"id": 2, "nick": "owl", "salary": null}));
    assert!(file.list()[0].detail.starts_with("columns added: town; columns renamed: nick to name;"));

    file.run("ALTER TABLE t ADD password");
    file.add(&CaptureOptions { follow: Some(true), refresh: true, ..of("t") }).unwrap();
    file.run("DELETE FROM t");
    assert_eq!(file.data()[3], json!({"id": 2, "name": "owl", "salary": null, "town": "Ulm"}));
    assert_eq!(file.list()[0].withheld, ["password"]);
}

#[test]
fn a_dropped_table_stops_no_other_capture_and_keeps_its_record() {
    let mut file = file("CREATE TABLE a (id INTEGER PRIMARY KEY, x); CREATE TABLE b (id INTEGER PRIMARY KEY)");
    file.add(&CaptureOptions { exclude: names(&["x"]), ..of("a") }).unwrap();
    file.add(&of("b")).unwrap();
    file.run("DROP TABLE a; ALTER TABLE b ADD x");
    let done = file.change(|tx| capture::inline::refresh(tx, "uid 1", &[])).unwrap();
    assert_eq!([done[0].state, done[1].state], [CaptureState::Skipped, CaptureState::Refreshed]);
    assert!(done[0].detail.contains("`outboxd capture remove a`"), "{done:?}");
    file.run("CREATE TABLE a (id INTEGER PRIMARY KEY, x)");
    file.follow();
    file.run("INSERT INTO a VALUES (1, 2); INSERT INTO b VALUES (1, 2)");
    assert_eq!(file.data(), [json!({"id": 1}), json!({"id": 1, "x": 2})]);
}

#[test]
fn renames_are_followed_while_the_triggers_are_dropped_for_maintenance() {
    let mut file = excluding_salary();
    file.change(|tx| capture::inline::drop_triggers(tx, "uid 1")).unwrap();
    file.run("ALTER TABLE t RENAME fax TO x; ALTER TABLE t DROP x; ALTER TABLE t RENAME salary TO pay; ALTER TABLE t RENAME TO u");
    assert!(file.follow()[0].missed);
    file.run("DELETE FROM u");
    assert_eq!((&file.data()[1], &file.list()[0].exclude), (&json!({"id": 1, "nick": "owl"}), &vec!["pay".to_owned()]));
}
