//! Checks what captured tables publish: likely secrets, large values and withheld columns.

use std::path::Path;

use rusqlite::Connection;

use crate::control::problems::LONG_LOG_ROWS;
use crate::control::status::CaptureStatus;
use crate::telemetry::humanize::{abridged, count};
use outboxd_core::capture;
use outboxd_core::capture::external::report::{self, Report};
use outboxd_core::maintenance::check::Finding;
use outboxd_core::maintenance::direct;
use outboxd_core::maintenance::statistics::CaptureStats;
use outboxd_core::sqlite::connection::Access;
use outboxd_core::sqlite::error::{StoreError, chain};
use outboxd_core::suggest;

/// Returns nothing if the database or the captures cannot be read, which other checks report.
pub(super) fn check(database: &Path) -> Vec<Finding> {
    direct::read(database, findings).unwrap_or_default()
}

/// Checks the application's file of a capture from another file.
fn change_log(report: &Report) -> Finding {
    const NAME: &str = "change log";
    let path = report.application_path();
    let read = |conn: Connection| Ok((report.unread(&conn)?, report.outdated(&conn)?));
    let wait = || format!("keep the daemon running; `{}` shows its progress", suggest!(Status));
    match report::open_application(path, Access::Read).and_then(read) {
        Err(error) => {
            Finding::fail(NAME, chain(&error), "remove the cause; the daemon retries, and then sends what has changed")
        }
        Ok((None, _)) => Finding::warn(
            NAME,
            format!("{}: the log has a gap, so the tables must be compared", path.display()),
            wait(),
        ),
        Ok((Some(unread), _)) if unread >= LONG_LOG_ROWS => {
            Finding::warn(NAME, format!("{}: {}", path.display(), count(unread, "unread row")), wait())
        }
        Ok((Some(unread), outdated)) => {
            let changed = if outdated.is_empty() {
                String::new()
            } else {
                format!("; the daemon has yet to follow {}", abridged(&outdated))
            };
            Finding::ok(NAME, format!("{}: {}{changed}", path.display(), count(unread, "unread row")))
        }
    }
}

fn findings(conn: &Connection) -> Result<Vec<Finding>, StoreError> {
    const NAME: &str = "captured columns";
    let mut found = Vec::from_iter(Report::read(conn)?.map(|report| change_log(&report)));
    let stats = CaptureStats::read(conn)?;
    for skipped in stats.skipped.iter().filter(|table| !table.is_named) {
        found.push(Finding::ok("skipped tables", format!("{}: {}", skipped.table, skipped.reason)));
    }
    for (table, warning) in capture::warnings(conn)? {
        let other_options = format!("choose other options with `{}`", suggest!(CaptureAdd, table));
        // A warning ends with its remedy, if it has one.
        let (what, fix) = warning.split_once("; ").unwrap_or((&warning, &other_options));
        found.push(Finding::warn(NAME, format!("{table}: {what}"), fix));
    }
    for withheld in CaptureStatus::new(&stats).withheld {
        let (table, columns) = (withheld.table, withheld.columns.join(", "));
        found.push(Finding::ok(
            NAME,
            format!("{table}: withheld pending your review: {columns}; see `{status}`", status = suggest!(Status)),
        ));
    }
    Ok(found)
}
