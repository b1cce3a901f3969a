//! `outboxd db`. These commands access the database directly instead of going through the daemon.

pub(super) mod advice;
mod args;
mod backup;
mod init;
mod migrate;
pub(super) mod prune;
mod uninstall;

use std::path::PathBuf;

use crate::cli::context::{self, Context};
use crate::cli::findings::Format;
use crate::cli::progress::Progress;
use crate::cli::tenants::selection::Presence;
use crate::cli::tenants::{self, FileUse, Scope};
use crate::cli::{CliError, Exit, findings, render};
use crate::config::LoadOptions;
use crate::control::client::GreetingOutcome;
use crate::status::supervision::Supervision;
pub(super) use args::DbCommand;
use outboxd_admin::maintenance::check::{self, Level};
use outboxd_admin::maintenance::lock::ExclusiveLock;
use outboxd_admin::maintenance::migrate::MigrateOptions;
use outboxd_store::schema;
use outboxd_store::suggestion::Target;

pub(super) fn dispatch(load: LoadOptions, command: DbCommand) -> Result<Exit, CliError> {
    let existing = || Context::load_any(&load)?.valid();
    let creatable = |load: &LoadOptions| Context::load_with(load, Presence::Optional)?.valid();
    match command {
        DbCommand::Init { file, example, json } => {
            let context = creatable(&with_file(&load, file))?;
            Scope::of(context)?.run("init", FileUse::Initialize, json, |context| init::init(context, example, json))
        }
        DbCommand::Migrate { file, dry_run, failed, compat, json } => {
            let context = Context::load_any(&with_file(&load, file))?.valid()?;
            // The dry run is a step of an upgrade, which comes before the restart.
            let context = if dry_run { context } else { context.require_same_version()? };
            let options = MigrateOptions {
                failed_hold: failed.is_some(),
                debezium: compat.is_some(),
                source: context.config().source.clone(),
                actor: context::actor(),
            };
            let file_use = if dry_run { FileUse::Read } else { FileUse::Write };
            Scope::of(context)?
                .run("migrate", file_use, json, |context| migrate::migrate(context, &options, dry_run, json))
        }
        // This command needs no configuration.
        DbCommand::Schema { emit_table: true, .. } => render::text(&schema::emit_table::script()),
        DbCommand::Schema { for_migration: false, .. } => render::text(&schema::script()),
        DbCommand::Schema { for_migration: true, .. } => render::text(&schema::portable::migration_script()),
        DbCommand::Check { json } => match Scope::of(existing()?)? {
            Scope::File(context) => check(&context, json.json),
            Scope::Tenants(all) => tenants::commands::check(&all, json.json),
        },
        DbCommand::Backup { file, json } => json.print(&backup::backup(&existing()?.require_file()?, &file)?),
        DbCommand::Restore { copy, json } => json.print(&backup::restore(&creatable(&load)?.require_file()?, &copy)?),
        DbCommand::NewSource { json } => {
            let context = existing()?.require_file()?.require_same_version()?;
            json.print(&tenants::identity::new_source(&context)?)
        }
        DbCommand::Prune { json } => match Scope::of(existing()?.require_same_version()?)? {
            Scope::File(context) => json.print(&prune::prune(&context)?),
            Scope::Tenants(all) => tenants::commands::prune(&all, json.json),
        },
        DbCommand::Uninstall { yes, force, json } => {
            // The configuration is no longer valid once its last destination has been removed.
            json.print(&uninstall::uninstall(&Context::load_lenient(&load)?, yes, force)?)
        }
    }
}

/// Treats a command's file argument as `--database`, also in the commands that its messages suggest.
fn with_file(load: &LoadOptions, file: Option<PathBuf>) -> LoadOptions {
    let load = LoadOptions { database: file.or(load.database.clone()), ..load.clone() };
    load.target(Target::current().tenants.clone()).install();
    load
}

/// Runs `db check`. Exits with 1 if a check fails.
fn check(context: &Context, json: bool) -> Result<Exit, CliError> {
    let progress = Progress::spinner(context, "check");
    let findings = check::check(context.database())?;
    drop(progress);
    let exit = if findings.iter().any(|f| f.level == Level::Fail) { Exit::Failure } else { Exit::Ok };
    render::with_exit(findings::show(&findings, Format::new(json, true)), exit)
}

/// Makes sure that no daemon uses the database while its tables or its file are removed.
///
/// A daemon of tenants keeps serving the others, and leaves this file closed for as long as the returned lock is held.
fn exclude_daemon(context: &Context) -> Result<Option<ExclusiveLock>, CliError> {
    let path = context.database();
    if context.config().tenant.is_some() {
        return Ok(path.exists().then(|| ExclusiveLock::acquire(path)).transpose()?);
    }
    let pid = match context.greet() {
        GreetingOutcome::NoDaemon => return Ok(None),
        GreetingOutcome::Greeted(daemon) => Some(daemon.pid),
        GreetingOutcome::Unidentified => None,
    };
    let message = format!("a daemon is running on {}; nothing was changed", path.display());
    Err(CliError::failure(message).fix(format!("{}, and try again", Supervision::of(pid).instruction("stop"))))
}
