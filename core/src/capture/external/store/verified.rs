//! What outboxd's file records about the comparisons that have finished.

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use crate::event::Millis;
use crate::schema;
use crate::sqlite::error::Result;

/// The prefix of the key in `outboxd_meta` that holds a [`Verified`]. The id of the capture follows the prefix.
const KEY: &str = "capture verified ";

/// What the comparisons of one table have found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Verified {
    /// When the last comparison ended.
    pub(crate) at: Option<Millis>,
    /// The number of rows that cannot have events, because their key is NULL or has the same id as another row's key.
    pub(crate) without_key: u64,
    /// The number of events that all verifications together have written, for changes that were not logged.
    pub(crate) unlogged: u64,
}

impl Verified {
    pub(crate) fn read(conn: &Connection, capture: i64) -> Result<Self> {
        let json = schema::meta_get(conn, &format!("{KEY}{capture}"))?;
        Ok(json.and_then(|json| serde_json::from_str(&json).ok()).unwrap_or_default())
    }

    pub(crate) fn write(&self, tx: &Transaction<'_>, capture: i64) -> Result<()> {
        schema::meta_set_json(tx, &format!("{KEY}{capture}"), Some(self))
    }
}

pub(crate) fn forget(tx: &Transaction<'_>, capture: i64) -> Result<()> {
    schema::meta_set_json(tx, &format!("{KEY}{capture}"), None::<&Verified>)
}
