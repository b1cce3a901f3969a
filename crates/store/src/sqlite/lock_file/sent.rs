//! The lock file's record of the last event that was sent, which a restore of the database does not take back.
//!
//! The record is not synced. After a power failure it may name an earlier event, which never looks like a restore.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::LeaderLock;
use outboxd_event::{Millis, Seq};

/// The record is a line of JSON after the longest possible source.
const OFFSET: u64 = 512;
const MAX_LENGTH: usize = 512;

/// The event with the highest `seq` that was handed to a destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SentEvent {
    pub(crate) seq: Seq,
    /// The hash of its id, or `None` if a restore has skipped this `seq`.
    id: Option<u64>,
    /// False if only webhooks may have it.
    pub(crate) is_in_stream: bool,
    pub(crate) at: Millis,
}

impl SentEvent {
    pub fn new(seq: Seq, event_id: &str, at: Millis) -> Self {
        Self { seq, id: Some(hash(event_id)), is_in_stream: false, at }
    }

    pub(crate) fn in_stream(self) -> Self {
        Self { is_in_stream: true, ..self }
    }

    /// Returns a record for a `seq` that no event will have.
    pub(crate) fn moved_to(self, seq: Seq) -> Self {
        Self { seq, id: None, ..self }
    }

    pub(crate) fn has_id(self, event_id: &str) -> bool {
        self.id == Some(hash(event_id))
    }

    fn follows(self, other: Self) -> bool {
        (self.seq, self.is_in_stream) > (other.seq, other.is_in_stream)
    }
}

fn hash(text: &str) -> u64 {
    XxHash64::oneshot(0, text.as_bytes())
}

#[derive(Serialize, Deserialize)]
struct Record {
    /// The hash of the source. Receivers keep the versions of each source apart.
    source: u64,
    event: Option<SentEvent>,
}

/// Reads and writes the record. Clones share their state, and record nothing until the log is opened.
#[derive(Clone, Debug, Default)]
pub struct SentLog(Arc<Mutex<Option<OpenLog>>>);

#[derive(Debug)]
struct OpenLog {
    file: Arc<File>,
    source: u64,
    last: Option<SentEvent>,
}

impl SentLog {
    /// Returns the last event that was sent under this source. A leader that has replaced a frozen one has no `lock`.
    pub fn open(&self, database: &Path, lock: Option<&LeaderLock>, source: &str) -> Option<SentEvent> {
        let file = match lock {
            Some(lock) => lock.file.clone(),
            None => Arc::new(super::open(database, true).ok()?),
        };
        let source = hash(source);
        let mut log = self.0.lock();
        let last = read(&file).filter(|record| record.source == source).and_then(|record| record.event);
        *log = Some(OpenLog { file, source, last });
        last
    }

    /// Records an event, unless a later one is recorded. The event's commit must be on disk.
    pub fn advance(&self, event: SentEvent) {
        let mut log = self.0.lock();
        if let Some(log) = log.as_mut().filter(|log| log.last.is_none_or(|last| event.follows(last))) {
            log.write(Some(event));
        }
    }

    pub fn replace(&self, event: Option<SentEvent>) {
        if let Some(log) = self.0.lock().as_mut() {
            log.write(event);
        }
    }
}

impl OpenLog {
    fn write(&mut self, event: Option<SentEvent>) {
        self.last = event;
        let Ok(mut line) = serde_json::to_vec(&Record { source: self.source, event }) else { return };
        line.push(b'\n');
        // On a full disk the earlier record may stay, which is no reason to stop sending.
        let _ = self.file.write_all_at(&line, OFFSET);
    }
}

fn read(file: &File) -> Option<Record> {
    let mut bytes = [0; MAX_LENGTH];
    let length = file.read_at(&mut bytes, OFFSET).ok()?;
    let line = bytes[..length].split(|&byte| byte == b'\n').next()?;
    serde_json::from_slice(line).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sqlite::lock_file::{last_source, lock_path};

    #[test]
    fn last_event_survives_a_takeover_and_belongs_to_its_source() {
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join("a.db");
        // As earlier releases have left it.
        std::fs::write(lock_path(&db), "ended\n\0\0shop\n").unwrap();
        let lock = LeaderLock::try_acquire(&db).unwrap().unwrap();
        let log = SentLog::default();
        assert_eq!((log.open(&db, Some(&lock), "shop"), lock.is_new), (None, false));
        let last = SentEvent::new(100, "last", 9).in_stream();
        for event in [SentEvent::new(100, "last", 8), last, SentEvent::new(100, "last", 10), SentEvent::new(7, "e", 11)]
        {
            log.advance(event);
        }
        assert_eq!(SentLog::default().open(&db, None, "shop"), Some(last), "a standby reads it without the lock");
        drop(lock);
        let lock = LeaderLock::try_acquire(&db).unwrap().unwrap();
        assert_eq!(log.open(&db, Some(&lock), "shop"), Some(last));
        assert_eq!(last_source(&db).as_deref(), Some("shop"));
        assert_eq!(log.open(&db, Some(&lock), "other"), None);
    }
}
