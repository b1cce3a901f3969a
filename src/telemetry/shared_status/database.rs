//! The part of the live status that belongs to one database.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::LiveTenants;
use crate::telemetry::attempts::AttemptLog;
use crate::telemetry::heartbeat::LoopMonitor;
use outboxd_admin::reports::statistics::Retries;
use outboxd_capture::external::admin::report::Backlog;
use outboxd_capture::inline::backfill::missed::MissedChanges;
use outboxd_capture::inline::health::CaptureHealth;
use outboxd_event::Millis;
use outboxd_event::jetstream::types::ConnectionState;
use outboxd_inbox::commands::browse::WaitingTotals;
use outboxd_relay::gate::ReportedLoss;
use outboxd_relay::publisher::batch_tuner::PublishMode;
use outboxd_tenants::types::TenantName;

/// The lifecycle phase of a database in the daemon.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DatabasePhase {
    #[default]
    Starting,
    Running,
    /// An operator has paused publishing.
    Paused,
    /// The database is closed, or being closed, for `outboxd maintenance`.
    Maintenance,
    /// The actors were stopped because the database is corrupt.
    Halted,
}

impl DatabasePhase {
    /// Returns whether publishing is held back, or `None` until the database has been read.
    pub(crate) fn is_paused(self) -> Option<bool> {
        (self != Self::Starting).then_some(self != Self::Running)
    }
}

/// The role of this daemon's relay in the leader election.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum RelayRole {
    /// The relay is disabled or not running.
    #[default]
    Off,
    /// The election has not been decided yet.
    Starting,
    /// This daemon is the leader.
    Active,
    /// Another daemon is the leader.
    Standby,
}

impl fmt::Display for RelayRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// An aggregate that is waiting to retry because its subject was rejected or got no reply.
#[derive(Clone, Debug, PartialEq)]
pub struct ParkedAggregate {
    pub aggregate: String,
    pub since: Millis,
    pub reason: String,
}

/// The state of one durable consumer of the inbox.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ConsumerStatus {
    #[serde(skip)]
    pub durable: String,
    /// Whether the consumer is pulling, or why it is not.
    pub state: ConsumerState,
    /// The server has accepted the consumer's pull request.
    pub connected: bool,
    /// Why the consumer is not pulling. Empty if it is.
    pub reason: String,
    /// The messages in the stream that are pending or unacknowledged. Null while that is unknown, because the consumer is
    /// not connected.
    pub lag: Option<u64>,
    /// Events queued in the database until a retry is due, a table exists, or an earlier event of their aggregate is
    /// done, and the dead letters that hold their aggregates.
    pub waiting: u64,
    /// Events queued for HTTP delivery to the application, with no error so far.
    pub to_post: u64,
    /// Why the most recent waiting event is delayed, or why the database is not writable. Empty if there is no problem.
    pub trouble: String,
    /// The inbox has stopped, because too many events are waiting. Absent if it has not.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub full: bool,
    /// Which safety check the inbox has skipped because the server refuses to read the stream. Absent if it has skipped
    /// none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stream_unchecked: String,
}

impl ConsumerStatus {
    /// Returns the waiting events, without the dead letters that [`Self::waiting`] includes.
    pub(crate) fn waiting_events(&self, totals: &WaitingTotals) -> u64 {
        self.waiting.min(totals.events)
    }

    pub(crate) fn start(&mut self) {
        self.state = ConsumerState::Starting;
        self.reason = "not connected yet".into();
    }

    pub(crate) fn disconnect(&mut self) {
        self.connected = false;
        self.lag = None;
    }

    pub(crate) fn refuse(&mut self, reason: String) {
        self.state = ConsumerState::Refused;
        self.reason = reason;
    }

    pub(crate) fn stand_by(&mut self) {
        self.state = ConsumerState::Standby;
        self.reason = "standing by: this daemon is not the leader".into();
    }
}

/// What a durable consumer is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ConsumerState {
    /// Its first attempt to connect is in progress.
    Starting,
    Pulling,
    /// Another daemon is the leader of this database.
    Standby,
    /// Another daemon is pulling from the same durable consumer.
    Waiting,
    Failing,
    /// It applies nothing until an operator acts, because it could skip or repeat events with its settings.
    Refused,
    /// It is not running.
    #[default]
    Unknown,
}

