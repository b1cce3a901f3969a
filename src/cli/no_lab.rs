//! Stubs of `demo` and `bench` for builds without the `lab` feature.

use crate::cli::args::BenchArgs;
use crate::cli::{CliError, Exit};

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
