//! Work on the file without a daemon: one connection, one transaction, gone afterwards. For the command line.

use std::path::Path;

use rusqlite::{Connection, Transaction};

use crate::schema::upgrade;
use crate::sqlite::connection::{self, Access, Settings};
use crate::sqlite::error::{Result, Step};

/// Opens a file that has our tables, to read it.
///
/// # Errors
/// Those of [`connection::open`] and [`upgrade::prepare_to_read`].
pub fn open(path: &Path) -> Result<Connection> {
    let conn = connection::open(path, Access::Read, &Settings::default())?.conn;
    upgrade::prepare_to_read(&conn, path)?;
    Ok(conn)
}

/// Reads from a file that has our tables.
///
/// # Errors
/// Those of [`open`] and the job.
pub fn read<T>(path: &Path, job: impl FnOnce(&Connection) -> Result<T>) -> Result<T> {
    job(&open(path)?)
}

/// Changes a file that has our tables in one transaction, on disk when this returns. An error of the job undoes all.
///
/// # Errors
/// Those of [`connection::open`], [`upgrade::prepare_to_write`], the job and the commit.
pub fn change<T>(path: &Path, job: impl FnOnce(&Transaction<'_>) -> Result<T>) -> Result<T> {
    let mut conn = connection::open(path, Access::Write, &Settings::default())?.conn;
    upgrade::prepare_to_write(&mut conn, path)?;
    let tx = connection::begin(&mut conn, path)?;
    let answer = job(&tx)?;
    tx.commit().step("commit the change")?;
    Ok(answer)
}
