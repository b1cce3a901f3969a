//! `outboxd maintenance -- COMMAND`: runs a migration while no daemon has the database open.

mod all_tenants;
mod child;

use std::collections::HashSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::ValueHint;
use parking_lot::Mutex;

use crate::cli::context::{self, Context};
use crate::cli::tenants::Scope;
use crate::cli::{CliError, Exit, render};
use outboxd_admin::maintenance::lock::{self, DirectoryLock, ExclusiveLock};
use outboxd_admin::maintenance::session::{Maintenance, Observer};
use outboxd_capture::external::admin::read_only;
use outboxd_setup::direct;
use outboxd_store::sqlite::connection::{ConnectionSettings, parent_dir};
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::suggest;
use outboxd_tenants::{self as tenants, removal};

/// The minimum time to wait for the application's lock. Giving up could leave the triggers missing.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub(super) struct MaintenanceArgs {
    /// Remove the capture triggers while COMMAND runs, for statements that fail if the triggers exist. If the capture
    /// is read-only, the triggers are not created again
    #[arg(long)]
    drop_triggers: bool,
    /// Program to run and its arguments, executed without a shell
    #[arg(last = true, required = true, value_name = "COMMAND", value_hint = ValueHint::Other)]
    command: Vec<OsString>,
}

/// Exits the process with the command's exit code, unless that is 0.
pub(super) fn run(scope: &Scope, options: &MaintenanceArgs) -> Result<Exit, CliError> {
    let (program, arguments) = options.command.split_first().ok_or_else(|| CliError::usage("COMMAND is missing"))?;
    // The arguments may hold secrets, so only the program goes into the audit log.
    let name = Path::new(program).display().to_string();
    let steps = Steps {
        program: &name,
        drop_triggers: options.drop_triggers,
        is_interrupted: Arc::default(),
        prepared: Mutex::default(),
    };
    let not_run =
        |error: CliError| CliError { message: format!("{}; the command was not run", error.message), ..error };

    let _lock = match scope {
        Scope::File(context) => HeldLock::File { _lock: prepare_file(context, &steps).map_err(not_run)? },
        Scope::Tenants(all) => HeldLock::Directory { _lock: all_tenants::prepare(all, &steps).map_err(not_run)? },
    };

    let code = child::run(program, arguments, steps.is_interrupted.clone()).unwrap_or_else(|error| {
        render::stderr(&format!("outboxd: cannot run {name}: {error}"));
        if error.kind() == std::io::ErrorKind::NotFound { 127 } else { 126 }
    });

    let finished = match scope {
        Scope::File(context) => steps.finish(context, &steps.terminal()).map_err(CliError::from),
        Scope::Tenants(all) => all_tenants::finish(all, &steps),
    };
    if let Err(error) = finished {
        let message = format!("the command exited with {code}, but the maintenance is not finished: {}", error.message);
        let error = CliError { message, ..error }.fix(format!(
            "fix the cause, and if the file is damaged, use `{restore}`; the daemon then finishes the maintenance; if \
             no daemon is running, finish it with `{maintenance}`",
            restore = suggest!(DbRestore, "FILE"),
            maintenance = suggest!(Maintenance, "--", "true")
        ));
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

/// What keeps the daemons out until the maintenance ends.
enum HeldLock {
    File { _lock: ExclusiveLock },
    Directory { _lock: DirectoryLock },
}

fn prepare_file(context: &Context, steps: &Steps<'_>) -> Result<ExclusiveLock, CliError> {
    tenants::check_maintenance(context.config().configured_path())?;
    lock::check_before_creating(context.database(), &maintenance_of(context).settings)?;
    let lock = ExclusiveLock::acquire(context.database())?;
    steps.prepare(context, &steps.terminal())?;
    Ok(lock)
}

/// The work on one file before and after the command.
struct Steps<'a> {
    program: &'a str,
    drop_triggers: bool,
    is_interrupted: Arc<AtomicBool>,
    prepared: Mutex<HashSet<PathBuf>>,
}

impl Steps<'_> {
    /// Returns an observer that prints each message at once.
    fn terminal(&self) -> Messages<'_> {
        Messages { is_interrupted: &self.is_interrupted, collected: None }
    }

    /// Runs a step on one of many files, and returns its messages.
    fn collect(&self, step: impl FnOnce(&Messages<'_>) -> Result<(), StoreError>) -> Result<Vec<String>, CliError> {
        let messages = Messages { is_interrupted: &self.is_interrupted, collected: Some(Mutex::default()) };
        step(&messages)?;
        Ok(messages.collected.unwrap_or_default().into_inner())
    }

    fn prepare(&self, context: &Context, messages: &Messages<'_>) -> Result<(), StoreError> {
        if self.drop_triggers && context.config().capture.read_only {
            direct::write(context.database(), read_only::enable)?;
        }
        maintenance_of(context).prepare(self.program, self.drop_triggers, messages)?;
        self.prepared.lock().insert(context.database().to_owned());
        Ok(())
    }

    fn has_prepared(&self, context: &Context) -> bool {
        self.prepared.lock().contains(context.database())
    }

    fn finish(&self, context: &Context, messages: &Messages<'_>) -> Result<(), StoreError> {
        let database = context.database();
        if !is_gone(database) {
            return maintenance_of(context).finish(messages);
        }
        if context.config().tenant.is_none() {
            messages
                .info(&format!("{} is gone, so any daemon that was running on that file exits", database.display()));
        }
        self.forget(database, messages)
    }

    /// Cleans up after a file that the command has removed or moved.
    fn forget(&self, path: &Path, messages: &Messages<'_>) -> Result<(), StoreError> {
        // Our files are beside the target of a symbolic link.
        let database = path.read_link().map_or_else(|_| path.to_owned(), |target| parent_dir(path).join(target));
        if let Some(kept) = removal::clear_name(&database, context::now())? {
            messages.warn(&format!(
                "{} is gone, but its latest commits are in its WAL, which is now {}; if the file was moved, rename the \
                 WAL to the file's new name plus -wal before the file is used; if the file was deleted, delete the WAL \
                 too",
                database.display(),
                kept.display()
            ));
        }
        Ok(())
    }
}

fn maintenance_of(context: &Context) -> Maintenance {
    let busy_timeout = context.config().database.busy_timeout.max(BUSY_TIMEOUT);
    Maintenance {
        database: context.database().to_owned(),
        settings: ConnectionSettings { busy_timeout, ..ConnectionSettings::default() },
        source: context.config().source.clone(),
        actor: context::actor(),
    }
}

fn is_gone(database: &Path) -> bool {
    database.try_exists().is_ok_and(|exists| !exists)
}

/// The messages of a step. They go to standard error, because standard output belongs to the command.
struct Messages<'a> {
    is_interrupted: &'a AtomicBool,
    /// `None` if they are printed at once.
    collected: Option<Mutex<Vec<String>>>,
}

impl Observer for Messages<'_> {
    fn info(&self, message: &str) {
        let line = format!("outboxd: {message}");
        match &self.collected {
            Some(lines) => lines.lock().push(line),
            None => render::stderr(&line),
        }
    }

    fn warn(&self, message: &str) {
        self.info(&format!("warning: {message}"));
    }

    fn check(&self) -> Result<(), StoreError> {
        if self.is_interrupted.load(Ordering::Relaxed) {
            return Err(StoreError::Refused("interrupted by a signal".into()));
        }
        Ok(())
    }
}
