//! Reads the columns and indexes of a table, including the parts that only its `CREATE TABLE` statement has.

use rusqlite::Connection;

use crate::sqlite::error::{Result, Step};
use crate::sqlite::sql_text::{Token, tokens, unquoted};
use crate::sqlite::table_info::{self, ColumnInfo, TableInfo};

const STEP: &str = "read the definition of a table";

/// The keywords that end the type of a column (<https://sqlite.org/syntax/column-constraint.html>).
const CONSTRAINTS: [&str; 12] = [
    "as",
    "check",
    "collate",
    "constraint",
    "default",
    "deferrable",
    "generated",
    "not",
    "null",
    "primary",
    "references",
    "unique",
];

#[derive(Debug)]
pub struct TableDefinition {
    pub columns: Vec<ColumnDefinition>,
    /// An `INTEGER PRIMARY KEY` is listed too, although SQLite has no index for it.
    pub indexes: Vec<IndexDefinition>,
    pub is_without_rowid: bool,
    pub is_strict: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct ColumnDefinition {
    pub name: String,
    /// The type as written, or empty.
    pub declared: String,
    pub collation: Option<String>,
    pub default: Option<String>,
    /// The expression of a generated column, in its parentheses.
    pub expression: Option<String>,
    pub is_stored: bool,
}

#[derive(Debug)]
pub struct IndexDefinition {
    pub name: String,
    pub is_unique: bool,
    /// The columns and their collations. `None` for an expression index or a partial index.
    pub columns: Option<Vec<(String, String)>>,
    /// The statement after the opening parenthesis of its terms. `None` if the index belongs to a constraint.
    pub terms: Option<String>,
}

impl TableDefinition {
    /// Returns `None` if there is no such table.
    pub fn read(conn: &Connection, table: &str) -> Result<Option<Self>> {
        let Some(info) = TableInfo::read(conn, table).step(STEP)?.filter(TableInfo::is_ordinary) else {
            return Ok(None);
        };
        let sql = info.sql(conn).step(STEP)?;
        let listed = table_info::columns(conn, table).step(STEP)?;
        let indexes = indexes(conn, table, &listed).step(STEP)?;
        let tokens = tokens(&sql);
        let define = |(column, item): (ColumnInfo, &[Token<'_>])| ColumnDefinition {
            name: column.name,
            default: column.default,
            is_stored: column.is_stored,
            ..parse_column(&sql, item)
        };
        let columns = listed.into_iter().zip(list_items(&tokens)).map(define).collect();
        Ok(Some(Self { columns, indexes, is_without_rowid: info.is_without_rowid, is_strict: info.is_strict }))
    }

    /// Returns whether it has an `INTEGER PRIMARY KEY`.
    pub fn has_rowid_alias(&self) -> bool {
        self.indexes.first().is_some_and(|key| key.name.is_empty())
    }

    /// Finds a column as SQLite does, ignoring ASCII case.
    pub fn column(&self, name: &str) -> Option<&ColumnDefinition> {
        self.columns.iter().find(|column| column.name.eq_ignore_ascii_case(name))
    }
}

/// Returns the primary key, and then the other indexes by name.
fn indexes(conn: &Connection, table: &str, columns: &[ColumnInfo]) -> rusqlite::Result<Vec<IndexDefinition>> {
    let mut listed = table_info::indexes(conn, table)?;
    listed.sort_by_key(|index| (!index.is_primary, index.name.clone()));
    let mut indexes = Vec::new();
    if let Some(position) = table_info::rowid_alias(columns, &listed) {
        let key = vec![(columns[position].name.clone(), "BINARY".into())];
        indexes.push(IndexDefinition { name: String::new(), is_unique: true, columns: Some(key), terms: None });
    }
    for index in listed {
        let columns = index.plain_columns(conn)?;
        let terms = index.sql(conn)?.and_then(|sql| {
            let tokens = tokens(&sql);
            let open = tokens.iter().position(|token| token.text == "(")?;
            Some(source_text(&sql, &tokens[open + 1..]).to_owned())
        });
        indexes.push(IndexDefinition { name: index.name, is_unique: index.is_unique, columns, terms });
    }
    Ok(indexes)
}

/// Yields each token with the number of parentheses around it. A parenthesis is outside of itself.
fn with_depth<'a>(tokens: &'a [Token<'a>]) -> impl Iterator<Item = (usize, &'a Token<'a>)> {
    tokens.iter().scan(0usize, |depth, token| {
        *depth = depth.saturating_sub(usize::from(token.text == ")"));
        let outer = *depth;
        *depth += usize::from(token.text == "(");
        Some((outer, token))
    })
}

/// Splits the first parenthesized list at its commas.
fn list_items<'a>(tokens: &'a [Token<'a>]) -> Vec<&'a [Token<'a>]> {
    let mut items = Vec::new();
    let mut start = 0;
    for (at, (depth, token)) in with_depth(tokens).enumerate() {
        match (depth, token.text) {
            (0, "(") => start = at + 1,
            (1, ",") | (0, ")") => items.push(&tokens[std::mem::replace(&mut start, at + 1)..at]),
            _ => {}
        }
    }
    items
}

/// Returns the part of `sql` from the first of these tokens to the last.
fn source_text<'a>(sql: &'a str, tokens: &[Token<'_>]) -> &'a str {
    tokens.first().zip(tokens.last()).map_or("", |(first, last)| &sql[first.end - first.text.len()..last.end])
}

/// Extracts the type, collation and expression from the definition of a column.
fn parse_column(sql: &str, item: &[Token<'_>]) -> ColumnDefinition {
    let after_name = item.get(1..).unwrap_or_default();
    let outer: Vec<(usize, &str)> = (with_depth(after_name).enumerate())
        .filter_map(|(at, (depth, token))| (depth == 0).then_some((at, token.text)))
        .collect();
    let is_constraint = |text: &str| CONSTRAINTS.iter().any(|word| text.eq_ignore_ascii_case(word));
    let type_end = outer.iter().find(|(_, text)| is_constraint(text)).map_or(after_name.len(), |(at, _)| *at);
    let collation = outer.windows(2).rfind(|pair| pair[0].1.eq_ignore_ascii_case("collate"));
    let expression = outer.windows(3).find(|three| three[0].1.eq_ignore_ascii_case("as"));
    ColumnDefinition {
        declared: source_text(sql, &after_name[..type_end]).into(),
        collation: collation.map(|pair| unquoted(pair[1].1).into_owned()),
        expression: expression.map(|three| source_text(sql, &after_name[three[1].0..=three[2].0]).into()),
        ..ColumnDefinition::default()
    }
}
