//! `outboxd completions`, `man` and `version`.

use std::path::Path;

use clap::CommandFactory;
use serde::Serialize;

use crate::cli::report::{Output, Report};
use crate::cli::{Cli, CliError, Exit, render};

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

/// The versions to include in a bug report.
#[derive(Serialize)]
pub(super) struct Versions {
    outboxd: &'static str,
    sqlite: &'static str,
    /// Known only to a release build in a Git checkout.
    commit: Option<&'static str>,
}

pub(super) fn versions() -> Versions {
    let commit = Some(env!("BUILD_COMMIT")).filter(|commit| !commit.is_empty());
    Versions { outboxd: env!("CARGO_PKG_VERSION"), sqlite: rusqlite::version(), commit }
}

impl Report for Versions {
    fn text(&self, out: &mut Output) {
        out.line(format!("outboxd {}", self.outboxd));
        out.line(format!("sqlite {} (bundled)", self.sqlite));
        if let Some(commit) = self.commit {
            out.line(format!("commit {commit}"));
        }
    }
}
