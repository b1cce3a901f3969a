//! The implementation for Linux.

mod writers;

use std::ffi::CString;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use nix::unistd::{self, Gid};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};

use super::FileSystem;
pub(crate) use writers::{WriteWatch, is_open_for_writing, is_written_by, is_written_by_this_process};

/// Classifies the file system that contains `path` by its statfs(2) magic number.
pub(crate) fn file_system(path: &Path) -> FileSystem {
    let Ok(stat) = rustix::fs::statfs(path) else { return FileSystem::Local };
    FileSystem::Network(match stat.f_type as u64 & 0xffff_ffff {
        0x6969 => "NFS",
        0x517b | 0xfe53_4d42 | 0xff53_4d42 => "SMB",
        0x5346_414f | 0x6b41_4653 => "AFS",
        0x00c3_6400 => "Ceph",
        0x0bd0_0bd0 => "Lustre",
        0x7375_7245 => "Coda",
        0x564c => "NCP",
        0x0116_1970 => "GFS2",
        0x7461_636f => "OCFS2",
        0x0102_1997 => "9p, a directory shared by the host",
        // virtiofs shares its magic number with FUSE.
        0x6573_5546 => return FileSystem::Fuse,
        _ => return FileSystem::Local,
    })
}

/// Returns whether the file is mounted without its directory.
pub(crate) fn is_mounted_file(path: &Path) -> bool {
    // Linux 5.8 and later can tell without listing all mounts.
    if let Ok(stat) = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::empty())
        && stat.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT)
    {
        return stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT);
    }
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    std::fs::canonicalize(path).is_ok_and(|path| is_mount_point(&mounts, &path))
}

/// Returns whether `path` is a mount point. `mounts` is in the format of proc_pid_mountinfo(5): the mount point is the
/// fifth field, with white space and backslashes escaped in octal.
fn is_mount_point(mounts: &str, path: &Path) -> bool {
    let mut escaped = Vec::new();
    for byte in path.as_os_str().as_bytes() {
        match byte {
            b' ' | b'\t' | b'\n' | b'\\' => escaped.extend(format!("\\{byte:03o}").bytes()),
            _ => escaped.push(*byte),
        }
    }
    mounts.lines().any(|line| line.split(' ').nth(4).is_some_and(|at| at.as_bytes() == escaped))
}

/// Returns the path that an open file has now. It may be wrong if the file was deleted.
pub(crate) fn current_path(file: &File) -> Option<PathBuf> {
    std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()
}

/// Returns the name of a process, unless it has exited or is hidden from this user.
pub fn process_name(pid: u32) -> Option<String> {
    Some(std::fs::read_to_string(format!("/proc/{pid}/comm")).ok()?.trim_end().to_owned())
}

/// Returns `gid` and the groups that list the user as a member.
pub(crate) fn group_list(user: &str, gid: u32) -> Option<Vec<u32>> {
    let groups = unistd::getgrouplist(&CString::new(user).ok()?, Gid::from_raw(gid)).ok()?;
    Some(groups.into_iter().map(Gid::as_raw).collect())
}

/// Takes or releases a shared lock on one byte, and returns whether that has succeeded.
///
/// The lock belongs to the open file description, so SQLite in this process sees it as the lock of another process.
pub(crate) fn set_shared_lock(file: &File, byte: u64, is_held: bool) -> bool {
    let lock = libc::flock {
        l_type: if is_held { libc::F_RDLCK } else { libc::F_UNLCK } as _,
        l_whence: libc::SEEK_SET as _,
        l_start: byte as _,
        l_len: 1,
        l_pid: 0,
    };
    fcntl(file, FcntlArg::F_OFD_SETLK(&lock)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_mount_is_distinguished_from_directory_mount() {
        let mounts = "36 35 98:0 / / rw,noatime master:1 - ext4 /dev/root rw\n\
                      37 36 98:0 /srv/data /data rw - ext4 /dev/root rw\n\
                      38 36 98:0 /srv/my\\040app.db /my\\040data/app.db rw - ext4 /dev/root rw\n";
        assert!(is_mount_point(mounts, Path::new("/my data/app.db")));
        for path in ["/data/app.db", "/my data/app", "/my data", "/srv/my app.db"] {
            assert!(!is_mount_point(mounts, Path::new(path)), "{path}");
        }
    }
}
