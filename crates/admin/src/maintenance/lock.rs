//! The lock file through which `outboxd maintenance` takes a database from its daemons.
//!
//! `<db>.outboxd.maintenance` carries two independent locks (see flock(2)), and the kernel releases both when their
//! process ends:
//!
//! - `outboxd maintenance` takes a POSIX record lock to request access. Daemons poll it with `F_GETLK`, which takes no
//!   lock and identifies the holder.
//! - An `flock` determines who may have the database open. Every daemon holds it shared, until `outboxd maintenance`
//!   takes it exclusively.
//!
//! The command that `maintenance` runs inherits neither. On macOS the two kinds of lock conflict, so the request has a
//! file of its own.
//!
//! A maintenance of all tenants cannot hold a descriptor for each file. It holds a [`DirectoryLock`], which is a request
//! alone, and takes each file's lock for a moment. A daemon checks that request after it has taken a file's lock.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, fcntl_lock, flock};
use rustix::io::Errno;
use rustix::process::{Flock, FlockType, fcntl_getlk};

use crate::maintenance::session;
use outboxd_setup::upgrade;
use outboxd_store::platform;
use outboxd_store::sqlite::connection::{self, ConnectionSettings, sidecar};
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::lock_file;

/// How long daemons may take to close the database.
pub const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the relay's own lock may stay held after that.
const LEADER_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the path of the lock file. It is the same for every symbolic link to the database.
pub(crate) fn path(database: &Path) -> PathBuf {
    sidecar(&session::resolve(database), ".outboxd.maintenance")
}

/// Refuses a database without a usable outbox, unless it has the lock file already. Call this before taking a lock, so
/// that no lock file is left beside a database that is refused.
///
/// # Errors
/// Those of [`connection::open_outbox`] and [`upgrade::outdated`].
pub fn check_before_creating(database: &Path, settings: &ConnectionSettings) -> Result<()> {
    if path(database).exists() || session::is_unfinished(database) {
        return Ok(());
    }
    // A daemon opens the database by this path, and names it in its messages.
    let database = database.canonicalize().map_err(|_| StoreError::missing_or_inaccessible(database))?;
    upgrade::outdated(&connection::open_outbox(&database, settings)?.conn, &database).map(drop)
}

/// Returns the path of the file that carries the request.
pub(crate) fn request_path(database: &Path) -> PathBuf {
    sidecar(&path(database), if platform::LOCK_KINDS_ARE_INDEPENDENT { "" } else { "-request" })
}

/// Checks that no other process has requested maintenance. A user who cannot open the lock file sees no request.
///
/// Must not be called by the holder of the [`ExclusiveLock`]: closing any descriptor of a file releases a POSIX lock.
///
/// # Errors
/// [`StoreError::Maintenance`].
pub fn check(database: &Path) -> Result<()> {
    let Ok(file) = lock_file::open_lock_file(&request_path(database), database, false) else { return Ok(()) };
    request(&file).map_or(Ok(()), Err)
}

/// Like [`check`], for a maintenance of all tenants in the directory `root`. Must not be called by the holder of the
/// [`DirectoryLock`].
///
/// # Errors
/// [`StoreError::Maintenance`].
pub fn check_directory(root: &Path) -> Result<()> {
    let Ok(file) = lock_file::open_lock_file(&directory_path(root), root, false) else { return Ok(()) };
    request(&file).map_or(Ok(()), Err)
}

fn directory_path(root: &Path) -> PathBuf {
    root.join(".outboxd.maintenance")
}

fn request(file: &File) -> Option<StoreError> {
    let lock = fcntl_getlk(file, &Flock::from(FlockType::ReadLock)).ok()??;
    Some(StoreError::Maintenance { pid: lock.pid.map(|pid| pid.as_raw_nonzero().get()) })
}

fn open(path: &Path, database: &Path) -> Result<File> {
    if !database.exists() {
        return Err(StoreError::missing_or_inaccessible(database));
    }
    lock_file::open_lock_file(path, database, true).map_err(|error| unusable(path, &error))
}

