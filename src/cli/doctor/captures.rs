//! Checks what a capture publishes: likely secrets, large values, withheld columns, skipped tables and converted ids.

use std::path::Path;

use rusqlite::Connection;

use crate::cli::capture::verification::describe_verification;
use crate::cli::findings::{CAPTURED_COLUMNS, SKIPPED_TABLES};
use crate::status::document::{CaptureStatus, Status};
use outboxd_admin::maintenance::check::{Finding, Level};
use outboxd_admin::reports::statistics::CaptureStats;
use outboxd_capture::Captures;
use outboxd_capture::declared::SkippedTable;
use outboxd_capture::external::admin::report::ExternalCaptures;
use outboxd_capture::external::emit;
use outboxd_event::AggregateKey;
use outboxd_setup::direct;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::suggest;

/// Returns nothing if the database or the captures cannot be read, which other checks report.
pub(super) fn check(database: &Path, status: Option<&Status>) -> Vec<Finding> {
    let has_error = status.is_some_and(|status| status.capture.has_log_problem());
    direct::read(database, |conn| findings(conn, has_error)).unwrap_or_default()
}

fn findings(conn: &Connection, has_error: bool) -> Result<Vec<Finding>, StoreError> {
    const NAME: &str = CAPTURED_COLUMNS;
    let captures = Captures::read(conn)?;
    let mut found = Vec::new();
    let stats = CaptureStats::read(conn)?;
    let verification = stats.external.as_deref().and_then(describe_verification);
    found.extend(verification.map(|detail| Finding::ok("verification", detail)));
    if stats.external.as_ref().is_some_and(|external| external.has_not_begun) {
        found.push(Finding::warn(
            "start of capture",
            ExternalCaptures::NOT_BEGUN,
            ExternalCaptures::not_begun_remedy(has_error),
        ));
    }
    for skipped in stats.skipped.iter().filter(|table| !table.is_problem) {
        found.push(describe_skipped(&captures, skipped));
    }
    found.extend(emit::report::aggregate_with_real_id(conn)?.as_ref().map(describe_real_id));
    for (table, warning) in captures.warnings(conn, |_| true)? {
        let other_options =
            || format!("capture the table with other options by running `{}`", suggest!(CaptureAdd, table));
        let fix = warning.remedy.unwrap_or_else(other_options);
        let level = if warning.is_advice { Level::Ok } else { Level::Warn };
        found.push(Finding { check: NAME, level, detail: format!("{table}: {}", warning.what), fix });
    }
    for withheld in CaptureStatus::new(&stats, None).withheld {
        let table = withheld.table;
        let columns = withheld.columns.join(", ");
        found.push(Finding::ok(
            NAME,
            format!("{table}: withheld pending your review: {columns}; see `{status}`", status = suggest!(Status)),
        ));
    }
    Ok(found)
}

fn describe_skipped(captures: &Captures, skipped: &SkippedTable) -> Finding {
    let SkippedTable { table, reason, .. } = skipped;
    let detail = format!("{table}: {reason}");
    if skipped.is_held_since_upgrade {
        let fix = format!(
            "the current rules would capture the table, but an upgrade publishes nothing new; include the key, or add \
             {table:?} to capture.skip_tables"
        );
        return Finding::warn(SKIPPED_TABLES, detail, fix);
    }
    if matches!(captures, Captures::External(report) if report.is_held_as_temporary(table)) {
        let fix = format!(
            "if the table is permanent, wait until the daemon captures it, or add {table:?} to capture.tables; no row \
             is lost"
        );
        return Finding::warn(SKIPPED_TABLES, detail, fix);
    }
    Finding::ok(SKIPPED_TABLES, detail)
}

fn describe_real_id(aggregate: &AggregateKey) -> Finding {
    let detail = format!(
        "a custom event is about {aggregate}, which is a different aggregate from the same id without \".0\"; \
         JavaScript binds numbers as reals, and a text column stores a real with this suffix"
    );
    let fix = format!(
        "pass String(id) for outboxd_emit.aggregate_id, or define that column as `{}` does; this warning ends when \
         retention removes those events",
        suggest!(DbSchema, "--emit-table")
    );
    Finding::warn("aggregate ids", detail, fix)
}
