//! The commit watcher's connection. The store owns it, so that it is closed together with the others.

use std::path::Path;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use rusqlite::Connection;

use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_store::sqlite::error::Result;

#[derive(Debug, Default)]
pub(super) struct WatchConnection(Mutex<Option<Watched>>);

/// A connection and what its last poll has seen.
#[derive(Debug)]
pub(super) struct Watched {
    pub(super) conn: Connection,
    /// `None` before the first poll.
    pub(super) data_version: Option<i64>,
    /// The commit counter of the WAL index before that poll.
    pub(super) commits: Option<u32>,
}

impl WatchConnection {
    /// Returns the connection, and opens it first if necessary.
    pub(super) fn get(&self, database: &Path) -> Result<MappedMutexGuard<'_, Watched>> {
        let mut slot = self.0.lock();
        let watched = match slot.take() {
            Some(watched) => watched,
            None => {
                let conn = connection::connect(database, Access::Read, &ConnectionSettings::default())?;
                Watched { conn, data_version: None, commits: None }
            }
        };
        Ok(MutexGuard::map(slot, |slot| slot.insert(watched)))
    }

    /// Returns whether the watcher has polled since the counter of the WAL index reached `commits`.
    pub(super) fn has_seen(&self, commits: u32) -> bool {
        self.0.lock().as_ref().is_some_and(|watched| watched.commits == Some(commits))
    }

    pub(super) fn take(&self) -> Option<Connection> {
        self.0.lock().take().map(|watched| watched.conn)
    }
}
