//! The configuration file and the environment.
//!
//! Input lines that start with `OUTBOXD_` are environment variables; the others are the file.

#![no_main]

use std::path::Path;

use libfuzzer_sys::fuzz_target;
use outboxd_fuzz::config::{self, LoadedConfig, Location, MAX_PROBLEMS, Problems};

const PATH: &str = "/nonexistent/config.toml";

fuzz_target!(|input: &str| {
    let (variables, lines): (Vec<&str>, Vec<&str>) = input.split('\n').partition(|line| line.starts_with("OUTBOXD_"));
    let variables = variables.iter().filter_map(|line| line.split_once('='));
    let environment: Vec<_> = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let text = lines.join("\n");
    let parse = |text: &str| config::parse(Path::new(PATH), text, &environment);

    let result = parse(&text);
    if !text.contains('\r') {
        let windows = parse(&format!("\u{feff}{}", text.replace('\n', "\r\n")));
        assert_eq!(windows.map(|loaded| loaded.config), result.clone().map(|loaded| loaded.config));
    }
    match result {
        Ok(loaded) => check_accepted(&loaded),
        Err(problems) => check_rejected(&problems, text.split(['\r', '\n']).count()),
    }
});

/// Checks that an accepted configuration converts to the daemon's settings, and that the output of `config show` parses
/// to the same configuration.
fn check_accepted(loaded: &LoadedConfig) {
    let config = &loaded.config;
    // Each of these panics on a value that the parser should have rejected.
    let _ =
        (config.relay.retry_policy(), config.relay.template(), config.http.address(), config.inbox_settings("source"));

    for webhook in &config.webhooks {
        drop(webhook.settings());
    }

    let shown = loaded.to_toml();
    shown.parse::<toml::Table>().unwrap();
    let reparsed = config::parse(Path::new(PATH), &shown, &[]).unwrap_or_else(|why| panic!("{why}\n{shown}")).config;
    // Only the masked parts of a value may differ.
    for change in config::diff(config, &reparsed).changed {
        assert!(change.old == change.new && change.old.contains("***"), "{change}");
    }
}

/// Checks that a rejected configuration yields a bounded number of short errors, each with a valid line number.
fn check_rejected(problems: &Problems, lines: usize) {
    assert!((1..=MAX_PROBLEMS + 1).contains(&problems.0.len()));
    for problem in &problems.0 {
        assert!(!problem.message.contains('\n') && problem.message.chars().count() < 1_000, "{problem}");
        if let Location::File { line, .. } = problem.location {
            assert!((1..=lines).contains(&line), "{problem}");
        }
    }
}
