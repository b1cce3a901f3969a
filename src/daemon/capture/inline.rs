//! Keeps the captures up to date with the application's migrations, and has the changes found that have no event.
//!
//! The task reads the schema version once a second. When it has stopped changing, the migration is assumed to be over,
//! and every capture whose table has changed is updated. While it keeps changing, each capture is judged on its own: it
//! is updated if its table is the same at two checks in a row, and otherwise reported if it is wrong at both.
//!
//! With `capture.restore = false` the differences are only reported. If a migration tool drops outboxd's own tables,
//! that is reported immediately, because the application cannot write to a captured table without them.

mod debounce;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rusqlite::{Connection, Transaction};
use tokio::sync::{Mutex, watch};

use crate::daemon::capture::baseline::BaselineWorker;
use crate::daemon::capture::{declared, exclusions};
use crate::database::DatabaseContext;
use crate::database::writer::JobKind;
use crate::telemetry::humanize::format_time;
use crate::telemetry::routine;
use debounce::{Debounce, Due};
use outboxd_capture::declared::Declarations;
use outboxd_capture::inline::backfill::missed;
use outboxd_capture::inline::health::{self, CaptureHealth, CaptureProblem, SchemaStamp, TableDefinition};
use outboxd_capture::inline::reconcile::requests;
use outboxd_capture::inline::sidecar;
use outboxd_capture::{self as capture, CaptureResult};
use outboxd_event::Millis;
use outboxd_setup::dropped_tables;
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_store::{schema, suggest};
use outboxd_tenants::inspect::SettledSchema;

/// Interval between reads of the schema version.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long missed changes raise the alert, unless their table is backfilled earlier. `status` lists the table until it
/// is backfilled.
const ALERT_MILLIS: Millis = 3_600_000;

/// How many captures one transaction updates. Each takes a few milliseconds, and each commit makes the application
/// parse the schema again.
const TABLES_PER_TRANSACTION: usize = 8;

/// The name in the audit log.
const ACTOR: &str = "outboxd";

/// Monitors the captures until the task is dropped. `may_update` is the value of `capture.restore`. `updating` is also
/// held during each check, so that the baseline never sees an update without its gap.
pub(super) async fn run(
    context: DatabaseContext,
    may_update: bool,
    mut declarations: watch::Receiver<Arc<Declarations>>,
    settled: Option<SettledSchema>,
    updating: Arc<Mutex<BaselineWorker>>,
) {
    let mut debounce = settled.map(|settled| Debounce::resume(settled, Instant::now())).unwrap_or_default();
    let mut monitor = Monitor { context, may_update, state: CheckState::default() };
    let mut seen = None;
    let mut is_declared = false;
    let mut needs_exclusions = false;
    loop {
        let next = Instant::now() + POLL_INTERVAL;
        let now = monitor.context.clock.now();
        is_declared &= !declarations.has_changed().unwrap_or(false);
        // Other tasks report a database that cannot be read.
        if let Ok(stamp) = monitor.context.store.read_for_monitoring(SchemaStamp::read).await {
            if seen.replace(stamp) != Some(stamp) {
                monitor.handle_change().await;
                needs_exclusions = true;
            }
            // This cannot wait for the end of a migration. After an error, the next round tries again.
            needs_exclusions = needs_exclusions && exclusions::repeat_undone(&monitor.context).await.is_err();
            let due = debounce.observe(stamp, Instant::now());
            // A schema that keeps changing may have tables that exist only during a migration, but must not wait forever.
            let has_new_declarations = !is_declared && debounce.is_finished();
            if due.is_some() || has_new_declarations {
                let _updating = updating.lock().await;
                let declared = declarations.borrow_and_update().clone();
                is_declared = match declared::apply(&monitor.context, &declared).await {
                    // The check of the captures reports what is wrong with their records.
                    Ok(()) | Err(StoreError::InvalidCapture(_)) => true,
                    Err(_) => false,
                };
            }
            if let Some(due) = due {
                let _updating = updating.lock().await;
                match monitor.check(due, stamp).await {
                    Ok(Some(checked)) => debounce.finish(checked),
                    Ok(None) => {}
                    Err(_) if !monitor.state.dropped_tables.is_empty() => {}
                    Err(error) => {
                        let tenant = monitor.context.shared_status.tenant();
                        tracing::warn!(tenant, error = %chain(&error), "cannot check the captured tables; retrying")
                    }
                }
            }
            if debounce.is_finished() {
                monitor.state.checked_at = Some(now);
            }
            monitor.report(now).await;
        }
        // Other tasks report a database that cannot be used, and the next round tries again.
        let _ = exclusions::advance(&monitor.context, next).await;
        if debounce.is_finished() && !declarations.borrow().is_empty() {
            let _updating = updating.lock().await;
            if let Err(error) = declared::backfill(&monitor.context, next).await {
                let tenant = monitor.context.shared_status.tenant();
                tracing::warn!(tenant, error = %chain(&error), "cannot backfill a declared table; retrying");
            }
        }
        // A long backfill or exclusion has used up the round, and must not starve the baseline.
        updating.lock().await.work(next.max(Instant::now() + POLL_INTERVAL / 2)).await;
        tokio::time::sleep_until(next.into()).await;
    }
}

