//! What keeps the writer from writing, for people: one line when it begins, ever rarer ones while it lasts, one when it
//! is over; and the same on the board, where status, readiness and the service manager read it.

use std::time::{Duration, Instant};

use crate::database::pool::Store;
use crate::telemetry::board::Board;
use outboxd_core::event::Millis;
use outboxd_core::sqlite::error::{StoreError, chain};

/// Repetition of the line while the trouble lasts: doubled each time.
const AGAIN: Duration = Duration::from_secs(30);
const RAREST: Duration = Duration::from_secs(3_600);

/// A trouble that lasts.
#[derive(Debug)]
struct Lasting {
    since: Instant,
    /// Another process holds the lock; otherwise the file cannot be written.
    locked: bool,
    next: Instant,
    pause: Duration,
    refused: u64,
}

/// The trouble there is, if any.
#[derive(Debug, Default)]
pub(super) struct Trouble(Option<Lasting>);

impl Trouble {
    /// The lock is held by another process.
    pub(super) fn locked(&mut self, store: &Store, board: &Board, now: Millis) {
        let Some(lasting) = self.due(true) else { return };
        let by = store.holders().writer().unwrap_or_else(|| "another process".into());
        if lasting.refused <= 1 {
            tracing::warn!(by, "the database is locked; waiting, nothing is lost");
        } else {
            let seconds = lasting.since.elapsed().as_secs();
            tracing::warn!(by, seconds, "the database is still locked; waiting, nothing is lost");
        }
        board.write(|facts| {
            facts.unwritable_since = 0;
            facts.database.unwritable.clear();
            facts.database.locked_by = by;
            if facts.locked_since == 0 {
                facts.locked_since = now;
            }
        });
    }

    /// The file cannot be written, whatever is written.
    pub(super) fn refused(&mut self, error: &StoreError, store: &Store, board: &Board, now: Millis) {
        let Some(lasting) = self.due(false) else { return };
        let error = error.clone().of_file(store.path());
        let (text, tries, seconds) = (error.to_string(), lasting.refused, lasting.since.elapsed().as_secs());
        if tries <= 1 {
            tracing::error!(error = %chain(&error), "the database cannot be written: publishing pauses, nothing is lost");
        } else {
            tracing::error!(error = %chain(&error), tries, seconds, "the database still cannot be written");
        }
        board.write(|facts| {
            facts.locked_since = 0;
            facts.database.locked_by.clear();
            facts.database.unwritable = text;
            if facts.unwritable_since == 0 {
                facts.unwritable_since = now;
            }
        });
    }

    /// The lock was had; `wrote`: and something was written to the disk.
    pub(super) fn over(&mut self, board: &Board, wrote: bool) {
        let Some(lasting) = self.0.take_if(|lasting| lasting.locked || wrote) else { return };
        board.write(|facts| {
            (facts.locked_since, facts.unwritable_since) = (0, 0);
            facts.database.locked_by.clear();
            facts.database.unwritable.clear();
        });
        let seconds = lasting.since.elapsed().as_secs_f64();
        if lasting.locked {
            tracing::info!(seconds, "the database is no longer locked");
        } else {
            tracing::info!(seconds, tries = lasting.refused, "the database can be written again");
        }
    }

    /// Counts one more refusal; the trouble, where a line about it is due.
    fn due(&mut self, locked: bool) -> Option<&Lasting> {
        let now = Instant::now();
        let fresh = || Lasting { since: now, locked, next: now, pause: AGAIN, refused: 0 };
        if self.0.as_ref().is_some_and(|lasting| lasting.locked != locked) {
            self.0 = None;
        }
        let lasting = self.0.get_or_insert_with(fresh);
        lasting.refused += 1;
        if now < lasting.next {
            return None;
        }
        lasting.next = now + lasting.pause;
        lasting.pause = (lasting.pause * 2).min(RAREST);
        Some(lasting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trouble_is_told_at_its_begin_and_then_ever_more_rarely() {
        let mut trouble = Trouble::default();
        assert!(trouble.due(true).is_some());
        assert!((0..1_000).all(|_| trouble.due(true).is_none()));
        let lasting = trouble.0.as_mut().unwrap();
        assert_eq!((lasting.refused, lasting.pause), (1_001, AGAIN * 2));
        lasting.next = Instant::now();
        assert!(trouble.due(true).is_some_and(|lasting| lasting.pause == AGAIN * 4));
        // another trouble has a begin of its own
        assert!(trouble.due(false).is_some_and(|lasting| lasting.refused == 1));
    }
}
