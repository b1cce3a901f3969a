//! The commands, with a captured query.

use serde_json::{Value, json};

use super::{Shop, TIMEOUT};

const TAGGED: &str = "SELECT id, (SELECT group_concat(name) FROM tags WHERE note_id = notes.id) AS tags FROM notes";

const MANY_TAGS: &str = "WITH RECURSIVE n (i) AS (SELECT 10 UNION ALL SELECT i + 1 FROM n WHERE i < 1100)
    INSERT INTO tags SELECT i, i, 'other', NULL FROM n";

fn shop_with(sql: &str) -> Shop {
    let mut shop = Shop::new_in("wal");
    shop.execute("CREATE TABLE tags (id INTEGER PRIMARY KEY, note_id INTEGER, name TEXT, api_key TEXT)");
    shop.execute("INSERT INTO notes VALUES (1, 'first')");
    shop.node.set("capture.tables", Vec::<String>::new()).set("capture.verify", false).set("capture.backfill", true);
    shop.node.set_query("note", sql).write_config().expect("write config");
    shop
}

fn start() -> Shop {
    let mut shop = shop_with(TAGGED);
    shop.node.start().expect("start daemon");
    shop.assert_events(0, &["note.snapshot 1"]);
    shop
}

/// Returns what a command prints, whatever its exit code.
fn output_of(shop: &Shop, arguments: &[&str]) -> String {
    let output = shop.node.cli(arguments).expect("run command");
    output.stdout + &output.stderr
}

#[test]
fn config_check_and_dev_refuse_a_query_without_writing_a_file() {
    for (sql, reason) in [("SELECT * FROM tags", "tags.api_key"), (TAGGED, "CREATE INDEX")] {
        let shop = shop_with(sql);
        shop.execute(MANY_TAGS);
        for command in ["config check", "dev"] {
            let refusal = shop.refusal(command);
            assert!(refusal.contains(reason), "{command}: {refusal}");
        }
        assert!(!shop.outbox().exists());
        assert_eq!(shop.count("SELECT count(*) FROM sqlite_master WHERE name GLOB 'outbox*'"), 0);
    }
}

#[test]
fn query_is_listed_and_its_problems_are_reported() {
    let mut shop = start();
    assert_eq!(shop.node.status().expect("status")["capture"]["external"]["queries"], json!(["note"]));
    assert!(output_of(&shop, &["status"]).contains("1 query of"));
    assert!(shop.run("capture list").contains("reads notes, tags"));
    let list: Value = serde_json::from_str(&shop.run("capture list --json")).expect("parse JSON");
    assert!(list.to_string().contains(TAGGED), "{list}");

    shop.execute(MANY_TAGS);
    assert!(output_of(&shop, &["doctor"]).contains("CREATE INDEX"));
    shop.run("config check");

    shop.execute("ALTER TABLE tags RENAME name TO label; CREATE INDEX by_note ON tags (note_id)");
    shop.execute("INSERT INTO tags VALUES (1, 1, 'red', NULL)");
    shop.await_problem("tables_skipped", true);
    shop.node.set("relay.batch", 64);
    shop.reload();
    shop.node.set_query("note", &TAGGED.replace("name", "label"));
    shop.reload();
    shop.assert_events(1, &["note.updated 1"]);
    shop.await_problem("tables_skipped", false);
}

#[test]
fn query_is_backfilled_restored_and_uninstalled() {
    let mut shop = start();
    shop.run("capture backfill note");
    shop.assert_events(1, &["note.snapshot 1"]);
    shop.run("db backup backup.db");
    shop.execute("INSERT INTO notes VALUES (2, 'second')");
    shop.assert_events(2, &["note.created 2"]);
    shop.node.stop(TIMEOUT).expect("stop");

    shop.run("db restore backup.db");
    shop.node.start().expect("start daemon");
    shop.await_idle();
    shop.execute("INSERT INTO tags VALUES (1, 2, 'red', NULL)");
    shop.assert_events(3, &["note.updated 2"]);
    shop.node.stop(TIMEOUT).expect("stop");

    shop.run("db uninstall --yes");
    assert_eq!(shop.count("SELECT count(*) FROM sqlite_master WHERE name GLOB 'outbox*'"), 0);
    shop.execute("DELETE FROM tags");
}

#[test]
fn reload_with_a_mistake_leaves_the_query_running() {
    let mut shop = start();
    shop.node.set_query("note", &TAGGED.replace("name", "nmae")).write_config().expect("write config");
    let output = output_of(&shop, &["reload"]);
    assert!(output.contains("rejected") && output.contains("no such column: nmae"), "{output}");
    shop.execute("INSERT INTO tags VALUES (1, 1, 'red', NULL)");
    shop.assert_events(1, &["note.updated 1"]);
}

#[test]
fn bad_documents_are_reported_by_reason_and_left_out_of_a_backfill() {
    let mut shop = shop_with("SELECT n.id, json(name) AS tag FROM notes n LEFT JOIN tags ON note_id = n.id");
    shop.execute("INSERT INTO notes (id) VALUES (2), (3)");
    shop.node.start().expect("start daemon");
    shop.assert_events(0, &["note.snapshot 1", "note.snapshot 2", "note.snapshot 3"]);
    shop.execute("INSERT INTO tags (note_id, name) VALUES (1, '{'), (2, '1'), (2, '2')");
    shop.await_problem("tables_unverified", true);
    let status = output_of(&shop, &["status"]);
    assert!(status.contains("id 1: malformed JSON") && status.contains("id 2: the query has several"), "{status}");
    assert!(shop.run("capture backfill note").contains("created 1 event"));
    shop.assert_events(3, &["note.snapshot 3"]);
}

#[test]
fn config_check_and_doctor_warn_about_a_query_whose_index_matches_every_row() {
    let mut shop = shop_with(&TAGGED.replace("notes.id", "notes.id AND name = 'other'"));
    shop.execute(&MANY_TAGS.replace("1100", "9000"));
    shop.execute("CREATE INDEX by_name ON tags (name)");
    shop.run("config check");
    let checked = output_of(&shop, &["config", "check"]);
    assert!(
        checked.contains("warning: query note: a document is slow") && checked.contains("CREATE INDEX"),
        "{checked}"
    );
    shop.node.start().expect("start daemon");
    shop.assert_events(0, &["note.snapshot 1"]);
    assert!(output_of(&shop, &["doctor"]).contains("a document is slow"));
}
