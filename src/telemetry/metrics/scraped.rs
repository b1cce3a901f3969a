//! Metrics that are computed on each scrape from the shared status and the database statistics.
//!
//! To add a metric, add a row to one of the tables below.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Metric, Registry};

use crate::telemetry::heartbeat::LoopStatus;
use crate::telemetry::logging;
use crate::telemetry::metrics::{FloatGauge, LabelFamily, register_metric};
use crate::telemetry::shared_status::{DaemonState, LastReload, LiveStatus, RelayRole, TenantCounts};
use outboxd_admin::reports::statistics::{ApplicationFile, DatabaseStats};
use outboxd_event::Millis;

/// Rows of metric name, help text and a function that reads the value.
type MetricTable<F> = &'static [(&'static str, &'static str, F)];

/// Gauges that are 1 if a condition holds and 0 otherwise.
const FLAGS: MetricTable<fn(&LiveStatus) -> bool> = &[
    ("nats_enabled", "1 unless this daemon runs without a broker", |live| live.process.nats.enabled),
    ("nats_connected", "1 while the relay is connected to NATS", |live| live.nats().connected),
    ("relay_active", "1 while this daemon is the leader, 0 while it is a standby or its relay is disabled", |live| {
        live.database.relay_role == RelayRole::Active
    }),
    ("paused", "1 while publishing is paused by an operator", |live| live.state() == DaemonState::Paused),
    ("source_shared", "1 while another relay publishes under the same source", |live| {
        live.database.duplicate_source_host.is_some()
    }),
    ("inbox_enabled", "1 if this daemon has an inbox and is not a standby", |live| {
        !live.database.inboxes.is_empty() && live.database.relay_role != RelayRole::Standby
    }),
    ("inbox_connected", "1 while all durable consumers of the inbox are pulling messages", |live| {
        live.database.inbox_connected()
    }),
    ("db_unwritable", "1 while the database is not writable, for example because the disk is full", |live| {
        live.database.problems.unwritable.is_some()
    }),
    (
        "capture_incomplete",
        "1 while changes to a captured table produce no events, and for an hour afterwards",
        |live| live.database.has_uncaptured_changes(),
    ),
    ("config_last_reload_successful", "0 after a rejected reload, until one is accepted", |live| {
        live.process.config.last_reload != LastReload::Rejected
    }),
];

/// Gauges read from the shared status.
const DAEMON_GAUGES: MetricTable<fn(&LiveStatus, Millis) -> f64> = &[
    (
        "parked_aggregates",
        "Aggregates waiting to retry because their subject was rejected or got no reply",
        |live, _| live.database.parked_aggregates.iter().sum::<u64>() as f64,
    ),
    ("inbox_waiting", "Inbound events queued in the database for a retry or behind an earlier event", |live, _| {
        live.database.inboxes.iter().map(|inbox| inbox.waiting).sum::<u64>() as f64
    }),
    ("inbox_to_post", "Inbound events queued for HTTP delivery to the application, with no error so far", |live, _| {
        live.database.inboxes.iter().map(|inbox| inbox.to_post).sum::<u64>() as f64
    }),
    (
        "disk_full_in_seconds",
        "Estimated time until the disk is full at the databases' recent rate of growth, +Inf if they are not growing",
        |live, now| live.database.disk_full_in(now).unwrap_or(f64::INFINITY),
    ),
    (
        "application_disk_full_in_seconds",
        "Estimated time until the disk of the application's file is full in the external setup, +Inf if the outbox is \
         on the same disk or the file is not growing",
        |live, now| live.database.application_disk_full_in(now).unwrap_or(f64::INFINITY),
    ),
    (
        "database_locked_since_timestamp_seconds",
        "When another process acquired the write lock, 0 if no other process holds the lock",
        |live, _| live.database.locked_since.map_or(0.0, seconds),
    ),
    ("config_last_reload_success_timestamp_seconds", "When the running configuration took effect", |live, _| {
        seconds(live.process.config_applied_at.unwrap_or(live.process.started_at))
    }),
    (
        "capture_log_unread",
        "Rows of the change log in the application's file that the daemon has not yet turned into events",
        |live, _| live.database.capture_log.as_ref().map_or(0.0, |log| log.unread as f64),
    ),
    ("tenants_paused", "Tenants whose publishing is paused", |live, _| tenants(live).paused as f64),
    (
        "tenants_late",
        "Tenants that are served and not paused, with an event that has been due for a minute",
        |live, _| tenants(live).late as f64,
    ),
    ("tenants_degraded", "Tenants that are served but need an operator, for example for a failed event", |live, _| {
        tenants(live).degraded as f64
    }),
    ("tenants_polled", "Tenants that are polled because their files cannot be watched", |live, _| {
        tenants(live).polled as f64
    }),
    ("start_timestamp_seconds", "When this daemon started", |live, _| seconds(live.process.started_at)),
];