/// What the leader knows about a webhook beyond what the database records.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LiveWebhookStatus {
    /// Since when and why the endpoint takes no events.
    pub outage: Option<(Millis, String)>,
    /// The end of the last delay that the endpoint asked for with `Retry-After`, which may have passed.
    pub retry_after: Option<Millis>,
    /// When the last request ended, and its result, such as `HTTP 204`.
    pub last_response: Option<(Millis, String)>,
    /// The same for the last request that did not deliver its event.
    pub last_error: Option<(Millis, String)>,
    pub verdicts: Verdicts,
}

/// When an endpoint last accepted an event, and when it has rejected others since.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdicts {
    accepted_at: Option<Millis>,
    /// The latest [`Self::STREAK`] times, oldest first.
    rejected_at: Vec<Millis>,
}

impl Verdicts {
    /// The number of rejections in a row that point to the endpoint rather than to the events.
    pub(crate) const STREAK: usize = 3;

    pub(crate) fn accept(&mut self, now: Millis) {
        self.accepted_at = Some(now);
        self.rejected_at.clear();
    }

    pub(crate) fn reject(&mut self, now: Millis) {
        self.rejected_at.push(now);
        self.keep_latest();
    }

    /// Adds the verdicts on the events of another tenant.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.accepted_at = self.accepted_at.max(other.accepted_at);
        self.rejected_at.extend(&other.rejected_at);
        self.rejected_at.retain(|at| Some(*at) >= self.accepted_at);
        self.rejected_at.sort_unstable();
        self.keep_latest();
    }

    fn keep_latest(&mut self) {
        self.rejected_at.drain(..self.rejected_at.len().saturating_sub(Self::STREAK));
    }

    /// Returns whether the endpoint rejects events and accepts none. Until it has accepted one in this process, what
    /// the database records is enough.
    pub(crate) fn is_rejecting(&self, retries: &Retries) -> bool {
        let is_streak = |events: u64| events >= Self::STREAK as u64;
        let is_recorded = self.accepted_at.is_none() && is_streak(retries.since_accepted);
        retries.lasting && is_streak(retries.events) && (is_recorded || self.rejected_at.len() == Self::STREAK)
    }
}

/// What keeps the actors of a database from their work. Each text is the reason that an actor has given.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LiveProblems {
    /// The process that holds the write lock, such as `process 4711 (sqlite3)`.
    pub locked_by: Option<String>,
    pub unwritable: Option<String>,
    /// Why the WAL is large and cannot be truncated.
    pub wal_kept: Option<String>,
    /// Which file the daemon stays on, because `database.path` names none.
    pub path_missing: Option<String>,
    /// Why the daemon takes the database for a copy.
    pub source_taken: Option<String>,
    pub stream_loss: Option<ReportedLoss>,
    /// Which safety checks the relay has skipped because the server refuses to read the stream.
    pub stream_unchecked: Option<String>,
    pub erased_messages_returned: Option<ReturnedMessages>,
    /// Why this database may not use a working connection to NATS.
    pub relay_blocked: Option<String>,
}

/// Erased messages that a restore of the stream has brought back.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ReturnedMessages {
    /// Up to 100 of their aggregates, as `TYPE/ID`.
    pub aggregates: Vec<String>,
    /// Why the daemon cannot delete the messages.
    pub error: String,
}

/// The change log in the application's file, as its reader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CaptureLog {
    /// The rows of the log that have not been turned into events.
    pub unread: u64,
    /// The rows of `outboxd_emit`, while many of them are unread.
    #[serde(skip)]
    pub custom_rows: u64,
    /// Why changes are not being captured. Empty if they are.
    pub problem: String,
    /// A newly declared table or query has not been read for the first time, so its changes may get no events. Absent
    /// if false.
    #[serde(rename = "first_pass", skip_serializing_if = "std::ops::Not::not")]
    pub awaits_first_pass: bool,
    /// The application's file has an outbox of its own with pending events, which no daemon serves. Absent if false.
    #[serde(rename = "stranded", skip_serializing_if = "std::ops::Not::not")]
    pub is_stranded: bool,
    /// The application keeps an exclusive lock on its file, so its changes are read later. Absent if false.
    #[serde(rename = "locked", skip_serializing_if = "std::ops::Not::not")]
    pub is_locked_out: bool,
    /// Which write to the application's file is overdue, why, and what to do. Absent if none is.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub overdue_write: String,
    /// About how long a change waits for its event at most. Present while a daemon runs a read-only capture.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay_ms: Option<u64>,
    /// The capture is read-only, and the application's file is not in WAL mode. Absent if false.
    #[serde(rename = "rollback_journal", skip_serializing_if = "std::ops::Not::not")]
    pub has_rollback_journal: bool,
    /// The capture is read-only, but the file still has its triggers or its log. Absent if false.
    #[serde(rename = "unused_triggers", skip_serializing_if = "std::ops::Not::not")]
    pub has_unused_triggers: bool,
    /// The capture is read-only, and `outboxd_emit` has rows. Absent if false.
    #[serde(rename = "ignored_events", skip_serializing_if = "std::ops::Not::not")]
    pub has_ignored_events: bool,
}

