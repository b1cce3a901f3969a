//! The only reader of a database's state without a daemon. `status` and `doctor` both use it, and so they agree.

use std::path::Path;

use rusqlite::Connection;

use super::orphaned_wals;
use super::snapshot::{Origin, Scope, Snapshot};
use super::tenants::TenantTable;
use crate::config::{Config, Webhook, endpoint_url};
use crate::telemetry::shared_status::{CaptureLog, DaemonState, DatabasePhase, LiveDatabaseStatus};
use outboxd_admin::maintenance::{lock, session};
use outboxd_admin::reports::statistics::{self, DatabaseStats};
use outboxd_capture::Captures;
use outboxd_capture::external::admin::report::{self, Backlog, Report};
use outboxd_capture::inline::health;
use outboxd_event::Millis;
use outboxd_setup::direct;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::sqlite::{lock_file, separate_wal};
use outboxd_tenants::pattern::TenantPattern;
use outboxd_tenants::types::TenantName;

/// What the files and the configuration say about a database.
pub(crate) struct FileStatus {
    pub basis: Basis,
    pub silence: Silence,
    pub stats: DatabaseStats,
    /// What the files show of the things that a daemon's actors would report.
    pub database: LiveDatabaseStatus,
    /// Present in the external setup.
    pub change_log: Option<ChangeLog>,
    pub http_listen: String,
    pub has_broker: bool,
    now: Millis,
}

/// Where the statistics come from, or why there are none.
#[derive(Debug)]
pub(crate) enum Basis {
    Database,
    Tenants,
    /// Opening the database could get in the way of the migration.
    Maintenance(StoreError),
    /// The file lacks the commits in a separate WAL.
    SeparateWal,
    Failed(StoreError),
}

/// Why no daemon has answered, and the state that this suggests.
#[derive(Clone, Debug)]
pub(crate) struct Silence {
    pub state: DaemonState,
    pub why: String,
}

impl Default for Silence {
    fn default() -> Self {
        Self { state: DaemonState::Stopped, why: "no daemon is running".into() }
    }
}

/// Whether to count the published events, which takes time in proportion to their number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Published {
    Count,
    Skip,
}

/// An external capture, and what waits in its application's file.
pub(crate) struct ChangeLog {
    pub report: Box<Report>,
    pub backlog: Result<Backlog, StoreError>,
}

/// Checks that no maintenance is running on the file, or on all tenants.
pub(crate) fn check_maintenance(config: &Config) -> Result<(), StoreError> {
    lock::check(&config.database.path)?;
    outboxd_tenants::check_maintenance(config.configured_path())
}

/// Reads the files of one configuration.
pub(crate) struct FileReader<'a> {
    pub config: &'a Config,
    /// Whether a daemon would use a broker. The database knows nothing about that before the first start.
    pub has_broker: bool,
    pub silence: Silence,
    pub now: Millis,
}

impl FileReader<'_> {
    /// Returns the status of a database that must not be opened. `why` is the error of [`check_maintenance`].
    pub(crate) fn during_maintenance(self, why: StoreError) -> FileStatus {
        let mut status = self.without_statistics(Basis::Maintenance(why));
        status.database.phase = DatabasePhase::Maintenance;
        status
    }

    /// Returns the totals of a table that was filled from the tenants' files.
    pub(crate) fn of_tenants(self, table: &TenantTable, pattern: &TenantPattern) -> FileStatus {
        let mut stats = table.totals(pattern, self.now);
        stats.orphaned_wals = orphaned_wals::list(Path::new(&*stats.path), None);
        FileStatus { stats, ..self.without_statistics(Basis::Tenants) }
    }

    /// Reads a single database, on which no maintenance may be running.
    pub(crate) fn read(self, published: Published) -> FileStatus {
        let path = self.config.database.path.as_path();
        let mut status = self.read_one_of_many(published);
        status.stats.orphaned_wals = orphaned_wals::list(path, status.stats.application.as_deref());
        status
    }

    /// Reads a tenant's file, but does not list its directory. [`of_tenants`](Self::of_tenants) lists it once for all.
    pub(crate) fn read_one_of_many(self, published: Published) -> FileStatus {
        let config = self.config;
        let path = config.database.path.as_path();
        let mut status = self.without_statistics(Basis::Database);
        status.database.is_maintenance_unfinished = session::is_unfinished(path);
        if let Err(error) = separate_wal::diagnose(path) {
            status.basis = Basis::SeparateWal;
            status.database.problems.unwritable = Some(error.to_string());
        } else if let Err(error) = direct::read(path, |conn| status.read_database(conn, config, published)) {
            status.basis = Basis::Failed(error);
        }
        status
    }

    /// Returns what the configuration alone says.
    pub(super) fn without_statistics(self, basis: Basis) -> FileStatus {
        let Self { config, has_broker, silence, now } = self;
        let origin = |webhook: &Webhook| endpoint_url::parse(&webhook.url).map(|url| endpoint_url::origin(&url));
        let urls = config.webhooks.iter().map(|webhook| (webhook.name.clone(), origin(webhook).unwrap_or_default()));
        FileStatus {
            basis,
            silence,
            stats: DatabaseStats::default(),
            database: LiveDatabaseStatus { webhook_urls: urls.collect(), ..LiveDatabaseStatus::default() },
            change_log: None,
            http_listen: config.http.listen.clone(),
            has_broker,
            now,
        }
    }
}