/// Gauges read from the database.
const DATABASE_GAUGES: MetricTable<fn(&DatabaseStats) -> f64> = &[
    (
        "oldest_pending_age_seconds",
        "Age of the oldest pending event that could be sent now, or 0 if there is none",
        |stats| stats.counts.outbox.oldest_pending_age_seconds,
    ),
    ("pending_bytes", "Approximate total payload size of the pending events", |stats| {
        stats.counts.outbox.pending_bytes as f64
    }),
    ("held_aggregates", "Aggregates blocked by a failed event", |stats| stats.counts.outbox.held_aggregates as f64),
    ("leased_events", "Events currently leased by this daemon", |stats| stats.counts.leased as f64),
    ("capture_comparisons", "Captured tables that are being compared with their events", |stats| {
        stats.captures.external.as_ref().map_or(0.0, |external| external.comparing.len() as f64)
    }),
    ("db_bytes", "Size of the database file", |stats| stats.sizes.bytes as f64),
    ("db_wal_bytes", "Size of the write-ahead log", |stats| stats.sizes.wal_bytes as f64),
    ("disk_free_bytes", "Free space on the file system that holds the database", |stats| {
        bytes_or_nan(stats.sizes.disk_free_bytes)
    }),
    ("disk_bytes", "Size of the file system that holds the database", |stats| bytes_or_nan(stats.sizes.disk_bytes)),
    ("application_db_bytes", "Size of the application's file in the external setup, 0 in the inline setup", |stats| {
        stats.application.as_ref().map_or(0.0, |file| file.sizes.bytes as f64)
    }),
    (
        "application_journal_bytes",
        "Size of the write-ahead log or rollback journal of the application's file in the external setup",
        |stats| stats.application.as_ref().map_or(0.0, |file| (file.sizes.wal_bytes + file.journal_bytes) as f64),
    ),
    (
        "application_disk_free_bytes",
        "Free space on the file system of the application's file in the external setup, NaN unless the outbox is on a \
         different file system",
        |stats| bytes_or_nan(on_other_disk(stats).and_then(|file| file.sizes.disk_free_bytes)),
    ),
    (
        "application_disk_bytes",
        "Size of the file system of the application's file in the external setup, NaN unless the outbox is on a \
         different file system",
        |stats| bytes_or_nan(on_other_disk(stats).and_then(|file| file.sizes.disk_bytes)),
    ),
];

/// Counters that mirror totals kept elsewhere since the daemon started.
const TOTALS: MetricTable<fn(&LiveStatus) -> u64> = &[
    ("nats_reconnects", "Successful connections to NATS after the first", |live| live.process.nats.reconnects),
    ("log_lines_dropped", "Log lines that were dropped because they could not be written", |_| {
        logging::dropped_lines()
    }),
];

/// Returns the application's file unless the gauges of the database's disk cover it, so that an alert fires only once.
fn on_other_disk(stats: &DatabaseStats) -> Option<&ApplicationFile> {
    stats.application.as_deref().filter(|file| !file.shares_disk)
}

fn tenants(live: &LiveStatus) -> TenantCounts {
    live.database.tenants.as_ref().map(|tenants| tenants.counts).unwrap_or_default()
}

