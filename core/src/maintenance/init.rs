//! Initializes a database, as `outboxd db init` does. Nothing else creates a database file.

use std::path::Path;

use crate::maintenance::{dropped_tables, upgrade};
use crate::schema;
use crate::sqlite::connection::{self, Access, ConnectionSettings};
use crate::sqlite::error::{Result, Step, StoreError};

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
    /// Notices for the operator, such as the conversion to WAL mode.
    pub notes: Vec<String>,
}

/// Creates the database and our tables if they do not exist, and recreates any that were dropped. It is idempotent.
///
/// `source` identifies this outbox. If it is empty, the previous source is kept or a new one is generated.
///
/// # Errors
/// Returns [`StoreError::Classic`], [`StoreError::Foreign`], or an error from [`connection::open`].
pub fn init(path: &Path, source: &str, created_example: bool) -> Result<InitReport> {
    let mut opened = connection::open(path, Access::Create, &ConnectionSettings::default())?;
    let tx = connection::begin(&mut opened.conn, path)?;
    let (created_tables, restored) = match schema::require_current(&tx, path) {
        Ok(()) => (false, dropped_tables::restore_missing(&tx)?),
        Err(StoreError::NoTables { .. }) if schema::was_initialized(&tx)? => {
            (false, dropped_tables::restore_outbox(&tx, path, source)?)
        }
        Err(StoreError::NoTables { .. }) => {
            schema::create(&tx, source)?;
            (true, Vec::new())
        }
        Err(StoreError::Older { found, .. }) if upgrade::has_lost_tables(&tx, found)? => {
            (false, dropped_tables::restore_missing(&tx)?)
        }
        // An application may run this at every start, with a different version than the daemon's. Upgrades are left to
        // the daemon.
        Err(StoreError::Older { .. } | StoreError::Newer { .. } | StoreError::Unsuitable { .. }) => (false, Vec::new()),
        Err(other) => return Err(other),
    };
    let created_example = created_example && schema::create_assets(&tx)?;
    let source = schema::meta_get(&tx, "source")?.unwrap_or_default();
    tx.commit().step("commit the new tables")?;
    Ok(InitReport { created_tables, restored, created_example, source, notes: opened.notes })
}