impl CaptureLog {
    /// `is_served` says whether a daemon serves the outbox in the application's file. It is called only if necessary.
    pub(crate) fn new(backlog: Backlog, is_served: impl FnOnce() -> bool) -> Self {
        Self {
            unread: backlog.unread_rows().unwrap_or(backlog.emit.unread),
            custom_rows: backlog.emit.rows,
            is_stranded: backlog.has_pending_outbox && !is_served(),
            has_unused_triggers: backlog.unattended.has_triggers,
            has_ignored_events: backlog.unattended.has_custom_events,
            ..Self::default()
        }
    }

    /// Describes [`Self::awaits_first_pass`].
    pub(crate) const FIRST_PASS: &str =
        "the capture of newly declared tables and queries has not begun, and begins once they have been read";

    /// Returns whether a daemon with an external capture must not yet claim that every change gets an event. `log` is
    /// absent until the leader's reader has taken its first step.
    pub(crate) fn is_beginning(log: Option<&Self>, role: RelayRole) -> bool {
        match log {
            Some(log) => log.awaits_first_pass,
            None => matches!(role, RelayRole::Starting | RelayRole::Active),
        }
    }

    /// Returns what to do about a long [delay](Self::delay_ms).
    pub(crate) fn delay_remedy(&self) -> &'static str {
        if self.has_rollback_journal {
            "switch the application's file to WAL mode, in which the daemon reads only what has changed; if the \
             application does not allow that, capture fewer tables, or use triggers by removing capture.read_only or \
             --read-only"
        } else {
            "capture fewer or smaller tables, or use triggers by removing capture.read_only or --read-only"
        }
    }

    pub(crate) fn delay_seconds(&self) -> Option<f64> {
        self.delay_ms.map(|millis| millis as f64 / 1000.0)
    }

    /// Describes [`Self::is_locked_out`].
    pub(crate) const LOCKED_OUT: &str = "the application has locked its file exclusively, or has left a .lock \
                                         directory beside it; the daemon reads the changes when the lock is released, \
                                         which with locking_mode = EXCLUSIVE happens only when the application closes \
                                         the file";

    /// Returns what keeps the reader from reading, for a command that waits for it.
    pub(crate) fn into_hindrance(self) -> Option<String> {
        if self.is_locked_out {
            return Some(Self::LOCKED_OUT.into());
        }
        Some(self.problem).filter(|problem| !problem.is_empty())
    }
}

/// The current state of a database. Every status request clones it, so it must stay small.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LiveDatabaseStatus {
    pub phase: DatabasePhase,
    pub relay_role: RelayRole,
    /// The broker connection as the relay sees it, which is unusable until the database has been compared with the
    /// stream.
    pub connection: Option<ConnectionState>,
    /// `None` before the first connection.
    pub publish_mode: Option<PublishMode>,
    /// A description of `relay.max_rate`, if it is set.
    pub rate_limit: Option<String>,
    /// The host of another relay that publishes under the same source.
    pub duplicate_source_host: Option<String>,
    /// The number of lookups in progress.
    pub lookups: u32,
    /// Up to 100 parked aggregates per publisher.
    pub parked: Vec<Vec<ParkedAggregate>>,
    /// The total number of parked aggregates per publisher.
    pub parked_aggregates: Vec<u64>,
    /// The enabled inboxes, in configuration order.
    pub inboxes: Vec<ConsumerStatus>,
    /// The webhooks that this daemon delivers to, by name. Empty unless it is the leader.
    pub webhooks: BTreeMap<String, LiveWebhookStatus>,
    /// The scheme, host and port of each webhook in this daemon's configuration, by name.
    pub webhook_urls: BTreeMap<String, String>,
    pub problems: LiveProblems,
    pub captures: CaptureHealth,
    /// Those of the last hour.
    pub missed_changes: Vec<MissedChanges>,
    pub dropped_tables: Vec<&'static str>,
    /// Set only without a daemon, because a daemon finishes the maintenance before it does anything else.
    pub is_maintenance_unfinished: bool,
    /// Present while this daemon is responsible for the change log of an external capture.
    pub capture_log: Option<CaptureLog>,
    /// Since when another process has held the write lock.
    pub locked_since: Option<Millis>,
    /// When the disk will be full at the growth rate of the last hour, if it is filling up.
    pub disk_full_at: Option<Millis>,
    /// The same for the application's file of an external capture, if that is on another disk.
    pub application_disk_full_at: Option<Millis>,
    pub last_error: Option<String>,
    /// Present if this status covers the files of all tenants.
    pub tenants: Option<LiveTenants>,
}

