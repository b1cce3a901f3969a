//! Applies the declared captures to the tables in the daemon's own database.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rusqlite::{Connection, Transaction};

use crate::database::DatabaseContext;
use crate::database::pool::Store;
use crate::database::writer::JobKind;
use crate::telemetry::humanize::abridged;
use crate::telemetry::routine;
use outboxd_capture::declared::{Declarations, SkippedTable, Survey};
use outboxd_capture::inline::declared::{self, Differences};
use outboxd_capture::inline::sidecar;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::sqlite::writes::pacer::{Pacer, TIME_BUDGET};
use outboxd_store::suggest;

/// The name in the audit log.
const ACTOR: &str = "outboxd";

/// How long the start of the daemon waits for the declared captures.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// Applies the declarations without waiting for the schema to settle, so that the next changes have events.
pub(in crate::daemon) async fn apply_at_start(context: &DatabaseContext, declarations: Declarations) {
    if let Some(notice) = describe_undeclared(&context.store, &declarations).await {
        tracing::warn!("{notice}");
    }
    if !declarations.is_empty() {
        // After an error or a timeout, the monitor tries again.
        let _ = tokio::time::timeout(START_TIMEOUT, apply(context, &Arc::new(declarations))).await;
    }
}

/// Names the captures that go on although nothing is declared.
pub(in crate::daemon) async fn describe_undeclared(store: &Store, declarations: &Declarations) -> Option<String> {
    if !declarations.is_empty() {
        return None;
    }
    let tables = store.read_for_monitoring(declared::declared_tables).await.ok()?;
    let remove = suggest!(CaptureRemove, tables.first()?);
    Some(format!(
        "no table is declared, so these earlier captures go on, and no new table is captured: {}; declare the tables \
         in capture.tables, or end a capture as with `{remove}`",
        abridged(&tables)
    ))
}

/// Adds, changes and removes captures, each in a transaction of its own.
pub(super) async fn apply(context: &DatabaseContext, declarations: &Arc<Declarations>) -> Result<(), StoreError> {
    let DatabaseContext { store, writer, shared_status, .. } = context;
    let tenant = shared_status.tenant();
    let declared = declarations.clone();
    let mut differences = store.read_for_monitoring(move |conn| Differences::read(conn, &declared)).await?;
    for table in differences.tables.clone() {
        let declared = declarations.clone();
        let name = table.clone();
        match writer.write(JobKind::Operate, move |tx| declared::apply(tx, ACTOR, &declared, &name)).await {
            Ok(result) => routine!(tenant, table, state = %result.state, "applied a declared capture"),
            Err(error) if error.concerns_one_capture() => differences.refuse(declarations, &table, error.to_string()),
            Err(error) => return Err(error),
        }
    }
    if !differences.tables.is_empty() {
        let save = |conn: &Connection| {
            sidecar::save(conn);
            Ok(())
        };
        store.read(save).await?;
    }
    let declared = declarations.clone();
    let read = move |conn: &Connection| {
        Ok((Survey::read(conn)?.unwrap_or_default(), differences.changed_survey(conn, &declared)?))
    };
    if let (before, Some(survey)) = store.read_for_monitoring(read).await? {
        let skipped =
            survey.iter().flat_map(|survey| &survey.skipped).filter(|skipped| !before.skipped.contains(skipped));
        for SkippedTable { table, reason, .. } in skipped {
            tracing::warn!(tenant, table, reason, "a declared table is skipped");
        }
        writer.write(JobKind::Operate, move |tx| Survey::write(tx, survey.as_ref())).await?;
    }
    Ok(())
}

/// Writes events for the rows that new captures have found, until `deadline`.
pub(super) async fn backfill(context: &DatabaseContext, deadline: Instant) -> Result<(), StoreError> {
    let mut pacer = Pacer::default();
    while let Some(table) = context.store.read_for_monitoring(declared::owed_backfill).await? {
        let job = move |tx: &Transaction<'_>| declared::continue_backfill(tx, ACTOR, &table, TIME_BUDGET);
        let started = Instant::now();
        context.writer.write(JobKind::Operate, job).await?;
        context.shared_status.record_progress();
        tokio::time::sleep(pacer.pause_after(started.elapsed())).await;
        if Instant::now() >= deadline {
            break;
        }
    }
    Ok(())
}
