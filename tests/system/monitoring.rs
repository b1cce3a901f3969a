//! Tests the alert rules and the Grafana queries. Requires `promtool`, from Debian's `prometheus` package.

use std::process::{Command, Stdio};

const MONITORING_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/monitoring");

/// Returns the value of every YAML line that starts with `key`.
fn values<'a>(text: &'a str, key: &str) -> Vec<&'a str> {
    text.lines().filter_map(|line| line.trim().trim_start_matches("- ").strip_prefix(key)).map(str::trim).collect()
}

#[test]
fn alert_rules_pass_their_promtool_tests() {
    promtool(["check", "rules", "alerts.yml"]);
    promtool(["test", "rules", "alerts_test.yml"]);
}

#[test]
fn dashboard_shows_other_nodes_when_one_database_is_unreadable() {
    promtool(["test", "rules", "grafana_test.yml"]);
    let tests = std::fs::read_to_string(format!("{MONITORING_DIR}/grafana_test.yml")).expect("grafana_test.yml");
    let dashboard = std::fs::read_to_string(format!("{MONITORING_DIR}/grafana.json")).expect("grafana.json");
    let dashboard: serde_json::Value = serde_json::from_str(&dashboard).expect("valid JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let queries: Vec<_> = panels.iter().flat_map(|p| p["targets"].as_array().expect("targets")).collect();
    for tested in values(&tests, "expr:") {
        let expected = tested.replace("\".*\"", "\"$instance\"");
        assert!(queries.iter().any(|q| q["expr"] == expected.as_str()), "the dashboard has no query {expected}");
    }
}

fn promtool(arguments: [&str; 3]) {
    let output = Command::new("promtool").args(arguments).current_dir(MONITORING_DIR).stdin(Stdio::null()).output();
    let output = output.expect("promtool is installed (see .ci/run)");
    let text = [&output.stdout[..], &output.stderr[..]].map(String::from_utf8_lossy).concat();
    assert!(output.status.success(), "promtool {arguments:?}: {text}");
}

#[test]
fn every_alert_has_a_test_annotations_and_a_runbook_url() {
    let rules = std::fs::read_to_string(format!("{MONITORING_DIR}/alerts.yml")).expect("alerts.yml");
    let tests = std::fs::read_to_string(format!("{MONITORING_DIR}/alerts_test.yml")).expect("alerts_test.yml");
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
