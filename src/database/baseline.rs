//! Lets the baseline of the inline captures see events before retention deletes them, or before the daemon stops.

use std::time::Duration;

use crate::database::pool::Store;
use outboxd_capture::inline::reconcile::{self, Uncommitted};
use outboxd_store::sqlite::error::{StoreError, chain};

/// Commits the baseline on a blocking thread.
pub(crate) async fn commit<T: Send + 'static>(uncommitted: Uncommitted<T>) -> reconcile::Result<T> {
    let committed = tokio::task::spawn_blocking(move || uncommitted.commit()).await;
    committed.map_err(|error| StoreError::Crashed(format!("while saving the row hashes: {error}")))?
}

/// Applies the new events for at most `budget`. The events that it leaves out can only cause redundant events later.
pub(crate) async fn catch_up(store: &Store, budget: Duration) {
    let attempt = async { commit(store.check(move |conn| Ok(reconcile::catch_up(conn, Some(budget)))).await??).await };
    if let Err(error) = attempt.await {
        tracing::debug!(error = %chain(&error), "cannot update the row hashes of the captured tables");
    }
}
