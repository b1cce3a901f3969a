//! Accesses files with the rights of another user, so that root opens nothing on that user's word.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::OFlags;

use crate::daemon::ResolvedPath;
use crate::platform;
use outboxd_store::sqlite::accounts::{Accounts, SystemAccounts};

/// Replaces a user or a group that does not exist yet. Like those, it owns nothing.
pub(super) const NOBODY: u32 = 65_534;

/// The user and the groups of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    pub(super) uid: u32,
    pub(super) gid: u32,
    /// All groups, including `gid`.
    pub(super) groups: Vec<u32>,
}

impl Identity {
    /// Returns what systemd gives a user with `Group=` and `SupplementaryGroups=`. Without `Group=`, that is the user's
    /// primary group, and `None` if the user has no account.
    pub(super) fn of(uid: u32, group: &str, supplementary: &[String]) -> Option<Self> {
        let accounts = SystemAccounts;
        let gid = if group.is_empty() { accounts.primary_group(uid)? } else { accounts.gid(group).unwrap_or(NOBODY) };
        let mut groups = accounts.group_list(uid, gid);
        groups.extend(supplementary.iter().filter_map(|group| accounts.gid(group)));
        Some(Self { uid, gid, groups })
    }

    pub(super) fn nobody() -> Self {
        Self { uid: NOBODY, gid: NOBODY, groups: Vec::new() }
    }

    pub(super) fn user_name(&self) -> String {
        SystemAccounts.user_name(self.uid)
    }

    /// Calls `work` in a thread that has become this user. On Linux, each thread has its own credentials.
    ///
    /// # Errors
    /// Fails unless the caller is root.
    pub(super) fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        let as_user = || {
            platform::switch_user(self.uid, self.gid, &self.groups).map_err(|error| {
                io::Error::other(format!("cannot switch to the user {} for the checks: {error}", self.user_name()))
            })?;
            Ok(work())
        };
        let result = std::thread::scope(|scope| scope.spawn(as_user).join());
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

/// Returns the effective user of this thread.
pub(super) fn own_uid() -> u32 {
    rustix::process::geteuid().as_raw()
}

/// Returns whether a user other than root and the caller can change the file, or can put another one at its path.
pub(super) fn is_writable_by_others(path: &Path) -> bool {
    let Ok(resolved) = ResolvedPath::of(path) else { return true };
    let link_directories = resolved.links.iter().flat_map(|link| link.path.ancestors().skip(1));
    let mut entries = resolved.path.ancestors().chain(link_directories).filter_map(|entry| entry.metadata().ok());
    entries.any(|entry| ![0, own_uid()].contains(&entry.uid()) || entry.mode() & 0o022 != 0)
}

/// Opens a file for reading. A pipe or a device is refused without waiting for it.
pub(super) fn open_regular_file(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed()).open(path)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("it is not a regular file")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_in_a_shared_directory_can_be_replaced_by_others() {
        assert!(!is_writable_by_others(Path::new("/etc/passwd")));
        assert!(is_writable_by_others(Path::new("/tmp/none.env")));
    }

    #[test]
    fn user_without_a_group_setting_has_its_primary_group() {
        let groups = |group: &str| Identity::of(0, group, &["7".into(), "no such group".into()]);
        let primary = groups("").unwrap();
        assert!(primary.gid == 0 && primary.groups.contains(&0) && primary.groups.contains(&7), "{primary:?}");
        assert_eq!(groups("5").unwrap().gid, 5);
        assert_eq!(Identity::of(4_000_000_001, "", &[]), None);
    }
}
