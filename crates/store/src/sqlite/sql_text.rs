//! A minimal SQL tokenizer for inspecting stored DDL, so that text in strings and comments is not mistaken for a name.

use std::borrow::Cow;

/// A token and its position in the statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token<'a> {
    /// As written, quotes included.
    pub text: &'a str,
    /// The byte offset just past the token.
    pub end: usize,
}

impl Token<'_> {
    /// Returns whether the token is this name, bare or quoted, in any case. Text in single quotes is a string.
    pub fn is_name(&self, name: &str) -> bool {
        !self.text.starts_with('\'') && self.spells(name)
    }

    /// Like [`Token::is_name`], for a position where SQLite requires a name and so accepts single quotes too.
    fn spells(&self, name: &str) -> bool {
        unquoted(self.text).eq_ignore_ascii_case(name)
    }

    pub fn is_any_of(&self, words: &[&str]) -> bool {
        words.iter().any(|word| self.text.eq_ignore_ascii_case(word))
    }
}

/// Tokenizes a statement, skipping white space and comments.
pub fn tokens(sql: &str) -> Vec<Token<'_>> {
    let b = sql.as_bytes();
    let mut found = Vec::new();
    let mut at = 0;
    while at < b.len() {
        let start = at;
        match b[at] {
            c if c.is_ascii_whitespace() || c == b'\x0b' => {
                at += 1;
                continue;
            }
            // SQLite skips a byte order mark before a token, but not in the name of a parameter.
            0xEF if sql[at..].starts_with('\u{feff}') && !sql[..at].ends_with([':', '@', '#']) => {
                at += '\u{feff}'.len_utf8();
                continue;
            }
            b'-' if b.get(at + 1) == Some(&b'-') => {
                at = sql[at..].find('\n').map_or(b.len(), |n| at + n);
                continue;
            }
            b'/' if b.get(at + 1) == Some(&b'*') => {
                at = sql[at + 2..].find("*/").map_or(b.len(), |n| at + n + 4);
                continue;
            }
            quote @ (b'\'' | b'"' | b'`') => at = end_of_quoted(b, at, quote),
            b'[' => at = sql[at..].find(']').map_or(b.len(), |n| at + n + 1),
            c if is_word(c) => {
                while at < b.len() && is_word(b[at]) {
                    at += 1;
                }
            }
            _ => at += 1,
        }
        found.push(Token { text: &sql[start..at], end: at });
    }
    found
}

/// Returns the offset just past the closing quote. A doubled quote is an escape.
fn end_of_quoted(b: &[u8], start: usize, quote: u8) -> usize {
    let mut at = start + 1;
    while at < b.len() {
        if b[at] == quote {
            if b.get(at + 1) != Some(&quote) {
                return at + 1;
            }
            at += 1;
        }
        at += 1;
    }
    b.len()
}

fn is_word(c: u8) -> bool {
    c.is_ascii_alphanumeric() || c == b'_' || c == b'$' || c >= 0x80
}

fn strip_identifier_quotes(text: &str) -> &str {
    let inner = text.strip_prefix(['"', '`', '[']).and_then(|rest| rest.strip_suffix(['"', '`', ']']));
    inner.unwrap_or(text)
}

/// Removes the quotes around a token and undoubles those inside it.
pub fn unquoted(text: &str) -> Cow<'_, str> {
    for (quote, doubled) in [("\"", "\"\""), ("'", "''"), ("`", "``")] {
        if let Some(inner) = text.strip_prefix(quote).and_then(|rest| rest.strip_suffix(quote)) {
            return inner.replace(doubled, quote).into();
        }
    }
    strip_identifier_quotes(text).into()
}

/// Returns whether a statement refers to this table or column.
pub fn mentions(sql: &str, name: &str) -> bool {
    let tokens = tokens(sql);
    tokens.iter().any(|token| token.is_name(name)) || table_positions(&tokens).any(|token| token.spells(name))
}

/// Yields the tokens at positions where SQLite expects a table, such as `'t'` in `SELECT 'a' FROM 't'`.
fn table_positions<'a>(tokens: &'a [Token<'a>]) -> impl Iterator<Item = &'a Token<'a>> {
    const BEFORE_TABLE: &[&str] =
        &["join", "into", "update", "references", "in", ".", "abort", "fail", "ignore", "replace", "rollback"];
    const AFTER_FROM: &[&str] = &["select", "values", "where", "group", "having", "order", "limit", "set", ";"];
    // Whether a comma separates tables, at this level of parentheses and at each outer one.
    let mut in_from = false;
    let mut outer = Vec::new();
    let mut expects_table = false;
    tokens.iter().enumerate().filter_map(move |(i, token)| {
        let previous = |words| i > 0 && tokens[i - 1].is_any_of(words);
        let is_table = std::mem::take(&mut expects_table);
        match token.text {
            "(" => {
                // `FROM ('t')` names a table, but `IN ('t')` and `replace('t', ...)` hold strings.
                expects_table = is_table && in_from && previous(&["from", "join", ",", "("]);
                outer.push(std::mem::replace(&mut in_from, expects_table));
            }
            ")" => in_from = outer.pop().unwrap_or(false),
            "," => expects_table = in_from,
            _ if token.is_any_of(&["from"]) && !previous(&["distinct"]) => (in_from, expects_table) = (true, true),
            _ if token.is_any_of(AFTER_FROM) => in_from = false,
            _ => expects_table = token.is_any_of(BEFORE_TABLE),
        }
        is_table.then_some(token)
    })
}

