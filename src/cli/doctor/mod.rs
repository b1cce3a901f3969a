//! `outboxd doctor`: finds problems that stop events from flowing, or soon will, and suggests a fix for each.
//!
//! The checks are read-only. Each submodule covers one area, and this module runs them in order and picks the exit
//! code.
//!
//! The database and its `-wal` and `-shm` files must only be accessed through SQLite or `stat`. Closing any other
//! descriptor of them would drop SQLite's POSIX locks.

mod application;
mod captures;
mod daemon;
mod database;
mod nats;
mod permissions;
pub(crate) mod processes;
mod tenants;
mod waiting;
mod webhooks;

use crate::cli::context::Context;
use crate::cli::tenants::TenantSet;
use crate::cli::tenants::selection::Presence;
use crate::cli::{CliError, Exit, findings, render};
use crate::config::{self, LoadOptions, LoadedConfig, Location, Problem};
use outboxd_core::maintenance::check::{Finding, Level};
use outboxd_core::suggest;

/// Runs `doctor`. Exits with 0 if all checks pass, 3 if there are warnings, and 1 if a check fails.
pub fn doctor(options: &LoadOptions, json: bool) -> Result<Exit, CliError> {
    let (mut found, loaded) = configuration(options);
    // An invalid configuration may still name the database.
    if let Ok(context) = Context::load_quietly(options) {
        let context = context.select(options, Presence::Required)?;
        match context.config().tenant_pattern().map(|_| TenantSet::list(&context)) {
            None => found.extend(run_checks(&context, loaded)),
            Some(Ok(all)) => return tenants::doctor(&all, found, loaded.as_ref(), json),
            Some(Err(error)) => found.push(Finding::fail("tenants", error.message, error.fix.unwrap_or_default())),
        }
    }
    render::with_exit(findings::show(&found, json), exit(found.iter().map(|f| f.level).max()))
}

fn exit(worst: Option<Level>) -> Exit {
    match worst {
        Some(Level::Fail) => Exit::Failure,
        Some(Level::Warn) => Exit::Partial,
        Some(Level::Ok) | None => Exit::Ok,
    }
}

fn run_checks(context: &Context, loaded: Option<LoadedConfig>) -> Vec<Finding> {
    let mut found = Vec::new();
    let daemon = daemon::query_status(context);
    let pid = daemon::status(&daemon).and_then(|status| status.pid);
    let writer = permissions::daemon_credentials(pid, loaded.as_ref().map(|l| l.path.as_path()));
    let neighbours = processes::inspect(context.database(), pid);
    // Check ownership before opening the database. When running as root, SQLite changes the owner of `-wal` and `-shm`
    // to that of the database.
    found.extend(permissions::check_database(context.database(), &writer));
    found.extend(loaded.as_ref().map(|loaded| permissions::check_secrets(loaded, &writer)));
    let (database_findings, diagnostics) = database::check(context, &neighbours);
    found.extend(database_findings);
    found.extend(daemon::status(&daemon).and_then(|status| status.tenant.as_ref()).and_then(tenants::check_relay));
    found.extend(captures::check(context.database()));
    let alone = diagnostics.as_ref().is_some_and(|diagnostics| diagnostics.has_only_our_tables);
    found.extend(processes::check(&neighbours, alone, crate::platform::CAN_INSPECT_PROCESSES));
    found.extend(nats::check(context, diagnostics.as_ref(), daemon::status(&daemon)));
    found.extend(webhooks::check(context, diagnostics.as_ref(), daemon::status(&daemon)));
    found.extend(application::check(context.config()));
    // `dev` overrides parts of the file, so its running configuration cannot be compared with it.
    let comparable = loaded.as_ref().filter(|_| !context.has_private_broker());
    found.extend(daemon::check(context, &daemon, comparable, diagnostics.as_ref()));
    found.extend(diagnostics.iter().flat_map(|diagnostics| waiting::check(context, diagnostics)));
    found
}

fn configuration(options: &LoadOptions) -> (Vec<Finding>, Option<LoadedConfig>) {
    const NAME: &str = "configuration";
    match config::load(options) {
        Ok(loaded) => {
            let warn = |p: &Problem| Finding::warn(NAME, p.message.clone(), format!("correct {}", p.location));
            let mut found: Vec<Finding> = loaded.warnings.iter().map(warn).collect();
            if found.is_empty() {
                found.push(Finding::ok(NAME, loaded.display_path()));
            }
            (found, Some(loaded))
        }
        Err(problems) => {
            let fix = |place: &Location| match place {
                Location::Unknown => format!("{} > config.toml", suggest!(ConfigDefault)),
                place => format!("correct {place}, then run `{check}`", check = suggest!(ConfigCheck)),
            };
            (problems.0.iter().map(|p| Finding::fail(NAME, p.message.clone(), fix(&p.location))).collect(), None)
        }
    }
}
