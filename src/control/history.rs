//! Samples of the last hour and the last day, so that the dashboard's charts have data as soon as it is opened.
//!
//! The history is bounded, kept in memory and lost on restart. Sampling uses at most 0.5% of a core, whatever the size
//! of the backlog.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::control::Services;
use crate::database::current_store::CurrentStore;
use crate::limits;
use crate::status::startup;
use crate::telemetry::metrics::{LatencyCounts, Totals};
use crate::telemetry::recent_log;
use outboxd_admin::reports::statistics::{self, WebhookCounts};
use outboxd_event::Millis;

/// The interval between samples is at least this multiple of the time that a sample takes.
const COST_FACTOR: u32 = 200;

/// The state at one point in time, or the worst of several merged samples.
#[derive(Clone, Debug, Default, PartialEq, Serialize, JsonSchema)]
pub(crate) struct Sample {
    /// Milliseconds since the Unix epoch.
    pub at: Millis,
    /// The pending events of the outbox. Null if the database could not be read, like `failed` and
    /// `oldest_pending_age_seconds`.
    pub pending: Option<u64>,
    pub failed: Option<u64>,
    pub oldest_pending_age_seconds: Option<f64>,
    /// The age of the oldest event that waits for a retry at the stream, and so is not due. Null if there is none.
    pub oldest_retrying_age_seconds: Option<f64>,
    pub published_per_second: f64,
    pub applied_per_second: f64,
    /// The time from commit to the acknowledgement by the stream or, without one, by a webhook. Null if nothing was
    /// published.
    pub latency_p50_seconds: Option<f64>,
    pub latency_p95_seconds: Option<f64>,
    /// Inbound messages that are queued in the database, for a retry or for HTTP delivery.
    pub inbox_waiting: u64,
    /// Null if the database could not be read.
    pub dead_letters: Option<u64>,
    pub nats_connected: bool,
    /// True during an outage. False without a broker and during the first attempt to connect.
    pub nats_unreachable: bool,
    /// True if at least one webhook has an outage.
    pub webhook_unavailable: bool,
    /// Absent if no webhook is configured, or if the database could not be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub webhooks: Option<WebhookSample>,
}

/// The configured webhooks together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, JsonSchema)]
pub(crate) struct WebhookSample {
    /// The pending events of the webhook that has the most.
    pub pending: u64,
    /// The age of the oldest event that is due at any webhook.
    pub oldest_pending_age_seconds: f64,
    /// The age of the oldest event that waits for a retry at any webhook. Null if there is none.
    pub oldest_retrying_age_seconds: Option<f64>,
    /// An event counts once for each webhook that accepts it.
    pub delivered_per_second: f64,
    /// The time from commit to the response. Null if nothing was delivered.
    pub latency_p50_seconds: Option<f64>,
    pub latency_p95_seconds: Option<f64>,
}

impl WebhookSample {
    /// Returns the backlog of the configured webhooks, or `None` if there is no such webhook.
    fn of_backlog(webhooks: &[WebhookCounts], now: Millis) -> Option<Self> {
        let configured = || webhooks.iter().filter(|webhook| webhook.is_configured);
        let backlogs = || configured().map(|webhook| webhook.backlog);
        let retry_ages = configured().filter_map(|webhook| webhook.retries.as_ref()?.oldest_age_seconds(now));
        Some(Self {
            pending: backlogs().map(|backlog| backlog.pending).max()?,
            oldest_pending_age_seconds: backlogs()
                .map(|backlog| backlog.oldest_pending_age_seconds)
                .reduce(f64::max)?,
            oldest_retrying_age_seconds: retry_ages.reduce(f64::max),
            ..Self::default()
        })
    }

    /// See [`Sample::merged`].
    fn merged(self, before: Self, samples: usize) -> Self {
        Self {
            pending: self.pending.max(before.pending),
            oldest_pending_age_seconds: self.oldest_pending_age_seconds.max(before.oldest_pending_age_seconds),
            oldest_retrying_age_seconds: max(self.oldest_retrying_age_seconds, before.oldest_retrying_age_seconds),
            delivered_per_second: mean(before.delivered_per_second, samples, self.delivered_per_second),
            latency_p50_seconds: max(self.latency_p50_seconds, before.latency_p50_seconds),
            latency_p95_seconds: max(self.latency_p95_seconds, before.latency_p95_seconds),
        }
    }
}

/// Adds a value to the mean of `samples` earlier ones.
fn mean(before: f64, samples: usize, value: f64) -> f64 {
    (before * samples as f64 + value) / (samples as f64 + 1.0)
}

