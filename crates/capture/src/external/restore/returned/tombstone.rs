//! What `outboxd_meta` keeps of an erased row, so that the row is recognized if it comes back.

use std::collections::BTreeSet;

use rusqlite::types::ValueRef;
use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use super::history::History;
use crate::external::log::layout::Layout;
use crate::external::log::row::{ABSENT, Row};
use crate::external::restore::restored;
use crate::external::store::{self, CapturedFile, READ};
use outboxd_event::{AggregateKey, AggregateName, Millis};
use outboxd_store::schema::meta::{self, Family, Json};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::statements::CachedStatements;

pub const TOMBSTONES: Family<Json<Tombstone>> = meta::TOMBSTONE.typed();

/// Whether a row existed at its erasure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RowStatus {
    #[default]
    Deleted,
    /// The table still had the row, for example with anonymized values.
    Living { hash: i64 },
    /// The row belonged to somebody else at the time of the erasure, and gets a `snapshot` event.
    Reassigned { hash: i64 },
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Tombstone {
    pub(crate) status: RowStatus,
    pub(crate) erased_at: Millis,
    /// The aggregate's last version at the time of the erasure.
    version: i64,
    /// The [`checksum`] of each erased state.
    checksums: BTreeSet<u32>,
    /// `checksums` covers every state of the row that has had an event.
    pub(crate) is_complete: bool,
    /// The published columns at the time of the erasure. A migration may add further columns to a restored row.
    columns: Vec<String>,
    /// The sets of columns that some of the `checksums` lack, because events have omitted their values.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    omissions: BTreeSet<Vec<String>>,
}

/// Truncates a row's hash. A tombstone keeps only enough bits to distinguish the rows that have had the same id.
fn checksum(hash: i64) -> u32 {
    hash as u32
}

impl Tombstone {
    pub(crate) fn read(conn: &Connection, aggregate: &AggregateKey) -> Result<Option<Self>> {
        TOMBSTONES.of(AggregateName(aggregate.clone())).get(conn)
    }

    fn write(&self, tx: &Transaction<'_>, aggregate: &AggregateKey) -> Result<()> {
        TOMBSTONES.of(AggregateName(aggregate.clone())).set(tx, self)
    }

    /// Adds the row's current state to the erased states, so that no later event carries this state.
    pub(crate) fn add_state(
        &mut self,
        tx: &Transaction<'_>,
        aggregate: &AggregateKey,
        layout: &Layout,
        row: &Row,
    ) -> Result<()> {
        let without_later_columns = layout.hash(self.earlier_values(layout, row));
        self.checksums.extend([row.hash, without_later_columns].map(checksum));
        self.write(tx, aggregate)
    }

    /// Returns whether `hash` is the hash of an erased state.
    pub(crate) fn has_state(&self, hash: i64) -> bool {
        self.kept_hash() != Some(hash) && self.checksums.contains(&checksum(hash))
    }

    /// Returns whether the row is in one of the erased states.
    pub(crate) fn matches(&self, layout: &Layout, row: &Row) -> bool {
        let without_later_columns = layout.hash(self.earlier_values(layout, row));
        if self.kept_hash().is_some_and(|kept| kept == row.hash || kept == without_later_columns) {
            return false;
        }
        // An event has the values of virtual columns, which a stored hash omits.
        let as_in_event = layout.hash_of_values(self.earlier_values(layout, row));
        let mut hashes = vec![row.hash, without_later_columns, as_in_event];
        // In a row that still exists, a new secret would look like an erased state.
        if self.status == RowStatus::Deleted {
            hashes.extend(self.omissions.iter().map(|omitted| self.hash_without(omitted, layout, row)));
        }
        hashes.into_iter().any(|hash| self.checksums.contains(&checksum(hash)))
    }

    fn hash_without(&self, omitted: &[String], layout: &Layout, row: &Row) -> i64 {
        let columns = layout.labels().iter().zip(self.earlier_values(layout, row));
        layout.hash_of_values(columns.map(|(label, value)| if omitted.contains(label) { ABSENT } else { value }))
    }

    fn add_history(&mut self, history: History) {
        self.checksums.extend(history.hashes.into_iter().map(checksum));
        self.omissions.extend(history.omissions);
    }

    /// Returns the hash that the row had at its erasure, if the row stayed in its table.
    pub(crate) fn kept_hash(&self) -> Option<i64> {
        match self.status {
            RowStatus::Living { hash } | RowStatus::Reassigned { hash } => Some(hash),
            RowStatus::Deleted => None,
        }
    }

    /// Returns whether the row is known to differ from the state in which it stayed in its table after the erasure.
    pub(crate) fn differs_from_kept_state(&self, layout: &Layout, row: &Row) -> bool {
        let has_column = |column: &String| layout.labels().contains(column);
        let hash = layout.hash(self.earlier_values(layout, row));
        self.columns.iter().all(has_column) && self.kept_hash().is_some_and(|kept| kept != hash)
    }

