//! The streams that a database has published to, and the sources that it has used there.
//!
//! Retention removes the rows that would show them, while a stream can keep its messages for ever.

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use crate::schema::meta::{self, Json, Key};
use crate::sqlite::error::{Result, StoreError};

pub const DESTINATIONS: Key<Json<Vec<Destination>>> = meta::DESTINATIONS.typed();

/// The number of destinations that are remembered.
const LIMIT: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    pub stream: String,
    pub source: String,
}

/// Returns the recorded destinations, newest first.
pub fn read(conn: &Connection) -> Result<Vec<Destination>> {
    Ok(DESTINATIONS.get(conn)?.unwrap_or_default())
}

/// Records the current destination. An unreadable list is kept as it is: it stops erasures, but not publishing.
pub fn record(tx: &Transaction<'_>, current: Destination) -> Result<()> {
    let mut all = match read(tx) {
        Err(StoreError::Unreadable(_)) => return Ok(()),
        all => all?,
    };
    if all.contains(&current) {
        return Ok(());
    }
    all.insert(0, current);
    all.truncate(LIMIT);
    DESTINATIONS.set(tx, &all)
}

/// Forgets all of them, in a file that was copied from the database that has used them.
pub fn forget(tx: &Transaction<'_>) -> Result<()> {
    DESTINATIONS.delete(tx)
}
