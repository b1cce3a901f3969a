//! Keeps a read from its state machine if a trigger has written a secret into one of its events.
//!
//! The secret is removed from the stored event. The read then counts as fenced, like any read before a change of the
//! schema, and the relay starts over.

use rusqlite::{Connection, Transaction};

use crate::database::DatabaseContext;
use crate::database::writer::JobKind;
use outboxd_core::capture::inline::screen::SecretColumns;
use outboxd_core::erase::secrets;
use outboxd_core::event::Seq;
use outboxd_core::outbox::lease::Fenced;
use outboxd_core::outbox::rows::HasEvents;
use outboxd_core::sqlite::error::Result;
use outboxd_core::suggest;

/// Runs a job that reads events on a read-only connection.
pub(super) async fn read<T: HasEvents + Send + 'static>(
    context: &DatabaseContext,
    job: impl FnOnce(&Connection) -> Result<Fenced<T>> + Send + 'static,
) -> Result<Fenced<T>> {
    let screened = move |conn: &Connection| {
        let output = job(conn)?;
        let first = find_secret(conn, &output)?;
        Ok((output, first))
    };
    let (output, first) = context.store.read(screened).await?;
    let Some(first) = first else { return Ok(output) };
    let found = context.writer.write(JobKind::Operate, move |tx| secrets::remove(tx, first)).await?;
    log(context, found);
    Ok(Fenced::Lost)
}

/// Runs a job that reads and leases events. If a secret cannot be removed, the lease is rolled back.
pub(super) async fn read_and_lease<T: HasEvents + Send + 'static>(
    context: &DatabaseContext,
    mut job: impl FnMut(&Transaction<'_>) -> Result<Fenced<T>> + Send + 'static,
) -> Result<Fenced<T>> {
    let screened = move |tx: &Transaction<'_>| {
        let output = job(tx)?;
        match find_secret(tx, &output)? {
            Some(first) => Ok((Fenced::Lost, secrets::remove(tx, first)?)),
            None => Ok((output, Vec::new())),
        }
    };
    let (output, found) = context.writer.write(JobKind::Lease, screened).await?;
    log(context, found);
    Ok(output)
}

fn find_secret(conn: &Connection, output: &Fenced<impl HasEvents>) -> Result<Option<Seq>> {
    match output {
        Fenced::Applied(output) => secrets::find_first(conn, output.events()),
        Fenced::Lost => Ok(None),
    }
}

fn log(context: &DatabaseContext, found: Vec<SecretColumns>) {
    for SecretColumns { table, columns } in found {
        let tenant = context.shared_status.tenant();
        let columns = columns.join(", ");
        tracing::warn!(
            tenant,
            table,
            columns,
            "a row has a secret, so the columns that hold it are withheld from events; see `{}`",
            suggest!(CaptureList)
        );
    }
}
