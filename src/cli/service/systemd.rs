//! Runs systemd's programs. Without a running systemd, as in an image that is being built, no unit counts as running.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};

use super::unit::Unit;
use crate::cli::CliError;
use crate::cli::context;
use crate::platform;

/// The number of lines from the journal that explain a failed start.
const REASON_LINES: usize = 12;

/// Returns whether systemd is the service manager, as sd_booted(3) does.
pub(super) fn is_running() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Runs a program, and returns its standard output.
fn run(program: &str, arguments: &[&str]) -> Result<String, CliError> {
    let failed = |why: &str| CliError::failure(format!("`{program} {}` failed: {why}", arguments.join(" ")));
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    let output = output.map_err(|error| failed(&error.to_string()))?;
    if !output.status.success() {
        return Err(failed(String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a command of `systemctl` for a unit.
pub(super) fn control(command: &str, unit: &Unit) -> Result<(), CliError> {
    run("systemctl", &[command, &unit.to_string()]).map(drop)
}

pub(super) fn ensure_installed() -> Result<(), CliError> {
    run("systemctl", &["--version"]).map(drop).map_err(|error| error.fix("install systemd"))
}

/// Creates the user `outboxd` and its directories, except the state directory, which may belong to a running service.
pub(super) fn create_user_and_directories() -> Result<(), CliError> {
    run("systemd-sysusers", &["outboxd.conf"])?;
    run("systemd-tmpfiles", &["--create", "--exclude-prefix=/var/lib/outboxd", "outboxd.conf"]).map(drop)
}

pub(super) fn reload_unit_files() -> Result<(), CliError> {
    if is_running() {
        run("systemctl", &["daemon-reload"])?;
    }
    Ok(())
}

/// Returns the units that are running, or that systemd is starting or is about to start again.
pub(super) fn started_units() -> Result<BTreeSet<Unit>, CliError> {
    if !is_running() {
        return Ok(BTreeSet::new());
    }
    let states = "--state=active,activating,reloading,deactivating";
    let listing = run("systemctl", &["list-units", "--plain", "--no-legend", "--full", states, "outboxd*"])?;
    Ok(listing.lines().filter_map(|line| Unit::named(line.split_whitespace().next()?)).collect())
}

fn property(unit: &Unit, name: &str) -> Option<String> {
    let output = is_running().then(|| run("systemctl", &["show", "--value", "--property", name, &unit.to_string()]));
    Some(output?.ok()?.trim().to_owned())
}

fn pid(unit: &Unit, name: &str) -> Option<u32> {
    property(unit, name)?.parse().ok().filter(|pid| *pid != 0)
}

/// Returns whether the unit's daemon has reported that it is ready, and has not been told to stop.
pub(super) fn is_active(unit: &Unit) -> bool {
    property(unit, "ActiveState").is_some_and(|state| state == "active" || state == "reloading")
}

/// Returns the process ID of the unit's daemon, if it has one.
pub(super) fn main_pid(unit: &Unit) -> Option<u32> {
    pid(unit, "MainPID")
}

/// Returns whether the unit's daemon runs a file that was at `path` and has been replaced or removed.
pub(super) fn runs_former(unit: &Unit, path: &str) -> bool {
    let link = main_pid(unit).and_then(platform::executable);
    let running = link.and_then(|link| link.read_link().ok());
    running.is_some_and(|running| running.as_os_str() == format!("{path} (deleted)").as_str())
}

/// A start that has failed.
#[derive(Debug)]
pub(super) struct FailedStart {
    pub(super) unit: Unit,
    /// What the daemon and systemd have logged about it.
    pub(super) reason: Vec<String>,
}

/// Starts or restarts a unit, and waits until its daemon is ready.
pub(super) fn restart(unit: &Unit) -> Result<(), FailedStart> {
    let since = format!("--since=@{}ms", context::now());
    control("restart", unit).map_err(|error| {
        let logged = journal(unit, &since).filter(|lines| !lines.is_empty());
        FailedStart { unit: unit.clone(), reason: logged.unwrap_or_else(|| vec![error.message]) }
    })
}

/// Returns the last lines that the unit's latest process and systemd have logged.
fn journal(unit: &Unit, since: &str) -> Option<Vec<String>> {
    // The journal cannot find the unit of a process that has already exited, so the process ID is matched instead.
    let process = format!("_PID={}", pid(unit, "ExecMainPID")?);
    let about_unit = format!("UNIT={unit}");
    run("journalctl", &["--sync"]).ok()?;
    let lines = format!("--lines={REASON_LINES}");
    let options = ["--quiet", "--no-pager", "--output=cat", &lines, since];
    let matches = [&process, "+", &about_unit, "PRIORITY=3", "PRIORITY=4"];
    let text = run("journalctl", &[&options[..], &matches].concat()).ok()?;
    Some(text.lines().map(str::to_owned).collect())
}
