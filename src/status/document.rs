//! The status document returned by `outboxd status` and `/v1/status`.
//!
//! It combines the daemon's live status with statistics from the database. When no daemon is running, the same
//! structure is filled from the database alone. The field names are a public interface, to which fields may be added.

mod capture;
pub(crate) mod startup;
mod tenants;
mod webhook;

use std::collections::BTreeMap;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::status::problems::{self, StatusProblem};
use crate::telemetry::shared_status::{
    Activity, ConfigStatus, ConsumerStatus, DaemonState, DatabaseProblems, ListenerStatus, LiveDatabaseStatus,
    LiveStatus, NatsStatus, RelayRole, WebhookState,
};
pub(crate) use capture::{CaptureStatus, WithheldColumns};
use outboxd_admin::reports::statistics::{
    ApplicationFile, Damage, DatabaseStats, Disk, DurableCounts, FileSizes, InboxCounts, OutboxCounts, Retries,
};
use outboxd_copy::handler::status::CopyStatus;
use outboxd_event::{Millis, time};
use outboxd_inbox::commands::browse::WaitingTotals;
use outboxd_relay::publisher::batch_tuner::PublishMode;
use outboxd_store::suggestion::{Target, Tenants};
pub(crate) use tenants::{TenantList, TenantProblem, TenantState, TenantSummary, TenantWebhook, TenantsStatus};
pub(crate) use webhook::WebhookStatus;

/// The status of a daemon and its database.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Status {
    /// What the daemon is doing, in one word.
    pub state: DaemonState,
    /// A description of what the daemon is doing or waiting for.
    pub doing: String,
    /// The latest error. Empty if there was none.
    pub last_error: String,
    /// The version of outboxd.
    pub version: String,
    /// The host name of this machine.
    #[serde(default)]
    pub host: String,
    /// The process ID of the daemon, if one is running.
    pub pid: Option<u32>,
    /// An RFC 3339 timestamp, or null if the daemon is stopped.
    pub started_at: Option<String>,
    /// For how long it has been running.
    pub uptime_seconds: f64,
    /// The name that identifies this database in its events.
    pub source: String,
    /// When the pause ends. Null if publishing is not paused.
    pub paused_until: Option<PauseEnd>,
    pub nats: NatsStatus,
    pub outbox: OutboxStatus,
    pub relay: RelayStatus,
    /// The webhooks by name, including those that are no longer configured.
    #[serde(default)]
    pub webhooks: Vec<WebhookStatus>,
    pub inbox: InboxStatus,
    /// Averages over the last 30 seconds.
    pub rates: Rates,
    pub config: ConfigStatus,
    /// The HTTP listener.
    pub http: ListenerStatus,
    /// The control socket.
    pub admin: ListenerStatus,
    pub database: DatabaseStatus,
    #[serde(default)]
    pub capture: CaptureStatus,
    /// Present if a table handler keeps copies of tables in this database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<Box<CopyStatus>>,
    /// Present if the other fields are totals over the files of all tenants.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenants: Option<TenantsStatus>,
    /// Present if the other fields describe the file of one tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<TenantSummary>,
    /// Descriptions of the loops that have exceeded their timeout.
    pub stuck: Vec<String>,
    /// Problems that need an operator's attention, most severe first.
    #[serde(default)]
    pub troubles: Vec<StatusProblem>,
}

/// When a pause ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) enum PauseEnd {
    /// The pause lasts until `outboxd resume`.
    #[serde(rename = "until resume")]
    OnResume,
    /// An RFC 3339 timestamp.
    #[serde(untagged)]
    At(String),
}

impl PauseEnd {
    /// Converts the stored end of a pause, which is `Millis::MAX` if it has no time limit.
    pub(crate) fn new(end: Millis) -> Self {
        if end == Millis::MAX { Self::OnResume } else { Self::At(time::rfc3339(end)) }
    }

