//! Decides when a write waits for the open transactions of other processes.
//!
//! A deferred transaction that has already read fails at its first write if another connection has committed since or
//! holds the write lock, regardless of `busy_timeout`. A write therefore starts only while no other process is reading
//! the latest snapshot, and is rolled back if one starts reading before the commit. Readers of an older snapshot, such
//! as Litestream, are not affected. The caller passes in the time and the state of the locks.
//!
//! Locks do not show whether a reader is going to write. All waiting is therefore paid from a time budget:
//!
//! - The budget refills at a twentieth of real time, up to [`BASE`]. That bounds the cost of read-only transactions.
//! - A wait that ends with the reader's own commit earns [`REWARD`] times its length, up to [`MAX`]. An application
//!   that needs the waits thus pays for them.
//! - Each wait that finds no gap lowers the level to which the budget refills, so a saturated pool of readers soon
//!   costs nothing.
//! - Migrations have long transactions, and one error aborts them. Each schema change grants [`GRACE`] on top of the
//!   budget.

use std::time::{Duration, Instant};

/// The budget, in microseconds, without evidence of deferred writers.
const BASE: i64 = 250_000;
/// The largest budget.
const MAX: i64 = 1_000_000;
/// Extra waiting time after a schema change, and how long it remains available.
const GRACE: i64 = 5_000_000;
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The longest delay of one write, however often the schema changes.
pub(super) const MAX_DELAY: Duration = Duration::from_secs(10);
/// The lowest level to which the budget refills.
const MIN: i64 = 1_000;
/// A sleep may take longer than the budget allowed. This much of the excess is charged.
const MAX_DEBT: i64 = 50_000;
/// A budget above this is evidence of a deferred writer.
const EVIDENCE: i64 = BASE + 5_000;
/// Real time per unit of budget that is refilled, and per unit above [`BASE`] that expires.
const REFILL: i64 = 20;
const EXPIRY: i64 = 1_000;
const REWARD: i64 = 10;
/// The factor by which the refill level falls after a futile wait, and rises after a write in a gap.
const STEP: i64 = 4;
/// One request often runs several transactions in a row. A gap is trusted only this long after a deferred writer's
/// commit.
const QUIET: Duration = Duration::from_millis(2);

/// The locks of other processes at one instant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LockState {
    /// Identifies the latest snapshot.
    pub snapshot: u32,
    /// Bit set of the read marks that are held on the latest snapshot.
    pub current: u8,
    /// Bit set of the read marks that are held on older snapshots.
    pub stale: u8,
    /// The write lock is held.
    pub is_writing: bool,
}

/// What a write does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum YieldDecision {
    Proceed,
    /// Release the write lock if it is held, and check again shortly.
    Yield,
}

/// The waiting budget and the state of the current write.
#[derive(Debug)]
pub(crate) struct YieldPolicy {
    budget: i64,
    refill_level: i64,
    refilled_at: Instant,
    grace: i64,
    grace_until: Instant,
    /// The latest snapshot, and when it was first seen unless it is our own commit.
    latest: Option<(u32, Option<Instant>)>,
    write: Option<PendingWrite>,
}

/// A write between its first check and [`YieldPolicy::finish`].
#[derive(Debug)]
struct PendingWrite {
    decided_at: Instant,
    /// The time charged for it.
    delay: i64,
    is_yielding: bool,
    readers: Option<Readers>,
    /// The time spent waiting for a reader that then committed.
    useful: i64,
    /// Whether the write has stopped yielding.
    gave_up: bool,
}

/// The readers that a write is waiting for.
#[derive(Clone, Copy, Debug)]
struct Readers {
    snapshot: u32,
    marks: u8,
    waited: i64,
}

