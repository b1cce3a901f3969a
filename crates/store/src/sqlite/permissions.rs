//! File ownership and permissions of a database.
//!
//! Files that belong to a database are created for the same users as the database itself. A file that gets data from
//! another one, its *original*, admits no user who cannot read the original.
//!
//! SQLite reports "attempt to write a readonly database" for many causes: a -wal file left by an administrator's shell,
//! a directory that is not writable, a read-only mount. [`diagnose_permissions`] names the file, its owner and the
//! command that fixes it. It uses only stat(2) and access(2), because closing a descriptor would drop SQLite's locks on
//! the file.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, StatVfsMountFlags};
use rustix::io::Errno;

use crate::platform;
use crate::sqlite::accounts::{Accounts, SystemAccounts};
use crate::sqlite::connection::{parent_dir, sidecar};
use crate::sqlite::readers::Users;

/// Sets the owner, group and mode of an open file. Uses the descriptor because the path may have been replaced.
///
/// Only root can change the owner. If the group cannot be set either, the file becomes private, so that another group
/// does not gain access.
pub(crate) fn set_ownership(file: &File, (uid, gid): (u32, u32), mode: u32) -> io::Result<()> {
    let before = file.metadata()?;
    if (before.uid(), before.gid()) != (uid, gid) && fchown(file, Some(uid), Some(gid)).is_err() && before.gid() != gid
    {
        // A member of the group can still change the group alone.
        let _ = fchown(file, None, Some(gid));
    }
    let after = file.metadata()?;
    let mode = if after.gid() == gid { mode } else { mode & 0o700 };
    if after.mode() & 0o777 == mode { Ok(()) } else { file.set_permissions(std::fs::Permissions::from_mode(mode)) }
}

/// Creates an empty file for a backup, with the owner and permissions of `original`, except for the users whom a
/// directory keeps from `original`. On a file system without permissions, such as exFAT, the mount options decide
/// instead.
///
/// # Errors
/// Fails if the file exists or cannot be created.
pub fn create_like(file: &Path, original: &Path) -> io::Result<()> {
    create_with_mode(file, original, inherited_mode(file, original)?)
}

/// Like [`create_like`], for a database that is restored from `backup` after its loss. A group that shares the
/// database's directory keeps its access, wherever the backup was stored.
pub fn create_restored(file: &Path, backup: &Path) -> io::Result<()> {
    let dir = parent_dir(file).metadata()?;
    let metadata = backup.metadata()?;
    let is_shared = is_group_writable(&dir) && dir.gid() == metadata.gid();
    let of_group = if is_shared { metadata.mode() & 0o070 } else { 0 };
    create_with_mode(file, backup, inherited_mode(file, backup)? | of_group)
}

/// Returns the mode for `file` that admits no reader who cannot read `original`.
pub fn inherited_mode(file: &Path, original: &Path) -> io::Result<u32> {
    let metadata = original.metadata()?;
    let keep = |users: Users, bits| if users.can_read(original, parent_dir(file)) { metadata.mode() & bits } else { 0 };
    // The original may be read-only, but the copy has yet to be written.
    let of_owner = metadata.mode() & 0o700 | 0o600;
    Ok(of_owner | keep(Users::Group(metadata.gid()), 0o070) | keep(Users::Everyone, 0o007))
}

/// Creates an empty file with the owner and the group of `original`.
fn create_with_mode(file: &Path, original: &Path, mode: u32) -> io::Result<()> {
    let metadata = original.metadata()?;
    match set_ownership(&create_private_file(file)?, (metadata.uid(), metadata.gid()), mode) {
        Err(e) if matches!(e.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported) => Ok(()),
        other => other,
    }
}

/// Creates an empty file for a new database, which will hold data from `originals`.
///
/// The current user has access. So has the directory's group, if it can write the directory and read all `originals`.
/// If the current user is root, the directory's owner becomes the file's owner.
///
/// # Errors
/// Fails if the file exists or cannot be created.
pub fn create_database_file(file: &Path, originals: &[PathBuf]) -> io::Result<()> {
    let directory = parent_dir(file);
    let dir = directory.metadata()?;
    let created = create_private_file(file)?;
    let creator = created.metadata()?.uid();
    let mut owner = if creator == 0 { dir.uid() } else { creator };
    if is_group_writable(&dir) {
        let is_readable = |original: &PathBuf| Users::Group(dir.gid()).can_read(original, directory);
        if originals.iter().all(is_readable) {
            return set_ownership(&created, (owner, dir.gid()), 0o660);
        }
        if owner == 0 {
            // A daemon that runs as the application's user cannot rely on the group.
            owner = originals.first().and_then(|original| owner_in_group(original, dir.gid())).unwrap_or(0);
        }
    }
    if owner == creator { Ok(()) } else { set_ownership(&created, (owner, dir.gid()), 0o600) }
}

