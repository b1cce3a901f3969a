//! Merges the findings of `db check` and `doctor` for all tenants.

use serde::Serialize;

use super::Summary;
use super::groups::{self, Groups};
use crate::cli::{CliError, Exit, findings, render};
use crate::telemetry::humanize::count;
use outboxd_core::maintenance::check::{Finding, Level};
use outboxd_core::tenants::pattern::TenantPattern;
use outboxd_core::tenants::types::TenantName;

/// The detail and the fix of a finding.
type Texts = [String; 2];

/// Findings about the daemon and about each file.
#[derive(Default)]
pub(in crate::cli) struct TenantFindings {
    /// The findings that concern no file in particular.
    pub(in crate::cli) shared: Vec<Finding>,
    by_tenant: Vec<(TenantName, Finding)>,
}

impl TenantFindings {
    pub(in crate::cli) fn add(&mut self, name: &TenantName, found: impl IntoIterator<Item = Finding>) {
        self.by_tenant.extend(found.into_iter().map(|finding| (name.clone(), finding)));
    }

    /// Adds a failed check for each file that could not be checked, and counts that file as checked.
    pub(in crate::cli) fn add_errors(&mut self, summary: &mut Summary<'_>) {
        for (name, CliError { message, fix, .. }) in std::mem::take(&mut summary.failed) {
            self.add(&name, [Finding::fail("database", message, fix.unwrap_or_default())]);
            summary.done += 1;
        }
    }

    pub(in crate::cli) fn has_failed(&self, tenant: &TenantName) -> bool {
        self.by_tenant.iter().any(|(name, finding)| finding.level == Level::Fail && name == tenant)
    }

    pub(in crate::cli) fn worst(&self) -> Option<Level> {
        self.shared.iter().chain(self.by_tenant.iter().map(|(_, finding)| finding)).map(|finding| finding.level).max()
    }

    /// Prints the findings and the totals. Text has a line per check that passed, and JSON has every finding.
    pub(in crate::cli) fn show(
        mut self,
        pattern: &TenantPattern,
        summary: &Summary<'_>,
        json: bool,
    ) -> Result<Exit, CliError> {
        // The sort is stable, so each file's checks stay in order.
        self.by_tenant.sort_by(|(a, _), (b, _)| a.cmp(b));
        let mut failing: Vec<_> =
            self.by_tenant.iter().filter(|(_, f)| f.level == Level::Fail).map(|(name, _)| name).collect();
        failing.dedup();
        let problems = if failing.is_empty() { String::new() } else { format!("; {} failed a check", failing.len()) };
        let totals = summary.totals("checked") + &problems;
        if json {
            render::stderr(&totals);
            return render::text(&self.json());
        }
        let merged = merge(&self.by_tenant, pattern);
        findings::show(&[self.shared, merged].concat(), false)?;
        render::text(&format!("{totals}\n"))
    }

    fn json(self) -> String {
        #[derive(Serialize)]
        struct Row {
            tenant: Option<String>,
            #[serde(flatten)]
            finding: Finding,
        }
        let own = self.by_tenant.into_iter().map(|(name, finding)| (Some(name.to_string()), finding));
        let row = |(tenant, finding): (Option<String>, Finding)| Row { tenant, finding };
        let rows: Vec<Row> = self.shared.into_iter().map(|finding| (None, finding)).chain(own).map(row).collect();
        serde_json::to_string_pretty(&rows).expect("a finding has only strings") + "\n"
    }
}

/// Returns a few findings for each check and level, in the order of their first appearance.
fn merge(found: &[(TenantName, Finding)], pattern: &TenantPattern) -> Vec<Finding> {
    let mut checks: Vec<((&'static str, Level), Groups<Texts>)> = Vec::new();
    for (name, Finding { check, level, detail, fix }) in found {
        let index = checks.iter().position(|(known, _)| *known == (*check, *level)).unwrap_or_else(|| {
            checks.push(((check, *level), Groups::default()));
            checks.len() - 1
        });
        checks[index].1.add([detail, fix].map(|text| groups::generalize(text, pattern, name)), name.clone());
    }
    checks.sort_by_key(|((_, level), _)| *level);
    let mut merged = Vec::new();
    for ((check, level), results) in checks {
        let (common, others) = results.most_common();
        if level == Level::Ok {
            merged.push(passed(check, common, others));
            continue;
        }
        for ([detail, fix], names) in common {
            let (first, rest) = (&names[0], &names[1..]);
            let [detail, fix] = [detail, fix].map(|text| groups::specialize(&text, pattern, first));
            let same = if rest.is_empty() { String::new() } else { format!(" (the same for {})", groups::list(rest)) };
            merged.push(Finding { check, level, detail: format!("{first}: {detail}{same}"), fix });
        }
        if !others.is_empty() {
            let detail = format!("also {}; use --tenant or --json for the details", groups::list(&others));
            merged.push(Finding { check, level, detail, fix: String::new() });
        }
    }
    merged
}

/// Counts the tenants that passed a check. The detail is kept if they all have the same.
fn passed(check: &'static str, common: Vec<(Texts, Vec<TenantName>)>, mut names: Vec<TenantName>) -> Finding {
    let detail = match common.as_slice() {
        [([detail, _], _)] if !detail.is_empty() => format!(": {detail}"),
        _ => String::new(),
    };
    names.extend(common.into_iter().flat_map(|(_, names)| names));
    // A check can have several findings for one file.
    names.sort();
    names.dedup();
    Finding::ok(check, count(names.len() as u64, "tenant") + &detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_findings_are_counted_and_problems_come_last() {
        let pattern = TenantPattern::parse("t/{tenant}.db".as_ref()).unwrap().unwrap();
        let broken = |name: &str| {
            (
                name.into(),
                Finding::fail("schema", format!("t/{name}.db is old"), format!("outboxd db migrate --tenant {name}")),
            )
        };
        let mut found = vec![broken("a"), broken("b")];
        found.extend((0..500).map(|n| (n.to_string().into(), Finding::ok("schema", "version 6"))));
        assert_eq!(
            merge(&found, &pattern),
            [
                Finding::ok("schema", "500 tenants: version 6"),
                Finding::fail("schema", "a: t/a.db is old (the same for b)", "outboxd db migrate --tenant a")
            ]
        );
    }
}
