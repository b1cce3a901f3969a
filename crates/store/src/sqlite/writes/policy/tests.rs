//! Tests the policy against models of other processes. A model maps the time in microseconds to their locks.

use super::*;

const MS: u64 = 1_000;
const POLL: u64 = 200;
/// How long a write holds the lock.
const HOLD: u64 = 600;

struct Writer {
    policy: YieldPolicy,
    start: Instant,
    now: u64,
    /// Commits made while another process was reading the latest snapshot.
    conflicts: usize,
    rollbacks: usize,
}

impl Writer {
    fn new() -> Self {
        let start = Instant::now();
        Self { policy: YieldPolicy::new(start), start, now: 0, conflicts: 0, rollbacks: 0 }
    }

    /// Runs one write after a pause. Returns how long it was delayed.
    fn write(&mut self, pause: u64, others: impl Fn(u64) -> LockState) -> u64 {
        self.now += pause;
        let asked = self.now;
        let start = self.start;
        let at = |now| start + Duration::from_micros(now);
        loop {
            while self.policy.before_write(others(self.now), at(self.now)) == YieldDecision::Yield
                || others(self.now).is_writing
            {
                self.now += POLL;
            }
            self.now += HOLD;
            let locks = others(self.now);
            if self.policy.before_commit(locks, at(self.now)) == YieldDecision::Proceed {
                self.conflicts += usize::from(locks.current != 0);
                self.policy.finish(locks.snapshot);
                return self.now - asked - HOLD;
            }
            self.rollbacks += 1;
        }
    }

    /// Writes every 3 ms for a minute. Returns the percentage of the time by which the writes were delayed.
    fn drain(&mut self, others: impl Fn(u64) -> LockState) -> u64 {
        let begun = self.now;
        let mut delayed = 0;
        while self.now < begun + 60_000 * MS {
            delayed += self.write(3 * MS, &others);
        }
        100 * delayed / (self.now - begun)
    }
}

/// Transactions that read for `read`, commit, and are followed by a pause of `gap`.
fn deferred(read: u64, gap: u64) -> impl Fn(u64) -> LockState {
    move |now| {
        let is_reading = now % (read + gap) < read;
        let snapshot = (now / (read + gap)) as u32 + u32::from(!is_reading);
        LockState { snapshot, current: u8::from(is_reading), ..LockState::default() }
    }
}

