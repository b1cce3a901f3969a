//! `outboxd_versions`, which has the last version of each aggregate and survives the pruning of its events.
//!
//! The `outboxd_emit` view and the triggers of inline captures also count versions here, in SQL of their own. An id need
//! not be valid UTF-8, so most functions take it as any SQL value.

use rusqlite::types::ToSql;
use rusqlite::{CachedStatement, Connection, Transaction};

use crate::outbox::version_base;
use crate::schema::{self, meta};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::sql_value::OwnedValue;
use crate::sqlite::statements::CachedStatements;
use outboxd_event::{AggregateKey, limits};

const STEP: &str = "update a version counter";
const READ: &str = "read the version counters";

const SET: &str = "INSERT INTO outboxd_versions (aggregate_type, aggregate_id, version) VALUES (?1, ?2, ?3)
    ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE SET version = excluded.version";

/// Allocates the next version of an aggregate from the counter that `outboxd_emit` uses, which survives the pruning of
/// old events.
///
/// # Errors
/// Returns a database error.
pub fn next(tx: &Connection, aggregate_type: &str, aggregate_id: &str) -> Result<i64> {
    // This must be one statement. After a separate read, an application's deferred transaction cannot wait for the lock.
    const SQL: &str = "INSERT INTO outboxd_versions (aggregate_type, aggregate_id, version)
        SELECT ?1, ?2, 1 + max(
            coalesce((SELECT CAST(value AS INTEGER) FROM outboxd_meta WHERE key = ?5), 0),
            coalesce((SELECT max(aggregate_version) FROM outbox_events
                WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version < ?3), 0))
        WHERE TRUE
        ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE
            SET version = 1 + max(excluded.version - 1, CASE WHEN version < ?4 THEN version ELSE 0 END)
        RETURNING version";
    let base = meta::VERSION_BASE;
    let bound = (aggregate_type, aggregate_id, limits::MAX_FOLLOWED_VERSION, limits::MAX_VERSION, base.name());
    tx.fetch_one(SQL, bound, |r| r.get(0)).step("allocate an aggregate version")
}

/// Like [`next`], with statements that stay prepared for the many events of one transaction.
pub struct Allocator<'a> {
    last: CachedStatement<'a>,
    set: CachedStatement<'a>,
    /// See [`version_base`].
    base: i64,
}

impl<'a> Allocator<'a> {
    pub fn new(tx: &'a Transaction<'_>) -> rusqlite::Result<Self> {
        const LAST: &str = "SELECT max(
            coalesce((SELECT version FROM outboxd_versions WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND version < ?3), 0),
            coalesce((SELECT max(aggregate_version) FROM outbox_events
                WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version < ?4), 0))";
        const BASE: &str = "SELECT coalesce((SELECT CAST(value AS INTEGER) FROM outboxd_meta WHERE key = ?1), 0)";
        let base = tx.fetch_one(BASE, [meta::VERSION_BASE.name()], |row| row.get(0))?;
        Ok(Self { last: tx.prepare_cached(LAST)?, set: tx.prepare_cached(SET)?, base })
    }

    pub fn next(&mut self, aggregate_type: &str, id: &impl ToSql) -> rusqlite::Result<i64> {
        let version = self.peek(aggregate_type, id)?;
        self.set(aggregate_type, id, version)?;
        Ok(version)
    }

    /// Returns the next version without allocating it.
    pub fn peek(&mut self, aggregate_type: &str, id: &impl ToSql) -> rusqlite::Result<i64> {
        let aggregate = (aggregate_type, id, limits::MAX_VERSION, limits::MAX_FOLLOWED_VERSION);
        let last: i64 = self.last.query_row(aggregate, |row| row.get(0))?;
        Ok(last.max(self.base) + 1)
    }

    pub fn set(&mut self, aggregate_type: &str, id: &impl ToSql, version: i64) -> rusqlite::Result<()> {
        self.set.execute((aggregate_type, id, version)).map(drop)
    }
}

/// Allocates a version above the counter, however high that is. The aggregate must have a counter.
pub(super) fn next_after_counter(tx: &Transaction<'_>, aggregate: &AggregateKey) -> Result<i64> {
    const SQL: &str =
        "UPDATE outboxd_versions SET version = 1 + max(version, ?4, coalesce((SELECT max(aggregate_version)
            FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version < ?3), 0))
        WHERE aggregate_type = ?1 AND aggregate_id = ?2 RETURNING version";
    let bound = (&*aggregate.kind, &*aggregate.id, limits::MAX_FOLLOWED_VERSION, version_base::read(tx)?);
    tx.fetch_one(SQL, bound, |row| row.get(0)).step(STEP)
}

