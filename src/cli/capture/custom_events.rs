//! The backfill of `outboxd_emit`. Delivered custom events have left that table, so the backfill sends nothing. It only
//! ends the report that new custom events may repeat versions.

use crate::cli::context::{self, Context};
use outboxd_capture::Captures;
use outboxd_capture::external::admin::report;
use outboxd_setup::direct;
use outboxd_store::schema::emit_table;
use outboxd_store::sqlite::error::StoreError;

pub(super) fn is_emit_table(context: &Context, table: &str) -> Result<bool, StoreError> {
    let captures = direct::read(context.database(), Captures::read)?;
    Ok(matches!(captures, Captures::External(report) if report.is_emit_table(table)))
}

pub(super) fn are_unsettled(context: &Context) -> Result<bool, StoreError> {
    direct::read(context.database(), |conn| match Captures::read(conn)? {
        Captures::Inline => Ok(false),
        Captures::External(report) => report.has_unsettled_custom_events(conn),
    })
}

pub(super) fn settle(context: &Context, dry_run: bool) -> Result<(), StoreError> {
    if dry_run {
        return Ok(());
    }
    direct::write(context.database(), |tx| report::settle_custom_events(tx, &context::actor()))
}

pub(super) fn describe(dry_run: bool) -> String {
    let verb = if dry_run { "would clear" } else { "cleared" };
    format!("{}: {verb} any warning about repeated versions; custom events are not sent again", emit_table::NAME)
}
