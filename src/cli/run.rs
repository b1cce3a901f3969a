//! `outboxd run`: starts the daemon.

use std::time::Duration;

use crate::cli::{CliError, Exit, context};
use crate::config::{self, LoadOptions, LogFormat};
use crate::daemon::{self, RunOptions};
use crate::telemetry::logging;
use outboxd_core::inbox::handlers::Handlers;

/// Loads the configuration, initializes logging and runs the daemon until it exits.
pub fn run(load: LoadOptions, grace: Duration) -> Result<Exit, CliError> {
    let loaded = config::load(&load).map_err(|problems| context::report_problems(&problems))?;
    let format = match loaded.config.log.format {
        LogFormat::Text => logging::LogFormat::Text,
        LogFormat::Json => logging::LogFormat::Json,
        LogFormat::Journald => logging::LogFormat::Journald,
        LogFormat::Auto => logging::LogFormat::Auto,
    };
    let logging =
        logging::init(&loaded.config.log.level, format).map_err(|error| CliError::config(error.to_string()))?;
    Ok(Exit::from_code(daemon::run(loaded, RunOptions { grace, load, handlers: Handlers::default() }, Some(logging))))
}