    /// Reverses [`new`](Self::new).
    pub(crate) fn millis(&self) -> Millis {
        match self {
            Self::OnResume => Millis::MAX,
            Self::At(timestamp) => time::parse(timestamp).unwrap_or(Millis::MAX),
        }
    }
}

impl fmt::Display for PauseEnd {
    /// Formats the end as a phrase that follows "until".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OnResume => "resume",
            Self::At(timestamp) => timestamp,
        })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct OutboxStatus {
    #[serde(flatten)]
    pub counts: OutboxCounts,
    /// Published events that retention has not deleted yet. May be up to a minute old.
    pub published: u64,
    /// The events that the stream has rejected and that wait for a retry, if there are any.
    #[serde(default)]
    pub retries: Option<Retries>,
    /// Aggregates that wait to retry a rejected or unanswered subject.
    pub parked_aggregates: u64,
    /// Up to 100 of the parked aggregates.
    pub parked: Vec<ParkedStatus>,
}

/// An aggregate that is waiting to retry because its subject was rejected or got no reply.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct ParkedStatus {
    /// Its type and ID.
    pub aggregate: String,
    /// When it was parked (RFC 3339).
    pub since: Option<String>,
    /// What the last attempt resulted in.
    pub reason: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct RelayStatus {
    pub role: RelayRole,
    /// Events that may be in flight.
    pub leased: u64,
    /// A description of the publish mode and the rate limit.
    pub path: String,
    /// A description of the rate limit alone, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_limit: Option<String>,
    /// Whether the relay is searching the stream for events whose acks were lost. Absent if it is not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_looking_up: bool,
    /// The host of another relay that publishes under the same source, which indicates a copied database. Empty if none
    /// was detected.
    #[serde(default)]
    pub twin: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct InboxStatus {
    /// There is an inbox, and all its consumers are pulling.
    pub connected: bool,
    /// Why a consumer is not pulling. Empty if all are.
    pub reason: String,
    #[serde(flatten)]
    pub counts: InboxCounts,
    #[serde(flatten)]
    pub waiting: WaitingTotals,
    /// Advice if every event so far was skipped, and otherwise empty.
    #[serde(default)]
    pub hint: String,
    /// The status of each durable consumer, including those that are no longer configured but still have statistics.
    #[serde(default)]
    pub durables: Vec<DurableStatus>,
}

impl InboxStatus {
    /// Returns the waiting events of a consumer. Its own count includes the dead letters that hold their aggregates.
    pub(crate) fn waiting_events_of(&self, consumer: &ConsumerStatus) -> u64 {
        consumer.waiting.min(self.waiting.events)
    }
}

/// The stored statistics and the live state of one durable consumer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct DurableStatus {
    #[serde(flatten)]
    pub counts: DurableCounts,
    #[serde(flatten)]
    pub consumer: ConsumerStatus,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Rates {
    /// Events recorded as published.
    pub published_per_second: f64,
    /// Inbound events applied.
    pub applied_per_second: f64,
    /// Events received over HTTP.
    #[serde(default)]
    pub ingested_per_second: f64,
}

/// The status of the database. Fields that an older daemon does not send get their default values.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct DatabaseStatus {
    /// The file, or the pattern of the tenants' files.
    pub path: String,
    #[serde(flatten)]
    pub sizes: FileSizes,
    /// How long another process has held the write lock, or 0 if none holds it.
    pub locked_seconds: f64,
    #[serde(flatten)]
    pub problems: DatabaseProblems,
    /// The views, triggers and indexes of outboxd that are missing; empty if there are none.
    pub missing: String,
    /// The same as a list. Known only to the process that has read the database.
    #[serde(skip)]
    pub missing_objects: Vec<String>,
    /// The stored records that cannot be decoded, each with its remedy. Present if there are any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreadable_records: Vec<String>,
    /// Known only without a daemon, because a daemon finishes the maintenance before it does anything else.
    #[serde(skip)]
    pub is_maintenance_unfinished: bool,
    /// The WALs that were set aside because their database was moved, replaced or deleted. Present if there are any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub orphaned_wals: Vec<String>,
    /// The estimated time until the disk is full, or null if it is not filling up.
    pub disk_full_in_seconds: Option<f64>,
    /// Present in the external setup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub application: Option<Box<ApplicationFile>>,
    /// The estimated time until the application's disk is full. Present if that is another disk, and is filling up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub application_disk_full_in_seconds: Option<f64>,
}

