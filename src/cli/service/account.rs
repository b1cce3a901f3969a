//! Chooses the user and the groups of a service.
//!
//! The user is the one to which a daemon that root starts would switch: the owner of the database, of the captured file
//! or of the tenants' directory. A read-only capture that has no outbox yet runs as `outboxd` if that user can be given
//! read access through a group, and otherwise as the owner of the captured file.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::refusal::Refusal;
use super::unit::{self, Unit, is_plain_name};
use crate::config::Config;
use crate::daemon;
use outboxd_store::sqlite::accounts::{Accounts, SystemAccounts};

/// The user of the unit file, and the group that may read `/etc/outboxd`.
pub(super) const DEFAULT_ACCOUNT: &str = "outboxd";

/// The values of `User=`, `Group=` and `SupplementaryGroups=`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ServiceAccount {
    pub(super) user: String,
    pub(super) group: String,
    pub(super) supplementary_groups: Vec<String>,
}

impl ServiceAccount {
    pub(super) fn derive(config: &Config, unit: &Unit) -> Result<Self, Refusal> {
        let outbox = &config.database.path;
        let Some(application) = &config.capture.database else { return Self::owner_of(&daemon::deciding_path(config)) };
        if !config.capture.read_only {
            return Self::owner_of(application);
        }
        let is_new = !outbox.exists() && outbox.starts_with(unit.state_directory());
        let mut account = if !is_new {
            Self::owner_of(&daemon::deciding_path(config))?
        } else if is_readable_through_group(application)? {
            Self::new(DEFAULT_ACCOUNT.into(), DEFAULT_ACCOUNT.into())
        } else {
            Self::owner_of(application)?
        };
        let gid = metadata(application)?.gid();
        if gid != 0 && Some(gid) != SystemAccounts.gid(&account.group) {
            account.supplementary_groups.push(group_setting(gid));
        }
        Ok(account)
    }

    fn new(user: String, group: String) -> Self {
        Self { user, group, supplementary_groups: vec![DEFAULT_ACCOUNT.into()] }
    }

    fn owner_of(path: &Path) -> Result<Self, Refusal> {
        let file = metadata(path)?;
        let uid = file.uid();
        if uid == 0 {
            return Err(Refusal::OwnedByRoot(path.to_owned()));
        }
        let primary = SystemAccounts.primary_group(uid).ok_or(Refusal::NoAccount { path: path.to_owned(), uid })?;
        // `chown USER FILE` leaves root's group on the file, and systemd refuses a group that has no name.
        let has_name = SystemAccounts.group_name(file.gid()) != file.gid().to_string();
        let gid = if file.gid() != 0 && has_name { file.gid() } else { primary };
        Ok(Self::new(name_or_number(SystemAccounts.user_name(uid), uid), group_setting(gid)))
    }

    /// Returns `None` for the user `outboxd` before the first installation.
    pub(super) fn uid(&self) -> Option<u32> {
        SystemAccounts.uid(&self.user)
    }

    /// Fails if the unit is set up for another user, whose application would lose its service or its files.
    pub(super) fn ensure_unchanged(&self, unit: &Unit, is_in_use: bool) -> Result<(), Refusal> {
        let installed = unit.user_in_drop_ins().or_else(|| is_in_use.then(|| DEFAULT_ACCOUNT.to_owned()));
        if let Some(installed) = installed
            && SystemAccounts.uid(&installed) != self.uid()
        {
            return Err(Refusal::UserChange { unit: unit.clone(), installed, needed: self.user.clone() });
        }
        let directory = unit.state_directory();
        // systemd changes the owner of all files if the directory itself has another owner.
        for file in unit::list(&directory) {
            let owner = file.symlink_metadata().map_err(Refusal::unreadable(&file))?.uid();
            if owner != 0 && Some(owner) != self.uid() {
                let owner = SystemAccounts.user_name(owner);
                return Err(Refusal::StateOfOtherUser { unit: unit.clone(), file, owner, user: self.user.clone() });
            }
        }
        Ok(())
    }
}

fn metadata(path: &Path) -> Result<Metadata, Refusal> {
    path.metadata().map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => Refusal::NoOwner(path.to_owned()),
        _ => Refusal::unreadable(path)(error),
    })
}

/// Returns whether a user who has the file's group, unless that is root's, can reach and read the file.
fn is_readable_through_group(path: &Path) -> Result<bool, Refusal> {
    let file = metadata(path)?;
    let permits = |entry: &Metadata, bit: u32| {
        let is_in_group = entry.gid() == file.gid() && entry.gid() != 0;
        entry.mode() & if is_in_group { bit << 3 } else { bit } != 0
    };
    let resolved = path.canonicalize().map_err(Refusal::unreadable(path))?;
    for directory in resolved.ancestors().skip(1).chain(path.ancestors().skip(1)) {
        if !permits(&metadata(directory)?, 0o1) {
            return Ok(false);
        }
    }
    Ok(permits(&file, 0o4))
}

fn group_setting(gid: u32) -> String {
    name_or_number(SystemAccounts.group_name(gid), gid)
}

/// A name from a directory service may have a space or a backslash.
fn name_or_number(name: String, id: u32) -> String {
    if is_plain_name(&name) { name } else { id.to_string() }
}
