//! `demo` and `bench` in the program for servers, which is built without them: they say where they are.

use crate::cli::verbs::Bench;
use crate::cli::{CliError, Exit};

pub(super) fn demo(_fast: bool, _keep: bool) -> Result<Exit, CliError> {
    Err(elsewhere("demo"))
}

pub(super) fn bench(_options: Bench) -> Result<Exit, CliError> {
    Err(elsewhere("bench"))
}

fn elsewhere(verb: &str) -> CliError {
    CliError::unavailable(format!("this is the program for servers, without `outboxd {verb}`"))
        .fix(format!("run `cargo run --release -- {verb}` in a checkout of the source"))
}