/// Read-only queries of `length` each, which run `percent` of the time.
fn pool(length: u64, percent: u64) -> impl Fn(u64) -> LockState {
    move |now| {
        let random = (now / length + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let random = (random ^ (random >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 32;
        LockState { current: u8::from(random % 100 < percent), ..LockState::default() }
    }
}

#[test]
fn reader_of_an_old_snapshot_is_ignored() {
    assert_eq!(Writer::new().drain(|_| LockState { stale: 0b10, ..LockState::default() }), 0);
}

#[test]
fn immediate_transactions_delay_a_write_only_while_they_hold_the_lock() {
    let immediate = |now| {
        let locks = deferred(MS, 4 * MS)(now);
        LockState { is_writing: locks.current != 0, ..locks }
    };
    let mut writer = Writer::new();
    writer.now = 2 * MS;
    assert_eq!(writer.write(0, immediate), 0);
    writer.now = 5 * MS;
    assert_eq!(writer.write(0, immediate), MS);
    assert!(!writer.policy.has_deferred_writer());
}

#[test]
fn no_commit_lands_in_a_deferred_transaction_even_during_a_drain() {
    for (read, gap) in [(2 * MS, 20 * MS), (10 * MS, 20 * MS), (50 * MS, 5 * MS), (200 * MS, 100 * MS)] {
        let mut writer = Writer::new();
        writer.drain(deferred(read, gap));
        assert_eq!(writer.conflicts, 0, "read {read}, gap {gap}");
        assert!(writer.policy.has_deferred_writer());
    }
}

#[test]
fn write_rolls_back_when_a_reader_begins_before_commit() {
    let mut writer = Writer::new();
    let delay = writer.write(30 * MS - HOLD / 2, deferred(10 * MS, 20 * MS));
    assert_eq!((writer.rollbacks, writer.conflicts), (1, 0));
    assert!((10 * MS..13 * MS).contains(&delay), "{delay}");
}

#[test]
fn deferred_writer_gets_a_quiet_period_until_forgotten() {
    let mut writer = Writer::new();
    let application = deferred(10 * MS, 20 * MS);
    assert_eq!(writer.write(0, &application), 10 * MS);
    writer.now = 40 * MS;
    assert_eq!(writer.write(0, &application), 2 * MS);
    assert_eq!(writer.write(0, &application), 0, "our own commit starts no quiet period");
    assert_eq!(writer.write(300_000 * MS, |_| LockState::default()), 0);
    assert!(!writer.policy.has_deferred_writer());
}

#[test]
fn wait_is_bounded_by_the_budget() {
    assert_eq!(Writer::new().write(0, pool(MS, 100)), 250 * MS);
    let mut writer = Writer::new();
    writer.write(0, deferred(200 * MS, 200 * MS));
    let delay = writer.write(0, pool(MS, 100));
    assert!((990 * MS..=1_000 * MS).contains(&delay), "{delay}");
}

#[test]
fn readers_that_never_write_cost_about_a_twentieth_of_the_time() {
    for length in [50, MS, 20 * MS] {
        for percent in [10, 50, 90, 100] {
            let share = Writer::new().drain(pool(length, percent));
            assert!(share <= 5, "queries of {length} us, {percent} % busy: {share} %");
        }
    }
}

#[test]
fn unrelated_commits_barely_increase_the_budget() {
    for percent in [50, 90, 100] {
        let others = |now| LockState { snapshot: (now / (5 * MS)) as u32, ..pool(50, percent)(now) };
        let share = Writer::new().drain(others);
        assert!(share <= 12, "{percent} % busy: {share} %");
    }
}

#[test]
fn wait_ends_when_readers_outlive_another_commit() {
    let others = |now| {
        let snapshot = u32::from(now >= 5 * MS);
        LockState { snapshot, current: 0b10 << snapshot, stale: 0b10 * snapshot as u8, is_writing: false }
    };
    assert_eq!(Writer::new().write(0, others), 5 * MS);
}

#[test]
fn yielding_stops_for_a_saturated_pool_and_resumes_later() {
    let mut writer = Writer::new();
    let delays = [0; 6].map(|_| writer.write(10_000 * MS, pool(MS, 100)).div_ceil(MS));
    assert_eq!(delays, [250, 63, 16, 4, 1, 1]);
    for _ in 0..5 {
        writer.write(2_000 * MS, |_| LockState::default());
    }
    let begun = writer.now;
    let conflicts = writer.conflicts;
    assert_eq!(writer.write(0, |now| deferred(100 * MS, 100 * MS)(now - begun)), 100 * MS);
    assert_eq!(writer.conflicts, conflicts);
}

#[test]
fn transactions_without_gaps_do_not_starve_the_writer() {
    for gap in [0, 30] {
        let share = Writer::new().drain(deferred(10 * MS + 7, gap));
        assert!(share <= 5, "gap {gap}: {share} %");
    }
}

#[test]
fn schema_change_temporarily_extends_the_wait() {
    for (pause, delay) in [(9_000 * MS, 5_250 * MS), (10_000 * MS, 250 * MS)] {
        let mut writer = Writer::new();
        writer.policy.schema_changed(writer.start);
        assert_eq!(writer.write(pause, pool(MS, 100)), delay);
    }
}

#[test]
fn endless_schema_changes_delay_a_write_for_ten_seconds_at_most() {
    let start = Instant::now();
    let mut policy = YieldPolicy::new(start);
    let reading = LockState { current: 1, ..LockState::default() };
    let proceeds_at = (0..60).find(|second| {
        let now = start + Duration::from_secs(*second);
        policy.schema_changed(now);
        policy.before_write(reading, now) == YieldDecision::Proceed
    });
    assert_eq!(proceeds_at, Some(10));
}
