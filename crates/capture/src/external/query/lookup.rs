//! How a query searches one table: by which columns, and in which order. Pure.
//!
//! A lookup may return too many rows, because SQLite checks each row against the query again. A lookup must never
//! return too few rows.

use super::order::Order;
use super::table::{Index, Table};

/// A column that must equal a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Term {
    pub(crate) column: usize,
    pub(super) collation: String,
    /// The operator is `IS`.
    pub(super) matches_null: bool,
    pub(super) operand: Operand,
}

/// Where the value of a term comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operand {
    /// The document's key, or a row that the document has read.
    Variable,
    /// The value is the same for every document.
    Constant,
    /// The operator is `IN`, so each value in the list takes one lookup.
    List,
    /// The term is `IS NULL`, and has no value.
    Null,
}

/// A term for which SQLite's planner offers to supply a value.
#[derive(Debug)]
pub(super) struct Offer {
    pub(super) term: Term,
    /// The index of the term among SQLite's constraints.
    pub(super) constraint: usize,
}

impl Offer {
    fn follows_key(&self) -> bool {
        self.term.operand == Operand::Variable
    }

    fn is_list(&self) -> bool {
        self.term.operand == Operand::List
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Lookup {
    /// The index of the table in its sandbox.
    pub(crate) table: usize,
    /// In the order of the table's columns. Without terms, the whole table is read.
    pub(super) terms: Vec<Term>,
    /// Its `IS NULL` terms. They narrow the search, but read sets leave them out.
    pub(super) nulls: Vec<Term>,
    /// The columns that the query reads from the rows.
    pub(super) used: Vec<usize>,
    /// The lookup has only constants and lists as values, and may match most of the table.
    pub(super) is_broad: bool,
    pub(super) order: Order,
    pub(super) place: Place,
}

/// Where a lookup is in the plan of its query. That is known only once SQLite has chosen the plan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Place {
    /// In a subquery or a view whose result is the same for all documents.
    pub(super) is_uncorrelated: bool,
    /// In a view or a subquery of a FROM clause that SQLite computes separately.
    pub(super) is_in_view: bool,
}

/// The least number of rows that SQLite is told to expect from a broad lookup.
pub(super) const BROAD_ROWS: i64 = 100_000;

/// Returns the offers to search by, and the number of rows that SQLite should expect.
///
/// The more terms a lookup has, the fewer changes make its document stale. All offers are therefore taken, unless some
/// of them already cover a unique index.
pub(super) fn choose(table: &Table, mut offers: Vec<Offer>) -> (Vec<Offer>, i64) {
    let starts_index = |offer: &Offer| table.indexes.iter().any(|index| index.columns[0] == offer.term.column);
    if offers.iter().any(|offer| offer.follows_key() && starts_index(offer)) {
        offers.retain(|offer| !offer.is_list());
    }
    offers.sort_by_key(|offer| (offer.term.column, offer.is_list()));
    offers.dedup_by_key(|offer| offer.term.column);
    let is_offered = |column: &usize| offers.iter().any(|offer| offer.term.column == *column);
    let unique = table.indexes.iter().find(|index| index.is_unique && index.columns.iter().all(is_offered));
    if let Some(index) = unique {
        offers.retain(|offer| index.columns.contains(&offer.term.column));
    }
    let is_indexed = offers.iter().any(starts_index);
    let follows_key = offers.iter().any(Offer::follows_key);
    let has_list = offers.iter().any(Offer::is_list);
    // A constant such as `status = 'paid'` can match most of a table, whatever its index.
    let rows = match (is_indexed, follows_key) {
        _ if unique.is_some() && !has_list => 1,
        (true, true) => 10,
        _ if unique.is_some() => 100,
        (false, true) => 1_000,
        (true, false) => BROAD_ROWS,
        (false, false) if !offers.is_empty() => 500_000,
        (false, false) => 1_000_000,
    };
    (offers, rows)
}

impl Lookup {
    pub(crate) fn columns(&self) -> Vec<usize> {
        self.terms.iter().map(|term| term.column).collect()
    }

    /// Returns the columns that the text of the query names. The columns that only break ties are not among them.
    pub(super) fn named_columns(&self) -> Vec<usize> {
        let sorted = self.order.requested.iter().map(|key| key.column);
        let searched = self.conditions().map(|term| term.column);
        self.used.iter().copied().chain(searched).chain(sorted).collect()
    }

    pub(super) fn conditions(&self) -> impl Iterator<Item = &Term> {
        self.terms.iter().chain(&self.nulls)
    }

    /// Returns the indexes that have every row of this lookup.
    pub(super) fn usable_indexes<'t>(&self, table: &'t Table) -> impl Iterator<Item = &'t Index> {
        let is_null = |column: &usize| self.nulls.iter().any(|term| term.column == *column);
        table.indexes.iter().filter(move |index| index.nulls.iter().all(is_null))
    }

    /// Returns the terms by which SQLite can search an index, in the order of the index's columns.
    pub(super) fn prefix(&self, table: &Table, index: &Index) -> Vec<&Term> {
        let term_of = |key| self.conditions().find(|term| table.sorts_by(key, term.column, &term.collation));
        index.order.iter().map_while(term_of).collect()
    }

    /// Returns whether all documents that make this lookup make it with the same values.
    pub(super) fn is_shared(&self) -> bool {
        self.place.is_uncorrelated || self.terms.iter().all(|term| term.operand == Operand::Constant)
    }

    /// Returns whether the lookup is in an uncorrelated subquery, and may return most of its table.
    pub(super) fn is_shared_scan(&self) -> bool {
        self.is_broad && self.place.is_uncorrelated
    }
}
