//! Finds the examples in the documentation.

use std::path::Path;

/// Reads a file by its path in the repository.
pub fn page(name: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(name)).expect(name)
}

/// Returns the fenced code blocks in a language.
pub fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    page.split(&format!("```{language}\n")).skip(1).filter_map(|rest| rest.split("\n```").next()).collect()
}

/// Returns the first code block in a language that contains `needle`.
pub fn code_block<'a>(page: &'a str, language: &str, needle: &str) -> &'a str {
    let mut blocks = blocks(page, language).into_iter();
    blocks.find(|block| block.contains(needle)).unwrap_or_else(|| panic!("no {language} block contains {needle}"))
}
