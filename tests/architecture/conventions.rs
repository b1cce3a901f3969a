//! Naming and housekeeping conventions.

use std::collections::BTreeMap;

use crate::assert_none;
use crate::source::{CRATES, Source, all_sources, rust_files};

/// Reports types that have the same name as another type in the same directory.
fn duplicate_type_names(sources: &[Source]) -> Vec<String> {
    let mut files = BTreeMap::new();
    let mut duplicates = Vec::new();
    for source in sources {
        for (name, line) in &source.types {
            if let Some(other) = files.insert((source.path.parent(), name), &source.path) {
                let message = format!("{name} is also a type in {}", other.display());
                duplicates.push(source.violation(*line, message));
            }
        }
    }
    duplicates
}

#[test]
fn type_names_are_unique_in_a_directory() {
    assert_none(duplicate_type_names(&all_sources()));
    let text = "pub struct Held { a: u8 } impl X for Held { type Y = u8; } fn f() { struct Inner; }";
    let files = [("src/a/x.rs", text), ("src/a/y.rs", "enum Held {} struct Inner;"), ("src/b/x.rs", text)];
    let duplicates = duplicate_type_names(&files.map(|(path, text)| Source::new(path, text)));
    assert_eq!(duplicates, ["src/a/y.rs:1: Held is also a type in src/a/x.rs"]);
}

/// Reports reminders in comments, and `expect` without a reason. Clippy reports `unwrap` and placeholder macros.
fn unfinished_code(source: &Source) -> Vec<String> {
    let mut found = Vec::new();
    let production = source.text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
    for (line, text) in (1..).zip(production.lines()) {
        let comment = text.split_once("//").map_or("", |(_, comment)| comment);
        if ["TODO", "FIXME", "XXX", "HACK"].iter().any(|marker| comment.contains(marker)) {
            found.push(source.violation(line, comment));
        }
        if text.contains(".expect(\"\")") {
            found.push(source.violation(line, "expect without a reason"));
        }
    }
    found
}

#[test]
fn production_code_has_no_reminder_or_empty_expect() {
    assert_none(all_sources().iter().flat_map(unfinished_code));
    let marker = ["TO", "DO"].concat();
    let text = format!("// {marker}: later\nfn f() {{ y.expect(\"\"); z.expect(\"a reason\"); }}");
    assert_eq!(unfinished_code(&Source::new("src/x.rs", &text)).len(), 2);
}

#[test]
fn every_module_has_a_doc_comment() {
    let undocumented = all_sources().into_iter().filter(|source| !source.text.starts_with("//!"));
    assert_none(undocumented.map(|source| source.violation(1, "no //! comment")));
}

#[test]
fn unit_tests_are_in_a_tests_submodule() {
    let misnamed = CRATES.iter().flat_map(rust_files).filter(|path| path.to_string_lossy().ends_with("_tests.rs"));
    assert_none(misnamed.map(|path| format!("{}: move it to <module>/tests.rs", path.display())));
}