fn max(a: Option<f64>, b: Option<f64>) -> Option<f64> {
    a.into_iter().chain(b).reduce(f64::max)
}

impl Sample {
    /// Merges this sample with `before`, which represents `samples` samples. Rates are averaged, and other fields keep
    /// the worse value.
    fn merged(self, before: &Self, samples: usize) -> Self {
        Self {
            at: self.at,
            pending: self.pending.max(before.pending),
            failed: self.failed.max(before.failed),
            oldest_pending_age_seconds: max(self.oldest_pending_age_seconds, before.oldest_pending_age_seconds),
            oldest_retrying_age_seconds: max(self.oldest_retrying_age_seconds, before.oldest_retrying_age_seconds),
            published_per_second: mean(before.published_per_second, samples, self.published_per_second),
            applied_per_second: mean(before.applied_per_second, samples, self.applied_per_second),
            latency_p50_seconds: max(self.latency_p50_seconds, before.latency_p50_seconds),
            latency_p95_seconds: max(self.latency_p95_seconds, before.latency_p95_seconds),
            inbox_waiting: self.inbox_waiting.max(before.inbox_waiting),
            dead_letters: self.dead_letters.max(before.dead_letters),
            nats_connected: self.nats_connected && before.nats_connected,
            nats_unreachable: self.nats_unreachable || before.nats_unreachable,
            webhook_unavailable: self.webhook_unavailable || before.webhook_unavailable,
            webhooks: before
                .webhooks
                .into_iter()
                .chain(self.webhooks)
                .reduce(|before, now| now.merged(before, samples)),
        }
    }
}

/// The sample history. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct History(Arc<Mutex<Rings>>);

/// The time range of a history request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum HistoryRange {
    #[default]
    Hour,
    Day,
}

/// Ring buffers of samples, oldest first.
#[derive(Debug, Default)]
struct Rings {
    hour: VecDeque<Sample>,
    day: VecDeque<Sample>,
    /// The number of samples merged into the last entry of `day`.
    merged: usize,
}

impl History {
    /// Returns the samples taken after `since`, oldest first.
    pub(crate) fn samples(&self, range: HistoryRange, since: Millis) -> Vec<Sample> {
        let rings = self.0.lock();
        let ring = match range {
            HistoryRange::Hour => &rings.hour,
            HistoryRange::Day => &rings.day,
        };
        ring.iter().filter(|sample| sample.at > since).cloned().collect()
    }

    fn add(&self, sample: Sample) {
        let mut rings = self.0.lock();
        let rings = &mut *rings;
        match rings.day.back_mut() {
            Some(last) if rings.merged < limits::HISTORY_MERGED => {
                *last = sample.clone().merged(last, rings.merged);
                rings.merged += 1;
            }
            _ => {
                recent_log::push_bounded(&mut rings.day, sample.clone(), limits::HISTORY_DAY);
                rings.merged = 1;
            }
        }
        recent_log::push_bounded(&mut rings.hour, sample, limits::HISTORY_HOUR);
    }
}

/// The values of the counters at one point in time.
struct CounterSnapshot {
    at: Instant,
    totals: Totals,
    deliveries: LatencyCounts,
    webhook_deliveries: LatencyCounts,
}

impl CounterSnapshot {
    fn read(Services { metrics, process_status, .. }: &Services) -> Self {
        let has_broker = process_status.snapshot().nats.enabled;
        let webhook_deliveries = metrics.webhook_latency_counts();
        let deliveries = if has_broker { metrics.latency_counts() } else { webhook_deliveries };
        Self { at: Instant::now(), totals: metrics.totals(), deliveries, webhook_deliveries }
    }
}

