//! The declared captures.

use std::path::Path;

use super::{assert_one, parse, parse_env, problems, warnings};

#[test]
fn tables_and_their_options_become_declarations() {
    let text = "[capture]\ndatabase = 'shop.db'\ntables = ['order*']\n\
        [[capture.table]]\nname = 'users'\ntype = 'user'\nexclude = ['phone']\n[[capture.table]]\nname = 'tags'\n";
    let capture = parse(text).unwrap().config.capture;
    assert_eq!(capture.database.as_deref(), Some(Path::new("/srv/app/shop.db")));
    let declarations = capture.declarations();
    assert_eq!(["orders", "tags", "other"].map(|table| declarations.options_of(table).is_some()), [true, true, false]);
    let users = declarations.options_of("Users").unwrap();
    assert_eq!((users.aggregate_type.as_deref(), users.exclude), (Some("user"), Some(vec!["phone".into()])));
    assert!(capture.inline_declarations().is_empty(), "the tables of outboxd's own file are not captured");
}

#[test]
fn contradictions_are_refused() {
    let with_database =
        |path: &str| format!("database.path = '{path}'\ncapture.database = 'a.db'\ncapture.tables = ['*']");
    assert_one(&problems(&with_database("a.db")), "", &["are the same file"]);
    assert_one(&problems(&with_database("{tenant}.db")), "", &["cannot be used with {tenant}"]);
    let twice = "[[capture.table]]\nname = 'users'\n[[capture.table]]\nname = 'Users'\n";
    assert_one(&problems(twice), "4:", &["two [[capture.table]]"]);
    assert_one(&problems("[[capture.table]]\nexclude = ['phone']\n"), "1:", &["name"]);
}

#[test]
fn read_only_is_refused_with_what_needs_triggers() {
    let with = |rest: &str| problems(&format!("[capture]\nread_only = true\ntables = ['*']\n{rest}"));
    assert_one(&with(""), "2:", &["set capture.database"]);
    assert_one(&with("database = 'a.db'\nverify = false"), "", &["capture.verify"]);
    assert_one(
        &with("database = 'a.db'\n[[capture.table]]\nname = 'users'\nimage = 'both'"),
        "",
        &["users", "old values"],
    );
}

#[test]
fn settings_without_effect_are_reported() {
    assert_one(&warnings("capture.database = 'a.db'"), "1:", &["no table is declared"]);
    let loaded = parse_env(&[("OUTBOXD_CAPTURE_TABLE_NAME", "users"), ("OUTBOXD_CAPTURE_TABLES", "a, b*")]).unwrap();
    assert_eq!(loaded.config.capture.tables, ["a", "b*"]);
    assert!(loaded.warnings[0].to_string().contains("can only be set in the file"), "{:?}", loaded.warnings);
}

#[test]
fn expression_that_misses_the_row_of_both_images_gets_a_warning() {
    let with = |table: &str, webhook: &str| {
        warnings(&format!(
            "[[capture.table]]\nname = 'orders'\n{table}\n[[webhook]]\nname = 'big'\nurl = 'https://a'\n{webhook}"
        ))
    };
    let both = "image = 'both'";
    let filter = "filter = \":data ->> 'total' > 100\"";
    assert_one(&with(both, filter), "7:", &["\"big\"", "table orders", "'$.after.total'"]);
    assert_one(&with(both, "body = \"json_array(:data ->> 'id')\""), "7:", &["webhook.body"]);
    assert_eq!(with("", filter), [""; 0]);
    assert_eq!(with(both, &filter.replace("total", "$.after.total")), [""; 0]);
    let of_sales = format!("{filter}\nevent_types = ['sale.*']");
    assert_eq!(with(both, &of_sales), [""; 0]);
    assert_one(&with("image = 'both'\ntype = 'sale'", &of_sales), "8:", &["table orders"]);
}

#[test]
fn queries_become_declarations_or_are_refused_where_they_stand() {
    let query = |sql: &str| format!("[[capture.query]]\ntype = 'order'\nsql = '{sql}'\n");
    let valid = query("SELECT id FROM orders");
    let with_database = |rest: &str| format!("capture.database = 'a.db'\n{rest}");
    let loaded = parse(&with_database(&format!("{valid}key = ['id']\ninclude = ['users.api_key']"))).unwrap();
    assert!(loaded.warnings.is_empty(), "{:?}", loaded.warnings);
    let declared = &loaded.config.capture.declarations().queries[0];
    assert_eq!([&declared.aggregate_type, &declared.key[0], &declared.include[0]], ["order", "id", "users.api_key"]);

    assert_one(&problems(&valid), "2:", &["capture.database"]);
    assert_one(&problems(&with_database(&valid.repeat(2))), "", &["two [[capture.query]]"]);
    assert_one(&problems(&with_database(&query("DELETE FROM orders"))), "4:", &["single SELECT"]);
    assert_one(&problems(&with_database(&format!("{valid}include = ['api_key']"))), "5:", &["table's name"]);
    assert_one(&problems(&with_database(&format!("{valid}exclude = ['api_key']"))), "5:", &["capture.table"]);
}
