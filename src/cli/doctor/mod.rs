//! `outboxd doctor`: finds problems that stop events from flowing, or soon will, and suggests a fix for each.
//!
//! The checks are read-only. Each submodule examines one area. This module runs them in order, adds the problems that
//! the status has, and picks the exit code.
//!
//! Facts that the status has a field for are judged by the catalog of problems alone. A check judges for itself only
//! what the status lacks, such as NATS with this shell's credentials, or the processes that have the file open.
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

use crate::cli::context::{self, Context};
use crate::cli::findings::Format;
use crate::cli::service::Service;
use crate::cli::tenants::TenantSet;
use crate::cli::tenants::selection::Presence;
use crate::cli::tenants::status::read_table;
use crate::cli::{CliError, Exit, findings, render, status};
use crate::config::{self, LoadOptions, LoadedConfig, Location, Problem};
use crate::status::document::Status;
use crate::status::orphaned_wals;
use crate::status::problems::{self, Diagnosis};
use outboxd_admin::maintenance::check::{Finding, Level};
use outboxd_admin::reports::statistics::DatabaseStats;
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
        if let Err(maintenance) = status::check_maintenance(&context) {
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
    if let Ok(Some(status)) = context.ask::<Status>(&context.status_request()) {
        found.extend(daemon::check_running(&status, None));
        problems::merge(&mut found, Diagnosis::of_status(&status));
    }
    found
}

/// Returns the status of a file as far as the file tells it, which is nothing if it cannot be read.
fn stored_status(context: &Context) -> Status {
    let path = context.database();
    let stats = direct::read(path, |conn| DatabaseStats::read(conn, path, context::now(), || Ok(0)));
    status::of_file(context, &stats.unwrap_or_default())
}

/// Adds how a tenant compares with the others, which without a daemon only their files can tell.
fn with_peers(status: Status, context: &Context, configured: &Context) -> Status {
    let Some(name) = &context.config().tenant else { return status };
    let Ok(all) = TenantSet::list(configured) else { return status };
    read_table(&all).complete_status(name, status, context::now())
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
    let change_log = change_log::read(context.database());
    found.extend(change_log.iter().flat_map(|reading| reading.findings.clone()));
    found.extend(captures::check(context.database(), daemon::status(&daemon)));
    if let Some(file) = diagnostics.as_ref().and_then(|diagnostics| diagnostics.application.as_ref()) {
        let uses_triggers = direct::read(context.database(), read_only::uses_triggers).unwrap_or(false);
        found.extend(application_file::check(file, Locking::of_capture(!uses_triggers)));
    }
    found.extend(connection_cost::check(context.database()));
    if let Some(reading) = &change_log {
        found.extend(processes::check_external(&reading.application, context.database(), &neighbours, pid));
    } else {
        let alone = diagnostics.as_ref().is_some_and(|diagnostics| diagnostics.has_only_our_tables);
        found.extend(processes::check(&neighbours, alone, crate::platform::CAN_INSPECT_PROCESSES));
    }
    let running = daemon::status(&daemon);
    let mut status = running.cloned().unwrap_or_else(|| with_peers(stored_status(context), context, configured));
    if let Some(reading) = &change_log {
        reading.add_to(&mut status);
    }
    if status.database.orphaned_wals.is_empty() {
        status.database.orphaned_wals =
            orphaned_wals::list(context.database(), status.database.application.as_deref()).into();
    }
    let problems = Diagnosis::of_status(&status);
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
