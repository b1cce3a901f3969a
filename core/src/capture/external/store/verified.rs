//! What outboxd's file records about the comparisons that have finished.

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use crate::event::Millis;
use crate::schema;
use crate::sqlite::error::Result;

/// Followed by the id of a capture, the key in `outboxd_meta` of its [`Verified`].
const KEY: &str = "capture verified ";

/// What the comparisons of one table have found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Verified {
    /// When the last one ended.
    pub(crate) at: Option<Millis>,
    /// The rows that it has found to have no id of their own.
    pub(crate) without_key: u64,
    /// The events that all verifications have written.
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
