//! The descriptors from which one snapshot is read, and the evidence that nothing has changed under it.
//!
//! A snapshot is valid if nobody has held the exclusive lock at its start or at its end, and if in between the database
//! file was not written and the WAL has kept its salt. Commits that only append to the WAL do not disturb it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use super::index::{IndexHeader, Salt};
use crate::platform::WriteWatch;
use crate::sqlite::connection::{FileIdentity, sidecar};
use crate::sqlite::descriptors::{self, KeptFile};
use crate::sqlite::journal::{DatabaseHeader, Journal};
use crate::sqlite::locks::LockInspector;
use crate::sqlite::stamp::FileStamp;

const WAL_SALT_OFFSET: u64 = 16;

/// Returns the directory that some drivers create instead of taking a lock, such as SQLite's `unix-dotfile` VFS.
pub fn lock_directory(database: &Path) -> PathBuf {
    sidecar(database, ".lock")
}

/// The state of a file's contents. Any write makes it differ, provided that it [is reliable](Self::is_reliable).
#[derive(Clone, Debug)]
pub(super) struct Version {
    stamp: FileStamp,
    /// The watch, and the last write that it had reported. File times are too coarse to show every write.
    watch: Option<(Arc<WriteWatch>, u64)>,
    is_settled: bool,
}

impl Version {
    fn read(path: &Path) -> io::Result<Self> {
        let watch = WriteWatch::new(path).map(|watch| {
            let last_write = watch.last_write();
            (Arc::new(watch), last_write)
        });
        let read_at = SystemTime::now();
        let stamp = FileStamp::of_file(&path.metadata()?);
        Ok(Self { stamp, watch, is_settled: stamp.is_settled(read_at) })
    }

    /// Without notifications, a file that is younger than its times can resolve may be written without a sign.
    pub(super) fn is_reliable(&self) -> bool {
        self.watch.is_some() || self.is_settled
    }

    fn last_write(&self) -> Option<u64> {
        self.watch.as_ref().map(|(_, last_write)| *last_write)
    }

    /// Returns whether there is a sign of a write since the `earlier` version.
    pub(super) fn differs_from(&self, earlier: &Self) -> bool {
        self.stamp != earlier.stamp || self.last_write() != earlier.last_write()
    }

