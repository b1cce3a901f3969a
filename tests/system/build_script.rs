//! Builds a small crate with the project's build script, which records the commit. Requires Git.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::http::combined_output;

#[track_caller]
fn stdout_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", combined_output(&output));
    String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
}

/// Creates a crate that prints the recorded commit.
fn create_crate(directory: &Path) {
    fs::create_dir_all(directory.join("src")).unwrap();
    fs::write(directory.join("Cargo.toml"), "[package]\nname = 'probe'\nedition = '2024'\n[workspace]\n").unwrap();
    fs::write(directory.join("build.rs"), include_str!("../../build.rs")).unwrap();
    fs::write(directory.join("src/main.rs"), r#"fn main() { print!("[{}]", env!("BUILD_COMMIT")); }"#).unwrap();
}

fn recorded_commit(directory: &Path, profile: &str) -> String {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--offline", "--target-dir", "target", "--profile", profile]);
    stdout_of(cargo.current_dir(directory));
    let built = directory.join("target").join(profile.replace("dev", "debug")).join("probe");
    stdout_of(&mut Command::new(built))
}

/// Adds a commit that changes no file, and returns what the crate prints for it.
fn commit(repository: &Path) -> String {
    let git = |arguments: &[&str]| {
        let mut git = Command::new("git");
        git.env("GIT_CONFIG_GLOBAL", "/dev/null").args(["-c", "user.name=test", "-c", "user.email=test@example.com"]);
        stdout_of(git.args(arguments).current_dir(repository))
    };
    git(&["init"]);
    git(&["commit", "--allow-empty", "--message", "change"]);
    format!("[{}]", git(&["rev-parse", "--short=10", "HEAD"]))
}

#[test]
fn release_build_follows_the_commit_of_its_checkout() {
    let directory = tempfile::tempdir().unwrap();
    create_crate(directory.path());
    for _ in 0..2 {
        let expected = commit(directory.path());
        assert_eq!(recorded_commit(directory.path(), "release"), expected);
    }
    assert_eq!(recorded_commit(directory.path(), "dev"), "[]");
}

#[test]
fn copy_inside_another_repository_records_no_commit() {
    let directory = tempfile::tempdir().unwrap();
    let copy = directory.path().join("vendor/outboxd");
    create_crate(&copy);
    commit(directory.path());
    assert_eq!(recorded_commit(&copy, "release"), "[]");
}
