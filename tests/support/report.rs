//! What `doctor --json` said.

use std::process::Output;

use outboxd_lab::node::Node;
use serde_json::Value;

pub struct Report {
    pub code: Option<i32>,
    pub findings: Vec<Value>,
}

impl Report {
    pub fn of(node: &Node) -> Self {
        let answer = node.cli(&["doctor", "--json"]).expect("it ran");
        Self::read(answer.code, &answer.stdout, &answer.stderr)
    }

    pub fn from(output: &Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self::read(output.status.code(), &text(&output.stdout), &text(&output.stderr))
    }

    fn read(code: Option<i32>, out: &str, err: &str) -> Self {
        let findings = serde_json::from_str(out).unwrap_or_else(|e| panic!("{e}: {code:?} {out} {err}"));
        Self { code, findings }
    }

    /// There is a finding of this check and level whose words and whose fix contain these parts; answers its fix.
    #[track_caller]
    pub fn says(&self, check: &str, level: &str, detail: &str, fix: &str) -> String {
        let has = |finding: &Value, field: &str, part: &str| finding[field].as_str().is_some_and(|t| t.contains(part));
        let there = self
            .findings
            .iter()
            .find(|f| f["check"] == check && f["level"] == level && has(f, "detail", detail) && has(f, "fix", fix));
        let there = there.unwrap_or_else(|| panic!("no {check} {level} {detail:?} {fix:?} in {:#?}", self.findings));
        let worst = |level: &str| self.findings.iter().any(|f| f["level"] == level);
        let code = if worst("fail") {
            1
        } else if worst("warn") {
            3
        } else {
            0
        };
        assert_eq!(self.code, Some(code));
        there["fix"].as_str().unwrap_or_default().to_owned()
    }

    /// The same as a condition to wait for.
    pub fn tells(&self, check: &str, level: &str, detail: &str) -> Result<(), String> {
        let of_check: Vec<&Value> = self.findings.iter().filter(|f| f["check"] == check).collect();
        let there = |f: &&&Value| f["level"] == level && f["detail"].as_str().is_some_and(|text| text.contains(detail));
        of_check.iter().find(there).map(drop).ok_or_else(|| format!("{of_check:?}"))
    }

    pub fn bad(&self) -> Vec<&Value> {
        self.findings.iter().filter(|f| f["level"] != "ok").collect()
    }
}
