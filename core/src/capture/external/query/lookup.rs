//! How a query searches one table: by which columns, and with which SQL. Pure.
//!
//! A lookup may return too many rows, because SQLite checks each row against the query again. A lookup must never
//! return too few rows.

use super::table::Table;
use crate::sqlite::affinity::Affinity;
use crate::sqlite::sql_text::quote;

/// A column that must equal a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Term {
    pub(crate) column: usize,
    pub(super) collation: String,
    /// The operator is `IS`.
    pub(super) matches_null: bool,
}

/// A term for which SQLite's planner offers to supply a value.
#[derive(Debug)]
pub(super) struct Offer {
    pub(super) term: Term,
    /// The index of the term among SQLite's constraints.
    pub(super) constraint: usize,
    /// The operator is `IN`, so each value in the list takes one lookup.
    pub(super) is_list: bool,
    /// The value is the same for every document.
    pub(super) is_constant: bool,
}

impl Offer {
    /// Returns whether the value comes from the document's key, or from a row that the document has read.
    fn follows_key(&self) -> bool {
        !self.is_list && !self.is_constant
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Lookup {
    /// The index of the table in its sandbox.
    pub(crate) table: usize,
    /// In the order of the table's columns. Without terms, the whole table is read.
    pub(super) terms: Vec<Term>,
    /// The columns that the query reads from the rows.
    pub(super) used: Vec<usize>,
    /// The lookup has only constants and lists as values, and may match most of the table.
    pub(super) is_broad: bool,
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
        offers.retain(|offer| !offer.is_list);
    }
    offers.sort_by_key(|offer| (offer.term.column, offer.is_list));
    offers.dedup_by_key(|offer| offer.term.column);
    let is_offered = |column: &usize| offers.iter().any(|offer| offer.term.column == *column);
    let unique = table.indexes.iter().find(|index| index.is_unique && index.columns.iter().all(is_offered));
    if let Some(index) = unique {
        offers.retain(|offer| index.columns.contains(&offer.term.column));
    }
    let is_indexed = offers.iter().any(starts_index);
    let follows_key = offers.iter().any(Offer::follows_key);
    let has_list = offers.iter().any(|offer| offer.is_list);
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

    /// Returns the statement that reads the `selected` columns. The order is fixed, so that aggregates are repeatable.
    ///
    /// With `matches_text`, a number also matches its spellings in a text column, as it does in a join with a numeric
    /// column. For example, 7 matches `'7'` and `'7.0'`.
    pub(crate) fn sql(&self, table: &Table, selected: &[usize], matches_text: bool) -> String {
        let mut conditions = vec!["1".to_owned()];
        for (number, term) in (1..).zip(&self.terms) {
            let column = format!("{} COLLATE {}", table.reference(term.column), quote(&term.collation));
            let spellings = format!("?{number}, CAST(?{number} AS INTEGER) || '', CAST(?{number} AS REAL) || ''");
            conditions.push(match (matches_text && keeps_text(table, term), term.matches_null) {
                (false, false) => format!("{column} = ?{number}"),
                (false, true) => format!("{column} IS ?{number}"),
                (true, false) => format!("{column} IN ({spellings})"),
                (true, true) => format!("({column} IS ?{number} OR {column} IN ({spellings}))"),
            });
        }
        format!(
            "SELECT {} FROM {} AS x WHERE {} ORDER BY {}",
            table.references(selected),
            quote(&table.name),
            conditions.join(" AND "),
            table.references(&table.order)
        )
    }
}

/// Returns whether the column of a term can store a number as text.
pub(super) fn keeps_text(table: &Table, term: &Term) -> bool {
    matches!(table.columns[term.column].affinity, Affinity::Text | Affinity::None)
}