/// Takes samples until the future is dropped.
pub(crate) async fn run(services: Services, store: CurrentStore) {
    let mut last = CounterSnapshot::read(&services);
    let mut last_cost = Duration::ZERO;
    let cache = Arc::new(Mutex::new(statistics::CountsCache::default()));
    loop {
        let started = Instant::now();
        let at = services.clock.now();
        let counts = async {
            if services.tenants.is_some() {
                return Ok((services.database.stats)().await?.counts);
            }
            let cache = Arc::clone(&cache);
            store.get()?.read_for_monitoring(move |conn| cache.lock().counts(conn, at)).await
        };
        let counts = counts.await.ok();
        let outbox = counts.as_ref().map(|counts| counts.outbox);
        let retry_age = counts.as_ref().and_then(|counts| counts.retries.as_ref()?.oldest_age_seconds(at));
        let live = services.shared_status().snapshot();
        let nats = live.nats();
        let now = CounterSnapshot::read(&services);
        let seconds = now.at.duration_since(last.at).as_secs_f64();
        // The first sample is taken right after startup, too early to compute a rate.
        let rate = |now: u64, then: u64| if seconds < 1.0 { 0.0 } else { now.saturating_sub(then) as f64 / seconds };
        let latency = |quantile| now.deliveries.quantile_since(&last.deliveries, quantile);
        let webhook_latency = |quantile| now.webhook_deliveries.quantile_since(&last.webhook_deliveries, quantile);
        let backlog = counts.as_ref().and_then(|counts| WebhookSample::of_backlog(&counts.webhooks, at));
        let webhooks = backlog.map(|backlog| WebhookSample {
            delivered_per_second: rate(now.webhook_deliveries.total(), last.webhook_deliveries.total()),
            latency_p50_seconds: webhook_latency(0.5),
            latency_p95_seconds: webhook_latency(0.95),
            ..backlog
        });
        let last_known_waiting = || live.database.inboxes.iter().map(|inbox| inbox.waiting + inbox.to_post).sum();
        services.database.history.add(Sample {
            at,
            pending: outbox.map(|outbox| outbox.pending),
            failed: outbox.map(|outbox| outbox.failed),
            oldest_pending_age_seconds: outbox.map(|outbox| outbox.oldest_pending_age_seconds),
            oldest_retrying_age_seconds: retry_age,
            published_per_second: rate(now.totals.published, last.totals.published),
            applied_per_second: rate(now.totals.applied, last.totals.applied),
            latency_p50_seconds: latency(0.5),
            latency_p95_seconds: latency(0.95),
            inbox_waiting: counts.as_ref().map_or_else(last_known_waiting, |counts| counts.waiting.events),
            dead_letters: counts.map(|counts| counts.inbox.dead),
            nats_connected: nats.connected,
            nats_unreachable: nats.enabled && !nats.connected && !startup::is_connecting(&live, at),
            webhook_unavailable: live.database.webhooks.values().any(|webhook| webhook.outage.is_some()),
            webhooks,
        });
        last = now;
        // One slow sample, such as the first with its cold cache, must not leave minutes without data.
        let cost = started.elapsed();
        tokio::time::sleep(limits::HISTORY_INTERVAL.max(cost.min(last_cost) * COST_FACTOR)).await;
        last_cost = cost;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(at: Millis, pending: u64) -> Sample {
        Sample {
            at,
            pending: Some(pending),
            published_per_second: pending as f64,
            nats_connected: true,
            ..Sample::default()
        }
    }

    #[test]
    fn rings_are_bounded_and_the_day_keeps_the_worst_values() {
        let history = History::default();
        let all = limits::HISTORY_MERGED * (limits::HISTORY_DAY + 3);
        for n in 0..all as u64 {
            history.add(sample(n as Millis, n % 7));
        }
        let day = history.samples(HistoryRange::Day, -1);
        assert_eq!(
            (history.samples(HistoryRange::Hour, -1).len(), day.len()),
            (limits::HISTORY_HOUR, limits::HISTORY_DAY)
        );
        assert!(day.iter().all(|s| s.pending == Some(6) && (2.5..3.5).contains(&s.published_per_second)));
        assert_eq!(day.last().map(|s| s.at), Some(all as Millis - 1));
        assert_eq!(history.samples(HistoryRange::Hour, all as Millis - 3).len(), 2);
    }

    #[test]
    fn webhooks_are_sampled_by_the_largest_configured_backlog() {
        let webhook = |is_configured, pending, oldest_pending_age_seconds| WebhookCounts {
            is_configured,
            backlog: statistics::WebhookBacklog { pending, oldest_pending_age_seconds, ..Default::default() },
            ..WebhookCounts::default()
        };
        assert_eq!(WebhookSample::of_backlog(&[webhook(false, 9, 9.0)], 0), None);
        let webhooks =
            WebhookSample::of_backlog(&[webhook(true, 5, 1.0), webhook(true, 2, 3.0), webhook(false, 9, 9.0)], 0);
        let drained = Sample { webhooks: Some(WebhookSample::default()), ..sample(2, 0) };
        let merged = drained.merged(&Sample { webhooks, ..sample(1, 0) }, 1).webhooks.unwrap();
        assert_eq!((merged.pending, merged.oldest_pending_age_seconds), (5, 3.0));
    }

    #[test]
    fn merging_ignores_missing_values() {
        let down = Sample { nats_connected: false, ..Sample::default() };
        let merged = sample(2, 5).merged(&down, 1);
        assert_eq!((merged.pending, merged.nats_connected, merged.published_per_second), (Some(5), false, 2.5));
    }
}