fn unusable(path: &Path, error: &dyn std::fmt::Display) -> StoreError {
    StoreError::Unsuitable { path: path.into(), why: format!("the lock file cannot be opened or locked: {error}") }
}

/// A daemon's lock, held for as long as it has the database open.
#[derive(Debug)]
pub struct SharedLock(File);

impl SharedLock {
    /// # Errors
    /// [`StoreError::Maintenance`] during maintenance, and [`StoreError::Unsuitable`] if the lock file cannot be used.
    pub fn acquire(database: &Path) -> Result<Self> {
        Self::lock(open(&path(database), database)?, database)
    }

    /// Like [`acquire`](Self::acquire), but creates no file. Returns `None` if the lock file cannot be opened, as for a
    /// database that no daemon has served.
    pub fn acquire_if_served(database: &Path) -> Result<Option<Self>> {
        let Ok(file) = lock_file::open_lock_file(&path(database), database, false) else { return Ok(None) };
        Self::lock(file, database).map(Some)
    }

    fn lock(file: File, database: &Path) -> Result<Self> {
        check(database)?;
        match flock(&file, FlockOperation::NonBlockingLockShared) {
            Ok(()) => Ok(Self(file)),
            Err(Errno::WOULDBLOCK) => Err(StoreError::Maintenance { pid: None }),
            Err(error) => Err(unusable(&path(database), &error)),
        }
    }
}

impl Drop for SharedLock {
    fn drop(&mut self) {
        lock_file::unlock(&self.0);
    }
}

/// The lock of `outboxd maintenance`. While it exists, no daemon has the database open.
#[derive(Debug)]
pub struct ExclusiveLock {
    _file: File,
    _request_file: File,
}

impl ExclusiveLock {
    /// Asks the daemons to close the database, and waits until they have.
    ///
    /// # Errors
    /// [`StoreError::Maintenance`] if another process holds the lock, and [`StoreError::Refused`] if a daemon does not
    /// respond.
    pub fn acquire(database: &Path) -> Result<Self> {
        let file = open(&path(database), database)?;
        let request_file = open(&request_path(database), database)?;
        make_request(&request_file, &request_path(database))?;
        let shown = database.display();
        if !wait(RELEASE_TIMEOUT, || flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok()) {
            return Err(StoreError::Refused(format!(
                "a daemon has not closed {shown} within {} s; check its log, or stop it and try again",
                RELEASE_TIMEOUT.as_secs()
            )));
        }
        if !wait(LEADER_EXIT_TIMEOUT, || !lock_file::is_locked(&session::resolve(database))) {
            return Err(StoreError::Refused(format!(
                "a daemon is using {shown} and does not respond to maintenance requests, probably because it is an \
                 earlier release; restart or stop that daemon and try again"
            )));
        }
        Ok(Self { _file: file, _request_file: request_file })
    }
}

/// The request for a maintenance of all tenants in a directory. While it exists, no daemon opens one of their files.
/// A file that is open already is closed once its [`ExclusiveLock`] has been acquired.
#[derive(Debug)]
pub struct DirectoryLock {
    _file: File,
}

impl DirectoryLock {
    /// # Errors
    /// [`StoreError::Maintenance`] if another process holds the lock, and [`StoreError::Unsuitable`] if the lock file
    /// cannot be used.
    pub fn acquire(root: &Path) -> Result<Self> {
        let path = directory_path(root);
        let file = lock_file::open_lock_file(&path, root, true).map_err(|error| unusable(&path, &error))?;
        make_request(&file, &path).map(|()| Self { _file: file })
    }
}

fn make_request(file: &File, path: &Path) -> Result<()> {
    match fcntl_lock(file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(()),
        Err(Errno::AGAIN | Errno::ACCESS) => Err(request(file).unwrap_or(StoreError::Maintenance { pid: None })),
        Err(error) => Err(unusable(path, &error)),
    }
}

/// Polls until `is_done` returns true. Returns false on timeout.
fn wait(timeout: Duration, is_done: impl Fn() -> bool) -> bool {
    let start = Instant::now();
    while !is_done() {
        if start.elapsed() > timeout {
            return false;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    true
}
