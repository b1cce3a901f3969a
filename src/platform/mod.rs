//! What differs between Linux and macOS: Unix sockets, private files, other processes, privileges and inotify.
//!
//! `linux` and `macos` provide the same items. `macos` takes whatever it can from `portable`, which is tested on Linux
//! too. docs/internals/platforms.md lists the differences that users see.

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
compile_error!("outboxd runs on Linux and macOS only");

#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "macos")]
mod macos;
#[cfg(any(test, target_os = "macos"))]
mod portable;
mod sizes;

#[cfg(target_os = "linux")]
pub(crate) use linux::*;
#[cfg(target_os = "macos")]
pub(crate) use macos::*;
pub(crate) use sizes::SUN_PATH_BYTES;

/// Returns the CPU time that this thread has used. Elapsed time would overstate the cost of work on a busy machine.
pub(crate) fn thread_cpu_time() -> std::time::Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// The effective user and groups of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Credentials {
    pub(crate) uid: u32,
    pub(crate) groups: Vec<u32>,
}

/// Identifies a directory that a [`DirectoryNotifier`] watches.
pub(crate) type WatchId = i32;

/// A notification from a [`DirectoryNotifier`].
#[cfg_attr(target_os = "macos", expect(dead_code, reason = "directories are polled"))]
#[derive(Clone, Copy, Debug)]
pub(crate) enum DirectoryEvent<'a> {
    /// An entry of the directory has changed.
    Entry(WatchId, &'a std::ffi::OsStr, EntryChange),
    /// The directory itself was moved, deleted or unmounted, or its attributes have changed.
    Directory(WatchId),
    /// Notifications were lost.
    Overflow,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryChange {
    Written,
    #[cfg_attr(target_os = "macos", expect(dead_code, reason = "directories are polled"))]
    MovedIn,
    /// The entry was created, deleted or moved away, or its attributes have changed.
    Other,
}

/// Fails unless `metadata` belongs to a socket of this user.
fn ensure_own_socket(metadata: &std::fs::Metadata) -> std::io::Result<()> {
    use std::os::unix::fs::{FileTypeExt, MetadataExt};
    if metadata.file_type().is_socket() && metadata.uid() == rustix::process::geteuid().as_raw() {
        return Ok(());
    }
    Err(std::io::Error::other("the socket was replaced by another file"))
}
