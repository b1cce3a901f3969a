//! The command-line interface.
//!
//! `args` defines the subcommands, and each group of them has a module. A subcommand is a function that returns an
//! [`Exit`] or a [`CliError`]. All output goes through [`render`].

pub mod asset;
pub mod capture;
pub mod config;
pub mod context;
pub mod control;
pub mod db;
pub mod doctor;
pub mod error;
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
mod verbs;
pub mod verify;
mod when;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::{Parser, ValueHint};

use context::Context;
pub use error::{CliError, Exit};
use verbs::{AssetVerb, ConfigVerb, DbVerb, EventsVerb, InboxVerb, Letters, ListOptions, Verb, Which};

use crate::admin::client::Answer;
use crate::admin::protocol::Request;
use crate::config::LoadOptions;
use crate::daemon;
use outboxd_core::schema::migrate::MigrateOptions;

/// The transactional outbox for SQLite, delivered by NATS JetStream.
#[derive(Debug, Parser)]
#[command(name = "outboxd", version, after_help = examples::OVERVIEW, propagate_version = false, max_term_width = 100)]
#[command(mut_subcommands = examples::add)]
pub struct Cli {
    /// Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]
    #[arg(long, global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    config: Option<PathBuf>,

    /// Database file; overrides database.path and makes the configuration file optional
    #[arg(long, global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    database: Option<PathBuf>,

    #[command(subcommand)]
    command: Verb,
}

/// Parses the arguments, runs the subcommand and prints any error.
pub fn main(args: impl IntoIterator<Item = OsString>) -> Exit {
    hush_client();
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
        if !error.what.is_empty() {
            render::complain(&format!("outboxd: {error}"));
        }
        error.exit
    })
}

/// Suppresses the panic message of async-nats for headers that it cannot parse.
///
/// Any publisher can write such headers. The panic only closes a connection, and readers recover by working around the
/// message, so the output would be a false alarm.
fn hush_client() {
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
    let load = LoadOptions::from_process(cli.config, cli.database);
    let find = || Context::find(&load);
    let available = || find().and_then(maintenance::refuse_during);
    let loaded = || Context::load(&load).and_then(maintenance::refuse_during);
    match cli.command {
        Verb::Run { grace } => run::run(load, grace),
        Verb::Status { json, check: true, .. } => status::check(&find()?, json.json),
        Verb::Status { json, watch, .. } => status::status(&find()?, json.json, watch),
        // This command needs no configuration.
        Verb::Db(DbVerb::Schema) => db::schema(),
        Verb::Db(command) => db_verb(load, command),
        Verb::Events(command) => events_verb(&available()?, command),
        Verb::Inbox(command) => inbox_verb(&available()?, command),
        Verb::Capture(command) => capture::dispatch(&available()?, command),
        Verb::Maintenance(options) => maintenance::run(&Context::load(&load)?, &options),
        Verb::Asset(command) => asset_verb(&loaded()?, command),
        Verb::Pause { period } => control::pause(&available()?, period),
        Verb::Resume => control::resume(&available()?),
        Verb::Reload { wait: _, json } => control::reload(find(), json.json),
        Verb::Dashboard => control::dashboard(&find()?),
        Verb::Token { name, role } => control::token(&Context::load(&load)?, &name, role),
        Verb::Audit { limit, json } => events::audit(available()?.database(), limit, json.json),
        Verb::Config(ConfigVerb::Check) => config::check(&load),
        Verb::Config(ConfigVerb::Show { json }) => config::show(&load, json.json),
        Verb::Config(ConfigVerb::Schema) => render::json(&crate::config::schema()),
        Verb::Config(ConfigVerb::Default) => render::text(&crate::config::shipped_file()),
        Verb::Verify { since, repair, json } => verify::verify(&loaded()?, since, repair, json.json),
        Verb::Doctor { json } => doctor::doctor(&load, json.json),
        Verb::Demo { fast, keep } => lab::demo(fast, keep),
        Verb::Bench(options) => lab::bench(options),
        Verb::Explain { code } => explain::explain(&code),
        Verb::Completions { shell } => shell::completions(shell),
        Verb::Man { dir } => shell::man(&dir),
        Verb::Version => shell::version(),
    }
}

