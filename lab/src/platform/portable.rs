//! Implementations that need only POSIX.

use std::process::Command;

use crate::{LabError, cannot};

/// Returns the state of a process as ps(1) reports it, or `None` if there is no such process.
pub(crate) fn state(id: u32) -> Result<Option<char>, LabError> {
    let output = Command::new("/bin/ps").args(["-o", "stat=", "-p", &id.to_string()]).output();
    Ok(String::from_utf8_lossy(&output.map_err(cannot("run ps"))?.stdout).trim().chars().next())
}

/// Returns whether a process is stopped by a signal.
pub(crate) fn is_stopped(id: u32) -> Result<bool, LabError> {
    Ok(state(id)? == Some('T'))
}

/// Fails, because macOS has no clock for the CPU time of another process.
#[cfg(not(target_os = "linux"))]
pub(crate) fn cpu_seconds(_: u32) -> Result<f64, LabError> {
    Err(LabError::failed("the CPU time of a process can be read only on Linux"))
}

/// Flushes all file systems.
#[cfg(not(target_os = "linux"))]
pub(crate) fn sync_filesystem(_: &std::path::Path) -> std::io::Result<()> {
    rustix::fs::sync();
    Ok(())
}

/// On macOS, temporary directories are on disk.
#[cfg(not(target_os = "linux"))]
pub(crate) fn is_in_memory(_: &std::path::Path) -> bool {
    false
}
