//! The table of tenants, which the daemon fills and operators read.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::entry::{Entry, Reading, Row, class};
use super::peers::Peers;
use super::totals;
use crate::database::directory_watcher::WatcherStatus;
use crate::ports::Clock;
use crate::status::problems::ProblemKind;
use crate::status::snapshot::{Origin, Snapshot};
use crate::status::stats::StatsReader;
use crate::status::tenant_summary::{TenantList, TenantProblem, TenantsStatus};
use crate::telemetry::shared_status::{
    DatabasePhase, LiveDatabaseStatus, LiveStatus, LiveTenants, LiveWebhookStatus, ParkedAggregate,
    SharedDatabaseStatus, TenantCounts,
};
use outboxd_admin::reports::statistics::{DatabaseStats, WebhookCounts};
use outboxd_event::Millis;
use outboxd_tenants::inspect::SchemaWarning;
use outboxd_tenants::pattern::TenantPattern;
use outboxd_tenants::types::{Condition, TenantName};

/// The length of `tenants.worst` in the status.
const WORST: usize = 20;

/// The failed tenants that the summary line names.
const NAMED: usize = 3;

/// The parked aggregates that the status lists.
const PARKED: usize = 100;

/// The condition and the last statistics of every tenant. Cheap to clone.
///
/// An update takes logarithmic time, and a query one or two passes over the table.
#[derive(Clone, Default)]
pub(crate) struct TenantTable(Arc<Mutex<Tenants>>);

#[derive(Default)]
struct Tenants {
    entries: BTreeMap<TenantName, Entry>,
    /// What the files that have been closed knew about the webhooks.
    webhooks: BTreeMap<String, LiveWebhookStatus>,
    /// The latest error of those files, with the tenant's name.
    last_error: Option<String>,
    watcher: Option<WatcherStatus>,
    is_listing_complete: bool,
    peers: Peers,
    /// Whether `peers` reflects the entries.
    is_compared: bool,
}

impl TenantTable {
    /// Sets a tenant's condition, and adds the tenant if it is new.
    pub(crate) fn set_condition(&self, name: &TenantName, condition: Condition) {
        let tenants = &mut *self.0.lock();
        let entry = tenants.entries.entry(name.clone()).or_default();
        tenants.is_compared &= ![&entry.condition, &condition].contains(&&Condition::Uninitialized);
        if condition == Condition::Uninitialized {
            entry.reading = None;
            entry.lasting = None;
        }
        entry.condition = condition;
    }

    /// Returns whether every tenant is paused, or `None` until the files have been read.
    pub(crate) fn is_paused(&self, now: Millis) -> Option<bool> {
        let tenants = self.0.lock();
        let mut readings = tenants.entries.values().filter_map(|entry| entry.reading.as_ref()).peekable();
        let has_readings = readings.peek().is_some();
        if readings.any(|reading| reading.paused_until(now).is_none()) {
            return Some(false);
        }
        let is_unread = |entry: &Entry| entry.condition == Condition::Unknown && entry.reading.is_none();
        let is_known = tenants.is_listing_complete && !tenants.entries.values().any(is_unread);
        is_known.then_some(has_readings)
    }

    pub(crate) fn remove(&self, name: &str) {
        let mut tenants = self.0.lock();
        tenants.entries.remove(name);
        tenants.is_compared = false;
    }

    /// Records that a tenant's file is older than [`SETUP_TIME`](super::SETUP_TIME), although it was only just added.
    pub(crate) fn set_established(&self, name: &str) {
        if let Some(entry) = self.0.lock().entries.get_mut(name) {
            entry.found_at = None;
        }
    }

    /// Records that a tenant's maintenance was interrupted, and that no daemon is there to finish it.
    pub(crate) fn set_maintenance_unfinished(&self, name: &str) {
        if let Some(entry) = self.0.lock().entries.get_mut(name) {
            entry.lasting.get_or_insert_default().is_maintenance_unfinished = true;
        }
    }

