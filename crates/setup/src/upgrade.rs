//! Upgrades a database that an earlier release wrote.
//!
//! [`schema::versions`] lists the differences between the versions.
//!
//! An upgrade is one transaction that adds what is missing, replaces triggers and edits the text of table definitions.
//! It drops or rebuilds no table and deletes no row. `tests/released/` has a database of each release.

use std::path::{Path, PathBuf};

use rusqlite::{Connection, Transaction};

use crate::{backup, dropped_tables};
use outboxd_capture as capture;
use outboxd_event::time;
use outboxd_store::outbox::audit;
use outboxd_store::schema::versions::{SCHEMA_1B53C8F, missing_columns};
use outboxd_store::schema::{self, SchemaLayout, ddl, meta, migration_tools};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_store::sqlite::disk_space::DiskSpace;
use outboxd_store::sqlite::error::{self, Result, Step, StoreError, chain};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values;
use outboxd_store::suggest;

/// The table that schema 5 lacks.
const WAITING: &str = "outboxd_inbox_waiting";

const STEP: &str = "upgrade the schema";

/// Returns the schema version if an earlier release wrote the database, and `None` if it is current.
///
/// # Errors
/// Returns the errors of [`schema::require_current`] if it is neither.
pub fn outdated(conn: &Connection, path: &Path) -> Result<Option<i64>> {
    match schema::require_current(conn, path) {
        Ok(()) => Ok(None),
        Err(StoreError::Older { found, .. }) => Ok(Some(found)),
        Err(other) => Err(other),
    }
}

/// Upgrades the database if an earlier release wrote it, after saving a backup next to it. Returns messages for the
/// operator.
///
/// # Errors
/// Those of [`outdated`] and of the transaction. The database is unchanged then.
pub fn upgrade(conn: &mut Connection, path: &Path) -> Result<Vec<String>> {
    let Some(version) = outdated(conn, path)? else { return Ok(Vec::new()) };
    let copy = save_backup(path, version);
    let mut messages = upgrade_without_backup(conn, path)?;
    if !messages.is_empty() {
        messages.push(match copy {
            Ok(copy) => downgrade_advice(version, &copy),
            Err(why) => format!("no backup was saved before the upgrade: {}", chain(&why)),
        });
    }
    Ok(messages)
}

fn downgrade_advice(version: i64, copy: &Path) -> String {
    let copy = copy.display();
    let restore = match version {
        // That release has no `db restore`.
        SCHEMA_1B53C8F => "replace the database with the backup, and delete the -wal and -shm files".into(),
        _ => format!("run `{restore}`", restore = suggest!(DbRestore, copy)),
    };
    format!(
        "a backup from before the upgrade is saved as {copy}; to downgrade, stop all programs that use the database, \
         install the previous outboxd and {restore}"
    )
}

/// Like [`upgrade`], for a file that is itself a copy of a backup.
pub fn upgrade_without_backup(conn: &mut Connection, path: &Path) -> Result<Vec<String>> {
    let tx = connection::begin(conn, path)?;
    // Read under the write lock, because two daemons may start at the same time.
    let Some(version) = outdated(&tx, path)? else { return Ok(Vec::new()) };
    let mut messages = vec![format!("schema version {version} was upgraded to {}", ddl::VERSION)];
    let has_lost_tables = has_lost_tables(&tx, version)?;
    super::dropped_tables::repair_schema(&tx)?;
    if has_lost_tables {
        messages.extend(capture::inline::recover_captures(&tx, "upgrade")?);
    }
    normalize_times(&tx)?;
    capture::inline::upgrade_triggers(&tx)?;
    if version == SCHEMA_1B53C8F {
        keep_asset_versions(&tx)?;
        let tools = migration_tools::find(&tx)?.into_iter().filter(migration_tools::MigrationTool::lists_tables);
        messages.extend(tools.map(|tool| {
            format!(
                "the table {WAITING} is new; update the list for {tool}, which names the tables that migrations must \
                 ignore"
            )
        }));
    }
    meta::SCHEMA_VERSION.set(&tx, ddl::VERSION)?;
    audit::write(&tx, "outboxd", "upgrade", "schema", &messages[0])?;
    tx.commit().step("commit the upgrade")?;
    Ok(messages)
}

/// Returns true if a table that belongs to this schema version was dropped.
pub(crate) fn has_lost_tables(conn: &Connection, version: i64) -> Result<bool> {
    Ok(dropped_tables::missing_tables(conn)?.iter().any(|table| version != SCHEMA_1B53C8F || *table != WAITING))
}

/// Prepares the connection of a command that writes, upgrading the database only if it has schema 5. Schema 1 already
/// has the current tables, so its upgrade is left to the daemon, whose version may differ from the command's.
///
/// # Errors
/// Those of [`upgrade`].
pub fn prepare_to_write(conn: &mut Connection, path: &Path) -> Result<()> {
    if outdated(conn, path)? == Some(SCHEMA_1B53C8F) {
        upgrade(conn, path)?;
    }
    Ok(())
}

