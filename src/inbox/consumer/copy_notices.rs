//! Writes what the table handlers have noticed to the daemon's log.

use outboxd_inbox::handlers::copier::CopyNotice;
use outboxd_store::suggest;
use outboxd_store::suggestion::Target;

pub(super) fn log(durable: &str, notice: &CopyNotice) {
    match notice {
        CopyNotice::Diverged { table, source, why } => {
            let status = suggest!(Status);
            tracing::warn!(durable, table, source, why, "copy: a table may differ from its source; see `{status}`");
        }
        CopyNotice::Conflict { what } => {
            tracing::warn!(durable, what, "copy: sources are in conflict");
        }
        CopyNotice::ColumnAdded { table, column } => tracing::info!(durable, table, column, "copy: added a column"),
        CopyNotice::Resynced { table, source, removed: Some(removed) } => {
            tracing::info!(durable, table, source, removed, "copy: finished a resync");
        }
        CopyNotice::Resynced { table, source, removed: None } => {
            let init = suggest!(CopyInit, "SOURCE", "COPY", "--alter").render(&Target::default());
            tracing::warn!(
                durable,
                table,
                source,
                "copy: a resync has removed no rows, because the table has several writers; run `{init}` to make one \
                 source database the only writer"
            );
        }
    }
}
