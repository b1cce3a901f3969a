//! `db migrate` on classic outboxes. It keeps rows, order and dependent objects, and is atomic.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use outboxd_admin::maintenance::classic::Anomaly;
use outboxd_admin::maintenance::migrate::{self, MigrateOptions, MigrationReport};
use outboxd_admin::maintenance::uninstall;
use outboxd_setup::dropped_tables;
use outboxd_store::schema::{self, SchemaLayout};
use outboxd_store::sqlite::error::StoreError;
use proptest::prelude::*;
use rusqlite::{Connection, params};

use crate::support::texts;

const CLASSIC: &str = "
CREATE TABLE outbox_events (
    event_id          TEXT PRIMARY KEY NOT NULL,
    aggregate_type    TEXT NOT NULL,
    aggregate_id      TEXT NOT NULL,
    aggregate_version INTEGER NOT NULL CHECK (aggregate_version > 0),
    event_type        TEXT NOT NULL,
    schema_version    INTEGER NOT NULL CHECK (schema_version > 0),
    payload_json      TEXT NOT NULL,
    status            TEXT NOT NULL DEFAULT 'pending' CHECK (status IN ('pending', 'published', 'failed')),
    attempt_count     INTEGER NOT NULL DEFAULT 0,
    available_at      TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP,
    created_at        TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP,
    published_at      TEXT,
    last_error        TEXT,
    UNIQUE (aggregate_type, aggregate_id, aggregate_version)
);
CREATE INDEX idx_outbox_delivery ON outbox_events (status, available_at, created_at);
CREATE TABLE processed_events (event_id TEXT PRIMARY KEY NOT NULL, processed_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP);
";

const INSERT: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
    schema_version, payload_json) VALUES (?1, 'asset', ?2, ?3, 'asset.updated', 1, ?4)";

struct ClassicDb {
    _dir: tempfile::TempDir,
    path: PathBuf,
    conn: Connection,
}

/// Creates a classic database in rollback-journal mode, as Python's sqlite3 does.
fn old(more: &str) -> ClassicDb {
    ClassicDb::with_schema(&format!("PRAGMA foreign_keys = OFF; {CLASSIC} {more}"))
}

impl ClassicDb {
    fn with_schema(sql: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("app.db");
        let conn = Connection::open(&path).unwrap();
        conn.execute_batch(sql).unwrap();
        Self { _dir: dir, path, conn }
    }

    fn insert(&self, id: &str, aggregate: &str, version: i64) {
        self.conn.execute(INSERT, params![id, aggregate, version, format!("{{\"event_id\":\"{id}\"}}")]).unwrap();
    }

    fn run(&self, sql: &str) {
        self.conn.execute_batch(sql).unwrap();
    }

    fn migrate(self) -> (MigratedDb, MigrationReport) {
        self.migrate_with(&MigrateOptions::default())
    }

    fn migrate_with(self, options: &MigrateOptions) -> (MigratedDb, MigrationReport) {
        let ClassicDb { _dir, path, conn } = self;
        drop(conn);
        let migration = migrate::migrate(&path, options).unwrap();
        let conn = Connection::open(&path).unwrap();
        assert_eq!(text(&conn, "PRAGMA integrity_check"), "ok");
        (MigratedDb { _dir, path, conn }, migration)
    }

    /// Asserts that the migration fails with an error containing `why` and leaves the file unchanged, byte for byte.
    fn assert_rejected(self, why: &str) {
        let ClassicDb { _dir, path, conn } = self;
        drop(conn);
        let before = std::fs::read(&path).unwrap();
        let error = migrate::migrate(&path, &MigrateOptions::default()).unwrap_err();
        assert!(matches!(&error, StoreError::Refused(text) if text.contains(why)), "{error:?}");
        let dry = migrate::dry_run(&path, &MigrateOptions::default()).unwrap_err();
        assert!(dry.to_string().contains(why), "{dry}");
        assert!(before == std::fs::read(&path).unwrap(), "a rejected migration changed the file");
    }
}

struct MigratedDb {
    _dir: tempfile::TempDir,
    path: PathBuf,
    conn: Connection,
}

fn text(conn: &Connection, sql: &str) -> String {
    conn.query_row(sql, [], |r| r.get::<_, String>(0)).unwrap()
}

fn number(conn: &Connection, sql: &str) -> i64 {
    conn.query_row(sql, [], |r| r.get(0)).unwrap_or_else(|e| panic!("{sql}: {e}"))
}