struct Monitor {
    context: DatabaseContext,
    may_update: bool,
    state: CheckState,
}

/// The results of the latest check.
#[derive(Debug, Default)]
struct CheckState {
    /// When the schema was last observed to be the one that was checked.
    checked_at: Option<Millis>,
    dropped_tables: Vec<&'static str>,
    /// The problems that are reported.
    health: CaptureHealth,
    /// When each broken capture was last known to work, by table.
    broken_since: BTreeMap<String, Option<Millis>>,
    /// The tables whose captures were outdated. Empty once the schema has settled.
    outdated: Vec<TableDefinition>,
    /// The tables that had a problem, whether or not it is reported.
    suspects: BTreeSet<String>,
}

impl CheckState {
    fn last_worked(&self, table: &str) -> Option<Millis> {
        self.broken_since.get(table).copied().unwrap_or(self.checked_at)
    }

    /// Returns the `outdated` tables whose captures may be updated now.
    fn select_updates(&mut self, due: Due, outdated: Vec<TableDefinition>) -> Vec<TableDefinition> {
        let before = std::mem::take(&mut self.outdated);
        if due == Due::Settled {
            return outdated;
        }
        let (stable, changing) = outdated.into_iter().partition(|table| before.contains(table));
        self.outdated = changing;
        stable
    }

    /// Returns the problems that are not just an intermediate state of a migration.
    fn confirm(&mut self, due: Due, mut health: CaptureHealth) -> CaptureHealth {
        let tables = health.broken.iter().chain(&health.drifted).map(|problem| problem.table.clone());
        let before = std::mem::replace(&mut self.suspects, tables.collect());
        if due == Due::Busy {
            health.broken.retain(|problem| before.contains(&problem.table));
            health.drifted.retain(|problem| before.contains(&problem.table));
            health.waiting.clear();
        }
        health
    }
}

impl Monitor {
    /// Does what cannot wait for the end of a migration, and writes nothing to the database.
    async fn handle_change(&mut self) {
        let read = |conn: &Connection| {
            // The next step may drop triggers that this one has created.
            sidecar::save(conn);
            dropped_tables::missing_tables(conn)
        };
        let Ok(dropped) = self.context.store.read(read).await else { return };
        if dropped == self.state.dropped_tables {
            return;
        }
        let tenant = self.context.shared_status.tenant();
        if dropped.is_empty() {
            tracing::info!(tenant, "outboxd's tables exist again");
        } else {
            tracing::error!(
                tenant,
                tables = dropped.join(", "),
                "outboxd's tables were dropped: events are lost, and the application cannot write to captured tables; \
                 run `{}`, which restores what it can and shows how to exclude the tables from your migration tool",
                suggest!(DbInit)
            );
        }
        self.state.dropped_tables = dropped;
    }

    /// Updates the captures and records what remains wrong. Returns the schema after the updates, or `None` unless it
    /// has settled.
    async fn check(&mut self, due: Due, stamp: SchemaStamp) -> Result<Option<SchemaStamp>, StoreError> {
        self.register().await?;
        let mut expected = (due == Due::Settled).then_some(stamp.version);
        if self.may_update {
            let outdated = self.context.store.read_for_monitoring(read_outdated).await?;
            for tables in self.state.select_updates(due, outdated).chunks(TABLES_PER_TRANSACTION) {
                let Some(version) = self.update(tables, expected).await? else { return Ok(None) };
                expected = expected.and(Some(version));
            }
        }
        let may_update = self.may_update;
        let read = move |conn: &Connection| Ok((health::check(conn, may_update)?, SchemaStamp::read(conn)?));
        let (health, checked) = self.context.store.read_for_monitoring(read).await?;
        if expected.is_some_and(|expected| expected != checked.version) {
            return Ok(None);
        }
        let health = self.state.confirm(due, health);
        self.set_health(health);
        // If the records have changed during the check, even by our doing, another one follows.
        Ok(expected.map(|version| SchemaStamp { version, ..stamp }))
    }

