//! Initializes a tenant's file that the application has created, if the configuration declares a table of it.

use std::path::Path;
use std::time::Duration;

use rusqlite::Connection;

use super::inspect::{COPY_PAUSE, last_write};
use outboxd_capture as capture;
use outboxd_capture::declared::{Declarations, Survey};
use outboxd_capture::inline::{declared, sidecar};
use outboxd_event::Millis;
use outboxd_store::schema::{self, SchemaLayout};
use outboxd_store::sqlite::claim::{FileClaim, has_frames};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_store::sqlite::error::{Result, Step, StoreError};

/// How many milliseconds the initialization waits for a file that is written all the time.
const MAX_WAIT: Millis = 10_000;

/// What [`initialize`] has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setup {
    /// The file has no declared table, and was not touched.
    NotDeclared,
    /// The application may still be creating or copying the file.
    TooEarly,
    Initialized,
}

/// Creates our tables in a file that lacks them. `found_at` is when it was first found to.
pub fn initialize(path: &Path, declarations: &Declarations, found_at: Millis, now: Millis) -> Result<Setup> {
    if declarations.is_empty() || path.metadata().is_ok_and(|file| file.len() == 0) {
        return Ok(Setup::NotDeclared);
    }
    if last_write(path).is_some_and(|at| (now - at).abs() < COPY_PAUSE) && now - found_at < MAX_WAIT {
        return Ok(Setup::TooEarly);
    }
    let claim = FileClaim::acquire(path)?;
    let settings = ConnectionSettings { busy_timeout: Duration::from_millis(200), autocheckpoint: false };
    let reader = match has_frames(claim.path()) {
        true => connection::open_without_conversion(claim.path(), Access::Read, &settings)?,
        false => connection::open_immutable(claim.path())?,
    };
    if !capture::application_tables(&reader)?.iter().any(|table| declarations.options_of(table).is_some()) {
        return Ok(Setup::NotDeclared);
    }
    drop(reader);
    let mut opened = connection::open_outbox(claim.path(), &settings)?;
    opened.convert_to_wal_after(claim.path(), |tx| if lacks_tables(tx)? { schema::create(tx, "") } else { Ok(()) })?;
    let mut conn = opened.conn;
    let tx = connection::begin(&mut conn, path)?;
    // Another daemon may have come first.
    if lacks_tables(&tx)? {
        schema::create(&tx, "")?;
        Survey::write(&tx, Some(&Survey::default()))?;
        // The application has been writing, so the triggers must not wait until the file is opened.
        for table in declared::Differences::read(&tx, declarations)?.tables {
            match declared::apply(&tx, "outboxd", declarations, &table) {
                Ok(_) | Err(StoreError::UnsupportedTable(_)) => {}
                Err(error) => return Err(error),
            }
        }
    }
    tx.commit().step("commit the new tables")?;
    sidecar::save(&conn);
    let wal = claim.wal_identity();
    claim.close(conn, wal, true);
    Ok(Setup::Initialized)
}

fn lacks_tables(conn: &Connection) -> Result<bool> {
    Ok(schema::inspect(conn)? == SchemaLayout::Empty && !schema::was_initialized(conn)?)
}
