//! Checks what captured tables publish: likely secrets, large values and withheld columns.

use std::path::Path;

use rusqlite::Connection;

use crate::cli::capture::verification::describe_verification;
use crate::control::status::CaptureStatus;
use outboxd_core::capture::Captures;
use outboxd_core::maintenance::check::Finding;
use outboxd_core::maintenance::direct;
use outboxd_core::reports::statistics::CaptureStats;
use outboxd_core::sqlite::error::StoreError;
use outboxd_core::suggest;

/// Returns nothing if the database or the captures cannot be read, which other checks report.
pub(super) fn check(database: &Path) -> Vec<Finding> {
    direct::read(database, findings).unwrap_or_default()
}

fn findings(conn: &Connection) -> Result<Vec<Finding>, StoreError> {
    const NAME: &str = "captured columns";
    let captures = Captures::read(conn)?;
    let mut found = Vec::new();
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
