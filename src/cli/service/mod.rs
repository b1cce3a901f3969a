//! Everything that knows systemd's units: `outboxd service install`, `service uninstall`, and the [`lookup`] with which
//! every other command finds its service.
//!
//! An installation decides everything before it changes anything:
//!
//! | step | module |
//! |---|---|
//! | Choose the unit, and find or draft its configuration | [`lookup`], [`configuration`] |
//! | Derive the user and the sandbox's exceptions | [`account`], [`sandbox`] |
//! | Check the configuration and the database as that user | [`preflight`], [`minimal`] |
//! | List the files to write and to remove | [`files`], [`shared_files`] |
//! | Change the files, and start the service | [`install`], [`systemd`] |
//!
//! Each of the first four steps can end in a [`Refusal`](refusal::Refusal).

mod account;
mod configuration;
mod earlier_outbox;
mod files;
mod guards;
mod identity;
mod install;
mod lookup;
mod minimal;
mod preflight;
mod refusal;
mod report;
mod sandbox;
mod secrets;
mod settings;
mod shared_files;
mod syntax;
mod systemd;
mod uninstall;
mod unit;

use clap::Subcommand;

use crate::cli::args::ChangeFlags;
use crate::cli::{CliError, Exit};
use crate::config::LoadOptions;
pub(super) use lookup::{Service, find};

#[derive(Debug, Subcommand)]
pub(super) enum ServiceCommand {
    /// Set up and start the service for a database or a configuration in /etc/outboxd
    Install {
        /// Enable the service, but do not start or restart anything, as when building an image
        #[arg(long)]
        no_start: bool,
        #[command(flatten)]
        change: ChangeFlags,
    },
    /// Stop, disable and remove the service, and keep its configuration and data
    Uninstall {
        #[command(flatten)]
        change: ChangeFlags,
    },
}

pub(super) fn dispatch(load: &LoadOptions, command: ServiceCommand) -> Result<Exit, CliError> {
    let (ServiceCommand::Install { change, .. } | ServiceCommand::Uninstall { change }) = command;
    let service = Service::selected_by(load)?;
    if !change.dry_run && !is_root() {
        return Err(refusal::Refusal::NotRoot.into());
    }
    match command {
        ServiceCommand::Install { no_start, .. } => {
            change.json.print(&install::install(load, &service, !no_start, change.dry_run)?)
        }
        ServiceCommand::Uninstall { .. } => change.json.print(&uninstall::uninstall(load, &service, change.dry_run)?),
    }
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}