impl LiveDatabaseStatus {
    /// Returns whether a capture is broken, or has missed changes in the last hour.
    pub(crate) fn has_uncaptured_changes(&self) -> bool {
        !self.captures.broken.is_empty() || !self.missed_changes.is_empty()
    }

    /// Returns the number of parked aggregates of all publishers.
    pub(crate) fn parked_total(&self) -> u64 {
        self.parked_aggregates.iter().sum()
    }

    /// Returns whether there is at least one inbox and all are connected.
    pub fn inbox_connected(&self) -> bool {
        !self.inboxes.is_empty() && self.inboxes.iter().all(|inbox| inbox.connected)
    }

    /// Returns why inboxes are disconnected, naming each consumer if there are several. Empty if all are connected.
    pub fn inbox_reason(&self) -> String {
        let disconnected = self.inboxes.iter().filter(|inbox| !inbox.reason.is_empty());
        let reasons: Vec<String> = disconnected
            .map(|inbox| match self.inboxes.len() {
                1 => inbox.reason.clone(),
                _ => format!("{}: {}", inbox.durable, inbox.reason),
            })
            .collect();
        reasons.join("; ")
    }

    /// Records a change of the connection state that the relay sees.
    pub(crate) fn record_connection_state(&mut self, state: ConnectionState) {
        if let Some(capabilities) = state.capabilities() {
            self.publish_mode = Some(PublishMode::new(capabilities.atomic_batches, false));
        }
        self.connection = Some(state);
    }

    /// Returns the estimated seconds until the disk is full, or `None` if it is not filling up.
    pub(crate) fn disk_full_in(&self, now: Millis) -> Option<f64> {
        self.disk_full_at.map(|at| seconds_until(at, now))
    }

    /// Like [`Self::disk_full_in`], for the application's disk if that is another one.
    pub(crate) fn application_disk_full_in(&self, now: Millis) -> Option<f64> {
        self.application_disk_full_at.map(|at| seconds_until(at, now))
    }
}

fn seconds_until(at: Millis, now: Millis) -> f64 {
    (at - now).max(0) as f64 / 1000.0
}

/// A handle to the live status and the heartbeats of one database. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct SharedDatabaseStatus {
    status: Arc<Mutex<LiveDatabaseStatus>>,
    loops: LoopMonitor,
    attempts: AttemptLog,
    tenant: Option<TenantName>,
    progress: Arc<AtomicU64>,
    add_tenants: Arc<OnceLock<AddTenants>>,
}

/// Adds the state of all tenants to a snapshot.
struct AddTenants(Box<dyn Fn(&mut LiveDatabaseStatus) + Send + Sync>);

impl fmt::Debug for AddTenants {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AddTenants")
    }
}

impl SharedDatabaseStatus {
    /// Creates the status of a tenant's open file.
    pub(crate) fn for_tenant(name: impl Into<TenantName>) -> Self {
        Self { tenant: Some(name.into()), ..Self::default() }
    }

    /// Returns the tenant's name, which is the `tenant` field of every log line about its file.
    pub(crate) fn tenant(&self) -> Option<&str> {
        self.tenant.as_deref()
    }

