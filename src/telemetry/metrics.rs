//! Metrics in the OpenMetrics text form: counters and histograms that the actors feed, gauges set at each scrape.
//!
//! Each is declared once: a line of [`counters`], a [`Labelled`] in [`Metrics::new`], a line of a table in `scraped.rs`.
//!
//! Names are part of the contract with dashboards and alerts: prefix `outboxd_`, base units, `_total`. Never an event
//! id, an aggregate or a subject as a label: every label value is one of a closed list in this program's text.

use std::fmt::{Debug, Write as _};
use std::hash::Hash;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelValue;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Metric, Registry};

use crate::telemetry::board::Board;
use outboxd_core::event::Millis;
use outboxd_core::inbox::identity::Cause;
use outboxd_core::outbox::figures::Figures;
use outboxd_core::outbox::retention;
use outboxd_core::relay::decide::{Class, Duplicate, Outcome};

mod scraped;

use scraped::Scraped;

/// Media type of what [`Metrics::render`] returns.
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

type Float = Gauge<f64, AtomicU64>;

/// Values of a label. Their names are what the exposition shows.
macro_rules! values {
    ($(#[$doc:meta])* $name:ident { $($(#[$of:meta])* $value:ident,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
        #[expect(non_camel_case_types, reason = "the names are the label values")]
        pub enum $name {
            $($(#[$of])* $value,)*
        }

        impl $name {
            pub const ALL: &[Self] = &[$(Self::$value),*];
        }
    };
}

values! {
    /// What one publish came to.
    AttemptResult {
        stored,
        duplicate,
        collision,
        not_sent,
        unknown,
        known_id,
        refused_outage,
        refused_subject,
        refused_row,
        refused_counted,
    }
}

impl From<&Outcome> for AttemptResult {
    fn from(outcome: &Outcome) -> Self {
        match outcome {
            Outcome::Stored { duplicate: Duplicate::No, .. } => Self::stored,
            Outcome::Stored { duplicate: Duplicate::Same | Duplicate::Gone, .. } => Self::duplicate,
            Outcome::Collision { .. } => Self::collision,
            Outcome::NotSent => Self::not_sent,
            Outcome::Unknown { .. } => Self::unknown,
            Outcome::RunRefused => Self::known_id,
            Outcome::Refused { class: Class::Outage, .. } => Self::refused_outage,
            Outcome::Refused { class: Class::Subject | Class::Forbidden, .. } => Self::refused_subject,
            Outcome::Refused { class: Class::Row, .. } => Self::refused_row,
            Outcome::Refused { class: Class::Counted, .. } => Self::refused_counted,
        }
    }
}

values! {
    /// Why an event failed, as a class.
    FailReason {
        /// The row's own fault: too large, illegal header or subject.
        row,
        /// The stream holds another message under its id.
        collision,
        /// Attempts and time were both exceeded.
        exhausted,
    }
}

values! {
    /// For whom a transaction of the daemon held the database's write lock.
    Holder {
        /// Leases and what became of them.
        relay,
        inbox,
        /// Events and assets that came by HTTP.
        ingest,
        retention,
        /// Commands, and trials whether the file can be written.
        operator,
        /// More than one of them, committed together.
        several,
    }
}

values! {
    /// What became of an event that came by HTTP.
    Taken {
        created,
        exists,
        conflict,
        refused,
    }
}

values! {
    /// Why a request to change something was turned away before its content was looked at, or without a commit.
    Turned {
        cross_site,
        unauthorised,
        /// Too much waited at the writer.
        busy,
        /// The commit was not there in time.
        late,
        stopping,
    }
}

/// Exports a metric; what is given back counts for it.
fn registered<M: Metric + Clone>(r: &mut Registry, (name, help): (&str, &str), metric: M) -> M {
    r.register(name, help, metric.clone());
    metric
}

/// A metric for each value of one label.
type By<T, M> = Family<[(&'static str, T); 1], M>;

/// A counter for each value of one label.
#[derive(Debug)]
struct Labelled<T> {
    label: &'static str,
    counters: By<T, Counter>,
    /// Those that are known from the start: the family takes a lock and a hash to find one.
    known: Vec<(T, Counter)>,
}

impl<T: Copy + Debug + Eq + Hash + EncodeLabelValue + Send + Sync + 'static> Labelled<T> {
    /// All of `values` begin at zero: alerts on an increase need the first sample.
    fn new(r: &mut Registry, named: (&str, &str), label: &'static str, values: &[T]) -> Self {
        let counters: By<T, Counter> = registered(r, named, Family::default());
        let known = values.iter().map(|value| (*value, counters.get_or_create_owned(&[(label, *value)]))).collect();
        Self { label, counters, known }
    }

    fn add(&self, value: T, more: u64) {
        match self.known.iter().find(|(known, _)| *known == value) {
            Some((_, counter)) => counter.inc_by(more),
            None => self.counters.get_or_create(&[(self.label, value)]).inc_by(more),
        };
    }

    fn get(&self, value: T) -> u64 {
        self.counters.get_or_create(&[(self.label, value)]).get()
    }
}

/// Counters without a label, each with the method that adds to it.
macro_rules! counters {
    ($($name:ident: $help:literal;)*) => {
        #[derive(Debug)]
        struct Counters {
            $($name: Counter,)*
        }

        impl Counters {
            fn new(r: &mut Registry) -> Self {
                Self { $($name: registered(r, (stringify!($name), $help), Counter::default()),)* }
            }
        }

        impl Metrics {
            $(#[doc = $help]
            pub fn $name(&self, more: u64) {
                self.0.counters.$name.inc_by(more);
            })*
        }
    };
}

counters! {
    published: "Events settled as published";
    retries: "Counted failures that will be tried again";
    lease_expiries: "Leases that ran out before they were settled";
    inbox_applied: "Inbound messages whose effect was committed";
    inbox_duplicates: "Inbound messages processed before";
    inbox_unmatched: "Inbound messages that no handler was for";
    inbox_stale: "Inbound events that changed nothing, most often because a later state was there already";
    inbox_version_jumps: "Inbound events whose version lies far above the one before of their source and aggregate";
    inbox_missed: "Messages that the stream dropped before the inbox saw them";
    inbox_emptied: "Dead letters whose content was not kept, because there are too many";
}

/// Counts since the start of the daemon.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub published: u64,
    pub applied: u64,
    /// Events that came by HTTP and are in the outbox.
    pub ingested: u64,
}

/// How many events took how long from their commit to their acknowledgement, by bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Deliveries([u64; DELIVERY_BUCKETS.len() + 1]);

impl Deliveries {
    /// The time in seconds within which this share of the events since `before` was acknowledged; `None` where there was
    /// none. Within a bucket they are taken to be spread evenly; above the last one its bound is all that is known.
    pub fn quantile_since(&self, before: &Self, share: f64) -> Option<f64> {
        let counts: Vec<u64> = self.0.iter().zip(before.0).map(|(now, before)| now.saturating_sub(before)).collect();
        let total: u64 = counts.iter().sum();
        if total == 0 {
            return None;
        }
        let wanted = total as f64 * share;
        let (mut below, mut floor) = (0.0, 0.0);
        for (count, bound) in counts.iter().map(|count| *count as f64).zip(DELIVERY_BUCKETS) {
            if count > 0.0 && below + count >= wanted {
                return Some(floor + (bound - floor) * (wanted - below) / count);
            }
            (below, floor) = (below + count, bound);
        }
        Some(floor)
    }
}

/// The handle that actors call. Cheap to clone; no call blocks for longer than a histogram's bucket search.
#[derive(Clone, Debug)]
pub struct Metrics(Arc<Registered>);

#[derive(Debug)]
struct Registered {
    counters: Counters,
    attempts: Labelled<AttemptResult>,
    failed: Labelled<FailReason>,
    ingested: Labelled<Taken>,
    http_turned_away: Labelled<Turned>,
    inbox_dead: Labelled<&'static str>,
    pruned: Labelled<&'static str>,
    actor_restarts: Labelled<&'static str>,
    publish_duration: Histogram,
    delivery_latency: Histogram,
    /// The same by bucket, the last one for what is above all: the library does not let its own be read.
    delivered: [AtomicU64; DELIVERY_BUCKETS.len() + 1],
    ingest_commit: Histogram,
    write_lock: By<Holder, Histogram>,
    write_lock_longest: By<Holder, Float>,
    scraped: Scraped,
    /// Held for one scrape, so that two of them do not mix their gauges.
    registry: Mutex<Registry>,
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl Metrics {
    pub fn new() -> Self {
        let mut registry = Registry::with_prefix("outboxd");
        let r = &mut registry;
        let attempts = ("publish_attempts", "Publishes by what they came to");
        let failed = ("failed", "Events that failed for good");
        let ingested = ("ingested_events", "Events that came by HTTP, by what became of them");
        let turned_away = ("http_turned_away", "Requests that were turned away before they were served");
        let inbox_dead = ("inbox_dead", "Inbound messages that became dead letters");
        let pruned = ("pruned_rows", "Rows removed by retention");
        let restarts = ("actor_restarts", "Crashed actors that were started again");
        let publish =
            ("publish_duration_seconds", "Time from sending a message, or a run of one aggregate, to its answer");
        let delivery = (
            "delivery_latency_seconds",
            "Time from the commit of an event (created_at) to its acknowledgement by JetStream",
        );
        let commit = (
            "ingest_commit_duration_seconds",
            "Time from a request, array or group of lines read to its commit on disk",
        );
        let lock = (
            "write_lock_seconds",
            "Time for which a transaction of this daemon held the write lock of the database, its commit included",
        );
        let longest = ("write_lock_longest_seconds", "The longest of these since the start");
        // in this order they are exported
        let inner = Registered {
            attempts: Labelled::new(r, attempts, "result", AttemptResult::ALL),
            failed: Labelled::new(r, failed, "reason", FailReason::ALL),
            ingested: Labelled::new(r, ingested, "result", Taken::ALL),
            http_turned_away: Labelled::new(r, turned_away, "reason", Turned::ALL),
            inbox_dead: Labelled::new(r, inbox_dead, "reason", &Cause::LABELS),
            pruned: Labelled::new(r, pruned, "table", &retention::Class::ALL.map(retention::Class::table)),
            actor_restarts: Labelled::new(r, restarts, "actor", &ACTORS),
            scraped: Scraped::new(r),
            counters: Counters::new(r),
            publish_duration: registered(r, publish, Histogram::new(PUBLISH_BUCKETS)),
            delivery_latency: registered(r, delivery, Histogram::new(DELIVERY_BUCKETS)),
            delivered: std::array::from_fn(|_| AtomicU64::new(0)),
            ingest_commit: registered(r, commit, Histogram::new(PUBLISH_BUCKETS)),
            write_lock: registered(r, lock, Family::new_with_constructor(|| Histogram::new(LOCK_BUCKETS))),
            write_lock_longest: registered(r, longest, Family::default()),
            registry: Mutex::default(),
        };
        r.register("build", "What is running", Info::new(vec![("version", env!("CARGO_PKG_VERSION"))]));
        for holder in Holder::ALL {
            drop(inner.write_lock.get_or_create(&[("holder", *holder)]));
            drop(inner.write_lock_longest.get_or_create(&[("holder", *holder)]));
        }
        *inner.registry.lock().unwrap_or_else(PoisonError::into_inner) = registry;
        Self(Arc::new(inner))
    }

    /// `events` that went out together came to `outcome`, `took` after they were sent.
    pub fn attempted(&self, outcome: &Outcome, events: u64, took: Duration) {
        let result = AttemptResult::from(outcome);
        self.0.attempts.add(result, events);
        // these have no duration: nothing was sent, or nothing was answered
        if !matches!(result, AttemptResult::not_sent | AttemptResult::unknown) {
            self.0.publish_duration.observe(took.as_secs_f64());
        }
    }

    /// One event was acknowledged at `acked`, which the application had committed at `created`.
    pub fn delivered(&self, created: Millis, acked: Millis) {
        let seconds = acked.saturating_sub(created).max(0) as f64 / 1000.0;
        self.0.delivery_latency.observe(seconds);
        self.0.delivered[DELIVERY_BUCKETS.partition_point(|bound| *bound < seconds)].fetch_add(1, Ordering::Relaxed);
    }

    /// Acknowledged events by the time that they took, since the start of the daemon.
    pub fn deliveries(&self) -> Deliveries {
        Deliveries(self.0.delivered.each_ref().map(|count| count.load(Ordering::Relaxed)))
    }

    /// One event failed for good.
    pub fn failed(&self, reason: FailReason) {
        self.0.failed.add(reason, 1);
    }

    /// One inbound message became a dead letter; `reason` is a class, not a text with values in it.
    pub fn inbox_dead(&self, reason: &'static str) {
        self.0.inbox_dead.add(reason, 1);
    }

    /// Events that came by HTTP and what became of them.
    pub fn ingested(&self, taken: Taken, events: u64) {
        self.0.ingested.add(taken, events);
    }

    /// Events that came by HTTP, and assets, were committed `took` after they had been read.
    pub fn ingest_committed(&self, took: Duration) {
        self.0.ingest_commit.observe(took.as_secs_f64());
    }

    /// One request to change something was turned away.
    pub fn http_turned_away(&self, reason: Turned) {
        self.0.http_turned_away.add(reason, 1);
    }

    /// A transaction held the write lock of the database for this long.
    pub fn lock_held(&self, holder: Holder, took: Duration) {
        let (seconds, label) = (took.as_secs_f64(), [("holder", holder)]);
        self.0.write_lock.get_or_create(&label).observe(seconds);
        let longest = self.0.write_lock_longest.get_or_create(&label);
        // one writer calls this, so nothing comes in between
        if seconds > longest.get() {
            longest.set(seconds);
        }
    }

    /// Rows that retention removed from `table`.
    pub fn pruned(&self, table: &'static str, rows: u64) {
        self.0.pruned.add(table, rows);
    }

    /// An actor crashed and was started again; `actor` is its kind, without a number.
    pub fn actor_restarted(&self, actor: &'static str) {
        self.0.actor_restarts.add(actor, 1);
    }

    /// The counters that rates are made of.
    pub fn totals(&self) -> Totals {
        Totals {
            published: self.0.counters.published.get(),
            applied: self.0.counters.inbox_applied.get(),
            ingested: self.0.ingested.get(Taken::created) + self.0.ingested.get(Taken::exists),
        }
    }

    /// The exposition: counters as they are, gauges from the board and from what was read for this scrape.
    pub fn render(&self, board: &Board, figures: Option<&Figures>, now: Millis) -> String {
        let registry = self.0.registry.lock().unwrap_or_else(PoisonError::into_inner);
        self.0.scraped.set(board, figures, now);
        let mut text = String::with_capacity(16 * 1024);
        if encode(&mut text, &registry).is_err() {
            // writing into a String does not fail; an encoder's bug must not take the endpoint down
            let _ = writeln!(text, "# EOF");
        }
        text
    }
}

/// The kinds of actors that can crash.
const ACTORS: [&str; 6] = ["writer", "relay", "publisher", "consumer", "janitor", "keeper"];

/// From half a millisecond (one fsync and a round trip on a fast machine) to the default lease.
const PUBLISH_BUCKETS: [f64; 16] =
    [0.0005, 0.001, 0.002, 0.003, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0];

/// Fine around [`crate::limits::WRITER_HOLD`], up to a disk that does not answer.
const LOCK_BUCKETS: [f64; 14] =
    [0.0005, 0.001, 0.0015, 0.002, 0.0025, 0.003, 0.004, 0.005, 0.0075, 0.01, 0.02, 0.05, 0.2, 1.0];

/// From one millisecond, the resolution of `created_at`, to a day without the broker.
const DELIVERY_BUCKETS: [f64; 18] = [
    0.001, 0.002, 0.003, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0, 10.0, 60.0, 300.0, 3_600.0, 21_600.0,
    86_400.0,
];

#[cfg(test)]
#[path = "metrics_tests.rs"]
mod tests;
