//! Resolves `--tenant NAME` to a file.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;

use crate::cli::CliError;
use crate::config::Config;
use crate::telemetry::humanize::abridged;
use outboxd_store::sqlite::connection::parent_dir;
use outboxd_store::suggest;
use outboxd_store::suggestion::Target;
use outboxd_store::suggestion::spelling::did_you_mean;
use outboxd_tenants::pattern::TenantPattern;

/// Whether the tenant's file must exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cli) enum Presence {
    Required,
    /// The command can create the file.
    Optional,
}

/// # Errors
/// A usage error if the configuration names a single file.
pub(in crate::cli) fn require_pattern(config: &Config) -> Result<TenantPattern, CliError> {
    config.tenant_pattern().ok_or_else(|| no_tenants(config))
}

pub(super) fn no_tenants(config: &Config) -> CliError {
    CliError::usage(format!("there are no tenants, because {} is a single database", config.database.path.display()))
        .fix("for one file per tenant, set database.path or --database to a pattern such as 'tenants/{tenant}.db'")
}

/// Checks the value of `--tenant`.
///
/// # Errors
/// A usage error if it cannot be a tenant's name, and exit code 69 if a required file is missing.
pub(in crate::cli) fn check(config: &Config, name: &str, presence: Presence) -> Result<(), CliError> {
    let pattern = require_pattern(config)
        .map_err(|error| CliError { message: format!("--tenant cannot be used: {}", error.message), ..error })?;
    pattern.check_name(name).map_err(CliError::usage)?;
    let path = pattern.path(name);
    // Any other error is explained when the file is opened.
    let is_missing = path.metadata().is_err_and(|e| matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory));
    if presence == Presence::Optional || !is_missing {
        return Ok(());
    }
    let hint = did_you_mean(name, pattern.list().unwrap_or_default());
    let message = format!("there is no tenant {name:?}, because {} does not exist{hint}", path.display());
    let list = suggest!(Tenants);
    let init = suggest!(DbInit).render(&Target::for_tenant(name));
    Err(CliError::unavailable(message).fix(format!("list the tenants with `{list}`, or create this one with `{init}`")))
}

/// Returns the error of a command that works on one file, but was given only the pattern.
pub(in crate::cli) fn tenant_required(pattern: &TenantPattern) -> CliError {
    let names = pattern.list().unwrap_or_default();
    let known = if names.is_empty() { String::new() } else { format!(" ({})", abridged(&names)) };
    CliError::usage(format!("this command needs --tenant, because it works on one file and {pattern} is a pattern"))
        .fix(format!("add --tenant NAME; `{}` lists the names{known}", suggest!(Tenants)))
}

/// Creates the missing directories of a tenant's file.
///
/// # Errors
/// Fails with exit code 69.
pub(in crate::cli) fn create_directories(file: &Path) -> Result<(), CliError> {
    let missing: Vec<&Path> =
        parent_dir(file).ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists()).collect();
    missing.into_iter().rev().try_for_each(|directory| {
        create_like_parent(directory).map_err(|error| {
            CliError::unavailable(format!("cannot create the directory {}: {error}", directory.display()))
        })
    })
}

/// The new database takes its owner and group from its directory, and the daemon must be able to write both.
fn create_like_parent(directory: &Path) -> io::Result<()> {
    const STICKY: u32 = 0o1000;
    let parent = parent_dir(directory).metadata()?;
    match fs::create_dir(directory) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists && directory.is_dir() => return Ok(()),
        result => result?,
    }
    // A directory such as /tmp is no model.
    if parent.mode() & STICKY != 0 {
        return Ok(());
    }
    // Only root can change the owner, and only a member the group.
    let _ = lchown(directory, Some(parent.uid()), Some(parent.gid()))
        .or_else(|_| lchown(directory, None, Some(parent.gid())));
    fs::set_permissions(directory, parent.permissions())
}
