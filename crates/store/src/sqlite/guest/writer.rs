//! Writes to a database that belongs to another program, in the gaps between its transactions and in any journal mode.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rusqlite::{Connection, Transaction, TransactionBehavior};

use super::connection::GuestConnection;
use super::gate::{self, Request};
use crate::sqlite::connection::{self, Synchronous, sidecar};
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::journal::{self, Journal};
use crate::sqlite::locks::LockInspector;
use crate::sqlite::secure_delete;
use crate::sqlite::separate_wal::{self, Sidecars};
use crate::sqlite::wal;
use crate::sqlite::writes::pacer::Pacer;
use crate::sqlite::writes::yielder::Yielder;

const COMMIT: &str = "commit to the application's file";

/// How long a write in rollback mode waits for readers to finish, after it has found no gap between transactions. New
/// readers are locked out meanwhile.
const READERS_TIMEOUT: Duration = Duration::from_millis(100);

/// The pause between two checks of the locks.
const POLL: Duration = Duration::from_micros(200);

/// What a write does if the application leaves no gap between its transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// The write can be tried again later, so in rollback mode it gives up.
    Optional,
    /// The write waits for a gap, and then competes for the lock.
    Required,
    /// Like `Required`, but waits longer, because a data migration can read for seconds before its first write.
    DuringMigration,
    /// Like `Required`, but waits longer for the lock and also waits for the gate, because nothing retries a command.
    Command,
}

impl Urgency {
    /// Returns how long to wait for a lock of another process.
    fn lock_timeout(self) -> Duration {
        Duration::from_secs(if self == Self::Command { 5 } else { 1 })
    }

    /// Returns how long to wait for a gap in rollback mode.
    fn patience(self) -> Duration {
        match self {
            Self::Optional => Duration::from_millis(25),
            Self::Required | Self::Command => Duration::from_secs(1),
            Self::DuringMigration => Duration::from_secs(10),
        }
    }
}

/// Returns whether a smaller transaction may succeed. SQLite reports an exhausted quota as an I/O error.
pub fn may_lack_space(error: &StoreError) -> bool {
    matches!(error, StoreError::Full(_) | StoreError::Io(_))
}

/// Runs a series of write transactions, with a pause between them. The file stays open until the writer is dropped.
#[derive(Debug)]
pub struct GuestWriter {
    path: PathBuf,
    request: Request,
    urgency: Urgency,
    connection: Option<(GuestConnection, Journal)>,
    pacer: Pacer,
    /// How long the last transaction held the lock. `None` once the writer has paused after that transaction.
    lock_held_for: Option<Duration>,
    has_lacked_space: bool,
}

impl GuestWriter {
    /// Creates a writer. The gate is asked and the file is opened on first use.
    pub fn new(path: &Path, request: Request, urgency: Urgency) -> Self {
        Self {
            path: path.into(),
            request,
            urgency,
            connection: None,
            pacer: Pacer::default(),
            lock_held_for: None,
            has_lacked_space: false,
        }
    }

    /// Opens the file unless it is already open. Opening rolls back a hot journal.
    ///
    /// # Errors
    /// If the gate refuses: [`StoreError::Unsuitable`] for a command, and otherwise [`StoreError::Conflict`].
    pub fn connect(&mut self) -> Result<&Connection> {
        let opened = self.take_connection()?;
        let (connection, _) = self.connection.insert(opened);
        Ok(connection.conn())
    }

    fn take_connection(&mut self) -> Result<(GuestConnection, Journal)> {
        if let Some(opened) = self.connection.take() {
            return Ok(opened);
        }
        if self.urgency == Urgency::Command {
            gate::wait(&self.path, self.request)?;
        } else if let Some(refusal) = gate::check(&self.path, self.request)? {
            return Err(StoreError::Conflict(refusal.to_string()));
        }
        let connection = GuestConnection::open(&self.path, self.urgency.lock_timeout())?;
        // Read the journal mode from the header. Asking SQLite would parse the schema under the shared lock, which
        // makes the application's COMMIT fail, and some programs never recover from a failed COMMIT. The schema is
        // parsed later under the exclusive lock, while the application cannot begin a transaction.
        if !LockInspector::new(&connection.path).database_header().is_wal {
            return Ok((connection, Journal::Rollback));
        }
        // A sync under the write lock makes the application wait, so WAL mode uses NORMAL. Rollback mode keeps the
        // default, FULL, because no other setting is safe there.
        connection::set_synchronous(connection.conn(), Synchronous::Normal)?;
        Ok((connection, Journal::Wal))
    }