impl YieldPolicy {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            budget: BASE,
            refill_level: BASE,
            refilled_at: now,
            grace: 0,
            grace_until: now,
            latest: None,
            write: None,
        }
    }

    /// Returns whether another process has recently written in a transaction that began with a read.
    pub(crate) fn has_deferred_writer(&self) -> bool {
        self.budget > EVIDENCE
    }

    /// Records that another process has changed the schema.
    pub(crate) fn schema_changed(&mut self, now: Instant) {
        self.grace = GRACE;
        self.grace_until = now + GRACE_PERIOD;
    }

    /// Decides whether to write. Called before the write lock is taken, and again once it is held.
    pub(crate) fn before_write(&mut self, locks: LockState, now: Instant) -> YieldDecision {
        let mut write = self.resume(now);
        // The busy handler waits for a writer. That is not charged, because the write would have to wait in any case.
        write.is_yielding = !write.gave_up && !locks.is_writing && {
            self.observe(&mut write, locks, now);
            let is_recent = self.latest.and_then(|(_, seen)| seen).is_some_and(|seen| now - seen < QUIET);
            !write.gave_up && (locks.current != 0 || (is_recent && self.has_deferred_writer()))
        };
        self.decide(write)
    }

    /// Decides whether to commit. The work that a rollback discards is charged like a wait.
    pub(crate) fn before_commit(&mut self, locks: LockState, now: Instant) -> YieldDecision {
        let started = self.write.as_ref().map_or(now, |write| write.decided_at);
        let mut write = self.resume(now);
        write.is_yielding = !write.gave_up && locks.current != 0;
        if write.is_yielding {
            self.charge(&mut write, micros(now - started));
            self.observe(&mut write, locks, now);
        }
        self.decide(write)
    }

    /// Records that the write has committed or failed. `snapshot` is the latest snapshot afterwards.
    pub(crate) fn finish(&mut self, snapshot: u32) {
        self.latest = Some((snapshot, None));
        let Some(write) = self.write.take() else { return };
        if write.gave_up {
            self.refill_level = (self.refill_level / STEP).max(MIN);
            self.budget = self.budget.min(self.refill_level);
        } else if write.useful > 0 {
            self.refill_level = BASE;
            self.budget = (self.budget + write.useful * (1 + REWARD)).min(MAX);
        } else {
            self.refill_level = (self.refill_level * STEP).min(BASE);
        }
    }

    /// Takes the write in progress and charges its last wait, or starts a new one.
    fn resume(&mut self, now: Instant) -> PendingWrite {
        let Some(mut write) = self.write.take() else {
            self.refill(now);
            return PendingWrite {
                decided_at: now,
                delay: 0,
                is_yielding: false,
                readers: None,
                useful: 0,
                gave_up: false,
            };
        };
        let elapsed = micros(now - std::mem::replace(&mut write.decided_at, now));
        if write.is_yielding {
            self.charge(&mut write, elapsed);
            if let Some(readers) = &mut write.readers {
                readers.waited += elapsed;
            }
        }
        write
    }

    fn observe(&mut self, write: &mut PendingWrite, locks: LockState, now: Instant) {
        if self.latest.is_none_or(|(known, _)| known != locks.snapshot) {
            self.latest = Some((locks.snapshot, Some(now)));
        }
        let mut waited = 0;
        match write.readers {
            Some(readers) if readers.snapshot == locks.snapshot => waited = readers.waited,
            Some(readers) if readers.marks & locks.stale == 0 => write.useful = readers.waited,
            // Another process committed while they read, so the application does not rely on being the only writer.
            Some(_) => write.gave_up = !self.has_deferred_writer(),
            None => {}
        }
        write.readers =
            (locks.current != 0).then_some(Readers { snapshot: locks.snapshot, marks: locks.current, waited });
        if write.readers.is_some() {
            // Only the last wait is rewarded. Otherwise transactions without gaps would finance a stall of every write.
            write.useful = 0;
        }
    }

    fn decide(&mut self, mut write: PendingWrite) -> YieldDecision {
        let is_spent = (self.budget <= 0 && self.grace == 0) || write.delay >= micros(MAX_DELAY);
        write.gave_up |= write.is_yielding && is_spent;
        write.is_yielding &= !write.gave_up;
        let decision = if write.is_yielding { YieldDecision::Yield } else { YieldDecision::Proceed };
        self.write = Some(write);
        decision
    }

    fn charge(&mut self, write: &mut PendingWrite, time: i64) {
        let from_grace = time.min(self.grace);
        write.delay += time;
        self.grace -= from_grace;
        self.budget = (self.budget - (time - from_grace)).max(-MAX_DEBT);
    }

    fn refill(&mut self, now: Instant) {
        if now >= self.grace_until {
            self.grace = 0;
        }
        let elapsed = micros(now - std::mem::replace(&mut self.refilled_at, now));
        self.budget = if self.budget > BASE {
            (self.budget - elapsed / EXPIRY).max(BASE)
        } else {
            (self.budget + elapsed / REFILL).min(self.refill_level.max(self.budget))
        };
    }
}

fn micros(time: Duration) -> i64 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX).into()
}

#[cfg(test)]
mod tests;
