//! The command line for one file per tenant.
//!
//! With `--tenant`, the [`Context`] is that of one file, and commands run as they do on any database. Without it, a
//! command that covers all files gets a [`TenantSet`]. [`TenantSet::visit`] runs a job on each file, and
//! [`TenantSet::repeat`] runs a whole single-file command on each and merges the reports.

pub(super) mod commands;
pub(super) mod findings;
pub(super) mod groups;
pub(super) mod identity;
pub(super) mod remove;
mod repeat;
pub(super) mod selection;
pub(super) mod status;
mod summary;

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;

use parking_lot::Mutex;

use crate::cli::args::JsonFlag;
use crate::cli::context::{self, Context};
use crate::cli::progress::Progress;
use crate::cli::report::Report;
use crate::cli::{CliError, Exit};
use outboxd_admin::maintenance::lock;
use outboxd_store::sqlite::claim::FileClaim;
use outboxd_store::suggest;
use outboxd_store::suggestion::Target;
use outboxd_tenants::inspect::{self, InspectCache, InspectSettings};
use outboxd_tenants::pattern::TenantPattern;
use outboxd_tenants::types::{Inspection, TenantName, WithStats};
pub(super) use summary::{FileError, OfTenant, Summary};

/// The number of files that are worked on at once. Most of the time is spent waiting for syncs and locks.
const WORKERS: usize = 8;

/// What a command that can cover all tenants works on.
pub(super) enum Scope {
    File(Box<Context>),
    Tenants(Box<TenantSet>),
}

impl Scope {
    /// # Errors
    /// Fails if the tenants cannot be listed.
    pub(super) fn of(context: Context) -> Result<Self, CliError> {
        if context.config().tenant_pattern().is_none() {
            return Ok(Self::File(Box::new(context)));
        }
        context.require_valid()?;
        Ok(Self::Tenants(Box::new(TenantSet::list(&context)?)))
    }

    /// Like [`Scope::of`], but rejects a context that is not [available](Context::available).
    pub(super) fn available(context: Context) -> Result<Self, CliError> {
        context.available().and_then(Self::of)
    }

    /// Runs a command on the file and prints its report, or [repeats](TenantSet::repeat) it for each tenant.
    pub(super) fn run<R: Report + Send>(
        &self,
        label: &'static str,
        file_use: FileUse,
        json: JsonFlag,
        command: impl Fn(&Context) -> Result<R, CliError> + Sync,
    ) -> Result<Exit, CliError> {
        match self {
            Self::File(context) => json.print(&command(context)?),
            Self::Tenants(tenants) => tenants.repeat(label, file_use, json.json, command),
        }
    }
}

/// What a job does with a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileUse {
    Read,
    Write,
    /// It creates our tables, so a file without them is not skipped.
    Initialize,
}

/// The tenants that had a file when the command started.
pub(super) struct TenantSet {
    context: Context,
    pattern: TenantPattern,
    names: Vec<TenantName>,
    settings: InspectSettings,
}

/// What became of one file.
enum Visit<T> {
    Done(T),
    Failed(CliError),
    Uninitialized,
    Removed,
}

impl TenantSet {
    /// Lists the files of a context that has a pattern.
    ///
    /// # Errors
    /// Fails if there is no pattern, or its directory cannot be read.
    pub(super) fn list(context: &Context) -> Result<Self, CliError> {
        let context = context.clone();
        let pattern = selection::require_pattern(context.config())?;
        let names = pattern.list().map_err(|error| {
            let fix = match error.kind() {
                ErrorKind::NotFound => {
                    let init = suggest!(DbInit, "--tenant", "NAME");
                    format!("create the first file with `{init}`, or correct database.path")
                }
                _ => "run the command as root or as the owner of the directory, or correct database.path".into(),
            };
            CliError::unavailable(format!("cannot list the tenants in {}: {error}", pattern.root().display())).fix(fix)
        })?;
        let settings = InspectSettings { checkpoints: false, empties_abandoned_wal: false, ..context.config().into() };
        Ok(Self { context, pattern, names, settings })
    }

