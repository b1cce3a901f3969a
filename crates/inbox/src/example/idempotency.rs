//! Stored responses for requests with an `Idempotency-Key`, so that a repeated request is not executed twice.
//!
//! A response is stored in the same transaction as the change that it reports. The table is created on first use, and
//! each insert deletes a few expired rows.

use rusqlite::{Connection, Transaction};

use outboxd_event::{Millis, limits};
use outboxd_store::schema::{self, ddl};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// The request and the response stored under an idempotency key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredResponse {
    pub request: String,
    pub response: String,
}

/// Expired rows deleted per insert. This is more than one so that the table can shrink.
const PRUNE_BATCH: i64 = 20;

fn expiry_cutoff(now: Millis) -> Millis {
    now - Millis::try_from(limits::IDEMPOTENCY_TTL.as_millis()).unwrap_or(Millis::MAX / 2)
}

fn table_exists(conn: &Connection) -> Result<bool> {
    Ok(!schema::columns(conn, ddl::IDEMPOTENCY.name).step("read the schema")?.is_empty())
}

/// Returns the response stored under `key`, unless it has expired.
pub fn find(conn: &Connection, key: &str, now: Millis) -> Result<Option<StoredResponse>> {
    const SQL: &str = "SELECT request, answer FROM outboxd_idempotency WHERE key = ?1 AND at > ?2";
    if !table_exists(conn)? {
        return Ok(None);
    }
    let read = |r: &rusqlite::Row<'_>| Ok(StoredResponse { request: r.get(0)?, response: r.get(1)? });
    conn.fetch_optional(SQL, (key, expiry_cutoff(now)), read).step("look up a stored response")
}

/// Stores a response under `key`.
pub fn store(tx: &Transaction<'_>, key: &str, stored: &StoredResponse, now: Millis) -> Result<()> {
    const STEP: &str = "store a response";
    const SQL: &str = "INSERT OR REPLACE INTO outboxd_idempotency (key, request, answer, at) VALUES (?1, ?2, ?3, ?4)";
    const DELETE_EXPIRED: &str = "DELETE FROM outboxd_idempotency WHERE at <= ?1
        AND id IN (SELECT id FROM outboxd_idempotency ORDER BY id LIMIT ?2)";
    if !table_exists(tx)? {
        tx.execute_batch(ddl::IDEMPOTENCY.sql).step(STEP)?;
    }
    tx.execute_cached(DELETE_EXPIRED, (expiry_cutoff(now), PRUNE_BATCH)).step(STEP)?;
    tx.execute_cached(SQL, (key, &stored.request, &stored.response, now)).map(drop).step(STEP)
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
    use outboxd_store::test_support::create_outbox;

    #[test]
    fn response_expires_and_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        create_outbox(&path, "test").unwrap();
        let mut conn = connection::open(&path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
        assert_eq!(find(&conn, "k", 0).unwrap(), None, "no table yet");
        let stored = |n: i64| StoredResponse { request: format!("request {n}"), response: format!("answer {n}") };
        let day = Millis::try_from(limits::IDEMPOTENCY_TTL.as_millis()).unwrap();
        let tx = conn.transaction().unwrap();
        for n in 0..100 {
            store(&tx, &format!("k{n}"), &stored(n), n).unwrap();
        }
        assert_eq!(find(&tx, "k7", day + 6).unwrap(), Some(stored(7)));
        assert_eq!(find(&tx, "k7", day + 7).unwrap(), None);
        for n in 0..10 {
            store(&tx, "again", &stored(n), 2 * day + n).unwrap();
        }
        assert_eq!(find(&tx, "again", 2 * day + 10).unwrap(), Some(stored(9)));
        tx.commit().unwrap();
        let rows: i64 = conn.query_row("SELECT count(*) FROM outboxd_idempotency", [], |r| r.get(0)).unwrap();
        assert_eq!(rows, 1, "expired rows are deleted");
    }
}
