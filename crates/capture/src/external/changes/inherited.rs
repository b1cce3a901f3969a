//! Reads the keys in a log that an earlier outbox has left behind.
//!
//! Only the keys are used. The earlier outbox may have sent some of the changes, and its triggers may have logged values
//! that this outbox does not publish.

use rusqlite::Connection;

use super::{Logged, op};
use crate::external::log::layout::{self, Entry};
use crate::external::log::{STEP, row};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;

/// Says that the log rows of a layout begin with the key of a capture.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeySource {
    pub(crate) layout: i64,
    pub(crate) key_len: usize,
    pub(crate) aggregate_type: String,
}

/// A row or a document that the log names.
#[derive(Debug)]
pub(crate) struct InheritedKey {
    pub(crate) aggregate_type: String,
    pub(crate) id: Vec<u8>,
    /// See [`row::encode_key`].
    pub(crate) key: Vec<u8>,
}

/// The keys in consecutive rows of the log.
#[derive(Debug, Default)]
pub(crate) struct InheritedKeys {
    pub(crate) keys: Vec<InheritedKey>,
    /// The `seq` of the last row that was read.
    pub(crate) last: i64,
    pub(crate) is_complete: bool,
}

impl InheritedKeys {
    /// Reads at most `limit` rows whose `seq` is above `after`.
    pub(crate) fn read(conn: &Connection, sources: &[KeySource], after: i64, limit: usize) -> Result<Self> {
        let mut page = Self { keys: Vec::new(), last: after, is_complete: true };
        if sources.is_empty() {
            return Ok(page);
        }
        let mut statement =
            conn.prepare_cached("SELECT * FROM outboxd_changes WHERE seq > ?1 ORDER BY seq").step(STEP)?;
        let mut rows = statement.query([after]).step(STEP)?;
        for _ in 0..limit {
            let Some(row) = rows.next().step(STEP)? else { return Ok(page) };
            page.last = row.get(0).step(STEP)?;
            let (layout, entry) = layout::split(op(row));
            if !matches!(entry, Some(Entry::Deleted | Entry::Inserted | Entry::Updated)) {
                continue;
            }
            for source in sources.iter().filter(|source| source.layout == layout) {
                page.add_change(conn, source, row).step(STEP)?;
            }
        }
        Ok(Self { is_complete: false, ..page })
    }

    /// Adds the key of a changed row, and the keys of the rows that the change has replaced.
    fn add_change(&mut self, conn: &Connection, source: &KeySource, row: &rusqlite::Row<'_>) -> rusqlite::Result<()> {
        let read = |row: &rusqlite::Row<'_>| Logged::read(row, source.key_len);
        let change = read(row)?;
        self.add(source, &change.values);
        for seq in change.replaced {
            if let Some(replaced) = conn.fetch_optional("SELECT * FROM outboxd_changes WHERE seq = ?1", [seq], read)? {
                self.add(source, &replaced.values);
            }
        }
        Ok(())
    }

    fn add(&mut self, source: &KeySource, key: &[OwnedValue]) {
        let mut id = Vec::new();
        if row::write_id(key.iter().map(OwnedValue::as_value), &mut id) {
            let aggregate_type = source.aggregate_type.clone();
            self.keys.push(InheritedKey { aggregate_type, id, key: row::encode_key(key) });
        }
    }
}

/// Returns whether the log has a change of this layout.
pub(crate) fn has_changes(conn: &Connection, layout: i64) -> Result<bool> {
    let ops = [Entry::Deleted, Entry::Inserted, Entry::Updated].map(|entry| layout::join(layout, entry));
    conn.exists("SELECT 1 FROM outboxd_changes WHERE op IN (?1, ?2, ?3)", ops).step(STEP)
}
