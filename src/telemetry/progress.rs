//! Signs of life of the daemon's loops. [`Loops::stuck`] is the one predicate of progress: `/livez`, `/readyz`, the
//! watchdog of the service manager, status and metrics all ask it.
//!
//! A loop registers under a name with the longest time that one round may take, and then beats (the next sign is due
//! within that bound), waits (for an answer that has a time-out of its own) or rests (for work that may never come). A
//! loop that is gone without having retired counts as stuck after the same bound, which is the time its supervisor has
//! to start it again.

use std::convert::Infallible;
use std::fmt;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Time between two beats of [`Heart::pulse`].
const PULSE: Duration = Duration::from_secs(1);

const WORKING: u8 = 0;
const RESTING: u8 = 1;
const GONE: u8 = 2;

/// The register of all loops. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Loops(Arc<Register>);

#[derive(Debug)]
struct Register {
    origin: Instant,
    entries: Mutex<Vec<Arc<Entry>>>,
}

#[derive(Debug)]
struct Entry {
    name: String,
    /// Of one round.
    bound: Duration,
    /// Milliseconds since the register's origin.
    last: AtomicU64,
    /// Milliseconds after `last` in which the next sign is due.
    within: AtomicU64,
    mode: AtomicU8,
}

/// A loop's own end: it beats, rests, retires. Dropped without [`Heart::retire`] it tells that the loop is gone.
#[derive(Debug)]
pub struct Heart {
    register: Arc<Register>,
    entry: Arc<Entry>,
}

/// The last sign of a loop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sign {
    pub name: String,
    /// Zero for one that rests: waiting for work is progress.
    pub age: Duration,
    /// The next one is due before the last is older than this.
    pub bound: Duration,
    /// Its task is gone and nobody started it again.
    pub gone: bool,
}

impl fmt::Display for Sign {
    /// For a loop that broke its bound.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = if self.gone { "is gone" } else { "made no progress" };
        write!(f, "loop {} {what} for {} s (bound {} s)", self.name, self.age.as_secs(), self.bound.as_secs())
    }
}

impl Default for Loops {
    fn default() -> Self {
        Self(Arc::new(Register { origin: Instant::now(), entries: Mutex::default() }))
    }
}

impl Loops {
    /// Registers a loop, which counts as having beaten just now. One of the same name is replaced.
    pub fn register(&self, name: &str, bound: Duration) -> Heart {
        let entry = Arc::new(Entry {
            name: name.to_string(),
            bound,
            last: AtomicU64::new(self.0.now()),
            within: AtomicU64::new(millis(bound)),
            mode: AtomicU8::new(WORKING),
        });
        let mut entries = self.0.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|e| e.name != name);
        entries.push(entry.clone());
        Heart { register: self.0.clone(), entry }
    }

    /// The loops that broke their bound, as of now.
    pub fn stuck(&self) -> Vec<Sign> {
        self.stuck_at(self.0.now())
    }

    fn stuck_at(&self, now: u64) -> Vec<Sign> {
        self.signs_at(now).into_iter().filter(|sign| sign.age > sign.bound).collect()
    }

    /// All loops have ended on purpose: none is expected to show life any more.
    pub fn forget(&self) {
        self.0.entries.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// The last sign of every loop.
    pub fn signs(&self) -> Vec<Sign> {
        self.signs_at(self.0.now())
    }

    fn signs_at(&self, now: u64) -> Vec<Sign> {
        let entries = self.0.entries.lock().unwrap_or_else(PoisonError::into_inner);
        let sign = |entry: &Arc<Entry>| {
            let mode = entry.mode.load(Ordering::Acquire);
            let age = if mode == RESTING { 0 } else { now.saturating_sub(entry.last.load(Ordering::Acquire)) };
            let bound = Duration::from_millis(entry.within.load(Ordering::Acquire));
            Sign { name: entry.name.clone(), age: Duration::from_millis(age), bound, gone: mode == GONE }
        };
        entries.iter().map(sign).collect()
    }
}

