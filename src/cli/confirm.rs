//! Asks the operator before a change that cannot be undone.

use std::io::{self, IsTerminal};

use crate::cli::render;

/// Returns whether there is a terminal to ask at.
pub(super) fn is_possible() -> bool {
    io::stdin().is_terminal()
}

/// Returns whether the answer is yes.
pub(super) fn ask(question: &str) -> bool {
    render::stderr(&format!("{question} [y/N]"));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).is_ok() && ["y", "yes"].contains(&&*answer.trim().to_lowercase())
}
