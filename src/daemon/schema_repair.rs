//! Restores outboxd's views, triggers and indexes after another program has dropped them.
//!
//! A migration that has dropped such an object may create it again itself, and its `CREATE` statement would fail if the
//! repair came first. A migration in one transaction is never observed in an intermediate state. For the others, the
//! repair waits until the migration appears to be over: see [`Delay`]. The wait is limited, because some applications
//! create and drop tables all the time.

use std::time::{Duration, Instant};

use crate::database::DatabaseContext;
use crate::database::writer::JobKind;
use outboxd_setup::dropped_tables;
use outboxd_store::schema::{self, ddl::SchemaObject, repair};
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_tenants::inspect::SettledSchema;

/// How often the schema version is read.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How often other writers are sampled while something is missing.
const POLL_WHILE_MISSING: Duration = Duration::from_millis(200);

/// The delay after a failed repair.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// A repair that has waited longer for the write lock is cancelled, because it may be between two statements of a
/// migration.
const MAX_LOCK_WAIT: Duration = Duration::from_secs(5);

/// How long to wait before a repair. It is due when any of these times has passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Delay {
    /// Time without a schema change.
    unchanged: Duration,
    /// Time without a schema change and without any write by another process.
    idle: Duration,
    /// Time for which the same objects have been missing, however often the schema has changed.
    limit: Duration,
}

impl Delay {
    const fn seconds(unchanged: u64, idle: u64, limit: u64) -> Self {
        Self {
            unchanged: Duration::from_secs(unchanged),
            idle: Duration::from_secs(idle),
            limit: Duration::from_secs(limit),
        }
    }

    fn for_object(object: &SchemaObject) -> Self {
        match object.kind {
            // Views are dropped before a migration and created after it, and it may copy rows for a long time in
            // between.
            "view" => Self::seconds(60, 5, 120),
            // The view is back, so the migration is over, and inserts into the view fail until it has its triggers.
            "trigger" if object.sql.contains(" INSTEAD OF ") => Self::seconds(1, 1, 10),
            _ => Self::seconds(5, 5, 15),
        }
    }
}

/// A sample of what other processes are doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OtherWriters {
    Idle,
    CommittedRecently,
    HoldWriteLock,
}

/// Decides when the objects that are missing from one version of the schema may be restored.
#[derive(Debug)]
struct Timer {
    delay: Delay,
    started: Instant,
    last_write: Instant,
}

impl Timer {
    /// Returns `None` if nothing is missing. The objects have been missing for `waited` already.
    fn start(missing: &[&SchemaObject], waited: Duration, now: Instant) -> Option<Self> {
        let mut delay = missing.iter().map(|object| Delay::for_object(object)).max()?;
        delay.limit = delay.limit.saturating_sub(waited);
        Some(Self { delay, started: now, last_write: now })
    }

    fn is_due(&mut self, others: OtherWriters, now: Instant) -> bool {
        if others != OtherWriters::Idle {
            self.last_write = now;
        }
        // Waiting for the lock would put the repair right behind the other process's statement.
        others != OtherWriters::HoldWriteLock
            && (self.is_overdue(now)
                || now - self.started >= self.delay.unchanged
                || now - self.last_write >= self.delay.idle)
    }

    fn is_overdue(&self, now: Instant) -> bool {
        now - self.started >= self.delay.limit
    }
}

/// The objects that the latest check found missing.
#[derive(Debug)]
struct Missing {
    names: Vec<&'static str>,
    /// Since when exactly these have been missing.
    since: Instant,
}

fn names(objects: &[&SchemaObject]) -> Vec<&'static str> {
    objects.iter().map(|object| object.name).collect()
}

