//! Runs a program under strace and reads the number of its system calls.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::isolation::isolated_command;
use crate::{LabError, process, wait};

/// How long strace may take to write its summary after the program has exited.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the command to which the program and its arguments are appended. The program takes over the process.
pub(super) fn command(summary: &Path) -> Command {
    let mut command = isolated_command("strace");
    command.args(["--daemonize", "--follow-forks", "--summary-only", "--summary-columns=calls,name", "--output"]);
    command.arg(summary);
    command
}

pub(super) fn read_total(summary: &Path) -> Result<u64, LabError> {
    wait::until("the summary of strace", SUMMARY_TIMEOUT, || {
        let text = process::read_output(summary);
        let total = text.lines().find_map(|line| line.strip_suffix("total"));
        total.and_then(|calls| calls.trim().parse().ok()).ok_or("it has no total")
    })
}
