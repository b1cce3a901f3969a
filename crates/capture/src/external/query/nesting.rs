//! Finds the result columns that a JSON function computes. An event embeds their values as JSON, not as strings. Pure.
//!
//! Only the SQL decides. A value is never examined, because a user's text may look like JSON.

use super::sandbox::View;
use super::syntax::{Definition, Origin, Select, Source, Tokens, split_before};
use super::text::{enclosed, find_outside_parentheses, split_list};
use crate::common::spec::contains;
use outboxd_store::sqlite::sql_text::{Token, tokens, unquoted};

#[rustfmt::skip]
const CONSTRUCTORS: [&str; 11] = [
    "json", "json_array", "json_group_array", "json_group_object", "json_object", "json_quote",
    "json_insert", "json_patch", "json_remove", "json_replace", "json_set",
];

/// A table, a view, a CTE or a subquery.
#[derive(Clone, Debug, Default)]
pub(super) struct Relation {
    name: String,
    columns: Vec<RelationColumn>,
}

#[derive(Clone, Debug)]
struct RelationColumn {
    name: String,
    is_json: bool,
}

impl Relation {
    pub(super) fn table(name: &str, columns: impl Iterator<Item = String>) -> Self {
        Self { name: name.into(), columns: columns.map(|name| RelationColumn { name, is_json: false }).collect() }
    }

    /// Returns the result of a query.
    pub(super) fn of_query(sql: &str, tables: &[Relation], views: &[View]) -> Self {
        let scope = Scope { sql, tables, views: views.iter().collect(), ctes: Vec::new(), sources: Vec::new() };
        Self { name: String::new(), columns: scope.result_of(&tokens(sql)) }
    }

    pub(super) fn is_json(&self, label: &str) -> bool {
        self.column(label).is_some_and(|column| column.is_json)
    }

    fn column(&self, name: &str) -> Option<&RelationColumn> {
        self.columns.iter().find(|column| column.name.eq_ignore_ascii_case(name))
    }
}

/// What the names mean at one place in a statement.
#[derive(Clone)]
struct Scope<'a> {
    /// The text of the statement.
    sql: &'a str,
    tables: &'a [Relation],
    /// The views, except those that are being resolved.
    views: Vec<&'a View>,
    /// The CTEs and the items of the FROM clauses. The innermost come first.
    ctes: Vec<Relation>,
    sources: Vec<Relation>,
}