    /// Records the statistics that were read from a tenant's file at `now`, and adds the tenant if it is new.
    pub(crate) fn set_findings(
        &self,
        name: &TenantName,
        mut stats: DatabaseStats,
        warnings: Vec<SchemaWarning>,
        now: Millis,
    ) {
        // The path follows from the name.
        stats.path = Box::default();
        stats.counts.webhooks.shrink_to_fit();
        let tenants = &mut *self.0.lock();
        let profile = stats.coverage.take().map(|coverage| tenants.peers.profile(*coverage));
        let entry = tenants.entries.entry(name.clone()).or_default();
        tenants.is_compared &= entry.profile() == profile.as_ref();
        entry.reading = Some(Box::new(Reading { at: now, stats, warnings: warnings.into(), profile }));
    }

    /// Returns the webhooks that an operator has resumed between a tenant's last statistics and these.
    ///
    /// The command writes to the files directly, and none is opened for a webhook that has asked for a break.
    pub(crate) fn resumed_webhooks<'a>(&self, name: &TenantName, stats: &'a DatabaseStats) -> Vec<&'a str> {
        let tenants = self.0.lock();
        let Some(before) = tenants.entries.get(name).and_then(|entry| entry.reading.as_ref()) else {
            return Vec::new();
        };
        let known = |name: &str| before.stats.counts.webhooks.iter().find(|known| known.name == name);
        let is_resumed = |now: &&WebhookCounts| now.resumes > known(&now.name).map_or(0, |known| known.resumes);
        stats.counts.webhooks.iter().filter(is_resumed).map(|webhook| webhook.name.as_str()).collect()
    }

    /// Sets the live status of a file that was opened, or records with `None` that it was closed.
    pub(crate) fn set_live(&self, name: &TenantName, status: Option<SharedDatabaseStatus>) {
        let tenants = &mut *self.0.lock();
        if status.is_some() {
            tenants.entries.entry(name.clone()).or_default();
        }
        let Some(entry) = tenants.entries.get_mut(name) else { return };
        let Some(closed) = std::mem::replace(&mut entry.live, status) else { return };
        closed.update(|closed| {
            entry.remember(closed);
            totals::merge_webhooks(&mut tenants.webhooks, &closed.webhooks);
            tenants.last_error = last_error(name, closed).or(tenants.last_error.take());
        });
    }

    pub(crate) fn set_watcher(&self, watcher: WatcherStatus) {
        self.0.lock().watcher = Some(watcher);
    }

    /// Records that every file that existed at startup is in the table.
    pub(crate) fn set_listing_complete(&self) {
        self.0.lock().is_listing_complete = true;
    }

    /// Returns the table's own copy of a name, or `None` if there is no such tenant.
    pub(crate) fn find(&self, name: &str) -> Option<TenantName> {
        self.0.lock().entries.get_key_value(name).map(|(name, _)| name.clone())
    }

    /// Returns the statistics of all files together.
    pub(crate) fn totals(&self, pattern: &TenantPattern, now: Millis) -> DatabaseStats {
        let stats = totals::sum(self.0.lock().entries.values().filter_map(|entry| entry.reading.as_deref()), now);
        totals::with_disk(DatabaseStats { path: pattern.to_string().into(), ..stats }, pattern.root())
    }

    /// Returns a reader of [`totals`](Self::totals).
    pub(crate) fn stats_reader(&self, clock: Arc<dyn Clock>, pattern: &TenantPattern) -> StatsReader {
        let table = self.clone();
        let pattern = pattern.clone();
        Arc::new(move || Box::pin(std::future::ready(Ok(table.totals(&pattern, clock.now())))))
    }

    /// Returns the `tenants` section of the status.
    pub(crate) fn status(&self, now: Millis) -> TenantsStatus {
        let tenants = self.compared();
        let is_notable = |row: &Row<'_>| row.entry.backlog() > 0 || row.worst().is_some();
        TenantsStatus {
            counts: tenants.count(now).counts,
            listing_complete: tenants.is_listing_complete,
            watch_problem: tenants.watcher.as_ref().map(WatcherStatus::problem).unwrap_or_default(),
            worst: tenants.list(is_notable, 0, WORST, now).tenants,
        }
    }

    /// Lists the tenants whose name contains `search`, ignoring case, worst first.
    pub(crate) fn list(&self, search: &str, offset: usize, limit: usize, now: Millis) -> TenantList {
        let search = search.to_lowercase();
        self.compared().list(|row| search.is_empty() || row.name.to_lowercase().contains(&search), offset, limit, now)
    }

    /// Returns for each kind of problem how many tenants have it.
    pub(crate) fn count_problems(&self, now: Millis) -> BTreeMap<ProblemKind, u64> {
        let tenants = self.compared();
        let mut counts = BTreeMap::new();
        for mut kinds in tenants.rows(now).map(Row::kinds) {
            kinds.sort_unstable();
            kinds.dedup();
            for kind in kinds {
                *counts.entry(kind).or_default() += 1;
            }
        }
        counts
    }

    /// Builds a view from the snapshot of a tenant's file, and from what the table knows about the tenant.
    pub(crate) fn view_of_file<T>(&self, name: &str, file: Snapshot<'_>, view: fn(&Snapshot<'_>) -> T) -> T {
        let tenants = self.compared();
        match tenants.entries.get(name) {
            Some(entry) => Row { name, entry, peers: &tenants.peers, now: file.now }.view(file, view),
            None => view(&file),
        }
    }

    /// Adds the live state of all tenants to the status of all files together.
    pub(crate) fn add_live_totals(&self, total: &mut LiveDatabaseStatus, now: Millis) {
        let tenants = self.compared();
        let mut parked = Vec::new();
        let mut parked_aggregates = 0;
        let mut readings = 0;
        total.last_error = total.last_error.take().or_else(|| tenants.last_error.clone());
        for (name, entry) in &tenants.entries {
            readings += u64::from(entry.reading.is_some());
            let Some(file) = entry.database() else { continue };
            parked_aggregates += file.parked_total();
            if let Some(first) = file.parked.iter().flatten().next().filter(|_| parked.len() < PARKED) {
                let aggregate = format!("{} of tenant {name}", first.aggregate);
                parked.push(ParkedAggregate { aggregate, ..first.clone() });
            }
            if entry.live.is_some() {
                total.publish_mode = file.publish_mode.or(total.publish_mode);
                total.last_error = last_error(name, &file).or(total.last_error.take());
            }
        }
        total.parked = vec![parked];
        total.parked_aggregates = vec![parked_aggregates];
        tenants.add_webhooks(total);
        let live = tenants.count(now);
        if total.phase == DatabasePhase::Running && readings > 0 && live.counts.paused == readings {
            total.phase = DatabasePhase::Paused;
        }
        total.tenants = Some(live);
    }

    /// Builds a view of one tenant of a daemon. `live` has the state that all tenants share.
    pub(crate) fn view_of_tenant<T>(
        &self,
        name: &str,
        pattern: &TenantPattern,
        mut live: LiveStatus,
        now: Millis,
        view: fn(&Snapshot<'_>) -> T,
    ) -> Option<T> {
        let tenants = self.0.lock();
        let entry = tenants.entries.get(name)?;
        let stats = entry.stats_at(now).into_owned();
        let stuck = entry.stuck();
        let database = &mut live.database;
        // The role, the phase and the connection of a file that has just been opened say nothing about the tenant.
        if let Some(file) = entry.database() {
            database.problems = file.problems;
            database.captures = file.captures;
            database.missed_changes = file.missed_changes;
            database.dropped_tables = file.dropped_tables;
            database.locked_since = file.locked_since;
            database.parked = file.parked;
            database.parked_aggregates = file.parked_aggregates;
            database.last_error = file.last_error.or_else(|| entry.lasting.as_ref()?.last_error.clone());
        }
        if database.phase == DatabasePhase::Running && stats.counts.paused_until.is_some() {
            database.phase = DatabasePhase::Paused;
        }
        tenants.add_webhooks(database);
        drop(tenants);
        let stats = DatabaseStats { path: pattern.path(name).display().to_string().into(), ..stats };
        let stats = totals::with_disk(stats, pattern.root());
        let file = Snapshot { stuck: &stuck, ..Snapshot::new(Origin::Daemon(&live), &stats, now) };
        Some(self.view_of_file(name, file, view))
    }

    /// Locks the table for a query that judges tenants, and compares them anew if one has changed.
    fn compared(&self) -> MutexGuard<'_, Tenants> {
        let mut tenants = self.0.lock();
        let Tenants { entries, peers, is_compared, .. } = &mut *tenants;
        if !std::mem::replace(is_compared, true) {
            let uninitialized = entries.values().filter(|entry| entry.condition == Condition::Uninitialized).count();
            peers.compare(&Vec::from_iter(entries.values().filter_map(Entry::profile)), uninitialized as u64);
        }
        tenants
    }
}