impl DatabaseStatus {
    /// Returns the disk of the database, and then the application's if that is another one.
    pub(crate) fn disks(&self) -> Vec<Disk<'_>> {
        Disk::all(&self.path, self.sizes, self.application.as_deref())
    }

    /// Returns the estimated seconds until one of the [`disks`](Self::disks) is full.
    pub(crate) fn full_in(&self, disk: Disk<'_>) -> Option<f64> {
        match disk {
            Disk::Outbox { .. } => self.disk_full_in_seconds,
            Disk::Application(_) => self.application_disk_full_in_seconds,
        }
    }
}

impl Status {
    /// Builds the status of a running daemon.
    pub(crate) fn running(live: &LiveStatus, stats: &DatabaseStats, stuck: Vec<String>, now: Millis) -> Self {
        let LiveStatus { process, database } = live;
        let age = |since: Millis| (now - since).max(0) as f64 / 1000.0;
        let parked = database.parked.iter().flatten().take(100).map(|parked| ParkedStatus {
            aggregate: parked.aggregate.clone(),
            since: Some(time::rfc3339(parked.since)),
            reason: parked.reason.clone(),
        });
        let mut status = Self {
            state: live.state(),
            doing: live.summary(),
            last_error: database.last_error.clone().unwrap_or_default(),
            pid: Some(std::process::id()),
            started_at: Some(time::rfc3339(process.started_at)),
            uptime_seconds: age(process.started_at),
            nats: NatsStatus { connecting: startup::is_connecting(live, now), ..live.nats() },
            webhooks: WebhookStatus::list(&stats.counts, database, now),
            config: process.config.clone(),
            http: process.http.clone(),
            admin: process.admin.clone(),
            stuck,
            ..Self::from_stats(stats)
        };
        status.outbox.parked = parked.collect();
        status.outbox.parked_aggregates = database.parked_aggregates.iter().sum();
        status.capture.set_log(database.capture_log.clone());
        status.inbox.connected = database.inbox_connected();
        status.inbox.reason = database.inbox_reason();
        for inbox in &database.inboxes {
            let durables = &mut status.inbox.durables;
            let index = durables.iter().position(|d| d.counts.durable == inbox.durable).unwrap_or_else(|| {
                let counts = DurableCounts { durable: inbox.durable.clone(), ..DurableCounts::default() };
                durables.push(DurableStatus { counts, ..DurableStatus::default() });
                durables.len() - 1
            });
            durables[index].consumer.clone_from(inbox);
        }
        let path = [database.publish_mode.map(PublishMode::as_str), database.rate_limit.as_deref()];
        status.relay = RelayStatus {
            role: database.relay_role,
            leased: stats.counts.leased,
            path: path.into_iter().flatten().collect::<Vec<_>>().join(", "),
            rate_limit: database.rate_limit.clone(),
            is_looking_up: database.lookups > 0,
            twin: database.duplicate_source_host.clone().unwrap_or_default(),
        };
        status.database = DatabaseStatus {
            locked_seconds: database.locked_since.map_or(0.0, age),
            problems: database.described_problems(),
            disk_full_in_seconds: database.disk_full_in(now),
            application_disk_full_in_seconds: database.application_disk_full_in(now),
            ..status.database
        };
        status.troubles = problems::list(&status);
        status
    }

    /// Like [`Self::stopped_with_config`], for a daemon with a stream and no webhooks.
    #[cfg(test)]
    pub(crate) fn stopped(stats: &DatabaseStats, http_listen: &str) -> Self {
        Self::stopped_with_config(stats, http_listen, true, BTreeMap::new())
    }

