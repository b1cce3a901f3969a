//! The implementation for macOS. The functions are documented in `linux.rs`.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{MetadataExt, lchown};
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{AtFlags, CWD, Mode, chmodat};

pub(crate) use super::portable::{
    TemporaryCopy as PrivateCopy, is_hangup_ignored, process_credentials, processes_using, unix_socket,
};
use super::{DirectoryEvent, WatchId};

pub(crate) const SPECIAL_SECRET_DIRS: &[&str] = &[];

pub(crate) fn peer_uid(stream: &UnixStream) -> io::Result<u32> {
    Ok(nix::unistd::getpeereid(stream)?.0.as_raw())
}

/// There is no abstract namespace.
pub(crate) fn abstract_socket(_: &[u8]) -> Option<SocketAddr> {
    None
}

/// A socket cannot be opened, but neither of these calls follows a symbolic link.
pub(crate) fn set_socket_owner_and_mode(path: &Path, mode: u32, owner: Option<(u32, u32)>) -> io::Result<(u64, u64)> {
    let metadata = path.symlink_metadata()?;
    super::ensure_own_socket(&metadata)?;
    if let Some((uid, gid)) = owner {
        lchown(path, Some(uid), Some(gid))?;
    }
    chmodat(CWD, path, Mode::from_raw_mode(mode.try_into().map_err(io::Error::other)?), AtFlags::SYMLINK_NOFOLLOW)?;
    Ok((metadata.dev(), metadata.ino()))
}

pub(crate) fn path_of(file: &File) -> io::Result<PathBuf> {
    Ok(OsString::from_vec(rustix::fs::getpath(file)?.into_bytes()).into())
}

/// There are no transparent huge pages.
pub(crate) fn disable_huge_pages() {}

pub(crate) fn is_privileged() -> io::Result<bool> {
    Ok(rustix::process::geteuid().is_root())
}

/// Root's secrets could not be hidden from the new user's other processes, so the daemon refuses to start.
pub(crate) fn ensure_can_switch_user() -> io::Result<()> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "outboxd does not switch users on macOS"))
}

pub(crate) fn switch_user(_: u32, _: u32, _: &[u32]) -> io::Result<()> {
    ensure_can_switch_user()
}

/// There is no procfs. `doctor` reports what it could not check.
pub(crate) const CAN_INSPECT_PROCESSES: bool = false;

pub(crate) fn descriptors(_: u32) -> Vec<PathBuf> {
    Vec::new()
}

pub(crate) fn executable(_: u32) -> Option<PathBuf> {
    None
}

pub(crate) fn libraries(_: u32) -> Vec<PathBuf> {
    Vec::new()
}

pub(crate) fn service_of(_: u32) -> Option<String> {
    None
}

pub(crate) fn descriptor_limit(_: u32) -> Option<u64> {
    None
}

pub(crate) fn watch_limit() -> Option<u64> {
    None
}

/// Has no values, because commits are always polled for. FSEvents reports a write only when the file is closed.
#[derive(Debug)]
pub(crate) enum WalNotifier {}

impl WalNotifier {
    pub(crate) fn new(_: &Path) -> io::Result<Option<Self>> {
        Ok(None)
    }

    pub(crate) fn wake(&self) {
        match *self {}
    }

    pub(crate) fn set_muted(&self, _: bool) {
        match *self {}
    }

    pub(crate) fn wait(&self, _: Duration) -> bool {
        match *self {}
    }

    pub(crate) fn drain_events(&self) -> bool {
        match *self {}
    }
}

/// Has no values, for the same reason as [`WalNotifier`].
#[derive(Debug)]
pub(crate) enum CloseNotifier {}

impl CloseNotifier {
    pub(crate) fn new(_: &Path) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) async fn closed(&self) {
        match *self {}
    }
}

/// Has no values, for the same reason as [`WalNotifier`].
#[derive(Debug)]
pub(crate) enum FileNotifier {}

impl FileNotifier {
    pub(crate) fn take_lock_directory(&self) -> bool {
        match *self {}
    }

    pub(crate) fn new(_: &Path) -> io::Result<Option<Self>> {
        Ok(None)
    }

    pub(crate) fn wait(&self, _: Duration) -> bool {
        match *self {}
    }
}

/// Has no values, for the same reason as [`WalNotifier`].
#[derive(Debug)]
pub(crate) enum OpenWatcher {}

impl OpenWatcher {
    pub(crate) fn new(_: &Path) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) fn reset(&mut self) {
        match *self {}
    }

    pub(crate) fn take_uses(&self) -> Vec<outboxd_capture::external::reader::FileUse> {
        match *self {}
    }
}

/// Has no values, for the same reason as [`WalNotifier`].
#[derive(Debug)]
pub(crate) enum DirectoryNotifier {}

impl DirectoryNotifier {
    pub(crate) fn new() -> io::Result<Option<Self>> {
        Ok(None)
    }

    pub(crate) fn watch(&self, _: &Path) -> io::Result<WatchId> {
        match *self {}
    }

    pub(crate) fn unwatch(&self, _: WatchId) {
        match *self {}
    }

    pub(crate) fn read(&self, _: impl FnMut(DirectoryEvent<'_>)) -> bool {
        match *self {}
    }
}

impl AsFd for DirectoryNotifier {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match *self {}
    }
}
