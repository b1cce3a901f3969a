//! Recreates our tables after they were dropped, typically by a migration tool that drops every table without a model.
//!
//! Our views and capture triggers survive that, so every write to a captured table fails until the tables are back. If
//! the captured tables were dropped too, their captures are restored from the sidecar file.
//!
//! The events are lost to the database. The published ones are still in the stream, which is scanned before anything
//! new is published, so that versions continue above them.

use std::path::Path;

use rusqlite::{Connection, Transaction};

use outboxd_capture as capture;
use outboxd_store::outbox::{audit, reconcile, status};
use outboxd_store::schema::{self, ddl, meta, portable, repair, webhooks};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::lock_file;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::suggest;

/// Returns the names of our missing tables, in creation order.
pub fn missing_tables(conn: &Connection) -> Result<Vec<&'static str>> {
    const SQL: &str = "SELECT lower(name) FROM sqlite_master WHERE type = 'table'";
    // The daemon may be creating the tables of the webhooks.
    let _snapshot = conn.is_autocommit().then(|| conn.unchecked_transaction()).transpose().step("read the schema")?;
    let existing: Vec<String> = conn.fetch_all(SQL, [], |r| r.get(0)).step("read the schema")?;
    let tables = ddl::objects().chain(webhooks::expected(conn)?).filter(|object| object.kind == "table");
    Ok(tables.map(|object| object.name).filter(|name| !existing.iter().any(|t| t == name)).collect())
}

/// Restores what is missing beside an existing outbox, and updates outdated definitions. Unless a table is missing,
/// other objects that merely differ are left to `db migrate`.
pub(crate) fn restore_missing(tx: &Transaction<'_>) -> Result<Vec<String>> {
    let changes = if missing_tables(tx)?.is_empty() {
        drop_earlier_views(tx)?;
        [portable::update_tables(tx)?, repair::create_missing(tx)?, capture::inline::recover_captures(tx, "db init")?]
            .concat()
    } else {
        repair(tx, "db init")?
    };
    if !changes.is_empty() {
        audit::write(tx, "db init", "restore", "schema", &changes.join("; "))?;
    }
    Ok(changes)
}

/// Repairs all objects that are missing or differ, and the records of the captures. Returns a message for each change.
pub fn repair(tx: &Transaction<'_>, actor: &str) -> Result<Vec<String>> {
    let missing = missing_tables(tx)?;
    let mut changes = [repair_schema(tx)?, capture::inline::recover_captures(tx, actor)?].concat();
    if missing.contains(&"outboxd_captures") {
        capture::inline::upgrade_triggers(tx)?;
        changes.extend(capture::inline::restore_lost(tx, actor)?);
    }
    Ok(changes)
}

/// Drops views that have the definition of an earlier release, so that they are recreated with the current one.
fn drop_earlier_views(tx: &Transaction<'_>) -> Result<()> {
    repair::record_debezium(tx)?;
    for view in [ddl::EMIT_VIEW, ddl::DEBEZIUM_VIEW] {
        if schema::stored_sql(tx, view.name)?.is_some_and(|(_, sql)| view.is_earlier_view(&sql)) {
            tx.execute_batch(&format!("DROP VIEW {}", view.name)).step("update a view")?;
        }
    }
    Ok(())
}

/// Repairs our objects, and restarts the webhooks if their tables were lost. Returns a message for each change.
pub(super) fn repair_schema(tx: &Transaction<'_>) -> Result<Vec<String>> {
    let has_lost_deliveries = !webhooks::expected(tx)?.is_empty() && !webhooks::exist(tx)?;
    let mut changes = schema::repair_all(tx)?;
    if has_lost_deliveries {
        changes.push(restart_webhooks(tx)?);
    }
    Ok(changes)
}

