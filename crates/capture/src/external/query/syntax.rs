//! Splits a SELECT into the parts that decide what its names refer to. SQLite has compiled the statement already. Pure.

use super::text::{enclosed, find_outside_parentheses, split_list};
use outboxd_store::sqlite::sql_text::{Token, unquoted};

pub(super) type Tokens<'a> = &'a [Token<'a>];

const AFTER_FROM: [&str; 8] = ["except", "group", "having", "intersect", "limit", "order", "union", "where"];

#[rustfmt::skip]
const AFTER_TABLE: [&str; 11] =
    ["cross", "full", "indexed", "inner", "left", "natural", "not", "on", "right", "using", "window"];

/// A SELECT, or the first part of a compound SELECT.
pub(super) struct Select<'a> {
    pub(super) ctes: Vec<Definition<'a>>,
    pub(super) columns: Vec<Tokens<'a>>,
    pub(super) sources: Vec<Source<'a>>,
}

/// A view or a CTE.
pub(super) struct Definition<'a> {
    pub(super) name: String,
    /// Empty if the columns have the names that `select` gives them.
    pub(super) columns: Vec<String>,
    pub(super) select: Tokens<'a>,
}

/// One item of a FROM clause.
pub(super) struct Source<'a> {
    pub(super) origin: Origin<'a>,
    /// The name that qualifies its columns. Empty for a subquery without an alias.
    pub(super) alias: String,
    pub(super) is_natural: bool,
    pub(super) using: Vec<String>,
}

pub(super) enum Origin<'a> {
    Named(String),
    Subquery(Tokens<'a>),
}

impl<'a> Select<'a> {
    pub(super) fn parse(all: Tokens<'a>) -> Option<Self> {
        let select = find_outside_parentheses(all, &["select"])?;
        let has_quantifier = all.get(select + 1)?.is_any_of(&["all", "distinct"]);
        let (body, _) = split_before(&all[select + 1 + usize::from(has_quantifier)..], &AFTER_FROM);
        let (columns, from) = split_before(body, &["from"]);
        Some(Self {
            ctes: split_list(&all[..select]).into_iter().filter_map(Definition::parse).collect(),
            columns: split_list(columns),
            sources: parse_sources(from.get(1..).unwrap_or_default()),
        })
    }
}

impl<'a> Definition<'a> {
    /// Parses `... name (a, b) AS SELECT ...`. The list is optional, and the SELECT may be in parentheses.
    pub(super) fn parse(all: Tokens<'a>) -> Option<Self> {
        let (header, rest) = split_before(all, &["as"]);
        let (name, list) = split_before(header, &["("]);
        let start = rest.iter().position(|token| !token.is_any_of(&["as", "not", "materialized"]))?;
        let select = enclosed(&rest[start..]).unwrap_or(&rest[start..]);
        Some(Self { name: unquoted(name.last()?.text).into(), columns: parse_names(list), select })
    }
}

fn parse_sources(mut from: Tokens<'_>) -> Vec<Source<'_>> {
    let mut sources = Vec::new();
    let mut is_natural = false;
    while !from.is_empty() {
        let (item, rest) = split_before(from, &[",", "join"]);
        match enclosed(item) {
            Some(join) if find_outside_parentheses(join, &["select", "values"]).is_none() => {
                sources.extend(parse_sources(join));
            }
            _ => sources.extend(parse_source(item, is_natural)),
        }
        is_natural = find_outside_parentheses(item, &["natural"]).is_some();
        from = rest.get(1..).unwrap_or_default();
    }
    sources
}

fn parse_source(item: Tokens<'_>, is_natural: bool) -> Option<Source<'_>> {
    let (table, constraint) = split_before(item, &AFTER_TABLE);
    let origin = match table {
        [Token { text: "(", .. }, ..] => Origin::Subquery(enclosed(table)?),
        [_, Token { text: ".", .. }, name, ..] | [name, ..] => Origin::Named(unquoted(name.text).into()),
        [] => return None,
    };
    let alias = table.last().filter(|last| last.text != ")").map(|last| unquoted(last.text).into());
    let (_, using) = split_before(constraint, &["using"]);
    let using = parse_names(using.get(1..).unwrap_or_default());
    Some(Source { origin, alias: alias.unwrap_or_default(), is_natural, using })
}

/// Returns the names in the parentheses with which `all` begins.
fn parse_names(all: Tokens<'_>) -> Vec<String> {
    let items = split_list(enclosed(all).unwrap_or_default());
    items.into_iter().filter_map(<[_]>::first).map(|name| unquoted(name.text).into()).collect()
}

/// Splits before the first of these words that no parentheses enclose, or else at the end.
pub(super) fn split_before<'a>(all: Tokens<'a>, words: &[&str]) -> (Tokens<'a>, Tokens<'a>) {
    all.split_at(find_outside_parentheses(all, words).unwrap_or(all.len()))
}
