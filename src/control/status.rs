//! The status document returned by `outboxd status` and `/v1/status`.
//!
//! It combines the daemon's live status with statistics from the database. When no daemon is running, the same
//! structure is filled from the database alone. The field names are a public interface, to which fields may be added.

mod capture;

use serde::{Deserialize, Serialize};

use crate::control::problems::{self, StatusProblem};
use crate::telemetry::sd_notify;
use crate::telemetry::shared_status::{
    ConfigStatus, ConsumerStatus, DatabaseProblems, ListenerStatus, LiveStatus, NatsStatus,
};
pub use capture::{BACKFILL_MISSED, CaptureStatus, WithheldColumns};
use outboxd_core::event::Millis;
use outboxd_core::event::time;
use outboxd_core::maintenance::statistics::{DatabaseStats, DurableCounts, FileSizes, InboxCounts, OutboxCounts};

/// The status of a daemon and its database.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// "stopped", "starting", "running", "draining", "paused", "maintenance" or "halted".
    pub state: String,
    /// A description of what the daemon is doing or waiting for.
    pub doing: String,
    pub last_error: String,
    pub version: String,
    /// The host name of this machine.
    #[serde(default)]
    pub host: String,
    pub pid: Option<u32>,
    /// An RFC 3339 timestamp, or `None` if the daemon is stopped.
    pub started_at: Option<String>,
    pub uptime_seconds: f64,
    pub source: String,
    /// An RFC 3339 timestamp, "until resume", or `None` if publishing is not paused.
    pub paused_until: Option<String>,
    pub nats: NatsStatus,
    pub outbox: OutboxStatus,
    pub relay: RelayStatus,
    pub inbox: InboxStatus,
    /// Averages over the last 30 seconds.
    pub rates: Rates,
    pub config: ConfigStatus,
    pub http: ListenerStatus,
    pub admin: ListenerStatus,
    pub database: DatabaseStatus,
    #[serde(default)]
    pub capture: CaptureStatus,
    /// Descriptions of the loops that have exceeded their timeout.
    pub stuck: Vec<String>,
    /// Problems that need an operator's attention, most severe first.
    #[serde(default)]
    pub troubles: Vec<StatusProblem>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct OutboxStatus {
    #[serde(flatten)]
    pub counts: OutboxCounts,
    pub published: u64,
    pub parked_aggregates: u64,
    /// Up to 100 of the parked aggregates.
    pub parked: Vec<ParkedStatus>,
}

/// An aggregate that is waiting to retry because its subject was rejected or got no reply.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ParkedStatus {
    pub aggregate: String,
    pub since: Option<String>,
    pub reason: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RelayStatus {
    /// "starting", "active", "standby" or "off".
    pub role: String,
    pub leased: u64,
    pub path: String,
    /// The host of another relay that publishes under the same source, which indicates a copied database. Empty if none
    /// was detected.
    #[serde(default)]
    pub twin: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct InboxStatus {
    pub connected: bool,
    pub reason: String,
    #[serde(flatten)]
    pub counts: InboxCounts,
    /// The status of each durable consumer, including those that are no longer configured but still have statistics.
    #[serde(default)]
    pub durables: Vec<DurableStatus>,
}

/// The stored statistics and the live state of one durable consumer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DurableStatus {
    #[serde(flatten)]
    pub counts: DurableCounts,
    #[serde(flatten)]
    pub facts: ConsumerStatus,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Rates {
    pub published_per_second: f64,
    pub applied_per_second: f64,
    /// Events received over HTTP.
    #[serde(default)]
    pub ingested_per_second: f64,
}

/// The status of the database. Fields that an older daemon does not send get their default values.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DatabaseStatus {
    pub path: String,
    #[serde(flatten)]
    pub sizes: FileSizes,
    /// How long another process has held the write lock, or 0 if none holds it.
    pub locked_seconds: f64,
    #[serde(flatten)]
    pub facts: DatabaseProblems,
    /// The views, triggers and indexes of outboxd that are missing; empty if there are none.
    pub missing: String,
    /// The estimated time until the disk is full, or `None` if it is not filling up.
    pub disk_full_in_seconds: Option<f64>,
}

