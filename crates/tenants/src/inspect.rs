//! Reads a tenant's file to find out whether it has work, and when.
//!
//! An inspection lies between a commit and its publication, so its cost does not grow with the backlog or the history.
//! It never misses work. It reports work that does not exist only while a long search is unfinished, which the next
//! inspection continues from the [`InspectCache`].

mod closed;
mod deliveries;
mod last_ack;
mod outbox;
mod schema_check;
mod stats;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use rusqlite::Connection;

use crate::held::HeldFile;
use crate::identity;
use crate::types::{FileState, Inspection, Ownership, Task, WithStats};
pub use last_ack::ConnectedStream;
use outboxd_admin::erase;
use outboxd_admin::maintenance::retention::clock::ProcessTime;
use outboxd_admin::maintenance::retention::{RetentionClass, schedule};
use outboxd_admin::maintenance::{lock, session};
use outboxd_admin::reports::statistics::DatabaseStats;
use outboxd_capture::declared::Declarations;
use outboxd_capture::inline::health::SchemaStamp;
use outboxd_event::Millis;
use outboxd_relay::webhook::settings::WebhookSettings;
use outboxd_store::outbox::{generation, pause, reconcile};
use outboxd_store::sqlite::claim::{FileClaim, has_frames};
use outboxd_store::sqlite::connection::{FileIdentity, sidecar};
use outboxd_store::sqlite::error::{Result, Step, StoreError, chain};
use outboxd_store::sqlite::lock_file;
use outboxd_store::sqlite::locks::{self, LockInspector};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::suggestion::Target;
use outboxd_store::{schema, suggest};
pub use schema_check::SchemaWarning;

/// A file that was written more recently than this many milliseconds may be an unfinished copy, and is not idle.
pub(super) const COPY_PAUSE: Millis = 1_000;

/// The part of the configuration that decides what is due.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InspectSettings {
    pub has_stream: bool,
    pub webhooks: Vec<Arc<WebhookSettings>>,
    /// Whether a failed event blocks its successors in the stream.
    pub block_on_failure: bool,
    pub ordered: bool,
    pub retention: [(RetentionClass, Duration); 4],
    /// The value of `capture.restore`.
    pub updates_captures: bool,
    pub declarations: Arc<Declarations>,
    /// False if a replicator may manage the WAL.
    pub checkpoints: bool,
    /// Whether a WAL is emptied even without `checkpoints` if no other process, and so no replicator, has the file open.
    pub empties_abandoned_wal: bool,
}

/// What one inspection of a tenant passes on to the next. Losing it only costs time.
#[derive(Clone, Debug, Default)]
pub struct InspectCache {
    /// The file that was inspected. Its creation time tells it from a later file with the same inode.
    file: Option<(FileIdentity, Option<SystemTime>)>,
    schema: Option<schema_check::SchemaCheck>,
    /// The schema for which the sidecar file of the captures was saved.
    saved_captures: Option<SchemaStamp>,
    outbox: Option<Box<outbox::OutboxScan>>,
    webhooks: deliveries::WebhookChecks,
    /// Limits how often the statistics of a long backlog are read.
    stats_not_before: Option<Instant>,
    /// `None` if the file is paused, or will be opened to publish anyway.
    last_ack: Option<Box<last_ack::LastAck>>,
    has_erasures: bool,
}

impl InspectCache {
    /// Returns whether the file must be opened to find out if this stream has lost its events.
    pub fn needs_stream_check(&self, stream: &ConnectedStream, now: Millis) -> bool {
        self.last_ack.as_ref().is_some_and(|ack| ack.needs_check(stream, now))
    }

    /// Returns whether the file has published events, and a relay would check the stream for them now.
    pub fn can_be_checked(&self) -> bool {
        self.last_ack.is_some()
    }

    /// Returns whether a relay would check the stream for the file's erased messages now.
    pub fn has_erasures(&self) -> bool {
        self.has_erasures
    }
}

