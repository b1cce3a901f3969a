//! Keeps the ids of the ranges out of memory, in a temporary file in the outbox's directory.
//!
//! The file has no name, so it disappears with the process. An id can be personal data, so a list is overwritten with
//! zeros as soon as it is no longer needed.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::external::changes::range_source::IdList;
use outboxd_store::sqlite::connection::parent_dir;
use outboxd_store::sqlite::error::{Result, StoreError};

const MIN_SLOT_BYTES: usize = 256;

/// Where a list is in the file. The size of a slot is a power of two, so that other lists can reuse it.
#[derive(Debug, Default)]
pub(super) struct Slot {
    offset: u64,
    /// The length of the list. An empty list takes no space.
    bytes: usize,
}

fn slot_size(bytes: usize) -> usize {
    bytes.next_power_of_two().max(MIN_SLOT_BYTES)
}

#[derive(Debug)]
pub(super) struct IdFile {
    outbox: PathBuf,
    file: Option<File>,
    end: u64,
    /// The offsets of the unused slots, by the logarithm of their size.
    free: [Vec<u64>; usize::BITS as usize],
}

impl IdFile {
    /// The file is not created until it is needed.
    pub(super) fn new(outbox: &Path) -> Self {
        Self { outbox: outbox.into(), file: None, end: 0, free: std::array::from_fn(|_| Vec::new()) }
    }

    fn with_file(&mut self, job: impl FnOnce(&File) -> io::Result<()>) -> Result<()> {
        self.open().and_then(job).map_err(|error| StoreError::Unsuitable {
            path: parent_dir(&self.outbox).into(),
            why: format!(
                "a read-only capture keeps a temporary file beside its outbox, which has failed ({error}); check the \
                 directory's free space and permissions"
            ),
        })
    }

    fn open(&mut self) -> io::Result<&File> {
        let file = match self.file.take() {
            Some(file) => file,
            None => tempfile::tempfile_in(parent_dir(&self.outbox.canonicalize()?))?,
        };
        Ok(self.file.insert(file))
    }

    fn free_slots(&mut self, bytes: usize) -> &mut Vec<u64> {
        &mut self.free[slot_size(bytes).ilog2() as usize]
    }

    pub(super) fn read(&mut self, slot: &Slot) -> Result<IdList> {
        let mut bytes = vec![0; slot.bytes];
        if slot.bytes > 0 {
            self.with_file(|file| file.read_exact_at(&mut bytes, slot.offset))?;
        }
        Ok(IdList(bytes))
    }

    pub(super) fn write(&mut self, IdList(bytes): &IdList) -> Result<Slot> {
        if bytes.is_empty() {
            return Ok(Slot::default());
        }
        let offset = self.free_slots(bytes.len()).pop().unwrap_or(self.end);
        self.end = self.end.max(offset + slot_size(bytes.len()) as u64);
        self.with_file(|file| file.write_all_at(bytes, offset))?;
        Ok(Slot { offset, bytes: bytes.len() })
    }

    /// Removes a list from the file, and leaves `slot` empty.
    pub(super) fn erase(&mut self, slot: &mut Slot) -> Result<()> {
        let Slot { offset, bytes } = std::mem::take(slot);
        if bytes > 0 {
            self.with_file(|file| file.write_all_at(&vec![0; bytes], offset))?;
            self.free_slots(bytes).push(offset);
        }
        Ok(())
    }

    pub(super) fn replace(&mut self, slot: &mut Slot, list: &IdList) -> Result<()> {
        self.erase(slot)?;
        *slot = self.write(list)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_ids_leave_the_file_and_their_space_is_reused() {
        let dir = tempfile::tempdir().unwrap();
        let outbox = dir.path().join("outboxd.db");
        std::fs::write(&outbox, "").unwrap();
        let mut ids = IdFile::new(&outbox);
        let list = |ids: &[&str]| IdList::from_iter(ids.iter().map(|id| id.as_bytes()));
        let mut first = ids.write(&list(&["a", "ann@example.com"])).unwrap();
        let second = ids.write(&list(&["b"])).unwrap();
        for _ in 0..10 {
            ids.replace(&mut first, &list(&["a"])).unwrap();
        }
        assert_eq!([&first, &second].map(|slot| ids.read(slot).unwrap()), [list(&["a"]), list(&["b"])]);
        assert_eq!(ids.end, 2 * MIN_SLOT_BYTES as u64);
        assert!(!io::read_to_string(ids.open().unwrap()).unwrap().contains("example"));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
