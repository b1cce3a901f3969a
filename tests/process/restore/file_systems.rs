//! Backups on file systems that a live database cannot use.

use std::os::unix::fs::{MetadataExt, PermissionsExt};

use outboxd_lab::application;
use outboxd_lab::isolation::isolated_command;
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

/// Runs a command under strace, which makes system calls fail as they do on another file system.
fn with_faults(node: &Node, faults: &[&str], arguments: &[&str]) {
    let inner = node.command(arguments);
    let mut strace = isolated_command("strace");
    strace.current_dir(node.dir()).args(["-f", "-o", "trace"]).args(faults);
    let output = strace.arg(inner.get_program()).args(inner.get_args()).output().expect("strace runs");
    assert!(output.status.success(), "{arguments:?}: {output:?}");
}

#[test]
fn backup_needs_no_hard_links_permissions_or_locks() {
    if !isolated_command("strace").args(["-o", "/dev/null", "true"]).status().is_ok_and(|status| status.success()) {
        eprintln!("skipped: strace is not available here");
        return;
    }
    let world = World::new();
    let node = world.node("shop");
    insert(&node);
    std::fs::set_permissions(node.database(), std::fs::Permissions::from_mode(0o640)).expect("chmod");
    with_faults(&node, &["-e", "inject=linkat,fchmod:error=EPERM"], &["db", "backup", "copy.db"]);

    insert(&node);
    with_faults(&node, &["-e", "inject=linkat:error=EPERM"], &["db", "restore", "copy.db"]);
    assert_eq!(rows(&node), 1);
    let files = std::fs::read_dir(node.dir()).expect("readable").map(|entry| entry.expect("an entry").path());
    let saved = files.filter(|file| file.to_string_lossy().contains(".replaced-")).min().expect("the old file");
    assert_eq!(query_i64(&saved, "SELECT count(*) FROM t"), 2);

    // Simulate NFS without a lock manager.
    std::fs::remove_file(saved).expect("removed");
    insert(&node);
    let backup = node.dir().join("copy.db").display().to_string();
    let nfs =
        ["-P", &backup, "-e", "inject=statfs:poke_exit=@arg2=6969000000000000", "-e", "inject=fcntl:error=ENOLCK"];
    with_faults(&node, &nfs, &["db", "restore", &backup]);
    assert_eq!(rows(&node), 1);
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
