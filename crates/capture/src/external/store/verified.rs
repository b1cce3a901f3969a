//! What outboxd's file records about the comparisons that have finished.

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use outboxd_event::Millis;
use outboxd_store::schema::meta::{self, Cache, Family};
use outboxd_store::sqlite::error::Result;

pub const VERIFIED: Family<Cache<Verified>> = meta::CAPTURE_VERIFIED.typed();

/// What the comparisons of one table have found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Verified {
    /// When the last comparison ended.
    pub(crate) at: Option<Millis>,
    /// The number of rows that cannot have events, because their key is NULL or has the same id as another row's key.
    pub(crate) without_key: u64,
    /// The number of events that all verifications together have written, for changes that were not logged.
    pub(crate) unlogged: u64,
}

impl Verified {
    pub(crate) fn read(conn: &Connection, capture: i64) -> Result<Self> {
        Ok(VERIFIED.of(capture).get(conn)?.unwrap_or_default())
    }

    pub(crate) fn write(&self, tx: &Transaction<'_>, capture: i64) -> Result<()> {
        VERIFIED.of(capture).set(tx, self)
    }
}

pub(crate) fn forget(tx: &Transaction<'_>, capture: i64) -> Result<()> {
    VERIFIED.of(capture).delete(tx)
}
