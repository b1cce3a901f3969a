//! Finds the outbox of a daemon that was started by hand, which a service with a new outbox would leave behind.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::refusal::Refusal;
use crate::cli::CliError;
use crate::config::Config;
use crate::daemon::KnownOutboxes;
use crate::platform;
use outboxd_store::sqlite::accounts::{Accounts, SystemAccounts};

/// Fails if the service would create an outbox although the caller, the user of `sudo` or the owner of the
/// application's file remembers one.
pub(super) fn ensure_none(config: &Config) -> Result<(), CliError> {
    let own = &config.database.path;
    let Some(application) = &config.capture.database else { return Ok(()) };
    if own.metadata().is_ok_and(|file| file.len() > 0) {
        return Ok(());
    }
    let mut found = KnownOutboxes::of_process(application, false).and_then(|known| known.left_behind_by(own));
    for uid in other_users(application) {
        if found.is_none() {
            found = find_as(uid, application, own)?;
        }
    }
    let Some(other) = found else { return Ok(()) };
    Err(Refusal::OtherOutbox { application: application.clone(), other, own: own.clone() }.into())
}

/// A dry run without root cannot ask other users.
fn other_users(application: &Path) -> BTreeSet<u32> {
    if !super::is_root() {
        return BTreeSet::new();
    }
    let owner = application.metadata().ok().map(|file| file.uid());
    let sudo_user = std::env::var("SUDO_USER").ok().and_then(|name| SystemAccounts.uid(&name));
    owner.into_iter().chain(sudo_user).filter(|uid| *uid != 0).collect()
}

/// Looks in a thread that becomes the user, so that root opens no file that the user has named.
fn find_as(uid: u32, application: &Path, own: &Path) -> Result<Option<PathBuf>, CliError> {
    let Some(gid) = SystemAccounts.primary_group(uid) else { return Ok(None) };
    let find = || {
        platform::switch_user(uid, gid, &SystemAccounts.group_list(uid, gid)).map_err(|error| {
            let user = SystemAccounts.user_name(uid);
            CliError::failure(format!("cannot switch to the user {user} for the checks: {error}"))
        })?;
        Ok(KnownOutboxes::of_account(application).and_then(|known| known.left_behind_by(own)))
    };
    let result = std::thread::scope(|scope| scope.spawn(find).join());
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
