//! Lets a restored outbox continue the captures of the database that it replaces.

use rusqlite::{Connection, Transaction};

use super::restored;
use super::returned::tombstone;
use crate::common::exclusion;
use crate::external::store::comparison::{Purpose, Repair};
use crate::external::store::{self, CapturedFile, Cursor, READ, State, read_sets};
use outboxd_event::AggregateKey;
use outboxd_store::outbox::rows;
use outboxd_store::schema::{ddl, meta};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::transfer;

/// How the replaced database relates to the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupRelation {
    /// Both databases are states of the same outbox.
    SameOutbox,
    /// The replaced database was created anew, for the same application.
    SameApplication,
}

impl BackupRelation {
    /// Returns `None` unless both databases capture the same application's file.
    pub fn read(backup: &Connection, replaced: &Connection) -> Result<Option<Self>> {
        let (Some(older), Some(newer)) = (CapturedFile::read(backup)?, CapturedFile::read(replaced)?) else {
            return Ok(None);
        };
        if older.owner == newer.owner {
            return Ok(Some(Self::SameOutbox));
        }
        Ok((older.path == newer.path).then_some(Self::SameApplication))
    }
}

/// Takes the captures of `replaced`, with their row hashes and their position in the log.
///
/// The emit table is read from its start again, which finds any custom event that was not carried over.
pub fn take_state(tx: &Transaction<'_>, replaced: &Connection) -> Result<()> {
    const HAS_ALL_HASHES: &str =
        "SELECT 1 WHERE (SELECT total(known_rows) FROM outboxd_log_captures) = (SELECT count(*) FROM outboxd_log_rows)";
    let incomplete = || {
        StoreError::Refused(
            "the capture state is incomplete: its settings, column lists or row hashes are missing".into(),
        )
    };
    let former = State::read(tx, None)?.ok_or_else(incomplete)?;
    let doubted = doubted_rows(tx)?;
    for table in ddl::LOG_TABLES {
        transfer::replace_table(tx, replaced, table.name)?;
    }
    read_sets::take_state(tx, replaced)?;
    for prefix in [meta::CAPTURE_PREFIX, meta::SURVEY.name(), meta::ERASED_ROW_RETURNED.prefix()] {
        meta::take(tx, replaced, prefix)?;
    }
    let State { mut cursor, records, layouts, .. } = State::read(tx, None)?.ok_or_else(incomplete)?;
    let has_all_layouts = records.values().all(|record| layouts.contains_key(&record.layout));
    if !has_all_layouts || !tx.exists(HAS_ALL_HASHES, []).step(READ)? {
        return Err(incomplete());
    }
    // The events of the backup may have columns that were excluded since.
    for old in former.records.values() {
        if let Some(new) = records.values().find(|new| new.spec.aggregate_type == old.spec.aggregate_type) {
            exclusion::begin(tx, &old.spec, &new.spec)?;
        }
    }
    cursor.emit_mark = former.cursor.emit_mark;
    cursor.rescan_emit_table();
    cursor.write(tx)?;
    for row in doubted {
        if tombstone::stored_hash(tx, &row)?.is_some() {
            restored::doubt_published(tx, &row)?;
        }
    }
    Ok(())
}

/// Returns the rows whose hash is [`DOUBTED`](restored::DOUBTED), such as the erased rows that a restore of both files
/// brings back.
fn doubted_rows(conn: &Connection) -> Result<Vec<AggregateKey>> {
    const SQL: &str =
        "SELECT c.aggregate_type, r.id FROM outboxd_log_rows r JOIN outboxd_log_captures c ON c.id = r.capture
        WHERE r.hash = ?1";
    conn.fetch_all(SQL, [restored::DOUBTED], |row| rows::key(row, 0)).step(READ)
}

/// Takes only the log position of `replaced`, which skips the changes that `replaced` has turned into events. Begins a
/// comparison of all tables with the backup's hashes.
pub fn take_position(tx: &Transaction<'_>, replaced: &Connection) -> Result<()> {
    let Some(State { mut cursor, records, .. }) = State::read(tx, None)? else { return Ok(()) };
    for capture in records.keys() {
        store::begin_comparison(tx, *capture, Purpose::Repair(Repair { has_gap: true, ..Repair::default() }))?;
    }
    cursor.position = Cursor::read(replaced)?.position;
    cursor.require_new_plan();
    cursor.write(tx)
}
