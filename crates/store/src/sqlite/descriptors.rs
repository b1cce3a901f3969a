//! The descriptors that this process holds of databases and their -shm files, besides those of SQLite.
//!
//! Closing any descriptor of a file drops all POSIX locks that the process has on it, including SQLite's. A descriptor
//! therefore stays open until its file is deleted, or until the end of a [`Reservation`], whose holder knows that no
//! connection is left.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};

use crate::sqlite::connection::{FileIdentity, sidecar};

/// A read-only descriptor, shared by all who need one of this file.
#[derive(Debug)]
pub(crate) struct KeptFile {
    /// The path under which the file was opened.
    path: PathBuf,
    pub(crate) identity: FileIdentity,
    file: RwLock<Option<File>>,
}

impl KeptFile {
    /// Calls `job` with the descriptor, unless it has been closed.
    pub(crate) fn with<T>(&self, job: impl FnOnce(&File) -> T) -> Option<T> {
        self.file.read().as_ref().map(job)
    }

    fn is_deleted(&self) -> bool {
        self.with(|file| file.metadata().is_ok_and(|metadata| metadata.nlink() == 0)).unwrap_or(true)
    }
}

struct Registry {
    files: Vec<Arc<KeptFile>>,
    reserved: Vec<(PathBuf, FileIdentity)>,
}

fn registry() -> MutexGuard<'static, Registry> {
    static REGISTRY: Mutex<Registry> = Mutex::new(Registry { files: Vec::new(), reserved: Vec::new() });
    REGISTRY.lock()
}

/// Returns the descriptor of the file at `path`, opening it if this process has none.
pub(crate) fn keep_open(path: &Path) -> Option<Arc<KeptFile>> {
    try_keep_open(path).ok()
}

/// Like [`keep_open`], with the reason for a failure.
pub(crate) fn try_keep_open(path: &Path) -> std::io::Result<Arc<KeptFile>> {
    let identity = FileIdentity::of(&path.metadata()?);
    let mut registry = registry();
    if let Some(kept) = registry.files.iter().find(|kept| kept.identity == identity) {
        return Ok(kept.clone());
    }
    registry.files.retain(|kept| Arc::strong_count(kept) > 1 || !kept.is_deleted());
    let file = File::open(path)?;
    // The path may name another file by now.
    let identity = file.metadata().map_or(identity, |metadata| FileIdentity::of(&metadata));
    let kept = Arc::new(KeptFile { path: path.into(), identity, file: RwLock::new(Some(file)) });
    registry.files.push(kept.clone());
    Ok(kept)
}

/// Closes the descriptors of a database and of its -shm file, unless the database is reserved.
pub(crate) fn close(path: PathBuf, identity: FileIdentity) {
    drop(Reservation::acquire(path, identity));
}

/// The sole right, within this process, to use a database and its path. The path counts too, because a file that
/// replaces the database inherits its -wal and -shm files.
///
/// Dropping it closes the descriptors of both files, so every connection must be closed by then.
#[derive(Debug)]
pub(crate) struct Reservation {
    pub(crate) path: PathBuf,
    pub(crate) identity: FileIdentity,
}

impl Reservation {
    /// Reserves a canonical path and its file. Returns `None` if either is reserved already.
    pub(crate) fn acquire(path: PathBuf, identity: FileIdentity) -> Option<Self> {
        let reserved = &mut registry().reserved;
        if reserved.iter().any(|other| other.1 == identity || other.0 == path) {
            return None;
        }
        reserved.push((path.clone(), identity));
        Some(Self { path, identity })
    }
}

/// Held for writing while a [`Reservation`] ends.
static CLOSING: RwLock<()> = RwLock::new(());

/// Keeps every [`Reservation`] from ending while the result lives, so that the caller can use a connection to a file
/// whose descriptors another thread closes.
pub(crate) fn postpone_closing() -> RwLockReadGuard<'static, ()> {
    CLOSING.read_recursive()
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let _closing = CLOSING.write();
        let shm = sidecar(&self.path, "-shm");
        let is_ours = |kept: &mut Arc<KeptFile>| {
            kept.identity == self.identity || [&self.path, &shm].iter().any(|p| p.as_os_str() == kept.path.as_os_str())
        };
        let files: Vec<_> = registry().files.extract_if(.., is_ours).collect();
        // Handles that outlive the reservation must not close a descriptor while the next holder has locks.
        for kept in files {
            kept.file.write().take();
        }
        registry().reserved.retain(|(_, identity)| *identity != self.identity);
    }
}

/// Returns the file for which this canonical path is reserved, if any.
pub(super) fn reserved_file(path: &Path) -> Option<FileIdentity> {
    let is_same = |(reserved, _): &&(PathBuf, _)| reserved.as_os_str() == path.as_os_str();
    registry().reserved.iter().find(is_same).map(|(_, identity)| *identity)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn end_of_a_reservation_closes_its_descriptors_despite_other_handles() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["a.db", "a.db-shm", "b.db"].map(|name| dir.path().join(name));
        let files = paths.each_ref().map(|path| File::create(path).ok().and_then(|_| keep_open(path)).unwrap());
        drop(Reservation::acquire(paths[0].clone(), files[0].identity).unwrap());
        assert_eq!(files.map(|file| file.with(|_| ()).is_some()), [false, false, true]);
        assert!(keep_open(&paths[0]).unwrap().with(|_| ()).is_some());
    }
}