/// Returns whether outboxd has assigned the aggregate's latest version, so that the next one follows the counter. A
/// counter that a restore has `raised_to` that version proves nothing.
pub(super) fn is_counted(conn: &Connection, aggregate: &AggregateKey, raised_to: Option<i64>) -> Result<bool> {
    const FOLLOWS_COUNTER: &str = "SELECT 1 FROM outboxd_versions
        WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND version IS NOT ?3 AND version =
            (SELECT max(aggregate_version) FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2)";
    const IS_ASSET: &str = "SELECT 1 FROM assets WHERE asset_id = ?1";
    if conn.exists(FOLLOWS_COUNTER, (&*aggregate.kind, &*aggregate.id, raised_to)).step(READ)? {
        return Ok(true);
    }
    // A restore advances the versions in the example's table.
    let may_be_asset = &*aggregate.kind == "asset" && schema::has_assets(conn).unwrap_or(false);
    Ok(may_be_asset && conn.exists(IS_ASSET, [&*aggregate.id]).step(READ)?)
}

/// Raises a counter to `version`. Returns whether it was lower, or did not exist.
pub fn raise(tx: &Transaction<'_>, aggregate_type: impl ToSql, id: impl ToSql, version: impl ToSql) -> Result<bool> {
    const SQL: &str = "INSERT INTO outboxd_versions (aggregate_type, aggregate_id, version) VALUES (?1, ?2, ?3)
        ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE SET version = excluded.version
        WHERE version < excluded.version";
    Ok(tx.execute_cached(SQL, (aggregate_type, id, version)).step(STEP)? > 0)
}

/// Raises an aggregate's version counter to the versions of its events and to `at_least`, and returns it.
pub fn secure(tx: &Transaction<'_>, aggregate: &AggregateKey, at_least: i64) -> Result<i64> {
    const HIGHEST: &str = "SELECT max(?3,
        coalesce((SELECT version FROM outboxd_versions WHERE aggregate_type = ?1 AND aggregate_id = ?2), 0),
        coalesce((SELECT max(aggregate_version) FROM outbox_events
            WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version < ?4), 0))";
    let kind = &*aggregate.kind;
    let id = &*aggregate.id;
    let values = (kind, id, at_least, limits::MAX_FOLLOWED_VERSION);
    let version = tx.fetch_one(HIGHEST, values, |row| row.get(0)).step(STEP)?;
    if version > 0 {
        tx.execute_cached(SET, (kind, id, version)).step(STEP)?;
    }
    Ok(version)
}

/// Returns the number of aggregates of a type that have had an event.
pub fn count(conn: &Connection, aggregate_type: &str) -> Result<i64> {
    const SQL: &str = "SELECT count(*) FROM outboxd_versions WHERE aggregate_type = ?1";
    conn.fetch_one(SQL, [aggregate_type], |row| row.get(0)).step(READ)
}

/// Returns whether any aggregate of a type has had an event.
pub fn exist(conn: &Connection, aggregate_type: &str) -> Result<bool> {
    conn.exists("SELECT 1 FROM outboxd_versions WHERE aggregate_type = ?1", [aggregate_type]).step(READ)
}

/// Returns whether an aggregate has had an event.
pub fn has_counter(conn: &Connection, aggregate_type: &str, id: &OwnedValue) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outboxd_versions WHERE aggregate_type = ?1 AND aggregate_id = ?2";
    conn.exists(SQL, (aggregate_type, id)).step(READ)
}

/// Deletes the counters of a type, whose versions then begin at 1 again.
pub fn forget(tx: &Transaction<'_>, aggregate_type: &str) -> Result<()> {
    tx.execute("DELETE FROM outboxd_versions WHERE aggregate_type = ?1", [aggregate_type]).step(STEP).map(drop)
}

/// Some counters of one aggregate type, each an id with its version.
#[derive(Debug)]
pub struct VersionCounters(Vec<(OwnedValue, i64)>);

impl VersionCounters {
    /// Reads the next page of the counters of a type.
    pub fn read(conn: &Connection, aggregate_type: &str, after: Option<&OwnedValue>) -> Result<Self> {
        const SQL: &str = "SELECT aggregate_id, version FROM outboxd_versions
            WHERE aggregate_type = ?1 AND aggregate_id > coalesce(?2, '') ORDER BY aggregate_id LIMIT 5000";
        let counter = |row: &rusqlite::Row<'_>| Ok((OwnedValue::from(row.get_ref(0)?), row.get(1)?));
        conn.fetch_all(SQL, (aggregate_type, after), counter).map(Self).step(READ)
    }

    pub fn last_id(&self) -> Option<&OwnedValue> {
        self.0.last().map(|(id, _)| id)
    }

    pub fn total(&self) -> i64 {
        self.0.iter().fold(0, |total: i64, (_, version)| total.saturating_add(*version))
    }

    /// Raises the counters of another database to these.
    pub fn write(&self, tx: &Transaction<'_>, aggregate_type: &str) -> Result<()> {
        for (id, version) in &self.0 {
            raise(tx, aggregate_type, id, version)?;
        }
        Ok(())
    }
}
