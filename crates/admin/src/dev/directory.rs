//! `<db>.outboxd.dev`, the directory with the lock of `outboxd dev` and the files of its nats-server.
//!
//! The lock file contains the server's port, for the next start and for other commands.

use std::fs::{DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::maintenance::session;
use outboxd_store::sqlite::connection::sidecar;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::lock_file;

/// The directory of one database. It need not exist.
#[derive(Clone, Debug)]
pub struct DevDirectory {
    database: PathBuf,
    path: PathBuf,
}

impl DevDirectory {
    pub fn of(database: &Path) -> Self {
        let database = session::resolve(database);
        Self { path: sidecar(&database, ".outboxd.dev"), database }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the file with the token that the server requires.
    pub fn token_file(&self) -> PathBuf {
        self.path.join("token")
    }

    /// Returns the server's configuration file.
    pub fn server_config(&self) -> PathBuf {
        self.path.join("nats-server.conf")
    }

    /// Returns whether a nats-server has created its store here.
    pub fn has_store(&self) -> bool {
        self.path.join("store/jetstream").is_dir()
    }

    /// Returns the port of the private nats-server if `dev` is running one.
    pub fn running_port(&self) -> Option<u16> {
        let file = self.open_lock(false).ok()?;
        let is_free = flock(&file, FlockOperation::NonBlockingLockShared).map(|()| lock_file::unlock(&file)).is_ok();
        if is_free { None } else { read_port(&file) }
    }

    /// Creates the directory and locks it. Returns `None` if another process has the lock.
    ///
    /// # Errors
    /// Returns [`StoreError::Unsuitable`] if the directory cannot be created, or is not this user's.
    pub fn lock(&self) -> Result<Option<DevLock>> {
        let locked = self.create().and_then(|()| self.open_lock(true)).and_then(|file| {
            match flock(&file, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => Ok(Some(DevLock { previous_port: read_port(&file), file })),
                Err(Errno::WOULDBLOCK) => Ok(None),
                Err(error) => Err(error.into()),
            }
        });
        locked.map_err(|error| StoreError::Unsuitable { path: self.path.clone(), why: error.to_string() })
    }

    /// The store holds the events' data, and the server follows links in it, so nobody else may have access.
    fn create(&self) -> io::Result<()> {
        match DirBuilder::new().mode(0o700).create(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            other => return other,
        }
        let metadata = std::fs::symlink_metadata(&self.path)?;
        if !metadata.is_dir() || metadata.uid() != rustix::process::geteuid().as_raw() {
            return Err(io::Error::other(
                "it is not a directory that this user owns; run outboxd as its owner, or move it away",
            ));
        }
        Ok(())
    }

    fn open_lock(&self, create: bool) -> io::Result<File> {
        lock_file::open_lock_file(&self.path.join("lock"), &self.database, create)
    }
}

fn read_port(file: &File) -> Option<u16> {
    let mut text = String::new();
    file.take(16).read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

/// The lock of a running `dev`, released on drop.
#[derive(Debug)]
pub struct DevLock {
    file: File,
    /// The port of the server at the last start.
    pub previous_port: Option<u16>,
}

impl DevLock {
    /// Records the server's port, or that there is no server.
    pub fn record_port(&self, port: Option<u16>) -> io::Result<()> {
        self.file.set_len(0)?;
        port.map_or(Ok(()), |port| self.file.write_all_at(format!("{port}\n").as_bytes(), 0))
    }
}

impl Drop for DevLock {
    fn drop(&mut self) {
        lock_file::unlock(&self.file);
    }
}