impl FileStatus {
    fn read_database(&mut self, conn: &Connection, config: &Config, published: Published) -> Result<(), StoreError> {
        // Captures that cannot be read are left to the checks of `doctor`.
        self.change_log = ChangeLog::read(conn).unwrap_or_default();
        self.database.capture_log = self.change_log.as_ref().and_then(ChangeLog::status);
        let count = || if published == Published::Count { statistics::count_published(conn) } else { Ok(0) };
        self.stats =
            DatabaseStats::read(conn, &config.database.path, self.now, &mut statistics::CountsCache::default(), count)?;
        // The end of the maintenance repairs the captures, and the next daemon updates those that it may.
        if !self.database.is_maintenance_unfinished {
            self.database.captures = health::check(conn, config.capture.restore).unwrap_or_default();
            self.database.captures.drifted.retain(|_| !config.capture.restore);
        }
        Ok(())
    }

    /// Returns the snapshot of a single database.
    pub(crate) fn snapshot(&self) -> Snapshot<'_> {
        Snapshot::new(Origin::Files(self), &self.stats, self.now)
    }

    /// Builds a view of all tenants. `table` is the one that this status was made from.
    pub(crate) fn view_of_tenants<T>(&self, table: &TenantTable, view: fn(&Snapshot<'_>) -> T) -> T {
        view(&Snapshot { scope: Scope::AllTenants(&table.status(self.now)), ..self.snapshot() })
    }

    /// Returns a table in which this file is the only tenant, so that the other files need not be read.
    pub(crate) fn as_only_tenant(&self, name: &TenantName) -> TenantTable {
        let table = TenantTable::default();
        table.set_condition(name, super::tenants::closed_condition(&self.stats));
        table.set_findings(name, self.stats.clone(), Vec::new(), self.now);
        if self.database.is_maintenance_unfinished {
            table.set_maintenance_unfinished(name);
        }
        table
    }
}

impl ChangeLog {
    fn read(outbox: &Connection) -> Result<Option<Self>, StoreError> {
        let Captures::External(report) = Captures::read(outbox)? else { return Ok(None) };
        let read = |()| report.read_application(|application| report.backlog(outbox, application));
        let backlog = report.ensure_single_wal().and_then(read);
        Ok(Some(Self { report, backlog }))
    }

    /// Returns the log as a daemon would report it, or `None` if nothing is known about it.
    fn status(&self) -> Option<CaptureLog> {
        let path = self.report.application_path();
        match &self.backlog {
            Ok(backlog) => {
                let log = CaptureLog::new(*backlog, || lock_file::has_relay(path));
                // A log with a gap has an unknown number of changes, which must not be shown as zero.
                (backlog.unread.is_some() || log != CaptureLog::default()).then_some(log)
            }
            // A lock passes, and the daemon's user may have the access that this user lacks.
            Err(StoreError::Busy(_) | StoreError::NoAccess { .. }) => None,
            Err(error) => Some(CaptureLog { problem: report::describe_failure(error, path), ..CaptureLog::default() }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statistics_are_read_and_a_missing_database_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        config.database.path = dir.path().join("a.db");
        let reader = || FileReader { config: &config, has_broker: true, silence: Silence::default(), now: 0 };
        let missing = reader().read(Published::Count).basis;
        assert!(matches!(&missing, Basis::Failed(error) if error.to_string().contains("a.db")), "{missing:?}");
        outboxd_setup::init(&config.database.path, "plant-a", false).unwrap();
        let DatabaseStats { counts, published, sizes, .. } = reader().read(Published::Count).stats;
        assert_eq!((counts.source.as_str(), counts.outbox.pending, published), ("plant-a", 0, 0));
        assert!(sizes.bytes > 0);
    }
}