#[test]
fn rows_in_every_state_are_kept() {
    let old = old("");
    for i in 1..=6 {
        old.insert(&format!("e{i}"), "a", i);
    }
    old.run(
        "UPDATE outbox_events SET status = 'published', published_at = '2026-01-01 00:00:00', attempt_count = 1 WHERE event_id = 'e1';
         UPDATE outbox_events SET status = 'failed', attempt_count = 9, last_error = 'boom' WHERE event_id = 'e2';
         UPDATE outbox_events SET attempt_count = 2, available_at = '2099-01-01 00:00:00', last_error = 'later' WHERE event_id = 'e3';
         UPDATE outbox_events SET payload_json = CAST(payload_json AS BLOB) WHERE event_id = 'e4';
         UPDATE outbox_events SET status = 'failed', last_error = NULL WHERE event_id = 'e5';
         INSERT INTO processed_events (event_id) VALUES ('x');",
    );
    let (new, migration) = old.migrate();
    let rows = texts(
        &new.conn,
        "SELECT event_id || '|' || status || '|' || attempt_count || '|' || coalesce(last_error, '-') || '|' ||
            coalesce(published_at, '-') || '|' || typeof(payload_json) || '|' || coalesce(stream_seq, '-') || '|' || holds
         FROM outbox_events ORDER BY seq",
    );
    assert_eq!(
        rows,
        [
            "e1|published|1|-|2026-01-01 00:00:00|text|-|1",
            "e2|failed|9|boom|-|text|-|0",
            "e3|pending|2|later|-|text|-|1",
            "e4|pending|0|-|-|blob|-|1",
            "e5|failed|0|failed before outboxd came|-|text|-|0",
            "e6|pending|0|-|-|text|-|1",
        ]
    );
    assert_eq!(text(&new.conn, "SELECT available_at FROM outbox_events WHERE event_id = 'e3'"), "2099-01-01 00:00:00");
    assert_eq!(number(&new.conn, "SELECT count(*) FROM processed_events"), 1);
    let plan = migration.plan.unwrap();
    assert_eq!((plan.rows, plan.pending, plan.published, plan.failed, plan.held_aggregates), (6, 3, 1, 2, 1));
    assert!(migration.notes.iter().any(|n| n.contains("WAL")), "{:?}", migration.notes);
}

#[test]
fn migration_is_idempotent() {
    let old = old("");
    old.insert("e1", "a", 1);
    let (new, _) = old.migrate();
    let again = migrate::migrate(&new.path, &MigrateOptions::default()).unwrap();
    assert_eq!(again.changes, Vec::<String>::new());
    assert_eq!(again.from, SchemaLayout::Ours { version: outboxd_store::schema::ddl::VERSION });
    assert_eq!(number(&new.conn, "SELECT count(*) FROM outbox_events"), 1);
}

#[test]
fn json_of_a_plan_has_the_findings_and_names_the_dependent_objects() {
    let old =
        old("CREATE TABLE notes (event TEXT REFERENCES outbox_events); ALTER TABLE outbox_events ADD tenant TEXT;");
    old.insert("e1", "a", 1);
    old.run("UPDATE outbox_events SET available_at = 'soon'; CREATE INDEX by_type ON outbox_events (event_type)");
    let plan = migrate::dry_run(&old.path, &MigrateOptions::default()).unwrap().plan.unwrap();
    let expected = serde_json::json!({
        "file_bytes": plan.file_bytes, "rows": 1, "pending": 1, "published": 0, "failed": 0,
        "held_aggregates": 0, "reordered_aggregates": 0, "times_rewritten": 0, "times_unreadable": 1,
        "invalid_available_at": 1, "unpublishable": 0, "not_json": 0,
        "anomalies": [{"event_id": "e1", "what": "available_at 'soon' is not a valid time"}],
        "indexes": ["by_type"], "triggers": [], "outer_triggers": [], "views": [],
        "references": [{"table": "notes", "column": "event"}], "extra_columns": ["tenant"],
        "warnings": plan.warnings, "estimated_seconds": plan.estimate.unwrap().as_secs_f64(),
    });
    assert_eq!(serde_json::to_value(&plan).unwrap(), expected);
}

#[test]
fn dry_run_reports_the_same_plan_and_changes_nothing() {
    let old = old("CREATE VIEW waiting AS SELECT event_id FROM outbox_events WHERE status = 'pending';");
    for i in 1..=50 {
        old.insert(&format!("e{i}"), "a", i);
    }
    drop(old.conn);
    let before = std::fs::read(&old.path).unwrap();
    let dry = migrate::dry_run(&old.path, &MigrateOptions::default()).unwrap();
    let plan = dry.plan.unwrap();
    assert_eq!((plan.rows, plan.dependents.views.as_slice()), (50, ["waiting".to_owned()].as_slice()));
    assert!(plan.estimate.is_some());
    assert!(dry.changes.is_empty() && dry.lock_duration.is_none());
    assert!(before == std::fs::read(&old.path).unwrap());
}

