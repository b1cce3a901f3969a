//! The command-line interface.
//!
//! `args` defines the subcommands, and each group of them has a module. A subcommand is a function that returns an
//! [`Exit`] or a [`CliError`]. All output goes through [`render`].

mod args;
pub mod asset;
pub mod capture;
pub mod config;
pub mod context;
pub mod control;
mod copy;
pub mod db;
mod dev;
pub mod doctor;
pub mod error;
mod event_data;
pub mod events;
mod examples;
pub mod explain;
mod findings;
pub mod inbox;
#[cfg(feature = "lab")]
mod lab;
#[cfg(not(feature = "lab"))]
#[path = "no_lab.rs"]
mod lab;
mod maintenance;
mod progress;
pub mod render;
pub mod replay;
pub mod run;
mod shell;
pub mod status;
mod tenants;
mod time_arg;
pub mod verify;
mod webhook;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Parser, ValueHint};

use args::{AssetCommand, Command, ConfigCommand, DbCommand, TenantsCommand};
use context::Context;
pub use error::{CliError, Exit};
use events::args::EventsCommand;
use tenants::selection::Presence;
use tenants::{FileUse, Scope};

use crate::config::LoadOptions;
use crate::daemon;
use outboxd_core::maintenance::migrate::MigrateOptions;
use outboxd_core::suggestion::Tenants;

/// The transactional outbox for SQLite, delivered by NATS JetStream.
#[derive(Debug, Parser)]
#[command(name = "outboxd", version, after_help = examples::OVERVIEW, propagate_version = false, max_term_width = 100)]
#[command(mut_subcommands = examples::add)]
pub struct Cli {
    /// Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]
    #[arg(long, global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    config: Option<PathBuf>,

    /// Database file, or a pattern such as 'tenants/{tenant}.db'; overrides database.path and makes the
    /// configuration file optional
    #[arg(long, global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    database: Option<PathBuf>,

    /// Work on this tenant's file, if the database path contains {tenant}
    #[arg(long, global = true, value_name = "NAME", value_hint = ValueHint::Other)]
    tenant: Option<String>,

    #[command(subcommand)]
    command: Command,
}

/// Parses the arguments, runs the subcommand and prints any error.
pub fn main(args: impl IntoIterator<Item = OsString>) -> Exit {
    silence_nats_header_panics();
    let cli = match Cli::try_parse_from(args) {
        Ok(cli) => cli,
        Err(error) => {
            // If the output is closed, there is nowhere to report the failure.
            let _ = error.print();
            // clap returns `--help` and `--version` as errors that print to standard output.
            return if error.use_stderr() { Exit::Usage } else { Exit::Ok };
        }
    };
    dispatch(cli).unwrap_or_else(|error| {
        if !error.message.is_empty() {
            render::stderr(&format!("outboxd: {error}"));
        }
        error.exit
    })
}

/// Suppresses the panic message of async-nats for headers that it cannot parse.
///
/// Any publisher can write such headers. The panic only closes a connection, and readers recover by working around the
/// message, so the output would be a false alarm.
fn silence_nats_header_panics() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| match panic.location().map(|at| at.file()) {
        Some(file) if file.contains("async-nats") && file.ends_with("header.rs") => {
            tracing::debug!("the NATS client cannot parse the headers of a message");
        }
        Some(_) | None => previous_hook(panic),
    }));
}

fn dispatch(cli: Cli) -> Result<Exit, CliError> {
    // Commands that talk to the daemon load leniently, so that an invalid file does not lock the operator out.
    let load = LoadOptions { tenant: cli.tenant, ..LoadOptions::from_process(cli.config, cli.database) };
    load.target(Tenants::None).install();
    let find = || Context::load_any(&load);
    let available = || Context::load_lenient(&load).and_then(maintenance::reject_during_maintenance);
    let scope = || find().and_then(Scope::available);
    let loaded = || Context::load(&load).and_then(maintenance::reject_during_maintenance);
    match cli.command {
        Command::Tenants { command: Some(TenantsCommand::Remove(args)), json } => {
            tenants::remove::remove(&load, &args, json.json || args.change.json.json)
        }
        Command::Run(_) | Command::Dev(_) | Command::Tenants { .. } if load.tenant.is_some() => Err(CliError::usage(
            "--tenant cannot be used with this command, which concerns every file that the path matches",
        )
        .fix("to work on one file alone, pass its path to --database")),
        Command::Run(args) => run::run(load, args),
        Command::Dev(args) => dev::run(load, args),
        Command::Status { json, check: true, .. } => status::check(&find()?, json.json),
        Command::Status { json, watch, .. } => status::status(&find()?, json.json, watch),
        Command::Tenants { command: None, json } => tenants::status::list(&find()?, json.json),
        Command::Tenants { command: Some(TenantsCommand::List { json: after }), json: before } => {
            tenants::status::list(&find()?, before.json || after.json)
        }
        // This command needs no configuration.
        Command::Db(DbCommand::Schema) => db::schema(),
        Command::Db(command) => dispatch_db(load, command),
        Command::Events(command) => dispatch_events(find()?, command),
        Command::Webhook(command) => webhook::dispatch(&load, command),
        Command::Inbox(command) => inbox::dispatch(&available()?, command),
        Command::Capture(command) => capture::dispatch(scope()?, command),
        Command::Copy(command) => copy::dispatch(load, command),
        Command::Maintenance(options) => maintenance::run(&Scope::of(find()?.valid()?)?, &options),
        Command::Asset(command) => dispatch_asset(&loaded()?, command),
        Command::Pause { period, webhook } => match scope()? {
            Scope::File(context) => control::pause(&context, period, webhook.as_deref()),
            Scope::Tenants(all) => tenants::commands::pause(&all, period, webhook.as_deref()),
        },
        Command::Resume { webhook } => {
            scope()?.run("resume", FileUse::Write, false, |context| control::resume(context, webhook.as_deref()))
        }
        Command::Reload { wait: _, json } => control::reload(find(), json.json),
        Command::Dashboard => control::dashboard(&find()?),
        Command::Token { name, role } => control::token(&find()?.valid()?, &name, role),
        Command::Audit { limit, json } => events::audit(available()?.database(), limit, json.json),
        Command::Config(ConfigCommand::Check) => config::check(&load),
        Command::Config(ConfigCommand::Show { json }) => config::show(&load, json.json),
        Command::Config(ConfigCommand::Schema) => render::json(&crate::config::schema()),
        Command::Config(ConfigCommand::Default) => render::text(&crate::config::default_file()),
        Command::Verify { since, repair, json } => match Scope::available(find()?.valid()?)? {
            Scope::File(context) => verify::verify(&context, since, repair, json.json),
            Scope::Tenants(all) => verify::all_tenants::verify(&all, since, repair, json.json),
        },
        Command::Doctor { json } => doctor::doctor(&load, json.json),
        Command::Demo { fast, keep } => lab::demo(fast, keep),
        Command::Bench(options) => lab::bench(options),
        Command::Explain { code } => explain::explain(&code),
        Command::Completions { shell } => shell::completions(shell),
        Command::Man { dir } => shell::man(&dir),
        Command::Version => shell::version(),
    }
}

