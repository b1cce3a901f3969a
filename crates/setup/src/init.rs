//! Initializes a database, as `outboxd db init` does. Nothing else creates a database file.

use std::path::{Path, PathBuf};

use rusqlite::{Connection, Transaction};

use crate::{dropped_tables, upgrade};
use outboxd_capture::inline::sidecar;
use outboxd_capture::{self as capture, CaptureFault};
use outboxd_store::schema::meta;
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::{lock_file, orphaned_wal};
use outboxd_store::{schema, suggest};

/// What [`init`] did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitReport {
    /// Whether our tables were created. False if the database already had them.
    pub created_tables: bool,
    /// A description of each missing object that was recreated.
    pub restored: Vec<String>,
    /// Whether the `assets` table was created.
    pub created_example: bool,
    /// The source that identifies this outbox.
    pub source: String,
    /// Notices for the operator, except for the conversion to WAL mode.
    pub notes: Vec<String>,
    /// The notice that the file was converted to WAL mode, if it was.
    pub wal_conversion: Option<String>,
}

impl InitReport {
    /// Returns the notices for an operator to whom the conversion to WAL mode was not announced.
    pub fn all_notes(self) -> Vec<String> {
        self.notes.into_iter().chain(self.wal_conversion).collect()
    }
}

/// Keeps the WAL of a missing database, which SQLite would delete when it creates the file. Returns a notice.
fn set_orphaned_wal_aside(path: &Path) -> Result<Option<String>> {
    let target = orphaned_wal::link_target(path);
    if !orphaned_wal::has_frames(&target) || target.exists() {
        return Ok(None);
    }
    let kept = orphaned_wal::set_aside(&target, orphaned_wal::system_time()).map_err(|error| {
        let why = format!("the -wal file of an earlier database cannot be renamed: {error}; move that file away");
        StoreError::Unsuitable { path: path.into(), why }
    })?;
    let Some(kept) = kept else { return Ok(None) };
    Ok(Some(format!("the WAL of an earlier database was set aside as {}; {}", kept.display(), orphaned_wal::ADVICE)))
}

/// Creates the database and our tables if they do not exist, and recreates any that were dropped. It is idempotent.
///
/// `source` identifies this outbox. If it is empty, the previous source is kept or a new one is generated.
///
/// # Errors
/// Returns [`StoreError::Classic`], [`StoreError::Foreign`], or an error from [`connection::open`]. A file that is
/// refused stays unchanged, and keeps its journal mode.
pub fn init(path: &Path, source: &str, created_example: bool) -> Result<InitReport> {
    init_for_data_of(&[], path, source, created_example)
}

/// Like [`init`], for an external outbox or a copy. A new file is no more readable than any of the `originals`.
pub fn init_for_data_of(originals: &[PathBuf], path: &Path, source: &str, created_example: bool) -> Result<InitReport> {
    let is_new = !path.exists();
    let wal_notice = set_orphaned_wal_aside(path)?;
    let mut opened = connection::open_or_create(path, originals, &ConnectionSettings::default())?;
    opened.convert_to_wal_after(path, |tx| apply(tx, path, source, created_example).map(drop))?;
    let tx = connection::begin(&mut opened.conn, path)?;
    let Changes { created_tables, restored, created_example } = apply(&tx, path, source, created_example)?;
    let source = meta::SOURCE.get(&tx)?.unwrap_or_default();
    let mut notes = Vec::from_iter(connection::file_system_warning(path));
    notes.extend(wal_notice);
    notes.extend(if is_new { forget_earlier_captures(&tx) } else { describe_lost_captures(&tx) });
    tx.commit().step("commit the new tables")?;
    Ok(InitReport { created_tables, restored, created_example, source, notes, wal_conversion: opened.wal_conversion })
}