/// A version of a schema that needs a repair, and has not changed for long enough or has kept changing for too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SettledSchema {
    pub stamp: SchemaStamp,
    /// For how long it has been unchanged, at least.
    pub age: Duration,
    /// For how long it and the versions before it have needed the repair.
    pub waited: Duration,
}

/// The result of an inspection.
#[derive(Clone, Debug)]
pub struct Findings {
    pub inspection: Inspection,
    pub stats: Option<DatabaseStats>,
    /// Problems that need an operator but do not stop the relay.
    pub warnings: Vec<SchemaWarning>,
}

impl From<Inspection> for Findings {
    fn from(inspection: Inspection) -> Self {
        Self { inspection, stats: None, warnings: Vec::new() }
    }
}

/// Inspects a file that this process does not have open.
pub fn inspect_file(
    path: &Path,
    name: &str,
    settings: &InspectSettings,
    cache: &mut InspectCache,
    with_stats: WithStats,
    now: Millis,
) -> Findings {
    inspect_and_hold(path, name, settings, cache, with_stats, now, &mut None)
}

/// Like [`inspect_file`], on the `held` connection if there is one. Afterwards `held` has a connection if the file has
/// captured tables and is about to be opened or inspected again.
pub fn inspect_and_hold(
    path: &Path,
    name: &str,
    settings: &InspectSettings,
    cache: &mut InspectCache,
    with_stats: WithStats,
    now: Millis,
    held: &mut Option<HeldFile>,
) -> Findings {
    let mut inspector = Inspector { path, name, settings, cache, with_stats, now, is_open: false };
    Target::for_tenant(name)
        .enter(|| inspector.read_closed(held).unwrap_or_else(|error| inspector.explain(error).into()))
}

/// Inspects a file on a read connection of the store that has it open.
pub fn inspect_open(
    conn: &Connection,
    path: &Path,
    name: &str,
    settings: &InspectSettings,
    cache: &mut InspectCache,
    with_stats: WithStats,
    now: Millis,
) -> Findings {
    let mut inspector = Inspector { path, name, settings, cache, with_stats, now, is_open: true };
    // Descriptors are closed by their canonical path when the claim ends.
    let canonical = conn.path().map_or(path, Path::new);
    Target::for_tenant(name).enter(|| {
        let findings = lock::check(path).and_then(|()| inspector.read(conn, canonical));
        findings.unwrap_or_else(|error| inspector.explain(error).into())
    })
}

/// One inspection.
struct Inspector<'a> {
    path: &'a Path,
    name: &'a str,
    settings: &'a InspectSettings,
    cache: &'a mut InspectCache,
    with_stats: WithStats,
    now: Millis,
    is_open: bool,
}

