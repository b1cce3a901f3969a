//! The script of `db schema --for-migration`, run as migration tools run it.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use outboxd_setup::upgrade;
use outboxd_store::schema::portable::{STATEMENT_SEPARATOR, migration_script};
use outboxd_store::schema::{self, ddl};
use rusqlite::Connection;

const EMIT: &str =
    "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('a', 'b', 'c', '{}')";

struct Database {
    _dir: tempfile::TempDir,
    path: PathBuf,
    conn: Connection,
}

impl Database {
    fn with(sql: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("app.db");
        let conn = Connection::open(&path).unwrap();
        conn.execute_batch(sql).unwrap();
        Self { _dir: dir, path, conn }
    }

    /// Returns a database that `db init` has set up, with an event, after `sql`.
    fn initialized(sql: &str) -> Self {
        let database = Self::with("");
        outboxd_setup::init(&database.path, "shop", false).unwrap();
        database.conn.execute_batch(&format!("{EMIT}; {sql}")).unwrap();
        database
    }

    /// Runs one statement at a time, and commits even after an error.
    fn migrate(&self) -> rusqlite::Result<()> {
        let tx = self.conn.unchecked_transaction()?;
        let result = migration_script().split(STATEMENT_SEPARATOR).try_for_each(|sql| tx.execute(sql, []).map(drop));
        tx.commit().and(result)
    }

    fn text(&self, sql: &str) -> String {
        self.conn.query_row(sql, [], |row| row.get(0)).unwrap()
    }

    fn definitions(&self) -> String {
        self.text("SELECT group_concat(sql, ';' ORDER BY name) FROM sqlite_master")
    }

    fn contents(&self) -> [String; 3] {
        let meta = self.text("SELECT json_group_object(key, value) FROM outboxd_meta");
        [self.definitions(), meta, self.text("SELECT json_group_array(payload_json) FROM outbox_events")]
    }
}

#[test]
fn creates_what_db_init_creates_and_can_be_repeated() {
    let database = Database::with("");
    database.migrate().unwrap();
    schema::require_current(&database.conn, &database.path).unwrap();
    assert_eq!(database.definitions(), Database::initialized("").definitions());
    database.conn.execute_batch(EMIT).unwrap();
    let before = database.contents();
    database.migrate().unwrap();
    assert_eq!(database.contents(), before);
    assert_eq!(outboxd_setup::init(&database.path, "", false).unwrap().restored, [""; 0]);
}

#[test]
fn blank_lines_separate_the_statements_too() {
    let script = migration_script();
    let database = Database::with("");
    assert_eq!(script.split("\n\n").count(), script.split(STATEMENT_SEPARATOR).count());
    for statement in script.split("\n\n") {
        database.conn.execute(statement, []).unwrap();
    }
}

#[test]
fn changes_nothing_after_db_init_or_in_a_newer_schema() {
    for sql in ["", "UPDATE outboxd_meta SET value = 99 WHERE key = 'schema_version'"] {
        let database = Database::initialized(sql);
        let before = database.contents();
        database.migrate().unwrap();
        assert_eq!(database.contents(), before, "{sql}");
    }
}

#[test]
fn does_not_bring_back_what_a_newer_schema_has_removed() {
    let database = Database::initialized(
        "UPDATE outboxd_meta SET value = 99 WHERE key = 'schema_version'; DROP TRIGGER outboxd_time_insert",
    );
    let before = database.contents();
    assert!(database.migrate().unwrap_err().to_string().contains("another schema version"));
    assert_eq!(database.contents(), before);
}

#[test]
fn leaves_the_upgrade_of_an_older_schema_to_the_daemon() {
    let mut database = Database::initialized(
        "UPDATE outboxd_meta SET value = 5 WHERE key = 'schema_version'; DROP TABLE outboxd_inbox_waiting;
        DROP TRIGGER outboxd_time_insert; ALTER TABLE outboxd_suspects DROP COLUMN subjects",
    );
    let before = database.contents();
    database.migrate().unwrap();
    assert_eq!(database.contents()[1..], before[1..]);
    assert_eq!(upgrade::outdated(&database.conn, &database.path).unwrap(), Some(5));
    upgrade::upgrade(&mut database.conn, &database.path).unwrap();
    assert_eq!(schema::differences(&database.conn).unwrap(), [""; 0]);
}

#[test]
fn refuses_tables_of_the_application_that_have_our_names() {
    let classic = format!("CREATE TABLE outbox_events ({})", ddl::CLASSIC_COLUMNS.join(", "));
    for (sql, advice) in [(&classic[..], "outboxd db migrate"), ("CREATE TABLE processed_events (id)", "rename it")] {
        let database = Database::with(sql);
        assert!(database.migrate().unwrap_err().to_string().contains(advice), "{sql}");
        assert_eq!(database.definitions(), sql);
    }
}

#[test]
fn runs_twice_in_one_transaction_of_python() {
    const MIGRATE: &str = "import sqlite3, sys; script = sys.stdin.read()
sqlite3.connect(sys.argv[1], isolation_level=None).executescript(f'BEGIN; {script} {script} COMMIT')";
    let database = Database::with("");
    let mut python =
        Command::new("python3").args(["-c", MIGRATE]).arg(&database.path).stdin(Stdio::piped()).spawn().unwrap();
    python.stdin.take().unwrap().write_all(migration_script().as_bytes()).unwrap();
    assert!(python.wait().unwrap().success());
    assert_eq!(database.definitions(), Database::initialized("").definitions());
}
