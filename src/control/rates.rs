//! Event rates over the last 30 seconds, computed from periodic samples of the counters.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::status::snapshot::Rates;
use crate::telemetry::metrics::{Metrics, Totals};
use crate::telemetry::recent_log;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The number of samples kept. The window is one interval shorter than this.
const SAMPLES: usize = 7;

/// A sliding window of counter samples. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct RateMeter(Arc<Mutex<VecDeque<(Instant, Totals)>>>);

impl RateMeter {
    /// Takes samples until the future is dropped.
    pub(crate) async fn run(&self, metrics: &Metrics) {
        loop {
            let sample = (Instant::now(), metrics.totals());
            recent_log::push_bounded(&mut self.0.lock(), sample, SAMPLES);
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// Returns the average rates between the oldest sample and `totals`, which were read at `now`.
    pub(crate) fn per_second(&self, now: Instant, totals: Totals) -> Rates {
        let samples = self.0.lock();
        let Some((since, before)) = samples.front() else { return Rates::default() };
        let seconds = now.saturating_duration_since(*since).as_secs_f64();
        // Two readings that are very close together give no meaningful rate.
        let rate = |now: u64, before: u64| {
            if seconds < 0.1 { 0.0 } else { (now.saturating_sub(before) as f64 / seconds * 10.0).round() / 10.0 }
        };
        Rates {
            published_per_second: rate(totals.published, before.published),
            applied_per_second: rate(totals.applied, before.applied),
            ingested_per_second: rate(totals.ingested, before.ingested),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rate_covers_only_the_sliding_window() {
        let rates = RateMeter::default();
        let metrics = Metrics::new();
        assert_eq!(rates.per_second(Instant::now(), metrics.totals()), Rates::default());
        metrics.published(1_000_000);
        let sampler = rates.clone();
        let counted = metrics.clone();
        let task = tokio::spawn(async move { sampler.run(&counted).await });
        for _ in 0..40 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            metrics.published(50);
            metrics.inbox_applied(2);
        }
        let now = rates.per_second(Instant::now(), metrics.totals());
        assert!((now.published_per_second - 50.0).abs() < 3.0, "{now:?}");
        assert!((now.applied_per_second - 2.0).abs() < 0.2, "{now:?}");
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(rates.per_second(Instant::now(), metrics.totals()), Rates::default());
        task.abort();
    }
}
