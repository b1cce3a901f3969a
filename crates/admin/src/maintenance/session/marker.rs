//! `<db>.outboxd.baseline`, the empty file that exists while a maintenance is unfinished.
//!
//! Earlier releases kept the baseline of the captured tables in this file.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

use outboxd_capture::inline::reconcile::baseline;
use outboxd_store::sqlite::connection::{parent_dir, sidecar};
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::lock_file::open_lock_file;

pub(super) fn path(database: &Path) -> PathBuf {
    sidecar(database, ".outboxd.baseline")
}

pub(super) fn create(database: &Path) -> Result<()> {
    let path = path(database);
    open_lock_file(&path, database, true).and_then(|_| sync_directory(&path)).map_err(|error| unusable(&path, &error))
}

/// An exclusive claim on finishing the maintenance, since several daemons may find the same marker.
pub(super) struct MarkerClaim {
    path: PathBuf,
    _lock: Option<File>,
}

impl MarkerClaim {
    /// Returns `None` if there is no marker.
    ///
    /// # Errors
    /// [`StoreError::Maintenance`] if another process has the claim.
    pub(super) fn acquire(database: &Path) -> Result<Option<Self>> {
        let path = path(database);
        let file = match open_lock_file(&path, database, false) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(_) => return Ok(Some(Self { path, _lock: None })),
        };
        if flock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
            return Err(StoreError::Maintenance { pid: None });
        }
        let metadata = file.metadata().map_err(|error| unusable(&path, &error))?;
        if metadata.nlink() == 0 {
            return Ok(None);
        }
        if metadata.len() == 0 {
            return Ok(Some(Self { path, _lock: Some(file) }));
        }
        baseline::import(&path, database).map_err(|error| unusable(&path, &error))?;
        create(database)?;
        Self::acquire(database)
    }

    pub(super) fn delete(self) -> Result<()> {
        let deleted = std::fs::remove_file(&self.path).and_then(|()| sync_directory(&self.path));
        deleted.map_err(|error| unusable(&self.path, &error))
    }
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(parent_dir(path))?.sync_all()
}

fn unusable(path: &Path, error: &io::Error) -> StoreError {
    StoreError::Unsuitable { path: path.into(), why: error.to_string() }
}
