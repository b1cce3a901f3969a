//! Detects suspicious jumps in aggregate versions.
//!
//! Any publisher can give an event any version, and after a huge one, a receiver that compares versions ignores all
//! later events. Large versions cannot be rejected, because some producers use nanosecond timestamps and an import may
//! start anywhere. Jumps are reported instead.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use crate::limits;

/// An increase of at most this much is never a jump.
const STEP: i64 = 1_000_000;

/// The highest version of each recently seen aggregate, in a bounded cache with two generations.
#[derive(Debug, Default)]
pub struct Versions {
    /// Keyed by a hash, because aggregate names can be long.
    seen: HashMap<u64, i64>,
    /// The previous generation, which is dropped when `current` fills up again.
    earlier: HashMap<u64, i64>,
    hasher: RandomState,
}

impl Versions {
    /// Records a version. If it is a jump, returns the previous version.
    pub fn jump(&mut self, aggregate: &str, version: i64) -> Option<i64> {
        let key = self.hasher.hash_one(aggregate);
        let previous = self.seen.get(&key).or_else(|| self.earlier.get(&key)).copied();
        if self.seen.len() >= limits::INBOX_VERSIONS && !self.seen.contains_key(&key) {
            self.earlier = std::mem::take(&mut self.seen);
        }
        self.seen.insert(key, previous.map_or(version, |previous| previous.max(version)));
        previous.filter(|previous| is_jump(*previous, version))
    }
}

/// Returns whether the version more than doubled, by a large step. Neither a counter nor a Unix timestamp does that
/// between two events.
fn is_jump(from: i64, to: i64) -> bool {
    to.saturating_sub(from) > from.max(STEP)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_version_is_a_jump_but_counters_and_timestamps_are_not() {
        const NANOS: i64 = 1_790_000_000_000_000_000;
        let mut versions = Versions::default();
        assert_eq!(versions.jump("plant\nasset\na", 7), None, "the first version is never a jump");
        assert_eq!(versions.jump("other\nasset\na", limits::VERSION), None, "another source");
        assert_eq!(versions.jump("plant\nasset\na", 8), None);
        assert_eq!(versions.jump("plant\nasset\na", limits::VERSION), Some(8));
        assert_eq!(versions.jump("plant\nasset\na", 9), None);
        assert_eq!(versions.jump("plant\nasset\na", limits::VERSION), None, "a jump is reported once");
        for clock in [NANOS, NANOS / 1_000_000, NANOS / 1_000_000_000] {
            assert!(!is_jump(clock, clock + clock / 50), "a year later");
            assert!(is_jump(clock, limits::VERSION));
        }
    }

    #[test]
    fn cache_is_bounded() {
        let mut versions = Versions::default();
        for n in 0..3 * limits::INBOX_VERSIONS {
            assert_eq!(versions.jump(&n.to_string(), 1), None);
        }
        assert!(versions.seen.len() + versions.earlier.len() <= 2 * limits::INBOX_VERSIONS);
        let last = (3 * limits::INBOX_VERSIONS - 1).to_string();
        assert_eq!(versions.jump(&last, limits::VERSION), Some(1));
    }
}