impl Inspector<'_> {
    fn read(&mut self, conn: &Connection, canonical: &Path) -> Result<Findings> {
        let metadata = canonical.metadata().map_err(|_| StoreError::missing_or_inaccessible(self.path))?;
        let file = Some((FileIdentity::of(&metadata), metadata.created().ok()));
        if self.cache.file != file {
            *self.cache = InspectCache { file, ..InspectCache::default() };
        }
        // A writer that has released the lock by now is visible in the snapshot.
        let locked_by = LockInspector::new(&sidecar(canonical, "-shm")).writer();
        let findings = self.read_snapshot(conn, canonical, locked_by.clone());
        let is_ready = matches!(findings, Ok(Findings { inspection: Inspection::Ready(_), .. }));
        match locked_by {
            // That transaction may create or repair our tables, and its commit would not be announced.
            Some(holder)
                if !is_ready && has_frames(canonical) && !findings.as_ref().is_err_and(StoreError::is_fatal) =>
            {
                Ok(Inspection::Unavailable(format!("{holder} holds the write lock")).into())
            }
            _ => findings,
        }
    }

    fn read_snapshot(&mut self, conn: &Connection, canonical: &Path, locked_by: Option<String>) -> Result<Findings> {
        let snapshot = conn.unchecked_transaction().step("begin a read transaction")?;
        let is_unfinished = !self.is_open && session::is_unfinished(canonical);
        // An open file is inspected many times per second, and its layout changes only with its schema version.
        let is_checked = self.is_open && self.has_checked_schema(conn)?;
        let is_current = match if is_checked { Ok(()) } else { schema::require_current(conn, self.path) } {
            Ok(()) => !is_unfinished,
            Err(StoreError::Older { .. }) => false,
            Err(StoreError::NoTables { .. }) if is_unfinished && schema::was_initialized(conn)? => {
                return Ok(Inspection::Ready(before_recovery(canonical)).into());
            }
            Err(StoreError::NoTables { .. }) => return self.without_tables(Some(conn)),
            Err(error) => return Err(error),
        };
        let mut state = FileState {
            source: identity::source(conn)?.into(),
            ownership: identity::ownership(conn, self.name)?,
            tasks: Vec::new(),
            last_seq: generation::highest_seq(conn)?,
            has_backlog: false,
            locked_by,
            is_shared: locks::is_open_elsewhere(canonical),
            needs_checkpoint: false,
        };
        if !is_current {
            // Opening the file upgrades it, or finishes the maintenance.
            state.tasks.push((Task::Housekeeping, 0));
            return Ok(Inspection::Ready(state).into());
        }
        let warnings = self.find_tasks(conn, &mut state)?;
        drop(snapshot);
        let stats = self.read_stats(conn, &state)?;
        Ok(Findings { inspection: Inspection::Ready(state), stats, warnings })
    }

    /// Adds the tasks to `state`, and returns the warnings.
    fn find_tasks(&mut self, conn: &Connection, state: &mut FileState) -> Result<Vec<SchemaWarning>> {
        let check = self.check_schema(conn)?;
        add_task(state, Task::Housekeeping, check.repair_at(), self.now);
        match self.find_work(conn, state) {
            // A missing index fails the queries that name it, until it is restored.
            Err(StoreError::Sqlite(_)) if check.repair_at().is_some() => {}
            Err(StoreError::Sqlite(_)) if matches!(check.warnings[..], [SchemaWarning::DroppedTables(_)]) => {
                return Err(StoreError::Refused(check.warnings[0].to_string()));
            }
            found => found?,
        }
        Ok(check.warnings)
    }

    fn find_work(&mut self, conn: &Connection, state: &mut FileState) -> Result<()> {
        let settings = self.settings;
        let now = self.now;
        let pause = pause::read(conn)?;
        self.cache.last_ack = None;
        self.cache.has_erasures = false;
        if let Some(pause) = pause {
            // The pause lasts until a daemon removes it.
            add_task(state, Task::Housekeeping, Some(pause.ends_at(now).unwrap_or(0)), now);
        } else if settings.has_stream {
            let found = outbox::find_due(conn, settings, &mut self.cache.outbox, now)?;
            state.has_backlog |= found.has_backlog;
            let must_compare = state.ownership != Ownership::Unpublished && reconcile::is_unreconciled_backup(conn)?;
            add_task(state, Task::Publish, if must_compare { Some(0) } else { found.due_at }, now);
            if found.due_at != Some(0) {
                self.cache.last_ack = last_ack::LastAck::read(conn)?;
                self.cache.has_erasures = erase::stream::needs_checks(conn)?;
            }
        }
        self.find_deliveries(conn, state, pause.is_some())?;
        // The inspection that finds the backlog gone will look for expired rows.
        if state.has_backlog && self.is_open {
            return Ok(());
        }
        let round = schedule::next_round(conn, &settings.retention, self.is_open, ProcessTime::read(now))?;
        add_task(state, Task::Housekeeping, round, now);
        Ok(())
    }

    /// Tells a file that never had our tables from one that has lost them, and with them its unpublished events.
    fn without_tables(&self, conn: Option<&Connection>) -> Result<Findings> {
        let created = self.path.metadata().and_then(|file| file.created()).ok();
        let served = lock_file::lock_path(self.path).metadata().and_then(|lock| lock.modified()).ok();
        // The lock file of a deleted database is older than the file that has taken its name.
        let was_served = created.zip(served).is_some_and(|(created, served)| created < served);
        if !was_served && !conn.map_or(Ok(false), schema::was_initialized)? {
            return Ok(Inspection::Uninitialized.into());
        }
        let why = format!(
            "outboxd's tables in {} were dropped or emptied, possibly by a migration; run `{init}` to recreate them",
            self.path.display(),
            init = suggest!(DbInit)
        );
        // A migration may be creating them one by one, or a backup may be being copied over the file.
        let inspection = if self.was_just_written() { Inspection::Unavailable } else { Inspection::Unusable };
        Ok(inspection(why).into())
    }

    fn explain(&self, error: StoreError) -> Inspection {
        let error = error.with_path(self.path);
        let why = chain(&error);
        match error {
            StoreError::NoFile { .. } => Inspection::Missing,
            StoreError::Busy(_) => match self.exclusive_holder() {
                Some(holder) => Inspection::Unavailable(format!("the database is locked by {holder}")),
                None => Inspection::Unavailable(why),
            },
            StoreError::Corrupt(_) if !self.is_open && self.was_just_written() => {
                Inspection::Unavailable(format!("{} is incomplete, and may still be being copied", self.path.display()))
            }
            // A denial that the permissions do not explain is usually a lack of descriptors.
            StoreError::Denied(_)
            | StoreError::Io(_)
            | StoreError::Full(_)
            | StoreError::Maintenance { .. }
            | StoreError::SeparateWal { .. }
            | StoreError::LostLocks { .. }
            | StoreError::Overwritten { .. }
            | StoreError::Replaced { .. } => Inspection::Unavailable(why),
            _ => Inspection::Unusable(why),
        }
    }

    fn exclusive_holder(&self) -> Option<String> {
        LockInspector::new(FileClaim::acquire(self.path).ok()?.path()).exclusive_holder()
    }

    fn was_just_written(&self) -> bool {
        last_write(self.path).is_some_and(|at| (self.now - at).abs() < COPY_PAUSE)
    }
}

