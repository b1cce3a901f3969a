//! A table with an external capture, and its copy behind a stream.

use std::collections::HashSet;

use super::custom_events::emit;
use outboxd_lab::application;
use outboxd_lab::node::Node;
use outboxd_lab::server::unused_port;
use serde_json::Value;

use super::{NOTES, TIMEOUT, eventually};
use crate::support::{World, await_status, execute, query_i64, run};

struct Pair {
    source: Node,
    copy: Node,
    world: World,
}

impl Pair {
    fn start() -> Self {
        Self::start_with(false)
    }

    fn start_with(is_read_only: bool) -> Self {
        let world = World::new();
        let mut pair = Self { source: world.bare_node("shop"), copy: world.bare_node("report"), world };
        std::fs::File::create(pair.source.database()).expect("create database");
        pair.execute(&format!("{NOTES}; INSERT INTO notes VALUES (1, 'old')"));
        pair.source.set("database.path", "outboxd.db").set("capture.database", "app.db");
        pair.source.set("capture.read_only", is_read_only);
        pair.source.set("capture.tables", vec!["notes"]).set("capture.backfill", true).start().expect("start daemon");
        let source = pair.source.dir().join(if is_read_only { "outboxd.db" } else { "app.db" });
        run(&pair.copy, &format!("copy init {} app.db", source.display()));
        pair.copy.add_handler("*", "table", "").start().expect("start daemon");
        pair.await_equal();
        pair
    }

    fn execute(&self, sql: &str) {
        execute(&self.source, sql);
    }

    fn await_equal(&self) {
        const ROWS: &str = "SELECT json_group_object(id, body) FROM notes";
        let rows = |node: &Node| application::query_string(&node.database(), ROWS).map_err(|error| error.to_string());
        eventually("the copy to be equal", TIMEOUT, || match (rows(&self.source)?, rows(&self.copy)?) {
            (expected, found) if found == expected => Ok(()),
            (expected, found) => Err(format!("{found} instead of {expected}\n{}", self.source.log())),
        });
    }

    /// Asserts that two different events of a row never have the same version.
    fn assert_versions_are_unique(&self) {
        let mut ids = HashSet::new();
        let mut versions = HashSet::new();
        for message in self.world.client().messages("EVENTS").expect("read stream") {
            let event: Value = serde_json::from_slice(&message.payload).expect("parse JSON");
            let version = format!("{} {}", event["aggregate_id"], event["aggregate_version"]);
            assert!(!ids.insert(event["event_id"].to_string()) || versions.insert(version), "{event}");
        }
    }
}

#[test]
fn copy_stays_equal_and_can_be_compared_with_either_file() {
    let pair = Pair::start();
    pair.execute("INSERT INTO notes VALUES (2, 'new'); DELETE FROM notes WHERE id = 1");
    pair.await_equal();
    for file in ["app.db", "outboxd.db"] {
        run(&pair.copy, &format!("copy compare {} app.db", pair.source.dir().join(file).display()));
    }
}

#[test]
fn copy_of_a_read_only_capture_stays_equal_and_is_repaired_by_a_resync() {
    let pair = Pair::start_with(true);
    pair.execute("INSERT INTO notes VALUES (2, 'new'); DELETE FROM notes WHERE id = 1");
    pair.await_equal();
    let copy = application::open(&pair.copy.database()).expect("open database");
    copy.execute_batch("UPDATE notes SET body = 'damaged'").expect("write");
    run(&pair.source, "copy resync");
    pair.await_equal();
    run(&pair.copy, &format!("copy compare {} app.db", pair.source.dir().join("outboxd.db").display()));
}