/// Counts the occurrences of a keyword in a statement.
pub fn count_keyword(sql: &str, keyword: &str) -> usize {
    tokens(sql).iter().filter(|t| t.text.eq_ignore_ascii_case(keyword)).count()
}

/// Rewrites each `REFERENCES parent` without a column list to `REFERENCES parent(column)`. Returns `None` if there is
/// no such reference.
pub(crate) fn add_parent_column(sql: &str, parent: &str, column: &str) -> Option<String> {
    let found = tokens(sql);
    let mut edited = sql.to_owned();
    // Iterate in reverse, so that an insertion does not move the remaining offsets.
    for (at, pair) in found.windows(2).enumerate().rev() {
        let has_column = found.get(at + 2).is_some_and(|next| next.text == "(");
        if pair[0].text.eq_ignore_ascii_case("references") && pair[1].spells(parent) && !has_column {
            edited.insert_str(pair[1].end, &format!("({column})"));
        }
    }
    (edited != sql).then_some(edited)
}

/// Quotes an identifier.
pub fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Normalizes a statement for comparison: one space between tokens, and no double quotes around names.
pub fn normalize(sql: &str) -> String {
    let words: Vec<&str> = tokens(sql)
        .iter()
        .map(|t| if t.text.starts_with('"') { strip_identifier_quotes(t.text) } else { t.text })
        .collect();
    words.join(" ")
}

/// Returns a text as an SQL literal.
pub fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn strings_and_comments_are_not_mentions() {
        assert!(mentions("SELECT * FROM \"OutBox_Events\" e", "outbox_events"));
        assert!(mentions("select [outbox_events].x", "outbox_events"));
        for sql in [
            "SELECT 'outbox_events'",
            "SELECT 1 -- outbox_events\n+1",
            "/* outbox_events */ SELECT 'it''s'",
            "SELECT my_outbox_events",
        ] {
            assert!(!mentions(sql, "outbox_events"), "{sql}");
        }
    }

    #[test]
    fn single_quotes_name_a_table_only_where_sqlite_expects_one() {
        for sql in [
            "SELECT * FROM 'T'",
            "SELECT * FROM a JOIN main.'t'",
            "SELECT * FROM a JOIN b ON f(1, 2), ('t')",
            "SELECT 1 IN 't'",
            "INSERT INTO 't' VALUES (1)",
            "UPDATE OR IGNORE 't' SET a = 1",
        ] {
            assert!(mentions(sql, "t"), "{sql}");
        }
        for sql in [
            "SELECT 1, 't' FROM a WHERE b IN ('t', 't') ORDER BY 1, 't'",
            "SELECT (SELECT 1 FROM a), 't', b IS DISTINCT FROM 't', replace('t', 't', 't')",
            "SELECT * FROM json_each('t', 't'), (SELECT 1, 't') JOIN a ON b IN ('t')",
            "SELECT RAISE(ABORT, 't')",
        ] {
            assert!(!mentions(sql, "t"), "{sql}");
        }
        assert_eq!(add_parent_column("a REFERENCES 't'", "t", "id").as_deref(), Some("a REFERENCES 't'(id)"));
    }

    #[test]
    fn doubled_quote_is_part_of_the_name() {
        assert!(mentions(&format!("DELETE FROM {}", quote("a\"b")), "a\"b"));
        assert!(mentions("DELETE FROM `a``b`", "a`b"));
    }

    #[test]
    fn byte_order_mark_and_vertical_tab_are_white_space() {
        assert_eq!(normalize("\u{feff}SELECT \u{b}a FROM \u{feff}t"), "SELECT a FROM t");
        assert_eq!(tokens(":\u{feff}a")[1].text, "\u{feff}a");
    }

    #[test]
    fn implicit_parent_column_is_made_explicit() {
        let sql = "CREATE TABLE n (e TEXT REFERENCES outbox_events ON DELETE CASCADE, f REFERENCES \"outbox_events\", \
                   g REFERENCES outbox_events (event_id), h REFERENCES other, i DEFAULT 'references outbox_events')";
        let expected = "CREATE TABLE n (e TEXT REFERENCES outbox_events(event_id) ON DELETE CASCADE, f REFERENCES \"outbox_events\"(event_id), \
                    g REFERENCES outbox_events (event_id), h REFERENCES other, i DEFAULT 'references outbox_events')";
        assert_eq!(add_parent_column(sql, "outbox_events", "event_id").as_deref(), Some(expected));
        assert_eq!(add_parent_column(expected, "outbox_events", "event_id"), None);
    }

    #[test]
    fn normalization_ignores_quotes_and_white_space() {
        assert_eq!(normalize("CREATE TABLE \"t\" (a,\n  b)"), normalize("CREATE TABLE t (a, b)"));
        assert_ne!(normalize("CREATE TABLE t (a DEFAULT 'x')"), normalize("CREATE TABLE t (a DEFAULT 'y')"));
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(sql in "\\PC{0,60}") {
            let _ = add_parent_column(&sql, "outbox_events", "event_id");
        }

        #[test]
        fn unbalanced_quotes_do_not_panic(sql in "[a'\"`\\[\\]/*\\- \né]{0,20}") {
            let _ = normalize(&sql);
        }
    }
}
