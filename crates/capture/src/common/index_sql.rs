//! Extracts the expressions of a `CREATE UNIQUE INDEX` statement in a form that a trigger can use. Pure.

use super::conflicts::UniqueConstraint;
use super::spec::lookup;
use outboxd_store::sqlite::sql_text::{Token, literal, tokens, unquoted};

/// Parses `CREATE UNIQUE INDEX name ON table (terms) WHERE filter` for a table with these columns.
pub(crate) fn parse(sql: &str, columns: &[String]) -> Option<UniqueConstraint> {
    let tokens = tokens(sql);
    let open = tokens.iter().position(|token| token.text == "(")?;
    let mut depth = 0usize;
    let mut first = open + 1;
    let mut terms = Vec::new();
    let mut used = Vec::new();
    for (at, token) in tokens.iter().enumerate().skip(open) {
        match token.text {
            "(" => depth += 1,
            ")" => depth -= 1,
            _ => {}
        }
        if (token.text == "," && depth == 1) || depth == 0 {
            let term = match &tokens[first..at] {
                [] => return None,
                [term @ .., order] if !term.is_empty() && order.is_any_of(&["asc", "desc"]) => term,
                term => term,
            };
            terms.push(expression(term, columns, &mut used));
            first = at + 1;
        }
        if depth == 0 {
            let filter = match &tokens[first..] {
                [] => None,
                [word, filter @ ..] if word.is_any_of(&["where"]) => Some(expression(filter, columns, &mut used)),
                _ => return None,
            };
            return Some(UniqueConstraint::Expression { terms, filter, columns: used });
        }
    }
    None
}

/// Rewrites an expression without comments and table names, and adds the columns that it mentions to `used`.
fn expression(tokens: &[Token<'_>], columns: &[String], used: &mut Vec<String>) -> String {
    let is_word = |token: &Token<'_>| !token.text.starts_with(|c: char| c.is_ascii_digit()) && is_name(token.text);
    let is_qualifier = |at: usize| is_word(&tokens[at]) && tokens.get(at + 1).is_some_and(|next| next.text == ".");
    let mut text = String::new();
    for (at, token) in tokens.iter().enumerate() {
        let previous = at.checked_sub(1).map(|before| &tokens[before]);
        // Numbers, operators and blob literals consist of several tokens, so adjacent tokens must stay adjacent.
        if previous.is_some_and(|previous| previous.end + token.text.len() < token.end) {
            text.push(' ');
        }
        if is_qualifier(at) || (at > 0 && is_qualifier(at - 1)) {
            continue;
        }
        let name = unquoted(token.text);
        let column = if is_word(token) { lookup(columns, &name) } else { None };
        used.extend(column.filter(|column| !used.contains(column)).cloned());
        // SQLite takes an unknown name in double quotes for a string, but some builds refuse that in a trigger.
        let is_value = tokens.get(at + 1).is_none_or(|next| next.text != "(")
            && previous.is_none_or(|previous| !previous.is_any_of(&["collate", "as"]));
        if token.text.starts_with('"') && column.is_none() && is_value {
            text.push_str(&literal(&name));
        } else {
            text.push_str(token.text);
        }
    }
    text
}

fn is_name(token: &str) -> bool {
    token.starts_with(|c: char| c.is_alphabetic() || !c.is_ascii() || "_\"`[".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(sql: &str) -> Option<String> {
        let columns = ["a", "b", "Left At"].map(String::from);
        let UniqueConstraint::Expression { terms, filter, columns } = parse(sql, &columns)? else { return None };
        Some(format!("{} | {} | {}", terms.join(" ; "), filter.unwrap_or_default(), columns.join(",")))
    }

    #[test]
    fn expressions_lose_their_sort_order_comments_and_table_names() {
        assert_eq!(parsed("CREATE UNIQUE INDEX u ON t (lower(A))").unwrap(), "lower(A) |  | a");
        assert_eq!(
            parsed("CREATE UNIQUE INDEX \"on (x\" ON \"t\" (a COLLATE \"NOCASE\" DESC, -- why\n ifnull(b, ',)'))")
                .unwrap(),
            "a COLLATE \"NOCASE\" ; ifnull(b, ',)') |  | a,b"
        );
        assert_eq!(
            parsed("CREATE UNIQUE INDEX u ON t (a) WHERE \"t\".\"left at\">=1.5 OR main.t.b IN (\"on\", x'00') -- so")
                .unwrap(),
            "a | \"left at\">=1.5 OR b IN ('on', x'00') | a,Left At,b"
        );
    }

    #[test]
    fn incomplete_statements_are_refused() {
        assert_eq!(parsed("CREATE UNIQUE INDEX u ON t (a"), None);
        assert_eq!(parsed("CREATE UNIQUE INDEX u ON t ()"), None);
    }
}