impl Tenants {
    fn rows(&self, now: Millis) -> impl Iterator<Item = Row<'_>> {
        self.entries.iter().map(move |(name, entry)| Row { name, entry, peers: &self.peers, now })
    }

    fn count(&self, now: Millis) -> LiveTenants {
        let polled = self.watcher.as_ref().map_or(0, WatcherStatus::polled);
        let mut counts = TenantCounts { total: self.entries.len() as u64, polled, ..TenantCounts::default() };
        let mut failed_names = Vec::new();
        for row @ Row { name, entry, .. } in self.rows(now) {
            match entry.condition {
                Condition::Unknown => counts.unread += 1,
                Condition::Idle => counts.idle += 1,
                Condition::Waiting => counts.waiting += 1,
                Condition::Active => counts.active += 1,
                Condition::Uninitialized => counts.uninitialized += 1,
                Condition::Locked(_) => counts.locked += 1,
                Condition::Duplicate { .. } => counts.duplicates += 1,
                Condition::Failed(_) => {}
            }
            counts.paused += u64::from(entry.reading.as_ref().is_some_and(|r| r.paused_until(now).is_some()));
            let kinds = row.kinds();
            let Some(problem) = kinds.first().copied().and_then(class) else { continue };
            counts.late += u64::from(!problem.is_failure() && kinds.contains(&ProblemKind::Overdue));
            counts.incomplete += u64::from(problem == TenantProblem::Incomplete);
            counts.degraded += u64::from(problem.is_degradation());
            counts.failed += u64::from(problem.is_failure());
            if problem.is_failure() && failed_names.len() < NAMED {
                failed_names.push(name.to_string());
            }
        }
        LiveTenants { counts, failed_names }
    }

    /// Orders the selected tenants by their problem, then by their backlog, then by name.
    fn list(&self, select: impl Fn(&Row<'_>) -> bool, offset: usize, limit: usize, now: Millis) -> TenantList {
        let rank = |row: Row<'_>| (Reverse(row.worst().map(Reverse)), Reverse(row.entry.backlog()));
        let mut ranked: Vec<_> = self.rows(now).filter(select).map(|row| (rank(row), row)).collect();
        // The sort is stable, and the entries are in the order of their names.
        ranked.sort_by_key(|(rank, ..)| *rank);
        let page = ranked.iter().skip(offset).take(limit);
        TenantList { matched: ranked.len() as u64, tenants: page.map(|(_, row)| row.summary()).collect() }
    }

    /// Adds what any tenant knows about the configured webhooks.
    fn add_webhooks(&self, status: &mut LiveDatabaseStatus) {
        let LiveDatabaseStatus { webhooks, webhook_urls, .. } = status;
        totals::merge_webhooks(webhooks, &self.webhooks);
        for open in self.entries.values().filter_map(|entry| entry.live.as_ref()) {
            open.update(|open| totals::merge_webhooks(webhooks, &open.webhooks));
        }
        webhooks.retain(|name, _| webhook_urls.contains_key(name));
        for name in webhook_urls.keys() {
            // The last tenant that failed may since have been emptied or removed, and no request would show a recovery.
            webhooks.entry(name.clone()).or_default().outage.take_if(|_| !self.is_owed_events(name));
        }
    }

    /// Returns whether any file has events for a webhook that are not scheduled.
    fn is_owed_events(&self, webhook: &str) -> bool {
        let is_owed =
            |counts: &WebhookCounts| counts.name == webhook && counts.backlog.pending > counts.backlog.scheduled;
        let readings = self.entries.values().filter_map(|entry| entry.reading.as_ref());
        readings.flat_map(|reading| &reading.stats.counts.webhooks).any(is_owed)
    }
}

fn last_error(name: &str, live: &LiveDatabaseStatus) -> Option<String> {
    live.last_error.as_ref().map(|error| format!("tenant {name}: {error}"))
}
