//! The status document returned by `outboxd status` and `/v1/status`.
//!
//! It combines the daemon's live status with statistics from the database. When no daemon is running, the same
//! structure is filled from the database alone. The field names are a public interface, to which fields may be added.

mod capture;

use serde::{Deserialize, Serialize};

use crate::admin::trouble::{self, Trouble};
use crate::telemetry::board::{Config, DatabaseFacts, Facts, InboxFacts, Listener, Nats};
pub use capture::{BACKFILL_MISSED, CaptureStatus, WithheldColumns};
use outboxd_core::event::Millis;
use outboxd_core::outbox::figures::{DurableCounts, Figures, InboxCounts, OutboxCounts, Sizes};
use outboxd_core::time;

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
    pub nats: Nats,
    pub outbox: Outbox,
    pub relay: Relay,
    pub inbox: Inbox,
    /// Averages over the last 30 seconds.
    pub rates: Rates,
    pub config: Config,
    pub http: Listener,
    pub admin: Listener,
    pub database: Database,
    #[serde(default)]
    pub capture: CaptureStatus,
    /// Descriptions of the loops that have exceeded their timeout.
    pub stuck: Vec<String>,
    /// Problems that need an operator's attention, most severe first.
    #[serde(default)]
    pub troubles: Vec<Trouble>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Outbox {
    #[serde(flatten)]
    pub counts: OutboxCounts,
    pub published: u64,
    pub parked_aggregates: u64,
    /// Up to 100 of the parked aggregates.
    pub parked: Vec<Parked>,
}

