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

mod database;
mod process;
mod tenants;
mod webhook_state;

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::telemetry::heartbeat::LoopStatus;
pub(crate) use database::{
    CaptureLog, ConsumerState, ConsumerStatus, DatabasePhase, LiveDatabaseStatus, LiveProblems, LiveWebhookStatus,
    ParkedAggregate, ReturnedMessages,
};
pub use database::{RelayRole, SharedDatabaseStatus};
use outboxd_event::jetstream::types::{ConnectionState, Outage};
use outboxd_event::{Millis, time};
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
        let since = self.nats_since().map(time::rfc3339);
        let nats = NatsStatus { since, ..self.process.nats.clone() };
        let Some((connection, Outage { reason, .. })) = self.outage_of_relay() else { return nats };
        NatsStatus { connected: connection.is_connected(), reason, ..nats }
    }

    /// Returns when the state of [`nats`](Self::nats) began.
    pub(crate) fn nats_since(&self) -> Option<Millis> {
        self.outage_of_relay().map(|(_, outage)| outage.since).or(self.process.nats_since)
    }

    fn outage_of_relay(&self) -> Option<(&ConnectionState, Outage)> {
        // Shutdown closes the connection deliberately, which is not an outage.
        let connection = self.database.connection.as_ref().filter(|_| !self.process.is_draining)?;
        Some((connection, connection.outage()?))
    }

    /// Returns whether the relay has not finished its first attempt to connect.
    pub(crate) fn is_connecting(&self) -> bool {
        let nats = &self.process.nats;
        match self.database.connection.as_ref().filter(|connection| connection.outage().is_some()) {
            Some(connection) => connection.is_connecting(),
            None => nats.enabled && !nats.connected && (nats.reason.is_empty() || self.process.is_connecting),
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
