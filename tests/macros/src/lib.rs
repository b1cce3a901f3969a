//! The `#[test]` attribute of the process tests.
//!
//! The attribute replaces the standard one, so that a new process test cannot slow down plain `cargo test` by accident.
//! Tests are ignored rather than left out, so every build checks all test code and no helper becomes dead code.

use proc_macro::{TokenStream, TokenTree};

const QUICK_TESTS: &str = include_str!("../../process/quick.txt");

/// Declares a test that needs the feature `full`, unless `tests/process/quick.txt` lists its name.
#[proc_macro_attribute]
pub fn test(_arguments: TokenStream, function: TokenStream) -> TokenStream {
    let tokens: Vec<TokenTree> = function.into_iter().collect();
    let keyword = tokens.iter().position(|token| token.to_string() == "fn").expect("a test is a function");
    let name = tokens[keyword + 1].to_string();
    let is_quick = QUICK_TESTS.lines().any(|line| line == name);
    let is_already_ignored = tokens[..keyword].iter().any(|token| token.to_string().starts_with("[ignore"));

    let mut attributes = String::from("#[::core::prelude::v1::test]");
    if !is_quick && !is_already_ignored {
        attributes += r#"#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]"#;
    }
    let mut output: TokenStream = attributes.parse().expect("the attributes are valid");
    output.extend(tokens);
    output
}
