//! Triggers stay within the limits of Python's SQLite, whose parser has a fixed stack before version 3.46.
//!
//! `tests/system/oldest_sqlite.rs` tries every depth with version 3.35.

use outboxd_capture::{CaptureOptions, Image};

use super::kinds::{KINDS, Kind};
use super::{TestDb, of};

const TAGS: &str = "CREATE TABLE tags (id INTEGER PRIMARY KEY, name TEXT, code INTEGER UNIQUE)";

/// Rows 2 and 3 displace their predecessors, by name and then by code.
const REPLACEMENTS: [&str; 3] = [
    "INSERT INTO tags (id, name, code) VALUES (1, 'a', 1)",
    "INSERT OR REPLACE INTO tags (id, name, code) VALUES (2, 'a', 2)",
    "INSERT OR REPLACE INTO tags (id, name, code) VALUES (3, 'b', 2)",
];

fn nested_calls(depth: usize) -> String {
    format!("{}name{}", "replace(".repeat(depth), ", 'x', 'y')".repeat(depth))
}

fn list(count: usize, separator: &str, item: impl Fn(usize) -> String) -> String {
    Vec::from_iter((0..count).map(item)).join(separator)
}

/// Runs the [`REPLACEMENTS`] and an update, and returns the ids of the rows that have had a deletion event.
fn deleted_rows(file: &mut TestDb) -> Vec<String> {
    file.python(&REPLACEMENTS.map(String::from));
    file.python(&["UPDATE tags SET name = 'c'".into()]);
    let history = file.history();
    assert_eq!(history.last().unwrap(), "tags.updated 3 2");
    let id = |event: &String| Some(event.strip_prefix("tags.deleted ")?.split(' ').next()?.to_owned());
    history.iter().filter_map(id).collect()
}

fn warnings(file: &TestDb) -> Vec<String> {
    super::warnings(file.outbox()).into_iter().map(|(_, text)| text).collect()
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn index_that_is_too_deep_for_a_trigger_is_omitted_with_a_warning() {
    let long_chain = list(600, " OR ", |i| format!("code = {i}"));
    let indexes = [
        format!("({})", nested_calls(28)),
        format!("(name) WHERE {} <> ''", nested_calls(28)),
        format!("(name) WHERE {long_chain}"),
    ];
    for kind in KINDS {
        for (index, image) in indexes.iter().zip([Image::After, Image::Both, Image::After]) {
            let schema = format!("{TAGS}; CREATE UNIQUE INDEX deep ON tags {index}");
            let mut file = kind.captured(&schema, &CaptureOptions { image: Some(image), ..of("tags") });
            assert_eq!(deleted_rows(&mut file), ["2"], "the other constraint is still followed");
            let warnings = warnings(&file);
            assert!(matches!(&warnings[..], [only] if only.contains("unique index deep")), "{warnings:?}");
        }
    }
}

#[test]
fn both_remedies_for_an_omitted_index_work() {
    let deep = nested_calls(28);
    for kind in KINDS {
        let schema = format!("{TAGS}; ALTER TABLE tags ADD plain AS ({deep}); CREATE UNIQUE INDEX i ON tags (plain)");
        let mut file = kind.captured(&schema, &of("tags"));
        assert_eq!(deleted_rows(&mut file), ["1", "2"]);
        assert_eq!(warnings(&file), [""; 0]);

        let file = kind.captured(&format!("{TAGS}; CREATE UNIQUE INDEX i ON tags ({deep})"), &of("tags"));
        file.run(&format!("PRAGMA recursive_triggers = ON; {}", REPLACEMENTS.join(";")));
        assert!(file.history().contains(&"tags.deleted 1 2".to_owned()));
    }
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn moderately_nested_index_is_followed_with_the_deepest_triggers() {
    // PocketBase's tables, a composite key and a reference to the table itself each add to the triggers.
    let schema = format!(
        "CREATE TABLE _collections (id); CREATE TABLE _params (id);
         CREATE TABLE tags (id TEXT, part TEXT DEFAULT 'p' COLLATE NOCASE, name TEXT, code INTEGER UNIQUE,
             parent REFERENCES tags (code) ON DELETE SET NULL, PRIMARY KEY (id, part));
         CREATE UNIQUE INDEX plain ON tags ({})",
        nested_calls(5)
    );
    for kind in KINDS {
        for image in [Image::After, Image::Both, Image::Key] {
            let options = CaptureOptions { image: Some(image), skip_unchanged: Some(true), ..of("tags") };
            let mut file = kind.captured(&schema, &options);
            file.python(&REPLACEMENTS.map(String::from));
            assert!(file.history().contains(&"tags.deleted 1/p 2".to_owned()), "{image:?}");
            assert_eq!(warnings(&file), [""; 0]);
        }
    }
}

fn assert_exact(kind: Kind, schema: &str) {
    let mut file = kind.captured(schema, &of("tags"));
    assert_eq!(deleted_rows(&mut file), ["1", "2"]);
    assert_eq!(warnings(&file), [""; 0]);
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn index_with_hundreds_of_columns_is_followed() {
    let columns = list(600, ", ", |i| format!("c{i} DEFAULT 0"));
    let names = list(600, ", ", |i| format!("c{i}"));
    let schema = format!(
        "CREATE TABLE tags (id INTEGER PRIMARY KEY, name TEXT, code INTEGER UNIQUE, {columns}, UNIQUE (name, {names}))"
    );
    KINDS.into_iter().for_each(|kind| assert_exact(kind, &schema));
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn hundreds_of_indexes_are_followed() {
    let indexes = list(501, ";", |i| format!("CREATE UNIQUE INDEX i{i} ON tags (name) WHERE id = {}", i + 10));
    let schema = format!("{TAGS}; {indexes}; CREATE UNIQUE INDEX last ON tags (name)");
    KINDS.into_iter().for_each(|kind| assert_exact(kind, &schema));
}
