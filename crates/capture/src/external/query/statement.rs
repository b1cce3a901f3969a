//! The SQL that performs a lookup in the application's file.
//!
//! SQLite's planner chooses the index, with the application's statistics. It sees only one lookup of the query, so a
//! unary `+` hides what would mislead it: the terms that most rows may match, and the order that only breaks ties.

use rusqlite::Connection;

use super::compile::CompiledQuery;
use super::lookup::{Lookup, Operand, Term};
use super::table::{SortKey, Table};
use outboxd_store::sqlite::affinity::Affinity;
use outboxd_store::sqlite::sql_text::quote;

pub(super) struct LookupStatement<'a> {
    table: &'a Table,
    lookup: &'a Lookup,
    selected: &'a [usize],
    /// The terms by which the planner may choose an index.
    searchable: Vec<&'a Term>,
    /// An index begins with a term that differs between documents.
    pub(super) has_index: bool,
    matches_text: bool,
}

impl<'a> LookupStatement<'a> {
    pub(super) fn new(query: &'a CompiledQuery, lookup: &'a Lookup, selected: &'a [usize]) -> Self {
        let table = query.table(lookup.table);
        let is_key =
            |term: &Term| query.key_source.is_searched_by(lookup) && query.key_source.columns.contains(&term.column);
        let indexed = indexed_with(table, lookup, is_key)
            .or_else(|| indexed_with(table, lookup, |term| term.operand == Operand::Variable));
        let has_index = indexed.is_some();
        let searchable = indexed.unwrap_or_else(|| lookup.terms.iter().collect());
        Self { table, lookup, selected, searchable, has_index, matches_text: false }
    }

    /// Lets a number also match its spellings in a text column, as it does in a join with a numeric column. For example,
    /// 7 matches `'7'` and `'7.0'`.
    pub(super) fn matching_text(self) -> Self {
        Self { matches_text: true, ..self }
    }

    /// Returns the statement with the lookup's whole order.
    pub(super) fn sql(&self, application: &Connection) -> rusqlite::Result<String> {
        let ties = |sign| Vec::from_iter(self.lookup.order.ties.iter().map(|key| self.sort_term(sign, key)));
        let plain = self.text(ties(""));
        let has_same_index = access_path(application, &plain)? == access_path(application, &self.without_ties())?;
        Ok(if has_same_index { plain } else { self.text(ties("+")) })
    }

    pub(super) fn without_ties(&self) -> String {
        self.text(Vec::new())
    }

    /// Returns whether SQLite searches an index, instead of reading the whole table.
    pub(super) fn is_search(&self, application: &Connection) -> rusqlite::Result<bool> {
        Ok(access_path(application, &self.without_ties())?.starts_with("SEARCH"))
    }

    /// Like [`Self::without_ties`], with other result columns.
    pub(super) fn selecting(&self, output: &str) -> String {
        self.text_with_output(output, Vec::new())
    }

    fn text(&self, ties: Vec<String>) -> String {
        self.text_with_output(&self.table.references(self.selected), ties)
    }

    fn text_with_output(&self, output: &str, ties: Vec<String>) -> String {
        let Self { table, lookup, .. } = self;
        let mut sql = format!("SELECT {output} FROM {} AS x WHERE 1", quote(&table.name));
        for (number, term) in (1..).zip(lookup.conditions()) {
            let condition = self.condition(number, term);
            // The `+` applies to the whole comparison, because it would take the affinity from a column.
            let sign = if self.searchable.contains(&term) { "" } else { "+" };
            sql += &format!(" AND {sign}({condition})");
        }
        let requested = lookup.order.requested.iter().map(|key| self.sort_term("", key));
        let order = Vec::from_iter(requested.chain(ties));
        if !order.is_empty() {
            sql += &format!(" ORDER BY {}", order.join(", "));
        }
        sql
    }

    fn condition(&self, number: usize, term: &Term) -> String {
        if term.operand == Operand::Null {
            return format!("{} IS NULL", self.table.reference(term.column));
        }
        let column = format!("{} COLLATE {}", self.table.reference(term.column), quote(&term.collation));
        let spellings = format!("?{number}, CAST(?{number} AS INTEGER) || '', CAST(?{number} AS REAL) || ''");
        match (self.matches_text && may_match_text(self.table, term), term.matches_null) {
            (false, false) => format!("{column} = ?{number}"),
            (false, true) => format!("{column} IS ?{number}"),
            (true, false) => format!("{column} IN ({spellings})"),
            (true, true) => format!("{column} IS ?{number} OR {column} IN ({spellings})"),
        }
    }

    fn sort_term(&self, sign: &str, key: &SortKey) -> String {
        let direction = if key.is_descending { "DESC" } else { "ASC" };
        format!("{sign}{} COLLATE {} {direction}", self.table.reference(key.column), quote(&key.collation))
    }
}

/// Returns whether the column of a term can store a number as text.
pub(super) fn may_match_text(table: &Table, term: &Term) -> bool {
    matches!(table.columns[term.column].affinity, Affinity::Text | Affinity::None)
}

/// Returns the terms of the indexes that can be searched by a `selective` term, or `None` if there is no such index.
fn indexed_with<'a>(table: &Table, lookup: &'a Lookup, selective: impl Fn(&Term) -> bool) -> Option<Vec<&'a Term>> {
    let mut terms = Vec::new();
    for index in lookup.usable_indexes(table) {
        let prefix = lookup.prefix(table, index);
        if prefix.iter().copied().any(&selective) {
            terms.extend(prefix);
            terms.extend(lookup.nulls.iter().filter(|term| index.nulls.contains(&term.column)));
        }
    }
    (!terms.is_empty()).then_some(terms)
}

/// Returns the first step of a statement's plan, such as `SEARCH x USING INDEX by_order (order_id=?)`.
fn access_path(application: &Connection, sql: &str) -> rusqlite::Result<String> {
    let mut statement = application.prepare(&format!("EXPLAIN QUERY PLAN {sql}"))?;
    let mut steps = statement.raw_query().mapped(|step| step.get("detail"));
    Ok(steps.next().transpose()?.unwrap_or_default())
}