impl Register {
    fn now(&self) -> u64 {
        millis(self.origin.elapsed())
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl Heart {
    /// Work is being done; the next sign comes within the bound.
    pub fn beat(&self) {
        self.set(WORKING, self.entry.bound);
    }

    /// The round is done, and an answer is on its way that comes `within` this time, be it a time-out.
    pub fn wait(&self, within: Duration) {
        self.set(WORKING, within);
    }

    /// Nothing to do: waits for work that may never come, and beats as soon as there is some.
    pub fn rest(&self) {
        self.set(RESTING, self.entry.bound);
    }

    /// Beats for a thread that only runs a runtime: as long as that turns its tasks over, the thread is alive.
    pub async fn pulse(&self) -> Infallible {
        loop {
            self.beat();
            tokio::time::sleep(PULSE).await;
        }
    }

    /// The loop ends because it was told to.
    pub fn retire(&self) {
        let mut entries = self.register.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|e| !Arc::ptr_eq(e, &self.entry));
    }

    fn set(&self, mode: u8, within: Duration) {
        self.entry.within.store(millis(within), Ordering::Release);
        self.entry.last.store(self.register.now(), Ordering::Release);
        self.entry.mode.store(mode, Ordering::Release);
    }
}

impl Drop for Heart {
    fn drop(&mut self) {
        self.set(GONE, self.entry.bound);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUND: Duration = Duration::from_secs(5);

    fn names(stuck: &[Sign]) -> Vec<&str> {
        stuck.iter().map(|s| s.name.as_str()).collect()
    }

    #[test]
    fn a_loop_that_beats_within_its_bound_is_alive_and_one_that_does_not_is_stuck() {
        let loops = Loops::default();
        let writer = loops.register("writer", BOUND);
        let now = writer.entry.last.load(Ordering::Acquire);
        assert_eq!(loops.stuck_at(now + 5_000), []);
        let stuck = loops.stuck_at(now + 6_100);
        assert_eq!(names(&stuck), ["writer"]);
        assert_eq!(stuck[0].to_string(), "loop writer made no progress for 6 s (bound 5 s)");
    }

    #[test]
    fn a_loop_that_waits_has_the_time_of_its_answer() {
        let loops = Loops::default();
        let heart = loops.register("publisher-0", BOUND);
        heart.wait(BOUND * 3);
        let now = loops.0.now();
        assert_eq!(loops.stuck_at(now + 14_000), []);
        assert_eq!(names(&loops.stuck_at(now + 16_000)), ["publisher-0"]);
        heart.beat();
        assert_eq!(names(&loops.stuck_at(now + 14_000)), ["publisher-0"]);
    }

    #[test]
    fn a_loop_that_rests_may_rest_for_ever() {
        let loops = Loops::default();
        let heart = loops.register("publisher-0", BOUND);
        heart.rest();
        assert_eq!(loops.stuck_at(u64::MAX), []);
        assert_eq!(loops.signs()[0].age, Duration::ZERO);
        heart.beat();
        assert_eq!(names(&loops.stuck_at(u64::MAX)), ["publisher-0"]);
    }

    #[test]
    fn a_loop_that_died_turns_red_after_the_time_that_its_supervisor_has() {
        let loops = Loops::default();
        let heart = loops.register("consumer", BOUND);
        heart.rest();
        drop(heart);
        let now = loops.0.now();
        assert_eq!(loops.stuck_at(now), []);
        let stuck = loops.stuck_at(now + 6_000);
        assert!(stuck[0].gone && stuck[0].to_string().contains("is gone"), "{stuck:?}");
    }

    #[test]
    fn a_respawned_loop_takes_the_place_of_the_dead_one() {
        let loops = Loops::default();
        let first = loops.register("consumer", BOUND);
        let second = loops.register("consumer", BOUND);
        second.rest();
        drop(first);
        assert_eq!(loops.stuck_at(u64::MAX), []);
        assert_eq!(loops.signs().len(), 1);
    }

    #[test]
    fn a_retired_loop_is_forgotten() {
        let loops = Loops::default();
        loops.register("janitor", BOUND).retire();
        assert_eq!(loops.stuck_at(u64::MAX), []);
        assert_eq!(loops.signs(), []);
    }
}
