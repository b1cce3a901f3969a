//! `outboxd maintenance -- COMMAND`: runs a migration while no daemon has the database open.

mod child;

use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::ValueHint;

use crate::cli::context::{self, Context};
use crate::cli::{CliError, Exit, render};
use outboxd_core::maintenance::lock::{self, ExclusiveLock};
use outboxd_core::maintenance::session::Maintenance;
use outboxd_core::maintenance::session::Observer;
use outboxd_core::sqlite::connection::ConnectionSettings;
use outboxd_core::sqlite::error::{StoreError, chain};

/// The minimum time to wait for the application's lock. Giving up could leave the triggers missing.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub(super) struct MaintenanceArgs {
    /// Remove the capture triggers while COMMAND runs, for statements that fail with them
    #[arg(long)]
    drop_triggers: bool,
    /// Program to run and its arguments, executed without a shell
    #[arg(last = true, required = true, value_name = "COMMAND", value_hint = ValueHint::Other)]
    command: Vec<OsString>,
}

/// Rejects a command that would open the database during maintenance.
pub(super) fn reject_during_maintenance(context: Context) -> Result<Context, CliError> {
    lock::check(context.database())?;
    Ok(context)
}

/// Exits the process with the command's exit code, unless that is 0.
pub(super) fn run(context: &Context, options: &MaintenanceArgs) -> Result<Exit, CliError> {
    let (program, arguments) = options.command.split_first().ok_or_else(|| CliError::usage("COMMAND is missing"))?;
    let busy_timeout = context.config().database.busy_timeout.max(BUSY_TIMEOUT);
    let maintenance = Maintenance {
        database: context.database().to_owned(),
        settings: ConnectionSettings { busy_timeout, ..ConnectionSettings::default() },
        source: context.config().source.clone(),
        actor: context::actor(),
    };
    let terminal = Terminal::default();
    let not_run =
        |error: CliError| CliError { message: format!("{}; the command was not run", error.message), ..error };

    let _lock = ExclusiveLock::acquire(context.database()).map_err(|error| not_run(error.into()))?;
    // The arguments may hold secrets, so only the program goes into the audit log.
    let name = Path::new(program).display().to_string();
    maintenance.prepare(&name, options.drop_triggers, &terminal).map_err(|error| not_run(error.into()))?;

    let code = child::run(program, arguments, terminal.is_interrupted.clone()).unwrap_or_else(|error| {
        render::stderr(&format!("outboxd: cannot run {name}: {error}"));
        if error.kind() == std::io::ErrorKind::NotFound { 127 } else { 126 }
    });

    if let Err(error) = maintenance.finish(&terminal) {
        let message = format!("the command exited with {code}, but the maintenance is not finished: {}", chain(&error));
        let error = CliError { message, ..error.into() }
            .fix("the daemon finishes it as soon as it can; without a daemon, run `outboxd maintenance -- true`");
        if code == 0 {
            return Err(error);
        }
        render::stderr(&format!("outboxd: {error}"));
    }
    if code != 0 {
        std::process::exit(code);
    }
    Ok(Exit::Ok)
}

/// Prints to standard error, because standard output belongs to the command.
#[derive(Default)]
struct Terminal {
    is_interrupted: Arc<AtomicBool>,
}

impl Observer for Terminal {
    fn info(&self, message: &str) {
        render::stderr(&format!("outboxd: {message}"));
    }

    fn warn(&self, message: &str) {
        render::stderr(&format!("outboxd: warning: {message}"));
    }

    fn check(&self) -> Result<(), StoreError> {
        if self.is_interrupted.load(Ordering::Relaxed) {
            return Err(StoreError::Refused("interrupted by a signal".into()));
        }
        Ok(())
    }
}
