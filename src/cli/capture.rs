//! `outboxd capture`: manages the captured tables.
//!
//! `list` reads the database directly. Changes go through the daemon if one is running.

mod add_all;
mod args;
pub mod backfill;
mod report;

use std::path::Path;

use serde_json::json;

use crate::cli::args::ChangeFlags;
use crate::cli::context::{self, Context};
use crate::cli::tenants::{FileUse, Scope};
use crate::cli::{CliError, Exit, control, db, render};
use crate::control::protocol::Request;
pub(super) use args::CaptureCommand;
use backfill::TableSelection;
use outboxd_core::capture;
use outboxd_core::capture::backfill::BackfillKind;
use outboxd_core::maintenance::direct;
use report::CaptureReport;

pub(super) fn dispatch(scope: Scope, command: CaptureCommand) -> Result<Exit, CliError> {
    let (file_use, json) = match &command {
        CaptureCommand::List { json } => (FileUse::Read, json),
        CaptureCommand::Refresh { json, .. } => (FileUse::Write, json),
        CaptureCommand::Add { change, .. }
        | CaptureCommand::Backfill { change, .. }
        | CaptureCommand::Remove { change, .. } => (FileUse::Write, &change.json),
    };
    scope.run("capture", file_use, json.json, |context| run(context, command.clone()))
}

fn run(context: &Context, command: CaptureCommand) -> Result<Exit, CliError> {
    match command {
        CaptureCommand::Add { table, all: _, backfill, options, change: ChangeFlags { dry_run, json } } => {
            let definition = options.definition(table.clone().unwrap_or_default());
            let exit = if table.is_some() {
                change(context, &Request::CaptureAdd { definition, dry_run, skip_refused: false }, dry_run, json.json)?
            } else {
                add_all::run(context, &definition, dry_run, json.json)?
            };
            if !backfill || exit != Exit::Ok {
                return Ok(exit);
            }
            let which = TableSelection::Incomplete(table.as_deref());
            backfill::backfill_tables(context, which, BackfillKind::Snapshot, false, false)
        }
        CaptureCommand::List { json } => list(context.database(), json.json),
        CaptureCommand::Refresh { tables, json } => {
            change(context, &Request::CaptureRefresh { tables }, false, json.json)
        }
        CaptureCommand::Backfill { table, all, missed: _, kind, change: ChangeFlags { dry_run, json } } => {
            match table {
                Some(table) => backfill::backfill_table(context, &table, kind, dry_run, json.json),
                None => backfill::backfill_tables(
                    context,
                    if all { TableSelection::All } else { TableSelection::Missed },
                    kind,
                    dry_run,
                    json.json,
                ),
            }
        }
        CaptureCommand::Remove { table, forget_versions, change: ChangeFlags { dry_run, json } } => {
            change(context, &Request::CaptureRemove { table, forget_versions, dry_run }, dry_run, json.json)
        }
    }
}

/// Captures a table with the default options, and prints the result.
pub(super) fn add_with_defaults(context: &Context, table: String) -> Result<Exit, CliError> {
    let definition = capture::CaptureOptions { table, ..Default::default() };
    let request = Request::CaptureAdd { definition, dry_run: false, skip_refused: false };
    let (exit, result) = control::change(context, &request)?;
    let reports: Vec<CaptureReport> = context::parse_result(result)?;
    let written = render::text(&report::text(&reports, false));
    report::warn(&reports);
    render::with_exit(written, exit)
}

/// Runs `capture list`. Exits with 0 even if some triggers are out of date.
pub fn list(database: &Path, as_json: bool) -> Result<Exit, CliError> {
    let captures = direct::read(database, capture::list)?;
    if as_json { render::json(&json!(captures)) } else { render::list(&report::listing(&captures), false) }
}

/// Runs `capture add`, `refresh` or `remove`. A dry run of `add` prints the triggers as an SQL script.
pub fn change(context: &Context, request: &Request, dry_run: bool, as_json: bool) -> Result<Exit, CliError> {
    let (exit, result) = control::change(context, request)?;
    if as_json {
        return render::with_exit(render::json(&result), exit);
    }
    let reports: Vec<CaptureReport> = context::parse_result(result)?;
    let mut text = report::text(&reports, dry_run);
    if matches!(request, Request::CaptureAdd { .. }) && !dry_run {
        text.push_str(&db::migration_tools(context.database())?);
    }
    let written = render::text(&text);
    report::warn(&reports);
    render::with_exit(written, exit)
}
