//! Compares the rows of a table with their stored hashes, and nominates those that are new or differ.

use std::collections::HashSet;

use rusqlite::types::ValueRef;
use rusqlite::{Connection, params_from_iter};

use super::compare::{Chunk, Scanner};
use crate::external::log::row::{self, Row};
use crate::external::log::{BATCH_BYTES, BATCH_ROWS};
use crate::external::store::comparison::Comparison;
use crate::external::store::stored_hashes::StoredHashes;
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;

/// Whether a row can have events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Identity {
    Own,
    /// Another row has the same id, as for the keys `1` and `'1'`.
    Shadowed,
    /// A part of the key is NULL.
    Missing,
}

/// Fills one chunk.
pub(super) struct RowComparer<'a> {
    scanner: &'a Scanner,
    pub(super) application: &'a Connection,
    own: &'a Connection,
    hashes: StoredHashes<'a>,
    sends_every_row: bool,
    sends_new_rows: bool,
    distrusted: HashSet<&'a [u8]>,
    /// The ids of the chunk's rows, if two rows can share an id.
    nominated: HashSet<Vec<u8>>,
    bytes: usize,
    events: usize,
    /// The id of the last row.
    pub(super) id: Vec<u8>,
    pub(super) chunk: Chunk,
}

impl<'a> RowComparer<'a> {
    pub(super) fn new(
        scanner: &'a Scanner,
        application: &'a Connection,
        own: &'a Connection,
        comparison: &Comparison,
        chunk: Chunk,
    ) -> rusqlite::Result<Self> {
        Ok(Self {
            scanner,
            application,
            own,
            hashes: StoredHashes::new(own, chunk.capture)?,
            sends_every_row: comparison.sends_every_row(),
            sends_new_rows: comparison.kind_if_new.is_some(),
            distrusted: HashSet::new(),
            nominated: HashSet::new(),
            bytes: 0,
            events: 0,
            id: Vec::new(),
            chunk,
        })
    }

    /// Nominates these rows even if they match, because logged changes are about to replace their stored hashes.
    pub(super) fn distrust_hashes(&mut self, ids: impl Iterator<Item = &'a [u8]>) {
        self.distrusted.extend(ids);
    }

    pub(super) fn is_full(&self) -> bool {
        self.events >= BATCH_ROWS || self.bytes >= BATCH_BYTES
    }

    /// Compares a row whose first columns are the logged columns.
    pub(super) fn compare(&mut self, found: &rusqlite::Row<'_>) -> rusqlite::Result<Identity> {
        let layout = &self.chunk.layout;
        let values = |count| (0..count).map(|index| found.get_ref_unwrap(index));
        if !row::write_id(values(layout.key_len()), &mut self.id) {
            return Ok(Identity::Missing);
        }
        self.chunk.examined += 1;
        let hash = layout.hash(values(layout.width()).inspect(|value| self.bytes += row::length(*value)));
        let stored = self.hashes.get(&self.id)?;
        let is_always_nominated = self.sends_every_row || self.distrusted.contains(&self.id[..]);
        if stored == Some(hash) && !is_always_nominated {
            return Ok(Identity::Own);
        }
        let can_share_ids = !matches!(&self.scanner.plan.key[..], [only] if only.is_rowid);
        if can_share_ids {
            let differs = stored.is_some_and(|stored| stored != hash);
            let has_other_owner = differs && self.has_other_owner(values(layout.key_len()))?;
            // An earlier row of this chunk may have the same id.
            if has_other_owner || !self.nominated.insert(self.id.clone()) {
                self.chunk.shadowed += 1;
                return Ok(Identity::Shadowed);
            }
        }
        let needs_event = is_always_nominated || stored.is_some() || self.sends_new_rows;
        let kept = if needs_event { layout.width() } else { layout.key_len() };
        self.events += usize::from(needs_event);
        self.chunk.rows.push(Row::with_hash(self.id.clone(), hash, values(kept).map(OwnedValue::from).collect()));
        Ok(Identity::Own)
    }

    /// Returns whether the hash of the last row's id belongs to a row of the table with another key.
    fn has_other_owner<'v>(&self, key: impl Iterator<Item = ValueRef<'v>>) -> rusqlite::Result<bool> {
        const KEY: &str = "SELECT key FROM outboxd_log_rows WHERE capture = ?1 AND id = ?2";
        let key = Vec::from_iter(key.map(OwnedValue::from));
        let stored: Vec<u8> = self.own.fetch_one(KEY, (self.chunk.capture, row::text(&self.id)), |row| row.get(0))?;
        let other = row::decode_key(&self.id, &stored);
        let Some(other) = other.filter(|other| *other != key && other.len() == key.len()) else { return Ok(false) };
        // The column's affinity may convert `other` to `key`, so the lookup must check which of the two rows it has
        // found.
        let is_other = |found: &rusqlite::Row<'_>| {
            Ok(other.iter().enumerate().all(|(index, part)| found.get_ref_unwrap(index) == part.as_value()))
        };
        Ok(self.application.fetch_optional(&self.scanner.find, params_from_iter(&other), is_other)? == Some(true))
    }
}