/// Makes every webhook start again with the pending events, after a dropped table was recreated. Returns a message for
/// the operator.
///
/// Without a stream, the status of the events is all that is left of the deliveries, so failed events are tried again.
fn restart_webhooks(tx: &Transaction<'_>) -> Result<String> {
    const START: &str = "REPLACE INTO outboxd_meta (key, value) SELECT ?1 || name, position FROM outboxd_webhooks";
    status::retry_summaries(tx)?;
    if let Some(position) = webhooks::start_position(tx)? {
        webhooks::rewind(tx, position)?;
        tx.execute(START, [meta::WEBHOOK_START.prefix()]).step("restart the webhooks")?;
    }
    Ok(format!(
        "the progress of the webhooks was lost, so they restart with the pending events; if the daemon also publishes \
         to a stream, a webhook may have missed published events; send them with `{}`",
        suggest!(EventsReplay, "--webhook", "NAME", "--from", "1h")
    ))
}

/// Recreates the outbox and its related objects, or the initial rows of `outboxd_meta` after a schema-only dump. The
/// result is treated like a restored backup of an empty outbox: see [`reconcile::mark_as_backup`].
pub(crate) fn restore_outbox(tx: &Transaction<'_>, path: &Path, source: &str) -> Result<Vec<String>> {
    schema::has_processed_table(tx)?;
    let known = lock_file::last_source(path).unwrap_or_default();
    let source = if source.is_empty() { &known } else { source };
    let is_dropped = schema::stored_sql(tx, ddl::OUTBOX.name)?.is_none();
    let mut changes = repair_schema(tx)?;
    // If the outbox was dropped, the schema version is either known or was lost with the tables.
    let different = if is_dropped { Vec::new() } else { schema::differences(tx)? };
    if !different.is_empty() {
        return Err(StoreError::Refused(format!(
            "outboxd's tables came from a schema-only dump of another outboxd version ({}); also copy the rows of \
             outboxd_meta, then run `{migrate}`",
            different.join("; "),
            migrate = suggest!(DbMigrate)
        )));
    }
    if is_dropped && webhooks::exist(tx)? {
        // The `seq` of the new outbox starts at 1 again.
        webhooks::rewind(tx, 0)?;
    }
    schema::write_meta(tx, source, "init")?;
    reconcile::mark_as_backup(tx)?;
    changes.extend(capture::inline::recover_captures(tx, "db init")?);
    capture::inline::upgrade_triggers(tx)?;
    changes.extend(capture::inline::restore_lost(tx, "db init")?);
    changes.push(if is_dropped {
        "unpublished events are lost".into()
    } else {
        "the table outboxd_meta was empty, as after a schema-only dump; its initial rows were restored".into()
    });
    audit::write(tx, "db init", "restore", "schema", &changes.join("; "))?;
    Ok(changes)
}

