//! The state of a database and its WAL at one check, from which the next check finds what has been written.

use std::io;
use std::path::Path;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::contents::Contents;
use super::suspicion::{DatabaseWrite, Writes};
use crate::sqlite::stamp::FileStamp;
use crate::sqlite::wal::frames::CommittedFrames;

/// A larger file is read only if there is a WAL to protect. Each checkpoint of the other program has it read again.
const MAX_BYTES_WITHOUT_WAL: u64 = 64 << 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Baseline {
    stamp: FileStamp,
    /// Every later write to the database file changes the stamp.
    #[serde(default)]
    is_settled: bool,
    /// Without contents, a new mtime counts as a write.
    #[serde(default)]
    contents: Option<Contents>,
}

pub(super) struct Comparison {
    pub(super) writes: Writes,
    /// The WAL as the comparison has read it. A second reading could absorb a commit that `writes` lacks.
    wal: Option<CommittedFrames>,
}

impl Baseline {
    /// Reads only the stamp. Returns `None` unless `database` is a file.
    pub(super) fn read(database: &Path) -> Option<Self> {
        let read_at = SystemTime::now();
        let stamp = FileStamp::read(database)?;
        Some(Self { stamp, is_settled: stamp.is_database_settled(read_at), contents: None })
    }

    /// Finds what was written since an `earlier` baseline, and keeps the contents if it has read them. Returns `None` if
    /// a write is still in progress.
    pub(super) fn compare(&mut self, earlier: &Self, database: &Path) -> io::Result<Option<Comparison>> {
        if earlier.contents.is_some() && earlier.is_settled && self.stamp == earlier.stamp {
            self.contents.clone_from(&earlier.contents);
            return Ok(Some(Comparison { writes: Writes::NONE, wal: None }));
        }
        let wal = CommittedFrames::read(database)?;
        let writes = match &earlier.contents {
            None => Writes {
                to_database: self.write_by_stamp(earlier, DatabaseWrite::Unknown),
                to_wal: earlier.has_later_wal_writes(database),
            },
            // The frames that a checkpoint has copied may be gone, so no write can be proved to be foreign.
            Some(known) if !known.has_wal(wal.as_ref()) => {
                Writes { to_database: self.write_by_stamp(earlier, DatabaseWrite::Compatible), to_wal: wal.is_some() }
            }
            Some(known) => {
                let contents = self.read_contents(earlier, database, wal.as_ref())?;
                let to_database = contents.write_since(known, wal.as_ref())?;
                self.contents = Some(contents);
                Writes { to_database, to_wal: false }
            }
        };
        // A page that is read while a checkpoint writes it, or a file that `cp` has truncated, looks foreign too.
        let is_at_rest = self.is_settled && FileStamp::read(database) == Some(self.stamp);
        if writes.to_database == DatabaseWrite::Foreign && !is_at_rest {
            return Ok(None);
        }
        Ok(Some(Comparison { writes, wal }))
    }

    /// Returns `write` if the database has a new mtime or size.
    fn write_by_stamp(&self, earlier: &Self, write: DatabaseWrite) -> DatabaseWrite {
        if self.stamp.has_database_writes_since(&earlier.stamp) { write } else { DatabaseWrite::None }
    }

    /// Adds the contents for the next comparison, unless this comparison has done so.
    pub(super) fn complete(&mut self, earlier: &Self, database: &Path, comparison: &Comparison) -> io::Result<()> {
        if self.contents.is_some() {
            return Ok(());
        }
        let wal = comparison.wal.as_ref();
        if wal.is_some() || database.metadata()?.len() <= MAX_BYTES_WITHOUT_WAL {
            self.contents = Some(self.read_contents(earlier, database, wal)?);
        }
        Ok(())
    }

    /// Reads the whole file only if the file may have changed since the `earlier` baseline.
    fn read_contents(&self, earlier: &Self, database: &Path, wal: Option<&CommittedFrames>) -> io::Result<Contents> {
        let is_unchanged = |stamp: FileStamp| earlier.is_settled && stamp.has_same_database(&earlier.stamp);
        if let Some(known) = &earlier.contents
            && is_unchanged(self.stamp)
        {
            let contents = known.with_wal(database, wal)?;
            if FileStamp::read(database).is_some_and(is_unchanged) {
                return Ok(contents);
            }
        }
        Contents::read(database, wal)
    }

    /// Returns whether the WAL may have received a commit since this baseline was read.
    pub(super) fn has_later_wal_writes(&self, database: &Path) -> bool {
        FileStamp::read(database).is_none_or(|stamp| stamp.has_wal_writes_since(&self.stamp))
    }
}
