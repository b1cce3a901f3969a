//! One daemon that serves a file per tenant.

mod commands;
mod commands_with_daemon;
mod files;
mod monitoring;
mod restore;
mod webhooks;
mod wire;
