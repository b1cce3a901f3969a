//! Keeps the WAL of a database that was moved, replaced or deleted without it.
//!
//! Such a WAL may hold the only copy of the latest commits. It cannot stay at its path, where SQLite would delete it or
//! apply it to the next database. It cannot follow its database either, because it would corrupt a database that has
//! been written since, and only the operator knows whether that has happened. So the WAL is renamed to
//! `<database>.replaced-<time>-wal`, and is reported for as long as that file exists.

use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use crate::sqlite::connection::{parent_dir, sidecar};
use crate::sqlite::error::{Result, StoreError};
use crate::sqlite::lock_file;
use crate::sqlite::locks::LockInspector;
use outboxd_event::{Millis, time};

/// What to do with a WAL that was set aside.
pub const ADVICE: &str = "if the database was moved and has not been written since, close it in every program and move \
    the WAL to the database's new path plus -wal; otherwise delete the WAL, which would corrupt any other file";

const INFIX: &str = ".replaced-";

/// The most that is read of a marker, which holds a short line and a path.
const MAX_MARKER_BYTES: u64 = 8_192;

/// Returns whether the WAL of a database is not empty.
pub fn has_frames(database: &Path) -> bool {
    sidecar(database, "-wal").metadata().is_ok_and(|wal| wal.len() > 0)
}

/// Checks that opening a database would not delete its WAL, as SQLite does if the database is empty.
///
/// # Errors
/// Returns [`StoreError::Unsuitable`].
pub fn ensure_safe_to_open(database: &Path) -> Result<()> {
    let target = link_target(database);
    // A new database gets its first page before its first frame, so the WAL must be checked first.
    if has_frames(&target) && target.metadata().is_ok_and(|file| file.len() == 0) {
        let why = "it is empty, and opening it would delete the commits in its -wal file; put the database back, or \
                   move the -wal file away";
        return Err(StoreError::Unsuitable { path: database.into(), why: why.into() });
    }
    Ok(())
}

/// Like [`ensure_safe_to_open`], and also checks that the database does not lack a WAL, which a write would make useless.
///
/// # Errors
/// Returns [`StoreError::Unsuitable`].
pub fn ensure_safe_to_write(database: &Path) -> Result<()> {
    ensure_safe_to_open(database)?;
    let Some(wal) = missing_from(&link_target(database)) else { return Ok(()) };
    let why = format!("it was renamed without its WAL, which is now {}; {ADVICE}", wal.display());
    Err(StoreError::Unsuitable { path: database.into(), why })
}

/// Sets aside the WAL of a connection whose path no longer names its database, and logs that. Returns the WAL's new path.
pub(crate) fn detach(database: &Path, moved_to: Option<&Path>) -> Option<PathBuf> {
    let wal = set_aside_with_index(database)?;
    tracing::warn!(
        database = %database.display(),
        moved_to = moved_to.map(|path| tracing::field::display(path.display())),
        wal = %wal.display(),
        "a database was moved, replaced or deleted without its WAL, which was set aside; {ADVICE}"
    );
    Some(wal)
}

/// Sets aside a WAL that no other process uses, and deletes its index. Returns the WAL's new path.
pub(super) fn set_aside_with_index(database: &Path) -> Option<PathBuf> {
    let shm = sidecar(database, "-shm");
    // Another process uses the WAL too, so it would be there without us.
    if LockInspector::new(&shm).is_mapped() {
        return None;
    }
    // The index goes first. A process that opens the path meanwhile must not find it describing a missing WAL.
    let _ = std::fs::remove_file(shm);
    set_aside(database, system_time()).unwrap_or_else(|error| {
        tracing::error!(
            wal = %sidecar(database, "-wal").display(),
            %error,
            "cannot set aside a WAL that no longer belongs to the database at its path; {ADVICE}"
        );
        None
    })
}

/// Takes the WAL away from the path of `database`. Returns its new path, or `None` if it was missing or empty.
pub fn set_aside(database: &Path, now: Millis) -> io::Result<Option<PathBuf>> {
    let wal = sidecar(database, "-wal");
    if !wal.exists() {
        return Ok(None);
    }
    let kept = reserve_name(database, now)?;
    if let Err(error) = std::fs::rename(&wal, &kept) {
        let _ = std::fs::remove_file(&kept);
        return if error.kind() == ErrorKind::NotFound { Ok(None) } else { Err(error) };
    }
    // Before the rename, a WAL with frames could still have taken the place of an empty one.
    if kept.metadata()?.len() == 0 {
        std::fs::remove_file(&kept)?;
        return Ok(None);
    }
    Ok(Some(kept))
}

