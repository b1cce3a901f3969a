//! `outboxd_copy_rows`: the version and the time of each row's last event.
//!
//! An event is stale only if neither its version nor its time is later. Versions start again after some restores, and
//! clocks are set back, but rarely both at once.

use rusqlite::{Connection, Transaction};

use super::affinity::{convert, exact_integer};
use super::change::Row;
use super::plan::WritePlan;
use super::state::{READ, WRITE};
use outboxd_event::Millis;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_value::SqlValue;
use outboxd_store::sqlite::statements::CachedStatements;

/// The key of a row without the source column, encoded so that it is the same in an event and in the table.
#[derive(Debug)]
pub(super) struct RowKey(Vec<u8>);

impl RowKey {
    pub(super) fn new(conn: &Connection, plan: &WritePlan, row: &Row<'_>) -> rusqlite::Result<Self> {
        let mut key = Vec::with_capacity(16);
        for (affinity, value) in plan.own_key(row) {
            let stored = convert(affinity, conn, value)?;
            let mut push = |tag: u8, bytes: &[u8]| {
                key.push(tag);
                if matches!(tag, b't' | b'b') {
                    key.extend((bytes.len() as u32).to_be_bytes());
                }
                key.extend(bytes);
            };
            // Big-endian integers keep rising keys together. SQL takes 1 and 1.0 for the same key.
            match stored.as_ref().unwrap_or(value) {
                SqlValue::Null => push(b'n', &[]),
                SqlValue::Integer(number) => push(b'i', &number.to_be_bytes()),
                SqlValue::Real(number) => match exact_integer(*number) {
                    Some(number) => push(b'i', &number.to_be_bytes()),
                    None => push(b'r', &number.to_be_bytes()),
                },
                SqlValue::Text(text) => push(b't', text.as_bytes()),
                SqlValue::RawText(bytes) => push(b't', bytes),
                SqlValue::Blob(bytes) => push(b'b', bytes),
            }
        }
        Ok(Self(key))
    }

    /// Returns the generation of the row's last event, if it has had one.
    pub(super) fn generation(&self, conn: &Connection, copy: i64) -> Result<Option<i64>> {
        const SQL: &str = "SELECT generation FROM outboxd_copy_rows WHERE copy = ?1 AND key = ?2";
        conn.fetch_optional(SQL, (copy, &self.0), |row| row.get(0)).step(READ)
    }
}

/// Where an event stands among those of its row.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stamp {
    pub(super) version: Option<i64>,
    pub(super) at: Option<Millis>,
    /// The number of resyncs that had started before it.
    pub(super) generation: i64,
}

/// How an event follows the previous one of its row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Succession {
    Next,
    /// Versions are missing in between.
    Gap,
    /// It is later, but its version is not.
    Restart,
    Stale,
}

impl Stamp {
    /// An event that lacks a version or a time cannot be shown to be stale.
    fn after(self, version: i64, at: Millis) -> Succession {
        match self.version {
            None => Succession::Next,
            Some(own) if own - 1 == version || version == 0 => Succession::Next,
            Some(own) if own > version => Succession::Gap,
            Some(_) if self.at.is_none_or(|own| own > at) => Succession::Restart,
            Some(_) => Succession::Stale,
        }
    }

    /// Remembers the event unless it is stale. Also returns the generation of the previous one, or else its own.
    pub(super) fn record(self, tx: &Transaction<'_>, copy: i64, key: &RowKey) -> Result<(Succession, i64)> {
        // Nearly every event is the first or the next, which takes one statement.
        const NEXT: &str =
            "INSERT INTO outboxd_copy_rows (copy, key, version, at, generation) VALUES (?1, ?2, ?3, ?4, ?5)
            ON CONFLICT (copy, key) DO UPDATE SET version = ?3, at = max(at, ?4), generation = max(generation, ?5)
            WHERE version = ?3 - 1";
        const STORED: &str = "SELECT version, at, generation FROM outboxd_copy_rows WHERE copy = ?1 AND key = ?2";
        const OTHER: &str = "UPDATE outboxd_copy_rows
            SET version = iif(?3, ?3, version), at = max(at, ?4), generation = max(generation, ?5) WHERE copy = ?1 AND key = ?2";
        let values = (copy, &key.0, self.version.unwrap_or(0), self.at.unwrap_or(0), self.generation);
        if tx.execute_cached(NEXT, values).step(WRITE)? > 0 {
            return Ok((Succession::Next, self.generation));
        }
        let (version, at, generation) = tx.fetch_one(STORED, (copy, &key.0), |row| row.try_into()).step(READ)?;
        let succession = self.after(version, at);
        if succession != Succession::Stale {
            tx.execute_cached(OTHER, values).step(WRITE)?;
        }
        Ok((succession, generation))
    }
}
