//! Who relays: the owner's lock file, and the signs that a stand-by and an owner leave for each other.
//!
//! `<db>.outboxd.lock` is held by `flock` as long as its owner lives, so a dead owner is told at once. A frozen one
//! still holds it: a stand-by announces itself in `outboxd_meta`, only then the owner shows signs of life there, and
//! when these are older than the lease the stand-by takes over by epoch alone. The lock is never taken on the database
//! itself, whose POSIX locks belong to SQLite.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rusqlite::{Connection, Transaction};
use rustix::fs::{FlockOperation, OFlags};

use crate::event::Millis;
use crate::outbox::lease::{self, Epoch, Fenced};
use crate::outbox::mark::Mark;
use crate::outbox::rows::{self, Touched};
use crate::outbox::{rewound, subjects};
use crate::relay::rules::RelayRules;
use crate::schema::{self, meta_number, meta_set};
use crate::sqlite::access;
use crate::sqlite::connection::sidecar;
use crate::sqlite::error::{Result, StoreError};

/// The lock, held as long as this lives.
#[derive(Debug)]
pub struct OwnerLock {
    file: File,
    /// The owner before ended without a word: a crash, a kill, a power cut.
    pub after_a_crash: bool,
}

/// What an owner that ends on purpose leaves in the lock file: what it had in flight is no cause of a crash.
const ENDED: &[u8] = b"ended\n";

/// Where the source stands in the lock file, behind [`ENDED`]. A migration that drops our tables takes the source with them,
/// and this file not.
const SOURCE_AT: u64 = 8;

/// The source under which the last owner published; `None` where it is not known.
pub fn last_source(database: &Path) -> Option<String> {
    let kept = std::fs::read(lock_path(database)).ok()?;
    let source = std::str::from_utf8(kept.get(SOURCE_AT as usize..)?).ok()?.strip_suffix('\n')?;
    (!source.is_empty() && !source.contains(char::is_control)).then(|| source.to_owned())
}

/// Path of the lock file of a database.
pub fn lock_path(database: &Path) -> PathBuf {
    sidecar(database, ".outboxd.lock")
}

impl OwnerLock {
    /// Takes the lock if nobody holds it.
    ///
    /// # Errors
    /// [`StoreError::Unsuitable`] where the file cannot be made or locked for another reason than its owner.
    pub fn try_take(database: &Path) -> Result<Option<Self>> {
        let unsuitable = |what: &str, e: &dyn std::fmt::Display| StoreError::Unsuitable {
            path: lock_path(database),
            why: format!("{what}: {e}"),
        };
        let file = open(database, true).map_err(|e| unsuitable("the lock file cannot be opened", &e))?;
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {
                let mut left = [0; ENDED.len()];
                let after_a_crash = file.read_exact_at(&mut left, 0).is_err() || left != ENDED;
                // a full disk cannot keep a file from getting shorter
                file.set_len(0).map_err(|e| unsuitable("the lock file cannot be written", &e))?;
                Ok(Some(Self { file, after_a_crash }))
            }
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(e) => Err(unsuitable("the lock file cannot be locked", &e)),
        }
    }

    /// Keeps the source for [`last_source`].
    pub fn note_source(&self, source: &str) {
        // on a full disk it is missing, which matters only where our tables are dropped too
        let _ = self.file.write_all_at(format!("{source}\n").as_bytes(), SOURCE_AT);
    }

    /// The lock was made before the database: from now on it is for the same users.
    pub(crate) fn share_like(&self, database: &Path) {
        share_like(&self.file, database);
    }

    /// This owner is about to end, although it cannot settle what it has in flight.
    pub fn end(&self) {
        // where it cannot be written the end counts as a crash, which costs a little speed after three of them
        let _ = self.file.write_all_at(ENDED, 0);
    }
}

impl Drop for OwnerLock {
    fn drop(&mut self) {
        unlock(&self.file);
    }
}

/// Closing the file is not enough to release an `flock`: a child that another thread is spawning shares the lock until its `exec`.
pub(crate) fn unlock(file: &File) {
    let _ = rustix::fs::flock(file, FlockOperation::Unlock);
}

fn open(database: &Path, make: bool) -> io::Result<File> {
    open_lock_file(&lock_path(database), database, make)
}

