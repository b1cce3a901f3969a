//! The order in which a lookup returns its rows. Pure.
//!
//! The order is total and depends only on the schema, so that a document is the same whenever its rows are. Without an
//! ORDER BY, it is the order in which the table is stored. With an ORDER BY, ties are in the order of the index that
//! SQLite would search, and so fall as they do in the application.

use std::cmp::Reverse;

use super::lookup::{Lookup, Operand};
use super::table::{Index, SortKey, Table};

/// The default leaves the order open, for a lookup of which it only matters whether it has a row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Order {
    /// The query's ORDER BY, if an index fits it. SQLite then does not sort, and stops reading at the query's LIMIT.
    pub(super) requested: Vec<SortKey>,
    /// Decides between the rows that `requested` leaves equal.
    pub(super) ties: Vec<SortKey>,
}

/// How well an index serves a lookup. Each field outweighs those after it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Fitness {
    finds_one_row: bool,
    follows_key: bool,
    is_searched: bool,
    /// The number of leading keys of the ORDER BY that the index provides.
    sorted_keys: usize,
    searched_columns: usize,
    width: Reverse<usize>,
}

impl Fitness {
    fn of(table: &Table, index: &Index, lookup: &Lookup, wanted: &[&SortKey]) -> Self {
        let prefix = lookup.prefix(table, index);
        let pairs = index.order[prefix.len()..].iter().zip(wanted);
        let sorted = pairs.take_while(|(own, key)| table.sorts_by(own, key.column, &key.collation));
        let may_match_null = prefix.iter().any(|term| term.matches_null);
        Self {
            finds_one_row: index.is_unique && prefix.len() >= index.columns.len() && !may_match_null,
            follows_key: prefix.iter().any(|term| term.operand == Operand::Variable),
            is_searched: !prefix.is_empty(),
            sorted_keys: sorted.count(),
            searched_columns: prefix.len(),
            width: Reverse(index.order.len()),
        }
    }
}

impl Order {
    /// `order_by` is empty unless the query sorts by columns of this table alone.
    pub(super) fn choose(table: &Table, lookup: &Lookup, order_by: &[SortKey]) -> Self {
        let mut order = Self::of_best_index(table, lookup, order_by).unwrap_or_default();
        for column in &table.order {
            order.add_tie(table, table.ascending(*column));
        }
        order
    }

    fn of_best_index(table: &Table, lookup: &Lookup, order_by: &[SortKey]) -> Option<Self> {
        let is_fixed =
            |key: &SortKey| lookup.conditions().any(|term| table.sorts_by(key, term.column, &term.collation));
        let wanted = Vec::from_iter(order_by.iter().filter(|key| !is_fixed(key)));
        let first = wanted.first()?;
        let candidates = lookup.usable_indexes(table).map(|index| (Fitness::of(table, index, lookup, &wanted), index));
        let (fitness, index) = candidates.max_by(|(a, _), (b, _)| a.cmp(b))?;
        let rest = &index.order[fitness.searched_columns..];
        let fits = fitness.sorted_keys > 0;
        if !fits && !fitness.is_searched {
            return None;
        }
        let is_backwards = fits && rest[0].is_descending != first.is_descending;
        let requested = if fits || fitness.finds_one_row { order_by.to_vec() } else { Vec::new() };
        let mut order = Self { requested, ties: Vec::new() };
        // A generated column that the query does not read may need one of the application's functions.
        for key in rest.iter().filter(|key| !table.columns[key.column].is_generated) {
            order.add_tie(table, SortKey { is_descending: key.is_descending != is_backwards, ..key.clone() });
        }
        Some(order)
    }

    fn add_tie(&mut self, table: &Table, key: SortKey) {
        let is_decided = self.keys().any(|known| table.sorts_by(known, key.column, &key.collation));
        if !is_decided {
            self.ties.push(key);
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &SortKey> {
        self.requested.iter().chain(&self.ties)
    }
}