    /// Returns the row's values with [`ABSENT`] for the columns that were added after the erasure.
    fn earlier_values<'a>(&'a self, layout: &'a Layout, row: &'a Row) -> impl Iterator<Item = ValueRef<'a>> {
        row.values
            .iter()
            .enumerate()
            .map(|(index, value)| if self.columns.contains(layout.label(index)) { value.as_value() } else { ABSENT })
    }

    /// Returns whether the row was deleted, and no event has given its id to another row since.
    pub(crate) fn is_id_unused(&self, conn: &Connection, aggregate: &AggregateKey) -> Result<bool> {
        const LATER: &str =
            "SELECT 1 FROM outboxd_versions WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND version > ?3";
        let has_later_event = conn.exists(LATER, (&*aggregate.kind, &*aggregate.id, self.version)).step(READ)?;
        Ok(self.status == RowStatus::Deleted && !has_later_event)
    }
}

fn is_captured(conn: &Connection, aggregate: &AggregateKey) -> Result<bool> {
    Ok(CapturedFile::read(conn)?.is_some() && store::find(conn, &aggregate.kind)?.is_some())
}

fn published_columns(conn: &Connection, aggregate: &AggregateKey) -> Result<Vec<String>> {
    let Some((capture, _)) = store::find(conn, &aggregate.kind)? else { return Ok(Vec::new()) };
    let layout = store::layout(conn, store::record(conn, capture)?.layout)?;
    Ok(layout.labels().to_vec())
}

/// Returns the stored hash of a row. A row has a stored hash if it existed when its table was last read.
pub(crate) fn stored_hash(conn: &Connection, aggregate: &AggregateKey) -> Result<Option<i64>> {
    const SQL: &str = "SELECT r.hash FROM outboxd_log_captures c CROSS JOIN outboxd_log_rows r
        WHERE c.aggregate_type = ?1 AND r.capture = c.id AND r.id = ?2";
    conn.fetch_optional(SQL, [&*aggregate.kind, &*aggregate.id], |row| row.get(0)).step(READ)
}

/// Records the states of a row whose events are about to be erased. Does nothing unless the aggregate belongs to an
/// external capture.
pub fn record_erasure(tx: &Transaction<'_>, aggregate: &AggregateKey, version: i64) -> Result<()> {
    const NOW: &str = "SELECT CAST(unixepoch('subsec') * 1000 AS INTEGER)";
    if !is_captured(tx, aggregate)? {
        return Ok(());
    }
    let history = History::read(tx, aggregate, version)?;
    let mut tombstone = match Tombstone::read(tx, aggregate) {
        Ok(None | Some(Tombstone { status: RowStatus::Reassigned { .. }, .. })) => {
            Tombstone { is_complete: history.is_complete, ..Tombstone::default() }
        }
        Ok(Some(earlier)) => earlier,
        // It already withholds every state of the row, and a new one would lack the states of earlier erasures.
        Err(StoreError::Unreadable(_)) => return Ok(()),
        Err(error) => return Err(error),
    };
    tombstone.status = stored_hash(tx, aggregate)?.map_or(RowStatus::Deleted, |hash| RowStatus::Living { hash });
    tombstone.erased_at = tx.fetch_one(NOW, [], |row| row.get(0)).step(READ)?;
    tombstone.version = version;
    tombstone.columns = published_columns(tx, aggregate)?;
    tombstone.add_history(history);
    tombstone.write(tx, aggregate)
}

/// Records that a row has belonged to somebody else after `version`, and makes the reader send its state.
pub fn record_reassignment(tx: &Transaction<'_>, aggregate: &AggregateKey, version: i64) -> Result<()> {
    let hash = stored_hash(tx, aggregate)?.unwrap_or(restored::DOUBTED);
    let mut tombstone = Tombstone::read(tx, aggregate)?.unwrap_or_default();
    tombstone.status = RowStatus::Reassigned { hash };
    tombstone.columns = published_columns(tx, aggregate)?;
    tombstone.checksums = History::read(tx, aggregate, version)?.hashes.into_iter().map(checksum).collect();
    tombstone.write(tx, aggregate)?;
    restored::doubt_published(tx, aggregate)
}

/// Copies a tombstone to a backup that predates the erasure, and makes the reader check whether the row is back.
pub fn carry_over(
    backup: &Transaction<'_>,
    replaced: &Connection,
    aggregate: &AggregateKey,
    version: i64,
) -> Result<()> {
    if !is_captured(backup, aggregate)? {
        return Ok(());
    }
    let mut tombstone = match (Tombstone::read(replaced, aggregate), stored_hash(replaced, aggregate)) {
        (Ok(Some(tombstone)), _) => tombstone,
        (Err(StoreError::Unreadable(_)), _) => {
            return TOMBSTONES.of(AggregateName(aggregate.clone())).copy(backup, replaced);
        }
        // An earlier release has erased the row, or the replaced database is damaged.
        (_, Ok(None)) => Tombstone { version, columns: published_columns(backup, aggregate)?, ..Tombstone::default() },
        (_, Ok(Some(_)) | Err(_)) => return Ok(()),
    };
    let backup_hash = stored_hash(backup, aggregate)?;
    if !matches!(tombstone.status, RowStatus::Reassigned { .. }) {
        tombstone.add_history(History::read(backup, aggregate, version)?);
        tombstone.checksums.extend(backup_hash.map(checksum));
    }
    tombstone.write(backup, aggregate)?;
    if backup_hash.is_some_and(|hash| tombstone.status != RowStatus::Living { hash }) {
        restored::doubt_published(backup, aggregate)?;
    }
    Ok(())
}
