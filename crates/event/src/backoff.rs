//! Delays that grow: [`doubled`] for the fixed ones, and [`Backoff`] for the configurable one with full jitter.
//!
//! A `Backoff`'s delay after attempt `n`, counted from 1, is at most `min(cap, initial * factor^(n-1))`. Full jitter
//! picks a uniformly random delay below that bound (AWS Architecture Blog, "Exponential Backoff And Jitter"). The delay
//! is at least one millisecond, so that a random value of zero cannot cause a busy loop.

use std::time::Duration;

/// Returns `first`, doubled `times` times, up to `max`.
pub fn doubled(first: Duration, times: u32, max: Duration) -> Duration {
    first.saturating_mul(2u32.saturating_pow(times)).min(max)
}

/// Like [`doubled`], for the state machines that count in milliseconds.
pub fn doubled_millis(first: i64, times: u32, max: i64) -> i64 {
    first.saturating_mul(2i64.saturating_pow(times)).min(max)
}

/// Whether delays are randomized.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Jitter {
    /// Uniformly distributed between the minimum and the maximum delay.
    #[default]
    Full,
    /// Always the maximum delay.
    None,
}

/// A validated backoff policy.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Backoff {
    initial: Duration,
    factor: f64,
    cap: Duration,
    jitter: Jitter,
}

/// An error returned by [`Backoff::new`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackoffError {
    #[error("initial must be greater than zero")]
    ZeroInitial,
    #[error("initial must not exceed cap")]
    InitialAboveCap,
    #[error("factor must be a finite number of at least 1")]
    Factor,
}

impl Backoff {
    /// The lower bound of a randomized delay.
    pub(crate) const MIN_DELAY: Duration = Duration::from_millis(1);

    /// Creates a policy. Requires `0 < initial <= cap` and `factor >= 1`.
    pub fn new(initial: Duration, factor: f64, cap: Duration, jitter: Jitter) -> Result<Self, BackoffError> {
        if initial.is_zero() {
            return Err(BackoffError::ZeroInitial);
        }
        if initial > cap {
            return Err(BackoffError::InitialAboveCap);
        }
        if !factor.is_finite() || factor < 1.0 {
            return Err(BackoffError::Factor);
        }
        Ok(Self { initial, factor, cap, jitter })
    }

    /// Returns the maximum delay after `attempt`, which is counted from 1. Attempt 0 is treated as 1.
    ///
    /// The delay is computed in floating point and capped before it is converted, so it cannot overflow.
    pub fn max_delay(&self, attempt: u32) -> Duration {
        let exponent = f64::from(attempt.saturating_sub(1));
        let seconds = self.initial.as_secs_f64() * self.factor.powf(exponent);
        if seconds >= self.cap.as_secs_f64() { self.cap } else { Duration::from_secs_f64(seconds).min(self.cap) }
    }

    /// Returns the delay after `attempt`. `random` must be uniformly distributed in `[0, 1)`.
    pub fn delay(&self, attempt: u32, random: f64) -> Duration {
        let max = self.max_delay(attempt);
        let min = Self::MIN_DELAY.min(max);
        match self.jitter {
            Jitter::None => max,
            Jitter::Full => min + (max - min).mul_f64(random.clamp(0.0, 1.0)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backoff() -> Backoff {
        Backoff::new(Duration::from_secs(1), 2.0, Duration::from_secs(300), Jitter::Full).unwrap()
    }

    #[test]
    fn doubled_delay_stays_at_its_maximum() {
        for (times, expected) in [(0, 3), (1, 6), (3, 24), (4, 30), (32, 30), (64, 30), (u32::MAX, 30)] {
            assert_eq!(doubled(Duration::from_secs(3), times, Duration::from_secs(30)).as_secs(), expected);
            assert_eq!(doubled_millis(3, times, 30), expected as i64);
        }
    }

    #[test]
    fn max_delay_doubles_up_to_the_cap() {
        let b = backoff();
        let seconds: Vec<u64> = (1..=11).map(|n| b.max_delay(n).as_secs()).collect();
        assert_eq!(seconds, [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]);
    }

    #[test]
    fn large_attempt_numbers_do_not_overflow() {
        let b = backoff();
        for attempt in [31, 32, 62, 64, 1024, u32::MAX - 1, u32::MAX] {
            assert_eq!(b.max_delay(attempt), Duration::from_secs(300), "attempt {attempt}");
            assert!(b.delay(attempt, 0.999_999) <= Duration::from_secs(300));
        }
        assert_eq!(b.max_delay(0), Duration::from_secs(1));
    }

    #[test]
    fn random_value_of_zero_gives_the_minimum_delay() {
        assert_eq!(backoff().delay(1, 0.0), Backoff::MIN_DELAY);
    }

    #[test]
    fn invalid_parameters_are_rejected() {
        let s = Duration::from_secs;
        assert_eq!(Backoff::new(s(0), 2.0, s(1), Jitter::Full), Err(BackoffError::ZeroInitial));
        assert_eq!(Backoff::new(s(2), 2.0, s(1), Jitter::Full), Err(BackoffError::InitialAboveCap));
        assert_eq!(Backoff::new(s(1), 0.5, s(1), Jitter::Full), Err(BackoffError::Factor));
        assert_eq!(Backoff::new(s(1), f64::NAN, s(1), Jitter::Full), Err(BackoffError::Factor));
    }
}
