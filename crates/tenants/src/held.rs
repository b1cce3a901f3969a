//! The connection that the steps of one wake pass to each other: the inspection, the opening, and the inspection after it.
//!
//! SQLite parses the whole schema for each connection. With captured tables, that is most of the cost of a wake.

use std::path::Path;

use rusqlite::Connection;

use outboxd_admin::maintenance::lock::SharedLock;
use outboxd_store::sqlite::claim::{FileClaim, WalState, has_frames};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings, FileIdentity};
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::stamp::FileStamp;

/// A connection and what must outlive it, in the order in which they are dropped.
#[derive(Debug)]
pub struct ClaimedConnection {
    pub conn: Connection,
    pub claim: FileClaim,
    /// The connection may checkpoint the WAL, so a maintenance must wait until it is closed.
    pub maintenance_lock: Option<SharedLock>,
}

/// A tenant's file with one idle connection. Dropping it closes the file as [`FileClaim::close`] does, which blocks.
#[derive(Debug)]
pub struct HeldFile {
    /// `None` once the connection is closed or passed on.
    connection: Option<ClaimedConnection>,
    wal: Option<FileIdentity>,
    /// The WAL was empty when the connection was opened, or after our last checkpoint.
    pub(super) had_empty_wal: bool,
    /// The database file when the connection was opened, or after our last checkpoint.
    database: Option<FileStamp>,
    /// Whether closing empties the WAL if no other process has the file open.
    pub(super) may_checkpoint: bool,
    /// The connection can write, and no earlier store has changed its settings.
    pub(super) can_start_store: bool,
}

impl HeldFile {
    pub(super) fn open(claim: FileClaim, access: Access, settings: &ConnectionSettings) -> Result<Self> {
        let maintenance_lock = SharedLock::acquire_if_served(claim.path())?;
        let database = database_stamp(claim.path());
        let had_empty_wal = !has_frames(claim.path());
        let conn = connection::open_without_conversion(claim.path(), access, settings)?;
        let wal = claim.wal_identity();
        let connection = Some(ClaimedConnection { conn, claim, maintenance_lock });
        Ok(Self {
            connection,
            wal,
            had_empty_wal,
            database,
            may_checkpoint: false,
            can_start_store: access == Access::Write,
        })
    }

    /// Takes the last connection of an intact store, which has opened `wal`. The WAL is emptied now, as if the file were
    /// closed, so that the next inspection follows our last write.
    pub fn after_store(last: ClaimedConnection, wal: Option<FileIdentity>) -> Self {
        last.claim.truncate_abandoned_wal(&last.conn);
        let database = database_stamp(last.claim.path());
        let had_empty_wal = !has_frames(last.claim.path());
        Self { connection: Some(last), wal, had_empty_wal, database, may_checkpoint: true, can_start_store: false }
    }

    /// Empties the WAL of a file that another process has open, and returns whether that has succeeded.
    pub(super) fn empty_wal(&mut self) -> bool {
        let ClaimedConnection { conn, claim, .. } = self.connection();
        claim.empty_wal(Some(conn));
        let is_empty = !has_frames(claim.path());
        self.database = database_stamp(claim.path());
        self.had_empty_wal |= is_empty;
        is_empty
    }

    pub(super) fn connection(&self) -> &ClaimedConnection {
        self.connection.as_ref().expect("the connection is taken only when this is consumed")
    }

    /// Prepares the connection for another use. Returns false if the file at `path` may have been replaced or overwritten,
    /// which SQLite would not notice.
    pub(super) fn revalidate(&self, path: &Path) -> bool {
        let ClaimedConnection { conn, claim, .. } = self.connection();
        let is_same = claim.is_in_place() && database_stamp(path) == self.database && claim.wal_identity() == self.wal;
        // Two writes within one tick of the clock have the same stamp, so the cached pages are dropped in any case.
        is_same && !self.has_copied_wal(claim) && conn.execute_batch("PRAGMA shrink_memory").is_ok()
    }

    /// Returns whether the WAL has gained frames that no commit has entered into its index, as when a backup is copied in
    /// with its WAL. Only a new connection recovers them, and a checkpoint by this one would discard them.
    fn has_copied_wal(&self, claim: &FileClaim) -> bool {
        self.had_empty_wal && has_frames(claim.path()) && claim.wal_index().header().frames == 0
    }

    /// Returns the connection for a store of the file at `path`, or closes it if it is not fit for that.
    pub fn into_connection(mut self, path: &Path) -> Option<ClaimedConnection> {
        if self.can_start_store && self.revalidate(path) { self.connection.take() } else { None }
    }

    pub(super) fn close(mut self) -> WalState {
        self.close_connection()
    }

    fn close_connection(&mut self) -> WalState {
        let Some(ClaimedConnection { conn, claim, maintenance_lock }) = self.connection.take() else {
            return WalState::Checkpointed;
        };
        let may_checkpoint = self.may_checkpoint && !self.has_copied_wal(&claim);
        let state = claim.close(conn, self.wal, may_checkpoint);
        drop(maintenance_lock);
        state
    }
}

impl Drop for HeldFile {
    fn drop(&mut self) {
        self.close_connection();
    }
}

fn database_stamp(path: &Path) -> Option<FileStamp> {
    path.metadata().ok().as_ref().map(FileStamp::of_file)
}
