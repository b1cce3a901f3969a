//! The implementation for Linux.

mod directories;
mod inotify;
mod processes;

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::{Path, PathBuf};

use rustix::fs::{MemfdFlags, OFlags, memfd_create};
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use rustix::process::{Gid, Uid};
use rustix::thread::{self, CapabilitySet, CapabilitySets};

pub(crate) use directories::DirectoryNotifier;
pub(crate) use inotify::{CloseNotifier, FileNotifier, OpenWatcher, WalNotifier};
pub(crate) use processes::*;

/// Directories whose secrets are safe whatever their mode. systemd credentials are protected by ACLs.
pub(crate) const SPECIAL_SECRET_DIRS: &[&str] = &["/run/credentials"];

/// Creates a stream socket that child processes do not inherit.
pub(crate) fn unix_socket() -> io::Result<OwnedFd> {
    Ok(rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?)
}

/// Returns the user ID of the process at the other end.
pub(crate) fn peer_uid(stream: &UnixStream) -> io::Result<u32> {
    Ok(rustix::net::sockopt::socket_peercred(stream)?.uid.as_raw())
}

/// Returns the address of a socket in the abstract namespace.
pub(crate) fn abstract_socket(name: &[u8]) -> Option<SocketAddr> {
    SocketAddr::from_abstract_name(name).ok()
}

/// Sets a socket's owner and mode, and returns its device and inode.
///
/// This works through a file descriptor because, in another user's directory, the path may have been replaced by a
/// symlink.
pub(crate) fn set_socket_owner_and_mode(path: &Path, mode: u32, owner: Option<(u32, u32)>) -> io::Result<(u64, u64)> {
    let flags = (OFlags::PATH | OFlags::NOFOLLOW).bits().cast_signed();
    let file = File::options().read(true).custom_flags(flags).open(path)?;
    let metadata = file.metadata()?;
    super::ensure_own_socket(&metadata)?;
    // `fchmod` does not work on an `O_PATH` descriptor.
    if let Some((uid, gid)) = owner {
        chown(descriptor_path(&file), Some(uid), Some(gid))?;
    }
    std::fs::set_permissions(descriptor_path(&file), std::fs::Permissions::from_mode(mode))?;
    Ok((metadata.dev(), metadata.ino()))
}

fn descriptor_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Returns the path of an open file, without symbolic links.
pub(crate) fn path_of(file: &File) -> io::Result<PathBuf> {
    std::fs::read_link(descriptor_path(file))
}

/// A copy of a secret in a memfd. After a switch of users, the kernel hides it even from that user's other processes.
#[derive(Debug)]
pub(crate) struct PrivateCopy(File);

impl PrivateCopy {
    pub(crate) fn new(mut contents: impl Read) -> io::Result<Self> {
        const NAME: &str = "outboxd";
        // Some systems require `NOEXEC_SEAL`, but kernels before 6.3 reject it.
        let sealed = memfd_create(NAME, MemfdFlags::CLOEXEC | MemfdFlags::NOEXEC_SEAL);
        let mut copy = File::from(sealed.or_else(|_| memfd_create(NAME, MemfdFlags::CLOEXEC))?);
        io::copy(&mut contents, &mut copy)?;
        Ok(Self(copy))
    }

    /// Returns a path at which this process can read the copy until it is dropped.
    pub(crate) fn path(&self) -> PathBuf {
        descriptor_path(&self.0)
    }
}

/// On systems that enable transparent huge pages for all processes, 2 MiB pages triple the memory use.
pub(crate) fn disable_huge_pages() {
    if let Err(error) = thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "cannot disable transparent huge pages");
    }
}

/// Returns whether this process may change its user and group. In some containers, root may not.
pub(crate) fn is_privileged() -> io::Result<bool> {
    Ok(thread::capabilities(None)?.effective.contains(CapabilitySet::SETUID | CapabilitySet::SETGID))
}

/// Fails if [`switch_user`] would leave a thread with root's credentials.
pub(crate) fn ensure_can_switch_user() -> io::Result<()> {
    if std::fs::read_dir("/proc/self/task")?.count() != 1 {
        return Err(io::Error::other("the process has more than one thread"));
    }
    Ok(())
}

/// Permanently switches to this user. Keeps only `CAP_NET_BIND_SERVICE`, so that a reload can bind a port below 1024.
pub(crate) fn switch_user(uid: u32, gid: u32, groups: &[u32]) -> io::Result<()> {
    let kept = thread::capabilities(None)?.permitted & CapabilitySet::NET_BIND_SERVICE;
    thread::set_keep_capabilities(true)?;
    thread::set_thread_groups(&groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
    let uid = Uid::from_raw(uid);
    let gid = Gid::from_raw(gid);
    thread::set_thread_res_gid(gid, gid, gid)?;
    thread::set_thread_res_uid(uid, uid, uid)?;
    thread::set_capabilities(
        None,
        CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() },
    )?;
    // Prevent a setuid program from regaining privileges.
    thread::set_no_new_privs(true)?;
    Ok(())
}
