//! Prometheus metrics in the OpenMetrics text format.
//!
//! Actors update the counters and histograms through [`Metrics`], and gauges are computed on each scrape. Each metric
//! is declared once: in `counters!`, in [`Metrics::new`], in a table in [`scraped`], or in [`webhooks`].
//!
//! Dashboards and alerts depend on the names, which use the prefix `outboxd_`, base units and the `_total` suffix.
//! Label values come from fixed lists or the configuration, and never contain an event ID, an aggregate or a subject.

use std::fmt::{Debug, Write as _};
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelValue;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Metric, Registry};

use crate::telemetry::heartbeat::LoopStatus;
use crate::telemetry::shared_status::{LiveStatus, SharedStatus};
use outboxd_admin::maintenance::retention;
use outboxd_admin::reports::statistics::DatabaseStats;
use outboxd_event::Millis;
use outboxd_event::inbound::identity::DeadLetterCause;
use outboxd_event::jetstream::types::{DuplicateStatus, ErrorClass, PublishResult};

mod scraped;
mod webhooks;

use scraped::ScrapedMetrics;
use webhooks::WebhookMetrics;

/// The media type of the output of [`Metrics::render`].
pub(crate) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

type FloatGauge = Gauge<f64, AtomicU64>;

/// Defines an enum of label values. The variant names are exported verbatim.
macro_rules! values {
    ($(#[$doc:meta])* $name:ident { $($(#[$of:meta])* $value:ident,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
        #[expect(non_camel_case_types, reason = "the names are the label values")]
        pub enum $name {
            $($(#[$of])* $value,)*
        }

        impl $name {
            pub(crate) const ALL: &[Self] = &[$(Self::$value),*];
        }
    };
}

values! {
    /// The result of a publish attempt.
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

impl From<&PublishResult> for AttemptResult {
    fn from(outcome: &PublishResult) -> Self {
        match outcome {
            PublishResult::Stored { duplicate: DuplicateStatus::New, .. } => Self::stored,
            PublishResult::Stored { duplicate: DuplicateStatus::Verified | DuplicateStatus::Gone, .. } => {
                Self::duplicate
            }
            PublishResult::Collision { .. } => Self::collision,
            PublishResult::NotSent => Self::not_sent,
            PublishResult::Unknown { .. } => Self::unknown,
            PublishResult::BatchRejected => Self::known_id,
            PublishResult::Rejected { class: ErrorClass::Outage, .. } => Self::refused_outage,
            PublishResult::Rejected { class: ErrorClass::Subject | ErrorClass::Forbidden, .. } => Self::refused_subject,
            PublishResult::Rejected { class: ErrorClass::Event, .. } => Self::refused_row,
            PublishResult::Rejected { class: ErrorClass::Other, .. } => Self::refused_counted,
        }
    }
}

values! {
    /// Why an event failed permanently.
    FailReason {
        /// The event itself is invalid: it is too large or has an illegal header or subject.
        row,
        /// The stream holds a different message with the same ID.
        collision,
        /// Both the attempt limit and the time limit were exceeded.
        exhausted,
    }
}

values! {
    /// The component on whose behalf a transaction held the write lock.
    WriteLockHolder {
        /// Leasing events and recording results.
        relay,
        inbox,
        /// Events and assets received over HTTP.
        ingest,
        retention,
        /// Operator commands, and probes of whether the database is writable.
        operator,
        /// A group commit for more than one component.
        several,
    }
}

values! {
    /// The result of ingesting an event over HTTP.
    IngestResult {
        created,
        exists,
        conflict,
        refused,
    }
}

values! {
    /// Why an HTTP write request was rejected, regardless of its content.
    RejectReason {
        cross_site,
        unauthorised,
        /// Too many requests were waiting for the writer.
        busy,
        /// The commit did not finish in time.
        late,
        stopping,
    }
}

/// Registers a metric and returns a handle that updates it.
fn register_metric<M: Metric + Clone>(r: &mut Registry, (name, help): (&str, &str), metric: M) -> M {
    r.register(name, help, metric.clone());
    metric
}

/// A metric family with one label.
type LabelFamily<T, M> = Family<[(&'static str, T); 1], M>;

/// A counter for each value of one label.
#[derive(Debug)]
struct LabelledCounter<T> {
    label: &'static str,
    counters: LabelFamily<T, Counter>,
    /// The counters of the values known in advance. Looking one up in the family would cost a lock and a hash.
    cached: Vec<(T, Counter)>,
}

impl<T: Copy + Debug + Eq + Hash + EncodeLabelValue + Send + Sync + 'static> LabelledCounter<T> {
    /// Creates a series at zero for each of `values`, because alerts on an increase need an initial sample.
    fn new(r: &mut Registry, name_and_help: (&str, &str), label: &'static str, values: &[T]) -> Self {
        let counters: LabelFamily<T, Counter> = register_metric(r, name_and_help, Family::default());
        let cached = values.iter().map(|value| (*value, counters.get_or_create_owned(&[(label, *value)]))).collect();
        Self { label, counters, cached }
    }

    fn add(&self, value: T, amount: u64) {
        match self.cached.iter().find(|(known, _)| *known == value) {
            Some((_, counter)) => counter.inc_by(amount),
            None => self.counters.get_or_create(&[(self.label, value)]).inc_by(amount),
        };
    }

    fn get(&self, value: T) -> u64 {
        self.counters.get_or_create(&[(self.label, value)]).get()
    }
}

/// Defines counters without labels, each with a method on [`Metrics`] that increments it.
macro_rules! counters {
    ($($name:ident: $help:literal;)*) => {
        #[derive(Debug)]
        struct Counters {
            $($name: Counter,)*
        }

        impl Counters {
            fn new(r: &mut Registry) -> Self {
                Self { $($name: register_metric(r, (stringify!($name), $help), Counter::default()),)* }
            }
        }

        impl Metrics {
            $(#[doc = $help]
            pub fn $name(&self, amount: u64) {
                self.0.counters.$name.inc_by(amount);
            })*
        }
    };
}

counters! {
    published: "Events recorded as published";
    retries: "Failed attempts that count towards the retry limit and will be retried";
    lease_expiries: "Leases that expired before their result was recorded";
    tenant_opens: "Number of times that a tenant's file was opened to publish, deliver or prune, or to serve a request";
    tenant_inspections: "Number of times that a tenant's file was read to check for pending work";
    tenant_disappearances: "Number of times that a tenant's file was removed or replaced while it had pending events";
    inbox_applied: "Inbound messages that were applied and committed";
    inbox_duplicates: "Inbound messages that had already been processed";
    inbox_unmatched: "Inbound messages with no matching handler";
    inbox_stale: "Inbound events that changed nothing, usually because a newer version had already been applied";
    inbox_version_jumps: "Inbound events whose version is far above the previous one from the same source and aggregate";
    inbox_missed: "Messages that the stream removed before the inbox received them";
    inbox_emptied: "Dead letters stored without their content because there are too many";
}

/// Event counts since the daemon started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub published: u64,
    pub applied: u64,
    /// Events that were received over HTTP and are in the outbox.
    pub ingested: u64,
}

/// A snapshot of the delivery latency histogram: the number of events per bucket, from commit to acknowledgement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LatencyCounts {
    /// The last bucket has the events above the highest bound.
    buckets: [u64; DELIVERY_BUCKETS.len() + 1],
    /// The latency of the slowest event since the previous snapshot.
    slowest: Millis,
}

impl LatencyCounts {
    /// Returns the number of events.
    pub(crate) fn total(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Estimates a latency quantile in seconds for the events since `before`, which is the previous snapshot. Returns
    /// `None` if there were none.
    ///
    /// Values are interpolated linearly within a bucket, up to the slowest event. A quantile above the last bucket is
    /// reported as that bucket's bound.
    pub(crate) fn quantile_since(&self, before: &Self, quantile: f64) -> Option<f64> {
        let counts: Vec<u64> =
            self.buckets.iter().zip(before.buckets).map(|(now, before)| now.saturating_sub(before)).collect();
        let total: u64 = counts.iter().sum();
        if total == 0 {
            return None;
        }
        let rank = total as f64 * quantile;
        let mut below = 0.0;
        let mut lower = 0.0;
        for (count, bound) in counts.iter().map(|count| *count as f64).zip(DELIVERY_BUCKETS) {
            if count > 0.0 && below + count >= rank {
                let upper = bound.min(self.slowest as f64 / 1000.0);
                return Some(lower + (upper - lower) * (rank - below) / count);
            }
            below += count;
            lower = bound;
        }
        Some(lower)
    }
}

/// The counts of a delivery latency histogram, because the library's histogram cannot be read.
#[derive(Debug, Default)]
struct LatencyBuckets(Mutex<LatencyCounts>);

impl LatencyBuckets {
    /// Records the time from `created` to `acked` both here and in `histogram`.
    fn observe(&self, histogram: &Histogram, created: Millis, acked: Millis) {
        let latency = acked.saturating_sub(created).max(0);
        let seconds = latency as f64 / 1000.0;
        histogram.observe(seconds);
        let mut counts = self.0.lock();
        counts.buckets[DELIVERY_BUCKETS.partition_point(|bound| *bound < seconds)] += 1;
        counts.slowest = counts.slowest.max(latency);
    }

    /// Begins a new search for the slowest event, so only the history may take snapshots.
    fn snapshot(&self) -> LatencyCounts {
        let mut counts = self.0.lock();
        let snapshot = *counts;
        counts.slowest = 0;
        snapshot
    }
}

/// The handle through which actors record metrics. Cheap to clone. No update blocks for longer than a bucket search.
#[derive(Clone, Debug)]
pub struct Metrics(Arc<MetricsInner>);

#[derive(Debug)]
struct MetricsInner {
    counters: Counters,
    attempts: LabelledCounter<AttemptResult>,
    failed: LabelledCounter<FailReason>,
    ingested: LabelledCounter<IngestResult>,
    http_rejected: LabelledCounter<RejectReason>,
    inbox_dead: LabelledCounter<&'static str>,
    pruned: LabelledCounter<&'static str>,
    actor_restarts: LabelledCounter<&'static str>,
    publish_duration: Histogram,
    delivery_latency: Histogram,
    delivered: LatencyBuckets,
    ingest_commit: Histogram,
    write_lock: LabelFamily<WriteLockHolder, Histogram>,
    write_lock_longest: LabelFamily<WriteLockHolder, FloatGauge>,
    scraped: ScrapedMetrics,
    problems: Family<[(&'static str, &'static str); 2], Gauge>,
    webhooks: WebhookMetrics,
    /// Locked for the duration of a scrape, so that concurrent scrapes do not mix their gauges.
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
        let attempts = ("publish_attempts", "Publish attempts by result");
        let failed = ("failed", "Events that failed permanently");
        let ingested = ("ingested_events", "Events received over HTTP, by result");
        let rejected = ("http_turned_away", "HTTP requests that were rejected regardless of their content");
        let inbox_dead = ("inbox_dead", "Inbound messages that became dead letters");
        let pruned = ("pruned_rows", "Rows removed by retention");
        let restarts = ("actor_restarts", "Restarts of crashed actors");
        let publish = (
            "publish_duration_seconds",
            "Time from sending a message, or an atomic batch of one aggregate, to the server's reply",
        );
        let delivery = (
            "delivery_latency_seconds",
            "Time from the commit of an event (created_at) to its acknowledgement by JetStream",
        );
        let commit = (
            "ingest_commit_duration_seconds",
            "Time from reading an HTTP request, array or group of lines to its durable commit",
        );
        let lock = (
            "write_lock_seconds",
            "Time for which a transaction of this daemon held the database write lock, including the commit",
        );
        let longest = (
            "write_lock_longest_seconds",
            "Longest time that a transaction held the write lock since the daemon started",
        );
        let problems = ("problems", "Problems that the status reports, or the number of tenants that have the problem");
        // Metrics are exported in the order of registration.
        let inner = MetricsInner {
            attempts: LabelledCounter::new(r, attempts, "result", AttemptResult::ALL),
            failed: LabelledCounter::new(r, failed, "reason", FailReason::ALL),
            ingested: LabelledCounter::new(r, ingested, "result", IngestResult::ALL),
            http_rejected: LabelledCounter::new(r, rejected, "reason", RejectReason::ALL),
            inbox_dead: LabelledCounter::new(r, inbox_dead, "reason", &DeadLetterCause::LABELS),
            pruned: LabelledCounter::new(
                r,
                pruned,
                "table",
                &retention::RetentionClass::ALL.map(retention::RetentionClass::table),
            ),
            actor_restarts: LabelledCounter::new(r, restarts, "actor", &ACTORS),
            scraped: ScrapedMetrics::new(r),
            problems: register_metric(r, problems, Family::default()),
            counters: Counters::new(r),
            publish_duration: register_metric(r, publish, Histogram::new(PUBLISH_BUCKETS)),
            delivery_latency: register_metric(r, delivery, Histogram::new(DELIVERY_BUCKETS)),
            delivered: LatencyBuckets::default(),
            ingest_commit: register_metric(r, commit, Histogram::new(PUBLISH_BUCKETS)),
            write_lock: register_metric(r, lock, Family::new_with_constructor(|| Histogram::new(LOCK_BUCKETS))),
            write_lock_longest: register_metric(r, longest, Family::default()),
            webhooks: WebhookMetrics::new(r),
            registry: Mutex::default(),
        };
        r.register("build", "Version of the running daemon", Info::new(vec![("version", env!("CARGO_PKG_VERSION"))]));
        for holder in WriteLockHolder::ALL {
            drop(inner.write_lock.get_or_create(&[("holder", *holder)]));
            drop(inner.write_lock_longest.get_or_create(&[("holder", *holder)]));
        }
        *inner.registry.lock() = registry;
        Self(Arc::new(inner))
    }

    /// Records the result of a publish request that carried `events` events.
    pub(crate) fn attempted(&self, outcome: &PublishResult, events: u64, elapsed: Duration) {
        let result = AttemptResult::from(outcome);
        self.0.attempts.add(result, events);
        // These results have no duration, because nothing was sent or no reply arrived.
        if !matches!(result, AttemptResult::not_sent | AttemptResult::unknown) {
            self.0.publish_duration.observe(elapsed.as_secs_f64());
        }
    }

    /// Records the latency of an event that was committed at `created` and acknowledged at `acked`.
    pub(crate) fn delivered(&self, created: Millis, acked: Millis) {
        self.0.delivered.observe(&self.0.delivery_latency, created, acked);
    }

    /// Returns the delivery latency histogram since the daemon started.
    pub(crate) fn latency_counts(&self) -> LatencyCounts {
        self.0.delivered.snapshot()
    }

    /// Counts an event that failed permanently.
    pub(crate) fn failed(&self, reason: FailReason) {
        self.0.failed.add(reason, 1);
    }

    /// Counts a dead letter. `reason` must be a fixed label value, not an error message.
    pub(crate) fn inbox_dead(&self, reason: &'static str) {
        self.0.inbox_dead.add(reason, 1);
    }

    /// Counts events received over HTTP.
    pub(crate) fn ingested(&self, result: IngestResult, events: u64) {
        self.0.ingested.add(result, events);
    }

    /// Records the time from reading events or assets over HTTP to committing them.
    pub(crate) fn ingest_committed(&self, elapsed: Duration) {
        self.0.ingest_commit.observe(elapsed.as_secs_f64());
    }

    /// Counts a rejected HTTP write request.
    pub(crate) fn http_rejected(&self, reason: RejectReason) {
        self.0.http_rejected.add(reason, 1);
    }

    /// Records how long a transaction held the write lock.
    pub(crate) fn lock_held(&self, holder: WriteLockHolder, elapsed: Duration) {
        let seconds = elapsed.as_secs_f64();
        let label = [("holder", holder)];
        self.0.write_lock.get_or_create(&label).observe(seconds);
        let longest = self.0.write_lock_longest.get_or_create(&label);
        // Only the writer calls this method, so the check and the update cannot race.
        if seconds > longest.get() {
            longest.set(seconds);
        }
    }

    /// Counts rows that retention deleted from `table`.
    pub(crate) fn pruned(&self, table: &'static str, rows: u64) {
        self.0.pruned.add(table, rows);
    }

    /// Counts the restart of a crashed actor. `actor` is its kind, without an index.
    pub(crate) fn actor_restarted(&self, actor: &'static str) {
        self.0.actor_restarts.add(actor, 1);
    }

    /// Returns the counters from which rates are computed.
    pub(crate) fn totals(&self) -> Totals {
        Totals {
            published: self.0.counters.published.get(),
            applied: self.0.counters.inbox_applied.get(),
            ingested: self.0.ingested.get(IngestResult::created) + self.0.ingested.get(IngestResult::exists),
        }
    }

    /// Sets the number of problems for each kind and level.
    pub(crate) fn set_problems(&self, gauges: &[(&'static str, &'static str, u64)]) {
        for (kind, level, count) in gauges {
            self.0.problems.get_or_create(&[("kind", *kind), ("level", *level)]).set(count.cast_signed());
        }
    }

    /// Updates the gauges from the shared status and `stats`, and renders all metrics.
    pub fn render(&self, shared_status: &SharedStatus, stats: Option<&DatabaseStats>, now: Millis) -> String {
        self.render_live(&shared_status.snapshot(), shared_status.loop_statuses(), stats, now)
    }

    /// Like [`render`](Self::render), for a caller that has copied the live status already.
    pub(crate) fn render_live(
        &self,
        status: &LiveStatus,
        loops: Vec<LoopStatus>,
        stats: Option<&DatabaseStats>,
        now: Millis,
    ) -> String {
        let registry = self.0.registry.lock();
        self.0.scraped.update(status, loops, stats, now);
        self.0.webhooks.update(&status.database, stats.map(|stats| &stats.counts));
        let mut text = String::with_capacity(16 * 1024);
        if encode(&mut text, &registry).is_err() {
            // Writing to a `String` cannot fail, but a bug in the encoder must not take the endpoint down.
            let _ = writeln!(text, "# EOF");
        }
        text
    }
}

/// The values of the `actor` label.
const ACTORS: [&str; 8] = ["writer", "relay", "publisher", "webhook", "consumer", "janitor", "keeper", "capture"];

/// From half a millisecond (one fsync and a round trip on a fast machine) to the default lease.
const PUBLISH_BUCKETS: [f64; 16] =
    [0.0005, 0.001, 0.002, 0.003, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0];

/// Dense around [`crate::limits::WRITER_HOLD`], and extending far enough to show a stalled disk.
const LOCK_BUCKETS: [f64; 14] =
    [0.0005, 0.001, 0.0015, 0.002, 0.0025, 0.003, 0.004, 0.005, 0.0075, 0.01, 0.02, 0.05, 0.2, 1.0];

/// From one millisecond (the resolution of `created_at`) to a day-long broker outage.
const DELIVERY_BUCKETS: [f64; 18] = [
    0.001, 0.002, 0.003, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0, 10.0, 60.0, 300.0, 3_600.0, 21_600.0,
    86_400.0,
];

#[cfg(test)]
mod tests;