fn dispatch_db(mut load: LoadOptions, command: DbCommand) -> Result<Exit, CliError> {
    if let DbCommand::Init { file: Some(file), .. } = &command {
        load.database = Some(file.clone());
    }
    let creates_file = matches!(command, DbCommand::Init { .. } | DbCommand::Restore { .. });
    let context =
        Context::load_with(&load, if creates_file { Presence::Optional } else { Presence::Required })?.valid()?;
    match command {
        DbCommand::Init { file: _, example } => {
            Scope::of(context)?.run("init", FileUse::Initialize, false, |context| db::init(context, example))
        }
        DbCommand::Migrate { dry_run, failed, compat, json } => {
            let options = MigrateOptions {
                failed_hold: failed.is_some(),
                debezium: compat.is_some(),
                source: context.config().source.clone(),
                actor: context::actor(),
            };
            let migrate = |context: &Context| db::migrate(context.database(), &options, dry_run, json.json);
            Scope::of(context)?.run("migrate", if dry_run { FileUse::Read } else { FileUse::Write }, json.json, migrate)
        }
        DbCommand::Schema => db::schema(),
        DbCommand::Check { json } => match Scope::of(context)? {
            Scope::File(context) => db::check(context.database(), json.json),
            Scope::Tenants(all) => tenants::commands::check(&all, json.json),
        },
        DbCommand::Backup { file } => db::backup(context.require_file()?.database(), &file),
        DbCommand::Restore { copy } => db::restore(&context.require_file()?, &copy),
        DbCommand::NewSource => tenants::identity::new_source(&context.require_file()?),
        DbCommand::Prune { json } => match Scope::of(context)? {
            Scope::File(context) => {
                db::prune(context.database(), daemon::retention_policy(context.config()), json.json)
            }
            Scope::Tenants(all) => tenants::commands::prune(&all, json.json),
        },
        DbCommand::Uninstall { yes, force, json } => db::uninstall(&context.require_file()?, yes, force, json.json),
    }
}

fn dispatch_events(context: Context, command: EventsCommand) -> Result<Exit, CliError> {
    let context = match (Scope::available(context)?, &command) {
        (Scope::File(context), _) => context,
        (Scope::Tenants(all), EventsCommand::List { options, json }) => {
            return tenants::commands::list_events(&all, options, json.json);
        }
        (Scope::Tenants(all), EventsCommand::Retry { which, change }) if which.is_for_all_tenants() => {
            let retry = |context: &Context| events::change::retry(context, which, *change);
            return all.repeat("retry", FileUse::Write, change.json.json, retry);
        }
        (Scope::Tenants(all), _) => return Err(tenants::selection::tenant_required(all.pattern())),
    };
    let (context, path) = (&*context, context.database());
    match command {
        EventsCommand::List { options, json } => events::list(path, &options, context::now(), json.json),
        EventsCommand::Show { id, webhook, json } => {
            events::show(path, &id, webhook.as_deref(), context::now(), json.json)
        }
        EventsCommand::Tail { data, json } => events::tail(path, data, json),
        EventsCommand::Retry { which, change } => events::change::retry(context, &which, change),
        EventsCommand::Discard(options) => events::change::discard(context, &options),
        EventsCommand::Replay(options) => replay::replay(context, &options),
    }
}

fn dispatch_asset(context: &Context, command: AssetCommand) -> Result<Exit, CliError> {
    let path = context.database();
    match command {
        AssetCommand::Get { id, json } => asset::get(path, &id, json.json),
        AssetCommand::Create { id, name, material, json } => asset::create(path, &id, &name, &material, json.json),
        AssetCommand::Update { id, expected_version, name, material, json } => {
            asset::update(path, &id, expected_version, &name, &material, json.json)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }
}
