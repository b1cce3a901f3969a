//! The command line: one file a verb; tables and JSON are rendered in one place.
//!
//! A verb is a function from plain values to an [`Exit`] or a [`CliError`]; clap is known here, in `verbs`, `examples` and
//! `shell`.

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
    /// Configuration; else OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml
    #[arg(long, global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    config: Option<PathBuf>,

    /// Database file; without a configuration file all other settings have their defaults
    #[arg(long, global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    database: Option<PathBuf>,

    #[command(subcommand)]
    verb: Verb,
}

/// The whole program: parses the arguments, does the verb, says what went wrong.
pub fn main(args: impl IntoIterator<Item = OsString>) -> Exit {
    hush_client();
    let cli = match Cli::try_parse_from(args) {
        Ok(cli) => cli,
        Err(error) => {
            // a reader that went away is nobody to complain to
            let _ = error.print();
            // help and version are no errors, and go to standard output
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

/// The NATS client panics over headers that it cannot parse, which any publisher can write. That ends a connection, and
/// whoever reads by it goes on around the message: the words of the panic would only alarm.
fn hush_client() {
    let others = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| match panic.location().map(|at| at.file()) {
        Some(file) if file.contains("async-nats") && file.ends_with("header.rs") => {
            tracing::debug!("the NATS client cannot parse the headers of a message");
        }
        Some(_) | None => others(panic),
    }));
}

fn dispatch(cli: Cli) -> Result<Exit, CliError> {
    // a file that was just broken must not keep anybody from looking at the daemon that runs on without it
    let load = LoadOptions::from_process(cli.config, cli.database);
    let find = || Context::find(&load);
    let available = || find().and_then(maintenance::refuse_during);
    let loaded = || Context::load(&load).and_then(maintenance::refuse_during);
    match cli.verb {
        Verb::Run { grace } => run::run(load, grace),
        Verb::Status { json, check: true, .. } => status::check(&find()?, json.json),
        Verb::Status { json, watch, .. } => status::status(&find()?, json.json, watch),
        // needs no configuration
        Verb::Db(DbVerb::Schema) => db::schema(),
        Verb::Db(verb) => db_verb(load, verb),
        Verb::Events(verb) => events_verb(&available()?, verb),
        Verb::Inbox(verb) => inbox_verb(&available()?, verb),
        Verb::Capture(verb) => capture::dispatch(&available()?, verb),
        Verb::Maintenance(options) => maintenance::run(&Context::load(&load)?, &options),
        Verb::Asset(verb) => asset_verb(&loaded()?, verb),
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

fn db_verb(mut load: LoadOptions, verb: DbVerb) -> Result<Exit, CliError> {
    if let DbVerb::Init { file: Some(file), .. } = &verb {
        load.database = Some(file.clone());
    }
    let context = Context::load(&load)?;
    let path = context.database();
    match verb {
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

/// Neither tables nor the file are taken away under a daemon that uses them.
fn require_no_daemon(context: &Context) -> Result<(), CliError> {
    if matches!(context.ask(&Request::Status), Answer::Absent) {
        return Ok(());
    }
    let what = format!("a daemon runs on {}; nothing was changed", context.database().display());
    Err(CliError::failure(what).fix("systemctl stop outboxd, then the same again"))
}

fn events_verb(context: &Context, verb: EventsVerb) -> Result<Exit, CliError> {
    let path = context.database();
    match verb {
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

/// The ids that were named, or those of the failed events that a filter finds.
fn chosen(path: &Path, which: Which) -> Result<Vec<String>, CliError> {
    let Which { ids, aggregate, event_type, older_than, all: _ } = which;
    if !ids.is_empty() {
        return Ok(ids);
    }
    let status = Some("failed".to_owned());
    let options = ListOptions { status, aggregate, event_type, older_than, limit: u32::MAX };
    let found = events::find(path, &options, context::now())?;
    if found.is_empty() {
        render::complain("no failed event fits");
    }
    Ok(found.into_iter().map(|event| event.event_id).collect())
}

fn inbox_verb(context: &Context, verb: InboxVerb) -> Result<Exit, CliError> {
    match verb {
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

/// The ids that were named, or those of the dead letters that a filter finds.
fn letters(path: &Path, which: Letters) -> Result<Vec<i64>, CliError> {
    let Letters { ids, event_type, all: _ } = which;
    if ids.is_empty() { inbox::dead(path, event_type.as_deref()) } else { Ok(ids) }
}

fn asset_verb(context: &Context, verb: AssetVerb) -> Result<Exit, CliError> {
    let path = context.database();
    match verb {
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
    fn the_definition_of_the_command_line_is_sound() {
        Cli::command().debug_assert();
    }
}
