//! A temporary directory for one run.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use crate::{LabError, cannot};

/// A temporary directory. It is removed on drop, except during a panic, when it is kept for debugging.
#[derive(Debug)]
pub struct Workdir {
    path: PathBuf,
    keep: bool,
}

impl Workdir {
    /// Creates `$TMPDIR/outboxd-{purpose}-{pid}-{n}` with mode 0700.
    pub fn new(purpose: &str) -> Result<Self, LabError> {
        Self::create_unique(&std::env::temp_dir(), &format!("outboxd-{purpose}-{}", std::process::id()))
    }

    /// Creates a subdirectory that is removed on its own drop, so a benchmark needs disk space for only one run at a
    /// time.
    pub(crate) fn subdir(&self, name: &str) -> Result<Self, LabError> {
        Self::create_unique(&self.path, name)
    }

    fn create_unique(parent: &Path, name: &str) -> Result<Self, LabError> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        loop {
            let path = parent.join(format!("{name}-{}", COUNT.fetch_add(1, Ordering::Relaxed)));
            match DirBuilder::new().mode(0o700).create(&path) {
                Ok(()) => return Ok(Self { path, keep: false }),
                Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => continue,
                Err(e) => {
                    let step = format!("create directory {} (set `TMPDIR` to use another location)", path.display());
                    return Err(cannot(step)(e));
                }
            }
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Keeps the directory on drop.
    pub fn keep(&mut self) {
        self.keep = true;
    }
}

impl Drop for Workdir {
    fn drop(&mut self) {
        if self.keep {
            return;
        }
        if std::thread::panicking() {
            eprintln!("kept for debugging: {}", self.path.display());
            return;
        }
        // A leftover temporary directory is harmless.
        let _ = std::fs::remove_dir_all(&self.path);
    }
}

/// Flushes the file system that contains `dir`, so that writes from the setup do not affect a measurement.
pub(crate) fn sync_filesystem(dir: &Path) -> Result<(), LabError> {
    crate::platform::sync_filesystem(dir).map_err(cannot(format!("sync the file system of {}", dir.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_removed_on_drop_unless_kept() {
        let dir = Workdir::new("workdir").expect("a temporary directory");
        let removed = dir.path().to_owned();
        std::fs::write(removed.join("file"), "x").expect("a file in it");
        drop(dir);
        assert!(!removed.exists());

        let mut dir = Workdir::new("workdir").expect("a temporary directory");
        dir.keep();
        let kept = dir.path().to_owned();
        drop(dir);
        assert!(kept.exists());
        std::fs::remove_dir_all(kept).expect("removed");
    }
}
