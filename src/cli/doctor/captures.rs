//! Checks what captured tables publish: likely secrets, large values and withheld columns.

use std::path::Path;

use rusqlite::Connection;

use crate::control::status::CaptureStatus;
use outboxd_core::capture;
use outboxd_core::maintenance::check::Finding;
use outboxd_core::maintenance::direct;
use outboxd_core::maintenance::statistics::CaptureStats;
use outboxd_core::sqlite::error::StoreError;
use outboxd_core::suggest;

/// Returns nothing if the database or the captures cannot be read, which other checks report.
pub(super) fn check(database: &Path) -> Vec<Finding> {
    direct::read(database, findings).unwrap_or_default()
}

fn findings(conn: &Connection) -> Result<Vec<Finding>, StoreError> {
    const NAME: &str = "captured columns";
    let mut found = Vec::new();
    for (table, warning) in capture::warnings(conn)? {
        let other_options = format!("choose other options with `{}`", suggest!(CaptureAdd, table));
        // A warning ends with its remedy, if it has one.
        let (what, fix) = warning.split_once("; ").unwrap_or((&warning, &other_options));
        found.push(Finding::warn(NAME, format!("{table}: {what}"), fix));
    }
    for withheld in CaptureStatus::new(&CaptureStats::read(conn)?).withheld {
        let (table, columns) = (withheld.table, withheld.columns.join(", "));
        found.push(Finding::ok(
            NAME,
            format!("{table}: withheld pending your review: {columns}; see `{status}`", status = suggest!(Status)),
        ));
    }
    Ok(found)
}
