//! The checkpoints of a database that has become idle.

use std::path::Path;
use std::time::SystemTime;

use rusqlite::Connection;

use super::Store;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::wal;

/// The state of a database file that has every commit. SQLite does not write to its file before the next commit.
#[derive(Clone, Copy, Debug)]
pub(super) struct CompleteFile {
    /// The commit counter of the WAL index.
    commits: u32,
    file: (u64, SystemTime),
}

impl Store {
    /// Copies the WAL into the database file, as far as readers allow. No other connection waits or fails for this.
    pub(in crate::database) async fn checkpoint(&self) -> Result<()> {
        self.run_checkpoint(|_, conn| {
            wal::checkpoint(conn);
            Ok(())
        })
        .await
    }

    /// Like [`checkpoint`](Self::checkpoint), and also begins to watch for a backup that is copied over the file.
    pub(in crate::database) async fn complete_file(&self) -> Result<()> {
        self.run_checkpoint(|store, conn| {
            wal::checkpoint(conn);
            store.record_complete_file();
            Ok(())
        })
        .await
    }

    /// Like [`complete_file`](Self::complete_file), but also truncates the WAL if no other process has a transaction open.
    /// Another file can then take the database's name or overwrite it, and inherits nothing.
    pub(in crate::database) async fn empty_wal(&self) -> Result<()> {
        self.run_checkpoint(|store, conn| {
            let begin = || store.ensure_not_replaced().map(|()| store.writes().begin_truncation());
            wal::truncate_if_unused(conn, store.holders(), begin)?;
            store.record_complete_file();
            Ok(())
        })
        .await
    }

    pub(super) fn record_complete_file(&self) {
        let header = self.holders().header();
        let file = if header.is_checkpointed() { size_and_time(self.path()) } else { None };
        *self.0.complete_file.lock() = file.map(|file| CompleteFile { commits: header.commits, file });
    }

    /// Returns whether the file has changed although it had every commit, as it does when a backup is copied over it. It
    /// keeps its inode then.
    pub(super) fn was_overwritten(&self) -> bool {
        let mut state = self.0.complete_file.lock();
        let Some(complete) = *state else { return false };
        // A checkpoint that changes the file follows a commit, so the counter must be read second.
        let file = size_and_time(self.path());
        if self.holders().header().commits != complete.commits {
            *state = None;
            return false;
        }
        file != Some(complete.file)
    }

    /// Returns [`StoreError::Overwritten`] in place of a corruption error if the file was overwritten.
    ///
    /// An open connection combines its cached pages and the old size with the pages of the new file. It can therefore
    /// find corruption in a file that is intact, even after the copy has finished.
    pub(crate) fn root_cause(&self, error: StoreError) -> StoreError {
        let is_overwritten = error.is_corruption() && self.was_overwritten();
        if is_overwritten { StoreError::Overwritten { path: self.path().to_owned() } } else { error }
    }

    /// A checkpoint parses the schema, so it runs on the write connection while the store has only that one in use.
    async fn run_checkpoint(&self, job: fn(&Store, &Connection) -> Result<()>) -> Result<()> {
        let run = move |store: &Store, writer: Option<&Connection>| {
            // A file is closed only with an empty WAL.
            let Some(_in_use) = store.use_if_open() else { return Ok(()) };
            store.pinned_snapshot().with_connection(|conn| {
                // A WAL that another file has inherited must not be copied into ours, which would mark it as checkpointed.
                store.ensure_not_replaced()?;
                job(store, writer.unwrap_or(conn))
            })
        };
        let Some(permit) = self.borrow_writer().await else {
            return self.run_blocking("checkpointing the WAL", move |store| run(store, None)).await;
        };
        let store = self.clone();
        let result = self.0.writer.run_with(permit, move |conn| run(&store, Some(conn))).await;
        // A connection does not see its own truncation as a change, so the writer has none to excuse.
        self.writes().take_truncated();
        result.inspect_err(|error| self.record_if_fatal(error))
    }
}

fn size_and_time(path: &Path) -> Option<(u64, SystemTime)> {
    let metadata = path.metadata().ok()?;
    Some((metadata.len(), metadata.modified().ok()?))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::database::pool::StoreOptions;

    #[tokio::test]
    async fn checkpoint_uses_the_write_connection_only_at_first() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        outboxd_setup::init(&path, "test", false).unwrap();
        for (single_connection_time, uses_writer) in [(Duration::from_secs(600), true), (Duration::ZERO, false)] {
            let options = StoreOptions { single_connection_time, ..StoreOptions::new(&path) };
            let store = Store::open(&options).await.unwrap();
            let write = "CREATE TEMP TABLE marker (a); REPLACE INTO processed_events VALUES (random(), '')";
            store.with_writer(move |conn| Ok(conn.execute_batch(write)?)).await.unwrap();
            store.empty_wal().await.unwrap();
            assert_eq!(store.wal_bytes(), 0);
            let read_marker = store.run_checkpoint(|_, conn| Ok(conn.execute_batch("SELECT * FROM marker")?)).await;
            assert_eq!(read_marker.is_ok(), uses_writer);
            store.close().await;
        }
    }
}
