//! Detects suspicious jumps in aggregate versions.
//!
//! Any publisher can give an event any version, and after a huge one, a receiver that compares versions ignores all
//! later events. Large versions cannot be rejected, because some producers use nanosecond timestamps and an import may
//! start anywhere. Jumps are reported instead.

use std::hash::{BuildHasher, RandomState};

use foldhash::HashMap;

use outboxd_event::limits;

/// An increase of at most this much is never a jump.
const MIN_JUMP: i64 = 1_000_000;

/// The highest version of each recently seen aggregate, in a bounded cache with two generations.
#[derive(Debug, Default)]
pub struct VersionTracker {
    /// Keyed by a hash, because aggregate names can be long.
    current: HashMap<u64, i64>,
    /// The previous generation, which is dropped when `current` fills up again.
    previous: HashMap<u64, i64>,
    hasher: RandomState,
}

impl VersionTracker {
    /// Records a version. If it is a jump, returns the previous version.
    pub fn record(&mut self, aggregate: &str, version: i64) -> Option<i64> {
        let key = self.hasher.hash_one(aggregate);
        let previous = self.current.get(&key).or_else(|| self.previous.get(&key)).copied();
        if self.current.len() >= limits::INBOX_VERSIONS && !self.current.contains_key(&key) {
            self.previous = std::mem::take(&mut self.current);
        }
        self.current.insert(key, previous.map_or(version, |previous| previous.max(version)));
        previous.filter(|previous| is_jump(*previous, version))
    }
}

/// Returns whether the version more than doubled, by a large step. Neither a counter nor a Unix timestamp does that
/// between two events.
fn is_jump(from: i64, to: i64) -> bool {
    to.saturating_sub(from) > from.max(MIN_JUMP)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_version_is_a_jump_but_counters_and_timestamps_are_not() {
        const NANOS: i64 = 1_790_000_000_000_000_000;
        let mut versions = VersionTracker::default();
        assert_eq!(versions.record("plant\nasset\na", 7), None, "the first version is never a jump");
        assert_eq!(versions.record("other\nasset\na", limits::MAX_VERSION), None, "another source");
        assert_eq!(versions.record("plant\nasset\na", 8), None);
        assert_eq!(versions.record("plant\nasset\na", limits::MAX_VERSION), Some(8));
        assert_eq!(versions.record("plant\nasset\na", 9), None);
        assert_eq!(versions.record("plant\nasset\na", limits::MAX_VERSION), None, "a jump is reported once");
        for clock in [NANOS, NANOS / 1_000_000, NANOS / 1_000_000_000] {
            assert!(!is_jump(clock, clock + clock / 50), "a year later");
            assert!(is_jump(clock, limits::MAX_VERSION));
        }
    }

    #[test]
    fn cache_is_bounded() {
        let mut versions = VersionTracker::default();
        for n in 0..3 * limits::INBOX_VERSIONS {
            assert_eq!(versions.record(&n.to_string(), 1), None);
        }
        assert!(versions.current.len() + versions.previous.len() <= 2 * limits::INBOX_VERSIONS);
        let last = (3 * limits::INBOX_VERSIONS - 1).to_string();
        assert_eq!(versions.record(&last, limits::MAX_VERSION), Some(1));
    }
}