/// Creates an empty file under an unused name. Not every file system has a rename that refuses to overwrite.
fn reserve_name(database: &Path, mut at: Millis) -> io::Result<PathBuf> {
    loop {
        let digits: String = time::rfc3339(at).chars().filter(char::is_ascii_digit).collect();
        let path = sidecar(database, &format!("{INFIX}{digits}-wal"));
        match File::create_new(&path) {
            Ok(_) => return Ok(path),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => at += 1,
            Err(error) => return Err(error),
        }
    }
}

/// Returns the time for [`set_aside`], for a caller that has no clock. The time only names the file.
pub fn system_time() -> Millis {
    let elapsed = UNIX_EPOCH.elapsed().unwrap_or_default();
    Millis::try_from(elapsed.as_millis()).unwrap_or_default()
}

/// Lists the WALs that were set aside from the path of `database`, which need not exist.
pub fn of_database(database: &Path) -> Vec<PathBuf> {
    let target = link_target(database);
    let mut found = in_directory(parent_dir(&target));
    found.retain(|wal| wal.file_name().and_then(database_name) == target.file_name());
    found
}

/// Lists the WALs that were set aside in a directory, sorted by name.
pub fn in_directory(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in directory.read_dir().into_iter().flatten().flatten() {
        let name = entry.file_name();
        let Some(stem) = name.as_bytes().strip_suffix(b"-wal") else { continue };
        if database_name(&name).is_none() {
            continue;
        }
        // A restore keeps the replaced database together with its WAL.
        let has_database = directory.join(OsStr::from_bytes(stem)).exists();
        if !has_database && entry.metadata().is_ok_and(|wal| wal.len() > 0) {
            found.push(entry.path());
        }
    }
    found.sort();
    found
}

/// Returns `a.db` for `a.db.replaced-20260101120000-wal`.
fn database_name(wal: &OsStr) -> Option<&OsStr> {
    let stem = wal.as_bytes().strip_suffix(b"-wal")?;
    let before_time = stem.iter().rposition(|byte| !byte.is_ascii_digit())?;
    stem[..=before_time].strip_suffix(INFIX.as_bytes()).map(OsStr::from_bytes)
}

/// Returns the path beside which SQLite keeps the WAL, even if `database` is a dangling symbolic link.
pub fn link_target(database: &Path) -> PathBuf {
    let Ok(target) = database.read_link() else { return database.to_owned() };
    database.canonicalize().unwrap_or_else(|_| parent_dir(database).join(target))
}

/// Returns the path of the marker that names the WAL which a renamed database lacks.
pub fn marker_path(database: &Path) -> PathBuf {
    sidecar(database, ".outboxd.incomplete")
}

/// How a marker identifies the file that lacks the WAL, so that it does not apply to a replacement.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MarkedBy {
    /// For the path that the file has now.
    Inode,
    /// For the path to which the file may return. The file can come back from another file system, and a new database can
    /// get its inode.
    SizeAndTime,
}

impl MarkedBy {
    fn first_line(self, file: &Metadata) -> String {
        match self {
            Self::Inode => format!("{}\n", file.ino()),
            Self::SizeAndTime => format!("{} {}.{:09}\n", file.len(), file.mtime(), file.mtime_nsec()),
        }
    }
}

/// Records that `file` lacks `wal` whenever that file is at the path `database`.
pub(crate) fn mark_incomplete(database: &Path, file: &Metadata, by: MarkedBy, wal: &Path) -> io::Result<()> {
    // The marker gets the owner and the mode of the WAL, which has those of the database.
    let mut marker = lock_file::open_lock_file(&marker_path(database), wal, true)?;
    marker.set_len(0)?;
    let mut contents = by.first_line(file).into_bytes();
    contents.extend(wal.as_os_str().as_bytes());
    marker.write_all(&contents)
}

/// Returns the WAL that `database` lacks, until that WAL is put back or deleted. The marker is removed then.
pub fn missing_from(database: &Path) -> Option<PathBuf> {
    let marker = lock_file::open_lock_file(&marker_path(database), database, false).ok()?;
    let mut contents = Vec::new();
    marker.take(MAX_MARKER_BYTES).read_to_end(&mut contents).ok()?;
    let (first_line, wal) = contents.split_at(contents.iter().position(|byte| *byte == b'\n')? + 1);
    let wal = PathBuf::from(OsStr::from_bytes(wal));
    if matches!(wal.try_exists(), Ok(false)) {
        let is_removed = std::fs::remove_file(marker_path(database)).is_ok();
        if is_removed && let Some(former_name) = wal.file_name().and_then(database_name) {
            // This removes the marker at the file's former path too.
            missing_from(&wal.with_file_name(former_name));
        }
        return None;
    }
    let file = database.metadata().ok()?;
    let identifies = |by: MarkedBy| by.first_line(&file).as_bytes() == first_line;
    (identifies(MarkedBy::Inode) || identifies(MarkedBy::SizeAndTime)).then_some(wal)
}
