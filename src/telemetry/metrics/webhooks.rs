//! The metrics of each webhook. Their `webhook` label is its name, so the configuration bounds the number of series.

use std::time::Duration;

use foldhash::HashMap;
use parking_lot::RwLock;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use super::{
    DELIVERY_BUCKETS, FloatGauge, LabelFamily, LatencyBuckets, LatencyCounts, Metrics, PUBLISH_BUCKETS, register_metric,
};
use crate::telemetry::shared_status::{LiveDatabaseStatus, WebhookState};
use outboxd_admin::reports::statistics::{Counts, WebhookCounts};
use outboxd_event::Millis;
use outboxd_relay::webhook::types::ResultClass;

/// A metric family with the `webhook` label and one more.
type PairFamily<M> = Family<[(&'static str, String); 2], M>;

/// The values of the `result` label.
const RESULTS: [(ResultClass, &str); 5] = [
    (ResultClass::Delivered, "delivered"),
    (ResultClass::Outage, "outage"),
    (ResultClass::Rejected, "rejected"),
    (ResultClass::Ambiguous, "ambiguous"),
    (ResultClass::Gone, "gone"),
];

/// The name and help text of a gauge, and a function that reads its value.
type GaugeRow = (&'static str, &'static str, fn(&WebhookCounts) -> f64);

const GAUGES: [GaugeRow; 4] = [
    (
        "webhook_oldest_pending_age_seconds",
        "Age of the oldest event that is due at a webhook and not behind a rejected or failed event, 0 if there is \
         none",
        |webhook| webhook.backlog.oldest_pending_age_seconds,
    ),
    ("webhook_scheduled_events", "Pending events of a webhook that are scheduled for a later time", |webhook| {
        webhook.backlog.scheduled as f64
    }),
    ("webhook_held_aggregates", "Aggregates blocked by an event that failed at a webhook", |webhook| {
        webhook.backlog.held_aggregates as f64
    }),
    ("webhook_gone", "1 while a webhook is paused because its endpoint answered 410", |webhook| {
        f64::from(webhook.pause_reason.is_some())
    }),
];

fn label(webhook: &str) -> [(&'static str, String); 1] {
    [("webhook", webhook.to_owned())]
}

fn labels(webhook: &str, name: &'static str, value: impl ToString) -> [(&'static str, String); 2] {
    [("webhook", webhook.to_owned()), (name, value.to_string())]
}

/// The counters and histograms of one webhook. Looking them up in their families would allocate the labels.
#[derive(Debug)]
struct Series {
    requests: [(ResultClass, Counter); RESULTS.len()],
    failed: Counter,
    duration: Histogram,
    latency: Histogram,
}

#[derive(Debug)]
pub(super) struct WebhookMetrics {
    series: RwLock<HashMap<String, Series>>,
    requests: PairFamily<Counter>,
    failed: LabelFamily<String, Counter>,
    duration: LabelFamily<String, Histogram>,
    latency: LabelFamily<String, Histogram>,
    /// The latency of all webhooks together.
    delivered: LatencyBuckets,
    state: PairFamily<Gauge>,
    events: PairFamily<FloatGauge>,
    /// In the order of [`GAUGES`].
    gauges: [LabelFamily<String, FloatGauge>; GAUGES.len()],
}

impl WebhookMetrics {
    pub(super) fn new(r: &mut Registry) -> Self {
        let requests = ("webhook_requests", "Requests to a webhook by result");
        let failed = ("webhook_failed", "Events that failed permanently at a webhook");
        let duration = ("webhook_request_duration_seconds", "Time from starting a request to a webhook to its result");
        let latency = (
            "webhook_delivery_latency_seconds",
            "Time from the commit of an event (created_at) to a webhook's 2xx response",
        );
        let state = ("webhook_state", "1 for the current state of a webhook, 0 for the others");
        let events = ("webhook_events", "Events that a webhook has not received, by state");
        Self {
            series: RwLock::default(),
            requests: register_metric(r, requests, Family::default()),
            failed: register_metric(r, failed, Family::default()),
            duration: register_metric(r, duration, Family::new_with_constructor(|| Histogram::new(PUBLISH_BUCKETS))),
            latency: register_metric(r, latency, Family::new_with_constructor(|| Histogram::new(DELIVERY_BUCKETS))),
            delivered: LatencyBuckets::default(),
            state: register_metric(r, state, Family::default()),
            events: register_metric(r, events, Family::default()),
            gauges: GAUGES.map(|(name, help, _)| register_metric(r, (name, help), Family::default())),
        }
    }

    /// Calls `record` with the series of a webhook, which are created at zero if necessary.
    fn record(&self, webhook: &str, record: impl FnOnce(&Series)) {
        if let Some(series) = self.series.read().get(webhook) {
            return record(series);
        }
        let mut all = self.series.write();
        let requests = |(class, result)| (class, self.requests.get_or_create_owned(&labels(webhook, "result", result)));
        record(all.entry(webhook.to_owned()).or_insert_with(|| Series {
            requests: RESULTS.map(requests),
            failed: self.failed.get_or_create_owned(&label(webhook)),
            duration: self.duration.get_or_create_owned(&label(webhook)),
            latency: self.latency.get_or_create_owned(&label(webhook)),
        }));
    }

    /// Sets the gauges. They are absent if the database could not be read, because it also supplies the names.
    pub(super) fn update(&self, live: &LiveDatabaseStatus, counts: Option<&Counts>) {
        // Alerts on an increase need an initial sample.
        for webhook in live.webhooks.keys() {
            self.record(webhook, |_| ());
        }
        self.state.clear();
        self.events.clear();
        self.gauges.iter().for_each(Family::clear);
        let Some(counts) = counts else { return };
        for webhook @ WebhookCounts { name, backlog, .. } in &counts.webhooks {
            let current = WebhookState::new(webhook, counts, live);
            for state in WebhookState::ALL {
                self.state.get_or_create(&labels(name, "state", state)).set(i64::from(state == current));
            }
            for (state, count) in [("pending", backlog.pending), ("failed", backlog.failed)] {
                self.events.get_or_create(&labels(name, "state", state)).set(count as f64);
            }
            for (gauge, (.., read)) in self.gauges.iter().zip(GAUGES) {
                gauge.get_or_create(&label(name)).set(read(webhook));
            }
        }
    }
}

impl Metrics {
    /// Records the result of a request to a webhook.
    pub(crate) fn webhook_request(&self, webhook: &str, class: ResultClass, elapsed: Duration) {
        self.0.webhooks.record(webhook, |series| {
            if let Some((_, counter)) = series.requests.iter().find(|(known, _)| *known == class) {
                counter.inc();
            }
            series.duration.observe(elapsed.as_secs_f64());
        });
    }

    /// Records the latency of events that were committed at the `created` times and that a webhook accepted at `now`.
    pub(crate) fn webhook_delivered(&self, webhook: &str, created: impl IntoIterator<Item = Millis>, now: Millis) {
        let metrics = &self.0.webhooks;
        metrics.record(webhook, |series| {
            for created in created {
                metrics.delivered.observe(&series.latency, created, now);
            }
        });
    }

    /// Counts an event that failed permanently at a webhook.
    pub(crate) fn webhook_failed(&self, webhook: &str) {
        self.0.webhooks.record(webhook, |series| {
            series.failed.inc();
        });
    }

    /// Removes the counters and histograms of a webhook that is no longer configured.
    pub(crate) fn forget_webhook(&self, webhook: &str) {
        let metrics = &self.0.webhooks;
        let mut all = metrics.series.write();
        all.remove(webhook);
        for (_, result) in RESULTS {
            metrics.requests.remove(&labels(webhook, "result", result));
        }
        metrics.failed.remove(&label(webhook));
        metrics.duration.remove(&label(webhook));
        metrics.latency.remove(&label(webhook));
    }

    /// Returns the delivery latency histogram of all webhooks since the daemon started.
    pub(crate) fn webhook_latency_counts(&self) -> LatencyCounts {
        self.0.webhooks.delivered.snapshot()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::shared_status::{RelayRole, SharedStatus};
    use outboxd_admin::reports::statistics::{DatabaseStats, WebhookBacklog};

    fn assert_lines(text: &str, lines: &[&str]) {
        for line in lines {
            assert!(text.lines().any(|found| found == *line), "no line {line:?} in\n{text}");
        }
    }

    #[test]
    fn counters_are_kept_per_webhook_until_it_is_forgotten() {
        let metrics = Metrics::new();
        let status = SharedStatus::default();
        status.database.update(|status| status.webhooks.insert("idle".into(), Default::default()));
        metrics.webhook_request("billing", ResultClass::Rejected, Duration::from_millis(4));
        metrics.webhook_failed("billing");
        metrics.webhook_delivered("billing", [1_000], 1_200);
        let expected = [
            r#"outboxd_webhook_requests_total{webhook="billing",result="rejected"} 1"#,
            r#"outboxd_webhook_requests_total{webhook="billing",result="delivered"} 0"#,
            r#"outboxd_webhook_request_duration_seconds_sum{webhook="billing"} 0.004"#,
            r#"outboxd_webhook_delivery_latency_seconds_sum{webhook="billing"} 0.2"#,
            r#"outboxd_webhook_failed_total{webhook="billing"} 1"#,
            r#"outboxd_webhook_failed_total{webhook="idle"} 0"#,
            "outboxd_delivery_latency_seconds_count 0",
        ];
        assert_lines(&metrics.render(&status, None, 0), &expected);
        assert_eq!(metrics.webhook_latency_counts().quantile_since(&LatencyCounts::default(), 1.0), Some(0.2));
        metrics.forget_webhook("billing");
        assert!(!metrics.render(&status, None, 0).contains("billing"));
    }

    #[test]
    fn gauges_follow_the_statistics_and_are_never_stale() {
        let metrics = Metrics::new();
        let status = SharedStatus::default();
        status.database.update(|status| status.relay_role = RelayRole::Active);
        let mut stats = DatabaseStats::default();
        stats.counts.webhooks.push(WebhookCounts {
            name: "billing".into(),
            is_configured: true,
            paused_until: Some(Millis::MAX),
            pause_reason: Some("HTTP 410".into()),
            backlog: WebhookBacklog { pending: 7, oldest_pending_age_seconds: 1.5, ..WebhookBacklog::default() },
            ..WebhookCounts::default()
        });
        let expected = [
            r#"outboxd_webhook_state{webhook="billing",state="paused"} 1"#,
            r#"outboxd_webhook_state{webhook="billing",state="active"} 0"#,
            r#"outboxd_webhook_events{webhook="billing",state="pending"} 7.0"#,
            r#"outboxd_webhook_oldest_pending_age_seconds{webhook="billing"} 1.5"#,
            r#"outboxd_webhook_gone{webhook="billing"} 1.0"#,
        ];
        assert_lines(&metrics.render(&status, Some(&stats), 0), &expected);
        assert!(!metrics.render(&status, None, 0).contains("billing"));
    }
}