fn is_group_writable(metadata: &Metadata) -> bool {
    metadata.mode() & 0o020 != 0
}

/// Returns the owner of a file, if that user is in the group.
fn owner_in_group(file: &Path, gid: u32) -> Option<u32> {
    let metadata = file.metadata().ok()?;
    let uid = metadata.uid();
    let groups = SystemAccounts.primary_group(uid).map(|primary| SystemAccounts.group_list(uid, primary));
    let is_member = metadata.gid() == gid || groups.is_some_and(|groups| groups.contains(&gid));
    is_member.then_some(uid)
}

fn create_private_file(file: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(file)
}

/// Checks the database's directory, the database and its sidecar files, and explains the first one that this process
/// cannot access as SQLite requires. Returns `None` if all are accessible.
pub fn diagnose_permissions(database: &Path) -> Option<String> {
    // A relative path would hide an inaccessible ancestor directory.
    let database = &std::path::absolute(database).unwrap_or_else(|_| database.into());
    let create_files = Access::WRITE_OK | Access::EXEC_OK;
    let read_write = Access::READ_OK | Access::WRITE_OK;
    explain_denial(
        parent_dir(database),
        create_files,
        "write to this directory, where SQLite creates the -wal and -shm files",
        None,
    )
    .or_else(|| explain_denial(database, read_write, "read and write it", None))
    .or_else(|| {
        let sidecars = ["-wal", "-shm", "-journal"].map(|suffix| sidecar(database, suffix));
        sidecars.iter().find_map(|file| explain_denial(file, read_write, "read and write it", Some(database)))
    })
}

/// Like [`diagnose_permissions`], for a process that only reads the database.
pub(crate) fn diagnose_reading(database: &Path) -> Option<String> {
    let database = &database.canonicalize().or_else(|_| std::path::absolute(database)).ok()?;
    let sidecars = ["-wal", "-journal"].map(|suffix| sidecar(database, suffix));
    explain_denial(database, Access::READ_OK, "read it", None)
        .or_else(|| sidecars.iter().find_map(|file| explain_denial(file, Access::READ_OK, "read it", Some(database))))
}

/// Explains why this process must not open another user's database: the -wal and -shm files that it creates would make
/// that user's writes fail. Returns `None` if they would not.
pub(crate) fn diagnose_foreign_sidecars(database: &Path) -> Option<String> {
    let database = database.canonicalize().ok()?;
    let file = database.metadata().ok()?;
    let dir = parent_dir(&database).metadata().ok()?;
    let uid = rustix::process::geteuid().as_raw();
    let gid = rustix::process::getegid().as_raw();
    // A new file gets the mode of the database, and the group of the directory if that has the setgid bit.
    let group = if dir.mode() & 0o2000 != 0 || platform::ALWAYS_INHERITS_GROUP { dir.gid() } else { gid };
    let is_writable = group == file.gid() && file.mode() & 0o060 == 0o060 || file.mode() & 0o066 == 0o066;
    // As root, SQLite gives them to the owner of the database.
    if uid == 0 || uid == file.uid() || is_writable {
        return None;
    }
    let owner = SystemAccounts.user_name(file.uid());
    let user = SystemAccounts.user_name(uid);
    Some(format!(
        "{} belongs to {owner}, who could not write the -wal and -shm files that {user} would create for it; run \
         outboxd as {owner} or as root, or assign the file and its directory to a group that both users are in, with \
         mode g+rw for the file and g+rwxs for the directory",
        database.display()
    ))
}

/// Returns whether this process and the application can use each other's -wal and -shm files, whoever creates them.
pub fn new_sidecars_suit_all_users(database: &Path) -> bool {
    let (Ok(file), Ok(dir)) = (database.metadata(), parent_dir(database).metadata()) else { return false };
    let inherits_group = dir.mode() & 0o2000 != 0 || platform::ALWAYS_INHERITS_GROUP;
    let uid = rustix::process::geteuid().as_raw();
    // As root, SQLite gives them to the owner of the database.
    uid == 0 || mode_suits_all_users(file.mode(), inherits_group && dir.gid() == file.gid())
}

/// The files get the mode of the database. Only a database that is shared through its group also needs them in that group.
fn mode_suits_all_users(mode: u32, keeps_group: bool) -> bool {
    let is_shared_through_group = mode & 0o022 == 0o020;
    keeps_group || !is_shared_through_group
}

/// Returns whether `path` exists on a file system that is mounted read-only for this process.
pub fn is_mounted_read_only(path: &Path) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// The sandbox of the systemd unit mounts everything read-only that `ReadWritePaths=` does not list.
pub fn explain_read_only_mount(path: &Path) -> String {
    format!(
        "{} is on a read-only file system; under systemd, add the directory to `ReadWritePaths=` in a drop-in, and \
         otherwise move the database to a writable location (in a container, a volume)",
        path.display()
    )
}

