//! What the daemon does and shows about changes that fired no trigger, and about restored and copied files.

use rusqlite::config::DbConfig;

use super::{Shop, TIMEOUT};
use crate::support::doctor::DoctorReport;

impl Shop {
    fn execute_unlogged(&self, sql: &str) {
        let conn = self.connect();
        conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false).expect("switch triggers off");
        conn.execute_batch(sql).expect(sql);
    }
}

#[test]
fn unlogged_change_is_sent_without_a_command_and_shown_in_every_view() {
    let shop = Shop::start();
    shop.execute_unlogged("INSERT INTO notes VALUES (2, 'unlogged')");
    shop.assert_events(1, &["notes.created 2"]);
    let summary = "sent 1 change to notes that fired no trigger";
    assert!(shop.run("status").contains(summary));
    DoctorReport::run(&shop.node).assert_finding("verification", "ok", summary, "");
    assert!(shop.run("capture list").contains("verified at 20"));
    assert!(shop.node.log().contains("found changes that fired no trigger"));
}

#[test]
fn maintenance_ends_with_a_comparison_even_without_verification() {
    let mut shop = Shop::new();
    shop.node.set("capture.verify", false);
    shop.execute("CREATE TABLE tags (name TEXT PRIMARY KEY)");
    let shop = shop.with_first_event();
    // Until an event has used the key, a NULL would only make the daemon choose another one.
    shop.execute("INSERT INTO tags VALUES ('red')");
    shop.assert_events(1, &["tags.created red"]);
    shop.execute_unlogged("DELETE FROM notes; INSERT INTO tags VALUES (NULL)");
    shop.run("maintenance -- true");
    shop.assert_events(2, &["notes.deleted 1"]);
    shop.await_problem("tables_unverified", true);
    DoctorReport::run(&shop.node).assert_finding("verification", "warn", "tags: 1 row has no events", "");
}

#[test]
fn restore_without_the_replaced_file_is_reported_until_a_backfill() {
    for is_lost in [false, true] {
        let mut shop = Shop::start();
        shop.run("db backup backup.db");
        shop.node.stop(TIMEOUT).expect("stop");
        if is_lost {
            for name in ["outboxd.db", "outboxd.db-wal", "outboxd.db-shm"] {
                let _ = std::fs::remove_file(shop.node.dir().join(name));
            }
        }
        shop.run("db restore backup.db");
        shop.node.start().expect("start daemon");
        shop.await_problem("receivers_ahead", is_lost);
        shop.run("capture backfill --all");
        shop.await_problem("receivers_ahead", false);
    }
}

#[test]
fn copy_of_the_files_does_not_run_under_the_source_of_the_originals() {
    let shop = Shop::start();
    let source = shop.node.status().expect("status")["source"].as_str().expect("a source").to_owned();
    for has_outbox in [false, true] {
        let mut staging = shop.site.bare_node(&format!("staging-{has_outbox}"));
        staging.add_webhook("all", &shop.receiver.url()).set("source", source.as_str());
        staging.set("database.path", "outboxd.db").set("capture.database", "app.db").set("capture.tables", vec!["*"]);
        staging.write_config().expect("write config");
        shop.execute(&format!("VACUUM INTO '{}'", staging.database().display()));
        if has_outbox {
            shop.run(&format!("db backup {}", staging.dir().join("outboxd.db").display()));
        }
        let refused = staging.cli(&["run"]).expect("run command");
        assert_eq!(refused.code, Some(78), "{refused:?}");
        assert!(format!("{refused:?}").contains("set another `source`"), "{refused:?}");

        staging.set("source", "staging").start().expect("start daemon");
        staging.stop(TIMEOUT).expect("stop");
        staging.unset("source").start().expect("start daemon");
        assert_eq!(staging.status().expect("status")["source"], "staging");
    }
    shop.assert_events(1, &[]);
}
