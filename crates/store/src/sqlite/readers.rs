//! Finds out who can read a file, so that a new file with its data admits nobody else.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const READ: u32 = 0o4;
const SEARCH: u32 = 0o1;

/// Users who do not own the file.
#[derive(Clone, Copy, Debug)]
pub(super) enum Users {
    Group(u32),
    Everyone,
}

impl Users {
    /// Returns whether all of these users can read `original`, provided that they can enter `directory`. Only the
    /// directories that are above `original` alone can keep them out. Returns false if the file cannot be examined.
    pub(super) fn can_read(self, original: &Path, directory: &Path) -> bool {
        let (Ok(original), Ok(directory)) = (original.canonicalize(), directory.canonicalize()) else { return false };
        let allows = |path: &Path, access| path.metadata().is_ok_and(|found| self.permissions(&found) & access != 0);
        let mut barriers = original.ancestors().skip(1).take_while(|above| !directory.starts_with(above));
        allows(&original, READ) && barriers.all(|barrier| allows(barrier, SEARCH))
    }

    /// Returns the three permission bits that apply to all of these users.
    fn permissions(self, metadata: &Metadata) -> u32 {
        let of_group = (metadata.mode() >> 3) & 0o7;
        match self {
            Self::Group(gid) if gid == metadata.gid() => of_group,
            // Some of them may be in the file's group.
            Self::Group(_) | Self::Everyone => of_group & metadata.mode(),
        }
    }
}
