//! What `outboxd_meta` keeps of an erased row, so that the row is recognized if it comes back.

use std::collections::BTreeSet;

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use super::history::History;
use super::meta_key;
use crate::capture::external::layout::Layout;
use crate::capture::external::restored;
use crate::capture::external::row::Row;
use crate::capture::external::store::{self, READ, Source};
use crate::event::{AggregateKey, Millis};
use crate::schema;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::sql_value::OwnedValue;
use crate::sqlite::statements::CachedStatements;

/// Followed by an aggregate, the key of its tombstone.
const KEY: &str = "tombstone ";

/// Whether a row existed at its erasure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RowStatus {
    #[default]
    Deleted,
    /// The table still had the row, for example with anonymized values.
    Living { hash: i64 },
    /// The row belonged to somebody else by then, and gets a snapshot.
    Reassigned { hash: i64 },
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Tombstone {
    pub(super) status: RowStatus,
    pub(super) erased_at: Millis,
    /// The aggregate's last version at that time.
    version: i64,
    /// The [`checksum`] of each erased state.
    checksums: BTreeSet<u32>,
    /// No state that has had an event is missing from `checksums`.
    pub(super) is_complete: bool,
}

/// Keeps no more of a row's hash than it takes to distinguish the rows that have had one id.
fn checksum(hash: i64) -> u32 {
    hash as u32
}

impl Tombstone {
    pub(super) fn exist(conn: &Connection) -> rusqlite::Result<bool> {
        conn.exists("SELECT 1 FROM outboxd_meta WHERE key >= ?1 AND key < ?1 || x'ff'", [KEY])
    }

    pub(super) fn read(conn: &Connection, aggregate: &AggregateKey) -> Result<Option<Self>> {
        let json = schema::meta_get(conn, &meta_key(KEY, aggregate))?;
        Ok(json.and_then(|json| serde_json::from_str(&json).ok()))
    }

    fn write(&self, tx: &Transaction<'_>, aggregate: &AggregateKey) -> Result<()> {
        schema::meta_set_json(tx, &meta_key(KEY, aggregate), Some(self))
    }

    /// Returns whether the row is in one of the erased states.
    pub(super) fn matches(&self, layout: &Layout, row: &Row) -> bool {
        if matches!(self.status, RowStatus::Living { hash } | RowStatus::Reassigned { hash } if hash == row.hash) {
            return false;
        }
        // An event has the values of virtual columns, which a stored hash omits.
        let as_in_event = layout.hash_of_values(row.values.iter().map(OwnedValue::as_value));
        [row.hash, as_in_event].into_iter().any(|hash| self.checksums.contains(&checksum(hash)))
    }

    /// Returns whether the row was deleted, and no event has given its id to another row since.
    pub(super) fn is_id_unused(&self, conn: &Connection, aggregate: &AggregateKey) -> Result<bool> {
        const LATER: &str =
            "SELECT 1 FROM outboxd_versions WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND version > ?3";
        let has_later_event = conn.exists(LATER, (&*aggregate.kind, &*aggregate.id, self.version)).step(READ)?;
        Ok(self.status == RowStatus::Deleted && !has_later_event)
    }
}

fn is_captured(conn: &Connection, aggregate: &AggregateKey) -> Result<bool> {
    Ok(Source::read(conn)?.is_some() && store::find(conn, &aggregate.kind)?.is_some())
}

/// Returns the hash of a row, if its table had the row when it was last read.
pub(in crate::capture::external) fn stored_hash(conn: &Connection, aggregate: &AggregateKey) -> Result<Option<i64>> {
    const SQL: &str = "SELECT r.hash FROM outboxd_log_captures c CROSS JOIN outboxd_log_rows r
        WHERE c.aggregate_type = ?1 AND r.capture = c.id AND r.id = ?2";
    conn.fetch_optional(SQL, [&*aggregate.kind, &*aggregate.id], |row| row.get(0)).step(READ)
}

/// Records the states of a row whose events are about to be erased. Does nothing for any other kind of aggregate.
pub(crate) fn record_erasure(tx: &Transaction<'_>, aggregate: &AggregateKey, version: i64) -> Result<()> {
    const NOW: &str = "SELECT CAST(unixepoch('subsec') * 1000 AS INTEGER)";
    if !is_captured(tx, aggregate)? {
        return Ok(());
    }
    let history = History::read(tx, aggregate, version)?;
    let mut tombstone = match Tombstone::read(tx, aggregate)? {
        None | Some(Tombstone { status: RowStatus::Reassigned { .. }, .. }) => {
            Tombstone { is_complete: history.is_complete, ..Tombstone::default() }
        }
        Some(earlier) => earlier,
    };
    tombstone.status = stored_hash(tx, aggregate)?.map_or(RowStatus::Deleted, |hash| RowStatus::Living { hash });
    tombstone.erased_at = tx.fetch_one(NOW, [], |row| row.get(0)).step(READ)?;
    tombstone.version = version;
    tombstone.checksums.extend(history.hashes.into_iter().map(checksum));
    tombstone.write(tx, aggregate)
}

/// Records that a row has belonged to somebody else after `version`, and makes the reader send its state.
pub(crate) fn record_reassignment(tx: &Transaction<'_>, aggregate: &AggregateKey, version: i64) -> Result<()> {
    let hash = stored_hash(tx, aggregate)?.unwrap_or(restored::DOUBTED);
    let mut tombstone = Tombstone::read(tx, aggregate)?.unwrap_or_default();
    tombstone.status = RowStatus::Reassigned { hash };
    tombstone.checksums = History::read(tx, aggregate, version)?.hashes.into_iter().map(checksum).collect();
    tombstone.write(tx, aggregate)?;
    restored::doubt_published(tx, aggregate)
}

/// Copies a tombstone to a backup that predates the erasure, and makes the reader check whether the row is back.
pub(crate) fn carry_over(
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
        // An earlier release has erased the row, or the replaced database is damaged.
        (_, Ok(None)) => Tombstone { version, ..Tombstone::default() },
        (_, Ok(Some(_)) | Err(_)) => return Ok(()),
    };
    let backup_hash = stored_hash(backup, aggregate)?;
    if !matches!(tombstone.status, RowStatus::Reassigned { .. }) {
        let hashes = History::read(backup, aggregate, version)?.hashes.into_iter().chain(backup_hash);
        tombstone.checksums.extend(hashes.map(checksum));
    }
    tombstone.write(backup, aggregate)?;
    if backup_hash.is_some_and(|hash| tombstone.status != RowStatus::Living { hash }) {
        restored::doubt_published(backup, aggregate)?;
    }
    Ok(())
}
