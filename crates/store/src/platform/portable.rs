//! Implementations that need only POSIX.

use std::process::{Command, Stdio};

use super::FileSystem;

/// Classifies a file system by the type name that BSD systems report.
pub(super) fn file_system_named(name: &str) -> FileSystem {
    match name {
        "nfs" => FileSystem::Network("NFS"),
        "smbfs" => FileSystem::Network("SMB"),
        "afpfs" => FileSystem::Network("AFP"),
        "afs" => FileSystem::Network("AFS"),
        "webdav" => FileSystem::Network("WebDAV"),
        _ if name.contains("fuse") || name.to_ascii_lowercase().contains("virtiofs") => FileSystem::Fuse,
        _ => FileSystem::Local,
    }
}

/// Returns the name of a process, unless it has exited.
#[cfg_attr(not(target_os = "macos"), expect(unreachable_pub))]
pub fn process_name(pid: u32) -> Option<String> {
    // macOS prints the path of the executable.
    let command = output("/bin/ps", &["-o", "comm=", "-p", &pid.to_string()])?;
    command.trim().rsplit('/').next().map(str::to_owned)
}

/// Returns `gid` and the groups that the user is a member of.
pub(crate) fn group_list(user: &str, gid: u32) -> Option<Vec<u32>> {
    let listed = output("/usr/bin/id", &["-G", "--", user])?;
    let others = listed.split_whitespace().filter_map(|group| group.parse().ok()).filter(|group| *group != gid);
    Some(std::iter::once(gid).chain(others).collect())
}

fn output(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_systems_are_classified_by_name() {
        let kinds = ["apfs", "smbfs", "macfuse", "AppleVirtIOFS"].map(file_system_named);
        assert_eq!(kinds, [FileSystem::Local, FileSystem::Network("SMB"), FileSystem::Fuse, FileSystem::Fuse]);
    }

    #[test]
    fn process_has_a_name_until_it_exits() {
        let mut child = Command::new("/bin/cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        // The echo shows that the child has taken its new name.
        std::io::Write::write_all(child.stdin.as_mut().unwrap(), b"x").unwrap();
        std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        assert_eq!(process_name(child.id()).as_deref(), Some("cat"));
        child.wait().unwrap();
        assert_eq!(process_name(child.id()), None);
    }

    #[test]
    fn group_list_matches_the_native_one() {
        let sorted = |groups: Option<Vec<u32>>| groups.map(std::collections::BTreeSet::from_iter);
        assert_eq!(sorted(group_list("root", 0)), sorted(crate::platform::group_list("root", 0)));
        assert!(group_list("root", 4_711).is_some_and(|groups| groups[0] == 4_711 && groups.contains(&0)));
        assert_eq!(group_list("no-such-user", 0), None);
    }
}
