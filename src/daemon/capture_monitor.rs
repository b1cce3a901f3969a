//! Keeps the captures up to date with the application's migrations, and reports changes that have no event.
//!
//! The task reads the schema version once a second. When it has not changed for [`DEBOUNCE`], the migration is assumed
//! to be over, and every capture whose table has changed is updated. With `capture.restore = false` the differences are
//! only reported. If a migration tool drops outboxd's own tables, that is reported immediately, because the application
//! cannot write to a captured table without them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rusqlite::{Connection, Transaction};
use tokio::sync::Mutex;

use crate::database::DatabaseContext;
use crate::database::writer::JobKind;
use crate::telemetry::humanize::{abridged, shortlist};
use crate::telemetry::routine;
use outboxd_core::capture::backfill::{self, missed, missed::MissedChanges};
use outboxd_core::capture::{self, CaptureResult};
use outboxd_core::event::Millis;
use outboxd_core::event::time;
use outboxd_core::maintenance::dropped_tables;
use outboxd_core::schema;
use outboxd_core::sqlite::error::{StoreError, chain};
use outboxd_core::suggest;
use outboxd_core::tenants::inspect::SettledSchema;

/// Interval between reads of the schema version.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long the schema must be unchanged before it is checked. The steps of a migration are closer together than this.
const DEBOUNCE: Duration = Duration::from_secs(3);

/// A shorter [`DEBOUNCE`] for the schema found at startup, which usually follows a finished migration.
const DEBOUNCE_AT_START: Duration = Duration::from_secs(1);

/// How long missed changes raise the alert, unless their table is backfilled earlier. `status` lists the table until it
/// is backfilled.
const ALERT_MILLIS: Millis = 3_600_000;

/// How many captures one transaction updates. Each takes a few milliseconds, and each commit makes the application
/// parse the schema again.
const TABLES_PER_TRANSACTION: usize = 8;

/// Decides when a schema version has lasted long enough to be checked.
#[derive(Debug, Default)]
struct Debounce {
    version: Option<i64>,
    due_at: Option<Instant>,
    checked: bool,
}

impl Debounce {
    fn is_due(&mut self, version: i64, now: Instant) -> bool {
        match self.version.replace(version) {
            Some(before) if before == version => {}
            Some(_) => (self.due_at, self.checked) = (Some(now + DEBOUNCE), false),
            None => self.due_at = Some(now + DEBOUNCE_AT_START),
        }
        !self.checked && self.due_at.is_some_and(|due_at| now >= due_at)
    }
}

/// The result of the latest check. The maps are keyed by table.
#[derive(Debug, Default)]
struct CheckState {
    /// When the schema was last observed to be the one that was checked.
    checked_at: Option<Millis>,
    /// Captures that produce no events.
    broken: BTreeMap<String, BrokenCapture>,
    /// Captures that differ from their tables and that the daemon does not update, with the difference.
    drifted: BTreeMap<String, String>,
}

#[derive(Debug)]
struct BrokenCapture {
    reason: String,
    /// When the capture was last known to work.
    since: Option<Millis>,
}

