//! Finds the members of an event's data that an SQL expression reads by name. Pure.

use outboxd_store::sqlite::sql_text::tokens;

/// Returns a column that `sql` expects at the top level of the data, unless `sql` also reads `before` or `after`. With
/// `image = "both"`, the data has only those two members.
pub fn top_level_column(sql: &str) -> Option<String> {
    let words = Vec::from_iter(tokens(sql).iter().map(|token| token.text));
    let members = Vec::from_iter((0..words.len()).filter_map(|start| member_at(&words[start..])));
    if members.iter().any(|member| matches!(*member, "before" | "after")) {
        return None;
    }
    members.first().map(ToString::to_string)
}

/// Returns the member of the data that an access at the start of `words` reads.
fn member_at<'a>(words: &[&'a str]) -> Option<&'a str> {
    let (parameter, path) = match words {
        [function, "(", ":", parameter, ",", path, ..] if is_reader(function) => (*parameter, names(path)),
        [":", parameter, rest @ ..] => (*parameter, follow_arrows(rest)),
        _ => return None,
    };
    match (parameter, path.as_slice()) {
        ("data", [member, ..]) | ("event", ["data", member, ..]) => Some(member),
        _ => None,
    }
}

fn is_reader(function: &str) -> bool {
    const READERS: [&str; 5] = ["json_array_length", "json_each", "json_extract", "json_type", "jsonb_extract"];
    READERS.iter().any(|reader| reader.eq_ignore_ascii_case(function))
}

/// Returns the names in a chain such as `-> 'data' ->> 'total'`.
fn follow_arrows<'a>(mut words: &[&'a str]) -> Vec<&'a str> {
    let mut path = Vec::new();
    while let ["-", ">", ">", operand, rest @ ..] | ["-", ">", operand, rest @ ..] = words {
        path.extend(names(operand));
        words = rest;
    }
    path
}

/// Returns the names in a literal such as `'total'` or `'$.data.total'`, and none for any other token.
fn names(token: &str) -> Vec<&str> {
    if !token.starts_with('\'') {
        return Vec::new();
    }
    let path = token.trim_matches('\'').trim_start_matches('$');
    path.split(['.', '[', '"']).filter(|name| !name.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn column_is_found_in_each_form_of_access() {
        for sql in [
            ":data ->> 'total' > 100",
            ":data->'$.total[0]'",
            "JSON_EXTRACT(:data, '$.\"total\"') AND :event_type <> 'after'",
            ":event ->> '$.data.total'",
            ":event -> 'data' ->> 'total'",
        ] {
            assert_eq!(top_level_column(sql).as_deref(), Some("total"), "{sql}");
        }
    }

    #[test]
    fn expression_that_works_with_both_images_has_no_column() {
        for sql in [
            "",
            "json_object('row', :data, 'total', 1)",
            "json_set(:data, '$.version', 1)",
            ":event ->> 'occurred_at' -- :data ->> 'total'",
            ":data -> 'after' ->> 'total'",
            ":data -> iif(:event_type LIKE '%.deleted', 'before', 'after') ->> 'total'",
            "coalesce(:data ->> 'total', :data ->> '$.after.total')",
        ] {
            assert_eq!(top_level_column(sql), None, "{sql}");
        }
    }
}
