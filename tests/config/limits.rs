//! An oversized file, or one that is not a configuration, is rejected with a few short messages.

use std::path::Path;

use outboxd::config::{self, LoadOptions, MAX_FILE_BYTES, MAX_PROBLEMS};

use super::{assert_one, problems};

const LOG_LINE: &str = "2026-01-01T10:00:00Z INFO published 12 events\n";

fn load_error(path: &Path) -> String {
    let options = LoadOptions { path: Some(path.into()), ..LoadOptions::default() };
    assert_eq!(config::load_lenient(&options), None);
    config::load(&options).unwrap_err().to_string()
}

#[test]
fn size_limit_is_exact_and_applies_to_devices() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "#".repeat(MAX_FILE_BYTES)).unwrap();
    config::load(&LoadOptions { path: Some(file.path().into()), ..LoadOptions::default() }).unwrap();
    std::fs::write(&file, "#".repeat(MAX_FILE_BYTES + 1)).unwrap();
    for path in [file.path(), Path::new("/dev/zero")] {
        assert!(load_error(path).contains("larger than 1 MiB"), "{}", load_error(path));
    }
}

#[test]
fn database_is_recognized() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("app.db");
    outboxd::init(&path).unwrap();
    assert!(load_error(&path).ends_with("a SQLite database, not a configuration file; pass it with --database"));
}

#[test]
fn log_file_gets_its_first_errors_and_a_summary() {
    let found = problems(&LOG_LINE.repeat(2_000));
    assert_eq!(found.len(), 4, "{found:#?}");
    assert!(found[0].starts_with("1:") && found[3].ends_with("check that this is the right file"), "{found:#?}");
}

#[test]
fn only_the_first_problems_of_valid_toml_are_reported() {
    let found = problems(&(0..2_000).rev().map(|n| format!("key{n} = 1\n")).collect::<String>());
    assert_eq!(found.len(), MAX_PROBLEMS + 1);
    assert!(found[0].starts_with("1:1: unknown key \"key1999\""), "{found:#?}");
    assert!(found[MAX_PROBLEMS].ends_with("only the first 20 problems are shown"), "{found:#?}");
}

#[test]
fn long_or_multiline_key_is_reported_in_one_short_line() {
    let found = problems(&format!("\"a\\n{}\" = 1", "x".repeat(100_000)));
    assert_one(&found, "1:1: unknown key", &["at the top level"]);
    assert!(found[0].len() < 1_000 && !found[0].contains('\n'));
}
