//! Checks the ownership and permissions of the database, its sidecar files and directory, the configuration and
//! secrets.
//!
//! Every user who may write the database must also be able to create and write its -wal and -shm files. Otherwise
//! SQLite fails with "attempt to write a readonly database". The checks use only stat(2) and mode bits.

mod remedy;
mod secrets;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::daemon::{self, StatusResult};
use crate::cli::service::Service;
use crate::platform::{self, Credentials};
use outboxd_admin::maintenance::check::Finding;
use outboxd_store::sqlite::accounts::{Accounts, SystemAccounts};
use outboxd_store::sqlite::connection::sidecar;
use outboxd_store::suggestion::shell;
use remedy::{Situation, quoted};
pub(super) use secrets::check_secrets;

const NAME: &str = "owner and mode";

/// The owner and mode of a file or directory.
#[derive(Clone, Debug, PartialEq, Eq)]
struct FileStat {
    path: PathBuf,
    uid: u32,
    gid: u32,
    mode: u32,
    /// The `rwx` bits that access requires. Writing requires `w` for a file and `wx` for a directory.
    required: u32,
}

/// Returns the credentials of the running daemon. Falls back to the unit that serves the database, and then to the
/// current process.
///
/// A daemon that has not answered may run as anyone. It counts as root, so that no check advises giving the caller access.
pub(super) fn daemon_credentials(daemon: &StatusResult, service: Option<&Service>) -> Credentials {
    let pid = daemon::status(daemon).and_then(|status| status.pid);
    let own_credentials = || match daemon {
        Ok(_) => platform::process_credentials(std::process::id()),
        Err(_) => Some(Credentials { uid: 0, groups: Vec::new() }),
    };
    let service_credentials = || service?.credentials();
    let credentials = pid.and_then(platform::process_credentials).or_else(service_credentials).or_else(own_credentials);
    credentials.unwrap_or_else(|| Credentials { uid: rustix::process::geteuid().as_raw(), groups: Vec::new() })
}

fn stat(path: &Path) -> Option<FileStat> {
    let meta = std::fs::metadata(path).ok()?;
    let required = if meta.is_dir() { 0o3 } else { 0o2 };
    Some(FileStat { path: path.into(), uid: meta.uid(), gid: meta.gid(), mode: meta.mode() & 0o7777, required })
}

impl FileStat {
    fn permits(&self, who: &Credentials) -> bool {
        let class = match who {
            Credentials { uid: 0, .. } => return true,
            Credentials { uid, .. } if *uid == self.uid => 6,
            Credentials { groups, .. } if groups.contains(&self.gid) => 3,
            Credentials { .. } => 0,
        };
        self.mode >> class & self.required == self.required
    }

    /// Returns credentials that match only the owner, and credentials that match only the group.
    fn classes(&self) -> [Credentials; 2] {
        [Credentials { uid: self.uid, groups: Vec::new() }, Credentials { uid: u32::MAX, groups: vec![self.gid] }]
    }

    /// Formats the owner, group and mode, such as `shop:shop 0660`.
    fn describe(&self, accounts: &impl Accounts) -> String {
        format!("{}:{} {:04o}", accounts.user_name(self.uid), accounts.group_name(self.gid), self.mode)
    }
}

/// Checks the permissions of the database's files. Returns `None` if the database does not exist.
pub(super) fn check_database(database: &Path, writer: &Credentials) -> Option<Finding> {
    // SQLite creates its sidecar files next to the target of a symbolic link.
    let database = std::fs::canonicalize(database).ok()?;
    let file = stat(&database)?;
    let dir = stat(database.parent()?)?;
    let sidecars = ["-wal", "-shm"].iter().filter_map(|suffix| stat(&sidecar(&database, suffix))).collect::<Vec<_>>();
    Some(evaluate(&file, &dir, &sidecars, writer, &SystemAccounts))
}

/// Checks that the daemon can list the tenants' directory and, if the files are in it, create their sidecar files.
pub(super) fn check_directory(root: &Path, has_files: bool, daemon: &Credentials) -> Option<Finding> {
    Some(evaluate_directory(stat(root)?, has_files, daemon, &SystemAccounts))
}

fn evaluate_directory(dir: FileStat, has_files: bool, daemon: &Credentials, accounts: &impl Accounts) -> Finding {
    const NAME: &str = "directory";
    let (required, verb) = if has_files { (dir.required | READ, "list and write") } else { (READ | SEARCH, "list") };
    let shown = format!("{} {}", dir.path.display(), dir.describe(accounts));
    let dir = FileStat { required, ..dir };
    if dir.permits(daemon) {
        return Finding::ok(NAME, shown);
    }
    let who = accounts.user_name(daemon.uid);
    let fix = Situation { dir: &dir, files: Vec::new(), daemon, accounts }.grant_access();
    Finding::fail(NAME, format!("the daemon's user {who} cannot {verb} {shown}"), fix)
}

