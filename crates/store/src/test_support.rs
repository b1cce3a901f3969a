//! Helpers for the unit tests of the crates that `init` itself depends on.
//!
//! They are not behind a feature, because the tests would then need a second build of every crate.

use std::path::Path;

use crate::schema;
use crate::sqlite::connection::{self, Access, ConnectionSettings};
use crate::sqlite::error::{Result, Step};

/// Creates a database in WAL mode with outboxd's tables.
pub fn create_outbox(path: &Path, source: &str) -> Result<()> {
    let mut conn = connection::open(path, Access::Create, &ConnectionSettings::default())?.conn;
    let tx = connection::begin(&mut conn, path)?;
    schema::create(&tx, source)?;
    tx.commit().step("commit the new tables")
}
