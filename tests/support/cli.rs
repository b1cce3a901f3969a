//! Runs `outboxd` commands on a node. A command is one string, whose arguments are separated by whitespace.

use outboxd_lab::node::{CommandOutput, Node};
use serde_json::Value;

/// Runs a command that may fail.
#[track_caller]
pub fn try_run(node: &Node, command: &str) -> CommandOutput {
    node.cli(&Vec::from_iter(command.split_whitespace())).expect(command)
}

/// Runs a command that must succeed, and returns its standard output.
#[track_caller]
pub fn run(node: &Node, command: &str) -> String {
    run_args(node, &Vec::from_iter(command.split_whitespace()))
}

/// Like [`run`], for arguments that are computed or contain whitespace.
#[track_caller]
pub fn run_args(node: &Node, arguments: &[&str]) -> String {
    let output = node.cli(arguments).expect("run command");
    assert_eq!(output.code, Some(0), "{arguments:?}: {output:?}");
    output.stdout
}

/// Runs a command that must exit with `code`, and returns its standard output followed by its standard error.
#[track_caller]
pub fn run_expecting(node: &Node, command: &str, code: i32) -> String {
    let output = try_run(node, command);
    assert_eq!(output.code, Some(code), "{command}: {output:?}");
    output.stdout + &output.stderr
}

/// Runs a command that must succeed with `--json`, and parses its output.
#[track_caller]
pub fn run_json(node: &Node, command: &str) -> Value {
    serde_json::from_str(&run(node, &format!("{command} --json"))).expect(command)
}

/// Like [`run_json`], with any exit code.
#[track_caller]
pub fn try_run_json(node: &Node, command: &str) -> Value {
    let output = try_run(node, &format!("{command} --json"));
    serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{command}: {error}: {output:?}"))
}

#[track_caller]
pub fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in\n{text}");
    }
}
