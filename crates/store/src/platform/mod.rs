//! What differs between Linux and macOS: file systems, file locks, the writers of a file, process names and group lists.
//!
//! `linux` and `macos` provide the same items. `macos` takes whatever it can from `portable`, which is tested on Linux
//! too.

#[cfg(not(target_os = "macos"))]
mod linux;
mod locks;
#[cfg(target_os = "macos")]
mod macos;
#[cfg(any(test, target_os = "macos"))]
mod portable;

#[cfg(not(target_os = "macos"))]
use linux as os;
#[cfg(target_os = "macos")]
use macos as os;

pub(crate) use locks::{HeldLock, LockKind, conflicting_lock};
pub use os::process_name;
pub(crate) use os::{WriteWatch, is_open_for_writing, is_written_by, is_written_by_this_process};
pub(crate) use os::{current_path, file_system, group_list, is_mounted_file, set_shared_lock};

/// Whether one file can carry an `flock` and a POSIX record lock that do not conflict. On macOS they do.
pub const LOCK_KINDS_ARE_INDEPENDENT: bool = !cfg!(target_os = "macos");

/// Whether any user can find out that a file [is open for writing](is_open_for_writing).
pub(crate) const HAS_LEASES: bool = !cfg!(target_os = "macos");

/// Whether a new file gets the group of its directory even without the setgid bit.
pub(crate) const ALWAYS_INHERITS_GROUP: bool = cfg!(target_os = "macos");

/// The kind of a file system, as far as it matters to SQLite's locks and shared memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileSystem {
    /// A local file system, or an unknown one.
    Local,
    /// FUSE or virtiofs, whose files may also be visible on another machine.
    Fuse,
    /// A network file system, with its name.
    Network(&'static str),
}