    /// Registers the captures that only have triggers. This changes no event, so `capture.restore` does not apply.
    async fn register(&self) -> Result<(), StoreError> {
        let DatabaseContext { store, writer, shared_status, .. } = &self.context;
        if store.read_for_monitoring(capture::inline::has_unregistered).await? {
            for table in writer.write(JobKind::Operate, |tx| capture::inline::register(tx, ACTOR)).await? {
                tracing::info!(
                    tenant = shared_status.tenant(),
                    table,
                    "registered a capture whose triggers were already in the database"
                );
            }
        }
        Ok(())
    }

    /// Updates captures in one transaction. Returns the new schema version, or `None` if the old one was not
    /// `expected`.
    async fn update(&mut self, tables: &[TableDefinition], expected: Option<i64>) -> Result<Option<i64>, StoreError> {
        let tables = Vec::from_iter(tables.iter().map(|table| (table.clone(), self.state.last_worked(&table.table))));
        let job = move |tx: &Transaction<'_>| {
            if expected.is_some() && expected != Some(schema::cookie(tx)?) {
                return Ok(None);
            }
            Ok(Some((update_captures(tx, &tables)?, schema::cookie(tx)?)))
        };
        let Some((updated, version)) = self.context.writer.write(JobKind::Operate, job).await? else { return Ok(None) };
        for (update, from) in updated {
            self.state.broken_since.remove(&update.table);
            self.state.health.broken.retain(|problem| problem.table != update.table);
            let update = mark_unsent_values(&self.context, update, from).await?;
            log_update(self.context.shared_status.tenant(), &update, from);
        }
        Ok(Some(version))
    }

    /// Logs the problems that are new.
    fn set_health(&mut self, health: CaptureHealth) {
        let tenant = self.context.shared_status.tenant();
        let state = &mut self.state;
        let mut broken_since = BTreeMap::new();
        for CaptureProblem { table, fault } in &health.broken {
            let since = state.last_worked(table);
            if !state.broken_since.contains_key(table) {
                let since = format_time(since);
                let why = fault.to_string();
                tracing::error!(tenant, table, since, why, "changes to a captured table produce no events");
            }
            broken_since.insert(table.clone(), since);
        }
        for CaptureProblem { table, fault } in health.drifted.iter().filter(|new| !state.health.drifted.contains(new)) {
            tracing::warn!(tenant, table, what = fault.with_remedy(), "a capture is out of date");
        }
        for CaptureProblem { table, fault } in &health.waiting {
            let what = fault.with_remedy();
            routine!(tenant, table, what, "a captured table has changed, and its capture is not updated automatically");
        }
        state.health = health;
        state.broken_since = broken_since;
    }

    /// Copies the problems to the daemon's status.
    async fn report(&mut self, now: Millis) {
        let DatabaseContext { store, shared_status, .. } = &self.context;
        let state = &mut self.state;
        // Removing a capture that has no triggers does not change the schema version.
        if !state.health.broken.is_empty()
            && let Ok(captured) = store.read_for_monitoring(health::tables).await
        {
            state.health.broken.retain(|problem| captured.contains(&problem.table));
            state.broken_since.retain(|table, _| captured.contains(table));
        }
        let mut missed = store.read_for_monitoring(missed::list).await.unwrap_or_default();
        missed.retain(|missed| now - missed.to < ALERT_MILLIS);
        shared_status.update(|status| {
            status.captures = state.health.clone();
            status.missed_changes = missed;
            status.dropped_tables.clone_from(&state.dropped_tables);
        });
    }
}

fn read_outdated(conn: &Connection) -> Result<Vec<TableDefinition>, StoreError> {
    let outdated = match capture::inline::outdated(conn) {
        // A record is not valid, which the check of the captures reports.
        Err(StoreError::InvalidCapture(_)) => Vec::new(),
        outdated => outdated?,
    };
    outdated.iter().map(|table| TableDefinition::read(conn, table)).collect()
}

/// Updates captures and records their missed changes. Each table and each result comes with the time at which its
/// capture last worked. A table that has changed again is left out, because a migration may be working on it.
fn update_captures(
    tx: &Transaction<'_>,
    tables: &[(TableDefinition, Option<Millis>)],
) -> Result<Vec<(CaptureResult, Option<Millis>)>, StoreError> {
    let mut updated = Vec::new();
    for (definition, last_worked) in tables {
        if TableDefinition::read(tx, &definition.table)? != *definition {
            continue;
        }
        for update in capture::inline::follow(tx, ACTOR, std::slice::from_ref(&definition.table))? {
            if update.missed {
                missed::mark(tx, &update.table, *last_worked)?;
            }
            updated.push((update, *last_worked));
        }
    }
    Ok(updated)
}