fn evaluate(
    file: &FileStat,
    dir: &FileStat,
    sidecars: &[FileStat],
    writer: &Credentials,
    accounts: &impl Accounts,
) -> Finding {
    let shown = |entries: &[&FileStat]| {
        let text = |e: &&FileStat| format!("{} {}", e.path.display(), e.describe(accounts));
        entries.iter().map(text).collect::<Vec<_>>().join(", ")
    };
    // These are typically left by an administrator who opened the database as another user.
    let mismatched: Vec<&FileStat> =
        sidecars.iter().filter(|s| file.classes().iter().any(|who| file.permits(who) && !s.permits(who))).collect();
    if !mismatched.is_empty() {
        let owner = format!("{}:{}", accounts.user_name(file.uid), accounts.group_name(file.gid));
        let mode = file.mode & 0o666;
        return Finding::fail(
            NAME,
            format!("some users who can write {} cannot write {}", shown(&[file]), shown(&mismatched)),
            format!("chown {owner} {0} && chmod {mode:04o} {0}", quoted(&mismatched)),
        );
    }
    let situation = Situation { dir, files: [file].into_iter().chain(sidecars).collect(), daemon: writer, accounts };
    let denied: Vec<&FileStat> = [dir, file].into_iter().chain(sidecars).filter(|e| !e.permits(writer)).collect();
    if !denied.is_empty() {
        let who = accounts.user_name(writer.uid);
        let detail = format!("the daemon's user {who} cannot write {}", shown(&denied));
        return Finding::fail(NAME, detail, situation.grant_access());
    }
    // The group can write the database, but cannot recreate the sidecar files after the last connection has closed.
    let [_, group] = file.classes();
    if file.permits(&group) && !dir.permits(&group) {
        let group = accounts.group_name(file.gid);
        return Finding::warn(
            NAME,
            format!("the group {group} can write {}, but not its directory {}", shown(&[file]), shown(&[dir])),
            situation.reconcile_group(),
        );
    }
    Finding::ok(NAME, shown(&[file]))
}

/// The permission bits for reading a file and for searching a directory.
const READ: u32 = 0o4;
const SEARCH: u32 = 0o1;

