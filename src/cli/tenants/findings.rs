//! Merges the findings of `db check` and `doctor` for all tenants.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;

use super::Summary;
use super::groups::{self, Groups};
use crate::cli::findings::Format;
use crate::cli::{CliError, Exit, findings, render};
use crate::telemetry::humanize::count;
use outboxd_admin::maintenance::check::{Finding, Level};
use outboxd_tenants::pattern::TenantPattern;
use outboxd_tenants::types::TenantName;

/// The detail and the fix of a finding, with the pattern for the tenant's path, and commands that cover all tenants.
type Texts = [String; 2];

/// Findings about the daemon and about each file.
#[derive(Default)]
pub(in crate::cli) struct TenantFindings {
    /// The findings that concern no file in particular.
    pub(in crate::cli) shared: Vec<Finding>,
    by_tenant: BTreeMap<TenantName, Vec<Finding>>,
    is_worst_first: bool,
}

impl TenantFindings {
    /// Returns an empty list whose text leads with what is wrong.
    pub(in crate::cli) fn worst_first() -> Self {
        Self { is_worst_first: true, ..Self::default() }
    }

    pub(in crate::cli) fn of(&mut self, name: &TenantName) -> &mut Vec<Finding> {
        self.by_tenant.entry(name.clone()).or_default()
    }

    pub(in crate::cli) fn add(&mut self, name: &TenantName, found: impl IntoIterator<Item = Finding>) {
        self.of(name).extend(found);
    }

    /// Adds a failed check for each file that could not be checked, and counts that file as checked.
    pub(in crate::cli) fn add_errors(&mut self, summary: &mut Summary<'_>) {
        for (name, CliError { message, fix, .. }) in std::mem::take(&mut summary.failed) {
            self.add(&name, [Finding::fail("database", message, fix.unwrap_or_default())]);
            summary.done += 1;
        }
    }

    pub(in crate::cli) fn worst(&self) -> Option<Level> {
        self.shared.iter().chain(self.by_tenant.values().flatten()).map(|finding| finding.level).max()
    }

    /// Prints the findings and the totals. Text has a line per check that passed, and JSON has every finding.
    pub(in crate::cli) fn show(
        self,
        pattern: &TenantPattern,
        summary: &Summary<'_>,
        format: Format,
    ) -> Result<Exit, CliError> {
        let has_failed = |found: &&Vec<Finding>| found.iter().any(|finding| finding.level == Level::Fail);
        let problems = match self.by_tenant.values().filter(has_failed).count() {
            0 => String::new(),
            failing => format!("; {failing} failed a check"),
        };
        let totals = summary.totals("checked") + &problems;
        let with_name =
            |(name, found): (TenantName, Vec<Finding>)| found.into_iter().map(move |one| (name.clone(), one));
        let own: Vec<(TenantName, Finding)> = self.by_tenant.into_iter().flat_map(with_name).collect();
        if format == Format::Json {
            render::stderr(&totals);
            return render::text(&to_json(&self.shared, &own));
        }
        let mut all = [self.shared, merge(&own, pattern)].concat();
        if self.is_worst_first {
            all.sort_by_key(|finding| Reverse(finding.level));
        }
        findings::show(&all, format)?;
        render::text(&format!("{totals}\n"))
    }
}

fn to_json(shared: &[Finding], own: &[(TenantName, Finding)]) -> String {
    #[derive(Serialize)]
    struct Row<'a> {
        tenant: Option<&'a str>,
        #[serde(flatten)]
        finding: &'a Finding,
    }
    let shared = shared.iter().map(|finding| Row { tenant: None, finding });
    let rows: Vec<Row<'_>> =
        shared.chain(own.iter().map(|(name, finding)| Row { tenant: Some(name), finding })).collect();
    serde_json::to_string_pretty(&rows).expect("a finding has only strings") + "\n"
}

/// Returns a few findings for each check and level, in the order of their first appearance. `found` is sorted by name.
fn merge(found: &[(TenantName, Finding)], pattern: &TenantPattern) -> Vec<Finding> {
    let mut checks: Vec<CheckResults<'_>> = Vec::new();
    for (name, finding @ Finding { check, level, detail, fix }) in found {
        let index = checks.iter().position(|known| (known.check, known.level) == (*check, *level));
        let index = index.unwrap_or_else(|| {
            checks.push(CheckResults { check, level: *level, groups: Groups::default(), examples: BTreeMap::new() });
            checks.len() - 1
        });
        let key = [detail, fix].map(|text| groups::with_placeholder(text, pattern, name));
        checks[index].examples.entry(key.clone()).or_insert(finding);
        checks[index].groups.add(key, name.clone());
    }
    checks.sort_by_key(|results| results.level);
    checks.into_iter().flat_map(CheckResults::summarize).collect()
}

/// The tenants for which one check had one level.
struct CheckResults<'a> {
    check: &'static str,
    level: Level,
    groups: Groups<Texts>,
    /// The finding of the first tenant in each group.
    examples: BTreeMap<Texts, &'a Finding>,
}

impl CheckResults<'_> {
    fn summarize(self) -> Vec<Finding> {
        let Self { check, level, groups, examples } = self;
        let (common, others) = groups.most_common();
        if level == Level::Ok {
            return vec![passed(check, common, others)];
        }
        let describe = |(key, names): &(Texts, Vec<TenantName>)| {
            let first = &names[0];
            let rest = &names[1..];
            let Finding { detail, fix, .. } = examples[key];
            let same = if rest.is_empty() { String::new() } else { format!(" (the same for {})", groups::list(rest)) };
            Finding { check, level, detail: format!("{first}: {detail}{same}"), fix: fix.clone() }
        };
        let mut merged: Vec<Finding> = common.iter().map(describe).collect();
        if !others.is_empty() {
            let detail = format!("also {}; use --tenant or --json for the details", groups::list(&others));
            merged.push(Finding { check, level, detail, fix: String::new() });
        }
        merged
    }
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
