//! Checks the architectural rules that the compiler cannot enforce. ARCHITECTURE.md explains them.
//!
//! Except for [`waits`], the rules apply to production code. Inline `#[cfg(test)]` modules and `tests.rs` files are exempt.

mod boundaries;
mod conventions;
mod crates;
mod documentation;
mod imports;
mod public_api;
mod quick_tests;
mod source;
mod suggestions;
mod waits;

#[track_caller]
fn assert_none(violations: impl IntoIterator<Item = String>) {
    let violations: Vec<String> = violations.into_iter().collect();
    assert!(violations.is_empty(), "{} violations:\n{}", violations.len(), violations.join("\n"));
}
