//! The persistent state of leader election: the lock file, heartbeats and epochs.
//!
//! The leader holds an `flock` on `<db>.outboxd.lock` for as long as it lives, so its death is detected immediately. A
//! frozen leader keeps the lock. To cover that case, a standby announces itself in `outboxd_meta`, and only then does
//! the leader write heartbeats there. If they stop for longer than the lease duration, the standby takes over by
//! starting a new epoch, without the lock.
//!
//! The database file itself is never locked here, because its POSIX locks belong to SQLite.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rusqlite::{Connection, Transaction};
use rustix::fs::{FlockOperation, OFlags};

use crate::event::Millis;
use crate::outbox::generation::OutboxGeneration;
use crate::outbox::lease::{self, Epoch, Fenced};
use crate::outbox::rows::{self, ModifiedAggregate};
use crate::outbox::{reconcile, subjects};
use crate::publisher::settings::RelaySettings;
use crate::schema::{self, meta_number, meta_set};
use crate::sqlite::connection::sidecar;
use crate::sqlite::error::{Result, StoreError};
use crate::sqlite::permissions;

/// The leader's lock, released on drop.
#[derive(Debug)]
pub struct LeaderLock {
    file: File,
    /// Whether the previous leader left no clean-shutdown marker, because of a crash, a kill or a power failure.
    pub previous_crashed: bool,
}

/// The clean-shutdown marker in the lock file. It tells the next leader that the events in flight caused no crash.
const CLEAN_SHUTDOWN: &[u8] = b"ended\n";

/// The offset of the source in the lock file, after [`CLEAN_SHUTDOWN`]. It is stored there to survive a migration that
/// drops our tables.
const SOURCE_OFFSET: u64 = 8;

/// Returns the source under which the last leader published, if known.
pub fn last_source(database: &Path) -> Option<String> {
    let contents = std::fs::read(lock_path(database)).ok()?;
    let source = std::str::from_utf8(contents.get(SOURCE_OFFSET as usize..)?).ok()?.strip_suffix('\n')?;
    (!source.is_empty() && !source.contains(char::is_control)).then(|| source.to_owned())
}

/// Returns the path of a database's lock file.
pub fn lock_path(database: &Path) -> PathBuf {
    sidecar(database, ".outboxd.lock")
}

impl LeaderLock {
    /// Acquires the lock, or returns `None` if another process holds it.
    ///
    /// # Errors
    /// Returns [`StoreError::Unsuitable`] if the lock file cannot be created or locked for any other reason.
    pub fn try_acquire(database: &Path) -> Result<Option<Self>> {
        let unsuitable = |what: &str, e: &dyn std::fmt::Display| StoreError::Unsuitable {
            path: lock_path(database),
            why: format!("{what}: {e}"),
        };
        let file = open(database, true).map_err(|e| unsuitable("the lock file cannot be opened", &e))?;
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {
                let mut marker = [0; CLEAN_SHUTDOWN.len()];
                let after_a_crash = file.read_exact_at(&mut marker, 0).is_err() || marker != CLEAN_SHUTDOWN;
                // Truncating works even on a full disk.
                file.set_len(0).map_err(|e| unsuitable("the lock file cannot be written", &e))?;
                Ok(Some(Self { file, previous_crashed: after_a_crash }))
            }
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(e) => Err(unsuitable("the lock file cannot be locked", &e)),
        }
    }

    /// Stores the source for [`last_source`].
    pub fn record_source(&self, source: &str) {
        // This can fail on a full disk, which matters only if our tables are dropped too.
        let _ = self.file.write_all_at(format!("{source}\n").as_bytes(), SOURCE_OFFSET);
    }

    /// Applies the database's ownership to a lock file that was created before the database.
    pub(crate) fn copy_permissions(&self, database: &Path) {
        copy_permissions(&self.file, database);
    }

    /// Writes the clean-shutdown marker, even if the results of the events in flight could not be recorded.
    pub fn mark_clean_shutdown(&self) {
        // On failure, the shutdown counts as a crash. Three of those only slow down the affected events.
        let _ = self.file.write_all_at(CLEAN_SHUTDOWN, 0);
    }
}

