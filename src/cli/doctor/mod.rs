//! `doctor`: everything that keeps events from flowing, or will, with the exact fix. Changes nothing.
//!
//! ```text
//! mod.rs        the order of the checks, the exit code     access.rs      owner, group and mode of the files
//! database.rs   the file, its disk, its log                neighbours.rs  other programs that have it open
//! nats.rs       server, stream, permissions, the inbox     daemon.rs      the daemon and its events
//! application.rs    where inbound events are posted        captures.rs    what captured tables publish
//! ```
//!
//! Invariant: the database, its -wal and its -shm are reached through the store and by stat alone; opened and closed by
//! anything else they would cost SQLite its locks.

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

/// `doctor [--json]`: exit 0 where all is well, 3 with warnings, 1 with a failure.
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
    // a refused file may still say where the database is
    let Ok(context) = Context::look_for(options) else { return found };
    let daemon = daemon::ask(&context);
    let pid = daemon::status(&daemon).and_then(|status| status.pid);
    let writer = access::writer(pid, loaded.as_ref().map(|l| l.path.as_path()));
    let neighbours = neighbours::examined(context.database(), pid);
    // before the file is opened: root's SQLite gives what lies beside it the owner of the database
    found.extend(access::examine(context.database(), &writer));
    found.extend(loaded.as_ref().map(|loaded| access::secrets(loaded, &writer)));
    let (on_file, exam) = database::examine(&context, &neighbours);
    found.extend(on_file);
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
                place => format!("correct {place}, then outboxd config check"),
            };
            (problems.0.iter().map(|p| Finding::fail(NAME, p.message.clone(), fix(&p.place))).collect(), None)
        }
    }
}
