//! Chooses the connection for inspecting a closed file, and decides what becomes of it and of the WAL.
//!
//! A file whose WAL is empty is read without locks or sidecar files. That leaves a file without our tables untouched,
//! as well as one that is still being copied. A WAL that has not been written for a second is emptied.
//!
//! The exception is a known file with captured tables that SQLite has just written. Such a write almost always has an
//! event, so the file gets an ordinary connection at once, which is [held](HeldFile) for the opening.

use std::path::Path;
use std::time::{Duration, Instant};

use super::{Findings, InspectCache, InspectSettings, Inspector};
use crate::held::{ClaimedConnection, HeldFile};
use crate::types::{Inspection, WithStats};
use outboxd_admin::maintenance::lock;
use outboxd_store::sqlite::claim::{FileClaim, WalState, has_frames};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings, FileIdentity, sidecar};
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::locks::LockInspector;
use outboxd_store::sqlite::orphaned_wal;
use outboxd_store::sqlite::separate_wal;
use outboxd_store::sqlite::stamp::FileStamp;

/// How long to wait for a commit in progress, and then for a lock that keeps readers out.
const COMMIT_WAIT: Duration = Duration::from_millis(10);
const BUSY_TIMEOUT: Duration = Duration::from_millis(25);

const SETTINGS: ConnectionSettings = ConnectionSettings { busy_timeout: BUSY_TIMEOUT, autocheckpoint: false };

impl Inspector<'_> {
    pub(super) fn read_closed(&mut self, held: &mut Option<HeldFile>) -> Result<Findings> {
        if let Some(file) = held.take().filter(|file| file.revalidate(self.path)) {
            let claim = &file.connection().claim;
            lock::check(claim.path())?;
            wait_for_commit(claim.path());
            connection::set_busy_timeout(BUSY_TIMEOUT);
            let was_shared = claim.is_shared();
            return self.read_connected(file, was_shared, held);
        }
        self.connect_and_read(held)
    }

    fn connect_and_read(&mut self, held: &mut Option<HeldFile>) -> Result<Findings> {
        const ATTEMPTS: usize = 3;
        let claim = FileClaim::acquire(self.path)?;
        let path = claim.path();
        lock::check(path)?;
        separate_wal::ensure_absent(path)?;
        if let Some(wal) = orphaned_wal::missing_from(path) {
            let why = format!(
                "the file was renamed without its WAL, and is not opened until {} is put back or deleted",
                wal.display()
            );
            return Ok(Inspection::Unavailable(why).into());
        }
        for _ in 0..ATTEMPTS {
            wait_for_commit(path);
            let stamp = FileStamp::read(path);
            // SQLite would delete the WAL of an empty file, although the database may be copied next.
            if path.metadata().is_ok_and(|file| file.len() == 0) {
                return self.without_tables(None);
            }
            let has_captures = self.is_known_with_captures(path);
            let expects_events = has_captures && self.is_opened_if_due() && was_closed_by_sqlite(path, stamp);
            if has_frames(path) || expects_events {
                let was_shared = claim.is_shared();
                let access = if has_captures { Access::Write } else { Access::Read };
                return self.read_connected(HeldFile::open(claim, access, &SETTINGS)?, was_shared, held);
            }
            // The wait for a repair must go on although the file is written all the time.
            let earlier =
                InspectCache { file: self.cache.file, schema: self.cache.schema.clone(), ..Default::default() };
            let findings = connection::open_immutable(path).and_then(|conn| self.read(&conn, path));
            if FileStamp::read(path) == stamp && claim.is_in_place() {
                return findings;
            }
            *self.cache = earlier;
        }
        Ok(Inspection::Unavailable(format!("{} is being written or replaced", self.path.display())).into())
    }

    fn is_known_with_captures(&self, path: &Path) -> bool {
        let file = path.metadata().ok().map(|file| (FileIdentity::of(&file), file.created().ok()));
        self.cache.has_captures() && self.cache.file == file
    }

    /// Returns whether the file was just written, and nothing keeps the scheduler from opening it.
    fn is_opened_if_due(&self) -> bool {
        self.with_stats == WithStats::UnlessDue
    }

    /// Reads the file, and then closes it or leaves it in `held`.
    fn read_connected(
        &mut self,
        mut file: HeldFile,
        was_shared: bool,
        held: &mut Option<HeldFile>,
    ) -> Result<Findings> {
        let ClaimedConnection { conn, claim, .. } = file.connection();
        let mut findings = self.read(conn, claim.path());
        let is_idle = !self.was_just_written();
        // We may have kept another process from emptying the WAL. If not, it is from a crash or is being copied.
        let has_blocked_checkpoint = was_shared || file.had_empty_wal || file.may_checkpoint;
        let is_ours_to_empty = match &findings {
            Err(error) if error.is_corruption() => false,
            Ok(Findings { inspection: Inspection::Ready(_), .. }) => has_blocked_checkpoint || is_idle,
            _ => has_blocked_checkpoint,
        };
        let InspectSettings { checkpoints, empties_abandoned_wal, .. } = *self.settings;
        file.may_checkpoint = (checkpoints || empties_abandoned_wal) && is_ours_to_empty;
        let Ok(Findings { inspection: Inspection::Ready(state), .. }) = &mut findings else { return findings };

        let has_shared_wal = checkpoints && state.is_shared && has_frames(file.connection().claim.path());
        // Emptying the WAL is a write, which causes another inspection.
        let has_emptied_wal = has_shared_wal && is_idle && state.locked_by.is_none() && file.empty_wal();
        let is_about_to_open = self.is_opened_if_due() && state.has_due_events();
        let wal_state = if file.can_start_store && (is_about_to_open || has_emptied_wal) {
            held.insert(file).connection().claim.wal_state()
        } else {
            file.close()
        };
        let may_empty = checkpoints || empties_abandoned_wal && !state.is_shared;
        // Even a WAL that is already checkpointed must be emptied once the file is idle.
        let awaits_idleness = has_shared_wal && !is_idle;
        state.needs_checkpoint = awaits_idleness || may_empty && wal_state == WalState::NeedsCheckpoint;
        findings
    }
}

/// Returns whether the last write was the checkpoint of a connection that closed, and then deleted the WAL.
fn was_closed_by_sqlite(path: &Path, stamp: Option<FileStamp>) -> bool {
    !sidecar(path, "-wal").exists() && stamp.is_some_and(|stamp| !stamp.was_changed_without_wal(path))
}

/// Waits a moment for a commit to become visible, or for a closing connection to finish its checkpoint. A write is
/// reported before either.
fn wait_for_commit(path: &Path) {
    let database = LockInspector::new(path);
    let index = LockInspector::new(&sidecar(path, "-shm"));
    let started = Instant::now();
    let mut interval = Duration::from_micros(50);
    while has_frames(path)
        && (index.is_writing() || database.exclusive_holder().is_some())
        && started.elapsed() < COMMIT_WAIT
    {
        std::thread::sleep(interval);
        interval = (interval * 3 / 2).min(Duration::from_millis(1));
    }
}
