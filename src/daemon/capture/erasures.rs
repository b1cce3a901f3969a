//! Keeps back the undelivered events that a restore has brought back after their erasure.

use rusqlite::Connection;

use crate::database::DatabaseContext;
use outboxd_admin::erase::undone::ReturnedEvents;
use outboxd_capture::inline::reconcile::ReconcileError;
use outboxd_core::maintenance::direct;
use outboxd_store::sqlite::error::{StoreError, chain};

/// Runs before the relay starts, and so without the writer.
///
/// # Errors
/// Fails if the events cannot be changed, because the relay would send them.
pub(in crate::daemon) async fn withhold_before_publishing(context: &DatabaseContext) -> Result<(), StoreError> {
    let tenant = context.shared_status.tenant();
    let events = match context.store.read(|conn: &Connection| Ok(ReturnedEvents::find(conn))).await? {
        Ok(Some(events)) => events,
        Ok(None) => return Ok(()),
        Err(ReconcileError::Database(error)) => return Err(error),
        // The comparisons report row hashes that cannot be used, and record them again.
        Err(error) => {
            tracing::debug!(tenant, error = %chain(&error), "cannot read the erasures in the row hashes");
            return Ok(());
        }
    };
    let path = context.store.path().to_owned();
    let written = tokio::task::spawn_blocking(move || direct::write(&path, |tx| events.withhold(tx))).await;
    let aggregates = written.map_err(|error| StoreError::Crashed(format!("while erasing events: {error}")))??;
    tracing::warn!(tenant, aggregates, "a restore has brought back erased events, whose values are not sent");
    Ok(())
}
