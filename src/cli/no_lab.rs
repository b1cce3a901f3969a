//! Stubs of `demo`, `bench` and the nats-server of `dev` for builds without the `lab` feature.

use std::process::ExitStatus;

use crate::cli::args::BenchArgs;
use crate::cli::{CliError, Exit};
use outboxd_admin::dev::DevDirectory;
use outboxd_store::suggest;

pub(super) fn demo(_fast: bool, _keep: bool) -> Result<Exit, CliError> {
    Err(not_included("demo"))
}

pub(super) fn bench(_options: BenchArgs) -> Result<Exit, CliError> {
    Err(not_included("bench"))
}

fn not_included(command: &str) -> CliError {
    CliError::unavailable(format!("this build does not include `outboxd {command}`"))
        .fix(format!("run `cargo run --release -- {command}` in a source checkout"))
}

/// This build cannot start a server, so the type has no values.
pub(super) enum NoServer {}

pub(super) use self::NoServer as PrivateServer;

impl NoServer {
    pub(super) fn find() -> Result<(), CliError> {
        Err(no_server())
    }

    pub(super) fn start(_directory: &DevDirectory, _port: Option<u16>) -> Result<Self, CliError> {
        Err(no_server())
    }

    pub(super) fn port(&self) -> u16 {
        match *self {}
    }

    pub(super) fn poll(&mut self) -> Option<ExitStatus> {
        match *self {}
    }

    pub(super) fn restart(&mut self) -> Result<(), CliError> {
        match *self {}
    }

    pub(super) fn stop(self) -> Result<(), CliError> {
        match self {}
    }
}

fn no_server() -> CliError {
    CliError::unavailable(format!(
        "this build does not include the private nats-server of `{dev}`",
        dev = suggest!(Dev)
    ))
    .fix("add --webhook URL, which needs no server, or install outboxd with Cargo or from the wheel")
}