/// Watches the schema until the task is dropped.
pub(super) async fn run(context: DatabaseContext, settled: Option<SettledSchema>) {
    let mut known: Option<Missing> = None;
    let mut checked = None;
    let tenant = context.shared_status.tenant();
    loop {
        match check(&context, settled, &mut checked, &mut known).await {
            Ok(()) => tokio::time::sleep(POLL_INTERVAL).await,
            // Other tasks report a database that cannot be read.
            Err(_) if known.is_none() => tokio::time::sleep(POLL_INTERVAL).await,
            Err(error) => {
                let objects = known.as_ref().map(|missing| missing.names.join(", "));
                tracing::error!(tenant, objects, error = chain(&error), "cannot restore schema objects; will retry");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// Repairs the current version of the schema, unless it changes first. `checked` is the last version that was complete.
async fn check(
    context: &DatabaseContext,
    settled: Option<SettledSchema>,
    checked: &mut Option<i64>,
    known: &mut Option<Missing>,
) -> Result<(), StoreError> {
    let DatabaseContext { store, writer, shared_status, .. } = context;
    let tenant = shared_status.tenant();
    let version = store.read_for_monitoring(schema::cookie).await?;
    if *checked == Some(version) {
        return Ok(());
    }
    let missing = store.read_for_monitoring(repair::missing).await?;
    let objects = repair::describe(&missing);
    let settled = if checked.is_none() { settled } else { None };
    if missing.is_empty() {
        *known = None;
    } else if known.as_ref().is_none_or(|known| known.names != names(&missing)) {
        tracing::warn!(
            tenant,
            objects,
            "some of outboxd's schema objects are missing; they will be restored when the migration is over"
        );
        *known = Some(Missing { names: names(&missing), since: Instant::now() });
    }
    let waited = known.as_ref().map_or(Duration::ZERO, |known| known.since.elapsed());
    let waited = waited + settled.map_or(Duration::ZERO, |settled| settled.waited);
    let Some(mut timer) = Timer::start(&missing, waited, Instant::now()) else {
        *checked = Some(version);
        return Ok(());
    };
    if let Some(settled) = settled.filter(|settled| settled.stamp.version == version) {
        timer.delay.unchanged = timer.delay.unchanged.saturating_sub(settled.age);
    }
    while !timer.is_due(sample_other_writers(context), Instant::now()) {
        tokio::time::sleep(POLL_WHILE_MISSING).await;
        if store.read_for_monitoring(schema::cookie).await? != version {
            return Ok(());
        }
    }
    let requested = Instant::now();
    let restore = writer.write(JobKind::Operate, move |tx| {
        let is_unchanged = schema::cookie(tx)? == version
            || timer.is_overdue(requested) && names(&repair::missing(tx)?) == names(&missing);
        let is_safe = is_unchanged && requested.elapsed() < MAX_LOCK_WAIT;
        if is_safe { dropped_tables::restore_objects(tx, "outboxd") } else { Ok(Vec::new()) }
    });
    if !restore.await?.is_empty() {
        *known = None;
        tracing::info!(tenant, objects, "restored outboxd's schema objects");
    }
    Ok(())
}

fn sample_other_writers(context: &DatabaseContext) -> OtherWriters {
    if context.store.holders().is_writing() {
        OtherWriters::HoldWriteLock
    } else if context.store.writes().has_external_writer() {
        OtherWriters::CommittedRecently
    } else {
        OtherWriters::Idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_store::schema::ddl::{EMIT_ID, EMIT_VIEW, GUARD_INSERT, INDEXES};

    /// Returns the first second at which the repair is due. `others` gives the activity of other processes in each
    /// second.
    fn due_at(missing: &[&SchemaObject], others: impl Fn(u64) -> OtherWriters) -> Option<u64> {
        let start = Instant::now();
        let mut timer = Timer::start(missing, Duration::ZERO, start)?;
        (0..600).find(|second| timer.is_due(others(*second), start + Duration::from_secs(*second)))
    }

    #[test]
    fn triggers_and_indexes_are_restored_while_the_application_is_busy() {
        let busy = |_| OtherWriters::CommittedRecently;
        assert_eq!(due_at(&[], busy), None);
        assert_eq!(due_at(&[&EMIT_ID], busy), Some(1));
        assert_eq!(due_at(&[&GUARD_INSERT, &EMIT_ID], busy), Some(5));
        assert_eq!(due_at(&[&INDEXES[0]], busy), Some(5));
    }

    #[test]
    fn a_view_waits_for_other_writers_for_a_limited_time() {
        let missing = [&EMIT_VIEW, &EMIT_ID];
        assert_eq!(due_at(&missing, |_| OtherWriters::Idle), Some(5));
        assert_eq!(
            due_at(&missing, |second| if second <= 20 { OtherWriters::CommittedRecently } else { OtherWriters::Idle }),
            Some(25)
        );
        assert_eq!(due_at(&missing, |_| OtherWriters::CommittedRecently), Some(60));
    }

    #[test]
    fn schema_changes_delay_a_repair_for_a_limited_time() {
        // Each change starts a new timer.
        let overdue_at = |object: &SchemaObject| {
            let now = Instant::now();
            (0..600).find(|waited| {
                let mut timer = Timer::start(&[object], Duration::from_secs(*waited), now).unwrap();
                timer.is_due(OtherWriters::CommittedRecently, now)
            })
        };
        assert_eq!([&EMIT_ID, &GUARD_INSERT, &EMIT_VIEW].map(overdue_at), [Some(10), Some(15), Some(120)]);
    }

    #[test]
    fn repair_is_not_due_while_another_process_holds_the_lock() {
        assert_eq!(due_at(&[&EMIT_VIEW], |_| OtherWriters::HoldWriteLock), None);
    }
}
