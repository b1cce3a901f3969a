//! `outboxd doctor`: finds problems that stop events from flowing, or soon will, and suggests a fix for each.
//!
//! The checks are read-only. Each submodule examines one area. This module runs them in order, adds the problems that
//! the status has, and picks the exit code.
//!
//! What a snapshot has is judged by the catalog of problems alone. A check judges for itself only what no
//! snapshot has, such as NATS with this shell's credentials, or the processes that have the file open.
//!
//! The database and its `-wal` and `-shm` files must only be accessed through SQLite or `stat`. Closing any other
//! descriptor of them would drop SQLite's POSIX locks.

mod application;
mod application_file;
mod captures;
mod change_log;
mod connection_cost;
mod daemon;
mod database;
mod nats;
mod permissions;
pub(crate) mod processes;
mod tenants;
mod waiting;
mod webhooks;

use std::cmp::Reverse;

use crate::cli::context::Context;
use crate::cli::findings::Format;
use crate::cli::service::Service;
use crate::cli::tenants::TenantSet;
use crate::cli::tenants::selection::Presence;
use crate::cli::tenants::status::read_table;
use crate::cli::{CliError, Exit, findings, render, status};
use crate::config::{self, LoadOptions, LoadedConfig, Location, Problem};
use crate::status::document::Diagnosed;
use crate::status::files::{self, FileStatus, Published, Silence};
use crate::status::problems::{self, ProblemKind};
use outboxd_admin::maintenance::check::{Finding, Level};
use outboxd_capture::external::admin::read_only;
use outboxd_setup::direct;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::sqlite::guest::Locking;
use outboxd_store::suggest;

/// Runs `doctor`. Exits with 0 if all checks pass, 3 if there are warnings, and 1 if a check fails.
pub(super) fn doctor(options: &LoadOptions, service: Option<&Service>, format: Format) -> Result<Exit, CliError> {
    let (mut found, loaded) = configuration(options);
    // An invalid configuration may still name the database.
    if let Ok(configured) = Context::load_quietly(options) {
        let context = configured.clone().select(options, Presence::Required)?;
        if let Err(maintenance) = files::check_maintenance(context.config()) {
            found.extend(during_maintenance(&context, &maintenance));
        } else if context.config().tenant_pattern().is_none() {
            found.extend(run_checks(&context, &configured, loaded, service));
        } else {
            match TenantSet::list(&context) {
                Ok(all) => return tenants::doctor(&all, found, loaded.as_ref(), service, format),
                Err(error) => found.push(Finding::fail("tenants", error.message, error.fix.unwrap_or_default())),
            }
        }
    }
    if format != Format::Json {
        found.sort_by_key(|finding| Reverse(finding.level));
    }
    render::with_exit(findings::show(&found, format), exit(found.iter().map(|f| f.level).max()))
}

fn exit(worst: Option<Level>) -> Exit {
    match worst {
        Some(Level::Fail) => Exit::Failure,
        Some(Level::Warn) => Exit::Partial,
        Some(Level::Ok) | None => Exit::Ok,
    }
}

/// Reports only the maintenance and the daemon. Opening the database could get in the way of the migration, and what
/// it showed would be out of date in a moment.
fn during_maintenance(context: &Context, maintenance: &StoreError) -> Vec<Finding> {
    let mut found = vec![database::unreadable(context, maintenance)];
    if let Ok(Some(Diagnosed { status, problems })) = daemon::ask(context) {
        found.extend(daemon::check_running(&status, None));
        problems::merge(&mut found, problems);
    }
    found
}

/// Diagnoses a file that has no daemon. Only the other tenants' files can tell how a tenant compares with them.
fn diagnose_file(file: &FileStatus, context: &Context, configured: &Context) -> Diagnosed {
    if let Some(name) = &context.config().tenant
        && let Ok(all) = TenantSet::list(configured)
    {
        return read_table(&all).view_of_file(name, file.snapshot(), Diagnosed::new);
    }
    Diagnosed::new(&file.snapshot())
}

