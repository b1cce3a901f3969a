//! The part of the live status that belongs to the process rather than to a database.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::telemetry::heartbeat::LoopMonitor;
use crate::telemetry::request_log::RequestLogs;
use outboxd_event::Millis;
use outboxd_event::jetstream::types::{ConnectionState, Outage};

/// The state of the relay's NATS connection.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct NatsStatus {
    /// False if the daemon runs without a broker. The other fields then keep their defaults.
    pub enabled: bool,
    /// There is a connection, even if publishing is not possible.
    pub connected: bool,
    /// The first attempt to connect is in progress, which is not an outage.
    pub connecting: bool,
    /// Why publishing is not possible. Empty if it is.
    pub reason: String,
    /// When the current outage began or, if publishing works, when the connection was established (RFC 3339).
    pub since: Option<String>,
    /// The version of the server.
    pub server: String,
    /// Successful connections after the first.
    pub reconnects: u64,
}

impl NatsStatus {
    pub(crate) fn can_publish(&self) -> bool {
        self.connected && self.reason.is_empty()
    }
}

impl Default for NatsStatus {
    /// NATS is enabled by default, as in the configuration.
    fn default() -> Self {
        let (reason, server) = Default::default();
        Self { enabled: true, connected: false, connecting: false, reason, since: None, server, reconnects: 0 }
    }
}

/// The running configuration and the result of the last reload.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct ConfigStatus {
    /// Starts at 1. It is 0 if no daemon is running.
    pub generation: u64,
    /// A hash of the effective values, including those from variables and flags.
    pub digest: String,
    /// A hash of the values in the configuration file alone. Empty without a file, and null if no daemon is running.
    pub file_digest: Option<String>,
    /// The result of the last reload.
    pub last_reload: LastReload,
    /// What it changed, or why it was rejected.
    pub last_reload_message: String,
    /// When it happened (RFC 3339).
    pub last_reload_at: Option<String>,
}

/// The state of the HTTP listener or the control socket.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct ListenerStatus {
    /// The address or path. Empty if not listening.
    pub listen: String,
    /// Why listening failed. Empty if it did not.
    pub problem: String,
}

/// The result of the last configuration reload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LastReload {
    /// The configuration has not been reloaded.
    #[default]
    None,
    /// The configuration was accepted, whether or not it had changed.
    Ok,
    Rejected,
}

impl fmt::Display for LastReload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The current state of the process. Every status request clones it, so it must stay small.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LiveProcessStatus {
    pub started_at: Millis,
    /// A graceful shutdown has begun.
    pub is_draining: bool,
    /// [`LiveStatus::nats`](super::LiveStatus::nats) adds `since`.
    pub nats: NatsStatus,
    /// When the current outage began or, if publishing works, when the connection was established.
    pub nats_since: Option<Millis>,
    /// The first attempt to connect to NATS has not ended yet.
    pub is_connecting: bool,
    /// The generation of the last working connection.
    pub nats_generation: Option<u64>,
    /// The largest message that both the server and the stream accept. `None` before the first connection.
    pub max_message_bytes: Option<usize>,
    pub config: ConfigStatus,
    /// When the last accepted reload took effect.
    pub config_applied_at: Option<Millis>,
    pub http: ListenerStatus,
    pub admin: ListenerStatus,
}

impl LiveProcessStatus {
    /// Updates the NATS fields from a connection state observed at `now`.
    pub(crate) fn record_connection_state(&mut self, state: &ConnectionState, now: Millis) {
        self.nats.connected = state.is_connected();
        self.is_connecting = state.is_connecting();
        let mut is_new = self.nats_since.is_none();
        if let ConnectionState::Up { generation, capabilities, .. } = state {
            let previous = self.nats_generation.replace(*generation);
            // A reload can replace the connection without an outage.
            if previous != Some(*generation) {
                is_new = true;
                self.nats.reconnects += u64::from(previous.is_some());
            }
            self.nats.server = capabilities.server_version.clone();
            self.max_message_bytes = Some(capabilities.max_message_bytes);
        }
        if let Some(Outage { since, reason }) = state.outage() {
            self.nats_since = Some(since);
            self.nats.reason = reason;
        } else if is_new || !self.nats.reason.is_empty() {
            self.nats_since = Some(now);
            self.nats.reason = String::new();
        }
    }
}

/// A handle to the live status and the heartbeats of the process. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct SharedProcessStatus {
    status: Arc<Mutex<LiveProcessStatus>>,
    loops: LoopMonitor,
    requests: RequestLogs,
}

impl SharedProcessStatus {
    /// Returns a copy of the current status.
    pub(crate) fn snapshot(&self) -> LiveProcessStatus {
        self.update(|status| status.clone())
    }

    /// Updates the status under the lock. `change` must be short and must not block.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut LiveProcessStatus) -> T) -> T {
        change(&mut self.status.lock())
    }

    /// Returns the monitor with which loops register their heartbeats.
    pub(crate) fn loops(&self) -> &LoopMonitor {
        &self.loops
    }

    /// Returns the recent requests of the webhooks, which all tenants share.
    pub(crate) fn requests(&self) -> &RequestLogs {
        &self.requests
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use super::*;
    use outboxd_event::jetstream::types::StreamCapabilities;

    pub(crate) fn up(generation: u64, unconfirmed_outage: Option<Outage>) -> ConnectionState {
        let capabilities = StreamCapabilities {
            stream: "EVENTS".into(),
            created: "then".into(),
            last_seq: 0,
            atomic_batches: false,
            max_batch: 1,
            max_message_bytes: 1 << 20,
            duplicate_window: Duration::ZERO,
            server_version: String::new(),
            replicas: 1,
            replica_shortage: None,
            round_trip: Duration::ZERO,
            store: Default::default(),
        };
        ConnectionState::Up { generation, capabilities: Arc::new(capabilities), unconfirmed_outage }
    }

    #[test]
    fn since_is_the_start_of_the_outage_or_connection() {
        let mut status = LiveProcessStatus::default();
        let outage = |since, reason: &str| Outage { since, reason: reason.into() };
        let mut since = |state: ConnectionState, now| {
            status.record_connection_state(&state, now);
            (status.nats.connected, status.nats_since.unwrap(), status.nats.reason.clone())
        };
        let none = String::new();
        assert_eq!(
            since(ConnectionState::Down { since: 10, reason: "not yet".into() }, 11),
            (false, 10, "not yet".into())
        );
        assert_eq!(since(up(1, None), 20), (true, 20, none.clone()));
        assert_eq!(since(up(1, None), 30), (true, 20, none.clone()), "the connection is unchanged");
        assert_eq!(since(up(2, None), 40), (true, 40, none.clone()), "a reload switched servers");
        assert_eq!(
            since(ConnectionState::Unusable { since: 50, reason: "full".into() }, 51),
            (true, 50, "full".into())
        );
        assert_eq!(
            since(up(2, Some(outage(50, "full"))), 60),
            (true, 50, "full".into()),
            "no ack has confirmed the recovery yet"
        );
        assert_eq!(since(up(2, None), 70), (true, 70, none.clone()));
        assert_eq!(since(up(9, None), 80), (true, 80, none));
        assert_eq!(status.nats.reconnects, 2, "only connections that worked are counted");
    }
}
