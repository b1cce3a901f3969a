//! Writes to a database that belongs to another program, in the gaps between its transactions and in any journal mode.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rusqlite::{Connection, Transaction, TransactionBehavior};

use crate::sqlite::connection::{self, Synchronous};
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::journal::Journal;
use crate::sqlite::locks::LockInspector;
use crate::sqlite::writes::pacer::Pacer;
use crate::sqlite::writes::yielder::Yielder;

const COMMIT: &str = "commit to the application's file";

/// How long a write waits for the write lock of a WAL database.
const WAL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a write waits for the readers of a database in rollback mode, after it has found no gap. New readers are
/// locked out meanwhile.
const READERS_TIMEOUT: Duration = Duration::from_millis(100);

/// The pause between two checks of the locks.
const POLL: Duration = Duration::from_micros(200);

/// What a write does if the other program leaves no gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// It can be tried again later, so in rollback mode it gives up.
    Optional,
    /// It waits for a gap, and then competes for the lock.
    Required,
    /// Like `Required`, but waits longer, because a data migration can read for seconds before its first write.
    DuringMigration,
}

impl Urgency {
    /// Returns how long to wait for a gap in rollback mode.
    fn patience(self) -> Duration {
        match self {
            Self::Optional => Duration::from_millis(25),
            Self::Required => Duration::from_secs(1),
            Self::DuringMigration => Duration::from_secs(10),
        }
    }
}

/// Runs a series of write transactions, with a pause between two of them.
#[derive(Debug)]
pub(crate) struct GuestWriter<'a> {
    conn: &'a Connection,
    path: PathBuf,
    journal: Journal,
    urgency: Urgency,
    pacer: Pacer,
    /// How long the last transaction has held the lock, until the pause for it is over.
    held: Option<Duration>,
}

impl<'a> GuestWriter<'a> {
    /// `conn` must be writable and have no open transaction.
    pub(crate) fn new(conn: &'a Connection, urgency: Urgency) -> Result<Self> {
        let journal = Journal::of(conn)?;
        // A sync under the write lock makes the application wait, but a rollback journal is not safe without it.
        let synchronous = if journal == Journal::Wal { Synchronous::Normal } else { Synchronous::Full };
        connection::set_synchronous(conn, synchronous)?;
        let path = Path::new(conn.path().unwrap_or_default()).into();
        Ok(Self { conn, path, journal, urgency, pacer: Pacer::default(), held: None })
    }

    /// Runs `job` in a transaction. It may run more than once, and only its last run is committed.
    ///
    /// # Errors
    /// [`StoreError::Busy`] if the lock was not to be had.
    pub(crate) fn write<T>(&mut self, job: impl Fn(&Transaction<'_>) -> Result<T>) -> Result<T> {
        self.pause();
        match self.journal {
            Journal::Wal => self.write_to_wal(job),
            Journal::Rollback => self.write_exclusively(job),
        }
    }

    /// Gives the writers that have waited for the last transaction their turn.
    pub(crate) fn pause(&mut self) {
        if let Some(held) = self.held.take() {
            std::thread::sleep(self.pacer.pause_after(held));
        }
    }

    /// Brings the transactions to disk.
    pub(crate) fn sync(&self) -> Result<()> {
        self.journal.sync(&self.path)
    }

    fn write_to_wal<T>(&mut self, job: impl Fn(&Transaction<'_>) -> Result<T>) -> Result<T> {
        connection::set_busy_timeout(WAL_TIMEOUT);
        let yielder = Yielder::new(&self.path);
        if self.urgency == Urgency::DuringMigration {
            yielder.schema_changed();
        }
        loop {
            let tx = yielder.begin(self.conn)?;
            let started = Instant::now();
            let result = job(&tx)?;
            if yielder.may_commit(&tx)? {
                tx.commit().step(COMMIT)?;
                self.held = Some(started.elapsed());
                return Ok(result);
            }
        }
    }

    /// A transaction that reads beside ours would fail at its first write, whatever its busy timeout. One that finds the
    /// file locked exclusively waits instead.
    fn write_exclusively<T>(&mut self, job: impl Fn(&Transaction<'_>) -> Result<T>) -> Result<T> {
        let tx = self.begin_exclusive()?;
        let started = Instant::now();
        let result = job(&tx)?;
        tx.commit().step(COMMIT)?;
        self.held = Some(started.elapsed());
        Ok(result)
    }

    fn begin_exclusive(&self) -> Result<Transaction<'a>> {
        const STEP: &str = "lock the application's file";
        let begin = |timeout| {
            connection::set_busy_timeout(timeout);
            Transaction::new_unchecked(self.conn, TransactionBehavior::Exclusive).step(STEP)
        };
        let locks = LockInspector::new(&self.path);
        let deadline = Instant::now() + self.urgency.patience();
        while Instant::now() < deadline {
            if !locks.has_transaction() {
                match begin(Duration::ZERO) {
                    Err(StoreError::Busy(_)) => {}
                    begun => return begun,
                }
            }
            std::thread::sleep(POLL);
        }
        match self.urgency {
            Urgency::Optional => Err(StoreError::busy(STEP, "it has a transaction open")),
            Urgency::Required | Urgency::DuringMigration => begin(READERS_TIMEOUT),
        }
    }
}
