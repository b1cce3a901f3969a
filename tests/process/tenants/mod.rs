//! One daemon that serves a file per tenant.

mod commands;
mod commands_with_daemon;
mod files;
mod ledger;
mod maintenance;
mod monitoring;
mod removal;
#[cfg(target_os = "linux")]
mod resources;
mod restore;
mod webhooks;
mod wire;
mod workload;
