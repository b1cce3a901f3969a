//! Assertions on the output of `doctor --json`.

use std::process::Output;

use outboxd_lab::node::Node;
use serde_json::Value;

/// The exit code and findings of one `doctor` run.
pub struct DoctorReport {
    pub exit_code: Option<i32>,
    pub findings: Vec<Value>,
}

/// Asserts that `status` reports a problem, and that `doctor` has a finding of the same level for it.
#[track_caller]
pub fn assert_views_agree(node: &Node, kind: &str, check: &str, detail: &str) {
    let status = node.status().expect("get status");
    let problem = super::problems(&status).into_iter().find(|problem| problem["kind"] == kind);
    let problem = problem.unwrap_or_else(|| panic!("no {kind} in {:#}", status["troubles"]));
    DoctorReport::run(node).assert_finding(check, problem["level"].as_str().expect("a level"), detail, "");
}

impl DoctorReport {
    /// Runs `doctor` on a node.
    pub fn run(node: &Node) -> Self {
        let output = node.cli(&["doctor", "--json"]).expect("run command");
        Self::parse(output.code, &output.stdout, &output.stderr)
    }

    pub fn from_output(output: &Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self::parse(output.status.code(), &text(&output.stdout), &text(&output.stderr))
    }

    fn parse(code: Option<i32>, stdout: &str, stderr: &str) -> Self {
        let findings = serde_json::from_str(stdout).unwrap_or_else(|e| panic!("{e}: {code:?} {stdout} {stderr}"));
        Self { exit_code: code, findings }
    }

    /// Asserts that there is a finding with this check and level whose detail and fix contain the given text, and that
    /// the exit code matches the worst finding. Returns the fix.
    #[track_caller]
    pub fn assert_finding(&self, check: &str, level: &str, detail: &str, fix: &str) -> String {
        let has = |finding: &Value, field: &str, part: &str| finding[field].as_str().is_some_and(|t| t.contains(part));
        let finding = self
            .findings
            .iter()
            .find(|f| f["check"] == check && f["level"] == level && has(f, "detail", detail) && has(f, "fix", fix));
        let finding =
            finding.unwrap_or_else(|| panic!("no {check} {level} {detail:?} {fix:?} in {:#?}", self.findings));
        let has_level = |level: &str| self.findings.iter().any(|f| f["level"] == level);
        let code = if has_level("fail") {
            1
        } else if has_level("warn") {
            3
        } else {
            0
        };
        assert_eq!(self.exit_code, Some(code));
        finding["fix"].as_str().unwrap_or_default().to_owned()
    }

    /// Looks for a matching finding without panicking, for use with `eventually`.
    pub fn check_finding(&self, check: &str, level: &str, detail: &str) -> Result<(), String> {
        let findings: Vec<&Value> = self.findings.iter().filter(|f| f["check"] == check).collect();
        let is_match =
            |f: &&&Value| f["level"] == level && f["detail"].as_str().is_some_and(|text| text.contains(detail));
        findings.iter().find(is_match).map(drop).ok_or_else(|| format!("{findings:?}"))
    }

    /// Returns the warnings and failures.
    pub fn problems(&self) -> Vec<&Value> {
        self.findings.iter().filter(|f| f["level"] != "ok").collect()
    }
}