#[test]
fn restored_outbox_catches_up_without_repeating_a_version() {
    for is_manual in [false, true] {
        let mut pair = Pair::start();
        pair.execute("INSERT INTO notes VALUES (2, 'a'), (3, 'a')");
        pair.await_equal();
        run(&pair.source, "db backup backup.db");
        pair.execute("UPDATE notes SET body = 'b'; UPDATE notes SET body = 'c'; INSERT INTO notes VALUES (4, 'a')");
        pair.await_equal();
        eventually("the log to be pruned", TIMEOUT, || {
            run(&pair.source, "db prune");
            match application::query_i64(&pair.source.database(), "SELECT count(*) FROM outboxd_changes") {
                Ok(1) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        pair.source.stop(TIMEOUT).expect("stop");
        if is_manual {
            let file = |name: &str| pair.source.dir().join(name);
            let _ = ["outboxd.db-wal", "outboxd.db-shm"].map(|name| std::fs::remove_file(file(name)));
            std::fs::rename(file("backup.db"), file("outboxd.db")).expect("restore");
        } else {
            run(&pair.source, "db restore backup.db");
        }
        pair.execute("UPDATE notes SET body = 'd' WHERE id IN (1, 4); DELETE FROM notes WHERE id = 2");
        pair.source.start().expect("start daemon");
        pair.await_equal();
        pair.execute("UPDATE notes SET body = 'e'");
        pair.await_equal();
        pair.assert_versions_are_unique();
    }
}

#[test]
fn restore_stores_no_event_twice_and_leaves_a_copy_healthy() {
    let mut pair = Pair::start();
    run(&pair.source, "db backup backup.db");
    pair.execute("INSERT INTO notes VALUES (2, 'published')");
    pair.await_equal();
    pair.source.stop(TIMEOUT).expect("stop");
    let restored = run(&pair.source, "db restore backup.db");
    assert!(restored.contains("carried over 1 later event"), "{restored}");
    pair.source.start().expect("start daemon");
    pair.execute("UPDATE notes SET body = 'new' WHERE id = 2");
    pair.await_equal();
    assert_eq!(pair.world.client().messages("EVENTS").expect("read stream").len(), 3);
    let status = pair.source.status().expect("status");
    assert!(status["troubles"].as_array().expect("problems").iter().all(|it| it["about"] == "disk"), "{status}");
}

#[test]
fn restore_of_both_files_is_repaired_from_the_stream() {
    let mut pair = Pair::start();
    pair.execute("INSERT INTO notes VALUES (2, 'kept')");
    pair.await_equal();
    pair.source.stop(TIMEOUT).expect("stop");
    let dir = pair.source.dir().to_owned();
    let files =
        ["app.db", "outboxd.db"].map(|name| (dir.join(name), std::fs::read(dir.join(name)).expect("read file")));
    pair.source.start().expect("start daemon");
    pair.execute(
        "DELETE FROM notes WHERE id = 1; UPDATE notes SET body = 'lost'; INSERT INTO notes VALUES (3, 'lost')",
    );
    pair.await_equal();
    pair.source.stop(TIMEOUT).expect("stop");
    for (path, contents) in files {
        std::fs::write(path, contents).expect("restore");
    }
    pair.source.start().expect("start daemon");
    pair.await_equal();
    pair.assert_versions_are_unique();
}

#[test]
fn comparison_of_a_copy_names_rows_whose_key_is_null() {
    let pair = Pair::start();
    pair.execute(
        "DROP TABLE notes; CREATE TABLE notes (id INT PRIMARY KEY, body TEXT); INSERT INTO notes VALUES (NULL, 'a')",
    );
    let source = pair.source.database().display().to_string();
    eventually("the reason", TIMEOUT, || match pair.copy.cli(&["copy", "compare", &source, "app.db"]).expect("run") {
        output if output.stdout.contains("rows whose key is NULL have no events") => Ok(()),
        output => Err(format!("{output:?}")),
    });
}

#[test]
fn table_without_a_key_is_copied() {
    let mut pair = Pair::start();
    pair.execute("CREATE TABLE links (a INTEGER, b INTEGER); INSERT INTO links VALUES (1, 1), (1, 2), (1, 2)");
    pair.source.set("capture.tables", vec!["*"]).write_config().expect("write config");
    run(&pair.source, "reload");
    await_status(&pair.source, "the capture", TIMEOUT, |status| status["capture"]["external"]["tables"] == 2);
    let source = pair.source.database().display().to_string();
    run(&pair.copy, &format!("copy init {source} app.db"));
    pair.execute("DELETE FROM links WHERE b = 1");
    eventually("the copy to be equal", TIMEOUT, || {
        pair.copy.cli(&["copy", "compare", &source, "app.db"]).expect("run").ok().map_err(|error| error.to_string())
    });
    let links = application::query_string(&pair.copy.database(), "SELECT group_concat(rowid || a || b) FROM links");
    assert_eq!(links.expect("read table"), "212,312");
}

#[test]
fn repeat_that_the_stream_has_is_not_stored_again_and_later_versions_are_higher() {
    for reads_first in [false, true] {
        let world = World::new();
        let mut node = world.bare_node("shop");
        std::fs::File::create(node.database()).expect("create database");
        let database = application::open(&node.database()).expect("open database");
        node.set("database.path", "outboxd.db").set("capture.database", "app.db").set("source", "shop");
        node.set("capture.tables", vec!["outboxd_emit"]).write_config().expect("write config");
        let events = [emit(1, r#"{"n":1}"#), emit(1, r#"{"n":2}"#)].concat();
        let save = "CREATE TABLE saved AS SELECT * FROM outboxd_emit WHERE id = 2";
        database.execute_batch(&format!("{} {events} {save}", run(&node, "db schema --emit-table"))).expect("emit");
        let await_stream = |count| {
            eventually("the events in the stream", TIMEOUT, || match world.client().messages("EVENTS") {
                Ok(messages) if messages.len() >= count => Ok(messages),
                other => Err(format!("{:?}", other.map(|messages| messages.len()))),
            })
        };
        node.start().expect("start daemon");
        await_stream(2);
        node.stop(TIMEOUT).expect("stop");
        for name in ["outboxd.db", "outboxd.db-wal", "outboxd.db-shm"] {
            let _ = std::fs::remove_file(node.dir().join(name));
        }
        database.execute_batch("DELETE FROM outboxd_emit").expect("prune");
        let bring_back = format!("INSERT INTO outboxd_emit SELECT * FROM saved; {}", emit(1, r#"{"n":3}"#));
        if reads_first {
            database.execute_batch(&bring_back).expect("emit");
            node.set("nats.urls", vec![format!("nats://127.0.0.1:{}", unused_port().expect("a free port"))]);
            node.write_config().expect("write config");
            node.spawn().expect("start daemon");
            await_status(&node, "the rows to be read", TIMEOUT, |status| status["outbox"]["pending"] == 2);
            node.stop(TIMEOUT).expect("stop");
            node.set("nats.urls", vec![world.nats.url()]).start().expect("start daemon");
        } else {
            node.start().expect("start daemon");
            await_status(&node, "the reconciliation", TIMEOUT, |status| status["nats"]["reason"] == "");
            database.execute_batch(&bring_back).expect("emit");
        }
        let parse = |payload: &[u8]| serde_json::from_slice::<Value>(payload).expect("parse JSON");
        let events = Vec::from_iter(await_stream(3).iter().map(|message| parse(&message.payload)));
        let found = Vec::from_iter(
            events.iter().map(|event| format!("{} v{}", event["data"]["n"], event["aggregate_version"])),
        );
        let third = if reads_first { "3 v4" } else { "3 v3" };
        assert_eq!(found, ["1 v1", "2 v2", third], "{}", node.log());
        await_status(&node, "the results", TIMEOUT, |status| status["outbox"]["pending"] == 0);
        run(&node, "verify");
    }
}

#[test]
fn custom_events_leave_a_copy_equal_and_healthy() {
    let pair = Pair::start();
    let about_a_row = "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
        VALUES ('notes', 1, 'notes.shared', '{}')";
    pair.execute(&format!("{} {about_a_row}", run(&pair.source, "db schema --emit-table")));
    await_status(&pair.source, "the table", TIMEOUT, |status| status["capture"]["external"]["emit_table"].is_object());
    pair.execute("UPDATE notes SET body = 'new'");
    pair.await_equal();
    assert!(!run(&pair.copy, &format!("copy schema {}", pair.source.database().display())).contains("outboxd_emit"));
    let status = pair.copy.status().expect("status");
    assert!(status["troubles"].as_array().expect("problems").iter().all(|it| it["about"] == "disk"), "{status}");
}

#[test]
fn copy_ignores_the_documents_in_its_stream() {
    let mut pair = Pair::start();
    pair.source.set_query("note", "SELECT id, upper(body) AS body FROM notes").write_config().expect("write config");
    run(&pair.source, "reload");
    eventually("the document", TIMEOUT, || {
        let messages = pair.world.client().messages("EVENTS").expect("read stream");
        messages
            .into_iter()
            .find(|message| message.header("ce-type") == "note.snapshot")
            .ok_or_else(|| pair.source.log())
    });
    pair.execute("INSERT INTO notes VALUES (2, 'new')");
    pair.await_equal();
    run(&pair.copy, &format!("copy compare {} app.db", pair.source.database().display()));
    let unapplied =
        "SELECT count(*) + (SELECT count(*) FROM outboxd_inbox_waiting) FROM inbox_events WHERE state = 'dead'";
    assert_eq!(query_i64(&pair.copy, unapplied), 0);
}
