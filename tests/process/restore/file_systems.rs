//! Backups on file systems that a live database cannot use.

use std::os::unix::fs::{MetadataExt, PermissionsExt};

use outboxd_lab::application;
use outboxd_lab::node::Node;
use rusqlite::config::DbConfig;

use crate::support::{World, execute, query_i64, run};

fn rows(node: &Node) -> i64 {
    query_i64(node, "SELECT count(*) FROM t")
}

fn insert(node: &Node) {
    let sql = "CREATE TABLE IF NOT EXISTS t (a); INSERT INTO t VALUES (1)";
    execute(node, sql);
}

#[test]
fn read_only_hard_linked_wal_backup_is_restored_and_not_modified() {
    let world = World::new();
    let node = world.node("shop");
    insert(&node);
    let archive = node.dir().join("archive");
    std::fs::create_dir(&archive).expect("a directory");
    std::fs::copy(node.database(), archive.join("monday.db")).expect("copied");
    std::fs::hard_link(archive.join("monday.db"), archive.join("tuesday.db")).expect("linked");
    std::fs::set_permissions(archive.join("monday.db"), std::fs::Permissions::from_mode(0o440)).expect("chmod");
    std::fs::remove_file(node.database()).expect("removed");

    run(&node, "db restore archive/tuesday.db");
    assert_eq!(rows(&node), 1);
    assert_eq!(std::fs::metadata(node.database()).expect("restored").mode() & 0o777, 0o640);
    assert_eq!(std::fs::read_dir(&archive).expect("readable").count(), 2);
}

#[test]
fn commits_in_the_wal_of_a_backup_are_restored() {
    let world = World::new();
    let node = world.node("shop");
    insert(&node);
    let backup = node.dir().join("copy.db");
    std::fs::copy(node.database(), &backup).expect("copied");
    let conn = application::open(&backup).expect("open");
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).expect("set");
    conn.execute_batch("INSERT INTO t VALUES (2)").expect("inserted");
    drop(conn);
    run(&node, "db restore copy.db");
    assert_eq!(rows(&node), 2);
}
