//! Decides when a database is quiet enough for a checkpoint.
//!
//! SQLite checkpoints when the last connection closes, and programs that copy their own file rely on that. The daemon's
//! connections prevent it, so the daemon has to make up for it.

use std::time::Instant;

/// Compares the commits at one check with those at the previous one.
#[derive(Debug, Default)]
pub struct IdleDetector {
    previous: Option<Commits>,
    /// The last commit of another process that a checkpoint has been due for.
    handled: Option<Instant>,
}

/// The commits that a database has had so far.
#[derive(Clone, Copy, Debug)]
pub struct Commits {
    /// The commit counter of the WAL index.
    pub count: u32,
    /// When another process last committed.
    pub last_external: Option<Instant>,
}

impl IdleDetector {
    /// Returns true if nobody has committed since the previous check.
    ///
    /// It also returns true once after other processes have stopped. The daemon may keep writing for hours, for example
    /// under a rate limit, and that must not keep the application's commits out of the file.
    pub fn is_idle(&mut self, now: Commits) -> bool {
        let Some(previous) = self.previous.replace(now) else { return false };
        let have_others_stopped = previous.last_external == now.last_external && self.handled != now.last_external;
        let is_idle = previous.count == now.count || have_others_stopped;
        if is_idle {
            self.handled = now.last_external;
        }
        is_idle
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Each check has the commit counter, and the second of the last external commit.
    fn run<const N: usize>(checks: [(u32, Option<u64>); N]) -> [bool; N] {
        let mut detector = IdleDetector::default();
        let start = Instant::now();
        checks.map(|(count, second)| {
            detector.is_idle(Commits { count, last_external: second.map(|s| start + Duration::from_secs(s)) })
        })
    }

    #[test]
    fn database_is_idle_while_nobody_commits() {
        let checks = [(1, None), (2, None), (2, None), (2, None), (3, Some(4)), (4, Some(5)), (4, Some(5))];
        assert_eq!(run(checks), [false, false, true, true, false, false, true]);
    }

    #[test]
    fn own_commits_do_not_hide_that_the_application_has_stopped() {
        let checks = [(1, Some(0)), (2, Some(1)), (3, Some(1)), (4, Some(1)), (5, Some(4)), (6, Some(4))];
        assert_eq!(run(checks), [false, false, true, false, false, true]);
    }
}
