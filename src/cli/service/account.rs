//! Chooses the user and the groups of a service.
//!
//! The user is the one to which a daemon that root starts would switch: the owner of the database, of the captured file
//! or of the tenants' directory. A read-only capture that has no outbox yet runs as `outboxd` if that user can be given
//! read access through the file's group, and otherwise as the owner of the captured file.
//!
//! SQLite gives the `-wal`, `-shm` and `-journal` files the mode of the database, but not its group.

use std::collections::BTreeSet;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::refusal::Refusal;
use super::settings::UnitSettings;
use super::unit::{self, Unit, is_plain_name};
use crate::config::Config;
use crate::daemon;
use outboxd_store::sqlite::accounts::{Accounts, SystemAccounts};
use outboxd_store::sqlite::connection::{parent_dir, sidecar};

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
        let file = metadata(application)?;
        let sidecar_groups = sidecar_groups(application, &file)?;
        let is_new = !outbox.exists() && outbox.starts_with(unit.state_directory());
        let is_group_enough = sidecar_groups.iter().all(|gid| *gid == file.gid());
        let is_owner_possible = file.uid() != 0 && SystemAccounts.primary_group(file.uid()).is_some();
        let was_chosen = UnitSettings::user_in_drop_ins(unit).is_some_and(|user| user == DEFAULT_ACCOUNT);
        let mut account = if !is_new {
            Self::owner_of(&daemon::deciding_path(config))?
        } else if is_readable_through_group(application)? && (is_group_enough || !is_owner_possible || was_chosen) {
            Self::new(DEFAULT_ACCOUNT.into(), DEFAULT_ACCOUNT.into())
        } else {
            Self::owner_of(application)?
        };
        let mut groups = BTreeSet::from([file.gid()]);
        if account.uid() != Some(file.uid()) {
            groups.extend(sidecar_groups);
        }
        groups.retain(|gid| is_usable(*gid) && Some(*gid) != SystemAccounts.gid(&account.group));
        account.supplementary_groups.extend(groups.into_iter().map(group_setting));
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
        let gid = if is_usable(file.gid()) { file.gid() } else { primary };
        Ok(Self::new(name_or_number(SystemAccounts.user_name(uid), uid), group_setting(gid)))
    }

    /// Returns `None` for the user `outboxd` before the first installation.
    pub(super) fn uid(&self) -> Option<u32> {
        SystemAccounts.uid(&self.user)
    }

    /// Fails if the unit is set up for another user, whose application would lose its service or its files.
    pub(super) fn ensure_unchanged(&self, unit: &Unit, is_in_use: bool) -> Result<(), Refusal> {
        let installed = UnitSettings::user_in_drop_ins(unit).or_else(|| is_in_use.then(|| DEFAULT_ACCOUNT.to_owned()));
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

/// `chown USER FILE` leaves root's group on the file, and systemd refuses a group that has no name.
fn is_usable(gid: u32) -> bool {
    gid != 0 && SystemAccounts.group_name(gid) != gid.to_string()
}

/// Returns the groups that the files beside a database have now, and will get. Returns none if everybody can read them.
fn sidecar_groups(database: &Path, file: &Metadata) -> Result<BTreeSet<u32>, Refusal> {
    if file.mode() & 0o004 != 0 {
        return Ok(BTreeSet::new());
    }
    let resolved = database.canonicalize().map_err(Refusal::unreadable(database))?;
    let directory = metadata(parent_dir(&resolved))?;
    let is_setgid = directory.mode() & 0o2000 != 0;
    let future = match file.uid() {
        // SQLite changes the owner and the group if it runs as root.
        0 => None,
        _ if is_setgid => Some(directory.gid()),
        owner => SystemAccounts.primary_group(owner),
    };
    let existing = ["-wal", "-shm"].into_iter().filter_map(|suffix| sidecar(&resolved, suffix).symlink_metadata().ok());
    Ok(existing.map(|sidecar| sidecar.gid()).chain(future).collect())
}

/// Returns whether a user who has the file's group, if that is usable, can reach and read the file.
fn is_readable_through_group(path: &Path) -> Result<bool, Refusal> {
    let file = metadata(path)?;
    let permits = |entry: &Metadata, bit: u32| {
        let is_in_group = entry.gid() == file.gid() && is_usable(file.gid());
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
