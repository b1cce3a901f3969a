//! Commands under strace, which counts their system calls or makes them fail as they do on another file system.

use std::os::unix::fs::PermissionsExt;

use outboxd_lab::isolation::isolated_command;
use outboxd_lab::node::Node;
use outboxd_lab::tenants::FLAT;

use crate::support::{World, create_tenants, execute, query_i64, run};

/// Runs a command that must succeed, and returns its trace. `doctor` may warn.
fn strace(node: &Node, options: &[&str], arguments: &[&str]) -> String {
    let inner = node.command(arguments);
    let mut strace = isolated_command("strace");
    strace.current_dir(node.dir()).args(["-f", "-o", "trace"]).args(options);
    let output = strace.arg(inner.get_program()).args(inner.get_args()).output().expect("strace is installed");
    let has_warned = arguments == ["doctor"] && output.status.code() == Some(3);
    assert!(output.status.success() || has_warned, "{arguments:?}: {output:?}");
    std::fs::read_to_string(node.dir().join("trace")).expect("a trace")
}

/// Each connection parses the triggers of all tables, so one per table would take quadratic time.
#[test]
fn backfill_all_opens_no_connection_per_table() {
    let world = World::new();
    let opens = |tables: usize| {
        let node = world.node(&format!("shop{tables}"));
        let create = |n| format!("CREATE TABLE t{n} (id INTEGER PRIMARY KEY); INSERT INTO t{n} VALUES (1);");
        execute(&node, &String::from_iter((0..tables).map(create)));
        run(&node, "capture add --all");
        // SQLite reuses descriptors of the database itself, but each connection opens the WAL.
        strace(&node, &["-e", "trace=/^open"], &["capture", "backfill", "--all"]).matches("/app.db-wal\"").count()
    };
    let few = opens(2);
    let many = opens(8);
    assert!(few > 0 && many == few, "{few} and {many}");
}

/// The directory has an entry for each tenant, so one listing per tenant would take quadratic time.
#[test]
fn doctor_lists_no_directory_per_tenant() {
    let world = World::new();
    let listings = |count: usize| {
        let mut node = world.node(&format!("saas{count}"));
        create_tenants(&mut node, FLAT, &[]).create_many(count).expect("created");
        run(&node, "db init");
        let trace = strace(&node, &["-e", "trace=/^open"], &["doctor"]);
        trace.lines().filter(|call| call.contains("tenants\"") && call.contains("O_DIRECTORY")).count()
    };
    let few = listings(2);
    let many = listings(8);
    assert!(few > 0 && many == few, "{few} and {many}");
}

#[test]
fn backup_needs_no_hard_links_permissions_or_locks() {
    const INSERT: &str = "CREATE TABLE IF NOT EXISTS t (a); INSERT INTO t VALUES (1)";
    const ROWS: &str = "SELECT count(*) FROM t";
    let world = World::new();
    let node = world.node("shop");
    execute(&node, INSERT);
    std::fs::set_permissions(node.database(), std::fs::Permissions::from_mode(0o640)).expect("chmod");
    strace(&node, &["-e", "inject=linkat,fchmod:error=EPERM"], &["db", "backup", "copy.db"]);

    execute(&node, INSERT);
    strace(&node, &["-e", "inject=linkat:error=EPERM"], &["db", "restore", "copy.db"]);
    assert_eq!(query_i64(&node, ROWS), 1);
    let files = std::fs::read_dir(node.dir()).expect("readable").map(|entry| entry.expect("an entry").path());
    let saved = files.filter(|file| file.to_string_lossy().contains(".replaced-")).min().expect("the old file");
    assert_eq!(query_i64(&saved, ROWS), 2);

    // Simulate NFS without a lock manager.
    std::fs::remove_file(saved).expect("removed");
    execute(&node, INSERT);
    let backup = node.dir().join("copy.db").display().to_string();
    let nfs =
        ["-P", &backup, "-e", "inject=statfs:poke_exit=@arg2=6969000000000000", "-e", "inject=fcntl:error=ENOLCK"];
    strace(&node, &nfs, &["db", "restore", &backup]);
    assert_eq!(query_i64(&node, ROWS), 1);
}
