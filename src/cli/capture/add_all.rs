//! `capture add --all`: one transaction per table, so that the application can write in between.

use std::time::Instant;

use serde_json::Value;

use super::backfill::MAX_PAUSE;
use super::report::{CaptureReport, warn};
use crate::cli::context::{self, Context};
use crate::cli::control::Session;
use crate::cli::progress::Progress;
use crate::cli::{CliError, Exit, db, render};
use crate::control::protocol::Request;
use crate::telemetry::humanize::count;
use outboxd_core::capture::{self, CaptureOptions};
use outboxd_core::maintenance::direct;

/// Captures every table of the application with the same options. Skipping a table is not a failure.
pub(super) fn run(context: &Context, options: &CaptureOptions, dry_run: bool, as_json: bool) -> Result<Exit, CliError> {
    let tables = direct::read(context.database(), capture::application_tables)?;
    let (mut session, progress) = (Session::new(context), Progress::bar("capture", tables.len() as u64, "tables"));
    let mut results = Vec::new();
    for table in tables {
        let started = Instant::now();
        let definition = CaptureOptions { table: table.clone(), ..options.clone() };
        let (_, result) =
            session.change(&Request::CaptureAdd { definition, dry_run, skip_refused: true }).map_err(|error| {
                CliError {
                    message: format!("{table}: {} (run the same command again to continue)", error.message),
                    ..error
                }
            })?;
        results.extend(result.as_array().into_iter().flatten().cloned());
        progress.advance(1);
        std::thread::sleep(started.elapsed().min(MAX_PAUSE));
    }
    drop(progress);
    let results = Value::Array(results);
    if as_json {
        return render::json(&results);
    }
    let reports: Vec<CaptureReport> = context::parse_result(results)?;
    let advice = if dry_run { String::new() } else { db::migration_tools(context.database())? };
    let text = summary(&reports, dry_run) + &advice;
    let written = render::text(&text);
    warn(&reports);
    written
}

/// Lists the tables that have a remark, followed by the totals. The output of a dry run is an SQL script.
fn summary(reports: &[CaptureReport], dry_run: bool) -> String {
    if reports.is_empty() {
        return format!("{}the database has no application tables\n", CaptureReport::comment_prefix(dry_run));
    }
    let scripts = reports.iter().filter(|report| !report.sql.is_empty());
    let remarks = reports.iter().filter(|report| report.sql.is_empty() && !report.detail.is_empty());
    let lines: String = scripts.chain(remarks).map(|report| report.text(dry_run, dry_run)).collect();
    let tally = ["captured", "refreshed", "unchanged", "skipped"].into_iter().filter_map(|state| {
        let tables = reports.iter().filter(|report| report.state == state).count();
        (tables > 0).then(|| format!("{tables} {}{state}", if dry_run { "would be " } else { "" }))
    });
    let tables = count(reports.len() as u64, "table");
    format!("{lines}{}{tables}: {}\n", CaptureReport::comment_prefix(dry_run), tally.collect::<Vec<_>>().join(", "))
}
