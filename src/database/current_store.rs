//! A replaceable [`Store`], for components that keep running while the database is closed.

use std::sync::Arc;

use parking_lot::RwLock;

use crate::database::pool::Store;
use outboxd_store::sqlite::error::{Result, StoreError};

/// The open store, or the reason why the database is closed. Clones share the same slot.
#[derive(Clone, Debug)]
pub(crate) struct CurrentStore(Arc<RwLock<Result<Store>>>);

impl CurrentStore {
    /// Returns the open store.
    ///
    /// # Errors
    /// Returns [`StoreError::Maintenance`], [`StoreError::SeparateWal`] or [`StoreError::Overwritten`] while the database is closed.
    pub(crate) fn get(&self) -> Result<Store> {
        self.0.read().clone()
    }

    pub(crate) fn set(&self, store: Result<Store>) {
        *self.0.write() = store;
    }
}

impl Default for CurrentStore {
    fn default() -> Self {
        Self(Arc::new(RwLock::new(Err(StoreError::Maintenance { pid: None }))))
    }
}

impl From<Store> for CurrentStore {
    fn from(store: Store) -> Self {
        Self(Arc::new(RwLock::new(Ok(store))))
    }
}
