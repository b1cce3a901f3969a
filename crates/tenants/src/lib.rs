//! One database file per tenant, all served by one daemon.
//!
//! A file is closed unless it has work. Everything that must survive a restart is stored in the file itself, so there is
//! no catalog, and a file can be moved to another daemon.
//!
//! Start with [`scheduler`], which decides when a file is opened, and [`inspect`], which finds what is due in a file.
//!
//! This crate is internal to outboxd, and may change in any release.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::todo, clippy::unimplemented))]

pub mod compared;
pub mod departures;
pub mod held;
pub mod identity;
pub mod inspect;
pub mod pattern;
pub mod removal;
pub mod scheduler;
pub mod setup;
pub mod types;

use std::path::Path;

use outboxd_admin::maintenance::lock;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::permissions::{explain_read_only_mount, is_mounted_read_only};

/// Checks that no maintenance covers all tenants of a configured path. A path that is no pattern has none.
///
/// # Errors
/// See [`lock::check_directory`].
pub fn check_maintenance(configured: &Path) -> Result<()> {
    let pattern = pattern::TenantPattern::parse(configured).ok().flatten();
    pattern.map_or(Ok(()), |pattern| lock::check_directory(pattern.root()))
}

/// Checks that the tenants' directory is not mounted read-only, unless some tenant's file is on a writable mount.
///
/// # Errors
/// Returns [`StoreError::NoAccess`]. No tenant could be served, including those that are created later.
pub fn check_mount(pattern: &pattern::TenantPattern) -> Result<()> {
    if !is_mounted_read_only(pattern.root()) {
        return Ok(());
    }
    // A directory that cannot be listed is reported by its watcher.
    let Ok(names) = pattern.list() else { return Ok(()) };
    if names.iter().all(|name| is_mounted_read_only(&pattern.path(name))) {
        return Err(StoreError::NoAccess { why: explain_read_only_mount(pattern.root()) });
    }
    Ok(())
}