    /// Records that an event was finished, retried or pruned.
    pub(crate) fn record_progress(&self) {
        self.progress.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a number that grows with each [`record_progress`](Self::record_progress).
    pub(crate) fn progress(&self) -> u64 {
        self.progress.load(Ordering::Relaxed)
    }

    /// Makes this the status of all tenants together. `add` adds their state to a snapshot. Only the first call counts.
    pub(crate) fn include_tenants(&self, add: impl Fn(&mut LiveDatabaseStatus) + Send + Sync + 'static) {
        self.add_tenants.get_or_init(|| AddTenants(Box::new(add)));
    }

    /// Like [`snapshot`](Self::snapshot), but with the state of the tenants, which takes time in proportion to their
    /// number.
    pub(super) fn snapshot_with_tenants(&self) -> LiveDatabaseStatus {
        let mut status = self.snapshot();
        if let Some(AddTenants(add)) = self.add_tenants.get() {
            add(&mut status);
        }
        status
    }

    /// Returns a copy of the current status.
    pub fn snapshot(&self) -> LiveDatabaseStatus {
        self.update(|status| status.clone())
    }

    /// Updates the status under the lock. `change` must be short and must not block.
    pub fn update<T>(&self, change: impl FnOnce(&mut LiveDatabaseStatus) -> T) -> T {
        change(&mut self.status.lock())
    }

    /// Returns the monitor with which loops register their heartbeats.
    pub fn loops(&self) -> &LoopMonitor {
        &self.loops
    }

    /// Updates the status of one durable consumer, adding it if necessary.
    pub(crate) fn update_inbox<T>(&self, durable: &str, change: impl FnOnce(&mut ConsumerStatus) -> T) -> T {
        self.update(|status| {
            let index = status.inboxes.iter().position(|inbox| inbox.durable == durable).unwrap_or_else(|| {
                status.inboxes.push(ConsumerStatus { durable: durable.to_owned(), ..ConsumerStatus::default() });
                status.inboxes.len() - 1
            });
            change(&mut status.inboxes[index])
        })
    }

    /// Returns the log of recent failed publish attempts.
    pub(crate) fn attempts(&self) -> &AttemptLog {
        &self.attempts
    }

    /// Resets the status after the actors have stopped, and enters `phase`.
    ///
    /// What does not depend on the open database is kept: the configured inboxes, webhooks and rate limit, the
    /// duplicate source, and past errors and attempts.
    pub(crate) fn reset(&self, phase: DatabasePhase) {
        self.loops.clear();
        self.update(|status| {
            let LiveDatabaseStatus { inboxes, webhook_urls, rate_limit, duplicate_source_host, last_error, .. } =
                std::mem::take(status);
            *status = LiveDatabaseStatus {
                phase,
                inboxes,
                webhook_urls,
                rate_limit,
                duplicate_source_host,
                last_error,
                ..LiveDatabaseStatus::default()
            };
        });
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn endpoint_is_rejecting_until_it_accepts_an_event_of_any_tenant() {
        let retries = Retries { events: 3, since_accepted: 3, lasting: true, ..Retries::default() };
        let mut all = Verdicts::default();
        let mut other = Verdicts::default();
        assert!(all.is_rejecting(&retries), "after a restart");
        assert!(!all.is_rejecting(&Retries { since_accepted: 2, ..retries.clone() }));
        assert!(!all.is_rejecting(&Retries { lasting: false, ..retries.clone() }));
        (1..=5).for_each(|at| all.reject(at * 10));
        other.accept(35);
        all.merge(&other);
        assert!(!all.is_rejecting(&retries));
        all.reject(60);
        assert!(all.is_rejecting(&retries));
        assert!(!all.is_rejecting(&Retries { events: 1, ..retries }), "one event was rejected three times");
    }

    #[test]
    fn reset_clears_the_state_of_the_open_database() {
        let shared = SharedDatabaseStatus::default();
        shared.update_inbox("orders", |_| ());
        let expected = LiveDatabaseStatus { phase: DatabasePhase::Maintenance, ..shared.snapshot() };
        let _heartbeat = shared.loops().register("writer", Duration::ZERO);
        shared.update(|status| {
            status.relay_role = RelayRole::Active;
            status.locked_since = Some(1);
            status.disk_full_at = Some(2);
            status.problems.locked_by = Some("process 7".into());
            status.parked_aggregates = vec![3];
        });
        shared.reset(DatabasePhase::Maintenance);
        assert_eq!(shared.snapshot(), expected);
        assert_eq!(shared.loops().statuses(), []);
    }
}
