//! The live status of a running daemon.
//!
//! Components write to [`SharedStatus`], and `status`, the metrics and the health checks read from it. It holds current
//! values only, behind one mutex that is held just long enough to copy or update them. Counters are in
//! [`metrics`](super::metrics).
//!
//! The serializable types are embedded directly in the JSON status, so their field names are a public interface.

use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};

use crate::telemetry::attempts::AttemptLog;
use crate::telemetry::heartbeat::LoopMonitor;
use outboxd_core::event::Millis;
use outboxd_core::event::time;
use outboxd_core::jetstream::types::{ConnectionState, Outage};
use outboxd_core::publisher::batch_tuner;

/// The state of the daemon, as shown by `status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum DaemonState {
    #[default]
    Starting,
    Running,
    Draining,
    Paused,
    Halted,
    /// The database is closed for `outboxd maintenance`.
    Maintenance,
}

impl DaemonState {
    pub fn as_str(self) -> &'static str {
        match self {
            DaemonState::Starting => "starting",
            DaemonState::Running => "running",
            DaemonState::Draining => "draining",
            DaemonState::Paused => "paused",
            DaemonState::Halted => "halted",
            DaemonState::Maintenance => "maintenance",
        }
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
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConsumerStatus {
    #[serde(skip)]
    pub durable: String,
    /// The server has accepted the consumer's pull request.
    pub connected: bool,
    /// Why the consumer is not pulling. Empty if it is.
    pub reason: String,
    /// Events queued in the database until a retry is due, a table exists, or an earlier event of their aggregate is
    /// done.
    pub waiting: u64,
    /// Events queued for HTTP delivery to the application, with no error so far.
    pub to_post: u64,
    /// Why the most recent waiting event is delayed, or why the database is not writable. Empty if there is no problem.
    pub trouble: String,
}

/// The state of the relay's NATS connection.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NatsStatus {
    pub connected: bool,
    /// Why publishing is not possible. Empty if it is.
    pub reason: String,
    /// When the current outage began or, if publishing works, when the connection was established (RFC 3339).
    pub since: Option<String>,
    pub server: String,
    pub reconnects: u64,
}

/// The running configuration and the result of the last reload.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ConfigStatus {
    /// Starts at 1. It is 0 if no daemon is running.
    pub generation: u64,
    pub digest: String,
    /// "ok", "rejected" or "none".
    pub last_reload: String,
    pub last_reload_message: String,
    pub last_reload_at: Option<String>,
}

/// The state of the HTTP listener or the control socket.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ListenerStatus {
    /// The address or path. Empty if not listening.
    pub listen: String,
    /// Why listening failed. Empty if it did not.
    pub problem: String,
}

/// Descriptions of problems with the database. An empty string means that there is no such problem.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DatabaseProblems {
    /// The process that holds the write lock, if known, for example `process 4711 (sqlite3)`.
    pub locked_by: String,
    /// Why the database is not writable.
    pub unwritable: String,
    /// Which of outboxd's tables were dropped, and how to recreate them.
    pub dropped: String,
    /// Why the WAL is large and cannot be truncated.
    pub wal_kept: String,
    /// Changes to captured tables that have no event.
    pub uncaptured: String,
    /// Captured tables that have changed and that the daemon may not update (`capture.restore = false`).
    pub capture_drift: String,
}

/// The fields of [`SharedStatus`]. Every status request clones them, so they must stay small.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LiveStatus {
    pub state: DaemonState,
    pub started_at: Millis,
    pub nats: NatsStatus,
    /// The generation of the last working connection.
    pub nats_generation: u64,
    /// The largest message that both the server and the stream accept. `None` before the first connection.
    pub max_message_bytes: Option<usize>,
    /// "starting", "active", "standby" or "off".
    pub relay_role: String,
    /// The publishing mode, as described by [`outboxd_core::publisher::batch_tuner::path`].
    pub relay_path: String,
    /// A description of `relay.max_rate`. Empty if there is no limit.
    pub relay_limit: String,
    /// The host of another relay that publishes under the same source. Empty if none was detected.
    pub duplicate_source_host: String,
    /// Up to 100 parked aggregates per publisher.
    pub parked: Vec<Vec<ParkedAggregate>>,
    /// The total number of parked aggregates per publisher.
    pub parked_aggregates: Vec<u64>,
    /// The enabled inboxes, in configuration order.
    pub inboxes: Vec<ConsumerStatus>,
    pub config: ConfigStatus,
    /// When the last accepted reload took effect, or 0 if there was none.
    pub config_applied_at: Millis,
    pub http: ListenerStatus,
    pub admin: ListenerStatus,
    pub database: DatabaseProblems,
    /// When another process acquired the write lock, or 0 if none holds it.
    pub locked_since: Millis,
    pub unwritable_since: Millis,
    /// When the disk will be full at the growth rate of the last hour, or 0 if it is not filling up.
    pub disk_full_at: Millis,
    pub last_error: String,
}

