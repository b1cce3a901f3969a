//! What is set at each scrape: from the board, and from what was read of the database for it. A line of a table is all that a
//! new one needs.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Metric, Registry};

use crate::telemetry::board::{Board, Facts, State};
use crate::telemetry::logging;
use crate::telemetry::metrics::{By, Float, registered};
use outboxd_core::event::Millis;
use outboxd_core::outbox::figures::Figures;

/// Of each: its name, what the exposition says of it, and how it is read.
type Table<F> = &'static [(&'static str, &'static str, F)];

/// 1 where it is so, else 0.
const SIGNS: Table<fn(&Facts) -> bool> = &[
    ("nats_connected", "1 while the relay is connected to NATS", |f| f.nats.connected),
    ("relay_active", "1 where this daemon relays, 0 where it stands by or is off", |f| f.relay_role == "active"),
    ("paused", "1 while publishing is paused by an operator", |f| f.state == State::Paused),
    ("source_shared", "1 while another relay publishes under the same source", |f| !f.twin.is_empty()),
    ("inbox_enabled", "1 where this daemon has an inbox and does not stand by", |f| {
        !f.inboxes.is_empty() && f.relay_role != "standby"
    }),
    ("inbox_connected", "1 while every durable of the inbox pulls", Facts::inbox_connected),
    ("db_unwritable", "1 while the database cannot be written: a full disk, a lost right", |f| {
        !f.database.unwritable.is_empty()
    }),
    ("capture_incomplete", "1 while changes of a captured table make no events, and for an hour after", |f| {
        !f.database.uncaptured.is_empty()
    }),
    ("config_last_reload_successful", "0 after a rejected reload, until one is accepted", |f| {
        f.config.last_reload != "rejected"
    }),
];

/// Of the daemon.
const LEVELS: Table<fn(&Facts, Millis) -> f64> = &[
    ("parked_aggregates", "Aggregates waiting for their subject", |f, _| {
        f.parked_aggregates.iter().sum::<u64>() as f64
    }),
    ("inbox_waiting", "Inbound events that wait in the database for their turn", |f, _| {
        f.inboxes.iter().map(|inbox| inbox.waiting).sum::<u64>() as f64
    }),
    ("inbox_to_post", "Inbound events that the application gets one after the other, without any trouble", |f, _| {
        f.inboxes.iter().map(|inbox| inbox.to_post).sum::<u64>() as f64
    }),
    (
        "disk_full_in_seconds",
        "Time until the free space is used up at the pace of the last minutes, +Inf where it is not shrinking",
        |f, now| f.disk_full_in(now).unwrap_or(f64::INFINITY),
    ),
    (
        "database_locked_since_timestamp_seconds",
        "Since when another process has held the write lock, 0 where none does",
        |f, _| seconds(f.locked_since),
    ),
    ("config_last_reload_success_timestamp_seconds", "When the running configuration came into force", |f, _| {
        seconds(f.config_applied_at.max(f.started_at))
    }),
    ("start_timestamp_seconds", "When this daemon started", |f, _| seconds(f.started_at)),
];

/// Of the database.
const FIGURES: Table<fn(&Figures) -> f64> = &[
    (
        "oldest_pending_age_seconds",
        "Age of the oldest event that is due and waits for no other of its aggregate, 0 where there is none",
        |f| f.counts.outbox.oldest_pending_age_seconds,
    ),
    ("pending_bytes", "Payloads that wait to be published, about", |f| f.counts.outbox.pending_bytes as f64),
    ("held_aggregates", "Aggregates behind a failed event", |f| f.counts.outbox.held_aggregates as f64),
    ("leased_events", "Events leased by this daemon now", |f| f.counts.leased as f64),
    ("db_bytes", "Size of the database file", |f| f.sizes.bytes as f64),
    ("db_wal_bytes", "Size of the write-ahead log", |f| f.sizes.wal_bytes as f64),
    ("disk_free_bytes", "Free space where the database lies", |f| known(f.sizes.disk_free_bytes)),
    ("disk_bytes", "Size of the whole disk where the database lies", |f| known(f.sizes.disk_bytes)),
];

/// Counted elsewhere since the start of the daemon.
const TOTALS: Table<fn(&Facts) -> u64> = &[
    ("nats_reconnects", "Connections to NATS that worked, after the first one", |f| f.nats.reconnects),
    ("log_lines_dropped", "Log lines that nobody took", |_| logging::dropped_lines()),
];

fn seconds(millis: Millis) -> f64 {
    millis as f64 / 1000.0
}

fn known(bytes: Option<u64>) -> f64 {
    bytes.map_or(f64::NAN, |bytes| bytes as f64)
}

/// Each list has the order of its table.
#[derive(Debug)]
pub(super) struct Scraped {
    signs: Vec<Gauge>,
    levels: Vec<Float>,
    figures: Vec<Float>,
    totals: Vec<Counter>,
    events: By<&'static str, Float>,
    loops: Family<[(&'static str, String); 1], Float>,
    config: Family<[(&'static str, String); 2], Gauge>,
}

impl Scraped {
    pub(super) fn new(r: &mut Registry) -> Self {
        let events = ("events", "Rows of outbox_events by state; published may be a minute old");
        let loops = ("loop_last_progress_timestamp_seconds", "When each loop of the daemon was last seen alive");
        let config = ("config_info", "The running configuration");
        Self {
            signs: register(r, SIGNS),
            levels: register(r, LEVELS),
            figures: register(r, FIGURES),
            totals: register(r, TOTALS),
            events: registered(r, events, Family::default()),
            loops: registered(r, loops, Family::default()),
            config: registered(r, config, Family::default()),
        }
    }

    /// `figures` is `None` where the database could not be read: shown as NaN, never as an old value.
    pub(super) fn set(&self, board: &Board, figures: Option<&Figures>, now: Millis) {
        let facts = board.read();
        for (gauge, (.., read)) in self.signs.iter().zip(SIGNS) {
            gauge.set(i64::from(read(&facts)));
        }
        for (gauge, (.., read)) in self.levels.iter().zip(LEVELS) {
            gauge.set(read(&facts, now));
        }
        for (gauge, (.., read)) in self.figures.iter().zip(FIGURES) {
            gauge.set(figures.map_or(f64::NAN, read));
        }
        for (counter, (.., read)) in self.totals.iter().zip(TOTALS) {
            counter.inc_by(read(&facts).saturating_sub(counter.get()));
        }
        let by_state = |f: &Figures| [f.counts.outbox.pending, f.counts.outbox.failed, f.published].map(|n| n as f64);
        let counts = figures.map_or([f64::NAN; 3], by_state);
        for (state, count) in ["pending", "failed", "published"].into_iter().zip(counts) {
            self.events.get_or_create(&[("state", state)]).set(count);
        }
        self.loops.clear();
        for sign in board.loops().signs() {
            self.loops.get_or_create(&[("loop", sign.name)]).set(seconds(now) - sign.age.as_secs_f64());
        }
        self.config.clear();
        let generation = facts.config.generation.to_string();
        self.config.get_or_create(&[("digest", facts.config.digest.clone()), ("generation", generation)]).set(1);
    }
}

fn register<M: Metric + Clone + Default, F>(r: &mut Registry, lines: Table<F>) -> Vec<M> {
    lines.iter().map(|(name, help, _)| registered(r, (*name, *help), M::default())).collect()
}
