//! Heartbeats of the daemon's loops.
//!
//! [`LoopMonitor::stuck`] is the single definition of progress. `/livez`, `/readyz`, the systemd watchdog, the status
//! and the metrics all rely on it.
//!
//! A loop registers with a name and a timeout for one iteration, and receives a [`Heartbeat`]. It then reports that it
//! is working ([`Heartbeat::beat`]), waiting for a reply that has its own timeout ([`Heartbeat::expect_within`]), or
//! idle ([`Heartbeat::set_idle`]). A loop that exits without deregistering counts as stuck after the same timeout,
//! which gives its supervisor time to restart it.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The interval of [`Heartbeat::beat_forever`].
const BEAT_INTERVAL: Duration = Duration::from_secs(1);

const WORKING: u8 = 0;
const IDLE: u8 = 1;
const EXITED: u8 = 2;

/// Tracks the heartbeats of all loops. Cheap to clone.
#[derive(Clone, Debug)]
pub struct LoopMonitor(Arc<LoopRegistry>);

#[derive(Debug)]
struct LoopRegistry {
    origin: Instant,
    entries: Mutex<Vec<Arc<LoopEntry>>>,
}

#[derive(Debug)]
struct LoopEntry {
    name: String,
    /// The time limit for one iteration.
    timeout: Duration,
    /// Milliseconds since the registry's origin.
    last_beat: AtomicU64,
    /// Milliseconds after `last_beat` by which the next beat is due.
    current_timeout: AtomicU64,
    mode: AtomicU8,
}

/// The handle through which a loop reports progress.
///
/// Dropping it without calling [`Heartbeat::deregister`] marks the loop as exited.
#[derive(Debug)]
pub(crate) struct Heartbeat {
    registry: Arc<LoopRegistry>,
    entry: Arc<LoopEntry>,
}

/// The state of a loop at one point in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoopStatus {
    pub name: String,
    /// The time since the last beat. Zero for an idle loop, because waiting for work counts as progress.
    pub age: Duration,
    /// The loop is stuck if `age` exceeds this.
    pub timeout: Duration,
    /// The loop's task has exited and has not been restarted.
    pub exited: bool,
}

impl fmt::Display for LoopStatus {
    /// Describes a loop that is stuck.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = if self.exited { "has not been running" } else { "has made no progress" };
        write!(f, "loop {} {what} for {} s (limit {} s)", self.name, self.age.as_secs(), self.timeout.as_secs())
    }
}

impl Default for LoopMonitor {
    fn default() -> Self {
        Self(Arc::new(LoopRegistry { origin: Instant::now(), entries: Mutex::default() }))
    }
}

impl LoopMonitor {
    /// Registers a loop, replacing any with the same name. Registration counts as the first beat.
    pub(crate) fn register(&self, name: &str, timeout: Duration) -> Heartbeat {
        let entry = Arc::new(LoopEntry {
            name: name.to_string(),
            timeout,
            last_beat: AtomicU64::new(self.0.now()),
            current_timeout: AtomicU64::new(millis(timeout)),
            mode: AtomicU8::new(WORKING),
        });
        let mut entries = self.0.entries.lock();
        entries.retain(|e| e.name != name);
        entries.push(entry.clone());
        Heartbeat { registry: self.0.clone(), entry }
    }

    /// Returns the loops that have exceeded their timeout.
    pub(crate) fn stuck(&self) -> Vec<LoopStatus> {
        self.stuck_at(self.0.now())
    }

    fn stuck_at(&self, now: u64) -> Vec<LoopStatus> {
        self.statuses_at(now).into_iter().filter(|status| status.age > status.timeout).collect()
    }

    /// Deregisters all loops after they were stopped deliberately.
    pub(crate) fn clear(&self) {
        self.0.entries.lock().clear();
    }

    /// Returns the state of every loop.
    pub fn statuses(&self) -> Vec<LoopStatus> {
        self.statuses_at(self.0.now())
    }

    fn statuses_at(&self, now: u64) -> Vec<LoopStatus> {
        let entries = self.0.entries.lock();
        let status = |entry: &Arc<LoopEntry>| {
            let mode = entry.mode.load(Ordering::Acquire);
            let age = if mode == IDLE { 0 } else { now.saturating_sub(entry.last_beat.load(Ordering::Acquire)) };
            let timeout = Duration::from_millis(entry.current_timeout.load(Ordering::Acquire));
            LoopStatus { name: entry.name.clone(), age: Duration::from_millis(age), timeout, exited: mode == EXITED }
        };
        entries.iter().map(status).collect()
    }
}

