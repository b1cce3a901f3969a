//! `outboxd capture`: manages the captured tables.
//!
//! `list` reads the database directly. Changes go through the daemon if one is running.

mod add_all;
mod args;
mod backfill;
mod custom_events;
mod from_log;
pub(super) mod queries;
mod report;
pub(super) mod stall;
pub(super) mod verification;
mod warner;

use crate::cli::args::{ChangeFlags, JsonFlag};
use crate::cli::context::Context;
use crate::cli::control::{self, PacedSession};
use crate::cli::progress::Progress;
use crate::cli::report::Report;
use crate::cli::tenants::{FileUse, Scope};
use crate::cli::{CliError, Exit, db};
use crate::control::protocol::Request;
pub(super) use args::CaptureCommand;
use backfill::TableSelection;
use outboxd_capture::backfill::BackfillKind;
use outboxd_capture::external::admin::read_only;
use outboxd_capture::{self as capture, CaptureOptions};
use outboxd_setup::direct;
pub(super) use report::CaptureReport;
use report::{BackfilledCaptures, CaptureList};
use warner::Warner;

pub(super) fn dispatch(scope: &Scope, command: CaptureCommand) -> Result<Exit, CliError> {
    const LABEL: &str = "capture";
    let warner = &Warner::default();
    match command {
        CaptureCommand::Add { table, all: _, backfill, options, change: ChangeFlags { dry_run, json } } => {
            let definition = options.definition(table.clone().unwrap_or_default());
            let add = |context: &Context| {
                let report = match table {
                    Some(_) => add(context, definition.clone(), dry_run)?,
                    None => add_all::run(context, &definition, dry_run)?,
                };
                let advice = if dry_run { Vec::new() } else { db::advice::migration_tools(context.database())? };
                Ok(CaptureReport { advice, ..report })
            };
            if backfill {
                return add_and_backfill(scope, json, table.as_deref(), add);
            }
            scope.run(LABEL, FileUse::Write, json, add)
        }
        // It exits with 0 even if some triggers are out of date.
        CaptureCommand::List { json } => scope.run(LABEL, FileUse::Read, json, |context| {
            Ok(CaptureList(direct::read(context.database(), capture::list)?))
        }),
        CaptureCommand::Refresh { tables, json } => {
            let request = Request::CaptureRefresh { tables };
            scope.run(LABEL, FileUse::Write, json, |context| change(context, &request, false))
        }
        CaptureCommand::Backfill { table: Some(table), kind, change, .. } => {
            scope.run(LABEL, FileUse::Write, change.json, |context| {
                backfill::backfill_table(context, warner, &table, kind, change.dry_run)
            })
        }
        CaptureCommand::Backfill { table: None, all, missed: _, kind, change } => {
            let which = if all { TableSelection::All } else { TableSelection::Missed };
            scope.run(LABEL, FileUse::Write, change.json, |context| {
                backfill::backfill_tables(context, warner, which, kind, change.dry_run)
            })
        }
        CaptureCommand::Remove { table, forget_versions, change: ChangeFlags { dry_run, json } } => {
            let request = Request::CaptureRemove { table, forget_versions, dry_run };
            scope.run(LABEL, FileUse::Write, json, |context| change(context, &request, dry_run))
        }
    }
}

/// Refuses a command that would write the application's file, because no daemon has applied `capture.read_only` yet.
pub(super) fn require_read_only_applied(context: &Context) -> Result<(), CliError> {
    // The command reports an outbox that cannot be read.
    let uses_triggers = || direct::read(context.database(), read_only::uses_triggers).unwrap_or(false);
    if context.config().capture.read_only && uses_triggers() {
        let message =
            "capture.read_only is set, but the capture still uses triggers and a change log; nothing was changed";
        let fix = format!("stop or restart the daemon, and {}", read_only::removal_advice());
        return Err(CliError::config(message).fix(fix));
    }
    Ok(())
}

/// Captures one table. A dry run reports the triggers as an SQL script.
pub(super) fn add(context: &Context, definition: CaptureOptions, dry_run: bool) -> Result<CaptureReport, CliError> {
    let mut session = PacedSession::new(context);
    let tables = session.change(&Request::CaptureAdd { definition, dry_run, skip_refused: false })?;
    let mut report = CaptureReport { tables, dry_run, ..CaptureReport::default() };
    for excluded in report.tables.iter_mut().filter_map(|table| table.excluded.as_mut()) {
        let _progress = excluded.remaining.map(|_| Progress::spinner(context, "exclude"));
        while excluded.remaining.is_some() {
            *excluded = session.change(&Request::CaptureExclude { aggregate_type: excluded.aggregate_type.clone() })?;
        }
    }
    Ok(report)
}

fn change(context: &Context, request: &Request, dry_run: bool) -> Result<CaptureReport, CliError> {
    Ok(CaptureReport { tables: control::change(context, request)?, dry_run, ..CaptureReport::default() })
}

/// Runs `capture add --backfill` for one `table` or for all.
fn add_and_backfill(
    scope: &Scope,
    json: JsonFlag,
    table: Option<&str>,
    add: impl Fn(&Context) -> Result<CaptureReport, CliError> + Sync,
) -> Result<Exit, CliError> {
    let backfill = |context: &Context, warner: &Warner| {
        backfill::backfill_tables(context, warner, TableSelection::Incomplete(table), BackfillKind::Snapshot, false)
    };
    let warner = Warner::default();
    match scope {
        // The report has the warnings, and comes first.
        Scope::File(context) if !json.json => match json.print(&add(context)?)? {
            Exit::Ok => json.print(&backfill(context, &Warner::silent())?),
            exit => Ok(exit),
        },
        _ => scope.run("capture", FileUse::Write, json, |context| {
            let added = add(context)?;
            let backfilled = (added.exit() == Exit::Ok).then(|| backfill(context, &warner)).transpose()?;
            Ok(BackfilledCaptures { added, backfilled })
        }),
    }
}
