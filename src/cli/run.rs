//! `outboxd run`: starts the daemon.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Parser, ValueHint};

use crate::cli::args::parse_duration;
use crate::cli::{CliError, Exit, context};
use crate::config::{self, LoadOptions, LogFormat};
use crate::daemon::{self, RunOptions};
use crate::telemetry::logging;
use outboxd_inbox::handlers::Handlers;
use outboxd_store::suggestion::Tenants;

#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// Maximum time for a graceful shutdown after SIGTERM or SIGINT
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = parse_duration)]
    grace: Duration,
    /// Post events to this URL as the webhook `default`, without NATS unless nats.enabled is set
    #[arg(long, value_name = "URL", value_hint = ValueHint::Url)]
    webhook: Option<String>,
    /// Sign the requests of --webhook with the secret in this file
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, requires = "webhook")]
    webhook_secret_file: Option<PathBuf>,
    /// Capture the tables and custom events of this application file (external setup); the outbox is then in
    /// --database, by default outboxd.db
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    capture_from: Option<PathBuf>,
    /// Find changes by comparing rows instead of with triggers, and never write to or lock the --capture-from file
    #[arg(long)]
    read_only: bool,
    /// Capture this table, or the tables that match a pattern with *; can be repeated. Not every secret is detected,
    /// so name the tables and columns for a receiver that must not see everything
    #[arg(long, value_name = "TABLE", value_parser = NonEmptyStringValueParser::new())]
    capture: Vec<String>,
    /// Run a SELECT on the --capture-from file, and capture its rows as documents of this type; can be repeated
    #[arg(long, value_name = "TYPE=SQL")]
    capture_query: Vec<String>,
    /// Keep a copy: apply each captured change in the stream to the table of the same name in this database
    #[arg(long)]
    copy: bool,
    /// With --copy, merge several sources, and write the source of each row to this column
    #[arg(long, value_name = "COL", requires = "copy", value_parser = NonEmptyStringValueParser::new())]
    source_column: Option<String>,
}

impl RunArgs {
    /// Adds the flags that override the configuration.
    pub(super) fn add_to(self, load: LoadOptions) -> LoadOptions {
        LoadOptions {
            webhook: self.webhook,
            webhook_secret_file: self.webhook_secret_file,
            capture_from: self.capture_from,
            read_only: self.read_only,
            capture: self.capture,
            capture_query: self.capture_query,
            copy: self.copy,
            source_column: self.source_column,
            ..load
        }
    }
}

/// The command line of a daemon. It is parsed for each unit, for which the whole [`Cli`](super::Cli) is too slow.
#[derive(Parser)]
struct DaemonLine {
    #[arg(long, global = true)]
    config: Option<PathBuf>,
    #[arg(long, global = true)]
    database: Option<PathBuf>,
    #[command(subcommand)]
    command: DaemonCommand,
}

#[derive(clap::Subcommand)]
enum DaemonCommand {
    Run(RunArgs),
}

/// Returns what the arguments of `outboxd run` say about the configuration, or `None` for any other arguments.
pub(super) fn daemon_flags(arguments: Vec<String>) -> Option<LoadOptions> {
    let line = DaemonLine::try_parse_from(["outboxd".to_owned()].into_iter().chain(arguments)).ok()?;
    let DaemonCommand::Run(args) = line.command;
    Some(args.add_to(LoadOptions { path: line.config, database: line.database, ..LoadOptions::default() }))
}

/// Loads the configuration, initializes logging and runs the daemon until it exits.
pub(crate) fn run(load: LoadOptions, args: RunArgs) -> Result<Exit, CliError> {
    let grace = args.grace;
    let load = args.add_to(load);
    config::check_discovered_file(&load).map_err(|problems| context::report_problems(&problems))?;
    let loaded = config::load(&load).map_err(|problems| context::report_problems(&problems))?;
    // The log is read in other directories.
    let absolute = |path: &Option<PathBuf>| path.as_ref().and_then(|path| std::path::absolute(path).ok());
    let tenants = if loaded.config.tenant_pattern().is_some() { Tenants::Unknown } else { Tenants::None };
    let is_implied = load.capture_from.is_some() && loaded.uses_current_directory();
    let database = absolute(&load.database).or(is_implied.then(|| loaded.config.database.path.clone()));
    LoadOptions { path: absolute(&load.path), database, ..load.clone() }.target(tenants).install();
    let logging = init_logging(&loaded.config.log.level, loaded.config.log.format)?;
    Ok(daemon::run(loaded, RunOptions { grace, load, handlers: Handlers::default() }, Some(logging)))
}

pub(super) fn init_logging(level: &str, format: LogFormat) -> Result<logging::LogHandle, CliError> {
    let format = match format {
        LogFormat::Text => logging::LogFormat::Text,
        LogFormat::Json => logging::LogFormat::Json,
        LogFormat::Journald => logging::LogFormat::Journald,
        LogFormat::Auto => logging::LogFormat::Auto,
    };
    logging::init(level, format).map_err(|error| CliError::config(error.to_string()))
}
