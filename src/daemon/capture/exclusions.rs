//! Removes excluded columns from the events that have not been sent, if no command is doing that.

use std::time::Instant;

use rusqlite::Connection;

use crate::database::DatabaseContext;
use crate::database::writer::JobKind;
use outboxd_admin::erase::columns;
use outboxd_capture::DeclaredExclusions;
use outboxd_capture::declared::Declarations;
use outboxd_capture::exclusion::Exclusion;
use outboxd_capture::inline::undone;
use outboxd_setup::direct;
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_store::sqlite::writes::pacer::Pacer;

/// The name in the audit log.
const ACTOR: &str = "outboxd";

/// Applies the exclusions of new declarations and those that a restore has undone, and finishes interrupted ones. It runs
/// before the relay starts, and so without the writer.
pub(in crate::daemon) async fn finish_before_publishing(context: &DatabaseContext, declarations: Declarations) {
    let read = move |conn: &Connection| {
        let has_work = Exclusion::unfinished(conn)?.is_some() || undone::exist(conn)?;
        Ok((DeclaredExclusions::read(conn, &declarations)?, has_work))
    };
    // The check of the captures reports records that cannot be read.
    let Ok((declared, has_work)) = context.store.read(read).await else { return };
    if declared.is_empty() && !has_work {
        return;
    }
    let context = context.clone();
    let finish = move || {
        let path = context.store.path();
        direct::write(path, |tx| declared.begin(tx))?;
        log_undone(&context, &direct::write(path, |tx| undone::exclude_again(tx, ACTOR))?);
        let mut pacer = Pacer::default();
        while let Some(Exclusion { aggregate_type, .. }) = direct::read(path, Exclusion::unfinished)? {
            let started = Instant::now();
            log(&context, direct::write(path, |tx| columns::advance(tx, &aggregate_type))?);
            std::thread::sleep(pacer.pause_after(started.elapsed()));
        }
        Ok::<_, StoreError>(())
    };
    if let Ok(Err(error)) = tokio::task::spawn_blocking(finish).await {
        tracing::warn!(error = %chain(&error), "cannot remove excluded columns from the pending events yet");
    }
}

/// Applies the exclusions that a restore has undone while the daemon was running.
pub(super) async fn repeat_undone(context: &DatabaseContext) -> Result<(), StoreError> {
    if context.store.read(undone::exist).await? {
        log_undone(context, &context.writer.write(JobKind::Operate, |tx| undone::exclude_again(tx, ACTOR)).await?);
    }
    Ok(())
}

fn log_undone(context: &DatabaseContext, tables: &[String]) {
    let tenant = context.shared_status.tenant();
    for table in tables {
        tracing::warn!(tenant, table, "a restore has undone the exclusion of columns, so they were excluded again");
    }
}

/// Continues the unfinished exclusions until `deadline`.
pub(super) async fn advance(context: &DatabaseContext, deadline: Instant) -> Result<(), StoreError> {
    let mut pacer = Pacer::default();
    while Instant::now() < deadline
        && let Some(Exclusion { aggregate_type, .. }) = context.store.read_for_monitoring(Exclusion::unfinished).await?
    {
        let started = Instant::now();
        log(context, context.writer.write(JobKind::Operate, move |tx| columns::advance(tx, &aggregate_type)).await?);
        tokio::time::sleep(pacer.pause_after(started.elapsed())).await;
    }
    Ok(())
}

fn log(context: &DatabaseContext, state: Option<Exclusion>) {
    let Some(Exclusion { aggregate_type, columns, removed_from, still_in, remaining: None, .. }) = state else {
        return;
    };
    let tenant = context.shared_status.tenant();
    let columns = columns.join(", ");
    if removed_from > 0 {
        tracing::info!(
            tenant,
            aggregate_type,
            columns,
            events = removed_from,
            "removed excluded columns from undelivered events"
        );
    }
    if still_in > 0 {
        let events = still_in;
        tracing::warn!(
            tenant,
            aggregate_type,
            columns,
            events,
            "events that may have been sent still contain excluded columns"
        );
    }
}
