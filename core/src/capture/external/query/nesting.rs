//! Finds the result columns that a JSON function computes. An event embeds their values as JSON, not as strings. Pure.
//!
//! Only the SQL decides. A value is never examined, because a user's text may look like JSON.

use super::text::{enclosed, find_outside_parentheses, split_list};
use crate::sqlite::sql_text::{Token, tokens, unquoted};

#[rustfmt::skip]
const CONSTRUCTORS: [&str; 11] = [
    "json", "json_array", "json_group_array", "json_group_object", "json_object", "json_quote",
    "json_insert", "json_patch", "json_remove", "json_replace", "json_set",
];

const AFTER_COLUMNS: [&str; 9] = [")", "except", "from", "group", "intersect", "limit", "order", "union", "where"];

#[derive(Debug, PartialEq, Eq)]
enum Expression {
    Json,
    /// The column of a subquery, a view or a table.
    Column(String),
    Other,
}

#[derive(Debug)]
struct NamedExpression {
    name: String,
    expression: Expression,
}

/// The result columns of a query and of the subqueries and views that it selects from, from the outside in.
#[derive(Debug)]
pub(super) struct Nesting(Vec<NamedExpression>);

impl Nesting {
    /// `statements` are the query, and then its views.
    pub(crate) fn of<'a>(statements: impl Iterator<Item = &'a str>) -> Self {
        let mut columns = Vec::new();
        for sql in statements {
            collect(sql, &tokens(sql), None, &mut columns);
        }
        Self(columns)
    }

    pub(super) fn is_json(&self, label: &str) -> bool {
        let mut name = label;
        for column in &self.0 {
            match &column.expression {
                _ if !column.name.eq_ignore_ascii_case(name) => {}
                Expression::Column(inner) => name = inner,
                expression => return *expression == Expression::Json,
            }
        }
        false
    }
}

/// Adds the columns of one SELECT, and then the columns of its subqueries. `names` is the column list of a CTE.
fn collect(sql: &str, all: &[Token<'_>], names: Option<&[Token<'_>]>, columns: &mut Vec<NamedExpression>) {
    let Some((before, list, after)) = split_select(all) else { return };
    let names = names.or_else(|| column_list(before)).map(split_list).unwrap_or_default();
    for (index, item) in split_list(list).into_iter().enumerate() {
        let mut column = parse_column(sql, item);
        if let Some([name]) = names.get(index) {
            column.name = unquoted(name.text).into();
        }
        columns.push(column);
    }
    for (_, subquery) in subqueries(after) {
        collect(sql, subquery, None, columns);
    }
    // Visit the CTEs in reverse order, because a CTE usually selects from earlier CTEs.
    for (start, cte) in subqueries(before).into_iter().rev() {
        collect(sql, cte, column_list(&before[..start]), columns);
    }
}

type Tokens<'t, 's> = &'t [Token<'s>];

/// Returns what precedes SELECT, the result columns, and what follows them.
fn split_select<'t, 's>(all: Tokens<'t, 's>) -> Option<(Tokens<'t, 's>, Tokens<'t, 's>, Tokens<'t, 's>)> {
    let select = find_outside_parentheses(all, &["select"])?;
    let has_quantifier = all.get(select + 1)?.is_any_of(&["all", "distinct"]);
    let rest = &all[select + 1 + usize::from(has_quantifier)..];
    let (list, after) = rest.split_at(find_outside_parentheses(rest, &AFTER_COLUMNS).unwrap_or(rest.len()));
    Some((&all[..select], list, after))
}

/// Returns the start and the contents of each outermost pair of parentheses.
fn subqueries<'t, 's>(all: Tokens<'t, 's>) -> Vec<(usize, Tokens<'t, 's>)> {
    let mut found = Vec::new();
    let mut at = 0;
    while at < all.len() {
        if let Some(inner) = enclosed(&all[at..]) {
            found.push((at, inner));
            at += inner.len();
        }
        at += 1;
    }
    found
}