/// Returns the values of `outboxd_tenants`, whose sum is the number of files.
fn tenants_by_state(counts: TenantCounts) -> [(&'static str, u64); 8] {
    [
        ("unread", counts.unread),
        ("idle", counts.idle),
        ("waiting", counts.waiting),
        ("active", counts.active),
        ("uninitialized", counts.uninitialized),
        ("locked", counts.locked),
        ("failed", counts.failed - counts.locked - counts.duplicates),
        ("duplicate", counts.duplicates),
    ]
}

fn seconds(millis: Millis) -> f64 {
    millis as f64 / 1000.0
}

fn bytes_or_nan(bytes: Option<u64>) -> f64 {
    bytes.map_or(f64::NAN, |bytes| bytes as f64)
}

/// The registered metrics. Each `Vec` is in the order of its table.
#[derive(Debug)]
pub(super) struct ScrapedMetrics {
    flags: Vec<Gauge>,
    daemon: Vec<FloatGauge>,
    database: Vec<FloatGauge>,
    totals: Vec<Counter>,
    events: LabelFamily<&'static str, FloatGauge>,
    tenants: LabelFamily<&'static str, FloatGauge>,
    inbox_lags: Family<[(&'static str, String); 1], FloatGauge>,
    loops: Family<[(&'static str, String); 1], FloatGauge>,
    config: Family<[(&'static str, String); 2], Gauge>,
}

impl ScrapedMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let events = ("events", "Rows in outbox_events by state; the published count may be up to a minute old");
        let tenants = ("tenants", "Files of tenants by state, all 0 if the daemon serves a single database");
        let inbox_lags = (
            "inbox_lag",
            "Messages in the stream that are pending or unacknowledged for an inbox, NaN while it is not connected",
        );
        let loops = ("loop_last_progress_timestamp_seconds", "When each loop of the daemon last made progress");
        let config = ("config_info", "Digest and generation of the running configuration");
        Self {
            flags: register(registry, FLAGS),
            daemon: register(registry, DAEMON_GAUGES),
            database: register(registry, DATABASE_GAUGES),
            totals: register(registry, TOTALS),
            events: register_metric(registry, events, Family::default()),
            tenants: register_metric(registry, tenants, Family::default()),
            inbox_lags: register_metric(registry, inbox_lags, Family::default()),
            loops: register_metric(registry, loops, Family::default()),
            config: register_metric(registry, config, Family::default()),
        }
    }

    /// Sets all metrics. If the database could not be read, `stats` is `None` and its gauges are NaN rather than stale.
    pub(super) fn update(
        &self,
        status: &LiveStatus,
        loops: Vec<LoopStatus>,
        stats: Option<&DatabaseStats>,
        now: Millis,
    ) {
        for (gauge, (.., read)) in self.flags.iter().zip(FLAGS) {
            gauge.set(i64::from(read(status)));
        }
        for (gauge, (.., read)) in self.daemon.iter().zip(DAEMON_GAUGES) {
            gauge.set(read(status, now));
        }
        for (gauge, (.., read)) in self.database.iter().zip(DATABASE_GAUGES) {
            gauge.set(stats.map_or(f64::NAN, read));
        }
        for (counter, (.., read)) in self.totals.iter().zip(TOTALS) {
            counter.inc_by(read(status).saturating_sub(counter.get()));
        }
        let by_state = |stats: &DatabaseStats| {
            [stats.counts.outbox.pending, stats.counts.outbox.failed, stats.published].map(|n| n as f64)
        };
        let counts = stats.map_or([f64::NAN; 3], by_state);
        for (state, count) in ["pending", "failed", "published"].into_iter().zip(counts) {
            self.events.get_or_create(&[("state", state)]).set(count);
        }
        for (state, count) in tenants_by_state(tenants(status)) {
            self.tenants.get_or_create(&[("state", state)]).set(count as f64);
        }
        for inbox in &status.database.inboxes {
            let lag = inbox.lag.map_or(f64::NAN, |lag| lag as f64);
            self.inbox_lags.get_or_create(&[("durable", inbox.durable.clone())]).set(lag);
        }
        self.loops.clear();
        for entry in loops {
            self.loops.get_or_create(&[("loop", entry.name)]).set(seconds(now) - entry.age.as_secs_f64());
        }
        self.config.clear();
        let generation = status.process.config.generation.to_string();
        self.config
            .get_or_create(&[("digest", status.process.config.digest.clone()), ("generation", generation)])
            .set(1);
    }
}

fn register<M: Metric + Clone + Default, F>(registry: &mut Registry, table: MetricTable<F>) -> Vec<M> {
    table.iter().map(|(name, help, _)| register_metric(registry, (*name, *help), M::default())).collect()
}
