//! Bringing a file to this program's schema: older ones of ours by `upgrade.rs`, a classic one by `takeover.rs`.
//!
//! Invariants: one transaction, all or nothing · a file that needs nothing is left alone, so that it can be run again ·
//! what is refused is refused before the first write.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::Connection;

use crate::outbox::audit;
use crate::schema::takeover::{self, Plan};
use crate::schema::{self, Layout, ddl, repair, upgrade};
use crate::sqlite::connection::{self, Access, Settings};
use crate::sqlite::error::{Result, Step, StoreError};

/// What an operator chose.
#[derive(Clone, Debug, Default)]
pub struct MigrateOptions {
    /// Rows that failed before outboxd came hold their aggregate (`--failed hold`).
    pub failed_hold: bool,
    /// Adds the `outbox` view of Debezium's layout (`--compat debezium`).
    pub debezium: bool,
    /// Identity of a file that is taken over; empty: one is made.
    pub source: String,
    /// For the audit row.
    pub actor: String,
}

/// What a migration did, or would do.
#[derive(Clone, Debug)]
pub struct Migration {
    pub path: PathBuf,
    pub from: Layout,
    /// What was found in a classic file, `None` for a file of ours.
    pub plan: Option<Plan>,
    /// What was done, in words; empty where nothing was needed.
    pub done: Vec<String>,
    /// What a dry run found missing or outdated in a database of the current version.
    pub repairs: Vec<String>,
    /// What a person should know; also what had to be done to the file.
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

/// Brings the file up to date.
///
/// # Errors
/// [`StoreError::NoFile`], [`StoreError::NoTables`], [`StoreError::Newer`], [`StoreError::Foreign`], or
/// [`StoreError::Refused`] with every reason; the file is as it was then.
pub fn migrate(path: &Path, options: &MigrateOptions) -> Result<Migration> {
    migrate_telling(path, options, &|_| {})
}

/// The same, for a person who waits: `tell` gets each step as it begins.
///
/// # Errors
/// The same.
pub fn migrate_telling(path: &Path, options: &MigrateOptions, tell: &dyn Fn(String)) -> Result<Migration> {
    let settings = Settings { busy_timeout: Duration::from_secs(30), ..Settings::default() };
    // not yet in WAL mode: what is refused must leave the file as it is
    let mut conn = connection::open_as_it_is(path, Access::Write, &settings)?;
    let mut upgraded = Vec::new();
    if matches!(schema::inspect(&conn)?, Layout::Ours { version } if upgrade::is_released(version)) {
        tell("copies the file, and upgrades it".into());
        upgraded = upgrade::upgrade(&mut conn, path)?;
    }
    // children with ON DELETE CASCADE would go with the old table, and RENAME would rewrite what names it; both are
    // ignored inside a transaction. With a small cache every random page of an index would be written many times
    conn.execute_batch("PRAGMA foreign_keys = OFF; PRAGMA legacy_alter_table = ON; PRAGMA cache_size = -262144")
        .step("prepare the migration")?;
    tell("waits for the write lock".into());
    let tx = connection::begin(&mut conn, path)?;
    let began = std::time::Instant::now();
    tell("reads what is there".into());
    let mut migration = Migration::of(path, schema::inspect(&tx)?);
    migration.done = upgraded;
    match migration.from {
        Layout::Classic => {
            let plan = takeover::inventory(&tx, path)?;
            migration.done.extend(takeover::run(&tx, &plan, options, tell)?);
            migration.plan = Some(plan);
        }
        Layout::Ours { version: ddl::VERSION } => migration.done.extend(schema::fix(&tx)?),
        Layout::Ours { .. } | Layout::Empty | Layout::Foreign { .. } => schema::require(&tx, path)?,
    }
    if options.debezium && !has_debezium(&tx)? {
        for object in ddl::DEBEZIUM {
            tx.execute_batch(object.sql).step("add the view outbox")?;
        }
        repair::record_debezium(&tx)?;
        migration.done.push("the view outbox in Debezium's layout was added".into());
    }
    if !migration.done.is_empty() {
        audit::write(&tx, &options.actor, "db migrate", &path.display().to_string(), &migration.done.join("; "))?;
    }
    tell("commits".into());
    tx.commit().step("commit the migration")?;
    migration.locked = Some(began.elapsed());
    drop(conn);
    match connection::open(path, Access::Write, &settings) {
        Ok(opened) => migration.notes.extend(opened.notes),
        // it is done; the daemon converts the file when it starts, or says the same
        Err(error) => migration.notes.push(crate::sqlite::error::chain(&error)),
    }
    Ok(migration)
}

/// What [`migrate`] would do; reads only.
///
/// # Errors
/// The same as [`migrate`].
pub fn examine(path: &Path, options: &MigrateOptions) -> Result<Migration> {
    let conn = connection::open(path, Access::Read, &Settings::default())?.conn;
    let tx = conn.unchecked_transaction().step("read the file")?;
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
        migration.notes.push("the view outbox is there already".into());
    }
    migration.notes.extend(connection::switch_ahead(path)?);
    Ok(migration)
}

/// True where our view is there; an error where something else has its name.
fn has_debezium(conn: &Connection) -> Result<bool> {
    match schema::stored_sql(conn, ddl::DEBEZIUM_VIEW.name)? {
        None => Ok(false),
        Some((_, sql)) if ddl::is_debezium_view(&sql) => Ok(true),
        Some((kind, _)) => Err(StoreError::Refused(format!(
            "the file has a {kind} named outbox already, so the view of Debezium's layout cannot be added; rename it first"
        ))),
    }
}
