//! What differs between Linux and macOS. `portable` serves macOS, and is tested on Linux too.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(any(test, not(target_os = "linux")))]
pub(crate) mod portable;
pub(crate) mod procfs;

#[cfg(target_os = "linux")]
pub(crate) use linux::{cpu_seconds, is_in_memory, is_stopped, sync_filesystem};
#[cfg(not(target_os = "linux"))]
pub(crate) use portable::{cpu_seconds, is_in_memory, is_stopped, sync_filesystem};
