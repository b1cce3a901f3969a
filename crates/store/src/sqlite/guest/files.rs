//! The file descriptors from which one snapshot is read, and the checks that the files did not change meanwhile.
//!
//! A snapshot is valid if all of these are true:
//!
//! - No process held the exclusive lock at the start or at the end of the snapshot.
//! - The database file was not written in between.
//! - The WAL has kept its salt.
//!
//! A commit that only appends to the WAL does not invalidate a snapshot.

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
use crate::sqlite::journal::{DatabaseHeader, Journal, lock_directory};
use crate::sqlite::locks::LockInspector;
use crate::sqlite::stamp::FileStamp;

const WAL_SALT_OFFSET: u64 = 16;

/// Identifies the contents of a file at one moment. Any write produces a different version, provided that the earlier
/// version [is reliable](Self::is_reliable).
#[derive(Clone, Debug)]
pub(super) struct Version {
    stamp: FileStamp,
    /// The watch on the file, and the last write that the watch had reported. File times are too coarse to show every
    /// write.
    watch: Option<(Arc<WriteWatch>, u64)>,
    /// Whether the file's timestamps were old enough that any later write changes the stamp.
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

    /// Returns whether every later write can be detected. Without a watch, a write goes unnoticed if it follows the
    /// previous write so closely that both get the same timestamp.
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

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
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
    /// The header of the WAL index. It is read after the salt, so that a restart of the WAL in between is detected.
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

    /// Returns whether this WAL is `earlier` with nothing but commits added. The checkpoint target is compared too,
    /// because a checkpoint takes no exclusive lock, and the watch reports its writes only afterwards.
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
        // A WAL beside an empty database file belongs to a different database.
        let wal = if header == DatabaseHeader::default() { None } else { Wal::open(path)? };
        Ok(Self { path: path.into(), database, version, header, wal })
    }

    /// Returns whether everything that was read since [`open`](Self::open) belongs to one state of the database. The caller
    /// must have found the file [unlocked](Self::is_locked) before its first read.
    ///
    /// The watch reports a write only after it has happened, so the signs of a write in progress are checked first.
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

    /// Returns whether another process holds the exclusive lock or has created a lock directory.
    pub(super) fn is_locked(&self) -> bool {
        self.locks().is_exclusive() || lock_directory(&self.path).is_dir()
    }

    /// Returns whether there is a hot journal: the rollback journal of a transaction whose process holds no lock.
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

    /// Returns the -shm file and its header, if the header describes the current WAL.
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

    /// Returns zero for an empty database file.
    pub(super) fn page_size(&self) -> u64 {
        self.header.page_bytes()
    }

    /// Returns the size of a file. The size of the database excludes an incomplete last page, as left by a file copy
    /// that is in progress. SQLite would pad an incomplete page with zeros, whereas it detects a missing page.
    pub(super) fn size(&self, part: Part) -> io::Result<u64> {
        let size = self.with(part, |file| Ok(file.metadata()?.len()))?;
        let page_size = self.page_size();
        Ok(match part {
            Part::Database if (1..size).contains(&page_size) => size - size % page_size,
            Part::Database | Part::Wal => size,
        })
    }

    /// Runs `job` on the descriptor of `part`. A missing WAL is treated as an empty file.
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
