//! The live status of a running daemon.
//!
//! The status has two parts, each with its own lock and heartbeats. [`SharedProcessStatus`] covers the NATS connection,
//! the configuration and the listeners. [`SharedDatabaseStatus`] covers one database, and is the only part that its
//! actors can reach. `status`, the metrics and the health checks read both through [`SharedStatus`].
//!
//! The status holds current values only. Counters are in [`metrics`](super::metrics).
//!
//! The serializable types are embedded directly in the JSON status, so their field names and values are a public
//! interface. In these types an empty string means that a value is absent.

mod activity;
mod captures;
mod database;
mod process;
mod tenants;
mod webhook_state;

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::telemetry::heartbeat::LoopStatus;
pub(crate) use activity::Activity;
pub(crate) use database::{
    CaptureLog, ConsumerState, ConsumerStatus, DatabasePhase, DatabaseProblems, LiveDatabaseStatus, LiveWebhookStatus,
    ParkedAggregate, ReturnedMessages, loss_remedy,
};
pub use database::{RelayRole, SharedDatabaseStatus};
use outboxd_event::jetstream::types::Outage;
use outboxd_event::time;
pub(crate) use process::{
    ConfigStatus, LastReload, ListenerStatus, LiveProcessStatus, NatsStatus, SharedProcessStatus,
};
pub(crate) use tenants::{LiveTenants, TenantCounts};
pub(crate) use webhook_state::WebhookState;

/// The state of the daemon, as shown by `status`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum DaemonState {
    /// No daemon is running.
    Stopped,
    #[default]
    Starting,
    Running,
    /// The daemon is finishing the work in flight before it exits.
    Draining,
    /// An operator has paused publishing.
    Paused,
    /// Nothing is published or written because the database is corrupt.
    Halted,
    /// The database is closed for `outboxd maintenance`.
    Maintenance,
    /// A value from a newer daemon that this version does not know.
    #[serde(other)]
    Unknown,
}

impl fmt::Display for DaemonState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Handles to the status of the process and of its database. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct SharedStatus {
    pub process: SharedProcessStatus,
    pub database: SharedDatabaseStatus,
}

impl SharedStatus {
    /// Returns a copy of the current status.
    pub(crate) fn snapshot(&self) -> LiveStatus {
        LiveStatus { process: self.process.snapshot(), database: self.database.snapshot_with_tenants() }
    }

    /// Returns the state of every loop.
    pub(crate) fn loop_statuses(&self) -> Vec<LoopStatus> {
        [self.database.loops().statuses(), self.process.loops().statuses()].concat()
    }

    /// Returns the loops that have exceeded their timeout.
    pub(crate) fn stuck_loops(&self) -> Vec<LoopStatus> {
        [self.database.loops().stuck(), self.process.loops().stuck()].concat()
    }
}

/// A snapshot of [`SharedStatus`]. Its methods derive the values that depend on both parts.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LiveStatus {
    pub process: LiveProcessStatus,
    pub database: LiveDatabaseStatus,
}

impl LiveStatus {
    /// Returns the state of the daemon. Shutdown takes precedence over the phase of the database.
    pub(crate) fn state(&self) -> DaemonState {
        match self.database.phase {
            _ if self.process.is_draining => DaemonState::Draining,
            DatabasePhase::Starting => DaemonState::Starting,
            DatabasePhase::Running => DaemonState::Running,
            DatabasePhase::Paused => DaemonState::Paused,
            DatabasePhase::Maintenance => DaemonState::Maintenance,
            DatabasePhase::Halted => DaemonState::Halted,
        }
    }

    /// Returns the state of the NATS connection as it applies to the database, whose relay may be unable to use a
    /// working connection.
    pub(crate) fn nats(&self) -> NatsStatus {
        let nats = self.process.nats.clone();
        // Shutdown closes the connection deliberately, which is not an outage.
        if self.process.is_draining {
            return nats;
        }
        let Some(connection) = &self.database.connection else { return nats };
        let Some(Outage { since, reason }) = connection.outage() else { return nats };
        NatsStatus { connected: connection.is_connected(), reason, since: Some(time::rfc3339(since)), ..nats }
    }

    /// Returns whether the relay has not finished its first attempt to connect.
    pub(crate) fn is_connecting(&self) -> bool {
        let nats = &self.process.nats;
        match self.database.connection.as_ref().filter(|connection| connection.outage().is_some()) {
            Some(connection) => connection.is_connecting(),
            None => nats.enabled && !nats.connected && (nats.reason.is_empty() || self.process.is_connecting),
        }
    }

    /// Describes in one line what the daemon is doing or waiting for. The line starts with the state.
    pub(crate) fn summary(&self) -> String {
        let state = self.state();
        let database = &self.database;
        let unavailable = database.webhooks.iter().filter(|(_, webhook)| webhook.outage.is_some());
        let activity = Activity {
            state,
            nats: &self.nats(),
            problems: &database.described_problems(),
            unavailable_webhooks: unavailable.map(|(name, _)| name).collect(),
            duplicate_source_host: database.duplicate_source_host.as_deref(),
            relay_role: database.relay_role,
            tenants: database.tenants.clone(),
            is_locked: database.locked_since.is_some(),
            last_reload: self.process.config.last_reload,
        };
        match activity.to_string() {
            text if text.is_empty() => state.to_string(),
            text => format!("{state}; {text}"),
        }
    }

    /// Returns the status of a healthy leader.
    #[cfg(test)]
    pub(crate) fn healthy_leader() -> Self {
        let mut status = Self::default();
        status.process.nats.connected = true;
        status.database.phase = DatabasePhase::Running;
        status.database.relay_role = RelayRole::Active;
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_event::jetstream::types::ConnectionState;

    #[test]
    fn summary_names_what_the_daemon_waits_for() {
        let mut status = LiveStatus::healthy_leader();
        status.process.nats.connected = false;
        status.process.nats.reason = "connection refused".into();
        assert_eq!(status.summary(), "running; waiting for NATS: connection refused");
        status.process.nats.reason.clear();
        status.process.nats.connected = true;
        status.process.config.last_reload = LastReload::Rejected;
        assert!(status.summary().starts_with("running; connected to NATS; the last reload was rejected"));
    }

    #[test]
    fn outage_of_the_database_does_not_reset_the_connection_time() {
        let mut status = LiveStatus::healthy_leader();
        status.process.record_connection_state(&process::tests::up(1, None), 10);
        let connected = status.nats();
        assert_eq!(connected.since, Some(time::rfc3339(10)));
        status.database.record_connection_state(ConnectionState::Unusable { since: 50, reason: "comparing".into() });
        let blocked = NatsStatus { reason: "comparing".into(), since: Some(time::rfc3339(50)), ..connected.clone() };
        assert_eq!(status.nats(), blocked);
        status.database.record_connection_state(process::tests::up(1, None));
        assert_eq!(status.nats(), connected);
    }
}
