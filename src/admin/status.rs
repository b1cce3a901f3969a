//! What `status` and `/v1/status` show: one shape, put together from the board and from the database.
//!
//! While the daemon is down the same shape is filled from the file alone. Field names are part of the contract; more
//! may be added.

mod capture;

use serde::{Deserialize, Serialize};

use crate::admin::trouble::{self, Trouble};
use crate::telemetry::board::{Config, DatabaseFacts, Facts, InboxFacts, Listener, Nats};
pub use capture::{BACKFILL_MISSED, CaptureStatus, WithheldColumns};
use outboxd_core::event::Millis;
use outboxd_core::outbox::figures::{DurableCounts, Figures, InboxCounts, OutboxCounts, Sizes};
use outboxd_core::time;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// "stopped", "starting", "running", "draining", "paused", "maintenance" or "halted".
    pub state: String,
    /// What it does or waits for, in words.
    pub doing: String,
    pub last_error: String,
    pub version: String,
    /// Name of this machine.
    #[serde(default)]
    pub host: String,
    pub pid: Option<u32>,
    /// RFC 3339; `None` while stopped.
    pub started_at: Option<String>,
    pub uptime_seconds: f64,
    pub source: String,
    /// RFC 3339, "until resume", or `None` where it is not paused.
    pub paused_until: Option<String>,
    pub nats: Nats,
    pub outbox: Outbox,
    pub relay: Relay,
    pub inbox: Inbox,
    /// Over the last half minute.
    pub rates: Rates,
    pub config: Config,
    pub http: Listener,
    pub admin: Listener,
    pub database: Database,
    #[serde(default)]
    pub capture: CaptureStatus,
    /// Loops that made no progress within their bound.
    pub stuck: Vec<String>,
    /// What a person should know, the worst first.
    #[serde(default)]
    pub troubles: Vec<Trouble>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Outbox {
    #[serde(flatten)]
    pub counts: OutboxCounts,
    pub published: u64,
    pub parked_aggregates: u64,
    /// Some of them.
    pub parked: Vec<Parked>,
}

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
    /// Machine of another relay that publishes under the same source: one of them is a copy. Empty where none was heard.
    #[serde(default)]
    pub twin: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Inbox {
    pub connected: bool,
    pub reason: String,
    #[serde(flatten)]
    pub counts: InboxCounts,
    /// One by one; those that the configuration does not name any more keep their figures.
    #[serde(default)]
    pub durables: Vec<Durable>,
}

/// One durable of the inbox: what is on record of it, and how it fares.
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
    /// Events that came by HTTP.
    #[serde(default)]
    pub ingested_per_second: f64,
}

/// What an older daemon does not tell of it has its default.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Database {
    pub path: String,
    #[serde(flatten)]
    pub sizes: Sizes,
    /// For how long another process has held the write lock; 0 where none does.
    pub locked_seconds: f64,
    #[serde(flatten)]
    pub facts: DatabaseFacts,
    /// The views, triggers and indexes of outboxd that are missing; empty if there are none.
    pub missing: String,
    /// Until the disk is full, if it goes on filling up as it does now; `None` where it does not.
    pub disk_full_in_seconds: Option<f64>,
}

