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

use crate::outbox::audit;
use crate::schema::takeover::{self, Plan};
use crate::schema::{self, Layout, ddl, repair, upgrade};
use crate::sqlite::connection::{self, Access, Settings};
use crate::sqlite::error::{Result, Step, StoreError};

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
pub struct Migration {
    pub path: PathBuf,
    pub from: Layout,
    /// The analysis of a classic outbox. `None` if the database already has our schema.
    pub plan: Option<Plan>,
    /// A description of each change. Empty if none was needed.
    pub done: Vec<String>,
    /// What a dry run found missing or outdated in a database of the current version.
    pub repairs: Vec<String>,
    /// Notices for the operator, such as the conversion to WAL mode.
    pub notes: Vec<String>,
    /// How long the write lock was held; `None` for a dry run.
    pub locked: Option<Duration>,
}

impl Migration {
    fn of(path: &Path, from: Layout) -> Self {
        Self {
            path: path.into(),
            from,
            plan: None,
            done: Vec::new(),
            repairs: Vec::new(),
            notes: Vec::new(),
            locked: None,
        }
    }
}

/// Migrates the database to the current schema.
///
/// # Errors
/// Returns [`StoreError::NoFile`], [`StoreError::NoTables`], [`StoreError::Newer`], [`StoreError::Foreign`], or
/// [`StoreError::Refused`] with all reasons. The database is unchanged in each case.
pub fn migrate(path: &Path, options: &MigrateOptions) -> Result<Migration> {
    migrate_telling(path, options, &|_| {})
}

/// Like [`migrate`], but calls `progress` at the start of each step.
///
/// # Errors
/// See [`migrate`].
pub fn migrate_telling(path: &Path, options: &MigrateOptions, progress: &dyn Fn(String)) -> Result<Migration> {
    let settings = Settings { busy_timeout: Duration::from_secs(30), ..Settings::default() };
    // Convert to WAL mode only at the end, so that a rejected migration leaves the file unchanged.
    let mut conn = connection::open_as_it_is(path, Access::Write, &settings)?;
    let mut upgraded = Vec::new();
    if matches!(schema::inspect(&conn)?, Layout::Ours { version } if upgrade::is_released(version)) {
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
    let mut migration = Migration::of(path, schema::inspect(&tx)?);
    migration.done = upgraded;
    match migration.from {
        Layout::Classic => {
            let plan = takeover::inventory(&tx, path)?;
            migration.done.extend(takeover::run(&tx, &plan, options, progress)?);
            migration.plan = Some(plan);
        }
        Layout::Ours { version: ddl::VERSION } => migration.done.extend(schema::fix(&tx)?),
        Layout::Ours { .. } | Layout::Empty | Layout::Foreign { .. } => schema::require(&tx, path)?,
    }
    if options.debezium && !has_debezium(&tx)? {
        for object in ddl::DEBEZIUM {
            tx.execute_batch(object.sql).step("create the Debezium view")?;
        }
        repair::record_debezium(&tx)?;
        migration.done.push("the Debezium-compatible view outbox was added".into());
    }
    if !migration.done.is_empty() {
        audit::write(&tx, &options.actor, "db migrate", &path.display().to_string(), &migration.done.join("; "))?;
    }
    progress("committing".into());
    tx.commit().step("commit the migration")?;
    migration.locked = Some(started.elapsed());
    drop(conn);
    match connection::open(path, Access::Write, &settings) {
        Ok(opened) => migration.notes.extend(opened.notes),
        // The migration has succeeded. The daemon converts the file to WAL mode at startup, or reports the same error.
        Err(error) => migration.notes.push(crate::sqlite::error::chain(&error)),
    }
    Ok(migration)
}

/// Returns what [`migrate`] would do, without writing.
///
/// # Errors
/// See [`migrate`].
pub fn examine(path: &Path, options: &MigrateOptions) -> Result<Migration> {
    let conn = connection::open(path, Access::Read, &Settings::default())?.conn;
    let tx = conn.unchecked_transaction().step("read the database")?;
    let mut migration = Migration::of(path, schema::inspect(&tx)?);
    match migration.from {
        Layout::Classic => migration.plan = Some(takeover::inventory(&tx, path)?),
        Layout::Ours { version: ddl::VERSION } => {
            migration.repairs = schema::differences(&tx)?.iter().map(|what| format!("needs repair: {what}")).collect();
        }
        Layout::Ours { version } if upgrade::is_released(version) => {}
        Layout::Ours { .. } | Layout::Empty | Layout::Foreign { .. } => schema::require(&tx, path)?,
    }
    if options.debezium && has_debezium(&tx)? {
        migration.notes.push("the view outbox already exists".into());
    }
    migration.notes.extend(connection::switch_ahead(path)?);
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
