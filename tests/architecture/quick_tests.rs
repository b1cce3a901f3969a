//! Checks that plain `cargo test` runs the executable for each guarantee and each kind of destination.

use crate::assert_none;
use crate::source::{read, rust_files};

const LIST: &str = "tests/process/quick.txt";

/// Each kind of destination, with the file that tests delivery to it.
const DESTINATIONS: [(&str, &str); 5] = [
    ("a stream", "tests/process/kill.rs"),
    ("a webhook", "tests/process/webhooks/delivery.rs"),
    ("an SQL handler", "tests/process/consuming.rs"),
    ("an HTTP handler", "tests/process/http_delivery.rs"),
    ("a table copy", "tests/process/consuming/tables.rs"),
];

fn quick_tests() -> Vec<String> {
    let list = read(LIST);
    let names = list.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    names.map(str::to_owned).collect()
}

/// Returns the source text that starts a test. A test with `#[ignore]` after `#[test]` does not match.
fn declaration(name: &str) -> String {
    format!("#[test]\nfn {name}(")
}

/// Returns the headings of the guarantees that cite none of `tests`.
///
/// A guarantee is a third-level section, or any other section that cites tests.
fn uncovered_guarantees<'a>(page: &'a str, tests: &[String]) -> Vec<&'a str> {
    let mut uncovered = Vec::new();
    for section in page.split("\n##").skip(1) {
        let heading = section.lines().next().unwrap_or_default();
        let (_, citations) = section.split_once("\nTests:").unwrap_or_default();
        let is_guarantee = heading.starts_with("# ") || !citations.is_empty();
        let is_covered = tests.iter().any(|name| citations.contains(&format!("`{name}`")));
        if is_guarantee && !is_covered {
            uncovered.push(heading.trim_start_matches(['#', ' ']));
        }
    }
    uncovered
}

#[test]
fn each_listed_name_is_one_process_test() {
    let code: String = rust_files("tests/process").into_iter().map(read).collect();
    for name in quick_tests() {
        let count = code.matches(&declaration(&name)).count();
        assert_eq!(count, 1, "{LIST}: {count} process tests are called {name}");
    }
}

#[test]
fn each_guarantee_has_a_quick_test() {
    let page = read("docs/internals/guarantees.md");
    assert!(uncovered_guarantees(&page, &[]).len() > 15, "the sections of the page were not recognized");
    let uncovered = uncovered_guarantees(&page, &quick_tests());
    assert_none(uncovered.iter().map(|heading| format!("{LIST}: add a test that the guarantee {heading:?} cites")));
}

#[test]
fn guarantee_check_can_fail() {
    let page = "# Title\n## Part\n### A\nTests: `quick`.\n### B\n`quick`\n## C\nTests: `quicker`.\n";
    assert_eq!(uncovered_guarantees(page, &["quick".to_owned()]), ["B", "C"]);
}

#[test]
fn each_kind_of_destination_has_a_quick_test() {
    let tests = quick_tests();
    for (destination, file) in DESTINATIONS {
        let code = read(file);
        let is_covered = tests.iter().any(|name| code.contains(&declaration(name)));
        assert!(is_covered, "{LIST}: add a test of delivery to {destination} from {file}");
    }
}
