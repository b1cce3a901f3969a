//! The command-line interface.
//!
//! `args` defines the subcommands, and each group of them has a module. A subcommand is a function that returns a
//! [`Report`](report::Report) or a [`CliError`]. All output goes through [`render`].

mod access;
mod args;
mod asset;
mod audit;
mod broker_use;
mod capture;
mod config;
mod confirm;
pub(crate) mod context;
mod control;
mod copy;
mod db;
mod dev;
pub mod doctor;
mod erase;
pub mod error;
mod event_data;
mod events;
mod examples;
mod explain;
mod findings;
mod first_pass;
mod help;
mod inbox;
mod inputs;
#[cfg(feature = "lab")]
mod lab;
#[cfg(not(feature = "lab"))]
#[path = "no_lab.rs"]
mod lab;
mod maintenance;
mod pause;
mod progress;
mod reload;
pub(crate) mod render;
mod report;
pub mod run;
mod service;
mod shell;
pub(crate) mod status;
mod tenants;
mod time_arg;
mod verify;
mod webhook;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Parser, ValueHint};

pub use crate::exit::Exit;
use args::{Command, ConfigCommand, TenantsCommand};
use context::Context;
pub(crate) use error::CliError;
use tenants::Scope;

use crate::config::LoadOptions;
use outboxd_store::suggestion::Tenants;

/// The heading of the options that every subcommand has.
const GLOBAL: &str = "Global options";

/// The transactional outbox for SQLite, delivered to webhooks or NATS JetStream.
#[derive(Debug, Parser)]
#[command(name = "outboxd", version, after_help = examples::OVERVIEW, propagate_version = false, max_term_width = 100)]
#[command(help_template = help::template(), mut_subcommands = examples::add)]
pub struct Cli {
    /// Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "FILE", value_hint = ValueHint::FilePath)]
    config: Option<PathBuf>,

    /// Database file, or a pattern such as 'tenants/{tenant}.db'; overrides database.path and makes the
    /// configuration file optional
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "FILE", value_hint = ValueHint::FilePath)]
    database: Option<PathBuf>,

    /// Work on this tenant's file, if the database path contains {tenant}
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "NAME", value_hint = ValueHint::Other)]
    tenant: Option<String>,

    #[command(subcommand)]
    command: Command,
}