impl LiveStatus {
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

    /// Updates the NATS fields from a connection state observed at `now`.
    pub fn record_connection_state(&mut self, link: &ConnectionState, now: Millis) {
        self.nats.connected = link.is_connected();
        let mut is_new = self.nats.since.is_none();
        if let ConnectionState::Up { generation, capabilities: topology, .. } = link {
            let before = std::mem::replace(&mut self.nats_generation, *generation);
            // A reload can replace the connection without an outage.
            if before != *generation {
                is_new = true;
                self.nats.reconnects += u64::from(before > 0);
            }
            self.nats.server = topology.server_version.clone();
            self.max_message_bytes = Some(topology.max_message_bytes);
            self.relay_path = batch_tuner::publish_mode(topology.atomic_batches, false).into();
        }
        if let Some(Outage { since, reason }) = link.outage() {
            (self.nats.since, self.nats.reason) = (Some(time::rfc3339(since)), reason);
        } else if is_new || !self.nats.reason.is_empty() {
            (self.nats.since, self.nats.reason) = (Some(time::rfc3339(now)), String::new());
        }
    }

    /// Returns the estimated seconds until the disk is full, or `None` if it is not filling up.
    pub fn disk_full_in(&self, now: Millis) -> Option<f64> {
        (self.disk_full_at > 0).then(|| (self.disk_full_at - now).max(0) as f64 / 1000.0)
    }
}

/// A handle to the daemon's live status. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct SharedStatus {
    inner: Arc<Mutex<LiveStatus>>,
    loops: LoopMonitor,
    attempts: AttemptLog,
}

impl SharedStatus {
    /// Returns a copy of the current status.
    pub fn snapshot(&self) -> LiveStatus {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Updates the status under the lock. `change` must be short and must not block.
    pub fn update<T>(&self, change: impl FnOnce(&mut LiveStatus) -> T) -> T {
        change(&mut self.inner.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Updates the status of one durable consumer, adding it if necessary.
    pub fn update_inbox<T>(&self, durable: &str, change: impl FnOnce(&mut ConsumerStatus) -> T) -> T {
        self.update(|status| {
            let index = status.inboxes.iter().position(|inbox| inbox.durable == durable).unwrap_or_else(|| {
                status.inboxes.push(ConsumerStatus { durable: durable.to_owned(), ..ConsumerStatus::default() });
                status.inboxes.len() - 1
            });
            change(&mut status.inboxes[index])
        })
    }

    /// Returns the monitor with which the daemon's loops register their heartbeats.
    pub fn loops(&self) -> &LoopMonitor {
        &self.loops
    }

    /// Returns the log of recent failed publish attempts.
    pub fn attempts(&self) -> &AttemptLog {
        &self.attempts
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use outboxd_core::jetstream::types::StreamCapabilities;

    fn up(generation: u64, on_trial: Option<Outage>) -> ConnectionState {
        let topology = StreamCapabilities {
            stream: "EVENTS".into(),
            created: "then".into(),
            last_seq: 0,
            atomic_batches: false,
            max_batch: 1,
            max_message_bytes: 1 << 20,
            duplicate_window: Duration::ZERO,
            server_version: String::new(),
            replicas: 1,
        };
        ConnectionState::Up { generation, capabilities: Arc::new(topology), unconfirmed_outage: on_trial }
    }

    #[test]
    fn since_is_the_start_of_the_outage_or_connection() {
        let mut status = LiveStatus::default();
        let outage = |since, reason: &str| Outage { since, reason: reason.into() };
        let mut since = |link: ConnectionState, now| {
            status.record_connection_state(&link, now);
            (
                status.nats.connected,
                status.nats.since.as_deref().and_then(time::parse).unwrap(),
                status.nats.reason.clone(),
            )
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
