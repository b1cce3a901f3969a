//! Who may use a database: what belongs to it is for the same users, and why this process may not write it is told with the
//! file, its owner and the command that fixes it.
//!
//! SQLite says "attempt to write a readonly database" for all of it: a log that an administrator's shell left behind, a
//! folder without the right to make files, a read-only mount. By stat and access(2); nothing is opened, since closing a
//! file would drop SQLite's locks on it.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use rustix::fs::Access;
use rustix::io::Errno;

use crate::sqlite::connection::{folder, sidecar};

/// Gives a file this owner, group and mode, by its descriptor: its name may be another file by now. Only root gives files
/// away; what is meant for a group is not given to another one.
pub(crate) fn share(file: &File, (uid, gid): (u32, u32), mode: u32) -> io::Result<()> {
    let was = file.metadata()?;
    if (was.uid(), was.gid()) != (uid, gid) && fchown(file, Some(uid), Some(gid)).is_err() && was.gid() != gid {
        // the group alone can be given by its members
        let _ = fchown(file, None, Some(gid));
    }
    let now = file.metadata()?;
    let mode = if now.gid() == gid { mode } else { mode & 0o700 };
    if now.mode() & 0o777 == mode { Ok(()) } else { file.set_permissions(std::fs::Permissions::from_mode(mode)) }
}

/// Makes an empty file for a copy of a database, for those who may use the database and nobody else. On a file system
/// without permissions, such as exFAT, the mount options decide instead.
///
/// # Errors
/// There is a file of this name, or none can be made.
pub(crate) fn make_copy(file: &Path, of: &Path) -> io::Result<()> {
    let like = std::fs::metadata(of)?;
    // The original may be read-only, but the copy has yet to be written.
    match share(&make(file)?, (like.uid(), like.gid()), like.mode() & 0o777 | 0o600) {
        Err(e) if matches!(e.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported) => Ok(()),
        other => other,
    }
}

/// Makes an empty file for a new database: for this user, and for the group that may write to the folder. What root
/// makes in the folder of another user is that user's.
///
/// # Errors
/// As [`make_copy`].
pub(crate) fn make_new(file: &Path) -> io::Result<()> {
    let folder = std::fs::metadata(folder(file))?;
    let made = make(file)?;
    let maker = made.metadata()?.uid();
    let owner = if maker == 0 { folder.uid() } else { maker };
    match folder.mode() & 0o020 {
        0 if owner == maker => Ok(()),
        0 => share(&made, (owner, folder.gid()), 0o600),
        _ => share(&made, (owner, folder.gid()), 0o660),
    }
}

fn make(file: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(file)
}

/// The first of the database, its folder and its sidecars that this process cannot use as SQLite needs it, in words.
/// `None` where all of them can be used.
pub fn hindrance(database: &Path) -> Option<String> {
    // a relative path does not tell which folder keeps us out
    let database = &std::path::absolute(database).unwrap_or_else(|_| database.into());
    let to_make_files = Access::WRITE_OK | Access::EXEC_OK;
    let to_write = Access::READ_OK | Access::WRITE_OK;
    lacks(folder(database), to_make_files, "write to this folder, where SQLite keeps the -wal and the -shm", None)
        .or_else(|| lacks(database, to_write, "read and write it", None))
        .or_else(|| {
            let left = ["-wal", "-shm"].map(|suffix| sidecar(database, suffix));
            left.iter().find_map(|file| lacks(file, to_write, "read and write it", Some(database)))
        })
}

