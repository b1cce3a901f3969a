//! Follows the advice of a daemon that has stopped before a harm.
//!
//! Every setting and command comes from the text that `status` prints. The owner only fills in the placeholders. Any
//! other problem, and so every warning after a harm, gets no help.

use outboxd_lab::isolation::isolated_command;
use serde_json::Value;

use super::site::Site;
use crate::support::{assert_contains, executable, problems};

/// Returns the site's problems, for the message of a failed test.
pub(super) fn follow_if_stopped(site: &mut Site) -> String {
    let status = site.node.status().expect("read status");
    assert!(status["state"].is_string(), "the daemon of {} has exited: {}", site.name, site.node.log());
    let mut report = String::new();
    for problem in problems(&status) {
        report += &format!("\n{}: {problem}", site.name);
        let follow = match problem["kind"].as_str() {
            Some("dead_letters") => |site: &mut Site, advice: &str| retry(site, advice, "id"),
            Some("events_failed" | "webhook_events_failed") => {
                |site: &mut Site, advice: &str| retry(site, advice, "event_id")
            }
            Some("inbox_refused") => name_inbox,
            Some("source_taken") => separate_from_original,
            _ => continue,
        };
        let advice = problem["detail"].as_str().expect("a detail");
        println!("            {} advises: {advice}", site.name);
        follow(site, advice);
        // The other problems may be outdated now.
        break;
    }
    report
}

/// The advice has one command that lists failures and one that retries them. `id_field` is a key in the list's JSON.
fn retry(site: &Site, advice: &str, id_field: &str) {
    let commands = Vec::from_iter(advice.split('`').skip(1).step_by(2));
    let [list, retry] = commands[..] else { panic!("expected two commands in: {advice}") };
    if !retry.contains(" ID") {
        shell(site, retry);
        return;
    }
    let failures: Vec<Value> = serde_json::from_str(&shell(site, &format!("{list} --json"))).expect("a list");
    for failure in failures {
        shell(site, &retry.replace(" ID", &format!(" {}", failure[id_field])));
    }
}

fn name_inbox(site: &mut Site, advice: &str) {
    let (key, value) = setting_after("if you have renamed that inbox's durable, set ", advice);
    site.node.set(key, value);
    assert_contains(advice, &["restart the daemon"]);
    site.restart();
}

/// The file was copied while the original was idle, so it has none of the original's pending events to discard.
fn separate_from_original(site: &mut Site, advice: &str) {
    let (key, placeholder) = setting_after("if this database is a copy, set ", advice);
    site.node.set(key, placeholder.replace("NAME", &site.name));
    assert_contains(advice, &["a new inbox.durable", "set an empty inbox.name to the former durable"]);
    site.node.set("inbox.durable", site.name.as_str()).set("inbox.name", "outboxd");
    assert_contains(advice, &["restart the daemon"]);
    site.restart();
}

/// Returns the key and the value of the `KEY = "VALUE"` that follows `condition`.
fn setting_after<'a>(condition: &str, advice: &'a str) -> (&'a str, &'a str) {
    let (_, setting) = advice.split_once(condition).unwrap_or_else(|| panic!("no {condition:?} in: {advice}"));
    let (key, rest) = setting.split_once(" = \"").expect("a setting");
    let (value, _) = rest.split_once('"').expect("a closing quote");
    (key, value)
}

/// Runs a command line in the site's directory, and returns its output.
fn shell(site: &Site, line: &str) -> String {
    let mut shell = isolated_command("/bin/sh");
    shell.current_dir(site.node.dir()).env("PATH", executable().parent().expect("a directory"));
    let output = shell.args(["-c", line]).output().expect("run shell");
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).expect("UTF-8")
}