    /// Returns whether there certainly was no write since the `earlier` version.
    pub(super) fn is_same_as(&self, earlier: &Self) -> bool {
        earlier.is_reliable() && !self.differs_from(earlier)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Part {
    Database,
    Wal,
}

/// A WAL that has a header. SQLite holds no lock on a WAL, so closing the descriptor is harmless.
#[derive(Debug)]
struct Wal {
    file: File,
    identity: FileIdentity,
    salt: Salt,
    shm: LockInspector,
    /// Read after the salt, so that a restart of the WAL in between shows.
    index: Option<IndexHeader>,
}

impl Wal {
    fn open(database: &Path) -> io::Result<Option<Self>> {
        let file = match File::open(sidecar(database, "-wal")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let mut salt = Salt::default();
        if read_up_to(&file, &mut salt, WAL_SALT_OFFSET)? < salt.len() {
            return Ok(None);
        }
        let identity = FileIdentity::of(&file.metadata()?);
        let shm = LockInspector::new(&sidecar(database, "-shm"));
        let index = IndexHeader::read(&shm);
        Ok(Some(Self { file, identity, salt, shm, index }))
    }

    /// A checkpoint takes no exclusive lock, and its writes are announced only afterwards, so its target is compared too.
    fn continues(&self, earlier: &Self) -> bool {
        let checkpoint_target = |wal: &Self| wal.index.as_ref().map(IndexHeader::checkpoint_target);
        self.identity == earlier.identity
            && self.salt == earlier.salt
            && checkpoint_target(self) == checkpoint_target(earlier)
    }
}

/// A database and its WAL, as they were at one moment.
#[derive(Debug)]
pub(super) struct Files {
    /// The canonical path of the database.
    pub(super) path: PathBuf,
    database: Arc<KeptFile>,
    pub(super) version: Version,
    pub(super) header: DatabaseHeader,
    wal: Option<Wal>,
}

impl Files {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let version = Version::read(path)?;
        let database = descriptors::try_keep_open(path)?;
        let header = LockInspector::from(database.clone()).database_header();
        // The WAL beside an empty database belongs to another one.
        let wal = if header == DatabaseHeader::default() { None } else { Wal::open(path)? };
        Ok(Self { path: path.into(), database, version, header, wal })
    }

    /// Returns whether everything that was read since [`open`](Self::open) belongs to one state of the database. The caller
    /// must have found the file [unlocked](Self::is_locked) before its first read.
    ///
    /// A write is announced only after it has happened, so the signs of a write in progress are checked first.
    pub(super) fn is_undisturbed(&self) -> bool {
        !self.is_locked() && self.has_same_wal() && self.has_same_database()
    }

    fn has_same_wal(&self) -> bool {
        match (Wal::open(&self.path), &self.wal) {
            (Ok(None), None) => true,
            (Ok(Some(current)), Some(earlier)) => current.continues(earlier),
            // The snapshot precedes the commits in a new WAL, which are harmless until they are checkpointed.
            (Ok(Some(new)), None) => new.index.is_none_or(|index| index.checkpoint_target() == 0),
            (Ok(None), Some(_)) | (Err(_), _) => false,
        }
    }

    fn has_same_database(&self) -> bool {
        // Another thread may have closed the descriptor.
        let is_open = self.database.with(|_| ()).is_some();
        let has_same_header = is_open && self.locks().database_header() == self.header;
        has_same_header && Version::read(&self.path).is_ok_and(|current| !current.differs_from(&self.version))
    }

    /// Returns whether another process has locked all others out.
    pub(super) fn is_locked(&self) -> bool {
        self.locks().is_exclusive() || lock_directory(&self.path).is_dir()
    }

    /// Returns whether a rollback journal has to undo a transaction whose process holds no lock.
    pub(super) fn has_hot_journal(&self) -> io::Result<bool> {
        let has_journal = || match File::open(sidecar(&self.path, "-journal")) {
            Ok(journal) => {
                let mut first = [0];
                read_up_to(&journal, &mut first, 0)?;
                Ok(first != [0])
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        };
        // A live transaction can end between the first two checks.
        Ok(has_journal()? && !self.locks().is_reserved() && has_journal()?)
    }

    pub(super) fn locks(&self) -> LockInspector {
        self.database.clone().into()
    }

    pub(super) fn identity(&self) -> FileIdentity {
        self.database.identity
    }

    /// SQLite uses a WAL that is not empty, whatever the header says.
    pub(super) fn journal(&self) -> Journal {
        if self.header.is_wal || self.has_wal() { Journal::Wal } else { Journal::Rollback }
    }

    pub(super) fn has_wal(&self) -> bool {
        self.wal.is_some()
    }

    /// Returns the -shm file and its header, if that describes the WAL.
    pub(super) fn index(&self) -> Option<(&LockInspector, &IndexHeader)> {
        let wal = self.wal.as_ref()?;
        let header = wal.index.as_ref()?;
        header.describes(wal.salt).then_some((&wal.shm, header))
    }

    pub(super) fn wal_version(&self) -> Option<Version> {
        Version::read(&sidecar(&self.path, "-wal")).ok()
    }

    pub(super) fn read(&self, part: Part, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.with(part, |file| read_up_to(file, buffer, offset))
    }

    /// Leaves out a last page of the database that a copy has written only in part. SQLite would fill it with zeros, but it
    /// notices one that is missing.
    pub(super) fn size(&self, part: Part) -> io::Result<u64> {
        let size = self.with(part, |file| Ok(file.metadata()?.len()))?;
        let page_size = if self.header.page_size == 1 { 1 << 16 } else { u64::from(self.header.page_size) };
        Ok(match part {
            Part::Database if (1..size).contains(&page_size) => size - size % page_size,
            Part::Database | Part::Wal => size,
        })
    }

    /// A missing WAL reads as an empty one.
    fn with<T: Default>(&self, part: Part, job: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
        match (part, &self.wal) {
            (Part::Database, _) => self.database.with(job).unwrap_or_else(|| Err(io::ErrorKind::NotFound.into())),
            (Part::Wal, Some(wal)) => job(&wal.file),
            (Part::Wal, None) => Ok(T::default()),
        }
    }
}

/// Fills the buffer unless the file ends first, and returns the number of bytes.
fn read_up_to(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut count = 0;
    while count < buffer.len() {
        match file.read_at(&mut buffer[count..], offset + count as u64) {
            Ok(0) => break,
            Ok(more) => count += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_notifications_only_an_old_file_is_known_to_be_unchanged() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let version = |is_settled| Version { watch: None, is_settled, ..Version::read(file.path()).unwrap() };
        assert!(!version(true).is_same_as(&version(false)));
        assert!(version(true).is_same_as(&version(true)));
    }
}
