//! A replaceable [`Store`], for components that keep running while the database is closed for maintenance.

use std::sync::Arc;

use parking_lot::RwLock;

use crate::database::pool::Store;
use outboxd_core::sqlite::error::{Result, StoreError};

/// The open store, if there is one. Clones share the same slot.
#[derive(Clone, Debug, Default)]
pub(crate) struct CurrentStore(Arc<RwLock<Option<Store>>>);

impl CurrentStore {
    /// Returns the open store.
    ///
    /// # Errors
    /// Returns [`StoreError::Maintenance`] while the database is closed.
    pub(crate) fn get(&self) -> Result<Store> {
        self.0.read().clone().ok_or(StoreError::Maintenance { pid: None })
    }

    pub(crate) fn set(&self, store: Option<Store>) {
        *self.0.write() = store;
    }
}

impl From<Store> for CurrentStore {
    fn from(store: Store) -> Self {
        Self(Arc::new(RwLock::new(Some(store))))
    }
}
