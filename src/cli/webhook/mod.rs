//! `outboxd webhook`: the commands that concern a webhook as a whole.

mod list;
mod log;
mod remove;
mod test;

use clap::Subcommand;

use crate::cli::args::{ChangeFlags, JsonFlag};
use crate::cli::context::Context;
use crate::cli::{CliError, Exit};
use crate::config::LoadOptions;

#[derive(Debug, Subcommand)]
pub(super) enum WebhookCommand {
    /// List the webhooks with their state, backlog and last error
    List {
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Show a webhook's latest requests and their responses
    Log(log::LogArgs),
    /// Send a sample or a stored event to a webhook, and explain the response
    Test(test::TestArgs),
    /// Remove a webhook that is no longer configured; it never gets the events that it has not received yet
    Remove {
        /// Name of the webhook
        name: String,
        #[command(flatten)]
        change: ChangeFlags,
    },
}

pub(super) fn dispatch(load: &LoadOptions, command: WebhookCommand) -> Result<Exit, CliError> {
    match command {
        WebhookCommand::List { json } => {
            json.print(&list::list(&Context::load_any(load).and_then(Context::available)?)?)
        }
        WebhookCommand::Log(args) => args.json.print(&log::log(&Context::load_any(load)?, &args)?),
        WebhookCommand::Test(args) => {
            args.json.print(&test::test(Context::load_any(load)?.valid()?.require_same_version()?, &args)?)
        }
        WebhookCommand::Remove { name, change } => change.json.print(&remove::remove(load, &name, change.dry_run)?),
    }
}