/// Prepares a read-only connection. A command that only reads never upgrades a file, so temporary objects substitute
/// for what schema 5 lacks.
///
/// # Errors
/// Those of [`outdated`].
pub(crate) fn prepare_to_read(conn: &Connection, path: &Path) -> Result<()> {
    if outdated(conn, path)? != Some(SCHEMA_1B53C8F) {
        return Ok(());
    }
    let mut sql = String::from("PRAGMA query_only = OFF;");
    for columns in missing_columns(conn)?.chunk_by(|a, b| a.table == b.table) {
        let defaults: String =
            columns.iter().map(|column| format!(", {} AS {}", column.default, column.name)).collect();
        sql += &format!("CREATE TEMP VIEW {0} AS SELECT *{defaults} FROM main.{0};", columns[0].table);
    }
    if schema::stored_sql(conn, WAITING)?.is_none() {
        // The table and its indexes. AUTOINCREMENT would create a temporary `sqlite_sequence` that hides the real one.
        for object in ddl::objects().filter(|object| object.sql.contains(WAITING)) {
            sql += &format!(
                "{};",
                object.sql.replacen(object.name, &format!("temp.{}", object.name), 1).replace(" AUTOINCREMENT", "")
            );
        }
    }
    conn.execute_batch(&(sql + "PRAGMA query_only = ON")).step("read a database of schema version 5")
}

/// Rewrites the times of unpublished events, which earlier releases stored as the application wrote them.
fn normalize_times(tx: &Transaction<'_>) -> Result<()> {
    const UPDATE: &str = "UPDATE outbox_events SET created_at = ?2, available_at = ?3 WHERE seq = ?1";
    // One query per status, so that each uses its partial index instead of scanning the published rows.
    for status in ["pending", "failed"] {
        let select = format!("SELECT seq, created_at, available_at FROM outbox_events WHERE status = '{status}'");
        let mut changes = Vec::new();
        let mut statement = tx.prepare(&select).step(STEP)?;
        let mut found = statement.query([]).step(STEP)?;
        while let Some(row) = found.next().step(STEP)? {
            let created = values::text(row, 1).step(STEP)?;
            let available = values::text(row, 2).step(STEP)?;
            let new_created = time::normalize(&created).unwrap_or_else(|| created.to_string());
            // Both releases treat an unreadable `available_at` as due.
            let new_available = time::normalize(&available).unwrap_or_else(|| new_created.clone());
            if new_created != created || new_available != available {
                changes.push((row.get::<_, i64>(0).step(STEP)?, new_created, new_available));
            }
        }
        for change in changes {
            tx.execute_cached(UPDATE, change).step(STEP)?;
        }
    }
    Ok(())
}

/// `apply = "assets"` compares an event with the last version from the same source. Schema 5 did not record that: it
/// compared with the asset's row. Without this entry, which counts for every source, retrying an old dead letter would
/// overwrite a newer state.
fn keep_asset_versions(tx: &Transaction<'_>) -> Result<()> {
    const COPY: &str = "INSERT OR IGNORE INTO outboxd_asset_versions (asset_id, source, version)
        SELECT asset_id, x'', version FROM assets";
    let has_consumed = tx.exists("SELECT 1 FROM outboxd_inbox_position", []).step(STEP)?;
    // An error means that the table `assets` is the application's own.
    if !has_consumed || !schema::has_assets(tx).unwrap_or(false) {
        return Ok(());
    }
    if schema::stored_sql(tx, ddl::ASSET_VERSIONS.name)?.is_none() {
        tx.execute_batch(ddl::ASSET_VERSIONS.sql).step(STEP)?;
    }
    tx.execute(COPY, []).map(drop).step(STEP)
}

/// Saves a backup for a downgrade, unless it would take more than half of the free space: the application needs the
/// disk too, and the upgrade is atomic without a backup.
fn save_backup(path: &Path, version: i64) -> Result<PathBuf> {
    let copy = error::upgrade_backup_path(path, version);
    let size = std::fs::metadata(path).map_or(0, |meta| meta.len());
    let free = DiskSpace::of(path).map_or(0, |disk| disk.free);
    if free / 2 < size {
        return Err(StoreError::Refused(format!("it needs {size} bytes, and {free} are free")));
    }
    // A backup from an upgrade that was undone lacks what was written since, so it is replaced.
    let new = connection::sidecar(&copy, ".new");
    let _ = std::fs::remove_file(&new);
    backup::backup(path, &new)?;
    let layout = schema::inspect(&connection::open(&new, Access::Read, &ConnectionSettings::default())?.conn)?;
    if layout != (SchemaLayout::Ours { version }) {
        let _ = std::fs::remove_file(&new);
        return Err(StoreError::Refused("another process upgraded the database first".into()));
    }
    std::fs::rename(&new, &copy)
        .map_err(|e| StoreError::Refused(format!("cannot rename the backup to {}: {e}", copy.display())))?;
    Ok(copy)
}
