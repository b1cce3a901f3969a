//! Shorthands for running statements through a connection's prepared statement cache.

use rusqlite::{Connection, OptionalExtension, Params, Result, Row};

/// Prepares, caches and runs a statement in one call. Pass `|r| r.try_into()` as `read` to get each row as a tuple.
///
/// Each call pays for a cache lookup, so a loop over many rows should prepare its statement once instead.
pub trait CachedStatements {
    /// Executes a statement and returns the number of changed rows.
    fn execute_cached(&self, sql: &str, values: impl Params) -> Result<usize>;

    /// Returns whether the query yields a row.
    fn exists(&self, sql: &str, values: impl Params) -> Result<bool>;

    /// Returns the first row of a query that always yields one.
    fn fetch_one<T>(&self, sql: &str, values: impl Params, read: impl FnOnce(&Row<'_>) -> Result<T>) -> Result<T>;

    /// Returns the first row, if any.
    fn fetch_optional<T>(
        &self,
        sql: &str,
        values: impl Params,
        read: impl FnOnce(&Row<'_>) -> Result<T>,
    ) -> Result<Option<T>>;

    /// Returns all rows.
    fn fetch_all<T>(&self, sql: &str, values: impl Params, read: impl FnMut(&Row<'_>) -> Result<T>) -> Result<Vec<T>>;
}

impl CachedStatements for Connection {
    fn execute_cached(&self, sql: &str, values: impl Params) -> Result<usize> {
        self.prepare_cached(sql)?.execute(values)
    }

    fn exists(&self, sql: &str, values: impl Params) -> Result<bool> {
        self.prepare_cached(sql)?.exists(values)
    }

    fn fetch_one<T>(&self, sql: &str, values: impl Params, read: impl FnOnce(&Row<'_>) -> Result<T>) -> Result<T> {
        self.prepare_cached(sql)?.query_row(values, read)
    }

    fn fetch_optional<T>(
        &self,
        sql: &str,
        values: impl Params,
        read: impl FnOnce(&Row<'_>) -> Result<T>,
    ) -> Result<Option<T>> {
        self.fetch_one(sql, values, read).optional()
    }

    fn fetch_all<T>(&self, sql: &str, values: impl Params, read: impl FnMut(&Row<'_>) -> Result<T>) -> Result<Vec<T>> {
        self.prepare_cached(sql)?.query_map(values, read)?.collect()
    }
}

/// Returns SQLite's message without the statement, which rusqlite appends.
pub fn message_of(error: &rusqlite::Error) -> String {
    match error {
        rusqlite::Error::SqlInputError { msg, .. } => msg.clone(),
        other => other.to_string(),
    }
}
