//! Stops a store once another program uses its database with a separate WAL.

use super::Store;
use outboxd_store::sqlite::connection::FileIdentity;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::separate_wal::{self, ExpendableCommits};

impl Store {
    /// Usually takes one or two system calls, but blocks for seconds before it fails. The error is fatal.
    pub(in crate::database) fn ensure_single_wal(&self) -> Result<()> {
        if !self.may_have_separate_wal() {
            return Ok(());
        }
        separate_wal::ensure_absent(self.path()).inspect_err(|error| self.record_if_fatal(error))
    }

    /// Like [`Self::ensure_single_wal`], without blocking the runtime.
    pub(crate) async fn has_separate_wal(&self) -> bool {
        if !self.may_have_separate_wal() {
            return false;
        }
        let store = self.clone();
        tokio::task::spawn_blocking(move || store.ensure_single_wal().is_err()).await.unwrap_or(false)
    }

    fn may_have_separate_wal(&self) -> bool {
        let is_known = matches!(self.0.loss_error.get(), Some(StoreError::SeparateWal { .. }));
        // A program that stays connected makes the commit watcher reopen the file, which includes the check.
        let has_lock_pattern =
            || !self.is_closed() && separate_wal::has_lock_pattern(&self.0.database_locks, self.holders());
        let is_suspected = is_known || has_lock_pattern();
        is_suspected && FileIdentity::from_path(self.path()) == Some(self.0.database_identity)
    }

    pub(in crate::database) fn expendable_commits(&self) -> &ExpendableCommits {
        &self.0.expendable_commits
    }
}
