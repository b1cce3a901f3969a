//! Checks what captured tables publish: likely secrets, large values and withheld columns.

use std::path::Path;

use rusqlite::Connection;

use crate::cli::capture::verification::describe_verification;
use crate::control::problems::{LONG_LOG_ROWS, stranded_finding};
use crate::control::status::CaptureStatus;
use crate::telemetry::humanize::{abridged, count};
use outboxd_core::capture::Captures;
use outboxd_core::capture::external::report::{self, Report};
use outboxd_core::maintenance::check::Finding;
use outboxd_core::maintenance::direct;
use outboxd_core::reports::statistics::CaptureStats;
use outboxd_core::schema::migration_tools;
use outboxd_core::sqlite::connection::Access;
use outboxd_core::sqlite::error::StoreError;
use outboxd_core::sqlite::lock_file;
use outboxd_core::suggest;

const CHANGE_LOG: &str = "change log";

/// Returns nothing if the database or the captures cannot be read, which other checks report.
pub(super) fn check(database: &Path) -> Vec<Finding> {
    direct::read(database, findings).unwrap_or_default()
}

/// Checks the application's file of a capture from another file.
fn change_log(report: &Report) -> Vec<Finding> {
    let path = report.application_path();
    let read = |conn: Connection| {
        let tools = migration_tools::find_for_log(&conn)?;
        let advice = tools.iter().map(|tool| Finding::ok("migration tool", format!("not checked; {tool}")));
        let mut found = vec![backlog(path, report.unread(&conn)?, &report.outdated(&conn)?)];
        if report::has_pending_events(&conn) && !lock_file::has_relay(path) {
            found.push(stranded_finding(&path.display().to_string()));
        }
        found.extend(advice);
        Ok(found)
    };
    report::open_application(path, Access::Read).and_then(read).unwrap_or_else(|error| {
        let fix = "remove the cause; the daemon retries, and then sends what has changed";
        vec![Finding::fail(CHANGE_LOG, report::describe_failure(&error, path), fix)]
    })
}

/// `unread` is `None` if the log has a gap.
fn backlog(path: &Path, unread: Option<u64>, outdated: &[String]) -> Finding {
    let state =
        unread.map_or("it has a gap, so the daemon compares the tables".into(), |rows| count(rows, "unread row"));
    let detail = format!("{}: {state}", path.display());
    if unread.is_some_and(|rows| rows >= LONG_LOG_ROWS) {
        let fix = format!("keep the daemon running; `{}` shows its progress", suggest!(Status));
        Finding::warn("unread changes", detail, fix)
    } else if outdated.is_empty() {
        Finding::ok(CHANGE_LOG, detail)
    } else {
        Finding::ok(CHANGE_LOG, format!("{detail}; the daemon has yet to follow {}", abridged(outdated)))
    }
}

fn findings(conn: &Connection) -> Result<Vec<Finding>, StoreError> {
    const NAME: &str = "captured columns";
    let captures = Captures::read(conn)?;
    let mut found = match &captures {
        Captures::Inline => Vec::new(),
        Captures::External(report) => change_log(report),
    };
    let stats = CaptureStats::read(conn)?;
    let verification = stats.external.as_ref().and_then(|external| describe_verification(&external.verified));
    found.extend(verification.map(|detail| Finding::ok("verification", detail)));
    for skipped in stats.skipped.iter().filter(|table| !table.is_named) {
        found.push(Finding::ok("skipped tables", format!("{}: {}", skipped.table, skipped.reason)));
    }
    for (table, warning) in captures.warnings(conn, |_| true)? {
        let other_options = || format!("choose other options with `{}`", suggest!(CaptureAdd, table));
        let fix = warning.remedy.unwrap_or_else(other_options);
        found.push(Finding::warn(NAME, format!("{table}: {}", warning.what), fix));
    }
    for withheld in CaptureStatus::new(&stats).withheld {
        let table = withheld.table;
        let columns = withheld.columns.join(", ");
        found.push(Finding::ok(
            NAME,
            format!("{table}: withheld pending your review: {columns}; see `{status}`", status = suggest!(Status)),
        ));
    }
    Ok(found)
}
