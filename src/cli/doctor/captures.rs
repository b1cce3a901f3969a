//! Checks what captured tables publish: likely secrets, large values and withheld columns.

use std::path::Path;

use rusqlite::Connection;

use crate::control::status::CaptureStatus;
use outboxd_core::capture;
use outboxd_core::maintenance::check::Finding;
use outboxd_core::maintenance::direct;
use outboxd_core::maintenance::statistics::CaptureStats;
use outboxd_core::sqlite::error::StoreError;

/// Returns nothing if the database or the captures cannot be read, which other checks report.
pub(super) fn check(database: &Path) -> Vec<Finding> {
    direct::read(database, findings).unwrap_or_default()
}

fn findings(conn: &Connection) -> Result<Vec<Finding>, StoreError> {
    const NAME: &str = "captured columns";
    let mut found = Vec::new();
    for (table, warning) in capture::warnings(conn)? {
        // A warning ends with its remedy, if it has one.
        let (what, fix) =
            warning.split_once("; ").unwrap_or((&warning, "choose other options with `outboxd capture add`"));
        found.push(Finding::warn(NAME, format!("{table}: {what}"), fix));
    }
    for withheld in CaptureStatus::new(&CaptureStats::read(conn)?).withheld {
        let (table, columns) = (withheld.table, withheld.columns.join(", "));
        found
            .push(Finding::ok(NAME, format!("{table}: withheld pending your review: {columns}; see `outboxd status`")));
    }
    Ok(found)
}
