//! Reports what the capture triggers add to each connection of the application.
//!
//! It is never a warning, because doctor cannot tell whether the application already keeps its connections open.

use std::path::Path;
use std::time::Duration;

use rusqlite::Connection;

use crate::cli::findings::CONNECTION_COST;
use crate::telemetry::humanize::count;
use outboxd_admin::maintenance::check::Finding;
use outboxd_capture::Captures;
use outboxd_capture::connection_cost::ConnectionCost;
use outboxd_setup::direct;
use outboxd_store::schema::frameworks::{self, Framework};
use outboxd_store::sqlite::error::StoreError;

/// A higher cost matters to a program that connects for each request.
const NOTICEABLE: Duration = Duration::from_millis(2);

const REMEDY: &str = "if the application has to connect for each request, use a read-only external capture, which has \
                      no triggers: set capture.read_only = true, or pass --read-only";

/// Returns nothing without captures, or if the file cannot be read, which other checks report.
pub(super) fn check(database: &Path) -> Option<Finding> {
    let measure_captured_file = |own: &Connection| match Captures::read(own)? {
        Captures::External(report) if report.is_read_only() => Ok(None),
        Captures::External(report) => report.read_application(|snapshot| measure(snapshot)),
        Captures::Inline => measure(own),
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
    let mut fix = String::new();
    if cost.time > NOTICEABLE {
        fix = REMEDY.into();
        for Framework { name, keep_open, .. } in frameworks {
            detail += &format!("; to keep the connections of {name} open: {keep_open}");
        }
    }
    Finding { fix, ..Finding::ok(CONNECTION_COST, detail) }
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
        let fix = |micros| describe(ConnectionCost { tables: 3, time: Duration::from_micros(micros) }, &general).fix;
        assert_eq!(fix(2_000), "");
        assert!(fix(2_100).contains("capture.read_only"));
    }
}