impl Scope<'_> {
    /// Returns the result columns of a SELECT at this place.
    fn result_of(&self, all: Tokens<'_>) -> Vec<RelationColumn> {
        let Some(select) = Select::parse(all) else { return Vec::new() };
        let mut inner = self.clone();
        for cte in &select.ctes {
            let relation = inner.define(cte);
            inner.ctes.insert(0, relation);
        }
        let sources = Vec::from_iter(select.sources.iter().map(|source| inner.resolve(source)));
        let star = expand_star(&select.sources, &sources);
        inner.sources.splice(..0, sources);
        let mut columns = Vec::new();
        for item in select.columns {
            match item {
                [Token { text: "*", .. }] => columns.extend_from_slice(&star),
                [table, Token { text: ".", .. }, Token { text: "*", .. }] => {
                    let source = inner.sources.iter().find(|source| table.is_name(&source.name));
                    columns.extend(source.into_iter().flat_map(|source| source.columns.clone()));
                }
                _ => columns.push(inner.result_column(item)),
            }
        }
        columns
    }

    fn define(&self, definition: &Definition<'_>) -> Relation {
        let mut columns = self.result_of(definition.select);
        if !definition.columns.is_empty() {
            // The columns of VALUES and of a table-valued function are unknown, so the positions may be wrong.
            let is_complete = columns.len() == definition.columns.len();
            let rename = |(index, name): (usize, &String)| RelationColumn {
                name: name.clone(),
                is_json: is_complete && columns[index].is_json,
            };
            columns = definition.columns.iter().enumerate().map(rename).collect();
        }
        Relation { name: definition.name.clone(), columns }
    }

    fn resolve(&self, source: &Source<'_>) -> Relation {
        let columns = match &source.origin {
            Origin::Subquery(select) => self.result_of(select),
            Origin::Named(name) => self.find(name).unwrap_or_default().columns,
        };
        Relation { name: source.alias.clone(), columns }
    }

    fn find(&self, name: &str) -> Option<Relation> {
        let mut known = self.ctes.iter().chain(self.tables);
        if let Some(relation) = known.find(|relation| relation.name.eq_ignore_ascii_case(name)) {
            return Some(relation.clone());
        }
        let mut views = self.views.clone();
        let view = views.remove(views.iter().position(|view| view.name.eq_ignore_ascii_case(name))?);
        let scope = Scope { sql: &view.sql, tables: self.tables, views, ctes: Vec::new(), sources: Vec::new() };
        Some(scope.define(&Definition::parse(&tokens(&view.sql))?))
    }

    /// An expression that has no alias and is not JSON may get a wrong name.
    fn result_column(&self, item: Tokens<'_>) -> RelationColumn {
        let named = |name: &Token<'_>, expression| RelationColumn {
            name: unquoted(name.text).into(),
            is_json: self.is_json(expression),
        };
        match item {
            [.., name] if as_reference(item).is_some() => named(name, item),
            [expression @ .., keyword, alias] if keyword.is_any_of(&["as"]) => named(alias, expression),
            [first, .., last] if self.is_json(item) => {
                RelationColumn { name: self.sql[first.end - first.text.len()..last.end].into(), is_json: true }
            }
            [expression @ .., alias] if !alias.is_any_of(&["isnull", "notnull"]) => named(alias, expression),
            _ => RelationColumn { name: String::new(), is_json: false },
        }
    }

    fn is_json(&self, expression: Tokens<'_>) -> bool {
        if let Some((table, name)) = as_reference(expression) {
            let mut sources =
                self.sources.iter().filter(|source| table.is_none_or(|table| table.is_name(&source.name)));
            return sources.find_map(|source| source.column(&unquoted(name.text))).is_some_and(|column| column.is_json);
        }
        match expression {
            [function, rest @ ..] if function.is_any_of(&CONSTRUCTORS) && is_only_arguments(rest) => true,
            [function, rest @ ..] if function.is_any_of(&["coalesce", "ifnull"]) && is_only_arguments(rest) => {
                self.is_choice_of_json(&split_list(enclosed(rest).unwrap_or_default()))
            }
            [function, rest @ ..] if function.is_any_of(&["if", "iif"]) && is_only_arguments(rest) => {
                self.is_choice_of_json(&split_list(enclosed(rest).unwrap_or_default())[1..])
            }
            [case, body @ .., end] if case.is_any_of(&["case"]) && end.is_any_of(&["end"]) => {
                self.is_choice_of_json(&results_of_case(body))
            }
            [operand @ .., Token { text: "-", .. }, Token { text: ">", .. }, _] => {
                as_reference(operand).is_some() || in_parentheses(operand).is_some() || self.is_json(operand)
            }
            _ => in_parentheses(expression).is_some_and(|inner| match self.result_of(inner).first() {
                Some(column) => column.is_json,
                None => self.is_json(inner),
            }),
        }
    }

    /// Classifies a choice between `results`, such as CASE or `coalesce`. The choice is JSON if at least one result is
    /// JSON, and every other result is JSON, NULL, `'[]'` or `'{}'`.
    fn is_choice_of_json(&self, results: &[Tokens<'_>]) -> bool {
        let is_empty = |result: Tokens<'_>| matches!(result, [only] if only.is_any_of(&["null", "'[]'", "'{}'"]));
        let others = Vec::from_iter(results.iter().filter(|result| !is_empty(result)));
        !others.is_empty() && others.iter().all(|result| self.is_json(result))
    }
}