    /// Builds the status of a database that has no running daemon. It takes `nats.enabled` and the configured webhooks,
    /// of which the database knows nothing before the first start.
    pub(crate) fn stopped_with_config(
        stats: &DatabaseStats,
        http_listen: &str,
        is_nats_enabled: bool,
        webhook_urls: BTreeMap<String, String>,
    ) -> Self {
        let mut status = Self {
            nats: NatsStatus { enabled: is_nats_enabled && !stats.counts.is_summarizing, ..NatsStatus::default() },
            webhooks: WebhookStatus::list(&stats.counts, &LiveDatabaseStatus { webhook_urls, ..Default::default() }, 0),
            state: DaemonState::Stopped,
            doing: "no daemon is running; statistics are read from the database".into(),
            http: ListenerStatus { listen: http_listen.into(), problem: String::new() },
            ..Self::from_stats(stats)
        };
        status.troubles = problems::list(&status);
        status
    }

    /// Adds the summary of the tenants, and their problems, to a status that was built from their totals.
    pub(crate) fn with_tenants(mut self, tenants: TenantsStatus) -> Self {
        self.tenants = Some(tenants);
        self.troubles = Target::for_tenants(Tenants::All).enter(|| problems::list(&self));
        self
    }

    /// Returns whether publishing is paused, or will be when a daemon starts.
    pub(crate) fn is_paused(&self) -> bool {
        self.state == DaemonState::Paused || self.state == DaemonState::Stopped && self.paused_until.is_some()
    }

    /// Returns what a running daemon's `doing` says after the state.
    pub(crate) fn activity(&self) -> Activity<'_> {
        let unavailable = self.webhooks.iter().filter(|webhook| webhook.state == WebhookState::Outage);
        Activity {
            state: self.state,
            nats: &self.nats,
            problems: &self.database.problems,
            unavailable_webhooks: unavailable.map(|webhook| &webhook.name).collect(),
            duplicate_source_host: Some(self.relay.twin.as_str()).filter(|host| !host.is_empty()),
            relay_role: self.relay.role,
            tenants: self.tenants.as_ref().map(TenantsStatus::live),
            is_locked: self.database.locked_seconds > 0.0,
            last_reload: self.config.last_reload,
        }
    }

    /// Returns false if the daemon could not read the database. `last_error` then has the reason.
    pub(crate) fn has_statistics(&self) -> bool {
        !self.database.path.is_empty()
    }

    fn from_stats(stats: &DatabaseStats) -> Self {
        let DatabaseStats { path, counts, published, sizes, captures, damage, .. } = stats;
        let Damage { missing, unreadable } = damage.as_deref().cloned().unwrap_or_default();
        let durable = |counts: &DurableCounts| DurableStatus { counts: counts.clone(), ..DurableStatus::default() };
        Self {
            version: env!("CARGO_PKG_VERSION").into(),
            host: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            source: counts.source.clone(),
            paused_until: counts.paused_until.map(PauseEnd::new),
            outbox: OutboxStatus {
                counts: counts.outbox,
                published: *published,
                retries: counts.retries.as_deref().cloned(),
                ..OutboxStatus::default()
            },
            relay: RelayStatus { leased: counts.leased, ..RelayStatus::default() },
            inbox: InboxStatus {
                counts: counts.inbox,
                waiting: counts.waiting.clone(),
                hint: skipped_hint(&counts.inbox, counts.waiting.events).unwrap_or_default(),
                durables: counts.durables.iter().map(durable).collect(),
                ..InboxStatus::default()
            },
            database: DatabaseStatus {
                path: path.to_string(),
                sizes: *sizes,
                application: stats.application.clone(),
                missing: missing.join(", "),
                missing_objects: missing,
                unreadable_records: unreadable.iter().map(ToString::to_string).collect(),
                orphaned_wals: stats.orphaned_wals.to_vec(),
                ..DatabaseStatus::default()
            },
            capture: CaptureStatus::new(captures),
            copy: stats.copy.clone(),
            ..Self::default()
        }
    }
}

