//! Finds the outbox of a daemon that was started by hand, which a service with a new outbox would leave behind.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::identity::Identity;
use super::refusal::Refusal;
use crate::cli::CliError;
use crate::config::Config;
use crate::daemon::KnownOutboxes;
use outboxd_capture::external::reader::outbox_left_behind;
use outboxd_store::sqlite::accounts::{Accounts, SystemAccounts};

/// Fails if the service would create an outbox although the caller, the user of `sudo` or the owner of the
/// application's file remembers one, or the daemon would find one.
pub(super) fn ensure_none(config: &Config) -> Result<(), CliError> {
    let own = &config.database.path;
    let Some(application) = &config.capture.database else { return Ok(()) };
    if own.metadata().is_ok_and(|file| file.len() > 0) {
        return Ok(());
    }
    let mut found = KnownOutboxes::of_process(application, false).and_then(|known| known.left_behind_by(own));
    let find_nearby = || outbox_left_behind(application, own, config.capture.read_only);
    let users = other_users(application);
    if users.is_empty() {
        found = found.or_else(find_nearby);
    }
    let find =
        || KnownOutboxes::of_account(application).and_then(|known| known.left_behind_by(own)).or_else(find_nearby);
    for uid in users {
        if found.is_none() {
            found = find_as(uid, find)?;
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
fn find_as(uid: u32, find: impl FnOnce() -> Option<PathBuf> + Send) -> Result<Option<PathBuf>, CliError> {
    let Some(user) = Identity::of(uid, "", &[]) else { return Ok(None) };
    user.run(find).map_err(|error| CliError::failure(error.to_string()))
}
