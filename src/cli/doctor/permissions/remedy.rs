//! Chooses how the daemon's user gets access to a database, without giving or taking any other access.
//!
//! | Situation | Remedy |
//! |---|---|
//! | The daemon's user owns everything that it cannot write | Add the owner's permissions |
//! | The directory is the database's own, and the group is an ordinary one | Share both through that group |
//! | Another user than root owns the database | Run the daemon as that user, who must first get access if it has none |
//! | Root owns the database, and the daemon can write the directory | Give the files to the daemon's user |
//! | Anything else | Move the database to a directory of its own |
//!
//! Modes are only ever added, because another program may depend on those that are set.

use std::path::Path;

use super::{FileStat, shell_quote};
use crate::platform::Credentials;
use outboxd_store::sqlite::accounts::Accounts;

/// Groups whose members can do much more than write a database.
const PRIVILEGED_GROUPS: [&str; 8] = ["adm", "admin", "disk", "docker", "shadow", "staff", "sudo", "wheel"];

/// The directories that contain the users' homes. SSH refuses the keys in a home that its group can write.
const HOMES: [&str; 2] = ["/home", "/Users"];

/// The sticky bit, with which only its owner can delete a file in the directory.
const STICKY: u32 = 0o1000;
const WRITABLE_BY_ALL: u32 = 0o002;

/// The files of a database, or a directory of tenants, and the daemon's user.
pub(super) struct Situation<'a, A> {
    pub(super) dir: &'a FileStat,
    /// The database and then its sidecar files. For a directory of tenants, this is empty.
    pub(super) files: Vec<&'a FileStat>,
    pub(super) daemon: &'a Credentials,
    pub(super) accounts: &'a A,
}

impl<A: Accounts> Situation<'_, A> {
    /// Returns what to do if the daemon lacks access.
    pub(super) fn grant_access(&self) -> String {
        let who = self.accounts.user_name(self.daemon.uid);
        let denied = Vec::from_iter(self.entries().filter(|entry| !entry.permits(self.daemon)));
        if denied.iter().all(|entry| entry.uid == self.daemon.uid) {
            return format!("chmod u+rwX {}, then restart the daemon", quoted(&denied));
        }
        if self.can_use_group() {
            return format!("{}, then restart the daemon", self.share_through_group());
        }
        let owner = Credentials { uid: self.subject().uid, groups: vec![self.subject().gid] };
        let is_other_user = owner.uid != 0 && owner.uid != self.daemon.uid;
        if is_other_user {
            return self.run_as(&owner);
        }
        if owner.uid == 0 && self.dir.permits(self.daemon) {
            let fix = format!("chown {who} {}, then restart the daemon", quoted(&self.files));
            if self.dir.mode & STICKY == 0 {
                return fix;
            }
            // Linux can refuse even root to open another user's file there (`fs.protected_regular`).
            return format!("{fix}; if a program writes the database as root, also move it to a directory of its own");
        }
        self.move_to_directory_of(&who)
    }

    /// Returns how to run the daemon as `owner`. Taking the files from that user would lock the application out.
    fn run_as(&self, owner: &Credentials) -> String {
        let name = self.accounts.user_name(owner.uid);
        let fix = format!("run the daemon as the owner, {name}; for the service, set User={name} in a drop-in");
        if self.entries().all(|entry| entry.permits(owner)) {
            return fix;
        }
        format!("{}; then {fix}", self.move_to_directory_of(&name))
    }

    fn move_to_directory_of(&self, user: &str) -> String {
        let what = if self.files.is_empty() { "the tenants" } else { "the database" };
        format!("keep {what} in a directory that has nothing else, and make {user} the owner of it and of its files")
    }

    /// Returns what to do if the database's group can write the file, but not the directory.
    pub(super) fn reconcile_group(&self) -> String {
        if self.can_use_group() {
            return self.open_directory().join(" && ");
        }
        format!(
            "if the group need not write the database, run `chmod g-w {}`; otherwise move it to a directory of its own",
            quoted(&self.files)
        )
    }

    fn entries(&self) -> impl Iterator<Item = &FileStat> {
        std::iter::once(self.dir).chain(self.files.iter().copied())
    }

    /// Returns the entry whose owner and group count as those of the data.
    fn subject(&self) -> &FileStat {
        self.files.first().copied().unwrap_or(self.dir)
    }

    fn can_use_group(&self) -> bool {
        let gid = self.subject().gid;
        let is_privileged = gid == 0 || PRIVILEGED_GROUPS.contains(&self.accounts.group_name(gid).as_str());
        !is_privileged && !self.is_directory_shared()
    }

    /// Returns whether the directory may serve others than the database's owner, its group and the daemon.
    fn is_directory_shared(&self) -> bool {
        let FileStat { path, uid, gid, mode, .. } = self.dir;
        let is_home = HOMES.iter().any(|homes| path.parent() == Some(Path::new(homes)));
        if is_home || mode & (STICKY | WRITABLE_BY_ALL) != 0 {
            return true;
        }
        let has_known_owner = *uid != 0 && [self.subject().uid, self.daemon.uid].contains(uid);
        let is_private = has_known_owner && self.accounts.primary_group(*uid) == Some(*gid);
        *gid != self.subject().gid && !is_private
    }

    fn share_through_group(&self) -> String {
        let FileStat { uid, gid, .. } = self.subject();
        let mut steps = Vec::new();
        if !self.daemon.groups.contains(gid) && self.daemon.uid != *uid {
            let who = self.accounts.user_name(self.daemon.uid);
            steps.push(format!("usermod -aG {} {who}", self.accounts.group_name(*gid)));
        }
        steps.extend(self.open_directory());
        if !self.files.is_empty() {
            steps.push(format!("chmod g+rw {}", quoted(&self.files)));
        }
        steps.join(" && ")
    }

    /// Returns the commands that let the group create files in the directory, and give new files that group.
    fn open_directory(&self) -> Vec<String> {
        let gid = self.subject().gid;
        let dir = shell_quote(&self.dir.path);
        let change_group = (self.dir.gid != gid).then(|| format!("chgrp {} {dir}", self.accounts.group_name(gid)));
        change_group.into_iter().chain([format!("chmod g+rwxs {dir}")]).collect()
    }
}

/// Returns the paths as arguments for a shell.
pub(super) fn quoted(entries: &[&FileStat]) -> String {
    Vec::from_iter(entries.iter().map(|entry| shell_quote(&entry.path))).join(" ")
}
