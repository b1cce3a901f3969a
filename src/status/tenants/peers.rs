//! Compares the tenants with each other, to find a new one that lacks outboxd's tables or the others' captures.
//!
//! Tenants may differ on purpose, so a capture is expected only of a tenant that has its table, and only if it is the
//! rule among the tenants that existed when captures were introduced. Later ones have no say, or the rule would fade as
//! more of them break it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use outboxd_admin::reports::statistics::{CaptureCoverage, TableSets};
use outboxd_event::Millis;

/// A capture is the rule if more than this many tenants have it for each older one that does not.
const CAPTURE_MAJORITY: u64 = 2;

/// Files without outboxd's tables are the rule, as during a gradual rollout, if there are more than this many for each
/// file with them.
const ROLLOUT_RATIO: u64 = 3;

/// The tables and captures of one tenant. Most tenants share their `tables`. An unknown time is [`Millis::MAX`].
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Profile {
    tables: Arc<TableSets>,
    initialized_at: Millis,
    captured_at: Millis,
}

impl Profile {
    /// Identifies the shared `tables` without comparing them.
    fn key(&self) -> usize {
        Arc::as_ptr(&self.tables).addr()
    }
}

/// The result of the last comparison.
#[derive(Debug, Default)]
pub(super) struct Peers {
    sets: BTreeSet<Arc<TableSets>>,
    /// The expected captures that are missing, by [`Profile::key`].
    missing_captures: HashMap<usize, Vec<String>>,
    /// The options of `capture add` that most tenants have for a table.
    options: BTreeMap<String, Vec<String>>,
    /// Whether a file should have outboxd's tables.
    pub(super) expects_tables: bool,
}

impl Peers {
    pub(super) fn profile(&mut self, coverage: CaptureCoverage) -> Profile {
        let tables = self.sets.get(&coverage.tables).cloned().unwrap_or_else(|| Arc::new(coverage.tables));
        self.sets.insert(tables.clone());
        let time = |at: Option<Millis>| at.unwrap_or(Millis::MAX);
        Profile { tables, initialized_at: time(coverage.initialized_at), captured_at: time(coverage.captured_at) }
    }

    /// Compares all initialized tenants. `uninitialized` is the number of the others.
    pub(super) fn compare(&mut self, profiles: &[&Profile], uninitialized: u64) {
        self.sets.retain(|tables| Arc::strong_count(tables) > 1);
        self.expects_tables = uninitialized <= ROLLOUT_RATIO * profiles.len() as u64;
        let introduced_at = profiles.iter().map(|profile| profile.captured_at).min().unwrap_or(Millis::MAX);
        let mut groups: HashMap<usize, Group<'_>> = HashMap::new();
        for profile in profiles {
            let group = groups.entry(profile.key()).or_insert(Group { tables: &profile.tables, all: 0, older: 0 });
            group.all += 1;
            group.older += u64::from(profile.initialized_at <= introduced_at);
        }
        let mut capturing = BTreeMap::<&str, u64>::new();
        let mut dissenting = BTreeMap::<&str, u64>::new();
        for Group { tables, all, older } in groups.values() {
            for table in &tables.captured {
                *capturing.entry(table).or_default() += all;
            }
            for table in &tables.uncaptured {
                *dissenting.entry(table).or_default() += older;
            }
        }
        let is_expected = |table: &&String| {
            capturing.get(table.as_str()).is_some_and(|count| *count > CAPTURE_MAJORITY * dissenting[table.as_str()])
        };
        let missing = |group: &Group<'_>| group.tables.uncaptured.iter().filter(is_expected).cloned().collect();
        self.missing_captures = groups.iter().map(|(key, group)| (*key, missing(group))).collect();
        let mut votes = BTreeMap::<(&String, Option<&Vec<String>>), u64>::new();
        for Group { tables, all, .. } in groups.values() {
            for table in tables.captured.iter() {
                *votes.entry((table, tables.options.get(table))).or_default() += all;
            }
        }
        let mut votes = Vec::from_iter(votes);
        votes.sort_by_key(|(_, tenants)| *tenants);
        // The last entry of each table wins.
        let options =
            votes.into_iter().map(|((table, options), _)| (table.clone(), options.cloned().unwrap_or_default()));
        self.options = options.collect();
    }

    pub(super) fn options(&self, table: &str) -> &[String] {
        self.options.get(table).map_or(&[], Vec::as_slice)
    }

    pub(super) fn missing_captures(&self, profile: &Profile) -> &[String] {
        self.missing_captures.get(&profile.key()).map_or(&[], Vec::as_slice)
    }
}

/// The tenants that have the same tables and captures.
struct Group<'a> {
    tables: &'a TableSets,
    all: u64,
    /// Those that existed when the first capture was added.
    older: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the tenants that have `orders` but do not capture it are reported.
    fn is_reported(capturing: usize, older: usize, newer: usize) -> bool {
        let mut peers = Peers::default();
        let mut profile = |is_captured: bool, initialized_at| {
            let orders = vec!["orders".to_owned()];
            let none = Vec::new();
            let (captured, uncaptured) = if is_captured { (orders, none) } else { (none, orders) };
            let tables = TableSets { captured, uncaptured, ..TableSets::default() };
            let captured_at = is_captured.then_some(20);
            peers.profile(CaptureCoverage { tables, initialized_at: Some(initialized_at), captured_at })
        };
        let kinds = [(profile(true, 10), capturing), (profile(false, 10), older), (profile(false, 30), newer)];
        let without_table = peers.profile(CaptureCoverage::default());
        let profiles = kinds.iter().flat_map(|(profile, count)| std::iter::repeat_n(profile, *count));
        peers.compare(&Vec::from_iter(profiles.chain([&without_table])), 0);
        assert!(peers.missing_captures(&kinds[0].0).is_empty() && peers.missing_captures(&without_table).is_empty());
        peers.missing_captures(&kinds[1].0) == ["orders"]
    }

    #[test]
    fn new_tenants_are_reported_however_many_they_are() {
        assert!(is_reported(1, 0, 1) && is_reported(5, 0, 100));
        assert!(is_reported(5, 2, 0), "copies of an old template");
    }

    #[test]
    fn tenants_may_differ() {
        assert!(!is_reported(1, 4, 1) && !is_reported(3, 2, 0) && !is_reported(0, 2, 2));
    }
}