/// The work of one destination.
#[derive(Clone, Copy, Debug, Default)]
struct DueWork {
    due_at: Option<Millis>,
    has_backlog: bool,
}

impl Findings {
    /// Has the file opened, or kept open, for its relay to check the stream.
    pub fn require_stream_check(&mut self) {
        if let Inspection::Ready(state) = &mut self.inspection {
            add_task(state, Task::Publish, Some(0), 0);
        }
    }
}

/// Adds a task, or brings it forward. A time of [`Millis::MAX`] never comes.
fn add_task(state: &mut FileState, task: Task, due_at: Option<Millis>, now: Millis) {
    let Some(due_at) = due_at.filter(|at| *at != Millis::MAX).map(|at| if at > now { at } else { 0 }) else { return };
    match state.tasks.iter_mut().find(|(known, _)| *known == task) {
        Some((_, known)) => *known = due_at.min(*known),
        None => state.tasks.push((task, due_at)),
    }
}

/// Returns the state of a file whose tables were dropped during a maintenance. Finishing it recreates them.
fn before_recovery(path: &Path) -> FileState {
    FileState {
        source: lock_file::last_source(path).unwrap_or_default().into(),
        ownership: Ownership::Moved { from: None },
        tasks: vec![(Task::Housekeeping, 0)],
        last_seq: 0,
        has_backlog: false,
        locked_by: None,
        is_shared: false,
        needs_checkpoint: false,
    }
}

/// Returns the system time of the last write to a database or its WAL.
pub(super) fn last_write(path: &Path) -> Option<Millis> {
    // Readers create an empty WAL.
    let wal = sidecar(path, "-wal").metadata().ok().filter(|wal| wal.len() > 0);
    let latest = path.metadata().into_iter().chain(wal).filter_map(|file| file.modified().ok()).max()?;
    Millis::try_from(latest.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_millis()).ok()
}

/// Returns how many rows were ever inserted into a table with AUTOINCREMENT.
fn insert_count(conn: &Connection, table: &str) -> Result<i64> {
    conn.fetch_one("SELECT coalesce(max(seq), 0) FROM sqlite_sequence WHERE name = ?1", [table], |row| row.get(0))
        .step("read sqlite_sequence")
}
