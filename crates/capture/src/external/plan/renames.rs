//! Finds the columns that may be hidden (unpublished) columns under a new name, for a capture that has no trigger to
//! track renames. Pure.
//!
//! If the name of a hidden column disappears, [all new names are withheld](crate::common::columns). That rule
//! is not enough if a migration also reuses a name, for example by swapping the names of two columns. `ALTER TABLE`
//! never changes the order of columns, so a name that has moved to another position reveals the reuse.

use crate::common::spec::{CaptureSpec, contains};

/// The columns of a table before and after a migration.
struct Migration<'a> {
    old: &'a [String],
    new: &'a [String],
}

fn place(columns: &[String], name: &str) -> Option<usize> {
    columns.iter().position(|column| column.eq_ignore_ascii_case(name))
}

/// Returns the `current` columns that may hold the values of a column which `spec` does not publish.
pub(super) fn possibly_hidden(spec: &CaptureSpec, current: &[String]) -> Vec<String> {
    let migration = Migration { old: &spec.columns, new: current };
    let mut found = Vec::new();
    for (index, _) in spec.columns.iter().enumerate().filter(|(_, name)| !spec.publishes(name)) {
        // Each dropped column that came before the hidden column has moved the hidden column one position to the left.
        let places = index.saturating_sub(migration.vanished())..=index;
        let candidates = places.filter_map(|place| current.get(place));
        found.extend(candidates.filter(|candidate| migration.may_have_renamed(index, candidate)).cloned());
    }
    found
}

/// Returns the `current` columns that an excluded or withheld column may have replaced, although no name has moved.
///
/// After `DROP note` and `RENAME phone TO note`, the schema is the same as after `DROP phone`, if the two columns were
/// adjacent. Only the values can tell the two migrations apart.
pub(super) fn possibly_replaced(spec: &CaptureSpec, current: &[String]) -> Vec<String> {
    let migration = Migration { old: &spec.columns, new: current };
    let is_hidden = |name: &str| contains(&spec.exclude, name) || contains(&spec.withheld, name);
    let mut found = Vec::new();
    for (index, _) in spec.columns.iter().enumerate().filter(|(_, name)| is_hidden(name) && !contains(current, name)) {
        if migration.vanished() == 1 && migration.has_new_name_at(index) {
            continue;
        }
        let places = index.saturating_sub(migration.vanished())..=index;
        found.extend(places.filter_map(|place| current.get(place)).cloned());
    }
    found.retain(|name| contains(&spec.columns, name) && !contains(&spec.key, name));
    found
}

impl Migration<'_> {
    fn vanished(&self) -> usize {
        self.old.iter().filter(|name| !contains(self.new, name)).count()
    }

    /// Returns whether the column at `index` was renamed. ADD COLUMN cannot put a new name before an old one.
    fn has_new_name_at(&self, index: usize) -> bool {
        let Some([name, later @ ..]) = self.new.get(index..) else { return false };
        !contains(self.old, name) && later.iter().any(|name| contains(self.old, name))
    }

    /// Returns whether the old column at `index` may have the name `candidate` now.
    fn may_have_renamed(&self, index: usize, candidate: &str) -> bool {
        let name = &self.old[index];
        let Some(new_place) = place(self.new, name) else { return self.has_moved(candidate) };
        match place(self.old, candidate) {
            // The two columns have exchanged their names.
            Some(old_place) => old_place == new_place && place(self.new, candidate) == Some(index),
            // A column was added under the old name.
            None => self.has_moved(name) && self.old.iter().all(|other| place(self.new, other) <= Some(new_place)),
        }
    }

    /// Returns whether a name has moved in a way that dropping other columns cannot explain.
    fn has_moved(&self, name: &str) -> bool {
        let (Some(old_place), Some(new_place)) = (place(self.old, name), place(self.new, name)) else { return false };
        let overlap = |one: &[String], other: &[String]| one.iter().any(|column| contains(other, column));
        let has_fallen_behind = overlap(&self.old[old_place..], &self.new[..new_place]);
        let has_overtaken = overlap(&self.old[..old_place], &self.new[new_place..]);
        new_place > old_place || has_fallen_behind || has_overtaken
    }
}
