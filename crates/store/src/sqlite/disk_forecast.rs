//! Predicts when the databases on a disk will have filled it, at their current rate of growth.
//!
//! The rate is not taken from the free space, because a build or a download of another program says nothing about the
//! next hours. The forecast performs no I/O: the caller supplies times and sizes.

use std::collections::VecDeque;

use outboxd_event::Millis;

/// How long samples are kept. A slow trend takes an hour to show.
const WINDOW: Millis = 3_600_000;
/// The period over which the rate is measured. It is short, so that a finished import stops counting and a recent
/// outage is not diluted by the hourly mean.
const RECENT: Millis = 600_000;
/// The shortest period that gives a meaningful rate.
const MIN_SPAN: Millis = 60_000;
/// The history required for forecasts of more than two hours.
const TRUSTED_SPAN: Millis = 600_000;
/// The change in bytes below which there is no trend.
const NOISE: u64 = 16 << 20;

const HOUR: Millis = 3_600_000;
const DAY: Millis = 24 * HOUR;

/// The state of a disk at one time.
#[derive(Clone, Copy, Debug)]
pub struct DiskUsage {
    /// The bytes that the databases use.
    pub used: u64,
    /// The bytes by which they can still grow.
    pub available: u64,
}

/// The samples of the last hour.
#[derive(Clone, Debug, Default)]
pub struct DiskForecast(VecDeque<(Millis, DiskUsage)>);

impl DiskForecast {
    /// Records a sample. Discards the history if the clock went backwards.
    pub fn record(&mut self, now: Millis, usage: DiskUsage) {
        if self.0.back().is_some_and(|(at, _)| *at > now) {
            self.0.clear();
        }
        self.0.push_back((now, usage));
        while self.0.front().is_some_and(|(at, _)| now - at > WINDOW) {
            self.0.pop_front();
        }
    }

    /// Returns the milliseconds from the last sample until the disk is full, or `None` if there is no trend or too
    /// little history. A short history only yields short-term forecasts.
    pub fn time_until_full(&self) -> Option<Millis> {
        let &(started, first) = self.0.front()?;
        let &(now, last) = self.0.back()?;
        // A small disk has a lower threshold.
        let threshold = NOISE.min(first.available / 20).max(1);
        let is_trend = last.used.saturating_sub(first.used) >= threshold;
        let &(since, before) = self.0.iter().find(|(at, _)| now - at <= RECENT)?;
        let span = now - since;
        let growth = last.used.saturating_sub(before.used);
        if span < MIN_SPAN || growth == 0 || !is_trend {
            return None;
        }
        let full_in = (last.available as f64 / growth as f64 * span as f64) as Millis;
        (now - started >= TRUSTED_SPAN || full_in < 2 * HOUR).then_some(full_in)
    }

    /// Returns whether the disk will be full within three days, which is enough notice to cover a weekend.
    pub fn is_alarming(&self) -> bool {
        self.time_until_full().is_some_and(|left| left < 3 * DAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    impl DiskForecast {
        /// Records a sample of a disk to which no other program writes.
        fn record_free(&mut self, now: Millis, available: u64) {
            self.record(now, DiskUsage { used: 100 * GIB - available, available });
        }
    }

    #[test]
    fn other_programs_reduce_the_space_but_do_not_set_the_rate() {
        for (growth, expected) in [(0, None), (GIB / 32, Some(64 * 32 * 60_000))] {
            let mut forecast = DiskForecast::default();
            for minute in 0..=16 {
                let usage = DiskUsage { used: minute * growth, available: (80 - minute) * GIB };
                forecast.record(minute.cast_signed() * 60_000, usage);
            }
            assert_eq!(forecast.time_until_full(), expected);
        }
    }

    /// Simulates a disk that loses `per_minute` bytes each minute.
    fn after(minutes: i64, start: u64, per_minute: u64) -> DiskForecast {
        let mut forecast = DiskForecast::default();
        for minute in 0..=minutes {
            forecast.record_free(minute * 60_000, start - per_minute * minute.unsigned_abs());
        }
        forecast
    }

    #[test]
    fn forecast_extrapolates_a_steady_rate() {
        let forecast = after(100, 10 * GIB, 20 << 20);
        let hours = forecast.time_until_full().unwrap() as f64 / HOUR as f64;
        // 10 GiB minus 100 x 20 MiB remain, at 1,200 MiB per hour.
        assert!((6.8..6.9).contains(&hours), "{hours}");
        assert!(forecast.is_alarming());
    }

    #[test]
    fn forecast_uses_the_recent_rate() {
        let mut forecast = after(50, 100 * GIB, 0);
        let mut left = 100 * GIB;
        for minute in 51..=62 {
            left -= GIB;
            forecast.record_free(minute * 60_000, left);
        }
        assert_eq!(forecast.time_until_full(), Some(88 * 60_000), "an outage that began twelve minutes ago");
        for minute in 63..=73 {
            forecast.record_free(minute * 60_000, left);
        }
        assert_eq!(forecast.time_until_full(), None, "the outage has ended");
    }

    #[test]
    fn no_forecast_without_a_trend() {
        assert_eq!(after(100, 10 * GIB, 0).time_until_full(), None);
        // 60 x 100 KiB is below the noise threshold.
        assert_eq!(after(100, 10 * GIB, 100 << 10).time_until_full(), None);
        let mut grows = DiskForecast::default();
        (0..100).for_each(|n| grows.record_free(n * 60_000, GIB + n.unsigned_abs()));
        assert_eq!(grows.time_until_full(), None);
        assert_eq!(DiskForecast::default().time_until_full(), None);
    }

    #[test]
    fn short_history_alarms_only_when_urgent() {
        // Five minutes at 20 MiB leave 8 hours, but that may have been an import.
        assert!(!after(5, 10 * GIB, 20 << 20).is_alarming());
        assert!(after(5, 10 * GIB, 200 << 20).is_alarming());
        assert_eq!(after(0, GIB, 0).time_until_full(), None);
    }

    #[test]
    fn small_disk_has_a_lower_threshold() {
        let mut forecast = DiskForecast::default();
        forecast.record_free(0, 20 << 20);
        forecast.record_free(60_000, 10 << 20);
        assert_eq!(forecast.time_until_full(), Some(60_000));
        forecast.record_free(120_000, 0);
        assert_eq!(forecast.time_until_full(), Some(0));
    }

    #[test]
    fn backwards_clock_resets_the_history() {
        let mut forecast = after(100, 10 * GIB, 20 << 20);
        forecast.record_free(0, GIB);
        assert_eq!(forecast.time_until_full(), None);
    }
}
