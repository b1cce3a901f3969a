//! A file that cannot be used is named in the status, stops no other, and is served once it is repaired.

use std::fs::Permissions;
use std::os::unix::fs::{FileExt, PermissionsExt, chown};

use outboxd_store::schema::ddl;

use super::{EMIT, Saas};
use crate::support::{await_status, s};

#[test]
fn damaged_file_is_not_written() {
    let mut saas = Saas::prepare(&["good", "torn"], |_| ());
    let [text, torn] = ["text", "torn"].map(|name| saas.tenants.path(name));
    std::fs::write(&text, "not a database".repeat(50)).expect("write");
    saas.execute("torn", EMIT);
    let root = "SELECT (rootpage - 1) * page_size FROM sqlite_master, pragma_page_size WHERE name = 'outbox_events'";
    let offset: i64 = saas.open("torn").query_row(root, [], |row| row.get(0)).expect(root);
    let intact = std::fs::read(&torn).expect("read");
    let file = std::fs::File::options().write(true).open(&torn).expect("open");
    file.write_all_at(&[0xff; 512], offset.unsigned_abs()).expect("overwrite a page");
    let damaged = std::fs::read(&torn).expect("read");

    saas.node.start().expect("daemon starts");
    saas.await_problem("text", "failed", "is not a SQLite database");
    saas.await_problem("torn", "failed", "`outboxd db check --tenant torn`");
    saas.emit("good");
    assert!(std::fs::read(&torn).expect("read") == damaged);
    std::fs::write(&torn, intact).expect("repair");
    saas.next_message("torn");
}

#[test]
fn newer_schema_waits_and_an_older_one_is_upgraded() {
    let set_version = |version| format!("UPDATE outboxd_meta SET value = {version} WHERE key = 'schema_version';");
    let mut saas = Saas::prepare(&["newer", "older"], |_| ());
    saas.execute("newer", &(set_version(99) + EMIT));
    saas.execute("older", &set_version(1));
    saas.node.start().expect("daemon starts");
    saas.await_problem("newer", "failed", "schema version 99");
    saas.await_value("older", "SELECT value FROM outboxd_meta WHERE key = 'schema_version'", ddl::VERSION);
    saas.emit("older");
    saas.execute("newer", &set_version(ddl::VERSION));
    saas.next_message("newer");
    // The backup from before the upgrade is no tenant.
    saas.await_closed(2);
}

#[test]
fn unreadable_file_is_served_once_its_mode_is_fixed() {
    const NOBODY: Option<u32> = Some(65_534);
    let mut saas = Saas::prepare(&["good", "secret"], |_| ());
    let good = saas.tenants.path("good");
    let secret = saas.tenants.path("secret");
    // Root can read anything, but the daemon switches to the owner of the directory.
    if rustix::process::geteuid().is_root() {
        for dir in [saas.world.path(), saas.node.dir()] {
            std::fs::set_permissions(dir, Permissions::from_mode(0o755)).expect("chmod");
        }
        for path in [&saas.tenants.root(), &good, &secret] {
            chown(path, NOBODY, NOBODY).expect("chown");
        }
    }
    saas.execute("secret", EMIT);
    std::fs::set_permissions(&secret, Permissions::from_mode(0o200)).expect("chmod");
    saas.node.start().expect("daemon starts");
    saas.await_problem("secret", "failed", "with mode 0200");
    saas.emit("good");
    std::fs::set_permissions(&secret, Permissions::from_mode(0o600)).expect("chmod");
    saas.next_message("secret");
}

#[test]
fn locked_file_is_retried_until_the_lock_is_released() {
    for lock in ["BEGIN IMMEDIATE", "PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE"] {
        let mut saas = Saas::prepare(&["good", "locked"], |_| ());
        let application = saas.open("locked");
        application.execute_batch(&format!("{EMIT} {lock}")).expect(lock);
        saas.node.start().expect("daemon starts");
        saas.await_problem("locked", "locked", &format!("process {}", std::process::id()));
        saas.emit("good");
        // This writes nothing, so there is no notification.
        application
            .execute_batch("ROLLBACK; PRAGMA locking_mode = NORMAL; SELECT * FROM outboxd_meta")
            .expect("unlock");
        saas.next_message("locked");
    }
}

#[test]
fn file_without_our_tables_is_read_again_while_a_commit_may_create_them() {
    let saas = Saas::start(&[]);
    let application = rusqlite::Connection::open(saas.tenants.path("new")).expect("create");
    let begin =
        "PRAGMA journal_mode = WAL; PRAGMA cache_size = 1; BEGIN IMMEDIATE; CREATE TABLE t AS SELECT zeroblob(1e6)";
    application.execute_batch(begin).expect(begin);
    saas.await_problem("new", "locked", "holds the write lock");
    application.execute_batch("ROLLBACK").expect("roll back");
    await_status(&saas.node, "the end of the lock", s(30), |status| status["tenants"]["uninitialized"] == 1);
}

#[test]
fn file_that_has_lost_all_our_tables_is_not_taken_for_a_new_one() {
    const DROP_ALL: &str = "SELECT group_concat('DROP ' || type || ' ' || name, ';') FROM sqlite_master
        WHERE type IN ('table', 'view') AND name <> 'sqlite_sequence'";
    let mut saas = Saas::start(&["a"]);
    saas.emit("a");
    saas.await_closed(1);
    let drop_all: String = saas.open("a").query_row(DROP_ALL, [], |row| row.get(0)).expect(DROP_ALL);
    saas.execute("a", &format!("BEGIN IMMEDIATE; {drop_all}; COMMIT"));
    saas.await_problem("a", "failed", "`outboxd db init --tenant a`");
    outboxd_setup::init(&saas.tenants.path("a"), "", false).expect("init");
    saas.emit("a");
}
