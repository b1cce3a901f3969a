//! The store of the moment, for parts of the daemon that keep running while maintenance has the database closed.

use std::sync::{Arc, PoisonError, RwLock};

use crate::database::pool::Store;
use outboxd_core::sqlite::error::{Result, StoreError};

/// Clones share the store.
#[derive(Clone, Debug)]
pub struct CurrentStore(Arc<RwLock<Option<Store>>>);

impl CurrentStore {
    /// # Errors
    /// [`StoreError::Maintenance`] while there is no store.
    pub fn get(&self) -> Result<Store> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone().ok_or(StoreError::Maintenance { pid: None })
    }

    pub fn set(&self, store: Option<Store>) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = store;
    }
}

impl From<Store> for CurrentStore {
    fn from(store: Store) -> Self {
        Self(Arc::new(RwLock::new(Some(store))))
    }
}