#[test]
fn seq_follows_insertion_order_and_version_order_within_an_aggregate() {
    let old = old("");
    // Aggregate b is inserted in reverse. It keeps positions 2, 3 and 5, but fills them in version order.
    for (id, aggregate, version) in
        [("a1", "a", 1), ("b3", "b", 3), ("b1", "b", 1), ("a2", "a", 2), ("b2", "b", 2), ("c1", "c", 1)]
    {
        old.insert(id, aggregate, version);
    }
    let (new, migration) = old.migrate();
    assert_eq!(
        texts(&new.conn, "SELECT event_id FROM outbox_events ORDER BY seq"),
        ["a1", "b1", "b2", "a2", "b3", "c1"]
    );
    assert_eq!(migration.plan.unwrap().reordered_aggregates, 1);
    // A later insert gets a higher `seq` than all of them, even after the table is emptied.
    new.conn.execute_batch("DELETE FROM outbox_events").unwrap();
    new.conn.execute(INSERT, params!["z", "z", 1, "{}"]).unwrap();
    assert_eq!(number(&new.conn, "SELECT seq FROM outbox_events"), 7);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// For any insertion order, `seq` follows the version within an aggregate, and each aggregate keeps the positions
    /// that its rows had.
    #[test]
    fn any_insertion_order_becomes_version_order(rows in prop::collection::vec((0u8..4, any::<u32>()), 1..40)) {
        let old = old("");
        old.run("BEGIN");
        for (i, (aggregate, key)) in rows.iter().enumerate() {
            let version = rows.iter().enumerate().filter(|(j, (a, k))| a == aggregate && (k, j) <= (key, &i)).count();
            old.insert(&format!("e{i}"), &aggregate.to_string(), version as i64);
        }
        old.run("COMMIT");
        let (new, _) = old.migrate();
        let aggregates = texts(&new.conn, "SELECT aggregate_id FROM outbox_events ORDER BY seq");
        prop_assert_eq!(aggregates, rows.iter().map(|(a, _)| a.to_string()).collect::<Vec<_>>());
        prop_assert_eq!(number(&new.conn, "SELECT count(*) FROM outbox_events a JOIN outbox_events b
            ON a.aggregate_id = b.aggregate_id AND a.aggregate_version < b.aggregate_version AND a.seq > b.seq"), 0);
        prop_assert_eq!(number(&new.conn, "SELECT count(*) FROM outbox_events WHERE json_extract(payload_json, '$.event_id') <> event_id"), 0);
    }
}

#[test]
fn table_without_usable_rowids_is_renumbered() {
    let old = old("");
    old.insert("e2", "a", 2);
    old.insert("e1", "a", 1);
    old.run("UPDATE outbox_events SET rowid = rowid - 5");
    let (new, _) = old.migrate();
    assert_eq!(texts(&new.conn, "SELECT event_id || seq FROM outbox_events ORDER BY seq"), ["e11", "e22"]);

    let sql = CLASSIC.replace("aggregate_version)\n);", "aggregate_version)\n) WITHOUT ROWID;");
    assert_ne!(sql, CLASSIC);
    let old = ClassicDb::with_schema(&sql);
    old.insert("x2", "a", 2);
    old.insert("x1", "a", 1);
    old.insert("w", "b", 1);
    old.run("UPDATE outbox_events SET created_at = '2020-01-01 00:00:00' WHERE event_id = 'w'");
    let (new, _) = old.migrate();
    assert_eq!(texts(&new.conn, "SELECT event_id || seq FROM outbox_events ORDER BY seq"), ["w1", "x12", "x23"]);
}

#[test]
fn dependent_objects_are_kept() {
    let old = old("
        CREATE INDEX by_type ON outbox_events (event_type, created_at);
        CREATE UNIQUE INDEX once ON outbox_events (event_id, status);
        CREATE VIEW waiting AS SELECT event_id, payload_json FROM outbox_events WHERE status = 'pending';
        CREATE TABLE log (what TEXT);
        CREATE TRIGGER own AFTER INSERT ON outbox_events BEGIN INSERT INTO log VALUES (NEW.event_id); END;
        CREATE TABLE parts (id INTEGER PRIMARY KEY, name TEXT);
        CREATE TRIGGER part_made AFTER INSERT ON parts BEGIN
            INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version, payload_json)
            VALUES ('part-' || NEW.id, 'part', NEW.id, 1, 'part.made', 1, '{}'); END;
        CREATE TABLE notes (id INTEGER PRIMARY KEY, event TEXT REFERENCES outbox_events (event_id) ON DELETE CASCADE);
        CREATE TABLE tags (tag TEXT, event TEXT NOT NULL REFERENCES outbox_events ON DELETE CASCADE);
    ");
    for i in 1..=3 {
        old.insert(&format!("e{i}"), "a", i);
    }
    old.run("INSERT INTO notes (event) VALUES ('e1'), ('e2'); INSERT INTO tags VALUES ('t', 'e2'), ('u', 'e3')");
    let (new, migration) = old.migrate();
    let plan = migration.plan.unwrap();
    assert_eq!(plan.dependents.references.len(), 2);
    assert_eq!(
        (number(&new.conn, "SELECT count(*) FROM notes"), number(&new.conn, "SELECT count(*) FROM tags")),
        (2, 2)
    );
    assert_eq!(number(&new.conn, "SELECT count(*) FROM waiting"), 3);
    assert!(
        !text(&new.conn, "SELECT sql FROM sqlite_master WHERE name = 'idx_outbox_delivery'").contains("available_at")
    );
    for name in ["by_type", "once", "own", "part_made"] {
        assert_eq!(
            number(&new.conn, &format!("SELECT count(*) FROM sqlite_master WHERE name = '{name}'")),
            1,
            "{name}"
        );
    }
    // The dependent objects work with foreign keys enabled.
    new.conn.execute_batch("PRAGMA foreign_keys = ON").unwrap();
    assert_eq!(number(&new.conn, "SELECT count(*) FROM pragma_foreign_key_check"), 0);
    new.conn.execute_batch("INSERT INTO parts (name) VALUES ('pump')").unwrap();
    assert_eq!(text(&new.conn, "SELECT max(what) FROM log"), "part-1");
    new.conn.execute_batch("INSERT INTO tags VALUES ('v', 'e1')").unwrap();
    assert!(new.conn.execute_batch("INSERT INTO tags VALUES ('v', 'nobody')").is_err(), "the reference is enforced");
    new.conn.execute_batch("DELETE FROM outbox_events WHERE event_id = 'e2'").unwrap();
    assert_eq!(
        (number(&new.conn, "SELECT count(*) FROM notes"), number(&new.conn, "SELECT count(*) FROM tags")),
        (1, 2)
    );
    // The startup DDL of the classic program changes nothing.
    new.conn
        .execute_batch(
            "CREATE INDEX IF NOT EXISTS idx_outbox_delivery ON outbox_events (status, available_at, created_at)",
        )
        .unwrap();
}

#[test]
fn already_broken_object_does_not_block_the_migration() {
    let old = old("CREATE TABLE gone (a); CREATE VIEW broken AS SELECT a FROM gone, outbox_events;
        CREATE TRIGGER odd AFTER UPDATE OF status ON outbox_events BEGIN SELECT no_such_function(NEW.event_id); END;
        DROP TABLE gone;");
    old.insert("e1", "a", 1);
    let (new, _) = old.migrate();
    assert_eq!(number(&new.conn, "SELECT count(*) FROM sqlite_master WHERE name IN ('broken', 'odd')"), 2);
}

/// SQLite compiles this trigger for every INSERT, because normalizing a time is an UPDATE.
#[test]
fn a_broken_trigger_that_would_break_inserts_is_refused() {
    let old = old("CREATE TRIGGER odd AFTER UPDATE ON outbox_events BEGIN SELECT no_such_function(NEW.event_id); END");
    let error = migrate::migrate(&old.path, &MigrateOptions::default()).unwrap_err().to_string();
    assert!(error.contains("insert into outbox_events: no such function: no_such_function"), "{error}");
    old.insert("e1", "a", 1);
}

#[test]
fn columns_and_keys_of_the_application_are_kept() {
    let old = old("CREATE TABLE tenants (id TEXT PRIMARY KEY); INSERT INTO tenants VALUES ('t1');
        ALTER TABLE outbox_events ADD COLUMN \"tenant id\" TEXT REFERENCES tenants (id) ON DELETE CASCADE;
        ALTER TABLE outbox_events ADD COLUMN weight INTEGER NOT NULL DEFAULT 7;
        ALTER TABLE outbox_events ADD COLUMN headers_json TEXT;");
    old.insert("e1", "a", 1);
    old.insert("e2", "a", 2);
    old.run(
        "UPDATE outbox_events SET \"tenant id\" = 't1', headers_json = '{\"k\":\"v\"}' WHERE event_id = 'e1';
        UPDATE outbox_events SET weight = 8, headers_json = 'no json' WHERE event_id = 'e2';",
    );
    let (new, _) = old.migrate();
    assert_eq!(
        texts(
            &new.conn,
            "SELECT coalesce(\"tenant id\", '-') || weight || coalesce(headers_json, '-') FROM outbox_events ORDER BY seq"
        ),
        ["t17{\"k\":\"v\"}", "-8-"]
    );
    new.conn.execute(INSERT, params!["e3", "a", 3, "{}"]).unwrap();
    assert_eq!(number(&new.conn, "SELECT weight FROM outbox_events WHERE event_id = 'e3'"), 7);
    new.conn.execute_batch("PRAGMA foreign_keys = ON; DELETE FROM tenants").unwrap();
    assert_eq!(texts(&new.conn, "SELECT event_id FROM outbox_events"), ["e2", "e3"]);
}

#[test]
fn application_column_may_have_any_name() {
    // These are the aliases in our own statements, and SQLite's name for the row id.
    let names = ["bad", "slot", "id", "pos", "before", "rowid"];
    let old = old(&names.map(|n| format!("ALTER TABLE outbox_events ADD COLUMN {n} INTEGER DEFAULT 7;")).concat());
    for (id, aggregate, version) in [("e2", "a", 2), ("e1", "a", 1), ("", "b", 1)] {
        old.insert(id, aggregate, version);
    }
    let (new, _) = old.migrate();
    let rows = format!("SELECT seq || event_id || status || {} FROM outbox_events ORDER BY seq", names.join(" || "));
    assert_eq!(texts(&new.conn, &rows), ["1e1pending777777", "2e2pending777777", "3failed777777"]);
}

#[test]
fn nonstandard_times_are_normalized_and_invalid_ones_reported() {
    let old = old("");
    for (i, (created, available)) in [
        ("2026-01-02 03:04:05", "2026-01-02 03:04:05"),
        ("2026-01-02T03:04:05Z", "2020-01-01T00:00:00Z"),
        ("2026-01-02T03:04:05.678+01:00", "2099-01-02T03:04:05+01:00"),
        ("1767323045", "1767323045000"),
        ("yesterday", "2026-01-02 03:04:05"),
        ("2026-01-02 03:04:05", "soon"),
    ]
    .into_iter()
    .enumerate()
    {
        old.insert(&format!("e{i}"), "a", i as i64 + 1);
        old.conn
            .execute(
                "UPDATE outbox_events SET created_at = ?1, available_at = ?2 WHERE event_id = ?3",
                params![created, available, format!("e{i}")],
            )
            .unwrap();
    }
    let (new, migration) = old.migrate();
    assert_eq!(
        texts(&new.conn, "SELECT created_at || ' / ' || available_at FROM outbox_events ORDER BY seq"),
        [
            "2026-01-02 03:04:05 / 2026-01-02 03:04:05",
            "2026-01-02 03:04:05.000 / 2020-01-01 00:00:00.000",
            "2026-01-02 02:04:05.678 / 2099-01-02 02:04:05.000",
            "2026-01-02 03:04:05.000 / 2026-01-02 03:04:05.000",
            "2026-01-02 03:04:05 / 2026-01-02 03:04:05",
            "2026-01-02 03:04:05 / 2026-01-02 03:04:05",
        ]
    );
    let plan = migration.plan.unwrap();
    assert_eq!((plan.times_rewritten, plan.times_unreadable, plan.anomalies.len()), (3, 2, 5));
    assert!(
        plan.anomalies.iter().any(|row| row.event_id == "e5" && row.what.contains("'soon' is not a valid time")),
        "{:?}",
        plan.anomalies
    );
}

#[test]
fn no_scheduled_event_becomes_due() {
    let old = old("");
    let scheduled = [
        "'2099-01-01 10:00:00.000 +00:00'",
        "'2099-01-01 11:00:00 +0100 CET m=+0.25'",
        "'2099-01-01T10:00:00+0000'",
        "4070944800",
        "4070944800000.0",
    ];
    for (i, value) in scheduled.iter().chain(&["'01/01/2099'", "''", "0"]).enumerate() {
        old.insert(&format!("e{i}"), "a", i as i64 + 1);
        old.run(&format!("UPDATE outbox_events SET available_at = {value} WHERE event_id = 'e{i}'"));
    }
    let (new, migration) = old.migrate();
    let rows = texts(
        &new.conn,
        "SELECT status || ' ' || iif(available_at = created_at, 'due', available_at) FROM outbox_events",
    );
    assert_eq!(rows[..5], ["pending 2099-01-01 10:00:00.000"; 5]);
    assert_eq!(rows[5..], ["failed due", "pending due", "pending due"]);
    let reason = text(&new.conn, "SELECT last_error FROM outbox_events WHERE status = 'failed'");
    assert!(reason.starts_with("available_at was '01/01/2099', which is not a time"), "{reason}");
    assert_eq!(migration.plan.unwrap().invalid_available_at, 1);
}

#[test]
fn a_time_and_an_id_that_are_not_utf_8_are_reported_too() {
    let old = old("");
    old.insert("e1", "a", 1);
    old.run("UPDATE outbox_events SET event_id = CAST(x'65ff' AS TEXT), created_at = CAST(x'ff' AS TEXT)");
    let (_, migration) = old.migrate();
    let odd = Anomaly { event_id: "e\u{fffd}".into(), what: "created_at '\u{fffd}' is not a valid time".into() };
    assert_eq!(migration.plan.unwrap().anomalies, [odd]);
}

#[test]
fn unpublishable_rows_are_marked_failed_with_a_reason() {
    let old = old("");
    old.insert("", "a", 1);
    old.insert("e2", "", 1);
    old.insert("e3", "a", 3);
    old.insert("e4", "a", 4);
    old.insert("e5", "a", 5);
    old.run(
        "UPDATE outbox_events SET aggregate_version = 'many' WHERE event_id = 'e3';
        UPDATE outbox_events SET payload_json = 'no json' WHERE event_id = 'e4'",
    );
    let (new, migration) = old.migrate();
    let plan = migration.plan.unwrap();
    assert_eq!((plan.unpublishable, plan.not_json), (3, 1));
    assert_eq!(
        number(
            &new.conn,
            "SELECT count(*) FROM outbox_events WHERE status = 'failed' AND holds = 0 AND last_error <> ''"
        ),
        3
    );
    assert_eq!(
        text(&new.conn, "SELECT status || payload_json FROM outbox_events WHERE event_id = 'e4'"),
        "pendingno json"
    );
}

#[test]
fn failed_rows_block_their_aggregate_on_request() {
    let old = old("");
    old.insert("e1", "a", 1);
    old.insert("e2", "a", 2);
    old.run("UPDATE outbox_events SET status = 'failed' WHERE event_id = 'e1'");
    let (new, migration) = old.migrate_with(&MigrateOptions { failed_hold: true, ..MigrateOptions::default() });
    assert_eq!(number(&new.conn, "SELECT holds FROM outbox_events WHERE event_id = 'e1'"), 1);
    assert!(migration.changes.iter().any(|d| d.contains("1 aggregate is blocked")), "{:?}", migration.changes);
}

#[test]
fn rejected_migration_leaves_the_file_unchanged() {
    old("ALTER TABLE outbox_events ADD COLUMN seq INTEGER").assert_rejected("the column name seq is reserved");
    old("ALTER TABLE outbox_events ADD COLUMN _rowid_ INTEGER").assert_rejected("the column name _rowid_ is reserved");
    old("CREATE TABLE outboxd_leases (a)").assert_rejected("a table named outboxd_leases already exists");
    old("CREATE TABLE inbox_events (a)").assert_rejected("a table named inbox_events already exists");
    old("DROP TABLE processed_events; CREATE TABLE processed_events (id)")
        .assert_rejected("incompatible table processed_events");
    old("ALTER TABLE outbox_events ADD COLUMN twice AS (schema_version * 2)").assert_rejected("generated");
    let sent = old("PRAGMA ignore_check_constraints = ON");
    sent.insert("e1", "a", 1);
    sent.run("UPDATE outbox_events SET status = 'sent'");
    sent.assert_rejected("status other than");
    let loose = ClassicDb::with_schema(
        &CLASSIC
            .replace("UNIQUE (", "CHECK (1 OR (")
            .replace("aggregate_version)\n", "aggregate_version) IS NULL)\n")
            .replace("(1 OR (aggregate_type, aggregate_id, aggregate_version)", "(1 OR (1, 2, 3)")
            .replace("(1, 2, 3) IS NULL", "1"),
    );
    loose.insert("e1", "a", 1);
    loose.insert("e2", "a", 1);
    loose.assert_rejected("more than once");
}

#[test]
fn unique_constraints_of_the_application_are_kept() {
    let own = "\"order\" TEXT, UNIQUE (event_type, \"order\"), UNIQUE (aggregate_type";
    let (new, _) = ClassicDb::with_schema(&CLASSIC.replace("UNIQUE (aggregate_type", own)).migrate();
    let insert = |id: &str| {
        new.conn.execute(
            &INSERT.replace("payload_json)", "payload_json, \"order\")").replace("?4)", "?4, 7)"),
            params![id, id, 1, "{}"],
        )
    };
    insert("e1").unwrap();
    let assert_rejected = insert("e2").unwrap_err().to_string();
    assert!(
        assert_rejected.contains("UNIQUE constraint failed: outbox_events.event_type, outbox_events.order"),
        "{assert_rejected}"
    );
}

#[test]
fn foreign_table_and_newer_schema_get_distinct_errors() {
    let ClassicDb { _dir, path, conn } =
        ClassicDb::with_schema("CREATE TABLE outbox_events (id INTEGER PRIMARY KEY, body)");
    let error = migrate::migrate(&path, &MigrateOptions::default()).unwrap_err();
    assert!(matches!(error, StoreError::Foreign { .. }), "{error:?}");
    conn.execute_batch("DROP TABLE outbox_events").unwrap();
    assert!(matches!(migrate::migrate(&path, &MigrateOptions::default()), Err(StoreError::NoTables { .. })));
    drop(conn);
    outboxd_setup::init(&path, "s", false).unwrap();
    Connection::open(&path)
        .unwrap()
        .execute_batch("UPDATE outboxd_meta SET value = 99 WHERE key = 'schema_version'")
        .unwrap();
    assert!(matches!(migrate::migrate(&path, &MigrateOptions::default()), Err(StoreError::Newer { found: 99, .. })));
    let missing = migrate::migrate(&path.with_file_name("no.db"), &MigrateOptions::default()).unwrap_err();
    assert!(matches!(missing, StoreError::NoFile { .. }), "{missing:?}");
}

#[test]
fn debezium_applications_write_through_the_view() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db");
    outboxd_setup::init(&path, "s", false).unwrap();
    let options = MigrateOptions { debezium: true, ..MigrateOptions::default() };
    assert_eq!(migrate::migrate(&path, &options).unwrap().changes.len(), 1);
    assert_eq!(migrate::migrate(&path, &options).unwrap().changes.len(), 0, "the migration is idempotent");
    let conn = Connection::open(&path).unwrap();
    let put = |id: &str, aggregate: &str, payload: &str| {
        conn.execute("INSERT INTO outbox (id, aggregatetype, aggregateid, type, payload) VALUES (?1, 'order', ?2, 'OrderCreated', ?3)", [id, aggregate, payload])
            .and_then(|_| conn.execute("DELETE FROM outbox WHERE id = ?1", [id]))
    };
    for (id, aggregate) in [("1", "a"), ("2", "a"), ("3", "b"), ("2", "a")] {
        put(id, aggregate, "{}").unwrap();
    }
    assert!(put("2", "a", "{\"other\":1}").unwrap_err().to_string().contains("different event"));
    assert!(put("9", "a", "no json").is_err());
    let rows = || texts(&conn, "SELECT event_id || aggregate_id || aggregate_version FROM outbox_events ORDER BY seq");
    assert_eq!(rows(), ["1a1", "2a2", "3b1"]);
    // Versions continue after a purge.
    conn.execute_batch("DELETE FROM outbox_events").unwrap();
    put("4", "a", "{}").unwrap();
    assert_eq!(rows(), ["4a3"]);

    let other = dir.path().join("other.db");
    outboxd_setup::init(&other, "s", false).unwrap();
    Connection::open(&other).unwrap().execute_batch("CREATE TABLE outbox (id)").unwrap();
    let error = migrate::migrate(&other, &options).unwrap_err();
    assert!(error.to_string().contains("already has a table named outbox"), "{error}");
}

const CHILD: &str = "OUTBOXD_TEST_MIGRATE_CHILD";

/// The child process that the following tests kill. It does nothing when run by itself.
#[test]
fn child_that_migrates() {
    if let Ok(path) = std::env::var(CHILD) {
        migrate::migrate(Path::new(&path), &MigrateOptions::default()).unwrap();
    }
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn killed_migration_leaves_a_wal_database_unchanged() {
    kill_during_migration("WAL");
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn killed_migration_leaves_a_rollback_journal_database_unchanged() {
    kill_during_migration("DELETE");
}

fn kill_during_migration(mode: &str) {
    let old = old(&format!("PRAGMA journal_mode = {mode};"));
    old.run("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100000)
        INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version, payload_json)
        SELECT 'e' || i, 'asset', i % 100, i, 'asset.updated', 1, json_object('i', i, 'fill', hex(zeroblob(200))) FROM n");
    let ClassicDb { _dir, path, conn } = old;
    let sum = "SELECT count(*) || '/' || sum(length(payload_json)) FROM outbox_events";
    let before = text(&conn, sum);
    drop(conn);
    let bytes = || {
        let of = |p: &Path| std::fs::metadata(p).map_or(0, |m| m.len());
        of(&path) + of(&path.with_file_name("app.db-wal"))
    };
    let small = bytes();
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "migrate::child_that_migrates", "--nocapture"])
        .env(CHILD, &path)
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let deadline = Instant::now() + Duration::from_secs(120);
    // Wait until the new table is partly written. The commit comes only after its last page.
    let written = loop {
        let written = bytes() - small;
        if written > 20_000_000 {
            break written;
        }
        assert!(child.try_wait().unwrap().is_none(), "the child exited after {written} bytes, before it was killed");
        assert!(Instant::now() < deadline, "it wrote only {written} bytes");
        std::thread::sleep(Duration::from_millis(1));
    };
    child.kill().unwrap();
    let status = child.wait().unwrap();
    assert!(!status.success(), "the child was killed after {written} bytes but exited with {status}");
    // This holds for a reader too, which must first roll back the interrupted transaction.
    let dry = migrate::dry_run(&path, &MigrateOptions::default()).unwrap();
    assert_eq!(dry.plan.unwrap().rows, 100_000);
    let conn = Connection::open(&path).unwrap();
    assert_eq!(schema::inspect(&conn).unwrap(), SchemaLayout::Classic);
    assert_eq!(text(&conn, sum), before);
    assert_eq!(text(&conn, "PRAGMA integrity_check"), "ok");
    drop(conn);
    migrate::migrate(&path, &MigrateOptions::default()).unwrap();
    assert_eq!(text(&Connection::open(&path).unwrap(), sum), before);
}

/// The tables whose definition has a `DEFAULT` that xorm cannot parse.
const UNPARSEABLE: &str = "SELECT name FROM sqlite_master WHERE sql LIKE '%DEFAULT (%(%' ORDER BY name";

#[test]
fn conversion_writes_defaults_that_orms_can_parse() {
    let (new, _) = old("ALTER TABLE outbox_events ADD COLUMN note TEXT DEFAULT 'none (yet)'").migrate();
    assert_eq!(texts(&new.conn, UNPARSEABLE), [""; 0]);
    new.conn.execute(INSERT, params!["e1", "a", 1, "{}"]).unwrap();
    assert_eq!(text(&new.conn, "SELECT note || length(created_at) FROM outbox_events"), "none (yet)23");
}

#[test]
fn outdated_definitions_are_updated_in_place_beside_an_open_connection() {
    const OUTDATE: &str = "PRAGMA writable_schema = ON;
        UPDATE sqlite_master SET sql = replace(sql, ' /* expr */', '') WHERE type = 'table';
        UPDATE sqlite_master SET sql = replace(sql, ' BLOB', '') WHERE name IN ('outboxd_meta', 'outboxd_capture_rows');
        PRAGMA writable_schema = RESET";
    const SCHEMA: &str = "SELECT rootpage || ' ' || coalesce(sql, name) FROM sqlite_master ORDER BY name";
    const META_TYPE: &str = "SELECT type FROM pragma_table_info('outboxd_meta') WHERE name = 'value'";
    let init = |path: &Path| outboxd_setup::init(path, "", false).unwrap().restored;
    let migrate = |path: &Path| migrate::migrate(path, &MigrateOptions::default()).unwrap().changes;
    for update in [init, migrate] {
        let old = old("ALTER TABLE outbox_events ADD COLUMN tenant TEXT DEFAULT 'main'");
        old.insert("e1", "a", 1);
        let (new, _) = old.migrate();
        let current = texts(&new.conn, SCHEMA);
        new.conn.execute_batch(OUTDATE).unwrap();
        assert_eq!(texts(&new.conn, UNPARSEABLE), ["inbox_events", "outbox_events", "outboxd_captures"]);
        assert_eq!(text(&new.conn, META_TYPE), "");
        assert_eq!(schema::differences(&new.conn).unwrap().len(), 5);
        let mut prepared = new.conn.prepare(INSERT).unwrap();

        assert_eq!(update(&new.path).len(), 5);
        assert_eq!(texts(&new.conn, SCHEMA), current, "same root pages, so no table was rebuilt");
        assert_eq!(text(&new.conn, META_TYPE), "BLOB", "the open connection has reloaded the schema");
        prepared.execute(params!["e2", "a", 2, "{}"]).unwrap();
        assert_eq!(texts(&new.conn, "SELECT event_id || tenant FROM outbox_events ORDER BY seq"), ["e1main", "e2main"]);
        assert_eq!(text(&new.conn, "PRAGMA integrity_check"), "ok");
        assert_eq!(update(&new.path), [""; 0]);
    }
}

#[test]
fn every_dropped_view_trigger_and_index_is_reported_and_restored() {
    let (new, _) = old("").migrate_with(&MigrateOptions { debezium: true, ..MigrateOptions::default() });
    const SCHEMA: &str = "SELECT coalesce(sql, name) FROM sqlite_master ORDER BY name";
    let complete = texts(&new.conn, SCHEMA);
    for object in schema::ddl::objects().chain(schema::ddl::DEBEZIUM).filter(|object| object.kind != "table") {
        new.conn.execute_batch(&format!("DROP {} {}", object.kind, object.name)).unwrap();
        assert_eq!(schema::repair::missing(&new.conn).unwrap()[0].name, object.name);
        assert_eq!(
            schema::differences(&new.conn).unwrap()[0],
            format!("the {} {} is missing", object.kind, object.name)
        );
        outboxd_setup::init(&new.path, "", false).unwrap();
        assert_eq!(texts(&new.conn, SCHEMA), complete, "{}", object.name);
    }
}

#[test]
fn a_repair_leaves_other_objects_and_other_schema_versions_alone() {
    for change in [
        "DROP VIEW outbox; CREATE VIEW outbox AS SELECT 1",
        "DROP VIEW outbox; DELETE FROM outboxd_meta WHERE key = 'debezium_view'",
        "DROP VIEW outbox; DROP TABLE outboxd_meta",
        "DROP TABLE outboxd_touched",
        "DROP VIEW outboxd_emit; UPDATE outboxd_meta SET value = 99 WHERE key = 'schema_version'",
    ] {
        let (mut new, _) = old("").migrate_with(&MigrateOptions { debezium: true, ..MigrateOptions::default() });
        new.conn.execute_batch(change).unwrap();
        assert_eq!(
            dropped_tables::restore_objects(&new.conn.transaction().unwrap(), "test").unwrap(),
            [""; 0],
            "{change}"
        );
    }
}

#[test]
fn a_connection_that_saw_a_view_without_triggers_notices_the_repair() {
    for (view, insert) in [
        (schema::ddl::EMIT_VIEW, "(aggregate_type, aggregate_id, event_type, data) VALUES ('a', '1', 't', '{}')"),
        (schema::ddl::DEBEZIUM_VIEW, "VALUES ('e1', 'a', '1', 't', '{}')"),
    ] {
        let (new, _) = old("").migrate_with(&MigrateOptions { debezium: true, ..MigrateOptions::default() });
        new.conn.execute_batch(&format!("DROP VIEW {}; {}", view.name, view.sql)).unwrap();
        outboxd_setup::init(&new.path, "", false).unwrap();
        new.conn.execute_batch(&format!("INSERT INTO {} {insert}", view.name)).unwrap();
        assert_eq!(number(&new.conn, &format!("SELECT count(*) FROM {}", view.name)), 1);
        new.conn
            .execute_batch("CREATE TABLE t (a, b); ALTER TABLE t DROP COLUMN b; ALTER TABLE t RENAME TO u")
            .unwrap();
    }
}

#[test]
fn views_of_an_earlier_release_are_replaced() {
    const OUTDATE: &str = "PRAGMA writable_schema = ON;
        UPDATE sqlite_master SET sql = substr(sql, 1, instr(sql, 'WHERE') - 2) WHERE type = 'view';
        PRAGMA writable_schema = RESET;
        DELETE FROM outboxd_meta WHERE key = 'debezium_view'";
    const SCHEMA: &str = "SELECT coalesce(sql, name) FROM sqlite_master ORDER BY name";
    let init = |path: &Path| drop(outboxd_setup::init(path, "", false).unwrap());
    let migrate = |path: &Path| drop(migrate::migrate(path, &MigrateOptions::default()).unwrap());
    for update in [init, migrate] {
        let (new, _) = old("").migrate_with(&MigrateOptions { debezium: true, ..MigrateOptions::default() });
        let current = texts(&new.conn, SCHEMA);
        new.conn.execute_batch(OUTDATE).unwrap();
        assert_eq!(schema::differences(&new.conn).unwrap().len(), 2);
        let removes = uninstall::uninstall(&new.path, false, false).unwrap().removes;
        assert!(removes.contains(&("view".into(), "outbox".into())), "{removes:?}");
        update(&new.path);
        assert_eq!(texts(&new.conn, SCHEMA), current);
    }
}