    /// Runs `job` in a transaction. The job may run more than once, and only its last run is committed.
    ///
    /// # Errors
    /// [`StoreError::Busy`] if the lock could not be acquired, and the errors of [`Self::connect`].
    pub fn write<T>(&mut self, job: impl Fn(&Transaction<'_>) -> Result<T>) -> Result<T> {
        self.pause();
        loop {
            let (connection, journal) = self.take_connection()?;
            let committed = match journal {
                Journal::Wal => self.write_to_wal(&connection, &job)?,
                Journal::Rollback => Some(self.write_exclusively(&connection, &job)?),
            };
            if let Some(result) = committed {
                self.connection = Some((connection, journal));
                return Ok(result);
            }
        }
    }

    /// Like [`Self::write`], for a job that deletes at most the given number of rows. Even a deletion needs space for its
    /// journal, so `limit` is halved until the transaction fits on the disk. If one row does not fit, its pages are not
    /// overwritten.
    pub fn delete_within<T>(
        &mut self,
        limit: &mut usize,
        job: impl Fn(&Transaction<'_>, usize) -> Result<T>,
    ) -> Result<T> {
        let mut has_checkpointed = false;
        let mut overwrites = true;
        loop {
            let rows = *limit;
            let delete = |tx: &Transaction<'_>| {
                if overwrites { job(tx, rows) } else { secure_delete::on_full_disk(tx, || job(tx, rows)) }
            };
            let error = match self.write(delete) {
                Err(error) if may_lack_space(&error) => error,
                // The application checkpoints only after a commit, for which this transaction may have left no space.
                Ok(deleted) if self.has_lacked_space => return self.checkpoint().map(|_| deleted),
                result => return result,
            };
            self.has_lacked_space = true;
            if !has_checkpointed && self.checkpoint()? {
                has_checkpointed = true;
            } else if rows > 1 {
                *limit = rows / 2;
            } else if overwrites {
                overwrites = false;
            } else {
                return Err(error);
            }
        }
    }

    /// Lets the next transaction reuse the WAL from its start, without waiting for anyone. Returns false if there is no WAL.
    fn checkpoint(&mut self) -> Result<bool> {
        self.connect()?;
        let Some((connection, Journal::Wal)) = &self.connection else { return Ok(false) };
        // This fails if the database has to grow. A small transaction may still fit at the end of the WAL.
        wal::checkpoint(connection.conn());
        Ok(true)
    }

    /// Closes the file and pauses, so that writers which waited for the last transaction get their turn.
    pub fn close_and_pause(mut self) {
        self.connection = None;
        self.pause();
    }

    fn pause(&mut self) {
        if let Some(held) = self.lock_held_for.take() {
            std::thread::sleep(self.pacer.pause_after(held));
        }
    }

    /// Syncs the committed transactions to disk.
    pub fn sync(&self) -> Result<()> {
        self.connection.as_ref().map_or(Ok(()), |(connection, journal)| journal.sync(&connection.path))
    }

    /// Returns `None` if the gate has to be asked again.
    fn write_to_wal<T>(
        &mut self,
        connection: &GuestConnection,
        job: impl Fn(&Transaction<'_>) -> Result<T>,
    ) -> Result<Option<T>> {
        connection::set_busy_timeout(self.urgency.lock_timeout());
        let index = LockInspector::new(&sidecar(&connection.path, "-shm"));
        let yielder = Yielder::new(&connection.path);
        if self.urgency == Urgency::DuringMigration {
            yielder.schema_changed();
        }
        loop {
            let tx = yielder.begin(connection.conn())?;
            if connection.has_lost_peer() {
                return Ok(None);
            }
            let started = Instant::now();
            let result = job(&tx)?;
            if yielder.may_commit(&tx)? {
                if separate_wal::exists(&connection.path, Sidecars::Maintained) {
                    return Ok(None);
                }
                connection.ensure_in_place()?;
                let before = index.header();
                tx.commit().step(COMMIT)?;
                self.lock_held_for = Some(started.elapsed());
                if index.header().commits != before.commits {
                    connection.commits.record(before);
                }
                return Ok(Some(result));
            }
        }
    }

    /// Writes in rollback mode, under the exclusive lock. With a weaker lock, the application could begin a transaction
    /// by reading, and its first write would then fail whatever its busy timeout. The exclusive lock makes the
    /// application wait instead.
    fn write_exclusively<T>(
        &mut self,
        connection: &GuestConnection,
        job: impl Fn(&Transaction<'_>) -> Result<T>,
    ) -> Result<T> {
        let tx = self.begin_exclusive(connection)?;
        let started = Instant::now();
        let result = job(&tx)?;
        connection.ensure_in_place()?;
        tx.commit().step(COMMIT)?;
        self.lock_held_for = Some(started.elapsed());
        Ok(result)
    }

    fn begin_exclusive<'a>(&self, connection: &'a GuestConnection) -> Result<Transaction<'a>> {
        const STEP: &str = "lock the application's file";
        let begin = |timeout| {
            // The application may have crashed since the gate was asked.
            journal::ensure_safe_to_roll_back(&connection.path)?;
            connection::set_busy_timeout(timeout);
            Transaction::new_unchecked(connection.conn(), TransactionBehavior::Exclusive).step(STEP)
        };
        let locks = LockInspector::new(&connection.path);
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
            Urgency::Optional => Err(StoreError::busy(STEP, "that process has a transaction open")),
            Urgency::Required | Urgency::DuringMigration => begin(READERS_TIMEOUT),
            Urgency::Command => begin(self.urgency.lock_timeout()),
        }
    }
}

#[cfg(test)]
mod tests;
