//! Lists the public interface of an executable as lines of text, one per name.

use std::collections::BTreeSet;
use std::path::Path;

use outboxd_lab::node::Node;
use serde_json::Value;

use crate::support::{run, try_run_json};

pub(super) type Names = BTreeSet<String>;

/// Asserts that the `current` fixture has every name of the `released` one.
pub(super) fn assert_kept(released: &Path, current: &Path) {
    let read = |fixture: &Path| std::fs::read_to_string(fixture.with_extension("txt")).expect("recorded");
    let missing = missing(&read(released), &read(current)).join("\n");
    assert!(
        missing.is_empty(),
        "these names of {} are missing, and programs rely on them:\n{missing}",
        released.display()
    );
}

/// Returns the released lines that the current build lacks. A field that is null has no type to compare.
fn missing(released: &str, current: &str) -> Vec<String> {
    let current: BTreeSet<&str> = current.lines().collect();
    let is_present = |line: &str| match line.rsplit_once(": ") {
        Some((field, "null")) => {
            current.iter().any(|other| other.rsplit_once(": ").is_some_and(|(name, _)| name == field))
        }
        Some((field, _)) => current.contains(line) || current.contains(&*format!("{field}: null")),
        None => current.contains(line),
    };
    released.lines().filter(|line| !is_present(line)).map(str::to_owned).collect()
}

/// Returns the commands, flags and configuration keys, and the JSON fields of commands that need no daemon.
pub(super) fn command_line_names(node: &Node) -> Names {
    let mut names = Names::new();
    collect_commands(node, "", &mut names);
    collect_keys("", &serde_json::from_str(&run(node, "config schema")).expect("a JSON schema"), &mut names);
    for command in ["db uninstall", "db migrate --dry-run", "db check"] {
        collect_fields(&format!("json `{command}` "), &try_run_json(node, command), &mut names);
    }
    names
}

/// Returns the metrics, the routes, and the JSON fields of commands and responses. Changes nothing that the scenario
/// depends on.
pub(super) fn daemon_names(node: &Node) -> Names {
    let commands = [
        "status",
        "doctor",
        "verify",
        "audit",
        "config show",
        "reload",
        "asset get valve",
        "events list",
        "events show too-large",
        "events retry too-large --dry-run",
        "events discard too-large --reason test --dry-run",
        "events replay --from 1h --as-new-msg-id --dry-run",
        "inbox list",
        "inbox show 1",
        "inbox discard 1 --dry-run",
        "capture list",
        "capture add spare --dry-run",
        "capture remove orders --dry-run",
    ];
    output_names(node, &commands, &["status", "events", "events/too-large", "inbox", "audit", "log", "assets/valve"])
}

/// Returns the metrics, the routes, and the JSON fields of these commands and of these paths under `/v1/`.
pub(super) fn output_names(node: &Node, commands: &[&str], paths: &[&str]) -> Names {
    let mut names = Names::new();
    for command in commands {
        collect_fields(&format!("json `{command}` "), &try_run_json(node, command), &mut names);
    }

    let mut http = node.http_with_key().expect("connected");
    let mut get = |path: &str| {
        let response = http.send("GET", path, &[], b"").expect("a response");
        assert_eq!(response.status, 200, "{path}: {}", response.body);
        response.body
    };
    for path in paths {
        let body = serde_json::from_str(&get(&format!("/v1/{path}"))).expect(path);
        collect_fields(&format!("json `GET /v1/{path}` "), &body, &mut names);
    }
    let openapi: Value = serde_json::from_str(&get("/v1/openapi.json")).expect("JSON");
    for (path, methods) in openapi["paths"].as_object().expect("paths") {
        let methods = methods.as_object().into_iter().flatten().filter(|(_, operation)| operation.is_object());
        names.extend(methods.map(|(method, _)| format!("route {} {path}", method.to_uppercase())));
    }
    collect_metrics(&get("/metrics"), &mut names);
    names
}

/// Walks the help texts. `path` is a command followed by a space, or empty.
fn collect_commands(node: &Node, path: &str, names: &mut Names) {
    let help = run(node, &format!("{path}--help"));
    let mut section = "";
    for line in help.lines() {
        let indent = line.len() - line.trim_start().len();
        let mut words = line.split([' ', ',']).filter(|word| !word.is_empty());
        match (indent, section) {
            (0, _) if !line.is_empty() => section = line,
            (2, title)
                if title.ends_with(':')
                    && !["Options:", "Global options:", "Arguments:", "Examples:"].contains(&title) =>
            {
                if let Some(name) = words.next().filter(|name| *name != "help") {
                    names.insert(format!("command {path}{name}"));
                    collect_commands(node, &format!("{path}{name} "), names);
                }
            }
            (2..=6, "Options:" | "Global options:") => {
                names.extend(words.take_while(|word| word.starts_with('-')).map(|flag| format!("flag {path}{flag}")));
            }
            _ => {}
        }
    }
}

fn collect_keys(path: &str, schema: &Value, names: &mut Names) {
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        let key = format!("{path}{name}");
        let choices = property["enum"].as_array().into_iter().flatten();
        names.extend(choices.map(|choice| format!("key {key} = {choice}")));
        collect_keys(&format!("{key}."), property, names);
        names.insert(format!("key {key}"));
    }
    let alternatives = ["oneOf", "anyOf"].into_iter().filter_map(|name| schema[name].as_array()).flatten();
    for nested in alternatives.chain(schema.get("items")) {
        collect_keys(path, nested, names);
    }
}

fn collect_fields(path: &str, value: &Value, names: &mut Names) {
    let json_type = match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(items) => {
            items.iter().for_each(|item| collect_fields(&format!("{path}[]"), item, names));
            "array"
        }
        Value::Object(members) => {
            members.iter().for_each(|(name, member)| collect_fields(&format!("{path}.{name}"), member, names));
            "object"
        }
    };
    names.insert(format!("{path}: {json_type}"));
}

/// Collects the type and label names of each metric.
fn collect_metrics(exposition: &str, names: &mut Names) {
    for line in exposition.lines() {
        if let Some(name_and_type) = line.strip_prefix("# TYPE ") {
            names.insert(format!("metric {name_and_type}"));
        } else if !line.starts_with('#')
            && let Some((name, labels)) = line.split_once('{')
        {
            let labels = labels.split("\",").filter_map(|label| label.split_once('='));
            names.extend(labels.map(|(label, _)| format!("label {name} {label}")));
        }
    }
}

#[test]
fn removed_or_retyped_names_are_missing() {
    let released = "flag run --grace\njson .a: number\njson .b: null\njson .c: string\njson .d: null\n";
    assert_eq!(
        missing(released, "flag run --grace\njson .a: null\njson .b: string\njson .c: string\njson .d: null\n"),
        [""; 0]
    );
    assert_eq!(
        missing(released, "flag run\njson .a: string\njson .b: null\n"),
        ["flag run --grace", "json .a: number", "json .c: string", "json .d: null"]
    );
}
