//! The alert rules and the queries of the board under Prometheus' own tool (`promtool`, of Debian's package prometheus).

use std::process::{Command, Stdio};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/monitoring");

/// The words after `key:` of every line that has it.
fn values<'a>(text: &'a str, key: &str) -> Vec<&'a str> {
    text.lines().filter_map(|line| line.trim().trim_start_matches("- ").strip_prefix(key)).map(str::trim).collect()
}

#[test]
fn each_alert_fires_at_its_own_trouble_only() {
    promtool(["check", "rules", "alerts.yml"]);
    promtool(["test", "rules", "alerts_test.yml"]);
}

#[test]
fn the_board_shows_the_other_nodes_beside_one_that_cannot_read_its_database() {
    promtool(["test", "rules", "grafana_test.yml"]);
    let tests = std::fs::read_to_string(format!("{FOLDER}/grafana_test.yml")).expect("grafana_test.yml");
    let shared_status = std::fs::read_to_string(format!("{FOLDER}/grafana.json")).expect("grafana.json");
    let shared_status: serde_json::Value = serde_json::from_str(&shared_status).expect("the board is JSON");
    let panels = shared_status["panels"].as_array().expect("panels");
    let queries: Vec<_> = panels.iter().flat_map(|p| p["targets"].as_array().expect("targets")).collect();
    for tested in values(&tests, "expr:") {
        let wanted = tested.replace("\".*\"", "\"$instance\"");
        assert!(queries.iter().any(|q| q["expr"] == wanted.as_str()), "the board has no query {wanted}");
    }
}

fn promtool(arguments: [&str; 3]) {
    let done = Command::new("promtool").args(arguments).current_dir(FOLDER).stdin(Stdio::null()).output();
    let done = done.expect("promtool is there: .ci/run installs it");
    let said = [&done.stdout[..], &done.stderr[..]].map(String::from_utf8_lossy).concat();
    assert!(done.status.success(), "promtool {arguments:?}: {said}");
}

#[test]
fn each_alert_is_tested_and_says_what_to_do_and_where_more_stands() {
    let rules = std::fs::read_to_string(format!("{FOLDER}/alerts.yml")).expect("alerts.yml");
    let tests = std::fs::read_to_string(format!("{FOLDER}/alerts_test.yml")).expect("alerts_test.yml");
    let alerts = values(&rules, "alert:");
    assert!(alerts.len() > 15, "{alerts:?}");
    let links: Vec<String> = alerts.iter().map(|a| format!("docs/troubleshooting.md#{}", a.to_lowercase())).collect();
    assert_eq!(values(&rules, "runbook_url:"), links);
    for annotation in ["summary:", "description:"] {
        assert_eq!(values(&rules, annotation).len(), alerts.len(), "{annotation}");
    }
    for alert in alerts {
        assert!(tests.contains(&format!("alertname=\"{alert}\"")), "{alert} has no test");
    }
}