impl Status {
    /// Builds the status of a running daemon.
    pub fn running(live: &LiveStatus, stats: &DatabaseStats, stuck: Vec<String>, now: Millis) -> Self {
        let age = |since: Millis| if since > 0 { (now - since).max(0) as f64 / 1000.0 } else { 0.0 };
        let parked = live.parked.iter().flatten().take(100).map(|p| ParkedStatus {
            aggregate: p.aggregate.clone(),
            since: timestamp(p.since),
            reason: p.reason.clone(),
        });
        let mut status = Self {
            state: live.state.as_str().into(),
            doing: sd_notify::status_line(live),
            last_error: live.last_error.clone(),
            pid: Some(std::process::id()),
            started_at: timestamp(live.started_at),
            uptime_seconds: age(live.started_at),
            nats: live.nats.clone(),
            config: ConfigStatus { last_reload: non_empty_or(&live.config.last_reload, "none"), ..live.config.clone() },
            http: live.http.clone(),
            admin: live.admin.clone(),
            stuck,
            ..Self::from_stats(stats)
        };
        status.outbox.parked = parked.collect();
        status.outbox.parked_aggregates = live.parked_aggregates.iter().sum();
        status.inbox.connected = live.inbox_connected();
        status.inbox.reason = live.inbox_reason();
        for inbox in &live.inboxes {
            let durables = &mut status.inbox.durables;
            let index = durables.iter().position(|d| d.counts.durable == inbox.durable).unwrap_or_else(|| {
                let counts = DurableCounts { durable: inbox.durable.clone(), ..DurableCounts::default() };
                durables.push(DurableStatus { counts, ..DurableStatus::default() });
                durables.len() - 1
            });
            durables[index].facts.clone_from(inbox);
        }
        let mut path = vec![&*live.relay_path, &*live.relay_limit];
        path.retain(|part| !part.is_empty());
        status.relay = RelayStatus {
            role: non_empty_or(&live.relay_role, "off"),
            leased: stats.counts.leased,
            path: path.join(", "),
            twin: live.duplicate_source_host.clone(),
        };
        status.database = DatabaseStatus {
            locked_seconds: age(live.locked_since),
            facts: live.database.clone(),
            disk_full_in_seconds: live.disk_full_in(now),
            ..status.database
        };
        status.troubles = problems::find(&status);
        status
    }

    /// Builds the status of a database that has no running daemon.
    pub fn stopped(stats: &DatabaseStats, http_listen: &str) -> Self {
        let mut status = Self {
            state: "stopped".into(),
            doing: "no daemon is running; statistics are read from the database".into(),
            http: ListenerStatus { listen: http_listen.into(), problem: String::new() },
            ..Self::from_stats(stats)
        };
        status.troubles = problems::find(&status);
        status
    }

    fn from_stats(stats: &DatabaseStats) -> Self {
        let DatabaseStats { path, counts, published, sizes, captures, missing } = stats;
        let durable = |counts: &DurableCounts| DurableStatus { counts: counts.clone(), ..DurableStatus::default() };
        Self {
            version: env!("CARGO_PKG_VERSION").into(),
            host: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            source: counts.source.clone(),
            paused_until: counts.paused_until.map(paused_until),
            outbox: OutboxStatus { counts: counts.outbox, published: *published, ..OutboxStatus::default() },
            relay: RelayStatus { role: "off".into(), leased: counts.leased, ..RelayStatus::default() },
            inbox: InboxStatus {
                counts: counts.inbox,
                durables: counts.durables.iter().map(durable).collect(),
                ..InboxStatus::default()
            },
            config: ConfigStatus { last_reload: "none".into(), ..ConfigStatus::default() },
            database: DatabaseStatus {
                path: path.clone(),
                sizes: *sizes,
                missing: missing.clone(),
                ..DatabaseStatus::default()
            },
            capture: CaptureStatus::new(captures),
            ..Self::default()
        }
    }
}

