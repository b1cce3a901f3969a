//! Deliberate bugs, which the property test of the ranges must find. Only a unit test can inject one.

#[cfg(test)]
pub(super) use super::tests::bugs::{deleted_if_moved, without_overflow};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    /// A range does not depend on its overflow pages.
    #[cfg(test)]
    Overflow,
    /// The current WAL is taken to list all written pages, also after it was reset.
    WalReset,
    /// The ranges and their statements outlive a change of the schema.
    Schema,
    /// A range does not depend on the pages that were in SQLite's cache.
    Cache,
    /// A row that has left its range is taken to be deleted.
    #[cfg(test)]
    Moved,
    /// The new range of a row that has moved does not take over the row's id.
    Orphan,
}

#[cfg(not(test))]
impl Bug {
    pub(super) fn is_injected(self) -> bool {
        false
    }
}
