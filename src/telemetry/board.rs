//! The board: live facts of a running daemon, written by whoever knows them, read by status, metrics and health.
//!
//! Levels only, guarded by one mutex that is held for a copy; counters are in `metrics.rs`. The parts that can be serialized
//! are parts of the status as they stand here, so their fields are declared once. Their names are part of the contract.

use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};

use crate::telemetry::attempts::Attempts;
use crate::telemetry::progress::Loops;
use outboxd_core::event::Millis;
use outboxd_core::relay::pace;
use outboxd_core::relay::stream::{Link, Outage};
use outboxd_core::time;

/// State of the daemon as `status` names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum State {
    #[default]
    Starting,
    Running,
    Draining,
    Paused,
    Halted,
    /// The database is closed for `outboxd maintenance`.
    Maintenance,
}

impl State {
    pub fn as_str(self) -> &'static str {
        match self {
            State::Starting => "starting",
            State::Running => "running",
            State::Draining => "draining",
            State::Paused => "paused",
            State::Halted => "halted",
            State::Maintenance => "maintenance",
        }
    }
}

/// An aggregate that waits for its subject.
#[derive(Clone, Debug, PartialEq)]
pub struct Parked {
    pub aggregate: String,
    pub since: Millis,
    pub reason: String,
}

/// How one durable of the inbox fares; but for its name, `status` shows it as it stands here.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct InboxFacts {
    #[serde(skip)]
    pub durable: String,
    /// It pulls, and the server has taken its request.
    pub connected: bool,
    /// Why it does not pull; empty where it does.
    pub reason: String,
    /// Events that wait in the database: for another try, a table, an earlier one of their aggregate.
    pub waiting: u64,
    /// Events that the application gets one after the other, by posts; without any trouble.
    pub to_post: u64,
    /// Why the last of them waits, or why the database cannot be written; empty where all is well.
    pub trouble: String,
}

/// The link of the relay.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Nats {
    pub connected: bool,
    /// Why publishing cannot work now; empty where it can.
    pub reason: String,
    /// RFC 3339: begin of the outage, or of the connection where publishing works.
    pub since: Option<String>,
    pub server: String,
    pub reconnects: u64,
}

/// The running configuration, and the last reload.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Config {
    /// From 1; 0 while no daemon runs.
    pub generation: u64,
    pub digest: String,
    /// "ok", "rejected" or "none".
    pub last_reload: String,
    pub last_reload_message: String,
    pub last_reload_at: Option<String>,
}

/// HTTP, or the command line's socket.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Listener {
    /// The address or path that is served; empty where it is off.
    pub listen: String,
    /// Why it is not served; empty where it is.
    pub problem: String,
}

/// What is wrong with the database, in words.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DatabaseFacts {
    /// The process that holds the write lock, as far as it is known: `process 4711 (sqlite3)`.
    pub locked_by: String,
    /// Why the database cannot be written; empty where it can.
    pub unwritable: String,
    /// Tables of outboxd that somebody has dropped, and what brings them back; empty where all are there.
    pub dropped: String,
    /// Why the write-ahead log is large and stays so; empty where it does not.
    pub wal_kept: String,
    /// Changes of captured tables that have no event; empty where all have.
    pub uncaptured: String,
    /// Captured tables that have changed and that the daemon may not update (`capture.restore = false`); empty if none.
    pub capture_drift: String,
}

/// The facts. Cheap to clone: it is copied for every status.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Facts {
    pub state: State,
    pub started_at: Millis,
    pub nats: Nats,
    /// Generation of the last connection that worked.
    pub nats_generation: u64,
    /// Largest message that server and stream take, in bytes; `None` before the first connection.
    pub nats_takes: Option<usize>,
    /// "starting", "active", "standby" or "off".
    pub relay_role: String,
    /// How events are sent: [`outboxd_core::relay::pace::path`].
    pub relay_path: String,
    /// `relay.max_rate` in words; empty where there is no limit.
    pub relay_limit: String,
    /// Machine of another relay that publishes under the same source; empty where none was heard.
    pub twin: String,
    /// By publisher, at most a hundred entries each.
    pub parked: Vec<Vec<Parked>>,
    pub parked_aggregates: Vec<u64>,
    /// In the order of the configuration; none where no inbox is enabled.
    pub inboxes: Vec<InboxFacts>,
    pub config: Config,
    /// When the running configuration came into force: the start, or the last accepted reload.
    pub config_applied_at: Millis,
    pub http: Listener,
    pub admin: Listener,
    pub database: DatabaseFacts,
    /// The write lock has been held by another process since this instant; 0 where it is not.
    pub locked_since: Millis,
    pub unwritable_since: Millis,
    /// When the disk is full if everything goes on as in the last hour; 0 where it is not foreseen.
    pub disk_full_at: Millis,
    pub last_error: String,
}

impl Facts {
    /// Whether every inbox pulls; false where there is none.
    pub fn inbox_connected(&self) -> bool {
        !self.inboxes.is_empty() && self.inboxes.iter().all(|inbox| inbox.connected)
    }