/// Returns `a, b` of a header that ends in `name (a, b) AS`.
fn column_list<'t, 's>(header: Tokens<'t, 's>) -> Option<Tokens<'t, 's>> {
    let [rest @ .., close, keyword] = header else { return None };
    if close.text != ")" || !keyword.is_any_of(&["as"]) {
        return None;
    }
    let open = rest.iter().rposition(|token| token.text == "(")?;
    Some(&rest[open + 1..])
}

fn parse_column(sql: &str, item: &[Token<'_>]) -> NamedExpression {
    let unaliased = classify(sql, item);
    let (name, expression) = match (item, unaliased) {
        (_, Expression::Column(name)) => (name.clone(), Expression::Column(name)),
        ([first, .., last], Expression::Json) => (sql[first.end - first.text.len()..last.end].into(), Expression::Json),
        ([rest @ .., keyword, alias], _) if keyword.is_any_of(&["as"]) => {
            (unquoted(alias.text).into(), classify(sql, rest))
        }
        ([rest @ .., alias], _) => (unquoted(alias.text).into(), classify(sql, rest)),
        ([], _) => (String::new(), Expression::Other),
    };
    NamedExpression { name, expression }
}

fn classify(sql: &str, expression: &[Token<'_>]) -> Expression {
    match expression {
        [name] | [_, Token { text: ".", .. }, name] if !name.text.starts_with('\'') => {
            Expression::Column(unquoted(name.text).into())
        }
        [function, rest @ ..] if function.is_any_of(&CONSTRUCTORS) && is_only_arguments(rest) => Expression::Json,
        [function, rest @ ..] if function.is_any_of(&["coalesce", "ifnull"]) && is_only_arguments(rest) => {
            classify_choice(sql, &split_list(enclosed(rest).unwrap_or_default()))
        }
        [function, rest @ ..] if function.is_any_of(&["if", "iif"]) && is_only_arguments(rest) => {
            classify_choice(sql, &split_list(enclosed(rest).unwrap_or_default())[1..])
        }
        [case, body @ .., end] if case.is_any_of(&["case"]) && end.is_any_of(&["end"]) => {
            classify_choice(sql, &results_of_case(body))
        }
        [operand @ .., Token { text: "-", .. }, Token { text: ">", .. }, _]
            if classify(sql, operand) != Expression::Other =>
        {
            Expression::Json
        }
        _ => match enclosed(expression).filter(|inner| inner.len() + 2 == expression.len()) {
            Some(inner) => split_select(inner)
                .map_or_else(|| classify(sql, inner), |(_, list, _)| parse_column(sql, list).expression),
            None => Expression::Other,
        },
    }
}

/// Classifies a choice between `results`, such as CASE or `coalesce`. The choice is JSON if at least one result is
/// JSON, and every other result is JSON, NULL, `'[]'` or `'{}'`.
fn classify_choice(sql: &str, results: &[Tokens<'_, '_>]) -> Expression {
    let is_empty = |result: Tokens<'_, '_>| matches!(result, [only] if only.is_any_of(&["null", "'[]'", "'{}'"]));
    let others = Vec::from_iter(results.iter().filter(|result| !is_empty(result)));
    let is_json = !others.is_empty() && others.iter().all(|result| classify(sql, result) == Expression::Json);
    if is_json { Expression::Json } else { Expression::Other }
}

/// Returns what follows each THEN and ELSE. An inner CASE without parentheses gives results that are not JSON.
fn results_of_case<'t, 's>(mut body: Tokens<'t, 's>) -> Vec<Tokens<'t, 's>> {
    let mut results = Vec::new();
    while let Some(keyword) = find_outside_parentheses(body, &["then", "else"]) {
        body = &body[keyword + 1..];
        let end = find_outside_parentheses(body, &["when", "else"]).unwrap_or(body.len());
        results.push(&body[..end]);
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

    const VIEWS: [&str; 2] =
        ["CREATE VIEW v AS SELECT json_array(a) AS x FROM t", "CREATE VIEW w (id, y) AS SELECT id, json(a) FROM t"];

    fn is_nested(sql: &str) -> bool {
        Nesting::of([sql].into_iter().chain(VIEWS)).is_json("x")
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
            "SELECT (SELECT json(a) AS x), 'y' AS x FROM t",
        ] {
            assert!(!is_nested(sql), "{sql}");
        }
    }
}