impl Drop for LeaderLock {
    fn drop(&mut self) {
        unlock(&self.file);
    }
}

/// Closing the file is not enough to release an `flock`: a child that another thread is spawning shares the lock until its `exec`.
pub(crate) fn unlock(file: &File) {
    let _ = rustix::fs::flock(file, FlockOperation::Unlock);
}

fn open(database: &Path, create: bool) -> io::Result<File> {
    open_lock_file(&lock_path(database), database, create)
}

/// Opens a lock file, rejecting links and special files: the directory may belong to another user, and we may be root.
///
/// Anyone who can open the file can lock it and block every relay, so only users who may write the database get access.
pub(crate) fn open_lock_file(path: &Path, database: &Path, create: bool) -> io::Result<File> {
    let file = File::options()
        .create(create)
        .truncate(false)
        .read(true)
        .write(create)
        .mode(0o600)
        .custom_flags((OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed())
        .open(path)
        .map_err(|error| match error.raw_os_error() {
            Some(code) if code == rustix::io::Errno::LOOP.raw_os_error() => {
                io::Error::other("it is a symbolic link; remove it")
            }
            _ => error,
        })?;
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.nlink() > 1 {
        return Err(io::Error::other("it has several hard links or is not a regular file; remove it"));
    }
    if create {
        copy_permissions(&file, database);
    }
    Ok(file)
}

fn copy_permissions(file: &File, database: &Path) {
    if let Ok(metadata) = std::fs::metadata(database) {
        let mode = if metadata.mode() & 0o020 > 0 { 0o660 } else { 0o600 };
        // This fails harmlessly if another user of the database created the file.
        let _ = permissions::set_ownership(file, (metadata.uid(), metadata.gid()), mode);
    }
}

/// Returns whether a leader is running for this connection's database. Returns true if that cannot be determined.
pub(crate) fn has_leader(conn: &Connection) -> bool {
    conn.path().is_some_and(|path| is_locked(Path::new(path)))
}

/// Returns whether a process holds the leader's lock. Returns true if that cannot be determined.
pub(crate) fn is_locked(database: &Path) -> bool {
    match open(database, false) {
        Ok(file) => rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared).map(|()| unlock(&file)).is_err(),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// The heartbeats that the leader and a standby exchange.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Heartbeats {
    /// The last heartbeats, in milliseconds of the system clock. Only a change is significant, because clocks can jump
    /// and can differ between daemons.
    pub leader: Option<Millis>,
    pub standby: Option<Millis>,
    /// Whether a lease is unexpired, so that a frozen leader would continue publishing when it resumes.
    pub is_leased: bool,
}

/// The keys of the heartbeats in `outboxd_meta`.
pub(crate) const LEADER_HEARTBEAT_KEY: &str = "owner_seen_ms";
pub(crate) const STANDBY_HEARTBEAT_KEY: &str = "standby_seen_ms";

/// Reads the heartbeats. `max_lease` is the longest possible lease duration.
pub fn read_heartbeats(conn: &Connection, now: Millis, max_lease: Millis) -> Result<Heartbeats> {
    let is_leased = lease::any_live(conn, now, max_lease)?;
    Ok(Heartbeats {
        leader: meta_number(conn, LEADER_HEARTBEAT_KEY)?,
        standby: meta_number(conn, STANDBY_HEARTBEAT_KEY)?,
        is_leased,
    })
}

/// The grounds on which a daemon takes over as leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeadershipClaim {
    /// We hold the leader's lock. For `crashed`, see [`LeaderLock::previous_crashed`].
    Lock { crashed: bool },
    /// The leader holds the lock, but its heartbeat has stayed at `sign` for `silence`. The claim expires at `until`: a
    /// takeover that is delayed so long means that the database was locked, so the leader could not write either.
    HeartbeatTimeout { sign: Option<Millis>, silence: Duration, until: Instant },
    /// We were the leader in this epoch until a write was fenced off. Unless another daemon has taken over, the outbox
    /// was emptied or restored, or its schema has changed.
    Reclaim(Epoch),
}