    /// Why inboxes do not pull, with their durables where there are several; empty where all do.
    pub fn inbox_reason(&self) -> String {
        let silent = self.inboxes.iter().filter(|inbox| !inbox.reason.is_empty());
        let reasons: Vec<String> = silent
            .map(|inbox| match self.inboxes.len() {
                1 => inbox.reason.clone(),
                _ => format!("{}: {}", inbox.durable, inbox.reason),
            })
            .collect();
        reasons.join("; ")
    }

    /// Notes how the link to NATS is, as of `now`.
    pub fn note_link(&mut self, link: &Link, now: Millis) {
        self.nats.connected = link.is_connected();
        let mut is_new = self.nats.since.is_none();
        if let Link::Up { generation, topology, .. } = link {
            let before = std::mem::replace(&mut self.nats_generation, *generation);
            // a reload changes the connection while everything works
            if before != *generation {
                is_new = true;
                self.nats.reconnects += u64::from(before > 0);
            }
            self.nats.server = topology.server_version.clone();
            self.nats_takes = Some(topology.max_message);
            self.relay_path = pace::path(topology.atomic, false).into();
        }
        if let Some(Outage { since, reason }) = link.outage() {
            (self.nats.since, self.nats.reason) = (Some(time::rfc3339(since)), reason);
        } else if is_new || !self.nats.reason.is_empty() {
            (self.nats.since, self.nats.reason) = (Some(time::rfc3339(now)), String::new());
        }
    }

    /// Seconds until the disk is full, as foreseen; `None` where it is not.
    pub fn disk_full_in(&self, now: Millis) -> Option<f64> {
        (self.disk_full_at > 0).then(|| (self.disk_full_at - now).max(0) as f64 / 1000.0)
    }
}

/// Shared by everything in the daemon.
#[derive(Clone, Debug, Default)]
pub struct Board {
    facts: Arc<Mutex<Facts>>,
    loops: Loops,
    attempts: Attempts,
}

impl Board {
    /// A copy of the facts as they are now.
    pub fn read(&self) -> Facts {
        self.facts.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Changes some facts; `change` must be short and must not block.
    pub fn write<T>(&self, change: impl FnOnce(&mut Facts) -> T) -> T {
        change(&mut self.facts.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Changes the facts of one durable, which is new where nobody has told of it yet.
    pub fn inbox<T>(&self, durable: &str, change: impl FnOnce(&mut InboxFacts) -> T) -> T {
        self.write(|facts| {
            let at = facts.inboxes.iter().position(|inbox| inbox.durable == durable).unwrap_or_else(|| {
                facts.inboxes.push(InboxFacts { durable: durable.to_owned(), ..InboxFacts::default() });
                facts.inboxes.len() - 1
            });
            change(&mut facts.inboxes[at])
        })
    }

    /// The signs of life of the daemon's loops: each registers here, beats or rests.
    pub fn loops(&self) -> &Loops {
        &self.loops
    }

    /// What the last attempts came to that did not publish.
    pub fn attempts(&self) -> &Attempts {
        &self.attempts
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use outboxd_core::relay::stream::Topology;

    fn up(generation: u64, on_trial: Option<Outage>) -> Link {
        let topology = Topology {
            stream: "EVENTS".into(),
            created: "then".into(),
            last_seq: 0,
            atomic: false,
            max_batch: 1,
            max_message: 1 << 20,
            duplicate_window: Duration::ZERO,
            server_version: String::new(),
            replicas: 1,
        };
        Link::Up { generation, topology: Arc::new(topology), on_trial }
    }

    #[test]
    fn since_is_the_begin_of_the_outage_or_of_the_connection() {
        let mut facts = Facts::default();
        let outage = |since, reason: &str| Outage { since, reason: reason.into() };
        let mut since = |link: Link, now| {
            facts.note_link(&link, now);
            (
                facts.nats.connected,
                facts.nats.since.as_deref().and_then(time::parse).unwrap(),
                facts.nats.reason.clone(),
            )
        };
        let none = String::new();
        assert_eq!(since(Link::Down { since: 10, reason: "not yet".into() }, 11), (false, 10, "not yet".into()));
        assert_eq!(since(up(1, None), 20), (true, 20, none.clone()));
        assert_eq!(since(up(1, None), 30), (true, 20, none.clone()), "the stream has grown");
        assert_eq!(since(up(2, None), 40), (true, 40, none.clone()), "another server, by a reload");
        assert_eq!(since(Link::Unusable { since: 50, reason: "full".into() }, 51), (true, 50, "full".into()));
        assert_eq!(since(up(2, Some(outage(50, "full"))), 60), (true, 50, "full".into()), "not proven yet");
        assert_eq!(since(up(2, None), 70), (true, 70, none.clone()));
        assert_eq!(since(up(9, None), 80), (true, 80, none));
        assert_eq!(facts.nats.reconnects, 2, "over the others nothing worked");
    }
}
