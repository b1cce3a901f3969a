//! What differs between Linux and macOS: Unix sockets, private files, other processes, privileges and inotify.
//!
//! `linux` and `macos` provide the same items. `macos` takes whatever it can from `portable`, which is tested on Linux
//! too. docs/install.md lists the differences that users see.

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

/// The effective user and groups of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Credentials {
    pub(crate) uid: u32,
    pub(crate) groups: Vec<u32>,
}

/// Fails unless `metadata` belongs to a socket of this user.
fn ensure_own_socket(metadata: &std::fs::Metadata) -> std::io::Result<()> {
    use std::os::unix::fs::{FileTypeExt, MetadataExt};
    if metadata.file_type().is_socket() && metadata.uid() == rustix::process::geteuid().as_raw() {
        return Ok(());
    }
    Err(std::io::Error::other("the socket was replaced by another file"))
}