impl Status {
    /// Of a running daemon.
    pub fn running(facts: &Facts, figures: &Figures, stuck: Vec<String>, now: Millis) -> Self {
        let age = |since: Millis| if since > 0 { (now - since).max(0) as f64 / 1000.0 } else { 0.0 };
        let parked = facts.parked.iter().flatten().take(100).map(|p| Parked {
            aggregate: p.aggregate.clone(),
            since: instant(p.since),
            reason: p.reason.clone(),
        });
        let mut status = Self {
            state: facts.state.as_str().into(),
            doing: crate::telemetry::notify::status_line(facts),
            last_error: facts.last_error.clone(),
            pid: Some(std::process::id()),
            started_at: instant(facts.started_at),
            uptime_seconds: age(facts.started_at),
            nats: facts.nats.clone(),
            config: Config { last_reload: word_or(&facts.config.last_reload, "none"), ..facts.config.clone() },
            http: facts.http.clone(),
            admin: facts.admin.clone(),
            stuck,
            ..Self::from_file(figures)
        };
        status.outbox.parked = parked.collect();
        status.outbox.parked_aggregates = facts.parked_aggregates.iter().sum();
        status.inbox.connected = facts.inbox_connected();
        status.inbox.reason = facts.inbox_reason();
        for inbox in &facts.inboxes {
            let durables = &mut status.inbox.durables;
            let at = durables.iter().position(|d| d.counts.durable == inbox.durable).unwrap_or_else(|| {
                let counts = DurableCounts { durable: inbox.durable.clone(), ..DurableCounts::default() };
                durables.push(Durable { counts, ..Durable::default() });
                durables.len() - 1
            });
            durables[at].facts.clone_from(inbox);
        }
        let mut path = vec![&*facts.relay_path, &*facts.relay_limit];
        path.retain(|part| !part.is_empty());
        status.relay = Relay {
            role: word_or(&facts.relay_role, "off"),
            leased: figures.counts.leased,
            path: path.join(", "),
            twin: facts.twin.clone(),
        };
        status.database = Database {
            locked_seconds: age(facts.locked_since),
            facts: facts.database.clone(),
            disk_full_in_seconds: facts.disk_full_in(now),
            ..status.database
        };
        status.troubles = trouble::find(&status);
        status
    }

    /// Of a database that no daemon serves.
    pub fn stopped(figures: &Figures, http_listen: &str) -> Self {
        let mut status = Self {
            state: "stopped".into(),
            doing: "no daemon runs; figures are from the database".into(),
            http: Listener { listen: http_listen.into(), problem: String::new() },
            ..Self::from_file(figures)
        };
        status.troubles = trouble::find(&status);
        status
    }

    fn from_file(figures: &Figures) -> Self {
        let Figures { path, counts, published, sizes, captures, missing } = figures;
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

fn word_or(word: &str, other: &str) -> String {
    if word.is_empty() { other.into() } else { word.into() }
}

fn instant(at: Millis) -> Option<String> {
    (at > 0).then(|| time::rfc3339(at))
}

/// The end of a pause in words.
pub(super) fn paused_until(end: Millis) -> String {
    if end == Millis::MAX { "until resume".into() } else { time::rfc3339(end) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::board::{self, State};
    use outboxd_core::outbox::figures::Counts;
    use serde_json::Value;

    /// Every field that programs outside rely on.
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
    fn every_field_of_the_contract_is_there_in_every_state() {
        let mut figures = Figures::default();
        figures.counts.outbox.pending = 3;
        let stopped = serde_json::to_value(Status::stopped(&figures, "127.0.0.1:8787")).unwrap();
        let running = serde_json::to_value(Status::running(&Facts::default(), &figures, vec![], 0)).unwrap();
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
        let facts = Facts {
            state: State::Running,
            parked: vec![vec![parked(1_000)], vec![], vec![parked(2_000)]],
            parked_aggregates: vec![150, 0, 1],
            ..Facts::default()
        };
        let status = Status::running(&facts, &Figures::default(), vec![], 5_000);
        assert_eq!(status.outbox.parked_aggregates, 151);
        assert_eq!(status.outbox.parked.len(), 2);
        assert_eq!(status.outbox.parked[0].since.as_deref(), Some("1970-01-01T00:00:01.000Z"));
    }

    #[test]
    fn ages_are_seconds_and_never_negative() {
        let facts = Facts { started_at: 10_000, locked_since: 14_500, ..Facts::default() };
        let status = Status::running(&facts, &Figures::default(), vec![], 15_000);
        assert_eq!((status.uptime_seconds, status.database.locked_seconds), (5.0, 0.5));
        let early = Status::running(&facts, &Figures::default(), vec![], 1);
        assert_eq!(early.uptime_seconds, 0.0);
    }

    #[test]
    fn a_pause_without_an_end_says_so() {
        let until = |at| {
            let counts = Counts { paused_until: at, ..Counts::default() };
            Status::stopped(&Figures { counts, ..Figures::default() }, "").paused_until
        };
        assert_eq!(until(None), None);
        assert_eq!(until(Some(Millis::MAX)).as_deref(), Some("until resume"));
        assert_eq!(until(Some(86_400_000)).as_deref(), Some("1970-01-02T00:00:00.000Z"));
    }
}
