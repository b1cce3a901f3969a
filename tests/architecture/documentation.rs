//! Checks that the guarantees in the documentation refer to existing tests.

use crate::assert_none;
use crate::source::{files_with_tests, read};

/// Returns the test code of the workspace, except for this suite.
fn test_code() -> String {
    let mut code = String::new();
    for path in files_with_tests() {
        let text = read(&path);
        if !path.with_extension("").iter().any(|part| part == "tests") {
            code.extend(text.split("#[cfg(test)]\nmod tests").skip(1));
        } else if !path.starts_with("tests/architecture") {
            code += &text;
        }
    }
    code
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