/// An aggregate that is waiting to retry because its subject was rejected or got no reply.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Parked {
    pub aggregate: String,
    pub since: Option<String>,
    pub reason: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Relay {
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
pub struct Inbox {
    pub connected: bool,
    pub reason: String,
    #[serde(flatten)]
    pub counts: InboxCounts,
    /// The status of each durable consumer, including those that are no longer configured but still have statistics.
    #[serde(default)]
    pub durables: Vec<Durable>,
}

/// The stored statistics and the live state of one durable consumer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Durable {
    #[serde(flatten)]
    pub counts: DurableCounts,
    #[serde(flatten)]
    pub facts: InboxFacts,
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
pub struct Database {
    pub path: String,
    #[serde(flatten)]
    pub sizes: Sizes,
    /// How long another process has held the write lock, or 0 if none holds it.
    pub locked_seconds: f64,
    #[serde(flatten)]
    pub facts: DatabaseFacts,
    /// The views, triggers and indexes of outboxd that are missing; empty if there are none.
    pub missing: String,
    /// The estimated time until the disk is full, or `None` if it is not filling up.
    pub disk_full_in_seconds: Option<f64>,
}

impl Status {
    /// Builds the status of a running daemon.
    pub fn running(live: &Facts, stats: &Figures, stuck: Vec<String>, now: Millis) -> Self {
        let age = |since: Millis| if since > 0 { (now - since).max(0) as f64 / 1000.0 } else { 0.0 };
        let parked = live.parked.iter().flatten().take(100).map(|p| Parked {
            aggregate: p.aggregate.clone(),
            since: instant(p.since),
            reason: p.reason.clone(),
        });
        let mut status = Self {
            state: live.state.as_str().into(),
            doing: crate::telemetry::notify::status_line(live),
            last_error: live.last_error.clone(),
            pid: Some(std::process::id()),
            started_at: instant(live.started_at),
            uptime_seconds: age(live.started_at),
            nats: live.nats.clone(),
            config: Config { last_reload: word_or(&live.config.last_reload, "none"), ..live.config.clone() },
            http: live.http.clone(),
            admin: live.admin.clone(),
            stuck,
            ..Self::from_file(stats)
        };
        status.outbox.parked = parked.collect();
        status.outbox.parked_aggregates = live.parked_aggregates.iter().sum();
        status.inbox.connected = live.inbox_connected();
        status.inbox.reason = live.inbox_reason();
        for inbox in &live.inboxes {
            let durables = &mut status.inbox.durables;
            let index = durables.iter().position(|d| d.counts.durable == inbox.durable).unwrap_or_else(|| {
                let counts = DurableCounts { durable: inbox.durable.clone(), ..DurableCounts::default() };
                durables.push(Durable { counts, ..Durable::default() });
                durables.len() - 1
            });
            durables[index].facts.clone_from(inbox);
        }
        let mut path = vec![&*live.relay_path, &*live.relay_limit];
        path.retain(|part| !part.is_empty());
        status.relay = Relay {
            role: word_or(&live.relay_role, "off"),
            leased: stats.counts.leased,
            path: path.join(", "),
            twin: live.twin.clone(),
        };
        status.database = Database {
            locked_seconds: age(live.locked_since),
            facts: live.database.clone(),
            disk_full_in_seconds: live.disk_full_in(now),
            ..status.database
        };
        status.troubles = trouble::find(&status);
        status
    }

    /// Builds the status of a database that has no running daemon.
    pub fn stopped(stats: &Figures, http_listen: &str) -> Self {
        let mut status = Self {
            state: "stopped".into(),
            doing: "no daemon is running; statistics are read from the database".into(),
            http: Listener { listen: http_listen.into(), problem: String::new() },
            ..Self::from_file(stats)
        };
        status.troubles = trouble::find(&status);
        status
    }

    fn from_file(stats: &Figures) -> Self {
        let Figures { path, counts, published, sizes, captures, missing } = stats;
        let durable = |counts: &DurableCounts| Durable { counts: counts.clone(), ..Durable::default() };
        Self {
            version: env!("CARGO_PKG_VERSION").into(),
            host: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            source: counts.source.clone(),
            paused_until: counts.paused_until.map(paused_until),
            outbox: Outbox { counts: counts.outbox, published: *published, ..Outbox::default() },
            relay: Relay { role: "off".into(), leased: counts.leased, ..Relay::default() },
            inbox: Inbox {
                counts: counts.inbox,
                durables: counts.durables.iter().map(durable).collect(),
                ..Inbox::default()
            },
            config: Config { last_reload: "none".into(), ..Config::default() },
            database: Database { path: path.clone(), sizes: *sizes, missing: missing.clone(), ..Database::default() },
            capture: CaptureStatus::new(captures),
            ..Self::default()
        }
    }
}

fn word_or(value: &str, default: &str) -> String {
    if value.is_empty() { default.into() } else { value.into() }
}

fn instant(at: Millis) -> Option<String> {
    (at > 0).then(|| time::rfc3339(at))
}

/// Formats the end of a pause.
pub(super) fn paused_until(end: Millis) -> String {
    if end == Millis::MAX { "until resume".into() } else { time::rfc3339(end) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::board::{self, State};
    use outboxd_core::outbox::figures::Counts;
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
        let mut stats = Figures::default();
        stats.counts.outbox.pending = 3;
        let stopped = serde_json::to_value(Status::stopped(&stats, "127.0.0.1:8787")).unwrap();
        let running = serde_json::to_value(Status::running(&Facts::default(), &stats, vec![], 0)).unwrap();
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
        let parked = |n: i64| board::Parked { aggregate: format!("asset/{n}"), since: n, reason: "503".into() };
        let live = Facts {
            state: State::Running,
            parked: vec![vec![parked(1_000)], vec![], vec![parked(2_000)]],
            parked_aggregates: vec![150, 0, 1],
            ..Facts::default()
        };
        let status = Status::running(&live, &Figures::default(), vec![], 5_000);
        assert_eq!(status.outbox.parked_aggregates, 151);
        assert_eq!(status.outbox.parked.len(), 2);
        assert_eq!(status.outbox.parked[0].since.as_deref(), Some("1970-01-01T00:00:01.000Z"));
    }

    #[test]
    fn ages_are_seconds_and_never_negative() {
        let live = Facts { started_at: 10_000, locked_since: 14_500, ..Facts::default() };
        let status = Status::running(&live, &Figures::default(), vec![], 15_000);
        assert_eq!((status.uptime_seconds, status.database.locked_seconds), (5.0, 0.5));
        let early = Status::running(&live, &Figures::default(), vec![], 1);
        assert_eq!(early.uptime_seconds, 0.0);
    }

    #[test]
    fn indefinite_pause_is_shown_as_until_resume() {
        let until = |at| {
            let counts = Counts { paused_until: at, ..Counts::default() };
            Status::stopped(&Figures { counts, ..Figures::default() }, "").paused_until
        };
        assert_eq!(until(None), None);
        assert_eq!(until(Some(Millis::MAX)).as_deref(), Some("until resume"));
        assert_eq!(until(Some(86_400_000)).as_deref(), Some("1970-01-02T00:00:00.000Z"));
    }
}
