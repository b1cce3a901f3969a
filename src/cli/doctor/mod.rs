//! `outboxd doctor`: finds problems that stop events from flowing, or soon will, and suggests a fix for each.
//!
//! The checks are read-only. Each submodule covers one area, and this module runs them in order and picks the exit
//! code.
//!
//! The database and its `-wal` and `-shm` files must only be accessed through SQLite or `stat`. Closing any other
//! descriptor of them would drop SQLite's POSIX locks.

mod access;
mod application;
mod captures;
mod daemon;
mod database;
mod nats;
pub(super) mod neighbours;

use crate::cli::context::Context;
use crate::cli::{CliError, Exit, findings, render};
use crate::config::{self, LoadOptions, Loaded, Place, Problem};
use outboxd_core::schema::check::{Finding, Level};

/// Runs `doctor`. Exits with 0 if all checks pass, 3 if there are warnings, and 1 if a check fails.
pub fn doctor(options: &LoadOptions, json: bool) -> Result<Exit, CliError> {
    let found = examine(options);
    let exit = match found.iter().map(|f| f.level).max() {
        Some(Level::Fail) => Exit::Failure,
        Some(Level::Warn) => Exit::Partly,
        Some(Level::Ok) | None => Exit::Ok,
    };
    render::with_exit(findings::show(&found, json), exit)
}

fn examine(options: &LoadOptions) -> Vec<Finding> {
    let (mut found, loaded) = configuration(options);
    // An invalid configuration may still name the database.
    let Ok(context) = Context::look_for(options) else { return found };
    let daemon = daemon::ask(&context);
    let pid = daemon::status(&daemon).and_then(|status| status.pid);
    let writer = access::writer(pid, loaded.as_ref().map(|l| l.path.as_path()));
    let neighbours = neighbours::examined(context.database(), pid);
    // Check ownership before opening the database. When running as root, SQLite changes the owner of `-wal` and `-shm`
    // to that of the database.
    found.extend(access::examine(context.database(), &writer));
    found.extend(loaded.as_ref().map(|loaded| access::secrets(loaded, &writer)));
    let (database_findings, exam) = database::examine(&context, &neighbours);
    found.extend(database_findings);
    found.extend(captures::examine(context.database()));
    found.push(neighbours::judge(&neighbours));
    found.push(neighbours::attached(&neighbours, exam.as_ref().is_some_and(|exam| exam.alone)));
    found.extend(nats::examine(&context, exam.as_ref(), daemon::status(&daemon)));
    found.extend(application::examine(context.config()));
    found.extend(daemon::judge(&context, &daemon, loaded.as_ref(), exam.as_ref()));
    found
}

fn configuration(options: &LoadOptions) -> (Vec<Finding>, Option<Loaded>) {
    const NAME: &str = "configuration";
    match config::load(options) {
        Ok(loaded) => {
            let warn = |p: &Problem| Finding::warn(NAME, p.message.clone(), format!("correct {}", p.place));
            let mut found: Vec<Finding> = loaded.warnings.iter().map(warn).collect();
            if found.is_empty() {
                found.push(Finding::ok(NAME, loaded.file()));
            }
            (found, Some(loaded))
        }
        Err(problems) => {
            let fix = |place: &Place| match place {
                Place::Nowhere => "outboxd config default > config.toml".to_owned(),
                place => format!("correct {place}, then run `outboxd config check`"),
            };
            (problems.0.iter().map(|p| Finding::fail(NAME, p.message.clone(), fix(&p.place))).collect(), None)
        }
    }
}