/// Returns the columns of `*`, which has a column of USING or of a natural join only once.
fn expand_star(sources: &[Source<'_>], relations: &[Relation]) -> Vec<RelationColumn> {
    let mut all = Relation::default();
    for (source, relation) in sources.iter().zip(relations) {
        for column in &relation.columns {
            let is_joined = source.is_natural || contains(&source.using, &column.name);
            if !is_joined || all.column(&column.name).is_none() {
                all.columns.push(column.clone());
            }
        }
    }
    all.columns
}

/// Returns the table and the name, if an expression is only a column.
fn as_reference(expression: Tokens<'_>) -> Option<(Option<&Token<'_>>, &Token<'_>)> {
    match expression {
        [name] if !name.text.starts_with('\'') => Some((None, name)),
        [table, Token { text: ".", .. }, name] | [_, Token { text: ".", .. }, table, Token { text: ".", .. }, name] => {
            Some((Some(table), name))
        }
        _ => None,
    }
}

fn in_parentheses(expression: Tokens<'_>) -> Option<Tokens<'_>> {
    enclosed(expression).filter(|inner| inner.len() + 2 == expression.len())
}

/// Returns what follows each THEN and ELSE. An inner CASE without parentheses gives results that are not JSON.
fn results_of_case(mut body: Tokens<'_>) -> Vec<Tokens<'_>> {
    let mut results = Vec::new();
    while let Some(keyword) = find_outside_parentheses(body, &["then", "else"]) {
        let (result, rest) = split_before(&body[keyword + 1..], &["when", "else"]);
        results.push(result);
        body = rest;
    }
    results
}

/// Returns whether these are the arguments of a function, with at most a FILTER and an OVER clause after them.
fn is_only_arguments(all: &[Token<'_>]) -> bool {
    let Some(arguments) = enclosed(all) else { return false };
    match &all[arguments.len() + 2..] {
        [] => true,
        [clause, rest @ ..] => clause.is_any_of(&["filter", "over"]) && is_only_arguments(rest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VIEWS: [(&str, &str); 4] = [
        ("v", "CREATE VIEW v AS SELECT json_array(a) AS x FROM t"),
        ("w", "CREATE VIEW w (id, y) AS SELECT id, json(a) FROM t"),
        ("text", "CREATE VIEW text AS SELECT id, upper(a) AS x FROM t"),
        ("both", "CREATE VIEW both (id, plain, nested) AS SELECT * FROM text JOIN w USING (id)"),
    ];

    fn is_nested(sql: &str) -> bool {
        let views = VIEWS.map(|(name, sql)| View { name: name.into(), sql: sql.into() });
        let table = Relation::table("t", ["id", "a", "b", "y"].into_iter().map(String::from));
        Relation::of_query(sql, &[table], &views).is_json("x")
    }

    #[test]
    fn constructor_is_found_through_subqueries_aliases_and_views() {
        for sql in [
            "SELECT DISTINCT JSON_OBJECT('a', 1) \"x\" FROM t",
            "SELECT a IS DISTINCT FROM b, json_group_array(a) FILTER (WHERE a) AS x FROM t",
            "SELECT (WITH s AS (SELECT 1) SELECT json_group_array(a) AS z FROM s) AS x FROM t",
            "SELECT coalesce((SELECT json_object() FROM s), '{}') AS x FROM t",
            "SELECT s.z AS x FROM (SELECT json(a) AS z FROM t) s",
            "WITH a (z) AS (SELECT json(a) FROM t), b AS (SELECT z AS u FROM a) SELECT u AS x FROM b",
            "SELECT CASE WHEN a THEN json_object() WHEN b THEN NULL ELSE json(c) END x FROM t",
            "SELECT iif(a, json(b), NULL) AS x FROM t",
            "SELECT t.a -> 'b' -> 0 AS x FROM t",
            "SELECT * FROM v",
            "SELECT w.y x FROM w",
            "SELECT coalesce(j.x, '[]') AS x FROM text LEFT JOIN main.v AS j ON 1",
            "SELECT CASE WHEN id THEN y END AS x FROM w",
            "SELECT (SELECT y FROM w WHERE w.id = t.id) AS x FROM t",
            "SELECT (SELECT x FROM t) AS x FROM v",
            "SELECT v.* FROM (text CROSS JOIN v)",
            "SELECT nested AS x FROM both",
            "WITH RECURSIVE c (x) AS NOT MATERIALIZED (SELECT json(1) UNION SELECT x FROM c) SELECT * FROM c",
        ] {
            assert!(is_nested(sql), "{sql}");
        }
    }

    #[test]
    fn other_expressions_are_text() {
        for sql in [
            "SELECT json_array(a) || '' AS x FROM t",
            "SELECT a || json_array(a) AS x FROM t",
            "SELECT json(a) ->> 'b' AS x FROM t",
            "SELECT coalesce(json(a), b) AS x FROM t",
            "SELECT CASE WHEN a THEN json(a) ELSE b END AS x FROM t",
            "SELECT CASE WHEN a THEN json(a) END || CASE WHEN b THEN json(b) END AS x FROM t",
            "SELECT a = b -> 'c' AS x FROM t",
            "SELECT upper(x) AS x FROM v",
            "SELECT s.x FROM v, text s",
            "SELECT (SELECT coalesce(y, '[]') FROM t) AS x FROM w",
            "SELECT plain AS x FROM both",
            "WITH v AS (SELECT upper(a) AS x FROM t) SELECT x FROM v",
            "SELECT (SELECT json(a) AS x), 'y' AS x FROM t",
        ] {
            assert!(!is_nested(sql), "{sql}");
        }
    }
}
