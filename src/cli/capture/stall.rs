//! Lets a command that waits for the log reader outlast a lock or a restart of the daemon. Pure.

use std::time::{Duration, Instant};

/// How long the daemon may be away, or make no progress, before a command gives up.
pub(in crate::cli) const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Since when the reader has had a problem.
#[derive(Debug, Default)]
pub(in crate::cli) struct Stall {
    since: Option<Instant>,
}

impl Stall {
    /// Takes the reader's current problem, and returns it once there has been one for [`STALL_TIMEOUT`].
    pub(in crate::cli) fn lasting(&mut self, problem: Option<String>, now: Instant) -> Option<String> {
        let Some(problem) = problem else {
            self.since = None;
            return None;
        };
        let since = *self.since.get_or_insert(now);
        if now - since >= STALL_TIMEOUT { Some(problem) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_uninterrupted_problem_ends_the_wait() {
        let start = Instant::now();
        let mut stall = Stall::default();
        let mut check = |problem: Option<&str>, seconds| {
            stall.lasting(problem.map(String::from), start + Duration::from_secs(seconds))
        };
        assert_eq!(check(Some("locked"), 0), None);
        assert_eq!(check(None, 20), None);
        assert_eq!(check(Some("stopped"), 40), None);
        assert_eq!(check(Some("locked"), 70).as_deref(), Some("locked"));
    }
}
