//! Looks up the users and groups that own and access a database.
//!
//! Lookups go through the C library. With glibc they follow nsswitch.conf(5), and so include LDAP and SSSD accounts. A
//! static musl build reads /etc/passwd and /etc/group, and finds other accounts only through nscd.

use std::path::PathBuf;

use nix::unistd::{Gid, Group, Uid, User};

use crate::platform;

/// A user and group database. A failed lookup is treated like a missing entry.
pub trait Accounts {
    /// Returns a user's name, or the uid as text if the user is unknown.
    fn user_name(&self, uid: u32) -> String;

    /// Returns a group's name, or the gid as text if the group is unknown.
    fn group_name(&self, gid: u32) -> String;

    /// Resolves a user name or a numeric uid.
    fn uid(&self, user: &str) -> Option<u32>;

    /// Resolves a group name or a numeric gid.
    fn gid(&self, group: &str) -> Option<u32>;

    /// Returns a user's primary group.
    fn primary_group(&self, uid: u32) -> Option<u32>;

    /// Returns `gid` and the groups that list the user as a member, like getgrouplist(3).
    fn group_list(&self, uid: u32, gid: u32) -> Vec<u32>;
}

/// The accounts of this machine.
#[derive(Clone, Copy, Debug)]
pub struct SystemAccounts;

impl SystemAccounts {
    /// Returns a user's home directory.
    pub fn home(self, uid: u32) -> Option<PathBuf> {
        find_user(uid).map(|user| user.dir)
    }
}

impl Accounts for SystemAccounts {
    fn user_name(&self, uid: u32) -> String {
        find_user(uid).map_or_else(|| uid.to_string(), |user| user.name)
    }

    fn group_name(&self, gid: u32) -> String {
        Group::from_gid(Gid::from_raw(gid)).ok().flatten().map_or_else(|| gid.to_string(), |group| group.name)
    }

    fn uid(&self, user: &str) -> Option<u32> {
        user.parse().ok().or_else(|| Some(User::from_name(user).ok()??.uid.as_raw()))
    }

    fn gid(&self, group: &str) -> Option<u32> {
        group.parse().ok().or_else(|| Some(Group::from_name(group).ok()??.gid.as_raw()))
    }

    fn primary_group(&self, uid: u32) -> Option<u32> {
        find_user(uid).map(|user| user.gid.as_raw())
    }

    fn group_list(&self, uid: u32, gid: u32) -> Vec<u32> {
        find_user(uid).and_then(|user| platform::group_list(&user.name, gid)).unwrap_or_else(|| vec![gid])
    }
}

fn find_user(uid: u32) -> Option<User> {
    User::from_uid(Uid::from_raw(uid)).ok().flatten()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::process::Command;

    use super::*;

    const UNKNOWN: u32 = 4_000_000_001;

    #[test]
    fn names_and_ids_resolve_both_ways() {
        assert_eq!(SystemAccounts.user_name(0), "root");
        assert_eq!(SystemAccounts.group_name(0), "root");
        assert_eq!((SystemAccounts.uid("root"), SystemAccounts.gid("root")), (Some(0), Some(0)));
        assert_eq!((SystemAccounts.uid("no such user"), SystemAccounts.gid("no such group")), (None, None));
    }

    #[test]
    fn unknown_ids_stay_numeric() {
        assert_eq!(SystemAccounts.user_name(UNKNOWN), "4000000001");
        assert_eq!(SystemAccounts.group_name(UNKNOWN), "4000000001");
        assert_eq!(SystemAccounts.uid("4000000001"), Some(UNKNOWN));
        assert_eq!(SystemAccounts.gid("4000000001"), Some(UNKNOWN));
        assert_eq!(SystemAccounts.primary_group(UNKNOWN), None);
        assert_eq!(SystemAccounts.group_list(UNKNOWN, 7), [7]);
    }

    #[test]
    fn group_lists_match_the_id_command() {
        // The ranges of system accounts and of the first regular users.
        for uid in (0..100).chain(990..1_010) {
            let Some(primary) = SystemAccounts.primary_group(uid) else { continue };
            let name = SystemAccounts.user_name(uid);
            let output = Command::new("id").args(["-G", &name]).output().unwrap();
            let output = String::from_utf8(output.stdout).unwrap();
            let expected: BTreeSet<u32> = output.split_whitespace().map(|gid| gid.parse().unwrap()).collect();
            assert_eq!(BTreeSet::from_iter(SystemAccounts.group_list(uid, primary)), expected, "{name}");
        }
    }
}
