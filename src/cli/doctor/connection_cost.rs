//! Reports what the capture triggers add to each connection of the application.
//!
//! It is never a warning, because doctor cannot tell whether the application already keeps its connections open.

use std::path::Path;
use std::time::Duration;

use rusqlite::Connection;

use crate::telemetry::humanize::count;
use outboxd_core::capture;
use outboxd_core::capture::connection_cost::ConnectionCost;
use outboxd_core::capture::external::application;
use outboxd_core::maintenance::check::Finding;
use outboxd_core::maintenance::direct;
use outboxd_core::schema::frameworks::{self, Framework};
use outboxd_core::sqlite::error::StoreError;

/// A higher cost matters to a program that connects for each request.
const NOTICEABLE: Duration = Duration::from_millis(2);

/// Returns nothing without captures, or if the file cannot be read, which other checks report.
pub(super) fn check(database: &Path) -> Option<Finding> {
    let measure_captured_file = |own: &Connection| match capture::application_path(own)? {
        Some(path) => application::read(&path, |snapshot| measure(snapshot)),
        None => measure(own),
    };
    direct::read(database, measure_captured_file).unwrap_or_default()
}

fn measure(conn: &Connection) -> Result<Option<Finding>, StoreError> {
    Ok(ConnectionCost::measure(conn)?.map(|cost| describe(cost, &frameworks::detect(conn))))
}

fn describe(cost: ConnectionCost, frameworks: &[Framework]) -> Finding {
    let tables = if cost.tables == 0 { "outboxd_emit".into() } else { count(cost.tables, "captured table") };
    let millis = cost.time.as_secs_f64() * 1000.0;
    let mut detail = format!("the triggers of {tables} add {millis:.1} ms to each new connection");
    if cost.time > NOTICEABLE {
        for Framework { name, keep_open, .. } in frameworks {
            detail += &format!("; to keep the connections of {name} open: {keep_open}");
        }
    }
    Finding::ok("connection cost", detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_is_named_only_above_two_milliseconds() {
        let general = frameworks::detect(&Connection::open_in_memory().unwrap());
        let detail =
            |micros| describe(ConnectionCost { tables: 3, time: Duration::from_micros(micros) }, &general).detail;
        assert_eq!(detail(2_000), "the triggers of 3 captured tables add 2.0 ms to each new connection");
        assert!(detail(2_100).contains("PDO::ATTR_PERSISTENT"));
    }
}
