//! The time limit of a wait, which runs more slowly while the machine is overloaded.
//!
//! With many tests on two cores, a daemon can get a twentieth of a core for a minute. A long timeout is only meant to
//! end a wait that cannot succeed, so it allows for that. A short one may be the subject of its test, and is exact.

use std::num::NonZero;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use crate::platform;

/// Shorter timeouts are never extended.
const MIN_EXTENDED: Duration = Duration::from_secs(10);

/// The runnable threads per core up to which a timeout runs at full speed.
const NORMAL_LOAD: f64 = 4.0;

const MAX_SLOWDOWN: f64 = 4.0;

pub(crate) struct Deadline {
    timeout: Duration,
    left: Duration,
    updated_at: Instant,
}

impl Deadline {
    pub(crate) fn after(timeout: Duration) -> Self {
        Self { timeout, left: timeout, updated_at: Instant::now() }
    }

    /// Returns the time that is left. It assumes that the load has been the same since the previous call.
    pub(crate) fn left(&mut self) -> Duration {
        let now = Instant::now();
        let elapsed = now - std::mem::replace(&mut self.updated_at, now);
        self.left = self.left.saturating_sub(counted(elapsed, self.timeout, threads_per_core()));
        self.left
    }
}

/// Returns how much of `elapsed` counts towards `timeout`.
fn counted(elapsed: Duration, timeout: Duration, threads_per_core: f64) -> Duration {
    if timeout < MIN_EXTENDED {
        return elapsed;
    }
    elapsed.div_f64((threads_per_core / NORMAL_LOAD).clamp(1.0, MAX_SLOWDOWN))
}

fn threads_per_core() -> f64 {
    static CORES: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, NonZero::get));
    f64::from(platform::runnable_threads().unwrap_or(0)) / *CORES as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_timeouts_are_extended_and_only_under_load() {
        let count = |timeout, load| counted(Duration::from_secs(8), Duration::from_secs(timeout), load).as_secs();
        assert_eq!([count(30, 0.0), count(30, 4.0), count(30, 8.0), count(30, 100.0)], [8, 8, 4, 2]);
        assert_eq!(count(9, 100.0), 8);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn this_thread_is_runnable() {
        assert!(threads_per_core() > 0.0);
    }
}