/// Opens a lock file of a database and nothing else that may have its name: the folder can be another user's, and we may be root.
///
/// Whoever can open it can lock it, and keep every relay from its work. So it is for those alone who may write the database.
pub(crate) fn open_lock_file(path: &Path, database: &Path, make: bool) -> io::Result<File> {
    let file = File::options()
        .create(make)
        .truncate(false)
        .read(true)
        .write(make)
        .mode(0o600)
        .custom_flags((OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed())
        .open(path)
        .map_err(|error| match error.raw_os_error() {
            Some(code) if code == rustix::io::Errno::LOOP.raw_os_error() => io::Error::other("it is a link; remove it"),
            _ => error,
        })?;
    let found = file.metadata()?;
    if !found.is_file() || found.nlink() > 1 {
        return Err(io::Error::other("it is a link, or no file; remove it"));
    }
    if make {
        share_like(&file, database);
    }
    Ok(file)
}

fn share_like(file: &File, database: &Path) {
    if let Ok(like) = std::fs::metadata(database) {
        let shared = if like.mode() & 0o020 > 0 { 0o660 } else { 0o600 };
        // one that another user of the database has made stays as it is
        let _ = access::share(file, (like.uid(), like.gid()), shared);
    }
}

/// Whether somebody relays the database of this connection. In doubt somebody does.
pub(crate) fn is_alive(conn: &Connection) -> bool {
    conn.path().is_some_and(|path| lives(Path::new(path)))
}

/// Whether somebody holds the lock of a database. In doubt somebody does.
pub(crate) fn lives(database: &Path) -> bool {
    match open(database, false) {
        Ok(file) => rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared).map(|()| unlock(&file)).is_err(),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// What a stand-by and an owner see of each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Signs {
    /// The last signs of life, in wall-clock milliseconds. A wall clock may jump, and two daemons need not share one: only
    /// that a sign changes counts.
    pub owner: Option<Millis>,
    pub standby: Option<Millis>,
    /// Some lease has not run out: an owner that is frozen would go on sending when it wakes.
    pub is_leased: bool,
}

/// The settings with the sign of the owner, and of whoever stands by.
pub(crate) const OWNER: &str = "owner_seen_ms";
pub(crate) const STANDBY: &str = "standby_seen_ms";

/// Reads the signs, where no lease is longer than `longest`.
pub fn read_signs(conn: &Connection, now: Millis, longest: Millis) -> Result<Signs> {
    let is_leased = lease::any_live(conn, now, longest)?;
    Ok(Signs { owner: meta_number(conn, OWNER)?, standby: meta_number(conn, STANDBY)?, is_leased })
}

/// By what right a daemon takes the relay over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// The owner's lock is ours. `crashed`: see [`OwnerLock::after_a_crash`].
    Lock { crashed: bool },
    /// The owner has its lock, and has shown no life for `silence` since this sign. After `until` that says nothing any
    /// more: somebody has kept the lock of the database, and the owner could not write either.
    Silence { sign: Option<Millis>, silence: Duration, until: Instant },
    /// We relayed under this epoch until the database refused what we knew. Unless another daemon has taken over, the outbox
    /// is another one: it was emptied or restored, or its schema has changed.
    Back(Epoch),
}

/// The relay of an outbox, taken over.
#[derive(Clone, Debug)]
pub struct Handover {
    pub epoch: Epoch,
    /// The outbox that this epoch counts for. A restored one may count the same epochs again.
    pub outbox: Mark,
    /// Every subject template that events may have gone out under.
    pub templates: Vec<String>,
}

/// The epoch after `known`. No epoch may come twice, but a file that was emptied or restored has forgotten its last ones. So
/// an epoch is the time in milliseconds, or one more than the last where the clock was set back. Then two daemons can count to the
/// same number: six random digits follow.
fn next_epoch(known: Epoch, wall: Millis, random: u32) -> Epoch {
    const DIGITS: Epoch = 1_000_000;
    (known / DIGITS + 1).max(wall).min(Epoch::MAX / DIGITS - 1) * DIGITS + Epoch::from(random) % DIGITS
}

/// Makes this daemon the owner, if its claim still holds. `now` and `wall` are the time of the transaction, by the
/// steady clock and by the one on the wall.
pub fn take_over(
    tx: &Transaction<'_>,
    claim: Claim,
    rules: &RelayRules,
    now: Instant,
    wall: Millis,
    random: u32,
) -> Result<Option<Handover>> {
    let (holds, crashed) = match claim {
        Claim::Lock { crashed } => (true, crashed),
        Claim::Silence { sign, until, .. } => (now <= until && meta_number(tx, OWNER)? == sign, true),
        Claim::Back(lost) => (lease::current_epoch(tx)?.is_none_or(|epoch| epoch <= lost), false),
    };
    if !holds {
        return Ok(None);
    }
    schema::keep_meta(tx, &rules.source)?;
    let lost = if let Claim::Back(lost) = claim { lost } else { 0 };
    // `lease::take_over` adds one
    meta_set(tx, "epoch", next_epoch(lease::current_epoch(tx)?.unwrap_or(0).max(lost), wall, random) - 1)?;
    meta_set(tx, OWNER, wall)?;
    // everything is read from the start
    rows::forget_touched(tx, i64::MAX)?;
    let (epoch, templates) = (lease::take_over(tx, crashed)?, note(tx, rules)?);
    Ok(Some(Handover { epoch, outbox: Mark::of(tx)?, templates }))
}

/// Notes where events go from now on; answers every subject template that they may have gone out under.
pub fn note(tx: &Transaction<'_>, rules: &RelayRules) -> Result<Vec<String>> {
    meta_set(tx, rewound::STREAM, &rules.stream)?;
    subjects::note(tx, &rules.template.to_string())
}

