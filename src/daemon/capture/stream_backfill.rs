//! Applies `capture.backfill` to a stream that lacks the earlier events of a table, such as one that follows webhooks.
//!
//! The rows are sent as a resync, which webhooks skip. The gap stays recorded until the resync has finished, so the next
//! start repeats one that was interrupted, and `copy init` reports the gap meanwhile.

use std::time::Instant;

use tokio::sync::watch;

use crate::database::writer::JobKind;
use crate::database::{DatabaseContext, LeaderStatus};
use crate::limits;
use crate::ports::ConnectionState;
use outboxd_capture as capture;
use outboxd_copy::resync::{self, ResyncProgress, StartState};
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_store::sqlite::writes::pacer::{Pacer, TIME_BUDGET};
use outboxd_store::suggest;

/// Resyncs the tables that have a gap, once this daemon can publish.
pub(super) async fn run(
    context: DatabaseContext,
    mut leadership: watch::Receiver<LeaderStatus>,
    mut connection: watch::Receiver<ConnectionState>,
) {
    if leadership.wait_for(|status| status.is_leader()).await.is_err() {
        return;
    }
    if connection.wait_for(|state| state.capabilities().is_some()).await.is_err() {
        return;
    }
    // An operator's resync causes an error here. Continuing with the next table could interrupt that resync in turn.
    if let Err(error) = resync_tables(&context).await {
        let resync = suggest!(CopyResync);
        tracing::warn!(error = chain(&error), "cannot send the existing rows to the stream; run `{resync}`");
    }
}

async fn resync_tables(context: &DatabaseContext) -> Result<(), StoreError> {
    for table in context.store.read(resync::tables_with_stream_gap).await? {
        tracing::info!(table, "the stream lacks the earlier events of a table; sending the table's existing rows");
        let started = context.writer.write(JobKind::Operate, move |tx| resync::start(tx, "outboxd", &table)).await?;
        await_start(context, &started).await?;
        send_rows(context, &started).await?;
    }
    Ok(())
}

async fn await_start(context: &DatabaseContext, started: &ResyncProgress) -> Result<(), StoreError> {
    loop {
        let id = started.id.clone();
        match context.store.read(move |conn| StartState::read(conn, &id)).await? {
            StartState::Acknowledged => return Ok(()),
            StartState::Failed(reason) => return Err(StoreError::Refused(reason)),
            StartState::Pending { .. } => tokio::time::sleep(limits::PROBE_INTERVAL).await,
        }
    }
}

async fn send_rows(context: &DatabaseContext, started: &ResyncProgress) -> Result<(), StoreError> {
    // The log reader sends the rows of an external capture, and a step only asks how far it has come.
    let is_external = context.store.read(capture::application_path).await?.is_some();
    let mut pacer = Pacer::default();
    loop {
        let ResyncProgress { table, id, .. } = started.clone();
        let now = context.clock.now();
        let began = Instant::now();
        let step = context.writer.write(JobKind::Operate, move |tx| resync::scan(tx, &table, &id, TIME_BUDGET, now));
        if step.await?.finished {
            return Ok(());
        }
        let pause = if is_external { limits::PROBE_INTERVAL } else { pacer.pause_after(began.elapsed()) };
        tokio::time::sleep(pause).await;
    }
}
