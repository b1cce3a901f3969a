//! The space on the file system of a database.

use std::path::Path;

/// In bytes.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    /// What a process without privileges can use.
    pub free: u64,
    /// Zero on a file system that does not report its size.
    pub total: u64,
}

impl DiskSpace {
    pub fn of(path: &Path) -> Option<Self> {
        let disk = rustix::fs::statvfs(path).ok()?;
        Some(Self {
            free: disk.f_bavail.saturating_mul(disk.f_frsize),
            total: disk.f_blocks.saturating_mul(disk.f_frsize),
        })
    }
}