/// Returns advice if every event that has ever arrived was skipped.
///
/// It is a hint and not a problem, because the first event for this database may simply not have been sent yet.
pub(crate) fn skipped_hint(counts: &InboxCounts, waiting: u64) -> Option<String> {
    const OWN: &str = "this database's own events are skipped unless inbox.own_events = \"apply\"";
    const UNMATCHED: &str = "events are skipped unless the event_type of an [[inbox.handler]] matches their type";
    let InboxCounts { processed, duplicates, stale, dead, skipped, .. } = *counts;
    let causes = [(skipped.own, OWN), (skipped.unmatched, UNMATCHED)];
    let causes: Vec<&str> = causes.iter().filter(|(events, _)| *events > 0).map(|(_, cause)| *cause).collect();
    (processed + duplicates + stale + dead + waiting == 0 && !causes.is_empty())
        .then(|| format!("every event so far was skipped: {}", causes.join(", and ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::shared_status::{DatabasePhase, LastReload, ParkedAggregate};
    use outboxd_admin::reports::statistics::Counts;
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
        let parked = |n: i64| ParkedAggregate { aggregate: format!("asset/{n}"), since: n, reason: "503".into() };
        let mut live = LiveStatus::default();
        live.database.phase = DatabasePhase::Running;
        live.database.parked = vec![vec![parked(1_000)], vec![], vec![parked(2_000)]];
        live.database.parked_aggregates = vec![150, 0, 1];
        let status = Status::running(&live, &DatabaseStats::default(), vec![], 5_000);
        assert_eq!(status.outbox.parked_aggregates, 151);
        assert_eq!(status.outbox.parked.len(), 2);
        assert_eq!(status.outbox.parked[0].since.as_deref(), Some("1970-01-01T00:00:01.000Z"));
    }

    #[test]
    fn ages_are_seconds_and_never_negative() {
        let mut live = LiveStatus::default();
        live.process.started_at = 10_000;
        live.database.locked_since = Some(14_500);
        let status = Status::running(&live, &DatabaseStats::default(), vec![], 15_000);
        assert_eq!((status.uptime_seconds, status.database.locked_seconds), (5.0, 0.5));
        let early = Status::running(&live, &DatabaseStats::default(), vec![], 1);
        assert_eq!(early.uptime_seconds, 0.0);
    }

    #[test]
    fn indefinite_pause_is_shown_as_until_resume() {
        let until = |at| {
            let counts = Counts { paused_until: at, ..Counts::default() };
            let status = Status::stopped(&DatabaseStats { counts, ..DatabaseStats::default() }, "");
            let json = serde_json::to_value(&status).unwrap();
            assert_eq!(Status::deserialize(&json).unwrap().paused_until, status.paused_until);
            json["paused_until"].clone()
        };
        assert_eq!(until(None), Value::Null);
        assert_eq!(until(Some(Millis::MAX)), "until resume");
        assert_eq!(until(Some(86_400_000)), "1970-01-02T00:00:00.000Z");
    }

    #[test]
    fn unknown_values_of_a_newer_daemon_are_accepted() {
        let mut json = serde_json::to_value(Status::stopped(&DatabaseStats::default(), "")).unwrap();
        json["state"] = "new".into();
        json["relay"]["role"] = "new".into();
        json["config"]["last_reload"] = "new".into();
        json["troubles"] =
            serde_json::json!([{"kind": "new", "about": "new", "level": "new", "text": "", "detail": ""}]);
        let status = Status::deserialize(&json).unwrap();
        assert_eq!(status.state, DaemonState::Unknown);
        assert_eq!(status.relay.role, RelayRole::Unknown);
        assert_eq!(status.config.last_reload, LastReload::Unknown);
        assert_eq!(status.troubles[0].kind, Some(problems::ProblemKind::Unknown));
        assert_eq!(status.troubles[0].about, problems::ProblemTopic::Unknown);
        assert_eq!(status.troubles[0].level, problems::ProblemLevel::Warn);
    }
}
