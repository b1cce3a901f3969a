//! The implementation for macOS.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub(crate) use super::portable::group_list;
pub use super::portable::process_name;
use super::{FileSystem, portable};

/// Classifies the file system that contains `path` by its statfs(2) type name.
pub(crate) fn file_system(path: &Path) -> FileSystem {
    let Ok(stat) = rustix::fs::statfs(path) else { return FileSystem::Local };
    let name: Vec<u8> = stat.f_fstypename.iter().take_while(|c| **c != 0).map(|c| c.cast_unsigned()).collect();
    portable::file_system_named(&String::from_utf8_lossy(&name))
}

/// Returns the path that an open file has now. It may be wrong if the file was deleted.
pub(crate) fn current_path(file: &File) -> Option<PathBuf> {
    rustix::fs::getpath(file).ok().map(|path| OsString::from_vec(path.into_bytes()).into())
}

/// macOS has no bind mounts.
pub(crate) fn is_mounted_file(_: &Path) -> bool {
    false
}

/// Has no values. FSEvents reports a write only when its file is closed.
#[derive(Debug)]
pub(crate) enum WriteWatch {}

impl WriteWatch {
    pub(crate) fn new(_: &Path) -> Option<Self> {
        None
    }

    pub(crate) fn last_write(&self) -> u64 {
        match *self {}
    }
}

/// macOS grants leases only to entitled programs, so the answer is unknown.
pub(crate) fn is_open_for_writing(_: &File) -> Option<bool> {
    None
}

/// Takes no lock. Only a process that can [detect writers](is_open_for_writing) needs one.
pub(crate) fn set_shared_lock(_: &File, _: u64, _: bool) -> bool {
    false
}

/// Returns whether this process has the file open for writing. An entry of /dev/fd has the inode of its file, and the mode
/// of its descriptor.
pub(crate) fn is_written_by_this_process(path: &Path) -> bool {
    let (Ok(file), Ok(descriptors)) = (path.metadata(), std::fs::read_dir("/dev/fd")) else { return false };
    let mut open_files = descriptors.flatten().filter_map(|entry| entry.path().metadata().ok());
    open_files.any(|open| open.ino() == file.ino() && !open.permissions().readonly())
}

/// The descriptors of other processes are not listed in the file system.
pub(crate) fn is_written_by(_: i32, _: &Path) -> bool {
    false
}
