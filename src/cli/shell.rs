//! `outboxd completions`, `man` and `version`.

use std::path::Path;

use clap::CommandFactory;

use crate::cli::error::{CliError, Exit};
use crate::cli::{Cli, render};

/// Prints the completion script of a shell.
pub(super) fn completions(shell: clap_complete::Shell) -> Result<Exit, CliError> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "outboxd", &mut script);
    render::text(&String::from_utf8_lossy(&script))
}

/// Writes `outboxd.1` and one page per subcommand to `dir`, creating it if necessary.
pub(super) fn man(dir: &Path) -> Result<Exit, CliError> {
    let failed = |error: std::io::Error| {
        CliError::failure(format!("cannot write manual pages to {}: {error}", dir.display()))
            .fix("choose a writable directory")
    };
    std::fs::create_dir_all(dir).map_err(failed)?;
    clap_mangen::generate_to(Cli::command(), dir).map_err(failed)?;
    Ok(Exit::Ok)
}

/// Prints the versions to include in a bug report.
pub(super) fn version() -> Result<Exit, CliError> {
    let sqlite = rusqlite::version();
    render::text(&format!("outboxd {}\nsqlite {sqlite} (bundled)\n", env!("CARGO_PKG_VERSION")))
}
