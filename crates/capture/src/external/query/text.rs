//! Checks the text of a query, a view or an index. Pure.

use outboxd_store::sqlite::sql_text::{Token, tokens, unquoted};

const TIME_KEYWORDS: [&str; 3] = ["current_date", "current_time", "current_timestamp"];
const TIME_FUNCTIONS: [&str; 7] = ["date", "datetime", "julianday", "strftime", "time", "timediff", "unixepoch"];
const UNSTABLE_FUNCTIONS: [&str; 5] = ["changes", "last_insert_rowid", "random", "randomblob", "total_changes"];

/// A query runs in its sandbox, where these tables would describe the sandbox instead of the application's database.
const INTERNAL_TABLES: [&str; 3] = ["dbstat", "sqlite_master", "sqlite_schema"];

/// Returns the statement without a final semicolon or comment, or the reason why it is not one SELECT.
pub(crate) fn single_select(sql: &str) -> Result<&str, String> {
    let mut all = tokens(sql);
    while all.last().is_some_and(|token| token.text == ";") {
        all.pop();
    }
    let is_select = all.first().is_some_and(|first| first.is_any_of(&["select", "with"]));
    let has_other_statement = all.iter().any(|token| token.is_any_of(&[";", "delete", "into", "update"]));
    match all.last() {
        Some(last) if is_select && !has_other_statement => Ok(&sql[..last.end]),
        _ => Err("it must be a single SELECT statement".into()),
    }
}

/// If a statement's result can change although no row changes, returns a message that says why and what to do.
pub(crate) fn instability(sql: &str) -> Option<String> {
    let all = tokens(sql);
    for (index, token) in all.iter().enumerate() {
        let name = unquoted(token.text).to_ascii_lowercase();
        let arguments = enclosed(&all[index + 1..]);
        let previous = all[..index].last();
        let is_keyword = token.is_any_of(&TIME_KEYWORDS) && !previous.is_some_and(|it| it.is_any_of(&[".", "as"]));
        if is_keyword || arguments.is_some_and(|arguments| reads_clock(&name, arguments)) {
            return Some(format!(
                "{name} reads the current time, which changes although no row does; select the stored time instead, \
                 and compare it with the current time in the receiver"
            ));
        }
        if arguments.is_some() && UNSTABLE_FUNCTIONS.contains(&name.as_str()) {
            return Some(format!("the result of {name}() can change even if no row changes; remove the call"));
        }
        let is_table = previous.is_some_and(|it| it.is_any_of(&["from", "join"]));
        if is_table && (INTERNAL_TABLES.contains(&name.as_str()) || name.starts_with("pragma_")) {
            return Some(format!("{name} belongs to SQLite, and its changes cannot be followed; remove it"));
        }
    }
    None
}

fn reads_clock(function: &str, arguments: &[Token<'_>]) -> bool {
    if !TIME_FUNCTIONS.contains(&function) {
        return false;
    }
    // Without a time, or with `subsec` in its place, these functions use the current time.
    let time = split_list(arguments).into_iter().nth(usize::from(function == "strftime"));
    let lacks_time = time.and_then(<[_]>::first).is_none_or(|time| time.is_any_of(&["'subsec'", "'subsecond'"]));
    lacks_time || arguments.iter().any(|token| token.is_any_of(&["'now'"]))
}

/// Returns `a` and `b` for an index that ends in `WHERE a IS NULL AND b IS NULL`, and `None` for any other condition.
pub(super) fn required_nulls(create_index: &str) -> Option<Vec<String>> {
    let mut all = tokens(create_index);
    let mut condition = all.split_off(find_outside_parentheses(&all, &["where"])? + 1);
    condition.retain(|token| !token.is_any_of(&["(", ")"]));
    let column = |test: &[Token<'_>]| match test {
        [name, is, null] if is.is_any_of(&["is"]) && null.is_any_of(&["null"]) => Some(unquoted(name.text).into()),
        _ => None,
    };
    condition.split(|token| token.is_any_of(&["and"])).map(column).collect()
}

/// Returns what is inside the parentheses with which `all` begins.
pub(super) fn enclosed<'t, 's>(all: &'t [Token<'s>]) -> Option<&'t [Token<'s>]> {
    let (first, rest) = all.split_first()?;
    if first.text != "(" {
        return None;
    }
    Some(&rest[..find_outside_parentheses(rest, &[")"])?])
}

/// Returns the index of the first of these words that no parentheses enclose.
pub(super) fn find_outside_parentheses(all: &[Token<'_>], words: &[&str]) -> Option<usize> {
    let mut depth = 0;
    for (index, token) in all.iter().enumerate() {
        let is_operator =
            token.is_any_of(&["from"]) && all[..index].last().is_some_and(|it| it.is_any_of(&["distinct"]));
        if depth == 0 && token.is_any_of(words) && !is_operator {
            return Some(index);
        }
        match token.text {
            "(" => depth += 1,
            ")" => depth -= 1,
            _ => {}
        }
    }
    None
}

/// Splits a list of expressions at its commas.
pub(super) fn split_list<'t, 's>(mut list: &'t [Token<'s>]) -> Vec<&'t [Token<'s>]> {
    let mut items = Vec::new();
    while let Some(comma) = find_outside_parentheses(list, &[","]) {
        items.push(&list[..comma]);
        list = &list[comma + 1..];
    }
    items.push(list);
    items
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_select_is_accepted() {
        assert_eq!(single_select("SELECT ';' FROM t ; -- done\r\n"), Ok("SELECT ';' FROM t"));
        for sql in ["", "DELETE FROM t", "SELECT 1; SELECT 2", "WITH a AS (SELECT 1) DELETE FROM t", "PRAGMA x"] {
            assert!(single_select(sql).is_err(), "{sql}");
        }
    }

    #[test]
    fn every_way_to_read_the_clock_is_found_and_a_stored_time_is_not() {
        for sql in ["date()", "strftime('%s')", "unixepoch('subsec')", "date(ifnull(a, 'NOW'))", "CURRENT_DATE"] {
            assert!(instability(sql).is_some_and(|why| why.contains("current time")), "{sql}");
        }
        for sql in ["date(a, 'subsec')", "strftime('%s', a)", "due = 'now'", "t.current_date", "date, random"] {
            assert_eq!(instability(sql), None, "{sql}");
        }
    }
}