/// The result of a successful takeover.
#[derive(Clone, Debug)]
pub struct Leadership {
    pub epoch: Epoch,
    /// The outbox generation to which the epoch applies. A restored outbox may repeat epochs.
    pub outbox: OutboxGeneration,
    /// Every subject template under which events may have been published.
    pub templates: Vec<String>,
}

/// Returns the epoch that follows `known`.
///
/// Epochs must never repeat, but an emptied or restored database has forgotten its latest ones. An epoch is therefore
/// the time in milliseconds, or the previous value plus one if the clock was set back. Two daemons could then pick the
/// same value, so six random digits are appended.
fn next_epoch(known: Epoch, wall: Millis, random: u32) -> Epoch {
    const DIGITS: Epoch = 1_000_000;
    (known / DIGITS + 1).max(wall).min(Epoch::MAX / DIGITS - 1) * DIGITS + Epoch::from(random) % DIGITS
}

/// Makes this daemon the leader if its claim is still valid. `now` and `wall` are the time of the transaction on the
/// monotonic and the system clock.
pub fn take_over(
    tx: &Transaction<'_>,
    claim: LeadershipClaim,
    rules: &RelaySettings,
    now: Instant,
    wall: Millis,
    random: u32,
) -> Result<Option<Leadership>> {
    let (is_valid, crashed) = match claim {
        LeadershipClaim::Lock { crashed } => (true, crashed),
        LeadershipClaim::HeartbeatTimeout { sign, until, .. } => {
            (now <= until && meta_number(tx, LEADER_HEARTBEAT_KEY)? == sign, true)
        }
        LeadershipClaim::Reclaim(lost) => (lease::current_epoch(tx)?.is_none_or(|epoch| epoch <= lost), false),
    };
    if !is_valid {
        return Ok(None);
    }
    schema::ensure_meta(tx, &rules.source)?;
    let lost = if let LeadershipClaim::Reclaim(lost) = claim { lost } else { 0 };
    // `lease::take_over` adds one.
    meta_set(tx, "epoch", next_epoch(lease::current_epoch(tx)?.unwrap_or(0).max(lost), wall, random) - 1)?;
    meta_set(tx, LEADER_HEARTBEAT_KEY, wall)?;
    // The new leader reads everything from the start.
    rows::clear_modified(tx, i64::MAX)?;
    let (epoch, templates) = (lease::take_over(tx, crashed)?, record_destination(tx, rules)?);
    Ok(Some(Leadership { epoch, outbox: OutboxGeneration::read(tx)?, templates }))
}

/// Records the current stream and subject template. Returns every template under which events may have been published.
pub fn record_destination(tx: &Transaction<'_>, rules: &RelaySettings) -> Result<Vec<String>> {
    meta_set(tx, reconcile::STREAM_KEY, &rules.stream)?;
    subjects::record(tx, &rules.template.to_string())
}