fn db_verb(mut load: LoadOptions, command: DbVerb) -> Result<Exit, CliError> {
    if let DbVerb::Init { file: Some(file), .. } = &command {
        load.database = Some(file.clone());
    }
    let context = Context::load(&load)?;
    let path = context.database();
    match command {
        DbVerb::Init { file: _, example } => db::init(path, &context.config().source, example),
        DbVerb::Migrate { dry_run, failed, compat, json } => {
            let options = MigrateOptions {
                failed_hold: failed.is_some(),
                debezium: compat.is_some(),
                source: context.config().source.clone(),
                actor: context::actor(),
            };
            db::migrate(path, &options, dry_run, json.json)
        }
        DbVerb::Schema => db::schema(),
        DbVerb::Check { json } => db::check(path, json.json),
        DbVerb::Backup { file } => db::backup(path, &file),
        DbVerb::Restore { copy } => {
            require_no_daemon(&context)?;
            db::restore(&context, &copy)
        }
        DbVerb::Prune { json } => db::prune(path, daemon::keep(context.config()), json.json),
        DbVerb::Uninstall { yes, force, json } => {
            if yes {
                require_no_daemon(&context)?;
            }
            db::uninstall(path, yes, force, json.json)
        }
    }
}

/// Fails if a daemon is running, so that its tables or its file are not removed while it uses them.
fn require_no_daemon(context: &Context) -> Result<(), CliError> {
    if matches!(context.ask(&Request::Status), Answer::Absent) {
        return Ok(());
    }
    let message = format!("a daemon is running on {}; nothing was changed", context.database().display());
    Err(CliError::failure(message).fix("stop it with `systemctl stop outboxd` and try again"))
}

fn events_verb(context: &Context, command: EventsVerb) -> Result<Exit, CliError> {
    let path = context.database();
    match command {
        EventsVerb::List { options, json } => events::list(path, &options, context::now(), json.json),
        EventsVerb::Show { id, json } => events::show(path, &id, context::now(), json.json),
        EventsVerb::Tail { json } => events::tail(path, json),
        EventsVerb::Retry { which, change } => {
            let request = |ids| Request::EventsRetry { ids, dry_run: change.dry_run };
            control::bulk(context, "retry", chosen(path, which)?, request, change.json.json)
        }
        EventsVerb::Discard { which, reason, even_if_stored, change } => {
            let dry_run = change.dry_run;
            let reason = reason.map_or_else(|| events::default_reason(path, &which.ids, context::now()), Ok)?;
            let request = |ids| Request::EventsDiscard { ids, reason: reason.clone(), even_if_stored, dry_run };
            control::bulk(context, "discard", chosen(path, which)?, request, change.json.json)
        }
        EventsVerb::Replay(options) => replay::replay(context, &options),
    }
}

/// Returns the given IDs, or the IDs of the failed events that match the filter.
fn chosen(path: &Path, which: Which) -> Result<Vec<String>, CliError> {
    let Which { ids, aggregate, event_type, older_than, all: _ } = which;
    if !ids.is_empty() {
        return Ok(ids);
    }
    let status = Some("failed".to_owned());
    let options = ListOptions { status, aggregate, event_type, older_than, limit: u32::MAX };
    let found = events::find(path, &options, context::now())?;
    if found.is_empty() {
        render::complain("no failed events match");
    }
    Ok(found.into_iter().map(|event| event.event_id).collect())
}

fn inbox_verb(context: &Context, command: InboxVerb) -> Result<Exit, CliError> {
    match command {
        InboxVerb::List { state, limit, json } => inbox::list(context.database(), &state, limit, json.json),
        InboxVerb::Show { id, json } => inbox::show(context.database(), id, json.json),
        InboxVerb::Retry { which, change } => {
            let ids = letters(context.database(), which)?;
            if change.dry_run {
                return inbox::rehearse(context.database(), &ids, "done", change.json.json);
            }
            control::bulk(context, "retry", ids, |ids| Request::InboxRetry { ids }, change.json.json)
        }
        InboxVerb::Discard { which, reason, change } => {
            let ids = letters(context.database(), which)?;
            if change.dry_run {
                return inbox::rehearse(context.database(), &ids, "discarded", change.json.json);
            }
            let request = |ids| Request::InboxDiscard { ids, reason: reason.clone() };
            control::bulk(context, "discard", ids, request, change.json.json)
        }
    }
}

/// Returns the given IDs, or the IDs of the dead letters that match the filter.
fn letters(path: &Path, which: Letters) -> Result<Vec<i64>, CliError> {
    let Letters { ids, event_type, all: _ } = which;
    if ids.is_empty() { inbox::dead(path, event_type.as_deref()) } else { Ok(ids) }
}

fn asset_verb(context: &Context, command: AssetVerb) -> Result<Exit, CliError> {
    let path = context.database();
    match command {
        AssetVerb::Get { id, json } => asset::get(path, &id, json.json),
        AssetVerb::Create { id, name, material, json } => asset::create(path, &id, &name, &material, json.json),
        AssetVerb::Update { id, expected_version, name, material, json } => {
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
