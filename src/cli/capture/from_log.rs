//! The backfill of a table in another file, which the reader of its change log performs.
//!
//! The request is stored in the database. A daemon finds it there, and without one this process runs the reader.

use std::path::Path;
use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::stall::Stall;
use crate::cli::CliError;
use crate::cli::context::{self, Context};
use crate::cli::progress::Progress;
use crate::control::protocol::Request;
use crate::status::document::Status;
use crate::telemetry::shared_status::CaptureLog;
use outboxd_capture::Captures;
use outboxd_capture::backfill::BackfillKind;
use outboxd_capture::external::admin::report;
use outboxd_capture::external::reader::{LogReader, Next, ReaderSettings, WriteKind};
use outboxd_capture::external::write::job::Job;
use outboxd_setup::direct;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::sqlite::lock_file;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns when every row of the table has an event.
pub(super) fn backfill(
    context: &Context,
    table: &str,
    kind: BackfillKind,
    progress: &Progress,
) -> Result<(), CliError> {
    super::require_read_only_applied(context)?;
    let database = context.database();
    direct::write(database, |tx| report::request_backfill(tx, &context::actor(), table, kind))?;
    let rows = |conn: &Connection| match Captures::read(conn)? {
        Captures::Inline => Ok(None),
        Captures::External(report) => report.backfilled_rows(table),
    };
    let conn = direct::open(database)?;
    let mut reader = None;
    let mut shown = 0;
    let mut stall = Stall::default();
    let mut has_daemon = lock_file::has_relay(database);
    while let Some(done) = rows(&conn)? {
        progress.advance(done.saturating_sub(std::mem::replace(&mut shown, done)));
        let status: Option<Status> = if has_daemon { context.ask(&Request::Status)? } else { None };
        let log = status.and_then(|status| status.capture.log);
        let problem = log.and_then(CaptureLog::into_hindrance);
        if let Some(problem) = stall.lasting(problem, Instant::now()) {
            return Err(CliError::unavailable(problem));
        }
        if reader.is_none() && !has_daemon {
            reader = open_reader(database)?;
        }
        let mut write = |job: Job| direct::write(database, |tx| job.run(tx));
        let next = match &mut reader {
            Some(reader) if !has_daemon => {
                let next = reader.step(&mut write, false, Instant::now(), context::now());
                if let Some(write) = reader.status().overdue_write.filter(|write| write.kind != WriteKind::Prune) {
                    return Err(CliError::unavailable(write.to_string()));
                }
                reader.status().write_error.clone().map_or(next, Err)
            }
            _ => Ok(Next::After(POLL_INTERVAL)),
        };
        match next {
            Ok(Next::Now) => {}
            Ok(Next::After(pause) | Next::Change(pause)) => std::thread::sleep(pause.min(POLL_INTERVAL)),
            Err(StoreError::Busy(_)) => std::thread::sleep(POLL_INTERVAL),
            Err(error) => return Err(error.into()),
        }
        has_daemon = lock_file::has_relay(database);
    }
    Ok(())
}

/// Returns a reader with the settings that a daemon has last used, if one has.
fn open_reader(database: &Path) -> Result<Option<LogReader>, StoreError> {
    let own = direct::open(database)?;
    let settings = ReaderSettings::stored(&own, database)?;
    Ok(settings.map(|settings| LogReader::new(settings, own)))
}