/// Monitors the captures until the task is dropped. `may_update` is the value of `capture.restore`, and `updating` is
/// held during each check.
pub(super) async fn run(
    context: DatabaseContext,
    may_update: bool,
    settled: Option<SettledSchema>,
    updating: Arc<Mutex<()>>,
) {
    let DatabaseContext { store, clock, shared_status, .. } = &context;
    let (mut debounce, mut state) = (Debounce::default(), CheckState::default());
    if let Some(settled) = settled {
        (debounce.version, debounce.due_at) = (Some(settled.version), Some(Instant::now()));
    }
    loop {
        let now = clock.now();
        // Other tasks report a database that cannot be read.
        if let Ok(version) = store.read_for_monitoring(schema::cookie).await {
            if debounce.version != Some(version) {
                report_dropped_tables(&context).await;
            }
            if debounce.is_due(version, Instant::now()) {
                let _updating = updating.lock().await;
                match check(&context, may_update, version, &mut state).await {
                    Ok(Some(checked)) => (debounce.version, debounce.checked) = (Some(checked), true),
                    Ok(None) => {}
                    Err(error) => {
                        let tenant = shared_status.tenant();
                        tracing::warn!(tenant, error = %chain(&error), "cannot check the captured tables; retrying")
                    }
                }
            }
            if debounce.checked {
                state.checked_at = Some(now);
            }
            // Removing the capture of a dropped table does not change the schema version.
            if !state.broken.is_empty()
                && let Ok(captured) = store.read_for_monitoring(backfill::captured_tables).await
            {
                state.broken.retain(|table, _| captured.contains(table));
            }
            let mut missed = store.read_for_monitoring(missed::list).await.unwrap_or_default();
            missed.retain(|missed| now - missed.to < ALERT_MILLIS);
            let uncaptured = (describe_gaps(&state.broken, &missed), list_gaps(&state.broken, &missed));
            let drift = (describe_drift(&state.drifted), list_drift(&state.drifted));
            shared_status.update(|status| {
                (status.problems.uncaptured, status.problems.uncaptured_tables) = uncaptured;
                (status.problems.capture_drift, status.problems.drifted_tables) = drift;
            });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn report_dropped_tables(context: &DatabaseContext) {
    let DatabaseContext { store, shared_status, .. } = context;
    let Ok(missing) = store.read_for_monitoring(dropped_tables::missing_tables).await else { return };
    let (tenant, names) = (shared_status.tenant(), missing.join(", "));
    let dropped = if missing.is_empty() {
        String::new()
    } else {
        format!("{names} were dropped, possibly by a migration; run `{init}` to recreate them", init = suggest!(DbInit))
    };
    let before = shared_status.update(|status| std::mem::replace(&mut status.problems.dropped, dropped.clone()));
    if !dropped.is_empty() && dropped != before {
        tracing::error!(
            tenant,
            tables = names,
            "outboxd's tables were dropped: events are lost, and the application cannot write to captured tables; \
             run `{init}`, which restores what it can and shows how to exclude the tables from your migration tool",
            init = suggest!(DbInit)
        );
    } else if dropped.is_empty() && !before.is_empty() {
        tracing::info!(tenant, "outboxd's tables exist again");
    }
}

/// Updates the captures and records what remains wrong. Returns the schema version after the updates, or `None` if
/// another process has changed the schema since `version`.
async fn check(
    context: &DatabaseContext,
    may_update: bool,
    mut version: i64,
    state: &mut CheckState,
) -> Result<Option<i64>, StoreError> {
    let DatabaseContext { store, writer, shared_status, .. } = context;
    let (tenant, checked_at) = (shared_status.tenant(), state.checked_at);
    let since: BTreeMap<_, _> = state.broken.iter().map(|(table, broken)| (table.clone(), broken.since)).collect();
    let last_worked = move |table: &str| since.get(table).copied().unwrap_or(checked_at);
    let outdated = if may_update { store.read_for_monitoring(capture::outdated).await? } else { Vec::new() };
    for tables in outdated.chunks(TABLES_PER_TRANSACTION) {
        let (tables, from) = (tables.to_vec(), last_worked.clone());
        let job = move |tx: &Transaction<'_>| update_captures(tx, version, &tables, &from);
        let Some((updated, next_version)) = writer.write(JobKind::Operate, job).await? else { return Ok(None) };
        version = next_version;
        for update in updated {
            state.broken.remove(&update.table);
            let from = last_worked(&update.table);
            log_update(tenant, &mark_unsent_values(context, update, from).await?, from);
        }
    }
    let read = move |conn: &Connection| {
        let found = (capture::gaps(conn)?, capture::list(conn)?);
        Ok((schema::cookie(conn)? == version).then_some(found))
    };
    let Some((gaps, captures)) = store.read_for_monitoring(read).await? else { return Ok(None) };
    let broken = gaps.into_iter().filter(|gap| !gap.overtaken);
    let broken: BTreeMap<_, _> = broken
        .map(|gap| (gap.table.clone(), BrokenCapture { since: last_worked(&gap.table), reason: gap.description }))
        .collect();
    for (table, BrokenCapture { reason: why, since }) in
        broken.iter().filter(|(table, _)| !state.broken.contains_key(*table))
    {
        let since = format_time(*since);
        tracing::error!(tenant, table, since, why, "changes to a captured table produce no events");
    }
    let mut drifted = BTreeMap::new();
    for capture in captures.into_iter().filter(|capture| capture.state != "ok" && !broken.contains_key(&capture.table))
    {
        let (table, what) = (capture.table, capture.detail);
        if may_update && !capture.follow {
            let message = "a captured table has changed, and its capture is not updated automatically";
            routine!(tenant, table, what, "{message}");
            continue;
        }
        if state.drifted.get(&table) != Some(&what) {
            tracing::warn!(tenant, table, what, "a capture is out of date");
        }
        drifted.insert(table, what);
    }
    (state.broken, state.drifted) = (broken, drifted);
    Ok(Some(version))
}

/// Updates captures and records their missed changes, and returns the new schema version. Does nothing if the schema
/// has changed since `version`, because a migration may be running.
fn update_captures(
    tx: &Transaction<'_>,
    version: i64,
    tables: &[String],
    last_worked: impl Fn(&str) -> Option<Millis>,
) -> Result<Option<(Vec<CaptureResult>, i64)>, StoreError> {
    if schema::cookie(tx)? != version {
        return Ok(None);
    }
    let updated = capture::follow(tx, "outboxd", tables)?;
    for update in updated.iter().filter(|update| update.missed) {
        missed::mark(tx, &update.table, last_worked(&update.table))?;
    }
    Ok(Some((updated, schema::cookie(tx)?)))
}

/// Records missed changes if an added column was written before events carried it. The search does not hold the write
/// lock.
async fn mark_unsent_values(
    context: &DatabaseContext,
    mut update: CaptureResult,
    from: Option<Millis>,
) -> Result<CaptureResult, StoreError> {
    let updated = update.clone();
    if !update.missed
        && context.store.read_for_monitoring(move |conn| capture::has_unsent_values(conn, &updated)).await?
    {
        let table = update.table.clone();
        context.writer.write(JobKind::Operate, move |tx| missed::mark(tx, &table, from)).await?;
        update.missed = true;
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
        tracing::warn!(tenant, table, warning, "check the columns of a capture");
    }
}

fn format_time(at: Option<Millis>) -> String {
    at.map_or("an unknown time".into(), time::rfc3339)
}

/// Describes the changes that have no event, in a line whose length does not depend on the number of tables.
fn describe_gaps(broken: &BTreeMap<String, BrokenCapture>, missed: &[MissedChanges]) -> String {
    let mut parts = Vec::new();
    if let Some(first) = broken.values().next() {
        let why = if broken.len() == 1 {
            first.reason.clone()
        } else {
            format!("see `{list}` for the reasons", list = suggest!(CaptureList))
        };
        parts.push(format!("changes to {} produce no events: {why}", abridged(&Vec::from_iter(broken.keys()))));
    }
    if let Some(to) = missed.iter().map(|missed| missed.to).max() {
        let tables = abridged(&Vec::from_iter(missed.iter().map(|missed| &missed.table)));
        let (from, to) = (format_time(missed.iter().map(|missed| missed.from).min().flatten()), time::rfc3339(to));
        parts.push(format!(
            "changes to {tables} from {from} to {to} may have no event; run `{}`",
            suggest!(CaptureBackfill, "--missed")
        ));
    }
    parts.join("; ")
}

/// Like [`describe_gaps`], with a line for each table.
fn list_gaps(broken: &BTreeMap<String, BrokenCapture>, missed: &[MissedChanges]) -> Vec<String> {
    let missed = missed.iter().filter(|missed| !broken.contains_key(&missed.table));
    let missed = missed.map(|MissedChanges { table, from, to }| {
        format!("{table}: between {} and {}", format_time(*from), time::rfc3339(*to))
    });
    shortlist(broken.iter().map(|(table, broken)| format!("{table}: {}", broken.reason)).chain(missed))
}

fn describe_drift(drifted: &BTreeMap<String, String>) -> String {
    let Some(first) = drifted.values().next() else { return String::new() };
    let what = if drifted.len() == 1 {
        first.clone()
    } else {
        format!("`{list}` shows what has changed", list = suggest!(CaptureList))
    };
    format!("{}: {what}", abridged(&Vec::from_iter(drifted.keys())))
}

/// Like [`describe_drift`], with a line for each table and without the remedy, which they share.
fn list_drift(drifted: &BTreeMap<String, String>) -> Vec<String> {
    let remedy = format!("; `{}` fixes it", suggest!(CaptureRefresh));
    shortlist(drifted.iter().map(|(table, what)| format!("{table}: {}", what.trim_end_matches(&remedy))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_core::maintenance;
    use outboxd_core::sqlite::connection::{self, Access, ConnectionSettings};

    #[test]
    fn schema_is_checked_only_after_it_stops_changing() {
        let (mut debounce, start) = (Debounce::default(), Instant::now());
        let mut is_due = |version: i64, seconds: u64| {
            let due = debounce.is_due(version, start + Duration::from_secs(seconds));
            debounce.checked |= due;
            due
        };
        assert_eq!([is_due(0, 0), is_due(0, 1), is_due(0, 2)], [false, true, false], "at startup");
        assert_eq!([is_due(1, 10), is_due(1, 12), is_due(1, 13), is_due(1, 100)], [false, false, true, false]);
        // Steps that are two seconds apart.
        assert_eq!([is_due(2, 101), is_due(3, 103), is_due(4, 105), is_due(4, 107)], [false; 4]);
        assert!(is_due(4, 108));
    }

    #[test]
    fn nothing_is_updated_if_the_schema_has_changed_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("app.db");
        maintenance::init(&path, "test", false).unwrap();
        let mut conn = connection::open(&path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
        let tx = conn.transaction().unwrap();
        tx.execute_batch("CREATE TABLE t (id INTEGER PRIMARY KEY)").unwrap();
        capture::add(&tx, "test", &capture::CaptureOptions { table: "t".into(), ..Default::default() }, false).unwrap();
        tx.execute_batch("CREATE TABLE new (id INTEGER PRIMARY KEY); DROP TABLE t").unwrap();
        let (early, tables) = (schema::cookie(&tx).unwrap(), ["t".to_owned()]);
        tx.execute_batch("ALTER TABLE new RENAME TO t").unwrap();
        assert_eq!(update_captures(&tx, early, &tables, |_| None).unwrap(), None);
        let (_, version) = update_captures(&tx, schema::cookie(&tx).unwrap(), &tables, |_| None).unwrap().unwrap();
        assert_eq!((version, missed::list(&tx).unwrap().len()), (schema::cookie(&tx).unwrap(), 1));
    }

    #[test]
    fn gap_description_abbreviates_long_table_lists() {
        let missed = |n: i64| MissedChanges { table: format!("t{n}"), from: Some(n * 1_000), to: n * 2_000 };
        assert_eq!(
            describe_gaps(&BTreeMap::new(), &Vec::from_iter((1..=30).map(missed))),
            "changes to t1, t2, t3 and 27 more from 1970-01-01T00:00:01.000Z to 1970-01-01T00:01:00.000Z may have no \
             event; run `outboxd capture backfill --missed`"
        );
        let broken =
            (1..=9).map(|n| (format!("t{n}"), BrokenCapture { reason: "dropped".into(), since: None })).collect();
        assert_eq!(
            describe_gaps(&broken, &[]),
            "changes to t1, t2, t3 and 6 more produce no events: see `outboxd capture list` for the reasons"
        );
    }
}
