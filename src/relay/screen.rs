//! Removes the secrets that triggers have written into events, before a read reaches its state machine.

use rusqlite::{Connection, Transaction};

use crate::database::DatabaseContext;
use crate::database::writer::JobKind;
use outboxd_admin::erase::secrets::FlaggedEvents;
use outboxd_capture::inline::screen::SecretColumns;
use outboxd_store::outbox::lease::Fenced;
use outboxd_store::outbox::rows::HasEvents;
use outboxd_store::sqlite::error::Result;
use outboxd_store::suggest;

/// Runs a job that reads events on a read-only connection.
pub(super) async fn read<T: HasEvents + Send + 'static>(
    context: &DatabaseContext,
    job: impl FnOnce(&Connection) -> Result<Fenced<T>> + Send + 'static,
) -> Result<Fenced<T>> {
    let screened = move |conn: &Connection| {
        let mut output = job(conn)?;
        let flagged = FlaggedEvents::find(conn, &mut output)?;
        Ok((output, flagged))
    };
    let (output, flagged) = context.store.read(screened).await?;
    let Some(flagged) = flagged else { return Ok(output) };
    let removal = context.writer.write(JobKind::Operate, move |tx| flagged.remove_secrets(tx)).await?;
    let output = removal.apply_to(output);
    log(context, removal.found);
    Ok(output)
}

/// Runs a job that reads and leases events. If a secret cannot be removed, the lease is rolled back.
pub(super) async fn read_and_lease<T: HasEvents + Send + 'static>(
    context: &DatabaseContext,
    mut job: impl FnMut(&Transaction<'_>) -> Result<Fenced<T>> + Send + 'static,
) -> Result<Fenced<T>> {
    let screened = move |tx: &Transaction<'_>| {
        let mut output = job(tx)?;
        let Some(flagged) = FlaggedEvents::find(tx, &mut output)? else { return Ok((output, Vec::new())) };
        let removal = flagged.remove_secrets(tx)?;
        Ok((removal.apply_to(output), removal.found))
    };
    let (output, found) = context.writer.write(JobKind::Lease, screened).await?;
    log(context, found);
    Ok(output)
}

fn log(context: &DatabaseContext, found: Vec<SecretColumns>) {
    for SecretColumns { table, columns } in found {
        let tenant = context.shared_status.tenant();
        let columns = columns.join(", ");
        tracing::warn!(
            tenant,
            table,
            columns,
            "a row may have a secret, so its event omits that value; other rows are not affected; see `{}`",
            suggest!(CaptureList)
        );
    }
}