fn explain_denial(path: &Path, required: Access, action: &str, reference: Option<&Path>) -> Option<String> {
    let errno = rustix::fs::access(path, required).err()?;
    let shown = path.display();
    match errno {
        Errno::ROFS => Some(explain_read_only_mount(path)),
        Errno::ACCESS | Errno::PERM => {
            // If stat fails too, an ancestor directory is inaccessible.
            let Ok(metadata) = std::fs::metadata(path) else {
                return explain_denial(path.parent()?, Access::EXEC_OK, "enter it", None);
            };
            let uid = rustix::process::geteuid().as_raw();
            let gid = rustix::process::getegid().as_raw();
            let user = format!("{} (uid {uid}, gid {gid})", SystemAccounts.user_name(uid));
            let owner = SystemAccounts.user_name(metadata.uid());
            let group = SystemAccounts.group_name(metadata.gid());
            let mode = metadata.mode() & 0o7777;
            let ownership = format!("{shown} belongs to {owner}:{group} with mode {mode:04o}");
            let fix = match reference {
                Some(reference) => {
                    let reference = reference.display();
                    format!(
                        "fix it with `chown --reference={reference} {shown} && chmod --reference={reference} {shown}`"
                    )
                }
                None if mode == 0 => {
                    "if systemd hides the path, set `ProtectHome=no` and `ReadWritePaths=DIRECTORY` in a drop-in".into()
                }
                None if required == Access::READ_OK => {
                    format!("assign it to one of that user's groups, and run `chmod g+r {shown}`")
                }
                None if metadata.uid() == uid => format!("allow it with `chmod u+rwX {shown}`"),
                // The owner is probably the application, which another owner would lock out.
                None if metadata.uid() != 0 => format!(
                    "run outboxd as its owner, {owner} (in a container, with `--user`), or share it through a group \
                     that both users are in"
                ),
                None if required == Access::EXEC_OK => {
                    format!("move the database out of it, or let every user pass through it with `chmod a+x {shown}`")
                }
                // Others may use the directory, so a command that changes it would not be safe to paste.
                None if metadata.is_dir() => {
                    "if the directory is only for the database, make that user its owner, and otherwise move the \
                     database to a directory of its own; or run outboxd as its owner (in a container, with `--user`)"
                        .into()
                }
                None => format!(
                    "make that user its owner, or assign it to one of the user's groups and run `chmod g+rwX \
                     {shown}`, or run outboxd as its owner (in a container, with `--user`)"
                ),
            };
            Some(format!("{ownership}, and {user} must be able to {action}; {fix}"))
        }
        // The file is missing or the cause is unknown, so the caller reports SQLite's own error.
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_that_is_shared_through_its_group_needs_a_setgid_directory() {
        assert!(!mode_suits_all_users(0o660, false) && !mode_suits_all_users(0o664, false));
        assert!(mode_suits_all_users(0o660, true));
        assert!([0o600, 0o644, 0o666].into_iter().all(|mode| mode_suits_all_users(mode, false)));
    }

    #[test]
    fn new_file_admits_no_user_who_cannot_read_its_original() {
        let set_mode = |path: &Path, mode| std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap();
        // The modes of the original's directory and of the original, and then those of the new files.
        for (directory_mode, original_mode, [database, backup, restored]) in [
            (0o755, 0o644, [0o660, 0o644, 0o644]),
            (0o755, 0o600, [0o600, 0o600, 0o600]),
            (0o750, 0o644, [0o660, 0o640, 0o640]),
            (0o700, 0o664, [0o600, 0o600, 0o660]),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let [source, shared] = ["source", "shared"].map(|name| dir.path().join(name));
            std::fs::create_dir_all(source.join("data")).unwrap();
            std::fs::create_dir(&shared).unwrap();
            std::fs::write(source.join("data/app.db"), "").unwrap();
            let link = shared.join("link.db");
            std::os::unix::fs::symlink(source.join("data/app.db"), &link).unwrap();
            // This directory is above both files, so it keeps the same users from both.
            set_mode(dir.path(), 0o700);
            set_mode(&shared, 0o775);
            set_mode(&source, directory_mode);
            set_mode(&source.join("data"), 0o755);
            set_mode(&link, original_mode);

            let files = ["database", "backup", "restored"].map(|name| shared.join(name));
            create_database_file(&files[0], std::slice::from_ref(&link)).unwrap();
            create_like(&files[1], &link).unwrap();
            create_restored(&files[2], &link).unwrap();
            let modes = files.map(|file| file.metadata().unwrap().mode() & 0o777);
            assert_eq!(modes, [database, backup, restored], "{original_mode:o} in {directory_mode:o}");
        }
    }

    #[test]
    fn accessible_or_missing_file_has_no_diagnosis() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        assert_eq!(diagnose_permissions(&path), None);
        std::fs::write(&path, "").unwrap();
        assert_eq!(diagnose_permissions(&path), None);
    }
}
