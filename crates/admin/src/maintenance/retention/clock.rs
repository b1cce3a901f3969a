//! The clock of retention. Rows deleted while the system clock is wrongly set ahead cannot be recovered.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use outboxd_event::Millis;

/// How long a forward jump of the system clock must persist before it makes rows expire.
const TRUST_PERIOD: Duration = Duration::from_secs(24 * 3_600);

/// The clock that decides whether a row has expired.
///
/// It follows the monotonic clock, plus the smallest offset of the system clock seen in the last one to two days. A
/// forward jump therefore deletes nothing before an operator has had time to correct it. A backward jump takes effect
/// immediately.
#[derive(Debug)]
pub struct RetentionClock {
    started_at: Instant,
    /// The smallest offset of the system clock from the monotonic clock, in the current period and the previous one.
    min_offsets: [Millis; 2],
    period_start: Instant,
}

impl RetentionClock {
    /// Creates a clock. `earlier` is the time returned by [`record_start`](super::record_start); the system clock may
    /// have been set forward since then.
    pub fn new(wall: Millis, earlier: Millis, now: Instant) -> Self {
        Self { started_at: now, min_offsets: [wall, earlier], period_start: now }
    }

    /// Returns the trusted time, given the time on the system clock and on the monotonic clock.
    pub fn now(&mut self, wall: Millis, now: Instant) -> Millis {
        let elapsed = Millis::try_from(now.duration_since(self.started_at).as_millis()).unwrap_or(Millis::MAX / 2);
        let offset = wall - elapsed;
        if now.duration_since(self.period_start) >= TRUST_PERIOD {
            self.min_offsets = [offset, self.min_offsets[0]];
            self.period_start = now;
        }
        self.min_offsets[0] = self.min_offsets[0].min(offset);
        self.min_offsets[0].min(self.min_offsets[1]) + elapsed
    }
}

/// A reading of the [`RetentionClock`] that all tenants share, because none is open for long enough to have its own.
#[derive(Clone, Copy, Debug)]
pub struct ProcessTime {
    /// The system clock.
    pub wall: Millis,
    pub trusted: Millis,
    /// The time since the first reading.
    pub uptime: Millis,
}

impl ProcessTime {
    /// Reads the clock of this process, which starts with the first call.
    pub fn read(wall: Millis) -> Self {
        static CLOCK: Mutex<Option<RetentionClock>> = Mutex::new(None);
        let mut clock = CLOCK.lock();
        let now = Instant::now();
        let clock = clock.get_or_insert_with(|| RetentionClock::new(wall, wall, now));
        let uptime = Millis::try_from(now.duration_since(clock.started_at).as_millis()).unwrap_or(Millis::MAX / 2);
        Self { wall, trusted: clock.now(wall, now), uptime }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forward_clock_jump_is_trusted_only_after_a_day() {
        const HOUR: Millis = 3_600_000;
        let start = Instant::now();
        let wall = 1_800_000_000_000;
        let mut clock = RetentionClock::new(wall, wall, start);
        let mut at = |hours: Millis, jump: Millis| {
            let now = start + Duration::from_secs(hours.unsigned_abs() * 3_600);
            (clock.now(wall + (hours + jump) * HOUR, now) - wall) / HOUR
        };
        assert_eq!((at(1, 0), at(2, 1_000), at(3, 1_000), at(25, 1_000)), (1, 2, 3, 25));
        assert_eq!(at(26, 0), 26, "the clock was corrected");
        assert_eq!((at(27, 1_000), at(50, 1_000)), (27, 50));
        assert_eq!(at(75, 1_000), 1_075, "a jump that persists is trusted");
        assert_eq!(at(76, -5), 71, "a backward jump takes effect immediately");
    }

    #[test]
    fn clock_that_is_ahead_at_startup_expires_nothing_early() {
        const HOUR: Millis = 3_600_000;
        let start = Instant::now();
        let wall = 1_800_000_000_000;
        let ahead = 9_000 * HOUR;
        let mut clock = RetentionClock::new(wall + ahead, wall, start);
        let later = |hours: u64| start + Duration::from_secs(hours * 3_600);
        assert_eq!(clock.now(wall + ahead + HOUR, later(1)), wall + HOUR);
        assert_eq!(clock.now(wall + 2 * HOUR, later(2)), wall + 2 * HOUR, "the clock was corrected");
    }
}