fn lacks(path: &Path, wanted: Access, what: &str, like: Option<&Path>) -> Option<String> {
    let refusal = rustix::fs::access(path, wanted).err()?;
    let shown = path.display();
    match refusal {
        Errno::ROFS => Some(format!(
            "{shown} is on a file system that is mounted read-only; keep the database where this program can write, in a \
             container on a volume"
        )),
        Errno::ACCESS | Errno::PERM => {
            // a folder on the way to it keeps us out
            let Ok(found) = std::fs::metadata(path) else {
                return lacks(path.parent()?, Access::EXEC_OK, "enter it", None);
            };
            let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
            let (users, groups) = (Names::read("/etc/passwd"), Names::read("/etc/group"));
            let us = format!("{} (uid {uid}, gid {gid})", users.name(uid));
            let (owner, group, mode) = (users.name(found.uid()), groups.name(found.gid()), found.mode() & 0o7777);
            let whose = format!("{shown} belongs to {owner}:{group} with mode {mode:04o}");
            let fix = match like {
                Some(like) => {
                    let like = like.display();
                    format!("`chown --reference={like} {shown} && chmod --reference={like} {shown}` fixes it")
                }
                None if mode == 0 => {
                    "if systemd hides it, `ProtectHome=no` and `ReadWritePaths=FOLDER` in a drop-in give it back".into()
                }
                None if wanted == Access::EXEC_OK => format!("`chmod a+x {shown}` lets everybody pass"),
                None => format!(
                    "give it to that user, or to a group of that user with `chmod g+rwX {shown}`, or run this program as its \
                     owner, in a container by `--user`"
                ),
            };
            Some(format!("{whose}, and {us} must be able to {what}; {fix}"))
        }
        // it is not there, or cannot be judged: SQLite's own words have to do
        _ => None,
    }
}

/// Names and numbers of users or groups, by a file like passwd(5) or group(5). What a name server adds is not there.
#[derive(Debug)]
pub struct Names(Vec<Vec<String>>);

impl Names {
    /// Without entries where the file cannot be read.
    pub fn read(file: &str) -> Self {
        Self::of(&std::fs::read_to_string(file).unwrap_or_default())
    }

    pub fn of(text: &str) -> Self {
        Self(text.lines().map(|line| line.split(':').map(str::to_owned).collect()).collect())
    }

    fn entry(&self, id: u32) -> Option<&Vec<String>> {
        self.0.iter().find(|fields| fields.get(2).is_some_and(|number| number.parse() == Ok(id)))
    }

    /// The name of a number; the number where it has none.
    pub fn name(&self, id: u32) -> String {
        self.entry(id).map_or_else(|| id.to_string(), |fields| fields[0].clone())
    }

    /// The number of a name, which may be a number already.
    pub fn id(&self, name: &str) -> Option<u32> {
        name.parse().ok().or_else(|| self.0.iter().find(|fields| fields[0] == name)?.get(2)?.parse().ok())
    }

    /// The group of a user, in `/etc/passwd`.
    pub fn group(&self, user: u32) -> Option<u32> {
        self.entry(user)?.get(3)?.parse().ok()
    }

    /// The groups that list a user, in `/etc/group`.
    pub fn with_member(&self, user: &str) -> Vec<u32> {
        let lists = |group: &&Vec<String>| group.get(3).is_some_and(|members| members.split(',').any(|m| m == user));
        self.0.iter().filter(lists).filter_map(|group| group.get(2)?.parse().ok()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_has_its_name_or_stays_a_number() {
        assert_eq!(Names::read("/etc/passwd").name(0), "root");
        assert_eq!(Names::read("/etc/group").name(4_000_000_001), "4000000001");
        assert_eq!(Names::read("/no/such/file").name(7), "7");
    }

    #[test]
    fn a_database_and_its_copies_are_for_those_who_use_it() {
        let dir = tempfile::tempdir().unwrap();
        let set = |path: &Path, mode| std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
        let mode = |path: &Path| std::fs::metadata(path).unwrap().mode() & 0o777;
        for (folder, wanted) in [(0o700, 0o600), (0o755, 0o600), (0o2770, 0o660)] {
            let place = dir.path().join(format!("{folder:o}"));
            std::fs::create_dir(&place).unwrap();
            set(&place, folder);
            let path = place.join("a.db");
            crate::schema::init(&path, "test", false).unwrap();
            assert_eq!(mode(&path), wanted, "in a folder of mode {folder:o}");
            for chosen in [0o600, 0o640, 0o664] {
                set(&path, chosen);
                let copy = place.join(format!("{chosen:o}.db"));
                crate::schema::upkeep::backup(&path, &copy).unwrap();
                assert_eq!(mode(&copy), chosen);
            }
        }
    }

    #[test]
    fn nothing_is_in_the_way_of_a_file_of_our_own_and_a_missing_one_is_not_judged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        assert_eq!(hindrance(&path), None);
        std::fs::write(&path, "").unwrap();
        assert_eq!(hindrance(&path), None);
    }
}