/// Forgets what was touched up to the entry `told`, and reads what was touched since; nothing where all was told.
pub fn next_touched(tx: &Transaction<'_>, epoch: Epoch, told: i64) -> Result<Fenced<Vec<Touched>>> {
    const MOST: usize = 4_096;
    if !lease::owns(tx, epoch)? {
        return Ok(Fenced::Lost);
    }
    rows::forget_touched(tx, told)?;
    rows::read_touched(tx, MOST).map(Fenced::Applied)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::relay::rules::tests::rules;

    #[test]
    fn the_lock_has_one_owner_and_ends_with_it() {
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join("a.db");
        assert!(!lives(&db));
        let first = OwnerLock::try_take(&db).unwrap();
        assert!(first.is_some() && lives(&db));
        assert!(OwnerLock::try_take(&db).unwrap().is_none());
        drop(first);
        assert!(!lives(&db));
        let second = OwnerLock::try_take(&db).unwrap().unwrap();
        assert!(second.after_a_crash);
        assert_eq!(last_source(&db), None);
        second.note_source("plant-a");
        assert_eq!(last_source(&db).as_deref(), Some("plant-a"));
        second.end();
        assert_eq!(last_source(&db).as_deref(), Some("plant-a"));
        drop(second);
        let third = OwnerLock::try_take(&db).unwrap().unwrap();
        assert!(!third.after_a_crash);
        drop(third);
        assert!(OwnerLock::try_take(&db).unwrap().unwrap().after_a_crash, "the word was of the one before");
    }

    #[test]
    fn dropping_the_lock_releases_it_despite_an_inherited_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join("a.db");
        let lock = OwnerLock::try_take(&db).unwrap().unwrap();
        // A duplicate shares the lock just as the descriptor of a forked child does.
        let _inherited = lock.file.try_clone().unwrap();
        drop(lock);
        assert!(OwnerLock::try_take(&db).unwrap().is_some());
    }

    #[test]
    fn the_lock_is_no_link_and_for_those_alone_who_may_write_the_database() {
        use std::os::unix::fs::{PermissionsExt, symlink};
        let dir = tempfile::tempdir().unwrap();
        let (db, other) = (dir.path().join("a.db"), dir.path().join("other"));
        std::fs::write(&other, "precious").unwrap();
        symlink(&other, lock_path(&db)).unwrap();
        let refused = OwnerLock::try_take(&db).unwrap_err().to_string();
        assert!(refused.contains("remove it") && lives(&db), "{refused}");
        std::fs::remove_file(lock_path(&db)).unwrap();
        std::fs::hard_link(&other, lock_path(&db)).unwrap();
        assert!(OwnerLock::try_take(&db).is_err());
        assert_eq!(std::fs::read_to_string(&other).unwrap(), "precious");
        std::fs::remove_file(lock_path(&db)).unwrap();
        for (database, lock) in [(0o644, 0o600), (0o660, 0o660), (0o640, 0o600), (0o600, 0o600)] {
            std::fs::write(&db, "").unwrap();
            std::fs::set_permissions(&db, std::fs::Permissions::from_mode(database)).unwrap();
            drop(OwnerLock::try_take(&db).unwrap().unwrap());
            let mode = std::fs::metadata(lock_path(&db)).unwrap().mode() & 0o777;
            assert_eq!(mode, lock, "beside a database of mode {database:o}");
        }
    }

    #[test]
    fn a_claim_is_looked_at_again_in_the_transaction_that_takes_over() {
        let mut conn = Connection::open_in_memory().unwrap();
        let tx = conn.transaction().unwrap();
        schema::create(&tx, "plant-a").unwrap();
        let (now, rules, ms) = (Instant::now(), rules("events.{event}"), Duration::from_millis(1));
        let take_at = |claim, wall, random| take_over(&tx, claim, &rules, now, wall, random).unwrap().map(|t| t.epoch);
        let take = |claim| take_at(claim, 7, 0);
        assert_eq!(take(Claim::Lock { crashed: false }), Some(7_000_000));
        let silence = |sign, until| Claim::Silence { sign, silence: ms, until };
        assert_eq!(take(silence(Some(6), now + ms)), None, "it has shown life since");
        assert_eq!(take(silence(Some(7), now - ms)), None, "too late");
        assert_eq!(take(silence(Some(7), now + ms)), Some(8_000_000));
        assert_eq!(take(Claim::Back(7_000_000)), None, "another one has taken over");
        assert_eq!(take(Claim::Back(8_000_000)), Some(9_000_000));
        let empty = || tx.execute("DELETE FROM outboxd_meta", []).unwrap();
        empty();
        assert_eq!(take(Claim::Back(9_000_000)), Some(10_000_000), "no epoch comes twice");
        empty();
        assert_eq!(take_at(Claim::Back(9_000_000), 7, 5), Some(10_000_005), "nor where two daemons count alike");
        empty();
        let fresh = take_at(Claim::Lock { crashed: false }, 12, 0);
        assert_eq!(fresh, Some(12_000_000), "nor where nobody knows the last one");
    }
}
