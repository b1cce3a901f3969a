//! Implements `db migrate`, which upgrades an older schema ([`upgrade`]) or converts a classic outbox ([`classic`]).
//!
//! # Invariants
//!
//! - The upgrade and the conversion are each one transaction.
//! - An up-to-date database is not modified, so the command is idempotent.
//! - A database that cannot be migrated is left unchanged.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::Connection;

use crate::maintenance::classic::{self, ConversionPlan};
use outboxd_setup::{dropped_tables, upgrade};
use outboxd_store::outbox::audit;
use outboxd_store::schema::versions;
use outboxd_store::schema::{self, SchemaLayout, ddl, repair};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::orphaned_wal;

/// The options of `db migrate`.
#[derive(Clone, Debug, Default)]
pub struct MigrateOptions {
    /// Whether rows that were already failed block their aggregates (`--failed hold`).
    pub failed_hold: bool,
    /// Adds the `outbox` view of Debezium's layout (`--compat debezium`).
    pub debezium: bool,
    /// The source of a converted outbox. If empty, one is generated.
    pub source: String,
    /// The actor for the audit log.
    pub actor: String,
}

/// What a migration did, or would do.
#[derive(Clone, Debug)]
pub struct MigrationReport {
    pub path: PathBuf,
    pub from: SchemaLayout,
    /// The analysis of a classic outbox. `None` if the database already has our schema.
    pub plan: Option<ConversionPlan>,
    /// A description of each change. Empty if none was needed.
    pub changes: Vec<String>,
    /// What a dry run found missing or outdated in a database of the current version.
    pub repairs: Vec<String>,
    /// Notices for the operator, such as the conversion to WAL mode.
    pub notes: Vec<String>,
    /// How long the write lock was held; `None` for a dry run.
    pub lock_duration: Option<Duration>,
}

impl MigrationReport {
    fn new(path: &Path, from: SchemaLayout) -> Self {
        Self {
            path: path.into(),
            from,
            plan: None,
            changes: Vec::new(),
            repairs: Vec::new(),
            notes: Vec::new(),
            lock_duration: None,
        }
    }
}

/// Migrates the database to the current schema.
///
/// # Errors
/// Returns [`StoreError::NoFile`], [`StoreError::NoTables`], [`StoreError::Newer`], [`StoreError::Foreign`], or
/// [`StoreError::Refused`] with all reasons. The database is unchanged in each case.
pub fn migrate(path: &Path, options: &MigrateOptions) -> Result<MigrationReport> {
    migrate_with_progress(path, options, &|_| {})
}

/// Like [`migrate`], but calls `progress` at the start of each step.
///
/// # Errors
/// See [`migrate`].
pub fn migrate_with_progress(
    path: &Path,
    options: &MigrateOptions,
    progress: &dyn Fn(String),
) -> Result<MigrationReport> {
    let settings = ConnectionSettings { busy_timeout: Duration::from_secs(30), ..ConnectionSettings::default() };
    // Convert to WAL mode only at the end, so that a rejected migration leaves the file unchanged.
    orphaned_wal::ensure_safe_to_write(path)?;
    let mut conn = connection::open_without_conversion(path, Access::Write, &settings)?;
    let mut upgraded = Vec::new();
    if matches!(schema::inspect(&conn)?, SchemaLayout::Ours { version } if versions::is_released(version)) {
        // The upgrade commits by itself, so it must not precede this refusal.
        if options.debezium {
            has_debezium(&conn)?;
        }
        progress("backing up and upgrading the database".into());
        upgraded = upgrade::upgrade(&mut conn, path)?;
    }
    // Otherwise, dropping the old table would cascade to its children, and RENAME would rewrite references to it. Both
    // pragmas must be set outside the transaction. The large cache avoids writing random index pages many times.
    conn.execute_batch("PRAGMA foreign_keys = OFF; PRAGMA legacy_alter_table = ON; PRAGMA cache_size = -262144")
        .step("prepare the migration")?;
    progress("waiting for the write lock".into());
    let tx = connection::begin(&mut conn, path)?;
    let started = std::time::Instant::now();
    progress("analyzing the database".into());
    let mut migration = MigrationReport::new(path, schema::inspect(&tx)?);
    migration.changes = upgraded;
    match migration.from {
        SchemaLayout::Classic => {
            let plan = classic::analyze(&tx, path)?;
            migration.changes.extend(classic::run(&tx, &plan, options, progress)?);
            migration.plan = Some(plan);
        }
        SchemaLayout::Ours { version: ddl::VERSION } => {
            migration.changes.extend(dropped_tables::repair(&tx, &options.actor)?)
        }
        SchemaLayout::Ours { .. } | SchemaLayout::Empty | SchemaLayout::Foreign { .. } => {
            schema::require_current(&tx, path)?
        }
    }
    if options.debezium && !has_debezium(&tx)? {
        for object in ddl::DEBEZIUM {
            tx.execute_batch(object.sql).step("create the Debezium view")?;
        }
        repair::record_debezium(&tx)?;
        migration.changes.push("the Debezium-compatible view outbox was added".into());
    }
    if !migration.changes.is_empty() {
        audit::write(&tx, &options.actor, "db migrate", &path.display().to_string(), &migration.changes.join("; "))?;
    }
    progress("committing".into());
    tx.commit().step("commit the migration")?;
    migration.lock_duration = Some(started.elapsed());
    drop(conn);
    match connection::open(path, Access::Write, &settings) {
        Ok(opened) => migration.notes.extend(opened.notes),
        // The migration has succeeded. The daemon converts the file to WAL mode at startup, or reports the same error.
        Err(error) => migration.notes.push(outboxd_store::sqlite::error::chain(&error)),
    }
    Ok(migration)
}

/// Returns what [`migrate`] would do, without writing.
///
/// # Errors
/// See [`migrate`].
pub fn dry_run(path: &Path, options: &MigrateOptions) -> Result<MigrationReport> {
    let conn = connection::open(path, Access::Read, &ConnectionSettings::default())?.conn;
    let tx = conn.unchecked_transaction().step("read the database")?;
    let mut migration = MigrationReport::new(path, schema::inspect(&tx)?);
    match migration.from {
        SchemaLayout::Classic => migration.plan = Some(classic::analyze(&tx, path)?),
        SchemaLayout::Ours { version: ddl::VERSION } => {
            migration.repairs = schema::differences(&tx)?.iter().map(|what| format!("needs repair: {what}")).collect();
        }
        SchemaLayout::Ours { version } if versions::is_released(version) => {}
        SchemaLayout::Ours { .. } | SchemaLayout::Empty | SchemaLayout::Foreign { .. } => {
            schema::require_current(&tx, path)?
        }
    }
    if options.debezium && has_debezium(&tx)? {
        migration.notes.push("the view outbox already exists".into());
    }
    migration.notes.extend(connection::wal_conversion_notice(path)?);
    Ok(migration)
}

/// Returns whether our Debezium view exists. Fails if another object has its name.
fn has_debezium(conn: &Connection) -> Result<bool> {
    match schema::stored_sql(conn, ddl::DEBEZIUM_VIEW.name)? {
        None => Ok(false),
        Some((_, sql)) if ddl::is_debezium_view(&sql) => Ok(true),
        Some((kind, _)) => Err(StoreError::Refused(format!(
            "the database already has a {kind} named outbox, so the Debezium-compatible view cannot be added; rename \
             it first"
        ))),
    }
}
