//! Checks that the invariants and guarantees in the documentation refer to existing tests.

use crate::assert_none;
use crate::source::{CRATES, read, rust_files};

/// Returns the test code of the workspace, except for this suite.
fn test_code() -> String {
    let mut code = String::new();
    for path in CRATES.into_iter().chain(["tests", "core/tests"]).flat_map(rust_files) {
        let text = read(&path);
        if !path.with_extension("").iter().any(|part| part == "tests") {
            code.extend(text.split("#[cfg(test)]\nmod tests").skip(1));
        } else if !path.starts_with("tests/architecture") {
            code += &text;
        }
    }
    code
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric())
}

/// Returns the invariants (`I1`, `I2`, ...) that a document lists under the heading "Invariants".
fn invariants(document: &str) -> Vec<&str> {
    let is_invariant = |word: &&str| word.strip_prefix('I').is_some_and(|number| number.parse::<u32>().is_ok());
    let section = document.lines().skip_while(|line| line.trim_start_matches('#').trim() != "Invariants").skip(1);
    let mut found: Vec<&str> =
        section.take_while(|line| !line.starts_with('#')).filter_map(|line| words(line).find(is_invariant)).collect();
    found.dedup();
    found
}

/// Returns whether a comment (`I3`) or a function name (`i3_...`) refers to the invariant.
fn is_referenced(invariant: &str, test_code: &str) -> bool {
    test_code.lines().any(|line| {
        let (code, comment) = line.split_once("//").unwrap_or((line, ""));
        let function = code.split_once("fn ").and_then(|(_, rest)| rest.split('(').next()).unwrap_or_default();
        words(comment).any(|word| word == invariant) || words(function).any(|word| word == invariant.to_lowercase())
    })
}

#[test]
fn every_invariant_is_referenced_by_a_test() {
    let document = read("ARCHITECTURE.md");
    let code = test_code();
    let invariants = invariants(&document);
    assert!(invariants.len() >= 8, "ARCHITECTURE.md lists only {invariants:?} under \"Invariants\"");
    let untested = invariants.iter().filter(|invariant| !is_referenced(invariant, &code));
    assert_none(untested.map(|invariant| format!("no test refers to {invariant}")));
}

#[test]
fn invariant_check_can_fail() {
    let document =
        "# A\nI9 is not in the list\n## Invariants\n- **I1** a row\n| I2 | another, see I1 |\nsomething\n# B\nI3\n";
    assert_eq!(invariants(document), ["I1", "I2"]);
    assert!(is_referenced("I1", "/// I1: a published row was acked\nfn f() {}"));
    assert!(is_referenced("I2", "fn i2_at_most_one_lease() {}") && is_referenced("I2", "fn test_i2_holds() {}"));
    assert!(!is_referenced("I1", "// I12\nfn i12_x() {} const A: &str = \"I1\";"));
}

#[test]
fn guarantees_cite_existing_tests() {
    let page = read("docs/internals/guarantees.md");
    let code = test_code();
    let is_test_name = |word: &&str| word.matches('_').count() > 3;
    let cited: Vec<&str> = page.split('`').skip(1).step_by(2).filter(is_test_name).collect();
    assert!(cited.len() > 15, "{cited:?}");
    let missing = cited.iter().filter(|name| !code.contains(&format!("fn {name}(")));
    assert_none(missing.map(|name| format!("docs/internals/guarantees.md: no test is called {name}")));
    let is_ignored = |name: &&&str| {
        let before = code.split(&format!("fn {name}(")).next().unwrap_or_default();
        before.trim_end().lines().next_back().is_some_and(|attribute| attribute.contains("#[ignore"))
    };
    assert_none(cited.iter().filter(is_ignored).map(|name| format!("docs/internals/guarantees.md: CI ignores {name}")));
}