/// Recreates the views, triggers and indexes that are [`repair::missing`] and writes an audit row. Returns a message
/// for each object.
pub fn restore_objects(tx: &Transaction<'_>, actor: &str) -> Result<Vec<String>> {
    let changes = repair::create_missing(tx)?;
    if !changes.is_empty() {
        audit::write(tx, actor, "restore", "schema", &changes.join("; "))?;
    }
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_capture::CaptureOptions;
    use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
    use outboxd_store::sqlite::lock_file::LeaderLock;

    const ORDER: &str = "INSERT INTO orders (state) VALUES ('placed')";

    /// Creates a database with a captured `orders` table.
    fn shop(dir: &tempfile::TempDir) -> (std::path::PathBuf, Connection) {
        let path = dir.path().join("shop.db");
        crate::init(&path, "", false).unwrap();
        let mut conn = connection::open(&path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
        conn.execute_batch("CREATE TABLE orders (id INTEGER PRIMARY KEY, state TEXT, secret TEXT)").unwrap();
        let tx = conn.transaction().unwrap();
        let aggregate_type = Some("order".to_owned());
        let exclude = Some(vec!["secret".to_owned()]);
        let definition =
            CaptureOptions { table: "orders".into(), aggregate_type, exclude, ..CaptureOptions::default() };
        capture::inline::add(&tx, "ann", &definition, false).unwrap();
        tx.commit().unwrap();
        capture::inline::sidecar::save(&conn);
        conn.execute_batch(ORDER).unwrap();
        (path, conn)
    }

    fn assert_healthy(conn: &Connection) {
        assert_eq!(schema::differences(conn).unwrap(), [""; 0]);
        let captures = capture::list(conn).unwrap();
        let actual: Vec<_> =
            captures.iter().map(|c| (&c.table[..], &c.aggregate_type[..], &c.exclude[..], c.state)).collect();
        assert_eq!(actual, [("orders", "order", &["secret".to_owned()][..], capture::DriftState::Ok)]);
        let before: i64 = conn.query_row("SELECT count(*) FROM outbox_events", [], |r| r.get(0)).unwrap();
        conn.execute_batch(ORDER).unwrap();
        let after: i64 = conn.query_row("SELECT count(*) FROM outbox_events", [], |r| r.get(0)).unwrap();
        assert_eq!(after, before + 1);
    }

    #[test]
    fn dropped_tables_are_recreated_with_the_same_source() {
        let dir = tempfile::tempdir().unwrap();
        let (path, conn) = shop(&dir);
        let source = schema::meta::SOURCE.get(&conn).unwrap().unwrap();
        LeaderLock::try_acquire(&path).unwrap().unwrap().record_source(&source);
        for object in ddl::objects().filter(|object| object.kind == "table") {
            conn.execute_batch(&format!("DROP TABLE {}", object.name)).unwrap();
        }
        assert!(conn.execute_batch(ORDER).is_err(), "writes to the captured table fail");
        let report = crate::init(&path, "", false).unwrap();
        assert_eq!((report.created_tables, &report.source), (false, &source));
        assert!(report.restored.iter().any(|what| what == "orders is captured as before"), "{report:?}");
        assert_healthy(&conn);
        assert!(reconcile::Reconciliation::begin(&conn, None).unwrap().is_needed(), "versions restarted at 1");
        assert_eq!(crate::init(&path, "", false).unwrap().restored, [""; 0]);
    }

    #[test]
    fn schema_only_dump_becomes_a_separate_outbox() {
        let dir = tempfile::tempdir().unwrap();
        let (_, conn) = shop(&dir);
        const SCHEMA: &str = "SELECT group_concat(sql, ';\n') FROM (SELECT sql FROM sqlite_master
            WHERE sql IS NOT NULL AND name NOT LIKE 'sqlite_%' ORDER BY rowid)";
        let dump: String = conn.query_row(SCHEMA, [], |r| r.get(0)).unwrap();
        let copy = |name: &str, dump: &str| {
            let path = dir.path().join(name);
            let copy = Connection::open(&path).unwrap();
            copy.execute_batch(dump).unwrap();
            (path, copy)
        };
        let (path, copied) = copy("test.db", &dump);
        assert!(matches!(schema::require_current(&copied, &path), Err(StoreError::NoTables { .. })));
        let report = crate::init(&path, "", false).unwrap();
        assert!(report.restored.iter().any(|what| what.contains("after a schema-only dump")), "{report:?}");
        assert!(!report.restored.iter().any(|what| what.contains("are lost")), "{report:?}");
        assert_ne!(report.source, schema::meta::SOURCE.get(&conn).unwrap().unwrap(), "two databases, two sources");
        assert_healthy(&copied);
        assert_eq!(crate::init(&path, "", false).unwrap().restored, [""; 0]);

        let (path, _) = copy("older.db", &dump.replace("    failing_since     INTEGER,\n", ""));
        assert!(crate::init(&path, "", false).unwrap_err().to_string().contains("lacks failing_since"));
    }

    #[test]
    fn each_dropped_table_is_recreated() {
        for object in ddl::objects().filter(|object| object.kind == "table") {
            let dir = tempfile::tempdir().unwrap();
            let (path, conn) = shop(&dir);
            conn.execute_batch(&format!("DROP TABLE {}", object.name)).unwrap();
            assert_eq!(missing_tables(&conn).unwrap(), [object.name]);
            let report = crate::init(&path, "", false).unwrap();
            assert!(!report.restored.is_empty(), "{}", object.name);
            assert_healthy(&conn);
        }
    }
}