/// Runs [`init`] and then `job` in a transaction that is rolled back, to find out whether either would be refused. If the
/// file is missing, a database in memory is used.
///
/// # Errors
/// Returns the errors of [`init`] and of `job`.
pub fn try_init<E: From<StoreError>>(
    path: &Path,
    source: &str,
    with_example: bool,
    job: impl FnOnce(&Transaction<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let settings = ConnectionSettings::default();
    let run = |tx: Transaction<'_>| {
        apply(&tx, path, source, with_example)?;
        job(&tx)
    };
    if path.exists() {
        return run(connection::open_in_current_mode(path, Access::Create, &settings)?.begin_trial(path)?);
    }
    let mut memory = Connection::open_in_memory().step("open a database in memory")?;
    connection::configure(&memory, Access::Create, &settings)?;
    run(connection::begin(&mut memory, path)?)
}

/// What [`apply`] has changed. See [`InitReport`].
struct Changes {
    created_tables: bool,
    restored: Vec<String>,
    created_example: bool,
}

/// Creates or restores our tables. It has no effect outside the transaction.
fn apply(tx: &Transaction<'_>, path: &Path, source: &str, with_example: bool) -> Result<Changes> {
    let (created_tables, restored) = match schema::require_current(tx, path) {
        Ok(()) => (false, dropped_tables::restore_missing(tx)?),
        Err(StoreError::NoTables { .. }) if schema::was_initialized(tx)? => {
            (false, dropped_tables::restore_outbox(tx, path, source)?)
        }
        Err(StoreError::NoTables { .. }) => {
            // A daemon that has outlived a reset goes on publishing under its source.
            match lock_file::last_source(path) {
                Some(running) if source.is_empty() && lock_file::has_relay(path) => schema::create(tx, &running)?,
                _ => schema::create(tx, source)?,
            }
            (true, Vec::new())
        }
        Err(StoreError::Older { found, .. }) if upgrade::has_lost_tables(tx, found)? => {
            (false, dropped_tables::restore_missing(tx)?)
        }
        // An application may run this at every start, with a different version than the daemon's. Upgrades are left to
        // the daemon.
        Err(StoreError::Older { .. } | StoreError::Newer { .. } | StoreError::Unsuitable { .. }) => (false, Vec::new()),
        Err(other) => return Err(other),
    };
    let created_example = with_example && schema::create_assets(tx)?;
    Ok(Changes { created_tables, restored, created_example })
}

/// Creates the outbox of an external capture, in a file that is missing or has no tables.
pub fn init_external_outbox(path: &Path, source: &str, application: &Path) -> Result<()> {
    if path.exists() {
        // A read-only connection would leave a -wal and a -shm file beside a file that is refused.
        let conn = connection::open_without_conversion(path, Access::Write, &ConnectionSettings::default())?;
        if let Some(table) = capture::application_tables(&conn)?.first() {
            let why = format!(
                "it has an application's table, {table}, but the outbox of an external capture needs a file of its \
                 own; pass the application's file only with --capture-from or capture.database"
            );
            return Err(StoreError::Unsuitable { path: path.into(), why });
        }
    }
    if let Some(notice) = set_orphaned_wal_aside(path)? {
        tracing::warn!("{notice}");
    }
    init_for_data_of(&[application.into()], path, source, false)?;
    super::direct::write(path, capture::external::store::create_tables)
}

/// A database that an operator creates inherits nothing from an earlier file of that name.
///
/// Each suggested command has the options of the earlier capture, so that running it publishes no excluded column.
fn forget_earlier_captures(conn: &Connection) -> Vec<String> {
    let mut notes = Vec::new();
    for (table, spec) in sidecar::discard(conn) {
        let add = suggest!(CaptureAdd, table).args(spec.flags(&table));
        notes
            .push(format!("{table} was captured in an earlier database at this path; run `{add}` to capture it again"));
    }
    notes
}

/// The records of another schema version may not be readable, which is no reason to fail.
fn describe_lost_captures(conn: &Connection) -> Vec<String> {
    let describe = |table: String| format!("{table}: {}", CaptureFault::Lost { table: table.clone() });
    capture::inline::lost_tables(conn).unwrap_or_default().into_iter().map(describe).collect()
}
