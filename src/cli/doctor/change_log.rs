//! Describes the change log of an external capture. The catalog of problems judges it.

use super::processes::CapturedDatabase;
use crate::status::files::ChangeLog;
use crate::telemetry::humanize::{abridged, count};
use crate::telemetry::shared_status::CaptureLog;
use outboxd_admin::maintenance::check::Finding;
use outboxd_capture::external::admin::report::{self, Report};
use outboxd_store::schema::migration_tools;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::sqlite::guest::Snapshot;
use outboxd_store::sqlite::journal::Journal;

const NAME: &str = "change log";

pub(super) struct LogCheck {
    pub application: CapturedDatabase,
    /// The checks of the log as they are unless a problem replaces them.
    pub findings: Vec<Finding>,
}

pub(super) fn check(ChangeLog { report, backlog }: &ChangeLog) -> LogCheck {
    let path = report.application_path();
    let inspected = match backlog {
        Ok(backlog) => report.read_application(|application| inspect(report, backlog.unread_rows(), application)),
        Err(error) => Err(error.clone()),
    };
    let (journal, findings) = match inspected {
        Ok((journal, findings)) => (Some(journal), findings),
        Err(StoreError::Busy(_)) => (None, vec![Finding::ok(NAME, format!("not checked; {}", CaptureLog::LOCKED_OUT))]),
        // The catalog reports every other reason why the backlog cannot be read.
        Err(error) if backlog.is_err() && !matches!(error, StoreError::NoAccess { .. }) => (None, Vec::new()),
        Err(error) => {
            let fix = "fix the cause, unless only this user is affected; the daemon retries, and no change is lost";
            (None, vec![Finding::fail(NAME, report::describe_failure(&error, path), fix)])
        }
    };
    let application = CapturedDatabase { path: path.into(), journal, is_read_only: report.is_read_only() };
    LogCheck { application, findings }
}

fn inspect(report: &Report, unread: Option<u64>, conn: &Snapshot<'_>) -> Result<(Journal, Vec<Finding>), StoreError> {
    let mut findings = vec![describe(report, unread, &report.outdated(conn)?)];
    let tools = if report.is_read_only() { Vec::new() } else { migration_tools::find_for_log(conn)? };
    for tool in tools {
        findings.push(Finding::ok("migration tool", format!("not checked; {tool}")));
    }
    Ok((conn.journal, findings))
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
    Finding::ok(NAME, detail)
}