    /// Returns the context of the pattern, whose database is no file.
    pub(super) fn context(&self) -> &Context {
        &self.context
    }

    pub(super) fn pattern(&self) -> &TenantPattern {
        &self.pattern
    }

    pub(super) fn names(&self) -> &[TenantName] {
        &self.names
    }

    /// Runs `job` on each file, and passes each result to `collect`, in no particular order. An error affects only its
    /// own file. A job must print nothing.
    pub(super) fn visit<T: Send>(
        &self,
        label: &'static str,
        file_use: FileUse,
        job: impl Fn(&Context) -> Result<T, CliError> + Sync,
        mut collect: impl FnMut(TenantName, T),
    ) -> Summary<'_> {
        let mut summary = Summary::new(&self.pattern);
        let visit = |name: &TenantName| {
            Target::for_tenant(name).enter(|| self.visit_file(name, file_use, &job)).unwrap_or_else(Visit::Failed)
        };
        self.in_parallel(label, visit, |name, visit| match visit {
            Visit::Done(value) => {
                summary.done += 1;
                collect(name, value);
            }
            Visit::Failed(error) => drop(summary.failed.insert(name, error)),
            Visit::Uninitialized => drop(summary.skipped.insert(name)),
            Visit::Removed => {}
        });
        summary
    }

    fn visit_file<T>(
        &self,
        name: &str,
        file_use: FileUse,
        job: impl Fn(&Context) -> Result<T, CliError>,
    ) -> Result<Visit<T>, CliError> {
        // Opening a file without our tables could convert it to WAL mode. Other problems are left to the job.
        let path = self.pattern.path(name);
        let cache = &mut InspectCache::default();
        match inspect::inspect_file(&path, name, &self.settings, cache, WithStats::Never, context::now()).inspection {
            Inspection::Missing => return Ok(Visit::Removed),
            Inspection::Uninitialized if file_use != FileUse::Initialize => return Ok(Visit::Uninitialized),
            _ => {}
        }
        let context = self.context.for_one_of_many(name);
        lock::check(context.database())?;
        // Its end closes the descriptors that would otherwise be kept for as long as the file exists.
        let claim = FileClaim::acquire(context.database())?;
        let result = job(&context);
        claim.release(file_use != FileUse::Read);
        Ok(Visit::Done(result?))
    }

    /// Calls `job` for each name on worker threads, and `collect` on this one, which also shows the progress.
    fn in_parallel<T: Send>(
        &self,
        label: &'static str,
        job: impl Fn(&TenantName) -> T + Sync,
        mut collect: impl FnMut(TenantName, T),
    ) {
        let results = Mutex::new(VecDeque::new());
        let run = |name: &TenantName| {
            let result = job(name);
            results.lock().push_back((name.clone(), result));
        };
        self.run_workers(label, &run, &mut || {
            let (name, result) = results.lock().pop_front().expect("a finished job has left its result");
            collect(name, result);
        });
    }

    /// Calls `on_finished` on this thread after each job. This is not generic, so its threads are compiled only once.
    fn run_workers(&self, label: &'static str, job: &(dyn Fn(&TenantName) + Sync), on_finished: &mut dyn FnMut()) {
        let progress = Progress::bar(&self.context, label, self.names.len() as u64, "tenants");
        let next = AtomicUsize::new(0);
        let (finished, received) = mpsc::sync_channel(WORKERS);
        std::thread::scope(|scope| {
            for finished in vec![finished; WORKERS] {
                let next = &next;
                scope.spawn(move || {
                    while let Some(name) = self.names.get(next.fetch_add(1, Ordering::Relaxed)) {
                        job(name);
                        if finished.send(()).is_err() {
                            break;
                        }
                    }
                });
            }
            for () in received {
                on_finished();
                progress.advance(1);
            }
        });
    }
}