impl LoopRegistry {
    fn now(&self) -> u64 {
        millis(self.origin.elapsed())
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl Heartbeat {
    /// Reports progress. The next beat is due within the loop's timeout.
    pub(crate) fn beat(&self) {
        self.set(WORKING, self.entry.timeout);
    }

    /// Reports that the loop is waiting for a reply that will arrive or time out `within` this time.
    pub(crate) fn expect_within(&self, within: Duration) {
        self.set(WORKING, within);
    }

    /// Reports that the loop is waiting for work. It may stay idle indefinitely, and must beat when work arrives.
    pub(crate) fn set_idle(&self) {
        self.set(IDLE, self.entry.timeout);
    }

    /// Beats periodically on behalf of a thread that only runs a runtime, which is alive as long as it polls its tasks.
    pub(crate) async fn beat_forever(&self) -> Infallible {
        loop {
            self.beat();
            tokio::time::sleep(BEAT_INTERVAL).await;
        }
    }

    /// Removes the loop from the monitor when it stops deliberately.
    pub(crate) fn deregister(&self) {
        let mut entries = self.registry.entries.lock();
        entries.retain(|e| !Arc::ptr_eq(e, &self.entry));
    }

    fn set(&self, mode: u8, within: Duration) {
        self.entry.current_timeout.store(millis(within), Ordering::Release);
        self.entry.last_beat.store(self.registry.now(), Ordering::Release);
        self.entry.mode.store(mode, Ordering::Release);
    }
}

impl Drop for Heartbeat {
    fn drop(&mut self) {
        self.set(EXITED, self.entry.timeout);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    fn names(stuck: &[LoopStatus]) -> Vec<&str> {
        stuck.iter().map(|s| s.name.as_str()).collect()
    }

    #[test]
    fn loop_is_stuck_after_its_timeout() {
        let loops = LoopMonitor::default();
        let writer = loops.register("writer", TIMEOUT);
        let now = writer.entry.last_beat.load(Ordering::Acquire);
        assert_eq!(loops.stuck_at(now + 5_000), []);
        let stuck = loops.stuck_at(now + 6_100);
        assert_eq!(names(&stuck), ["writer"]);
        assert_eq!(stuck[0].to_string(), "loop writer has made no progress for 6 s (limit 5 s)");
    }

    #[test]
    fn waiting_loop_uses_the_timeout_of_its_reply() {
        let loops = LoopMonitor::default();
        let heartbeat = loops.register("publisher-0", TIMEOUT);
        heartbeat.expect_within(TIMEOUT * 3);
        let now = loops.0.now();
        assert_eq!(loops.stuck_at(now + 14_000), []);
        assert_eq!(names(&loops.stuck_at(now + 16_000)), ["publisher-0"]);
        heartbeat.beat();
        assert_eq!(names(&loops.stuck_at(now + 14_000)), ["publisher-0"]);
    }

    #[test]
    fn idle_loop_is_never_stuck() {
        let loops = LoopMonitor::default();
        let heartbeat = loops.register("publisher-0", TIMEOUT);
        heartbeat.set_idle();
        assert_eq!(loops.stuck_at(u64::MAX), []);
        assert_eq!(loops.statuses()[0].age, Duration::ZERO);
        heartbeat.beat();
        assert_eq!(names(&loops.stuck_at(u64::MAX)), ["publisher-0"]);
    }

    #[test]
    fn exited_loop_is_stuck_after_its_timeout() {
        let loops = LoopMonitor::default();
        let heartbeat = loops.register("consumer", TIMEOUT);
        heartbeat.set_idle();
        drop(heartbeat);
        let now = loops.0.now();
        assert_eq!(loops.stuck_at(now), []);
        let stuck = loops.stuck_at(now + 6_000);
        assert!(stuck[0].exited && stuck[0].to_string().contains("has not been running"), "{stuck:?}");
    }

    #[test]
    fn restarted_loop_replaces_the_old_entry() {
        let loops = LoopMonitor::default();
        let first = loops.register("consumer", TIMEOUT);
        let second = loops.register("consumer", TIMEOUT);
        second.set_idle();
        drop(first);
        assert_eq!(loops.stuck_at(u64::MAX), []);
        assert_eq!(loops.statuses().len(), 1);
    }

    #[test]
    fn deregistered_loop_is_not_tracked() {
        let loops = LoopMonitor::default();
        loops.register("janitor", TIMEOUT).deregister();
        assert_eq!(loops.stuck_at(u64::MAX), []);
        assert_eq!(loops.statuses(), []);
    }
}