/// Parses the arguments, runs the subcommand and prints any error.
pub fn main(args: impl IntoIterator<Item = OsString>) -> Exit {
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

/// Returns whether a command without a daemon sends to the configured stream or webhooks, or deletes from them.
fn changes_destinations(command: &Command) -> bool {
    matches!(
        command,
        Command::Erase(_) | Command::Verify { repair: true, .. } | Command::Webhook(webhook::WebhookCommand::Test(_))
    )
}

fn dispatch(cli: Cli) -> Result<Exit, CliError> {
    // Commands that talk to the daemon load leniently, so that an invalid file does not lock the operator out.
    let own = LoadOptions { tenant: cli.tenant, ..LoadOptions::from_process(cli.config, cli.database) };
    let (load, service) = inputs::resolve(own, &cli.command)?;
    load.target(load.tenant.clone().map_or(Tenants::None, Tenants::One)).install();
    let find = || Context::load_any(&load);
    let available = || Context::load_lenient(&load).and_then(Context::available);
    let scope = || find().and_then(Scope::available);
    let loaded = || Context::load(&load).and_then(Context::available);
    if changes_destinations(&cli.command) {
        crate::config::check_discovered_file(&load).map_err(|problems| context::report_problems(&problems))?;
    }
    match cli.command {
        Command::Tenants { command: Some(TenantsCommand::Remove(args)), json } => {
            report::print(&tenants::remove::remove(&load, &args)?, json.json || args.change.json.json)
        }
        Command::Run(_) | Command::Dev(_) | Command::Service(_) | Command::Tenants { .. } if load.tenant.is_some() => {
            Err(CliError::usage(
                "--tenant cannot be used with this command, which works on every file that the path matches",
            )
            .fix("to work on one file alone, pass its path to --database"))
        }
        Command::Run(args) => run::run(load, args),
        Command::Dev(args) => dev::run(load, args),
        Command::Service(command) => service::dispatch(&load, command),
        Command::Status { json, check: true, .. } => status::check(&find()?, json.json),
        Command::Status { json, watch, .. } => status::status(&find()?, json.json, watch),
        Command::Tenants { command: None, json } => tenants::status::list(&find()?, json.json),
        Command::Tenants { command: Some(TenantsCommand::List { json: after }), json: before } => {
            tenants::status::list(&find()?, before.json || after.json)
        }
        Command::Db(command) => db::dispatch(load, command),
        Command::Events(command) => events::dispatch(&scope()?, command),
        Command::Webhook(command) => webhook::dispatch(&load, command),
        Command::Inbox(command) => inbox::dispatch(&available()?, command),
        Command::Capture(command) => capture::dispatch(&scope()?, command),
        Command::Copy(command) => copy::dispatch(load, command),
        Command::Maintenance(options) => {
            maintenance::run(&Scope::of(find()?.valid()?.require_same_version()?)?, &options)
        }
        Command::Asset(command) => asset::dispatch(loaded()?.database(), command),
        Command::Pause(args) => pause::pause(&scope()?, &args),
        Command::Resume(args) => pause::resume(&scope()?, &args),
        Command::Reload { json } => json.print(&reload::reload(find())?),
        Command::Dashboard { json } => json.print(&access::dashboard(&find()?)?),
        Command::Token { name, role, json } => json.print(&access::token(&find()?.valid()?, name, role)?),
        Command::Audit { limit, json } => json.print(&audit::list(&available()?, limit)?),
        Command::Config(ConfigCommand::Check { json }) => json.print(&config::check(&load)),
        Command::Config(ConfigCommand::Show { json }) => json.print(&config::show(&load)?),
        Command::Config(ConfigCommand::Schema) => render::json(&crate::config::schema()),
        Command::Config(ConfigCommand::Default) => render::text(&crate::config::default_file()),
        Command::Verify { since, repair, json } => match Scope::available(find()?.valid()?)? {
            Scope::File(context) => json.print(&verify::verify(&context, since, repair)?),
            Scope::Tenants(all) => verify::all_tenants::verify(&all, since, repair, json.json),
        },
        Command::Erase(args) => args.change.json.print(&erase::erase(&load, &args)?),
        Command::Doctor { json, verbose } => {
            doctor::doctor(&load, service.as_ref(), findings::Format::new(json.json, verbose))
        }
        Command::Demo { fast, keep } => lab::demo(fast, keep),
        Command::Bench(options) => lab::bench(options),
        Command::Explain { code, json } => json.print(&explain::explain(&code)?),
        Command::Completions { shell } => shell::completions(shell),
        Command::Man { dir } => shell::man(&dir),
        Command::Version { json } => json.print(&shell::versions()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn only_commands_that_change_a_destination_check_a_discovered_file() {
        let changes = |line: &str| changes_destinations(&Cli::parse_from(line.split(' ')).command);
        for line in ["outboxd erase --aggregate a/1 --reason r", "outboxd verify --repair", "outboxd webhook test w"] {
            assert!(changes(line), "{line}");
        }
        assert!(!changes("outboxd verify") && !changes("outboxd status") && !changes("outboxd db backup b.db"));
    }

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    /// Returns the names of the subcommands that lack `--json`.
    fn without_json(command: &clap::Command, name: &str) -> Vec<String> {
        if command.has_subcommands() {
            let below = |sub: &clap::Command| without_json(sub, format!("{name} {}", sub.get_name()).trim_start());
            return command.get_subcommands().flat_map(below).collect();
        }
        let has_json = command.get_arguments().any(|argument| argument.get_long() == Some("json"));
        if has_json { Vec::new() } else { vec![name.to_owned()] }
    }

    #[test]
    fn every_command_that_reports_something_has_json() {
        let run_other_programs = ["run", "dev", "demo", "maintenance"];
        let write_files = ["db schema", "copy schema", "config schema", "config default", "completions", "man"];
        let mut found = without_json(&Cli::command(), "");
        let mut exempt = [&run_other_programs[..], &write_files].concat();
        found.sort();
        exempt.sort_unstable();
        assert_eq!(found, exempt);
    }
}
