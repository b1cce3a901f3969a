//! The status document returned by `outboxd status` and `/v1/status`.
//!
//! It is output only: [`Status::new`] builds it from a snapshot, and no problem is found in it. The field names are a
//! public interface, to which fields may be added.

mod build;
mod capture;
mod database_problems;
mod diagnosed;
mod webhook;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::status::activity::Activity;
use crate::status::pause_end::PauseEnd;
use crate::status::problems::StatusProblem;
use crate::status::snapshot::Rates;
use crate::status::tenant_summary::{TenantSummary, TenantsStatus};
use crate::telemetry::shared_status::{
    ConfigStatus, ConsumerStatus, DaemonState, ListenerStatus, NatsStatus, RelayRole, WebhookState,
};
pub(crate) use capture::{CaptureStatus, WithheldColumns};
pub(crate) use database_problems::DatabaseProblems;
pub(crate) use diagnosed::Diagnosed;
use outboxd_admin::reports::statistics::{
    ApplicationFile, DurableCounts, FileSizes, InboxCounts, OutboxCounts, Retries,
};
use outboxd_copy::handler::status::CopyStatus;
use outboxd_inbox::commands::browse::WaitingTotals;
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
    pub troubles: Vec<StatusProblem>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct OutboxStatus {
    #[serde(flatten)]
    pub counts: OutboxCounts,
    /// Published events that retention has not deleted yet. May be up to a minute old.
    pub published: u64,
    /// The events that the stream has rejected and that wait for a retry, if there are any.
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
    pub hint: String,
    /// The status of each durable consumer, including those that are no longer configured but still have statistics.
    pub durables: Vec<DurableStatus>,
}

/// The stored statistics and the live state of one durable consumer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct DurableStatus {
    #[serde(flatten)]
    pub counts: DurableCounts,
    #[serde(flatten)]
    pub consumer: ConsumerStatus,
}

/// The status of the database.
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
    /// The stored records that cannot be decoded, each with its remedy. Present if there are any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreadable_records: Vec<String>,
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

impl Status {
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
    use crate::telemetry::shared_status::{DatabasePhase, LiveStatus, ParkedAggregate};
    use outboxd_admin::reports::statistics::{Counts, DatabaseStats};
    use outboxd_event::Millis;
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
        let running = serde_json::to_value(Status::running(&LiveStatus::default(), &stats, 0)).unwrap();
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
        let status = Status::running(&live, &DatabaseStats::default(), 5_000);
        assert_eq!(status.outbox.parked_aggregates, 151);
        assert_eq!(status.outbox.parked.len(), 2);
        assert_eq!(status.outbox.parked[0].since.as_deref(), Some("1970-01-01T00:00:01.000Z"));
    }

    #[test]
    fn ages_are_seconds_and_never_negative() {
        let mut live = LiveStatus::default();
        live.process.started_at = 10_000;
        live.database.locked_since = Some(14_500);
        let status = Status::running(&live, &DatabaseStats::default(), 15_000);
        assert_eq!((status.uptime_seconds, status.database.locked_seconds), (5.0, 0.5));
        let early = Status::running(&live, &DatabaseStats::default(), 1);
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
}