fn non_empty_or(value: &str, default: &str) -> String {
    if value.is_empty() { default.into() } else { value.into() }
}

fn timestamp(at: Millis) -> Option<String> {
    (at > 0).then(|| time::rfc3339(at))
}

/// Formats the end of a pause.
pub(super) fn paused_until(end: Millis) -> String {
    if end == Millis::MAX { "until resume".into() } else { time::rfc3339(end) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::shared_status::{self, DaemonState};
    use outboxd_core::maintenance::statistics::Counts;
    use serde_json::Value;

    /// The fields that external programs rely on.
    const CONTRACT: [&str; 18] = [
        "state",
        "nats.connected",
        "outbox.pending",
        "outbox.failed",
        "outbox.published",
        "outbox.oldest_pending_age_seconds",
        "outbox.held_aggregates",
        "outbox.parked_aggregates",
        "relay.role",
        "relay.leased",
        "inbox.processed",
        "inbox.duplicates",
        "inbox.dead",
        "config.generation",
        "config.last_reload",
        "http.listen",
        "database.wal_bytes",
        "database.path",
    ];

    fn at<'a>(value: &'a Value, path: &str) -> &'a Value {
        path.split('.').fold(value, |v, key| v.get(key).unwrap_or_else(|| panic!("status lacks {path}")))
    }

    #[test]
    fn contract_fields_are_present_when_running_and_stopped() {
        let mut stats = DatabaseStats::default();
        stats.counts.outbox.pending = 3;
        let stopped = serde_json::to_value(Status::stopped(&stats, "127.0.0.1:8787")).unwrap();
        let running = serde_json::to_value(Status::running(&LiveStatus::default(), &stats, vec![], 0)).unwrap();
        for value in [&stopped, &running] {
            for path in CONTRACT {
                at(value, path);
            }
            assert_eq!(at(value, "outbox.pending"), 3);
            assert_eq!(at(value, "config.last_reload"), "none");
        }
        assert_eq!(at(&stopped, "state"), "stopped");
        assert_eq!(at(&stopped, "http.listen"), "127.0.0.1:8787");
        assert_eq!(at(&running, "state"), "starting");
    }

    #[test]
    fn parked_aggregates_are_summed_over_publishers_and_named() {
        let parked =
            |n: i64| shared_status::ParkedAggregate { aggregate: format!("asset/{n}"), since: n, reason: "503".into() };
        let live = LiveStatus {
            state: DaemonState::Running,
            parked: vec![vec![parked(1_000)], vec![], vec![parked(2_000)]],
            parked_aggregates: vec![150, 0, 1],
            ..LiveStatus::default()
        };
        let status = Status::running(&live, &DatabaseStats::default(), vec![], 5_000);
        assert_eq!(status.outbox.parked_aggregates, 151);
        assert_eq!(status.outbox.parked.len(), 2);
        assert_eq!(status.outbox.parked[0].since.as_deref(), Some("1970-01-01T00:00:01.000Z"));
    }

    #[test]
    fn ages_are_seconds_and_never_negative() {
        let live = LiveStatus { started_at: 10_000, locked_since: 14_500, ..LiveStatus::default() };
        let status = Status::running(&live, &DatabaseStats::default(), vec![], 15_000);
        assert_eq!((status.uptime_seconds, status.database.locked_seconds), (5.0, 0.5));
        let early = Status::running(&live, &DatabaseStats::default(), vec![], 1);
        assert_eq!(early.uptime_seconds, 0.0);
    }

    #[test]
    fn indefinite_pause_is_shown_as_until_resume() {
        let until = |at| {
            let counts = Counts { paused_until: at, ..Counts::default() };
            Status::stopped(&DatabaseStats { counts, ..DatabaseStats::default() }, "").paused_until
        };
        assert_eq!(until(None), None);
        assert_eq!(until(Some(Millis::MAX)).as_deref(), Some("until resume"));
        assert_eq!(until(Some(86_400_000)).as_deref(), Some("1970-01-02T00:00:00.000Z"));
    }
}
