//! Keeps back the undelivered events that a restore has brought back after their erasure.

use rusqlite::Connection;

use crate::database::DatabaseContext;
use outboxd_admin::erase::undone::ReturnedEvents;
use outboxd_capture::inline::reconcile::{ReconcileError, baseline};
use outboxd_setup::direct;
use outboxd_store::sqlite::error::{StoreError, chain};

/// Runs before the relay starts, and so without the writer.
///
/// # Errors
/// Fails if the erasures cannot be read or the events cannot be changed, because the relay could send erased values.
pub(in crate::daemon) async fn withhold_before_publishing(context: &DatabaseContext) -> Result<(), StoreError> {
    let tenant = context.shared_status.tenant();
    let events = match context.store.read(|conn: &Connection| Ok(ReturnedEvents::find(conn))).await? {
        Ok(Some(events)) => events,
        Ok(None) => return Ok(()),
        Err(ReconcileError::Database(error)) => return Err(error),
        Err(error) => {
            let hashes = baseline::path(context.store.path());
            let why = format!(
                "{} cannot be read, so erased values that a restore has brought back could be sent: {}; make the file \
                 accessible to this user, or delete it to have the row hashes recorded again",
                hashes.display(),
                chain(&error)
            );
            return Err(StoreError::NoAccess { why });
        }
    };
    let path = context.store.path().to_owned();
    let written = tokio::task::spawn_blocking(move || direct::write(&path, |tx| events.withhold(tx))).await;
    let aggregates = written.map_err(|error| StoreError::Crashed(format!("while erasing events: {error}")))??;
    tracing::warn!(tenant, aggregates, "a restore has brought back erased events, whose values are not sent");
    Ok(())
}
