//! Decides which configuration a command gets: its own, that of a service, or none.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Access, access};
use rustix::io::Errno;

use crate::cli::args::{AssetCommand, Command, ConfigCommand, TenantsCommand};
use crate::cli::capture::CaptureCommand;
use crate::cli::context::Context;
use crate::cli::copy::CopyCommand;
use crate::cli::db::DbCommand;
use crate::cli::events::EventsCommand;
use crate::cli::inbox::InboxCommand;
use crate::cli::service::{self, Service};
use crate::cli::webhook::WebhookCommand;
use crate::cli::{CliError, render};
use crate::config::LoadOptions;
use outboxd_store::sqlite::connection;

/// How long a daemon may take to exit after a deploy has pointed a symbolic link at another database.
const EXIT_TIME: Duration = Duration::from_secs(5);

/// What a command does with a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    /// It takes nothing from a unit. A trial with `run` or `dev` must not get production's credentials.
    None,
    /// It needs only the settings.
    Settings,
    /// It does no harm to the wrong database.
    Harmless,
    /// It changes or copies data.
    Change,
}

fn effect(command: &Command) -> Effect {
    match command {
        Command::Run(_)
        | Command::Dev(_)
        | Command::Service(_)
        | Command::Config(ConfigCommand::Schema | ConfigCommand::Default)
        | Command::Db(DbCommand::Schema { .. })
        | Command::Demo { .. }
        | Command::Bench(_)
        | Command::Explain { .. }
        | Command::Completions { .. }
        | Command::Man { .. }
        | Command::Version { .. } => Effect::None,
        Command::Config(_) | Command::Reload { .. } => Effect::Settings,
        Command::Status { .. }
        | Command::Doctor { .. }
        | Command::Dashboard { .. }
        | Command::Token { .. }
        | Command::Audit { .. }
        | Command::Verify { repair: false, .. }
        | Command::Tenants { command: None | Some(TenantsCommand::List { .. }), .. }
        // This prepares a new path before the service moves there.
        | Command::Db(DbCommand::Init { .. } | DbCommand::Check { .. })
        | Command::Events(EventsCommand::List(_) | EventsCommand::Show(_) | EventsCommand::Tail(_))
        | Command::Inbox(InboxCommand::List { .. } | InboxCommand::Show { .. })
        | Command::Webhook(WebhookCommand::List { .. } | WebhookCommand::Log(_) | WebhookCommand::Test(_))
        | Command::Capture(CaptureCommand::List { .. })
        | Command::Copy(CopyCommand::Schema { .. } | CopyCommand::Compare { .. })
        | Command::Asset(AssetCommand::Get { .. }) => Effect::Harmless,
        _ => Effect::Change,
    }
}

/// Returns the argument that replaces `--database`.
fn database_argument(command: &Command) -> Option<&Path> {
    match command {
        Command::Db(DbCommand::Init { file, .. } | DbCommand::Migrate { file, .. }) => file.as_deref(),
        Command::Copy(CopyCommand::Init { files, .. } | CopyCommand::Compare { files, .. }) => files.copy.as_deref(),
        Command::Copy(CopyCommand::Schema { source, .. }) => source.as_deref(),
        _ => None,
    }
}

/// Returns the options with which `command` loads its configuration, and the service that it works on.
///
/// # Errors
/// Fails if the command could work on another database than the caller means.
pub(super) fn resolve(own: LoadOptions, command: &Command) -> Result<(LoadOptions, Option<Service>), CliError> {
    let effect = effect(command);
    if effect == Effect::None {
        return Ok((own, None));
    }
    let argument = database_argument(command);
    let names_database = own.names_database() || argument.is_some();
    let (load, service) = match service::find(&own, argument) {
        // The file itself can be checked without knowing which of its services is meant.
        Err(_) if effect == Effect::Settings => (own, None),
        found => found?,
    };
    if let Some(service) = service.as_ref().filter(|_| load.named_file().is_none()) {
        service.check_config_file()?;
    }
    if let Some(service) = service.as_ref().filter(|_| effect != Effect::Settings) {
        service.check_databases(names_database)?;
        if matches!(command, Command::Token { .. }) {
            service.check_token_file()?;
        }
        if !names_database {
            check_daemon(service, &load, effect)?;
        }
    }
    let load = if names_database { skip_closed_file(load, command) } else { load };
    Ok((load, service))
}

fn check_daemon(service: &Service, load: &LoadOptions, effect: Effect) -> Result<(), CliError> {
    // The command reports the problems of the configuration.
    let Ok(context) = Context::load_quietly(load) else { return Ok(()) };
    if effect == Effect::Change {
        let unchanged = |error: CliError| CliError { message: format!("{}; nothing was done", error.message), ..error };
        return service.check_daemon(&context, EXIT_TIME).map_err(unchanged);
    }
    if let Err(error) = service.check_daemon(&context, Duration::ZERO) {
        render::stderr(&format!("outboxd: warning: {error}"));
    }
    Ok(())
}

/// Lets the application's user go on with its cron jobs and deploy scripts, although `/etc/outboxd` is closed to it.
///
/// Any other command needs either the daemon or the file, which may exclude columns, name the destinations or set the
/// retention.
fn skip_closed_file(load: LoadOptions, command: &Command) -> LoadOptions {
    let is_closed = |path: &PathBuf| access(path, Access::READ_OK) == Err(Errno::ACCESS);
    if load.named_file().is_some() || !load.search_paths.first().is_some_and(is_closed) {
        return load;
    }
    // After `sudo -u`, the current directory is often closed too.
    let mut without = load.clone();
    without.search_paths.retain(|path| !is_closed(path));
    match command {
        Command::Db(DbCommand::Init { .. } | DbCommand::Migrate { .. }) => without,
        Command::Db(DbCommand::Backup { .. } | DbCommand::Check { .. }) | Command::Maintenance(_) => {
            // The file may leave the checkpoints to a replicator.
            connection::disable_all_checkpoints();
            without
        }
        _ => load,
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::Cli;

    fn parse(line: &str) -> Command {
        Cli::parse_from(["outboxd"].into_iter().chain(line.split(' '))).command
    }

    #[test]
    fn command_counts_as_a_change_unless_it_is_known_to_be_harmless() {
        for (expected, lines) in [
            (Effect::None, &["run", "dev", "service uninstall", "version"][..]),
            (Effect::Settings, &["reload", "config check"]),
            (Effect::Harmless, &["status", "verify", "db init", "events list"]),
            (
                Effect::Change,
                &["pause", "db backup b.db", "verify --repair", "maintenance -- true", "tenants remove a"],
            ),
        ] {
            for line in lines {
                assert_eq!(effect(&parse(line)), expected, "{line}");
            }
        }
    }

    #[test]
    fn backup_and_source_of_a_copy_are_not_the_database() {
        for (line, expected) in [("db init a", Some("a")), ("db backup a", None), ("copy init a b", Some("b"))] {
            assert_eq!(database_argument(&parse(line)), expected.map(Path::new), "{line}");
        }
    }
}
