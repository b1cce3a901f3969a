//! `capture add --all`: one transaction per table, so that the application can write in between.

use super::report::CaptureReport;
use crate::cli::CliError;
use crate::cli::context::Context;
use crate::cli::control::PacedSession;
use crate::cli::progress::Progress;
use crate::control::protocol::Request;
use outboxd_capture::{self as capture, CaptureOptions, CaptureResult};
use outboxd_setup::direct;

/// Captures every table of the application with the same options.
pub(super) fn run(context: &Context, options: &CaptureOptions, dry_run: bool) -> Result<CaptureReport, CliError> {
    direct::read(context.database(), capture::require_inline)?;
    let mut names = direct::read(context.database(), capture::application_tables)?;
    names.retain(|name| !capture::belongs_to_tool(name));
    let progress = Progress::bar(context, "capture", names.len() as u64, "tables");
    let mut session = PacedSession::new(context);
    let mut tables = Vec::new();
    for table in names {
        let definition = CaptureOptions { table: table.clone(), ..options.clone() };
        let request = Request::CaptureAdd { definition, dry_run, skip_refused: true };
        let with_hint = |error: CliError| CliError {
            message: format!("{table}: {} (run the same command again to continue)", error.message),
            ..error
        };
        tables.extend(session.change::<Vec<CaptureResult>>(&request).map_err(with_hint)?);
        progress.advance(1);
    }
    Ok(CaptureReport { tables, dry_run, covers_all: true, advice: Vec::new() })
}
