//! Records the commit that `outboxd version` shows.

use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // Each new commit recompiles the crate, which would slow down development.
    let is_release = std::env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let commit = if is_release { rev_parse(&["--short=10", "HEAD"]) } else { None };
    if commit.is_some() {
        watch_head();
    }
    println!("cargo::rustc-env=BUILD_COMMIT={}", commit.unwrap_or_default());
}

/// Reruns this script after a checkout or a commit. Git appends to the reflog whenever it moves the current branch.
fn watch_head() {
    for file in ["HEAD", "logs/HEAD"] {
        if let Some(path) = rev_parse(&["--git-path", file]) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
}

/// Returns the output of `git rev-parse`, or `None` if Git is missing or fails.
///
/// Git does not search the parent directories, because the sources may be a copy inside another project's repository.
fn rev_parse(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(["--git-dir=.git", "rev-parse"]).args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim_end().to_owned())
}
