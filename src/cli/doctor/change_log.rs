//! Reads the change log of an external capture. The catalog of problems judges it, as it does the daemon's reading.

use std::path::Path;

use super::processes::CapturedDatabase;
use crate::status::document::Status;
use crate::telemetry::humanize::{abridged, count};
use crate::telemetry::shared_status::CaptureLog;
use outboxd_admin::maintenance::check::Finding;
use outboxd_capture::Captures;
use outboxd_capture::external::admin::report::{self, Report};
use outboxd_setup::direct;
use outboxd_store::schema::migration_tools;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::sqlite::guest::Snapshot;
use outboxd_store::sqlite::journal::Journal;
use outboxd_store::sqlite::lock_file;

/// The log as `doctor` has found it.
pub(super) struct LogReading {
    log: CaptureLog,
    pub application: CapturedDatabase,
    /// The checks of the log as they are unless a problem replaces them.
    pub findings: Vec<Finding>,
}

/// Returns `None` without an external capture, or if the outbox cannot be read, which other checks report.
pub(super) fn read(database: &Path) -> Option<LogReading> {
    let Ok(Captures::External(report)) = direct::read(database, Captures::read) else { return None };
    let path = report.application_path();
    let read = |()| report.read_application(|snapshot| read_application(&report, snapshot));
    let log = match report.ensure_single_wal().and_then(read) {
        Ok(reading) => return Some(reading),
        Err(StoreError::Busy(_)) => CaptureLog { is_locked_out: true, ..CaptureLog::default() },
        Err(error) => CaptureLog { problem: report::describe_failure(&error, path), ..CaptureLog::default() },
    };
    let note = log.is_locked_out.then(|| Finding::ok("change log", format!("not checked; {}", CaptureLog::LOCKED_OUT)));
    Some(LogReading { log, application: captured_database(&report, None), findings: Vec::from_iter(note) })
}

fn captured_database(report: &Report, journal: Option<Journal>) -> CapturedDatabase {
    CapturedDatabase { path: report.application_path().into(), journal, is_read_only: report.is_read_only() }
}

impl LogReading {
    /// Adds the reading to a status, which has none if its daemon is stopped or a standby.
    pub(super) fn add_to(&self, status: &mut Status) {
        let log = status.capture.log.get_or_insert_default();
        log.unread = log.unread.max(self.log.unread);
        log.has_unused_triggers |= self.log.has_unused_triggers;
        log.has_ignored_events |= self.log.has_ignored_events;
        log.is_stranded |= self.log.is_stranded;
        if !self.log.problem.is_empty() {
            log.problem.clone_from(&self.log.problem);
        }
    }
}

fn read_application(report: &Report, conn: &Snapshot<'_>) -> Result<LogReading, StoreError> {
    let path = report.application_path();
    let unread = report.unread(conn)?;
    let mut findings = vec![describe(report, unread, &report.outdated(conn)?)];
    let tools = if report.is_read_only() { Vec::new() } else { migration_tools::find_for_log(conn)? };
    for tool in tools {
        findings.push(Finding::ok("migration tool", format!("not checked; {tool}")));
    }
    let is_stranded = report::has_pending_events(conn) && !lock_file::has_relay(path);
    let log = CaptureLog { unread: unread.unwrap_or(0), is_stranded, ..report.unattended(conn)?.into() };
    Ok(LogReading { log, application: captured_database(report, Some(conn.journal)), findings })
}

/// `unread` is `None` if the log has a gap.
fn describe(report: &Report, unread: Option<u64>, outdated: &[String]) -> Finding {
    let state = match unread {
        _ if report.is_read_only() => "none is needed, because the capture is read-only".into(),
        Some(rows) => count(rows, "unread row"),
        None => "the change log has a gap, so the daemon compares the tables to find the missing changes".into(),
    };
    let mut detail = format!("{}: {state}", report.application_path().display());
    if !outdated.is_empty() {
        detail += &format!("; the daemon has not yet updated the capture of {}", abridged(outdated));
    }
    Finding::ok("change log", detail)
}
