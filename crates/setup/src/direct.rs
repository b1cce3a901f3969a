//! Database access for subcommands that run without a daemon. Each call uses a short-lived connection.
//!
//! No call changes the journal mode, so a command that is refused leaves the file as it was.

use std::path::Path;

use rusqlite::{Connection, Transaction};

use crate::upgrade;
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings, OpenedConnection};
use outboxd_store::sqlite::error::{Result, Step};

/// Opens an initialized database read-only.
///
/// # Errors
/// See [`connection::open`] and [`upgrade::prepare_to_read`].
pub fn open(path: &Path) -> Result<Connection> {
    let conn = connection::open(path, Access::Read, &ConnectionSettings::default())?.conn;
    upgrade::prepare_to_read(&conn, path)?;
    Ok(conn)
}

/// Runs `job` on a read-only connection to an initialized database.
///
/// # Errors
/// Returns the errors of [`open`] and of `job`.
pub fn read<T>(path: &Path, job: impl FnOnce(&Connection) -> Result<T>) -> Result<T> {
    job(&open(path)?)
}

/// Runs `job` in one durable transaction on an initialized database. Rolls back if `job` fails.
///
/// # Errors
/// Returns the errors of [`connection::open`], [`upgrade::prepare_to_write`], `job` and the commit.
pub fn write<T>(path: &Path, job: impl FnOnce(&Transaction<'_>) -> Result<T>) -> Result<T> {
    let mut conn = open_to_write(path)?.conn;
    let tx = connection::begin(&mut conn, path)?;
    let output = job(&tx)?;
    tx.commit().step("commit the transaction")?;
    Ok(output)
}

/// Like [`write()`], but always rolls back.
///
/// # Errors
/// See [`write()`].
pub fn try_out<T>(path: &Path, job: impl FnOnce(&Transaction<'_>) -> Result<T>) -> Result<T> {
    job(&connection::begin(&mut open_to_write(path)?.conn, path)?)
}

pub fn open_to_write(path: &Path) -> Result<OpenedConnection> {
    let mut opened = connection::open_outbox(path, &ConnectionSettings::default())?;
    upgrade::prepare_to_write(&mut opened.conn, path)?;
    Ok(opened)
}
