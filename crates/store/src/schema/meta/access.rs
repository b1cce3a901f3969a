//! Reads and writes the rows of `outboxd_meta`.

use std::borrow::Cow;
use std::marker::PhantomData;

use rusqlite::types::FromSql;
use rusqlite::{Connection, ToSql, Transaction};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::sqlite::error::{Result, Step, StoreError, UnreadableRecord};
use crate::sqlite::sql_text::literal;
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::transfer;

const READ: &str = "read outboxd_meta";
const WRITE: &str = "write outboxd_meta";

/// The format of a row whose presence is its value.
pub enum Flag {}
pub enum Integer {}
pub enum Text {}
pub enum Blob {}
/// The format of a JSON record. `T` is `()` until the record's owner binds its type.
pub struct Json<T = ()>(PhantomData<T>);
/// The format of a JSON record that counts as absent if it cannot be decoded.
pub struct Cache<T = ()>(PhantomData<T>);

/// The key of one row, whose value has the format `F`.
pub struct Key<F> {
    name: Cow<'static, str>,
    format: PhantomData<fn() -> F>,
}

/// The keys that start with a prefix, whose values have the format `F`.
pub struct Family<F> {
    prefix: &'static str,
    format: PhantomData<fn() -> F>,
}

impl<F> Key<F> {
    pub const fn new(name: &'static str) -> Self {
        Self { name: Cow::Borrowed(name), format: PhantomData }
    }

    const fn with_format<G>(self) -> Key<G> {
        let Cow::Borrowed(name) = self.name else { panic!("the type of a family's keys is bound to the family") };
        // A constant function cannot drop a `Cow`.
        std::mem::forget(self);
        Key::new(name)
    }

    /// Returns the key, for a statement that joins `outboxd_meta` with another table.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn exists(&self, conn: &Connection) -> Result<bool> {
        conn.exists("SELECT 1 FROM outboxd_meta WHERE key = ?1", [self.name()]).step(READ)
    }

    /// Deletes the row, and returns whether it existed.
    pub fn delete_if_exists(&self, conn: &Connection) -> Result<bool> {
        Ok(conn.execute_cached("DELETE FROM outboxd_meta WHERE key = ?1", [self.name()]).step(WRITE)? > 0)
    }

    pub fn delete(&self, conn: &Connection) -> Result<()> {
        self.delete_if_exists(conn).map(drop)
    }

    /// Replaces the row by that of another database, without decoding it.
    pub fn copy(&self, tx: &Transaction<'_>, from: &Connection) -> Result<()> {
        self.delete(tx)?;
        transfer::copy_rows(tx, from, "outboxd_meta", &format!("key = {}", literal(&self.name)))
    }

    fn select<V: FromSql>(&self, conn: &Connection, sql: &str) -> Result<Option<V>> {
        conn.fetch_optional(sql, [self.name()], |row| row.get(0)).map(Option::flatten).step(READ)
    }

    fn write(&self, conn: &Connection, value: &dyn ToSql) -> Result<()> {
        const SQL: &str = "INSERT INTO outboxd_meta (key, value) VALUES (?1, ?2)
            ON CONFLICT (key) DO UPDATE SET value = excluded.value";
        conn.execute_cached(SQL, (self.name(), value)).map(drop).step(WRITE)
    }

    fn read_json<T: DeserializeOwned>(&self, conn: &Connection) -> rusqlite::Result<Option<serde_json::Result<T>>> {
        const SQL: &str = "SELECT CAST(value AS TEXT) FROM outboxd_meta WHERE key = ?1";
        let decode = |row: &rusqlite::Row<'_>| Ok(serde_json::from_slice(row.get_ref(0)?.as_bytes().unwrap_or(b"")));
        conn.fetch_optional(SQL, [self.name()], decode)
    }

    fn write_json(&self, conn: &Connection, value: &impl Serialize) -> Result<()> {
        let refused = |error| StoreError::Refused(format!("cannot store the {}: {error}", self.name));
        self.write(conn, &serde_json::to_string(value).map_err(refused)?)
    }
}

impl Key<Flag> {
    pub fn set(&self, conn: &Connection) -> Result<()> {
        self.write(conn, &1)
    }
}

impl Key<Integer> {
    pub fn get(&self, conn: &Connection) -> Result<Option<i64>> {
        self.select(conn, "SELECT CAST(value AS INTEGER) FROM outboxd_meta WHERE key = ?1")
    }

    pub fn set(&self, conn: &Connection, value: i64) -> Result<()> {
        self.write(conn, &value)
    }

    /// Adds to a counter that starts at zero, and returns the sum.
    pub fn add(&self, conn: &Connection, amount: i64) -> Result<i64> {
        let sum = self.get(conn)?.unwrap_or(0).saturating_add(amount);
        self.set(conn, sum)?;
        Ok(sum)
    }
}

impl Key<Text> {
    pub fn get(&self, conn: &Connection) -> Result<Option<String>> {
        self.select(conn, "SELECT CAST(value AS TEXT) FROM outboxd_meta WHERE key = ?1")
    }

    pub fn set(&self, conn: &Connection, value: &str) -> Result<()> {
        self.write(conn, &value)
    }
}

