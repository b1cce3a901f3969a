//! Checks that the installation instructions work from a checkout.
//!
//! The project does not own its name on any registry, so a command that fetches it by name either fails or runs someone
//! else's code.

use super::text_files;
use crate::support::page;

/// Programs that fetch their argument without a subcommand.
const RUNNERS: [&str; 3] = ["uvx", "npx", "bunx"];

/// Programs that fetch a package after one of [`FETCH_SUBCOMMANDS`].
const INSTALLERS: [&str; 17] = [
    "pip", "pip3", "pipx", "uv", "poetry", "conda", "cargo", "npm", "pnpm", "yarn", "gem", "apt", "apt-get", "dnf",
    "brew", "docker", "podman",
];
const FETCH_SUBCOMMANDS: [&str; 7] = ["install", "binstall", "add", "i", "download", "pull", "run"];

const REGISTRIES: [&str; 7] =
    ["crates.io/", "docs.rs/", "pypi.org/", "npmjs.com/", "docker.io/", "ghcr.io/", "quay.io/"];

/// Returns whether `word` names one of the project's packages, with or without a version, tag or extra.
fn is_own_package(word: &str) -> bool {
    let name = word.split(['[', '=', '@', ':', '>', '~']).next().unwrap_or_default();
    let is_crate = |suffix: &str| suffix.chars().all(|c| c.is_ascii_lowercase());
    name == "outboxd" || name.strip_prefix("outboxd-").is_some_and(is_crate)
}

fn command_fetches_by_name(words: &[&str]) -> bool {
    let from_source = words.iter().any(|word| ["--path", "--git"].contains(word));
    (0..words.len()).any(|at| match &words[at..] {
        [runner, rest @ ..] if RUNNERS.contains(runner) => rest.iter().any(|word| is_own_package(word)),
        // These two start a local program.
        ["cargo" | "npm", "run", ..] => false,
        // Later words are the command inside the container.
        ["docker" | "podman", "run", rest @ ..] => {
            rest.iter().take_while(|word| !word.starts_with("localhost/")).any(|word| is_own_package(word))
        }
        ["uv", "tool", rest @ ..] => rest.iter().any(|word| is_own_package(word)),
        [program, subcommand, rest @ ..] if INSTALLERS.contains(program) && FETCH_SUBCOMMANDS.contains(subcommand) => {
            !from_source && rest.iter().any(|word| is_own_package(word))
        }
        ["image:" | "FROM", image, ..] => is_own_package(image),
        _ => false,
    })
}

fn fetches_by_name(line: &str) -> bool {
    let is_dependency = line.split_once(" = ").is_some_and(|(name, value)| {
        let name = name.rsplit([' ', '`']).next().unwrap_or(name);
        let has_version =
            value.contains("version") || value.trim_start_matches(['"', '^', '~']).starts_with(['0', '1', '*']);
        is_own_package(name) && has_version && !value.contains("path") && !value.contains("git")
    });
    let in_registry =
        |word: &&str| REGISTRIES.iter().any(|host| word.contains(host)) && word.split('/').any(is_own_package);
    is_dependency
        || line.contains("outboxd[")
        || line.split(['`', '|', '&', ';', '#']).any(|command| {
            let words: Vec<&str> =
                command.split([' ', '\t', '\'', '"', '(', ')']).filter(|word| !word.is_empty()).collect();
            command_fetches_by_name(&words) || words.iter().any(in_registry)
        })
}

#[test]
fn fetching_by_name_is_distinguished_from_source_installs() {
    for line in [
        "uvx 'outboxd[demo]' demo",
        "uvx outboxd demo",
        "uv tool install outboxd",
        "$ python3 -m pip install Flask outboxd==0.1.0",
        "Then use `pipx install outboxd`, or another way.",
        "cargo install --locked outboxd",
        "cargo add outboxd-core",
        "outboxd = \"0.1\"",
        "//! outboxd-core = { version = \"0.1\", default-features = false }",
        "npm i outboxd@latest",
        "sudo apt-get install outboxd",
        "docker run --rm outboxd:demo",
        "    image: outboxd",
        "image=docker.io/library/outboxd",
        "[API](https://docs.rs/outboxd/latest)",
    ] {
        assert!(fetches_by_name(line), "{line}");
    }
    for line in [
        "cargo install --locked --git URL outboxd",
        "cargo run --bin outboxd -- demo",
        "outboxd-core = { path = \"core\", version = \"0.1.0\" }",
        "pip install dist/outboxd-*.whl",
        "`pip install nats-py`, then start outboxd",
        "sudo apt-get install ./outboxd.deb",
        "docker run --rm localhost/outboxd outboxd version",
        "docker compose exec outboxd outboxd status",
        "    image: localhost/outboxd",
    ] {
        assert!(!fetches_by_name(line), "{line}");
    }
}

#[test]
fn no_file_fetches_outboxd_by_name() {
    let files = text_files();
    assert!(files.iter().any(|(name, _)| name == "packaging/pod.yaml"), "the search reaches subdirectories");
    let mut found = Vec::new();
    // This file contains the examples that must be detected.
    for (name, text) in files.iter().filter(|(name, _)| name != file!()) {
        let lines = (1..).zip(text.lines()).filter(|(_, line)| line.contains("outboxd") && fetches_by_name(line));
        found.extend(lines.map(|(number, line)| format!("{name}:{number}: {line}")));
    }
    assert!(found.is_empty(), "outboxd is on no registry; install it from source instead:\n{}", found.join("\n"));
}

#[test]
fn debian_packages_are_built_before_they_are_installed() {
    let mut checked = 0;
    for (name, text) in text_files().iter().filter(|(name, _)| name.ends_with(".md")) {
        for (at, command) in text.match_indices("install ./") {
            let file = text[at + command.len()..].split([' ', '\n', '`']).next().expect("a file name");
            let builds =
                |line: &str| line.starts_with("packaging/deb/build ") && line.ends_with(&format!("--output {file}"));
            assert!(!file.ends_with(".deb") || text[..at].lines().any(builds), "{name} does not build {file}");
            checked += 1;
        }
    }
    assert!(checked >= 2, "{checked}");
}

#[test]
fn readme_starts_with_rust_version_demo_and_tests() {
    let rust = concat!("Rust ", env!("CARGO_PKG_RUST_VERSION"), " or later");
    for name in ["docs/install.md", "CONTRIBUTING.md", "llms.txt"] {
        assert!(page(name).contains(rust), "{name} does not ask for {rust}");
    }
    let readme = page("README.md");
    let first_screen: Vec<&str> = readme.lines().take(24).collect();
    assert!(first_screen.iter().any(|line| line.contains(rust)), "{first_screen:#?}");
    let block =
        first_screen.iter().skip_while(|line| !line.starts_with("```")).skip(1).take_while(|line| **line != "```");
    let commands: Vec<&str> = block.filter_map(|line| line.split('#').next()).map(str::trim).collect();
    assert_eq!(commands, ["cargo demo", "cargo test"]);
}
