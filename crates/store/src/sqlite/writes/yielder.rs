//! Runs write transactions in the gaps between the transactions of other processes, as [`YieldPolicy`] decides.

use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rusqlite::{Connection, Transaction, TransactionBehavior};

use crate::sqlite::connection::sidecar;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::locks::LockInspector;
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::writes::policy::{MAX_DELAY, YieldDecision, YieldPolicy};

/// Pause between two checks of the locks.
const POLL: Duration = Duration::from_micros(200);

/// Differs from every schema version, which has 32 bits.
const UNKNOWN_SCHEMA: i64 = i64::MIN;

/// Serves one writing connection. Call [`Yielder::begin`], optionally [`Yielder::may_commit`], and [`Yielder::finish`]
/// after the commit.
#[derive(Debug)]
pub struct Yielder {
    holders: LockInspector,
    policy: Mutex<YieldPolicy>,
    /// The schema version that the connection has parsed.
    parsed_schema: AtomicI64,
}

impl Yielder {
    /// A connection to `database`, which must be a canonical path, has to stay open for as long as the result is used.
    pub fn new(database: &Path) -> Self {
        Self::with_index(LockInspector::new(&sidecar(database, "-shm")))
    }

    /// `holders` inspects the -shm file of the database.
    pub fn with_index(holders: LockInspector) -> Self {
        Self {
            holders,
            policy: Mutex::new(YieldPolicy::new(Instant::now())),
            parsed_schema: AtomicI64::new(UNKNOWN_SCHEMA),
        }
    }

    /// Starts an IMMEDIATE transaction once no other process is reading the latest snapshot, or when the policy gives
    /// up.
    ///
    /// A changed schema is parsed without the write lock. With many captures that takes a tenth of a second, during
    /// which the next step of a migration would fail.
    ///
    /// # Errors
    /// Fails if `BEGIN IMMEDIATE` fails.
    pub fn begin<'a>(&self, conn: &'a Connection) -> Result<Transaction<'a>> {
        self.begin_reporting(conn, || ())
    }

    /// Like [`Yielder::begin`], and calls `on_yield` before each pause.
    ///
    /// # Errors
    /// Fails if `BEGIN IMMEDIATE` fails.
    pub fn begin_reporting<'a>(&self, conn: &'a Connection, on_yield: impl Fn()) -> Result<Transaction<'a>> {
        let started = Instant::now();
        loop {
            if self.may_write() {
                let tx =
                    Transaction::new_unchecked(conn, TransactionBehavior::Immediate).step("begin a transaction")?;
                // Unlike a query, this pragma does not load the schema.
                let version = tx.fetch_one("PRAGMA schema_version", [], |r| r.get(0)).step("begin a transaction")?;
                if self.parsed_schema.swap(version, Ordering::Relaxed) != version && started.elapsed() < MAX_DELAY {
                    drop(tx);
                    // If the schema cannot be loaded, the caller's own statements report the error.
                    let _ = conn.exists("SELECT 1 FROM sqlite_master", []);
                    on_yield();
                    continue;
                }
                // The busy handler may have waited, and the last writer may be reading again.
                if self.may_write() {
                    return Ok(tx);
                }
            }
            on_yield();
            std::thread::sleep(POLL);
        }
    }

    /// Returns false if another process has begun to read meanwhile. The caller then rolls back and calls
    /// [`Yielder::begin`] again.
    ///
    /// # Errors
    /// Fails if the WAL cannot be written.
    pub fn may_commit(&self, tx: &Transaction<'_>) -> Result<bool> {
        if self.has_deferred_writer() && self.holders.locks().current == 0 {
            // A transaction that starts reading between the check and the end of the commit fails at its first write.
            // Flushing first shortens that window, because the commit then writes only one frame.
            tx.cache_flush().step("write to the WAL")?;
        }
        let may_commit =
            self.policy.lock().before_commit(self.holders.locks(), Instant::now()) == YieldDecision::Proceed;
        if !may_commit {
            // Rolling back a schema change discards the parsed schema.
            self.parsed_schema.store(UNKNOWN_SCHEMA, Ordering::Relaxed);
        }
        Ok(may_commit)
    }

    /// Records that the transaction has committed or failed.
    pub fn finish(&self) {
        self.policy.lock().finish(self.holders.header().commits);
    }

    /// See [`YieldPolicy::schema_changed`].
    pub fn schema_changed(&self) {
        self.policy.lock().schema_changed(Instant::now());
    }

    /// See [`YieldPolicy::has_deferred_writer`].
    pub fn has_deferred_writer(&self) -> bool {
        self.policy.lock().has_deferred_writer()
    }

    fn may_write(&self) -> bool {
        self.policy.lock().before_write(self.holders.locks(), Instant::now()) == YieldDecision::Proceed
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn changed_schema_is_parsed_without_the_write_lock() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().canonicalize().unwrap().join("app.db");
        let [ours, theirs] = [(); 2].map(|()| Connection::open(&path).unwrap());
        ours.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE old (a)").unwrap();
        let yielder = Yielder::new(&path);
        // Preparing a statement consults only the cached schema.
        let is_parsed = || ours.prepare("SELECT a FROM old").is_err();
        let parsed_without_lock = Cell::new(0);
        let write = || {
            let count =
                || parsed_without_lock.set(parsed_without_lock.get() + i32::from(ours.is_autocommit() && is_parsed()));
            yielder.begin_reporting(&ours, count).unwrap().commit().unwrap();
            yielder.finish();
        };
        write();
        theirs.execute_batch("DROP TABLE old").unwrap();
        assert!(!is_parsed());
        write();
        assert_eq!(parsed_without_lock.get(), 1);
        write();
        assert_eq!(parsed_without_lock.get(), 1, "an unchanged schema is not loaded again");
    }
}