impl Key<Blob> {
    pub fn get(&self, conn: &Connection) -> Result<Option<Vec<u8>>> {
        self.select(conn, "SELECT value FROM outboxd_meta WHERE key = ?1 AND typeof(value) = 'blob'")
    }

    pub fn set(&self, conn: &Connection, value: &[u8]) -> Result<()> {
        self.write(conn, &value)
    }
}

impl<T: Serialize + DeserializeOwned> Key<Json<T>> {
    pub const fn typed<U>(self) -> Key<Json<U>> {
        self.with_format()
    }

    /// # Errors
    /// Returns [`StoreError::Unreadable`] if the record cannot be decoded.
    pub fn get(&self, conn: &Connection) -> Result<Option<T>> {
        self.read_json(conn).step(READ)?.transpose().map_err(|error| Box::new(self.unreadable(&error)).into())
    }

    pub fn set(&self, conn: &Connection, record: &T) -> Result<()> {
        self.write_json(conn, record)
    }

    fn unreadable(&self, error: &serde_json::Error) -> UnreadableRecord {
        let mut remedy =
            "install the version of outboxd that wrote it, or restore a backup of outboxd's file".to_owned();
        let give_up =
            format!("to give the record up, run: DELETE FROM outboxd_meta WHERE key = {}", literal(&self.name));
        if let Some(row) = self.name.strip_prefix(super::TOMBSTONE.prefix()) {
            // The report of the withheld row would otherwise outlast the tombstone.
            let report = literal(super::ERASED_ROW_RETURNED.of(row).name());
            remedy += &format!(
                " from after the erasure. If the row's id has been reused, backfill its table afterwards, which sends \
                 the changes that were held back; {give_up} OR key = {report}"
            );
        } else if !self.name.starts_with(super::CAPTURE_PREFIX) {
            // The row hashes of an external capture are useless without the records of that prefix.
            remedy += &format!("; {give_up}");
        }
        UnreadableRecord {
            record: format!("the record {:?} of outboxd_meta", self.name),
            why: error.to_string(),
            remedy,
        }
    }
}

impl<T: Serialize + DeserializeOwned> Key<Cache<T>> {
    pub const fn typed<U>(self) -> Key<Cache<U>> {
        self.with_format()
    }

    pub fn get(&self, conn: &Connection) -> Result<Option<T>> {
        self.fetch(conn).step(READ)
    }

    /// Like [`Self::get`], for a function that maps the rows of a query.
    pub(crate) fn fetch(&self, conn: &Connection) -> rusqlite::Result<Option<T>> {
        Ok(self.read_json(conn)?.and_then(std::result::Result::ok))
    }

    pub fn set(&self, conn: &Connection, record: &T) -> Result<()> {
        self.write_json(conn, record)
    }
}

impl<F> Family<F> {
    pub(super) const fn new(prefix: &'static str) -> Self {
        Self { prefix, format: PhantomData }
    }

    pub fn of(&self, suffix: impl std::fmt::Display) -> Key<F> {
        Key { name: format!("{}{suffix}", self.prefix).into(), format: PhantomData }
    }

    /// Returns the prefix, for a statement that joins `outboxd_meta` with another table.
    pub const fn prefix(&self) -> &'static str {
        self.prefix
    }

    pub fn is_empty(&self, conn: &Connection) -> Result<bool> {
        const SQL: &str = "SELECT 1 FROM outboxd_meta WHERE key >= ?1 AND key < ?1 || x'ff'";
        Ok(!conn.exists(SQL, [self.prefix]).step(READ)?)
    }

    /// Returns what follows the prefix in each key, in order.
    pub fn list(&self, conn: &Connection) -> Result<Vec<String>> {
        self.list_first(conn, i64::MAX)
    }

    pub fn list_first(&self, conn: &Connection, limit: i64) -> Result<Vec<String>> {
        const SQL: &str = "SELECT substr(key, length(?1) + 1) FROM outboxd_meta
            WHERE key >= ?1 AND key < ?1 || x'ff' ORDER BY key LIMIT ?2";
        conn.fetch_all(SQL, (self.prefix, limit), |row| row.get(0)).step(READ)
    }
}

impl Family<Json> {
    pub const fn typed<T>(&self) -> Family<Json<T>> {
        Family::new(self.prefix)
    }
}

impl Family<Cache> {
    pub const fn typed<T>(&self) -> Family<Cache<T>> {
        Family::new(self.prefix)
    }
}

/// Deletes the rows whose keys start with `prefix`.
pub fn delete_prefix(conn: &Connection, prefix: &str) -> Result<()> {
    conn.execute_cached("DELETE FROM outboxd_meta WHERE key >= ?1 AND key < ?1 || x'ff'", [prefix])
        .map(drop)
        .step(WRITE)
}

/// Replaces the rows whose keys start with `prefix` by those of another database.
pub fn take(tx: &Transaction<'_>, from: &Connection, prefix: &str) -> Result<()> {
    delete_prefix(tx, prefix)?;
    transfer::copy_rows(tx, from, "outboxd_meta", &format!("key GLOB {} || '*'", literal(prefix)))
}