/// Quotes a path for the shell.
fn shell_quote(path: &Path) -> String {
    shell::quote(&path.to_string_lossy())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each account has a user and a group with the same name and ID.
    const ACCOUNTS: [(&str, u32); 5] = [("root", 0), ("sudo", 27), ("outboxd", 990), ("shop", SHOP), ("clerk", CLERK)];
    const SHOP: u32 = 1001;
    /// This user is also a member of the group `shop`.
    const CLERK: u32 = 1002;

    struct FakeAccounts;

    impl Accounts for FakeAccounts {
        fn user_name(&self, uid: u32) -> String {
            ACCOUNTS.iter().find(|(_, id)| *id == uid).map_or_else(|| uid.to_string(), |(name, _)| (*name).into())
        }

        fn group_name(&self, gid: u32) -> String {
            self.user_name(gid)
        }

        fn uid(&self, user: &str) -> Option<u32> {
            ACCOUNTS.iter().find(|(name, _)| *name == user).map(|(_, id)| *id)
        }

        fn gid(&self, group: &str) -> Option<u32> {
            self.uid(group)
        }

        fn primary_group(&self, uid: u32) -> Option<u32> {
            Some(uid)
        }

        fn group_list(&self, uid: u32, gid: u32) -> Vec<u32> {
            if uid == CLERK { vec![gid, SHOP] } else { vec![gid] }
        }
    }

    fn at(path: &str, uid: u32, gid: u32, mode: u32) -> FileStat {
        let required = if path.ends_with("data") { 0o3 } else { 0o2 };
        FileStat { path: path.into(), uid, gid, mode, required }
    }

    #[test]
    fn directory_of_tenants_must_be_listable_and_for_files_writable() {
        let member = Credentials { uid: 990, groups: vec![SHOP] };
        let check =
            |mode, has_files| evaluate_directory(at("/srv/data", SHOP, SHOP, mode), has_files, &member, &FakeAccounts);
        let denied = serde_json::json!(check(0o700, false));
        assert_eq!((denied["check"].as_str().unwrap(), denied["level"].as_str().unwrap()), ("directory", "fail"));
        let fix = |mode, has_files| check(mode, has_files).fix;
        assert_eq!([fix(0o770, true), fix(0o750, false)], ["", ""]);
        assert_eq!(
            [fix(0o750, true), fix(0o730, true), fix(0o710, false)],
            ["chmod g+rwxs /srv/data, then restart the daemon"; 3]
        );
    }

    fn check_modes(dir: u32, file: u32, sidecars: &[FileStat], writer: &Credentials) -> Finding {
        let dir = at("/srv/data", 1001, 1001, dir);
        let file = at("/srv/data/app.db", 1001, 1001, file);
        evaluate(&file, &dir, sidecars, writer, &FakeAccounts)
    }

    #[test]
    fn sidecar_owned_by_root_is_reported() {
        let wal = at("/srv/data/app.db-wal", 0, 0, 0o644);
        let found = check_modes(0o2770, 0o660, &[wal], &Credentials { uid: 0, groups: vec![0] });
        assert_eq!(found.fix, "chown shop:shop /srv/data/app.db-wal && chmod 0660 /srv/data/app.db-wal", "{found:?}");
    }

    #[test]
    fn fix_for_user_outside_the_group_lists_every_step() {
        let found = check_modes(0o755, 0o644, &[], &Credentials { uid: 990, groups: vec![990] });
        assert_eq!(
            found.fix,
            "usermod -aG shop outboxd && chmod g+rwxs /srv/data && chmod g+rw /srv/data/app.db, then restart the daemon"
        );
        assert!(found.detail.starts_with("the daemon's user outboxd cannot write /srv/data shop:shop 0755"));
    }

    #[test]
    fn fix_names_no_privileged_group_and_changes_no_shared_directory() {
        const AS_OWNER: &str = "run the daemon as the owner, shop;";
        const MOVE: &str = "keep the database in a directory that has nothing else";
        const CHOWN: &str = "chown outboxd app.db, then restart the daemon";
        let daemon = Credentials { uid: 990, groups: vec![990] };
        for (path, (dir_uid, dir_gid, dir_mode), (uid, gid, mode), expected) in [
            ("/tmp", (0, 0, 0o1777), (0, 0, 0o644), CHOWN),
            ("/var/lib/outboxd", (990, 990, 0o750), (0, 0, 0o644), CHOWN),
            ("/srv", (0, 0, 0o755), (0, 0, 0o644), MOVE),
            ("/srv", (0, 0, 0o755), (SHOP, SHOP, 0o644), MOVE),
            ("/srv", (0, 0, 0o755), (990, 990, 0o644), MOVE),
            ("/tmp", (0, 0, 0o1777), (SHOP, SHOP, 0o644), AS_OWNER),
            ("/home/shop", (SHOP, SHOP, 0o755), (SHOP, SHOP, 0o644), AS_OWNER),
            ("/srv/www", (SHOP, CLERK, 0o750), (SHOP, SHOP, 0o644), AS_OWNER),
            ("/srv/shop", (SHOP, 0, 0o755), (SHOP, 0, 0o644), AS_OWNER),
            ("/srv/shop", (SHOP, 27, 0o755), (SHOP, 27, 0o644), AS_OWNER),
            ("/tmp", (0, 0, 0o1777), (990, 990, 0o444), "chmod u+rwX app.db,"),
            ("/srv/shop", (0, SHOP, 0o750), (SHOP, SHOP, 0o644), "usermod -aG shop outboxd && chmod g+rwxs /srv/shop"),
        ] {
            let dir = FileStat { required: 0o3, ..at(path, dir_uid, dir_gid, dir_mode) };
            let fix = evaluate(&at("app.db", uid, gid, mode), &dir, &[], &daemon, &FakeAccounts).fix;
            assert!(fix.starts_with(expected), "{dir:?}, owner {uid}:{gid}: {fix}");
            let takes_the_files = fix.contains("make outboxd the owner") || fix.contains("chown");
            assert!(uid != SHOP || !takes_the_files, "{dir:?}: {fix}");
        }
        let tenants = evaluate_directory(at("/data", 0, 0, 0o755), true, &daemon, &FakeAccounts);
        assert!(tenants.fix.starts_with("keep the tenants in a directory"), "{tenants:?}");
        let root = Credentials { uid: 0, groups: vec![0] };
        let half = evaluate(&at("app.db", 0, SHOP, 0o660), &at("/data", 0, 0, 0o755), &[], &root, &FakeAccounts);
        assert!(half.fix.contains("chmod g-w app.db") && !half.fix.contains("/data"), "{half:?}");
    }

    #[test]
    fn owner_and_group_member_have_access() {
        let member = Credentials { uid: 990, groups: vec![990, 1001] };
        let owner = Credentials { uid: 1001, groups: vec![1001] };
        use outboxd_admin::maintenance::check::Level::{Ok, Warn};
        assert_eq!(check_modes(0o2770, 0o660, &[], &member).level, Ok);
        assert_eq!(check_modes(0o755, 0o644, &[], &owner).level, Ok);
        let half = check_modes(0o2755, 0o660, &[], &owner);
        assert_eq!((half.level, half.fix.as_str()), (Warn, "chmod g+rwxs /srv/data"));
    }

    #[test]
    fn paths_are_quoted_for_a_shell() {
        assert_eq!(shell_quote(Path::new("/srv/a b/it's.db")), "'/srv/a b/it'\\''s.db'");
    }
}
