//! Runs write transactions in the gaps between the transactions of other processes, as [`Policy`] decides.

use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rusqlite::{Connection, Transaction, TransactionBehavior};

use crate::sqlite::connection::sidecar;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::holders::Holders;
use crate::sqlite::writes::yielding::{Decision, Policy};

/// Pause between two checks of the locks.
const POLL: Duration = Duration::from_micros(200);

/// Serves one writing connection. Call [`Yielder::begin`], optionally [`Yielder::may_commit`], and [`Yielder::finish`] after
/// the commit.
#[derive(Debug)]
pub struct Yielder {
    holders: Holders,
    policy: Mutex<Policy>,
}

impl Yielder {
    /// A connection to `database`, which must be a canonical path, has to stay open for as long as the result is used.
    pub fn new(database: &Path) -> Self {
        Self { holders: Holders::of(&sidecar(database, "-shm")), policy: Mutex::new(Policy::new(Instant::now())) }
    }

    /// Starts an IMMEDIATE transaction once no other process is reading the latest snapshot, or when the policy gives up.
    ///
    /// # Errors
    /// Those of `BEGIN IMMEDIATE`.
    pub fn begin<'a>(&self, conn: &'a Connection) -> Result<Transaction<'a>> {
        self.begin_reporting(conn, || ())
    }

    /// Like [`Yielder::begin`], and calls `on_yield` before each pause.
    ///
    /// # Errors
    /// Those of `BEGIN IMMEDIATE`.
    pub fn begin_reporting<'a>(&self, conn: &'a Connection, on_yield: impl Fn()) -> Result<Transaction<'a>> {
        loop {
            if self.may_write() {
                let tx =
                    Transaction::new_unchecked(conn, TransactionBehavior::Immediate).step("begin a transaction")?;
                // the busy handler may have waited, and the last writer may be reading again
                if self.may_write() {
                    return Ok(tx);
                }
            }
            on_yield();
            std::thread::sleep(POLL);
        }
    }

    /// False if another process has begun to read meanwhile. The caller then rolls back and calls [`Yielder::begin`] again.
    ///
    /// # Errors
    /// The WAL cannot be written.
    pub fn may_commit(&self, tx: &Transaction<'_>) -> Result<bool> {
        if self.has_deferred_writer() && self.holders.locks().current == 0 {
            // A reader that begins between the check and the end of the commit fails. This leaves one frame for the commit.
            tx.cache_flush().step("write to the WAL")?;
        }
        Ok(self.policy().before_commit(self.holders.locks(), Instant::now()) == Decision::Proceed)
    }

    /// The transaction has committed or failed.
    pub fn finish(&self) {
        self.policy().finish(self.holders.header().commits);
    }

    /// See [`Policy::schema_changed`].
    pub fn schema_changed(&self) {
        self.policy().schema_changed(Instant::now());
    }

    /// See [`Policy::has_deferred_writer`].
    pub fn has_deferred_writer(&self) -> bool {
        self.policy().has_deferred_writer()
    }

    fn may_write(&self) -> bool {
        self.policy().before_write(self.holders.locks(), Instant::now()) == Decision::Proceed
    }

    fn policy(&self) -> MutexGuard<'_, Policy> {
        self.policy.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