/// Adds the problems of the files beside the database. A standby does not read the application's file, and the row of a
/// tenant has no WALs that were set aside.
fn complete(mut answer: Diagnosed, file: &FileStatus) -> Diagnosed {
    use ProblemKind::{CaptureBehind, CaptureStopped, EmitIgnored, EventsStranded, TriggersUnused, WalOrphaned};
    let kinds = [WalOrphaned, CaptureStopped, CaptureBehind, TriggersUnused, EmitIgnored, EventsStranded];
    let mut others = Diagnosed::new(&file.snapshot()).problems;
    others.retain(|problem| kinds.contains(&problem.kind) && !problem.is_in(&answer.problems));
    answer.problems.extend(others);
    answer
}

/// Checks one file. `configured` is its context before `--tenant` was applied.
fn run_checks(
    context: &Context,
    configured: &Context,
    loaded: Option<LoadedConfig>,
    service: Option<&Service>,
) -> Vec<Finding> {
    let mut found = Vec::new();
    let daemon = daemon::query_status(context);
    let pid = daemon::status(&daemon).and_then(|status| status.pid);
    let writer = permissions::daemon_credentials(&daemon, service);
    let neighbours = processes::inspect(context.database(), pid);
    // Check ownership before opening the database. When running as root, SQLite changes the owner of `-wal` and `-shm`
    // to that of the database.
    found.extend(permissions::check_database(context.database(), &writer));
    found.extend(loaded.as_ref().map(|loaded| permissions::check_secrets(loaded, &writer)));
    let (database_findings, diagnostics) = database::check(context, &neighbours);
    found.extend(database_findings);
    let file = status::file_reader(context, Silence::default()).read(Published::Skip);
    let change_log = file.change_log.as_ref().map(change_log::check);
    found.extend(change_log.iter().flat_map(|reading| reading.findings.clone()));
    found.extend(captures::check(context.database(), daemon::status(&daemon)));
    if let Some(application) = diagnostics.as_ref().and_then(|diagnostics| diagnostics.application.as_ref()) {
        let uses_triggers = direct::read(context.database(), read_only::uses_triggers).unwrap_or(false);
        found.extend(application_file::check(application, Locking::of_capture(!uses_triggers)));
    }
    found.extend(connection_cost::check(context.database()));
    if let Some(reading) = &change_log {
        found.extend(processes::check_external(&reading.application, context.database(), &neighbours, pid));
    } else {
        let alone = diagnostics.as_ref().is_some_and(|diagnostics| diagnostics.has_only_our_tables);
        found.extend(processes::check(&neighbours, alone, crate::platform::CAN_INSPECT_PROCESSES));
    }
    let running = daemon::status(&daemon);
    let Diagnosed { status, problems } = match daemon::answer(&daemon) {
        Some(answer) => complete(answer.clone(), &file),
        None => diagnose_file(&file, context, configured),
    };
    // The counts of a database that cannot be read are not zero.
    let counted = if diagnostics.is_some() { Some(&status) } else { None };
    found.extend(nats::check(context, diagnostics.as_ref(), running));
    found.extend(webhooks::check(context.config(), running.or(counted), &problems));
    found.extend(application::check(context.config()));
    // `dev` overrides parts of the file, so its running configuration cannot be compared with it.
    let comparable = if context.has_private_broker() { None } else { loaded.as_ref() };
    found.extend(daemon::check(context, &daemon, service, comparable, status.capture.external.as_deref()));
    found.extend(counted.into_iter().flat_map(daemon::describe_events));
    found.extend(diagnostics.iter().flat_map(|diagnostics| waiting::check(context, diagnostics)));
    problems::merge(&mut found, problems);
    found
}

fn configuration(options: &LoadOptions) -> (Vec<Finding>, Option<LoadedConfig>) {
    const NAME: &str = "configuration";
    let fix = |place: &Location| match place {
        Location::Unknown => format!("{} > config.toml", suggest!(ConfigDefault)),
        place => format!("correct {place}, then run `{}`", suggest!(ConfigCheck)),
    };
    let fail = |p: &Problem| Finding::fail(NAME, p.message.clone(), fix(&p.location));
    match config::load(options) {
        Ok(loaded) => {
            let warn = |p: &Problem| Finding::warn(NAME, p.message.clone(), format!("correct {}", p.location));
            let mut found: Vec<Finding> = loaded.inbox_errors.iter().map(fail).collect();
            found.extend(loaded.warnings.iter().map(warn));
            if found.is_empty() {
                found.push(Finding::ok(NAME, loaded.display_path()));
            }
            (found, Some(loaded))
        }
        Err(problems) => (problems.0.iter().map(fail).collect(), None),
    }
}