/// Records a gap if an added column was written before events carried it. The search does not hold the write
/// lock.
async fn mark_unsent_values(
    context: &DatabaseContext,
    mut update: CaptureResult,
    from: Option<Millis>,
) -> Result<CaptureResult, StoreError> {
    let updated = update.clone();
    if !update.missed
        && context.store.read_for_monitoring(move |conn| capture::inline::has_unsent_values(conn, &updated)).await?
    {
        let CaptureResult { table, aggregate_type, .. } = update.clone();
        let record = move |tx: &Transaction<'_>| requests::record_gap(tx, &table, &aggregate_type, from);
        update.missed = !context.writer.write(JobKind::Operate, record).await?;
    }
    Ok(update)
}

fn log_update(
    tenant: Option<&str>,
    CaptureResult { table, detail, warnings, missed, .. }: &CaptureResult,
    last_worked: Option<Millis>,
) {
    if *missed {
        let from = format_time(last_worked);
        tracing::warn!(tenant, table, from, what = detail, "a capture was updated; earlier changes may have no event");
    } else {
        tracing::info!(tenant, table, what = detail, "a capture was updated");
    }
    for warning in warnings {
        tracing::warn!(tenant, table, warning, "a capture has a warning about its columns");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_capture::{CaptureFault, CaptureOptions};

    /// Creates the captured tables `a` and `b`.
    fn set_up(tx: &Transaction<'_>) {
        schema::create(tx, "test").unwrap();
        for table in ["a", "b"] {
            tx.execute_batch(&format!("CREATE TABLE {table} (id INTEGER PRIMARY KEY)")).unwrap();
            capture::inline::add(tx, "test", &CaptureOptions { table: table.into(), ..Default::default() }, false)
                .unwrap();
        }
    }

    fn problem(table: &str) -> CaptureProblem {
        CaptureProblem { table: table.into(), fault: CaptureFault::NoTable { table: table.into() } }
    }

    #[test]
    fn table_that_has_changed_again_is_not_updated() {
        let mut conn = Connection::open_in_memory().unwrap();
        let tx = conn.transaction().unwrap();
        set_up(&tx);
        tx.execute_batch("DROP TABLE a; CREATE TABLE a (id INTEGER PRIMARY KEY)").unwrap();
        let read = || Vec::from_iter(read_outdated(&tx).unwrap().into_iter().map(|table| (table, Some(7))));
        let early = read();
        tx.execute_batch("ALTER TABLE a ADD COLUMN note").unwrap();
        assert_eq!(update_captures(&tx, &early).unwrap(), []);
        assert_eq!(update_captures(&tx, &read()).unwrap().len(), 1);
        assert_eq!(missed::list(&tx).unwrap()[0].from, Some(7));
    }

    #[test]
    fn busy_schema_updates_only_tables_that_are_the_same_at_two_checks() {
        let mut conn = Connection::open_in_memory().unwrap();
        let tx = conn.transaction().unwrap();
        set_up(&tx);
        let mut state = CheckState::default();
        let mut select = |due, sql| {
            tx.execute_batch(sql).unwrap();
            Vec::from_iter(state.select_updates(due, read_outdated(&tx).unwrap()).into_iter().map(|table| table.table))
        };
        assert_eq!(select(Due::Busy, "ALTER TABLE a ADD COLUMN x; ALTER TABLE b ADD COLUMN x"), [""; 0]);
        assert_eq!(select(Due::Busy, "ALTER TABLE b ADD COLUMN y; CREATE TABLE other (x)"), ["a"]);
        assert_eq!(select(Due::Settled, "ALTER TABLE b ADD COLUMN z"), ["a", "b"]);
    }

    #[test]
    fn busy_schema_reports_only_problems_that_last_for_two_checks() {
        let mut state = CheckState::default();
        let mut confirm = |due, tables: &[&str]| {
            let health = CaptureHealth { broken: tables.iter().copied().map(problem).collect(), ..Default::default() };
            Vec::from_iter(state.confirm(due, health).broken.into_iter().map(|problem| problem.table))
        };
        assert_eq!(confirm(Due::Settled, &["a"]), ["a"]);
        assert_eq!(confirm(Due::Busy, &["a", "b", "c"]), ["a"]);
        assert_eq!(confirm(Due::Busy, &["a", "c", "d"]), ["a", "c"]);
    }
}
