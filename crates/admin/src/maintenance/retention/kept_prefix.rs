//! Skips the rows at the beginning of a table that retention does not delete. They can be the history of years.
//!
//! | table | such rows | read again |
//! |---|---|---|
//! | `processed_events` | the application's own | never |
//! | `outbox_events` | those that another relay has published, and failed ones | once a day |
//!
//! An operator can send such an event again, after which it expires like any other. That deletion is late only if
//! `retention.published` is shorter than a day.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rusqlite::Connection;

use super::{RetentionClass, own_records};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "skip the rows that retention keeps";

/// A shorter prefix of the outbox is read in every round.
const MIN_OUTBOX_ROWS: usize = 1_000;
const MAX_OUTBOX_AGE: Duration = Duration::from_secs(24 * 3_600);

/// The known prefixes, by path and table. A tenant's retention worker is too short-lived to hold them.
static PREFIXES: Mutex<BTreeMap<(String, &'static str), KeptPrefix>> = Mutex::new(BTreeMap::new());

/// The rows of a table before the first one that may expire.
#[derive(Clone, Debug)]
pub(super) struct KeptPrefix {
    class: RetentionClass,
    /// The SQL condition for a row that belongs to the prefix.
    is_kept: String,
    /// The rowid of the last row, or 0 if there is none.
    pub(super) end: i64,
    /// The key of the last row, in hexadecimal. A new row can get a lower rowid only if that row is deleted, or moved by a
    /// `VACUUM`.
    last_key: String,
    rows: usize,
    begun_at: Instant,
}

/// Why [`KeptPrefix::extend`] has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extension {
    /// The next row may expire, or there is none.
    Complete,
    LimitReached,
}

impl KeptPrefix {
    /// Returns the prefix that this process has found so far, or an empty one if that is out of date. Returns `None` for a
    /// table that only outboxd writes.
    pub(super) fn known(conn: &Connection, class: RetentionClass, now: Instant) -> Result<Option<Self>> {
        let is_kept = match class {
            RetentionClass::Published => concat!("status = 'failed' OR ", is_foreign!()).to_owned(),
            RetentionClass::Processed => format!("NOT {}", own_records::IS_OWN),
            RetentionClass::Inbox | RetentionClass::Audit => return Ok(None),
        };
        let known = key(conn, class).and_then(|key| PREFIXES.lock().get(&key).cloned());
        if let Some(known) = known.filter(|known| !known.is_expired(now))
            && known.is_in_place(conn)?
        {
            return Ok(Some(known));
        }
        Ok(Some(Self { class, is_kept, end: 0, last_key: String::new(), rows: 0, begun_at: now }))
    }

    fn is_expired(&self, now: Instant) -> bool {
        let age = now.saturating_duration_since(self.begun_at);
        self.class == RetentionClass::Published && (self.rows < MIN_OUTBOX_ROWS || age >= MAX_OUTBOX_AGE)
    }

    fn is_in_place(&self, conn: &Connection) -> Result<bool> {
        let sql = format!("SELECT 1 FROM {} WHERE _rowid_ = ?1 AND hex(event_id) = ?2", self.class.table());
        conn.exists(&sql, (self.end, &self.last_key)).step(STEP)
    }

    /// Adds up to `limit` of the rows that follow, and remembers the result.
    pub(super) fn extend(&mut self, conn: &Connection, limit: usize) -> Result<Extension> {
        let table = self.class.table();
        let is_kept = &self.is_kept;
        let sql = format!("SELECT _rowid_, hex(event_id), {is_kept} FROM {table} WHERE _rowid_ > ?1 ORDER BY _rowid_");
        let mut statement = conn.prepare_cached(&sql).step(STEP)?;
        let mut rows = statement.query([self.end]).step(STEP)?;
        let mut added = 0;
        while added < limit {
            let Some(row) = rows.next().step(STEP)? else { break };
            let is_kept: bool = row.get(2).step(STEP)?;
            if !is_kept {
                break;
            }
            self.end = row.get(0).step(STEP)?;
            self.last_key = row.get(1).step(STEP)?;
            added += 1;
        }
        self.rows += added;
        if let Some(key) = key(conn, self.class).filter(|_| added > 0) {
            PREFIXES.lock().insert(key, self.clone());
        }
        Ok(if added == limit { Extension::LimitReached } else { Extension::Complete })
    }
}

/// Returns the key in [`PREFIXES`], unless the database is in memory.
fn key(conn: &Connection, class: RetentionClass) -> Option<(String, &'static str)> {
    let path = conn.path().filter(|path| !path.is_empty())?;
    Some((path.to_owned(), class.table()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_prefix_of_the_outbox_is_remembered_and_only_for_a_day() {
        let dir = tempfile::tempdir().unwrap();
        let conn = Connection::open(dir.path().join("app.db")).unwrap();
        conn.execute_batch(
            "CREATE TABLE outbox_events (event_id, status, stream, stream_seq);
             WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1200)
             INSERT INTO outbox_events SELECT i, iif(i = 5, 'failed', 'published'), NULL, iif(i = 1100, 1, NULL) FROM n",
        )
        .unwrap();
        let start = Instant::now();
        let known = |age| KeptPrefix::known(&conn, RetentionClass::Published, start + age).unwrap().unwrap();
        assert_eq!(known(Duration::ZERO).extend(&conn, 999).unwrap(), Extension::LimitReached);
        assert_eq!(known(Duration::ZERO).end, 0);
        assert_eq!(known(Duration::ZERO).extend(&conn, usize::MAX).unwrap(), Extension::Complete);
        assert_eq!((known(MAX_OUTBOX_AGE / 2).end, known(MAX_OUTBOX_AGE).end), (1_099, 0));
    }
}