/// Deletes the entries of `outboxd_touched` up to `handled`, and returns the next ones.
pub fn next_modified(tx: &Transaction<'_>, epoch: Epoch, handled: i64) -> Result<Fenced<Vec<ModifiedAggregate>>> {
    const LIMIT: usize = 4_096;
    if !lease::is_current_epoch(tx, epoch)? {
        return Ok(Fenced::Lost);
    }
    rows::clear_modified(tx, handled)?;
    rows::read_modified(tx, LIMIT).map(Fenced::Applied)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::publisher::settings::tests::rules;

    #[test]
    fn lock_is_exclusive_and_records_clean_shutdown() {
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join("a.db");
        assert!(!is_locked(&db));
        let first = LeaderLock::try_acquire(&db).unwrap();
        assert!(first.is_some() && is_locked(&db));
        assert!(LeaderLock::try_acquire(&db).unwrap().is_none());
        drop(first);
        assert!(!is_locked(&db));
        let second = LeaderLock::try_acquire(&db).unwrap().unwrap();
        assert!(second.previous_crashed);
        assert_eq!(last_source(&db), None);
        second.record_source("plant-a");
        assert_eq!(last_source(&db).as_deref(), Some("plant-a"));
        second.mark_clean_shutdown();
        assert_eq!(last_source(&db).as_deref(), Some("plant-a"));
        drop(second);
        let third = LeaderLock::try_acquire(&db).unwrap().unwrap();
        assert!(!third.previous_crashed);
        drop(third);
        assert!(
            LeaderLock::try_acquire(&db).unwrap().unwrap().previous_crashed,
            "the marker applies only to the leader that wrote it"
        );
    }

    #[test]
    fn dropping_the_lock_releases_it_despite_an_inherited_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join("a.db");
        let lock = LeaderLock::try_acquire(&db).unwrap().unwrap();
        // A duplicate shares the lock just as the descriptor of a forked child does.
        let _inherited = lock.file.try_clone().unwrap();
        drop(lock);
        assert!(LeaderLock::try_acquire(&db).unwrap().is_some());
    }

    #[test]
    fn lock_file_rejects_links_and_follows_database_permissions() {
        use std::os::unix::fs::{PermissionsExt, symlink};
        let dir = tempfile::tempdir().unwrap();
        let (db, other) = (dir.path().join("a.db"), dir.path().join("other"));
        std::fs::write(&other, "precious").unwrap();
        symlink(&other, lock_path(&db)).unwrap();
        let error = LeaderLock::try_acquire(&db).unwrap_err().to_string();
        assert!(error.contains("remove it") && is_locked(&db), "{error}");
        std::fs::remove_file(lock_path(&db)).unwrap();
        std::fs::hard_link(&other, lock_path(&db)).unwrap();
        assert!(LeaderLock::try_acquire(&db).is_err());
        assert_eq!(std::fs::read_to_string(&other).unwrap(), "precious");
        std::fs::remove_file(lock_path(&db)).unwrap();
        for (database, lock) in [(0o644, 0o600), (0o660, 0o660), (0o640, 0o600), (0o600, 0o600)] {
            std::fs::write(&db, "").unwrap();
            std::fs::set_permissions(&db, std::fs::Permissions::from_mode(database)).unwrap();
            drop(LeaderLock::try_acquire(&db).unwrap().unwrap());
            let mode = std::fs::metadata(lock_path(&db)).unwrap().mode() & 0o777;
            assert_eq!(mode, lock, "database mode {database:o}");
        }
    }

    #[test]
    fn takeover_revalidates_the_claim() {
        let mut conn = Connection::open_in_memory().unwrap();
        let tx = conn.transaction().unwrap();
        schema::create(&tx, "plant-a").unwrap();
        let (now, rules, ms) = (Instant::now(), rules("events.{event}"), Duration::from_millis(1));
        let take_at = |claim, wall, random| take_over(&tx, claim, &rules, now, wall, random).unwrap().map(|t| t.epoch);
        let take = |claim| take_at(claim, 7, 0);
        assert_eq!(take(LeadershipClaim::Lock { crashed: false }), Some(7_000_000));
        let silence = |sign, until| LeadershipClaim::HeartbeatTimeout { sign, silence: ms, until };
        assert_eq!(take(silence(Some(6), now + ms)), None, "the leader has sent a heartbeat since");
        assert_eq!(take(silence(Some(7), now - ms)), None, "the claim has expired");
        assert_eq!(take(silence(Some(7), now + ms)), Some(8_000_000));
        assert_eq!(take(LeadershipClaim::Reclaim(7_000_000)), None, "another daemon has taken over");
        assert_eq!(take(LeadershipClaim::Reclaim(8_000_000)), Some(9_000_000));
        let empty = || tx.execute("DELETE FROM outboxd_meta", []).unwrap();
        empty();
        assert_eq!(take(LeadershipClaim::Reclaim(9_000_000)), Some(10_000_000), "epochs do not repeat after a reset");
        empty();
        assert_eq!(
            take_at(LeadershipClaim::Reclaim(9_000_000), 7, 5),
            Some(10_000_005),
            "random digits distinguish two daemons"
        );
        empty();
        let fresh = take_at(LeadershipClaim::Lock { crashed: false }, 12, 0);
        assert_eq!(fresh, Some(12_000_000), "the clock is used if the last epoch is unknown");
    }
}
